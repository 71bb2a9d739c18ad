//! Methods that inspect a group's replica, so that it can be compared with the replicas on other nodes.

use crate::env::Env;
use crate::group::Group;
use crate::segment::SegmentEntry;
use crate::tables::StateHash;

impl<E: Env> Group<E> {
    /// Returns the hash of all rows at the log index `index`, if it is still remembered. Hashes are recorded at each
    /// multiple of 256 and at each tick (an entry that only advances time), and only the newest are kept.
    pub fn state_hash_at(&self, index: u64) -> Option<StateHash> {
        self.0.replica.hash_at(index)
    }

    /// Stops this node because its replica was found to differ from the others. `others_agree` says that the other
    /// replicas match each other, in which case the node replaces its state with theirs at its next start. Otherwise it
    /// is not known which replica is right.
    pub async fn distrust(&self, why: String, others_agree: bool) {
        self.0.replica.distrust(why, others_agree).await;
    }

    /// Corrupts this replica's state without a log entry, as faulty memory would. For tests.
    #[cfg(any(test, feature = "testing"))]
    pub fn spoil(&self) {
        self.0.replica.spoil();
    }

    /// Returns the id, length and hash of each sealed (completed) segment file, oldest first.
    pub fn sealed_segments(&self) -> Vec<SegmentEntry> {
        self.0.replica.segments.manifest().into_iter().filter(|segment| segment.sealed).collect()
    }

    /// Verifies every fully written sealed segment, without a rate limit. Returns the id of each damaged segment and a
    /// description of the damage.
    pub async fn scrub(&self) -> Vec<(u64, String)> {
        let segments = &self.0.replica.segments;
        let mut damaged = vec![];
        for id in segments.scrubbable() {
            let found = segments.scrub(id, |_| std::future::ready(())).await;
            damaged.extend(found.map(|found| (id, found)));
        }
        damaged
    }

    /// Returns, for each retained snapshot, the index of its last entry and the BLAKE3 hash of its manifest. Replicas
    /// have equal manifests at equal indexes.
    pub fn snapshots(&self) -> Vec<(u64, [u8; 32])> {
        self.0.replica.snapshots.manifests()
    }

    /// Returns the total size in bytes of the log entries applied since a snapshot was last requested because of the
    /// log's size.
    pub fn log_bytes(&self) -> u64 {
        self.0.replica.log_bytes()
    }
}
