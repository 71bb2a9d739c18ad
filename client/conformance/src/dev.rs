//! Drives the SDK's [`DevCluster`] on other threads, so that the relays and the other cases go on meanwhile.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::process::Command;
use tokio::task::spawn_blocking;
use unibus_client::testing::{DevCluster, DevNode};

use crate::check::Checked;

/// A running `unibus-node dev`, which is killed when this is dropped.
pub struct Dev(Arc<Mutex<DevCluster>>);

impl Dev {
    /// Starts `command`, which is `unibus-node dev` with its options, and waits until the nodes are ready.
    pub async fn start(command: Command) -> Checked<(Self, Vec<DevNode>)> {
        let cluster = spawn_blocking(move || DevCluster::start(command.into_std())).await??;
        let nodes = cluster.nodes().to_vec();
        Ok((Self(Arc::new(cluster.into())), nodes))
    }

    /// Runs a command such as `kill n1`, and returns the nodes when it is done.
    pub async fn run(&self, command: String) -> Checked<Vec<DevNode>> {
        let cluster = self.0.clone();
        let run = move || {
            let mut cluster = cluster.lock();
            cluster.control(&command).map(|()| cluster.nodes().to_vec())
        };
        Ok(spawn_blocking(run).await??)
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        self.0.lock().kill();
    }
}
