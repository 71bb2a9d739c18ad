//! The nodes that the client knows: their addresses, their health, and the leaders of groups.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::limits::REQUESTS_PER_CONNECTION_MAX;
use unibus_proto::v1::GetTopologyResponse;

use crate::transport::link::Link;
use crate::transport::platform::SharedPlatform;
use crate::{Error, ErrorCode};

/// The time for which a node is avoided after its first failure. It doubles with each further failure in a row.
const BACKOFF_MIN: Duration = Duration::from_millis(250);
/// Longest time for which a failed node is avoided.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The maximum number of streams and long polls on a node's main connection, which also carries all other calls.
const MAIN_CONNECTION_STREAMS_MAX: usize = REQUESTS_PER_CONNECTION_MAX / 2;
/// The maximum number of streams and long polls on each additional connection, which the client opens when a node's
/// main connection is full.
const OVERFLOW_CONNECTION_STREAMS_MAX: usize = REQUESTS_PER_CONNECTION_MAX - 4;

/// Selects the node to which a call is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// Any working node.
    Any,
    /// This node if it works, else any.
    Prefer(NodeId),
    /// The node with this name or address, and no other.
    Only(String),
}

/// The node that serves the subscription of a requester or replier, whose publisher then uses that node too.
#[derive(Debug, Default)]
pub(crate) struct RequestNode(AtomicU64);

impl RequestNode {
    /// Records the node from which the subscription has just heard, or with `None` that this node has failed.
    pub fn set(&self, node: Option<NodeId>) {
        self.0.store(node.map_or(0, |node| node.0), Ordering::Relaxed);
    }

    pub fn target(&self) -> Target {
        match self.0.load(Ordering::Relaxed) {
            0 => Target::Any,
            node => Target::Prefer(NodeId(node)),
        }
    }
}

/// A node that was picked for a call: its address, its name for error messages, and the connection to it.
#[derive(Clone)]
pub(crate) struct Node {
    pub address: Arc<str>,
    pub label: Arc<NodeLabel>,
    pub link: Link,
}

/// Identifies a node in error messages. It displays as the node's name, once that is known, and its address.
#[derive(Debug)]
pub(crate) struct NodeLabel {
    address: Arc<str>,
    name: OnceLock<String>,
}

impl fmt::Display for NodeLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.get() {
            Some(name) => write!(f, "{name} ({})", self.address),
            None => f.write_str(&self.address),
        }
    }
}

/// A reserved place on a connection, for one stream or long poll. Dropping the permit releases the place.
pub(crate) struct StreamPermit {
    pub link: Link,
    _permit_counter: Arc<()>,
}

/// An additional connection to a node, for the streams and long polls that do not fit on the main connection.
struct OverflowConnection {
    link: Link,
    permit_counter: Arc<()>,
}

/// Returns the number of [`StreamPermit`]s that hold a clone of a connection's counter.
fn permits_in_use(permit_counter: &Arc<()>) -> usize {
    Arc::strong_count(permit_counter) - 1
}

struct KnownNode {
    address: Arc<str>,
    label: Arc<NodeLabel>,
    id: Option<NodeId>,
    name: String,
    link: Option<Link>,
    /// Counts the streams and long polls on `link`: each [`StreamPermit`] holds a clone.
    permit_counter: Arc<()>,
    /// Additional connections, which are opened as needed and closed once no stream uses them.
    overflow: Vec<OverflowConnection>,
    consecutive_failures: u32,
    backoff_until: Duration,
    /// The monotonic time until which calls avoid this node because it timed out or is draining. Unlike
    /// `backoff_until`, a successful call does not reset it.
    avoided_until: Duration,
}

impl KnownNode {
    fn usable_at(&self) -> Duration {
        self.backoff_until.max(self.avoided_until)
    }
}

/// All nodes that the client knows from its configuration or from the topology, with their connections and health.
pub(crate) struct NodeDirectory {
    known_nodes: Vec<KnownNode>,
    preferred_index: usize,
    leaders: BTreeMap<GroupId, NodeId>,
    /// The client addresses of the nodes in the last topology. Empty until a topology was received.
    members: Vec<String>,
    /// The round-trip time to the node of the last sign-in. New connections assume it until they have measured their
    /// own.
    round_trip: Duration,
}

impl NodeDirectory {
    /// Creates the list of the configured nodes. `spread` is a random number that selects the first node to use, so
    /// that clients spread over the nodes.
    pub fn new(addresses: &[String], spread: u64) -> Self {
        let mut book = Self {
            known_nodes: Vec::new(),
            preferred_index: 0,
            leaders: BTreeMap::new(),
            members: Vec::new(),
            round_trip: Duration::ZERO,
        };
        for address in addresses {
            book.find_or_add_node(address);
        }
        book.preferred_index = (spread % book.known_nodes.len().max(1) as u64) as usize;
        book
    }

    fn find_or_add_node(&mut self, address: &str) -> &mut KnownNode {
        let known = self.known_nodes.iter().position(|entry| &*entry.address == address);
        let at = known.unwrap_or_else(|| {
            let address: Arc<str> = address.into();
            self.known_nodes.push(KnownNode {
                label: Arc::new(NodeLabel { address: address.clone(), name: OnceLock::new() }),
                address,
                id: None,
                name: String::new(),
                link: None,
                permit_counter: Arc::default(),
                overflow: Vec::new(),
                consecutive_failures: 0,
                backoff_until: Duration::ZERO,
                avoided_until: Duration::ZERO,
            });
            self.known_nodes.len() - 1
        });
        &mut self.known_nodes[at]
    }

    /// Returns whether a node has sent the topology.
    pub fn has_topology(&self) -> bool {
        !self.members.is_empty()
    }

    /// Returns the addresses of the cluster's nodes according to the last topology.
    pub fn members(&self) -> &[String] {
        &self.members
    }

    /// Adds addresses to try when none of the others answers.
    pub fn add(&mut self, addresses: &[String]) {
        for address in addresses {
            self.find_or_add_node(address);
        }
    }

    /// Returns the address of the node that calls currently go to, or `None` if that node has failed its last call or
    /// was not contacted yet.
    pub fn in_use(&self) -> Option<&str> {
        let entry = self.known_nodes.get(self.preferred_index)?;
        (entry.consecutive_failures == 0 && entry.link.is_some()).then_some(&*entry.address)
    }

    /// Updates the nodes' ids, names and addresses, and the groups' leaders, from a topology that a node has sent.
    pub fn apply_topology(&mut self, topology: &GetTopologyResponse) {
        for node in topology.nodes.iter().filter(|node| !node.client_address.is_empty()) {
            // A node that has healed keeps its name under a new id.
            let is_same = |entry: &&mut KnownNode| {
                entry.id == Some(NodeId(node.node_id)) || (!node.name.is_empty() && entry.name == node.name)
            };
            for stale in self.known_nodes.iter_mut().filter(is_same) {
                stale.id = None;
                stale.name.clear();
            }
            let entry = self.find_or_add_node(&node.client_address);
            entry.id = Some(NodeId(node.node_id));
            entry.name = node.name.clone();
            // A node that takes over an address keeps the name that was first known there; the address identifies it.
            if !node.name.is_empty() {
                entry.label.name.get_or_init(|| node.name.clone());
            }
        }
        for leader in &topology.leaders {
            self.note_leader(GroupId(leader.group), leader.leader);
        }
        let addresses = topology.nodes.iter().map(|node| &node.client_address);
        self.members = addresses.filter(|address| !address.is_empty()).cloned().collect();
    }

    /// Records the node id of a group's leader. A `leader` of 0 means that the leader is unknown.
    pub fn note_leader(&mut self, group: GroupId, leader: u64) {
        match leader {
            0 => self.leaders.remove(&group),
            id => self.leaders.insert(group, NodeId(id)),
        };
    }

    /// The last known leader of a group.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.leaders.get(&group).copied()
    }

    /// Returns the name and address of the node at `address`, formatted for error messages.
    pub fn label(&self, address: &str) -> String {
        let entry = self.known_nodes.iter().find(|entry| &*entry.address == address);
        entry.map_or_else(|| address.into(), |entry| entry.label.to_string())
    }

    /// Returns the id of the node at `address`, if a topology has named it.
    pub fn id_of(&self, address: &str) -> Option<NodeId> {
        self.known_nodes.iter().find(|entry| &*entry.address == address).and_then(|entry| entry.id)
    }

    /// Picks the node for a call: the one that `target` asks for, or else the one used last, or else the next working
    /// one.
    pub fn pick(&mut self, platform: &SharedPlatform, target: &Target) -> Result<Node, Error> {
        let now = platform.now();
        let works = |entry: &KnownNode| entry.usable_at() <= now;
        let at = match target {
            Target::Only(wanted) => Some(self.index_of_node(wanted)?),
            Target::Prefer(id) => self.known_nodes.iter().position(|entry| entry.id == Some(*id) && works(entry)),
            Target::Any => None,
        };
        let at = match at.or_else(|| self.next_working_index(now)) {
            Some(at) => at,
            None => return Err(Error::new(ErrorCode::Invalid, "no node is configured; name at least one host:port")),
        };
        if *target == Target::Any {
            self.preferred_index = at;
        }
        Ok(self.connect(platform, at))
    }

    /// Picks the node with this id. Returns `None` if its address is unknown, or the node is being avoided.
    pub fn pick_working(&mut self, platform: &SharedPlatform, id: NodeId) -> Option<Node> {
        let now = platform.now();
        let at = self.known_nodes.iter().position(|entry| entry.id == Some(id) && entry.usable_at() <= now)?;
        Some(self.connect(platform, at))
    }

    /// Picks a node for which `is_asked` is false, preferably a working one. Returns `None` if all nodes were asked.
    pub fn pick_unasked(&mut self, platform: &SharedPlatform, is_asked: impl Fn(&Arc<str>) -> bool) -> Option<Node> {
        let (now, count) = (platform.now(), self.known_nodes.len());
        let order = (0..count).map(|step| (self.preferred_index + step) % count);
        let others = order.filter(|&at| !is_asked(&self.known_nodes[at].address));
        let at = others.min_by_key(|&at| self.known_nodes[at].usable_at().max(now))?;
        Some(self.connect(platform, at))
    }

    /// Reserves a place for a stream or long poll on a connection to `node`. A connection carries a limited number of
    /// requests, and streams must not hold up other calls, so this opens an overflow connection if needed.
    pub fn reserve_stream(&mut self, platform: &SharedPlatform, node: &Node) -> StreamPermit {
        let entry = self.find_or_add_node(&node.address);
        entry.overflow.retain(|overflow| permits_in_use(&overflow.permit_counter) > 0);
        if permits_in_use(&entry.permit_counter) < MAIN_CONNECTION_STREAMS_MAX {
            return StreamPermit { link: node.link.clone(), _permit_counter: entry.permit_counter.clone() };
        }
        let has_room =
            |overflow: &OverflowConnection| permits_in_use(&overflow.permit_counter) < OVERFLOW_CONNECTION_STREAMS_MAX;
        let at = entry.overflow.iter().position(has_room).unwrap_or_else(|| {
            let link = Link::new(platform, &entry.address, entry.label.clone(), node.link.round_trip());
            entry.overflow.push(OverflowConnection { link, permit_counter: Arc::default() });
            entry.overflow.len() - 1
        });
        let OverflowConnection { link, permit_counter } = &entry.overflow[at];
        StreamPermit { link: link.clone(), _permit_counter: permit_counter.clone() }
    }

    fn connect(&mut self, platform: &SharedPlatform, at: usize) -> Node {
        let entry = &mut self.known_nodes[at];
        entry.overflow.retain(|overflow| permits_in_use(&overflow.permit_counter) > 0);
        let open = || Link::new(platform, &entry.address, entry.label.clone(), self.round_trip);
        let link = entry.link.get_or_insert_with(open).clone();
        Node { address: entry.address.clone(), label: entry.label.clone(), link }
    }

    fn index_of_node(&mut self, wanted: &str) -> Result<usize, Error> {
        let found = self.known_nodes.iter().position(|entry| entry.name == wanted || &*entry.address == wanted);
        if let Some(at) = found {
            return Ok(at);
        }
        if wanted.contains(':') {
            self.find_or_add_node(wanted);
            return Ok(self.known_nodes.len() - 1);
        }
        let known: Vec<_> = self.known_nodes.iter().map(|entry| &*entry.name).filter(|name| !name.is_empty()).collect();
        let message = format!("no node is named {wanted:?}; the cluster has {}", known.join(", "));
        Err(Error::new(ErrorCode::Invalid, message))
    }

    fn next_working_index(&self, now: Duration) -> Option<usize> {
        let count = self.known_nodes.len();
        let order = (0..count).map(|step| (self.preferred_index + step) % count);
        let working = order.clone().find(|&at| self.known_nodes[at].usable_at() <= now);
        working.or_else(|| order.min_by_key(|&at| self.known_nodes[at].usable_at()))
    }

    /// Records a failure of a node, which is then avoided for a time that grows with each failure in a row.
    pub fn note_failure(&mut self, address: &str, now: Duration) {
        if let Some(entry) = self.known_nodes.iter_mut().find(|entry| &*entry.address == address) {
            entry.backoff_until = now + BACKOFF_MAX.min(BACKOFF_MIN * 2u32.pow(entry.consecutive_failures.min(8)));
            entry.consecutive_failures += 1;
        }
    }

    /// Avoids a node for [`BACKOFF_MAX`], even if other calls succeed at that node meanwhile.
    pub fn avoid_node(&mut self, address: &str, now: Duration) {
        self.find_or_add_node(address).avoided_until = now + BACKOFF_MAX;
    }

    /// Drops the connections to a node that have received nothing for `time`, so that the next calls open new ones. The
    /// old connections may be dead because this machine's own address has changed.
    pub fn drop_silent_links(&mut self, address: &str, time: Duration) {
        let entry = self.find_or_add_node(address);
        entry.link.take_if(|link| link.has_fallen_silent(time));
        entry.overflow.retain(|overflow| !overflow.link.has_fallen_silent(time));
    }

    /// Returns the round-trip time to the node at which the client last signed in.
    pub fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// Returns the round-trip time to the node that calls currently go to.
    pub fn round_trip_in_use(&self) -> Duration {
        let link = self.known_nodes.get(self.preferred_index).and_then(|entry| entry.link.as_ref());
        link.map_or(self.round_trip, Link::round_trip)
    }

    /// Makes the round-trip time of `link` the estimate for all connections that have not measured their own yet.
    pub fn note_round_trip(&mut self, link: &Link) {
        self.round_trip = link.round_trip();
        for other in self.known_nodes.iter().filter_map(|entry| entry.link.as_ref()) {
            other.assume_round_trip(self.round_trip);
        }
    }

    /// Records that a call to a node has succeeded, which ends the node's backoff.
    pub fn note_success(&mut self, address: &str) {
        if let Some(entry) = self.known_nodes.iter_mut().find(|entry| &*entry.address == address) {
            (entry.consecutive_failures, entry.backoff_until) = (0, Duration::ZERO);
        }
    }
}
