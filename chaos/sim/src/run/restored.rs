//! The end of a run with a backup: new nodes continue from it, and must have everything that was answered before.
//! Then that cluster is restored in its turn, under clients that keep running.

use std::time::Duration;

use unibus_client::state::StateError;
use unibus_proto::id::{NodeId, RoomId};
use unibus_raft_store::env::sleep;
use unibus_sim_node::cluster::{Cluster, client_address};
use unibus_sim_node::history::Outcome;
use unibus_sim_node::history::record::Recorder;
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::random::Random;

use super::{Load, READY, Run, liveness, locked};
use crate::clients::state::restores::Survivor;
use crate::clients::survivors::Survivors;

const OPEN_ATTEMPTS_MAX: u32 = 60;

/// Starts the nodes of a restored cluster, and opens it without a journal. The clients must cope with what it has lost.
async fn start_and_open(cluster: &Cluster) -> Result<(), Violation> {
    cluster.ids().into_iter().for_each(|id| cluster.start(id));
    let mut attempts = 0;
    loop {
        cluster.wait_ready(READY).await.map_err(liveness)?;
        match cluster.open_unchanged().await {
            // A leader may change at any time, and the feature level rises first.
            Err(_) if attempts < OPEN_ATTEMPTS_MAX => attempts += 1,
            opened => return opened.map_err(liveness),
        }
        sleep::<SimEnv>(Duration::from_millis(500)).await;
    }
}

impl Run {
    /// Stops all nodes and continues on new ones, if a backup was taken.
    pub(super) async fn restore(&self, rooms: &[RoomId]) -> Result<(), Violation> {
        let Some(saved) = locked(&self.backup).take() else { return Ok(()) };
        self.cluster.ids().into_iter().for_each(|id| self.cluster.kill(id, false));
        let broken = |what: String| liveness(format!("after a restore: {what}"));
        let cluster = self.cluster.successor(&saved).await.map_err(broken)?;
        self.handle.note("new nodes continue from the backup");
        let recorder = Recorder::new();
        *recorder.history() = self.recorder.history().known_at(saved.began);
        let load = Load {
            recorder: recorder.clone(),
            addresses: cluster.ids().into_iter().map(client_address).collect(),
            stop: Default::default(),
            ..self.load.clone()
        };
        let run = Self { cluster, recorder, load, ..self.clone() };
        let mut ended = Box::pin(run.go_on(rooms, &self.recorder, saved.began)).await;
        if ended.is_ok() {
            ended = Box::pin(run.outlive_restores(&self.recorder)).await;
        }
        run.cluster.exits().into_iter().for_each(|exit| self.cluster.blame(format!("after a restore: {exit}")));
        self.recorder.history().restored = Some(Box::new(std::mem::take(&mut *run.recorder.history())));
        ended.map_err(|Violation { invariant, what }| Violation { invariant, what: format!("after a restore: {what}") })
    }

    /// Restores one backup once or twice, while clients that have seen more than the backup keep running.
    pub(crate) async fn outlive_restores(&self, recorder: &Recorder) -> Result<(), Violation> {
        let mut random = Random::stream(self.seed, "survivors", 0);
        let restores = random.between(1, 2);
        let ids = self.cluster.ids();
        let later = (1..=restores * ids.len() as u64).map(|more| NodeId(ids[ids.len() - 1].0 + more));
        let addresses = ids.iter().copied().chain(later).map(client_address).collect();
        let run = Self { load: Load { addresses, ..self.load.clone() }, ..self.clone() };
        let failed = |error: unibus_client::Error| liveness(format!("a client that outlives a restore: {error}"));

        let dir = tempfile::tempdir().map_err(|error| liveness(format!("a directory: {error}")))?;
        let mut survivors = Box::pin(Survivors::begin(run.client().await, dir.path(), random)).await.map_err(failed)?;
        let stuck = |error: StateError| failed(error.into());
        let mut holder = None;
        if self.has_state {
            holder = Some(Box::pin(Survivor::begin(&run.client().await)).await.map_err(stuck)?);
        }
        let saved = survivors.back_up().await.map_err(failed)?;
        let mut cluster = self.cluster.clone();
        for _ in 0..restores {
            Box::pin(survivors.get_ahead()).await.map_err(failed)?;
            if let Some(holder) = &mut holder {
                Box::pin(holder.get_ahead()).await.map_err(stuck)?;
            }
            cluster.ids().into_iter().for_each(|id| cluster.kill(id, false));
            cluster = cluster.successor(&saved).await.map_err(liveness)?;
            self.handle.note("new nodes continue from a backup, and the clients go on");
            start_and_open(&cluster).await?;
            let survived = Box::pin(survivors.go_on()).await;
            cluster.exits().into_iter().for_each(|exit| self.cluster.blame(exit));
            recorder.history().survivors.push(survived.map_err(failed)?);
            if let Some(holder) = &mut holder {
                let restore = Box::pin(holder.go_on()).await.map_err(stuck)?;
                recorder.history().state.restores.push(restore);
            }
            *locked(&self.fired).entry("restore-outlived").or_default() += 1;
        }

        if let Some(holder) = holder {
            let token = Box::pin(holder.lock_again(&cluster)).await.map_err(stuck)?;
            recorder.history().state.restores.last_mut().expect("there was a restore").revisions.push(token);
        }
        Ok(())
    }

    /// Starts the new nodes, uses them, and reads what they have. The backup began at `began` in the `original`
    /// history.
    async fn go_on(&self, rooms: &[RoomId], original: &Recorder, began: u64) -> Result<(), Violation> {
        start_and_open(&self.cluster).await?;
        for room in rooms {
            let outcome = self.publish(*room, "after the restore").await;
            if !matches!(outcome, Outcome::Acked { .. }) {
                return Err(liveness(format!("a message to room {room}: {outcome:?}")));
            }
        }
        if self.has_state {
            let read = Box::pin(self.read_restored_state(self.seed, original, began)).await;
            read.map_err(|error| liveness(format!("the rooms with state: {error}")))?;
        }
        self.look_at_registers().await?;
        self.take_keys().await?;
        self.drain_consumer(rooms[0]).await?;
        self.converge().await?;
        self.scan_removals();
        self.scan(rooms).await?;
        self.scan_files().await
    }
}
