//! Repair of payloads of log entries. An entry that is no longer in any node's log is part of every node's
//! state; the log then begins after it.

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
    /// Restores the payloads that the log has lost.
    pub async fn log(&self) -> Result<(), StoreError> {
        let entries = self.local.wal.lost().len();
        if entries == 0 {
            return Ok(());
        }
        tracing::warn!(entries, "the log is damaged: the payloads are fetched from the other nodes");
        self.early(self.mend_log()).await?;
        tracing::info!(entries, "the log has been repaired");
        Ok(())
    }

    async fn mend_log(&self) -> Result<(), StoreError> {
        let mut round = 0;
        loop {
            let (peers, mut all) = self.reach().await;
            for mut peer in peers {
                all &= self.take_from(&mut peer).await?;
            }
            match self.local.wal.lost().first() {
                None => return Ok(()),
                Some(lost) if all => {
                    self.go_on_after(lost).await.map_err(io_at("purge the log in", &self.local.dir))?
                }
                Some(lost) => self.wait(round, &format!("entry {} of group {}", lost.log_id, lost.group)).await,
            }
            round += 1;
        }
    }

    /// Asks a peer for the lost payloads. Returns true if it answered for each entry.
    async fn take_from(&self, peer: &mut Peer<E>) -> Result<bool, StoreError> {
        let wal = &self.local.wal;
        for lost in wal.lost() {
            let log_id = Some(encode_log_id(&lost.log_id));
            let want = EntryWant { group: lost.group.0, log_id, crc: lost.place.crc };
            match peer.ask(Want::Entry(want)).await {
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

    /// Lets the log begin after a lost entry. If the group's state does not reach that far, the group is
    /// refused when it is opened, or gets its state from another node.
    async fn go_on_after(&self, lost: &Lost) -> io::Result<()> {
        let Lost { group, log_id, .. } = lost;
        tracing::warn!(%group, entry = %log_id, "no other node has this damaged entry; the log now begins after it");
        let log = self.local.wal.group(*group);
        log.purge(*log_id)?;
        log.barrier().await
    }
}
