//! Wraps the runtime's watch channel in a mutex, because its sender cannot be shared between threads by itself.

use parking_lot::Mutex;

use crate::env::{AsyncRuntime, Env, Watch, WatchSender};

type Sender<E, T> = <<<E as Env>::Rt as AsyncRuntime>::Watch as Watch>::Sender<T>;
/// Receives the changes of a value.
pub(crate) type WatchReceiverOf<E, T> = <<<E as Env>::Rt as AsyncRuntime>::Watch as Watch>::Receiver<T>;

/// A shared value whose changes other tasks can watch.
pub(crate) struct Watched<E: Env, T: Send + Sync + 'static>(Mutex<Sender<E, T>>);

impl<E: Env, T: Send + Sync + 'static> Watched<E, T> {
    /// Creates a watchable value with the initial contents `value`.
    pub fn new(value: T) -> Self {
        Self(Mutex::new(<<E::Rt as AsyncRuntime>::Watch as Watch>::channel(value).0))
    }

    /// Changes the value and wakes all watchers.
    pub fn update(&self, change: impl FnOnce(&mut T)) {
        // `send` would drop the value while there is no receiver.
        self.0.lock().send_if_modified(|value| {
            change(value);
            true
        });
    }

    /// Returns a receiver for changes of the value.
    pub fn subscribe(&self) -> WatchReceiverOf<E, T> {
        self.0.lock().subscribe()
    }
}
