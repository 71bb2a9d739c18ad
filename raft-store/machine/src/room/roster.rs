//! Verifies signed roster events: that each continues the room's hash chain, and that its signer may make the change.
//! This module writes nothing.
//!
//! The checks are public, so that a node can run them on its own replica before it proposes an event.

use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ClusterId, Handle, RoomId};
use unibus_proto::limits::{ROOM_MEMBERS_MAX, ROSTER_ENTRY_BYTES_MAX};
use unibus_proto::position::Sequence;
use unibus_proto::row::{MemberRow, RoomRow, RosterRow};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{ActorProof, Reject, RoomPolicy, RoomRetention, RoomRole, RosterEvent, RosterOp, Signed};

use crate::e2e::keyring::uses_keyrings;
use crate::fields::{invalid, parse, parse_hash, parse_public_key, reject, require, require_at_most, room_not_found};
use crate::key::Key;
use crate::level::SIGNED_ROOMS_LEVEL;
use crate::meta::device::{VerifiedDevice, verify_bundle};
use crate::room::access;
use crate::room::closing;
use crate::room::ended_devices;
use crate::room::invitation;
use crate::rows::{self, Rows};
use crate::signatures;
use crate::state;

/// The content of a verified roster event that creates a room.
#[derive(Clone, Debug, PartialEq)]
pub struct Creation {
    /// The new room's id.
    pub room: RoomId,
    /// The new room's subject.
    pub subject: Subject,
    /// The new room's policy, such as its encryption and retention.
    pub policy: RoomPolicy,
    /// Whether the room is a work queue, which deletes a message once every consumer has acknowledged it.
    pub until_acked: bool,
    /// The creator, who is the first admin.
    pub creator: Handle,
    /// SHA-256 of the creator's user key.
    pub fingerprint: [u8; 32],
    /// The device that signed the event.
    pub device: VerifiedDevice,
    /// SHA-256 of the event's payload.
    pub hash: [u8; 32],
}

impl Creation {
    /// Refuses a signed room if the feature level is too low, because some replicas would not know signed rooms.
    pub(crate) fn check_level(&self, level: u32) -> Result<(), Reject> {
        require(!self.policy.sign || level >= SIGNED_ROOMS_LEVEL, || {
            reject(
                ErrorCode::VersionSkew,
                "policy: signed rooms stay off until every node knows them; upgrade the nodes",
            )
        })
    }
}

/// A verified roster event that changes an existing room.
#[derive(Clone, Debug, PartialEq)]
pub struct RosterChange {
    /// The room that the event changes.
    pub room: RoomId,
    /// The change that the event makes.
    pub effect: RosterEffect,
    /// The event's index in the room's signed history of members and settings. The event that created the room has
    /// index 0.
    pub height: u64,
    /// SHA-256 of the event's payload.
    pub hash: [u8; 32],
}

/// The change that a roster event makes.
#[derive(Clone, Debug, PartialEq)]
pub enum RosterEffect {
    /// Adds a member.
    Add {
        /// The new member.
        user: Handle,
        /// The member's role.
        role: RoomRole,
        /// SHA-256 of the member's user key.
        fingerprint: [u8; 32],
    },
    /// Ends a membership: an admin removes the member, or the member leaves.
    End {
        /// The member who leaves or is removed.
        user: Handle,
        /// The member's last role.
        was: RoomRole,
    },
    /// Changes a role.
    Role {
        /// The member whose role changes.
        user: Handle,
        /// The previous role.
        was: RoomRole,
        /// The new role.
        role: RoomRole,
    },
    /// Changes the policy.
    Policy {
        /// The new policy.
        policy: RoomPolicy,
        /// Whether the room becomes a work queue, which deletes acknowledged messages. `None` leaves this setting
        /// unchanged.
        until_acked: Option<bool>,
    },
    /// Removes the room.
    Close,
}

/// The result of checking a roster event.
#[derive(Clone, Debug, PartialEq)]
pub enum RosterCheck {
    /// The event is a retry: it is already stored at this sequence.
    Known(Sequence),
    /// The event is valid, and continues the roster.
    Next(RosterChange),
}

/// Verifies the signed event that creates a room. Does not check that the creator and the device are active: only the
/// cluster's metadata group checks that, so that the room's shard cannot refuse a room that is already reserved.
pub fn verify_create(cluster: ClusterId, event: &Signed, actor: &ActorProof) -> Result<Creation, Reject> {
    let document = decode_roster_event(event, actor)?;
    let creator: Handle = parse(&document.actor_user)?;
    let user_key = parse_public_key(&actor.user_key, "actor's user key")?;
    let device = verify_device(cluster, event, actor, &document)?;
    let fingerprint = sha256(&user_key);
    let is_create = document.op() == RosterOp::Create && document.height == 0 && document.previous_hash.is_empty();
    require(is_create, || invalid("roster event: expected CREATE at height 0 without a previous hash"))?;
    require(document.subject_user == document.actor_user, || invalid("create: the creator is its subject user"))?;
    require(document.subject_key_fingerprint == fingerprint[..], || {
        invalid("create: the fingerprint is not that of the creator's user key")
    })?;
    require(document.role() == RoomRole::Admin, || invalid("create: the creator's role is ADMIN"))?;
    let policy = check_policy(document.policy.as_ref(), None)?;
    let room = RoomId::from_bytes(&document.room_id).map_err(invalid)?;
    let subject = parse(&document.subject)?;
    let until_acked = document.until_acked();
    Ok(Creation { room, subject, policy, until_acked, creator, fingerprint, device, hash: event.payload_hash() })
}

/// Verifies a signed change of a room's members or settings against the room's stored state. Returns the change, or the
/// sequence of the stored event if this is a retry.
pub fn verify_roster<R: Rows>(
    rows: &R,
    cluster: ClusterId,
    event: &Signed,
    actor: &ActorProof,
    now_ms: u64,
) -> Result<RosterCheck, Reject> {
    let document = decode_roster_event(event, actor)?;
    let id = RoomId::from_bytes(&document.room_id).map_err(invalid)?;
    let user: Handle = parse(&document.actor_user)?;
    let room: RoomRow = rows::get(rows, &Key::Room(id)).ok_or_else(|| room_not_found(id))?;
    let hash = event.payload_hash();
    if let Some(sequence) = find_event(rows, id, document.height, &hash) {
        return Ok(RosterCheck::Known(sequence));
    }
    if let Some(proof) = document.invitation.as_deref().filter(|_| invitation::supports_invitations(rows)) {
        invitation::check_actor_is_invited(rows, cluster, (id, &room), proof, (event, &document), actor)?;
        check_event_continues_chain(&room, &document)?;
        verify_device(cluster, event, actor, &document)?.check_live(now_ms)?;
        ended_devices::check_not_ended(rows, id, &document.actor_device)?;
        let effect = validate_event_effect(rows, id, &room, &document)?;
        return Ok(RosterCheck::Next(RosterChange { room: id, effect, height: document.height, hash }));
    }
    let access = access::rights_in_room(rows, id, &room, user.as_str());
    require(access.any(), || room_not_found(id))?;
    require(!closing::is_closed(&room), || closing::room_closed_error(&room))?;
    check_event_continues_chain(&room, &document)?;
    // The roster has no key for a user who is not a member, but the shard received that key with the user's grants.
    let told = || access::read_access_row(rows, false, user.as_str()).key_fingerprint;
    let pinned = access.member.as_ref().map_or_else(told, |member| member.key_fingerprint.clone());
    require(pinned == sha256(&actor.user_key)[..], || {
        reject(
            ErrorCode::Forbidden,
            format!(
                "cannot change the room: the request carries a user key for {user} that differs from the key recorded \
                 for this room; if the key was replaced, ask another admin of the room to remove {user} and add \
                 {user} again"
            ),
        )
    })?;
    verify_device(cluster, event, actor, &document)?.check_live(now_ms)?;
    ended_devices::check_not_ended(rows, id, &document.actor_device)?;
    let leaves = document.op() == RosterOp::Leave;
    require(leaves || access.manage, || {
        reject(
            ErrorCode::Forbidden,
            format!("{user} is not an admin of room {id} and cannot change the room; ask one of its admins to do this"),
        )
    })?;
    let effect = validate_event_effect(rows, id, &room, &document)?;
    Ok(RosterCheck::Next(RosterChange { room: id, effect, height: document.height, hash }))
}

fn decode_roster_event(event: &Signed, actor: &ActorProof) -> Result<RosterEvent, Reject> {
    require_at_most(
        event.encoded_len() + actor.encoded_len(),
        ROSTER_ENTRY_BYTES_MAX,
        "bytes of a roster event with its proof",
    )?;
    event.decode_unverified().map_err(invalid)
}

/// Checks that the device bundle in `actor` belongs to the acting user, and that this device has signed the event.
fn verify_device(
    cluster: ClusterId,
    event: &Signed,
    actor: &ActorProof,
    document: &RosterEvent,
) -> Result<VerifiedDevice, Reject> {
    let bundle = actor.bundle.as_ref().ok_or_else(|| invalid("actor proof: no device bundle"))?;
    let device = verify_bundle(cluster, bundle, &parse(&document.actor_user)?, &actor.user_key)?;
    require(document.actor_device == device.id.0[..], || {
        invalid(format!(
            "the change to the room (roster event) names one device as its signer, but was sent with the keys of a \
             different device, {}; send the device bundle of the device that signed the change",
            device.id
        ))
    })?;
    signatures::verify_cached::<RosterEvent>(cluster, event, &[&device.bundle.ed25519_key]).map_err(invalid)?;
    Ok(device)
}

/// Returns the sequence of the event at index `height` of a room's roster, if that event has this hash.
pub(super) fn find_event<R: Rows>(rows: &R, room: RoomId, height: u64, hash: &[u8; 32]) -> Option<Sequence> {
    let entry = rows::get::<RosterRow>(rows, &Key::Roster(room, height))?.entry?;
    (entry.event?.payload_hash() == *hash).then_some(Sequence(entry.sequence))
}

fn check_event_continues_chain(room: &RoomRow, document: &RosterEvent) -> Result<(), Reject> {
    let next = room.roster_height + 1;
    if document.height == next && document.previous_hash == room.roster_hash {
        return Ok(());
    }
    let message = match document.height {
        height if height == next => {
            format!(
                "the change to the room (roster event) at height {next} does not follow the room's newest change: its \
                 previous_hash differs; read the roster again, and sign the change again"
            )
        }
        height => format!(
            "the change to the room (roster event) is out of order: it has height {height}, but the next height in \
             the room's history of changes is {next}; read the roster again, and sign the change again"
        ),
    };
    Err(Reject { expected: next, ..reject(ErrorCode::SequenceMismatch, message) })
}

fn validate_event_effect<R: Rows>(
    rows: &R,
    id: RoomId,
    room: &RoomRow,
    event: &RosterEvent,
) -> Result<RosterEffect, Reject> {
    let op = event.op();
    require(event.subject.is_empty(), || invalid("roster event: only CREATE has a subject"))?;
    require(op == RosterOp::Policy || event.policy.is_none(), || invalid("roster event: only POLICY has a policy"))?;
    match op {
        RosterOp::Unspecified => Err(invalid(format!("roster event: operation {} is unknown", event.op))),
        RosterOp::Create => Err(invalid("roster event: CREATE stands only at height 0")),
        RosterOp::Policy => {
            require(event.subject_user.is_empty(), || invalid("policy: it is about no user"))?;
            let policy = check_policy(event.policy.as_ref(), room.policy.as_ref())?;
            if event.keyrings == Some(false) && uses_keyrings(room) {
                state::require_no_keys_or_schedules(rows, id, &room.subject)?;
            }
            Ok(RosterEffect::Policy { policy, until_acked: event.until_acked })
        }
        RosterOp::Add => validate_member_addition(rows, id, room, event),
        RosterOp::Remove => validate_member_removal(rows, id, room, event),
        RosterOp::Leave => {
            require(event.subject_user == event.actor_user, || {
                invalid("leave: users can only leave by themselves; an admin removes others")
            })?;
            validate_member_removal(rows, id, room, event)
        }
        RosterOp::Role => validate_role_change(rows, id, room, event),
        RosterOp::Close => {
            let is_bare = event.subject_user.is_empty() && event.role() == RoomRole::Unspecified;
            require(is_bare, || invalid("close: it is about no user and no role"))?;
            Ok(RosterEffect::Close)
        }
    }
}

fn validate_member_addition<R: Rows>(
    rows: &R,
    id: RoomId,
    room: &RoomRow,
    event: &RosterEvent,
) -> Result<RosterEffect, Reject> {
    let user: Handle = parse(&event.subject_user)?;
    let role = role_of(event)?;
    let fingerprint = parse_hash(&event.subject_key_fingerprint, "fingerprint of the added user's key")?;
    require(!rows::exists(rows, &Key::Member(id, user.as_str())), || {
        reject(ErrorCode::AlreadyExists, format!("{user} is a member of room {id} already; change their role instead"))
    })?;
    require(room.members < ROOM_MEMBERS_MAX, || {
        reject(
            ErrorCode::QuotaExceeded,
            format!(
                "cannot add {user}: room {id} has reached its limit of {ROOM_MEMBERS_MAX} members; remove a member \
                 first"
            ),
        )
    })?;
    Ok(RosterEffect::Add { user, role, fingerprint })
}

fn validate_member_removal<R: Rows>(
    rows: &R,
    id: RoomId,
    room: &RoomRow,
    event: &RosterEvent,
) -> Result<RosterEffect, Reject> {
    let (user, was) = existing_member(rows, id, event)?;
    require(event.role() == RoomRole::Unspecified, || {
        invalid("roster event: a member who leaves or is removed gets no role")
    })?;
    check_not_last_admin(id, room, &user, was, RoomRole::Unspecified)?;
    Ok(RosterEffect::End { user, was })
}

fn validate_role_change<R: Rows>(
    rows: &R,
    id: RoomId,
    room: &RoomRow,
    event: &RosterEvent,
) -> Result<RosterEffect, Reject> {
    let (user, was) = existing_member(rows, id, event)?;
    let role = role_of(event)?;
    check_not_last_admin(id, room, &user, was, role)?;
    Ok(RosterEffect::Role { user, was, role })
}

/// Returns the member whom an event changes, and that member's current role. If the event names a key fingerprint, it
/// must match the one in the roster.
fn existing_member<R: Rows>(rows: &R, id: RoomId, event: &RosterEvent) -> Result<(Handle, RoomRole), Reject> {
    let user: Handle = parse(&event.subject_user)?;
    let member: MemberRow = rows::get(rows, &Key::Member(id, user.as_str()))
        .ok_or_else(|| reject(ErrorCode::UserNotFound, format!("{user} is not a member of room {id}")))?;
    let fingerprint = &event.subject_key_fingerprint;
    require(fingerprint.is_empty() || *fingerprint == member.key_fingerprint, || {
        invalid(format!(
            "cannot change the membership of {user}: the key fingerprint in the request differs from the one recorded \
             when the user joined the room; use the recorded fingerprint, or omit it"
        ))
    })?;
    Ok((user, member.role()))
}

fn role_of(event: &RosterEvent) -> Result<RoomRole, Reject> {
    match event.role() {
        RoomRole::Unspecified => Err(invalid(format!("room role {}: expected reader, member or admin", event.role))),
        role => Ok(role),
    }
}

fn check_not_last_admin(
    id: RoomId,
    room: &RoomRow,
    user: &Handle,
    was: RoomRole,
    role: RoomRole,
) -> Result<(), Reject> {
    let is_last = was == RoomRole::Admin && role != RoomRole::Admin && room.admins <= 1;
    require(!is_last, || {
        let message = format!("{user} is the last admin of room {id}; make another member admin first");
        reject(ErrorCode::Forbidden, message)
    })
}

/// Checks that a room policy is consistent, and that the change from `before` is allowed. Returns the policy.
fn check_policy(policy: Option<&RoomPolicy>, before: Option<&RoomPolicy>) -> Result<RoomPolicy, Reject> {
    let policy = *policy.ok_or_else(|| invalid("roster event: no policy"))?;
    let unseals = before.is_some_and(|before| before.encrypt) && !policy.encrypt;
    require(!unseals, || reject(ErrorCode::Forbidden, "policy: an encrypted room stays encrypted"))?;
    require(before.is_none_or(|before| before.persist == policy.persist), || {
        let what = "policy: a room stays stored or ephemeral as it was made; create another room";
        reject(ErrorCode::Forbidden, what)
    })?;
    let keeps_all = policy.retention.is_none_or(|retention| retention == RoomRetention::default());
    require(policy.persist || keeps_all, || {
        invalid("policy: an ephemeral room keeps no entries; leave its retention out")
    })?;
    require(!policy.share_history || (policy.encrypt && policy.persist), || {
        invalid("policy: only an encrypted room that stores its messages has keys to share; leave share_history out")
    })?;
    require(before.is_none_or(|before| before.sign == policy.sign), || {
        reject(ErrorCode::Forbidden, "policy: a room stays signed or unsigned as it was made; create another room")
    })?;
    require(!(policy.sign && policy.encrypt), || {
        invalid("policy: only a plaintext room can be signed, as encryption already proves the sender; leave sign out")
    })?;
    Ok(policy)
}
