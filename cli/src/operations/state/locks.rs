//! Acquires, renews, releases and breaks a lock.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use unibus_client::Client;
use unibus_client::state::{Entry, Fence, Lock, RoomState, StateError, StateKind};
use unibus_proto::code::ErrorCode;
use unibus_proto::subject::Subject;

use super::{StateFailure, StateSource, escape_for_display, state_of};
use crate::base::exit::Failure;
use crate::operations::{Context, Summary};
use crate::session::During;

/// The default room for locks, which is used if a lock is named without a `ROOM/` prefix.
pub const LOCKS_ROOM: &str = "locks";

/// The address of a lock, which is its room and its name, as in `shop.state/leader`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockPlace {
    /// The subject of the lock's room.
    pub subject: Subject,
    /// The name of the lock within its room.
    pub name: String,
}

impl fmt::Display for LockPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.subject, self.name)
    }
}

/// Parses a lock's address in the form `[ROOM/]NAME`. Without a room, the lock is in the default room `locks`.
pub fn parse_place(text: &str) -> Result<LockPlace, String> {
    let (room, name) = text.split_once('/').unwrap_or((LOCKS_ROOM, text));
    let subject = room.parse().map_err(|why| format!("the room before the first slash: {why}"))?;
    StateKind::Lock.check_name(name)?;
    Ok(LockPlace { subject, name: name.into() })
}

/// Opens the keys, locks and schedules of the room `subject`. If that is the default room for locks and it is missing,
/// the error says how to create it.
pub async fn open(client: &Client, subject: &Subject) -> Result<RoomState, Failure> {
    state_of(client, subject).await.map_err(|failure| with_room_remedy(failure, subject))
}

/// If `failure` says that the default room `locks` was not found, adds advice on how to create or join that room.
pub fn with_room_remedy(failure: Failure, subject: &Subject) -> Failure {
    if subject.as_str() != LOCKS_ROOM || failure.code != ErrorCode::RoomNotFound.as_str() {
        return failure;
    }
    failure.remedy(format!(
        "name another room, or ask an admin of room {LOCKS_ROOM} to add you; if it does not exist, run: unibusctl room \
         create {LOCKS_ROOM}"
    ))
}

/// A request to acquire a lock.
pub struct AcquireLock {
    /// The name of the lock.
    pub name: String,
    /// A value that others can read while the lock is held.
    pub value: Bytes,
    /// The time to live; by default that of the SDK.
    pub ttl: Option<Duration>,
    /// Maximum time to wait while somebody else holds the lock.
    pub wait: Duration,
}

/// Acquires a lock, which is renewed until it is dropped or detached.
pub async fn acquire(
    source: StateSource<'_>,
    AcquireLock { name, value, ttl, wait }: AcquireLock,
) -> Result<Lock, StateFailure> {
    let acquire = |state: RoomState| {
        let acquire = state.lock(&name).value(value.clone()).wait(wait);
        ttl.into_iter().fold(acquire, |acquire, ttl| acquire.ttl(ttl)).into_future()
    };
    source.call(format!("acquire {}/{name}", source.subject()), acquire).await
}

/// Renews a held lock, which restarts its time to live.
pub async fn renew(source: StateSource<'_>, fence: &Fence) -> Result<(), StateFailure> {
    let renew = |state: RoomState| async move { state.renew_lock(fence.clone()).await };
    source.call(format!("renew {}/{}", source.subject(), fence.lock), renew).await
}

/// Releases a lock, but only if the signed-in user holds it. The nodes let a room admin release any lock, so without
/// this check every caller of a gate or MCP server that runs as an admin could do so too.
pub async fn release(source: StateSource<'_>, fence: &Fence) -> Result<(), StateFailure> {
    let user = source.client().identity().handle.as_str();
    let release = |state: RoomState| async move {
        let held = state.get_of(StateKind::Lock, &fence.lock).await?;
        if !held.is_some_and(|lock| lock.revision == fence.token && lock.user == user) {
            return Err(StateError::LockLost { name: fence.lock.clone() });
        }
        state.release_lock(fence.clone()).await
    };
    source.call(format!("release {}/{}", source.subject(), fence.lock), release).await
}

/// The result of breaking a lock.
pub struct BrokenLock {
    place: LockPlace,
    /// The lock's entry before it was broken, which names its holder. `None` if the lock was not held.
    pub holder: Option<Entry>,
}

impl BrokenLock {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        let place = &self.place;
        Summary::line(match &self.holder {
            Some(holder) => {
                format!(
                    "broke lock {place}, which {} held with token {}",
                    escape_for_display(&holder.user),
                    holder.revision
                )
            }
            None => format!("lock {place} was not held"),
        })
    }
}

/// Takes a lock away from its holder, after a confirmation. With `if_token`, it fails unless the holder has that
/// fencing token.
pub async fn break_lock(cx: &Context, place: LockPlace, if_token: Option<u64>) -> Result<BrokenLock, Failure> {
    let step = format!("break {place}");
    let state = open(&cx.client, &place.subject).await?;
    let Some(holder) = state.get_of(StateKind::Lock, &place.name).await.during(&step)? else {
        return Ok(BrokenLock { place, holder: None });
    };
    let passed_on = |revision| {
        let gone = Failure::named("CONDITION_FAILED", "its holder has lost or released it meanwhile").during(&step);
        Failure { revision: Some(revision), ..gone }.remedy(format!("unibusctl lock list {}", place.subject))
    };
    if if_token.is_some_and(|token| token != holder.revision) {
        return Err(passed_on(holder.revision));
    }
    let consequence =
        format!("the command that {} runs under lock {place} will be stopped", escape_for_display(&holder.user));
    cx.confirm(&consequence, &place.name)?;

    // The lock of a later holder is left alone.
    let broken = state.break_lock(&place.name).if_revision(holder.revision).await;
    if let Err(StateError::ConditionFailed { revision, .. }) = broken {
        return Err(passed_on(revision));
    }
    broken.during(&step)?;
    Ok(BrokenLock { place, holder: Some(holder) })
}
