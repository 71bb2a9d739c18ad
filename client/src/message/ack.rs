//! The answer to a published message.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use tokio::sync::oneshot;
use unibus_proto::position::Sequence;

use crate::Error;

/// The answer to a message: it was stored, fsynced on a majority of the shard's voters, or sent if the room is
/// ephemeral.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    /// Its place on the room's timeline; 0 for a duplicate so old that its place is not kept.
    pub sequence: Sequence,
    /// It was stored by an earlier attempt, or by an earlier run of a named producer.
    pub duplicate: bool,
    /// Log time of the answer, milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Number of voters in the room's shard; 0 for an ephemeral room.
    pub voters: u32,
    /// For an ephemeral room, which stores nothing and whose sequence is always 0: the number of nodes with
    /// subscribers that it was sent to.
    pub sent_to: Option<u32>,
}

/// The future answer to a message that was sent.
pub type AckFuture = BoxFuture<'static, Result<Ack, Error>>;

/// The pending answer to an enqueued message. The answers of a publisher resolve in order.
#[derive(Debug)]
#[doc(hidden)]
pub struct Receipt {
    answer: oneshot::Receiver<Result<Ack, Error>>,
}

impl Receipt {
    /// Creates a receipt, and the sender that resolves it.
    pub(crate) fn pending() -> (oneshot::Sender<Result<Ack, Error>>, Self) {
        let (sender, answer) = oneshot::channel();
        (sender, Self { answer })
    }
}

impl Future for Receipt {
    type Output = Result<Ack, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let gone = |_| Err(Error::lost("the publisher was dropped before the message was answered"));
        Pin::new(&mut self.answer).poll(context).map(|answer| answer.unwrap_or_else(gone))
    }
}
