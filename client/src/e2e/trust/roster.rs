//! The members of a room at each sequence, computed from the signed roster events alone. The events run through the
//! same state machine as on the nodes, which detects a node that lies about members.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use unibus_machine::{Entry, Machine, MemoryRows, mutants, uses_keyrings};
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::{ClusterId, GroupId, Handle, RoomId};
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply;
use unibus_proto::log::{FeatureLevel, Proposal, RoomCreate, RosterAppend};
use unibus_proto::row::RoomRow;
use unibus_proto::v1::{
    EpochBump, ReadRosterResponse, RoomInvitation, RoomInvitationProof, RoomMember, RoomPolicy, RoomRole, RosterEntry,
    RosterEvent, RosterOp, Signed,
};

use crate::{Error, ErrorCode, Received, RosterChange};

/// A member's role and the fingerprint of their user key, or `None` for a user who is not a member.
type RoleAndKey = Option<(RoomRole, [u8; 32])>;

/// A room's creation time and admins. With these, a device recognises the legitimate successor of a room whose removal
/// it has not seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::e2e) struct Lineage {
    /// Time of the room's creation, as its creator signed it.
    pub created_ms: u64,
    /// The fingerprints of the user keys of the room's admins.
    pub admins: Vec<[u8; 32]>,
}

/// The verified history of a room's members and settings.
pub(in crate::e2e) struct Roster {
    room: RoomId,
    machine: Machine<MemoryRows>,
    /// The room after the newest event.
    row: RoomRow,
    height: u64,
    creation: Option<[u8; 32]>,
    anchor: Option<[u8; 32]>,
    /// The key epochs that a roster event began: the event's sequence, and the epoch from then on without counting
    /// `bumps`.
    epochs: Vec<(u64, u64)>,
    /// The key epochs that began without a roster event: the epoch, and the first sequence to which it applies.
    bumps: Vec<(u64, u64)>,
    members: BTreeMap<Handle, Vec<(u64, RoleAndKey)>>,
    /// The sequence of each roster event, by the event's SHA-256.
    events: BTreeMap<[u8; 32], u64>,
    /// The hashes of the roster events after which the room's policy shared its history.
    shared_history_events: BTreeSet<[u8; 32]>,
    /// The height of each roster event, by the event's SHA-256. Unlike sequences, heights are signed.
    heights: BTreeMap<[u8; 32], u64>,
    standings_by_height: BTreeMap<Handle, Vec<(u64, RoleAndKey)>>,
    /// The heights of the removals after which a member was to return with a new key.
    rekey_removal_heights: BTreeSet<u64>,
    /// Each change of whether the room takes guests: the event's sequence, and the new setting.
    guests: Vec<(u64, bool)>,
    /// Whether the room shares its history after each change of its policy: the event's sequence, and the setting.
    sharing: Vec<(u64, bool)>,
    /// For each user, the sequence and the signed time in milliseconds of the event that last added the user.
    joined: BTreeMap<String, (u64, u64)>,
    /// The fingerprint of the creator's user key.
    creator: [u8; 32],
    /// True if the room's signed settings have ever enabled keyrings.
    had_keyrings: bool,
    /// True if the node that answered last supports keyrings.
    node_knows_keyrings: bool,
    node_keeps_keyrings: bool,
    /// The cluster's history in which the events were read.
    history: u64,
    /// The id of each current member's membership: the first eight bytes of the hash of the event that began it.
    memberships: BTreeMap<Handle, u64>,
    /// The ids of the memberships that this device has seen end, in this roster or before a restore.
    ended: BTreeSet<u64>,
}

impl Roster {
    /// A roster without events.
    pub fn new(room: RoomId, cluster: ClusterId) -> Self {
        let mut machine = Machine::new(GroupId(1), cluster, MemoryRows::default());
        let level = Command::FeatureLevel(FeatureLevel { level: FEATURE_LEVEL });
        machine.apply(Entry { group: GroupId(1), index: 0, term: 1 }, Proposal { at_ms: 0, command: Some(level) });
        Self {
            room,
            machine,
            row: RoomRow::default(),
            height: 0,
            creation: None,
            anchor: None,
            epochs: Vec::new(),
            bumps: Vec::new(),
            members: BTreeMap::new(),
            events: BTreeMap::new(),
            shared_history_events: BTreeSet::new(),
            heights: BTreeMap::new(),
            standings_by_height: BTreeMap::new(),
            rekey_removal_heights: BTreeSet::new(),
            guests: Vec::new(),
            sharing: Vec::new(),
            joined: BTreeMap::new(),
            creator: [0; 32],
            had_keyrings: false,
            node_knows_keyrings: false,
            node_keeps_keyrings: false,
            history: 0,
            memberships: BTreeMap::new(),
            ended: BTreeSet::new(),
        }
    }

    /// Applies a page of roster events and epoch bumps from a node, and returns whether it was the last page.
    pub fn apply_page(&mut self, page: ReadRosterResponse) -> Result<bool, Error> {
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

    /// Returns the cluster's history in which the roster was read, according to the nodes.
    pub fn history(&self) -> u64 {
        self.history
    }

    /// Adds the ids of memberships that this device has seen end before. Returns the ids of all memberships known to
    /// have ended.
    pub fn note_ended(&mut self, ended: &BTreeSet<u64>) -> BTreeSet<u64> {
        self.ended.extend(ended);
        self.ended.clone()
    }

    /// Returns whether any of these membership ids belongs to a current member who is still given keys.
    pub fn has_reader_among(&self, memberships: &BTreeSet<u64>) -> bool {
        self.memberships.values().any(|membership| memberships.contains(membership) && !self.ended.contains(membership))
    }

    /// Returns the members who are given no keys, because this device saw their removal and a restore has lost it.
    pub fn excluded(&self) -> Vec<Handle> {
        self.memberships.keys().filter(|user| self.is_excluded(user)).cloned().collect()
    }

    /// The [members](Self::members) who are given keys: all but the [excluded](Self::excluded) ones.
    pub fn readers(&self) -> Vec<(Handle, [u8; 32])> {
        self.members().into_iter().filter(|(user, _)| !self.is_excluded(user)).collect()
    }

    fn is_excluded(&self, user: &Handle) -> bool {
        let has_ended = self.memberships.get(user).is_some_and(|membership| self.ended.contains(membership));
        has_ended && !mutants::is(mutants::LOST_REMOVAL_FORGOTTEN)
    }

    /// Returns whether writers use keyrings in this room. A node can deny that it stores keyrings, which only costs
    /// convenience. It cannot impose them on a room whose admins chose forward secrecy.
    pub fn uses_keyrings(&self) -> bool {
        uses_keyrings(&self.row) && self.node_keeps_keyrings
    }

    /// Returns whether the nodes may hold keyrings of the room, including those from before it switched to letters.
    pub fn may_have_keyrings(&self) -> bool {
        self.had_keyrings && self.node_knows_keyrings
    }

    /// The fingerprint of the creator's user key.
    pub fn creator(&self) -> [u8; 32] {
        self.creator
    }

    /// The room's time of creation and its current admins.
    pub fn lineage(&self) -> Lineage {
        let current = self.members.values().filter_map(|standings| standings.last()?.1);
        let admins = current.filter(|(role, _)| *role == RoomRole::Admin).map(|(_, fingerprint)| fingerprint);
        Lineage { created_ms: self.row.created_ms, admins: admins.collect() }
    }

    /// Returns whether this room is a legitimate successor of an `earlier` one: an admin of that room has created this
    /// one, at a later time.
    pub fn succeeds(&self, earlier: &Lineage) -> bool {
        self.row.created_ms > earlier.created_ms && earlier.admins.contains(&self.creator)
    }

    /// Returns the fingerprint of a user's key if the user was a member right after the roster event with the hash
    /// `event`.
    pub fn member_after(&self, user: &Handle, event: &[u8; 32]) -> Option<[u8; 32]> {
        self.standing_after(user, event).map(|(_, fingerprint)| fingerprint)
    }

    /// Returns a user's role and key fingerprint right after the roster event with the hash `event`, if the user was a
    /// member then.
    pub fn standing_after(&self, user: &Handle, event: &[u8; 32]) -> RoleAndKey {
        let height = self.heights.get(event)? + 1;
        *value_before(self.standings_by_height.get(user)?, height)?
    }

    /// Returns the invitation in `proof` if it is still open, so that the holder of its key could join the room now.
    pub fn open_invitation(&self, proof: &RoomInvitationProof, now_ms: u64) -> Option<RoomInvitation> {
        self.machine.open_invitation(self.room, proof, now_ms)
    }

    /// Returns whether a user was a member, under any key, right after the roster event with the hash `event`. A user
    /// who was removed only to return with a new key counts as a member.
    pub fn belonged_after(&self, user: &Handle, event: &[u8; 32]) -> bool {
        let Some(height) = self.heights.get(event) else { return false };
        let Some(standings_by_height) = self.standings_by_height.get(user) else { return false };
        let last = standings_by_height.iter().rfind(|(from, _)| from <= height);
        last.is_some_and(|(from, standing)| standing.is_some() || self.rekey_removal_heights.contains(from))
    }

    /// Returns the hash of each roster event with the range of sequences between it and the next event. The range of
    /// the newest event stops before `end`.
    pub fn spans(&self, end: u64) -> Vec<([u8; 32], Range<u64>)> {
        let mut events: Vec<_> = self.events.iter().map(|(event, sequence)| (*sequence, *event)).collect();
        events.sort_unstable();
        let ends = events.iter().skip(1).map(|(sequence, _)| *sequence).chain([end]);
        events.iter().zip(ends).map(|((sequence, event), end)| (*event, sequence.saturating_add(1)..end)).collect()
    }

    /// The height of the next event.
    pub fn next_height(&self) -> u64 {
        self.height
    }

    /// Returns the epoch from which to request further epoch bumps from a node.
    pub fn next_bump(&self) -> u64 {
        self.bumps.last().map_or(0, |(epoch, _)| epoch.saturating_add(1))
    }

    /// Adds key epochs that began without a roster event. Nobody signs these bumps. A node that invents one only causes
    /// new keys, or keeps messages from being read, which it could do anyway.
    pub fn add_bumps(&mut self, bumps: Vec<EpochBump>) {
        for EpochBump { epoch, from_sequence, .. } in bumps {
            if epoch >= self.next_bump() {
                self.bumps.push((epoch, from_sequence));
            }
        }
    }

    /// Applies the next events. Fails on an event that is not the next one, or not signed by a user who may make it.
    pub fn extend(&mut self, entries: Vec<RosterEntry>) -> Result<(), Error> {
        for entry in entries {
            let sequence = entry.sequence;
            let event = entry.event.as_ref().and_then(|event| event.decode_unverified::<RosterEvent>().ok());
            let event = event.unwrap_or_default();
            let command = match self.height {
                0 => Command::RoomCreate(RoomCreate { event: entry.event, actor: entry.actor, ..Default::default() }),
                _ => {
                    Command::RosterAppend(RosterAppend { event: entry.event, actor: entry.actor, ..Default::default() })
                }
            };
            let place = Entry { group: GroupId(1), index: self.height + 1, term: 1 };
            let applied = self.machine.apply(place, Proposal { at_ms: event.created_ms, command: Some(command) });
            let is_its_own = event.room_id == self.room.0[..] && event.height == self.height;
            let why = match applied.reply.reply {
                Some(Reply::Rejected(reject)) => Some(reject.message),
                _ if !is_its_own => Some("it belongs to another room, or to another place in the roster".into()),
                _ => None,
            };
            if let Some(why) = why {
                let message = format!("roster of room {}: event {} is not valid: {why}", self.room, self.height);
                return Err(Error::new(ErrorCode::Corrupt, message));
            }
            self.row = self.machine.room(self.room).unwrap_or_default();
            self.record_standing(sequence, &event.subject_user);
            if matches!(event.op(), RosterOp::Create | RosterOp::Policy) {
                self.guests.extend(event.guests.map(|guests| (sequence, guests)));
                self.sharing.push((sequence, self.policy().share_history));
            }
            if event.op() == RosterOp::Add {
                self.joined.insert(event.subject_user.clone(), (sequence, event.created_ms));
            }
            if event.op() == RosterOp::Remove && !event.returning_key.is_empty() {
                self.rekey_removal_heights.insert(self.height);
            }
            self.had_keyrings |= uses_keyrings(&self.row);
            if self.height == 0 {
                self.creator = event.subject_key_fingerprint[..].try_into().unwrap_or_default();
            }
            if let Ok(hash) = self.head()[..].try_into() {
                self.creation.get_or_insert(hash);
                if event.op() != RosterOp::Add {
                    self.anchor = Some(hash);
                }
                self.events.insert(hash, sequence);
                self.heights.insert(hash, self.height);
                self.shared_history_events.extend(self.policy().share_history.then_some(hash));
            }
            self.height += 1;
        }
        Ok(())
    }

    fn record_standing(&mut self, sequence: u64, about: &str) {
        let epoch = self.signed_epoch();
        if self.epochs.last().is_none_or(|(_, last)| *last != epoch) {
            self.epochs.push((sequence, epoch));
        }
        let Ok(user) = about.parse::<Handle>() else { return };
        let member = self.machine.member(self.room, &user);
        let standing = member.and_then(|row| Some((row.role(), row.key_fingerprint[..].try_into().ok()?)));
        if standing.is_some() {
            let membership = self.head().first_chunk().copied().map_or(0, u64::from_be_bytes);
            self.memberships.entry(user.clone()).or_insert(membership);
        } else {
            self.ended.extend(self.memberships.remove(&user));
        }
        self.standings_by_height.entry(user.clone()).or_default().push((self.height, standing));
        self.members.entry(user).or_default().push((sequence, standing));
    }

    /// Returns the room's current epoch, which is the generation of its encryption keys.
    pub fn epoch(&self) -> u64 {
        self.signed_epoch() + self.bumps.len() as u64
    }

    fn signed_epoch(&self) -> u64 {
        self.row.epoch
    }

    /// The room's subject, as its creator signed it.
    pub fn subject(&self) -> &str {
        &self.row.subject
    }

    /// The current policy of the room.
    pub fn policy(&self) -> RoomPolicy {
        self.row.policy.unwrap_or_default()
    }

    /// SHA-256 of the first event, once it is known.
    pub fn creation(&self) -> Option<[u8; 32]> {
        self.creation
    }

    /// Returns the anchor: the SHA-256 of the newest event that may have taken a right away. All events after the
    /// anchor only add members.
    pub fn anchor(&self) -> Option<[u8; 32]> {
        self.anchor
    }

    /// Returns whether an event is part of this roster.
    pub fn contains(&self, event: &[u8; 32]) -> bool {
        self.events.contains_key(event)
    }

    /// Returns whether an admin has signed that the room is removed.
    pub fn is_closed(&self) -> bool {
        self.row.closed_ms > 0
    }

    /// Returns whether the room shared its history right after the roster event with the hash `event`. Members may then
    /// pass on the keys of sessions that began under that event.
    pub fn shares_history_after(&self, event: &[u8; 32]) -> bool {
        self.shared_history_events.contains(event)
    }

    /// Returns whether new members are given the key of a message at `sequence`.
    pub fn shares_history_at(&self, sequence: u64) -> bool {
        self.policy().share_history && value_before(&self.sharing, sequence).is_some_and(|shares| *shares)
    }

    /// Returns the sequence of the event that last added a user, and the event's time by its signer's clock, in
    /// milliseconds since the Unix epoch.
    pub fn joined(&self, user: &str) -> Option<(u64, u64)> {
        self.joined.get(user).copied()
    }

    /// SHA-256 of the newest event.
    pub fn head(&self) -> bytes::Bytes {
        self.row.roster_hash.clone()
    }

    /// The height of the newest event.
    pub fn height(&self) -> u64 {
        self.row.roster_height
    }

    /// The current members, with the fingerprints of their user keys.
    pub fn members(&self) -> Vec<(Handle, [u8; 32])> {
        let now = |(user, standings): (&Handle, &Vec<(u64, RoleAndKey)>)| {
            let (_, fingerprint) = standings.last()?.1?;
            Some((user.clone(), fingerprint))
        };
        self.members.iter().filter_map(now).collect()
    }

    /// The current members, in the form in which nodes list them.
    pub fn member_list(&self) -> Vec<RoomMember> {
        let listed = |(user, standings): (&Handle, &Vec<(u64, RoleAndKey)>)| {
            let (role, fingerprint) = standings.last()?.1?;
            Some(RoomMember {
                user: user.to_string(),
                role: role.into(),
                key_fingerprint: fingerprint.to_vec().into(),
                since_sequence: self.joined(user.as_str()).map_or(0, |(sequence, _)| sequence),
            })
        };
        self.members.iter().filter_map(listed).collect()
    }

    /// The key generation that was in force for a message at `sequence`.
    pub fn epoch_at(&self, sequence: u64) -> u64 {
        let bumps = self.bumps.partition_point(|(_, from)| *from <= sequence);
        value_before(&self.epochs, sequence).copied().unwrap_or_default() + bumps as u64
    }

    /// Returns whether the roster event with the hash `event` is known, and comes before `sequence`.
    pub fn has_event_before(&self, event: &[u8; 32], sequence: u64) -> bool {
        self.events.get(event).is_some_and(|at| *at < sequence)
    }

    /// Returns whether a delivered roster change is a verified event of this roster, at the sequence that the nodes
    /// report.
    pub fn confirms_change(&self, change: &RosterChange) -> bool {
        let event = change.entry.event.as_ref().map(Signed::payload_hash);
        event.is_some_and(|event| self.events.get(&event) == Some(&change.sequence.0))
    }

    /// Returns whether the room's admins had let guests in when a message at `sequence` was stored.
    pub fn takes_guests_at(&self, sequence: u64) -> bool {
        value_before(&self.guests, sequence).is_some_and(|guests| *guests)
    }

    /// Returns a user's role and key fingerprint at `sequence`, if the user was a member then. Pass `u64::MAX` for the
    /// present.
    pub fn standing_at(&self, user: &str, sequence: u64) -> RoleAndKey {
        let user: Handle = user.parse().ok()?;
        value_before(self.members.get(&user)?, sequence).copied().flatten()
    }
}

/// Returns the sequence at which a message is checked against the roster. For an ephemeral message it is `u64::MAX`, so
/// that the newest roster applies.
pub(in crate::e2e) fn roster_sequence_of(message: &Received) -> u64 {
    if message.ephemeral { u64::MAX } else { message.sequence.0 }
}

/// Returns the value of the last change before `sequence`. `changes` must be sorted by their sequence.
fn value_before<T>(changes: &[(u64, T)], sequence: u64) -> Option<&T> {
    let next = changes.partition_point(|(from, _)| *from < sequence);
    changes[..next].last().map(|(_, value)| value)
}
