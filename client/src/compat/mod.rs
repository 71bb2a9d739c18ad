//! Types that earlier releases offered, and that keep working. Rustdoc hides them, because `Unibus` replaces them.
//! `requester.rs` sends and answers requests, and `seals.rs` encrypts for a plain `Publisher`.

pub(crate) mod requester;
pub(crate) mod seals;
