//! Events that tell tools what the SDK does in the background: failovers, sign-ins and resends.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::Error;

/// The maximum number of events queued for one watcher. A watcher that does not keep up misses events instead of
/// slowing the client.
const WATCHER_QUEUE_CAPACITY: usize = 1_024;

/// An action that the SDK took on its own.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum ClientEvent {
    /// A publisher, a subscription or a call moved from one node to another.
    FailedOver {
        /// Address of the previous node.
        from: String,
        /// Address of the new node.
        to: String,
        /// The error that caused the move.
        why: Error,
    },
    /// A new token was obtained.
    SignedIn {
        /// Address of the node that issued it.
        node: String,
    },
    /// A publisher sent messages again, with the same ids.
    Resent {
        /// Number of messages.
        count: usize,
    },
    /// An attempt failed and is repeated.
    Retrying {
        /// The error of the attempt.
        why: Error,
        /// The pause before the next attempt.
        after: Duration,
    },
}

/// Broadcasts events to any number of watchers, without waiting for slow ones.
pub(crate) struct EventBroadcaster<T = ClientEvent> {
    watchers: Mutex<Vec<mpsc::Sender<T>>>,
}

impl<T> Default for EventBroadcaster<T> {
    fn default() -> Self {
        Self { watchers: Mutex::default() }
    }
}

impl<T: Clone + std::fmt::Debug> EventBroadcaster<T> {
    pub fn watch(&self) -> mpsc::Receiver<T> {
        let (sender, receiver) = mpsc::channel(WATCHER_QUEUE_CAPACITY);
        let mut watchers = self.lock();
        watchers.retain(|watcher| !watcher.is_closed());
        watchers.push(sender);
        receiver
    }

    pub fn emit(&self, event: T) {
        tracing::debug!(?event, "client event");
        self.lock()
            .retain(|watcher| !matches!(watcher.try_send(event.clone()), Err(mpsc::error::TrySendError::Closed(_))));
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, Vec<mpsc::Sender<T>>> {
        self.watchers.lock()
    }
}
