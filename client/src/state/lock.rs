//! Acquires a lock, and renews it in the background.

use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use unibus_host::warning::WarningCode;
use unibus_macros::compiled_once;
use unibus_proto::v1::{Fence, RenewLockRequest, StateKind, WriteOutcome, WriteStateResponse};

use super::watch::WATCH_WAIT;
use super::write::unexpected_outcome_error;
use super::{RoomState, StateError, Write};
use crate::Error;
use crate::bus::closing::{Closing, Participant};
use crate::bus::invalid_error;
use crate::transport::platform::timeout;
use crate::transport::{retries, warnings};

const TTL_DEFAULT: Duration = Duration::from_secs(15);
/// A holder considers its lock lost this long before it can expire, because the cluster's clock can jump that far when
/// the leader changes.
const EXPIRY_MARGIN: Duration = Duration::from_secs(2);
/// Maximum length of one sleep. Timers stand still while the machine is suspended, so the clock is read again after
/// each sleep.
const CLOCK_CHECK_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// A request for a lock, which is sent when it is awaited. If the future is dropped, a lock that is granted meanwhile
/// is released in the background.
#[must_use = "a lock is not acquired unless this is awaited"]
pub struct Acquire {
    state: RoomState,
    name: String,
    ttl: Duration,
    value: Bytes,
    wait: Option<Duration>,
}

impl Acquire {
    pub(super) fn new(state: RoomState, name: &str) -> Self {
        Self { state, name: name.into(), ttl: TTL_DEFAULT, value: Bytes::new(), wait: None }
    }

    /// Sets the lock's time to live, after which the lock of a holder that has died is free: 10 to 300 s, by default 15
    /// s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets a value that others can read while the lock is held, such as the address of an elected leader.
    pub fn value(mut self, value: impl Into<Bytes>) -> Self {
        self.value = value.into();
        self
    }

    /// Limits the wait for the lock, after which the request fails with [`StateError::LockHeld`]. In an outage, it
    /// fails about five seconds later. With zero it is tried once, which takes up to the client's timeout in an outage.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = Some(wait);
        self
    }

    /// Waits for the lock, or returns `None` once `stop` resolves. Unlike a cancellation, this awaits the answer to a
    /// request that is in flight, so a program that is about to end can release a lock that it was just granted.
    pub async fn until(self, stop: impl Future<Output = ()>) -> Result<Option<Lock>, StateError> {
        let participant = self.state.core().shared::<Closing>().locks.join();
        tokio::select! {
            biased;
            // The task of a request that is in flight releases the lock if it is granted.
            () = participant.closing() => {
                Err(invalid_error(&format!("lock {:?}", self.name), "the bus was closed during the wait").into())
            }
            acquired = self.acquire(stop, &participant) => acquired,
        }
    }

    async fn acquire(
        &self,
        stop: impl Future<Output = ()>,
        participant: &Participant,
    ) -> Result<Option<Lock>, StateError> {
        let platform = &self.state.core().platform;
        let ends = self.wait.and_then(|wait| platform.now().checked_add(wait)).unwrap_or(Duration::MAX);
        let retries_end = retries::deadline_for_wait(platform, self.wait.unwrap_or_default());
        let mut stop = pin!(stop);
        while stop.as_mut().now_or_never().is_none() {
            let refusal = match self.request_lock_once(retries_end, participant.clone()).await {
                Ok(Ok(lock)) => return Ok(Some(lock)),
                Ok(Err(answer)) => Ok(answer),
                Err(error) => Err(error),
            };
            tokio::select! {
                biased;
                () = &mut stop => break,
                waited = retries::with_deadline(retries_end, self.wait_before_next_attempt(refusal, ends)) => waited?,
            }
        }
        Ok(None)
    }

    /// Waits until it is worth asking for the lock again after `answer`. Fails if the error is permanent, or if the
    /// deadline `ends` has passed.
    #[compiled_once]
    async fn wait_before_next_attempt(
        &self,
        answer: Result<WriteStateResponse, StateError>,
        ends: Duration,
    ) -> Result<(), StateError> {
        let platform = &self.state.core().platform;
        let Err(refusal) = async { self.wait_for_release_then_fail(answer?, ends).await }.await;
        let left = ends.saturating_sub(platform.now());
        match refusal {
            StateError::Failed(error) if !error.is_transient() => return Err(error.into()),
            _ if left.is_zero() => return Err(refusal),
            StateError::LocksPaused { remaining } => platform.sleep(remaining.min(left)).await,
            StateError::Failed(error) => {
                let message = format!("a request for the lock {:?} waits for the cluster: {error}", self.name);
                warnings::log(&WarningCode::Outage.with(message));
                platform.sleep(CLOCK_CHECK_INTERVAL_MAX.min(left)).await;
            }
            _ => {}
        }
        Ok(())
    }

    /// Converts the nodes' refusal of a lock into an error. If the lock is held, it first waits until the lock is free
    /// or the deadline `ends` has passed.
    async fn wait_for_release_then_fail(
        &self,
        answer: WriteStateResponse,
        ends: Duration,
    ) -> Result<Infallible, StateError> {
        let name = &self.name;
        match answer.outcome() {
            WriteOutcome::ConditionFailed => {
                self.wait_for_release(answer.position, ends).await?;
                Err(StateError::LockHeld { name: name.clone(), token: answer.revision })
            }
            WriteOutcome::LocksPaused => {
                Err(StateError::LocksPaused { remaining: Duration::from_millis(answer.paused_ms) })
            }
            _ => Err(unexpected_outcome_error(&answer)),
        }
    }

    /// Asks for the lock once, and returns the lock or the nodes' refusal. The request runs in a task of its own, so
    /// that a lock that is granted after the caller has gone is dropped, and thereby released.
    #[compiled_once]
    async fn request_lock_once(
        &self,
        retries_end: Duration,
        participant: Participant,
    ) -> Result<Result<Lock, WriteStateResponse>, StateError> {
        let state = self.state.clone();
        let name = self.name.clone();
        let ttl = self.ttl;
        let write = Write::new(state.clone(), StateKind::Lock, &name, Some(self.value.clone())).ttl(ttl);
        let asking = async move {
            let sent = state.core().platform.now_with_suspensions();
            let answer = retries::with_deadline(retries_end, write.send_for_decision()).await?;
            if answer.outcome() != WriteOutcome::Done {
                return Ok(Err(answer));
            }
            let fence = Fence { lock: name, token: answer.revision };
            let renewer = LockRenewer { state, fence, ttl, held_until: Mutex::default() };
            Lock::start_renewing(renewer, sent, participant).await.map(Ok)
        };

        let (answer, answered) = oneshot::channel();
        self.state.core().platform.spawn(Box::pin(async move { drop(answer.send(asking.await)) }));
        answered
            .await
            .unwrap_or_else(|_| Err(Error::outcome_unknown("the request for a lock ended without an answer").into()))
    }

    async fn wait_for_release(&self, mut position: u64, ends: Duration) -> Result<(), Error> {
        loop {
            let left = ends.saturating_sub(self.state.core().platform.now());
            if left.is_zero() {
                return Ok(());
            }
            let answer = self.state.fetch_changes(StateKind::Lock, &self.name, position, WATCH_WAIT.min(left)).await?;
            let last = answer.changes.iter().rfind(|change| change.name == self.name);
            if answer.is_reset || last.is_some_and(|change| change.content.is_none()) {
                return Ok(());
            }
            position = answer.position;
        }
    }
}

impl IntoFuture for Acquire {
    type Output = Result<Lock, StateError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { Ok(self.until(pending()).await?.expect("the wait is never stopped")) })
    }
}

/// A held lock, which a background task renews. Dropping it releases it in the background, and so does
/// [`Unibus::close`](crate::Unibus::close), which waits for that.
///
/// A holder that is paused can outlive its lock without noticing. Only a write that checks the [fence](Self::fence) is
/// safe against that.
pub struct Lock {
    renewer: Arc<LockRenewer>,
    /// Tells the renewing task to end. Dropping it without sending makes the task also release the lock.
    stop: oneshot::Sender<()>,
}

struct LockRenewer {
    state: RoomState,
    fence: Fence,
    ttl: Duration,
    /// The time until which the lock is certainly held; zero once it is lost.
    held_until: Mutex<Duration>,
}

impl LockRenewer {
    fn now(&self) -> Duration {
        self.state.core().platform.now_with_suspensions()
    }

    /// Renews the lock once. Returns the time at which the renewal was sent, or `None` if the lock is lost.
    async fn renew(&self) -> Result<Option<Duration>, Error> {
        let sent = self.now();
        match self.state.renew_lock(self.fence.clone()).await {
            Ok(()) => Ok(Some(sent)),
            Err(StateError::LockLost { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Renews the lock after each third of its time to live, until it is lost.
    async fn keep_renewing(&self, mut sent: Duration) {
        let platform = &self.state.core().platform;
        loop {
            while self.now() < sent + self.ttl / 3 {
                platform.sleep(CLOCK_CHECK_INTERVAL_MAX).await;
            }
            let until = *self.held_until.lock();
            match timeout(platform, until.saturating_sub(self.now()), self.renew()).await {
                // Once the holder may have been told that the lock is lost, it stays lost.
                _ if self.now() >= until => return,
                Some(Ok(Some(renewed))) => {
                    sent = renewed;
                    *self.held_until.lock() = sent + self.ttl - EXPIRY_MARGIN;
                }
                Some(Err(error)) if error.is_transient() => platform.sleep(CLOCK_CHECK_INTERVAL_MAX).await,
                _ => return,
            }
        }
    }

    async fn release(&self) -> Result<(), StateError> {
        self.state.release_lock(self.fence.clone()).await
    }
}

#[compiled_once]
impl Lock {
    /// Starts the task that renews a granted lock. `sent` is the time at which the request for the lock was sent.
    async fn start_renewing(
        renewer: LockRenewer,
        mut sent: Duration,
        participant: Participant,
    ) -> Result<Self, StateError> {
        // The answer may have taken most of the time to live, for example during an election.
        while renewer.now() >= sent + renewer.ttl / 2 {
            sent = renewer.renew().await?.ok_or_else(|| StateError::LockLost { name: renewer.fence.lock.clone() })?;
        }
        let renewer = Arc::new(renewer);
        *renewer.held_until.lock() = sent + renewer.ttl - EXPIRY_MARGIN;
        let (stop, stopped) = oneshot::channel();

        let task = renewer.clone();
        renewer.state.core().platform.spawn(Box::pin(async move {
            let is_released_by_owner = tokio::select! {
                biased;
                stopped = stopped => stopped.is_ok(),
                () = participant.closing() => {
                    *task.held_until.lock() = Duration::ZERO;
                    false
                }
                () = task.keep_renewing(sent) => {
                    // The holder may still be stopping its work, so the lock is left to expire.
                    *task.held_until.lock() = Duration::ZERO;
                    return;
                }
            };
            if !is_released_by_owner && let Err(error) = task.release().await {
                tracing::debug!(%error, "a lock was not released, and will expire");
            }
            drop(participant);
        }));
        Ok(Self { renewer, stop })
    }

    /// The fencing token. It is higher than that of every earlier holder.
    pub fn token(&self) -> u64 {
        self.renewer.fence.token
    }

    /// Returns the fence for [`Write::fence`], which makes a write succeed only while this lock is held.
    pub fn fence(&self) -> Fence {
        self.renewer.fence.clone()
    }

    /// The time for which the lock cannot expire, even if no further renewal succeeds; zero once it counts as lost.
    pub fn remaining(&self) -> Duration {
        self.renewer.held_until.lock().saturating_sub(self.renewer.now())
    }

    /// Resolves when the lock counts as lost: it was broken, its bus was closed, or it could not be renewed and will
    /// expire in two seconds.
    ///
    /// Cancel safe.
    pub async fn lost(&self) {
        self.remains_at_most(Duration::ZERO).await;
    }

    /// Resolves when the lock's [remaining](Self::remaining) time is at most `time`, for a holder that needs time to
    /// stop.
    ///
    /// Cancel safe.
    #[doc(hidden)]
    pub async fn remains_at_most(&self, time: Duration) {
        while self.remaining() > time {
            self.renewer
                .state
                .core()
                .platform
                .sleep(CLOCK_CHECK_INTERVAL_MAX.min(self.remaining().saturating_sub(time)))
                .await;
        }
    }

    /// Releases the lock. The error is [`StateError::LockLost`] if it was no longer held.
    pub async fn release(self) -> Result<(), StateError> {
        self.stop.send(()).ok();
        self.renewer.release().await
    }

    /// Ends the renewals without releasing the lock, for a holder that outlives this program or this value. The lock
    /// then expires, unless the holder calls [`RoomState::renew_lock`].
    #[doc(hidden)]
    pub fn detach(self) -> Fence {
        self.stop.send(()).ok();
        self.renewer.fence.clone()
    }
}

#[compiled_once]
impl RoomState {
    /// Makes a [detached](Lock::detach) lock last for its time to live, counted from the start of this call. The error
    /// is [`StateError::LockLost`] unless this user holds the lock with that token.
    #[doc(hidden)]
    pub async fn renew_lock(&self, fence: Fence) -> Result<(), StateError> {
        let name = fence.lock.clone();
        let request = RenewLockRequest { room_id: self.inner.room.to_bytes(), fence: Some(fence) };
        let answer = self.core().renew_lock(&self.target(), request).await?;
        if answer.is_held { Ok(()) } else { Err(StateError::LockLost { name }) }
    }

    /// Releases a [detached](Lock::detach) lock. The error is [`StateError::LockLost`] if it is not held with that
    /// token. A user who manages the room can release the locks of others too.
    #[doc(hidden)]
    pub async fn release_lock(&self, fence: Fence) -> Result<(), StateError> {
        match self.break_lock(&fence.lock).if_revision(fence.token).await {
            Ok(written) if written.revision > 0 => Ok(()),
            Ok(_) | Err(StateError::ConditionFailed { .. }) => Err(StateError::LockLost { name: fence.lock }),
            Err(error) => Err(error),
        }
    }
}
