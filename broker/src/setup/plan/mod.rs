//! Makes a cluster from a list of hosts: `unibus-node plan`, and the first half of `unibus-node dev`.
//!
//! A plan is created once. It has the cluster id, the node ids, two certificate authorities, and one folder per node
//! with everything that its host needs (`folder.rs`). The operator keeps the folder of the authorities, which is needed
//! to add nodes later (`extend.rs`). Once the cluster
//! runs, it is the source of the nodes and their addresses, and the plan follows it (`follow.rs`).

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use ed25519_dalek::SigningKey;
use serde::Deserialize;
use unibus_host::input::address;
use unibus_proto::id::{ClusterId, NodeId};
use unibus_proto::limits::{NODES_MAX, SHARDS_DEFAULT, SHARDS_MAX};
use unibus_raft_store::env::Rng;

use super::certs::CertError;
use super::config::SharedSettings;

mod editions;
mod extend;
mod folder;
mod follow;
mod ledger;
mod list;
mod pack;
mod renew;
mod settings;
mod spares;
mod staging;

pub(crate) use editions::{EDITION_FILE, describe_lag};
pub use extend::{Folder, extend, folders, is_plan};
pub(crate) use extend::{client_ca_file, record_move, set_aliases};
use folder::{NewNode, StartMode};
pub(crate) use folder::{RESTORED_DIR, SYSTEMD_STATE_DIR, create_dir, replace_file, restored_dir};
pub(crate) use follow::{Member, follow_cluster};
pub(crate) use ledger::Ledger;
pub(crate) use list::HostList;
pub use list::read_cluster_file;
pub(crate) use pack::{PackOptions, pack};
pub(crate) use renew::certify_names;
pub use renew::{Renewal, renew};
pub(crate) use settings::{list_unshared_settings, listen_at, share_settings};
use staging::Staging;
pub use unibus_broker_core::cluster::plan::{Plan, PlanNode};

const PEER_PORT: u16 = 7401;
const CLIENT_PORT: u16 = 7400;
const ADMIN_PORT: u16 = 7402;

/// The parsed list of hosts, `cluster.toml`. Its key `also_known_as` and the nodes' settings are read separately.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterFile {
    /// Number of shards, which can never change once the cluster exists.
    #[serde(default = "default_shards")]
    pub shards: u32,
    /// The `[[node]]` entries, one for each host.
    pub node: Vec<Host>,
}

/// One `[[node]]` entry of `cluster.toml`: a node's name, addresses, ports and data directory.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Host {
    /// The node's short, unique name, such as "n1".
    pub name: String,
    /// DNS name or IP address at which clients reach the node. The other nodes use it too, unless `peer_host` is set.
    pub host: String,
    /// DNS name or IP address at which the other nodes reach this node, if it differs from `host`, as in a private
    /// network.
    #[serde(default)]
    pub peer_host: Option<String>,
    /// UDP port of the QUIC listener.
    #[serde(default = "default_peer_port")]
    pub peer_port: u16,
    /// TCP port of the gRPC listener.
    #[serde(default = "default_client_port")]
    pub client_port: u16,
    /// TCP port of the admin listener, on loopback.
    #[serde(default = "default_admin_port")]
    pub admin_port: u16,
    /// The node's data directory. A relative path is relative to its `node.toml`.
    #[serde(default = "default_data_dir")]
    pub data_dir: PathBuf,
}

fn default_shards() -> u32 {
    SHARDS_DEFAULT
}
fn default_peer_port() -> u16 {
    PEER_PORT
}
fn default_client_port() -> u16 {
    CLIENT_PORT
}
fn default_admin_port() -> u16 {
    ADMIN_PORT
}
fn default_data_dir() -> PathBuf {
    "/var/lib/unibus".into()
}

/// The reason why a plan could not be created or changed.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// `cluster.toml` has an invalid value.
    #[error("{what}: {why}")]
    Invalid {
        /// The key or option that has the invalid value.
        what: String,
        /// The value found, and the one expected.
        why: String,
    },
    /// The output folder already exists. A plan is never overwritten, because its keys may be in use.
    #[error(
        "{} exists already, and is never overwritten because it may hold keys that are in use; choose another folder \
         with --out, or remove the existing one", .0.display())]
    OutputExists(PathBuf),
    /// A file in the plan's `ca` folder is missing or cannot be read.
    #[error(
        "read {}: {cause}; this command needs the `ca` folder that `unibus-node plan` created for the cluster, which \
         holds the certificate authorities and the list of nodes", path.display())]
    Ledger {
        /// Path of the file that could not be read.
        path: PathBuf,
        /// The reason why the file could not be read.
        cause: String,
    },
    /// A file could not be written.
    #[error("write {}: {cause}", path.display())]
    Write {
        /// Path of the file that could not be written.
        path: PathBuf,
        /// The error of the operating system.
        cause: io::Error,
    },
    /// A certificate could not be made.
    #[error(transparent)]
    Certificate(#[from] CertError),
}

impl Host {
    /// Creates the entry of the node `name` at the address `host`, with the default ports and data directory.
    pub fn new(name: &str, host: &str) -> Self {
        Self {
            name: name.into(),
            host: host.into(),
            peer_host: None,
            peer_port: PEER_PORT,
            client_port: CLIENT_PORT,
            admin_port: ADMIN_PORT,
            data_dir: default_data_dir(),
        }
    }

    /// Validates the entry, and returns a copy with its addresses in canonical form: in lower case, without brackets.
    fn canonical(&self) -> Result<Self, HostListError> {
        let invalid = |key, found: String, expected: &str| Err(HostListError::new(key, found, expected));
        let word = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        let has_letter = self.name.chars().any(|c| c.is_ascii_lowercase());
        if !has_letter || self.name.len() > 32 || !self.name.chars().all(word) || self.name == "ca" {
            let expected = "1 to 32 characters from a-z 0-9 -, including at least one letter, and not \"ca\"";
            return invalid("name", format!("{:?}", self.name), expected);
        }
        let host = |key, text: &str| address::host(text).map_err(|why| HostListError { key, node: None, why });
        for (key, port) in
            [("peer_port", self.peer_port), ("client_port", self.client_port), ("admin_port", self.admin_port)]
        {
            if port == 0 {
                return invalid(key, "0".into(), "1 to 65535, because others must know the port in advance");
            }
        }
        if self.data_dir.as_os_str().is_empty() || self.data_dir.starts_with("~") {
            let expected = "an absolute path such as /var/lib/unibus; ~ is not expanded in a file";
            return invalid("data_dir", format!("{:?}", self.data_dir.display()), expected);
        }
        let peer_host = self.peer_host.as_deref().map(|text| host("peer_host", text)).transpose()?;
        Ok(Self { host: host("host", &self.host)?, peer_host, ..self.clone() })
    }

    /// Returns the DNS name or IP address at which the other nodes reach this node.
    pub(crate) fn peer_host_or_host(&self) -> &str {
        self.peer_host.as_deref().unwrap_or(&self.host)
    }
}

/// An invalid value in `cluster.toml`, and where it is.
struct HostListError {
    /// The key with the invalid value. If `node` is set, it is a key of that `[[node]]` entry.
    key: &'static str,
    /// Index of the `[[node]]` entry; `None` for a top-level key.
    node: Option<usize>,
    why: String,
}

impl HostListError {
    fn new(key: &'static str, found: String, expected: &str) -> Self {
        Self { key, node: None, why: format!("found {found}, expected {expected}") }
    }

    fn in_node_entry(self, node: usize) -> Self {
        Self { node: Some(node), ..self }
    }
}

impl From<HostListError> for PlanError {
    fn from(HostListError { key, node, why }: HostListError) -> Self {
        Self::Invalid { what: if node.is_some() { format!("node.{key}") } else { key.into() }, why }
    }
}

impl ClusterFile {
    /// Checks all values of `cluster.toml`.
    pub fn check(&self) -> Result<(), PlanError> {
        self.checked().map(drop)
    }

    /// Validates the list, and returns a copy with its addresses in canonical form.
    fn checked(&self) -> Result<Self, PlanError> {
        self.canonical().map_err(Into::into)
    }

    fn canonical(&self) -> Result<Self, HostListError> {
        if !(1..=SHARDS_MAX).contains(&self.shards) {
            return Err(HostListError::new("shards", self.shards.to_string(), &format!("1 to {SHARDS_MAX}")));
        }
        if self.node.is_empty() || self.node.len() > NODES_MAX {
            let expected = format!("1 to {NODES_MAX}");
            return Err(HostListError::new("[[node]]", format!("{} nodes", self.node.len()), &expected));
        }
        let (mut names, mut ports) = (BTreeSet::new(), BTreeSet::new());
        let mut node = Vec::new();
        for (at, host) in self.node.iter().enumerate() {
            let host = host.canonical().map_err(|problem| problem.in_node_entry(at))?;
            if !names.insert(host.name.clone()) {
                let found = format!("{:?} twice", host.name);
                return Err(HostListError::new("name", found, "a unique name for each node").in_node_entry(at));
            }
            // Peers use UDP; the TCP listeners of a host share its ports.
            let places = [
                ("peer_port", "UDP", host.peer_host_or_host(), host.peer_port),
                ("client_port", "TCP", &host.host, host.client_port),
                ("admin_port", "admin", &host.host, host.admin_port),
            ];
            for (key, protocol, address, port) in places {
                if !ports.insert((protocol, address.to_owned(), port)) {
                    let found = format!("port {port} of {address} twice");
                    return Err(HostListError::new(key, found, "a different port for each listener on the same host")
                        .in_node_entry(at));
                }
            }
            node.push(host);
        }
        Ok(Self { node, ..self.clone() })
    }

    /// Returns warnings about a list that is valid but rarely intended: one with a single node, or an even number of
    /// nodes.
    pub fn warnings(&self) -> Vec<String> {
        let survives = self.node.len().saturating_sub(1) / 2;
        match self.node.len() {
            1 => vec![
                "the cluster has only one node: if it is lost, all data is lost; three nodes survive the loss \
                       of any one"
                    .into(),
            ],
            even if even % 2 == 0 => {
                vec![format!(
                    "a cluster of {even} nodes survives the loss of only {survives} of them, which is no better than \
                     with {} nodes, because a majority must keep running; use an odd number of nodes",
                    even - 1
                )]
            }
            _ => Vec::new(),
        }
    }
}

/// Non-default settings that are written into the `node.toml` of each new node. `dev` and `restore` use them.
#[derive(Clone, Debug, Default)]
pub struct Tuning {
    /// Size in bytes of the largest datagram that the path between the nodes is known to carry.
    pub initial_mtu: Option<u16>,
    /// Size in bytes at which a shard closes a segment file, which holds messages, and starts the next one.
    pub segment_bytes: Option<u64>,
}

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
    pub client_authority: super::certs::Authority,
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

fn generate_node_and_key(host: &Host, id: NodeId, rng: &impl Rng) -> (PlanNode, SigningKey) {
    let key = new_sign_key(rng);
    (plan_node(host, id, key.verifying_key().to_bytes()), key)
}

fn new_sign_key(rng: &impl Rng) -> SigningKey {
    let mut seed = zeroize::Zeroizing::new([0; 32]);
    rng.fill(&mut *seed);
    SigningKey::from_bytes(&seed)
}

fn plan_node(host: &Host, id: NodeId, sign_key: [u8; 32]) -> PlanNode {
    PlanNode {
        id,
        name: host.name.clone(),
        peer_address: address::join(host.peer_host_or_host(), host.peer_port),
        client_address: address::join(&host.host, host.client_port),
        sign_key,
    }
}

fn invalid_value_error<T>(what: &str, found: String, expected: &str) -> Result<T, PlanError> {
    Err(PlanError::Invalid { what: what.into(), why: format!("found {found}, expected {expected}") })
}
