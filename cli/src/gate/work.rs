//! Consumers and requests: `PUT` and `POST /rooms/SUBJECT/consumers/NAME`, and `POST /rooms/SUBJECT/ask`.
//!
//! Consumers belong to the gate's user: every token that may read the room shares them, except those of forwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, StatusCode};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use unibus_client::{ErrorCode, Job, JobOutcome, Jobs, LeasedJob, Message, MessageRef, Position};
use unibus_proto::id::ConsumerName;
use unibus_proto::limits::{BODY_BYTES_MAX, CONSUMERS_PER_USER_MAX, DELAY_MS_MAX, UNACKED_MAX};
use unibus_proto::subject::Subject;
use unibus_proto::v1::ConsumerSettings;

use super::Gate;
use super::config::Action;
use super::problem::Problem;
use super::publish;
use super::request::{QueryOptions, parse_subject};
use super::routes::{HandlerResult, json_response_with_schema};
use crate::base::parse::{self, StartAt};
use crate::operations::open_rooms::entry::{describe, describe_deferred, describe_notice, describe_with_position};
use crate::operations::open_rooms::room::Room;
use crate::session::During;

/// Maximum time that a request may wait for a job or for a reply.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Default time for which `POST /rooms/SUBJECT/ask` waits for a reply.
const ASK_WAIT_DEFAULT: Duration = Duration::from_secs(10);
/// Maximum body size, in bytes, of a request that reports the outcomes of fetched jobs.
const SETTLE_BODY_BYTES_MAX: usize = 64 << 10;
/// Maximum number of positions of one settle request that the nodes are asked about at a time.
const POSITION_CHECKS_AT_ONCE: usize = 16;

/// Returns the room's cached handle for fetching and settling the jobs of the consumer `name`, and creates it if
/// needed.
fn cached_consumer_handle(room: &Room, name: ConsumerName) -> crate::base::exit::Result<Jobs> {
    let mut workers = room.workers.lock();
    if let Some(jobs) = workers.get(&name) {
        return Ok(jobs.clone());
    }
    let jobs = room.bus.worker(room.subject.as_str(), name.as_str()).in_room(room.id).jobs()?;
    // A user cannot have more consumers than this, so some cached names are misspelt or belong to removed consumers.
    if workers.len() >= CONSUMERS_PER_USER_MAX {
        workers.pop_first();
    }
    workers.insert(name, jobs.clone());
    Ok(jobs)
}

/// Parses the room and the consumer name from a request path. Fails if the token may not read the room, or if the
/// consumer belongs to a forward.
fn authorize_consumer(
    gate: &Gate,
    headers: &HeaderMap,
    room: &str,
    name: &str,
) -> Result<(Subject, ConsumerName), Problem> {
    let (room, name) = (parse_subject(room)?, name.parse().map_err(|error| Problem::invalid(format!("{error}")))?);
    gate.authorize(headers, Action::Subscribe, &room)?;
    if gate.config().forward.iter().any(|forward| forward.owns(&room, &name)) {
        let message = format!("the consumer {name} of {room} belongs to a forward, which would miss these messages");
        return Err(Problem::new(StatusCode::FORBIDDEN, ErrorCode::Forbidden, message).remedy("choose another name"));
    }
    Ok((room, name))
}

/// Creates a consumer; an existing one stays unchanged.
pub async fn create_consumer(
    State(gate): State<Arc<Gate>>,
    Path((room, name)): Path<(String, String)>,
    request: Request,
) -> HandlerResult {
    let (room, name) = authorize_consumer(&gate, request.headers(), &room, &name)?;
    let mut options = QueryOptions::of(request.uri())?;
    let from = options.take("from", parse::start_at)?;
    options.finish("from")?;
    let room = gate.rooms.get_fresh(&room).await?;
    let moves = matches!(from, Some(StartAt::Message(_)));
    let start = match from {
        Some(from) => Some(from.resolve(room.bus.client(), room.id).await.during(format!("put consumer {name}"))?),
        None => None,
    };
    // No token may purge, whatever the gate's user may.
    let client = room.bus.client().keeping_skipped_jobs();
    let put = client.change_consumer(room.id, &name, ConsumerSettings::default(), start, moves);
    let (consumer, answer) = put.await.during(format!("put consumer {name} of {}", room.subject))?;
    Ok(json_response_with_schema(
        "consumer",
        json!({ "name": consumer.name, "next": consumer.next_sequence, "created": answer.created }),
    ))
}

/// Fetches jobs from a consumer. With the option `wait`, it waits until at least one job is available.
pub async fn fetch_jobs(
    State(gate): State<Arc<Gate>>,
    Path((room, name)): Path<(String, String)>,
    request: Request,
) -> HandlerResult {
    let (request, _) = request.into_parts();
    let (room, name) = authorize_consumer(&gate, &request.headers, &room, &name)?;
    let mut options = QueryOptions::of(&request.uri)?;
    let count = options.number("count", 1..=100)?.unwrap_or(1) as u32;
    let wait = options.take("wait", parse::duration)?.unwrap_or_default().min(WAIT_MAX);
    options.finish("count, wait")?;
    let token = gate.authorize(&request.headers, Action::Subscribe, &room)?;
    // Each token has keys of its own, and a key cannot contain a line break.
    let key = publish::parse_idempotency_key(&request.headers)?.map(|key| format!("{}\n{key}", token.name));
    let step = format!("fetch from {name} of {room}");
    let mut room = gate.rooms.get(&room).await?;
    let (jobs, timeline, fetched) = loop {
        let timeline = timeline_id(&room);
        let jobs = cached_consumer_handle(&room, name.clone())?;
        let fetched = tokio::select! {
            fetched = fetch_without_renewal(&jobs, key.as_deref(), count, wait) => fetched,
            () = gate.stop.requested() => Ok(Vec::new()),
        };
        let is_closed = fetched.as_ref().is_err_and(|error| error.code == ErrorCode::RoomClosed);
        let successor = if is_closed { gate.rooms.get_fresh(&room.subject).await.ok() } else { None };
        match successor.filter(|successor| successor.id != room.id) {
            Some(successor) => room = successor,
            None => break (jobs, timeline, fetched.during(&step)?),
        }
    };
    // The token may have been withdrawn during the wait.
    if let Err(problem) = authorize_consumer(&gate, &request.headers, room.subject.as_str(), name.as_str()) {
        let sequences = fetched.iter().map(|job| job.message.sequence).collect();
        // After a failure, the jobs are delivered again when their leases end.
        drop(jobs.settle_sequences(sequences, JobOutcome::Release).await);
        return Err(problem);
    }

    let mut notices = Vec::new();
    for notice in jobs.take_notices() {
        gate.log_warning(notice.warning().code.with(format!("consumer {name}: {notice}")));
        notices.push(describe_notice(&notice));
    }
    notices.extend(jobs.take_deferred().iter().map(|(message, refusal)| describe_deferred(message, *refusal)));
    let messages: Vec<_> = fetched.iter().map(describe_job).collect();
    Ok(json_response_with_schema("fetched", json!({ "messages": messages, "timeline": timeline, "notices": notices })))
}

/// Fetches jobs for an HTTP caller. Their leases are not extended, because the gate cannot tell whether the caller is
/// still working on them.
async fn fetch_without_renewal(
    jobs: &Jobs,
    key: Option<&str>,
    count: u32,
    wait: Duration,
) -> Result<Vec<Job>, unibus_client::Error> {
    match key {
        Some(key) => Box::pin(jobs.fetch_detached(key, count, wait)).await,
        None => Ok(jobs.fetch(count, wait).await?.into_iter().map(LeasedJob::detach).collect()),
    }
}

/// Returns a string that identifies the room's current sequence numbering. It changes when the room is created again or
/// the cluster is restored.
fn timeline_id(room: &Room) -> String {
    format!("{}-{}", room.id, room.known_history())
}

/// Renders a job as JSON: its message, and how many times it has been delivered.
fn describe_job(job: &Job) -> Value {
    let mut value = describe_with_position(&job.message, Some(job.position), None);
    value["deliveries"] = job.deliveries.into();
    value
}

/// A job as a settle request names it: by position, or by sequence number. A number such as `12.0` is accepted too.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "Value")]
struct JobRef(MessageRef);

impl TryFrom<Value> for JobRef {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        let whole = value.as_f64().filter(|float| float.fract() == 0.0 && (0.0..u64::MAX as f64).contains(float));
        let sequence = value.as_u64().or(whole.map(|whole| whole as u64)).map(MessageRef::from);
        let position = value.as_str().and_then(|text| text.parse().ok()).map(MessageRef::Position);
        sequence.or(position).map(Self).ok_or_else(|| format!("found {value}, expected a sequence or a position"))
    }
}

impl JobRef {
    /// Returns the job's position, or `None` if the job is named by a plain sequence number.
    fn position(&self) -> Option<Position> {
        if let MessageRef::Position(position) = self.0 { Some(position) } else { None }
    }
}

/// Returns whether a rollback of all disks has lost the job at any of `positions`, which are of the room's current
/// history.
async fn has_lost_job(room: &Room, positions: &[Position]) -> Result<bool, unibus_client::Error> {
    // Jobs that were stored at the same time share a dated history, and the last of them is lost first.
    let mut last_by_history = BTreeMap::<u64, Position>::new();
    for position in positions.iter().filter(|position| position.history != room.known_history()) {
        let last = last_by_history.entry(position.history).or_insert(*position);
        last.sequence = last.sequence.max(position.sequence);
    }
    let checks: Vec<_> = last_by_history.into_values().map(|position| room.bus.check_kept(position).boxed()).collect();
    match stream::iter(checks).buffer_unordered(POSITION_CHECKS_AT_ONCE).try_collect::<()>().await {
        Err(error) if error.code == ErrorCode::OutOfRange => Ok(true),
        checked => checked.map(|()| false),
    }
}

/// The JSON body with which an HTTP worker reports the outcomes of its jobs. It has one list of jobs for each outcome.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Settled {
    done: Vec<JobRef>,
    retry: Vec<JobRef>,
    /// The delay before the jobs in `retry` are delivered again. It overrides the consumer's retry delay.
    retry_in_seconds: Option<f64>,
    dead: Vec<JobRef>,
    /// The deprecated name of `retry`.
    later: Vec<JobRef>,
    /// The deprecated name of `dead`.
    failed: Vec<JobRef>,
    /// The `timeline` value from the response that delivered these jobs. The request fails if the value has changed
    /// since, because the cluster was restored or the room recreated.
    timeline: Option<String>,
}

fn retry_outcome_after(seconds: f64) -> Result<JobOutcome, Problem> {
    let delay_max = Duration::from_millis(DELAY_MS_MAX);
    let delay = Duration::try_from_secs_f64(seconds).ok().filter(|delay| *delay <= delay_max);
    let invalid =
        || Problem::invalid(format!("retry_in_seconds: found {seconds}, expected 0 to {}", delay_max.as_secs()));
    delay.map(JobOutcome::RetryIn).ok_or_else(invalid)
}

/// Settles fetched jobs: acknowledges them, asks for a retry, or makes them dead letters.
pub async fn settle_jobs(
    State(gate): State<Arc<Gate>>,
    Path((room, name)): Path<(String, String)>,
    request: Request,
) -> HandlerResult {
    let (room, name) = authorize_consumer(&gate, request.headers(), &room, &name)?;
    let (parts, body) = request.into_parts();
    let held = gate.memory.read(&parts.headers, body, SETTLE_BODY_BYTES_MAX).await?;
    let wrong = |error| {
        Problem::invalid(format!(
            "the request body is invalid: {error}; expected a JSON object with lists of sequence numbers, such as \
             {{\"done\": [12], \"retry\": [], \"dead\": []}}"
        ))
    };
    let settled: Settled = serde_json::from_slice(&held.bytes).map_err(wrong)?;
    let Settled { done, retry, retry_in_seconds, dead, later, failed, timeline: fetched_in } = settled;
    let retried = retry_in_seconds.map_or(Ok(JobOutcome::Retry), retry_outcome_after)?;
    let retry = [retry, later].concat();
    let dead = [dead, failed].concat();
    let count = done.len() + retry.len() + dead.len();
    if count == 0 || count > UNACKED_MAX as usize {
        return Err(Problem::invalid(format!("found {count} sequences, expected 1 to {UNACKED_MAX}")));
    }
    let mut room = gate.rooms.get(&room).await?;
    let step = format!("settle messages of {name} of {}", room.subject);
    let named = done.iter().chain(&retry).chain(&dead);
    let positions: Vec<Position> = named.filter_map(JobRef::position).collect();
    let is_stale = |room: &Room| {
        let is_current =
            |position: &Position| position.room_id == room.id && position.is_in_history(room.known_history());
        !positions.iter().all(is_current) || fetched_in.as_ref().is_some_and(|timeline| *timeline != timeline_id(room))
    };
    if is_stale(&room) {
        // Another gate may have seen the change first.
        room = gate.rooms.get_fresh(&room.subject).await?;
    }
    if is_stale(&room) || has_lost_job(&room, &positions).await.during(&step)? {
        let message = format!(
            "{step}: the room was created again, or the cluster was restored, since these messages were fetched, so \
             their sequences may name other messages; nothing was changed"
        );
        let problem = Problem::new(StatusCode::GONE, ErrorCode::RoomClosed, message);
        return Err(problem.remedy("drop these results, and fetch again"));
    }
    let jobs = cached_consumer_handle(&room, name)?;
    for (list, outcome) in [(done, JobOutcome::Done), (dead, JobOutcome::DeadLetter), (retry, retried)] {
        jobs.settle_sequences(list.into_iter().map(|job| job.0.sequence()).collect(), outcome).await.during(&step)?;
    }
    Ok(json_response_with_schema("settled", json!({ "count": count })))
}

/// Sends the body as a request to one of a room's repliers, and returns the reply.
pub async fn ask_replier(State(gate): State<Arc<Gate>>, Path(room): Path<String>, request: Request) -> HandlerResult {
    let room = parse_subject(&room)?;
    gate.authorize(request.headers(), Action::Publish, &room)?;
    gate.authorize(request.headers(), Action::Subscribe, &room)?;
    let (parts, body) = request.into_parts();
    let mut options = QueryOptions::of(&parts.uri)?;
    let wait = options.take("wait", parse::positive_duration)?.unwrap_or(ASK_WAIT_DEFAULT).min(WAIT_MAX);
    options.finish("wait")?;
    let held = gate.memory.read(&parts.headers, body, BODY_BYTES_MAX).await?;
    let found = gate.rooms.get(&room).await?;
    let step = format!("ask {room}");
    let reply = found.bus.request(room.as_str(), Message::new(held.bytes.clone()), wait).await.during(&step)?;
    let mut value: Value = describe(&reply.message, None);
    value["failed"] = reply.failed.into();
    Ok(json_response_with_schema("reply", value))
}
