//! The hosts of `cluster.toml`, their checks, and the node that each becomes.

use std::collections::BTreeSet;
use std::path::PathBuf;

use ed25519_dalek::SigningKey;
use serde::Deserialize;
use unibus_broker_core::cluster::plan::PlanNode;
use unibus_host::input::address;
use unibus_proto::id::NodeId;
use unibus_proto::limits::{NODES_MAX, SHARDS_DEFAULT, SHARDS_MAX};
use unibus_raft_store::env::Rng;

use super::error::PlanError;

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

pub(super) fn default_shards() -> u32 {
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
    pub(super) fn canonical(&self) -> Result<Self, HostListError> {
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
pub(super) struct HostListError {
    /// The key with the invalid value. If `node` is set, it is a key of that `[[node]]` entry.
    pub(super) key: &'static str,
    /// Index of the `[[node]]` entry; `None` for a top-level key.
    pub(super) node: Option<usize>,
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
    pub(super) fn checked(&self) -> Result<Self, PlanError> {
        self.canonical().map_err(Into::into)
    }

    pub(super) fn canonical(&self) -> Result<Self, HostListError> {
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

pub(super) fn generate_node_and_key(host: &Host, id: NodeId, rng: &impl Rng) -> (PlanNode, SigningKey) {
    let key = new_sign_key(rng);
    (plan_node(host, id, key.verifying_key().to_bytes()), key)
}

pub(super) fn new_sign_key(rng: &impl Rng) -> SigningKey {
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
