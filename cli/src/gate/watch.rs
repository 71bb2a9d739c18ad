//! `GET /rooms/SUBJECT/keys`, `.../locks` and `.../schedules`: a snapshot, or a watch as server-sent events.

use std::convert::Infallible;
use std::iter;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::{MethodRouter, get};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use unibus_client::state::{Change, Entry, RoomState, Snapshot, StateError, StateKind, Watch};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::RoomId;
use unibus_proto::limits::STATE_NAME_BYTES_MAX;
use unibus_proto::subject::Subject;

use super::Gate;
use super::config::Action;
use super::events::{EVENT_STREAM_HEADERS, HEARTBEAT_INTERVAL, LAST_EVENT_ID_HEADER, accepts_events, error_event};
use super::problem::Problem;
use super::request::{QueryOptions, parse_subject};
use super::routes::{HandlerResult, raw_json_response};
use crate::operations::state::rights::Right;
use crate::operations::state::{self, StateSource, describe};

/// Maximum number of listings (snapshots) of a room's keys, locks or schedules that are read from the cluster
/// concurrently. The count is limited because the size of a listing is unknown until it has been read.
const CONCURRENT_READS_MAX: usize = 8;
/// Maximum total memory, in KiB, of the listings of keys, locks and schedules that are being sent to callers. It is
/// twice the most that one room can hold.
const SNAPSHOTS_KIB_MAX: usize = 128 << 10;
/// Approximate memory use of one key, lock or schedule in bytes, not counting its value.
const ENTRY_OVERHEAD_BYTES: usize = 1 << 10;
/// Maximum time that a listing of keys, locks or schedules waits for its turn to be read, and again for the memory to
/// be sent.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Chunks of a response body, which are rendered lazily as the caller reads them.
type BodyChunks = Box<dyn Iterator<Item = Bytes> + Send>;

/// Limits how many listings (snapshots) of keys, locks or schedules are read at once, and how much memory they use
/// while they are sent.
pub struct SnapshotLimits {
    reads: Arc<Semaphore>,
    memory: Arc<Semaphore>,
}

impl Default for SnapshotLimits {
    fn default() -> Self {
        Self {
            reads: Arc::new(Semaphore::new(CONCURRENT_READS_MAX)),
            memory: Arc::new(Semaphore::new(SNAPSHOTS_KIB_MAX)),
        }
    }
}

async fn acquire_permits(pool: &Arc<Semaphore>, count: usize) -> Result<OwnedSemaphorePermit, Problem> {
    let permit = timeout(PERMIT_TIMEOUT, pool.clone().acquire_many_owned(count as u32)).await;
    permit.ok().and_then(Result::ok).ok_or_else(|| {
        let message = "the gate is sending too many other lists of keys, locks or schedules";
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, ErrorCode::Overloaded, message)
    })
}

/// Returns the `GET` handler that lists or watches a room's keys, locks or schedules, depending on `kind`.
pub fn list_or_watch_route(kind: StateKind) -> MethodRouter<Arc<Gate>> {
    get(move |State(gate): State<Arc<Gate>>, Path(room): Path<String>, request: Request| {
        list_or_watch_entries(gate, room, kind, request)
    })
}

async fn list_or_watch_entries(gate: Arc<Gate>, room: String, kind: StateKind, request: Request) -> HandlerResult {
    let (parts, _) = request.into_parts();
    let reader = ListRequest { gate, headers: parts.headers, room: parse_subject(&room)?, kind };
    reader.authorize()?;
    let mut options = QueryOptions::of(&parts.uri)?;
    let prefix = options.take("prefix", |prefix| match prefix.len() {
        ..=STATE_NAME_BYTES_MAX => Ok(prefix.to_owned()),
        found => Err(format!("found {found} bytes, but a name has at most {STATE_NAME_BYTES_MAX}")),
    });
    let prefix = &prefix?.unwrap_or_default();
    options.finish("prefix")?;
    if accepts_events(&reader.headers) {
        return reader.follow(prefix).await;
    }

    let _turn = acquire_permits(&reader.gate.snapshots.reads, 1).await?;
    let snapshot = state::list(StateSource::Cached(&reader.gate.rooms, &reader.room), kind, prefix).await?;
    let pieces = reader.render(snapshot).await?.map(Ok::<_, Infallible>);
    Ok(([(header::CACHE_CONTROL, "no-store")], raw_json_response(Body::from_stream(stream::iter(pieces))))
        .into_response())
}

/// Parses the `Last-Event-ID` header into the room id and the revision of the last event that the reader has received.
fn parse_last_event_id(headers: &HeaderMap) -> Result<Option<(RoomId, u64)>, Problem> {
    let Some(id) = headers.get(LAST_EVENT_ID_HEADER) else { return Ok(None) };
    let parts = id.to_str().ok().and_then(|id| id.split_once('@'));
    let parsed = parts.and_then(|(revision, room)| Some((room.parse().ok()?, revision.parse().ok()?)));
    parsed.map(Some).ok_or_else(|| {
        Problem::invalid(format!(
            "the {LAST_EVENT_ID_HEADER} header is invalid: expected the id of the last event, as REVISION@ROOM_ID"
        ))
    })
}

/// Renders a key, lock or schedule as JSON. Its value is in the field `text`, or in `base64` if it is not UTF-8.
pub fn render_entry(entry: &Entry) -> Value {
    let mut shown = describe(entry);
    if entry.kind() == StateKind::Schedule {
        let headers = entry.headers().iter().map(|header| json!({ "name": header.name, "value": header.value }));
        shown["headers"] = headers.collect();
    }
    if let Ok(value) = entry.value() {
        match std::str::from_utf8(value) {
            Ok(text) => shown["text"] = text.into(),
            Err(_) => shown["base64"] = BASE64.encode(value).into(),
        }
    }
    shown
}

/// Renders the id with which an event ends.
fn event_id(revision: u64, room: RoomId) -> String {
    format!("id: {revision}@{room}\n\n")
}

fn single_chunk(text: impl Into<Bytes>) -> BodyChunks {
    Box::new(iter::once(text.into()))
}

/// A request that lists or watches the keys, locks or schedules of a room.
struct ListRequest {
    gate: Arc<Gate>,
    headers: HeaderMap,
    room: Subject,
    kind: StateKind,
}

impl ListRequest {
    fn authorize(&self) -> Result<(), Problem> {
        self.gate.authorize(&self.headers, Action::State(Right::to_list(self.kind)), &self.room).map(drop)
    }

    /// Renders a snapshot of a room's keys, locks or schedules as one line of JSON. Its size counts towards the gate's
    /// memory limit until it has been sent.
    async fn render(&self, snapshot: Snapshot) -> Result<BodyChunks, Problem> {
        let Snapshot { revision, entries, .. } = snapshot;
        let bytes: usize = entries.iter().map(|entry| ENTRY_OVERHEAD_BYTES + entry.value().map_or(0, Bytes::len)).sum();
        let memory = acquire_permits(&self.gate.snapshots.memory, (bytes >> 10).min(SNAPSHOTS_KIB_MAX / 2)).await?;

        let start = format!(
            "{{\"schema\":\"unibus.gate.v1.entries\",\"subject\":\"{}\",\"revision\":{revision},\"entries\":[",
            self.room
        );
        let entries = entries.into_iter().enumerate().map(|(at, entry)| {
            let comma = if at > 0 { "," } else { "" };
            Bytes::from(format!("{comma}{}", render_entry(&entry)))
        });
        let end = iter::once_with(move || {
            drop(memory);
            Bytes::from_static(b"]}\n")
        });
        Ok(Box::new(single_chunk(start).chain(entries).chain(end)))
    }

    /// Renders a change of a key, lock or schedule as a server-sent event. The data is one line of JSON, so a name or
    /// value cannot inject another event.
    async fn event(&self, room: RoomId, change: Change) -> Result<BodyChunks, Problem> {
        // A reader that is cut off within an event has not seen its id yet.
        let id = event_id(change.revision(), room);
        let (name, data) = match change {
            Change::Snapshot(snapshot) => ("snapshot", self.render(snapshot).await?),
            Change::Put(entry) => ("put", single_chunk(format!("{}\n", render_entry(&entry)))),
            Change::Removed { name, revision, user } => {
                ("removed", single_chunk(format!("{}\n", json!({ "name": name, "revision": revision, "user": user }))))
            }
            _ => return Ok(Box::new(iter::empty())),
        };
        Ok(Box::new(single_chunk(format!("event: {name}\ndata: ")).chain(data).chain(single_chunk(id))))
    }

    /// Responds with a stream of server-sent events for the entries under `prefix`.
    async fn follow(self, prefix: &str) -> HandlerResult {
        let last = parse_last_event_id(&self.headers)?;
        let kind = self.kind;
        let begin = |state: RoomState| async move {
            let room = state.room_id();
            let mut watch = state.watch_of(kind, prefix);
            // The changes of a room that was created again do not remove the entries of the earlier one.
            match last.filter(|(seen, _)| *seen == room) {
                Some((_, revision)) => Ok((room, None, watch.after(revision))),
                None => Ok((room, Some(watch.next().await?), watch)),
            }
        };
        let _turn = acquire_permits(&self.gate.snapshots.reads, 1).await?;
        let (room, snapshot, watch) = self.gate.rooms.with_state(&self.room, begin).await??;
        let first = match snapshot {
            Some(snapshot) => self.event(room, snapshot).await?,
            // Each stream begins without an id, so a heartbeat would make the reader forget its place.
            None => single_chunk(last.map(|(_, revision)| event_id(revision, room)).unwrap_or_default()),
        };

        let rest = stream::unfold(Some((self, watch_to_stream(watch))), move |open| async move {
            let (reader, mut changes) = open?;
            let change = tokio::select! {
                change = changes.next() => change,
                () = tokio::time::sleep(HEARTBEAT_INTERVAL) => None,
                () = reader.gate.stop.requested() => return None,
            };
            Some(match reader.event_or_heartbeat(room, change).await {
                Ok(pieces) => (pieces, Some((reader, changes))),
                Err(problem) => (single_chunk(error_event(&problem, None)), None),
            })
        });
        let pieces = stream::iter(first).chain(rest.flat_map(stream::iter)).map(Ok::<_, Infallible>);
        Ok((EVENT_STREAM_HEADERS, Body::from_stream(pieces)).into_response())
    }

    /// Renders `change` as an event, or a heartbeat if there is no change. Fails if the token has been withdrawn.
    async fn event_or_heartbeat(
        &self,
        room: RoomId,
        change: Option<Result<Change, StateError>>,
    ) -> Result<BodyChunks, Problem> {
        self.authorize()?;
        match change {
            Some(change) => self.event(room, change?).await,
            None => Ok(single_chunk(":\n\n")),
        }
    }
}

/// Turns a watch on keys, locks or schedules into a stream of changes. The stream keeps its unfinished read between
/// polls, so sending a heartbeat does not restart a slow read.
fn watch_to_stream(watch: Watch) -> BoxStream<'static, Result<Change, StateError>> {
    stream::unfold(watch, |mut watch| async move { Some((watch.next().await, watch)) }).boxed()
}
