//! The first half of `unibus-node run`: loads the configuration and, for a node of a bundle, finds its identity. With a
//! blank data directory, that can take for ever. Meanwhile its client port is closed, and `/readyz` says why.
#![allow(clippy::disallowed_methods)] // Production only: sockets and tokio's time.

use std::future::pending;
use std::ops::ControlFlow::{Break, Continue};
use std::path::PathBuf;
use std::time::Duration;

use unibus_proto::id::NodeId;
use unibus_raft_store::env::Net;

use super::args::Run;
use super::bundled::{Roster, id_in_cluster, stored_identity};
use super::run::{self, Launch};
use super::{fill, restore};
use crate::api::admin::{self, Probed};
use crate::env::{ProductionEnv, supervisor};
use crate::node;
use crate::setup::config::{self, NodeFile, Override};
use crate::setup::resolve::{self, Resolved};
use crate::setup::tls::ClientTls;

/// Interval at which a waiting node looks for a new bundle.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The sources of a node's configuration.
pub(super) struct Sources {
    path: PathBuf,
    from_env: Vec<Override>,
    from_flags: Vec<Override>,
    form_until_ms: u64,
}

impl Sources {
    pub fn new(args: &Run, form_until_ms: u64) -> Result<Self, String> {
        let from_env = config::own_overrides().map_err(|error| error.to_string())?;
        Ok(Self { path: args.config.clone(), from_env, from_flags: args.overrides(), form_until_ms })
    }

    /// Reads the configuration of the planned node.
    pub fn file(&self) -> Result<NodeFile, String> {
        config::load(&self.path, &[&self.from_env[..], &self.from_flags].concat()).map_err(|error| error.to_string())
    }

    /// Loads and checks everything that `file` refers to.
    pub fn launch(&self, file: &NodeFile) -> Result<Launch, String> {
        let Self { path, from_env, from_flags, .. } = self;
        let mut resolved = resolve::resolve(path, file).map_err(|problems| resolve::listed(path, &problems))?;
        restore::check_moved(path, &resolved.data_dir)?;
        resolved.effective = config::effective(path, file, from_env, from_flags).map_err(|error| error.to_string())?;
        let user_connections = config::user_connections(path, from_env).map_err(|error| error.to_string())?;
        Ok(Launch { resolved, admin: file.admin.clone(), user_connections, provisions: None })
    }

    /// Loads the `planned` node of a bundle under the identity in its data directory, or waits until it may take one.
    pub async fn identify(&self, planned: Launch) -> Result<Launch, String> {
        if let Some(id) = settled_id(&planned.resolved).await? {
            return self.launch_as(id);
        }
        let listener = run::bind_admin(&planned.resolved).await?;
        let probed = Probed::default();
        let tls = ClientTls::new(planned.resolved.certificates.client.clone());
        let guard = planned.admin_guard(tls.clone());
        let stopped = "the admin listener failed; the process exits so that it can be restarted";
        tokio::select! {
            id = Box::pin(self.wait(planned.resolved, &probed, &tls)) => self.launch_as(id?),
            _ = admin::serve_guarded(listener, probed.clone(), guard, pending()) => Err(stopped.into()),
            () = supervisor::tell(|| probed.not_ready(), true) => unreachable!("it never returns"),
        }
    }

    fn launch_as(&self, id: NodeId) -> Result<Launch, String> {
        let planned = self.file()?;
        let roster = Roster::load(&self.path)?;
        let mut launch = self.launch(&roster.configuration(&planned, id)?)?;
        launch.provisions = Some(roster.provisions(self.form_until_ms)?);
        if id.0 != planned.node_id {
            // The node puts the spare in its place itself.
            launch.resolved.plan = roster.plan;
        }
        Ok(launch)
    }

    /// Waits for an identity, and begins again with each new bundle.
    async fn wait(&self, mut planned: Resolved, probed: &Probed, tls: &ClientTls) -> Result<NodeId, String> {
        loop {
            let seen = planned.certificate_source.fingerprint();
            let roster = Roster::load(&self.path)?;
            let provisions = roster.provisions(self.form_until_ms)?;
            // Only the first nodes form a cluster, but nodes that were added later may have its data.
            planned.plan = roster.plan;
            let (net, plan) = planned.bind_peer_port()?;
            net.set_peers(provisions.addresses(&plan, planned.node));
            let env = ProductionEnv::new(net.clone()).map_err(|error| format!("start the I/O threads: {error}"))?;
            let config = run::node_config(&planned, plan);
            let step = tokio::select! {
                chosen = node::choose_identity(&env, &config, &provisions, |why| probed.wait_for(why)) => Break(chosen),
                renewed = self.next_bundle(&planned, seen) => Continue(renewed),
            };
            drop(env);
            net.release().await;

            match step {
                Break(chosen) => {
                    // The node may have seen only a part of the files that `restore --fill` was moving.
                    let filled = settled_id(&planned).await?;
                    return filled.map_or(chosen.map_err(|error| error.to_string()), Ok);
                }
                Continue(renewed) => planned = renewed,
            }
            tls.renew(planned.certificates.client.clone());
            tracing::info!("the bundle has changed; the node continues with the new one");
        }
    }

    /// Resolves once the bundle differs from the one `seen`, and can be used.
    async fn next_bundle(&self, planned: &Resolved, mut seen: [u8; 32]) -> Resolved {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let found = planned.certificate_source.fingerprint();
            if found == seen {
                continue;
            }
            seen = found;
            match self.file().and_then(|file| self.launch(&file)) {
                Ok(launch) => return launch.resolved,
                Err(why) => tracing::warn!(why, "the new bundle cannot be used; the node keeps the old one"),
            }
        }
    }
}

/// The id in the node's data directory, once no restored data is being moved into it.
async fn settled_id(node: &Resolved) -> Result<Option<NodeId>, String> {
    while !fill::settle(&node.data_dir)? {
        tokio::time::sleep(LOOK_EVERY).await;
    }
    let found = stored_identity(&node.data_dir).await?;
    found.map(|found| id_in_cluster(found, &node.data_dir, node.plan.cluster)).transpose()
}
