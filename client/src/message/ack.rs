//! The acknowledgement of a published message.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use tokio::sync::oneshot;
use unibus_proto::position::Sequence;

use crate::Error;

/// The acknowledgement of a published message. The message is fsynced on a majority of its shard's voters or, in an
/// ephemeral room, was sent to the subscribers' nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    /// The message's sequence number in its room. It is 0 for a delayed message, and for a duplicate of a message so
    /// old that the room no longer remembers its sequence.
    pub sequence: Sequence,
    /// True if the message was already stored, by an earlier attempt or by an earlier run of a named producer.
    pub duplicate: bool,
    /// The time of the acknowledgement by the cluster's replicated clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Number of voters in the room's shard; 0 for an ephemeral room and for a delayed message.
    pub voters: u32,
    /// In an ephemeral room: the number of nodes with subscribers to which the message was sent. Such a room stores
    /// nothing, so `sequence` is always 0. `None` in other rooms.
    pub sent_to: Option<u32>,
    /// Set if the message was published with a [delay](crate::Publication::with_delay).
    pub delayed: Option<Delayed>,
}

/// A message that the cluster holds until its time has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delayed {
    /// The time at which the message is published, in milliseconds since the Unix epoch. For a duplicate it is the time
    /// of the first message, or 0 if that one is suspended.
    pub due_ms: u64,
    pub(crate) tag: [u8; 8],
}

impl Delayed {
    /// Returns the name under which the message waits among the room's schedules. Removing that schedule cancels it.
    pub fn name(&self) -> String {
        format!("pub-{}", hex::encode(self.tag))
    }
}

/// A future that resolves to the acknowledgement of a message that was sent.
pub type AckFuture = BoxFuture<'static, Result<Ack, Error>>;

/// A future that resolves to the acknowledgement of an enqueued message. The receipts of one publisher resolve in
/// order.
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
        let gone = |_| Err(Error::outcome_unknown("the publisher was dropped before the message was answered"));
        Pin::new(&mut self.answer).poll(context).map(|answer| answer.unwrap_or_else(gone))
    }
}
