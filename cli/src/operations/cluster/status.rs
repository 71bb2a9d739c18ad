//! The health of the cluster, combined from the reports of its nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use unibus_proto::id::GroupId;
use unibus_proto::v1::{GetStatusResponse, LinkStatus, NodeCertificate, NodeStatus};

use crate::base::output::{count, hex};
use crate::base::time::{format_duration, now_ms};

const DAY_MS: u64 = 24 * 3600 * 1_000;

/// True if all nodes are ready and nothing is wrong with the cluster.
pub fn is_healthy(status: &GetStatusResponse) -> bool {
    status.problems.is_empty() && status.nodes.iter().all(is_ready)
}

/// Returns whether a majority of the nodes is reachable.
pub fn has_quorum(status: &GetStatusResponse) -> bool {
    2 * reachable_nodes(status).count() > status.nodes.len()
}

/// Summarises the cluster's state in one line. For a healthy cluster with up to 99 groups, the line fits 80 columns.
pub fn headline(status: &GetStatusResponse) -> String {
    let ready = status.nodes.iter().filter(|node| is_ready(node)).count();
    let groups = groups(status);
    let led = groups.values().filter(|group| group.leader.is_some()).count();
    format!(
        "cluster {}: {} - {ready} of {} nodes ready, {led} of {} groups led, {}",
        &hex(&status.cluster_id).get(..8).unwrap_or("unknown"),
        if is_healthy(status) { "ok" } else { "NOT OK" },
        status.nodes.len(),
        groups.len(),
        describe_hash_agreement(&groups),
    )
}

/// Returns whether a node reports that it is up to date and working.
pub fn is_ready(node: &NodeStatus) -> bool {
    node.reachable && node.not_ready.is_empty()
}

/// The state of a Raft group, combined from the reports of all reachable nodes.
#[derive(Debug, Default, PartialEq)]
pub struct Group {
    /// The id of the leader. `None` if no leader is known, or if no majority of the nodes reports the group.
    pub leader: Option<u64>,
    /// The highest Raft term that any replica reports.
    pub term: u64,
    /// The highest committed log index that any replica reports.
    pub committed: u64,
    /// The index of the last applied Raft log entry on each reachable node.
    pub applied: Vec<u64>,
    /// The number of rooms in the group.
    pub rooms: u64,
    /// The index of the newest snapshot.
    pub snapshot: u64,
    /// Whether the replicas' state hashes agree.
    pub hash: HashAgreement,
}

/// The result of comparing the state hashes of a Raft group's replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HashAgreement {
    /// No two replicas have a hash at the same index yet.
    #[default]
    NotCompared,
    /// The hashes are equal at every log index that replicas have in common.
    Same,
    /// Two replicas have different hashes at the same log index, which means a bug or damaged data.
    Differs,
}

impl HashAgreement {
    fn word(self) -> &'static str {
        match self {
            Self::NotCompared => "-",
            Self::Same => "same",
            Self::Differs => "DIFFERS",
        }
    }
}

/// Combines the nodes' reports into the state of each Raft group, by group id.
pub fn groups(status: &GetStatusResponse) -> BTreeMap<u32, Group> {
    let mut groups: BTreeMap<u32, Group> = BTreeMap::new();
    let mut hashes: BTreeMap<(u32, u64), Vec<&str>> = BTreeMap::new();
    for (node, replica) in
        reachable_nodes(status).flat_map(|node| node.replicas.iter().map(move |replica| (node, replica)))
    {
        let group = groups.entry(replica.group).or_default();
        let leader = if replica.role == "leader" { node.node_id } else { replica.leader };
        // If two nodes are called leader, the one with the higher term is; the leader itself may be unreachable from
        // here.
        if leader != 0 && (group.leader.is_none() || replica.term > group.term) {
            group.leader = Some(leader);
        }
        group.term = group.term.max(replica.term);
        group.committed = group.committed.max(replica.committed_index);
        group.applied.push(replica.applied_index);
        group.rooms = group.rooms.max(replica.rooms);
        group.snapshot = group.snapshot.max(replica.snapshot_index);
        if replica.state_hash_index > 0 && !replica.state_hash.is_empty() {
            hashes.entry((replica.group, replica.state_hash_index)).or_default().push(&replica.state_hash);
        }
    }
    // A leader without a majority cannot lead.
    for group in groups.values_mut().filter(|group| 2 * group.applied.len() <= status.nodes.len()) {
        group.leader = None;
    }
    for ((id, _), hashes) in hashes {
        let Some(group) = groups.get_mut(&id) else { continue };
        if hashes.iter().any(|hash| *hash != hashes[0]) {
            group.hash = HashAgreement::Differs;
        } else if hashes.len() > 1 && group.hash == HashAgreement::NotCompared {
            group.hash = HashAgreement::Same;
        }
    }
    groups
}

fn reachable_nodes(status: &GetStatusResponse) -> impl Iterator<Item = &NodeStatus> {
    status.nodes.iter().filter(|node| node.reachable)
}

fn describe_hash_agreement(groups: &BTreeMap<u32, Group>) -> String {
    let with = |hash| groups.iter().filter(move |(_, group)| group.hash == hash);
    let differing: Vec<_> = with(HashAgreement::Differs).map(|(&id, _)| GroupId(id).to_string()).collect();
    if !differing.is_empty() {
        return format!("replicas DIFFER in {}", differing.join(", "));
    }
    match with(HashAgreement::Same).count() {
        0 => "replicas not compared yet".into(),
        all if all == groups.len() => "replicas agree".into(),
        compared => format!("replicas agree ({} compared)", count(compared as u64, "group")),
    }
}

/// The network link between two nodes. Both nodes measure it, and this keeps the shorter round-trip time and the higher
/// packet loss of the two.
pub struct Link<'a> {
    /// The names of the nodes, in alphabetical order.
    pub ends: [&'a str; 2],
    /// True if at least one of the two nodes receives nothing from the other.
    pub is_silent: bool,
    /// The round-trip time. `None` if the link is silent or was never measured.
    pub round_trip: Option<Duration>,
    /// Packets per thousand that were lost recently.
    pub loss_per_thousand: u32,
}

impl Link<'_> {
    /// Formats the packet loss as a percentage.
    pub fn loss(&self) -> String {
        if self.is_silent { "100%".into() } else { format!("{:.1}%", f64::from(self.loss_per_thousand) / 10.0) }
    }
}

/// The links that at least one reachable node reports.
pub fn links(status: &GetStatusResponse) -> Vec<Link<'_>> {
    let mut pairs: BTreeMap<_, Vec<&LinkStatus>> = BTreeMap::new();
    for node in reachable_nodes(status) {
        for link in &node.links {
            let Some(other) = status.nodes.iter().find(|other| other.node_id == link.node_id) else { continue };
            let mut names = [node.name.as_str(), other.name.as_str()];
            names.sort_unstable();
            pairs.entry(names).or_default().push(link);
        }
    }

    let links = pairs.into_iter().map(|(ends, reports)| {
        let is_silent = reports.iter().any(|end| end.silent_seconds > 0);
        let measured = reports.iter().map(|end| end.round_trip_us).filter(|micros| *micros > 0 && !is_silent);
        let loss_per_thousand = reports.iter().map(|end| end.loss_per_thousand).max().unwrap_or(0);
        Link { ends, is_silent, round_trip: measured.min().map(Duration::from_micros), loss_per_thousand }
    });
    links.collect()
}

/// Returns a table row for each link between nodes, with the nodes' names, the round-trip time and the packet loss.
pub fn link_rows(status: &GetStatusResponse) -> Vec<Vec<String>> {
    let row = |link: Link<'_>| {
        vec![link.ends.join(" - "), link.round_trip.map_or_else(|| "-".into(), format_duration), link.loss()]
    };
    links(status).into_iter().map(row).collect()
}

/// The number of groups that a node leads, and the number of committed entries that it has not applied.
pub fn leads_and_lag(status: &GetStatusResponse, node: &NodeStatus) -> (usize, u64) {
    let groups = groups(status);
    (count_led_groups(node, &groups), lag(node, &groups))
}

/// The number of groups that the node leads.
pub fn count_led_groups(node: &NodeStatus, groups: &BTreeMap<u32, Group>) -> usize {
    groups.values().filter(|group| group.leader == Some(node.node_id)).count()
}

/// Committed entries that the node has not applied, over all groups.
pub fn lag(node: &NodeStatus, groups: &BTreeMap<u32, Group>) -> u64 {
    let behind = |replica: &unibus_proto::v1::ReplicaStatus| {
        groups.get(&replica.group).map_or(0, |group| group.committed.saturating_sub(replica.applied_index))
    };
    node.replicas.iter().map(behind).sum()
}

/// Returns a table row for each Raft group.
pub fn group_rows(status: &GetStatusResponse) -> Vec<Vec<String>> {
    let name = |id: u64| {
        let node = status.nodes.iter().find(|node| node.node_id == id);
        node.filter(|node| !node.name.is_empty()).map_or_else(|| id.to_string(), |node| node.name.clone())
    };
    groups(status)
        .into_iter()
        .map(|(id, group)| {
            let applied: Vec<_> = group.applied.iter().map(|index| index.to_string()).collect();
            vec![
                GroupId(id).to_string(),
                group.leader.map_or_else(|| "NONE".into(), name),
                group.term.to_string(),
                group.committed.to_string(),
                applied.join("/"),
                group.rooms.to_string(),
                group.hash.word().into(),
                group.snapshot.to_string(),
            ]
        })
        .collect()
}

/// Returns the number of whole days until a certificate expires.
pub fn days_left(certificate: &NodeCertificate) -> u64 {
    certificate.expires_ms.saturating_sub(now_ms()) / DAY_MS
}
