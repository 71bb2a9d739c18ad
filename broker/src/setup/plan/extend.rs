//! Adds nodes to a plan in use, with the same authorities and cluster, and the next id that was never used. Existing
//! files are not changed, except for the ledger of all nodes ever minted. A list of hosts that contradicts a minted
//! node is refused.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use unibus_proto::files::PublicCard;
use unibus_proto::id::{ClusterId, NodeId};
use unibus_proto::input::address;
use unibus_raft_store::env::Rng;

use super::folder::{NewNode, Start, replace_file};
use super::spares::Spare;
use super::staging::Staging;
use super::{ClusterFile, Host, Plan, PlanError, PlanNode, Tuning, mint_node, renew};
use crate::setup::bundle::LEDGER;
use crate::setup::config::{self, NodeSection};

const LEDGER_NAME: &str = "nodes.toml";
const LEDGER_HEAD: &str = "# All nodes that were ever minted for this cluster: ids are never used again.\n";

/// All nodes that were ever minted for a cluster.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Ledger {
    cluster: String,
    shards: u32,
    /// The generation of authorities that issues certificates.
    #[serde(default = "first_authority")]
    pub authority: u32,
    /// Further names in the certificates of all client ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also_known_as: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spares_per_node: Option<u8>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admin: Option<FirstAdmin>,
    node: Vec<LedgerNode>,
    /// All spares, used or not. A version that does not know this key refuses the ledger, and so reuses no id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub spare: Vec<Spare>,
}

/// The user whom nodes that run from a bundle add when they form the cluster.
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
struct LedgerNode {
    id: u64,
    name: String,
    peer: String,
    client: String,
    sign_key: String,
    /// Not sent to other nodes; kept to detect a list of hosts that contradicts it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    admin_port: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    data_dir: Option<PathBuf>,
    /// True if another node was minted in its place: new nodes need not know it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    replaced: bool,
}

fn first_authority() -> u32 {
    1
}

impl LedgerNode {
    fn new(node: &PlanNode, host: &Host) -> Self {
        let NodeSection { id, name, peer, client, sign_key } = NodeSection::from(node);
        let (admin_port, data_dir) = (Some(host.admin_port), Some(host.data_dir.clone()));
        Self { id, name, peer, client, sign_key, admin_port, data_dir, replaced: false }
    }

    /// The first difference between a list of hosts and this node: found, expected.
    fn differs(&self, host: &Host) -> Option<(String, String)> {
        let text = |what: &str, value: String| format!("{what} {value}");
        let port = |port: u16| text("admin_port", port.to_string());
        let dir = |dir: &PathBuf| text("data_dir", dir.display().to_string());
        // Earlier versions stored hosts as they were written.
        let stored = |address: &str| address::host_port(address).unwrap_or_else(|_| address.into());
        let (peer, client) =
            (address::join(host.for_peers(), host.peer_port), address::join(&host.host, host.client_port));
        let pairs = [
            (text("peers at", peer), Some(text("peers at", stored(&self.peer)))),
            (text("clients at", client), Some(text("clients at", stored(&self.client)))),
            (port(host.admin_port), self.admin_port.map(port)),
            (dir(&host.data_dir), self.data_dir.as_ref().map(dir)),
        ];
        let mut differing = pairs.into_iter().filter_map(|(found, minted)| Some((found, minted?)));
        differing.find(|(found, minted)| found != minted)
    }

    fn section(&self) -> NodeSection {
        let Self { id, name, peer, client, sign_key, .. } = self.clone();
        NodeSection { id, name, peer, client, sign_key }
    }
}

/// Returns true if `out` has a plan that can be extended.
pub fn is_plan(out: &Path) -> bool {
    out.join(LEDGER).exists()
}

/// The folder of a node, and the host that it is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folder {
    /// The node's name.
    pub name: String,
    /// DNS name or IP address of its host.
    pub host: String,
    /// The folder.
    pub path: PathBuf,
}

/// The folders of the plan in `out`. A host that joined with a token has made its own.
pub fn folders(out: &Path) -> Result<Vec<Folder>, PlanError> {
    let ledger = Ledger::load(out)?;
    let folder =
        |(name, _, host): (&str, u64, &str)| Folder { name: name.into(), host: host.into(), path: out.join(name) };
    Ok(ledger.hosts().map(folder).filter(|folder| folder.path.join("node.toml").exists()).collect())
}

/// Adds the hosts of a `cluster.toml` that the plan in `out` does not have yet; without any, nothing is changed. For
/// the other hosts, the file must match the plan.
pub fn extend(
    cluster: &ClusterFile,
    out: &Path,
    rng: &impl Rng,
    tuning: &Tuning,
) -> Result<(Plan, Vec<PathBuf>), PlanError> {
    let cluster = &cluster.checked()?;
    let staging = Staging::within(out)?;
    let ledger = Ledger::load(out)?;
    let is_known = |host: &&Host| ledger.node.iter().any(|known| known.name == host.name);
    let new: Vec<&Host> = cluster.node.iter().filter(|host| !is_known(host)).collect();
    ledger.agrees_with(cluster)?;
    if new.is_empty() {
        return Ok((ledger.plan(out)?, Vec::new()));
    }
    add(&staging, ledger, out, &new, None, rng, tuning)
}

/// Adds one host to the plan in `out`, in place of the node named `replaces`, if given.
pub fn add_host(
    host: &Host,
    replaces: Option<&str>,
    out: &Path,
    rng: &impl Rng,
    tuning: &Tuning,
) -> Result<(Plan, Vec<PathBuf>), PlanError> {
    let host = &host.checked()?;
    let staging = Staging::within(out)?;
    let ledger = Ledger::load(out)?;
    ledger.check_new(host, replaces)?;
    ledger.check_address(host, replaces)?;
    add(&staging, ledger, out, &[host], replaces, rng, tuning)
}

/// Records the new addresses (host:port) of the node named `name`, which later certificates and nodes then get.
pub fn record_move(name: &str, peer: &str, client: &str, out: &Path) -> Result<(), PlanError> {
    let _staging = Staging::within(out)?;
    let mut ledger = Ledger::load(out)?;
    let Some(node) = ledger.node.iter_mut().find(|known| !known.replaced && known.name == name) else {
        return invalid("the node", format!("{name:?}"), "a node of the plan");
    };
    let checked = |text| address::host_port(text).map_err(|why| PlanError::Invalid { what: "the address".into(), why });
    node.peer = checked(peer)?;
    node.client = checked(client)?;
    ledger.save(out)
}

/// Records the further names that later certificates get; returns true if they have changed.
pub(crate) fn set_aliases(aliases: &[String], out: &Path) -> Result<bool, PlanError> {
    let _staging = Staging::within(out)?;
    let ledger = Ledger::load(out)?;
    if ledger.also_known_as == aliases {
        return Ok(false);
    }
    Ledger { also_known_as: aliases.into(), ..ledger }.save(out)?;
    Ok(true)
}

fn add(
    staging: &Staging,
    mut ledger: Ledger,
    out: &Path,
    hosts: &[&Host],
    replaced: Option<&str>,
    rng: &impl Rng,
    tuning: &Tuning,
) -> Result<(Plan, Vec<PathBuf>), PlanError> {
    #[allow(clippy::disallowed_methods)] // A tool for operators; simulations do not mint certificates.
    let now = SystemTime::now();
    let cluster = ledger.cluster_id(out)?;
    let authorities = renew::load(cluster, &out.join("ca"), ledger.authority)?;
    let (before, mut minted) = (ledger.clone(), Vec::new());
    for host in hosts {
        let folder = out.join(&host.name);
        if folder.symlink_metadata().is_ok() {
            return Err(PlanError::OutputExists(folder));
        }
        let (node, key) = mint_node(host, ledger.next_id(), rng);
        ledger.enter(&node, host, replaced);
        minted.push((host, node, key));
    }
    let plan = ledger.plan(out)?;
    for (host, node, key) in &minted {
        let new = NewNode { plan: &plan, host, node, start: Start::Join };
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

impl Ledger {
    /// The ledger of a plan that was just minted.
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

    /// The ledger of a plan, or of a bundle.
    pub fn load(out: &Path) -> Result<Self, PlanError> {
        Self::read(out.join(LEDGER))
    }

    /// The ledger in a folder of authorities.
    pub fn of_authorities(ca: &Path) -> Result<Self, PlanError> {
        Self::read(ca.join(LEDGER_NAME))
    }

    fn read(path: PathBuf) -> Result<Self, PlanError> {
        let unreadable = |cause: String| PlanError::Ledger { path: path.clone(), cause };
        let text = config::read_text(&path).map_err(|error| unreadable(error.to_string()))?;
        toml::from_str(&text).map_err(|error| unreadable(error.to_string()))
    }

    /// The next id that was never used.
    pub fn next_id(&self) -> NodeId {
        NodeId(self.identities().map(|(id, ..)| id).max().unwrap_or(0) + 1)
    }

    /// Id, node name and public signing key of all nodes and spares.
    fn identities(&self) -> impl Iterator<Item = (u64, &str, &str)> {
        let nodes = self.node.iter().map(|known| (known.id, &*known.name, &*known.sign_key));
        nodes.chain(self.spare.iter().map(|spare| (spare.id, &*spare.name, &*spare.sign_key)))
    }

    /// The name of the node that has this id, or a spare with it.
    pub fn name_of(&self, id: NodeId) -> Option<&str> {
        self.identities().find(|(known, ..)| *known == id.0).map(|(_, name, _)| name)
    }

    /// Returns true if the id is from before the restore that made this plan. A restore begins above all earlier ids.
    pub fn is_before_restore(&self, id: NodeId) -> bool {
        self.identities().all(|(known, ..)| id.0 < known)
    }

    /// Returns true if this plan was made by a restore of the cluster that `other` describes.
    pub fn is_restored_from(&self, other: &Self) -> bool {
        other.identities().all(|(id, ..)| self.is_before_restore(NodeId(id)))
    }

    /// Describes something that `other`, a ledger of the same cluster, has and this one lacks. A ledger only grows, so
    /// this one is outdated then.
    pub fn lacks(&self, other: &Self) -> Option<String> {
        let mut current = other.identities().filter(|(id, ..)| !self.is_before_restore(NodeId(*id)));
        if let Some((id, name, _)) = current.find(|identity| self.identities().all(|own| own != *identity)) {
            return Some(format!("node {id} ({name})"));
        }
        (self.authority < other.authority).then(|| "newer certificate authorities".into())
    }

    /// A copy in which the spares `healed` have taken the places of their nodes.
    pub(super) fn with_healed(&self, healed: &[u64]) -> Self {
        let mut ledger = self.clone();
        for spare in self.spare.iter().filter(|spare| healed.contains(&spare.id)) {
            for node in ledger.node.iter_mut().filter(|node| node.name == spare.name) {
                node.id = spare.id;
                node.sign_key.clone_from(&spare.sign_key);
            }
        }
        ledger
    }

    /// The spares of a node, by id.
    pub fn spares_of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Spare> {
        self.spare.iter().filter(move |spare| spare.name == name)
    }

    /// Checks that a host can be added under its name, in place of the node named `replaces`, if given.
    pub fn check_new(&self, host: &Host, replaces: Option<&str>) -> Result<(), PlanError> {
        let known = |name: &str| self.node.iter().any(|known| known.name == name);
        if known(&host.name) {
            return invalid(
                "the new node's name",
                format!("{:?}, which this plan has already used", host.name),
                "a name that was never used",
            );
        }
        if let Some(replaces) = replaces.filter(|name| !known(name)) {
            let names: Vec<&str> = self.node.iter().map(|known| known.name.as_str()).collect();
            return invalid(
                "--replaces",
                format!("{replaces:?}"),
                &format!("a node of the plan: {}", names.join(", ")),
            );
        }
        Ok(())
    }

    /// Checks that no other remaining node has the host's address.
    fn check_address(&self, host: &Host, replaces: Option<&str>) -> Result<(), PlanError> {
        let peer = address::join(host.for_peers(), host.peer_port);
        let client = address::join(&host.host, host.client_port);
        let mut present = self.node.iter().filter(|known| !known.replaced && replaces != Some(&known.name));
        let Some(known) = present.find(|known| known.peer == peer || known.client == client) else { return Ok(()) };
        let (name, address) = (&known.name, if known.peer == peer { peer } else { client });
        let why = format!(
            "the node cannot be added at {address}, which {name} already uses. Choose other ports with --peer-port, \
             --client-port and --admin-port or, if the new node takes the place of {name}, pass --replaces {name}"
        );
        Err(PlanError::Invalid { what: "the new node's address".into(), why })
    }

    /// Records a new node, in place of the one named `replaced`, if given.
    pub fn enter(&mut self, node: &PlanNode, host: &Host, replaced: Option<&str>) {
        for known in self.node.iter_mut().filter(|known| replaced == Some(&known.name)) {
            known.replaced = true;
        }
        self.node.push(LedgerNode::new(node, host));
    }

    /// Checks that a list of hosts matches the minted nodes: each host runs with the folder that it was given, so the
    /// list cannot change it.
    fn agrees_with(&self, cluster: &ClusterFile) -> Result<(), PlanError> {
        if cluster.shards != self.shards {
            let expected = format!("{}, because the number of shards can never change", self.shards);
            return invalid("shards", cluster.shards.to_string(), &expected);
        }
        for known in &self.node {
            let (name, listed) = (&known.name, cluster.node.iter().find(|host| host.name == known.name));
            match listed.map(|host| known.differs(host)) {
                Some(_) if known.replaced => {
                    return invalid(
                        "[[node]]",
                        format!("{name:?}, which was replaced"),
                        "only nodes that have not been replaced",
                    );
                }
                None if !known.replaced => {
                    let why = format!(
                        "the list of hosts has no {name:?} entry, but that node is already in the plan and cannot be \
                         removed by editing the list. Put its entry back or, to replace that node, run `unibus-node \
                         plan --add NAME --host HOST --replaces {name}`"
                    );
                    return Err(PlanError::Invalid { what: "[[node]]".into(), why });
                }
                Some(Some((found, minted))) => {
                    let why = format!(
                        "the list of hosts says `{found}`, but this node was created with `{minted}`, and an existing \
                         node cannot be changed by editing the list. Restore the original value, or change the node's \
                         address with `unibusctl node move {name} --host HOST`, or replace the node with `unibus-node \
                         plan --add NAME --host HOST --replaces {name}`"
                    );
                    return Err(PlanError::Invalid { what: format!("[[node]] {name:?}"), why });
                }
                Some(None) | None => {}
            }
        }
        Ok(())
    }

    /// Saves the ledger atomically.
    pub fn save(&self, out: &Path) -> Result<(), PlanError> {
        let text = toml::to_string(self).expect("plain tables of strings and numbers");
        replace_file(&out.join(LEDGER), format!("{LEDGER_HEAD}{text}").as_bytes())
    }

    /// Name, id and host of each node that was not replaced.
    pub fn hosts(&self) -> impl Iterator<Item = (&str, u64, &str)> {
        let present = self.node.iter().filter(|known| !known.replaced);
        present.map(|it| (&*it.name, it.id, address::split(&it.client).map_or(&*it.client, |(host, _)| host)))
    }

    pub fn cluster_id(&self, out: &Path) -> Result<ClusterId, PlanError> {
        let unreadable = |_| PlanError::Ledger { path: out.join(LEDGER), cause: "no cluster id".into() };
        self.cluster.parse().map_err(unreadable)
    }

    /// The plan with the nodes that were not replaced.
    pub fn plan(&self, out: &Path) -> Result<Plan, PlanError> {
        let unreadable = |what: &str| PlanError::Ledger { path: out.join(LEDGER), cause: what.into() };
        let mut nodes = Vec::new();
        for known in self.node.iter().filter(|known| !known.replaced) {
            nodes.push(config::plan_node(&known.section()).map_err(|error| unreadable(&error.to_string()))?);
        }
        nodes.sort_by_key(|node| node.id);
        Ok(Plan { cluster: self.cluster_id(out)?, shards: self.shards, nodes })
    }
}

pub(super) fn invalid<T>(what: &str, found: String, expected: &str) -> Result<T, PlanError> {
    Err(PlanError::Invalid { what: what.into(), why: format!("found {found}, expected {expected}") })
}
