//! The open invitations of a room with keyrings. Writers wrap their keyrings for each invitation's key, so that the
//! invited user can read the messages after joining.
//!
//! From [`ENDED_INVITATIONS_LEVEL`] on, these wraps are deleted together with the invitation's row. The row of a user
//! who has joined therefore stays until the user's device has taken the keyrings over.

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, reject, require, room_not_found};
use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::limits::INVITEES_MAX;
use unibus_proto::log::InviteeSet;
use unibus_proto::row::{KeyringRow, MemberRow, RoomRow};
use unibus_proto::signed::stand_in_device;
use unibus_proto::v1::{Reject, RoomInvitation, RoomInvitationProof};
use unibus_trust::{
    has_author_lapsed, open_invitation, shares_waiting_jobs, uses_keyrings, uses_naming_key, verify_open_invitation,
};

use crate::apply::Machine;
use crate::deletion::wipe;
use crate::key::{self, Key, ordinal};
use crate::level::{ENDED_INVITATIONS_LEVEL, ENVELOPES_LEVEL, INVITEES_LEVEL, REOPENED_JOBS_LEVEL};
use crate::room::roster::StoredRoom;
use crate::room::{closing, epoch};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// Number of keyrings that one scan reads in the search for an invitation's wraps.
const KEYRINGS_PER_SCAN: usize = 256;

/// Stores or deletes a room's open invitation. It also starts a new generation of encryption keys (an epoch), which
/// makes running publishers fetch the list of readers again.
pub(crate) fn set_invitee(step: &mut Step<'_>, set: InviteeSet) -> Result<CommandReply, Reject> {
    require(step.group.feature_level >= INVITEES_LEVEL, || {
        reject(ErrorCode::VersionSkew, "invitations get no keys until every node knows that; upgrade the nodes")
    })?;
    let id = RoomId::from_bytes(&set.room_id).map_err(invalid)?;
    let user: Handle = parse(&set.user)?;
    let room: RoomRow = rows::get(step.rows, &Key::Room(id)).ok_or_else(|| room_not_found(id))?;
    let place = Key::Invitee(id, user.as_str());
    let has_naming_key = step.group.feature_level >= ENVELOPES_LEVEL && uses_naming_key(&room);
    let proof = set.invitation.filter(|_| uses_keyrings(&room) || has_naming_key);
    let recorded: Option<RoomInvitationProof> = rows::get(step.rows, &place);
    let recorded_hash = recorded.as_ref().and_then(|it| it.invitation.as_ref()).map(|signed| signed.payload_hash());
    let is_outdated = deletes_wraps(step)
        && !set.expected_hash.is_empty()
        && recorded_hash.is_none_or(|hash| set.expected_hash != hash[..]);
    let is_closed = closing::is_closed(&room);
    let is_final = is_closed && (proof.is_some() || !deletes_wraps(step));
    if is_outdated || is_final || recorded == proof {
        return Ok(done());
    }

    match &proof {
        Some(proof) => {
            let facts = StoredRoom::load(step.rows, id).ok_or_else(|| room_not_found(id))?;
            let invitation = verify_open_invitation(&facts, step.cluster, proof, step.now())?;
            require(invitation.user == set.user, || invalid("room invitation: it is for another user"))?;
            make_space_for_invitee(step, id, &user)?;
            rows::put(step.rows, &place, proof);
        }
        None => rows::delete(step.rows, &place),
    }
    if let Some(ended) = recorded.as_ref().map(reader_of)
        && deletes_wraps(step)
        && proof.as_ref().map(reader_of) != Some(ended)
    {
        delete_wraps(step, id, ended, |_, _| false);
        // Keyrings that were collected meanwhile have left their wraps on disk too.
        wipe::schedule_wipe_for_rows(step);
    }
    // Writers have given up a member's invitation with the event that added the member.
    if !is_closed && !rows::exists(step.rows, &Key::Member(id, user.as_str())) {
        epoch::start_epoch(step.rows, id, room, &user);
    }
    Ok(done())
}

fn deletes_wraps(step: &Step<'_>) -> bool {
    step.group.feature_level >= ENDED_INVITATIONS_LEVEL
}

/// Deletes the wraps for `reader` in a room, except those of the keyrings for which `is_kept` is true. Returns the
/// numbers of keyrings whose wraps were deleted and kept.
fn delete_wraps(
    step: &mut Step<'_>,
    room: RoomId,
    reader: DeviceId,
    is_kept: impl Fn(&dyn Rows, [u8; 32]) -> bool,
) -> (usize, usize) {
    let mut deleted = 0;
    let mut kept = 0;
    let (mut from, to) = key::range_of_room(ordinal::KEYRING, room);
    loop {
        let page = step.rows.scan(&from, &to, KEYRINGS_PER_SCAN);
        let Some((last, _)) = page.last() else { return (deleted, kept) };
        from = [last, &[0][..]].concat();
        for (place, _) in page {
            let Some(Key::Keyring(_, keyring)) = Key::parse(&place) else { continue };
            let (first, end) = key::range_of_wraps(room, &keyring, reader);
            let wraps = step.rows.scan(&first, &end, usize::MAX);
            if wraps.is_empty() {
                continue;
            }
            if is_kept(step.rows, keyring) {
                kept += 1;
                continue;
            }
            for (wrap, _) in wraps {
                step.rows.delete(&wrap);
            }
            deleted += 1;
        }
    }
}

/// Makes space for the invitation of `user` by deleting the room's expired invitations. Fails if the open invitations
/// of other users have reached the limit.
fn make_space_for_invitee(step: &mut Step<'_>, room: RoomId, user: &Handle) -> Result<(), Reject> {
    let others =
        read_room_invitations(step.rows, room).into_iter().map(|(_, it)| it).filter(|it| it.user != user.as_str());
    // If wraps are deleted, the leader of meta ends expired invitations, by the time on which most clocks agree.
    let (open, expired): (Vec<_>, Vec<_>) = others.partition(|it| deletes_wraps(step) || step.now() < it.expires_ms);
    require(open.len() < INVITEES_MAX, || {
        let message = format!("room {room} has reached its limit of {INVITEES_MAX} open invitations; withdraw one");
        reject(ErrorCode::QuotaExceeded, message)
    })?;
    for invitation in expired {
        rows::delete(step.rows, &Key::Invitee(room, &invitation.user));
    }
    Ok(())
}

/// Deletes the wraps of a member's invitation that the member does not need, and the invitation with the last of them.
/// The member needs no history that the room does not share, and no keyring that `device` has wrapped for itself. Does
/// nothing if `user` is no member or has no invitation.
pub(crate) fn settle_joined_invitee(
    step: &mut Step<'_>,
    (id, room): (RoomId, &RoomRow),
    user: &Handle,
    device: Option<DeviceId>,
) {
    let place = Key::Invitee(id, user.as_str());
    let Some(proof) = rows::get::<RoomInvitationProof>(step.rows, &place) else { return };
    let Some(member) = rows::get::<MemberRow>(step.rows, &Key::Member(id, user.as_str())) else { return };
    if !deletes_wraps(step) {
        return rows::delete(step.rows, &place);
    }

    let gets_all = step.group.feature_level >= REOPENED_JOBS_LEVEL && shares_waiting_jobs(room);
    let is_needed = |rows: &dyn Rows, keyring: [u8; 32]| {
        let is_taken = device.is_some_and(|device| rows::exists(rows, &Key::Wrap(id, keyring, device, device)));
        !is_taken && (gets_all || is_due(rows, (id, room), keyring, member.since_sequence))
    };
    let (deleted, kept) = delete_wraps(step, id, reader_of(&proof), is_needed);
    if kept == 0 {
        rows::delete(step.rows, &place);
    }
    if deleted > 0 || kept == 0 {
        wipe::schedule_wipe_for_rows(step);
    }
}

/// Returns whether a user who joined by invitation at the sequence `since` may have a keyring. A keyring that fell out
/// of use before then is history, which the room may not share.
fn is_due(rows: &dyn Rows, (id, room): (RoomId, &RoomRow), keyring: [u8; 32], since: u64) -> bool {
    let is_in_use = |row: KeyringRow| row.entries > 0 || since < row.end_sequence;
    room.policy.is_some_and(|policy| policy.share_history)
        || rows::get::<KeyringRow>(rows, &Key::Keyring(id, keyring)).is_some_and(is_in_use)
}

/// Returns the placeholder device id of the invitation in a stored proof.
fn reader_of(proof: &RoomInvitationProof) -> DeviceId {
    stand_in_device(&decode_invitation(proof).invitation_key)
}

/// Returns the placeholder device id under which keyring secrets are stored for an invited user, who has no device yet.
/// Returns `None` if the user has no invitation, or it has expired.
pub(super) fn placeholder_device(step: &Step<'_>, room: RoomId, user: &Handle) -> Option<DeviceId> {
    let proof: RoomInvitationProof = rows::get(step.rows, &Key::Invitee(room, user.as_str()))?;
    let invitation = decode_invitation(&proof);
    (step.now() < invitation.expires_ms).then(|| stand_in_device(&invitation.invitation_key))
}

/// Decodes the invitation in a stored proof. Its signature was verified when it was stored.
fn decode_invitation(proof: &RoomInvitationProof) -> RoomInvitation {
    proof.invitation.as_ref().and_then(|signed| signed.decode_unverified().ok()).unwrap_or_default()
}

fn read_room_invitations(rows: &dyn Rows, room: RoomId) -> Vec<(RoomInvitationProof, RoomInvitation)> {
    let (from, to) = key::range_of_room(ordinal::INVITEE, room);
    let proofs = rows.scan(&from, &to, INVITEES_MAX).into_iter().map(|(key, value)| rows::decode(&key, value));
    proofs.map(|proof: RoomInvitationProof| (proof.clone(), decode_invitation(&proof))).collect()
}

impl Machine {
    /// Lists a room's stored invitations, each as its proof and its decoded content, sorted by handle. Some may have
    /// ended. Call it only on a shard.
    pub fn invitees(&self, room: RoomId) -> Vec<(RoomInvitationProof, RoomInvitation)> {
        read_room_invitations(self.rows(), room)
    }

    /// Returns the stored invitation of a user to a room, which may have ended. Call it only on a shard.
    pub fn invitee(&self, room: RoomId, user: &Handle) -> Option<RoomInvitationProof> {
        rows::get(self.rows(), &Key::Invitee(room, user.as_str()))
    }

    /// Returns the first room after `after` that has stored invitations. Call it only on a shard.
    pub fn next_room_with_invitees(&self, after: Option<RoomId>) -> Option<RoomId> {
        let (first, to) = key::range_of_kind(ordinal::INVITEE);
        let from = after.map_or(first, |room| key::range_of_room(ordinal::INVITEE, room).1);
        let (place, _) = self.rows.scan(&from, &to, 1).pop()?;
        match Key::parse(&place)? {
            Key::Invitee(room, _) => Some(room),
            _ => None,
        }
    }

    /// Returns whether a user who joined by invitation at the sequence `since` may have the invitation's wraps of a
    /// keyring. Call it only on a shard.
    pub fn is_due_to_invitee(&self, room: (RoomId, &RoomRow), keyring: [u8; 32], since: u64) -> bool {
        shares_waiting_jobs(room.1) || is_due(self.rows(), room, keyring, since)
    }

    /// Returns whether the author of an invitation has stopped being an admin of the room since making it, even
    /// briefly. Call it only on a shard.
    pub fn has_inviter_lapsed(&self, room: RoomId, proof: &RoomInvitationProof) -> bool {
        StoredRoom::load(self.rows(), room).is_some_and(|facts| has_author_lapsed(&facts, &decode_invitation(proof)))
    }

    /// Verifies a room invitation, and returns its content if the holder of its key could join the room at `now_ms`.
    /// Call it only on a shard.
    pub fn open_invitation(&self, room: RoomId, proof: &RoomInvitationProof, now_ms: u64) -> Option<RoomInvitation> {
        open_invitation(&StoredRoom::load(self.rows(), room)?, self.cluster, proof, now_ms)
    }
}
