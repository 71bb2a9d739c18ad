//! Adds nodes to the plan of an existing cluster. A new node gets the same certificate authorities and settings, and
//! the next unused id. Existing files are not changed, except for the ledger of all nodes. A list of hosts that
//! contradicts an existing node is refused.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use unibus_broker_core::certificates::bundle::LEDGER;
use unibus_broker_core::cluster::plan::Plan;
use unibus_host::input::address;
use unibus_raft_store::env::Rng;

use super::error::PlanError;
use super::folder::{NewNode, StartMode, Tuning};
use super::hosts::{ClusterFile, Host, generate_node_and_key};
use super::ledger::{Ledger, folders};
use super::staging::Staging;
use super::{renew, settings};

/// Returns true if `out` has a plan that can be extended.
pub fn is_plan(out: &Path) -> bool {
    out.join(LEDGER).exists()
}

/// Returns the path of a file in the plan in `out` with the certificate authorities that clients must trust.
pub(crate) fn client_ca_file(out: &Path) -> Result<PathBuf, PlanError> {
    let of_node = folders(out)?.into_iter().map(|folder| folder.path.join("client-ca.crt")).find(|path| path.exists());
    Ok(of_node.unwrap_or_else(|| out.join("ca/client-ca.crt")))
}

/// Adds the hosts of a `cluster.toml` that the plan in `out` does not have yet, and returns the plan and the new
/// folders. If there are no new hosts, nothing is changed. The entries of existing hosts must match the plan.
pub fn extend(
    cluster: &ClusterFile,
    out: &Path,
    rng: &impl Rng,
    tuning: &Tuning,
) -> Result<(Plan, Vec<PathBuf>), PlanError> {
    let cluster = &cluster.checked()?;
    let staging = Staging::within(out)?;
    let ledger = Ledger::load(out)?;
    let new: Vec<&Host> = cluster.node.iter().filter(|host| ledger.current(&host.name).is_none()).collect();
    ledger.check_host_list(cluster)?;
    if new.is_empty() {
        return Ok((ledger.plan(out)?, Vec::new()));
    }
    add_hosts_to_plan(&staging, ledger, out, &new, rng, tuning)
}

/// Records the addresses of `host` for its node in the plan in `out`, so that later bundles have them.
pub(crate) fn record_move(host: &Host, out: &Path) -> Result<(), PlanError> {
    let _staging = Staging::within(out)?;
    let mut ledger = Ledger::load(out)?;
    for node in ledger.node.iter_mut().filter(|known| !known.replaced && known.name == host.name) {
        node.peer = address::join(host.peer_host_or_host(), host.peer_port);
        node.client = address::join(&host.host, host.client_port);
    }
    ledger.save(out)
}

/// Records the additional names (`also_known_as`) for certificates that are issued later. Returns true if the names
/// have changed.
pub(crate) fn set_aliases(aliases: &[String], out: &Path) -> Result<bool, PlanError> {
    let _staging = Staging::within(out)?;
    let mut ledger = Ledger::load(out)?;
    if ledger.also_known_as == aliases {
        return Ok(false);
    }
    ledger.also_known_as = aliases.into();
    ledger.save(out)?;
    Ok(true)
}

fn add_hosts_to_plan(
    staging: &Staging,
    mut ledger: Ledger,
    out: &Path,
    hosts: &[&Host],
    rng: &impl Rng,
    tuning: &Tuning,
) -> Result<(Plan, Vec<PathBuf>), PlanError> {
    #[allow(clippy::disallowed_methods)] // A tool for operators; simulations do not mint certificates.
    let now = SystemTime::now();
    let cluster = ledger.cluster_id(out)?;
    let authorities = renew::load_authorities(cluster, &out.join("ca"), ledger.authority)?;
    let settings = settings::load(out)?;
    let (before, mut minted) = (ledger.clone(), Vec::new());
    for host in hosts {
        let folder = out.join(&host.name);
        if let Some(former) = ledger.node.iter().rfind(|known| known.name == host.name).filter(|_| folder.exists()) {
            // The folder may hold that node's data, so it is not deleted.
            let aside = out.join(format!("{}.removed-{}", host.name, former.id));
            fs::rename(&folder, &aside).map_err(|cause| PlanError::Write { path: aside, cause })?;
        }
        if folder.symlink_metadata().is_ok() {
            return Err(PlanError::OutputExists(folder));
        }
        let (node, key) = generate_node_and_key(host, ledger.next_id(), rng);
        ledger.add_node(&node, host);
        minted.push((host, node, key));
    }
    let plan = ledger.plan(out)?;
    for (host, node, key) in &minted {
        let new = NewNode { plan: &plan, host, node, start: StartMode::Join, settings: &settings };
        new.write(staging.dir(), key, &ledger.also_known_as, &authorities, now, tuning)?;
    }
    // The id is used up before a folder that contains it can be taken away.
    ledger.save(out)?;
    let moved: Result<Vec<PathBuf>, PlanError> =
        hosts.iter().map(|host| staging.move_folder(&host.name, out)).collect();
    if moved.is_err() {
        hosts.iter().for_each(|host| drop(fs::remove_dir_all(out.join(&host.name))));
        before.save(out)?;
    }
    Ok((plan, moved?))
}
