//! The calls on keys, locks and schedules, and a cache of the rooms' open state handles.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use unibus_client::state::{
    Change, Entry, Fence, RoomState, Snapshot, StateError, StateKind, Watch, When, Write, Written,
};
use unibus_client::{Error, Unibus};

use super::destination::Destination;
use super::reply::{Frame, describe_state_error};
use super::request::{Headers, build_message};
use super::subscribing::FlowControl;
use super::wait::{self, Wait};
use super::{Context, invalid_error, locked, locks};

/// Maximum number of rooms for which the handle to their keys, locks and schedules is cached. An evicted handle is
/// opened again when needed, so a program can use any number of rooms.
const CACHED_ROOMS_MAX: usize = 1_024;

/// A call on the keys, locks or schedules of a room.
#[derive(Deserialize)]
pub struct StateCall {
    to: Destination,
    pub traceparent: Option<String>,
    #[serde(flatten)]
    action: Action,
}

impl StateCall {
    /// True if the call acquires and holds a lock.
    pub fn is_lock(&self) -> bool {
        matches!(self.action, Action::Lock { .. })
    }
}

#[derive(Deserialize)]
#[serde(tag = "op")]
enum Action {
    #[serde(rename = "state_open")]
    Open,
    #[serde(rename = "state_get")]
    Get { kind: Kind, name: String },
    #[serde(rename = "state_list")]
    List { kind: Kind, prefix: String },
    #[serde(rename = "state_watch")]
    Watch { kind: Kind, prefix: String, after: Option<u64> },
    #[serde(rename = "state_put")]
    Put { name: String, ttl_ms: Option<u64>, keep_expiry: Option<bool>, conditions: Conditions },
    #[serde(rename = "state_delete")]
    Delete { kind: Kind, name: String, conditions: Conditions },
    #[serde(rename = "state_schedule")]
    Schedule { name: String, times: ScheduleTimes, headers: Headers, conditions: Conditions },
    #[serde(rename = "state_resume")]
    Resume { name: String },
    #[serde(rename = "state_reseal")]
    Reseal,
    #[serde(rename = "state_accept_older")]
    AcceptOlder,
    #[serde(rename = "state_lock")]
    Lock { name: String, ttl_ms: Option<u64>, wait_ms: Option<Wait> },
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    Key,
    Lock,
    Schedule,
}

impl From<Kind> for StateKind {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Key => Self::Key,
            Kind::Lock => Self::Lock,
            Kind::Schedule => Self::Schedule,
        }
    }
}

#[derive(Deserialize)]
struct Conditions {
    if_revision: Option<u64>,
    /// The name of a lock that must still be held, and its fencing token.
    fence: Option<(String, u64)>,
}

#[derive(Deserialize)]
struct ScheduleTimes {
    after_ms: Option<u64>,
    at_ms: Option<u64>,
    every_ms: Option<u64>,
    cron: Option<String>,
    zone: Option<String>,
}

impl ScheduleTimes {
    fn into_when(self, name: &str) -> Result<When, Error> {
        if self.zone.is_some() && self.cron.is_none() {
            return Err(invalid_error(format!("schedule {name:?}: `zone` applies only to `cron`; leave it out")));
        }
        match (self.after_ms, self.at_ms, self.every_ms, self.cron) {
            (Some(delay_ms), None, None, None) => Ok(When::after(Duration::from_millis(delay_ms))),
            (None, Some(time_ms), None, None) => Ok(When::at(time_ms)),
            (None, None, Some(period_ms), None) => Ok(When::every(Duration::from_millis(period_ms))),
            (None, None, None, Some(expression)) => {
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                When::cron(&expression, self.zone.as_deref().unwrap_or("UTC"), now.as_millis() as u64)
            }
            _ => {
                Err(invalid_error(format!("schedule {name:?}: give exactly one of `after`, `at`, `every` and `cron`")))
            }
        }
    }
}

/// An engine's cache of open [`RoomState`] handles, by room.
#[derive(Default)]
pub struct RoomStateCache(Mutex<BTreeMap<Destination, RoomState>>);

impl RoomStateCache {
    async fn get(&self, bus: &Unibus, to: &Destination) -> Result<RoomState, Error> {
        let known = locked(&self.0).get(to).cloned();
        match known {
            Some(state) => Ok(state),
            None => self.open(bus, to).await,
        }
    }

    async fn open(&self, bus: &Unibus, to: &Destination) -> Result<RoomState, Error> {
        let opened = Box::pin(bus.state(&to.room)).await?;
        to.check_same_room(&opened.room_id().to_string(), opened.is_encrypted())?;

        let mut states = locked(&self.0);
        match states.get(to) {
            // The earlier object knows which values this program has seen, and refuses older ones.
            Some(known) if known.is_encrypted() == opened.is_encrypted() => return Ok(known.clone()),
            None if states.len() >= CACHED_ROOMS_MAX => drop(states.pop_first()),
            _ => {}
        }
        states.insert(to.clone(), opened.clone());
        Ok(opened)
    }
}

/// Runs a call on keys, locks or schedules to its end, and returns its final result.
pub async fn run_state_call(
    StateCall { to, action, .. }: StateCall,
    body: Bytes,
    context: Context,
) -> Result<Frame, StateError> {
    let shared = context.shared.clone();
    let bus = shared.bus()?;
    let wait = if let Action::Lock { wait_ms, .. } = action { wait_ms } else { None };
    let state = match action {
        Action::Open => shared.room_states.open(bus, &to).await?,
        _ => wait::retry_within_wait(bus, wait, shared.room_states.get(bus, &to)).await?,
    };

    match action {
        Action::Open => Ok(Frame::empty()),
        Action::Get { kind, name } => {
            let entry = match kind {
                Kind::Key => state.get(&name).await?,
                _ => state.get_of(kind.into(), &name).await?,
            };
            Ok(entry.map_or_else(Frame::empty, |entry| entry_frame("entry", &entry)))
        }
        Action::List { kind, prefix } => {
            let snapshot = state.list_of(kind.into(), &prefix).await?;
            Ok(send_entries(snapshot, &mut FlowControl::new(context)).await)
        }
        Action::Watch { kind, prefix, after } => {
            let watch = state.watch_of(kind.into(), &prefix);
            forward_changes(after.into_iter().fold(watch, Watch::after), FlowControl::new(context)).await
        }

        Action::Put { name, ttl_ms, keep_expiry, conditions } => {
            let put = ttl_ms.map(Duration::from_millis).into_iter().fold(state.put(&name, body), Write::ttl);
            let put = if keep_expiry == Some(true) { put.keep_expiry() } else { put };
            write_with_conditions(put, conditions).await
        }
        Action::Delete { kind: Kind::Key, name, conditions } => {
            write_with_conditions(state.delete(&name), conditions).await
        }
        Action::Delete { kind: Kind::Lock, name, conditions } => {
            write_with_conditions(state.break_lock(&name), conditions).await
        }
        Action::Delete { kind: Kind::Schedule, name, conditions } => {
            write_with_conditions(state.unschedule(&name), conditions).await
        }
        Action::Schedule { name, times, headers, conditions } => {
            let schedule = state.schedule(&name, times.into_when(&name)?, body);
            let headers = build_message(headers, Bytes::new()).headers.into_iter();
            let schedule = headers.fold(schedule, |schedule, header| schedule.header(header.name, header.value));
            write_with_conditions(schedule, conditions).await
        }
        Action::Resume { name } => {
            Ok(Box::pin(state.resume(&name)).await?.map_or_else(Frame::empty, write_result_frame))
        }

        Action::Reseal => {
            let resealed = Box::pin(state.reseal()).await?;
            let unreadable: Vec<_> = resealed.unreadable.iter().map(|entry| &entry.name).collect();
            Ok(Frame::of(&json!({
                "keys": resealed.keys,
                "schedules": resealed.schedules,
                "schedules_left": resealed.schedules_left,
                "unreadable": unreadable,
            })))
        }
        Action::AcceptOlder => {
            state.accept_older().await?;
            Ok(Frame::empty())
        }

        Action::Lock { name, ttl_ms, .. } => {
            let mut acquire = state.lock(&name).value(body);
            if let Some(ttl_ms) = ttl_ms {
                acquire = acquire.ttl(Duration::from_millis(ttl_ms));
            }
            if let Some(wait) = wait {
                acquire = acquire.wait(wait.remaining());
            }
            locks::run_lock(acquire, context).await
        }
    }
}

async fn write_with_conditions(mut write: Write, conditions: Conditions) -> Result<Frame, StateError> {
    if let Some(revision) = conditions.if_revision {
        write = write.if_revision(revision);
    }
    if let Some((lock, token)) = conditions.fence {
        write = write.fence(Fence { lock, token });
    }
    write.await.map(write_result_frame)
}

fn write_result_frame(written: Written) -> Frame {
    Frame::of(&json!({ "revision": written.revision, "due_ms": written.due_ms }))
}

/// Sends the changes of a watch to the host, until the watch fails.
async fn forward_changes(mut watch: Watch, mut flow: FlowControl) -> Result<Frame, StateError> {
    loop {
        let frame = match watch.next().await? {
            Change::Snapshot(snapshot) => send_entries(snapshot, &mut flow).await,
            Change::Put(entry) => entry_frame("put", &entry),
            Change::Removed { name, revision, user } => {
                Frame::of(&json!({ "removed": { "name": name, "revision": revision, "user": user } }))
            }
            _ => continue,
        };
        flow.send(frame).await;
    }
}

/// Sends each entry of a snapshot to the host, and returns the frame that marks the snapshot's end.
async fn send_entries(snapshot: Snapshot, flow: &mut FlowControl) -> Frame {
    for entry in snapshot.entries {
        flow.send(entry_frame("entry", &entry)).await;
    }
    Frame::of(&json!({ "snapshot": snapshot.revision }))
}

fn entry_frame(field: &str, entry: &Entry) -> Frame {
    let mut described = json!({
        "name": entry.name,
        "revision": entry.revision,
        "user": entry.user,
        "time_ms": entry.time_ms,
        "due_ms": entry.due_ms,
    });
    if entry.kind() == StateKind::Schedule {
        let headers = entry.headers().iter().map(|header| json!([header.name, header.value]));
        described["headers"] = Value::Array(headers.collect());
        described["firings"] = entry.firings().into();
        described["suspended"] = entry.suspended().into();
    }
    let value = entry.value().cloned().unwrap_or_else(|unreadable| {
        described["unreadable"] = describe_state_error(&unreadable.into());
        Bytes::new()
    });
    Frame::of(&json!({ field: described })).with_body(value)
}
