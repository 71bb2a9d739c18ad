//! The tools for keys, locks and schedules. A model gets them only for the rooms that the command line names.

use std::time::Duration;

use bytes::Bytes;
use rmcp::model::{JsonObject, Tool, ToolAnnotations};
use serde_json::{Value, json};
use unibus_client::state::{Entry, Fence, StateError, StateKind};
use unibus_proto::code::ErrorCode;
use unibus_proto::limits::LOCK_TTL_MAX;
use unibus_proto::subject::{Subject, SubjectFilter};

use super::arguments::{build_input_schema, parse_arguments};
use super::letter::{TEXT_CHARS_MAX, count_fitting_messages};
use super::state_arguments::{
    DeleteKeyArguments, GetKeyArguments, ListArguments, LockArguments, PutKeyArguments, ScheduleArguments,
    UnlockArguments, UnscheduleArguments,
};
use super::tools::{LIMIT_DEFAULT, ToolOutput, output_without_untrusted_text, parse_subject};
use crate::base::exit::{Failure, Result};
use crate::base::time::rfc3339;
use crate::base::warning;
use crate::operations::StateRights;
use crate::operations::open_rooms::room::Rooms;
use crate::operations::state::rights::Right;
use crate::operations::state::times::{FieldNames, Timing, parse_timestamp};
use crate::operations::state::{
    self, Conditions, StateFailure, StateSource, describe, failure, keys, locks, schedules,
};

/// Maximum number of characters of each value that a listing shows.
const PREVIEW_CHARS_MAX: usize = 300;
const TIMING_FIELD_NAMES: FieldNames = FieldNames { at: "at", choices: "in_seconds, at, every_seconds and cron" };

/// Whether a tool reads, adds or destroys data. MCP hosts use this to decide when to ask the user before a call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ToolEffect {
    Reads,
    Adds,
    Destroys,
}

/// Returns the definitions of the key, lock and schedule tools for which the model has the right in at least one room.
pub fn tool_definitions(rights: &StateRights) -> Vec<Tool> {
    let mut tools = Vec::new();
    let mut add = |right: Right, name: &'static str, schema: JsonObject, effect: ToolEffect, about: &str| {
        let rooms: Vec<_> = right.rooms(rights).iter().map(SubjectFilter::as_str).collect();
        if !rooms.is_empty() {
            let annotations = ToolAnnotations::new()
                .read_only(effect == ToolEffect::Reads)
                .destructive(effect == ToolEffect::Destroys);
            let about = format!("{about} Allowed rooms: {}", rooms.join(", "));
            tools.push(Tool::new(name, about, schema).annotate(annotations.open_world(true)));
        }
    };
    add(
        Right::ReadKeys,
        "get_key",
        build_input_schema::<GetKeyArguments>(),
        ToolEffect::Reads,
        "Returns the current value of a key with its revision. `entry` is null if the key does not exist.",
    );
    add(
        Right::ReadKeys,
        "list_keys",
        build_input_schema::<ListArguments>(),
        ToolEffect::Reads,
        "Lists the keys of a room by name, each with the beginning of its value.",
    );
    add(
        Right::WriteKeys,
        "put_key",
        build_input_schema::<PutKeyArguments>(),
        ToolEffect::Destroys,
        "Replaces the whole value of a key. If others may write it too, pass the revision that you have read as \
         `if_revision`, and read it again after CONDITION_FAILED.",
    );
    add(
        Right::WriteKeys,
        "delete_key",
        build_input_schema::<DeleteKeyArguments>(),
        ToolEffect::Destroys,
        "Deletes a key.",
    );
    add(
        Right::Locks,
        "lock",
        build_input_schema::<LockArguments>(),
        ToolEffect::Adds,
        "Acquires a lock and returns its fencing token. The lock expires after `ttl_seconds`, unless you renew it in \
         time by calling this tool with that token. After LOCK_LOST, stop the work that it guards.",
    );
    add(
        Right::Locks,
        "unlock",
        build_input_schema::<UnlockArguments>(),
        ToolEffect::Adds,
        "Releases a lock that you hold.",
    );
    add(
        Right::Locks,
        "list_locks",
        build_input_schema::<ListArguments>(),
        ToolEffect::Reads,
        "Lists the held locks of a room.",
    );
    add(
        Right::Schedules,
        "schedule",
        build_input_schema::<ScheduleArguments>(),
        ToolEffect::Destroys,
        "Has a message sent into a room later, once or repeatedly, also while you are not running. Give one of \
         `in_seconds`, `at`, `every_seconds` and `cron`. It replaces a schedule of the same name.",
    );
    add(
        Right::Schedules,
        "unschedule",
        build_input_schema::<UnscheduleArguments>(),
        ToolEffect::Destroys,
        "Removes a schedule.",
    );
    add(
        Right::Schedules,
        "list_schedules",
        build_input_schema::<ListArguments>(),
        ToolEffect::Reads,
        "Lists the schedules of a room, each with its next time.",
    );
    tools
}

/// Runs the tools for keys, locks and schedules, within the model's rights.
pub struct StateTools<'a> {
    /// The server's cache of open rooms.
    pub rooms: &'a Rooms,
    /// The rooms whose keys, locks and schedules the model may use.
    pub rights: &'a StateRights,
    /// True if input that would cause a warning is refused.
    pub is_strict: bool,
}

impl StateTools<'_> {
    /// Calls the tool `name` with the arguments `given`. Returns `None` if no tool has that name.
    pub async fn call(&self, name: &str, given: JsonObject) -> Result<Option<ToolOutput>> {
        Ok(Some(match name {
            "get_key" => self.get_key(parse_arguments(name, given)?).await?,
            "list_keys" => self.list_entries(StateKind::Key, parse_arguments(name, given)?).await?,
            "put_key" => self.put_key(parse_arguments(name, given)?).await?,
            "delete_key" => self.delete_key(parse_arguments(name, given)?).await?,
            "lock" => self.acquire_or_renew_lock(parse_arguments(name, given)?).await?,
            "unlock" => self.release_lock(parse_arguments(name, given)?).await?,
            "list_locks" => self.list_entries(StateKind::Lock, parse_arguments(name, given)?).await?,
            "schedule" => self.put_schedule(parse_arguments(name, given)?).await?,
            "unschedule" => self.remove_schedule(parse_arguments(name, given)?).await?,
            "list_schedules" => self.list_entries(StateKind::Schedule, parse_arguments(name, given)?).await?,
            _ => return Ok(None),
        }))
    }

    /// Parses the subject `room`, and fails unless the model has `right` in that room.
    fn authorize(&self, right: Right, room: &str) -> Result<Subject> {
        let room = parse_subject(room)?;
        if right.rooms(self.rights).iter().any(|filter| filter.matches(&room)) {
            return Ok(room);
        }
        let option = right.as_str().replace('_', "-");
        let message = format!("room {room}: this server was not started with a --{option} filter that matches it");
        Err(Failure::of_code(ErrorCode::Forbidden, message)
            .remedy("use one of the rooms in the tool's description, or tell the person who runs you"))
    }

    fn state_source<'s>(&'s self, room: &'s Subject) -> StateSource<'s> {
        StateSource::Cached(self.rooms, room)
    }

    async fn get_key(&self, GetKeyArguments { room, name, offset }: GetKeyArguments) -> Result<ToolOutput> {
        let room = self.authorize(Right::ReadKeys, &room)?;
        let entry = keys::get(self.state_source(&room), &name).await.map_err(failure_for_model)?;
        let shown = entry.map(|entry| render_entry(&entry, offset.unwrap_or(0) as usize, TEXT_CHARS_MAX));
        Ok(ToolOutput { is_untrusted: shown.is_some(), value: json!({ "entry": shown }) })
    }

    async fn list_entries(
        &self,
        kind: StateKind,
        ListArguments { room, prefix, after, limit }: ListArguments,
    ) -> Result<ToolOutput> {
        let room = self.authorize(Right::to_list(kind), &room)?;
        let snapshot = state::list(self.state_source(&room), kind, &prefix.unwrap_or_default())
            .await
            .map_err(failure_for_model)?;

        let after = after.unwrap_or_default();
        let rest = &snapshot.entries[snapshot.entries.partition_point(|entry| entry.name <= after)..];
        let limit = limit.unwrap_or(LIMIT_DEFAULT).max(1) as usize;
        let mut shown: Vec<_> =
            rest.iter().take(limit).map(|entry| render_entry(entry, 0, PREVIEW_CHARS_MAX)).collect();
        shown.truncate(count_fitting_messages(&shown));
        let value = json!({ "entries": shown, "more": shown.len() < rest.len() });
        Ok(ToolOutput { value, is_untrusted: !shown.is_empty() })
    }

    async fn put_key(&self, arguments: PutKeyArguments) -> Result<ToolOutput> {
        let PutKeyArguments { room, name, text, if_revision, ttl_seconds, keep_expiry, lock, fencing_token } =
            arguments;
        let room = self.authorize(Right::WriteKeys, &room)?;
        let conditions = Conditions { if_revision, fence: fence_from_arguments(lock, fencing_token)? };
        let ttl = match (nonzero_seconds(ttl_seconds), keep_expiry.unwrap_or(false)) {
            (Some(_), true) => {
                let message = "found both ttl_seconds and keep_expiry, expected at most one; leave one out";
                return Err(Failure::of_code(ErrorCode::Invalid, message));
            }
            (None, true) => Some(keys::Ttl::Keep),
            (ttl, false) => ttl.map(keys::Ttl::After),
        };
        let put = keys::PutKey { name, value: text.into(), ttl, conditions };
        let stored = keys::put(self.state_source(&room), put).await.map_err(failure_for_model)?;
        let mut result = json!({ "revision": stored.revision, "expires": stored.expires_ms.map(rfc3339) });
        if let Some(found) = stored.warning("keep_expiry") {
            warning::attach(&mut result, "warnings", &[found]);
        }
        output_without_untrusted_text(result)
    }

    async fn delete_key(&self, arguments: DeleteKeyArguments) -> Result<ToolOutput> {
        let DeleteKeyArguments { room, name, if_revision, lock, fencing_token } = arguments;
        let room = self.authorize(Right::WriteKeys, &room)?;
        let conditions = Conditions { if_revision, fence: fence_from_arguments(lock, fencing_token)? };
        let deleted = keys::delete(self.state_source(&room), &name, conditions).await.map_err(failure_for_model)?;
        output_without_untrusted_text(json!({ "deleted": deleted.revision > 0 }))
    }

    /// Acquires or renews a lock. The server never renews a lock by itself, because a model that forgot the lock would
    /// then hold it for ever.
    async fn acquire_or_renew_lock(&self, arguments: LockArguments) -> Result<ToolOutput> {
        let LockArguments { room, name, ttl_seconds, wait_seconds, fencing_token } = arguments;
        let room = self.authorize(Right::Locks, &room)?;
        if let Some(token) = fencing_token.filter(|token| *token > 0) {
            return self.renew_lock(&room, &Fence { lock: name, token }, nonzero_seconds(ttl_seconds)).await;
        }

        let ttl = nonzero_seconds(ttl_seconds).unwrap_or(LOCK_TTL_MAX);
        let wait = nonzero_seconds(wait_seconds).unwrap_or_default();
        let acquire = locks::AcquireLock { name, value: Bytes::new(), ttl: Some(ttl), wait };
        let lock = locks::acquire(self.state_source(&room), acquire).await.map_err(failure_for_model)?;
        output_without_untrusted_text(json!({ "fencing_token": lock.detach().token, "ttl_seconds": ttl.as_secs() }))
    }

    /// Renews a held lock. Fails if `wanted` differs from the lock's time to live, which a renewal cannot change.
    async fn renew_lock(&self, room: &Subject, fence: &Fence, wanted: Option<Duration>) -> Result<ToolOutput> {
        if let Some(wanted) = wanted {
            let lock =
                state::get(self.state_source(room), StateKind::Lock, &fence.lock).await.map_err(failure_for_model)?;
            let ttl = lock.filter(|lock| lock.revision == fence.token).and_then(|lock| lock.ttl());
            if let Some(ttl) = ttl.filter(|ttl| *ttl != wanted) {
                return Err(invalid_arguments_error(format!(
                    "the lock was not renewed: found ttl_seconds {}, expected none or the {} with which it was acquired",
                    wanted.as_secs(),
                    ttl.as_secs()
                )));
            }
        }
        locks::renew(self.state_source(room), fence).await.map_err(failure_for_model)?;
        output_without_untrusted_text(json!({ "fencing_token": fence.token }))
    }

    async fn release_lock(&self, UnlockArguments { room, name, fencing_token }: UnlockArguments) -> Result<ToolOutput> {
        let room = self.authorize(Right::Locks, &room)?;
        locks::release(self.state_source(&room), &Fence { lock: name, token: fencing_token })
            .await
            .map_err(failure_for_model)?;
        output_without_untrusted_text(json!({ "released": true }))
    }

    async fn put_schedule(&self, arguments: ScheduleArguments) -> Result<ToolOutput> {
        let ScheduleArguments { room, name, text, in_seconds, at, every_seconds, cron, zone } = arguments;
        let room = self.authorize(Right::Schedules, &room)?;
        let at = non_empty(at).as_deref().map(parse_timestamp).transpose();
        let timing = Timing {
            delay: nonzero_seconds(in_seconds),
            at: at.map_err(|why| invalid_arguments_error(format!("at: {why}")))?,
            every: nonzero_seconds(every_seconds),
            cron: non_empty(cron),
            zone: non_empty(zone),
        };
        let rule = timing.compile(&TIMING_FIELD_NAMES).map_err(|failure| invalid_arguments_error(failure.message))?;
        let put = schedules::PutSchedule::new(name, rule, text);
        let scheduled = schedules::put(self.state_source(&room), put, self.is_strict).await;
        output_without_untrusted_text(scheduled.map_err(failure_for_model)?.with_times(json!({})))
    }

    async fn remove_schedule(&self, UnscheduleArguments { room, name }: UnscheduleArguments) -> Result<ToolOutput> {
        let room = self.authorize(Right::Schedules, &room)?;
        let removed = schedules::remove(self.state_source(&room), &name, Conditions::default())
            .await
            .map_err(failure_for_model)?;
        output_without_untrusted_text(json!({ "deleted": removed.revision > 0 }))
    }
}

/// Converts seconds to a duration, and treats 0 as absent. Models often pass 0 for an argument that they do not need.
fn nonzero_seconds(seconds: Option<u64>) -> Option<Duration> {
    seconds.filter(|seconds| *seconds > 0).map(Duration::from_secs)
}

/// Treats an empty string as absent. Models often pass one for an argument that they do not need.
fn non_empty(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

fn fence_from_arguments(lock: Option<String>, token: Option<u64>) -> Result<Option<Fence>> {
    match (non_empty(lock), token.filter(|token| *token > 0)) {
        (Some(lock), Some(token)) => Ok(Some(Fence { lock, token })),
        (None, None) => Ok(None),
        _ => Err(invalid_arguments_error("found only one of lock and fencing_token, expected both or neither".into())),
    }
}

fn invalid_arguments_error(message: String) -> Failure {
    Failure::usage(message).remedy("call the tool again with corrected arguments")
}

/// Converts the error of a state operation for the model. It omits the fencing token of a lock's holder, which the
/// model would mistake for its own.
fn failure_for_model(refused: StateFailure) -> Failure {
    let error = match refused {
        StateFailure::State { error, .. } => *error,
        StateFailure::Other(failure) => return *failure,
    };
    let message = match &error {
        StateError::LockHeld { name, .. } => format!("lock {name:?} is held; try again later, or give wait_seconds"),
        _ => return failure(error),
    };
    Failure { message, ..failure(error) }
}

/// Renders a key, lock or schedule as JSON for the model. Its `text` field has up to `length_max` characters of the
/// value, starting at `offset`.
fn render_entry(entry: &Entry, offset: usize, length_max: usize) -> Value {
    let mut shown = describe(entry);
    let Ok(value) = entry.value() else { return shown };
    let Ok(text) = std::str::from_utf8(value) else {
        shown["binary"] = true.into();
        return shown;
    };
    let length = text.chars().count();
    let end = offset.saturating_add(length_max).min(length);
    shown["text"] = text.chars().skip(offset).take(length_max).collect::<String>().into();
    if end < length {
        shown["cut"] = json!({ "shown_to": end, "length": length });
        if entry.kind() == StateKind::Key {
            shown["cut"]["rest"] = "call get_key with this name and offset".into();
        }
    }
    shown
}
