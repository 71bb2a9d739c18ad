//! Deduplicates retried commands. For a day, a command with the request id of an earlier one gets that command's answer
//! again.

use std::time::Duration;

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, reject, require};
use unibus_proto::id::RequestId;
use unibus_proto::limits::REQUEST_LIFETIME;
use unibus_proto::log::Reply;
use unibus_proto::row::RequestRow;
use unibus_proto::signed::sha256;
use unibus_proto::v1::Reject;
use unibus_trust::mutants;

use crate::key::Key;
use crate::meta::audit::{self, AuditedCommand};
use crate::rows;
use crate::step::{CommandReply, Step};

const ANSWER_LIFETIME_MS: u64 = millis(REQUEST_LIFETIME);

const fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

/// Runs `decide` for an audited command at most once, and records the result in the audit log. A retry with the same
/// request id gets the first answer again, even if that was a rejection.
///
/// The answer is stored in a row, including the text of a rejection. These texts must therefore stay as released, or
/// replicas that run different versions would diverge.
pub(crate) fn run_audited_once<D: AuditedCommand>(
    step: &mut Step<'_>,
    audited: &D,
    decide: impl FnOnce(&mut Step<'_>) -> Result<CommandReply, Reject>,
) -> Result<CommandReply, Reject> {
    let command = audited.without_origin().encode_to_vec();
    run_once_per_request(step, audited.audit_line().request_id, D::NAME, &command, |step| {
        let answer = decide(step).unwrap_or_else(CommandReply::Rejected);
        audit::append_entry(step, audited.audit_line(), &answer);
        answer
    })
}

/// Runs `decide` at most once per `request_id`, and stores its answer for retries. `name` distinguishes commands of
/// different types that have the same bytes.
pub(crate) fn run_once_per_request(
    step: &mut Step<'_>,
    request_id: &[u8],
    name: &str,
    command: &[u8],
    decide: impl FnOnce(&mut Step<'_>) -> CommandReply,
) -> Result<CommandReply, Reject> {
    let id = RequestId::from_bytes(request_id).map_err(invalid)?;
    let hash = sha256(&[name.as_bytes(), &[0], command].concat());
    if let Some(row) = rows::get::<RequestRow>(step.rows, &Key::Request(id)) {
        require(row.command_hash == hash[..], || {
            reject(ErrorCode::IdReused, format!("request {id} came before with another command; use a new id"))
        })?;
        return Ok(row.reply.and_then(|reply| reply.reply).expect("a remembered request has its answer"));
    }
    let answer = decide(step);
    if mutants::is(mutants::REQUEST_FORGOTTEN) {
        return Ok(answer);
    }
    let at_ms = step.now();
    let reply = Some(Reply { at_ms, reply: Some(answer.clone()) });
    rows::put(step.rows, &Key::Request(id), &RequestRow { reply, at_ms, command_hash: hash.to_vec().into() });
    step.rows.put(Key::RequestExpiry(answer_expiry_ms(at_ms), id).encode(), Default::default());
    Ok(answer)
}

/// Returns the log time at which the remembered answer to a request from `at_ms` is deleted.
pub(crate) fn answer_expiry_ms(at_ms: u64) -> u64 {
    at_ms.saturating_add(ANSWER_LIFETIME_MS)
}

/// Deletes the answer that was remembered for retries of the request `id`.
pub(crate) fn forget_answer(step: &mut Step<'_>, id: RequestId) {
    rows::delete(step.rows, &Key::Request(id));
}
