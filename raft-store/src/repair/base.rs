//! Repairs a group that has neither usable tables nor a usable snapshot, by fetching a peer's newest snapshot.

use std::path::Path;

use bytes::Bytes;
use unibus_proto::peer::repair_request::Want;
use unibus_proto::peer::{GroupStream, RowsWant};

use super::Repair;
use super::peer::Peer;
use crate::env::Env;
use crate::error::StoreError;
use crate::file_hash::{BLOCK_BYTES, FileSum};
use crate::segment::FileOwner;
use crate::snapshot::{SnapshotData, Staging};

/// Maximum number of times that all peers are asked for a snapshot. A running peer builds a new snapshot when it is
/// asked, so asking again helps. A peer that is also starting can offer only what it has.
const SNAPSHOT_FETCH_ATTEMPTS_MAX: u32 = 30;

impl<E: Env> Repair<E> {
    /// Downloads a snapshot from a peer into a group's directories, to replace unusable local state. The snapshot must
    /// include the log index `purged`, up to which the local log is gone. Returns false if no peer has such a snapshot.
    ///
    /// Segment files are not downloaded here. They are repaired like damaged ones when they are opened.
    pub async fn base(
        &self,
        owner: FileOwner,
        snapshots: &Path,
        segments: &Path,
        purged: Option<u64>,
    ) -> Result<bool, StoreError> {
        let what = format!("the state of group {}", owner.group);
        let mut round = 0;
        loop {
            let (peers, all) = self.connect_to_peers().await;
            for mut peer in peers {
                let want = Want::Manifest(GroupStream { group: owner.group.0 });
                let Ok(Some(manifest)) = peer.fetch_piece(want).await else { continue };
                if self.fetch_snapshot(owner, (snapshots, segments), purged, manifest, &mut peer).await? {
                    tracing::info!(group = %owner.group, peer = %peer.node, "the state was fetched");
                    return Ok(true);
                }
            }
            if all && (self.peers().is_empty() || round == SNAPSHOT_FETCH_ATTEMPTS_MAX) {
                return Ok(false);
            }
            self.wait(round, &what).await;
            round = SNAPSHOT_FETCH_ATTEMPTS_MAX.min(round + 1);
        }
    }

    async fn fetch_snapshot(
        &self,
        owner: FileOwner,
        (snapshots, segments): (&Path, &Path),
        purged: Option<u64>,
        manifest: Bytes,
        peer: &mut Peer<E>,
    ) -> Result<bool, StoreError> {
        let staging = Staging::begin(&self.local.env, snapshots, segments, owner, manifest, |_| true);
        let staging = match Box::pin(staging).await {
            Ok(staging) => staging,
            // A damaged snapshot of another node is of no use.
            Err(StoreError::Damaged(_)) => return Ok(false),
            Err(error) => return Err(error),
        };
        let data: SnapshotData = staging.data().clone();
        if data.index() < purged {
            return Ok(false);
        }
        for (path, sum) in data.files() {
            if !staging.has_complete_file(path, sum).await?
                && !self.fetch_row_file(owner, &staging, (path, sum), peer).await?
            {
                return Ok(false);
            }
        }
        match Box::pin(staging.adopt(snapshots, segments)).await {
            Ok(()) => Ok(true),
            Err(StoreError::Damaged(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn fetch_row_file(
        &self,
        owner: FileOwner,
        staging: &Staging<E>,
        (path, sum): (&Path, FileSum),
        peer: &mut Peer<E>,
    ) -> Result<bool, StoreError> {
        let mut file = staging.file(path, sum, None).await?;
        // It is unknown which bytes of an earlier attempt are right.
        file.cut(0).expect("the beginning is the end of no block");
        while !file.has_expected_length() {
            let (offset, length) = (file.length(), BLOCK_BYTES.min(sum.length - file.length()));
            let want = RowsWant { group: owner.group.0, hash: sum.hash.to_vec().into(), offset, length };
            match peer.fetch_piece(Want::Rows(want)).await {
                Ok(Some(bytes)) if bytes.len() as u64 == length => file.write(bytes).await?,
                _ => return Ok(false),
            }
        }
        match file.finish().await {
            Ok(()) => Ok(true),
            Err(StoreError::Damaged(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
