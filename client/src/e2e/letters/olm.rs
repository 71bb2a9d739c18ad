//! The device's Olm account: one-time keys for others, and letters to and from their devices.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use unibus_machine::verify_bundle;
use unibus_proto::files::Identity;
use unibus_proto::id::{ClusterId, DeviceId};
use unibus_proto::v1::{DeviceLetter, DeviceName, Mail, OneTimeKey, PublishKeysRequest, PublishKeysResponse, Signed};
use vodozemac::Curve25519PublicKey;
use vodozemac::olm::{Account, AccountPickle, OlmMessage, Session, SessionConfig, SessionPickle};

use crate::e2e::store::Records;
use crate::transport::platform::Platform;
use crate::{Error, ErrorCode};

/// One-time keys that nodes should hold for this device, and the number below which more are made.
const KEYS_WANTED: u32 = 50;
const KEYS_LOW: u32 = 25;
/// Olm sessions kept with one device; the oldest is dropped.
const SESSIONS_MAX: usize = 4;
const ACCOUNT: &str = "account";

/// The Olm account, and how far the mailbox was read.
pub(in crate::e2e) struct Olm {
    account: Account,
    /// Sequence of the last letter that was read.
    pub read: u64,
    /// Nodes must forget the keys that they hold: their secret halves are lost.
    replaces: bool,
}

/// The keys that an account has made. It changes when a program makes keys or has published them.
#[derive(PartialEq, Eq)]
pub(in crate::e2e) struct Stock {
    next_one_time_id: u64,
    next_fallback_id: u64,
    unpublished: BTreeSet<[u8; 32]>,
}

#[derive(Serialize, Deserialize)]
struct AccountRecord {
    account: AccountPickle,
    read: u64,
    #[serde(default)]
    replaces: bool,
}

impl Olm {
    /// Prefix of the records of Olm sessions with other devices.
    pub const PLACES: &str = "olm/";

    /// Loads this device's account, or creates one with the keys of its identity.
    pub fn load<P: Platform>(records: &Records<'_, P>, identity: &Identity) -> Result<Self, Error> {
        Ok(match records.get(ACCOUNT)? {
            Some(AccountRecord { account, read, replaces }) => {
                Self { account: Account::from_pickle(account), read, replaces }
            }
            None => Self { account: account(identity, 0), read: 0, replaces: false },
        })
    }

    /// A new account for a device whose store was set back: its key ids continue after the highest one that nodes
    /// remember.
    pub fn anew(identity: &Identity, pool: &PublishKeysResponse) -> Self {
        // vodozemac counts on from this id, so a false one must not make it overflow.
        let next_key_id = pool.highest_id.min(u64::MAX / 2);
        Self { account: account(identity, next_key_id), read: pool.letters_taken, replaces: true }
    }

    /// Returns whether nodes remember more of this device than its own store does. State is saved before it is sent,
    /// so that means that the store was set back.
    pub fn is_behind(&self, pool: &PublishKeysResponse) -> bool {
        self.read < pool.letters_taken || self.stock().next_one_time_id < pool.highest_id
    }

    /// Returns whether the account was made [anew](Self::anew), and its keys are not published yet.
    pub fn is_replacing(&self) -> bool {
        self.replaces
    }

    /// The keys that this account has made.
    pub fn stock(&self) -> Stock {
        let pickle = serde_json::to_value(self.account.pickle()).expect("a pickle is data");
        let id = |keys: &str, name: &str| pickle[keys][name].as_u64().expect("the format of vodozemac 0.11");
        let unpublished = self.account.one_time_keys().into_values().chain(self.account.fallback_key().into_values());
        Stock {
            next_one_time_id: id("one_time_keys", "next_key_id"),
            next_fallback_id: id("fallback_keys", "key_id"),
            unpublished: unpublished.map(|key| key.to_bytes()).collect(),
        }
    }

    /// Saves the account.
    pub fn save<P: Platform>(&self, records: &mut Records<'_, P>) {
        records
            .put(ACCOUNT, &AccountRecord { account: self.account.pickle(), read: self.read, replaces: self.replaces });
    }

    /// Returns whether nodes hold enough keys of this account, and none waits to be published.
    pub fn is_settled(&self, pool: &PublishKeysResponse) -> bool {
        let is_wanting = pool.highest_id == 0 || pool.available < KEYS_LOW || pool.fallback_used;
        !is_wanting && !self.is_behind(pool) && self.stock().unpublished.is_empty()
    }

    /// The keys to publish, given what nodes hold: none, or keys that must be saved before they are sent. The same
    /// ones are returned until they are [`published`](Self::published).
    pub fn unpublished(
        &mut self,
        identity: &Identity,
        cluster: ClusterId,
        pool: &PublishKeysResponse,
    ) -> Option<PublishKeysRequest> {
        let is_new = pool.highest_id == 0 || self.replaces;
        let available = if self.replaces { 0 } else { pool.available };
        if available < KEYS_LOW && self.account.one_time_keys().is_empty() {
            self.account.generate_one_time_keys((KEYS_WANTED - available) as usize);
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
        let request = PublishKeysRequest { one_time_keys, fallback_key, replace: self.replaces, reads_keyrings: true };
        (!request.one_time_keys.is_empty() || request.fallback_key.is_some()).then_some(request)
    }

    /// The devices with which this one has an Olm session.
    pub fn partners<P: Platform>(records: &Records<'_, P>) -> Result<BTreeSet<DeviceId>, Error> {
        let names = records.names(Self::PLACES)?;
        Ok(names.iter().filter_map(|name| name.strip_prefix(Self::PLACES)?.parse().ok()).collect())
    }

    /// Marks the keys as published: nodes have them.
    pub fn published(&mut self) {
        self.account.mark_keys_as_published();
        self.replaces = false;
    }

    /// Seals a letter to a device, in a new session that starts from `one_time_key`, or in the newest existing one.
    /// `None` if there is neither.
    pub fn seal<P: Platform>(
        &self,
        records: &mut Records<'_, P>,
        to: (DeviceId, &[u8]),
        one_time_key: Option<&[u8]>,
        letter: &DeviceLetter,
    ) -> Result<Option<(u32, Bytes)>, Error> {
        let broken =
            |what: &dyn std::fmt::Display| Error::new(ErrorCode::Invalid, format!("letter to device {}: {what}", to.0));
        let mut sessions = sessions(records, to.0)?;
        if let Some(one_time_key) = one_time_key {
            let [identity, one_time] =
                [to.1, one_time_key].map(|key| Curve25519PublicKey::from_slice(key).map_err(|error| broken(&error)));
            let session = self.account.create_outbound_session(SessionConfig::version_1(), identity?, one_time?);
            sessions.push(session.map_err(|error| broken(&error))?);
        }
        let Some(session) = sessions.last_mut() else { return Ok(None) };
        let sealed = session.encrypt(letter.encode_to_vec()).map_err(|error| broken(&error))?;
        keep(records, to.0, sessions);
        let (kind, bytes) = sealed.to_parts();
        Ok(Some((kind as u32, bytes.into())))
    }

    /// Opens a letter and checks its sender and recipient. `None` if it is not for this device or its sender cannot
    /// be verified; such a letter is dropped.
    pub fn open<P: Platform>(
        &mut self,
        records: &mut Records<'_, P>,
        identity: &Identity,
        cluster: ClusterId,
        mail: &Mail,
    ) -> Result<Option<DeviceLetter>, Error> {
        let from = mail.from.clone().unwrap_or_default();
        let Ok(device) = DeviceId::from_bytes(&from.device_id) else { return Ok(None) };
        let Ok(message) = OlmMessage::from_parts(mail.kind as usize, &mail.ciphertext) else { return Ok(None) };
        let mut sessions = sessions(records, device)?;
        let Some((plaintext, begun_by)) = self.decrypt(&mut sessions, &message) else { return Ok(None) };
        let Ok(letter) = DeviceLetter::decode(&*plaintext) else { return Ok(None) };
        if !is_sound(&letter, &from, identity, cluster, begun_by) {
            return Ok(None);
        }
        keep(records, device, sessions);
        Ok(Some(letter))
    }

    /// The plaintext, and the account that began the session if this letter began it.
    fn decrypt(
        &mut self,
        sessions: &mut Vec<Session>,
        message: &OlmMessage,
    ) -> Option<(Vec<u8>, Option<Curve25519PublicKey>)> {
        let known = |session: &Session| match message {
            OlmMessage::PreKey(first) => session.session_id() == first.session_id(),
            OlmMessage::Normal(_) => true,
        };
        for session in sessions.iter_mut().rev().filter(|session| known(session)) {
            if let Ok(plaintext) = session.decrypt(message) {
                return Some((plaintext, None));
            }
        }
        let OlmMessage::PreKey(first) = message else { return None };
        // A fallback key is not used up: the same letter would begin the same session again.
        if sessions.iter().any(|session| session.session_id() == first.session_id()) {
            return None;
        }
        let identity_key = first.identity_key();
        let begun = self.account.create_inbound_session(SessionConfig::version_1(), identity_key, first).ok()?;
        sessions.push(begun.session);
        Some((begun.plaintext, Some(identity_key)))
    }
}

/// Returns whether a letter comes from the stated sender, by a device that its user vouches for, and is addressed to
/// this device.
fn is_sound(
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

/// An account with the keys of the device's identity; new one-time keys are numbered from `next_key_id`.
fn account(identity: &Identity, next_key_id: u64) -> Account {
    restore(identity, identity.curve25519_secret(), next_key_id, Value::Null)
}

/// An account whose Curve25519 key is also its fallback key, which is never used up. The account for letters has no
/// such key, so a wrap never opens as a letter, nor a letter as a wrap.
pub(in crate::e2e) fn account_for_wraps(identity: &Identity, secret: &[u8; 32]) -> Account {
    restore(identity, secret, 1, json!({ "key_id": 0, "key": secret, "published": true }))
}

/// vodozemac takes given keys only through its pickle.
fn restore(identity: &Identity, secret: &[u8; 32], next_key_id: u64, fallback_key: Value) -> Account {
    let pickle = json!({
        "signing_key": { "Normal": identity.device_key.as_bytes() },
        "diffie_hellman_key": secret,
        "one_time_keys": { "next_key_id": next_key_id, "public_keys": {}, "private_keys": {} },
        "fallback_keys": { "key_id": next_key_id, "fallback_key": fallback_key, "previous_fallback_key": null },
    });
    let pickle: AccountPickle = serde_json::from_value(pickle).expect("the format of vodozemac 0.11");
    Account::from_pickle(pickle)
}

fn place(device: DeviceId) -> String {
    format!("{}{device}", Olm::PLACES)
}

fn sessions<P: Platform>(records: &Records<'_, P>, device: DeviceId) -> Result<Vec<Session>, Error> {
    let pickles: Vec<SessionPickle> = records.get(&place(device))?.unwrap_or_default();
    Ok(pickles.into_iter().map(Session::from_pickle).collect())
}

fn keep<P: Platform>(records: &mut Records<'_, P>, device: DeviceId, sessions: Vec<Session>) {
    let newest = sessions.len().saturating_sub(SESSIONS_MAX);
    let pickles: Vec<SessionPickle> = sessions[newest..].iter().map(Session::pickle).collect();
    records.put(&place(device), &pickles);
}
