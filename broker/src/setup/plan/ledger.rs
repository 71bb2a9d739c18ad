//! A plan's record of all nodes and spares that were ever created for its cluster.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use unibus_broker_core::certificates::bundle::{Bundle, LEDGER};
use unibus_broker_core::cluster::plan::{Plan, PlanNode};
use unibus_host::files::PublicCard;
use unibus_host::input::address;
use unibus_proto::id::{ClusterId, NodeId};

use super::error::{PlanError, invalid_value_error};
use super::folder::replace_file;
use super::hosts::{ClusterFile, Host};
use super::spares::Spare;
use crate::setup::config::{self, NodeSection};

const LEDGER_NAME: &str = "nodes.toml";
const LEDGER_HEADER: &str = "# All nodes that were ever minted for this cluster: ids are never used again.\n";

/// A plan's record (`ca/nodes.toml`) of all nodes and spares that were ever created for its cluster, so that no id is
/// used twice.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Ledger {
    cluster: String,
    shards: u32,
    /// Number of the generation of certificate authorities that currently issues certificates. It starts at 1, and
    /// rises each time the authorities are replaced.
    #[serde(default = "first_authority")]
    pub authority: u32,
    /// Additional DNS names or IP addresses for which the certificates of all client ports are valid.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also_known_as: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spares_per_node: Option<u8>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admin: Option<FirstAdmin>,
    pub(super) node: Vec<LedgerNode>,
    /// All spare identities, used or not, under which nodes can rejoin after losing their disks. A program version that
    /// does not know this key refuses the whole file, and so cannot reuse a spare's id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub spare: Vec<Spare>,
}

/// The admin that nodes add when they form a new cluster from a bundle.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FirstAdmin {
    pub handle: String,
    /// The user's public key, in hexadecimal.
    pub user_key: String,
}

impl From<&PublicCard> for FirstAdmin {
    fn from(card: &PublicCard) -> Self {
        Self { handle: card.handle.to_string(), user_key: hex::encode(card.user_key) }
    }
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LedgerNode {
    pub id: u64,
    pub name: String,
    pub peer: String,
    pub client: String,
    sign_key: String,
    /// The node's admin port. The other nodes do not need it; it is recorded only to detect a `cluster.toml` that gives
    /// this node a different port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    admin_port: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    data_dir: Option<PathBuf>,
    /// True if the node has left the cluster, or another node was created to replace it. It is then left out of bundles
    /// and of the configuration of new nodes, and its name and addresses are free.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaced: bool,
}

fn first_authority() -> u32 {
    1
}

impl LedgerNode {
    fn new(node: &PlanNode, host: &Host) -> Self {
        let NodeSection { id, name, peer, client, sign_key } = NodeSection::from(node);
        let admin_port = Some(host.admin_port);
        let data_dir = Some(host.data_dir.clone());
        Self { id, name, peer, client, sign_key, admin_port, data_dir, replaced: false }
    }

    /// Compares this node with its entry in a list of hosts. Returns the first setting that differs, as the list's
    /// value and the recorded value.
    fn first_difference(&self, host: &Host) -> Option<(String, String)> {
        let text = |what: &str, value: String| format!("{what} {value}");
        let port = |port: u16| text("admin_port", port.to_string());
        let dir = |dir: &PathBuf| text("data_dir", dir.display().to_string());
        // Earlier versions stored hosts as they were written.
        let stored = |address: &str| address::host_port(address).unwrap_or_else(|_| address.into());
        let (peer, client) =
            (address::join(host.peer_host_or_host(), host.peer_port), address::join(&host.host, host.client_port));
        let pairs = [
            (text("peers at", peer), Some(text("peers at", stored(&self.peer)))),
            (text("clients at", client), Some(text("clients at", stored(&self.client)))),
            (port(host.admin_port), self.admin_port.map(port)),
            (dir(&host.data_dir), self.data_dir.as_ref().map(dir)),
        ];
        let mut differing = pairs.into_iter().filter_map(|(found, minted)| Some((found, minted?)));
        differing.find(|(found, minted)| found != minted)
    }

    fn to_node_section(&self) -> NodeSection {
        let Self { id, name, peer, client, sign_key, .. } = self.clone();
        NodeSection { id, name, peer, client, sign_key }
    }
}

impl Ledger {
    /// Creates the record of nodes for a new plan, with no spare identities yet. `hosts` must be in the order of the
    /// plan's nodes, and `aliases` are additional names for the certificates of their client ports.
    pub fn of(plan: &Plan, hosts: &[Host], aliases: &[String]) -> Self {
        Self {
            cluster: plan.cluster.to_string(),
            shards: plan.shards,
            authority: first_authority(),
            also_known_as: aliases.into(),
            spares_per_node: None,
            admin: None,
            spare: Vec::new(),
            node: plan.nodes.iter().zip(hosts).map(|(node, host)| LedgerNode::new(node, host)).collect(),
        }
    }

    /// Reads the record of nodes, `ca/nodes.toml`, from the plan folder or node bundle `out`.
    pub fn load(out: &Path) -> Result<Self, PlanError> {
        Self::read(out.join(LEDGER))
    }

    /// Reads the record of nodes, `nodes.toml`, from a plan's `ca` folder.
    pub fn of_authorities(ca: &Path) -> Result<Self, PlanError> {
        Self::read(ca.join(LEDGER_NAME))
    }

    /// Returns the record of nodes in a decoded bundle; `None` if it has none that this version can read.
    pub fn of_bundle(bundle: &Bundle) -> Option<Self> {
        toml::from_str(bundle.get(Path::new(LEDGER))?).ok()
    }

    fn read(path: PathBuf) -> Result<Self, PlanError> {
        let unreadable = |cause: String| PlanError::Ledger { path: path.clone(), cause };
        let text = config::read_text(&path).map_err(|error| unreadable(error.to_string()))?;
        toml::from_str(&text).map_err(|error| unreadable(error.to_string()))
    }

    /// Returns the next node id that no node or spare has had.
    pub fn next_id(&self) -> NodeId {
        NodeId(self.identities().map(|(id, ..)| id).max().unwrap_or(0) + 1)
    }

    /// Returns the id, node name and public signing key of every node and spare.
    fn identities(&self) -> impl Iterator<Item = (u64, &str, &str)> {
        let nodes = self.node.iter().map(|known| (known.id, &*known.name, &*known.sign_key));
        nodes.chain(self.spare.iter().map(|spare| (spare.id, &*spare.name, &*spare.sign_key)))
    }

    /// Returns the name of the node to which `id` belongs, either as its own id or as that of a spare.
    pub fn name_of(&self, id: NodeId) -> Option<&str> {
        self.identities().find(|(known, ..)| *known == id.0).map(|(_, name, _)| name)
    }

    /// Returns true if `id` is lower than all ids in this plan. It then dates from before the restore that created the
    /// plan, because a restore starts above all earlier ids.
    pub fn is_before_restore(&self, id: NodeId) -> bool {
        self.identities().all(|(known, ..)| id.0 < known)
    }

    /// Returns true if this plan was made by a restore of the cluster that `other` describes.
    pub fn is_restored_from(&self, other: &Self) -> bool {
        other.identities().all(|(id, ..)| self.is_before_restore(NodeId(id)))
    }

    /// Describes a node or certificate authority that is in `other`, another record of the same cluster's nodes, but
    /// not in this record. Such records only grow, so any result means that this one is outdated.
    pub fn describe_missing_from(&self, other: &Self) -> Option<String> {
        let mut current = other.identities().filter(|(id, ..)| !self.is_before_restore(NodeId(*id)));
        if let Some((id, name, _)) = current.find(|identity| self.identities().all(|own| own != *identity)) {
            return Some(format!("node {id} ({name})"));
        }
        (self.authority < other.authority).then(|| "newer certificate authorities".into())
    }

    /// Returns the node that now has the name `name`.
    pub fn current(&self, name: &str) -> Option<&LedgerNode> {
        self.node.iter().find(|known| !known.replaced && known.name == name)
    }

    /// Returns the spare identities of the node that now has the name `name`, in the order of their ids. Those of an
    /// earlier node with that name have lower ids than the node.
    pub fn spares_of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Spare> {
        let own = self.current(name).map_or(u64::MAX, |node| node.id);
        self.spare.iter().filter(move |spare| spare.name == name && spare.id > own)
    }

    /// Returns true if the node that now has the name `name` may run under `id`.
    pub fn is_id_of(&self, name: &str, id: u64) -> bool {
        self.current(name).is_some_and(|node| node.id == id) || self.spares_of(name).any(|spare| spare.id == id)
    }

    /// Records a new node.
    pub fn add_node(&mut self, node: &PlanNode, host: &Host) {
        self.node.push(LedgerNode::new(node, host));
    }

    /// Checks that the hosts in a `cluster.toml` match the nodes that the plan has recorded. A host keeps running with
    /// the configuration that it was given, so editing the file cannot change an existing node.
    pub fn check_host_list(&self, cluster: &ClusterFile) -> Result<(), PlanError> {
        if cluster.shards != self.shards {
            let expected = format!("{}, because the number of shards can never change", self.shards);
            return invalid_value_error("shards", cluster.shards.to_string(), &expected);
        }
        for known in self.node.iter().filter(|known| !known.replaced) {
            let name = &known.name;
            let listed = cluster.node.iter().find(|host| host.name == *name);
            match listed.map(|host| known.first_difference(host)) {
                None => {
                    let why = format!(
                        "the list of hosts has no {name:?} entry, but that node is already in the plan and cannot be \
                         removed by editing the list. Put its entry back, or first run `unibusctl node remove {name}`"
                    );
                    return Err(PlanError::Invalid { what: "[[node]]".into(), why });
                }
                Some(Some((found, minted))) => {
                    let why = format!(
                        "the list of hosts says `{found}`, but this node was created with `{minted}`. Restore the \
                         original value. `unibus-node install` can change a node's host; for other ports or another \
                         data_dir, first run `unibusctl node remove {name}`, and purge the package on its host"
                    );
                    return Err(PlanError::Invalid { what: format!("[[node]] {name:?}"), why });
                }
                Some(None) => {}
            }
        }
        Ok(())
    }

    /// Writes this record of nodes atomically to `ca/nodes.toml` in the plan folder `out`.
    pub fn save(&self, out: &Path) -> Result<(), PlanError> {
        let text = toml::to_string(self).expect("plain tables of strings and numbers");
        replace_file(&out.join(LEDGER), format!("{LEDGER_HEADER}{text}").as_bytes())
    }

    /// Returns the name, id and host of each node that was not replaced.
    pub fn hosts(&self) -> impl Iterator<Item = (&str, u64, &str)> {
        let present = self.node.iter().filter(|known| !known.replaced);
        present.map(|it| (&*it.name, it.id, address::split(&it.client).map_or(&*it.client, |(host, _)| host)))
    }

    pub fn cluster_id(&self, out: &Path) -> Result<ClusterId, PlanError> {
        let unreadable = |_| PlanError::Ledger { path: out.join(LEDGER), cause: "no cluster id".into() };
        self.cluster.parse().map_err(unreadable)
    }

    /// Returns the plan with all nodes that were not replaced. `out` is used only in error messages.
    pub fn plan(&self, out: &Path) -> Result<Plan, PlanError> {
        let unreadable = |what: &str| PlanError::Ledger { path: out.join(LEDGER), cause: what.into() };
        let mut nodes = Vec::new();
        for known in self.node.iter().filter(|known| !known.replaced) {
            nodes.push(config::plan_node(&known.to_node_section()).map_err(|error| unreadable(&error.to_string()))?);
        }
        nodes.sort_by_key(|node| node.id);
        Ok(Plan { cluster: self.cluster_id(out)?, shards: self.shards, nodes })
    }
}

/// A node's folder in a plan, and the host to which the folder belongs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folder {
    /// The node's name.
    pub name: String,
    /// DNS name or IP address of the node's host.
    pub host: String,
    /// Path of the folder.
    pub path: PathBuf,
}

/// Returns the node folders that exist in the plan in `out`.
pub fn folders(out: &Path) -> Result<Vec<Folder>, PlanError> {
    let ledger = Ledger::load(out)?;
    let folder =
        |(name, _, host): (&str, u64, &str)| Folder { name: name.into(), host: host.into(), path: out.join(name) };
    Ok(ledger.hosts().map(folder).filter(|folder| folder.path.join("node.toml").exists()).collect())
}
