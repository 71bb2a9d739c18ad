//! The cryptography of keyrings. A keyring is the secret of one writing device in one room. Wraps carry that secret to
//! the readers, and tickets are session keys that are encrypted with it.
//!
//! A writer derives the secret from its device key and from the readers that it has verified. All programs of a device
//! therefore agree on the secret without a disk, and nobody encrypts under a key that somebody else chose.

use bytes::Bytes;
use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{Key, XChaCha20Poly1305, XNonce};
use ed25519_dalek::SigningKey;
use prost::Message;
use unibus_host::files::Identity;
use unibus_proto::id::ClusterId;
use unibus_proto::signed::sha256;
use unibus_proto::state::{Place, SCHEDULE_KEYRING_MARK};
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::{
    self, ActorProof, DeviceLetter, DeviceName, KeyringTerms, SessionCert, SessionKey, Signed, StateTerms,
    StoredKeyring, Wrap, WrappedSecret,
};
use unibus_trust::{ReaderKey, VerifiedKeyring, verify_keyring};
use vodozemac::Curve25519PublicKey;
use vodozemac::olm::{Account, PreKeyMessage, SessionConfig};
use zeroize::Zeroizing;

use crate::e2e::backup::recovery_key::KeyringEntry;
use crate::e2e::messages::inbound::InboundSession;
use crate::e2e::messages::kdf::derive_secret;
use crate::e2e::olm_keys::account_for_wraps;
use crate::error::refusal::Refusal;
use crate::message::seal::ReasonSeed;

const NONCE_BYTES: usize = 24;
const HOUR_MS: u64 = 3_600_000;

/// The 32-byte secret of a keyring, from which its encryption keys are derived. It is zeroed when dropped.
pub(crate) type KeyringSecret = Zeroizing<[u8; 32]>;

/// A keyring whose signature was verified, but whose secret is not known yet.
pub(crate) struct LockedKeyring {
    pub verified: VerifiedKeyring,
    pub signed: Signed,
    pub actor: ActorProof,
}

/// A verified keyring whose secret is known. A keyring is one device's secret for writing in one room. It encrypts and
/// decrypts the session keys of messages, and the bodies of key-value entries, locks and schedules.
pub(crate) struct Keyring {
    pub locked: LockedKeyring,
    pub secret: KeyringSecret,
    ticket_cipher: XChaCha20Poly1305,
    entry_cipher: XChaCha20Poly1305,
}

fn derive_own_secret(identity: &Identity, cluster: ClusterId, terms: &KeyringTerms) -> KeyringSecret {
    derive_secret(identity.device_key.as_bytes(), &[&cluster.0, &terms.encode_to_vec()])
}

/// Returns the middle of the period in which a delayed message is due, in milliseconds since the Unix epoch. Returns
/// `None` for the terms of any other entry.
///
/// The delayed messages of a period share a keyring, which a new member is given while one of them waits. Short
/// periods therefore open few earlier messages to that member, and long ones need few keyrings. A period lasts an hour,
/// or up to a quarter of the delay, so that about 60 keyrings cover ten years.
pub(crate) fn delay_period(terms: &StateTerms) -> Option<u64> {
    let delay_ms = match terms.timetable.as_ref()?.times.as_ref()? {
        Times::AfterMs(delay_ms) => *delay_ms,
        Times::AtMs(time_ms) => time_ms.saturating_sub(terms.signed_ms),
        Times::EveryMs(_) | Times::Calendar(_) => return None,
    };
    let length_ms = HOUR_MS << (delay_ms / HOUR_MS / 4).max(1).ilog2();
    let start_ms = terms.signed_ms.saturating_add(delay_ms) / length_ms * length_ms;
    Some(start_ms.saturating_add(length_ms / 2))
}

/// Returns the public inputs from which the keyring of this device's delayed messages in a [period](delay_period) is
/// derived.
pub(crate) fn derive_delay_terms(of_state: &KeyringTerms, period: u64) -> KeyringTerms {
    let hash = sha256(&[&of_state.audience_hash[..], &period.to_be_bytes()].concat());
    KeyringTerms { audience_hash: hash.to_vec().into(), ..of_state.clone() }
}

/// Returns the public inputs from which a separate keyring is derived for the repeating schedule `name` with this
/// `body`. Their `audience_hash` depends on the body, but only this device can compute it, so nobody can use it to
/// confirm a guess of the body.
pub(crate) fn derive_schedule_terms(
    identity: &Identity,
    of_state: &KeyringTerms,
    name: &str,
    body: &[u8],
) -> KeyringTerms {
    let key = derive_secret(identity.device_key.as_bytes(), &[b"schedules"]);
    let hash = derive_secret(&key[..], &[&sha256(name.as_bytes()), &sha256(body), &of_state.encode_to_vec()]);
    let audience_hash = [SCHEDULE_KEYRING_MARK, &hash[SCHEDULE_KEYRING_MARK.len()..]].concat().into();
    KeyringTerms { audience_hash, ..of_state.clone() }
}

/// Returns the associated data that binds the encrypted body of a key, lock or schedule to its kind and name.
fn entry_associated_data(place: Place<'_>) -> Vec<u8> {
    [&[place.kind as u8], place.name.as_bytes()].concat()
}

fn secret_check_value(secret: &KeyringSecret) -> [u8; 32] {
    *derive_secret(&secret[..], &[b"check"])
}

impl LockedKeyring {
    /// Verifies a keyring that a node has returned; `None` unless its writer's device has signed it.
    pub fn verify(cluster: ClusterId, stored: &StoredKeyring) -> Option<Self> {
        let signed = stored.keyring.clone()?;
        let actor = stored.actor.clone()?;
        Some(Self { verified: verify_keyring(cluster, &signed, &actor).ok()?, signed, actor })
    }

    /// Finds the keyring's secret. This device derives the secret of its own keyrings. For any other it decrypts the
    /// first valid one of `wraps`, which are encrypted copies of the secret.
    pub fn find_secret(&self, identity: &Identity, cluster: ClusterId, wraps: &[Bytes]) -> Option<KeyringSecret> {
        let is_own = self.verified.device.bundle.ed25519_key == identity.device_key.verifying_key().as_bytes()[..];
        let own = is_own.then(|| derive_own_secret(identity, cluster, &self.verified.terms));
        let unwrapped =
            wraps.iter().filter_map(|wrap| open_wrap(identity, identity.user_signer(), &self.verified.id, wrap));
        own.into_iter().chain(unwrapped).find(|secret| secret_check_value(secret) == self.verified.check)
    }

    /// Decrypts the keyring's secret from one of `wraps`, and returns the usable keyring. Each wrap is a copy of the
    /// secret, encrypted for this device or for the key of its user's invitation.
    pub fn unlock_with_invitation(
        self,
        identity: &Identity,
        invitation: &SigningKey,
        wraps: &[Bytes],
    ) -> Option<Keyring> {
        let mut unwrapped =
            wraps.iter().filter_map(|wrap| open_wrap(identity, Some(invitation), &self.verified.id, wrap));
        let secret = unwrapped.find(|secret| secret_check_value(secret) == self.verified.check)?;
        self.unlock(secret)
    }

    /// Combines the keyring with its secret. Returns `None` if `secret` belongs to another keyring.
    pub fn unlock(self, secret: KeyringSecret) -> Option<Keyring> {
        let ticket_cipher = XChaCha20Poly1305::new(&Key::from(*derive_secret(&secret[..], &[b"seal"])));
        let entry_cipher = XChaCha20Poly1305::new(&Key::from(*derive_secret(&secret[..], &[b"state"])));
        (secret_check_value(&secret) == self.verified.check).then_some(Keyring {
            locked: self,
            secret,
            ticket_cipher,
            entry_cipher,
        })
    }
}

/// Decrypts a wrap (a keyring's secret, encrypted for one reader) and returns the secret. Uses the device's key if the
/// wrap is for that key, and otherwise `stand_in`: the user key or an invitation's key.
fn open_wrap(
    identity: &Identity,
    stand_in: Option<&SigningKey>,
    keyring: &[u8; 32],
    wrap: &[u8],
) -> Option<KeyringSecret> {
    let message = PreKeyMessage::from_bytes(wrap).ok()?;
    let reader_key = message.one_time_key().to_bytes();
    let key = match reader_key == identity.curve25519_key() {
        true => Zeroizing::new(*identity.curve25519_secret()),
        false => Zeroizing::new(stand_in?.to_scalar_bytes()),
    };
    let mut account = account_for_wraps(identity, &key);
    let opened = account.create_inbound_session(SessionConfig::version_1(), message.identity_key(), &message).ok()?;
    let content = WrappedSecret::decode(&Zeroizing::new(opened.plaintext)[..]).ok()?;
    let is_its_own = content.keyring_id == keyring[..] && content.reader_key == reader_key[..];
    is_its_own.then_some(Zeroizing::new(content.secret[..].try_into().ok()?))
}

/// Encrypts the secrets of keyrings for readers.
pub(crate) struct KeyringWrapper(Account);

impl KeyringWrapper {
    /// Creates a wrapper with the keys of this device.
    pub fn new(identity: &Identity) -> Self {
        Self(account_for_wraps(identity, identity.curve25519_secret()))
    }

    /// Encrypts a keyring's secret for `reader`, as the only message of a new Olm session. The reader's long-term key
    /// takes the place of Olm's one-time key, so any program with that key can decrypt the result any number of times.
    /// Returns `None` if the reader's key is a weak (low-order) point, because anybody could then decrypt the result.
    pub fn wrap(&self, keyring: &Keyring, reader: &ReaderKey) -> Option<Wrap> {
        let keyring_id = Bytes::copy_from_slice(&keyring.id());
        let key = Curve25519PublicKey::from_bytes(reader.key);
        let mut session = self.0.create_outbound_session(SessionConfig::version_1(), key, key).ok()?;
        let content = WrappedSecret {
            keyring_id: keyring_id.clone(),
            reader_key: Bytes::copy_from_slice(&reader.key),
            secret: Bytes::from_owner(keyring.secret.clone()),
        };
        let (_, ciphertext) = session.encrypt(Zeroizing::new(content.encode_to_vec())).ok()?.to_parts();
        let to = Some(DeviceName { user: reader.user.to_string(), device_id: reader.device.to_bytes() });
        Some(Wrap { keyring_id, to, ciphertext: ciphertext.into() })
    }
}

impl Keyring {
    /// Derives and signs this device's keyring for the room and the readers that `terms` describe. Returns `None` if
    /// the device's signed public keys (its bundle) are not valid in this cluster.
    ///
    /// The secret does not depend on `client_level`, so an older program of this device can still derive and share it.
    pub fn derive(identity: &Identity, cluster: ClusterId, terms: KeyringTerms, client_level: u32) -> Option<Self> {
        let secret = derive_own_secret(identity, cluster, &terms);
        Self::sign(identity, cluster, terms, client_level, secret)
    }

    /// Like [`derive`](Self::derive), for a keyring with a given secret.
    pub fn sign(
        identity: &Identity,
        cluster: ClusterId,
        terms: KeyringTerms,
        client_level: u32,
        secret: KeyringSecret,
    ) -> Option<Self> {
        let check = Bytes::copy_from_slice(&secret_check_value(&secret));
        let keyring = v1::Keyring { terms: Some(terms), check, client_level };
        let stored = StoredKeyring {
            keyring: Some(Signed::sign(cluster, &keyring, &[&identity.device_key])),
            actor: Some(identity.actor_proof(cluster)),
            wraps: Vec::new(),
        };
        LockedKeyring::verify(cluster, &stored)?.unlock(secret)
    }

    /// Returns the keyring's id, which is the SHA-256 of its signed payload.
    pub fn id(&self) -> [u8; 32] {
        self.locked.verified.id
    }

    /// Returns the keyring's signed terms: its room, its writer, and the roster and readers for which it was made.
    pub fn terms(&self) -> &KeyringTerms {
        &self.locked.verified.terms
    }

    /// Returns what the user's key backup holds of this keyring.
    pub fn to_backup_entry(&self) -> KeyringEntry {
        KeyringEntry { id: self.id(), room_id: self.terms().room_id.clone(), secret: self.secret.clone() }
    }

    /// Encrypts the body of a key, a lock or a schedule, and binds it to the entry's kind and name.
    pub fn seal_entry(&self, place: Place<'_>, body: &[u8], nonce: [u8; NONCE_BYTES]) -> Bytes {
        let payload = Payload { msg: body, aad: &entry_associated_data(place) };
        let sealed = self.entry_cipher.encrypt(&XNonce::from(nonce), payload).expect("a value is short");
        [&nonce[..], &sealed].concat().into()
    }

    /// Decrypts the body of a key, a lock or a schedule. Every reader could have encrypted it, so the caller must
    /// verify the entry's signature.
    pub fn open_entry(&self, place: Place<'_>, sealed: &[u8]) -> Option<Bytes> {
        let (nonce, msg) = sealed.split_at_checked(NONCE_BYTES)?;
        let payload = Payload { msg, aad: &entry_associated_data(place) };
        self.entry_cipher.decrypt(&XNonce::try_from(nonce).ok()?, payload).ok().map(Bytes::from)
    }

    /// Returns the secret from which workers encrypt their reasons for the messages of the schedule with this sealed body.
    pub fn reason_seed(&self, sealed: &[u8]) -> Option<ReasonSeed> {
        Some(ReasonSeed::new(&derive_secret(&self.secret[..], &[b"reasons"]), sealed.first_chunk()?))
    }

    /// Encrypts a session key with this keyring. Returns the ciphertext (called a ticket), which every reader of the
    /// keyring can decrypt.
    pub fn seal_ticket(&self, session_id: &[u8], key: &SessionKey, nonce: [u8; NONCE_BYTES]) -> Bytes {
        let plain = Zeroizing::new(key.encode_to_vec());
        let payload = Payload { msg: &plain, aad: &[&self.id(), session_id].concat() };
        let sealed = self.ticket_cipher.encrypt(&XNonce::from(nonce), payload).expect("a key is short");
        [&nonce[..], &sealed].concat().into()
    }

    /// Decrypts a session key that was encrypted with this keyring (a ticket), and returns a session for decrypting
    /// messages. Any reader of the keyring could forge a ticket, so this fails unless the keyring's owner has signed
    /// the session for the keyring's room, key generation and membership state.
    pub fn open_ticket(&self, cluster: ClusterId, session_id: &[u8], ticket: &[u8]) -> Result<InboundSession, Refusal> {
        let open = || {
            let (nonce, msg) = ticket.split_at_checked(NONCE_BYTES)?;
            let payload = Payload { msg, aad: &[&self.id(), session_id].concat() };
            let plain = Zeroizing::new(self.ticket_cipher.decrypt(&XNonce::try_from(nonce).ok()?, payload).ok()?);
            let key = SessionKey::decode(&plain[..]).ok().filter(|key| key.exported.is_empty())?;

            let LockedKeyring { verified: VerifiedKeyring { terms, device, .. }, actor, .. } = &self.locked;
            let cert: SessionCert = key.cert.as_ref()?.decode_unverified().ok()?;
            let agrees =
                cert.room_id == terms.room_id && cert.epoch == terms.epoch && cert.roster_hash == terms.roster_hash;
            let from = Some(DeviceName { user: terms.user.clone(), device_id: terms.device_id.clone() });
            let sender = DeviceLetter { from, user_key: actor.user_key.clone(), ..DeviceLetter::default() };
            let (id, session) = InboundSession::from_letter(&sender, &key, cluster, &device.bundle.ed25519_key)?;
            (agrees && id == session_id).then_some(session)
        };
        open().ok_or(Refusal::BadCert)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn period_of(times: Times) -> Option<u64> {
        let timetable = Some(v1::Timetable { times: Some(times) });
        delay_period(&StateTerms { timetable, signed_ms: 500_000 * HOUR_MS, ..StateTerms::default() })
    }

    #[test]
    fn the_delays_of_ten_years_share_a_few_keyrings() {
        let periods: BTreeSet<_> = (0..87_600).map(|hours| period_of(Times::AfterMs(hours * HOUR_MS))).collect();
        assert!((50..80).contains(&periods.len()), "{} periods", periods.len());
        assert_eq!(period_of(Times::AtMs(1)), period_of(Times::AfterMs(HOUR_MS - 1)));
        assert_eq!(period_of(Times::AfterMs(25 * HOUR_MS)), Some(500_026 * HOUR_MS));
        assert_eq!(period_of(Times::EveryMs(HOUR_MS)), None);
    }
}
