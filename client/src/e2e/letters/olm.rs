//! The device's Olm account: one-time keys for others, and letters to and from their devices.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use unibus_machine::verify_bundle;
use unibus_proto::files::Identity;
use unibus_proto::id::{ClusterId, DeviceId};
use unibus_proto::v1::device_letter::Content;
use unibus_proto::v1::{DeviceLetter, DeviceName, Mail, OneTimeKey, PublishKeysRequest, PublishKeysResponse, Signed};
use vodozemac::Curve25519PublicKey;
use vodozemac::olm::{Account, AccountPickle, OlmMessage, SessionConfig};

use super::sessions::Sessions;
use crate::e2e::store::Records;
use crate::transport::platform::Platform;
use crate::{Error, ErrorCode};

/// One-time keys that nodes should hold for this device, and the number below which more are made.
const KEYS_WANTED: u32 = 50;
const KEYS_LOW: u32 = 25;
/// Number of earlier one-time keys that a renewed account keeps: those of four uploads. Each slows every load.
const KEYS_INHERITED_MAX: usize = 4 * KEYS_WANTED as usize;
const ACCOUNT: &str = "account";

/// The Olm account, and how far the mailbox was read.
pub(in crate::e2e) struct Olm {
    account: Account,
    /// Sequence of the last letter that was read.
    pub read: u64,
    /// Nodes must forget the keys that they hold, because this store may lack their secret halves.
    replaces: bool,
}

/// The keys that an account has made. It changes when a program makes keys or has published them.
#[derive(PartialEq, Eq)]
pub(in crate::e2e) struct Stock {
    next_one_time_id: u64,
    next_fallback_id: u64,
    unpublished: BTreeSet<[u8; 32]>,
}

/// Selects the Olm session in which a letter is sealed.
#[derive(Clone, Copy)]
pub(in crate::e2e) enum Route<'a> {
    /// A new session that starts from this one-time key of the recipient.
    NewSession(&'a [u8]),
    NewestSession,
    /// The session with this id. Only the key store at its other end can open the letter.
    Session(&'a str),
}

impl<'a> Route<'a> {
    /// A new session if there is a one-time key, and otherwise the newest one.
    pub fn with(one_time_key: Option<&'a [u8]>) -> Self {
        one_time_key.map_or(Self::NewestSession, Self::NewSession)
    }
}

/// An encrypted letter.
#[derive(Debug)]
pub(in crate::e2e) struct SealedLetter {
    /// Olm's message type.
    pub kind: u32,
    pub ciphertext: Bytes,
    /// Id of the Olm session in which it was sealed.
    pub session_id: String,
}

#[derive(Serialize, Deserialize)]
struct AccountRecord {
    account: AccountPickle,
    read: u64,
    #[serde(default)]
    replaces: bool,
}

impl Olm {
    /// Loads this device's account, or creates one with the keys of its identity.
    pub fn load<P: Platform>(records: &Records<'_, P>, identity: &Identity) -> Result<Self, Error> {
        Ok(match records.get(ACCOUNT)? {
            Some(AccountRecord { account, read, replaces }) => {
                Self { account: Account::from_pickle(account), read, replaces }
            }
            None => Self { account: account(identity), read: 0, replaces: false },
        })
    }

    /// Renews the account of a store that is out of date: its key ids continue after the highest one that nodes
    /// remember. The secret halves of its earlier keys stay, because letters under them may still arrive.
    pub fn anew(self, identity: &Identity, pool: &PublishKeysResponse) -> Self {
        // vodozemac counts on from this id, so a false one must not make it overflow.
        let next_key_id = pool.highest_id.min(u64::MAX / 2);

        let earlier = serde_json::to_value(self.account.pickle()).expect("a pickle is data");
        let mut one_time_keys = earlier["one_time_keys"]["private_keys"].as_object().cloned().unwrap_or_default();
        let mut ids: Vec<String> = one_time_keys.keys().cloned().collect();
        ids.sort_by_key(|id| id.parse::<u64>().ok());
        for id in ids.iter().rev().skip(KEYS_INHERITED_MAX) {
            one_time_keys.remove(id);
        }
        let fallback_keys = ["fallback_key", "previous_fallback_key"].map(|name| &earlier["fallback_keys"][name]);
        let fallback_key = fallback_keys.into_iter().find(|key| key["published"] == true).cloned().unwrap_or_default();

        let account = restore(identity, identity.curve25519_secret(), next_key_id, one_time_keys, fallback_key);
        Self { account, read: pool.letters_taken, replaces: true }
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

    /// Marks the keys as published: nodes have them.
    pub fn published(&mut self) {
        self.account.mark_keys_as_published();
        self.replaces = false;
    }

    /// Seals a letter to a device, which is given with its Curve25519 key. `None` if the route has no session.
    pub fn seal<P: Platform>(
        &self,
        records: &mut Records<'_, P>,
        to: (DeviceId, &[u8]),
        route: Route<'_>,
        letter: &DeviceLetter,
    ) -> Result<Option<SealedLetter>, Error> {
        let broken =
            |what: &dyn std::fmt::Display| Error::new(ErrorCode::Invalid, format!("letter to device {}: {what}", to.0));
        let mut sessions = Sessions::load(records, to.0)?;
        if let Route::NewSession(one_time_key) = route {
            let [identity, one_time] =
                [to.1, one_time_key].map(|key| Curve25519PublicKey::from_slice(key).map_err(|error| broken(&error)));
            let session = self.account.create_outbound_session(SessionConfig::version_1(), identity?, one_time?);
            sessions.live.push(session.map_err(|error| broken(&error))?);
        }
        let session = match route {
            Route::NewSession(_) | Route::NewestSession => sessions.live.last_mut(),
            Route::Session(id) => sessions.live.iter_mut().find(|session| session.session_id() == id),
        };
        let Some(session) = session else { return Ok(None) };

        let (kind, bytes) = session.encrypt(letter.encode_to_vec()).map_err(|error| broken(&error))?.to_parts();
        let session_id = session.session_id();
        if carries_key(letter) {
            sessions.mark_carrier(session_id.clone());
        }
        sessions.save(records);
        Ok(Some(SealedLetter { kind: kind as u32, ciphertext: bytes.into(), session_id }))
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
        let mut sessions = Sessions::load(records, device)?;

        let (session_id, plaintext, begun_by) = match (sessions.decrypt(&message), &message) {
            (Some((session_id, plaintext)), _) => (session_id, plaintext, None),
            // A fallback key is not used up: the same letter would begin the same session again.
            (None, OlmMessage::PreKey(first)) if !sessions.contains(&first.session_id()) => {
                let begun =
                    self.account.create_inbound_session(SessionConfig::version_1(), first.identity_key(), first);
                let Ok(begun) = begun else { return Ok(None) };
                sessions.live.push(begun.session);
                (first.session_id(), begun.plaintext, Some(first.identity_key()))
            }
            (None, _) => return Ok(None),
        };
        let Ok(letter) = DeviceLetter::decode(&*plaintext) else { return Ok(None) };
        if !is_sound(&letter, &from, identity, cluster, begun_by) {
            return Ok(None);
        }

        if carries_key(&letter) {
            sessions.mark_carrier(session_id);
        }
        sessions.save(records);
        Ok(Some(letter))
    }
}

fn carries_key(letter: &DeviceLetter) -> bool {
    matches!(letter.content, Some(Content::SessionKey(_)))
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

/// An account with the keys of the device's identity.
fn account(identity: &Identity) -> Account {
    restore(identity, identity.curve25519_secret(), 0, Map::new(), Value::Null)
}

/// An account whose Curve25519 key is also its fallback key, which is never used up. The account for letters has no
/// such key, so a wrap never opens as a letter, nor a letter as a wrap.
pub(in crate::e2e) fn account_for_wraps(identity: &Identity, secret: &[u8; 32]) -> Account {
    restore(identity, secret, 1, Map::new(), json!({ "key_id": 0, "key": secret, "published": true }))
}

/// vodozemac takes given keys only through its pickle.
fn restore(
    identity: &Identity,
    secret: &[u8; 32],
    next_key_id: u64,
    one_time_keys: Map<String, Value>,
    fallback_key: Value,
) -> Account {
    let pickle = json!({
        "signing_key": { "Normal": identity.device_key.as_bytes() },
        "diffie_hellman_key": secret,
        "one_time_keys": { "next_key_id": next_key_id, "public_keys": {}, "private_keys": one_time_keys },
        "fallback_keys": { "key_id": next_key_id, "fallback_key": fallback_key, "previous_fallback_key": null },
    });
    let pickle: AccountPickle = serde_json::from_value(pickle).expect("the format of vodozemac 0.11");
    Account::from_pickle(pickle)
}
