//! Consumers and requests: `PUT` and `POST /rooms/SUBJECT/consumers/NAME`, and `POST /rooms/SUBJECT/ask`.
//!
//! Every token that may read the room uses the consumers that the gate's user has created or shares, except those of
//! forwards. No token gets that user's rights as an admin of the room.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, StatusCode};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use unibus_client::{ErrorCode, Job, JobOutcome, Jobs, LeasedJob, Message, Position};
use unibus_proto::id::ConsumerName;
use unibus_proto::limits::{BODY_BYTES_MAX, CONSUMERS_PER_USER_MAX, DELAY_MS_MAX, UNACKED_MAX};
use unibus_proto::request::TO;
use unibus_proto::subject::Subject;
use unibus_proto::v1::ConsumerSettings;

use super::Gate;
use super::config::Action;
use super::handle::{JobHandle, without_lease};
use super::problem::Problem;
use super::publish;
use super::request::{QueryOptions, parse_subject};
use super::routes::{HandlerResult, json_response_with_schema};
use crate::base::exit::{Failure, Happened};
use crate::base::parse;
use crate::operations::open_rooms::entry::{describe, describe_deferred, describe_notice};
use crate::operations::open_rooms::room::Room;
use crate::operations::request::request_failure;
use crate::session::During;

/// Maximum time that a request may wait for a job or for a reply.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Default time for which `POST /rooms/SUBJECT/ask` waits for a reply.
const ASK_WAIT_DEFAULT: Duration = Duration::from_secs(10);
/// Maximum number of jobs in one fetch.
const FETCH_JOBS_MAX: u64 = 100;
/// Maximum body size, in bytes, of a request that reports the outcomes of fetched jobs. It holds the handles of
/// [`UNACKED_MAX`] jobs.
const SETTLE_BODY_BYTES_MAX: usize = 128 << 10;
/// Maximum number of positions of one settle request that the nodes are asked about at a time.
const POSITION_CHECKS_AT_ONCE: usize = 16;

/// Returns the room's cached handle for fetching and settling the jobs of the consumer `name`, and creates it if
/// needed.
fn cached_consumer_handle(room: &Room, name: ConsumerName) -> crate::base::exit::Result<Jobs> {
    let mut workers = room.workers.lock();
    if let Some(jobs) = workers.get(&name) {
        return Ok(jobs.clone());
    }
    let jobs = room
        .bus
        .without_admin_rights()
        .worker(room.subject.as_str(), name.as_str())
        .in_room(room.id)
        .require_consumer()
        .content_max(0)
        .jobs()?;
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
    let from = options.take("from", |text| parse::start_at(without_lease(text)))?;
    options.finish("from")?;
    let room = gate.rooms.get_fresh(&room).await?;
    let start = match from {
        Some(from) => Some(from.resolve(room.bus.client(), room.id).await.during(format!("put consumer {name}"))?),
        None => None,
    };
    let bus = room.bus.without_admin_rights();
    let put = bus.client().change_consumer(room.id, &name, ConsumerSettings::default(), start, false);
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
    let count = options.number("count", 1..=FETCH_JOBS_MAX)?.unwrap_or(1) as u32;
    let wait = options.take("wait", parse::duration)?.unwrap_or_default().min(WAIT_MAX);
    options.finish("count, wait")?;
    let token = gate.authorize(&request.headers, Action::Subscribe, &room)?;
    // Each token has keys of its own, and a key cannot contain a line break.
    let key = publish::parse_idempotency_key(&request.headers)?.map(|key| format!("{}\n{key}", token.name));
    let step = format!("fetch from {name} of {room}");
    let mut room = gate.rooms.get(&room).await?;
    let (jobs, fetched) = loop {
        let jobs = cached_consumer_handle(&room, name.clone())?;
        let fetched = tokio::select! {
            fetched = fetch_without_renewal(&jobs, key.as_deref(), count, wait) => fetched,
            () = gate.stop.requested() => Ok(Vec::new()),
        };
        let is_closed = fetched.as_ref().is_err_and(|error| error.code == ErrorCode::RoomClosed);
        let successor = if is_closed { gate.rooms.get_fresh(&room.subject).await.ok() } else { None };
        match successor.filter(|successor| successor.id != room.id) {
            Some(successor) => room = successor,
            None => break (jobs, fetched.during(&step)?),
        }
    };
    // The token may have been withdrawn during the wait.
    if let Err(problem) = authorize_consumer(&gate, &request.headers, room.subject.as_str(), name.as_str()) {
        let deliveries: Vec<_> = fetched.iter().map(|job| JobHandle::of(job).delivery()).collect();
        // After a failure, the jobs are delivered again when their leases end.
        drop(jobs.settle_detached(&deliveries, JobOutcome::Release).await);
        return Err(problem);
    }

    let mut notices = Vec::new();
    for notice in jobs.take_notices() {
        gate.log_warning(notice.warning().code.with(format!("consumer {name}: {notice}")));
        notices.push(describe_notice(&notice));
    }
    notices.extend(jobs.take_deferred().iter().map(|(message, refusal)| describe_deferred(message, *refusal)));
    let messages: Vec<_> = fetched.iter().map(describe_job).collect();
    Ok(json_response_with_schema("fetched", json!({ "messages": messages, "notices": notices })))
}

/// Fetches jobs for an HTTP caller. The caller renews their leases itself, because the gate cannot tell whether it is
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

/// Renders a job as JSON: its message, its handle as the `position`, and how many times it has been delivered.
fn describe_job(job: &Job) -> Value {
    let mut value = describe(&job.message, None);
    value["position"] = JobHandle::of(job).to_string().into();
    value["deliveries"] = job.deliveries.into();
    value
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
    done: Vec<JobHandle>,
    retry: Vec<JobHandle>,
    /// The delay before the jobs in `retry` are delivered again. It overrides the consumer's retry delay.
    retry_in_seconds: Option<f64>,
    dead: Vec<JobHandle>,
    /// The jobs that are still being worked on, whose ack wait begins again.
    renew: Vec<JobHandle>,
}

fn retry_outcome_after(seconds: f64) -> Result<JobOutcome, Problem> {
    let delay_max = Duration::from_millis(DELAY_MS_MAX);
    let delay = Duration::try_from_secs_f64(seconds).ok().filter(|delay| *delay <= delay_max);
    let invalid =
        || Problem::invalid(format!("retry_in_seconds: found {seconds}, expected 0 to {}", delay_max.as_secs()));
    delay.map(JobOutcome::RetryIn).ok_or_else(invalid)
}

/// Settles fetched jobs: acknowledges them, asks for a retry, makes them dead letters, or renews their leases.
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
            "the request body is invalid: {error}; expected a JSON object such as {{\"done\": [POSITION]}}, with the \
             unchanged `position` of each fetched job"
        ))
    };
    let Settled { done, retry, retry_in_seconds, dead, renew } = serde_json::from_slice(&held.bytes).map_err(wrong)?;
    let retried = retry_in_seconds.map_or(Ok(JobOutcome::Retry), retry_outcome_after)?;
    let positions: Vec<_> = [&done, &retry, &dead, &renew].into_iter().flatten().map(|job| job.position).collect();
    let count = positions.len();
    if count == 0 || count > UNACKED_MAX as usize {
        return Err(Problem::invalid(format!("found {count} jobs, expected 1 to {UNACKED_MAX}")));
    }
    let step = format!("settle messages of {name} of {room}");
    let room = room_of_positions(&gate, &room, &positions, &step).await?;

    let jobs = cached_consumer_handle(&room, name)?;
    let mut lost = Vec::new();
    let lists =
        [(renew, None), (done, Some(JobOutcome::Done)), (dead, Some(JobOutcome::DeadLetter)), (retry, Some(retried))];
    for (handles, outcome) in lists {
        let deliveries: Vec<_> = handles.iter().map(JobHandle::delivery).collect();
        let over = match outcome {
            Some(outcome) => jobs.settle_detached(&deliveries, outcome).await.during(&step)?,
            None => jobs.renew_detached(&deliveries).await.during(&step)?,
        };
        lost.extend(handles.iter().filter(|job| over.contains(&job.position.sequence)).map(JobHandle::to_string));
    }
    if !lost.is_empty() {
        return Err(lost_jobs_problem(&step, lost, count));
    }
    Ok(json_response_with_schema("settled", json!({ "count": count })))
}

/// Returns the room with this subject. Fails with 410 unless all `positions` still name their messages in it.
async fn room_of_positions(
    gate: &Gate,
    subject: &Subject,
    positions: &[Position],
    step: &str,
) -> Result<Arc<Room>, Problem> {
    let is_stale = |room: &Room| {
        !positions.iter().all(|position| position.room_id == room.id && position.is_in_history(room.known_history()))
    };
    let mut room = gate.rooms.get(subject).await?;
    if is_stale(&room) {
        // Another gate may have seen the change first.
        room = gate.rooms.get_fresh(subject).await?;
    }
    if is_stale(&room) || has_lost_job(&room, positions).await.during(step)? {
        let message = format!(
            "{step}: the room was created again, or the cluster was restored, since these messages were fetched, so \
             their sequences may name other messages; nothing was changed"
        );
        let problem = Problem::new(StatusCode::GONE, ErrorCode::RoomClosed, message);
        return Err(problem.remedy("drop these results, and fetch again"));
    }
    Ok(room)
}

/// Returns the 409 error for a request with `count` jobs, of which the deliveries with the handles `lost` are over.
fn lost_jobs_problem(step: &str, lost: Vec<String>, count: usize) -> Problem {
    let message = format!(
        "{step}: the delivery of {} of the {count} jobs is over, and another worker may have them, so nothing was \
         changed for the jobs in `lost`",
        lost.len()
    );
    let happened = if lost.len() < count { Happened::Partly } else { Happened::No };
    let failure = Failure { happened, ..Failure::named("JOB_LOST", message) };
    let remedy =
        "stop working on these jobs; to keep a slow job, list it in `renew` before the consumer's ack wait ends";
    Problem::from(failure).with_status(StatusCode::CONFLICT).with_lost(lost).remedy(remedy)
}

/// Sends the body as a request to one of a room's repliers, and returns the reply. A failed service gives 502.
pub async fn ask_replier(State(gate): State<Arc<Gate>>, Path(room): Path<String>, request: Request) -> HandlerResult {
    let room = parse_subject(&room)?;
    let token = gate.authorize(request.headers(), Action::Publish, &room)?;
    gate.authorize(request.headers(), Action::Subscribe, &room)?;
    let (parts, body) = request.into_parts();
    let mut options = QueryOptions::of(&parts.uri)?;
    let wait = options.take("wait", parse::positive_duration)?.unwrap_or(ASK_WAIT_DEFAULT).min(WAIT_MAX);
    let fail_fast = options.flag("fail_fast")?;
    options.finish("fail_fast, wait")?;
    let headers = publish::build_message_headers(&parts.headers, &token.name)?;
    if headers.iter().any(|header| header.name == TO) {
        return Err(Problem::invalid(format!(
            "header message-{TO}: a request cannot have an addressee, because it goes to any free replier"
        )));
    }
    let held = gate.memory.read(&parts.headers, body, BODY_BYTES_MAX).await?;

    let found = gate.rooms.get(&room).await?;
    let asking = unibus_client::RequestOptions::from(wait).fail_fast(fail_fast);
    let reply = found.bus.request(room.as_str(), Message { headers, body: held.bytes.clone() }, asking).await;
    let reply = reply.map_err(|error| request_failure(error, &format!("ask {room}")))?;
    let mut value = describe(&reply.message, None);
    value["failed"] = false.into();
    Ok(json_response_with_schema("reply", value))
}
