//! The task of a replica that writes the segment files which the log has decided on.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message;
use unibus_machine::Rewrite;
use unibus_proto::log::SegmentRewrite;

use super::Replica;
use crate::env::{Env, Instant, WatchReceiver, now, sleep, timeout};
use crate::error::{StoreError, io_at};
use crate::pace::Pace;
use crate::repair::Repair;
use crate::segment::{CopyError, SegmentEntry};
use crate::types::{Entry, Payload};
use crate::watched::WatchReceiverOf;

/// Delay before another attempt. A damaged file is usually repaired by then.
const RETRY: Duration = Duration::from_secs(1);
/// Longest time for one attempt to fetch a file. The next attempt keeps the blocks that have arrived.
const FETCH_PATIENCE: Duration = Duration::from_secs(10);
/// Longest time for which `apply` waits until snapshots have freed the space for a rewrite.
const SPACE_PATIENCE: Duration = Duration::from_secs(20);
/// Interval at which it checks the disk meanwhile.
const SPACE_POLL: Duration = Duration::from_millis(200);

/// The limits on rewrites, which all groups of a node share.
pub(crate) struct Copier<E: Env> {
    /// The rate at which old files are read.
    pub pace: Pace<E>,
    /// Held while a file is written, so that only one unfinished file takes space.
    turn: tokio::sync::Mutex<()>,
}

impl<E: Env> Copier<E> {
    pub fn new(bytes_per_second: u64) -> Self {
        Self { pace: Pace::new(bytes_per_second), turn: tokio::sync::Mutex::default() }
    }
}

/// The only field of a proposal that matters before it is applied. Decoding skips the others.
#[derive(Message)]
struct RewriteOnly {
    #[prost(message, optional, tag = "45")]
    rewrite: Option<SegmentRewrite>,
}

impl<E: Env> Replica<E> {
    /// Waits until every segment file of the applied state is written.
    pub(crate) async fn rewritten(&self) -> Result<(), StoreError> {
        self.segments.rewritten().await.map_err(io_at("rewrite segments in", self.segments.dir()))
    }

    /// Delays an entry whose file would not fit on the disk, while a snapshot can still free the files that earlier
    /// entries have replaced. Once the entry is applied, no snapshot can be built until its file is written.
    pub(crate) async fn make_space_for(&self, entry: &Entry) {
        let Payload::Normal(proposal) = &entry.payload else { return };
        let Ok(RewriteOnly { rewrite: Some(rewrite) }) = RewriteOnly::decode(proposal.0.clone()) else { return };
        let began = now::<E>();
        while began.elapsed() < SPACE_PATIENCE && !self.segments.has_space_for(rewrite.length).await {
            if self.segments.pending().is_empty() {
                if self.spare_bytes() == 0 {
                    return;
                }
                self.ask_snapshot();
            }
            sleep::<E>(SPACE_POLL).await;
        }
    }

    /// Writes pending files until the store stops. A file whose sources stay damaged is fetched from the other nodes.
    pub(crate) async fn write_rewrites(
        &self,
        copier: Arc<Copier<E>>,
        repair: Arc<Repair<E>>,
        mut stop: WatchReceiverOf<E, bool>,
    ) {
        let work = async {
            let mut planned = self.segments.planned();
            let mut seen = 0;
            // `wait_until` and not `changed`, since the replay of the log may have begun already.
            while let Ok(count) = planned.wait_until(|count| *count > seen).await {
                seen = count;
                while !Box::pin(self.write_pending(&copier, &repair)).await {
                    sleep::<E>(RETRY).await;
                }
            }
        };
        tokio::select! {
            biased;
            _ = stop.changed() => {}
            () = work => {}
        }
    }

    /// Tries each pending file once. Returns true if all were written.
    async fn write_pending(&self, copier: &Copier<E>, repair: &Repair<E>) -> bool {
        let was_stuck = self.is_rewrite_stuck.load(Ordering::Relaxed);
        let mut is_stuck = false;
        for rewrite in self.segments.pending() {
            let written = {
                let _turn = copier.turn.lock().await;
                self.segments.write_rewrite(&rewrite, &copier.pace).await
            };
            let Err(error) = written else { continue };
            if was_stuck && !matches!(error, CopyError::Write(_)) && self.fetch(&rewrite, repair).await {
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

    /// Fetches a pending file from the other nodes. Returns true if it is in use now.
    async fn fetch(&self, rewrite: &Rewrite, repair: &Repair<E>) -> bool {
        let entry = SegmentEntry::of(rewrite);
        let fetched = timeout::<E, _>(FETCH_PATIENCE, Box::pin(repair.segment(self.owner.group, &entry))).await;
        matches!(fetched, Some(Ok(true))) && self.segments.adopt_rewrite(rewrite).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::log::{Proposal, proposal::Command};

    use super::*;

    #[test]
    fn a_rewrite_is_found_in_its_proposal() {
        let rewrite = SegmentRewrite { length: 7, ..SegmentRewrite::default() };
        let proposal = Proposal { at_ms: 1, command: Some(Command::SegmentRewrite(rewrite.clone())) };
        assert_eq!(RewriteOnly::decode(&proposal.encode_to_vec()[..]).unwrap().rewrite, Some(rewrite));
    }
}
