//! The members of a room at each place of its timeline, by the signed events alone. Events go through the state
//! machine that nodes run, so a node that lies about members is detected.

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

/// The role and user key from a place on; `None`: not a member.
type Standing = Option<(RoomRole, [u8; 32])>;

/// The facts by which a device recognises the successor of a room whose removal it has not seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::e2e) struct Lineage {
    /// Time of the room's creation, as its creator signed it.
    pub created_ms: u64,
    /// The fingerprints of its admins' user keys.
    pub admins: Vec<[u8; 32]>,
}

/// The members of a room over time.
pub(in crate::e2e) struct Roster {
    room: RoomId,
    machine: Machine<MemoryRows>,
    /// The room after the newest event.
    row: RoomRow,
    height: u64,
    creation: Option<[u8; 32]>,
    anchor: Option<[u8; 32]>,
    /// Epochs that began with an event: its place, and the epoch from there on without the bumps.
    epochs: Vec<(u64, u64)>,
    /// Epochs that began without an event: the epoch, and the first place where it holds.
    bumps: Vec<(u64, u64)>,
    members: BTreeMap<Handle, Vec<(u64, Standing)>>,
    /// SHA-256 of each event, with its place.
    events: BTreeMap<[u8; 32], u64>,
    /// Events after which members may share the room's history.
    shared: BTreeSet<[u8; 32]>,
    /// The height of each event, and each user's standing by height. Unlike places, heights are signed.
    heights: BTreeMap<[u8; 32], u64>,
    tenures: BTreeMap<Handle, Vec<(u64, Standing)>>,
    /// The heights of the removals after which a member was to return with a new key.
    returns: BTreeSet<u64>,
    /// The signed choices about guests, with their places.
    guests: Vec<(u64, bool)>,
    /// The choices about sharing the history, with their places.
    sharing: Vec<(u64, bool)>,
    /// The place and the signed time of the event that last added each user.
    joined: BTreeMap<String, (u64, u64)>,
    /// The fingerprint of the creator's user key.
    creator: [u8; 32],
    /// An admin has chosen keyrings at some time.
    had_keyrings: bool,
    /// The node that answered last knows keyrings, and keeps those of this room.
    node_knows_keyrings: bool,
    node_keeps_keyrings: bool,
    /// The cluster's history in which the events were read.
    history: u64,
    /// The membership of each current member, as the first bytes of the hash of the event that began it.
    memberships: BTreeMap<Handle, u64>,
    /// The memberships whose end this device has seen, here or before a restore.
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
            shared: BTreeSet::new(),
            heights: BTreeMap::new(),
            tenures: BTreeMap::new(),
            returns: BTreeSet::new(),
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

    /// Applies a page of events and bumps, and returns whether it was the last.
    pub fn take_page(&mut self, page: ReadRosterResponse) -> Result<bool, Error> {
        let is_last = page.is_complete || (page.entries.is_empty() && page.bumps.is_empty());
        self.node_knows_keyrings = page.is_complete;
        self.node_keeps_keyrings = page.keyrings;
        self.history = page.history;
        self.extend(page.entries)?;
        self.follow(page.bumps);
        Ok(is_last)
    }

    /// Returns whether a page may follow the events so far: a restore since they were read may have lost some.
    pub fn is_continued_by(&self, page: &ReadRosterResponse) -> bool {
        self.height == 0 || self.history == page.history
    }

    /// The cluster's history in which the roster was read, as nodes say.
    pub fn history(&self) -> u64 {
        self.history
    }

    /// Adds memberships whose end this device has seen before, and returns all that it knows of.
    pub fn note_ended(&mut self, ended: &BTreeSet<u64>) -> BTreeSet<u64> {
        self.ended.extend(ended);
        self.ended.clone()
    }

    /// Returns whether one of these memberships is current, and not known to have ended.
    pub fn has_reader_among(&self, memberships: &BTreeSet<u64>) -> bool {
        self.memberships.values().any(|membership| memberships.contains(membership) && !self.ended.contains(membership))
    }

    /// The members whose removal a restore has lost.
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

    /// Returns whether writers use keyrings. A node can deny them, which only costs convenience, but cannot impose them
    /// on a room whose admins chose forward secrecy.
    pub fn uses_keyrings(&self) -> bool {
        uses_keyrings(&self.row) && self.node_keeps_keyrings
    }

    /// Returns whether nodes may keep keyrings of the room, also from before a switch to letters.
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

    /// Returns whether an admin of an earlier room has created this one, and later than that room.
    pub fn succeeds(&self, earlier: &Lineage) -> bool {
        self.row.created_ms > earlier.created_ms && earlier.admins.contains(&self.creator)
    }

    /// The fingerprint of a user's key if they were a member right after an event.
    pub fn member_after(&self, user: &Handle, event: &[u8; 32]) -> Option<[u8; 32]> {
        self.standing_after(user, event).map(|(_, fingerprint)| fingerprint)
    }

    /// The role and user key of a user right after an event.
    pub fn standing_after(&self, user: &Handle, event: &[u8; 32]) -> Standing {
        let height = self.heights.get(event)? + 1;
        *at(self.tenures.get(user)?, height)?
    }

    /// The document of an invitation, if the holder of its key could join the room now.
    pub fn open_invitation(&self, proof: &RoomInvitationProof, now_ms: u64) -> Option<RoomInvitation> {
        self.machine.open_invitation(self.room, proof, now_ms)
    }

    /// Returns whether a user was a member with any key right after an event, or was between two keys then.
    pub fn belonged_after(&self, user: &Handle, event: &[u8; 32]) -> bool {
        let Some(height) = self.heights.get(event) else { return false };
        let Some(tenures) = self.tenures.get(user) else { return false };
        let last = tenures.iter().rfind(|(from, _)| from <= height);
        last.is_some_and(|(from, standing)| standing.is_some() || self.returns.contains(from))
    }

    /// Each event, with the sequences between it and the next event. Those of the newest event stop before `end`.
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

    /// The first epoch whose bump is not known here.
    pub fn next_bump(&self) -> u64 {
        self.bumps.last().map_or(0, |(epoch, _)| epoch.saturating_add(1))
    }

    /// Adds epochs that began without an event. Nobody signs them: a node that invents one causes new keys, or keeps
    /// messages from being read, which it could do anyway.
    pub fn follow(&mut self, bumps: Vec<EpochBump>) {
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
            self.note(sequence, &event.subject_user);
            if matches!(event.op(), RosterOp::Create | RosterOp::Policy) {
                self.guests.extend(event.guests.map(|guests| (sequence, guests)));
                self.sharing.push((sequence, self.policy().share_history));
            }
            if event.op() == RosterOp::Add {
                self.joined.insert(event.subject_user.clone(), (sequence, event.created_ms));
            }
            if event.op() == RosterOp::Remove && !event.returning_key.is_empty() {
                self.returns.insert(self.height);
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
                self.shared.extend(self.policy().share_history.then_some(hash));
            }
            self.height += 1;
        }
        Ok(())
    }

    fn note(&mut self, sequence: u64, about: &str) {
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
        self.tenures.entry(user.clone()).or_default().push((self.height, standing));
        self.members.entry(user).or_default().push((sequence, standing));
    }

    /// The current key generation.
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

    /// SHA-256 of the newest event that may have taken a right away. All events after it only add members.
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

    /// Returns whether members may give others the keys of sessions that began after an event.
    pub fn shares(&self, event: &[u8; 32]) -> bool {
        self.shared.contains(event)
    }

    /// Returns whether new members are given the key of a message at `sequence`.
    pub fn shares_at(&self, sequence: u64) -> bool {
        self.policy().share_history && at(&self.sharing, sequence).is_some_and(|shares| *shares)
    }

    /// The place of the event that last added a user, and its time in milliseconds by its signer's clock.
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
        let now = |(user, standings): (&Handle, &Vec<(u64, Standing)>)| {
            let (_, fingerprint) = standings.last()?.1?;
            Some((user.clone(), fingerprint))
        };
        self.members.iter().filter_map(now).collect()
    }

    /// The current members, in the form in which nodes list them.
    pub fn member_list(&self) -> Vec<RoomMember> {
        let listed = |(user, standings): (&Handle, &Vec<(u64, Standing)>)| {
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
        at(&self.epochs, sequence).copied().unwrap_or_default() + bumps as u64
    }

    /// Returns whether an event stood before a message at `sequence`.
    pub fn has(&self, event: &[u8; 32], sequence: u64) -> bool {
        self.events.get(event).is_some_and(|at| *at < sequence)
    }

    /// Returns whether a change that nodes show is signed and stands at the place that they say.
    pub fn stands(&self, change: &RosterChange) -> bool {
        let event = change.entry.event.as_ref().map(Signed::payload_hash);
        event.is_some_and(|event| self.events.get(&event) == Some(&change.sequence.0))
    }

    /// Returns whether the room's admins had let guests in when a message at `sequence` was stored.
    pub fn takes_guests_at(&self, sequence: u64) -> bool {
        at(&self.guests, sequence).is_some_and(|guests| *guests)
    }

    /// The role and user key of a user when a message at `sequence` was stored.
    pub fn standing_at(&self, user: &str, sequence: u64) -> Standing {
        let user: Handle = user.parse().ok()?;
        at(self.members.get(&user)?, sequence).copied().flatten()
    }
}

/// The place of a message on its room's timeline; a message that is not stored comes after all stored ones.
pub(in crate::e2e) fn place_of(message: &Received) -> u64 {
    if message.ephemeral { u64::MAX } else { message.sequence.0 }
}

/// The value in force at a place: the newest change before it.
fn at<T>(changes: &[(u64, T)], sequence: u64) -> Option<&T> {
    let next = changes.partition_point(|(from, _)| *from < sequence);
    changes[..next].last().map(|(_, value)| value)
}
