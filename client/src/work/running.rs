//! The running workers of a bus, which closing the bus stops and waits for.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::SetOnce;

use unibus_macros::compiled_once;

use crate::transport::platform::timeout;
use crate::{Error, Unibus};

/// The workers of a bus and its clones that still run, or whose failure is yet to be reported.
#[derive(Default)]
struct RunningWorkers(Mutex<Vec<Arc<WorkerStatus>>>);

/// The state that a worker shares with its bus.
#[derive(Default)]
struct WorkerStatus {
    stop: SetOnce<()>,
    unsettled_jobs: AtomicUsize,
    end: SetOnce<Result<(), Error>>,
}

/// A worker's entry among the running workers of its bus. Dropping it says that the worker has ended.
pub(super) struct Registration(Arc<WorkerStatus>);

impl Registration {
    pub(super) fn new(bus: &Unibus) -> Self {
        let status = Arc::<WorkerStatus>::default();
        let workers = bus.client.core.shared::<RunningWorkers>();
        let mut workers = workers.0.lock();
        // One failure is enough for the bus to report.
        let mut has_failure = false;
        workers.retain(|worker| match worker.end.get() {
            None => true,
            Some(end) => end.is_err() && !std::mem::replace(&mut has_failure, true),
        });
        workers.push(status.clone());
        Self(status)
    }

    /// Returns a future that completes when the bus stops its workers.
    pub(super) fn stopped(&self) -> impl Future<Output = ()> + Send + 'static {
        let status = self.0.clone();
        async move { *status.stop.wait().await }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.0.stop.initialized()
    }

    pub(super) fn set_unsettled_jobs(&self, count: usize) {
        self.0.unsettled_jobs.store(count, Ordering::Relaxed);
    }

    /// Ends the worker with an error that closing the bus reports.
    pub(super) fn fail(&self, error: Error) {
        self.0.end.set(Err(error)).ok();
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.end.set(Ok(())).ok();
    }
}

#[compiled_once]
impl Unibus {
    /// Stops the running workers of this bus and its clones, and waits until their jobs are settled.
    /// [`close`](Self::close) includes this.
    ///
    /// The error is `OUTCOME_UNKNOWN` if jobs are unsettled after `deadline`. The call also fails if a stopped worker
    /// could not report a result.
    ///
    /// Cancel safe: the workers go on finishing their jobs.
    #[doc(hidden)]
    pub async fn finish_jobs(&self, deadline: Duration) -> Result<(), Error> {
        let core = &self.client.core;
        let workers = core.shared::<RunningWorkers>().0.lock().clone();
        if workers.is_empty() {
            return Ok(());
        }
        for worker in &workers {
            worker.stop.set(()).ok();
        }
        timeout(&core.platform, deadline, join_all(workers.iter().map(|worker| worker.end.wait()))).await;

        let running = workers.iter().filter(|worker| !worker.end.initialized());
        let unsettled: usize = running.map(|worker| worker.unsettled_jobs.load(Ordering::Relaxed)).sum();
        if unsettled > 0 {
            return Err(Error::outcome_unknown(format_args!(
                "close: {unsettled} of the workers' jobs are unfinished after {deadline:?}, so they may be delivered \
                 again; give `close` more time"
            )));
        }
        workers.iter().filter_map(|worker| worker.end.get().cloned()).collect()
    }
}
