//! Looks up and changes the cluster's quotas.

use crate::subject::{SubjectFilter, matches};
use crate::v1::quota_change::Quota;
use crate::v1::{QuotaChange, Quotas, RoomPolicy, RoomQuota};

impl Quotas {
    /// Returns the most specific room quota whose filter matches `subject`, if there is one.
    pub fn of_room(&self, subject: &str) -> Option<&RoomQuota> {
        self.rooms.iter().find(|quota| matches(&quota.filter, subject))
    }

    /// Returns the size in bytes above which a room refuses messages. Returns `None` if no quota matches, if the room
    /// is ephemeral, or if its retention already keeps it within the quota.
    pub fn limit(&self, subject: &str, policy: Option<RoomPolicy>) -> Option<u64> {
        let limit = self.of_room(subject)?.size_bytes;
        let policy = policy.unwrap_or_default();
        let stays_within = (1..=limit).contains(&policy.retention.unwrap_or_default().max_bytes);
        (policy.persist && !stays_within).then_some(limit)
    }

    /// Applies a change to the quotas. The room quotas stay sorted with the most specific filter first.
    pub fn change(&mut self, change: &QuotaChange) {
        match &change.quota {
            Some(Quota::Room(quota)) => {
                self.rooms.retain(|other| other.filter != quota.filter);
                self.rooms.extend((quota.size_bytes > 0).then(|| quota.clone()));
                self.rooms
                    .sort_by(|one, other| specificity_sort_key(&one.filter).cmp(specificity_sort_key(&other.filter)));
            }
            Some(Quota::RoomsPerUser(rooms)) => self.rooms_per_user = *rooms,
            None => {}
        }
    }
}

/// Returns the key that sorts filters from specific to general: token by token, a literal comes before `*`, and `*`
/// before `>`.
fn specificity_sort_key(filter: &str) -> impl Iterator<Item = (bool, bool, &str)> {
    filter.split('.').map(|token| (token == ">", token == "*", token))
}

impl QuotaChange {
    /// Limits the size of each room that a filter selects. A size of 0 removes the filter's quota.
    pub fn room(filter: &SubjectFilter, size_bytes: u64) -> Self {
        Self { quota: Some(Quota::Room(RoomQuota { filter: filter.to_string(), size_bytes })) }
    }

    /// Limits the number of existing rooms that each user may have created. A limit of 0 removes the quota.
    pub fn rooms_per_user(rooms: u64) -> Self {
        Self { quota: Some(Quota::RoomsPerUser(rooms)) }
    }
}
