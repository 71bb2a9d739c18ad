//! Finds the periods whose messages a room does not share with a user. That takes the whole roster, so a node keeps an
//! index of it between the additions of a series. This module writes nothing.

use std::collections::{BTreeMap, BTreeSet};

use unibus_proto::id::RoomId;
use unibus_proto::row::{RoomRow, RosterRow};
use unibus_proto::v1::{RoomPolicy, RosterEntry, RosterEvent, RosterOp, SequenceRange};
use unibus_trust::shares_waiting_jobs;

use crate::apply::Machine;
use crate::backlog;
use crate::key::Key;
use crate::rows::{self, Rows};

/// The changes of one room's policy and memberships, as far as its roster was read. An index of another room, or of
/// events that a restore has lost, is rebuilt when it is used.
#[derive(Default)]
pub struct RosterIndex {
    /// The sequence of each event, by its height.
    sequences: Vec<u64>,
    /// SHA-256 of the last event, which names its room and all events before it.
    head: Option<[u8; 32]>,
    /// Each policy, with the height of the event that set it.
    policies: Vec<(usize, RoomPolicy)>,
    /// For each user, the heights of the events with which the user joined (true) or left (false).
    memberships: BTreeMap<String, Vec<(usize, bool)>>,
}

/// An event that may change whether some users can read.
enum Change<'a> {
    Policy(RoomPolicy),
    Membership(&'a str, bool),
}

fn read_entry(rows: &dyn Rows, room: RoomId, height: u64) -> Option<RosterEntry> {
    rows::get::<RosterRow>(rows, &Key::Roster(room, height))?.entry
}

impl RosterIndex {
    /// Reads the events that the index lacks. Returns `None` if the roster cannot be read.
    pub(crate) fn update(&mut self, rows: &dyn Rows, (id, room): (RoomId, &RoomRow)) -> Option<()> {
        let last = (self.sequences.len() as u64).checked_sub(1).and_then(|height| read_entry(rows, id, height));
        let found = last.and_then(|entry| Some((entry.sequence, entry.event?.payload_hash())));
        if found != self.sequences.last().copied().zip(self.head) {
            *self = Self::default();
        }

        for height in self.sequences.len()..=room.roster_height as usize {
            let entry = read_entry(rows, id, height as u64)?;
            let signed = entry.event?;
            let event: RosterEvent = signed.decode_unverified().ok()?;
            let op = event.op();
            if matches!(op, RosterOp::Create | RosterOp::Policy) {
                self.policies.push((height, event.policy?));
            }
            let joins = matches!(op, RosterOp::Create | RosterOp::Add);
            let leaves = matches!(op, RosterOp::Remove | RosterOp::Leave) && event.returning_key.is_empty();
            if joins || leaves {
                self.memberships.entry(event.subject_user).or_default().push((height, joins));
            }
            self.sequences.push(entry.sequence);
            self.head = Some(signed.payload_hash());
        }
        Some(())
    }

    /// Returns the ranges of sequences during which none of `users` was entitled to the room's encryption keys, in
    /// ascending order.
    pub(crate) fn unreadable_ranges(&self, room: &RoomRow, users: &BTreeSet<String>) -> Vec<SequenceRange> {
        let mut changes: Vec<_> = self.policies.iter().map(|(height, it)| (*height, Change::Policy(*it))).collect();
        for user in users {
            let own = self.memberships.get(user).into_iter().flatten();
            changes.extend(own.map(|(height, joins)| (*height, Change::Membership(user, *joins))));
        }
        changes.sort_by_key(|(height, _)| *height);

        let mut members = BTreeSet::new();
        let mut policy = RoomPolicy::default();
        let mut periods: Vec<(usize, bool, RoomPolicy)> = Vec::new();
        for (height, change) in changes {
            match change {
                Change::Policy(new) => policy = new,
                Change::Membership(user, true) => _ = members.insert(user),
                Change::Membership(user, false) => _ = members.remove(user),
            }
            // The creation sets the policy and adds the creator in one event.
            periods.pop_if(|(earlier, _, _)| *earlier == height);
            periods.push((height, !members.is_empty(), policy));
        }

        let mut times: Vec<SequenceRange> = Vec::new();
        let mut end = room.next_sequence;
        let mut gets_history = false;
        for (height, is_member, policy) in periods.into_iter().rev() {
            let start = self.sequences[height];
            gets_history |= is_member && policy.share_history;
            let may_read = is_member || !policy.encrypt || policy.share_history && gets_history;
            match times.last_mut() {
                _ if may_read => {}
                Some(later) if later.start == end => later.start = start,
                _ => times.push(SequenceRange { start, end }),
            }
            end = start;
        }
        times.reverse();
        times
    }
}

impl Machine {
    /// Counts the stored messages whose keys a room does not share with the member `user`, because they are from
    /// outside the membership. An admin may have given those keys all the same. With the `index` of an earlier call
    /// for this room, only the newer roster events are read. Call it only on a shard.
    pub fn closed_messages(&self, id: RoomId, user: &str, index: &mut RosterIndex) -> u64 {
        let Some(room) = self.room(id) else { return 0 };
        let is_encrypted = room.policy.is_some_and(|policy| policy.encrypt);
        // These checks spare most rooms the reading of their roster.
        if !is_encrypted || shares_waiting_jobs(&room) || backlog::count_jobs_from(self.rows(), (id, &room), 0) == 0 {
            return 0;
        }
        let Some(()) = index.update(self.rows(), (id, &room)) else { return 0 };
        let closed = index.unreadable_ranges(&room, &BTreeSet::from([user.to_owned()]));
        backlog::count_jobs_within(self.rows(), (id, &room), &closed, &index.sequences)
    }
}
