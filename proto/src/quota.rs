//! The meaning of the cluster's quotas.

use crate::subject::{SubjectFilter, matches};
use crate::v1::quota_change::Quota;
use crate::v1::{QuotaChange, Quotas, RoomPolicy, RoomQuota};

impl Quotas {
    /// The quota that applies to a subject.
    pub fn of_room(&self, subject: &str) -> Option<&RoomQuota> {
        self.rooms.iter().find(|quota| matches(&quota.filter, subject))
    }

    /// The size in bytes above which a room refuses messages. A room has none if it is ephemeral, or if its retention
    /// keeps it within its quota.
    pub fn limit(&self, subject: &str, policy: Option<RoomPolicy>) -> Option<u64> {
        let limit = self.of_room(subject)?.size_bytes;
        let policy = policy.unwrap_or_default();
        let stays_within = (1..=limit).contains(&policy.retention.unwrap_or_default().max_bytes);
        (policy.persist && !stays_within).then_some(limit)
    }

    /// Makes a change, and keeps the most specific filters first.
    pub fn change(&mut self, change: &QuotaChange) {
        match &change.quota {
            Some(Quota::Room(quota)) => {
                self.rooms.retain(|other| other.filter != quota.filter);
                self.rooms.extend((quota.size_bytes > 0).then(|| quota.clone()));
                self.rooms.sort_by(|one, other| precedence(&one.filter).cmp(precedence(&other.filter)));
            }
            Some(Quota::RoomsPerUser(rooms)) => self.rooms_per_user = *rooms,
            None => {}
        }
    }
}

/// The sort key of a filter: token by token, a word comes before `*`, and `*` before `>`.
fn precedence(filter: &str) -> impl Iterator<Item = (bool, bool, &str)> {
    filter.split('.').map(|token| (token == ">", token == "*", token))
}

impl QuotaChange {
    /// Limits the size of each room that a filter selects. A size of 0 removes the filter's quota.
    pub fn room(filter: &SubjectFilter, size_bytes: u64) -> Self {
        Self { quota: Some(Quota::Room(RoomQuota { filter: filter.to_string(), size_bytes })) }
    }

    /// Limits the number of rooms that each user has created; 0 removes the limit.
    pub fn rooms_per_user(rooms: u64) -> Self {
        Self { quota: Some(Quota::RoomsPerUser(rooms)) }
    }
}
