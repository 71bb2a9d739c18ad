//! The device's Olm account: one-time keys for others, and letters to and from their devices.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use unibus_host::files::Identity;
use unibus_proto::id::{ClusterId, DeviceId};
use unibus_proto::v1::device_letter::Content;
use unibus_proto::v1::{DeviceLetter, DeviceName, Mail, OneTimeKey, PublishKeysRequest, PublishKeysResponse, Signed};
use unibus_trust::verify_bundle;
use vodozemac::Curve25519PublicKey;
use vodozemac::olm::{Account, AccountPickle, InboundCreationResult, OlmMessage, PreKeyMessage, SessionConfig};

use super::sessions::OlmSessions;
use crate::e2e::olm_keys::{PrivateKeys, account_for_letters, account_from_keys};
use crate::key_store::Records;
use crate::{Error, ErrorCode};

/// The number of one-time keys that the nodes should hold for this device. More are made once fewer than
/// [`ONE_TIME_KEYS_MIN`] remain.
const ONE_TIME_KEYS_WANTED: u32 = 50;
const ONE_TIME_KEYS_MIN: u32 = 25;
/// The maximum number of old one-time keys that are kept: of those that were used, and when the Olm account is rebuilt
/// after a rollback of the key store. It covers four uploads. Each kept key makes loading them slower.
const OLD_ONE_TIME_KEYS_MAX: usize = 4 * ONE_TIME_KEYS_WANTED as usize;
const ACCOUNT_RECORD_NAME: &str = "account";
const USED_KEYS_RECORD_NAME: &str = "used-one-time-keys";

/// This device's Olm account, and its read position in the device's mailbox.
pub(crate) struct OlmAccount {
    account: Account,
    /// The mailbox sequence of the last letter (device-to-device message) that this device has read.
    pub read: u64,
    /// True if the next upload must replace all keys that the nodes hold, because this key store may lack their private
    /// halves.
    replaces: bool,
}

/// A summary of the keys that an account has generated. Comparing two summaries shows whether another program has
/// generated or published keys in between.
#[derive(PartialEq, Eq)]
pub(crate) struct KeySummary {
    next_one_time_id: u64,
    next_fallback_id: u64,
    unpublished: BTreeSet<[u8; 32]>,
}

/// Selects the Olm session in which a letter to another device is encrypted.
#[derive(Clone, Copy)]
pub(crate) enum OlmRoute<'a> {
    /// A new session, which starts from this one-time key of the recipient.
    NewSession(&'a [u8]),
    NewestSession,
    /// The existing session with this id. Only the key store at the other end of that session can decrypt the letter.
    Session(&'a str),
}

impl<'a> OlmRoute<'a> {
    /// Returns the route through a new session if `one_time_key` is given, and otherwise through the newest session.
    pub fn new_or_newest_session(one_time_key: Option<&'a [u8]>) -> Self {
        one_time_key.map_or(Self::NewestSession, Self::NewSession)
    }
}

/// A letter (a device-to-device message) after its encryption with Olm.
#[derive(Debug)]
pub(crate) struct SealedLetter {
    /// The Olm message type: 0 for a pre-key message, and 1 for a normal one.
    pub kind: u32,
    pub ciphertext: Bytes,
    /// Ids of the Olm sessions with the recipient that have lately carried a room key, including this letter.
    pub key_carrier_ids: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct AccountRecord {
    account: AccountPickle,
    read: u64,
    #[serde(default)]
    replaces: bool,
}

impl OlmAccount {
    /// Loads this device's account, or creates one with the keys of its identity.
    pub fn load(records: &Records<'_>, identity: &Identity) -> Result<Self, Error> {
        Ok(match records.get(ACCOUNT_RECORD_NAME)? {
            Some(AccountRecord { account, read, replaces }) => {
                Self { account: Account::from_pickle(account), read, replaces }
            }
            None => Self { account: account_for_letters(identity), read: 0, replaces: false },
        })
    }

    /// Rebuilds the Olm account after the key store was found to be out of date. New one-time keys get ids above the
    /// highest id that the nodes remember. The earlier private keys are kept, because messages encrypted for them may
    /// still arrive.
    pub fn renewed(self, identity: &Identity, pool: &PublishKeysResponse) -> Self {
        // vodozemac counts on from this id, so a false one must not make it overflow.
        let next_key_id = pool.highest_id.min(u64::MAX / 2);

        let earlier = serde_json::to_value(self.account.pickle()).expect("a pickle is data");
        let one_time_keys = newest_keys(private_one_time_keys(&self.account));
        let fallback_keys = ["fallback_key", "previous_fallback_key"].map(|name| &earlier["fallback_keys"][name]);
        let fallback_key = fallback_keys.into_iter().find(|key| key["published"] == true).cloned().unwrap_or_default();

        let account =
            account_from_keys(identity, identity.curve25519_secret(), next_key_id, one_time_keys, fallback_key);
        Self { account, read: pool.letters_taken, replaces: true }
    }

    /// Returns whether the key store was rolled back: the nodes know of more one-time keys, or of more read mailbox
    /// messages, than this account does. The account is always saved before the nodes are told, so it cannot otherwise
    /// lag.
    pub fn is_behind(&self, pool: &PublishKeysResponse) -> bool {
        self.read < pool.letters_taken || self.key_summary().next_one_time_id < pool.highest_id
    }

    /// Returns whether the account was [renewed](Self::renewed), and its new keys are not published yet.
    pub fn is_replacing(&self) -> bool {
        self.replaces
    }

    /// Returns a summary of the keys that this account has generated.
    pub fn key_summary(&self) -> KeySummary {
        let pickle = serde_json::to_value(self.account.pickle()).expect("a pickle is data");
        let id = |keys: &str, name: &str| pickle[keys][name].as_u64().expect("the format of vodozemac 0.11");
        let unpublished = self.account.one_time_keys().into_values().chain(self.account.fallback_key().into_values());
        KeySummary {
            next_one_time_id: id("one_time_keys", "next_key_id"),
            next_fallback_id: id("fallback_keys", "key_id"),
            unpublished: unpublished.map(|key| key.to_bytes()).collect(),
        }
    }

    /// Writes the account and its mailbox position to the key store. They are durable once `records` is committed.
    pub fn save(&self, records: &mut Records<'_>) {
        records.put(
            ACCOUNT_RECORD_NAME,
            &AccountRecord { account: self.account.pickle(), read: self.read, replaces: self.replaces },
        );
    }

    /// Returns whether no upload is needed: the nodes hold enough keys of this account, and no key is unpublished.
    pub fn needs_no_upload(&self, pool: &PublishKeysResponse) -> bool {
        let is_wanting = pool.highest_id == 0 || pool.available < ONE_TIME_KEYS_MIN || pool.fallback_used;
        !is_wanting && !self.is_behind(pool) && self.key_summary().unpublished.is_empty()
    }

    /// Generates the keys that the nodes' `pool` lacks, and returns the request that publishes them, or `None` if
    /// nothing is needed. Save the account before sending the request. The same keys are returned until
    /// [`mark_published`](Self::mark_published) is called.
    pub fn keys_to_publish(
        &mut self,
        identity: &Identity,
        cluster: ClusterId,
        pool: &PublishKeysResponse,
    ) -> Option<PublishKeysRequest> {
        let is_new = pool.highest_id == 0 || self.replaces;
        let available = if self.replaces { 0 } else { pool.available };
        if available < ONE_TIME_KEYS_MIN && self.account.one_time_keys().is_empty() {
            self.account.generate_one_time_keys((ONE_TIME_KEYS_WANTED - available) as usize);
        }
        if (is_new || pool.fallback_used) && self.account.fallback_key().is_empty() {
            self.account.generate_fallback_key();
        }
        let sign = |id: &vodozemac::KeyId, key: &Curve25519PublicKey, fallback: bool| {
            let key = OneTimeKey {
                user: identity.handle.to_string(),
                device_id: identity.device_id().to_bytes(),
                // vodozemac counts from 0, key ids from 1.
                key_id: serde_json::to_value(id).ok().and_then(|id| id.as_u64()).unwrap_or_default() + 1,
                key: Bytes::copy_from_slice(key.as_bytes()),
                fallback,
            };
            (key.key_id, Signed::sign(cluster, &key, &[&identity.device_key]))
        };
        let mut keys: Vec<_> = self.account.one_time_keys().iter().map(|(id, key)| sign(id, key, false)).collect();
        keys.sort_by_key(|(id, _)| *id);
        let fallback_key = self.account.fallback_key().iter().next().map(|(id, key)| sign(id, key, true).1);
        let one_time_keys = keys.into_iter().map(|(_, key)| key).collect();
        let request = PublishKeysRequest { one_time_keys, fallback_key, replace: self.replaces };
        (!request.one_time_keys.is_empty() || request.fallback_key.is_some()).then_some(request)
    }

    /// Marks the account's keys as published, after the nodes have stored them.
    pub fn mark_published(&mut self) {
        self.account.mark_keys_as_published();
        self.replaces = false;
    }

    /// Encrypts a letter for the device `to`, given as its id and its Curve25519 key. Returns `None` if the Olm session
    /// that `route` selects does not exist.
    pub fn seal(
        &self,
        records: &mut Records<'_>,
        to: (DeviceId, &[u8]),
        route: OlmRoute<'_>,
        letter: &DeviceLetter,
    ) -> Result<Option<SealedLetter>, Error> {
        let broken =
            |what: &dyn std::fmt::Display| Error::new(ErrorCode::Invalid, format!("letter to device {}: {what}", to.0));
        let mut sessions = OlmSessions::load(records, to.0)?;
        if let OlmRoute::NewSession(one_time_key) = route {
            let [identity, one_time] =
                [to.1, one_time_key].map(|key| Curve25519PublicKey::from_slice(key).map_err(|error| broken(&error)));
            let session = self.account.create_outbound_session(SessionConfig::version_1(), identity?, one_time?);
            sessions.live.push(session.map_err(|error| broken(&error))?);
        }
        let session = match route {
            OlmRoute::NewSession(_) | OlmRoute::NewestSession => sessions.live.last_mut(),
            OlmRoute::Session(id) => sessions.live.iter_mut().find(|session| session.session_id() == id),
        };
        let Some(session) = session else { return Ok(None) };

        let (kind, bytes) = session.encrypt(letter.encode_to_vec()).map_err(|error| broken(&error))?.to_parts();
        let session_id = session.session_id();
        if carries_session_key(letter) {
            sessions.mark_as_key_carrier(session_id);
        }
        let key_carrier_ids = sessions.key_carrier_ids.clone();
        sessions.save(records);
        Ok(Some(SealedLetter { kind: kind as u32, ciphertext: bytes.into(), key_carrier_ids }))
    }

    /// Decrypts a device-to-device message (a letter), and checks its sender and recipient. Returns `None`, and the
    /// letter is dropped, if it is not for this device or its sender cannot be verified.
    pub fn open(
        &mut self,
        records: &mut Records<'_>,
        identity: &Identity,
        cluster: ClusterId,
        mail: &Mail,
    ) -> Result<Option<DeviceLetter>, Error> {
        let from = mail.from.clone().unwrap_or_default();
        let Ok(device) = DeviceId::from_bytes(&from.device_id) else { return Ok(None) };
        let Ok(message) = OlmMessage::from_parts(mail.kind as usize, &mail.ciphertext) else { return Ok(None) };
        let mut sessions = OlmSessions::load(records, device)?;

        let (session_id, plaintext, begun_by) = match (sessions.decrypt(&message), &message) {
            (Some((session_id, plaintext)), _) => (session_id, plaintext, None),
            // The key that began a session is kept: the same letter would begin the same session again.
            (None, OlmMessage::PreKey(first)) if !sessions.contains(&first.session_id()) => {
                let Some(begun) = self.begin_inbound_session(records, identity, first)? else { return Ok(None) };
                sessions.live.push(begun.session);
                (first.session_id(), begun.plaintext, Some(first.identity_key()))
            }
            (None, _) => return Ok(None),
        };
        let Ok(letter) = DeviceLetter::decode(&*plaintext) else { return Ok(None) };
        if !is_authentic_letter(&letter, &from, identity, cluster, begun_by) {
            return Ok(None);
        }

        if carries_session_key(&letter) {
            sessions.mark_as_key_carrier(session_id);
        }
        sessions.save(records);
        Ok(Some(letter))
    }

    /// Begins an Olm session from its first message. Returns `None` if the message is not for a key of this device.
    ///
    /// Used one-time keys are kept for a while, because nodes whose disks were rolled back hand them out again. A thief
    /// of the key store gains little by them, since it also holds the keys that the letters carried.
    fn begin_inbound_session(
        &mut self,
        records: &mut Records<'_>,
        identity: &Identity,
        first: &PreKeyMessage,
    ) -> Result<Option<InboundCreationResult>, Error> {
        let begin = |account: &mut Account| {
            account.create_inbound_session(SessionConfig::version_1(), first.identity_key(), first).ok()
        };
        let mut used: PrivateKeys = records.get(USED_KEYS_RECORD_NAME)?.unwrap_or_default();
        let before = private_one_time_keys(&self.account);
        let Some(begun) = begin(&mut self.account) else {
            return Ok(begin(&mut account_from_keys(identity, identity.curve25519_secret(), 0, used, Value::Null)));
        };

        let unused = private_one_time_keys(&self.account);
        used.extend(before.into_iter().filter(|(id, _)| !unused.contains_key(id)));
        records.put(USED_KEYS_RECORD_NAME, &newest_keys(used));
        Ok(Some(begun))
    }
}

fn private_one_time_keys(account: &Account) -> PrivateKeys {
    let pickle = serde_json::to_value(account.pickle()).expect("a pickle is data");
    pickle["one_time_keys"]["private_keys"].as_object().cloned().unwrap_or_default()
}

/// Keeps the [`OLD_ONE_TIME_KEYS_MAX`] keys with the highest ids.
fn newest_keys(keys: PrivateKeys) -> PrivateKeys {
    let mut keys: Vec<_> = keys.into_iter().collect();
    keys.sort_by_key(|(id, _)| id.parse::<u64>().ok());
    keys.into_iter().rev().take(OLD_ONE_TIME_KEYS_MAX).collect()
}

fn carries_session_key(letter: &DeviceLetter) -> bool {
    matches!(letter.content, Some(Content::SessionKey(_)))
}

/// Returns whether a decrypted device-to-device message (a letter) is addressed to this device, and really comes from
/// the stated sender, from a device that the sending user has signed.
fn is_authentic_letter(
    letter: &DeviceLetter,
    from: &DeviceName,
    identity: &Identity,
    cluster: ClusterId,
    begun_by: Option<Curve25519PublicKey>,
) -> bool {
    let own = identity.device_name();
    let (Ok(user), Some(bundle)) = (from.user.parse(), &letter.bundle) else { return false };
    let Ok(device) = verify_bundle(cluster, bundle, &user, &letter.user_key) else { return false };
    letter.to == Some(own)
        && letter.to_key == identity.device_key.verifying_key().as_bytes()[..]
        && letter.from.as_ref() == Some(from)
        && device.id.0[..] == from.device_id[..]
        && begun_by.is_none_or(|key| key.as_bytes()[..] == device.bundle.curve25519_key[..])
}
