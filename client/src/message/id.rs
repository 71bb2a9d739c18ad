//! The id of a message, by which a room recognises it when it is published again.

use unibus_proto::limits::MESSAGE_ID_BYTES_MAX;
use unibus_proto::signed::sha256;
use unibus_proto::v1;

use crate::{Error, ErrorCode};

/// An id that you choose for a message, a batch, a file or a schedule, such as an order number. A room stores only the
/// first message with an id, and answers a repeat with that message's sequence. Other content under the same id fails
/// with `ID_REUSED`, unless the id [keeps the first](Self::keep_first). A room remembers an id for a day, unless it
/// has chosen a shorter [id window](crate::RoomSettings::id_window).
///
/// Ids of different users are independent, unless they are [room-wide](Self::room_wide). Readers get the id in
/// [`Received::id`](crate::Received::id). In an encrypted room, nodes get only a keyed hash of it.
#[derive(Clone, Debug, PartialEq)]
pub struct MessageId(pub(crate) Box<v1::MessageId>, OnReuse);

/// What happens to other content under a known id.
#[derive(Clone, Copy, Debug, PartialEq)]
enum OnReuse {
    Fail,
    KeepFirst,
}

impl MessageId {
    /// Creates an id from a text of 1 to 1,024 bytes.
    pub fn new(text: impl Into<String>) -> Self {
        Self(Box::new(v1::MessageId { text: text.into(), ..v1::MessageId::default() }), OnReuse::Fail)
    }

    /// Accepts that a repeat may differ from the first message, as a handler's result does if it holds a timestamp. The
    /// room keeps the first message, and the repeat is acknowledged as its duplicate instead of failing with `ID_REUSED`.
    /// A different repeat of an interrupted batch still fails, because there is no whole first batch to keep.
    pub fn keep_first(mut self) -> Self {
        self.1 = OnReuse::KeepFirst;
        self
    }

    /// Returns the id for an idempotency key of any length. A key that is too long for an id is hashed.
    #[doc(hidden)]
    pub fn of_key(key: &str) -> Self {
        let fits = (1..=MESSAGE_ID_BYTES_MAX).contains(&key.len());
        Self::new(if fits { key.to_owned() } else { hex::encode(sha256(key.as_bytes())) })
    }

    /// Returns whether [`keep_first`](Self::keep_first) was called.
    pub fn keeps_first(&self) -> bool {
        self.1 == OnReuse::KeepFirst
    }

    /// Makes the id room-wide: it is compared with the room-wide ids of all the room's publishers, and not only with
    /// this user's. Any of them can then suppress the message by using its id first.
    pub fn room_wide(mut self) -> Self {
        self.0.room_wide = true;
        self
    }

    /// Adds a second id of up to 1,024 bytes, so that the message is a duplicate if the room knows either id. Use it
    /// while you change how you derive ids. Batches ignore the alias.
    pub fn alias(mut self, text: impl Into<String>) -> Self {
        self.0.alias = text.into();
        self
    }

    /// Returns the id for the message at `index` in a batch of `size` messages that has this id.
    pub(crate) fn in_batch(&self, index: usize, size: usize) -> Self {
        let mut id = self.clone().alias("");
        id.0.batch_index = index as u32;
        id.0.batch_size = size as u32;
        id
    }

    /// Returns this id with other fields for the nodes.
    pub(crate) fn sent_as(&self, sent: v1::MessageId) -> Self {
        Self(Box::new(sent), self.1)
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        let found = if self.0.alias.len() > MESSAGE_ID_BYTES_MAX { self.0.alias.len() } else { self.0.text.len() };
        if (1..=MESSAGE_ID_BYTES_MAX).contains(&found) {
            return Ok(());
        }
        let message = format!("publish: the message id has {found} bytes, expected 1 to {MESSAGE_ID_BYTES_MAX}");
        Err(Error::new(ErrorCode::Invalid, message))
    }
}

impl From<&str> for MessageId {
    fn from(text: &str) -> Self {
        Self::new(text)
    }
}

impl From<String> for MessageId {
    fn from(text: String) -> Self {
        Self::new(text)
    }
}

/// The verdict on a repeated message: the result of comparing it with what was first published under its id, or by an
/// earlier run of its producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Comparison {
    /// Headers and body are the same.
    Same,
    /// The content differs, and the room has kept the first. Without [`MessageId::keep_first`], that is the error
    /// `ID_REUSED` instead.
    Different,
    /// It is unknown whether the content is the same: the nodes cannot compare the two messages, and the client cannot
    /// either, because the first one is deleted or unreadable.
    Unknown,
}

impl Comparison {
    /// Returns `same`, `different` or `unknown`.
    #[doc(hidden)]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Same => "same",
            Self::Different => "different",
            Self::Unknown => "unknown",
        }
    }

    pub(crate) fn of(content: v1::ContentMatch) -> Self {
        match content {
            v1::ContentMatch::Same => Self::Same,
            v1::ContentMatch::Different => Self::Different,
            v1::ContentMatch::Unspecified => Self::Unknown,
        }
    }
}
