//! Makes a cluster from a list of hosts: `unibus-node plan`, and the first half of `unibus-node dev`.
//!
//! A plan is minted once: cluster id, node ids, two authorities, and a folder per node with all that its host needs
//! (`folder.rs`). The folder of the authorities stays with the operator. With it, nodes can be added later
//! (`extend.rs`), including hosts that have made their own keys (`admit.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use ed25519_dalek::SigningKey;
use serde::Deserialize;
use toml::Spanned;
use unibus_proto::id::{ClusterId, NodeId};
use unibus_proto::input::address;
use unibus_proto::limits::{NODES_MAX, SHARDS_DEFAULT, SHARDS_MAX};
use unibus_raft_store::env::Rng;

use super::certs::CertError;
use super::config;

mod admit;
mod editions;
mod extend;
mod folder;
mod pack;
mod renew;
mod spares;
mod staging;

pub(crate) use admit::admit_among;
pub use admit::{admit, certify};
pub(crate) use editions::has_unknown_edition;
pub use extend::{Folder, add_host, extend, folders, is_plan, record_move};
pub(crate) use extend::{Ledger, set_aliases};
use folder::{NewNode, Start};
pub(crate) use folder::{RESTORED, STATE_ROOT, create_dir, encode_sign_key, replace_file, restored_dir};
pub(crate) use pack::{Packing, pack};
pub use renew::{Renewal, renew};
use staging::Staging;
pub use unibus_broker_core::cluster::plan::{Plan, PlanNode};

const PEER_PORT: u16 = 7401;
const CLIENT_PORT: u16 = 7400;
const ADMIN_PORT: u16 = 7402;

/// `cluster.toml`, without its key `also_known_as`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterFile {
    /// Number of shard groups, fixed for the cluster's life.
    #[serde(default = "default_shards")]
    pub shards: u32,
    /// The hosts.
    pub node: Vec<Host>,
}

/// A host of `cluster.toml`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Host {
    /// Short unique name, e.g. "n1".
    pub name: String,
    /// DNS name or IP address under which clients reach it, and peers unless they have another one.
    pub host: String,
    /// DNS name or IP address under which peers reach it, if it has another one on a private network.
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
    /// Its data directory; relative paths are relative to its configuration file.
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

/// The reason why a plan was not made.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// `cluster.toml` has an invalid value.
    #[error("{what}: {why}")]
    Invalid {
        /// The key.
        what: String,
        /// The value found, and the one expected.
        why: String,
    },
    /// The output exists. A plan is never overwritten, as its keys may be in use.
    #[error(
        "{} exists already, and is never overwritten because it may hold keys that are in use; choose another folder \
         with --out, or remove the existing one", .0.display())]
    OutputExists(PathBuf),
    /// The folder of the authorities is incomplete.
    #[error(
        "read {}: {cause}; this command needs the `ca` folder that `unibus-node plan` created for the cluster, which \
         holds the certificate authorities and the list of nodes", path.display())]
    Ledger {
        /// The file.
        path: PathBuf,
        /// The reason.
        cause: String,
    },
    /// A file could not be written.
    #[error("write {}: {cause}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        cause: io::Error,
    },
    /// A certificate could not be made.
    #[error(transparent)]
    Certificate(#[from] CertError),
}

impl Host {
    /// A host with the default ports.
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

    /// Returns a checked copy with hosts in canonical form: in lower case, without brackets.
    fn checked(&self) -> Result<Self, PlanError> {
        self.canonical().map_err(Into::into)
    }

    fn canonical(&self) -> Result<Self, Problem> {
        let invalid = |key, found: String, expected: &str| Err(Problem::new(key, found, expected));
        let word = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        let has_letter = self.name.chars().any(|c| c.is_ascii_lowercase());
        if !has_letter || self.name.len() > 32 || !self.name.chars().all(word) || self.name == "ca" {
            let expected = "1 to 32 characters from a-z 0-9 -, including at least one letter, and not \"ca\"";
            return invalid("name", format!("{:?}", self.name), expected);
        }
        let host = |key, text: &str| address::host(text).map_err(|why| Problem { key, node: None, why });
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

    /// The name or address that peers use.
    fn for_peers(&self) -> &str {
        self.peer_host.as_deref().unwrap_or(&self.host)
    }
}

/// A mistake in a list of hosts, and its place.
struct Problem {
    /// The key; one of `[[node]]` if a node is set.
    key: &'static str,
    /// The index of the node.
    node: Option<usize>,
    why: String,
}

impl Problem {
    fn new(key: &'static str, found: String, expected: &str) -> Self {
        Self { key, node: None, why: format!("found {found}, expected {expected}") }
    }

    fn of(self, node: usize) -> Self {
        Self { node: Some(node), ..self }
    }

    /// The line of the file with the mistake.
    fn line(&self, text: &str) -> Option<usize> {
        #[derive(Deserialize)]
        struct Places {
            shards: Option<Spanned<toml::Value>>,
            #[serde(default)]
            node: Vec<BTreeMap<String, Spanned<toml::Value>>>,
        }
        let places: Places = toml::from_str(text).ok()?;
        let place = match self.node {
            None => places.shards.filter(|_| self.key == "shards")?.span(),
            // A missing key has its default; the line of the node's name stands for it.
            Some(at) => places.node.get(at).and_then(|node| node.get(self.key).or(node.get("name")))?.span(),
        };
        Some(1 + text[..place.start].matches('\n').count())
    }
}

impl From<Problem> for PlanError {
    fn from(Problem { key, node, why }: Problem) -> Self {
        Self::Invalid { what: if node.is_some() { format!("node.{key}") } else { key.into() }, why }
    }
}

impl ClusterFile {
    /// Checks all values of `cluster.toml`.
    pub fn check(&self) -> Result<(), PlanError> {
        self.checked().map(drop)
    }

    /// Returns a checked copy with hosts in canonical form.
    fn checked(&self) -> Result<Self, PlanError> {
        self.canonical().map_err(Into::into)
    }

    fn canonical(&self) -> Result<Self, Problem> {
        if !(1..=SHARDS_MAX).contains(&self.shards) {
            return Err(Problem::new("shards", self.shards.to_string(), &format!("1 to {SHARDS_MAX}")));
        }
        if self.node.is_empty() || self.node.len() > NODES_MAX {
            let expected = format!("1 to {NODES_MAX}");
            return Err(Problem::new("[[node]]", format!("{} nodes", self.node.len()), &expected));
        }
        let (mut names, mut ports) = (BTreeSet::new(), BTreeSet::new());
        let mut node = Vec::new();
        for (at, host) in self.node.iter().enumerate() {
            let host = host.canonical().map_err(|problem| problem.of(at))?;
            if !names.insert(host.name.clone()) {
                let found = format!("{:?} twice", host.name);
                return Err(Problem::new("name", found, "a unique name for each node").of(at));
            }
            // Peers use UDP; the TCP listeners of a host share its ports.
            let places = [
                ("peer_port", "UDP", host.for_peers(), host.peer_port),
                ("client_port", "TCP", &host.host, host.client_port),
                ("admin_port", "admin", &host.host, host.admin_port),
            ];
            for (key, protocol, address, port) in places {
                if !ports.insert((protocol, address.to_owned(), port)) {
                    let found = format!("port {port} of {address} twice");
                    return Err(Problem::new(key, found, "a different port for each listener on the same host").of(at));
                }
            }
            node.push(host);
        }
        Ok(Self { node, ..self.clone() })
    }

    /// Warnings about lists that are valid but rarely intended.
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

/// Settings of a plan's nodes that differ from the defaults; `dev` uses them.
#[derive(Clone, Debug, Default)]
pub struct Tuning {
    /// Largest datagram that the path is known to carry.
    pub initial_mtu: Option<u16>,
    /// Size at which segments are sealed.
    pub segment_bytes: Option<u64>,
}

/// The cluster that a plan continues from a backup.
#[derive(Clone, Copy, Debug)]
pub struct Origin<'a> {
    /// Its id, which stays: signatures of users, devices and rooms name it.
    pub cluster: ClusterId,
    /// The first id that no node has had.
    pub next: NodeId,
    /// The `ca` folder of its plan, if it is left. Clients go on trusting the authority in it.
    pub authorities: Option<&'a Path>,
}

/// A plan whose folders are written, and not in their place yet. Dropping it deletes them.
pub struct Draft {
    /// The plan.
    pub plan: Plan,
    /// The authority that its clients trust.
    pub client_authority: super::certs::Authority,
    hosts: Vec<Host>,
    staging: Staging,
    out: PathBuf,
}

impl Draft {
    /// The data directory of each node, for a plan that continues from a backup.
    pub fn data_dirs(&self) -> impl Iterator<Item = (NodeId, PathBuf)> + '_ {
        let dir = |host: &Host| restored_dir(&self.staging.dir().join(&host.name), host);
        self.plan.nodes.iter().zip(&self.hosts).map(move |(node, host)| (node.id, dir(host)))
    }

    /// Moves the folders to their place.
    pub fn finish(self) -> Result<Plan, PlanError> {
        self.staging.become_plan(&self.out)?;
        Ok(self.plan)
    }
}

/// Mints a plan and writes it to `out`, which must not exist.
pub fn write(cluster: &ClusterFile, out: &Path, rng: &impl Rng, tuning: &Tuning) -> Result<Plan, PlanError> {
    draft(cluster, out, rng, tuning, None)?.finish()
}

/// Mints a plan that will be in `out`, which must not exist. With an `origin` it continues that cluster, with new ids
/// and a new authority for peers: its nodes and those of the origin refuse each other.
pub fn draft(
    cluster: &ClusterFile,
    out: &Path,
    rng: &impl Rng,
    tuning: &Tuning,
    origin: Option<Origin<'_>>,
) -> Result<Draft, PlanError> {
    draft_marked(cluster, out, rng, tuning, origin, &[], &[])
}

/// Like [`draft`]. A new authority is marked with `restores`: the histories of the backup's restores and of this one.
/// The certificates of all client ports are also valid for `aliases`.
pub(crate) fn draft_marked(
    cluster: &ClusterFile,
    out: &Path,
    rng: &impl Rng,
    tuning: &Tuning,
    origin: Option<Origin<'_>>,
    restores: &[u64],
    aliases: &[String],
) -> Result<Draft, PlanError> {
    let cluster = &cluster.checked()?;
    if out.symlink_metadata().is_ok() {
        return Err(PlanError::OutputExists(out.into()));
    }
    let earlier = origin.and_then(|origin| origin.authorities);
    let earlier = earlier.map(|ca| Ok::<_, PlanError>((ca, Ledger::of_authorities(ca)?))).transpose()?;
    let (plan, keys) = match &origin {
        None => mint(cluster, new_cluster(rng), NodeId(1), rng),
        Some(origin) => {
            let minted = earlier.as_ref().map_or(NodeId(1), |(_, ledger)| ledger.next_id());
            mint(cluster, origin.cluster, origin.next.max(minted), rng)
        }
    };
    #[allow(clippy::disallowed_methods)] // A tool for operators; simulations do not mint certificates.
    let now = SystemTime::now();
    let staging = Staging::beside(out)?;
    let earlier = earlier.map(|(ca, ledger)| (ca, ledger.authority));
    let authorities = renew::found(plan.cluster, &staging.dir().join("ca"), now, earlier, restores)?;
    Ledger::of(&plan, &cluster.node, aliases).save(staging.dir())?;
    let start = if origin.is_some() { Start::Restore } else { Start::Form };
    for ((host, node), key) in cluster.node.iter().zip(&plan.nodes).zip(&keys) {
        NewNode { plan: &plan, host, node, start }.write(staging.dir(), key, aliases, &authorities, now, tuning)?;
    }
    let [_, client_authority] = authorities;
    Ok(Draft { plan, client_authority, hosts: cluster.node.clone(), staging, out: out.into() })
}

fn new_cluster(rng: &impl Rng) -> ClusterId {
    let mut id = [0; 16];
    rng.fill(&mut id);
    ClusterId(id)
}

fn mint(cluster: &ClusterFile, id: ClusterId, first: NodeId, rng: &impl Rng) -> (Plan, Vec<SigningKey>) {
    let minted = cluster.node.iter().zip(first.0..).map(|(host, id)| mint_node(host, NodeId(id), rng));
    let (nodes, keys) = minted.unzip();
    (Plan { cluster: id, shards: cluster.shards, nodes }, keys)
}

fn mint_node(host: &Host, id: NodeId, rng: &impl Rng) -> (PlanNode, SigningKey) {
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
        peer_address: address::join(host.for_peers(), host.peer_port),
        client_address: address::join(&host.host, host.client_port),
        sign_key,
    }
}

/// Reads and checks `cluster.toml`.
pub fn read_cluster_file(path: &Path) -> Result<ClusterFile, config::ConfigError> {
    read_with_aliases(path).map(|(cluster, _)| cluster)
}

/// Like [`read_cluster_file`], and also returns `also_known_as`: further names under which clients reach any node.
pub(crate) fn read_with_aliases(path: &Path) -> Result<(ClusterFile, Vec<String>), config::ConfigError> {
    #[derive(Deserialize)]
    struct Listed {
        #[serde(default)]
        also_known_as: Vec<String>,
        #[serde(default = "default_shards")]
        shards: u32,
        node: Vec<Host>,
    }

    let text = config::read_text(path)?;
    let Listed { also_known_as, shards, node } = config::parse(&text, path, config::CLUSTER_KEYS, &[])?;
    let aliases: Result<Vec<String>, String> = also_known_as.iter().map(|alias| address::host(alias)).collect();
    let aliases = aliases
        .map_err(|why| config::ConfigError::Parse { path: path.into(), cause: format!("also_known_as: {why}") })?;
    let cluster = ClusterFile { shards, node };
    cluster.canonical().map(|cluster| (cluster, aliases)).map_err(|problem| {
        let line = problem.line(&text).map_or_else(String::new, |line| format!("line {line}: "));
        config::ConfigError::Parse { path: path.into(), cause: format!("{line}{}", PlanError::from(problem)) }
    })
}
