//! Answers the repair requests of peers from this node's files.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use unibus_proto::id::GroupId;
use unibus_proto::peer::repair_request::Want;
use unibus_proto::peer::{EntryWant, RepairRequest, RepairResponse, RowsWant, SegmentWant};

use crate::codec::decode_log_id;
use crate::env::{Disk, DiskFile, Duplex, Env, FrameRx, FrameTx, NetError, OpenMode};
use crate::file_hash::{self, BLOCK_BYTES, FileHasher};
use crate::segment::{segment_path, segments_dir};
use crate::snapshot::{ROWS_SUFFIX, newest_manifest_path, row_file_name, snapshots_dir};
use crate::store::group_dir;
use crate::stream::decode;
use crate::wal::Wal;
use crate::watched::Watched;

/// This node's files, from which the repair requests of peers are answered.
#[derive(Clone)]
pub(super) struct RepairSource<E: Env> {
    pub env: E,
    /// The node's data directory.
    pub dir: PathBuf,
    pub wal: Wal<E>,
    /// The group whose snapshot a peer has last requested.
    pub asked: Arc<Watched<E, Option<GroupId>>>,
}

/// The data files of the snapshots that were offered to a peer, by path. They are held open so that the peer can still
/// fetch them after they are deleted.
type OfferedRowFiles<E> = BTreeMap<PathBuf, <<E as Env>::Disk as Disk>::File>;

impl<E: Env> RepairSource<E> {
    /// Answers requests until the peer is done.
    pub async fn serve(&self, (mut tx, mut rx): Duplex<E::Net>) -> Result<(), NetError> {
        let mut offered = OfferedRowFiles::<E>::new();
        while let Some(frame) = rx.recv().await? {
            let request: RepairRequest = decode(Some(frame))?;
            let data = match request.want {
                Some(Want::Entry(want)) => self.read_entry_payload(&want).await,
                Some(Want::Hashes(want)) => self.read_block_hashes(&want).await,
                Some(Want::Part(want)) => self.read_segment_part(&want).await,
                Some(Want::Manifest(of)) => self.offer_newest_snapshot(GroupId(of.group), &mut offered).await,
                Some(Want::Rows(want)) => self.read_row_file_part(&want, &offered).await,
                None => None,
            };
            let response = RepairResponse { found: data.is_some(), data: data.unwrap_or_default() };
            tx.send(vec![response.encode_to_vec().into()]).await?;
        }
        tx.finish().await
    }

    async fn read_entry_payload(&self, want: &EntryWant) -> Option<Bytes> {
        let (group, id) = (GroupId(want.group), decode_log_id(want.log_id.as_ref()?));
        if !self.wal.groups().contains(&group) {
            return None;
        }
        // An entry that is damaged here too cannot be read.
        let entries = self.wal.group(group).read(id.index..id.index + 1, u64::MAX).await.ok()?;
        let entry = entries.into_iter().find(|entry| entry.log_id == id && entry.crc == want.crc)?;
        Some(entry.payload)
    }

    async fn read_block_hashes(&self, want: &SegmentWant) -> Option<Bytes> {
        let mut hasher = FileHasher::default();
        file_hash::read(&mut hasher, &self.open_segment(want).await?, want.length).await.ok()?;
        Some(hasher.blocks().concat().into())
    }

    async fn read_segment_part(&self, want: &SegmentWant) -> Option<Bytes> {
        let length = usize::try_from(want.length.min(BLOCK_BYTES)).ok()?;
        self.open_segment(want).await?.read_at(want.offset, length).await.ok()
    }

    /// Returns the group's newest snapshot manifest, and opens the row files into `offered`. Open files stay readable
    /// if a newer snapshot deletes them during a slow transfer.
    async fn offer_newest_snapshot(&self, group: GroupId, offered: &mut OfferedRowFiles<E>) -> Option<Bytes> {
        self.asked.update(|asked| *asked = Some(group));
        let dir = snapshots_dir(&group_dir(&self.dir, group));
        let file = self.env.disk().open(&newest_manifest_path(&self.env, &dir).await?, OpenMode::Read).await.ok()?;
        offered.clear();
        for name in self.env.disk().list(&dir).await.ok()?.into_iter().filter(|name| name.ends_with(ROWS_SUFFIX)) {
            let path = dir.join(name);
            if let Ok(rows) = self.env.disk().open(&path, OpenMode::Read).await {
                offered.insert(path, rows);
            }
        }
        file.read_at(0, usize::try_from(file.len().await.ok()?).ok()?).await.ok()
    }

    async fn read_row_file_part(&self, want: &RowsWant, offered: &OfferedRowFiles<E>) -> Option<Bytes> {
        let name = row_file_name(&want.hash[..].try_into().ok()?);
        let path = snapshots_dir(&group_dir(&self.dir, GroupId(want.group))).join(name);
        let length = usize::try_from(want.length.min(BLOCK_BYTES)).ok()?;
        offered.get(&path)?.read_at(want.offset, length).await.ok()
    }

    async fn open_segment(&self, want: &SegmentWant) -> Option<<E::Disk as Disk>::File> {
        let path = segment_path(&segments_dir(&group_dir(&self.dir, GroupId(want.group))), want.segment);
        // Opening a missing file for reading is an expected error.
        self.env.disk().open(&path, OpenMode::Read).await.ok()
    }
}
