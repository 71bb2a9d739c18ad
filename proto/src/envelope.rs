//! The visible parts of a message whose headers and id are encrypted in its [`Envelope`](crate::v1::Envelope). The protocol is
//! in `docs/internals/encryption.md`.

use crate::request::{ASK, BUSY, DIRECT, INVITE, OFFER, OFFSET, PART, REPLY, REQUEST, TO};
use crate::signed::sha256;
use crate::v1::{Header, MessageId};

/// The start of a failure's reason that is encrypted.
pub const SEALED_REASON_PREFIX: &str = "encrypted:";

/// Returns whether a header stays readable in an encrypted room. Only the protocol's own values do, so that an application
/// cannot put its text there by accident.
pub fn is_readable(Header { name, value }: &Header) -> bool {
    let is_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    match name.as_str() {
        ASK | OFFER | REQUEST | REPLY | PART | BUSY | INVITE | DIRECT => value.len() == 32 && value.bytes().all(is_hex),
        TO => value.len() == 16 && value.bytes().all(is_hex),
        OFFSET | "unibus-reply-to" | "unibus-reaction-to" => {
            (1..=20).contains(&value.len()) && value.bytes().all(|byte| byte.is_ascii_digit())
        }
        "unibus-failed" => value == "true",
        "unibus-type" => value == "blob",
        "traceparent" => value.len() == 55 && value.bytes().all(|byte| is_hex(byte) || byte == b'-'),
        "tracestate" => true,
        _ => false,
    }
}

/// Returns the number by which a message states its naming keyring, or 0 if `keyring_id` is empty.
pub fn naming_key_tag(keyring_id: &[u8]) -> u64 {
    keyring_id.first_chunk().map_or(0, |start| u64::from_le_bytes(*start))
}

/// Whether an id belongs to a message or to a schedule. The two kinds have separate namespaces.
#[derive(Clone, Copy, Debug)]
pub enum IdKind {
    /// The id of a message, a batch or a file.
    Message = 0,
    /// The id of a schedule or a delayed message.
    Schedule = 1,
}

impl MessageId {
    /// Returns the user among whose ids this one counts, or an empty name if it is room-wide.
    pub fn scope<'a>(&self, user: &'a str) -> &'a str {
        if self.room_wide { "" } else { user }
    }

    /// Returns the text of the id, and its alias if that counts.
    pub fn texts(&self) -> impl Iterator<Item = &str> {
        let has_alias = !self.alias.is_empty() && self.alias != self.text && self.batch_size == 0;
        std::iter::once(&*self.text).chain(has_alias.then_some(&*self.alias))
    }

    /// Returns the hash under which a room remembers `text`, if `user` sends it with this id's scope.
    pub fn stored_hash(&self, user: &str, kind: IdKind, text: &str) -> [u8; 16] {
        // No handle is empty or contains a control character.
        let hash = sha256(&[self.scope(user).as_bytes(), &[kind as u8], text.as_bytes()].concat());
        *hash.first_chunk().expect("a hash is longer")
    }

    /// Returns the id that readers get. It differs for each message of a batch, so that it can serve as a key.
    pub fn shown(&self) -> String {
        if self.batch_size == 0 { self.text.clone() } else { self.line_id() }
    }

    /// Returns the id followed by the message's line in its batch, counting from 1.
    pub fn line_id(&self) -> String {
        format!("{} line {}", self.text, u64::from(self.batch_index) + 1)
    }
}
