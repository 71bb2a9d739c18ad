//! Publishes messages through `POST /rooms/SUBJECT`.

use std::sync::Arc;

use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use bytes::Bytes;
use serde_json::json;
use unibus_client::headers::{REACTION_TO, REPLY_TO, THREAD, TO};
use unibus_client::{Ack, ErrorCode, Message, Reason};
use unibus_host::input::text;
use unibus_proto::limits::{
    BODY_BYTES_MAX, HEADER_NAME_BYTES_MAX, HEADER_VALUE_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX,
};
use unibus_proto::v1::Header;

use super::Gate;
use super::config::Action;
use super::handle::without_lease;
use super::problem::Problem;
use super::request::{QueryOptions, parse_subject, strip_quotes};
use super::routes::{HandlerResult, json_response_with_schema};
use crate::base::exit::{Failure, Happened};
use crate::base::parse;
use crate::base::time::rfc3339;
use crate::operations::open_rooms::once::IdempotencyKey;
use crate::operations::open_rooms::writer::Published;

/// Maximum body size in bytes of a request that publishes each line as a message.
const LINES_BYTES_MAX: usize = 4 << 20;
/// Maximum number of lines that one request can publish.
const LINES_MAX: usize = 10_000;
/// Maximum size of the headers of all messages of such a request. Each line gets its own copy of the request's headers.
const LINES_HEADERS_BYTES_MAX: usize = 8 << 20;
/// The memory that a header takes besides its name and value, in bytes.
const HEADER_OVERHEAD_BYTES: usize = 64;
/// The HTTP header with the idempotency key, which makes a request safe to repeat.
const IDEMPOTENCY_KEY_HEADER: &str = "idempotency-key";
const KEY_BYTES_MAX: usize = 255;
/// Prefix of the HTTP headers that become message headers. The prefix is removed from their names.
const MESSAGE_PREFIX: &str = "message-";
/// Prefix of unibus's own message headers. Programs act on these, so HTTP callers may not set most of them.
const RESERVED_HEADER_PREFIX: &str = "unibus-";
/// The `unibus-` headers that any caller may set: those for threads, replies, reactions and addressees.
const CONVERSATION_HEADERS: [&str; 4] = [THREAD, REPLY_TO, REACTION_TO, TO];
/// The message header that names the gate token or hook through which a message was posted.
pub const VIA_HEADER: &str = "unibus-gate";
/// The remedy for other content under a known idempotency key.
pub const REUSE_REMEDY: &str =
    "use another Idempotency-Key, or add ?keep_first=true if a repeat may differ and the first one should count";

/// Handles `POST /rooms/SUBJECT`. It publishes the body as one message, or each line as a message with `?lines`.
pub async fn publish(State(gate): State<Arc<Gate>>, Path(room): Path<String>, request: Request) -> HandlerResult {
    let (parts, body) = request.into_parts();
    let room = parse_subject(&room)?;
    let token = gate.authorize(&parts.headers, Action::Publish, &room)?;
    let mut options = QueryOptions::of(&parts.uri)?;
    let is_lines = options.flag("lines")?;
    let ttl = options.take("ttl", parse::positive_duration)?;
    let key = parse_key(&token.name, &parts.headers, &mut options)?;
    options.finish("keep_first, lines, ttl")?;
    let headers = build_message_headers(&parts.headers, &token.name)?;
    let bytes_max = if is_lines { LINES_BYTES_MAX } else { BODY_BYTES_MAX };
    let held = gate.memory.read(&parts.headers, body, bytes_max).await?;
    let bodies = if is_lines { split_into_lines(&held.bytes)? } else { vec![held.bytes.clone()] };
    let count = bodies.len();
    let _copies =
        if is_lines { Some(gate.memory.reserve(size_of_header_copies(&headers, count)?).await?) } else { None };
    let messages = bodies.into_iter().map(|body| Message { headers: headers.clone(), body }).collect();
    let sent = match &key {
        None => gate.rooms.get_to_publish(&room).await?.publish(messages, ttl).await,
        Some(key) => gate.rooms.publish_once(&room, key, messages, ttl).await,
    };
    let published @ Published { first, last, .. } =
        sent.map_err(|failure| publish_failure_to_problem(failure, count, key.is_some()))?;
    let sequence = |ack: &Ack| (ack.sequence.0 > 0).then_some(ack.sequence.0);
    let mut value = json!({
        "subject": room.as_str(),
        "sequence": sequence(&first),
        "time": rfc3339(first.time_ms),
        "duplicate": last.duplicate,
    });
    if is_lines {
        value["count"] = count.into();
        value["last_sequence"] = sequence(&last).into();
    }
    if let Some(nodes) = first.sent_to {
        value["sent_to"] = nodes.into();
    }
    Ok(json_response_with_schema("stored", published.with_content(value)))
}

/// Converts a failure to publish `count` messages to an error response. If a full disk interrupted a batch, the
/// response says that the batch is partly stored, where the SDK says only that the outcome is unknown. `has_key` is
/// true if the request has an idempotency key.
fn publish_failure_to_problem(failure: Failure, count: usize, has_key: bool) -> Problem {
    let is_partly_stored = count > 1 && failure.happened != Happened::No && !failure.reasons.has(Reason::AnswerLost);
    if !is_partly_stored || failure.code != ErrorCode::DiskFull.as_str() {
        return failure.into();
    }
    let (retry, remedy) = match has_key {
        true => ("same_id", "once there is space, repeat the request with the same Idempotency-Key to store the rest"),
        false => (
            "never",
            "the first lines are stored, so read the room and post only the rest once there is space; a request with \
             an Idempotency-Key header can be repeated as a whole",
        ),
    };
    let failure = Failure { retry, ..failure.partly() };
    Problem::from(failure.remedy(remedy)).with_status(StatusCode::INSUFFICIENT_STORAGE)
}

/// Returns the key under which a request with this `token` is stored once, if it has one. Takes the option `keep_first`.
pub fn parse_key(
    token: &str,
    headers: &HeaderMap,
    options: &mut QueryOptions,
) -> Result<Option<IdempotencyKey>, Problem> {
    let keeps_first = options.flag("keep_first")?;
    match parse_idempotency_key(headers)? {
        Some(key) => Ok(Some(IdempotencyKey { keeps_first, ..scope_key_to_token(token, key).into() })),
        None if keeps_first => Err(Problem::invalid("the option keep_first needs an Idempotency-Key header")),
        None => Ok(None),
    }
}

/// Returns the request's `Idempotency-Key`, if it has one. Fails if the key is invalid.
pub fn parse_idempotency_key(headers: &HeaderMap) -> Result<Option<&str>, Problem> {
    let Some(key) = headers.get(IDEMPOTENCY_KEY_HEADER) else { return Ok(None) };
    let key = key.to_str().ok().map(strip_quotes).filter(|key| (1..=KEY_BYTES_MAX).contains(&key.len()));
    let problem = || {
        Problem::invalid(format!(
            "the {IDEMPOTENCY_KEY_HEADER} header is invalid: expected 1 to {KEY_BYTES_MAX} visible ASCII characters"
        ))
    };
    key.ok_or_else(problem).map(Some)
}

/// Builds the message's headers from the request's `Message-*` headers, and adds one with the name of the `token`.
pub fn build_message_headers(request: &HeaderMap, token: &str) -> Result<Vec<Header>, Problem> {
    let mut headers = vec![Header { name: VIA_HEADER.into(), value: token.into() }];
    for (name, value) in request {
        let Some(name) = name.as_str().strip_prefix(MESSAGE_PREFIX).filter(|name| !name.is_empty()) else {
            continue;
        };
        if name.starts_with(RESERVED_HEADER_PREFIX) && !CONVERSATION_HEADERS.contains(&name) {
            return Err(Problem::invalid(format!(
                "header {MESSAGE_PREFIX}{name}: names that begin with {RESERVED_HEADER_PREFIX} are reserved"
            )));
        }
        let value = header_value_to_text(name, value)?;
        let value = if CONVERSATION_HEADERS.contains(&name) { without_lease(&value).to_owned() } else { value };
        headers.push(Header { name: name.into(), value });
    }
    let bytes: usize = headers.iter().map(|header| header.name.len() + header.value.len()).sum();
    let is_long =
        |header: &Header| header.name.len() > HEADER_NAME_BYTES_MAX || header.value.len() > HEADER_VALUE_BYTES_MAX;
    if headers.len() > HEADERS_MAX || bytes > HEADERS_BYTES_MAX || headers.iter().any(is_long) {
        return Err(Problem::invalid(format!(
            "the request's {MESSAGE_PREFIX} headers exceed a limit: found {} headers with {bytes} bytes in total; \
             the limits are {HEADERS_MAX} headers, {HEADERS_BYTES_MAX} bytes in total and {HEADER_VALUE_BYTES_MAX} \
             bytes per value",
            headers.len()
        )));
    }
    Ok(headers)
}

fn header_value_to_text(name: &str, value: &HeaderValue) -> Result<String, Problem> {
    let text = std::str::from_utf8(value.as_bytes()).map(str::to_owned);
    text.map_err(|_| Problem::invalid(format!("header {MESSAGE_PREFIX}{name}: found bytes that are not UTF-8")))
}

/// Decodes a request body as text, and splits it into lines without their line endings. Fails if there are none, too
/// many, or one is too long.
fn split_into_lines(body: &[u8]) -> Result<Vec<Bytes>, Problem> {
    let text = text::decode(body).map_err(|error| Problem::invalid(format!("{error}; nothing was stored")))?;
    if matches!(text.as_str(), "" | "\n" | "\r\n") {
        return Err(Problem::invalid("found no lines in the body, expected one line per message"));
    }
    let count = text.lines().count();
    if count > LINES_MAX {
        return Err(Problem::invalid(format!("found {count} lines, but the limit is {LINES_MAX}")));
    }
    let lines: Vec<_> = text.lines().collect();
    if let Some(at) = lines.iter().position(|line| line.len() > BODY_BYTES_MAX) {
        let (line, found) = (at + 1, lines[at].len());
        return Err(Problem::invalid(format!(
            "line {line} has {found} bytes, but the limit is {BODY_BYTES_MAX}; nothing was stored"
        )));
    }
    Ok(lines.into_iter().map(|line| Bytes::copy_from_slice(line.as_bytes())).collect())
}

/// Returns the size of `headers` in the messages of so many `lines`. Fails with 413 if it exceeds the limit.
fn size_of_header_copies(headers: &[Header], lines: usize) -> Result<usize, Problem> {
    let per_line: usize =
        headers.iter().map(|header| header.name.len() + header.value.len() + HEADER_OVERHEAD_BYTES).sum();
    let total = per_line * lines;
    if total <= LINES_HEADERS_BYTES_MAX {
        return Ok(total);
    }
    let message = format!(
        "found {lines} lines with {per_line} bytes of headers each, but the limit for the headers of all lines is {} \
         MiB; nothing was stored",
        LINES_HEADERS_BYTES_MAX >> 20
    );
    let remedy = format!("with these headers, send at most {} lines in a request", LINES_HEADERS_BYTES_MAX / per_line);
    Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, ErrorCode::Invalid, message).remedy(remedy))
}

/// Prefixes an idempotency key with the token's name, so that the keys of different tokens cannot collide.
pub fn scope_key_to_token(token: &str, key: &str) -> String {
    format!("gate/{token}/{key}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_a_message() {
        let split = |text: &'static str| split_into_lines(text.as_bytes()).map(|lines| lines.len());
        assert_eq!(split_into_lines(b"a\r\n\nb").unwrap(), ["a", "", "b"]);
        assert_eq!(split("a\n").unwrap(), 1);
        assert!(split("").is_err() && split("\n").is_err());
    }

    #[test]
    fn lines_are_decoded_by_their_byte_order_mark() {
        assert_eq!(split_into_lines(b"\xef\xbb\xbfa\r\nb\r\n").unwrap(), ["a", "b"]);
        assert_eq!(split_into_lines(b"\xff\xfe\xfc\0\r\0\n\0b\0").unwrap(), ["ü", "b"]);
        let why = |body: &[u8]| split_into_lines(body).unwrap_err().to_json().to_string();
        assert!(why(b"a\0\n\0").contains("UTF-16 without a byte-order mark"));
        assert!(why(b"a\nb\xfcro").contains("line 2 is not UTF-8"));
    }

    #[test]
    fn a_request_cannot_pose_as_the_bus() {
        let mut request = HeaderMap::new();
        request.insert("message-trace-id", HeaderValue::from_static("7f3a"));
        request.insert("accept", HeaderValue::from_static("*/*"));
        let found = build_message_headers(&request, "ci").unwrap();
        let found: Vec<_> = found.iter().map(|header| (&*header.name, &*header.value)).collect();
        assert_eq!(found, [(VIA_HEADER, "ci"), ("trace-id", "7f3a")]);
        request.insert("message-unibus-type", HeaderValue::from_static("blob"));
        assert!(build_message_headers(&request, "ci").is_err());
    }
}
