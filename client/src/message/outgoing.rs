//! A message inside the publishing pipeline.

use std::sync::Arc;
use std::time::Duration;

use unibus_proto::envelope::is_readable;
use unibus_proto::v1;

use crate::{Ack, Error, Message, MessageId};

/// A message on its way to a room, with its id if it has one.
#[derive(Clone, Debug)]
pub(crate) struct Outgoing {
    pub message: Message,
    pub id: Option<MessageId>,
    /// The time to live, if the message expires.
    pub ttl: Option<Duration>,
    /// The W3C trace context of the call that published the message.
    pub traceparent: Option<Arc<str>>,
    /// The position of the message to which this one replies. The nodes check that no restore has lost that message.
    reply_to: Option<Box<v1::Position>>,
    /// The upload that this message completes.
    pub upload: Option<v1::Upload>,
    /// The sequence of the entry of a backup that this message copies; 0 = none.
    pub original_sequence: u64,
    /// The id that readers got with that entry; empty = none.
    pub original_id: String,
    /// The position in the run whose record is the body; `None` if the body is the message's own.
    pub run_position: Option<u32>,
    /// True if nothing waits for the acknowledgement, so that a node may defer it. Only ephemeral rooms do that.
    pub defers_ack: bool,
}

impl From<Message> for Outgoing {
    fn from(mut message: Message) -> Self {
        let reply_to = message.take_reply_position().map(|position| Box::new(position.wire()));
        message.drop_oversized_trace();
        Self {
            message,
            id: None,
            ttl: None,
            traceparent: None,
            reply_to,
            upload: None,
            original_sequence: 0,
            original_id: String::new(),
            run_position: None,
            defers_ack: false,
        }
    }
}

impl From<(MessageId, Message)> for Outgoing {
    fn from((id, message): (MessageId, Message)) -> Self {
        Self { id: Some(id), ..message.into() }
    }
}

impl Outgoing {
    /// Fails with `INVALID` if a node would refuse the message or its id. Checking before sending keeps such a message
    /// from using up one of the publisher's message numbers.
    pub fn check(&self) -> Result<(), Error> {
        self.id.as_ref().map_or(Ok(()), MessageId::check)?;
        self.message.check()
    }

    /// Returns an upper bound of the message's encoded size in a request, in bytes.
    pub fn size(&self) -> usize {
        let reply_to = self.reply_to.as_deref().map_or(0, prost::Message::encoded_len);
        let upload = self.upload.as_ref().map_or(0, prost::Message::encoded_len);
        let id = self.id.as_ref().map_or(0, |id| prost::Message::encoded_len(&*id.0));
        self.message.size() + reply_to + upload + id + self.original_id.len()
    }

    /// Returns whether encrypting the message in a stored room takes the room's naming key.
    pub fn needs_naming_key(&self) -> bool {
        self.id.is_some() || !self.message.headers.iter().all(is_readable)
    }

    /// Returns the plaintext of the message in an encrypted room.
    pub fn envelope(&self) -> v1::Envelope {
        let id = self.id.as_ref().map_or_else(|| self.original_id.clone(), |id| id.0.shown());
        v1::Envelope { headers: self.message.headers.clone(), id, body: self.message.body.clone() }
    }

    /// Returns what is sent in place of this message: its encrypted `message`, and its hashed `id`. Its acknowledgement is
    /// not deferred.
    pub fn sealed_as(&self, message: Message, id: Option<MessageId>) -> Self {
        Self {
            message,
            id,
            ttl: self.ttl,
            traceparent: self.traceparent.clone(),
            reply_to: self.reply_to.clone(),
            upload: self.upload,
            original_sequence: self.original_sequence,
            original_id: String::new(),
            run_position: None,
            defers_ack: false,
        }
    }

    /// Returns whether later readers find this message at the sequence in `ack`, so that other messages may state that
    /// place. They do not find an expired message, and a duplicate by id has the sequence of an earlier one.
    pub fn is_findable_at(&self, ack: &Ack) -> bool {
        self.ttl.is_none() && !(ack.duplicate && self.id.is_some())
    }

    pub fn into_wire(self) -> v1::OutgoingMessage {
        v1::OutgoingMessage {
            id: self.id.map(|id| id.0),
            reply_to: self.reply_to,
            upload: self.upload,
            original_sequence: self.original_sequence,
            original_id: self.original_id,
            run_position: self.run_position,
            ..self.message.into_wire()
        }
    }
}
