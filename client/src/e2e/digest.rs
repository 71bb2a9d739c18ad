//! Digests by which nodes compare content under one id without being able to read it.

use ring::{digest, hmac};
use unibus_proto::id::RoomId;
use unibus_proto::v1::ContentDigest;

use super::messages::kdf::derive_secret;
use crate::headers::{TRACEPARENT, TRACESTATE};
use crate::message::outgoing::Outgoing;
use crate::{Client, Message, MessageId};

/// The SHA-256 of the headers and bodies of the messages that are published under one message id. For an encrypted
/// room, this hash is never sent to the nodes.
pub(crate) type ContentHash = [u8; 32];

/// The headers that tracing adds. They differ between repeats of the same content.
const IGNORED_HEADERS: [&str; 2] = [TRACEPARENT, TRACESTATE];

/// Hashes the headers and bodies of messages in the form in which they are sent, without the [`IGNORED_HEADERS`].
pub(crate) fn hash_messages(messages: &[Message]) -> ContentHash {
    let mut hash = digest::Context::new(&digest::SHA256);
    let mut add = |part: &[u8]| {
        hash.update(&(part.len() as u64).to_be_bytes());
        hash.update(part);
    };
    for message in messages {
        let Message { headers, body } = &Outgoing::from(message.clone().without_protocol_headers()).message;
        for header in headers.iter().filter(|header| !IGNORED_HEADERS.contains(&&*header.name)) {
            add(header.name.as_bytes());
            add(header.value.as_bytes());
        }
        // No header has an empty name.
        add(&[]);
        add(body);
    }
    hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Computes the digests with which the nodes detect that a message id is reused for different content in one room.
#[derive(Clone)]
pub(crate) enum Digester {
    /// For a plaintext room: all publishers compute the same digest.
    Public,
    /// For an encrypted room: only this device can compute the digest, so nodes cannot test guesses.
    Secret(hmac::Key),
    /// For a forward-secret room: no digest is sent. Somebody who later steals the device's key could otherwise use the
    /// digest to confirm guesses of a message's content.
    Disabled,
}

impl Digester {
    /// Creates the digester for an encrypted room, with a secret key derived from the client's device key.
    pub fn secret(client: &Client, room: RoomId) -> Self {
        let key = derive_secret(
            client.identity().device_key.as_bytes(),
            &[b"content-digest", &client.cluster_id().0, &room.0],
        );
        Self::Secret(hmac::Key::new(hmac::HMAC_SHA256, &key[..]))
    }

    /// Returns `id` with the digest of `content` attached.
    pub fn attach(&self, mut id: MessageId, content: &ContentHash) -> MessageId {
        let truncated = |hash: &[u8]| u64::from_be_bytes(*hash.first_chunk().expect("a hash is longer"));
        id.0.digest = match self {
            Self::Public => Some(ContentDigest { key_tag: 0, value: truncated(content) }),
            Self::Secret(key) => {
                // Both cover the id, so that nodes cannot tell that two ids have equal content.
                let mac = |label: &[u8], content: &[u8]| {
                    let mut mac = hmac::Context::with_key(key);
                    for part in [label, content, &[id.0.room_wide.into()], id.0.text.as_bytes()] {
                        mac.update(part);
                    }
                    truncated(mac.sign().as_ref())
                };
                Some(ContentDigest { key_tag: mac(b"tag", &[]), value: mac(b"value", content) })
            }
            Self::Disabled => None,
        };
        id
    }
}
