//! The ends of keys from before the access log, whose rows are frozen once it has begun. An end deletes nothing: the paths
//! through its key are left out whenever certificates are read.

use unibus_proto::code::ErrorCode;
use unibus_proto::ended::{End, KeyId};
use unibus_proto::fields::{invalid, parse_hash, reject, require};
use unibus_proto::id::Handle;
use unibus_proto::log::KeyEndPut;
use unibus_proto::row::{ClusterRow, UserRow};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{CertificatePath, ClusterRoot, KeyEnd, KeyEndProof, Reject, User, UserCertificate, UserStatus};
use unibus_trust::verify_key_end;

use crate::apply::Machine;
use crate::invariants::{self, check_each_row, ensure};
use crate::key::{self, Key, ordinal};
use crate::level::KEY_HOLDERS_LEVEL;
use crate::meta::{access_log, certificate, user};
use crate::request::run_audited_once;
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

impl Machine {
    /// Returns the newest end of a key under a root. Call it only on the cluster's metadata group.
    pub fn key_end(&self, root: [u8; 32], id: KeyId) -> Option<KeyEndProof> {
        rows::get(self.rows(), &Key::KeyEnd(root, id.0))
    }

    /// Returns up to `limit` ends under the cluster's root that follow the key `after`, each with its key's id and its
    /// proof. Call it only on the cluster's metadata group.
    pub fn key_ends(&self, after: Option<KeyId>, limit: usize) -> Vec<(KeyId, End, KeyEndProof)> {
        let Some(root) = certificate::root_fingerprint(self.rows()) else { return Vec::new() };
        let (first, to) = key::range_of(&[&[ordinal::KEY_END], &root[..]].concat());
        let from = after.map_or(first, |id| key::after(&Key::KeyEnd(root, id.0)));
        let found = self.rows.scan(&from, &to, limit).into_iter().map(|(place, value)| {
            let proof = rows::decode(&place, value);
            let end = decode_end(&proof);
            (KeyId::of(&end.key_id), End::of(&end), proof)
        });
        found.collect()
    }
}

/// Decodes an end without checking its signature.
pub(crate) fn decode_end(proof: &KeyEndProof) -> KeyEnd {
    proof.end.as_ref().and_then(|signed| signed.decode_unverified().ok()).unwrap_or_default()
}

/// Reads the newest end of a key under a root.
pub(crate) fn read_end(rows: &dyn Rows, root: [u8; 32], id: KeyId) -> Option<End> {
    rows::get(rows, &Key::KeyEnd(root, id.0)).map(|proof| End::of(&decode_end(&proof)))
}

pub(crate) fn put_key_end(step: &mut Step<'_>, put: &KeyEndPut) -> Result<CommandReply, Reject> {
    run_audited_once(step, put, |step| {
        let proof = put.proof.clone().unwrap_or_default();
        let issuer = certificate::require_admin_issuer(step.rows, &put.actor, proof.issuer.as_ref())?;
        let stated = decode_end(&proof);
        let root = parse_hash(&stated.root, "root of the end of a key")?;
        let id = KeyId::of(&stated.key_id);
        certificate::check_root(step.rows, root, None)?;

        let links = certificate::find_admin_path(step.rows, &put.actor, issuer, root, &[id])?;
        let proof = KeyEndProof { path: Some(CertificatePath { links, acceptance: None }), ..proof };
        let end = End::of(&verify_key_end(step.cluster, &root, &proof).map_err(invalid)?);
        check_key_is_given_up(step.rows, &stated, end)?;

        let earlier = read_end(step.rows, root, id);
        if earlier.is_none_or(|earlier| end.outranks(earlier)) {
            let mut row: ClusterRoot = rows::get(step.rows, &Key::Root).expect("the root was checked");
            row.key_ends ^= end.mark(id) ^ earlier.map_or(0, |earlier| earlier.mark(id));
            rows::put(step.rows, &Key::Root, &row);
            rows::put(step.rows, &Key::KeyEnd(root, id.0), &proof);
        }
        Ok(done())
    })
}

/// Refuses to end the access of a key with which its user still signs in. Writers would silently leave that user out.
fn check_key_is_given_up(rows: &dyn Rows, stated: &KeyEnd, end: End) -> Result<(), Reject> {
    let name = &stated.user;
    let uses_key = |user: &User| {
        (end.is_permanent() || (end.ends_access() && user.status() != UserStatus::Revoked))
            && KeyId::of(&sha256(&user.user_key)) == KeyId::of(&stated.key_id)
    };
    let level = rows::get::<ClusterRow>(rows, &Key::Cluster).map_or(0, |cluster| cluster.feature_level);
    // The signer chooses the name, and could state that of somebody else.
    let holder = if level >= KEY_HOLDERS_LEVEL && end.ends_access() {
        let (from, to) = key::range_of_kind(ordinal::USER);
        let users = rows.scan(&from, &to, usize::MAX).into_iter();
        users.filter_map(|(place, value)| rows::decode::<UserRow>(&place, value).user).find(uses_key)
    } else {
        user::find_user(rows, name).filter(uses_key)
    };
    if let Some(User { handle, .. }) = holder {
        let message = format!("end of a key: {handle} still uses this key; revoke the user or replace the key first");
        return Err(reject(ErrorCode::Forbidden, message));
    }
    let is_own = |kept: &UserCertificate| kept.user == *name && kept.key_fingerprint.starts_with(&stated.key_id);
    require(stated.kept.iter().all(is_own), || invalid("end of a key: it keeps the rights of another key"))
}

/// Refuses to give a user a key that has ended permanently, because no writer would encrypt for it.
pub(crate) fn check_key_is_unended(rows: &dyn Rows, user: &Handle, key: &[u8]) -> Result<(), Reject> {
    let end = certificate::root_fingerprint(rows).and_then(|root| read_end(rows, root, KeyId::of(&sha256(key))));
    require(!end.is_some_and(End::is_permanent), || ended_key(user))?;
    check_key_is_not_ended_since(rows, user, key)
}

/// Refuses a key that the access log or an opening has ended.
pub(crate) fn check_key_is_not_ended_since(rows: &dyn Rows, user: &Handle, key: &[u8]) -> Result<(), Reject> {
    require(!access_log::has_ended(rows, KeyId::of(&sha256(key))), || ended_key(user))
}

fn ended_key(user: &Handle) -> Reject {
    let message = format!(
        "user {user}: this key was replaced earlier, and has ended for good; nothing was changed; the user makes a new \
         one with `unibusctl identity new {user}`"
    );
    reject(ErrorCode::Forbidden, message)
}

/// Checks that each end is stored under its own root and key, and that the root's row has the marks of its ends.
pub(crate) fn check_invariants(rows: &dyn Rows) -> invariants::Result {
    let current = certificate::root_fingerprint(rows);
    let mut marks = rows::get::<ClusterRoot>(rows, &Key::Root).map_or(0, |root| root.key_ends);
    check_each_row::<KeyEndProof>(rows, &[ordinal::KEY_END], |key, proof| {
        let Key::KeyEnd(root, id) = key else { return Ok(()) };
        let end = decode_end(&proof);
        marks ^= if current == Some(root) { End::of(&end).mark(KeyId(id)) } else { 0 };
        ensure(end.root == root[..] && end.key_id == id[..], || "it ends another key".into())
    })?;
    ensure(marks == 0, || "the root's row does not have the marks of its ends".into())
}

/// Returns the XOR of the marks of all ends under a root, which has some if it was the cluster's root before.
pub(crate) fn combined_marks(rows: &dyn Rows, root: [u8; 32]) -> u64 {
    let (from, to) = key::range_of(&[&[ordinal::KEY_END], &root[..]].concat());
    let ends = rows.scan(&from, &to, usize::MAX).into_iter().map(|(at, value)| decode_end(&rows::decode(&at, value)));
    ends.fold(0, |marks, end| marks ^ End::of(&end).mark(KeyId::of(&end.key_id)))
}
