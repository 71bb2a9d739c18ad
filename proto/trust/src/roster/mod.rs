//! The members of a room at each sequence, computed from the signed roster events alone. A device applies the same
//! [rule](verify_roster_event) to them as the nodes, and so detects a node that lies about members.

mod facts;
mod invitation;
mod rule;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use unibus_proto::id::{ClusterId, DeviceId, Handle, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::row::{MemberRow, RoomRow};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{
    EpochBump, ReadRosterResponse, Reject, RoomInvitation, RoomInvitationProof, RoomMember, RoomPolicy, RoomRole,
    RosterEntry, RosterEvent, RosterOp, Signed,
};

pub use self::facts::{PastEvent, Rights, RoomFacts, devices_ended_by, room_closed_error};
pub use self::invitation::{has_author_lapsed, open_invitation, verify_open_invitation};
pub use self::rule::{
    Creation, RosterChange, RosterCheck, RosterEffect, verify_create, verify_roster_event, verify_spare_admin,
};
use crate::keyring::{shares_waiting_jobs, uses_keyrings, uses_naming_key};
use crate::mutants;

/// A member's role and the fingerprint of their user key, or `None` for a user who is not a member.
type RoleAndKey = Option<(RoomRole, [u8; 32])>;

/// A room's creation time and admins. With these, a device recognises the legitimate successor of a room whose removal
/// it has not seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// Time of the room's creation, as its creator signed it.
    pub created_ms: u64,
    /// The fingerprints of the user keys of the room's admins.
    pub admins: Vec<[u8; 32]>,
}

/// An event that the nodes have sent is not the next one of the roster, or its signer may not make it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RosterError {
    /// The room whose roster was read.
    pub room: RoomId,
    /// The number of valid events before this one.
    pub height: u64,
    /// The rule that the event breaks.
    pub reason: String,
}

impl fmt::Display for RosterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "roster of room {}: event {} is not valid: {}", self.room, self.height, self.reason)
    }
}

impl std::error::Error for RosterError {}

/// The verified history of a room's members and settings.
pub struct Roster {
    room: RoomId,
    cluster: ClusterId,
    /// The room's settings and the head of its chain, as the newest roster event has left them.
    room_row: RoomRow,
    /// What each event did, by its height.
    events: Vec<PastEvent>,
    /// The latest time that an event has stated, in milliseconds. No later event can have been signed before it.
    latest_ms: u64,
    height: u64,
    creation: Option<[u8; 32]>,
    anchor: Option<[u8; 32]>,
    /// The changes of the room's key generation (epoch) that membership events have caused. Each pair is the event's
    /// sequence and the new epoch. That epoch does not count the unsigned changes in `epoch_bumps`.
    signed_epochs: Vec<(u64, u64)>,
    /// The changes of the room's key generation (epoch) that no membership event has caused. Each pair is the new epoch
    /// and the first sequence to which it applies.
    epoch_bumps: Vec<(u64, u64)>,
    roles_and_keys_by_sequence: BTreeMap<Handle, Vec<(u64, RoleAndKey)>>,
    /// The fingerprints of the current admins' user keys.
    admin_keys: BTreeMap<Handle, [u8; 32]>,
    /// The sequence of each roster event, by the event's SHA-256.
    event_sequences: BTreeMap<[u8; 32], u64>,
    /// The hashes of the membership events right after which the room's settings let new members read earlier messages.
    shared_history_events: BTreeSet<[u8; 32]>,
    /// The height (position in the roster's chain) of each event, by the event's SHA-256. Unlike sequences, heights are
    /// signed.
    event_heights: BTreeMap<[u8; 32], u64>,
    roles_and_keys_by_height: BTreeMap<Handle, Vec<(u64, RoleAndKey)>>,
    /// The positions in the membership history (heights) of the events that removed a member only in order to add them
    /// again with a new user key.
    rekey_removal_heights: BTreeSet<u64>,
    /// Each change of whether the room takes guests: the event's sequence, and the new setting.
    guest_setting_changes: Vec<(u64, bool)>,
    /// For each change of the room's policy: the event's sequence, and whether new members may read earlier messages
    /// from then on.
    history_sharing_changes: Vec<(u64, bool)>,
    /// For each user, the sequence and the signed time in milliseconds of the event that last added the user.
    latest_joins: BTreeMap<String, (u64, u64)>,
    /// The fingerprint of the creator's user key.
    creator: [u8; 32],
    /// True if the room's signed settings have ever enabled keyrings.
    had_keyrings: bool,
    /// True if the node that answered last supports keyrings.
    node_knows_keyrings: bool,
    node_keeps_keyrings: bool,
    /// The cluster's history number when the events were read. Each restore of the cluster begins a new history.
    history: u64,
    /// For each current member, an id of their current period of membership. It is the first eight bytes of the hash of
    /// the event that added them.
    membership_ids: BTreeMap<Handle, u64>,
    /// The ids of the periods of membership that this device knows to have ended, even if a restore of the cluster has
    /// since lost the member's removal.
    ended_membership_ids: BTreeSet<u64>,
    /// For each device that the roster names as revoked, the sequence of the first event that does.
    ended_devices: BTreeMap<DeviceId, u64>,
    /// For each user who was last added by an invitation, the fingerprint of its key.
    invitation_keys: BTreeMap<String, [u8; 32]>,
    /// The sequence of the newest event.
    head_sequence: u64,
    /// The events that took a right away and were not [taken](Self::take_losses) yet, each with the id of the membership.
    losses: Vec<(RosterEntry, u64)>,
}

/// Returns the id of the membership that the event with this hash begins.
pub fn membership_id(event: &[u8; 32]) -> u64 {
    u64::from_be_bytes(*event.first_chunk().expect("a hash is longer"))
}

impl Roster {
    /// A roster without events.
    pub fn new(room: RoomId, cluster: ClusterId) -> Self {
        Self {
            room,
            cluster,
            room_row: RoomRow::default(),
            events: Vec::new(),
            latest_ms: 0,
            height: 0,
            creation: None,
            anchor: None,
            signed_epochs: Vec::new(),
            epoch_bumps: Vec::new(),
            roles_and_keys_by_sequence: BTreeMap::new(),
            admin_keys: BTreeMap::new(),
            event_sequences: BTreeMap::new(),
            shared_history_events: BTreeSet::new(),
            event_heights: BTreeMap::new(),
            roles_and_keys_by_height: BTreeMap::new(),
            rekey_removal_heights: BTreeSet::new(),
            guest_setting_changes: Vec::new(),
            history_sharing_changes: Vec::new(),
            latest_joins: BTreeMap::new(),
            creator: [0; 32],
            had_keyrings: false,
            node_knows_keyrings: false,
            node_keeps_keyrings: false,
            history: 0,
            membership_ids: BTreeMap::new(),
            ended_membership_ids: BTreeSet::new(),
            ended_devices: BTreeMap::new(),
            invitation_keys: BTreeMap::new(),
            head_sequence: 0,
            losses: Vec::new(),
        }
    }

    /// Applies a page of membership events and changes of the key generation that a node has sent. Returns whether it
    /// was the last page.
    pub fn apply_page(&mut self, page: ReadRosterResponse) -> Result<bool, RosterError> {
        let is_last = page.is_complete || (page.entries.is_empty() && page.bumps.is_empty());
        self.node_knows_keyrings = page.is_complete;
        self.node_keeps_keyrings = page.keyrings;
        self.history = page.history;
        self.extend(page.entries)?;
        self.add_bumps(page.bumps);
        Ok(is_last)
    }

    /// Returns whether `page` can continue this roster. It cannot if the cluster was restored since the earlier events
    /// were read, because some of them may be lost.
    pub fn is_continued_by(&self, page: &ReadRosterResponse) -> bool {
        self.height == 0 || self.history == page.history
    }

    /// Returns the cluster's history number when the roster was read, according to the nodes. Each restore begins a new
    /// history.
    pub fn history(&self) -> u64 {
        self.history
    }

    /// Adds `ended` to the ids of the periods of membership that are known to have ended.
    pub fn merge_ended_memberships(&mut self, ended: &BTreeSet<u64>) {
        let new: Vec<u64> = ended.difference(&self.ended_membership_ids).copied().collect();
        self.ended_membership_ids.extend(new);
    }

    /// Returns the removals and demotions that were applied since the last call, each with the id of its membership.
    pub fn take_losses(&mut self) -> Vec<(RosterEntry, u64)> {
        std::mem::take(&mut self.losses)
    }

    /// Returns the ids of the periods of membership that are known to have ended.
    pub fn ended_memberships(&self) -> &BTreeSet<u64> {
        &self.ended_membership_ids
    }

    /// Returns whether any member who is currently given keys has one of these ids. Each id identifies one period of
    /// one user's membership.
    pub fn has_reader_among(&self, memberships: &BTreeSet<u64>) -> bool {
        self.membership_ids
            .values()
            .any(|membership| memberships.contains(membership) && !self.ended_membership_ids.contains(membership))
    }

    /// Returns the members from whom this device withholds keys. It saw them removed, and they are members again only
    /// because a restore of the cluster has lost the removal.
    pub fn excluded(&self) -> Vec<Handle> {
        self.membership_ids.keys().filter(|user| self.is_excluded(user)).cloned().collect()
    }

    /// The [members](Self::members) who are given keys: all but the [excluded](Self::excluded) ones.
    pub fn readers(&self) -> Vec<(Handle, [u8; 32])> {
        self.members().into_iter().filter(|(user, _)| !self.is_excluded(user)).collect()
    }

    /// Returns the fingerprint of a user's key, if the user is one of the [readers](Self::readers).
    pub fn reader_key(&self, user: &Handle) -> Option<[u8; 32]> {
        let (_, fingerprint) = self.roles_and_keys_by_sequence.get(user)?.last()?.1?;
        (!self.is_excluded(user)).then_some(fingerprint)
    }

    fn is_excluded(&self, user: &Handle) -> bool {
        let has_ended =
            self.membership_ids.get(user).is_some_and(|membership| self.ended_membership_ids.contains(membership));
        has_ended && !mutants::is(mutants::LOST_REMOVAL_FORGOTTEN)
    }

    /// Returns whether publishers store this room's keys on the nodes, encrypted for the members (in keyrings). A node
    /// can falsely deny that it supports keyrings, which is only inconvenient. It cannot impose them on a room whose
    /// admins chose forward secrecy.
    pub fn uses_keyrings(&self) -> bool {
        uses_keyrings(&self.room_row) && self.node_keeps_keyrings
    }

    /// Returns whether the nodes may hold keyrings of this room's messages, even if the room has since become forward
    /// secret.
    pub fn may_have_keyrings(&self) -> bool {
        self.had_keyrings && self.node_knows_keyrings
    }

    /// Returns whether the nodes may hold any keyring of this room. A forward-secret room has its naming keyring.
    pub fn may_have_any_keyring(&self) -> bool {
        self.may_have_keyrings() || uses_naming_key(&self.room_row)
    }

    /// Returns whether the room's creator has signed that it never takes an id that nodes can read.
    pub fn hides_ids(&self) -> bool {
        self.room_row.hides_ids
    }

    /// The fingerprint of the creator's user key.
    pub fn creator(&self) -> [u8; 32] {
        self.creator
    }

    /// The room's time of creation and its current admins.
    pub fn lineage(&self) -> Lineage {
        Lineage { created_ms: self.room_row.created_ms, admins: self.admin_keys.values().copied().collect() }
    }

    /// Returns whether this room is a legitimate successor of an `earlier` one: an admin of that room has created this
    /// one, at a later time.
    pub fn is_successor_of(&self, earlier: &Lineage) -> bool {
        self.room_row.created_ms > earlier.created_ms && earlier.admins.contains(&self.creator)
    }

    /// Returns the fingerprint of a user's key if the user was a member right after the roster event with the hash
    /// `event`.
    pub fn member_key_after(&self, user: &Handle, event: &[u8; 32]) -> Option<[u8; 32]> {
        self.role_and_key_after(user, event).map(|(_, fingerprint)| fingerprint)
    }

    /// Returns a user's role and key fingerprint right after the roster event with the hash `event`, if the user was a
    /// member then.
    pub fn role_and_key_after(&self, user: &Handle, event: &[u8; 32]) -> RoleAndKey {
        let height = self.event_heights.get(event)? + 1;
        *value_before(self.roles_and_keys_by_height.get(user)?, height)?
    }

    /// Returns the invitation in `proof` if it is still open, so that the holder of its key could join the room now.
    pub fn open_invitation(&self, proof: &RoomInvitationProof, now_ms: u64) -> Option<RoomInvitation> {
        open_invitation(&SignedFacts(self), self.cluster, proof, now_ms)
    }

    /// Returns whether a user was a member, under any key, right after the roster event with the hash `event`. A user
    /// who was removed only to return with a new key counts as a member.
    pub fn was_member_after(&self, user: &Handle, event: &[u8; 32]) -> bool {
        let Some(height) = self.event_heights.get(event) else { return false };
        let Some(roles_and_keys_by_height) = self.roles_and_keys_by_height.get(user) else { return false };
        let last = roles_and_keys_by_height.iter().rfind(|(from, _)| from <= height);
        last.is_some_and(|(from, standing)| standing.is_some() || self.rekey_removal_heights.contains(from))
    }

    /// Returns the hash of each membership event, with the range of sequences from that event to the next one. For the
    /// newest event, the range stops before the sequence `end`.
    pub fn sequence_ranges_by_event(&self, end: u64) -> Vec<([u8; 32], Range<u64>)> {
        let mut events: Vec<_> = self.event_sequences.iter().map(|(event, sequence)| (*sequence, *event)).collect();
        events.sort_unstable_by_key(|(_, event)| self.event_heights[event]);
        let ends = events.iter().skip(1).map(|(sequence, _)| *sequence).chain([end]);
        events.iter().zip(ends).map(|((sequence, event), end)| (*event, sequence.saturating_add(1)..end)).collect()
    }

    /// Returns the height that the next event must have. Heights number a roster's events from 0.
    pub fn next_height(&self) -> u64 {
        self.height
    }

    /// Returns the lowest key generation (epoch) to request from a node, in order to fetch only the unsigned changes of
    /// the room's keys that this roster does not have yet.
    pub fn next_bump_epoch(&self) -> u64 {
        self.epoch_bumps.last().map_or(0, |(epoch, _)| epoch.saturating_add(1))
    }

    /// Records changes of the room's key generation (epoch) that no membership event has caused. Such changes are not
    /// signed. By inventing one, a node can only force new keys or make messages unreadable, which it could do anyway.
    pub fn add_bumps(&mut self, bumps: Vec<EpochBump>) {
        for EpochBump { epoch, from_sequence, .. } in bumps {
            if epoch >= self.next_bump_epoch() {
                self.epoch_bumps.push((epoch, from_sequence));
            }
        }
    }

    /// Applies the next events. Fails on an event that is not the next one, or not signed by a user who may make it.
    pub fn extend(&mut self, entries: Vec<RosterEntry>) -> Result<(), RosterError> {
        for RosterEntry { event, actor, sequence } in entries {
            let signed = event.unwrap_or_default();
            let event: RosterEvent = signed.decode_unverified().unwrap_or_default();
            let actor = actor.unwrap_or_default();
            let now_ms = self.latest_ms.max(event.created_ms);
            let refuse = |reason: &str| RosterError { room: self.room, height: self.height, reason: reason.into() };
            let elsewhere = || refuse("it belongs to another room, or to another place in the roster");

            let subject = if self.height == 0 {
                let creation = verify_create(self.cluster, &signed, &actor).map_err(|it| refuse(&it.message))?;
                if creation.room != self.room {
                    return Err(elsewhere());
                }
                self.room_row = creation.to_room(now_ms);
                self.creator = creation.fingerprint;
                Some((creation.creator, Some((RoomRole::Admin, creation.fingerprint))))
            } else {
                let find_room = |id| (id == self.room).then_some(SignedFacts(self));
                let check = verify_roster_event(self.cluster, &signed, &actor, now_ms, find_room);
                // A node may not repeat an event, although a publisher may.
                let RosterCheck::Next(change) = check.map_err(|it| refuse(&it.message))? else {
                    return Err(elsewhere());
                };
                // The spare admin joins together with the creation, and shares its sequence.
                let is_with_creation = self.height == 1 && sequence == 0 && event.op() == RosterOp::Add;
                if sequence <= self.head_sequence && !is_with_creation {
                    return Err(refuse("it stands before the event that it follows"));
                }
                self.apply_change(change, now_ms)
            };

            self.latest_ms = now_ms;
            if let Some((user, standing)) = subject {
                let role_before = self.current_role_and_key(user.as_str()).map(|(role, _)| role);
                if standing.map(|(role, _)| role) < role_before {
                    let entry = RosterEntry { event: Some(signed.clone()), actor: Some(actor), sequence };
                    self.losses.extend(self.membership_ids.get(&user).map(|membership| (entry, *membership)));
                }
                self.record_role_and_key(sequence, user, standing);
            }
            self.record_event(sequence, signed.payload_hash(), event);
        }
        Ok(())
    }

    /// Applies a verified change to the room. Returns the user whom it concerns, with their new role and key.
    fn apply_change(&mut self, change: RosterChange, now_ms: u64) -> Option<(Handle, RoleAndKey)> {
        change.apply_to(&mut self.room_row);
        match change.effect {
            RosterEffect::Add { user, role, fingerprint } => Some((user, Some((role, fingerprint)))),
            RosterEffect::End { user, .. } => Some((user, None)),
            RosterEffect::Role { user, role, .. } => {
                let standing = self.current_role_and_key(user.as_str()).map(|(_, fingerprint)| (role, fingerprint));
                Some((user, standing))
            }
            RosterEffect::Policy { .. } => None,
            RosterEffect::Close => {
                self.room_row.closed_ms = now_ms.max(1);
                None
            }
        }
    }

    fn current_role_and_key(&self, user: &str) -> RoleAndKey {
        self.roles_and_keys_by_height.get(&user.parse::<Handle>().ok()?)?.last()?.1
    }

    /// Records a verified event, after its change was applied.
    fn record_event(&mut self, sequence: u64, hash: [u8; 32], event: RosterEvent) {
        let epoch = self.signed_epoch();
        if self.signed_epochs.last().is_none_or(|(_, last)| *last != epoch) {
            self.signed_epochs.push((sequence, epoch));
        }
        if matches!(event.op(), RosterOp::Create | RosterOp::Policy) {
            self.guest_setting_changes.extend(event.guests.map(|guests| (sequence, guests)));
            self.history_sharing_changes.push((sequence, self.policy().share_history));
        }
        if event.op() == RosterOp::Add {
            self.latest_joins.insert(event.subject_user.clone(), (sequence, event.created_ms));
        } else {
            self.anchor = Some(hash);
        }
        if event.op() == RosterOp::Remove && !event.returning_key.is_empty() {
            self.rekey_removal_heights.insert(self.height);
        }
        for device in devices_ended_by(&event) {
            self.ended_devices.entry(device).or_insert(sequence);
        }
        if event.op() == RosterOp::Add {
            let signed = event.invitation.as_ref().and_then(|proof| proof.invitation.as_ref());
            match signed.and_then(|signed| signed.decode_unverified::<RoomInvitation>().ok()) {
                Some(invitation) => self.invitation_keys.insert(invitation.user, sha256(&invitation.invitation_key)),
                None => self.invitation_keys.remove(&event.subject_user),
            };
        }
        self.had_keyrings |= uses_keyrings(&self.room_row);
        self.shared_history_events.extend(self.policy().share_history.then_some(hash));

        self.creation.get_or_insert(hash);
        self.event_sequences.insert(hash, sequence);
        self.event_heights.insert(hash, self.height);
        self.events.push(event.into());
        self.head_sequence = sequence;
        self.height += 1;
    }

    fn record_role_and_key(&mut self, sequence: u64, user: Handle, standing: RoleAndKey) {
        if standing.is_some() {
            let membership = self.head().first_chunk().map_or(0, membership_id);
            self.membership_ids.entry(user.clone()).or_insert(membership);
        } else {
            self.ended_membership_ids.extend(self.membership_ids.remove(&user));
        }
        match standing {
            Some((RoomRole::Admin, fingerprint)) => self.admin_keys.insert(user.clone(), fingerprint),
            _ => self.admin_keys.remove(&user),
        };
        self.roles_and_keys_by_height.entry(user.clone()).or_default().push((self.height, standing));
        self.roles_and_keys_by_sequence.entry(user).or_default().push((sequence, standing));
    }

    /// Returns the room's current epoch, which is the generation of its encryption keys.
    pub fn epoch(&self) -> u64 {
        self.signed_epoch() + self.epoch_bumps.len() as u64
    }

    fn signed_epoch(&self) -> u64 {
        self.room_row.epoch
    }

    /// The room's subject, as its creator signed it.
    pub fn subject(&self) -> &str {
        &self.room_row.subject
    }

    /// The current policy of the room.
    pub fn policy(&self) -> RoomPolicy {
        self.room_row.policy.unwrap_or_default()
    }

    /// SHA-256 of the first event, once it is known.
    pub fn creation(&self) -> Option<[u8; 32]> {
        self.creation
    }

    /// Returns the SHA-256 of the newest membership event that may have taken a right away, such as a member's removal.
    /// That event is called the anchor. All later events only add members.
    pub fn anchor(&self) -> Option<[u8; 32]> {
        self.anchor
    }

    /// Returns whether an event is part of this roster.
    pub fn contains(&self, event: &[u8; 32]) -> bool {
        self.event_sequences.contains_key(event)
    }

    /// Returns whether an admin has signed that the room is removed.
    pub fn is_closed(&self) -> bool {
        self.room_row.closed_ms > 0
    }

    /// Returns whether the room let new members read earlier messages, right after the membership event with the hash
    /// `event`. If so, members may pass on the keys of sessions that began while that event was the newest.
    pub fn shares_history_after(&self, event: &[u8; 32]) -> bool {
        self.shared_history_events.contains(event)
    }

    /// Returns whether the room is a work queue that gives all its keyrings to new members.
    pub fn shares_waiting_jobs(&self) -> bool {
        shares_waiting_jobs(&self.room_row)
    }

    /// Returns whether new members are given a keyring that was made while `event` was the newest event.
    pub fn shares_keyring_after(&self, event: &[u8; 32]) -> bool {
        (self.shares_waiting_jobs() && self.contains(event))
            || (self.policy().share_history && self.shares_history_after(event))
    }

    /// Returns whether new members are given the key of a message at `sequence`.
    pub fn shares_history_at(&self, sequence: u64) -> bool {
        let was_shared = value_before(&self.history_sharing_changes, sequence).is_some_and(|shares| *shares);
        self.shares_waiting_jobs() || (self.policy().share_history && was_shared)
    }

    /// Returns whether the message at `sequence` is from outside the membership of the current member `user`, and the
    /// room does not share it. Only an admin's decision can then open it for that user.
    pub fn hides_from(&self, user: &str, sequence: u64) -> bool {
        self.role_and_key_at(user, u64::MAX).is_some()
            && self.role_and_key_at(user, sequence).is_none()
            && !self.shares_history_at(sequence)
    }

    /// Returns the sequence of the event that last added a user, and the event's time by its signer's clock, in
    /// milliseconds since the Unix epoch.
    pub fn latest_join_of(&self, user: &str) -> Option<(u64, u64)> {
        self.latest_joins.get(user).copied()
    }

    /// SHA-256 of the newest event.
    pub fn head(&self) -> Bytes {
        self.room_row.roster_hash.clone()
    }

    /// Returns the height of the newest event. Heights number a roster's events from 0.
    pub fn height(&self) -> u64 {
        self.room_row.roster_height
    }

    /// The current members, with the fingerprints of their user keys.
    pub fn members(&self) -> Vec<(Handle, [u8; 32])> {
        let now = |(user, standings): (&Handle, &Vec<(u64, RoleAndKey)>)| {
            let (_, fingerprint) = standings.last()?.1?;
            Some((user.clone(), fingerprint))
        };
        self.roles_and_keys_by_sequence.iter().filter_map(now).collect()
    }

    /// The current members, in the form in which nodes list them.
    pub fn member_list(&self) -> Vec<RoomMember> {
        let listed = |(user, standings): (&Handle, &Vec<(u64, RoleAndKey)>)| {
            let (role, fingerprint) = standings.last()?.1?;
            Some(RoomMember {
                user: user.to_string(),
                role: role.into(),
                key_fingerprint: fingerprint.to_vec().into(),
                since_sequence: self.latest_join_of(user.as_str()).map_or(0, |(sequence, _)| sequence),
            })
        };
        self.roles_and_keys_by_sequence.iter().filter_map(listed).collect()
    }

    /// The key generation that was in force for a message at `sequence`.
    pub fn epoch_at(&self, sequence: u64) -> u64 {
        let bumps = self.epoch_bumps.partition_point(|(_, from)| *from <= sequence);
        value_before(&self.signed_epochs, sequence).copied().unwrap_or_default() + bumps as u64
    }

    /// Returns whether the roster event with the hash `event` is known, and comes before `sequence`.
    pub fn has_event_before(&self, event: &[u8; 32], sequence: u64) -> bool {
        self.event_sequences.get(event).is_some_and(|at| *at < sequence)
    }

    /// Returns whether a delivered roster change is a verified event of this roster, at the sequence that the nodes
    /// report.
    pub fn confirms_change(&self, entry: &RosterEntry, sequence: Sequence) -> bool {
        let event = entry.event.as_ref().map(Signed::payload_hash);
        event.is_some_and(|event| self.event_sequences.get(&event) == Some(&sequence.0))
    }

    /// Returns whether the room allowed guests (publishers who are not members) when the message at `sequence` was
    /// stored.
    pub fn takes_guests_at(&self, sequence: u64) -> bool {
        value_before(&self.guest_setting_changes, sequence).is_some_and(|guests| *guests)
    }

    /// Returns whether an event before `sequence` has named a device as revoked. Pass `u64::MAX` for the present.
    pub fn has_ended_device(&self, device: &[u8], sequence: u64) -> bool {
        let ended_at = DeviceId::from_bytes(device).ok().and_then(|device| self.ended_devices.get(&device));
        ended_at.is_some_and(|at| *at < sequence) && !mutants::is(mutants::ENDED_DEVICE_SIGNS)
    }

    /// Returns a current member who has joined with an invitation that was withdrawn, or accepted by another key. Only a
    /// node that helps the holder of a spent token shows such a roster. `is_spent` takes the fingerprints of the
    /// invitation's key and of the member's key.
    pub fn member_by_spent_invitation(&self, is_spent: impl Fn(&[u8; 32], &[u8; 32]) -> bool) -> Option<&str> {
        self.invitation_keys.iter().find_map(|(user, invitation)| {
            let (_, member) = self.role_and_key_at(user, u64::MAX)?;
            is_spent(invitation, &member).then_some(user.as_str())
        })
    }

    /// Returns whether this roster continues the one that the author of an invitation knew.
    pub fn is_the_one_of(&self, invitation: &RoomInvitation) -> bool {
        invitation.roster_hash[..].try_into().is_ok_and(|head: [u8; 32]| self.contains(&head))
    }

    /// Returns a user's role and key fingerprint at `sequence`, if the user was a member then. Pass `u64::MAX` for the
    /// present.
    pub fn role_and_key_at(&self, user: &str, sequence: u64) -> RoleAndKey {
        let user: Handle = user.parse().ok()?;
        value_before(self.roles_and_keys_by_sequence.get(&user)?, sequence).copied().flatten()
    }
}

/// What a roster's signed events say about its room. Grants are not signed, so only members have rights.
struct SignedFacts<'a>(&'a Roster);

impl RoomFacts for SignedFacts<'_> {
    fn id(&self) -> RoomId {
        self.0.room
    }

    fn room(&self) -> &RoomRow {
        &self.0.room_row
    }

    fn member(&self, user: &str) -> Option<MemberRow> {
        let (role, fingerprint) = self.0.current_role_and_key(user)?;
        Some(MemberRow { role: role.into(), key_fingerprint: fingerprint.to_vec().into(), ..MemberRow::default() })
    }

    fn rights_of(&self, user: &str) -> Rights {
        let Some(member) = self.member(user) else { return Rights::default() };
        Rights { any: true, manage: member.role() == RoomRole::Admin, key_fingerprint: member.key_fingerprint }
    }

    fn find_event(&self, height: u64, hash: &[u8; 32]) -> Option<Sequence> {
        let sequence = self.0.event_sequences.get(hash)?;
        (self.0.event_heights.get(hash) == Some(&height)).then_some(Sequence(*sequence))
    }

    fn event_at(&self, height: u64) -> Option<PastEvent> {
        self.0.events.get(usize::try_from(height).ok()?).cloned()
    }

    fn has_ended(&self, device: DeviceId) -> bool {
        self.0.ended_devices.contains_key(&device)
    }

    fn takes_invitations(&self) -> bool {
        true
    }

    fn check_can_drop_keyrings(&self) -> Result<(), Reject> {
        Ok(())
    }
}

/// Returns the value of the last change before `sequence`. `changes` must be sorted by their sequence.
fn value_before<T>(changes: &[(u64, T)], sequence: u64) -> Option<&T> {
    let next = changes.partition_point(|(from, _)| *from < sequence);
    changes[..next].last().map(|(_, value)| value)
}
