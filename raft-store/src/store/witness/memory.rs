//! Stores the reported lengths of the peers' logs, and which leaders wrote this node's log. Writes alternate between
//! two files, so that one is always intact. Older versions ignore the files. If both are damaged, the node remembers
//! nothing, which bars no node from the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use unibus_proto::id::{DirectoryId, GroupId, NodeId};
use unibus_proto::peer::{KnownLineage, KnownLog, KnownLogs};

use crate::codec::{decode_log_id, encode_log_id};
use crate::env::{Disk, DiskFile, Env, OpenMode};
use crate::wal::Lineage;

const KNOWN_LOGS_FILE_NAMES: [&str; 2] = ["known-logs.0", "known-logs.1"];
/// Size of a file's header, which holds the length and the checksum of the body.
const HEADER_BYTES: usize = 8;

#[derive(Debug, Default)]
pub(super) struct KnownLogStore {
    /// For each peer, the id of its data directory and the number of log frames that it last reported to have on disk.
    frames: BTreeMap<NodeId, (DirectoryId, u64)>,
    /// For each group, the record of which leader wrote which of its committed entries.
    lineages: BTreeMap<GroupId, Lineage>,
    /// The peers that have told this node what they remember about its log, since this process started.
    pub answered_peers: BTreeSet<NodeId>,
    /// Serial number of the last write. Its parity selects which of the two files is overwritten.
    number: u64,
    has_unsaved_changes: bool,
}

impl KnownLogStore {
    /// Loads the newer of the two files that is intact. Starts empty if neither is.
    pub async fn load<E: Env>(env: &E, dir: &Path) -> Self {
        let read = KNOWN_LOGS_FILE_NAMES.map(|name| read_known_logs_file(env, dir, name));
        let found = futures::future::join_all(read).await.into_iter().flatten();
        found.max_by_key(|known| known.number).map(Self::of).unwrap_or_default()
    }

    fn of(known: KnownLogs) -> Self {
        let frames = |log: &KnownLog| {
            Some((NodeId(log.node_id), (DirectoryId::from_bytes(&log.directory_id).ok()?, log.frames)))
        };
        let lineage = |known: &KnownLineage| {
            (GroupId(known.group), Lineage::new(known.leaders.iter().map(decode_log_id).collect(), known.until))
        };
        Self {
            frames: known.logs.iter().filter_map(frames).collect(),
            lineages: known.lineages.iter().map(lineage).collect(),
            number: known.number,
            ..Self::default()
        }
    }

    /// Records the number of log frames that `node` reports, unless it is 0. Returns the previously recorded number, or
    /// 0 if that was recorded for another directory.
    pub fn record_frame_count(&mut self, node: NodeId, directory: DirectoryId, frames: u64) -> u64 {
        let known = self.frames.get(&node).filter(|(of, _)| *of == directory).map_or(0, |(_, frames)| *frames);
        if frames != 0 && frames != known {
            self.frames.insert(node, (directory, frames));
            self.has_unsaved_changes = true;
        }
        known
    }

    /// Returns the record of which leader wrote which of a group's committed entries.
    pub fn lineage(&self, group: GroupId) -> Lineage {
        self.lineages.get(&group).cloned().unwrap_or_default()
    }

    /// Extends the stored history of a group's leaders with `later`, which comes from this node's log.
    pub fn extend(&mut self, group: GroupId, later: Lineage) {
        let lineage = self.lineages.entry(group).or_default();
        let before = (lineage.leaders().len(), lineage.first());
        lineage.extend(later);
        // The last leader's newest index is written with the next change of another kind.
        self.has_unsaved_changes |= before != (lineage.leaders().len(), lineage.first());
    }

    /// Adopts the leader's record of which leader wrote which log entries. Call it before this node installs a
    /// snapshot, since it then never sees the entries that the snapshot replaces.
    pub fn adopt_lineage(&mut self, group: GroupId, theirs: Lineage) {
        let Some(first) = theirs.first() else { return };
        let lineage = self.lineages.entry(group).or_default();
        match lineage.first() {
            Some(ours) if ours < first => lineage.extend(theirs),
            _ => *lineage = theirs,
        }
        self.has_unsaved_changes = true;
    }

    /// Returns the name and contents of the file to write next, or `None` if nothing has changed since the last call.
    pub fn take_unsaved_file(&mut self) -> Option<(&'static str, Bytes)> {
        if !std::mem::take(&mut self.has_unsaved_changes) {
            return None;
        }
        self.number += 1;
        let log = |(node, (directory, frames)): (&NodeId, &(DirectoryId, u64))| KnownLog {
            node_id: node.0,
            directory_id: directory.to_bytes(),
            frames: *frames,
        };
        let lineage = |(group, lineage): (&GroupId, &Lineage)| KnownLineage {
            group: group.0,
            leaders: lineage.leaders().iter().map(encode_log_id).collect(),
            until: lineage.until(),
        };
        let known = KnownLogs {
            number: self.number,
            logs: self.frames.iter().map(log).collect(),
            lineages: self.lineages.iter().map(lineage).collect(),
        };
        let body = known.encode_to_vec();
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES + body.len());
        bytes.put_u32_le(body.len() as u32);
        bytes.put_u32_le(crc32c::crc32c(&body));
        bytes.put_slice(&body);
        Some((KNOWN_LOGS_FILE_NAMES[(self.number % 2) as usize], bytes.freeze()))
    }

    /// Marks the changes as unwritten again, after a failed write.
    pub fn mark_unsaved(&mut self) {
        self.has_unsaved_changes = true;
    }
}

/// Overwrites the file `name` in `dir` with `bytes`, and syncs it.
pub(super) async fn write_known_logs_file<E: Env>(env: &E, dir: &Path, (name, bytes): (&str, Bytes)) -> io::Result<()> {
    let (disk, path) = (env.disk(), dir.join(name));
    let is_new = !disk.exists(&path).await?;
    disk.open(&path, OpenMode::Create).await?.write_at_sync(0, vec![bytes]).await?;
    if is_new { disk.sync_dir(dir).await } else { Ok(()) }
}

async fn read_known_logs_file<E: Env>(env: &E, dir: &Path, name: &str) -> Option<KnownLogs> {
    let file = env.disk().open(&dir.join(name), OpenMode::Read).await.ok()?;
    let bytes = file.read_at(0, file.len().await.ok()? as usize).await.ok()?;
    let (length, crc) = (bytes.get(..4)?, bytes.get(4..HEADER_BYTES)?);
    let number = |bytes: &[u8]| bytes.try_into().map(u32::from_le_bytes).ok();
    let body = bytes.get(HEADER_BYTES..HEADER_BYTES + number(length)? as usize)?;
    (crc32c::crc32c(body) == number(crc)?).then(|| KnownLogs::decode(body).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestEnv;
    use crate::types::log_id;

    const DIRECTORY: DirectoryId = DirectoryId([4; 16]);

    async fn written(memory: &mut KnownLogStore, dir: &Path) -> &'static str {
        let (name, bytes) = memory.take_unsaved_file().expect("there is news");
        write_known_logs_file(&TestEnv::new(1), dir, (name, bytes)).await.expect("is written");
        name
    }

    #[tokio::test]
    async fn what_was_told_last_survives_a_restart_and_damage_to_the_newest_file() {
        let dir = tempfile::tempdir().expect("tempdir");
        let mut memory = KnownLogStore::load(&TestEnv::new(1), dir.path()).await;
        assert_eq!(memory.record_frame_count(NodeId(2), DIRECTORY, 100), 0);
        memory.extend(GroupId(1), Lineage::new(vec![log_id(3, NodeId(2), 7)], 9));
        written(&mut memory, dir.path()).await;
        assert!(memory.take_unsaved_file().is_none(), "nothing is new");
        assert_eq!(memory.record_frame_count(NodeId(2), DIRECTORY, 200), 100);
        let newest = written(&mut memory, dir.path()).await;

        let mut again = KnownLogStore::load(&TestEnv::new(1), dir.path()).await;
        assert_eq!(again.record_frame_count(NodeId(2), DIRECTORY, 0), 200);
        assert_eq!(again.record_frame_count(NodeId(2), DirectoryId([5; 16]), 0), 0, "another disk has another log");
        assert_eq!(again.lineage(GroupId(1)).first(), Some(7));

        std::fs::write(dir.path().join(newest), b"damaged").expect("writes");
        let mut older = KnownLogStore::load(&TestEnv::new(1), dir.path()).await;
        assert_eq!(older.record_frame_count(NodeId(2), DIRECTORY, 0), 100);
    }
}
