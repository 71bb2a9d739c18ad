//! Publishing: in order, pipelined, and never twice.
//!
//! Every message passes through one pipeline, which its publisher owns:
//!
//! | Stage | File | Job |
//! |---|---|---|
//! | queue | `queue.rs` | In an encrypted room, keeps the plaintext until it is stored. |
//! | sealing | `sealing.rs` | In an encrypted room, encrypts in order, and again if the readers have changed. |
//! | window | `feed.rs`, `window.rs` | Numbers the messages, and limits how many are in flight. |
//! | stream | `actor.rs`, `stream.rs` | Sends batches to the node that leads the room's shard, and fails over. |
//! | checking | `checking.rs` | Gives a message with an id its verdict. |
//!
//! When an answer is lost, a node dies or the leader changes, the same numbers are sent again in order, from the first
//! that has no answer. The room stores each number once. In an ephemeral room, `ephemeral.rs` replaces the last stage:
//! it sends a message once to the current subscribers, and fails it if its answer is lost.
//!
//! Applications use `outbox.rs`, which replaces a publisher that has failed, or `room_publisher.rs`, which stops.
//! `publisher.rs` opens the pipeline behind them. `ids.rs` and
//! `compare.rs` handle message ids, `resume.rs` and `earlier.rs` continue an earlier run, and `repeat.rs` compares
//! with it. `signer.rs` signs. `delayed.rs` hands a delayed message to the room's state instead of the pipeline.

mod actor;
pub(crate) mod checking;
pub(crate) mod compare;
mod delayed;
mod earlier;
pub(crate) mod ephemeral;
mod feed;
mod ids;
pub(crate) mod import;
mod inbox;
mod lookup;
pub(crate) mod outbox;
pub(crate) mod pending;
pub(crate) mod publisher;
pub(crate) mod queue;
pub(crate) mod repeat;
pub(crate) mod resume;
pub(crate) mod room_publisher;
mod sealing;
mod signer;
pub(crate) mod stream;
mod window;
