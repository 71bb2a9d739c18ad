//! The first half of `unibus-node run`: loads the configuration and, for a node that runs from a bundle, determines its
//! identity. With a blank data directory, the node may wait indefinitely for one. Meanwhile its client port is closed,
//! and `/readyz` says why.
#![allow(clippy::disallowed_methods)] // Production only: sockets and tokio's time.

use std::future::pending;
use std::ops::ControlFlow::{Break, Continue};
use std::path::PathBuf;
use std::time::Duration;

use unibus_proto::id::NodeId;
use unibus_raft_store::env::Net;

use super::args::Run;
use super::bundled::{BundleContents, parse_form_until_ms, read_stored_identity, require_node_of_cluster};
use super::run::{self, LaunchConfig};
use super::{fill, restore};
use crate::api::admin::{self, Probed};
use crate::env::supervisor;
use crate::node;
use crate::node::ProductionEnv;
use crate::setup::config::{self, NodeFile, Override};
use crate::setup::resolve::{self, Resolved};
use crate::setup::tls::ClientTls;

/// Interval at which a node that has not started yet checks for a new bundle, or for the end of `restore --fill`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The sources of a node's configuration: its file, environment variables and flags.
pub(super) struct ConfigSources {
    path: PathBuf,
    from_env: Vec<Override>,
    from_flags: Vec<Override>,
    form_until_ms: u64,
    holds_feature_level: bool,
}

impl ConfigSources {
    pub fn new(args: &Run) -> Result<Self, String> {
        Ok(Self {
            path: args.config.clone(),
            form_until_ms: parse_form_until_ms(args.form_until.as_deref().unwrap_or_default())?,
            from_env: config::own_overrides().map_err(|error| error.to_string())?,
            from_flags: args.overrides(),
            holds_feature_level: args.hold_feature_level,
        })
    }

    /// Reads `node.toml` and applies the overrides from variables and flags. The result has the node's original id,
    /// even if the node now runs under a spare identity.
    pub fn load_node_file(&self) -> Result<NodeFile, String> {
        config::load(&self.path, &[&self.from_env[..], &self.from_flags].concat()).map_err(|error| error.to_string())
    }

    /// Loads and checks the keys, certificates and settings that `file` refers to, and returns what the node needs to
    /// start.
    pub fn load_launch_config(&self, file: &NodeFile) -> Result<LaunchConfig, String> {
        let Self { path, from_env, from_flags, .. } = self;
        let mut resolved = resolve::resolve(path, file).map_err(|problems| resolve::listed(path, &problems))?;
        restore::check_restored_data_moved(path, &resolved.data_dir)?;
        resolved.effective = config::effective(path, file, from_env, from_flags).map_err(|error| error.to_string())?;
        let user_connections = file.limits.user_connections().map_err(|error| error.to_string())?;
        let admin = file.admin.clone();
        let holds_feature_level = self.holds_feature_level;
        Ok(LaunchConfig { resolved, admin, user_connections, provisions: None, holds_feature_level })
    }

    /// Determines the node id and keys of a node that runs from a node bundle, and loads the matching configuration.
    /// The id comes from the data directory. If that directory is empty, the call waits until it is safe to use the
    /// node's original id or a spare one.
    pub async fn determine_identity(&self, planned: LaunchConfig) -> Result<LaunchConfig, String> {
        if let Some(id) = read_stored_node_id(&planned.resolved).await? {
            return self.load_launch_config_as(id);
        }
        let listener = run::bind_admin(&planned.resolved).await?;
        let probed = Probed::default();
        let tls = ClientTls::new(planned.resolved.certificates.client.clone());
        let guard = planned.watch_admin_security(tls.clone());
        let stopped = "the admin listener failed; the process exits so that it can be restarted";
        tokio::select! {
            id = Box::pin(self.wait_for_identity(planned.resolved, &probed, &tls)) => self.load_launch_config_as(id?),
            _ = admin::serve_guarded(listener, probed.clone(), guard, pending()) => Err(stopped.into()),
            () = supervisor::tell(|| probed.not_ready(), true) => unreachable!("it never returns"),
        }
    }

    fn load_launch_config_as(&self, id: NodeId) -> Result<LaunchConfig, String> {
        let planned = self.load_node_file()?;
        let roster = BundleContents::load(&self.path)?;
        let mut launch = self.load_launch_config(&roster.config_for_identity(&planned, id)?)?;
        launch.provisions = Some(roster.provisions(self.form_until_ms)?);
        if id.0 != planned.node_id {
            // The node puts the spare in its place itself.
            launch.resolved.plan = roster.plan;
        }
        Ok(launch)
    }

    /// Waits until a node with an empty data directory can safely use its original node id or a spare one, and returns
    /// that id. Starts over whenever the node bundle changes.
    async fn wait_for_identity(
        &self,
        mut planned: Resolved,
        probed: &Probed,
        tls: &ClientTls,
    ) -> Result<NodeId, String> {
        loop {
            let seen = planned.certificate_source.fingerprint();
            let roster = BundleContents::load(&self.path)?;
            let provisions = roster.provisions(self.form_until_ms)?;
            // Only the first nodes form a cluster, but nodes that were added later may have its data.
            planned.plan = roster.plan;
            let (net, plan) = planned.bind_peer_port()?;
            net.set_peers(provisions.addresses(&plan, planned.node));
            let env = ProductionEnv::new(net.clone()).map_err(|error| format!("start the I/O threads: {error}"))?;
            let config = run::node_config(&planned, plan);
            let step = tokio::select! {
                chosen = node::choose_identity(&env, &config, &provisions, |why| probed.set_waiting_reason(why)) => {
                    Break(chosen)
                }
                renewed = self.wait_for_new_bundle(&planned, seen) => Continue(renewed),
            };
            drop(env);
            net.release().await;

            match step {
                Break(chosen) => {
                    // The node may have seen only a part of the files that `restore --fill` was moving.
                    let filled = read_stored_node_id(&planned).await?;
                    return filled.map_or(chosen.map_err(|error| error.to_string()), Ok);
                }
                Continue(renewed) => planned = renewed,
            }
            tls.renew(planned.certificates.client.clone());
            tracing::info!("the bundle has changed; the node continues with the new one");
        }
    }

    /// Waits until the bundle's fingerprint differs from `seen` and the bundle is valid, and returns its configuration.
    async fn wait_for_new_bundle(&self, planned: &Resolved, mut seen: [u8; 32]) -> Resolved {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let found = planned.certificate_source.fingerprint();
            if found == seen {
                continue;
            }
            seen = found;
            match self.load_node_file().and_then(|file| self.load_launch_config(&file)) {
                Ok(launch) => return launch.resolved,
                Err(why) => tracing::warn!(why, "the new bundle cannot be used; the node keeps the old one"),
            }
        }
    }
}

/// Waits until no restored data is being moved into the data directory, and then returns the node id stored there;
/// `None` if the directory is blank.
async fn read_stored_node_id(node: &Resolved) -> Result<Option<NodeId>, String> {
    while !fill::finish_interrupted_fill(&node.data_dir)? {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let found = read_stored_identity(&node.data_dir).await?;
    found.map(|found| require_node_of_cluster(found, &node.data_dir, node.plan.cluster)).transpose()
}
