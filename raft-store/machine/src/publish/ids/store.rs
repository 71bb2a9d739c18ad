//! Finds and stores the record of a message id, in the room's log or in a row of its own.

use std::collections::BTreeSet;

use unibus_proto::id::RoomId;
use unibus_proto::row::MessageIdRow;

use super::chunk::shortened;
use super::index::position_of;
use super::log::{IdLog, Search};
use super::{IdHash, own_rows};
use crate::key::Key;
use crate::level::ID_LOG_LEVEL;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Maximum number of ids at one position of a room's log. A lookup reads a chunk for each of them, so further ids get rows
/// of their own. Only ids that were chosen to collide get that far: in a full room, one in 10^16 does by chance.
const IDS_PER_POSITION_MAX: usize = 6;

/// The message ids of a room, opened for one command. Call [`IdStore::save`] after a change.
pub(crate) struct IdStore {
    room: RoomId,
    log: IdLog,
    /// Number of ids that have rows of their own.
    own_rows: u64,
    /// The positions at which a search has found no space for another id.
    crowded: BTreeSet<u32>,
}

impl IdStore {
    pub(crate) fn open(rows: &dyn Rows, room: RoomId) -> Self {
        Self { room, log: IdLog::open(rows, room), own_rows: own_rows::count(rows, room), crowded: BTreeSet::new() }
    }

    /// Returns the record of an id, without the help of the filter.
    pub(super) fn read(&self, rows: &dyn Rows, hash: IdHash) -> Option<MessageIdRow> {
        match self.log.search(rows, hash) {
            Search::Found(_, record) => Some(record),
            Search::Missing { .. } => self.read_own_row(rows, hash).map(|(_, record)| record),
        }
    }

    /// Returns the record of an id. If there is none, the id may then be [inserted](Self::insert).
    pub(super) fn find(&mut self, step: &mut Step<'_>, hash: IdHash) -> Option<MessageIdRow> {
        let position = position_of(&hash);
        step.id_filter.count_lookup();
        if step.id_filter.may_contain(self.room, position) {
            match self.log.search(step.rows, hash) {
                Search::Found(_, record) => return Some(record),
                Search::Missing { neighbours } if neighbours < IDS_PER_POSITION_MAX => {}
                Search::Missing { .. } => _ = self.crowded.insert(position),
            }
        }
        self.read_own_row(step.rows, hash).map(|(_, record)| record)
    }

    /// Returns the key and the record of an id that has a row of its own. The key has the whole hash if the id was stored
    /// below [`ID_LOG_LEVEL`].
    fn read_own_row(&self, rows: &dyn Rows, hash: IdHash) -> Option<(Key<'static>, MessageIdRow)> {
        if self.own_rows == 0 {
            return None;
        }
        let keys = [hash, shortened(hash)].map(|hash| Key::MessageId(self.room, hash));
        keys.into_iter().find_map(|key| Some((key, rows::get(rows, &key)?)))
    }

    /// Returns whether the room refuses new ids.
    pub(super) fn is_full(&self, step: &Step<'_>) -> bool {
        // A message may bring an id and an alias.
        let has_space = self.count() < step.limits.room_ids && self.has_space_for(2);
        step.group.feature_level >= ID_LOG_LEVEL && !has_space
    }

    /// Returns the number of the room's ids.
    pub(super) fn count(&self) -> u64 {
        self.log.count() + self.own_rows
    }

    /// Returns whether the room remembers no id.
    pub(crate) fn is_empty(&self) -> bool {
        self.count() == 0
    }

    /// Returns whether the format can hold `ids` more ids, whatever the room's limit.
    pub(super) fn has_space_for(&self, ids: usize) -> bool {
        self.log.has_space_for(ids)
    }

    /// Returns the log time from which the id window of the oldest ids counts.
    pub(super) fn oldest_ms(&self, rows: &dyn Rows) -> Option<u64> {
        self.log.oldest_ms(rows).into_iter().chain(own_rows::oldest_ms(rows, self.room)).min()
    }

    /// Returns the age of the oldest ids, in milliseconds.
    pub(super) fn oldest_age_ms(&self, step: &Step<'_>) -> u64 {
        self.oldest_ms(step.rows).map_or(0, |oldest_ms| step.now().saturating_sub(oldest_ms))
    }

    /// Stores an id that [`find`](Self::find) has not found. Its lifetime counts from `stored_ms`.
    pub(super) fn insert(&mut self, step: &mut Step<'_>, hash: IdHash, record: &MessageIdRow, stored_ms: u64) {
        let has_log = step.group.feature_level >= ID_LOG_LEVEL;
        if has_log && !self.crowded.contains(&position_of(&hash)) {
            return self.log.append(step, hash, record, stored_ms);
        }
        own_rows::insert(step, self.room, if has_log { shortened(hash) } else { hash }, record, stored_ms);
        self.own_rows += 1;
    }

    /// Stores the progress of a batch whose id the room remembers.
    pub(super) fn update_batch(&mut self, rows: &mut dyn Rows, hash: IdHash, record: MessageIdRow) {
        match self.log.search(rows, hash) {
            Search::Found(place, _) => self.log.set_batch(rows, place, record.batch),
            Search::Missing { .. } => {
                if let Some((key, _)) = self.read_own_row(rows, hash) {
                    rows::put(rows, &key, &record);
                }
            }
        }
    }

    pub(crate) fn save(self, rows: &mut dyn Rows) {
        self.log.save(rows);
    }
}
