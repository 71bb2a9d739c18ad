//! Repairs damaged payloads of log entries with copies from peers. If no peer's log has an entry any more, the entry is
//! part of every peer's state, and the local log is purged up to it.

use std::io;

use unibus_proto::peer::EntryWant;
use unibus_proto::peer::repair_request::Want;

use super::Repair;
use super::peer::Peer;
use crate::codec::encode_log_id;
use crate::env::Env;
use crate::error::{StoreError, io_at};
use crate::wal::Lost;

impl<E: Env> Repair<E> {
    /// Fetches the damaged payloads of the write-ahead log from peers, and writes them back.
    pub async fn log(&self) -> Result<(), StoreError> {
        let entries = self.local.wal.lost().len();
        if entries == 0 {
            return Ok(());
        }
        tracing::warn!(entries, "the log is damaged: the payloads are fetched from the other nodes");
        self.early(self.repair_log_payloads()).await?;
        tracing::info!(entries, "the log has been repaired");
        Ok(())
    }

    async fn repair_log_payloads(&self) -> Result<(), StoreError> {
        let mut round = 0;
        loop {
            let (peers, mut all) = self.connect_to_peers().await;
            for mut peer in peers {
                all &= self.fetch_payloads_from(&mut peer).await?;
            }
            match self.local.wal.lost().first() {
                None => return Ok(()),
                Some(lost) if all => {
                    self.purge_log_through_lost_entry(lost).await.map_err(io_at("purge the log in", &self.local.dir))?
                }
                Some(lost) => self.wait(round, &format!("entry {} of group {}", lost.log_id, lost.group)).await,
            }
            round += 1;
        }
    }

    /// Asks `peer` for intact copies of the log entries that are damaged on this node, and writes those it gets into
    /// the write-ahead log. Returns true if the peer answered every request.
    async fn fetch_payloads_from(&self, peer: &mut Peer<E>) -> Result<bool, StoreError> {
        let wal = &self.local.wal;
        for lost in wal.lost() {
            let log_id = Some(encode_log_id(&lost.log_id));
            let want = EntryWant { group: lost.group.0, log_id, crc: lost.place.crc };
            match peer.fetch_piece(Want::Entry(want)).await {
                Ok(Some(payload)) if crc32c::crc32c(&payload) == lost.place.crc => {
                    wal.mend(&lost, &payload).await.map_err(io_at("mend the log in", &self.local.dir))?;
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(peer = %peer.node, %error, "the peer no longer answers repair requests");
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Purges the log up to and including a damaged entry that no peer can supply. If the group's saved state does not
    /// include that entry, the group must later fetch a peer's snapshot, or it fails to open.
    async fn purge_log_through_lost_entry(&self, lost: &Lost) -> io::Result<()> {
        let Lost { group, log_id, .. } = lost;
        tracing::warn!(%group, entry = %log_id, "no other node has this damaged entry; the log now begins after it");
        let log = self.local.wal.group(*group);
        log.purge(*log_id)?;
        log.barrier().await
    }
}
