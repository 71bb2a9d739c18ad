//! The signatures of messages in signed rooms. `MessageSignature` in `signed.proto` specifies the bytes.

use ed25519_dalek::{Signer, SigningKey};
use sha2::{Digest, Sha256};

use crate::id::{ClusterId, RoomId};
use crate::signed::{check, sha256};
use crate::v1::{Header, MessageSignature};

/// The name of the header that carries a message's signature.
pub const HEADER: &str = "unibus-signature";

/// The parts of a message that its signature covers.
#[derive(Clone, Copy, Debug)]
pub struct Content<'a> {
    /// The cluster.
    pub cluster: ClusterId,
    /// The room.
    pub room: RoomId,
    /// All headers but the signature.
    pub headers: &'a [Header],
    /// The body.
    pub body: &'a [u8],
}

/// Splits headers into the value of the signature and those that it covers. `None` if the last one is not a signature.
pub fn split(headers: &[Header]) -> Option<(&str, &[Header])> {
    let (last, covered) = headers.split_last()?;
    (last.name == HEADER).then_some((&last.value, covered))
}

impl MessageSignature {
    /// Signs a message together with this signature's run, counter and time.
    pub fn sign(&mut self, content: Content<'_>, device_key: &SigningKey) {
        self.signature = device_key.sign(&self.covered(content)).to_bytes().to_vec().into();
    }

    /// Returns whether a device's public key has signed the message. It does not check whose key that is.
    pub fn is_by(&self, content: Content<'_>, device_key: &[u8]) -> bool {
        check(device_key, &self.covered(content), &self.signature).is_some()
    }

    fn covered(&self, content: Content<'_>) -> Vec<u8> {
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

#[cfg(feature = "files")]
mod text {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use prost::Message as _;

    use super::{HEADER, Header, MessageSignature, split};

    impl MessageSignature {
        /// The header that carries the signature.
        pub fn to_header(&self) -> Header {
            Header { name: HEADER.into(), value: STANDARD.encode(self.encode_to_vec()) }
        }

        /// The signature among a message's headers, and the headers that it covers. `None` if it is missing or malformed.
        pub fn of_headers(headers: &[Header]) -> Option<(Self, &[Header])> {
            let (value, covered) = split(headers)?;
            Some((Self::decode(&*STANDARD.decode(value).ok()?).ok()?, covered))
        }
    }
}
