//! Bounded reads for programs that show a room's state to people: one page of entries, and the history of one key.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use unibus_macros::compiled_once;
use unibus_proto::limits::STATE_HISTORY_LIFETIME;
use unibus_proto::v1::{GetStateRequest, ListStateRequest, StateEntry, StateKind};

use super::watch::require_kind_and_prefix;
use super::{Change, Entry, RoomState, StateError};
use crate::Error;
use crate::e2e::ValueRank;

/// Divisors that shorten the period for which a key's past changes are requested, from the longest time that a room
/// keeps changes down to one second. They are tried in turn, because nodes do not report how far back a room's changes
/// reach.
const HISTORY_SPAN_DIVISORS: [u32; 6] = [1, 2, 6, 30, 360, 3_600];
/// Factor that converts a time in milliseconds to a revision. A change's revision is at least its time multiplied by
/// this factor.
const REVISIONS_PER_MS: u64 = 1_000;

/// One page of a listing of keys, locks or schedules.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[doc(hidden)]
pub struct EntryPage {
    /// The entries in ascending order of name, including those whose values cannot be read.
    pub entries: Vec<Entry>,
    /// True if more entries may follow the last one.
    pub has_more: bool,
}

/// The recent changes of one key.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct History {
    /// The puts and removals, newest first. The values are verified, but their order is taken on trust from the node.
    pub changes: Vec<Change>,
    /// The time from which `changes` is complete, in milliseconds since the Unix epoch. `None` if no change is missing.
    pub since_ms: Option<u64>,
}

#[compiled_once]
impl RoomState {
    /// Returns up to `count` entries whose names begin with `prefix` and follow `after`. Each page is linearizable, but
    /// unlike [`list_of`](Self::list_of), several pages do not show one moment.
    #[doc(hidden)]
    pub async fn page_of(
        &self,
        kind: StateKind,
        prefix: &str,
        after: &str,
        count: usize,
    ) -> Result<EntryPage, StateError> {
        let oldest_allowed_versions = match &self.inner.seals {
            Some(seals) if kind == StateKind::Key => self.inner.bases.of_prefix(seals.verifier(), prefix).await?,
            _ => BTreeMap::new(),
        };
        let room_id = self.inner.room.to_bytes();
        let request = ListStateRequest { room_id, kind: kind.into(), prefix: prefix.into(), after: after.into() };
        let page = self.core().list_state(&self.target(), request).await?;
        require_kind_and_prefix(&page.entries, kind, prefix)?;
        self.note_position(page.position);

        let has_more = page.has_more || page.entries.len() > count;
        let mut entries = Vec::new();
        for stored in page.entries.into_iter().take(count) {
            let oldest_allowed_version = oldest_allowed_versions.get(&stored.name).copied().unwrap_or_default();
            entries.push(self.open_entry(stored, oldest_allowed_version).await?);
        }
        self.save_rollback_protection().await;
        Ok(EntryPage { entries, has_more })
    }

    /// Returns up to `count` of the newest changes of a key. A room keeps its changes for about an hour.
    pub async fn history(&self, key: &str, count: usize) -> Result<History, StateError> {
        let end = self.fetch_current_position(key).await?;
        let now_ms = self.core().cluster_ms();
        let spans = HISTORY_SPAN_DIVISORS.map(|divisor| (STATE_HISTORY_LIFETIME / divisor).as_millis() as u64);
        let starts = spans.map(|span_ms| Some(now_ms.saturating_sub(span_ms)));

        for start_ms in [None].into_iter().chain(starts) {
            // The nodes never take the revision just before a millisecond for one that a rollback has lost.
            let start = start_ms.map_or(0, |ms| ms.saturating_mul(REVISIONS_PER_MS).saturating_sub(1).min(end));
            let Some(mut stored) = self.fetch_last_changes(key, start..end, count.saturating_add(1)).await? else {
                continue;
            };
            let left_out = if stored.len() > count { stored.pop_front() } else { None };

            let mut changes = Vec::new();
            for change in stored.into_iter().rev() {
                changes.push(match change.content {
                    Some(_) => Change::Put(self.open_entry(change, ValueRank::default()).await?.into()),
                    None => Change::removal(change),
                });
            }
            return Ok(History { changes, since_ms: left_out.map(|change| change.time_ms).or(start_ms) });
        }
        Ok(History { changes: Vec::new(), since_ms: Some(now_ms) })
    }

    /// Returns the current position in the sequence of changes to the room's keys, locks and schedules. The position
    /// comes from a linearizable read of `key`.
    async fn fetch_current_position(&self, key: &str) -> Result<u64, Error> {
        let request =
            GetStateRequest { room_id: self.inner.room.to_bytes(), kind: StateKind::Key.into(), name: key.into() };
        Ok(self.core().get_state(&self.target(), request).await?.position)
    }

    /// Returns the last `count` changes of a key within a range of positions, oldest first. Returns `None` if the room
    /// no longer has all changes of that range.
    async fn fetch_last_changes(
        &self,
        key: &str,
        positions: Range<u64>,
        count: usize,
    ) -> Result<Option<VecDeque<StateEntry>>, Error> {
        let mut last = VecDeque::new();
        let mut position = positions.start;
        while position < positions.end {
            let answer = self.fetch_changes(StateKind::Key, key, position, Duration::ZERO).await?;
            if answer.is_reset || answer.position <= position {
                return Ok(None);
            }
            last.extend(answer.changes.into_iter().filter(|change| change.name == key));
            last.drain(..last.len().saturating_sub(count));
            position = answer.position;
        }
        Ok(Some(last))
    }
}
