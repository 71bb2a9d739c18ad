//! The open invitations of a room with keyrings. Writers wrap their keyrings for each invitation's key, so that the
//! invited user can read the messages after joining.

use unibus_proto::code::ErrorCode;
use unibus_proto::feature::INVITEES_LEVEL;
use unibus_proto::id::{ClusterId, DeviceId, Handle, RoomId};
use unibus_proto::limits::INVITEES_MAX;
use unibus_proto::log::InviteeSet;
use unibus_proto::row::RoomRow;
use unibus_proto::signed::stand_in_device;
use unibus_proto::v1::{Reject, RoomInvitation, RoomInvitationProof};

use super::uses_keyrings;
use crate::apply::Machine;
use crate::fields::{invalid, parse, reject, require, room_not_found};
use crate::key::{self, Key, ordinal};
use crate::room::{closing, epoch, invitation};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// Stores or deletes a room's open invitation. It also starts a new generation of encryption keys (an epoch), which
/// makes running publishers fetch the list of readers again.
pub(crate) fn set_invitee<R: Rows>(step: &mut Step<'_, R>, set: InviteeSet) -> Result<CommandReply, Reject> {
    require(step.group.feature_level >= INVITEES_LEVEL, || {
        reject(ErrorCode::VersionSkew, "invitations get no keys until every node knows that; upgrade the nodes")
    })?;
    let id = RoomId::from_bytes(&set.room_id).map_err(invalid)?;
    let user: Handle = parse(&set.user)?;
    let room: RoomRow = rows::get(step.rows, &Key::Room(id)).ok_or_else(|| room_not_found(id))?;
    let place = Key::Invitee(id, user.as_str());
    let proof = set.invitation.filter(|_| uses_keyrings(&room));
    if closing::is_closed(&room) || rows::get::<RoomInvitationProof>(step.rows, &place) == proof {
        return Ok(done());
    }

    match proof {
        Some(proof) => {
            let invitation = verify_open_invitation(step.rows, step.cluster, (id, &room), &proof, step.now())?;
            require(invitation.user == set.user, || invalid("room invitation: it is for another user"))?;
            make_space_for_invitee(step, id, &user)?;
            rows::put(step.rows, &place, &proof);
        }
        None => rows::delete(step.rows, &place),
    }
    epoch::start_epoch(step.rows, id, room, &user);
    Ok(done())
}

/// Makes space for the invitation of `user` by deleting the room's expired invitations. Fails if the open invitations
/// of other users have reached the limit.
fn make_space_for_invitee<R: Rows>(step: &mut Step<'_, R>, room: RoomId, user: &Handle) -> Result<(), Reject> {
    let others =
        read_room_invitations(step.rows, room).into_iter().map(|(_, it)| it).filter(|it| it.user != user.as_str());
    let (open, expired): (Vec<_>, Vec<_>) = others.partition(|it| step.now() < it.expires_ms);
    require(open.len() < INVITEES_MAX, || {
        let message = format!("room {room} has reached its limit of {INVITEES_MAX} open invitations; withdraw one");
        reject(ErrorCode::QuotaExceeded, message)
    })?;
    for invitation in expired {
        rows::delete(step.rows, &Key::Invitee(room, &invitation.user));
    }
    Ok(())
}

/// Checks that the holder of an invitation's key could join the room now.
fn verify_open_invitation<R: Rows>(
    rows: &R,
    cluster: ClusterId,
    (id, room): (RoomId, &RoomRow),
    proof: &RoomInvitationProof,
    now_ms: u64,
) -> Result<RoomInvitation, Reject> {
    let invited = invitation::verify_for_room(rows, cluster, (id, room), proof)?;
    invitation::check_still_valid(rows, (id, room), proof, &invited, now_ms)?;
    require(!rows::exists(rows, &Key::Member(id, &invited.user)), || {
        reject(ErrorCode::AlreadyExists, format!("{} is a member of room {id} already", invited.user))
    })?;
    Ok(invited)
}

/// Deletes the invitation of a user who has become a member.
pub(crate) fn delete_invitee<R: Rows>(rows: &mut R, room: RoomId, user: &Handle) {
    let place = Key::Invitee(room, user.as_str());
    if rows::exists(rows, &place) {
        rows::delete(rows, &place);
    }
}

/// Returns the placeholder device id under which keyring secrets are stored for an invited user, who has no device yet.
/// Returns `None` if the user has no invitation, or it has expired.
pub(super) fn placeholder_device<R: Rows>(step: &Step<'_, R>, room: RoomId, user: &Handle) -> Option<DeviceId> {
    let proof: RoomInvitationProof = rows::get(step.rows, &Key::Invitee(room, user.as_str()))?;
    let invitation = decode_invitation(&proof);
    (step.now() < invitation.expires_ms).then(|| stand_in_device(&invitation.invitation_key))
}

/// Decodes the invitation in a stored proof. Its signature was verified when it was stored.
fn decode_invitation(proof: &RoomInvitationProof) -> RoomInvitation {
    proof.invitation.as_ref().and_then(|signed| signed.decode_unverified().ok()).unwrap_or_default()
}

fn read_room_invitations<R: Rows>(rows: &R, room: RoomId) -> Vec<(RoomInvitationProof, RoomInvitation)> {
    let (from, to) = key::range_of_room(ordinal::INVITEE, room);
    let proofs = rows.scan(&from, &to, INVITEES_MAX).into_iter().map(|(key, value)| rows::decode(&key, value));
    proofs.map(|proof: RoomInvitationProof| (proof.clone(), decode_invitation(&proof))).collect()
}

impl<R: Rows> Machine<R> {
    /// Lists a room's stored invitations, each as its proof and its decoded content, sorted by handle. Some may have
    /// expired. Call it only on a shard.
    pub fn invitees(&self, room: RoomId) -> Vec<(RoomInvitationProof, RoomInvitation)> {
        read_room_invitations(&self.rows, room)
    }

    /// Verifies a room invitation, and returns its content if the holder of its key could join the room at `now_ms`.
    /// Call it only on a shard.
    pub fn open_invitation(&self, room: RoomId, proof: &RoomInvitationProof, now_ms: u64) -> Option<RoomInvitation> {
        verify_open_invitation(&self.rows, self.cluster, (room, &self.room(room)?), proof, now_ms).ok()
    }
}
