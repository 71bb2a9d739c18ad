//! The rows that hold the access log: its records, and the state that its rule has derived from them.

use prost::Message;
use unibus_proto::ended::KeyId;
use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::row::{AccessRecordRow, LoggedInvitation, LoggedKey, LoggedRoot, LoggedUser};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{AccessHead, AccessRecord, ClusterRoot, User};
use unibus_trust::access::{AccessFacts, Head, Verified, make_brief};
use unibus_trust::mutants;

use crate::apply::Machine;
use crate::key::{self, Key, ordinal};
use crate::meta::user;
use crate::rows::{self, Rows};

/// Number of records that one scan reads for a page.
const RECORDS_PER_SCAN: usize = 64;

/// Gives the log's rule its facts from the rows.
pub(super) struct StoredLog<'a>(pub(super) &'a dyn Rows);

impl AccessFacts for StoredLog<'_> {
    fn head(&self) -> Head {
        read_head(self.0)
    }

    fn root(&self) -> Option<LoggedRoot> {
        rows::get(self.0, &Key::LoggedRoot)
    }

    fn user(&self, name: &str) -> Option<LoggedUser> {
        rows::get(self.0, &Key::LoggedUser(name))
    }

    fn key(&self, id: KeyId) -> Option<LoggedKey> {
        rows::get(self.0, &Key::LoggedKey(id.0))
    }

    fn invitation(&self, user: &str) -> Option<LoggedInvitation> {
        rows::get(self.0, &Key::LoggedInvitation(user))
    }

    fn invitations(&self) -> Vec<(String, LoggedInvitation)> {
        let (from, to) = key::range_of_kind(ordinal::LOGGED_INVITATION);
        let found = self.0.scan(&from, &to, usize::MAX).into_iter().filter_map(|(place, value)| {
            let Key::LoggedInvitation(user) = Key::parse(&place)? else { return None };
            Some((user.to_owned(), rows::decode(&place, value)))
        });
        found.collect()
    }
}

pub(crate) fn has_begun(rows: &dyn Rows) -> bool {
    rows::exists(rows, &Key::AccessHead)
}

/// Reads the log's head, which is the default until the log has begun.
pub(crate) fn read_head(rows: &dyn Rows) -> Head {
    let head: Option<AccessHead> = rows::get(rows, &Key::AccessHead);
    head.map(|head| Head::parse(&head).expect("the machine stores valid heads")).unwrap_or_default()
}

pub(super) fn read_record(rows: &dyn Rows, height: u64) -> Option<AccessRecord> {
    rows::get::<AccessRecordRow>(rows, &Key::AccessRecord(height))?.record
}

/// Returns whether the log or an opening has ended a key or a device for good.
pub(crate) fn has_ended(rows: &dyn Rows, id: KeyId) -> bool {
    StoredLog(rows).key(id).is_some_and(|key| key.has_ended) || rows::exists(rows, &Key::UnsealedEnd(id.0))
}

/// Returns whether the log has an open invitation of `user` with this public key.
pub(crate) fn is_invitation_open(rows: &dyn Rows, user: &str, invitation_key: &[u8]) -> bool {
    StoredLog(rows).invitation(user).is_some_and(|open| open.key_fingerprint == sha256(invitation_key)[..])
}

/// Appends verified records, and writes the state after them.
pub(super) fn store(rows: &mut dyn Rows, records: &[AccessRecord], Verified { steps, state }: Verified) {
    for (entry, record) in steps.iter().zip(records) {
        let record = AccessRecord { changes_sealers: entry.changes_sealers, ..record.clone() };
        let row = AccessRecordRow { record: Some(record), hash: entry.head.hash.to_vec().into() };
        rows::put(rows, &Key::AccessRecord(entry.head.height), &row);
    }
    if let Some(last) = steps.last() {
        rows::put(rows, &Key::AccessHead, &AccessHead::from(last.head));
    }

    if let Some(root) = &state.root {
        rows::put(rows, &Key::LoggedRoot, root);
    }
    for (name, user) in &state.users {
        rows::put(rows, &Key::LoggedUser(name), user);
    }
    for (id, key) in &state.keys {
        rows::put(rows, &Key::LoggedKey(id.0), key);
    }
    for (name, invitation) in &state.invitations {
        match invitation {
            Some(invitation) => rows::put(rows, &Key::LoggedInvitation(name), invitation),
            None => rows::delete(rows, &Key::LoggedInvitation(name)),
        }
    }
}

/// Queries of the access log. Call them only on the cluster's metadata group.
impl Machine {
    /// Returns the height and hash of the access log, or `None` if it has not begun.
    pub fn access_head(&self) -> Option<AccessHead> {
        rows::get(self.rows(), &Key::AccessHead)
    }

    /// Returns the hash of the access log up to `height`, or `None` if no entry has that height.
    pub fn access_hash(&self, height: u64) -> Option<[u8; 32]> {
        rows::get::<AccessRecordRow>(self.rows(), &Key::AccessRecord(height))?.hash[..].try_into().ok()
    }

    /// Returns records of the access log from `from_height` on, with all seals. The page ends with the record that takes
    /// it to `bytes_max`.
    pub fn access_records(&self, from_height: u64, bytes_max: usize) -> Vec<AccessRecord> {
        let (_, to) = key::range_of_kind(ordinal::ACCESS_RECORD);
        let mut page = Vec::new();
        let mut bytes = 0;
        loop {
            let from = Key::AccessRecord(from_height.max(1) + page.len() as u64).encode();
            let found = self.rows.scan(&from, &to, RECORDS_PER_SCAN);
            if found.is_empty() {
                return page;
            }
            for (place, value) in found {
                let record = rows::decode::<AccessRecordRow>(&place, value).record.unwrap_or_default();
                bytes += record.encoded_len();
                page.push(record);
                if bytes >= bytes_max {
                    return page;
                }
            }
        }
    }

    /// Returns the page of [`Self::access_records`] without the seals for which a later one vouches.
    pub fn brief_access_records(&self, from_height: u64, bytes_max: usize) -> Vec<AccessRecord> {
        let mut page = self.access_records(from_height, bytes_max);
        make_brief(&mut page);
        page
    }

    /// Returns the cluster's root of trust with the head of the access log. Until the log has begun, that is the root of
    /// the certificates, if there is one.
    pub fn root(&self) -> Option<ClusterRoot> {
        let old = self.certificate_root();
        let Some(LoggedRoot { user, fingerprint, .. }) = StoredLog(self.rows()).root() else { return old };
        let key_ends = old.filter(|old| old.fingerprint == fingerprint).map_or(0, |old| old.key_ends);
        Some(ClusterRoot { user, fingerprint, key_ends, access: self.access_head() })
    }

    /// Returns whether the access log or an opening has ended a device of a user's current key.
    pub fn has_device_ended(&self, user: &Handle, device: DeviceId) -> bool {
        let Some(user) = user::find_user(self.rows(), user.as_str()) else { return false };
        has_ended(self.rows(), KeyId::of_device(&sha256(&user.user_key), &device.0))
            && !mutants::is(mutants::ENDED_DEVICE_SERVED)
    }

    /// Returns whether the access log has this user with this key.
    pub fn is_in_access_log(&self, user: &User) -> bool {
        StoredLog(self.rows()).user(&user.handle).is_some_and(|logged| logged.user_key == user.user_key)
    }

    /// Returns whether the key with this fingerprint has ended or lost a right since the certificates were frozen.
    pub fn is_reduced_since_certificates(&self, key: [u8; 32]) -> bool {
        let id = KeyId::of(&key);
        rows::exists(self.rows(), &Key::ReducedKey(id.0)) || has_ended(self.rows(), id)
    }
}
