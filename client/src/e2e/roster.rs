//! The members of a room at each place of its timeline, by the signed events alone. Events go through the state
//! machine that nodes run, so a node that lies about members is detected.

use std::collections::{BTreeMap, BTreeSet};

use unibus_machine::{Entry, Machine, MemoryRows};
use unibus_proto::id::{ClusterId, GroupId, Handle, RoomId};
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply;
use unibus_proto::log::{Proposal, RoomCreate, RosterAppend};
use unibus_proto::row::RoomRow;
use unibus_proto::v1::{EpochBump, RoomPolicy, RoomRole, RosterEntry, RosterEvent, RosterOp, Signed};

use crate::{Error, ErrorCode, Received, RosterChange};

/// The role and user key from a place on; `None`: not a member.
type Standing = Option<(RoomRole, [u8; 32])>;

/// The members of a room over time.
pub(super) struct Roster {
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
}

impl Roster {
    /// A roster without events.
    pub fn new(room: RoomId, cluster: ClusterId) -> Self {
        let machine = Machine::new(GroupId(1), cluster, MemoryRows::default());
        let (epochs, bumps) = (Vec::new(), Vec::new());
        let (members, events, shared) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
        let row = RoomRow::default();
        Self { room, machine, row, height: 0, creation: None, anchor: None, epochs, bumps, members, events, shared }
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
            if let Ok(hash) = self.head()[..].try_into() {
                self.creation.get_or_insert(hash);
                if event.op() != RosterOp::Add {
                    self.anchor = Some(hash);
                }
                self.events.insert(hash, sequence);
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

    /// SHA-256 of the newest event.
    pub fn head(&self) -> bytes::Bytes {
        self.row.roster_hash.clone()
    }

    /// The current members, with the fingerprints of their user keys.
    pub fn members(&self) -> Vec<(Handle, [u8; 32])> {
        let now = |(user, standings): (&Handle, &Vec<(u64, Standing)>)| {
            let (_, fingerprint) = standings.last()?.1?;
            Some((user.clone(), fingerprint))
        };
        self.members.iter().filter_map(now).collect()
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

    /// The role and user key of a user when a message at `sequence` was stored.
    pub fn standing_at(&self, user: &str, sequence: u64) -> Standing {
        let user: Handle = user.parse().ok()?;
        at(self.members.get(&user)?, sequence).copied().flatten()
    }
}

/// The place of a message on its room's timeline; a message that is not stored comes after all stored ones.
pub(super) fn place_of(message: &Received) -> u64 {
    if message.ephemeral { u64::MAX } else { message.sequence.0 }
}

/// The value in force at a place: the newest change before it.
fn at<T>(changes: &[(u64, T)], sequence: u64) -> Option<&T> {
    let next = changes.partition_point(|(from, _)| *from < sequence);
    changes[..next].last().map(|(_, value)| value)
}
