//! The configuration of a store.

use std::path::PathBuf;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};
use unibus_proto::id::NodeId;
use unibus_proto::limits::SEGMENT_BYTES;

use crate::checkpoint::TreeConfig;
use crate::error::StoreError;
use crate::identity::Identity;
use crate::replica::ReplicaConfig;
use crate::space::SpaceMarks;
use crate::wal::WalConfig;

/// Interval at which a leader that has lost contact with the majority asks for votes again. The interval is longer if
/// the leader's lease plus an election timeout exceeds it.
const QUORUM_LOSS_PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Raft's heartbeat interval and election timeouts. Between distant nodes, four round trips are added to the leader's
/// lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// Interval of a leader's heartbeats.
    pub heartbeat: Duration,
    /// Minimum time without a leader before a follower stands for election.
    pub election_min: Duration,
    /// Maximum time without a leader before a follower stands for election. This is also the length of the leader's
    /// lease.
    pub election_max: Duration,
}

impl Default for RaftTiming {
    fn default() -> Self {
        // Fails over in about a second on a LAN; a longer log or a slow disk adds to that. A follower that
        // missed one heartbeat asks for votes in vain, since the others grant none within the lease.
        // Heartbeats are most of an idle node's work.
        Self {
            heartbeat: Duration::from_millis(250),
            election_min: Duration::from_millis(500),
            election_max: Duration::from_millis(750),
        }
    }
}

/// The settings of a store.
#[derive(Clone, Debug, PartialEq)]
pub struct StoreConfig {
    /// The node's data directory.
    pub dir: PathBuf,
    /// The other nodes that are known at startup. Intact copies of damaged data are fetched from them.
    pub peers: Vec<NodeId>,
    /// Number of groups: shards + 1. Fixed when the cluster is formed ([`Agreed`](crate::identity::Agreed)).
    pub groups: u32,
    /// The settings of the write-ahead log.
    pub wal: WalConfig,
    /// The timing of Raft, the same on all nodes.
    pub raft: RaftTiming,
    /// Bytes by which a group's log grows between two snapshots. For a group with a large state, the interval is
    /// stretched by up to a factor of four.
    pub snapshot_log_bytes: u64,
    /// Bytes of a group's log after which a checkpoint of its tables is written. This limits how much log a restart
    /// replays.
    pub checkpoint_log_bytes: u64,
    /// Bytes of changed rows in memory that trigger a group's checkpoint. At twice this amount, the group waits for the
    /// checkpoint.
    pub overlay_bytes: usize,
    /// Memory in bytes for caching rows that were read from disk, shared by all groups.
    pub row_cache_bytes: usize,
    /// Memory in bytes for the page caches of the trees (the on-disk maps of rows), shared by all groups.
    pub tree_cache_bytes: u64,
    /// Maximum size of a tree, in bytes of rows, that is verified before the node starts. Larger trees are verified in
    /// the background.
    pub tree_check_bytes: u64,
    /// Memory for caching the newest messages, in bytes, shared by all groups. Subscribers that keep up are served from
    /// this cache.
    pub timeline_tail_bytes: u64,
    /// Size in bytes at which a segment file is sealed. It must be the same on all nodes and can never change
    /// ([`Agreed`](crate::identity::Agreed)).
    pub segment_bytes: u64,
    /// Limit on the combined rate at which snapshots are sent to other nodes, so that they do not starve publishing.
    pub snapshot_bytes_per_second: u64,
    /// Limit on the rate at which all groups together read segments in order to rewrite them.
    pub compaction_bytes_per_second: u64,
    /// Limit on the rate at which sealed segments are verified in the background; 0 turns this off. A full
    /// round takes an hour or more.
    pub scrub_bytes_per_second: u64,
    /// Timeout for one write to the log. If it expires, the disk is considered hung and the process must exit.
    pub disk_patience: Duration,
    /// The thresholds of free disk space below which the node refuses writes.
    pub space: SpaceMarks,
    /// If true, makes this node the only member of each group. This is for when all other nodes are permanently lost;
    /// entries that only they had are lost too.
    pub recover: bool,
    /// With `recover`: the time from which entries may be lost, in milliseconds since the Unix epoch.
    pub lost_from_ms: u64,
    /// For tests only: lets a restarted leader stand for election at once. Normally it first waits for the other nodes
    /// to confirm that it was not started from an old copy of its data directory.
    pub danger_enable_leader_restore: bool,
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            dir: PathBuf::from("data"),
            peers: vec![],
            groups: 9,
            wal: WalConfig::default(),
            raft: RaftTiming::default(),
            snapshot_log_bytes: 64 << 20,
            checkpoint_log_bytes: 16 << 20,
            overlay_bytes: 8 << 20,
            row_cache_bytes: 32 << 20,
            tree_cache_bytes: 16 << 20,
            tree_check_bytes: 4 << 20,
            timeline_tail_bytes: 16 << 20,
            segment_bytes: SEGMENT_BYTES,
            snapshot_bytes_per_second: 16 << 20,
            compaction_bytes_per_second: 32 << 20,
            scrub_bytes_per_second: 2 << 20,
            disk_patience: Duration::from_secs(30),
            space: SpaceMarks::default(),
            recover: false,
            lost_from_ms: 0,
            danger_enable_leader_restore: false,
        }
    }
}

impl StoreConfig {
    /// Returns by how many bytes the shared write-ahead log may grow before every group is asked for a snapshot. Busy
    /// groups have usually built their own by then.
    pub(super) fn log_bytes_between_trims(&self) -> u64 {
        self.snapshot_log_bytes.saturating_mul(4)
    }

    /// Returns the settings for one group's replica, which gets an equal share of the caches.
    pub(crate) fn replica(&self) -> ReplicaConfig {
        let groups = self.groups.max(1);
        ReplicaConfig {
            snapshot_log_bytes: self.snapshot_log_bytes,
            segment_bytes: self.segment_bytes,
            timeline_tail_bytes: self.timeline_tail_bytes / u64::from(groups),
            checkpoint_log_bytes: self.checkpoint_log_bytes,
            overlay_bytes: self.overlay_bytes,
            row_cache_bytes: self.row_cache_bytes / groups as usize,
            tree: TreeConfig {
                cache_bytes: self.tree_cache_bytes / u64::from(groups),
                check_bytes: self.tree_check_bytes,
            },
        }
    }

    /// Builds and validates openraft's configuration from these settings.
    pub(super) fn raft_config(&self, identity: &Identity) -> Result<Config, StoreError> {
        if self.groups == 0 {
            return Err(StoreError::Config("0 groups, expected at least the meta group".into()));
        }
        let millis = |duration: Duration| duration.as_millis() as u64;
        let config = Config {
            cluster_name: identity.cluster.to_string(),
            // The store triggers the heartbeats of all groups together. This interval limits the wait
            // for an answer, which must end before the next heartbeat.
            enable_heartbeat: false,
            heartbeat_interval: millis(self.raft.heartbeat * 9 / 10).max(1),
            // A follower that has just answered entries needs no heartbeat. The next one still comes well
            // before an election.
            heartbeat_min_interval: Some(millis(self.raft.heartbeat * 2 / 5)),
            election_timeout_min: millis(self.raft.election_min),
            election_timeout_max: millis(self.raft.election_max),
            enable_pre_vote: Some(true),
            enable_leader_restore: Some(self.danger_enable_leader_restore),
            // Enabled once the others have said what they know of this node's log.
            enable_elect: false,
            // Without it, an old leader that reaches one member of a majority would block elections for ever.
            quorum_loss_probe_interval: Some(millis(QUORUM_LOSS_PROBE_INTERVAL.max(2 * self.raft.election_max))),
            max_payload_entries: 1024,
            purge_batch_size: 1024,
            install_snapshot_timeout: 30_000,
            // `replica.rs` triggers both by bytes instead of by entries.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            ..Config::default()
        };
        let config = config.validate().map_err(|e| StoreError::Config(e.to_string()))?;
        assert_eq!(config.enable_leader_restore, Some(self.danger_enable_leader_restore), "a leader must be elected");
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::id::{ClusterId, DirectoryId};

    use super::*;

    #[test]
    fn a_heartbeat_that_was_put_off_comes_before_an_election_whatever_the_timing() {
        let identity = Identity {
            cluster: ClusterId::default(),
            node: NodeId(1),
            directory: DirectoryId::default(),
            agreed: None,
        };
        for heartbeat in (1..=2_000).map(Duration::from_millis) {
            // The shortest times that a node's settings allow.
            let raft = RaftTiming { heartbeat, election_min: 2 * heartbeat, election_max: 3 * heartbeat };
            let config = StoreConfig { raft, ..StoreConfig::default() }.raft_config(&identity);
            let config = config.unwrap_or_else(|error| panic!("{heartbeat:?}: {error}"));
            let put_off = Duration::from_millis(config.heartbeat_min_interval.unwrap_or(0));
            assert!(put_off + heartbeat < raft.election_min, "{heartbeat:?}: put off by {put_off:?}");
        }
    }
}
