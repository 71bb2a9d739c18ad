//! Validates messages, message ids and writes of state, as far as that is possible without reading any rows.

use std::time::Duration;

use prost::Message;

use crate::fields::{invalid, require, require_at_most};
use crate::limits::{
    DEVICE_BUNDLE_BYTES_MAX, HEADER_NAME_BYTES_MAX, HEADER_VALUE_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX,
    LOCK_TTL_MAX, LOCK_TTL_MIN, MESSAGE_ID_BYTES_MAX, MESSAGE_ID_LIFETIME, MESSAGE_ID_LIFETIME_MIN, SEAL_BYTES_MAX,
    SHOWN_ID_BYTES_MAX, STATE_VALUE_BYTES_MAX,
};
use crate::state::{DUE_HEADER, MISSED_HEADER, PROOF_HEADER, SCHEDULE_HEADER, SEAL_BYTES};
use crate::timetable::TIME_MS_MAX;
use crate::v1::{Header, MessageId, OutgoingMessage, Reject, StateContent, StateKind, StateTerms, WriteStateRequest};

/// Validates the time for which a room is to remember message ids. `is_stored` is false for an ephemeral room.
pub fn check_id_window(window: Duration, is_stored: bool) -> Result<(), Reject> {
    require(is_stored, || invalid("id window: an ephemeral room remembers no message ids; leave that setting out"))?;
    require((MESSAGE_ID_LIFETIME_MIN..=MESSAGE_ID_LIFETIME).contains(&window), || {
        invalid(format!(
            "id window: found {} s, expected {} minutes to {} hours; choose a time in that range",
            window.as_secs_f64(),
            MESSAGE_ID_LIFETIME_MIN.as_secs() / 60,
            MESSAGE_ID_LIFETIME.as_secs() / 3_600
        ))
    })
}

/// Validates the fields of a write of a key, lock or schedule. Clients and the proposing node call it too, so that an
/// invalid write costs no log entry.
pub fn check_write(request: &WriteStateRequest) -> Result<(), Reject> {
    let kind = request.kind();
    require(kind != StateKind::Unspecified, || invalid("kind: not set, expected a key, a lock or a schedule"))?;
    kind.check_name(&request.name).map_err(invalid)?;
    if let Some(fence) = &request.fence {
        StateKind::Lock.check_name(&fence.lock).map_err(invalid)?;
    }
    let found = request.writer_id.len();
    require(found == 0 || found == 8, || invalid(format!("writer id: found {found} bytes, expected 8 or none")))?;
    if let Some(id) = &request.id {
        require(kind == StateKind::Schedule && request.content.is_some() && id.batch_size == 0, || {
            invalid(format!(
                "{} {:?}: only the put of one schedule takes an id; leave it out",
                kind.noun(),
                request.name
            ))
        })?;
        check_id(id)?;
    }
    require(!request.keep_expiry || (kind == StateKind::Key && request.content.is_some()), || {
        invalid(format!("{} {:?}: only the put of a key can keep an expiry; leave that out", kind.noun(), request.name))
    })?;

    let Some(content) = &request.content else { return Ok(()) };
    let no_terms = StateTerms::default();
    let terms = content.terms.as_ref().unwrap_or(&no_terms);
    let what = format!("{} {:?}", kind.noun(), request.name);
    check_sizes(&what, content, terms)?;
    match kind {
        StateKind::Schedule => check_schedule(&what, terms),
        _ => check_ttl(&what, kind, terms),
    }
}

fn check_sizes(what: &str, content: &StateContent, terms: &StateTerms) -> Result<(), Reject> {
    let seal = if terms.keyring_id.is_empty() { 0 } else { SEAL_BYTES };
    let envelope = if terms.has_envelope { SEAL_BYTES_MAX } else { 0 };
    let found = content.body.len().saturating_sub(seal + envelope);
    require(found <= STATE_VALUE_BYTES_MAX, || {
        invalid(format!(
            "{what}: its {found} bytes exceed the limit of {} KiB; store large data as a file, and its id here",
            STATE_VALUE_BYTES_MAX >> 10
        ))
    })?;
    require_at_most(content.signature.len(), 64, "bytes of a signature")?;
    require_at_most(terms.keyring_id.len().max(terms.roster_hash.len()), 32, "bytes of a hash")?;
    // The user key and the framing come on top of the bundle.
    require_at_most(
        content.actor.as_ref().map_or(0, Message::encoded_len),
        DEVICE_BUNDLE_BYTES_MAX + 64,
        "bytes of an actor proof",
    )
}

fn check_ttl(what: &str, kind: StateKind, terms: &StateTerms) -> Result<(), Reject> {
    require(
        terms.timetable.is_none() && terms.headers.is_empty() && terms.id.is_empty() && !terms.has_envelope,
        || invalid(format!("{what}: only a schedule has times and headers")),
    )?;
    let ttl = Duration::from_millis(terms.ttl_ms);
    require(kind != StateKind::Lock || (LOCK_TTL_MIN..=LOCK_TTL_MAX).contains(&ttl), || {
        invalid(format!("{what}: found a time to live of {ttl:?}, expected {LOCK_TTL_MIN:?} to {LOCK_TTL_MAX:?}"))
    })?;
    require(terms.ttl_ms <= TIME_MS_MAX, || {
        invalid(format!("{what}: its time to live reaches beyond the year 9999; leave it out to keep the key"))
    })
}

fn check_schedule(what: &str, terms: &StateTerms) -> Result<(), Reject> {
    require(terms.ttl_ms == 0, || invalid(format!("{what}: a schedule has no time to live; leave it out")))?;
    terms.timetable.clone().unwrap_or_default().check().map_err(invalid)?;
    let reserved = [SCHEDULE_HEADER, DUE_HEADER, MISSED_HEADER, PROOF_HEADER];
    if let Some(header) = terms.headers.iter().find(|header| reserved.contains(&&*header.name)) {
        return Err(invalid(format!("{what}: the nodes set the header {}; leave it out", header.name)));
    }
    require_at_most(terms.id.len(), SHOWN_ID_BYTES_MAX, "bytes of an id")?;
    find_headers_violation(&terms.headers).map_or(Ok(()), Err)
}

/// Validates the fields of a message id, by which a room recognises duplicates.
pub fn check_id(id: &MessageId) -> Result<(), Reject> {
    require((1..=MESSAGE_ID_BYTES_MAX).contains(&id.text.len()) && id.producer_id.len() <= 8, || {
        invalid(format!(
            "message id: found {} bytes of text and {} of producer_id, expected 1 to {MESSAGE_ID_BYTES_MAX}, and none or 8",
            id.text.len(),
            id.producer_id.len()
        ))
    })?;
    require(id.batch_index < id.batch_size.max(1), || {
        invalid(format!(
            "message id: found batch_index {}, expected less than {}",
            id.batch_index,
            id.batch_size.max(1)
        ))
    })?;
    require(id.batch_size == 0 || id.alias.is_empty(), || invalid("message id: a batch takes no alias; leave it out"))?;
    require(id.readable_hashes.len() <= 2 && id.readable_hashes.iter().all(|hash| hash.len() == 16), || {
        invalid("message id: expected at most two readable_hashes, of 16 bytes each")
    })?;
    require_at_most(id.alias.len(), MESSAGE_ID_BYTES_MAX, "bytes of an id's alias")
}

/// Returns the rejection for a message whose body or headers violate the limits, or `None` if it is valid. `body_max` is
/// the maximum size of its body in bytes.
pub fn find_size_violation(message: &OutgoingMessage, body_max: usize) -> Option<Reject> {
    find_excess("bytes of body", message.body.len(), body_max)
        .or_else(|| find_headers_violation(&message.headers))
        .or_else(|| find_excess("bytes of original_id", message.original_id.len(), SHOWN_ID_BYTES_MAX))
}

/// Returns the rejection for the headers of a message if they violate the limits.
pub fn find_headers_violation(headers: &[Header]) -> Option<Reject> {
    let bytes = headers.iter().map(|header| header.name.len() + header.value.len()).sum();
    find_excess("headers", headers.len(), HEADERS_MAX)
        .or_else(|| headers.iter().enumerate().find_map(|(at, header)| find_header_violation(at, header)))
        .or_else(|| find_excess("bytes of headers", bytes, HEADERS_BYTES_MAX))
}

fn find_excess(what: &str, found: usize, most: usize) -> Option<Reject> {
    (found > most)
        .then(|| invalid(format!("message: found {found} {what}, at most {most} are allowed; make it smaller")))
}

fn find_header_violation(at: usize, header: &Header) -> Option<Reject> {
    let (name, value) = (header.name.len(), header.value.len());
    let number = at + 1;
    let message = if name == 0 {
        format!("message: header {number}: its name is empty, expected 1 byte or more")
    } else if name > HEADER_NAME_BYTES_MAX {
        format!(
            "message: header {number}: found {name} bytes of name, but a header's name can have at most \
             {HEADER_NAME_BYTES_MAX} bytes; use a shorter name"
        )
    } else if value > HEADER_VALUE_BYTES_MAX {
        format!(
            "message: header {number}: found {value} bytes of value, but a header's value can have at most \
             {HEADER_VALUE_BYTES_MAX} bytes; put larger data in the message body"
        )
    } else if header.name.chars().any(char::is_control) {
        format!("message: header {number}: its name has control characters, expected none")
    } else {
        return None;
    };
    Some(invalid(message))
}
