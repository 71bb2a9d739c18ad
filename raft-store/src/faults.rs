//! Records the first fatal error of a store. The process must then exit, since its state in memory cannot be trusted.

use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::{Mutex, MutexGuard};

/// Records the first fatal error, and lets tasks wait for it. Clones share the same record.
#[derive(Clone, Default)]
pub struct Faults(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    first: Option<String>,
    wakers: Vec<Waker>,
}

impl Faults {
    /// Reports a fatal error. Only the first one is kept.
    pub fn report(&self, error: impl Into<String>) {
        let mut state = self.state();
        if state.first.is_none() {
            let error = error.into();
            tracing::error!(%error, "fatal: this node must stop");
            state.first = Some(error);
            state.wakers.drain(..).for_each(Waker::wake);
        }
    }

    /// The first fatal error, if any.
    pub fn first(&self) -> Option<String> {
        self.state().first.clone()
    }

    /// Resolves with the first fatal error.
    pub fn wait(&self) -> impl Future<Output = String> + Send + 'static {
        let faults = self.clone();
        poll_fn(move |context| {
            let mut state = faults.state();
            match &state.first {
                Some(first) => Poll::Ready(first.clone()),
                None => {
                    if !state.wakers.iter().any(|waker| waker.will_wake(context.waker())) {
                        state.wakers.push(context.waker().clone());
                    }
                    Poll::Pending
                }
            }
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_first_one_counts_and_everybody_hears_it() {
        let faults = Faults::default();
        let report = async {
            faults.report("disk");
            faults.report("later");
        };
        let (heard, ()) = futures::join!(faults.wait(), report);
        assert_eq!(heard, "disk");
        assert_eq!(faults.wait().await, "disk");
        assert_eq!(faults.first().as_deref(), Some("disk"));
    }
}
