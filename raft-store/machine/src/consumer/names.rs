//! The names of consumers. From feature level 15 on, one name in one room is one queue.
//!
//! A consumer's rows are still keyed by the user who created it, so a room can have *twins*: consumers of several users
//! with one name. They come from earlier levels, from backups of those, and from filters that join queues, with which
//! each agent gets its own inbox.

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::reject;
use unibus_proto::id::{ConsumerName, Handle, RoomId};
use unibus_proto::row::ConsumerRow;
use unibus_proto::v1::Reject;

use super::{ConsumerId, filter, read_consumers_in_range};
use crate::apply::Machine;
use crate::key::{self, ordinal};
use crate::level::QUEUE_NAMES_LEVEL;
use crate::rows::{self, Rows};
use crate::step::Step;

/// Returns whether the shard's feature level makes names unique.
pub(super) fn are_unique(step: &Step<'_>) -> bool {
    step.group.feature_level >= QUEUE_NAMES_LEVEL
}

/// Reads the consumers of other users that have the room and the name of `id`.
pub(super) fn read_namesakes(rows: &dyn Rows, id: &ConsumerId) -> Vec<(ConsumerId, ConsumerRow)> {
    let (mut from, to) = key::range_of_room(ordinal::CONSUMER, id.room);
    let mut found = Vec::new();
    while let Some((first, _)) = read_consumers_in_range(rows, (from, to.clone()), 1).pop() {
        (_, from) = key::range_of_consumers(id.room, first.user.as_str());
        let other = ConsumerId { name: id.name.clone(), ..first };
        if other.user != id.user
            && let Some(row) = rows::get(rows, &other.key())
        {
            found.push((other, row));
        }
    }
    found
}

/// Reads the consumers that keep `id` from being created.
pub(super) fn read_holders(step: &Step<'_>, id: &ConsumerId) -> Vec<(ConsumerId, ConsumerRow)> {
    if !are_unique(step) || filter::joins_queues(step.rows, &id.user, &id.name) {
        return Vec::new();
    }
    read_namesakes(step.rows, id)
}

/// Fails if another user's consumer has the name of `id`.
pub(super) fn require_free_name(step: &Step<'_>, id: &ConsumerId, subject: &str) -> Result<(), Reject> {
    let Some((holder, _)) = read_holders(step, id).pop() else { return Ok(()) };
    let message = format!(
        "cannot create consumer {}: {} has created one with that name in {subject}; repeat the call to use that one",
        id.name, holder.user
    );
    Err(reject(ErrorCode::AlreadyExists, message))
}

impl Machine {
    /// Returns whether this shard's feature level makes the names of consumers unique in their rooms.
    pub fn has_unique_consumer_names(&self) -> bool {
        self.group_row().feature_level >= QUEUE_NAMES_LEVEL
    }

    /// Returns the creators of the consumers that `name` may mean when `user` uses it in a room. Among twins, the user's
    /// own comes first, and then those that are shared with the user. The result is empty if `user` may create a consumer
    /// of that name. It says nothing about rights. Call it only on a shard.
    pub fn consumer_owners(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> Vec<Handle> {
        let id = ConsumerId { room, user: user.clone(), name: name.clone() };
        if rows::exists(self.rows(), &id.key()) {
            return vec![id.user];
        }
        if !self.has_unique_consumer_names() || filter::joins_queues(self.rows(), user, name) {
            return Vec::new();
        }
        let mut found = read_namesakes(self.rows(), &id);
        let is_shared = |row: &ConsumerRow| row.shared_with.iter().any(|with| with == user.as_str());
        if found.iter().any(|(_, row)| is_shared(row)) {
            found.retain(|(_, row)| is_shared(row));
        }
        found.into_iter().map(|(id, _)| id.user).collect()
    }

    /// Returns whether another user than `owner` has a consumer of this name in the room. Call it only on a shard.
    pub fn consumer_has_twin(&self, room: RoomId, owner: &Handle, name: &ConsumerName) -> bool {
        !read_namesakes(self.rows(), &ConsumerId { room, user: owner.clone(), name: name.clone() }).is_empty()
    }
}
