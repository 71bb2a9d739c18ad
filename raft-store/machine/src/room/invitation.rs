//! Roster events by which invited users add themselves to a room.
//!
//! Members run the same checks on the roster that they get from the nodes, so every check uses only signed data. A
//! check against log time could accept an event here that members would refuse. Meta decides whether an invitation has
//! expired or was withdrawn.

use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ClusterId, Handle, RoomId};
use unibus_proto::limits::INVITATION_EVENTS_MAX;
use unibus_proto::row::{GroupRow, RoomRow, RosterRow};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{
    ActorProof, DeviceBundle, Reject, RoomInvitation, RoomInvitationProof, RoomRole, RosterEvent, RosterOp, Signed,
};

use crate::fields::{invalid, parse, parse_hash, reject, require, room_not_found};
use crate::key::Key;
use crate::level::INVITATIONS_LEVEL;
use crate::meta::device::verify_bundle;
use crate::room::{access, closing, ended_devices, roster};
use crate::rows::{self, Rows};
use crate::signatures;

/// Returns whether this shard's feature level supports invitations. Below that level, the shard ignores them, as older
/// nodes do.
pub(super) fn supports_invitations<R: Rows>(rows: &R) -> bool {
    rows::get::<GroupRow>(rows, &Key::Group).is_some_and(|group| group.feature_level >= INVITATIONS_LEVEL)
}

/// Checks that an admin of the room has invited the actor of an event, and that the invitation is unused.
pub(super) fn check_actor_is_invited<R: Rows>(
    rows: &R,
    cluster: ClusterId,
    (id, room): (RoomId, &RoomRow),
    proof: &RoomInvitationProof,
    (signed, event): (&Signed, &RosterEvent),
    actor: &ActorProof,
) -> Result<(), Reject> {
    let invitation = verify_for_room(rows, cluster, (id, room), proof)?;
    signatures::verify_cached::<RosterEvent>(cluster, signed, &[&invitation.invitation_key]).map_err(invalid)?;
    let is_as_invited = event.op() == RosterOp::Add
        && event.subject_user == invitation.user
        && event.actor_user == invitation.user
        && event.role == invitation.role
        && event.subject_key_fingerprint == sha256(&actor.user_key)[..];
    require(is_as_invited, || {
        invalid("roster event: an invitation only lets its user add their own key, in its role")
    })?;
    check_still_valid(rows, (id, room), proof, &invitation, event.created_ms)
}

/// Verifies an invitation's signature, and that it refers to an event in this room's roster. Returns the decoded
/// invitation.
pub(crate) fn verify_for_room<R: Rows>(
    rows: &R,
    cluster: ClusterId,
    (id, room): (RoomId, &RoomRow),
    proof: &RoomInvitationProof,
) -> Result<RoomInvitation, Reject> {
    let invitation = verify_author_signature(cluster, proof)?;
    let head = parse_hash(&invitation.roster_hash, "roster hash of the invitation")?;
    let is_of_room =
        invitation.room_id == id.0[..] && roster::find_event(rows, id, invitation.roster_height, &head).is_some();
    require(is_of_room, || room_not_found(id))?;
    require(!closing::is_closed(room), || closing::room_closed_error(room))?;
    Ok(invitation)
}

/// Checks that a verified invitation is still valid at `at_ms`: it is unexpired and unused, its author is still an
/// admin, and the roster has not changed too often.
pub(crate) fn check_still_valid<R: Rows>(
    rows: &R,
    (id, room): (RoomId, &RoomRow),
    proof: &RoomInvitationProof,
    invitation: &RoomInvitation,
    at_ms: u64,
) -> Result<(), Reject> {
    let inviter = &invitation.actor_user;
    let void = |why: &str| reject(ErrorCode::Forbidden, format!("the invitation to {} is void: {why}", room.subject));
    require(at_ms < invitation.expires_ms, || void("it has expired"))?;
    let access = access::rights_in_room(rows, id, room, inviter);
    let is_admin = access.member.as_ref().is_some_and(|member| {
        member.role() == RoomRole::Admin && member.key_fingerprint == sha256(&proof.user_key)[..]
    });
    require(is_admin && access.manage, || void(&format!("{inviter} is no longer an admin of the room")))?;
    let device = proof.bundle.as_ref().and_then(|bundle| bundle.decode_unverified::<DeviceBundle>().ok());
    ended_devices::check_not_ended(rows, id, &device.unwrap_or_default().device_id)
        .map_err(|_| void("the device that signed it was revoked"))?;
    require(room.roster_height - invitation.roster_height <= INVITATION_EVENTS_MAX, || {
        void(&format!("the room has changed more than {INVITATION_EVENTS_MAX} times since"))
    })?;
    let is_used = (invitation.roster_height + 1..=room.roster_height)
        .any(|height| read_event(rows, id, height).is_some_and(|event| event.subject_user == invitation.user));
    require(!is_used, || void(&format!("{} has been added to the room or removed from it since", invitation.user)))
}

/// Returns whether the author of an invitation has stopped being an admin of the room since making it, even briefly.
///
/// This is no rule of the roster, because stored rosters may have members who joined in spite of it. The nodes enforce
/// it as they enforce a withdrawal.
pub(crate) fn has_author_lapsed<R: Rows>(rows: &R, id: RoomId, invitation: &RoomInvitation) -> bool {
    let later = (1..=INVITATION_EVENTS_MAX).map(|count| invitation.roster_height.saturating_add(count));
    later.map_while(|height| read_event(rows, id, height)).any(|event| {
        let ends_role = match event.op() {
            RosterOp::Remove | RosterOp::Leave => true,
            RosterOp::Role => event.role() != RoomRole::Admin,
            _ => false,
        };
        ends_role && event.subject_user == invitation.actor_user
    })
}

/// Checks that a device of the user whom an invitation names as its author has signed it.
fn verify_author_signature(cluster: ClusterId, proof: &RoomInvitationProof) -> Result<RoomInvitation, Reject> {
    let signed = proof.invitation.as_ref().ok_or_else(|| invalid("room invitation: not set"))?;
    let bundle = proof.bundle.as_ref().ok_or_else(|| invalid("room invitation: no device bundle"))?;
    let inviter: Handle = parse(&signed.decode_unverified::<RoomInvitation>().map_err(invalid)?.actor_user)?;
    let device = verify_bundle(cluster, bundle, &inviter, &proof.user_key)?;
    signatures::verify_cached(cluster, signed, &[&device.bundle.ed25519_key]).map_err(invalid)
}

/// Reads the event with the index `height` in a room's roster.
fn read_event<R: Rows>(rows: &R, room: RoomId, height: u64) -> Option<RosterEvent> {
    let event = rows::get::<RosterRow>(rows, &Key::Roster(room, height))?.entry?.event?;
    event.decode_unverified().ok()
}
