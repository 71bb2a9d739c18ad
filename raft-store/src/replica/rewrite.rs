//! The background task with which a replica carries out the segment rewrites that it has applied from the log.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message;
use unibus_machine::Rewrite;
use unibus_proto::log::SegmentRewrite;

use super::Replica;
use crate::env::{Env, Instant, WatchReceiver, now, sleep, timeout};
use crate::error::{StoreError, io_at};
use crate::pace::RateLimiter;
use crate::repair::Repair;
use crate::segment::{CopyError, SegmentEntry};
use crate::space::{Ballast, is_full};
use crate::types::{Entry, Payload};
use crate::watched::WatchReceiverOf;

/// Delay before a failed rewrite (compaction) of segment files is retried. A damaged source file is usually repaired by
/// then.
const REWRITE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Timeout for one attempt to fetch a rewritten file from peers. The next attempt keeps the blocks that have arrived.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which `apply` waits for snapshots to free the disk space that a rewrite needs.
const SPACE_WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval at which `apply` checks the free disk space while it waits for space for a rewrite.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Limits the rate and concurrency of segment rewrites across all groups of a node.
pub(crate) struct RewriteLimiter<E: Env> {
    /// Limits the rate at which the old segment files are read.
    pub rate_limiter: RateLimiter<E>,
    /// Held while a file is written, so that only one unfinished file takes space.
    write_lock: tokio::sync::Mutex<()>,
}

impl<E: Env> RewriteLimiter<E> {
    pub fn new(bytes_per_second: u64) -> Self {
        Self { rate_limiter: RateLimiter::new(bytes_per_second), write_lock: tokio::sync::Mutex::default() }
    }
}

/// A protobuf type that decodes only the `SegmentRewrite` command of a proposal, and skips everything else. It detects
/// a compaction of segment files before the entry is applied.
#[derive(Message)]
struct RewriteOnlyProposal {
    #[prost(message, optional, tag = "45")]
    rewrite: Option<SegmentRewrite>,
}

impl<E: Env> Replica<E> {
    /// Waits until the files of all applied segment rewrites are written.
    pub(crate) async fn wait_for_rewrites(&self) -> Result<(), StoreError> {
        self.segments.wait_for_rewrites().await.map_err(io_at("rewrite segments in", self.segments.dir()))
    }

    /// Waits for disk space if `entry` orders a rewrite (compaction) of segment files and the new file would not fit.
    /// The space comes from a snapshot, which frees the files that earlier rewrites replaced. Call this before applying
    /// the entry, because afterwards no snapshot can be built until the new file is written.
    pub(crate) async fn wait_for_rewrite_space(&self, entry: &Entry) {
        let Payload::Normal(proposal) = &entry.payload else { return };
        let Ok(RewriteOnlyProposal { rewrite: Some(rewrite) }) = RewriteOnlyProposal::decode(proposal.0.clone()) else {
            return;
        };
        let began = now::<E>();
        while began.elapsed() < SPACE_WAIT_TIMEOUT && !self.segments.has_space_for(rewrite.length).await {
            if self.segments.pending().is_empty() {
                if self.reclaimable_bytes() == 0 {
                    return;
                }
                self.request_snapshot();
            }
            sleep::<E>(SPACE_POLL_INTERVAL).await;
        }
    }

    /// The background task that writes the new file for each rewrite (compaction) of segment files that the log has
    /// ordered. If the old files stay damaged, it fetches the new file from peers. Runs until the store stops.
    pub(crate) async fn run_segment_rewrites(
        &self,
        rewrite_limiter: Arc<RewriteLimiter<E>>,
        repair: Arc<Repair<E>>,
        ballast: Arc<Ballast<E>>,
        mut stop: WatchReceiverOf<E, bool>,
    ) {
        let work = async {
            let mut planned = self.segments.planned();
            let mut seen = 0;
            // `wait_until` and not `changed`, since the replay of the log may have begun already.
            while let Ok(count) = planned.wait_until(|count| *count > seen).await {
                seen = count;
                while !Box::pin(self.write_pending_rewrites(&rewrite_limiter, &repair, &ballast)).await {
                    sleep::<E>(REWRITE_RETRY_DELAY).await;
                }
            }
        };
        tokio::select! {
            biased;
            _ = stop.changed() => {}
            () = work => {}
        }
    }

    /// Tries once to write the file of each pending rewrite. Returns true if all were written.
    async fn write_pending_rewrites(
        &self,
        rewrite_limiter: &RewriteLimiter<E>,
        repair: &Repair<E>,
        ballast: &Ballast<E>,
    ) -> bool {
        let was_stuck = self.is_rewrite_stuck.load(Ordering::Relaxed);
        let mut is_stuck = false;
        for pending in self.segments.pending() {
            let written = {
                let _turn = rewrite_limiter.write_lock.lock().await;
                self.segments.write_rewrite(&pending, &rewrite_limiter.rate_limiter).await
            };
            let Err(error) = written else { continue };
            if matches!(&error, CopyError::Write(source) if is_full(source)) {
                // No snapshot can free any file until this one is written.
                ballast.release().await;
            }
            if was_stuck
                && !matches!(error, CopyError::Write(_))
                && self.fetch_rewritten_file(&pending.rewrite, repair).await
            {
                continue;
            }
            tracing::warn!(
                group = %self.owner.group, %error,
                "cannot rewrite segment files; it will be tried again, and this group makes no snapshot until then"
            );
            is_stuck = true;
        }
        self.is_rewrite_stuck.store(is_stuck, Ordering::Relaxed);
        !is_stuck
    }

    /// Fetches a compacted segment file from peers, instead of writing it locally. Returns true if readers now use that
    /// file.
    async fn fetch_rewritten_file(&self, rewrite: &Rewrite, repair: &Repair<E>) -> bool {
        let entry = SegmentEntry::of(rewrite);
        let fetched = timeout::<E, _>(FETCH_TIMEOUT, Box::pin(repair.segment(self.owner.group, &entry))).await;
        matches!(fetched, Some(Ok(true))) && self.segments.adopt_fetched_rewrite(rewrite).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::log::{Proposal, proposal::Command};

    use super::*;

    #[test]
    fn a_rewrite_is_found_in_its_proposal() {
        let rewrite = SegmentRewrite { length: 7, ..SegmentRewrite::default() };
        let proposal =
            Proposal { at_ms: 1, command: Some(Command::SegmentRewrite(rewrite.clone())), ..Proposal::default() };
        assert_eq!(RewriteOnlyProposal::decode(&proposal.encode_to_vec()[..]).unwrap().rewrite, Some(rewrite));
    }
}
