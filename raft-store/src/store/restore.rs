//! Creates the data directories of a cluster that is restored from a backup.
//!
//! Each directory gets the backup's snapshots unchanged, and a log with three further entries per group: a membership
//! of the new nodes, a [`Recovery`], and the feature level at which nodes serve. These entries are equal in all directories, so the nodes start as if they had all
//! stopped at the same moment.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use unibus_proto::file_hash::FileSum;
use unibus_proto::id::{ClusterId, DirectoryId, GroupId, NodeId};
use unibus_proto::log::Recovery;

use super::recover::recovery_payloads;
use super::{StoreConfig, group_dir, open_wal};
use crate::env::Env;
use crate::error::{StoreError, io_at};
use crate::identity::{Agreed, Identity};
use crate::log::to_wal_entry;
use crate::segment::FileOwner;
use crate::snapshot::{self, RowPages, SnapshotData};
use crate::types::{Entry, Member, Membership, Vote, log_id};
use crate::wal::{GroupLog, WalConfig};

/// Size of the first write-ahead log file of a restored node, which holds only a few entries. Later files have the
/// usual size.
const WAL_FILE_BYTES: u64 = 256 << 10;

/// The snapshot of a group in a backup.
pub struct SavedSnapshot {
    owner: FileOwner,
    data: SnapshotData,
}

impl SavedSnapshot {
    /// Decodes a group's snapshot `manifest`, which was read from the file `record`. `place` maps a file's length and
    /// hash to its path in the backup.
    pub fn read(
        (cluster, group): (ClusterId, GroupId),
        manifest: Bytes,
        record: &Path,
        place: impl Fn(FileSum) -> PathBuf,
    ) -> Result<Self, StoreError> {
        let owner = FileOwner { cluster, group };
        Ok(Self { owner, data: SnapshotData::of_backup(owner, manifest, record.into(), place)? })
    }

    /// Returns a reader for the snapshot's rows.
    pub fn rows<E: Env>(&self, env: &E) -> RowPages<E> {
        RowPages::new(env.clone(), self.owner, self.data.rows.clone())
    }
}

/// The initial state of a cluster that is restored from a backup. It is the same for all nodes.
pub struct Restored {
    /// The snapshots of all groups.
    pub snapshots: Vec<SavedSnapshot>,
    /// The new nodes, with the ids of their data directories.
    pub members: BTreeMap<NodeId, DirectoryId>,
    /// The command that is appended to each group's log after the new membership.
    pub recovery: Recovery,
    /// The timestamp of the `recovery` log entry, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

impl Restored {
    /// Writes the snapshots and the log into `config.dir`, the newly created data directory of the node `identity`.
    pub async fn fill<E: Env>(&self, env: &E, identity: &Identity, config: &StoreConfig) -> Result<(), StoreError> {
        for SavedSnapshot { owner, data } in &self.snapshots {
            Box::pin(snapshot::import(env, &group_dir(&config.dir, owner.group), *owner, data)).await?;
        }
        let wal = WalConfig { file_bytes: WAL_FILE_BYTES, spare_files: 0, ..config.wal.clone() };
        let config = StoreConfig { wal, ..config.clone() };
        let wal = open_wal(env, identity, &config).await?;
        Agreed::of(&config).check_and_save(env, &config.dir, true).await?;
        for SavedSnapshot { owner, data } in &self.snapshots {
            self.write_initial_log(&wal.group(owner.group), data)
                .await
                .map_err(io_at("write the log in", &config.dir))?;
        }
        wal.shutdown().await;
        Ok(())
    }

    async fn write_initial_log<E: Env>(&self, log: &GroupLog<E>, data: &SnapshotData) -> std::io::Result<()> {
        let missing = || std::io::Error::other("a snapshot without entries, expected that of a formed cluster");
        let last = data.meta().last_log_id.ok_or_else(missing)?;
        let (term, leader) = (last.leader_id.term + 1, NodeId(self.recovery.node_id));
        let members = self.members.iter().map(|(node, directory)| (*node, Member { directory: *directory }));
        let voters: BTreeSet<NodeId> = self.members.keys().copied().collect();
        let membership = Membership::new(vec![voters], members.collect::<BTreeMap<_, _>>());
        let membership = membership.map_err(std::io::Error::other)?;
        let payloads = recovery_payloads(membership, self.recovery.clone(), self.at_ms);
        let committed = log_id(term, leader, last.index + payloads.len() as u64);
        let entries = (last.index + 1..).zip(payloads);
        let entries =
            entries.map(|(index, payload)| to_wal_entry(Entry { log_id: log_id(term, leader, index), payload }));
        let vote = Vote::new_committed(term, leader);
        log.begin_after(Some(last)).await?;
        log.save_vote(vote).await?;
        log.append(entries.collect(), Box::new(|_| ())).await?;
        log.barrier().await?;
        // A node applies committed entries before it talks to others, so each knows the new nodes by then. The commit
        // index is written with the next record, which is the same vote again.
        log.save_committed(committed)?;
        log.save_vote(vote).await
    }
}
