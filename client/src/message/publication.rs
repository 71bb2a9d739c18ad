//! A message with the options of its publish.

use std::time::Duration;

use crate::{Message, MessageId};

/// A [`Message`] with an id or a time to live, neither of which its readers get.
///
/// ```
/// # use std::time::Duration;
/// let offer = unibus_client::Message::new("20 % off").with_id("offer-17").with_ttl(Duration::from_secs(3_600));
/// ```
#[derive(Clone, Debug, PartialEq)]
#[must_use]
pub struct Publication {
    pub(crate) message: Message,
    pub(crate) id: Option<MessageId>,
    pub(crate) ttl: Option<Duration>,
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
}

impl<T: Into<Message>> From<T> for Publication {
    fn from(message: T) -> Self {
        Self { message: message.into(), id: None, ttl: None }
    }
}
