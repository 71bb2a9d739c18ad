//! Packs a plan into a node bundle: one secret file with the record of all nodes and the files that the nodes read. The
//! certificate authorities' keys stay in the plan.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use unibus_broker_core::certificates::bundle::{Bundle, LEDGER};
use unibus_broker_core::certificates::tls;
use unibus_host::files::PublicCard;
use unibus_proto::id::{ClusterId, NodeId};
use unibus_raft_store::env::Rng;

use super::error::{PlanError, invalid_value_error};
use super::folder::create_dir;
use super::ledger::{FirstAdmin, Folder, Ledger, folders};
use super::spares::Spare;
use super::staging::Staging;
use super::{editions, renew};
use crate::setup::config::{self, NodeFile};
use crate::setup::renewal::CertificateSource;

/// Default number of spare identities per node. A node uses one up each time it loses its disk. With three, one is left
/// even if the node loses its disk again while it copies the data back.
const SPARES_DEFAULT: u8 = 3;

/// The options for writing a node bundle. The plan remembers the admin and the number of spares for later bundles.
#[derive(Clone, Default)]
pub(crate) struct PackOptions {
    pub admin: Option<PublicCard>,
    /// Total number of spare identities per node, each of which lets the node rejoin once after losing its disk. A
    /// lower number than before removes no existing spare, because a node may be running under it.
    pub spares: Option<u8>,
    /// If set, the bundle contains only the folder of the node with this name.
    pub only: Option<String>,
    /// The lowest spare id that each node can still use, by name. These nodes get new spares for those that are spent.
    pub spares_from: BTreeMap<String, u64>,
}

/// Creates the spare node identities that the plan in `out` still lacks. Returns the plan's node bundle, the single
/// secret file from which its nodes run.
pub(crate) fn pack(out: &Path, packing: &PackOptions, rng: &impl Rng) -> Result<Bundle, PlanError> {
    let staging = Staging::within(out)?;
    let mut ledger = Ledger::load(out)?;
    let cluster = ledger.cluster_id(out)?;
    let folders = folders(out)?;
    let mut packed = Vec::new();
    for folder in folders.iter().filter(|folder| packing.only.as_ref().is_none_or(|only| *only == folder.name)) {
        packed.push((&folder.name, load_and_check_node_config(cluster, folder, out)?));
    }
    if packed.is_empty() {
        let found = format!("no node's folder with a node.toml in {}", out.display());
        return invalid_value_error(
            "--bundle",
            found,
            "the folders that `unibus-node plan` wrote; copy them back from the hosts",
        );
    }

    ledger.admin = packing.admin.as_ref().map(FirstAdmin::from).or(ledger.admin.take());
    ledger.spares_per_node = packing.spares.or(ledger.spares_per_node);
    for folder in &folders {
        let missing = count_missing_spares(&ledger, &folder.name, packing);
        create_spares(&mut ledger, &folder.name, missing, &staging, out, rng)?;
    }
    ledger.save(out)?;

    let mut paths = vec![PathBuf::from(LEDGER)];
    for (name, file) in &packed {
        paths.extend(list_files_to_pack(file, ledger.spares_of(name)).iter().map(|path| Path::new(name).join(path)));
    }
    let mut bundle = Bundle::default();
    for path in paths {
        let content = config::read_text(&out.join(&path)).map_err(bundle_error)?;
        bundle.insert(path, &content);
    }
    editions::record_edition(&mut bundle, out)?;
    Ok(bundle)
}

/// Loads the configuration in a node's folder, and checks that the folder's certificates are still usable. They may have
/// expired, or lack the host to which the node has moved.
fn load_and_check_node_config(cluster: ClusterId, folder: &Folder, out: &Path) -> Result<NodeFile, PlanError> {
    let file = config::load(&folder.path.join("node.toml"), &[]).map_err(bundle_error)?;
    let stale = |why: String| {
        bundle_error(format!(
            "{}: {why}. To issue new certificates, run `unibus-node plan --out {} --renew certificates`, and repeat this \
             command",
            folder.path.display(),
            out.display()
        ))
    };
    if file.tls.all().iter().any(|path| path.is_absolute()) {
        // Those files are on the host.
        return Ok(file);
    }
    let source = CertificateSource { dir: folder.path.clone(), files: file.tls.clone(), node: NodeId(file.node_id) };
    source.load(Some(cluster)).map_err(|problems| stale(problems.join("; ")))?;
    let chain = tls::load_chain(&folder.path.join(&file.tls.client_cert)).map_err(bundle_error)?;
    if !tls::is_valid_for(&chain[0], &folder.host) {
        return Err(stale(format!("the certificate of the client port is not valid for {}", folder.host)));
    }
    Ok(file)
}

fn count_missing_spares(ledger: &Ledger, name: &str, packing: &PackOptions) -> usize {
    let total = ledger.spares_per_node.unwrap_or(SPARES_DEFAULT);
    let from = packing.spares_from.get(name).copied().unwrap_or(0);
    let usable = ledger.spares_of(name).filter(|spare| spare.id >= from).count();
    let below_total = usize::from(total).saturating_sub(ledger.spares_of(name).count());
    below_total.max(usize::from(total.min(SPARES_DEFAULT)).saturating_sub(usable))
}

fn create_spares(
    ledger: &mut Ledger,
    name: &str,
    count: usize,
    staging: &Staging,
    out: &Path,
    rng: &impl Rng,
) -> Result<(), PlanError> {
    if count == 0 {
        return Ok(());
    }
    let cluster = ledger.cluster_id(out)?;
    let authorities = renew::load_authorities(cluster, &out.join("ca"), ledger.authority)?;
    #[allow(clippy::disallowed_methods)] // A tool for operators; simulations do not mint certificates.
    let now = SystemTime::now();
    let folder = staging.dir().join(name);
    create_dir(&folder)?;
    for _ in 0..count {
        let spare = Spare::mint(ledger.next_id(), name, &folder, rng)?;
        spare.certify(cluster, &folder, &authorities, now)?;
        ledger.spare.push(spare);
    }
    // The files come before the ledger: those of a spare that it does not list are never packed.
    staging.move_files(name, out).map(drop)
}

/// Returns the relative paths of the files that a node and its spares read from their folder.
fn list_files_to_pack<'a>(file: &NodeFile, spares: impl Iterator<Item = &'a Spare>) -> Vec<PathBuf> {
    let mut paths = vec![PathBuf::from("node.toml")];
    paths.extend(file.tls.all());
    paths.extend(spares.flat_map(|spare| spare.files(file.tls.clone()).all()));
    paths.extend([&file.admin.token_file, &file.admin.client_ca].into_iter().flatten().cloned());
    paths.retain(|path| path.is_relative());
    paths.sort();
    paths.dedup();
    paths
}

fn bundle_error(why: impl ToString) -> PlanError {
    PlanError::Invalid { what: "--bundle".into(), why: why.to_string() }
}
