//! Types that earlier releases offered, and that keep working. rustdoc hides them, because `Unibus` does the same.

pub(crate) mod requester;
pub(crate) mod seals;
