//! Carries out the operations on keys, locks and schedules.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use unibus_client::state::{
    Change, Entry, Fence, Lock, RoomState, Snapshot, StateError, StateKind, Watch, When, Write,
};
use unibus_client::{Error, Unibus};

use crate::protocol::{Body, Output, encode};

/// An operation on the state of a room.
#[derive(Deserialize)]
pub struct StateCall {
    room: String,
    #[serde(flatten)]
    action: Action,
    if_revision: Option<u64>,
    fence: Option<HeldLock>,
}

#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Action {
    KvGet { key: String },
    KvPut { key: String, value: Body, ttl_ms: Option<u64>, keep_expiry: Option<bool> },
    KvDelete { key: String },
    KvList { prefix: String },
    KvWatch { prefix: String, after: Option<u64> },
    Lock { name: String, value: Option<Body>, ttl_ms: Option<u64>, wait_ms: Option<u64>, forget: Option<bool> },
    Holder { name: String },
    WatchLocks { prefix: String },
    BreakLock { name: String },
    Schedule(Schedule),
    Unschedule { name: String },
    Schedules { prefix: String },
    Resume { name: String },
    Locks { prefix: String },
    Reseal,
    AcceptOlder,
}

#[derive(Deserialize)]
struct HeldLock {
    lock: String,
    token: u64,
}

#[derive(Deserialize)]
struct Schedule {
    name: String,
    body: Body,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    #[serde(flatten)]
    times: Times,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Times {
    After { after_ms: u64 },
    At { at_ms: u64 },
    Every { every_ms: u64 },
    Cron { cron: String, zone: String },
}

/// The outcome of the part of a request that can be cancelled.
enum Step {
    Done(Value),
    Held(Lock),
}

/// The rooms whose state is open.
#[derive(Default)]
pub struct States {
    open: Mutex<BTreeMap<String, RoomState>>,
}

impl States {
    /// Returns the result of a call, or `None` if it was cancelled.
    pub async fn run(
        &self,
        bus: Result<Unibus, Error>,
        call: StateCall,
        output: Output,
        cancelled: impl Future<Output = ()>,
    ) -> Option<Result<Value, StateError>> {
        let mut cancelled = pin!(cancelled);
        let step = tokio::select! {
            step = Box::pin(self.call(bus, call, output)) => step,
            () = &mut cancelled => return None,
        };
        Some(match step {
            Ok(Step::Done(value)) => Ok(value),
            Ok(Step::Held(lock)) => hold(lock, output, cancelled).await,
            Err(error) => Err(error),
        })
    }

    /// Forgets the rooms of a bus that was closed.
    pub fn clear(&self) {
        self.open.lock().clear();
    }

    async fn state(&self, bus: Unibus, room: String) -> Result<RoomState, Error> {
        if let Some(state) = self.open.lock().get(&room) {
            return Ok(state.clone());
        }
        let state = Box::pin(bus.state(&room)).await?;
        Ok(self.open.lock().entry(room).or_insert(state).clone())
    }

    async fn call(&self, bus: Result<Unibus, Error>, call: StateCall, output: Output) -> Result<Step, StateError> {
        let StateCall { room, action, if_revision, fence } = call;
        let state = self.state(bus?, room).await?;
        let fence = fence.map(|HeldLock { lock, token }| Fence { lock, token });
        let write = |write| send(write, if_revision, fence);

        Ok(Step::Done(match action {
            Action::KvGet { key } => json!({ "entry": state.get(&key).await?.as_ref().map(describe) }),
            Action::KvPut { key, value, ttl_ms, keep_expiry } => {
                let put = ttl_ms.map(Duration::from_millis).into_iter().fold(state.put(&key, value.0), Write::ttl);
                write(if keep_expiry == Some(true) { put.keep_expiry() } else { put }).await?
            }
            Action::KvDelete { key } => write(state.delete(&key)).await?,
            Action::KvList { prefix } => describe_snapshot(&state.list(&prefix).await?),
            Action::KvWatch { prefix, after } => {
                follow(after.into_iter().fold(state.watch(&prefix), Watch::after), output).await?
            }

            Action::Lock { name, value, ttl_ms, wait_ms, forget } => {
                let mut acquire = state.lock(&name).value(value.map_or_else(Vec::new, |value| value.0));
                if let Some(ttl_ms) = ttl_ms {
                    acquire = acquire.ttl(Duration::from_millis(ttl_ms));
                }
                if let Some(wait_ms) = wait_ms {
                    acquire = acquire.wait(Duration::from_millis(wait_ms));
                }
                let lock = acquire.await?;
                if forget != Some(true) {
                    return Ok(Step::Held(lock));
                }
                // Dropping a lock is Rust's way to release it.
                std::mem::forget(lock);
                json!({})
            }
            Action::Holder { name } => {
                json!({ "entry": state.get_of(StateKind::Lock, &name).await?.as_ref().map(describe) })
            }
            Action::Locks { prefix } => describe_snapshot(&state.list_of(StateKind::Lock, &prefix).await?),
            Action::WatchLocks { prefix } => follow(state.watch_of(StateKind::Lock, &prefix), output).await?,
            Action::BreakLock { name } => write(state.break_lock(&name)).await?,

            Action::Schedule(Schedule { name, body, headers, times }) => {
                let schedule = state.schedule(&name, when(times)?, body.0);
                write(headers.into_iter().fold(schedule, |schedule, (name, value)| schedule.header(name, value)))
                    .await?
            }
            Action::Unschedule { name } => write(state.unschedule(&name)).await?,
            Action::Schedules { prefix } => describe_snapshot(&state.list_of(StateKind::Schedule, &prefix).await?),
            Action::Resume { name } => {
                json!({ "revision": Box::pin(state.resume(&name)).await?.map_or(0, |written| written.revision) })
            }

            Action::Reseal => json!({ "keys": Box::pin(state.reseal()).await?.keys }),
            Action::AcceptOlder => state.accept_older().await.map(|()| json!({}))?,
        }))
    }
}

async fn hold(lock: Lock, output: Output, cancelled: impl Future<Output = ()>) -> Result<Value, StateError> {
    output.item(json!({ "held": { "token": lock.token() } }));
    tokio::select! {
        () = lock.lost() => Err(StateError::LockLost { name: lock.fence().lock }),
        () = cancelled => lock.release().await.map(|()| json!({})),
    }
}

async fn send(write: Write, if_revision: Option<u64>, fence: Option<Fence>) -> Result<Value, StateError> {
    let write = if_revision.into_iter().fold(write, Write::if_revision);
    let written = fence.into_iter().fold(write, Write::fence).await?;
    Ok(json!({ "revision": written.revision, "due_ms": written.due_ms }))
}

fn when(times: Times) -> Result<When, Error> {
    match times {
        Times::After { after_ms } => Ok(When::after(Duration::from_millis(after_ms))),
        Times::At { at_ms } => Ok(When::at(at_ms)),
        Times::Every { every_ms } => Ok(When::every(Duration::from_millis(every_ms))),
        Times::Cron { cron, zone } => {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            When::cron(&cron, &zone, now.as_millis() as u64)
        }
    }
}

async fn follow(mut watch: Watch, output: Output) -> Result<Value, StateError> {
    loop {
        output.item(match watch.next().await? {
            Change::Snapshot(snapshot) => json!({ "snapshot": describe_snapshot(&snapshot) }),
            Change::Put(entry) => json!({ "put": describe(&entry) }),
            Change::Removed { name, revision, user } => {
                json!({ "removed": { "name": name, "revision": revision, "user": user } })
            }
            _ => continue,
        });
    }
}

fn describe_snapshot(snapshot: &Snapshot) -> Value {
    json!({ "revision": snapshot.revision, "entries": snapshot.entries.iter().map(describe).collect::<Vec<_>>() })
}

fn describe(entry: &Entry) -> Value {
    let (field, value) = match entry.value() {
        Ok(value) => ("value", encode(value)),
        Err(unreadable) => ("unreadable", unreadable.refusal.as_str().to_owned()),
    };
    json!({ "name": entry.name, "revision": entry.revision, "user": entry.user, "due_ms": entry.due_ms, field: value })
}
