//! Restores consumers from a backup into a copy of their room. Each consumer is *held* (paused until its restore ends)
//! before the messages are copied, so that no worker gets a finished job. It then advances to its saved position, one
//! page of unfinished jobs at a time.

use unibus_proto::fields::{invalid, parse, require, require_at_most, room_not_found};
use unibus_proto::id::{ConsumerName, Handle, RoomId};
use unibus_proto::limits::{BATCH_MESSAGES_MAX, DEAD_LETTERS_MAX, DELAY_MS_MAX, DELIVERIES_MAX, HEADER_NAME_BYTES_MAX};
use unibus_proto::log::ConsumerRestore;
use unibus_proto::row::{ConsumerRow, FailureRow, RoomRow, UnackedRun};
use unibus_proto::v1::restore_consumer_request::Step as RestoreStep;
use unibus_proto::v1::{Reject, SavedConsumer, SavedJob, SequenceRange, Sharing};
use unibus_trust::room_closed_error;

use super::cursor::Cursor;
use super::dead::{self, DeadLetterShelf};
use super::set_aside::REMEMBERED_RANGES_MAX;
use super::settings::{validate_rate, validate_settings, validate_sharing};
use super::unacked::sequences;
use super::{
    ConsumerId, delete_consumer_rows, filter, names, new_consumer_row, overflow, rate, read_room_consumers,
    save_consumer, update_room,
};
use crate::apply::Machine;
use crate::key::Key;
use crate::level::{JOBS_LEVEL, ROOM_COPIES_LEVEL};
use crate::room::{closing, is_ephemeral, retention};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

pub(crate) fn restore_consumer(step: &mut Step<'_>, restore: ConsumerRestore) -> Result<CommandReply, Reject> {
    require(step.has_jobs_level(), || {
        invalid(format!("restore a consumer: this shard is below feature level {JOBS_LEVEL}"))
    })?;
    let kind = restore.step();
    let saved = restore.consumer.unwrap_or_default();
    let room_id = RoomId::from_bytes(&restore.room_id).map_err(invalid)?;
    let id = ConsumerId { room: room_id, user: parse(&saved.user)?, name: parse(&saved.name)? };
    let room: RoomRow = rows::get(step.rows, &Key::Room(room_id)).ok_or_else(|| room_not_found(room_id))?;
    require(!closing::is_closed(&room), || room_closed_error(&room))?;
    require(!is_ephemeral(&room), || {
        invalid(format!("restore consumer {}: room {} is ephemeral, expected a stored room", id.name, room.subject))
    })?;

    // Twins that the backup has are restored as twins.
    let mut holders = names::read_holders(step, &id);
    holders.retain(|(other, row)| !row.is_restored && !filter::joins_queues(step.rows, &other.user, &other.name));

    let cursor = match (kind, rows::get::<ConsumerRow>(step.rows, &id.key())) {
        (RestoreStep::Unspecified, _) => return Err(invalid("restore a consumer: the step is not set")),
        (RestoreStep::Hold | RestoreStep::Advance | RestoreStep::Finish, None) if !holders.is_empty() => {
            return Ok(done());
        }
        (RestoreStep::Hold | RestoreStep::Replace, None) => create_paused_for_restore(step, &id, &room, saved, None)?,
        (RestoreStep::Replace, Some(row)) if !row.is_restored => {
            create_paused_for_restore(step, &id, &room, saved, Some(row))?
        }
        (RestoreStep::Advance | RestoreStep::Finish, None) => return Err(id.not_found_error()),
        (RestoreStep::Advance | RestoreStep::Finish, Some(mut row)) if row.is_held => {
            if kind == RestoreStep::Finish {
                row.is_held = false;
                row.paused = saved.paused;
                if step.group.feature_level >= ROOM_COPIES_LEVEL {
                    restore_passed_ranges(&mut row, &saved)?;
                }
            }
            advance_to_saved_position(Cursor::for_step(row, step), &room, saved)?
        }
        (_, Some(_)) => return Ok(done()),
    };
    if kind == RestoreStep::Replace {
        holders.into_iter().for_each(|(other, row)| delete_consumer_rows(step, &other, row));
    }
    update_room(step, (room_id, &room), |step, room| {
        save_consumer(step, &id, cursor, room, false);
        retention::schedule_queue_check(step, (room_id, room));
    });
    Ok(done())
}

/// Creates a consumer from its backup, paused until its position is restored. If `replaced` is given, that existing
/// consumer is deleted first.
fn create_paused_for_restore(
    step: &mut Step<'_>,
    id: &ConsumerId,
    room: &RoomRow,
    saved: SavedConsumer,
    replaced: Option<ConsumerRow>,
) -> Result<Cursor, Reject> {
    let settings = validate_settings(step, saved.settings.unwrap_or_default())?;
    require_at_most(saved.key_header.len(), HEADER_NAME_BYTES_MAX, "bytes of the key's header")?;
    let sharing = Sharing { users: saved.shared_with };
    validate_sharing(&sharing)?;
    validate_rate(saved.rate)?;

    let new = match replaced {
        Some(old) => {
            let is_indexed = old.is_indexed || names::are_unique(step) && filter::needs_index(step, id, room);
            let new = ConsumerRow { created_ms: old.created_ms, is_indexed, ..ConsumerRow::default() };
            delete_consumer_rows(step, id, old);
            new
        }
        None => new_consumer_row(step, id, room)?,
    };
    let mut row = ConsumerRow {
        settings: Some(settings),
        next_sequence: room.floor,
        key_header: saved.key_header,
        shared_with: sharing.users,
        paused: true,
        is_restored: true,
        is_held: true,
        ..new
    };
    rate::change_rate(&mut row, saved.rate, step.now());
    Ok(Cursor::for_step(row, step))
}

/// Restores the ranges that the consumer has passed without finishing them, so that they stay visible and stored.
fn restore_passed_ranges(row: &mut ConsumerRow, saved: &SavedConsumer) -> Result<(), Reject> {
    require_at_most(saved.set_aside.len(), REMEMBERED_RANGES_MAX, "ranges that were set aside")?;
    let is_passed = |range: &SequenceRange| range.start < range.end && range.end <= saved.next_sequence;
    let is_valid = saved.set_aside.iter().chain(&saved.skipped).all(is_passed)
        && saved.set_aside.is_sorted_by(|one, next| one.end <= next.start);
    require(is_valid, || {
        invalid(format!("restore consumer {}: expected ascending skipped ranges before its position", saved.name))
    })?;
    row.set_aside.clone_from(&saved.set_aside);
    row.skipped_from = saved.skipped.map_or(0, |range| range.start);
    row.skipped_to = saved.skipped.map_or(0, |range| range.end);
    Ok(())
}

/// Restores one page of unfinished jobs from `saved`, and advances the consumer to the saved position. Ignores jobs
/// that the consumer has already passed.
fn advance_to_saved_position(mut cursor: Cursor, room: &RoomRow, saved: SavedConsumer) -> Result<Cursor, Reject> {
    let SavedConsumer { name, next_sequence, mut jobs, .. } = saved;
    require_at_most(jobs.len(), BATCH_MESSAGES_MAX, "jobs")?;
    let is_valid = next_sequence <= room.next_sequence
        && jobs.is_sorted_by(|one, next| one.sequence < next.sequence)
        && jobs.iter().all(|job| job.sequence < if job.dead { room.next_sequence } else { next_sequence });
    require(is_valid, || {
        invalid(format!(
            "restore consumer {name}: found position {next_sequence}, expected one of at most {}, with ascending jobs \
             before it",
            room.next_sequence
        ))
    })?;
    let after_dead = cursor.row.dead.map_or(0, |shelf| shelf.end_sequence);
    let first = cursor.row.next_sequence.max(room.floor).max(after_dead);
    jobs.retain(|job| job.sequence >= first);
    let dead_letters = dead::shelf_row_count(cursor.row.dead) as usize + jobs.iter().filter(|job| job.dead).count();
    require_at_most(dead_letters, DEAD_LETTERS_MAX as usize, "dead letters")?;

    for job in jobs {
        cursor.unacked.put(UnackedRun {
            first_sequence: job.sequence,
            count: 1,
            deliveries: job.deliveries.min(DELIVERIES_MAX),
            due_ms: job.time_ms.clamp(cursor.now, cursor.now + DELAY_MS_MAX),
            dead: job.dead,
            waits: !job.dead,
            key: if cursor.row.key_header.is_empty() { 0 } else { job.key },
            ..UnackedRun::default()
        });
        if job.dead {
            let reason = cursor.shorten_reason(&job.reason);
            cursor.row.failures.push(FailureRow { sequence: job.sequence, reason, at_ms: job.time_ms.min(cursor.now) });
        }
    }
    cursor.row.next_sequence = cursor.row.next_sequence.max(next_sequence);
    Ok(cursor)
}

/// Lists a consumer's unfinished jobs and dead letters for a backup, in ascending order of sequence.
fn list_unfinished_jobs(rows: &dyn Rows, id: &ConsumerId, row: &ConsumerRow) -> Result<Vec<SavedJob>, String> {
    let (overflow, _) = overflow::check_overflow_indexes(rows, id, row.overflow)?;
    let has_space = dead::shelf_row_count(row.dead) as usize + row.failures.len() <= DEAD_LETTERS_MAX as usize;
    let mut jobs = Vec::new();
    for run in row.unacked.iter().chain(overflow.runs()) {
        for sequence in sequences(run) {
            let job = SavedJob { sequence, deliveries: run.deliveries, key: run.key, ..SavedJob::default() };
            // A job with a failure has had its last delivery, and only a dead letter keeps the reason.
            let failure = row.failures.iter().find(|failure| failure.sequence == sequence && has_space);
            jobs.push(if let Some(failure) = failure {
                SavedJob {
                    dead: true,
                    time_ms: failure.at_ms,
                    reason: dead::read_failure_reason(rows, id, failure),
                    ..job
                }
            } else if run.dead {
                SavedJob { dead: true, ..job }
            } else if run.waits {
                SavedJob { time_ms: run.due_ms, ..job }
            } else {
                // A worker had it, and that delivery has not failed.
                SavedJob { deliveries: run.deliveries.saturating_sub(1), ..job }
            });
        }
    }
    for (shelf, dead) in [(DeadLetterShelf::Dead, true), (DeadLetterShelf::Revived, false)] {
        jobs.extend(shelf.read(rows, id, 0..u64::MAX, usize::MAX).into_iter().map(|(sequence, letter)| SavedJob {
            sequence,
            deliveries: letter.deliveries,
            key: letter.key,
            dead,
            time_ms: letter.failed_ms,
            reason: letter.reason,
        }));
    }
    let reopened = row.reopened.iter().flat_map(|range| range.start..range.end);
    jobs.extend(reopened.map(|sequence| SavedJob { sequence, ..SavedJob::default() }));
    jobs.sort_by_key(|job| job.sequence);
    Ok(jobs)
}

impl Machine {
    /// Exports all consumers of a room with their unfinished jobs, from the rows of a backup. Fails if the rows are
    /// inconsistent. Call it only on a shard.
    pub fn saved_consumers(&self, room: RoomId) -> Result<Vec<SavedConsumer>, String> {
        let describe = |(id, row): (ConsumerId, ConsumerRow)| -> Result<SavedConsumer, String> {
            Ok(SavedConsumer {
                jobs: list_unfinished_jobs(self.rows(), &id, &row)
                    .map_err(|why| format!("consumer {}: {why}", id.name))?,
                user: id.user.to_string(),
                name: id.name.to_string(),
                settings: row.settings,
                key_header: row.key_header,
                paused: row.paused,
                shared_with: row.shared_with,
                rate: row.rate,
                next_sequence: row.next_sequence,
                set_aside: row.set_aside,
                skipped: (row.skipped_to > 0).then_some(SequenceRange { start: row.skipped_from, end: row.skipped_to }),
            })
        };
        read_room_consumers(self.rows(), room, usize::MAX).into_iter().map(describe).collect()
    }

    /// Returns whether a consumer is paused until its position has been restored from a backup. Call it only on a
    /// shard.
    pub fn is_consumer_held(&self, room: RoomId, user: &Handle, name: &ConsumerName) -> bool {
        rows::get::<ConsumerRow>(self.rows(), &Key::Consumer(room, user.as_str(), name.as_str()))
            .is_some_and(|row| row.is_held)
    }
}
