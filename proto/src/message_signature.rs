//! The signatures of messages in signed rooms. `MessageSignature` in `signed.proto` specifies the bytes.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::{Signer, SigningKey};
use prost::Message as _;
use sha2::{Digest, Sha256};

use crate::id::{ClusterId, RoomId};
use crate::signed::{sha256, verify_signature};
use crate::v1::{Header, MessageSignature};

/// The name of the header that carries a message's signature.
pub const HEADER: &str = "unibus-signature";

/// The parts of a message that its signature covers.
#[derive(Clone, Copy, Debug)]
pub struct Content<'a> {
    /// The id of the cluster in which the message is published.
    pub cluster: ClusterId,
    /// The id of the message's room.
    pub room: RoomId,
    /// The message's headers, without the signature header.
    pub headers: &'a [Header],
    /// The message's body.
    pub body: &'a [u8],
}

/// Splits a message's headers into the value of the signature header and the headers that the signature covers. Returns
/// `None` if the last header is not the signature.
pub fn split(headers: &[Header]) -> Option<(&str, &[Header])> {
    let (last, covered) = headers.split_last()?;
    (last.name == HEADER).then_some((&last.value, covered))
}

impl MessageSignature {
    /// Signs `content`, and stores the result in the field `signature`. The signature also covers this struct's other
    /// fields `run`, `counter` and `signed_ms`.
    pub fn sign(&mut self, content: Content<'_>, device_key: &SigningKey) {
        self.signature = device_key.sign(&self.signed_bytes(content)).to_bytes().to_vec().into();
    }

    /// Returns whether a device's public key has signed the message. It does not check whose key that is.
    pub fn is_by(&self, content: Content<'_>, device_key: &[u8]) -> bool {
        verify_signature(device_key, &self.signed_bytes(content), &self.signature).is_some()
    }

    fn signed_bytes(&self, content: Content<'_>) -> Vec<u8> {
        let mut headers = Sha256::new();
        for text in content.headers.iter().flat_map(|header| [&header.name, &header.value]) {
            headers.update((text.len() as u64).to_be_bytes());
            headers.update(text);
        }
        let headers: [u8; 32] = headers.finalize().into();
        let numbers = [self.run, self.counter, self.signed_ms].map(u64::to_be_bytes).concat();
        [&b"unibus/message/v1\0"[..], &content.cluster.0, &content.room.0, &numbers, &headers, &sha256(content.body)]
            .concat()
    }
}

impl MessageSignature {
    /// Encodes the signature as a message header.
    pub fn to_header(&self) -> Header {
        Header { name: HEADER.into(), value: STANDARD.encode(self.encode_to_vec()) }
    }

    /// Decodes the signature from a message's headers, and returns it with the headers that it covers. Returns
    /// `None` if the signature is missing or malformed.
    pub fn of_headers(headers: &[Header]) -> Option<(Self, &[Header])> {
        let (value, covered) = split(headers)?;
        Some((Self::decode(&*STANDARD.decode(value).ok()?).ok()?, covered))
    }
}
