//! Creates the plan of a new or restored cluster.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use ed25519_dalek::SigningKey;
use unibus_broker_core::certificates::certs::Authority;
use unibus_broker_core::cluster::plan::Plan;
use unibus_proto::id::{ClusterId, NodeId};
use unibus_raft_store::env::Rng;

use super::error::PlanError;
use super::folder::{self, NewNode, StartMode, Tuning, restored_dir};
use super::hosts::{ClusterFile, Host, generate_node_and_key};
use super::ledger::Ledger;
use super::list::HostList;
use super::staging::Staging;
use super::{renew, settings};
use crate::setup::config::SharedSettings;

/// The lost cluster that is being restored from a backup. The new plan keeps its cluster id, and avoids its node ids.
#[derive(Clone, Copy, Debug)]
pub struct Origin<'a> {
    /// The cluster's id. A restore keeps it, because the signatures of users, devices and rooms include it.
    pub cluster: ClusterId,
    /// The first node id that the lost cluster has never used.
    pub next: NodeId,
    /// The `ca` folder of the lost cluster's plan, if it still exists. Clients then keep trusting the same certificate
    /// authority.
    pub authorities: Option<&'a Path>,
}

/// A new plan whose folders are written to a staging directory, but not yet moved to the output folder. Dropping it
/// deletes them.
pub struct Draft {
    /// The cluster's id, number of shards and nodes.
    pub plan: Plan,
    /// The certificate authority that the cluster's clients trust.
    pub client_authority: Authority,
    hosts: Vec<Host>,
    staging: Staging,
    out: PathBuf,
}

impl Draft {
    /// Returns each node's id and the staged directory to which a restore writes that node's data.
    pub fn data_dirs(&self) -> impl Iterator<Item = (NodeId, PathBuf)> + '_ {
        let dir = |host: &Host| restored_dir(&self.staging.dir().join(&host.name), host);
        self.plan.nodes.iter().zip(&self.hosts).map(move |(node, host)| (node.id, dir(host)))
    }

    /// Adds a private file to the plan, under the relative path `name`.
    pub(crate) fn add_file(&self, name: &str, content: &[u8]) -> Result<(), PlanError> {
        folder::write_file(&self.staging.dir().join(name), content)
    }

    /// Moves the staged folders to the output folder, and returns the plan.
    pub fn finish(self) -> Result<Plan, PlanError> {
        self.staging.rename_to_plan(&self.out)?;
        Ok(self.plan)
    }
}

/// Creates a plan for a new cluster, and writes it to `out`, which must not exist.
pub fn write(cluster: &ClusterFile, out: &Path, rng: &impl Rng, tuning: &Tuning) -> Result<Plan, PlanError> {
    draft(cluster, out, rng, tuning, None)?.finish()
}

/// Creates a plan in a staging directory; [`Draft::finish`] moves it to `out`, which must not exist. With an `origin`,
/// the plan continues that cluster, with new node ids and a new peer authority, so the old and the new nodes refuse
/// each other.
pub fn draft(
    cluster: &ClusterFile,
    out: &Path,
    rng: &impl Rng,
    tuning: &Tuning,
    origin: Option<Origin<'_>>,
) -> Result<Draft, PlanError> {
    let list = HostList { cluster: cluster.clone(), aliases: Vec::new(), settings: SharedSettings::default() };
    draft_with_restores(&list, out, rng, tuning, origin, &[])
}

/// Creates a plan from a whole `cluster.toml`, as [`draft`] does. A new certificate authority records `restores`, the
/// ids of this restore and of the cluster's earlier ones.
pub(crate) fn draft_with_restores(
    list: &HostList,
    out: &Path,
    rng: &impl Rng,
    tuning: &Tuning,
    origin: Option<Origin<'_>>,
    restores: &[u64],
) -> Result<Draft, PlanError> {
    let HostList { cluster, aliases, settings } = list;
    let cluster = &cluster.checked()?;
    if out.symlink_metadata().is_ok() {
        return Err(PlanError::OutputExists(out.into()));
    }
    let earlier = origin.and_then(|origin| origin.authorities);
    let earlier = earlier.map(|ca| Ok::<_, PlanError>((ca, Ledger::of_authorities(ca)?))).transpose()?;
    let (plan, keys) = match &origin {
        None => generate_plan_and_keys(cluster, generate_cluster_id(rng), NodeId(1), rng),
        Some(origin) => {
            let minted = earlier.as_ref().map_or(NodeId(1), |(_, ledger)| ledger.next_id());
            generate_plan_and_keys(cluster, origin.cluster, origin.next.max(minted), rng)
        }
    };
    #[allow(clippy::disallowed_methods)] // A tool for operators; simulations do not mint certificates.
    let now = SystemTime::now();
    let staging = Staging::beside(out)?;
    let earlier = earlier.map(|(ca, ledger)| (ca, ledger.authority));
    let authorities = renew::create_first_authorities(plan.cluster, &staging.dir().join("ca"), now, earlier, restores)?;
    Ledger::of(&plan, &cluster.node, aliases).save(staging.dir())?;
    settings::save(settings, staging.dir())?;
    let start = if origin.is_some() { StartMode::Restore } else { StartMode::Form };
    for ((host, node), key) in cluster.node.iter().zip(&plan.nodes).zip(&keys) {
        let new = NewNode { plan: &plan, host, node, start, settings };
        new.write(staging.dir(), key, aliases, &authorities, now, tuning)?;
    }
    let [_, client_authority] = authorities;
    Ok(Draft { plan, client_authority, hosts: cluster.node.clone(), staging, out: out.into() })
}

fn generate_cluster_id(rng: &impl Rng) -> ClusterId {
    let mut id = [0; 16];
    rng.fill(&mut id);
    ClusterId(id)
}

fn generate_plan_and_keys(
    cluster: &ClusterFile,
    id: ClusterId,
    first: NodeId,
    rng: &impl Rng,
) -> (Plan, Vec<SigningKey>) {
    let minted = cluster.node.iter().zip(first.0..).map(|(host, id)| generate_node_and_key(host, NodeId(id), rng));
    let (nodes, keys) = minted.unzip();
    (Plan { cluster: id, shards: cluster.shards, nodes }, keys)
}
