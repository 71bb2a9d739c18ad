//! The rule for roster events: each must continue the room's hash chain, and its signer must be entitled to the change.
//!
//! The state machine applies it to its rows, a node before it proposes an event, and a device to the events that the
//! nodes send it. The rejections are replicated replies, so their order and their words must not change.

use bytes::Bytes;
use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, parse_hash, reject, require, require_at_most, room_not_found};
use unibus_proto::id::{ClusterId, Handle, RoomId};
use unibus_proto::limits::{ROOM_MEMBERS_MAX, ROSTER_ENTRY_BYTES_MAX};
use unibus_proto::position::Sequence;
use unibus_proto::row::RoomRow;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{ActorProof, Reject, RoomPolicy, RoomRetention, RoomRole, RosterEvent, RosterOp, Signed};

use super::facts::{RoomFacts, check_device_not_ended, check_not_closed};
use super::invitation;
use crate::device::{VerifiedDevice, verify_bundle};
use crate::keyring::uses_keyrings;
use crate::signatures::{self, parse_public_key};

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
    /// Whether publishers store the room's keys on the nodes, in keyrings.
    pub keyrings: bool,
    /// Whether users with a publish grant may write to the room as guests.
    pub guests: bool,
    /// The time for which the room remembers a message id, in milliseconds, if the event states one.
    pub id_window_ms: Option<u64>,
    /// Whether the room is encrypted, and never takes an id that nodes can read.
    pub hides_ids: bool,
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
    /// Returns the state of the new room. Its only member is its creator.
    pub fn to_room(&self, created_ms: u64) -> RoomRow {
        RoomRow {
            subject: self.subject.to_string(),
            policy: Some(self.policy),
            until_acked: self.until_acked,
            keyrings: self.keyrings,
            guests: self.guests,
            id_window_ms: self.id_window_ms.unwrap_or_default(),
            hides_ids: self.hides_ids,
            roster_hash: Bytes::copy_from_slice(&self.hash),
            created_ms,
            members: 1,
            admins: 1,
            ..RoomRow::default()
        }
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

impl RosterChange {
    /// Updates a room's chain, its settings, its counts of members and its key generation (epoch). The caller records
    /// the members themselves, and the removal of the room.
    pub fn apply_to(&self, room: &mut RoomRow) {
        room.roster_height = self.height;
        room.roster_hash = Bytes::copy_from_slice(&self.hash);
        match self.effect {
            RosterEffect::Add { role, .. } => {
                room.members += 1;
                room.admins += u32::from(role == RoomRole::Admin);
            }
            RosterEffect::End { was, .. } => {
                room.members -= 1;
                room.admins -= u32::from(was == RoomRole::Admin);
                // The former member has the current keys.
                room.epoch += 1;
            }
            RosterEffect::Role { was, role, .. } => {
                room.admins = room.admins + u32::from(role == RoomRole::Admin) - u32::from(was == RoomRole::Admin);
            }
            RosterEffect::Policy { policy, until_acked, keyrings, guests, id_window_ms } => {
                room.policy = Some(policy);
                room.until_acked = until_acked.unwrap_or(room.until_acked);
                room.keyrings = keyrings.unwrap_or(room.keyrings);
                room.guests = guests.unwrap_or(room.guests);
                room.id_window_ms = id_window_ms.unwrap_or(room.id_window_ms);
                // The current keys were shared under the earlier policy.
                room.epoch += 1;
            }
            RosterEffect::Close => {}
        }
    }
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
        /// Whether the room uses keyrings from now on. `None` leaves this setting unchanged.
        keyrings: Option<bool>,
        /// Whether the room takes guests from now on. `None` leaves this setting unchanged.
        guests: Option<bool>,
        /// The time for which the room remembers a message id, in milliseconds. `None` leaves this setting unchanged.
        id_window_ms: Option<u64>,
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
    Ok(Creation {
        room: RoomId::from_bytes(&document.room_id).map_err(invalid)?,
        subject: parse(&document.subject)?,
        policy,
        until_acked: document.until_acked(),
        keyrings: document.keyrings(),
        guests: document.guests(),
        id_window_ms: document.id_window_ms,
        hides_ids: document.hides_ids && document.policy.is_some_and(|policy| policy.encrypt),
        creator,
        fingerprint,
        device,
        hash: event.payload_hash(),
    })
}

/// Verifies the event that adds a second admin together with a room's `creation`, whose proof is `actor`. Like
/// [`verify_create`], it depends on nothing that changes, so that a shard cannot refuse a room that is already reserved.
pub fn verify_spare_admin(
    cluster: ClusterId,
    creation: &Creation,
    event: &Signed,
    actor: &ActorProof,
) -> Result<RosterChange, Reject> {
    let document = decode_roster_event(event, actor)?;
    let expected = RosterEvent {
        room_id: creation.room.to_bytes(),
        height: 1,
        previous_hash: Bytes::copy_from_slice(&creation.hash),
        op: RosterOp::Add.into(),
        role: RoomRole::Admin.into(),
        actor_user: creation.creator.to_string(),
        actor_device: creation.device.id.to_bytes(),
        actor_list_version: document.actor_list_version,
        subject_user: document.subject_user.clone(),
        subject_key_fingerprint: document.subject_key_fingerprint.clone(),
        created_ms: document.created_ms,
        ..RosterEvent::default()
    };
    require(document == expected && document.subject_user != document.actor_user, || {
        invalid("spare admin: expected an ADD of another user as ADMIN, at height 1 and by the device of the creation")
    })?;
    verify_device(cluster, event, actor, &document)?;

    let user = parse(&document.subject_user)?;
    let fingerprint = parse_hash(&document.subject_key_fingerprint, "fingerprint of the spare admin's key")?;
    let effect = RosterEffect::Add { user, role: RoomRole::Admin, fingerprint };
    Ok(RosterChange { room: creation.room, effect, height: 1, hash: event.payload_hash() })
}

/// Verifies a signed change of a room's members or settings. Returns the change, or the sequence of the known event if
/// this is a retry. `find_room` returns what the caller knows of the room that the event names.
pub fn verify_roster_event<F: RoomFacts>(
    cluster: ClusterId,
    event: &Signed,
    actor: &ActorProof,
    now_ms: u64,
    find_room: impl FnOnce(RoomId) -> Option<F>,
) -> Result<RosterCheck, Reject> {
    let document = decode_roster_event(event, actor)?;
    let id = RoomId::from_bytes(&document.room_id).map_err(invalid)?;
    let user: Handle = parse(&document.actor_user)?;
    let facts = find_room(id).ok_or_else(|| room_not_found(id))?;
    verify_next_event(&facts, cluster, (event, &document), (&user, actor), now_ms)
}

fn verify_next_event(
    facts: &dyn RoomFacts,
    cluster: ClusterId,
    (event, document): (&Signed, &RosterEvent),
    (user, actor): (&Handle, &ActorProof),
    now_ms: u64,
) -> Result<RosterCheck, Reject> {
    let id = facts.id();
    let hash = event.payload_hash();
    // A retry gets its first answer, even if its signer has lost the right since.
    if let Some(sequence) = facts.find_event(document.height, &hash) {
        return Ok(RosterCheck::Known(sequence));
    }

    let is_entitled = match document.invitation.as_deref().filter(|_| facts.takes_invitations()) {
        Some(proof) => {
            invitation::check_actor_is_invited(facts, cluster, proof, (event, document), actor)?;
            check_event_continues_chain(facts.room(), document)?;
            true
        }
        None => {
            let rights = facts.rights_of(user.as_str());
            // A stranger must not learn that the room exists.
            require(rights.any, || room_not_found(id))?;
            check_not_closed(facts.room())?;
            check_event_continues_chain(facts.room(), document)?;
            require(rights.key_fingerprint == sha256(&actor.user_key)[..], || other_user_key(user))?;
            rights.manage || document.op() == RosterOp::Leave
        }
    };
    verify_device(cluster, event, actor, document)?.check_live(now_ms)?;
    check_device_not_ended(facts, &document.actor_device)?;
    require(is_entitled, || {
        reject(
            ErrorCode::Forbidden,
            format!("{user} is not an admin of room {id} and cannot change the room; ask one of its admins to do this"),
        )
    })?;

    let effect = validate_event_effect(facts, document)?;
    Ok(RosterCheck::Next(RosterChange { room: id, effect, height: document.height, hash }))
}

fn other_user_key(user: &Handle) -> Reject {
    let message = format!(
        "cannot change the room: the request carries a user key for {user} that differs from the key recorded for this \
         room; if the key was replaced, ask another admin of the room to remove {user} and add {user} again"
    );
    reject(ErrorCode::Forbidden, message)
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

fn validate_event_effect(facts: &dyn RoomFacts, event: &RosterEvent) -> Result<RosterEffect, Reject> {
    let room = facts.room();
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
                facts.check_can_drop_keyrings()?;
            }
            Ok(RosterEffect::Policy {
                policy,
                until_acked: event.until_acked,
                keyrings: event.keyrings,
                guests: event.guests,
                id_window_ms: event.id_window_ms,
            })
        }
        RosterOp::Add => validate_member_addition(facts, event),
        RosterOp::Remove => validate_member_removal(facts, event),
        RosterOp::Leave => {
            require(event.subject_user == event.actor_user, || {
                invalid("leave: users can only leave by themselves; an admin removes others")
            })?;
            validate_member_removal(facts, event)
        }
        RosterOp::Role => validate_role_change(facts, event),
        RosterOp::Close => {
            let is_bare = event.subject_user.is_empty() && event.role() == RoomRole::Unspecified;
            require(is_bare, || invalid("close: it is about no user and no role"))?;
            Ok(RosterEffect::Close)
        }
    }
}

fn validate_member_addition(facts: &dyn RoomFacts, event: &RosterEvent) -> Result<RosterEffect, Reject> {
    let id = facts.id();
    let user: Handle = parse(&event.subject_user)?;
    let role = role_of(event)?;
    let fingerprint = parse_hash(&event.subject_key_fingerprint, "fingerprint of the added user's key")?;
    require(facts.member(user.as_str()).is_none(), || {
        reject(ErrorCode::AlreadyExists, format!("{user} is a member of room {id} already; change their role instead"))
    })?;
    require(facts.room().members < ROOM_MEMBERS_MAX, || {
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

fn validate_member_removal(facts: &dyn RoomFacts, event: &RosterEvent) -> Result<RosterEffect, Reject> {
    let (user, was) = existing_member(facts, event)?;
    require(event.role() == RoomRole::Unspecified, || {
        invalid("roster event: a member who leaves or is removed gets no role")
    })?;
    check_not_last_admin(facts, &user, was, RoomRole::Unspecified)?;
    Ok(RosterEffect::End { user, was })
}

fn validate_role_change(facts: &dyn RoomFacts, event: &RosterEvent) -> Result<RosterEffect, Reject> {
    let (user, was) = existing_member(facts, event)?;
    let role = role_of(event)?;
    check_not_last_admin(facts, &user, was, role)?;
    Ok(RosterEffect::Role { user, was, role })
}

/// Returns the member whom an event changes, and that member's current role. If the event names a key fingerprint, it
/// must match the one in the roster.
fn existing_member(facts: &dyn RoomFacts, event: &RosterEvent) -> Result<(Handle, RoomRole), Reject> {
    let id = facts.id();
    let user: Handle = parse(&event.subject_user)?;
    let member = facts
        .member(user.as_str())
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

fn check_not_last_admin(facts: &dyn RoomFacts, user: &Handle, was: RoomRole, role: RoomRole) -> Result<(), Reject> {
    let is_last = was == RoomRole::Admin && role != RoomRole::Admin && facts.room().admins <= 1;
    require(!is_last, || {
        let message = format!("{user} is the last admin of room {}; make another member admin first", facts.id());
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
