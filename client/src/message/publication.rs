//! A message with the options of its publish.

use std::time::Duration;

use unibus_proto::v1::timetable::Times;

use crate::{Message, MessageId};

/// A [`Message`] with the options of its publish: an id, and a time to live or a delay.
///
/// ```
/// # use std::time::Duration;
/// let offer = unibus_client::Message::new("20 % off").with_id("offer-17").with_ttl(Duration::from_secs(3_600));
/// let reminder = unibus_client::Message::new("pay").with_id("remind-17").with_delay(Duration::from_secs(86_400));
/// ```
#[derive(Clone, Debug, PartialEq)]
#[must_use]
pub struct Publication {
    pub(crate) message: Message,
    pub(crate) id: Option<MessageId>,
    pub(crate) ttl: Option<Duration>,
    /// The time at which a delayed message is published.
    pub(crate) due: Option<Times>,
}

impl Publication {
    /// Sets the time to live, by the cluster's clock. No reader or consumer gets an expired message. Its space is freed
    /// once all earlier entries of the room are gone as well. An ephemeral room refuses the message.
    pub fn with_ttl(self, ttl: impl Into<Option<Duration>>) -> Self {
        Self { ttl: ttl.into(), ..self }
    }

    /// Sets the id, by which the room stores the message only once.
    pub fn with_id(self, id: impl Into<MessageId>) -> Self {
        Self { id: Some(id.into()), ..self }
    }

    /// Has the cluster hold the message, and publish it after `delay`. The acknowledgement says that the message is
    /// held on a majority of the nodes, and has its [name and due time](crate::Delayed) in place of a sequence.
    ///
    /// With an [id](Self::with_id), a repeat has no effect, even if the message was published or cancelled since. The
    /// ids of delayed messages are separate from those of other messages. A delayed message has at most 64 KiB and no
    /// time to live, and keeps no order with other messages. Ephemeral and forward-secret rooms refuse it.
    pub fn with_delay(self, delay: Duration) -> Self {
        Self { due: Some(Times::AfterMs(millis_rounded_up(delay))), ..self }
    }

    /// Like [`with_delay`](Self::with_delay), until a time in milliseconds since the Unix epoch. A time in the past
    /// publishes the message at once.
    pub fn with_due_time(self, time_ms: u64) -> Self {
        Self { due: Some(Times::AtMs(time_ms)), ..self }
    }
}

impl Message {
    /// Gives the message a [time to live](Publication::with_ttl).
    pub fn with_ttl(self, ttl: impl Into<Option<Duration>>) -> Publication {
        Publication::from(self).with_ttl(ttl)
    }

    /// Gives the message an [id](Publication::with_id).
    pub fn with_id(self, id: impl Into<MessageId>) -> Publication {
        Publication::from(self).with_id(id)
    }

    /// Gives the message a [delay](Publication::with_delay).
    pub fn with_delay(self, delay: Duration) -> Publication {
        Publication::from(self).with_delay(delay)
    }

    /// Delays the message until a [time](Publication::with_due_time).
    pub fn with_due_time(self, time_ms: u64) -> Publication {
        Publication::from(self).with_due_time(time_ms)
    }
}

impl<T: Into<Message>> From<T> for Publication {
    fn from(message: T) -> Self {
        Self { message: message.into(), id: None, ttl: None, due: None }
    }
}

pub(crate) fn millis_rounded_up(duration: Duration) -> u64 {
    duration.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)
}
