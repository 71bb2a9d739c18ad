//! Reads the plan folder that `unibus-node plan` has written.

use std::path::Path;

use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde::Deserialize;
use unibus_host::files::warn_if_exposed;
use unibus_host::input::text;
use unibus_proto::restore;
use unibus_proto::v1::Spare;
use zeroize::Zeroizing;

use crate::base::exit::{Failure, Result};
use crate::base::input::{CONFIG_BYTES_MAX, read_file};

/// Path of the file that lists the nodes, relative to the folder that `unibus-node plan` has written.
const NODES_FILE: &str = "ca/nodes.toml";

/// Fails unless `plan` is a folder that `unibus-node plan` has written. Commands call this before they request anything
/// from the cluster.
pub fn require_plan_folder(plan: &Path) -> Result<()> {
    if plan.join(NODES_FILE).exists() {
        return Ok(());
    }
    Err(Failure::local(format!(
        "--plan: {} is not a plan folder: it lacks the certificate authorities that sign the nodes' keys",
        plan.display()
    ))
    .remedy(
        "run this command in the directory where you ran `unibus-node plan`, or give the plan folder with --plan DIR",
    ))
}

/// Reads the private keys of all the plan's client certificate authorities, as PKCS #8 in DER. Each is a P-256 key.
pub fn read_client_authority_keys(plan: &Path) -> Result<Vec<Zeroizing<Vec<u8>>>> {
    require_plan_folder(plan)?;
    let ca = plan.join("ca");
    let unreadable = |path: &Path, why: &dyn std::fmt::Display| {
        Failure::local(format!("read {}: {why}", path.display()))
            .remedy("give the cluster's newest plan with --plan DIR, and run this command as its owner")
    };
    let mut keys = Vec::new();
    for entry in std::fs::read_dir(&ca).map_err(|error| unreadable(&ca, &error))? {
        let entry = entry.map_err(|error| unreadable(&ca, &error))?;
        if !entry.file_name().to_str().is_some_and(|name| name.starts_with("client-ca.") && name.ends_with(".key")) {
            continue;
        }
        let path = entry.path();
        warn_if_exposed(&path);
        let read = Zeroizing::new(read_file(&path, CONFIG_BYTES_MAX).map_err(|error| unreadable(&path, &error))?);
        let pem = text::decode(&read).map_err(|error| unreadable(&path, &error))?;
        let key = PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).ok();
        let key = key.map(|key| Zeroizing::new(key.secret_pkcs8_der().to_vec()));
        let key = key.filter(|key| restore::sign(key, b"").is_some());
        keys.push(key.ok_or_else(|| unreadable(&path, &"expected a P-256 key in PEM"))?);
    }
    if keys.is_empty() {
        return Err(unreadable(&ca, &"found no client-ca.key"));
    }
    Ok(keys)
}

/// A node's id and name, as recorded in the folder that `unibus-node plan` has written.
#[derive(Clone, Debug, Deserialize)]
pub struct PlannedNode {
    /// The node's original id. A node that has rejoined after losing its disk runs under the id of a spare identity
    /// instead.
    pub id: u64,
    /// The node's name.
    pub name: String,
    #[serde(default)]
    replaced: bool,
    /// The identities under which the node can rejoin after losing its disk, used or not, oldest first.
    #[serde(skip)]
    pub spares: Vec<Spare>,
}

impl PlannedNode {
    /// Returns whether `id` is the node's original id or the id of one of its spares.
    pub fn has_id(&self, id: u64) -> bool {
        self.id == id || self.spares.iter().any(|spare| spare.node_id == id)
    }
}

/// The cluster's id and nodes, as recorded in the folder that `unibus-node plan` has written.
pub struct PlanInventory {
    /// The cluster's id.
    pub cluster: String,
    /// The cluster's nodes, except those that another node has replaced.
    pub nodes: Vec<PlannedNode>,
}

/// Reads the cluster's id, its nodes and their spare identities from the folder that `unibus-node plan` has written.
pub fn read_inventory(plan: &Path) -> Result<PlanInventory> {
    #[derive(Deserialize)]
    struct NodesFile {
        cluster: String,
        node: Vec<PlannedNode>,
        #[serde(default)]
        spare: Vec<SpareTable>,
    }
    #[derive(Deserialize)]
    struct SpareTable {
        id: u64,
        name: String,
        sign_key: String,
    }

    require_plan_folder(plan)?;
    let path = plan.join(NODES_FILE);
    let failed = |why: String| Failure::local(format!("read {}: {why}", path.display()));
    let bytes = read_file(&path, CONFIG_BYTES_MAX).map_err(|error| failed(error.to_string()))?;
    let written = text::decode(&bytes).map_err(|error| failed(error.to_string()))?;
    let mut file: NodesFile = toml::from_str(&written).map_err(|error| failed(error.to_string()))?;

    file.node.retain(|node| !node.replaced);
    for SpareTable { id, name, sign_key } in file.spare {
        let key = hex::decode(sign_key).map_err(|error| failed(format!("sign_key of spare {id}: {error}")))?;
        // A spare with a lower id belongs to an earlier node of that name.
        if let Some(node) = file.node.iter_mut().find(|node| node.name == name && node.id < id) {
            node.spares.push(Spare { node_id: id, sign_key: key.into() });
        }
    }
    Ok(PlanInventory { cluster: file.cluster, nodes: file.node })
}
