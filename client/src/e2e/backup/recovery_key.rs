//! The recovery key, and the encryption of a user's key backup. Each room key is encrypted with a key derived from the
//! recovery key, which nodes never see. Without the recovery key nobody can read a backup, or add an entry that a
//! device would accept.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{Key, XChaCha20Poly1305, XNonce};
use prost::Message;
use ring::{hkdf, hmac};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use unibus_proto::id::Handle;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{BackedUpKey, KeyBackup, RoomKey};
use zeroize::Zeroizing;

use crate::e2e::messages::inbound::InboundSession;
use crate::transport::platform::{SharedPlatform, random};

const KEY_DERIVATION_CONTEXT: &[u8] = b"unibus/backup/v1";
const KEY_CHECK_LABEL: &[u8] = b"unibus/backup/v1/check";
const NONCE_BYTES: usize = 24;
const CHECKSUM_BYTES: usize = 4;
/// The number of hexadecimal digits between two dashes in the text of a recovery key.
const DIGITS_PER_GROUP: usize = 8;

/// The secret that encrypts a user's key backup: 32 random bytes. Whoever holds it can read everything that the user
/// can read.
#[derive(Clone)]
pub struct RecoveryKey(Zeroizing<[u8; 32]>);

impl Serialize for RecoveryKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'d> Deserialize<'d> for RecoveryKey {
    fn deserialize<D: Deserializer<'d>>(deserializer: D) -> Result<Self, D::Error> {
        <[u8; 32]>::deserialize(deserializer).map(|key| Self(Zeroizing::new(key)))
    }
}

impl fmt::Debug for RecoveryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecoveryKey")
    }
}

/// The reason why a text is not a valid recovery key. It contains no part of the text, so it is safe to log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BadRecoveryKey {
    /// The text has the wrong number of hexadecimal digits, or contains other characters.
    Malformed {
        /// The number of hexadecimal digits that were found.
        digits: usize,
    },
    /// The checksum does not match, so a digit is wrong.
    Mistyped,
}

impl fmt::Display for BadRecoveryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed { digits } => {
                write!(
                    f,
                    "found {digits} hexadecimal digits, expected 72 in groups, as `key backup create` printed them"
                )
            }
            Self::Mistyped => f.write_str("its check digits do not match: one of the 72 digits is wrong"),
        }
    }
}

impl FromStr for RecoveryKey {
    type Err = BadRecoveryKey;

    fn from_str(text: &str) -> Result<Self, BadRecoveryKey> {
        // People paste keys with quotation marks around them.
        let plain = |c: &char| !c.is_whitespace() && !matches!(*c, '-' | '>' | '"' | '\'');
        let digits: Zeroizing<Vec<u8>> = Zeroizing::new(
            text.chars().filter(plain).map(|c| c.to_digit(16).map_or(u8::MAX, |digit| digit as u8)).collect(),
        );
        let found = digits.iter().filter(|digit| **digit != u8::MAX).count();
        if found != digits.len() || found != 2 * (32 + CHECKSUM_BYTES) {
            return Err(BadRecoveryKey::Malformed { digits: found });
        }
        let bytes: Zeroizing<Vec<u8>> = Zeroizing::new(digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect());
        let key = Self(Zeroizing::new(bytes[..32].try_into().expect("the digits were counted")));
        if key.checksum() == bytes[32..] { Ok(key) } else { Err(BadRecoveryKey::Mistyped) }
    }
}

impl RecoveryKey {
    /// Generates a key from the platform's randomness.
    pub(crate) fn generate(platform: &SharedPlatform) -> Self {
        Self(Zeroizing::new(random(platform)))
    }

    /// Formats the key for a person to keep: nine groups of eight hexadecimal digits. The last group is a checksum that
    /// detects typing errors.
    pub fn to_text(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(String::with_capacity(10 * DIGITS_PER_GROUP));
        for (at, byte) in self.0.iter().chain(&self.checksum()).enumerate() {
            if at > 0 && (2 * at).is_multiple_of(DIGITS_PER_GROUP) {
                text.push('-');
            }
            text.extend([byte >> 4, byte & 15].map(|digit| char::from_digit(digit.into(), 16).expect("below 16")));
        }
        text
    }

    fn checksum(&self) -> [u8; CHECKSUM_BYTES] {
        let text = Zeroizing::new([KEY_DERIVATION_CONTEXT, &self.0[..]].concat());
        sha256(&text)[..CHECKSUM_BYTES].try_into().expect("SHA-256 is longer")
    }

    /// Returns a check value that is derived from this recovery key. A key backup stores the value, so that a device
    /// can tell whether it was given the right recovery key.
    pub(crate) fn check_tag(&self) -> Bytes {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0[..]), KEY_CHECK_LABEL);
        Bytes::copy_from_slice(tag.as_ref())
    }

    /// Returns the unsigned description of a new backup under this recovery key.
    pub(crate) fn describe_backup(&self, user: &Handle, version: u64, created_ms: u64) -> KeyBackup {
        KeyBackup { user: user.to_string(), version, key_check: self.check_tag(), created_ms, revoked_devices: None }
    }

    fn cipher_for_session(&self, session_id: &[u8]) -> XChaCha20Poly1305 {
        let mut key = Zeroizing::new([0; 32]);
        let derived = hkdf::Salt::new(hkdf::HKDF_SHA256, KEY_DERIVATION_CONTEXT).extract(&self.0[..]);
        let filled = derived.expand(&[session_id], hkdf::HKDF_SHA256).and_then(|okm| okm.fill(&mut key[..]));
        filled.expect("HKDF gives 32 bytes");
        XChaCha20Poly1305::new(&Key::from(*key))
    }

    /// Encrypts the key of an inbound session for the backup.
    pub(crate) fn seal(&self, of: BackupSlot<'_>, session: &InboundSession, nonce: [u8; NONCE_BYTES]) -> BackedUpKey {
        self.seal_key(of, session.first_index(), &session.export(), nonce)
    }

    /// Encrypts the secret of a keyring with this recovery key, as an entry of the user's key backup.
    pub(crate) fn seal_keyring(
        &self,
        of: BackupSlot<'_>,
        keyring: &KeyringEntry,
        nonce: [u8; NONCE_BYTES],
    ) -> BackedUpKey {
        let room_id = keyring.room_id.clone();
        let key = RoomKey { room_id, key: Bytes::from_owner(keyring.secret.clone()), ..RoomKey::default() };
        BackedUpKey { is_keyring: true, ..self.seal_key(of, 0, &key, nonce) }
    }

    fn seal_key(&self, of: BackupSlot<'_>, first_index: u32, key: &RoomKey, nonce: [u8; NONCE_BYTES]) -> BackedUpKey {
        let plain = Zeroizing::new(key.encode_to_vec());
        let payload = Payload { msg: &plain, aad: &of.associated_data(first_index) };
        let sealed =
            self.cipher_for_session(of.session_id).encrypt(&XNonce::from(nonce), payload).expect("a key is short");
        let session_id = Bytes::copy_from_slice(of.session_id);
        BackedUpKey { session_id, first_index, sealed: [&nonce[..], &sealed].concat().into(), is_keyring: false }
    }

    /// Decrypts a session from the backup. Returns `None` unless it was encrypted with this recovery key for this user,
    /// backup version and session id.
    pub(crate) fn open(&self, user: &Handle, version: u64, key: &BackedUpKey) -> Option<InboundSession> {
        let (session_id, opening) = InboundSession::import(&self.open_key(user, version, key)?)?;
        (session_id[..] == key.session_id[..]).then_some(opening)
    }

    /// Decrypts a keyring's secret from the backup. Returns `None` unless it was encrypted with this recovery key for
    /// this user, backup version and id.
    pub(crate) fn open_keyring(&self, user: &Handle, version: u64, key: &BackedUpKey) -> Option<Zeroizing<[u8; 32]>> {
        self.open_key(user, version, key)?.key[..].try_into().ok().map(Zeroizing::new)
    }

    fn open_key(&self, user: &Handle, version: u64, key: &BackedUpKey) -> Option<RoomKey> {
        let of = BackupSlot { user, version, session_id: &key.session_id };
        let (nonce, msg) = key.sealed.split_at_checked(NONCE_BYTES)?;
        let payload = Payload { msg, aad: &of.associated_data(key.first_index) };
        let plain = self
            .cipher_for_session(of.session_id)
            .decrypt(&XNonce::try_from(nonce).ok()?, payload)
            .map(Zeroizing::new)
            .ok()?;
        RoomKey::decode(&plain[..]).ok()
    }
}

/// A keyring's entry in the key backup.
pub(crate) struct KeyringEntry {
    pub id: [u8; 32],
    pub room_id: Bytes,
    pub secret: Zeroizing<[u8; 32]>,
}

/// Identifies an entry of a key backup. The entry's encryption authenticates these fields, so a node cannot move the
/// entry.
#[derive(Clone, Copy)]
pub(crate) struct BackupSlot<'a> {
    pub user: &'a Handle,
    /// The version of the backup.
    pub version: u64,
    pub session_id: &'a [u8],
}

impl BackupSlot<'_> {
    fn associated_data(&self, first_index: u32) -> Vec<u8> {
        let (version, first_index) = (self.version.to_be_bytes(), first_index.to_be_bytes());
        [self.user.as_str().as_bytes(), &[0], &version, self.session_id, &first_index].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::e2e::tests::Scene;

    fn key(byte: u8) -> RecoveryKey {
        RecoveryKey(Zeroizing::new([byte; 32]))
    }

    #[test]
    fn a_recovery_key_comes_back_from_its_text_and_slips_are_noticed() {
        let text = key(0xa7).to_text();
        assert_eq!((text.len(), text.split('-').count()), (80, 9));
        let read = |text: &str| text.parse::<RecoveryKey>().map(|key| *key.0);
        assert_eq!(read(&text), Ok([0xa7; 32]));
        assert_eq!(read(&format!(" {}\n", text.replace('-', " ").to_uppercase())), Ok([0xa7; 32]));
        assert_eq!(read(&format!("> \"{}\"", text.replacen('-', "-\n> ", 4))), Ok([0xa7; 32]));
        assert_eq!(read(&text.replacen("a7", "a8", 1)), Err(BadRecoveryKey::Mistyped));
        assert_eq!(read(&text[1..]), Err(BadRecoveryKey::Malformed { digits: 71 }));
        assert_eq!(read("correct horse"), Err(BadRecoveryKey::Malformed { digits: 4 }));
        assert!(!format!("{:?}", key(0xa7)).contains("167"));
    }

    #[test]
    fn p7_a_backup_opens_with_its_recovery_key_where_it_was_put() {
        let mut scene = Scene::new();
        let (bob, session_id) = ("bob".parse().expect("a handle"), scene.sealing.id());
        let sealed =
            key(1).seal(BackupSlot { user: &bob, version: 2, session_id: &session_id }, &scene.opening, [3; 24]);
        let message = scene.say("hello", 5);
        scene.opening = key(1).open(&bob, 2, &sealed).expect("bob's own");
        assert_eq!(scene.read(&message), Ok(Bytes::from_static(b"hello")), "a device that joined later reads it");
        assert!(key(2).open(&bob, 2, &sealed).is_none(), "another recovery key");
        assert!(key(1).open(&bob, 3, &sealed).is_none(), "from an earlier backup");
        assert!(key(1).open(&"carol".parse().expect("a handle"), 2, &sealed).is_none(), "another user's");
        for planted in [
            BackedUpKey { first_index: 1, ..sealed.clone() },
            BackedUpKey { session_id: vec![1; 32].into(), ..sealed.clone() },
            BackedUpKey { sealed: sealed.sealed.slice(1..), ..sealed.clone() },
        ] {
            assert!(key(1).open(&bob, 2, &planted).is_none(), "{planted:?}");
        }
    }
}
