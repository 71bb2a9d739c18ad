//! Decides how many jobs a worker fetches ahead of its handlers. Does no I/O.
//!
//! A worker fetches as many jobs ahead as its handlers finish within the *horizon*. Quick jobs thus share their commits,
//! and slow jobs stay with the consumer, where any worker can take them.

use std::time::Duration;

use unibus_proto::limits::{BATCH_MESSAGES_MAX, PAGE_BYTES_MAX};

/// The horizon near the cluster. It is long compared with a commit, and too short for people to notice.
const HORIZON_MIN: Duration = Duration::from_millis(100);
/// The longest horizon. Below it, a distant worker takes enough work for two round trips.
const HORIZON_MAX: Duration = Duration::from_millis(500);
/// Each job that succeeds allows this many to be fetched ahead, so that one quick job does not stand for a full batch.
const GROWTH: usize = 4;
/// Maximum size in bytes of the jobs that are fetched ahead, judged by the last batch. It is half of a full answer,
/// because a node needs another commit to give back the jobs that do not fit.
const AHEAD_BYTES_MAX: usize = PAGE_BYTES_MAX / 2;

/// The measurements of a worker's handlers and fetches.
pub(super) struct Pace {
    parallel: usize,
    /// Maximum number of jobs to fetch ahead.
    limit: usize,
    /// Number of jobs that the handlers' speed allows to be fetched ahead.
    ahead: usize,
    /// Number of jobs that have succeeded since the last fetch.
    successes: u32,
    /// Total time that these jobs have occupied a handler.
    busy_time: Duration,
    horizon: Duration,
    /// Mean size of the jobs in the last batch, in bytes.
    job_bytes: usize,
}

impl Pace {
    pub(super) fn new(parallel: usize, limit: usize) -> Self {
        Self {
            parallel,
            limit: limit.min(BATCH_MESSAGES_MAX),
            ahead: 0,
            successes: 0,
            busy_time: Duration::ZERO,
            horizon: HORIZON_MIN,
            job_bytes: 0,
        }
    }

    pub(super) fn record_success(&mut self, took: Duration) {
        self.successes += 1;
        self.busy_time += took;
    }

    /// Records the download of a job's file, which occupies a handler.
    pub(super) fn record_download(&mut self, took: Duration) {
        self.busy_time += took;
    }

    /// Records the duration of a fetch that did not wait for jobs.
    pub(super) fn record_round_trip(&mut self, took: Duration) {
        self.horizon = (2 * took).clamp(HORIZON_MIN, HORIZON_MAX);
    }

    pub(super) fn record_batch(&mut self, job_bytes: usize) {
        self.job_bytes = job_bytes;
    }

    /// Fetches nothing ahead until jobs have proved quick again.
    pub(super) fn reset(&mut self) {
        self.ahead = 0;
        self.successes = 0;
        self.busy_time = Duration::ZERO;
    }

    /// Returns the time after which a job counts as slow, and the jobs that wait behind it go back to the consumer.
    pub(super) fn slow_job_time(&self) -> Duration {
        2 * self.horizon
    }

    /// Returns the number of jobs that the next fetch asks for beyond those for the free handlers, and begins a new
    /// measurement.
    pub(super) fn next_prefetch(&mut self) -> usize {
        let successes = std::mem::take(&mut self.successes);
        if successes > 0 {
            let job_time = std::mem::take(&mut self.busy_time) / successes;
            let per_handler = (self.horizon.as_nanos() / job_time.as_nanos().max(1)) as usize;
            let proved = self.ahead.max(GROWTH * successes as usize);
            self.ahead = per_handler.saturating_mul(self.parallel).min(proved);
        }
        self.ahead.min(self.limit).min(AHEAD_BYTES_MAX / self.job_bytes.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the prefetch of five fetches, each of which gets all the jobs that it asks for.
    fn prefetches(mut pace: Pace, job_time: Duration) -> [usize; 5] {
        [(); 5].map(|()| {
            let prefetch = pace.next_prefetch();
            (0..pace.parallel + prefetch).for_each(|_| pace.record_success(job_time));
            prefetch
        })
    }

    #[test]
    fn a_worker_fetches_ahead_as_many_jobs_as_it_finishes_within_the_horizon() {
        let of = |parallel, job_ms| prefetches(Pace::new(parallel, usize::MAX), Duration::from_millis(job_ms));
        assert_eq!(of(1, 0), [0, 4, 20, 84, 256]);
        assert_eq!(of(1, 10), [0, 4, 10, 10, 10]);
        assert_eq!(of(8, 50), [0, 16, 16, 16, 16]);
        assert_eq!(of(100, 101), [0; 5]);
    }

    #[test]
    fn the_option_and_the_size_of_the_jobs_limit_the_prefetch() {
        assert_eq!(prefetches(Pace::new(1, 0), Duration::ZERO), [0; 5]);

        let mut pace = Pace::new(1, usize::MAX);
        pace.record_batch(128 << 10);
        assert_eq!(prefetches(pace, Duration::ZERO), [0, 4, 8, 8, 8]);
    }

    #[test]
    fn a_distant_worker_fetches_enough_for_two_round_trips() {
        let mut pace = Pace::new(1, usize::MAX);
        pace.record_round_trip(Duration::from_millis(160));
        assert_eq!(prefetches(pace, Duration::from_millis(10)), [0, 4, 20, 32, 32]);
    }
}
