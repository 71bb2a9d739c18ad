//! Deduplicates retried writes of keys, locks and schedules. A *writer* is a client's numbered series of writes, sent
//! one at a time. One row per writer is therefore enough to give every retry its first answer, and to refuse a delayed
//! copy of an earlier write.

use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{reject, require};
use unibus_proto::id::ProducerId;
use unibus_proto::limits::{ROOM_STATE_WRITERS_MAX, STATE_WRITER_LIFETIME};
use unibus_proto::row::StateWriterRow;
use unibus_proto::v1::{Reject, WriteStateRequest, WriteStateResponse};
use unibus_trust::mutants;

use super::{RoomState, due};
use crate::key::Key;
use crate::rows::{self, Rows};
use crate::step::Step;

const WRITER_LIFETIME_MS: u64 = STATE_WRITER_LIFETIME.as_millis() as u64;

pub(super) type WriteResult = Result<WriteStateResponse, Reject>;

/// The data by which a retried write of a key, lock or schedule is recognised: the id of the writing client, the
/// write's number, and the last write that the room remembers from that client.
pub(super) struct Writer {
    name: String,
    number: u64,
    digest: u32,
    last: Option<StateWriterRow>,
}

impl Writer {
    /// Loads the last write of the client that sent `request`. Returns `None` if the request has no writer id.
    pub(super) fn load_for_request(
        rows: &dyn Rows,
        state: &RoomState,
        user: &str,
        request: &WriteStateRequest,
    ) -> Option<Self> {
        let id =
            ProducerId::from_bytes(&request.writer_id).ok().filter(|_| !mutants::is(mutants::WRITE_JUDGED_AGAIN))?;
        let name = format!("{user} {id}");
        let last = rows::get(rows, &Key::StateWriter(state.id, &name));
        Some(Self { name, number: request.number, digest: crc32c::crc32c(&request.encode_to_vec()), last })
    }

    /// Returns the answer to a retried or outdated write, or `None` if the write is new.
    pub(super) fn prior_answer(&self) -> Option<WriteResult> {
        let number = self.number;
        let last = self.last.as_ref().filter(|last| number <= last.number)?;
        if number < last.number {
            let message = format!("write {number} was not applied: its writer has already sent write {}", last.number);
            return Some(Err(Reject {
                expected: last.number.saturating_add(1),
                ..reject(ErrorCode::OutOfOrder, message)
            }));
        }
        if self.digest != last.digest {
            let message = format!("write {number} of this writer had other content; give each write a higher number");
            return Some(Err(reject(ErrorCode::IdReused, message)));
        }
        Some(last.answer.ok_or_else(|| last.reject.clone().unwrap_or_default()))
    }

    /// Refuses a write from a new client if the room already remembers the maximum number of clients for recognising
    /// retries.
    pub(super) fn check_capacity(&self, state: &RoomState) -> Result<(), Reject> {
        require(self.last.is_some() || state.row.writers < ROOM_STATE_WRITERS_MAX, || {
            let message = format!(
                "write: the room remembers {ROOM_STATE_WRITERS_MAX} writers of the last ten minutes, which is the limit; \
                 write from programs that keep running, or try again later"
            );
            reject(ErrorCode::RateLimited, message)
        })
    }

    pub(super) fn remember(self, step: &mut Step<'_>, state: &mut RoomState, answer: WriteResult) {
        if self.last.is_none() {
            state.row.writers += 1;
            schedule_idle_check(step, state, &self.name);
        }
        let row = StateWriterRow {
            number: self.number,
            digest: self.digest,
            answer: answer.as_ref().ok().copied(),
            reject: answer.err(),
            is_idle: false,
        };
        rows::put(step.rows, &Key::StateWriter(state.id, &self.name), &row);
    }
}

fn schedule_idle_check(step: &mut Step<'_>, state: &RoomState, name: &str) {
    let due_ms = step.now().saturating_add(WRITER_LIFETIME_MS);
    rows::put(step.rows, &due::writer_idle_check_key(state.id, name, due_ms), &());
}

/// Forgets a client's last write of a key, lock or schedule if the client has not written since the previous check.
/// Otherwise schedules another check. Requiring two checks keeps a single jump of the clocks from removing an active
/// client.
pub(super) fn forget_writer_if_idle(step: &mut Step<'_>, state: &mut RoomState, name: &str) {
    let place = Key::StateWriter(state.id, name);
    let row: StateWriterRow = rows::get(step.rows, &place).expect("a deadline has its writer");
    if row.is_idle {
        rows::delete(step.rows, &place);
        // The totals of a removed room are gone.
        state.row.writers = state.row.writers.saturating_sub(1);
    } else {
        rows::put(step.rows, &place, &StateWriterRow { is_idle: true, ..row });
        schedule_idle_check(step, state, name);
    }
}
