//! The `[store]` section of `node.toml`. Its defaults suit almost every node. The keys exist for unusual disks, and for
//! tests that need frequent checkpoints, snapshots, sealing and purges.

use serde::{Deserialize, Serialize};
use unibus_raft_store::StoreConfig;
use unibus_raft_store::space::SpaceMarks;
use unibus_raft_store::wal::WalConfig;

use super::error::ConfigError;

/// Minimum of the sizes and rates in `[store]`, in bytes. A smaller value is probably a mistake in the unit.
const SETTING_BYTES_MIN: u64 = 64 << 10;

/// Lower bound on the default of `disk_reserve_bytes`, as a number of write-ahead log files. The reserved disk space
/// must hold the next such file, and the checkpoints and snapshots that are written before the oldest one can be
/// deleted.
const RESERVE_WAL_FILES: u64 = 2;
/// The default of `disk_low_bytes` is at least this many times `disk_reserve_bytes`. The gap between the two gives
/// operators time to notice the shortage.
const LOW_MARK_RESERVE_FACTOR: u64 = 4;

/// The `[store]` section of `node.toml`: file sizes, rate limits and free-space thresholds, in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct StoreSection {
    /// Size of a file of the write-ahead log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wal_file_bytes: Option<u64>,
    /// Number of bytes that a Raft group's log grows by before its tables get a checkpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint_log_bytes: Option<u64>,
    /// Number of bytes that a Raft group's log grows by before the group gets a snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_log_bytes: Option<u64>,
    /// Size in bytes at which a shard closes its segment file and starts a new one. It must be the same on all nodes
    /// and never change, as all replicas close a segment at the same entry. Nodes with different sizes refuse each
    /// other.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub segment_bytes: Option<u64>,
    /// Maximum total rate at which the node sends snapshots to other nodes, in bytes per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_bytes_per_second: Option<u64>,
    /// Maximum total rate at which the node reads segment files to compact them, in bytes per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compaction_bytes_per_second: Option<u64>,
    /// Free disk space below which the cluster accepts no new messages and values, and the node transfers its
    /// leaderships. The default is at least four times `disk_reserve_bytes`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_low_bytes: Option<u64>,
    /// Free disk space below which the node also stops catching up on messages and values. This reserve is kept for
    /// all other commands, and for the checkpoints and snapshots that free files. The default is at least two
    /// write-ahead log files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_reserve_bytes: Option<u64>,
}

impl StoreSection {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Validates the section, and returns the store's settings with defaults for the keys that are not set.
    pub fn config(&self) -> Result<StoreConfig, ConfigError> {
        let sizes = [
            ("wal_file_bytes", self.wal_file_bytes),
            ("checkpoint_log_bytes", self.checkpoint_log_bytes),
            ("snapshot_log_bytes", self.snapshot_log_bytes),
            ("segment_bytes", self.segment_bytes),
            ("snapshot_bytes_per_second", self.snapshot_bytes_per_second),
            ("compaction_bytes_per_second", self.compaction_bytes_per_second),
        ];
        for (key, found) in sizes {
            if let Some(found) = found.filter(|found| !(SETTING_BYTES_MIN..=u64::from(u32::MAX)).contains(found)) {
                return Err(ConfigError::Value {
                    key: format!("store.{key}"),
                    found: found.to_string(),
                    expected: format!("{SETTING_BYTES_MIN} to {} bytes", u32::MAX),
                });
            }
        }
        let defaults = StoreConfig::default();
        let wal = WalConfig { file_bytes: self.wal_file_bytes.unwrap_or(defaults.wal.file_bytes), ..defaults.wal };
        let space = self.free_space_thresholds(wal.file_bytes, defaults.space)?;
        Ok(StoreConfig {
            space,
            wal,
            checkpoint_log_bytes: self.checkpoint_log_bytes.unwrap_or(defaults.checkpoint_log_bytes),
            snapshot_log_bytes: self.snapshot_log_bytes.unwrap_or(defaults.snapshot_log_bytes),
            segment_bytes: self.segment_bytes.unwrap_or(defaults.segment_bytes),
            snapshot_bytes_per_second: self.snapshot_bytes_per_second.unwrap_or(defaults.snapshot_bytes_per_second),
            compaction_bytes_per_second: self
                .compaction_bytes_per_second
                .unwrap_or(defaults.compaction_bytes_per_second),
            ..defaults
        })
    }

    /// Validates and returns the free-space thresholds. A threshold that is not set is derived from the log's file size
    /// or from the reserve.
    fn free_space_thresholds(&self, wal_file_bytes: u64, defaults: SpaceMarks) -> Result<SpaceMarks, ConfigError> {
        let follows = |least: u64, of: u64, times| least.max(of.saturating_mul(times));
        let reserve_bytes =
            self.disk_reserve_bytes.unwrap_or(follows(defaults.reserve_bytes, wal_file_bytes, RESERVE_WAL_FILES));
        let low_bytes =
            self.disk_low_bytes.unwrap_or(follows(defaults.low_bytes, reserve_bytes, LOW_MARK_RESERVE_FACTOR));
        let wrong = |expected| {
            let (key, found) = ("store.disk_reserve_bytes".into(), reserve_bytes.to_string());
            Err(ConfigError::Value { key, found, expected })
        };
        if reserve_bytes < wal_file_bytes {
            return wrong(format!(
                "at least store.wal_file_bytes, which is {wal_file_bytes}. The disk reserve must have room for one \
                 more write-ahead log file, or a node with a full disk cannot even record its vote in an election. \
                 Raise store.disk_reserve_bytes, or omit it to reserve space for at least {RESERVE_WAL_FILES} such \
                 files"
            ));
        }
        if reserve_bytes > low_bytes {
            return wrong(format!("at most store.disk_low_bytes, which is {low_bytes}"));
        }
        Ok(SpaceMarks { low_bytes, reserve_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_that_are_named_rule_and_the_others_stay() {
        let section = StoreSection { segment_bytes: Some(1 << 20), ..StoreSection::default() };
        let expected = StoreConfig { segment_bytes: 1 << 20, ..StoreConfig::default() };
        assert_eq!(section.config().unwrap(), expected);
    }

    fn space_marks(wal_file: Option<u64>, low: Option<u64>, reserve: Option<u64>) -> Result<(u64, u64), String> {
        let section = StoreSection {
            wal_file_bytes: wal_file,
            disk_low_bytes: low,
            disk_reserve_bytes: reserve,
            ..StoreSection::default()
        };
        let space = section.config().map_err(|error| error.to_string())?.space;
        Ok((space.low_bytes, space.reserve_bytes))
    }

    #[test]
    fn a_reserve_is_part_of_what_is_kept_free() {
        assert_eq!(space_marks(None, Some(2 << 30), Some(1 << 30)), Ok((2 << 30, 1 << 30)));
        let refused = space_marks(Some(1 << 20), Some(1 << 20), Some(2 << 20)).unwrap_err();
        assert!(refused.contains("store.disk_reserve_bytes: found 2097152"), "{refused}");
    }

    #[test]
    fn a_reserve_holds_files_of_the_log_and_the_low_mark_some_reserves() {
        let defaults = SpaceMarks::default();
        assert_eq!(space_marks(None, None, None), Ok((defaults.low_bytes, defaults.reserve_bytes)));
        assert_eq!(space_marks(Some(1 << 20), None, None), Ok((defaults.low_bytes, defaults.reserve_bytes)));
        assert_eq!(space_marks(Some(256 << 20), None, None), Ok((2 << 30, 512 << 20)));
        assert_eq!(space_marks(None, None, Some(1 << 30)), Ok((4 << 30, 1 << 30)));
        assert_eq!(space_marks(Some(1 << 20), Some(96 << 20), Some(1 << 20)), Ok((96 << 20, 1 << 20)));
        let refused = space_marks(None, None, Some((64 << 20) - 1)).unwrap_err();
        assert!(
            refused.contains("found 67108863, expected at least store.wal_file_bytes, which is 67108864"),
            "{refused}"
        );
    }

    #[test]
    fn a_size_in_the_wrong_unit_is_refused() {
        let section = StoreSection { wal_file_bytes: Some(64), ..StoreSection::default() };
        let refused = section.config().unwrap_err().to_string();
        assert!(refused.contains("store.wal_file_bytes: found 64, expected 65536"), "{refused}");
    }
}
