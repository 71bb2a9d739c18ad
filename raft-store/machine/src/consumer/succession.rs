//! Gives a consumer to another user. All its rows move in one log entry, so no job is lost or repeated.

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{parse, reject, require};
use unibus_proto::log::ConsumerHandOver;
use unibus_proto::row::ConsumerRow;
use unibus_proto::v1::Reject;

use super::check::EXTRA_ROW_KINDS;
use super::{ConsumerId, due, filter, new_consumer_row, update_room};
use crate::key::range_of;
use crate::room::{access, closing, retention};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

pub(crate) fn hand_over_consumer(step: &mut Step<'_>, command: &ConsumerHandOver) -> Result<CommandReply, Reject> {
    let old = ConsumerId::from_reference(command.consumer.as_ref())?;
    let new = ConsumerId { room: old.room, user: parse(&command.successor)?, name: old.name.clone() };
    let room = closing::require_manageable(step.rows, old.room, &command.actor)?;
    let Some(row) = rows::get::<ConsumerRow>(step.rows, &old.key()).filter(|_| old.user != new.user) else {
        return Ok(done());
    };

    let ConsumerId { user: successor, name, .. } = &new;
    let subject = &room.subject;
    require(access::rights_in_room(step.rows, old.room, &room, successor.as_str()).subscribe, || {
        let message = format!(
            "consumer {name}: {successor} may not read the room; first run: unibusctl room member add {subject} {successor}"
        );
        reject(ErrorCode::Forbidden, message)
    })?;
    require(!rows::exists(step.rows, &new.key()), || {
        let message = format!(
            "both {} and {successor} have a consumer {name}; remove the one that is not needed: unibusctl consumer remove \
             {subject} {name} --owner USER",
            old.user
        );
        reject(ErrorCode::AlreadyExists, message)
    })?;
    let is_indexed = new_consumer_row(step, &new, &room)?.is_indexed;

    due::remove_from_due_index(step.rows, &old, &row);
    rows::delete(step.rows, &old.key());
    filter::exclude_room(step, &old, &room);
    for kind in EXTRA_ROW_KINDS {
        move_rows(step.rows, &consumer_key_prefix(kind, &old), &consumer_key_prefix(kind, &new));
    }
    let mut row = ConsumerRow { is_indexed, due_ms: 0, orphaned_ms: 0, ..row };
    row.shared_with.retain(|user| user != successor.as_str());
    update_room(step, (new.room, &room), |step, room| {
        due::update_due_index(step, &new, &mut row, room, false);
        rows::put(step.rows, &new.key(), &row);
        retention::schedule_queue_check(step, (new.room, room));
    });
    Ok(done())
}

/// Returns the common prefix of the keys of a consumer's rows of one kind.
fn consumer_key_prefix(kind: u8, id: &ConsumerId) -> Vec<u8> {
    [&[kind][..], &id.key().encode()[1..], &[0]].concat()
}

fn move_rows(rows: &mut dyn Rows, old_prefix: &[u8], new_prefix: &[u8]) {
    let (from, to) = range_of(old_prefix);
    for (key, value) in rows.scan(&from, &to, usize::MAX) {
        rows.delete(&key);
        rows.put([new_prefix, &key[old_prefix.len()..]].concat(), value);
    }
}
