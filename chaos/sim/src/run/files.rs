//! Files on the disks at the end of a run: sealed segments and snapshots, which must have the same bytes on every node.

use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_proto::id::NodeId;
use unibus_raft_store::Group;
use unibus_sim_node::history::FileName;
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::Run;

const BROKEN: &str = "files can be read";
/// Longest time until the log has the hash of a segment that was cut. Leaders report them each second.
const REPORTED: Duration = Duration::from_secs(10);
/// Longest time until a damaged file is replaced from another node.
const MENDED: Duration = Duration::from_secs(10);
const LOOK: Duration = Duration::from_millis(100);

impl Run {
    /// Makes every group build a snapshot, reads all sealed segments back, and adds the file hashes to the history.
    pub async fn scan_files(&self) -> Result<(), Violation> {
        self.wait_sealed().await?;
        for id in self.cluster.ids() {
            let broken = |what: String| Violation { invariant: BROKEN, what: format!("n{id}: {what}") };
            let node = self.cluster.node(id).ok_or_else(|| broken("does not run".into()))?;
            for group in self.cluster.groups().filter_map(|group| node.store().group(group)) {
                // The snapshot also writes to the segments what they still lack.
                let built = group.snapshot().await;
                built.map_err(|error| broken(format!("{}: {error}", group.id())))?;
                self.read_segments(&group).await.map_err(|what| broken(format!("{}: {what}", group.id())))?;
                self.note_files(id, &group);
            }
        }
        Ok(())
    }

    /// Checks the sealed segments. Damage is an error, unless bits have rotted and the node repairs it within
    /// [`MENDED`].
    async fn read_segments(&self, group: &Group<SimEnv>) -> Result<(), String> {
        let rotted = self.fired().contains_key("rot");
        let mut waited = Duration::ZERO;
        while let Some((segment, found)) = group.scrub().await.first() {
            if !rotted || waited > MENDED {
                return Err(format!("segment {segment}: {found}"));
            }
            SimRuntime::sleep(LOOK).await;
            waited += LOOK;
        }
        Ok(())
    }

    /// Waits until the log has the hash of every segment that was cut, so that every replica has compared its own.
    async fn wait_sealed(&self) -> Result<(), Violation> {
        let mut waited = Duration::ZERO;
        while let Some(what) = self.cluster.ids().into_iter().find_map(|id| self.unsealed(id)) {
            if waited > REPORTED {
                return Err(Violation { invariant: BROKEN, what });
            }
            SimRuntime::sleep(LOOK).await;
            waited += LOOK;
        }
        Ok(())
    }

    fn unsealed(&self, id: NodeId) -> Option<String> {
        let node = self.cluster.node(id)?;
        self.cluster.groups().filter_map(|group| node.store().group(group)).find_map(|group| {
            let complete = group.view(|machine| machine.complete_segments(0, usize::MAX));
            let (missing, _) = complete.into_iter().find(|(_, is_sealed)| !is_sealed)?;
            Some(format!("n{id}: {}: the log does not know segment {missing}, which was cut", group.id()))
        })
    }

    fn note_files(&self, node: NodeId, group: &Group<SimEnv>) {
        let segments = group.sealed_segments().into_iter();
        let segments = segments.map(|entry| (FileName::Segment(entry.id), entry.hash));
        let snapshots = group.snapshots().into_iter().map(|(index, hash)| (FileName::Snapshot(index), hash));
        let mut history = self.recorder.history();
        for (name, hash) in segments.chain(snapshots) {
            history.files.entry((group.id(), name)).or_default().push((node, hash));
        }
    }
}
