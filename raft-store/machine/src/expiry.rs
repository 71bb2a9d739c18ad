//! Handles the deadlines that the leader's `Tick` command drives. A tick deletes expired request answers, producers and
//! message ids, collects unused keyrings, continues the sweeps of filters, removes expired messages from backlogs,
//! deletes the parts of dropped files, and runs retention in the rooms that are due.

use unibus_proto::log::Tick;
use unibus_proto::v1::Reject;

use crate::backlog;
use crate::consumer::{deleted, filter};
use crate::e2e::keyring;
use crate::key::{Key, ordinal, range_of_kind};
use crate::publish::{ids, producer};
use crate::request;
use crate::room::{files, retention};
use crate::rows::Rows;
use crate::step::{CommandReply, Step, done};

const DEADLINE_KINDS: [u8; 4] =
    [ordinal::REQUEST_EXPIRY, ordinal::PRODUCER_EXPIRY, ordinal::TICKET_DUE, ordinal::KEYRING_DUE];

pub(crate) fn apply_tick(step: &mut Step<'_>, tick: Tick) -> Result<CommandReply, Reject> {
    step.record_tick_time(tick.in_doubt);
    let mut budget = retention::DeletionBudget::default();
    for kind in DEADLINE_KINDS {
        let (from, _) = range_of_kind(kind);
        let to = [&[kind], &step.expiry_clock_ms().saturating_add(1).to_be_bytes()[..]].concat();
        for (key, _) in step.rows.scan(&from, &to, step.limits.tick_rows) {
            step.rows.delete(&key);
            match Key::parse(&key) {
                Some(Key::RequestExpiry(_, id)) => request::forget_answer(step, id),
                Some(Key::ProducerExpiry(_, room, producer)) => producer::expire_producer_if_idle(step, room, producer),
                Some(Key::TicketDue(_, room, keyring, session)) => {
                    keyring::delete_ticket_if_unused(step, room, keyring, session)
                }
                Some(Key::KeyringDue(_, room, keyring)) => {
                    keyring::delete_keyring_if_unused(step, room, keyring, &mut budget)
                }
                other => unreachable!("{other:?} among the deadlines"),
            }
        }
    }
    ids::delete_expired_ids(step);
    filter::continue_sweeps(step);
    files::delete_due_files(step);
    retention::enforce_in_due_rooms(step);
    for (room, expired) in backlog::skip_expired_messages(step) {
        if step.has_jobs_level() {
            deleted::remove_from_all_consumers(step, room, &expired);
        }
        files::drop_files_named_in(step, room, &expired);
    }
    Ok(done())
}

pub(crate) fn next_deadline(rows: &dyn Rows) -> Option<u64> {
    if filter::is_sweeping(rows) {
        return Some(0);
    }
    let first = |kind| {
        let (from, to) = range_of_kind(kind);
        let (key, _) = rows.scan(&from, &to, 1).into_iter().next()?;
        match Key::parse(&key)? {
            Key::RequestExpiry(at, _) | Key::ProducerExpiry(at, ..) | Key::RetentionDue(at, _) => Some(at),
            Key::FileDue(at, ..) | Key::IdLogDue(at, _) => Some(at),
            Key::KeyringDue(at, ..) | Key::TicketDue(at, ..) | Key::IdsDue(at, _) | Key::Expiring(at, ..) => Some(at),
            _ => None,
        }
    };
    DEADLINE_KINDS
        .into_iter()
        .chain([ordinal::IDS_DUE, ordinal::ID_LOG_DUE, ordinal::RETENTION_DUE, ordinal::EXPIRING, ordinal::FILE_DUE])
        .filter_map(first)
        .min()
}
