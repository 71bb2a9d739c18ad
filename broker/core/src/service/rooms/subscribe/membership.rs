//! The part of a room that a subscription to a filter delivers if its user is added or removed meanwhile.
//!
//! The answers follow from the room's roster, and not from the notices that a stream has seen. They are therefore the
//! same on every node, whether or not the subscriber was connected at the time.

use std::ops::Range;

use unibus_proto::v1::{RosterEvent, RosterOp, start_from::From};
use unibus_raft_store::env::Env;

use super::Subscription;
use crate::service::Outcome;
use crate::service::permit::Permit;

/// A change of the user's membership, with the sequence of its roster event.
#[derive(Clone, Copy)]
enum Change {
    Added(u64),
    Removed(u64),
    /// The user was removed only to be added again with a new key, and may read the messages in between.
    KeyReplaced,
}

impl<E: Env> Subscription<E> {
    /// Returns the first sequence to deliver from a room that the user could not read when the subscription began.
    pub(super) async fn start_of_joined_room(&self, permit: &Permit) -> Outcome<u64> {
        let floor = permit.row.floor;
        let began_ms = self.origin.log_time_ms(permit.shard);
        if permit.row.created_ms > began_ms {
            return Ok(floor);
        }
        let member_since = permit.member_since_sequence().max(floor);
        match self.origin.start {
            From::Latest(_) => {}
            From::Sequence(sequence) if !(floor..=permit.row.next_sequence).contains(&sequence) => {
                return Ok(member_since);
            }
            start => return self.service.start_position(permit, start).await,
        }

        let first_new = self.service.first_sequence_at(permit, began_ms.saturating_add(1)).await?;
        // The user may have been added in the millisecond in which the subscription began.
        if permit.member().is_some()
            && member_since < first_new
            && member_since >= self.service.first_sequence_at(permit, began_ms).await?
        {
            return Ok(member_since);
        }
        // A grant has no place in the room's timeline, so it covers all entries since the subscription began.
        if self.service.reads_by_grant(&self.user, permit) {
            return Ok(first_new);
        }
        match self.changes_from(permit, first_new)?.first() {
            Some(Change::Added(sequence)) => Ok(*sequence),
            _ => Ok(first_new),
        }
    }

    /// Returns the sequences between each removal of the user and the next addition, in ascending order, for a
    /// subscription that has reached `next`. It leaves out an absence that the subscription has begun to deliver,
    /// because a grant has covered that one.
    pub(super) fn absences_ahead(&self, permit: &Permit, next: u64) -> Outcome<Vec<Range<u64>>> {
        // A subscription to one room has no gaps: it delivers everything, or ends with an error.
        let allows_gaps = self.accepts_interruptions && self.single_room.is_none();
        if !allows_gaps || permit.member_since_sequence() <= next || self.service.reads_by_grant(&self.user, permit) {
            return Ok(Vec::new());
        }
        let changes = self.changes_from(permit, next.saturating_sub(1))?;
        let absence = |pair: &[Change]| match *pair {
            [Change::Removed(removal), Change::Added(addition)] => Some(removal + 1..addition),
            _ => None,
        };
        Ok(changes.windows(2).filter_map(absence).collect())
    }

    /// Returns the changes of the user's membership from the sequence `first` on, in ascending order.
    fn changes_from(&self, permit: &Permit, first: u64) -> Outcome<Vec<Change>> {
        let mut changes = Vec::new();
        self.service.shards().group(permit.shard)?.view(|machine| {
            let entries =
                (0..=permit.row.roster_height).rev().map_while(|height| machine.roster(permit.room, height, 1).pop());
            for entry in entries.take_while(|entry| entry.sequence >= first) {
                let event = entry.event.and_then(|event| event.decode_unverified::<RosterEvent>().ok());
                let Some(event) = event.filter(|event| event.subject_user == self.user.as_str()) else { continue };
                match event.op() {
                    RosterOp::Create | RosterOp::Add => changes.push(Change::Added(entry.sequence)),
                    RosterOp::Remove if !event.returning_key.is_empty() => changes.push(Change::KeyReplaced),
                    RosterOp::Remove | RosterOp::Leave => changes.push(Change::Removed(entry.sequence)),
                    RosterOp::Role | RosterOp::Policy | RosterOp::Close | RosterOp::Unspecified => {}
                }
            }
        });
        changes.reverse();
        Ok(changes)
    }
}

/// Returns the first run of sequences from `next` on that lies outside of the ascending `absences`.
pub(super) fn next_run(mut next: u64, absences: &[Range<u64>]) -> Range<u64> {
    for absence in absences.iter().filter(|absence| !absence.is_empty()) {
        if next < absence.start {
            return next..absence.start;
        }
        next = next.max(absence.end);
    }
    next..u64::MAX
}
