//! Encrypts, decrypts and verifies messages, however the keys of their Megolm sessions travel.

pub(crate) mod ahead;
pub(crate) mod attached;
pub(crate) mod inbound;
pub(crate) mod inbound_sessions;
pub(crate) mod kdf;
pub(crate) mod naming_key;
pub(crate) mod outbound;
pub(crate) mod reason;
pub(crate) mod run;
pub(crate) mod seen;
pub(crate) mod signed;

use crate::Received;
use crate::error::refusal::Refusal;

/// The result of decrypting and verifying a message.
#[derive(Clone, Debug)]
pub struct Opened {
    /// The message, with its plaintext body if it could be opened.
    pub message: Received,
    /// The reason why the message could not be decrypted or verified, or `None` if it could.
    pub refusal: Option<Refusal>,
    /// True if the room is neither encrypted nor signed, so that the message is unchanged.
    pub is_plain: bool,
}
