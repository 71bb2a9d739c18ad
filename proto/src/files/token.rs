//! Join tokens, with which a host joins the cluster as a node. The host and the token's creator authenticate their
//! messages to each other with the token's secret.

use std::fmt;
use std::path::Path;

use prost::Message;
use ring::hmac;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, Zeroizing};

use super::{FileError, write_new_file};
use crate::v1::{Letter, NodeAdmission, NodeApplication};

const FORMAT: &str = "unibus.join.v1";
const MAC_PREFIX: &[u8] = b"unibus/enroll/v1\0";
/// Maximum length of a token's line, in bytes.
const LINE_BYTES_MAX: usize = 64 << 10;

/// A secret with which a host applies to become a node. It is encoded as one line of JSON.
pub struct JoinToken {
    /// Random id that matches a host's request to join with the reply from the admin who created the token.
    pub id: [u8; 16],
    /// PEM certificates of the authorities that sign the certificates of the nodes' client ports.
    pub ca: String,
    /// The addresses of the nodes' client ports, as `host:port`.
    pub nodes: Vec<String>,
    secret: Zeroizing<[u8; 32]>,
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken")
            .field("id", &hex::encode(self.id))
            .field("nodes", &self.nodes)
            .finish_non_exhaustive()
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenLine {
    format: String,
    id: String,
    secret: String,
    nodes: Vec<String>,
    ca: String,
}

impl Drop for TokenLine {
    fn drop(&mut self) {
        self.secret.zeroize();
    }
}

/// A message between a joining host and the creator of its join token, which the token's secret authenticates.
pub trait Correspondence: Message + Default {
    /// Label that the MAC covers, so that a message from the host cannot pass for one from the token's creator, or the
    /// reverse.
    const DIRECTION: &'static str;
}

impl Correspondence for NodeApplication {
    const DIRECTION: &'static str = "application";
}
impl Correspondence for NodeAdmission {
    const DIRECTION: &'static str = "admission";
}

impl JoinToken {
    /// Generates a token. `fill` must be a cryptographically secure random source.
    pub fn generate(ca: String, nodes: Vec<String>, mut fill: impl FnMut(&mut [u8])) -> Self {
        let mut token = Self { id: [0; 16], ca, nodes, secret: Zeroizing::new([0; 32]) };
        fill(&mut token.id);
        fill(&mut *token.secret);
        token
    }

    /// Encodes the token as one line of JSON, without a line ending.
    pub fn to_line(&self) -> Zeroizing<String> {
        let line = TokenLine {
            format: FORMAT.into(),
            id: hex::encode(self.id),
            secret: hex::encode(*self.secret),
            nodes: self.nodes.clone(),
            ca: self.ca.clone(),
        };
        Zeroizing::new(serde_json::to_string(&line).expect("strings always serialize"))
    }

    /// Parses a token. The error never quotes the token's values.
    pub fn from_line(line: &str) -> Result<Self, String> {
        let malformed = || {
            format!(
                "this is not a join token: expected the line written by `unibusctl node join-token create`, with \
                 format {FORMAT:?}"
            )
        };
        if line.len() > LINE_BYTES_MAX {
            return Err(malformed());
        }
        let parsed: TokenLine = serde_json::from_str(line).map_err(|_| malformed())?;
        let mut token =
            Self { id: [0; 16], ca: parsed.ca.clone(), nodes: parsed.nodes.clone(), secret: Zeroizing::new([0; 32]) };
        let decoded = hex::decode_to_slice(&parsed.id, &mut token.id)
            .and_then(|()| hex::decode_to_slice(&parsed.secret, &mut *token.secret));
        match decoded {
            Ok(()) if parsed.format == FORMAT && !token.nodes.is_empty() => Ok(token),
            _ => Err(malformed()),
        }
    }

    /// Writes the token to a new file that only its owner may read.
    pub fn save(&self, path: &Path) -> Result<(), FileError> {
        write_new_file(path, &Zeroizing::new(format!("{}\n", *self.to_line())))
    }

    /// Encodes `message` for the other holder of the token, and authenticates it with an HMAC under the token's secret.
    pub fn write<T: Correspondence>(&self, message: &T) -> Letter {
        let payload = message.encode_to_vec();
        let mac = hmac::sign(&self.key(), &self.mac_input::<T>(&payload));
        Letter { mac: mac.as_ref().to_vec().into(), payload: payload.into() }
    }

    /// Verifies and decodes a message from the other holder of the token. Returns `None` if it was written without this
    /// token's secret, or is of another message type.
    pub fn read<T: Correspondence>(&self, letter: &Letter) -> Option<T> {
        hmac::verify(&self.key(), &self.mac_input::<T>(&letter.payload), &letter.mac).ok()?;
        T::decode(letter.payload.clone()).ok()
    }

    fn key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &*self.secret)
    }

    fn mac_input<T: Correspondence>(&self, payload: &[u8]) -> Vec<u8> {
        [MAC_PREFIX, T::DIRECTION.as_bytes(), b"\0", &self.id, payload].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(seed: u8) -> JoinToken {
        JoinToken::generate("CA".into(), vec!["n1:7400".into()], |bytes| bytes.fill(seed))
    }

    #[test]
    fn a_token_comes_back_from_its_line_and_says_no_secret() {
        let made = token(0xc5);
        let line = made.to_line();
        assert!(!line.contains('\n'));
        let read = JoinToken::from_line(&format!("{}\n", *line)).expect("it is one");
        assert_eq!((read.id, &read.nodes, &read.ca, &*read.secret), (made.id, &made.nodes, &made.ca, &*made.secret));
        assert!(!format!("{read:?}").contains(&hex::encode([0xc5; 32])));
        for bad in [line.replace("join.v1", "join.v2"), line.replace("\"id\":\"c5", "\"id\":\"x5"), "{}".into()] {
            let error = JoinToken::from_line(&bad).expect_err("it is none");
            assert!(!error.contains("c5c5"), "{error}");
        }
    }

    #[test]
    fn only_the_other_holder_of_the_secret_is_believed() {
        let application = NodeApplication { host: "n4".into(), ..NodeApplication::default() };
        let letter = token(1).write(&application);
        assert_eq!(token(1).read(&letter), Some(application.clone()));
        assert_eq!(token(2).read::<NodeApplication>(&letter), None, "another token's");
        assert_eq!(token(1).read::<NodeAdmission>(&letter), None, "the other direction");
        let altered = NodeApplication { host: "n5".into(), ..application }.encode_to_vec().into();
        assert_eq!(token(1).read::<NodeApplication>(&Letter { payload: altered, ..letter }), None);
    }
}
