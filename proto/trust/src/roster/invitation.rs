//! Roster events by which invited users add themselves to a room.
//!
//! Members run the same checks on the roster that they get from the nodes, so every check uses only signed data. A
//! check against log time could accept an event here that members would refuse. Meta decides whether an invitation has
//! expired or was withdrawn.

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, parse_hash, reject, require, room_not_found};
use unibus_proto::id::{ClusterId, Handle};
use unibus_proto::limits::INVITATION_EVENTS_MAX;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{
    ActorProof, DeviceBundle, Reject, RoomInvitation, RoomInvitationProof, RoomRole, RosterEvent, RosterOp, Signed,
};

use super::facts::{RoomFacts, check_device_not_ended, check_not_closed};
use crate::device::verify_bundle;
use crate::signatures;

/// Checks that the holder of an invitation's key could join the room at `now_ms`, and returns the invitation.
pub fn verify_open_invitation(
    facts: &dyn RoomFacts,
    cluster: ClusterId,
    proof: &RoomInvitationProof,
    now_ms: u64,
) -> Result<RoomInvitation, Reject> {
    let invitation = verify_for_room(facts, cluster, proof)?;
    check_still_valid(facts, proof, &invitation, now_ms)?;
    require(facts.member(&invitation.user).is_none(), || {
        reject(ErrorCode::AlreadyExists, format!("{} is a member of room {} already", invitation.user, facts.id()))
    })?;
    Ok(invitation)
}

/// Returns the invitation in `proof` if writers give keys to its holder: it is open, and its author has
/// [never lapsed](has_author_lapsed).
pub fn open_invitation(
    facts: &dyn RoomFacts,
    cluster: ClusterId,
    proof: &RoomInvitationProof,
    now_ms: u64,
) -> Option<RoomInvitation> {
    let invitation = verify_open_invitation(facts, cluster, proof, now_ms).ok()?;
    (!has_author_lapsed(facts, &invitation)).then_some(invitation)
}

/// Checks that an admin of the room has invited the actor of an event, and that the invitation is unused.
pub(super) fn check_actor_is_invited(
    facts: &dyn RoomFacts,
    cluster: ClusterId,
    proof: &RoomInvitationProof,
    (signed, event): (&Signed, &RosterEvent),
    actor: &ActorProof,
) -> Result<(), Reject> {
    let invitation = verify_for_room(facts, cluster, proof)?;
    signatures::verify_cached::<RosterEvent>(cluster, signed, &[&invitation.invitation_key]).map_err(invalid)?;
    let is_as_invited = event.op() == RosterOp::Add
        && event.subject_user == invitation.user
        && event.actor_user == invitation.user
        && event.role == invitation.role
        && event.subject_key_fingerprint == sha256(&actor.user_key)[..];
    require(is_as_invited, || {
        invalid("roster event: an invitation only lets its user add their own key, in its role")
    })?;
    check_still_valid(facts, proof, &invitation, event.created_ms)
}

/// Verifies an invitation's signature, and that it refers to an event in this room's roster. Returns the decoded
/// invitation.
fn verify_for_room(
    facts: &dyn RoomFacts,
    cluster: ClusterId,
    proof: &RoomInvitationProof,
) -> Result<RoomInvitation, Reject> {
    let invitation = verify_author_signature(cluster, proof)?;
    let id = facts.id();
    let head = parse_hash(&invitation.roster_hash, "roster hash of the invitation")?;
    let is_of_room = invitation.room_id == id.0[..] && facts.find_event(invitation.roster_height, &head).is_some();
    require(is_of_room, || room_not_found(id))?;
    check_not_closed(facts.room())?;
    Ok(invitation)
}

/// Checks that a verified invitation is still valid at `at_ms`: it is unexpired and unused, its author is still an
/// admin, and the roster has not changed too often.
fn check_still_valid(
    facts: &dyn RoomFacts,
    proof: &RoomInvitationProof,
    invitation: &RoomInvitation,
    at_ms: u64,
) -> Result<(), Reject> {
    let room = facts.room();
    let inviter = &invitation.actor_user;
    let void = |why: &str| reject(ErrorCode::Forbidden, format!("the invitation to {} is void: {why}", room.subject));
    require(at_ms < invitation.expires_ms, || void("it has expired"))?;
    let is_admin = facts.member(inviter).is_some_and(|member| {
        member.role() == RoomRole::Admin && member.key_fingerprint == sha256(&proof.user_key)[..]
    });
    require(is_admin && facts.rights_of(inviter).manage, || {
        void(&format!("{inviter} is no longer an admin of the room"))
    })?;
    let device = proof.bundle.as_ref().and_then(|bundle| bundle.decode_unverified::<DeviceBundle>().ok());
    check_device_not_ended(facts, &device.unwrap_or_default().device_id)
        .map_err(|_| void("the device that signed it was revoked"))?;
    require(room.roster_height - invitation.roster_height <= INVITATION_EVENTS_MAX, || {
        void(&format!("the room has changed more than {INVITATION_EVENTS_MAX} times since"))
    })?;
    let is_used = (invitation.roster_height + 1..=room.roster_height)
        .any(|height| facts.event_at(height).is_some_and(|event| event.subject_user == invitation.user));
    require(!is_used, || void(&format!("{} has been added to the room or removed from it since", invitation.user)))
}

/// Returns whether the author of an invitation has stopped being an admin of the room since making it, even briefly.
///
/// This is no rule of the roster, because stored rosters may have members who joined in spite of it. The nodes enforce
/// it as they enforce a withdrawal.
pub fn has_author_lapsed(facts: &dyn RoomFacts, invitation: &RoomInvitation) -> bool {
    let later = (1..=INVITATION_EVENTS_MAX).map(|count| invitation.roster_height.saturating_add(count));
    later.map_while(|height| facts.event_at(height)).any(|event| {
        let ends_role = match event.op {
            RosterOp::Remove | RosterOp::Leave => true,
            RosterOp::Role => event.role != RoomRole::Admin,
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
