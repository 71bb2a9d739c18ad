//! Reads messages through `GET /rooms/SUBJECT`: as a page, with long polling, or as server-sent events.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::HeaderMap;
use axum::response::IntoResponse;
use bytes::Bytes;
use futures::{StreamExt, stream};
use unibus_client::{Error, MessageRef, PageStart, Position, Start};
use unibus_proto::code::ErrorCode;
use unibus_proto::position::Sequence;

use super::Gate;
use super::config::{Action, Token};
use super::events::{EVENT_STREAM_HEADERS, HEARTBEAT_INTERVAL, LAST_EVENT_ID_HEADER, accepts_events, error_event};
use super::handle::without_lease;
use super::problem::Problem;
use super::request::{QueryOptions, parse_subject};
use super::routes::{HandlerResult, raw_json_response};
use crate::base::exit::Failure;
use crate::base::parse::{self, StartAt};
use crate::operations::open_rooms::entry::Entry;
use crate::operations::open_rooms::room::{Page, Room};
use crate::operations::open_rooms::tail::Follower;
use crate::session::During;

/// Default number of messages in a response. A caller can ask for up to `LIMIT_MAX`.
const LIMIT_DEFAULT: u64 = 100;
const LIMIT_MAX: u64 = 1_000;
/// The lowest sequence that a message can have.
const FIRST_SEQUENCE: u64 = 1;
/// Maximum time that a request may wait for a message.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The error for a request that cannot start reading a room at the position that it asks for.
struct RefusedStart {
    problem: Problem,
    /// The position from which the reader can continue without missing messages, after a restore or in a recreated
    /// room.
    restart: Option<Position>,
}

/// Handles `GET /rooms/SUBJECT`. It returns a page of messages, or a stream if the caller accepts server-sent events.
pub async fn read_messages(State(gate): State<Arc<Gate>>, Path(room): Path<String>, request: Request) -> HandlerResult {
    let (parts, _) = request.into_parts();
    let room = parse_subject(&room)?;
    let token = gate.authorize(&parts.headers, Action::Subscribe, &room)?;
    let mut options = QueryOptions::of(&parts.uri)?;
    let from = options.take("from", |text| parse::start_at(without_lease(text)))?;
    let last = options.number("last", 1..=LIMIT_MAX)?;
    let limit = options.number("limit", 1..=LIMIT_MAX)?;
    let wait = options.take("wait", parse::duration)?;
    options.take("ids", |text| match text {
        "position" => Ok(()),
        _ => Err(format!("found {text:?}, but event ids are always positions")),
    })?;
    options.finish("from, last, limit, wait")?;
    if from.is_some() && last.is_some() {
        return Err(Problem::invalid("found both `from` and `last`, expected one of them"));
    }
    let wants_events = accepts_events(&parts.headers);
    let resumed = if wants_events { parse_last_event_id(&parts.headers)? } else { None };
    let room = if wants_events { gate.rooms.get_fresh(&room).await? } else { gate.rooms.get(&room).await? };

    let start = match (resumed, last, from) {
        _ if !room.is_stored => PageStart::From(Start::Latest),
        (Some(MessageRef::Position(last)), ..) => page_start_at(last.next().into()),
        (Some(last), ..) => page_start_at(last.sequence().0.saturating_add(1).into()),
        (_, Some(count), _) => {
            let first = room.bus.client().first_of_last(room.id, count).await;
            PageStart::FromKept(first.during(format!("read {}", room.subject))?.unwrap_or_default())
        }
        (.., Some(StartAt::Message(first))) => page_start_at(first),
        (.., Some(StartAt::Latest)) => PageStart::From(Start::Latest),
        (.., None) if wants_events => PageStart::From(Start::Latest),
        (.., Some(StartAt::Earliest) | None) => page_start_at(0.into()),
    };
    if wants_events {
        let from = match validate_stream_start(&gate, &room, start).await {
            Err(RefusedStart { problem, restart: Some(restart) }) if resumed.is_some() => {
                return Ok((EVENT_STREAM_HEADERS, error_event(&problem, Some(restart.previous()))).into_response());
            }
            from => from.map_err(|refused| refused.problem)?,
        };
        let follower = room.follow(from, matches!(start, PageStart::FromKept(_))).await?;
        return Ok(event_stream_response(MessageStream {
            gate,
            token,
            room,
            follower,
            ready: VecDeque::new(),
            has_ended: false,
        }));
    }

    let wait = wait.unwrap_or_default().min(WAIT_MAX);
    let page = read_page(&gate, &room, start, limit.unwrap_or(LIMIT_DEFAULT) as usize, wait).await?;
    // The token may have been withdrawn during the wait.
    gate.authorize(&parts.headers, Action::Subscribe, &room.subject)?;
    Ok(raw_json_response(render_page(&room, &page)))
}

/// Returns the start of a page whose first message is `first`. Sequence number 0 stands for the room's earliest
/// message.
fn page_start_at(first: MessageRef) -> PageStart {
    match first.sequence() {
        Sequence(0) => PageStart::FromKept(Sequence(0)),
        // A reader that has seen no message misses none in any room or history.
        Sequence(FIRST_SEQUENCE) => PageStart::From(Start::Sequence(Sequence(FIRST_SEQUENCE))),
        _ => first.into(),
    }
}

/// Parses the `Last-Event-ID` header, which names the last event that the reader has received.
fn parse_last_event_id(headers: &HeaderMap) -> Result<Option<MessageRef>, Problem> {
    let Some(id) = headers.get(LAST_EVENT_ID_HEADER) else { return Ok(None) };
    id.to_str().ok().and_then(|id| id.parse().ok()).map(Some).ok_or_else(|| {
        Problem::invalid(format!(
            "the {LAST_EVENT_ID_HEADER} header is invalid: expected a number or a position, the id of the last event \
             that you received"
        ))
    })
}

/// Validates `start` with the nodes, and returns the position at which the event stream begins. It is `None` in an
/// ephemeral room.
async fn validate_stream_start(gate: &Gate, room: &Room, start: PageStart) -> Result<Option<Position>, RefusedStart> {
    if !room.is_stored {
        return Ok(None);
    }
    // The stream's first id reveals a rollback only if the position comes from the nodes.
    match (room.page(start, 0).await, start.unchecked()) {
        (Ok(page), _) => Ok(Some(page.next)),
        // The gate may still hold the deleted messages. Otherwise the stream reports the gap in an event.
        (Err(Error { range: Some((floor, _)), .. }), Start::Sequence(Sequence(first))) if first < floor => {
            Ok(Some(room.position(first)))
        }
        (Err(error), _) => Err(explain_refused_start(gate, room, start, error).await),
    }
}

/// Builds the error response for a read that the nodes refused to begin at `start`. If the cluster was restored or the
/// room recreated, the response tells the client where to continue.
async fn explain_refused_start(gate: &Gate, room: &Room, start: PageStart, error: Error) -> RefusedStart {
    let step = format!("read {}", room.subject);
    let is_other_room = error.code == ErrorCode::RoomClosed && matches!(start, PageStart::FromPosition(_));
    if !is_other_room && error.cut().is_none() {
        return RefusedStart { problem: Failure::from(error).during(step).into(), restart: None };
    }
    let restart = match gate.rooms.get_fresh(&room.subject).await {
        Ok(current) => current.position(error.cut().map_or(FIRST_SEQUENCE, |cut| cut.0)),
        Err(failure) => return RefusedStart { problem: failure.into(), restart: None },
    };

    let sequence = restart.sequence;
    let message = match is_other_room {
        true => format!(
            "{step}: the subject stands for another room now, whose sequences begin again, so continue with \
             from={FIRST_SEQUENCE}"
        ),
        false => format!(
            "{step}: the cluster was restored, and has lost the entries from sequence {sequence} on; new entries get those \
             sequences again, so continue with from={restart}"
        ),
    };
    RefusedStart { problem: Failure::of_code(ErrorCode::OutOfRange, message).into(), restart: Some(restart) }
}

/// Reads a page of up to `limit` messages. If there are none, it waits up to `wait` for new ones.
async fn read_page(
    gate: &Gate,
    room: &Arc<Room>,
    start: PageStart,
    limit: usize,
    wait: Duration,
) -> Result<Page, Problem> {
    let stored = match room.is_stored {
        true => room.page(start, limit).await,
        false => Ok(Page { entries: Vec::new(), next: room.position(0), history: room.known_history() }),
    };
    let empty = match stored {
        Ok(page) if !page.entries.is_empty() || wait.is_zero() => return Ok(page),
        Ok(page) => page,
        Err(error) => return Err(explain_refused_start(gate, room, start, error).await.problem),
    };

    let mut follower = room.follow(Some(empty.next), matches!(start, PageStart::FromKept(_))).await?;
    let mut entries = tokio::select! {
        entries = follower.next() => entries?,
        () = tokio::time::sleep(wait) => Vec::new(),
        () = gate.stop.requested() => Vec::new(),
    };
    entries.truncate(limit);
    let next = entries.last().and_then(|entry| entry.position).map_or(follower.position(), Position::next);
    // After a restore during the wait, the caller's next request gets these entries together with their history.
    Ok(if !room.is_stored || next.is_in_history(empty.history) { Page { entries, next, ..empty } } else { empty })
}

/// Renders a page of messages as the JSON body of a response.
fn render_page(room: &Room, page: &Page) -> Vec<u8> {
    let size: usize = page.entries.iter().map(|entry| entry.json().len() + 1).sum();
    let mut text = Vec::with_capacity(size + 256);
    text.extend_from_slice(
        format!("{{\"schema\":\"unibus.gate.v1.messages\",\"subject\":\"{}\"", room.subject).as_bytes(),
    );
    text.extend_from_slice(b",\"messages\":[");
    for (at, entry) in page.entries.iter().enumerate() {
        text.extend_from_slice(if at > 0 { b"," } else { b"" });
        text.extend_from_slice(entry.json());
    }
    let position = if room.is_stored { format!("\"{}\"", page.next) } else { "null".into() };
    let end = format!("],\"next_position\":{position}}}\n");
    text.extend_from_slice(end.as_bytes());
    text
}

/// The state of one caller's stream of messages as server-sent events.
struct MessageStream {
    gate: Arc<Gate>,
    token: Token,
    room: Arc<Room>,
    follower: Follower,
    /// The messages that are waiting to be sent. They are shared with all other readers, so a slow reader holds no
    /// copies.
    ready: VecDeque<Arc<Entry>>,
    has_ended: bool,
}

impl MessageStream {
    /// Returns the next event or heartbeat to send, or `None` when the stream ends.
    async fn next(&mut self) -> Option<Bytes> {
        if self.has_ended {
            return None;
        }
        if let Some(entry) = self.ready.pop_front() {
            return Some(entry.event.clone());
        }
        let found = tokio::select! {
            found = self.follower.next() => found,
            () = tokio::time::sleep(HEARTBEAT_INTERVAL) => Ok(Vec::new()),
            () = self.gate.stop.requested() => return None,
        };
        let found = found.map_err(Problem::from).and_then(|entries| self.check_token().map(|()| entries));
        match found {
            Ok(entries) => {
                self.ready.extend(entries);
                let next = self.ready.pop_front().map(|entry| entry.event.clone());
                Some(next.unwrap_or_else(|| Bytes::from_static(b":\n\n")))
            }
            Err(problem) => {
                self.has_ended = true;
                Some(error_event(&problem, self.follower.cut().map(Position::previous)))
            }
        }
    }

    /// Checks that the reader's token may still read the room, because it may have been withdrawn since the stream
    /// began.
    fn check_token(&self) -> Result<(), Problem> {
        let config = self.gate.usable_config()?;
        let mut known = config.token.iter().filter(|token| token.sha256 == self.token.sha256);
        if known.any(|token| token.allows(Action::Subscribe, &self.room.subject)) {
            return Ok(());
        }
        let message =
            format!("subscribe {}: token {:?} does not allow it any more", self.room.subject, self.token.name);
        Err(Problem::from(Failure::of_code(ErrorCode::Forbidden, message)))
    }
}

fn event_stream_response(reader: MessageStream) -> axum::response::Response {
    // A reader that is disconnected before its first message resumes from this id.
    let start = reader.room.is_stored.then(|| format!("id: {}\n\n", reader.follower.position().previous()));
    let start = stream::iter(start.map(|start| Ok(Bytes::from(start))));
    let events = stream::unfold(reader, |mut reader| async {
        let event = reader.next().await?;
        Some((Ok::<_, Infallible>(event), reader))
    });
    (EVENT_STREAM_HEADERS, Body::from_stream(start.chain(events))).into_response()
}
