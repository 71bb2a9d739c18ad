//! Reads the plan folder that `unibus-node plan` has written, and signs node keys with the folder's certificate
//! authorities by running `unibus-node admit`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use prost::Message;
use serde::Deserialize;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use unibus_proto::input::text;
use unibus_proto::v1::{NodeAdmission, NodeApplication, Spare};

use crate::base::exit::{Failure, Result};

const SIGNER_PROGRAM: &str = "unibus-node";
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

/// A node's id, name and addresses, as recorded in the folder that `unibus-node plan` has written.
#[derive(Clone, Debug, Deserialize)]
pub struct PlannedNode {
    /// The node's original id. A node that has rejoined after losing its disk runs under the id of a spare identity
    /// instead.
    pub id: u64,
    /// The node's name.
    pub name: String,
    /// The address at which other nodes reach this node, as `host:port`.
    pub peer: String,
    /// The address at which clients reach this node, as `host:port`.
    pub client: String,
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
    let bytes = std::fs::read(&path).map_err(|error| failed(error.to_string()))?;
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

/// Saves the new addresses of `node` in the folder `plan`, which `unibus-node plan` has written.
pub async fn record_move(plan: &Path, node: &PlannedNode) -> Result<()> {
    run_admit_subcommand("update the plan", plan, &["--moved", &node.name, &node.peer, &node.client], &[])
        .await
        .map(drop)
}

/// Issues certificates for the public keys in a node's `application`, using the certificate authorities in the folder
/// `plan`.
pub async fn sign_node_keys(plan: &Path, options: &[&str], application: &NodeApplication) -> Result<NodeAdmission> {
    let admission = run_admit_subcommand("sign the keys", plan, options, &application.encode_to_vec()).await?;
    NodeAdmission::decode(&*admission).map_err(|_| {
        Failure::local(format!("{}: its version differs from the version of unibusctl", signer_path().display()))
    })
}

/// Runs `unibus-node admit`, and returns its output.
async fn run_admit_subcommand(step: &str, plan: &Path, options: &[&str], input: &[u8]) -> Result<Vec<u8>> {
    let program = signer_path();
    let failed = |error: std::io::Error| {
        let failure = Failure::local(format!("{step}: run {}: {error}", program.display()));
        match error.kind() {
            ErrorKind::NotFound => failure.remedy("install unibus-node in the same directory as unibusctl"),
            _ => failure,
        }
    };
    let mut command = Command::new(&program);
    command.arg("admit").arg("--plan").arg(plan).args(options);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut signer = command.spawn().map_err(failed)?;
    if let Some(mut stdin) = signer.stdin.take() {
        stdin.write_all(input).await.map_err(failed)?;
    }
    let output = signer.wait_with_output().await.map_err(failed)?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        let why = why.trim().trim_start_matches(SIGNER_PROGRAM).trim_start_matches(": ");
        return Err(Failure::local(format!("{step}: {why}")));
    }
    Ok(output.stdout)
}

/// Returns the path of `unibus-node`: the one next to this executable if it exists, or else the one in `PATH`.
fn signer_path() -> PathBuf {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(SIGNER_PROGRAM));
    beside.filter(|path| path.exists()).unwrap_or_else(|| SIGNER_PROGRAM.into())
}
