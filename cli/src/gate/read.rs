//! `GET /rooms/SUBJECT`: a range, a range with a wait for new messages, or server-sent events.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, header};
use axum::response::IntoResponse;
use bytes::Bytes;
use futures::{StreamExt, stream};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

use super::Gate;
use super::config::{Token, Verb};
use super::problem::Problem;
use super::request::{Options, subject};
use super::routes::{Answered, json};
use crate::parse::{self, StartAt};
use crate::rooms::entry::Entry;
use crate::rooms::room::{IfDeleted, Page, Room};
use crate::rooms::tail::Follower;
use crate::session::During;

/// Default and largest number of messages in an answer.
const LIMIT: u64 = 100;
const LIMIT_MAX: u64 = 1_000;
/// The lowest sequence that a message can have.
const FIRST: u64 = 1;
/// The longest wait for a message.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Interval of signs of life; proxies close connections that are silent for longer.
pub const BEAT: Duration = Duration::from_secs(15);
/// The type of an answer with events.
pub const EVENTS: &str = "text/event-stream";
/// Without the last header, nginx holds events back until its buffer is full.
pub const EVENTS_HEAD: [(&str, &str); 3] =
    [("content-type", EVENTS), ("cache-control", "no-store"), ("x-accel-buffering", "no")];
/// The header that names the last event that a reader has seen.
pub const LAST_EVENT: &str = "last-event-id";

/// Reads a room.
pub async fn read(State(gate): State<Arc<Gate>>, Path(room): Path<String>, request: Request) -> Answered {
    let (parts, _) = request.into_parts();
    let room = subject(&room)?;
    let token = gate.authorize(&parts.headers, Verb::Subscribe, &room)?;
    let mut options = Options::of(&parts.uri)?;
    let from = options.take("from", parse::start_at)?;
    let last = options.number("last", 1..=LIMIT_MAX)?;
    let limit = options.number("limit", 1..=LIMIT_MAX)?;
    let wait = options.take("wait", parse::duration)?;
    let history = options.number("history", 0..=u64::MAX)?;
    let room_id = options.take("room_id", |text| text.parse::<RoomId>().map_err(|error| error.to_string()))?;
    options.finish("from, history, last, limit, room_id, wait")?;
    if from.is_some() && last.is_some() {
        return Err(Problem::invalid("found both `from` and `last`, expected one of them"));
    }
    let room = gate.rooms.get(&room).await?;
    if room_id.is_some_and(|id| id != room.id) && matches!(from, Some(StartAt::Sequence(next)) if next > FIRST) {
        return Err(other_room(&room));
    }
    if let (Some(StartAt::Sequence(from)), Some(history)) = (from, history)
        && let Some((_, problem)) = cut_before(&room, from, history).await?
    {
        return Err(problem);
    }
    let from = match last {
        Some(count) => Some(StartAt::Sequence(room.place_of_last(count).await?)),
        None => from,
    };
    let deleted = if last.is_some() { IfDeleted::Skip } else { IfDeleted::Fail };
    let accepts = parts.headers.get(header::ACCEPT).and_then(|kinds| kinds.to_str().ok()).unwrap_or_default();
    if accepts.contains(EVENTS) {
        let resumed = last_event(&parts.headers)?;
        if let Some(next) = resumed
            && let Some((cut, problem)) = cut_before_event(&room, next).await?
        {
            return Ok((EVENTS_HEAD, error_event(&problem, Some(cut))).into_response());
        }
        let from = resumed.map(StartAt::Sequence).or(from).unwrap_or(StartAt::Latest);
        let next = place(&room, from).await?;
        let follower = room.follow(next, if resumed.is_some() { IfDeleted::Fail } else { deleted }).await?;
        let first = if next == Some(0) { room.floor().await? } else { follower.position() };
        return Ok(events(Reader { gate, token, room, follower, ready: VecDeque::new(), is_over: false }, first));
    }
    let wait = wait.unwrap_or_default().min(WAIT_MAX);
    let limit = limit.unwrap_or(LIMIT) as usize;
    let page = range(&gate, &room, from.unwrap_or(StartAt::Earliest), deleted, limit, wait).await?;
    // The token may have been withdrawn during the wait.
    gate.authorize(&parts.headers, Verb::Subscribe, &room.subject)?;
    Ok(page)
}

/// The room's cut and its explanation, if a position of an earlier history lies behind it.
async fn cut_before(room: &Room, from: u64, history: u64) -> Result<Option<(u64, Problem)>, Problem> {
    let step = format!("read {}", room.subject);
    let cut = room.bus.client().find_cut(room.id, history).await.during(&step)?;
    let Some(Sequence(cut)) = cut.filter(|cut| cut.0 < from) else { return Ok(None) };
    let current = room.bus.room_by_id(room.id).await.during(&step)?.history;
    let message = format!(
        "{step}: the cluster was restored, and has lost the entries from sequence {cut} on; new entries get those \
         sequences again, so continue with from={cut}&history={current}"
    );
    Ok(Some((cut, Problem::from(crate::exit::Failure::of_code(ErrorCode::OutOfRange, message)))))
}

/// Like [`cut_before`], for a position that does not name its timeline. If in doubt, a reader gets messages twice.
async fn cut_before_event(room: &Room, next: u64) -> Result<Option<(u64, Problem)>, Problem> {
    let Some(earlier) = room.earlier_timeline_at(next).filter(|_| next > FIRST) else { return Ok(None) };
    if earlier.room == room.id {
        return cut_before(room, next, earlier.history).await;
    }
    Ok(Some((FIRST, other_room(room))))
}

/// Explains that a position belongs to an earlier room with the same subject.
fn other_room(room: &Room) -> Problem {
    let message = format!(
        "read {}: the subject stands for another room now, whose sequences begin again, so continue with from={FIRST}",
        room.subject
    );
    Problem::from(crate::exit::Failure::of_code(ErrorCode::OutOfRange, message))
}

/// The sequence after the last event that a reader has seen.
fn last_event(headers: &HeaderMap) -> Result<Option<u64>, Problem> {
    let Some(id) = headers.get(LAST_EVENT) else { return Ok(None) };
    let id = id.to_str().ok().and_then(|id| id.parse::<u64>().ok());
    let problem = || {
        Problem::invalid(format!(
            "the {LAST_EVENT} header is invalid: expected a number, the id of the last event that you received"
        ))
    };
    Ok(Some(id.ok_or_else(problem)?.saturating_add(1)))
}

/// The sequence that a start stands for; `None` for new messages only.
async fn place(room: &Room, from: StartAt) -> Result<Option<u64>, Problem> {
    match from {
        StartAt::Latest => Ok(None),
        StartAt::Earliest => Ok(Some(0)),
        StartAt::Sequence(_) if !room.is_stored => Ok(None),
        StartAt::Sequence(sequence) => {
            let head = room.head().await?;
            if sequence > head + 1 {
                let message = format!(
                    "read {}: cannot start at sequence {sequence}, because the room's highest sequence is {head}",
                    room.subject
                );
                return Err(Problem::from(crate::exit::Failure::of_code(ErrorCode::OutOfRange, message)));
            }
            Ok(Some(sequence))
        }
    }
}

async fn range(
    gate: &Gate,
    room: &Arc<Room>,
    from: StartAt,
    deleted: IfDeleted,
    limit: usize,
    wait: Duration,
) -> Answered {
    let history = room.known_history();
    let next = place(room, from).await?;
    let stored = match next {
        Some(next) if room.is_stored && (next == 0 || next <= room.head().await?) => {
            Some(room.history(next, deleted, limit).await?)
        }
        _ => None,
    };
    let page = match stored {
        Some(page) if !page.entries.is_empty() || wait.is_zero() => page,
        _ if wait.is_zero() => {
            let next = if let Some(next) = next { next } else { room.head().await? + 1 };
            Page { entries: Vec::new(), next }
        }
        stored => {
            let mut follower = room.follow(stored.map(|page| page.next).or(next), deleted).await?;
            let mut entries = tokio::select! {
                entries = follower.next() => entries?,
                () = tokio::time::sleep(wait) => Vec::new(),
                () = gate.stop.wanted() => Vec::new(),
            };
            entries.truncate(limit);
            let next = entries.last().map_or(follower.position(), |entry| entry.place + 1);
            Page { entries, next }
        }
    };
    Ok(json(render(room, &page, history)))
}

/// The messages as one JSON object.
fn render(room: &Room, page: &Page, history: u64) -> Vec<u8> {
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
    let next = if room.is_stored { page.next.to_string() } else { "null".into() };
    let end = format!("],\"room_id\":\"{}\",\"history\":{history},\"next\":{next}}}\n", room.id);
    text.extend_from_slice(end.as_bytes());
    text
}

/// A reader of events.
struct Reader {
    gate: Arc<Gate>,
    token: Token,
    room: Arc<Room>,
    follower: Follower,
    /// Shared with all other readers, so a slow one holds no copies.
    ready: VecDeque<Arc<Entry>>,
    is_over: bool,
}

impl Reader {
    /// The next piece of the answer; `None` ends it.
    async fn next(&mut self) -> Option<Bytes> {
        if self.is_over {
            return None;
        }
        if let Some(entry) = self.ready.pop_front() {
            return Some(entry.event.clone());
        }
        let found = tokio::select! {
            found = self.follower.next() => found,
            () = tokio::time::sleep(BEAT) => Ok(Vec::new()),
            () = self.gate.stop.wanted() => return None,
        };
        let found = found.map_err(Problem::from).and_then(|entries| self.check_token().map(|()| entries));
        match found {
            Ok(entries) => {
                self.ready.extend(entries);
                let next = self.ready.pop_front().map(|entry| entry.event.clone());
                Some(next.unwrap_or_else(|| Bytes::from_static(b":\n\n")))
            }
            Err(problem) => {
                self.is_over = true;
                Some(error_event(&problem, self.follower.cut()))
            }
        }
    }

    /// Checks that the token still allows it, as the token may have been withdrawn.
    fn check_token(&self) -> Result<(), Problem> {
        let config = self.gate.usable_config()?;
        let mut known = config.token.iter().filter(|token| token.sha256 == self.token.sha256);
        if known.any(|token| token.allows(Verb::Subscribe, &self.room.subject)) {
            return Ok(());
        }
        let message =
            format!("subscribe {}: token {:?} does not allow it any more", self.room.subject, self.token.name);
        Err(Problem::from(crate::exit::Failure::of_code(ErrorCode::Forbidden, message)))
    }
}

/// The event that ends a stream. A browser reconnects with its id, and so continues at the cut of a restore.
pub fn error_event(problem: &Problem, cut: Option<u64>) -> Bytes {
    let id = cut.map(|cut| format!("id: {}\n", cut.saturating_sub(1))).unwrap_or_default();
    format!("{id}event: error\ndata: {}\n\n", problem.to_json()).into()
}

fn events(reader: Reader, first: u64) -> axum::response::Response {
    // A reader that is disconnected before its first message resumes from this id.
    let start = reader.room.is_stored.then(|| format!("id: {}\n\n", first.saturating_sub(1)));
    let start = stream::iter(start.map(|start| Ok(Bytes::from(start))));
    let events = stream::unfold(reader, |mut reader| async {
        let event = reader.next().await?;
        Some((Ok::<_, Infallible>(event), reader))
    });
    (EVENTS_HEAD, Body::from_stream(start.chain(events))).into_response()
}
