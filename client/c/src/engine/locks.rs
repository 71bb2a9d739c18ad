//! Holds a lock for the host program. The call keeps running while the lock is held, so the host can always stop the
//! renewal by cancelling that call.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use serde_json::json;
use tokio::sync::{mpsc, watch};
use unibus_client::state::{Acquire, StateError};

use super::reply::{Frame, describe_state_error};
use super::request::Input;
use super::{Context, catch_panic, closed_error};

/// Time for which a lock's handle is kept after the lock was lost, so that the lock expires by itself. Dropping the
/// handle earlier could release the lock while the host program is still stopping its work.
const LOST_LOCK_GRACE: Duration = Duration::from_secs(2);

/// A signal that tells the calls which hold or await a lock or a batch of jobs that the engine is closing. Each such
/// call keeps a receiver until it has cleaned up and queued its final result, so that `close` can wait for it.
#[derive(Default)]
pub struct CloseSignal(watch::Sender<bool>);

impl CloseSignal {
    /// Returns a receiver that becomes true when the engine closes. [`close`](Self::close) waits until it is dropped.
    pub fn subscribe(&self) -> watch::Receiver<bool> {
        self.0.subscribe()
    }

    /// Tells all calls that hold or await a lock or a batch of jobs to end, and waits up to `timeout` for them to
    /// release what they hold. Locks and job leases that are not released in time are left to expire.
    pub async fn close(&self, timeout: Duration) {
        self.0.send_replace(true);
        drop(tokio::time::timeout(timeout, self.0.closed()).await);
    }
}

/// The reason why a call must give up its lock.
#[derive(Clone, Copy)]
enum EndReason {
    /// The host has released the lock, or cancelled the call.
    Released,
    Closed,
}

/// Waits until the host releases or cancels the call, or closes the engine, and returns which of these happened.
async fn wait_for_release_or_close(
    mut inputs: mpsc::UnboundedReceiver<(Input, Bytes)>,
    mut closing: watch::Receiver<bool>,
) -> EndReason {
    let released = async { while !matches!(inputs.recv().await, Some((Input::Release, _)) | None) {} };
    tokio::select! {
        () = released => EndReason::Released,
        _ = closing.wait_for(|is_closing| *is_closing) => EndReason::Closed,
    }
}

/// Acquires a lock, and keeps it until the host releases it, cancels the call or closes the engine.
pub async fn run_lock(acquire: Acquire, context: Context) -> Result<Frame, StateError> {
    // Cancelling aborts the task of the call, but the release must go on, and a later `close` must wait for it.
    let holding = tokio::spawn(catch_panic(Box::pin(hold_lock(acquire, context))));
    holding.await.unwrap_or_else(|_| Err(closed_error().into()))
}

async fn hold_lock(acquire: Acquire, Context { shared, replies, inputs }: Context) -> Result<Frame, StateError> {
    let closing = shared.close_signal.subscribe();
    let end = wait_for_release_or_close(inputs, closing.clone()).shared();
    // A request that is under way may be granted, even because this very close has released the lock of another call.
    let lock = Box::pin(acquire.until(end.clone().map(drop))).await?.ok_or_else(closed_error)?;
    if end.clone().now_or_never().is_some() {
        drop(lock.release().await);
        return Err(closed_error().into());
    }
    replies.push_item(Frame::of(&json!({ "ready": true, "token": lock.token() })));

    let lost = StateError::LockLost { name: lock.fence().lock };
    let report_loss = || replies.push_item(Frame::of(&json!({ "lost": describe_state_error(&lost) })));
    let ended = tokio::select! {
        biased;
        () = lock.lost() => None,
        ended = end.clone() => Some(ended),
    };
    match ended {
        Some(EndReason::Released) => return lock.release().await.map(|()| Frame::empty()),
        Some(EndReason::Closed) => {
            report_loss();
            drop(lock.release().await);
        }
        None => {
            report_loss();
            drop(tokio::time::timeout(LOST_LOCK_GRACE, end).await);
        }
    }
    Err(lost)
}
