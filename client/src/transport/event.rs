//! Events of the SDK's work behind the calls, for tools: failovers, sign-ins, resends.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::Error;

/// Events queued for a watcher. One that does not keep up misses events rather than slowing the client.
const QUEUE: usize = 1_024;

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
    /// This device's keys for encrypted rooms were older than those that nodes remember: restored from a copy, lost,
    /// or in use at a second place. New ones were made.
    KeysSetBack,
    /// An attempt failed and is repeated.
    Retrying {
        /// The error of the attempt.
        why: Error,
        /// The pause before the next attempt.
        after: Duration,
    },
}

/// The watchers of a client.
pub(crate) struct Events<T = ClientEvent> {
    watchers: Mutex<Vec<mpsc::Sender<T>>>,
}

impl<T> Default for Events<T> {
    fn default() -> Self {
        Self { watchers: Mutex::default() }
    }
}

impl<T: Clone + std::fmt::Debug> Events<T> {
    pub fn watch(&self) -> mpsc::Receiver<T> {
        let (sender, receiver) = mpsc::channel(QUEUE);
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
