//! Requests for one key, lock or schedule: `/rooms/SUBJECT/keys/NAME`, `.../locks/NAME` and `.../schedules/NAME`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use unibus_client::state::{Entry, Fence, StateError, StateKind};
use unibus_proto::code::ErrorCode;
use unibus_proto::limits::STATE_VALUE_BYTES_MAX;
use unibus_proto::subject::Subject;

use super::condition::{Preconditions, etag};
use super::config::{Action, Token};
use super::problem::Problem;
use super::request::{BufferedBody, QueryOptions, parse_subject};
use super::routes::{HandlerResult, json_response_with_schema};
use super::{Gate, publish, watch};
use crate::base::parse;
use crate::base::time::rfc3339;
use crate::base::warning;
use crate::operations::open_rooms::once::IdempotencyKey;
use crate::operations::state::rights::Right;
use crate::operations::state::times::{FieldNames, Timing, parse_timestamp};
use crate::operations::state::{self, StateFailure, StateSource, keys, locks, parse_fence, schedules};

/// Maximum time that a request may wait for a lock. It equals the maximum wait for a message.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The name of the query option that carries a lock's fencing token. It is not called `token`, because that option
/// carries the caller's access token.
const FENCING_TOKEN_OPTION: &str = "fencing_token";
const TIMING_FIELD_NAMES: FieldNames = FieldNames { at: "at", choices: "the options in, at, every and cron" };
/// The response header that forbids caching, because values may be secrets.
const NO_STORE_HEADER: (&str, &str) = ("cache-control", "no-store");
/// The response headers for a key's value. They make browsers download the value instead of rendering or running it.
const VALUE_HEADERS: [(&str, &str); 4] = [
    ("content-type", "application/octet-stream"),
    ("content-disposition", "attachment"),
    ("x-content-type-options", "nosniff"),
    ("content-security-policy", "sandbox; default-src 'none'"),
];

/// A request for one key, lock or schedule.
pub struct EntryRequest {
    gate: Arc<Gate>,
    room: Subject,
    name: String,
    headers: HeaderMap,
}

/// An axum extractor for a request to one key, lock or schedule, with its query options and its body.
pub struct EntryRequestParts(EntryRequest, QueryOptions, Body);

impl FromRequest<Arc<Gate>> for EntryRequestParts {
    type Rejection = Problem;

    async fn from_request(request: Request, gate: &Arc<Gate>) -> Result<Self, Problem> {
        let (mut parts, body) = request.into_parts();
        let path = Path::<(String, String)>::from_request_parts(&mut parts, gate).await;
        let Path((room, name)) = path.map_err(|rejection| Problem::invalid(rejection.body_text()))?;
        let call = EntryRequest { gate: gate.clone(), room: parse_subject(&room)?, name, headers: parts.headers };
        Ok(Self(call, QueryOptions::of(&parts.uri)?, body))
    }
}

impl EntryRequest {
    fn state_source(&self) -> StateSource<'_> {
        StateSource::Cached(&self.gate.rooms, &self.room)
    }

    fn authorize(&self, right: Right) -> Result<Token, Problem> {
        self.gate.authorize(&self.headers, Action::State(right), &self.room)
    }

    /// Checks that the request's token has `right` for a write. Rejects an `Idempotency-Key` header, which would have
    /// no effect.
    fn authorize_write(&self, right: Right) -> Result<Token, Problem> {
        let token = self.authorize(right)?;
        if publish::parse_idempotency_key(&self.headers)?.is_some() {
            let problem = Problem::invalid("keys, locks and deletions take no Idempotency-Key header");
            return Err(problem.remedy("leave it out; If-Match makes the write of a key or a schedule safe to repeat"));
        }
        Ok(token)
    }

    /// Checks that the request's token may use locks. Rejects `Idempotency-Key`, `If-Match` and `If-None-Match`
    /// headers, which would have no effect.
    fn authorize_lock(&self) -> Result<(), Problem> {
        self.authorize_write(Right::Locks)?;
        if Preconditions::of(&self.headers)?.initial_revision().is_some() {
            let problem = Problem::invalid("locks take no If-Match or If-None-Match header");
            return Err(problem.remedy(format!("leave it out; the option {FENCING_TOKEN_OPTION} names a held lock")));
        }
        Ok(())
    }

    async fn read_body(&self, body: Body) -> Result<BufferedBody, Problem> {
        self.gate.memory.read(&self.headers, body, STATE_VALUE_BYTES_MAX).await
    }

    /// Runs `write` under the request's `If-Match` and `If-None-Match` conditions, and returns the HTTP status with the
    /// result. The status is 201 Created if the conditions required the entry to be absent. Otherwise it is 200,
    /// because the nodes do not report whether the entry existed.
    async fn write_if_preconditions_hold<T, F>(
        &self,
        fence: Option<Fence>,
        write: impl Fn(state::Conditions) -> F,
    ) -> Result<(StatusCode, T), Problem>
    where
        F: Future<Output = Result<T, StateFailure>>,
    {
        let conditions = Preconditions::of(&self.headers)?;
        let begun = Instant::now();
        // The nodes check for one revision, and name the current one if it differs. That one may suit the request too.
        // They name the same revision again if a put is to keep the expiry of an absent key.
        let mut guess = conditions.initial_revision();
        loop {
            let is_new_and_suitable = |revision| Some(revision) != guess && conditions.are_met_by(revision);
            match write(state::Conditions { if_revision: guess, fence: fence.clone() }).await {
                Err(refused) if refused.conflicting_revision().is_some_and(is_new_and_suitable) => {
                    guess = refused.conflicting_revision();
                }
                written => return Ok((if guess == Some(0) { StatusCode::CREATED } else { StatusCode::OK }, written?)),
            }
            if begun.elapsed() > 2 * self.gate.patience {
                let message = format!("{:?} was not written, because others changed it during each attempt", self.name);
                return Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, ErrorCode::Overloaded, message));
            }
        }
    }

    /// Returns a JSON response with `value`, to which it adds the room's subject and the entry's name.
    fn json_response(&self, thing: &str, mut value: Value) -> Response {
        value["subject"] = self.room.as_str().into();
        value["name"] = self.name.as_str().into();
        json_response_with_schema(thing, value)
    }

    /// Returns the response to a successful put, with the new revision in its body and in its `ETag`.
    fn put_response(&self, thing: &str, status: StatusCode, revision: u64, mut value: Value) -> Response {
        value["revision"] = revision.into();
        (status, [(header::ETAG, etag(revision))], self.json_response(thing, value)).into_response()
    }

    fn delete_response(&self, has_existed: bool) -> Response {
        self.json_response("deleted", json!({ "deleted": has_existed }))
    }

    /// Handles a `GET` of one key or schedule, and honours `If-Match` and `If-None-Match`. `render` builds the response
    /// from the entry.
    async fn get(
        &self,
        kind: StateKind,
        options: QueryOptions,
        render: impl Fn(&Entry) -> HandlerResult,
    ) -> HandlerResult {
        self.authorize(Right::to_list(kind))?;
        options.finish("none")?;
        let conditions = Preconditions::of(&self.headers)?;
        let what = format!("{} {:?}", kind.noun(), self.name);
        let Some(entry) = state::get(self.state_source(), kind, &self.name).await? else {
            let code = if kind == StateKind::Key { "KEY_NOT_FOUND" } else { "SCHEDULE_NOT_FOUND" };
            let problem = Problem::named(StatusCode::NOT_FOUND, code, format!("room {} has no {what}", self.room));
            return Ok(([NO_STORE_HEADER], problem).into_response());
        };

        let revision = entry.revision;
        let content = render(&entry).map_err(|problem| problem.with_revision(revision))?;
        if !conditions.satisfies_if_match(revision) {
            let message = format!("{what} has revision {revision}, which the If-Match header does not name");
            let problem = Problem::named(StatusCode::PRECONDITION_FAILED, "CONDITION_FAILED", message);
            return Err(problem.with_revision(revision));
        }
        let tag = [(header::ETAG, etag(revision))];
        if !conditions.are_met_by(revision) {
            return Ok((StatusCode::NOT_MODIFIED, tag, [NO_STORE_HEADER]).into_response());
        }
        Ok((tag, [NO_STORE_HEADER], content).into_response())
    }

    /// Returns the name of the request's lock with the fencing token from the query, which together prove that the
    /// caller holds the lock. Fails if the token is missing.
    fn fence_from_options(&self, mut options: QueryOptions) -> Result<Fence, Problem> {
        let token = options.number(FENCING_TOKEN_OPTION, 1..=u64::MAX)?;
        options.finish(FENCING_TOKEN_OPTION)?;
        let missing =
            || Problem::invalid(format!("option {FENCING_TOKEN_OPTION:?} is missing, expected that of the held lock"));
        Ok(Fence { lock: self.name.clone(), token: token.ok_or_else(missing)? })
    }
}

fn parse_fence_option(text: &str) -> Result<Fence, String> {
    parse_fence(text, "LOCK=NUMBER")
}

/// Handles `GET /rooms/SUBJECT/keys/NAME`, which responds with the key's value.
pub async fn get_key(EntryRequestParts(call, options, _): EntryRequestParts) -> HandlerResult {
    let render = |key: &Entry| Ok((VALUE_HEADERS, key.value().map_err(StateError::from)?.clone()).into_response());
    call.get(StateKind::Key, options, render).await
}

/// Handles `PUT /rooms/SUBJECT/keys/NAME`, which stores the request's body as the key's value.
pub async fn put_key(EntryRequestParts(call, mut options, body): EntryRequestParts) -> HandlerResult {
    call.authorize_write(Right::WriteKeys)?;
    let ttl = options.take("ttl", keys::Ttl::parse)?;
    let fence = options.take("fence", parse_fence_option)?;
    options.finish("fence, ttl")?;
    let value = call.read_body(body).await?;

    let put = |conditions| {
        keys::put(
            call.state_source(),
            keys::PutKey { name: call.name.clone(), value: value.bytes.clone(), ttl, conditions },
        )
    };
    let (status, stored) = call.write_if_preconditions_hold(fence, put).await?;
    let mut answer = json!({ "expires": stored.expires_ms.map(rfc3339) });
    if let Some(found) = stored.warning("ttl=keep") {
        warning::attach(&mut answer, "warnings", &[found]);
    }
    Ok(call.put_response("key", status, stored.revision, answer))
}

/// Handles `DELETE /rooms/SUBJECT/keys/NAME`, which deletes the key if the request's preconditions hold.
pub async fn delete_key(EntryRequestParts(call, mut options, _): EntryRequestParts) -> HandlerResult {
    call.authorize_write(Right::WriteKeys)?;
    let fence = options.take("fence", parse_fence_option)?;
    options.finish("fence")?;
    let (_, deleted) = call
        .write_if_preconditions_hold(fence, |conditions| keys::delete(call.state_source(), &call.name, conditions))
        .await?;
    Ok(call.delete_response(deleted.revision > 0))
}

/// Returns one schedule, in the same JSON form as in a listing.
pub async fn get_schedule(EntryRequestParts(call, options, _): EntryRequestParts) -> HandlerResult {
    call.get(StateKind::Schedule, options, |schedule| {
        Ok(call.json_response("schedule_entry", watch::render_entry(schedule)))
    })
    .await
}

/// Creates or replaces a schedule, which makes the cluster publish the request's body later, once or repeatedly.
pub async fn put_schedule(EntryRequestParts(call, mut options, body): EntryRequestParts) -> HandlerResult {
    let token = call.authorize(Right::Schedules)?;
    let key = publish::parse_key(&token.name, &call.headers, &mut options)?;
    call.gate.authorize(&call.headers, Action::Publish, &call.room)?;
    let text = |text: &str| Ok(text.to_owned());
    let timing = Timing {
        delay: options.take("in", parse::duration)?,
        at: options.take("at", parse_timestamp)?,
        every: options.take("every", parse::positive_duration)?,
        cron: options.take("cron", text)?,
        zone: options.take("zone", text)?,
    };
    let fence = options.take("fence", parse_fence_option)?;
    options.finish("at, cron, every, fence, in, keep_first, zone")?;
    let rule = timing.compile(&TIMING_FIELD_NAMES).map_err(|failure| Problem::invalid(failure.message))?;
    let headers = publish::build_message_headers(&call.headers, &token.name)?;
    let body = call.read_body(body).await?;

    let input = schedules::PutSchedule {
        headers: headers.into_iter().map(|header| (header.name, header.value)).collect(),
        id: key.map(IdempotencyKey::into_id),
        accepts_past: true,
        ..schedules::PutSchedule::new(&call.name, rule, body.bytes.clone())
    };
    let put = |conditions| {
        schedules::put(
            call.state_source(),
            schedules::PutSchedule { conditions, ..input.clone() },
            call.gate.out.strict,
        )
    };
    let (status, scheduled) = call.write_if_preconditions_hold(fence, put).await?;
    let value = match scheduled.written.content {
        Some(content) => json!({ "duplicate": scheduled.written.duplicate.is_some(), "content": content.as_str() }),
        None => json!({}),
    };
    Ok(call.put_response("schedule", status, scheduled.written.revision, scheduled.with_times(value)))
}

/// Handles `DELETE /rooms/SUBJECT/schedules/NAME`, which removes the schedule if the request's preconditions hold.
pub async fn delete_schedule(EntryRequestParts(call, mut options, _): EntryRequestParts) -> HandlerResult {
    call.authorize_write(Right::Schedules)?;
    let fence = options.take("fence", parse_fence_option)?;
    options.finish("fence")?;
    let (_, removed) = call
        .write_if_preconditions_hold(fence, |conditions| schedules::remove(call.state_source(), &call.name, conditions))
        .await?;
    Ok(call.delete_response(removed.revision > 0))
}

/// Acquires a lock, with the request's body as its value. The gate does not renew the lock, so the caller must.
pub async fn acquire_lock(EntryRequestParts(call, mut options, body): EntryRequestParts) -> HandlerResult {
    call.authorize_lock()?;
    let ttl = options.take("ttl", parse::positive_duration)?;
    let wait = options.take("wait", parse::duration)?.unwrap_or_default().min(WAIT_MAX);
    options.finish("ttl, wait")?;
    // Callers that wait must not use up the memory for the bodies of other requests.
    let value = call.read_body(body).await?.bytes;

    let acquire = locks::AcquireLock { name: call.name.clone(), value, ttl, wait };
    let lock = tokio::select! {
        biased;
        acquired = locks::acquire(call.state_source(), acquire) => acquired?,
        () = call.gate.stop.requested() => {
            let message = format!("lock {:?} was not acquired, because the gate is stopping", call.name);
            return Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, ErrorCode::Draining, message));
        }
    };
    // The token may have been withdrawn during the wait. The lock is then dropped, which releases it.
    call.authorize(Right::Locks)?;
    Ok(call.json_response("lock", json!({ FENCING_TOKEN_OPTION: lock.detach().token })))
}

/// Renews a held lock, which restarts its time to live.
pub async fn renew_lock(EntryRequestParts(call, options, _): EntryRequestParts) -> HandlerResult {
    call.authorize_lock()?;
    let fence = &call.fence_from_options(options)?;
    locks::renew(call.state_source(), fence).await?;
    Ok(call.json_response("lock", json!({ FENCING_TOKEN_OPTION: fence.token })))
}

/// Handles a request to release a lock. The request must give the fencing token that it got with the lock.
pub async fn release_lock(EntryRequestParts(call, options, _): EntryRequestParts) -> HandlerResult {
    call.authorize_lock()?;
    let fence = call.fence_from_options(options)?;
    locks::release(call.state_source(), &fence).await?;
    Ok(call.delete_response(true))
}
