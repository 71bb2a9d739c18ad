//! The invariants of the access log.

use unibus_proto::row::{AccessRecordRow, LoggedRoot, LoggedUser, UserRow};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{UserRole, UserStatus};
use unibus_trust::access::{AccessFacts, Head};

use super::stored::{StoredLog, has_begun, read_head};
use crate::invariants::{self, check_each_row, ensure};
use crate::key::{Key, ordinal};
use crate::meta::user;
use crate::rows::{self, Rows};

/// Checks the hash chain and the root, and that no user of the log has more rights in the rows than the log gives.
pub(crate) fn check_invariants(rows: &dyn Rows) -> invariants::Result {
    let mut head = Head::default();
    check_each_row::<AccessRecordRow>(rows, &[ordinal::ACCESS_RECORD], |key, row| {
        let record = row.record.ok_or("no record")?;
        head = head.next(&record.entry);
        ensure(key == Key::AccessRecord(head.height) && row.hash == head.hash[..], || "it breaks the chain".into())?;
        ensure(record.seal.is_some(), || "no seal".into())
    })?;
    ensure(head == read_head(rows), || format!("the access log has {} records, but another head", head.height))?;

    ensure(has_begun(rows) == StoredLog(rows).root().is_some(), || "an access log has a root from its start".into())?;
    check_each_row::<LoggedRoot>(rows, &[ordinal::LOGGED_ROOT], |_, root| {
        let admin = StoredLog(rows).user(&root.user).filter(|user| user.is_admin && !user.is_revoked);
        ensure(admin.is_some_and(|it| root.fingerprint == sha256(&it.user_key)[..]), || "no such active admin".into())
    })?;

    check_each_row::<LoggedUser>(rows, &[ordinal::LOGGED_USER], |key, logged| {
        let Key::LoggedUser(name) = key else { return Ok(()) };
        let user = rows::get(rows, &Key::User(name)).and_then(user::after_rekey).ok_or("the nodes lack the user")?;
        ensure(user.user_key == logged.user_key, || "the nodes have another key".into())?;
        ensure(logged.is_admin || user.role() == UserRole::Member, || "only the nodes have an admin".into())?;
        ensure(!logged.is_revoked || user.status() == UserStatus::Revoked, || "the nodes lack the revocation".into())
    })?;
    check_each_row::<UserRow>(rows, &[ordinal::USER], |key, row| {
        let Key::User(name) = key else { return Ok(()) };
        let is_locked = row.user.as_ref().is_some_and(|user| user.status() == UserStatus::Revoked)
            && rows::exists(rows, &Key::PendingAccess(name));
        let is_rekeying = row.status_after_rekey() != UserStatus::Unspecified;
        ensure(!is_rekeying || is_locked, || "its rekey is under way, but the user is active or settled".into())
    })
}
