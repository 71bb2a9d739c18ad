//! Invitations of new users, at most one per handle. An invitation admits one user key, which must be signed with the
//! invitation's key. An accepted invitation is kept as the proof of whose user key that is. An unused one is
//! deleted when its author stops being an admin, so that it stays void if the author becomes one again. Once the
//! access log has begun, an invitation and its acceptance are stored in the same step as their records.

use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::ended::KeyId;
use unibus_proto::fields::{invalid, parse, reject, require, require_at_most};
use unibus_proto::id::{ClusterId, Handle};
use unibus_proto::limits::INVITATION_LIFETIME_MAX;
use unibus_proto::log::{InvitationAccept, InvitationPut, InvitationWithdraw};
use unibus_proto::row::ClusterRow;
use unibus_proto::signed::sha256;
use unibus_proto::v1::access_change::Change;
use unibus_proto::v1::{
    Acceptance, AccessAccept, AccessInvite, ActorProof, Invitation, Reject, Signed, StoredInvitation, UserRole,
};
use unibus_trust::{parse_public_key, verify_cached, verify_invitation};

use crate::apply::Machine;
use crate::invariants::{self, check_each_row, ensure};
use crate::key::{self, Key, ordinal};
use crate::level::ENDED_INVITATIONS_LEVEL;
use crate::meta::access_log::{self, Append, Sender};
use crate::meta::{audit, certificate, user};
use crate::request::run_audited_once;
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// Maximum size of a signed acceptance of an invitation, in bytes. A typical one takes about 350 bytes.
const ACCEPTANCE_BYTES_MAX: usize = 1 << 10;
/// Tolerance added to an invitation's maximum lifetime, because the admin's estimate of the cluster's time may be ahead
/// of log time.
const CLOCK_SKEW_MS: u64 = 10 * 60_000;
/// Number of invitations that one scan reads in the search for void ones.
const ROWS_PER_SCAN: usize = 256;

pub(crate) fn put_invitation(step: &mut Step<'_>, put: &InvitationPut) -> Result<CommandReply, Reject> {
    // A signer who has lost the race for a height signs again, which is neither remembered nor audited.
    let records = put.record.as_ref().map(|record| access_log::skip_if_stored(step.rows, record)).transpose()?;
    run_audited_once(step, put, |step| {
        user::require_admin_actor(step.rows, &put.actor)?;
        let signed = put.invitation.clone().unwrap_or_default();
        let proof = put.proof.clone().unwrap_or_default();
        let (invitation, _) = verify_invitation(step.cluster, &signed, &proof)?;
        require(invitation.actor_user == put.actor && is_signed_by_admin(step.rows, &invitation, &proof), || {
            reject(ErrorCode::Forbidden, format!("invitation: it is not signed by {}, who asks for it", put.actor))
        })?;
        let handle: Handle = parse(&invitation.user)?;
        user::check_handle_not_reserved(&handle)?;
        check_handle_free(step.rows, &handle)?;
        let latest_ms = step.now().saturating_add(INVITATION_LIFETIME_MAX.as_millis() as u64 + CLOCK_SKEW_MS);
        require(invitation.expires_ms <= latest_ms, || {
            let days = INVITATION_LIFETIME_MAX.as_secs() / (24 * 3600);
            invalid(format!("invitation: it may be valid for at most {days} days; choose a shorter time"))
        })?;
        if let Some((record, new)) = put.record.as_ref().zip(records) {
            let key_fingerprint = sha256(&invitation.invitation_key).to_vec().into();
            let invite = AccessInvite { user: invitation.user, key_fingerprint, expires_ms: invitation.expires_ms };
            access_log::check_only_change(record, Change::Invite(invite))?;
            // An invitation that an opening has deleted must not return with its old record.
            require(!new.is_empty(), || {
                reject(
                    ErrorCode::AlreadyExists,
                    format!("the invitation of {handle} was stored before; make a new one"),
                )
            })?;
            Append::prepare(step, new, Sender::Actor(&put.actor))?.commit(step);
        }

        let row = StoredInvitation { invitation: Some(signed), actor: Some(proof), ..StoredInvitation::default() };
        let key = Key::Invitation(handle.as_str());
        if let Some(replaced) = rows::get(step.rows, &key) {
            certificate::retire_invitation_certificates(step.rows, &replaced);
        }
        rows::put(step.rows, &key, &row);
        Ok(done())
    })
}

pub(crate) fn withdraw_invitation(step: &mut Step<'_>, withdraw: &InvitationWithdraw) -> Result<CommandReply, Reject> {
    run_audited_once(step, withdraw, |step| {
        user::require_admin_actor(step.rows, &withdraw.actor)?;
        let handle: Handle = parse(&withdraw.user)?;
        let key = Key::Invitation(handle.as_str());
        let row: StoredInvitation = rows::get(step.rows, &key).ok_or_else(|| {
            let message = format!("{handle} has no invitation; list them with `unibusctl user invitation list`");
            reject(ErrorCode::UserNotFound, message)
        })?;
        require(row.acceptance.is_none(), || {
            let message =
                format!("{handle} has used the invitation; end the access with `unibusctl user revoke {handle}`");
            reject(ErrorCode::AlreadyExists, message)
        })?;
        rows::delete(step.rows, &key);
        certificate::retire_invitation_certificates(step.rows, &row);
        Ok(done())
    })
}

/// Accepts an invitation, and adds the invited user. Anybody can send this command, so the audit log records it only if
/// it succeeds.
pub(crate) fn accept_invitation(step: &mut Step<'_>, accept: &InvitationAccept) -> Result<CommandReply, Reject> {
    let signed = accept.acceptance.clone().unwrap_or_default();
    let (handle, acceptance, row) = check_acceptance(step.rows, step.cluster, &signed, step.now())?;
    if row.acceptance.is_some() {
        return Ok(done());
    }

    let mut append = None;
    if let Some(record) = accept.record.as_ref().filter(|_| access_log::has_begun(step.rows)) {
        let change = AccessAccept { user: acceptance.user.clone(), user_key: acceptance.user_key.clone() };
        access_log::check_only_change(record, Change::Accept(change))?;
        let new = access_log::skip_if_stored(step.rows, record)?;
        append = Some(Append::prepare(step, new, Sender::Actor(handle.as_str()))?);
    }

    let inviter = decode_invitation(&row).actor_user;
    let used = StoredInvitation { acceptance: Some(signed), accepted_ms: step.now(), ..row };
    rows::put(step.rows, &Key::Invitation(handle.as_str()), &used);
    certificate::retire_invitation_certificates(step.rows, &used);
    audit::append_entry(step, audit::describe_accepted_invitation(&acceptance, &inviter, &accept.origin), &done());
    match append {
        Some(append) => drop(append.commit(step)),
        None => drop(user::insert_active_user(step, handle, acceptance.user_key, UserRole::Member)),
    }
    Ok(done())
}

/// Verifies the acceptance of an invitation, which may be a retry. Returns the handle, the acceptance and the stored
/// invitation. Only the holder of the invitation's key gets a specific reason for a refusal.
fn check_acceptance(
    rows: &dyn Rows,
    cluster: ClusterId,
    signed: &Signed,
    now_ms: u64,
) -> Result<(Handle, Acceptance, StoredInvitation), Reject> {
    let refused = |why: &str| reject(ErrorCode::Forbidden, why);
    let unknown = || {
        let or_void = if deletes_void_invitations(rows) { ", or its author has lost the admin role" } else { "" };
        refused(&format!(
            "the cluster does not know this invitation: it was withdrawn, or replaced by a newer one{or_void}"
        ))
    };
    require_at_most(signed.encoded_len(), ACCEPTANCE_BYTES_MAX, "bytes of an acceptance")?;
    let acceptance: Acceptance = signed.decode_unverified().map_err(invalid)?;
    let handle: Handle = parse(&acceptance.user)?;
    let user_key = parse_public_key(&acceptance.user_key, "user key")?;
    let row: StoredInvitation = rows::get(rows, &Key::Invitation(handle.as_str())).ok_or_else(unknown)?;
    let invitation = decode_invitation(&row);
    verify_cached::<Acceptance>(cluster, signed, &[&invitation.invitation_key, &user_key]).map_err(|_| unknown())?;

    if let Some(first) = &row.acceptance {
        require(first.payload == signed.payload, || {
            refused(&format!(
                "the invitation was already used with another identity; if that was not you, ask an admin at once to run: \
                 unibusctl user revoke {handle}"
            ))
        })?;
        return Ok((handle, acceptance, row));
    }
    check_not_ended(rows, &row, now_ms)?;
    Ok((handle, acceptance, row))
}

/// Checks that an invitation has not ended at `now_ms`. An accepted one lasts until it expires, so that its user can
/// join its rooms.
fn check_not_ended(rows: &dyn Rows, row: &StoredInvitation, now_ms: u64) -> Result<(), Reject> {
    let invitation = decode_invitation(row);
    require(now_ms < invitation.expires_ms, || reject(ErrorCode::Forbidden, "the invitation has expired"))?;
    require(!is_void(rows, row), || {
        let author = &invitation.actor_user;
        reject(ErrorCode::Forbidden, format!("the invitation is void: {author} is no longer an admin of the cluster"))
    })?;
    if row.acceptance.is_some() { Ok(()) } else { check_handle_free(rows, &parse(&invitation.user)?) }
}

/// Checks that the unused invitation of `user` has the key `key`, and has not ended at `now_ms`.
pub(crate) fn check_is_open(rows: &dyn Rows, user: &str, key: KeyId, now_ms: u64) -> Result<(), Reject> {
    let row = rows::get::<StoredInvitation>(rows, &Key::Invitation(user))
        .filter(|row| row.acceptance.is_none() && KeyId::of(&sha256(&decode_invitation(row).invitation_key)) == key)
        .ok_or_else(|| {
            reject(ErrorCode::Forbidden, format!("the invitation of {user} has ended; ask for a new one"))
        })?;
    check_not_ended(rows, &row, now_ms)
}

/// Returns whether an invitation is unused, and either its author is no longer entitled to invite, or the access log does
/// not have it as open.
fn is_void(rows: &dyn Rows, row: &StoredInvitation) -> bool {
    if row.acceptance.is_some() {
        return false;
    }
    let invitation = decode_invitation(row);
    let is_closed = access_log::has_begun(rows)
        && !access_log::is_invitation_open(rows, &invitation.user, &invitation.invitation_key);
    is_closed || !row.actor.as_ref().is_some_and(|proof| is_signed_by_admin(rows, &invitation, proof))
}

fn deletes_void_invitations(rows: &dyn Rows) -> bool {
    rows::get::<ClusterRow>(rows, &Key::Cluster).is_some_and(|cluster| cluster.feature_level >= ENDED_INVITATIONS_LEVEL)
}

/// Deletes the void invitations. Does nothing below [`ENDED_INVITATIONS_LEVEL`].
pub(crate) fn delete_void_invitations(rows: &mut dyn Rows) {
    if deletes_void_invitations(rows) || access_log::has_begun(rows) {
        delete_invitations(rows, is_void);
    }
}

/// Deletes the invitation of `user` if it is void.
pub(crate) fn delete_if_void(rows: &mut dyn Rows, user: &str) {
    let place = Key::Invitation(user);
    if let Some(row) = rows::get(rows, &place).filter(|row| is_void(rows, row)) {
        rows::delete(rows, &place);
        certificate::retire_invitation_certificates(rows, &row);
    }
}

/// Deletes all unused invitations. After a restore, any of them may have been used or withdrawn.
pub(crate) fn delete_open_invitations(rows: &mut dyn Rows) {
    delete_invitations(rows, |_, row| row.acceptance.is_none());
}

fn delete_invitations(rows: &mut dyn Rows, has_ended: impl Fn(&dyn Rows, &StoredInvitation) -> bool) {
    let (mut from, to) = key::range_of_kind(ordinal::INVITATION);
    loop {
        let page = rows.scan(&from, &to, ROWS_PER_SCAN);
        let Some((last, _)) = page.last() else { return };
        from = [last, &[0][..]].concat();
        for (key, value) in page {
            let row: StoredInvitation = rows::decode(&key, value);
            if has_ended(rows, &row) {
                rows.delete(&key);
                certificate::retire_invitation_certificates(rows, &row);
            }
        }
    }
}

/// Returns whether the author of an invitation is an active admin whose current user key is the one in `proof`.
fn is_signed_by_admin(rows: &dyn Rows, invitation: &Invitation, proof: &ActorProof) -> bool {
    let author = user::find_user(rows, &invitation.actor_user);
    author.is_some_and(|author| user::is_active_admin(&author) && author.user_key == proof.user_key)
}

fn check_handle_free(rows: &dyn Rows, handle: &Handle) -> Result<(), Reject> {
    require(user::find_user(rows, handle.as_str()).is_none(), || {
        reject(ErrorCode::AlreadyExists, format!("user {handle} exists already, and only new users can be invited"))
    })
}

/// Decodes a stored invitation. Its signatures were verified when it was stored.
fn decode_invitation(row: &StoredInvitation) -> Invitation {
    row.invitation.as_ref().and_then(|signed| signed.decode_unverified().ok()).unwrap_or_default()
}

/// Checks that each invitation is stored under the invited handle, and that the user of each accepted invitation
/// exists.
pub(crate) fn check_invariants(rows: &dyn Rows) -> invariants::Result {
    check_each_row::<StoredInvitation>(rows, &[ordinal::INVITATION], |key, row| {
        let handle = decode_invitation(&row).user;
        ensure(key == Key::Invitation(&handle), || format!("it invites {handle:?}"))?;
        ensure(!access_log::has_begun(rows) || !is_void(rows, &row), || "the access log has closed it".into())?;
        ensure(row.acceptance.is_none() || user::find_user(rows, &handle).is_some(), || "used, but no user".into())
    })
}

impl Machine {
    /// Returns the invitation for a handle, both as its stored row and decoded. Call it only on the cluster's metadata
    /// group.
    pub fn invitation(&self, user: &Handle) -> Option<(StoredInvitation, Invitation)> {
        let row = rows::get(self.rows(), &Key::Invitation(user.as_str()))?;
        let invitation = decode_invitation(&row);
        Some((row, invitation))
    }

    /// Lists up to `limit` invitations with their handles in ascending order, starting after the handle `after`. Call
    /// it only on the cluster's metadata group.
    pub fn invitations(&self, after: Option<&Handle>, limit: usize) -> Vec<(String, StoredInvitation)> {
        let (first, to) = key::range_of_kind(ordinal::INVITATION);
        let from = after.map_or(first, |after| key::after(&Key::Invitation(after.as_str())));
        let found = self.rows.scan(&from, &to, limit).into_iter().map(|(key, value)| rows::decode(&key, value));
        found.map(|row: StoredInvitation| (decode_invitation(&row).user, row)).collect()
    }

    /// Checks that a stored invitation has not ended at `now_ms`, as far as this group can tell: the author's devices
    /// are stored in a shard. Call it only on the cluster's metadata group.
    pub fn check_invitation(&self, row: &StoredInvitation, now_ms: u64) -> Result<(), Reject> {
        // The invitation may have been accepted since `row` was read, and its own user does not end it.
        let user = decode_invitation(row).user;
        let stored: Option<StoredInvitation> = rows::get(self.rows(), &Key::Invitation(&user));
        let current = stored.as_ref().filter(|stored| stored.invitation == row.invitation).unwrap_or(row);
        check_not_ended(self.rows(), current, now_ms)
    }

    /// Verifies the acceptance of an invitation without applying it, and returns the stored invitation. Call it only on
    /// the cluster's metadata group.
    pub fn check_acceptance(&self, acceptance: &Signed, now_ms: u64) -> Result<StoredInvitation, Reject> {
        check_acceptance(self.rows(), self.cluster, acceptance, now_ms).map(|(_, _, row)| row)
    }
}
