//! Lists the cluster's problems, worst first, each with its remedy. A pure function of the nodes' statuses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use unibus_proto::id::GroupId;
use unibus_proto::limits::CLOCK_SKEW_MAX;
use unibus_proto::v1::{NodeStatus, ReplicaStatus};
use unibus_raft_store::obstacle::Refusal;

use crate::cluster::peer::{BROKEN_LINK_SILENCE, describe_broken_link, describe_older_copies};
use crate::shard::name_groups;

/// A replica is reported as a problem once it lags by more than this many entries. A busy group writes as many in a
/// second.
const LAG_WARNING_ENTRIES: u64 = 5_000;
/// A reachable node is reported as cut off once it has not answered a group's leader for this long, because it then
/// gets no entries.
const FOLLOWER_SILENCE_MAX: Duration = Duration::from_secs(5);
/// A node is reported as a problem when less than this percentage of its disk is free.
const DISK_FREE_PERCENT_MIN: u64 = 10;

/// The severity of a problem of the cluster, ordered from the worst to the mildest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    Damage,
    NoService,
    Degraded,
    Attention,
}

/// Describes each problem that the nodes' statuses reveal, with its remedy, the worst first.
pub(in crate::service) fn list_problems(nodes: &[NodeStatus], groups: impl Iterator<Item = GroupId>) -> Vec<String> {
    let (mut problems, groups) = (BTreeSet::new(), groups.collect::<Vec<_>>());
    report_leaderless_groups(nodes, &groups, &mut problems);
    report_log_time_ahead(nodes, &groups, &mut problems);
    report_wrong_clocks(nodes, &mut problems);
    report_broken_links(nodes, &mut problems);
    groups.iter().for_each(|group| report_group_problems(nodes, *group, &mut problems));
    nodes.iter().for_each(|node| report_node_problems(node, &mut problems));
    nodes.iter().for_each(|node| report_cut_off_follower(nodes, node, groups.len(), &mut problems));
    problems.into_iter().map(|(_, text)| text).collect()
}

type Problems = BTreeSet<(Severity, String)>;

/// The replicas of a group on reachable nodes, with the nodes' names.
fn reachable_replicas(nodes: &[NodeStatus], group: GroupId) -> impl Iterator<Item = (&str, &ReplicaStatus)> {
    let replicas = nodes.iter().filter(|node| node.reachable);
    let replicas = replicas.flat_map(|node| node.replicas.iter().map(|replica| (node.name.as_str(), replica)));
    replicas.filter(move |(_, replica)| replica.group == group.0)
}

fn report_leaderless_groups(nodes: &[NodeStatus], groups: &[GroupId], problems: &mut Problems) {
    let has_none = |group: &GroupId| reachable_replicas(nodes, *group).all(|(_, replica)| replica.leader == 0);
    let without: Vec<GroupId> = groups.iter().copied().filter(has_none).collect();
    if !without.is_empty() {
        let found = name_groups(&without, groups.len());
        let remedy =
            describe_older_copies(nodes, nodes.len()).unwrap_or_else(|| "start the nodes that are down".into());
        let text = format!("{found}: no leader, so no messages are accepted; {remedy}");
        problems.insert((Severity::NoService, text));
    }
}

/// Reports groups whose log time (the timestamp on log entries) is ahead of most clocks, and the clocks that may have
/// caused it.
fn report_log_time_ahead(nodes: &[NodeStatus], groups: &[GroupId], problems: &mut Problems) {
    let ahead = |group: GroupId| {
        let ahead_ms =
            reachable_replicas(nodes, group).map(|(_, replica)| replica.log_time_ahead_ms).max().unwrap_or(0);
        (ahead_ms >= CLOCK_SKEW_MAX.as_millis() as u64).then_some((group, ahead_ms / 1_000))
    };
    let (found, seconds): (Vec<_>, Vec<_>) = groups.iter().filter_map(|group| ahead(*group)).unzip();
    let Some(most) = seconds.into_iter().max() else { return };
    let clocks = match nodes_with_fast_clocks(nodes).join(", ") {
        none if none.is_empty() => "no clock is ahead any more, so the problem passes by itself".into(),
        names => format!("check the clocks of {names}"),
    };
    let text = format!(
        "log time of {} is {most} s ahead of most nodes' clocks. Log time is the timestamp that a group gives to new \
         entries, and it never goes back. Until the clocks catch up, nothing expires by age; {clocks}",
        name_groups(&found, groups.len())
    );
    problems.insert((Severity::Degraded, text));
}

/// Returns the name of each reachable node, with the milliseconds by which its clock is ahead of the median, slowest
/// first. The offsets in the statuses are relative to the answering node's clock, which may itself be the wrong one.
fn clock_offsets(nodes: &[NodeStatus]) -> Vec<(&str, i64)> {
    let mut reachable: Vec<&NodeStatus> = nodes.iter().filter(|node| node.reachable).collect();
    reachable.sort_by_key(|node| node.clock_offset_ms);
    let Some(median) = reachable.get(reachable.len().saturating_sub(1) / 2) else { return Vec::new() };
    reachable.iter().map(|node| (node.name.as_str(), node.clock_offset_ms - median.clock_offset_ms)).collect()
}

/// The nodes whose clocks are ahead of most others.
fn nodes_with_fast_clocks(nodes: &[NodeStatus]) -> Vec<&str> {
    let fast = clock_offsets(nodes).into_iter().filter(|(_, offset)| *offset > CLOCK_SKEW_MAX.as_millis() as i64);
    fast.map(|(name, _)| name).collect()
}

/// Adds a problem for the nodes whose clocks differ from the majority, or one problem if no majority of the clocks
/// agrees.
fn report_wrong_clocks(nodes: &[NodeStatus], problems: &mut Problems) {
    let offsets = clock_offsets(nodes);
    let wrong: Vec<_> = offsets.iter().filter(|(_, offset)| offset.abs() > CLOCK_SKEW_MAX.as_millis() as i64).collect();
    if 2 * wrong.len() < offsets.len() {
        for (name, offset) in wrong {
            let text = format!("{name}'s wall clock is off by {offset} ms; check its time service");
            problems.insert((Severity::Attention, text));
        }
    } else if let [(slowest, least), .., (fastest, most)] = offsets[..] {
        let text = format!(
            "{fastest}'s wall clock is {} ms ahead of {slowest}'s, and too few clocks agree to tell which is right; \
             run `date -u` on each host, and check its time service",
            most - least
        );
        problems.insert((Severity::Attention, text));
    }
}

/// Returns for how long `node` has not heard `other`, by its own report; zero while the link works, and `None` without
/// a report.
fn link_silence(node: &NodeStatus, other: &NodeStatus) -> Option<Duration> {
    let link = node.links.iter().find(|link| node.reachable && link.node_id == other.node_id)?;
    Some(Duration::from_secs(link.silent_seconds))
}

/// Reports pairs of running nodes that do not hear each other.
fn report_broken_links(nodes: &[NodeStatus], problems: &mut Problems) {
    let has_been_running = |node: &&NodeStatus| match node.reachable {
        true => Duration::from_millis(node.uptime_ms) >= BROKEN_LINK_SILENCE,
        false => nodes.iter().any(|witness| link_silence(witness, node) == Some(Duration::ZERO)),
    };
    for unheard in nodes.iter().filter(has_been_running) {
        for node in nodes.iter().filter(|node| link_silence(node, unheard) >= Some(BROKEN_LINK_SILENCE)) {
            let text = describe_broken_link((&node.name, &node.peer_address), (&unheard.name, &unheard.peer_address));
            problems.insert((Severity::Degraded, text));
        }
    }
}

/// Reports `node` if it is reachable but gets no entries from a live leader. Skips a node that is not ready, because
/// such a node reports its problem itself.
fn report_cut_off_follower(nodes: &[NodeStatus], node: &NodeStatus, all: usize, problems: &mut Problems) {
    if !node.reachable || !node.not_ready.is_empty() {
        return;
    }
    let hears_it = |leader: &&NodeStatus| leader.reachable && link_silence(leader, node).unwrap_or_default().is_zero();
    for leader in nodes.iter().filter(hears_it) {
        let silence = |replica: &ReplicaStatus| {
            let follower = replica.followers.iter().find(|follower| follower.node_id == node.node_id)?;
            let silent = Duration::from_millis(follower.silent_ms);
            (silent > FOLLOWER_SILENCE_MAX).then_some((GroupId(replica.group), silent.as_secs()))
        };
        let (groups, seconds): (Vec<_>, Vec<_>) = leader.replicas.iter().filter_map(silence).unzip();
        let Some(longest) = seconds.into_iter().max() else { continue };
        let (name, from, address) = (&node.name, &leader.name, &node.peer_address);
        let text = format!(
            "{name} has received no entries of {} from the leader {from} for {longest} s, although {name} is \
             reachable. {from} sends log entries to {address}; compare that address with `listen.peer` in the \
             node.toml of {name}, and check the network between the two nodes",
            name_groups(&groups, all)
        );
        problems.insert((Severity::Degraded, text));
    }
}

fn report_group_problems(nodes: &[NodeStatus], group: GroupId, problems: &mut Problems) {
    let replicas: Vec<(&str, &ReplicaStatus)> = reachable_replicas(nodes, group).collect();
    report_differing_hashes(group, &replicas, problems);
    let newest = replicas.iter().map(|(_, replica)| replica.committed_index).max().unwrap_or(0);
    for (name, replica) in replicas {
        let lag = newest.saturating_sub(replica.applied_index);
        if lag > LAG_WARNING_ENTRIES {
            problems.insert((Severity::Degraded, format!("{name} is {lag} entries behind in group {group}")));
        }
    }
}

fn report_differing_hashes(group: GroupId, replicas: &[(&str, &ReplicaStatus)], problems: &mut Problems) {
    let mut hashes: BTreeMap<u64, BTreeMap<&str, Vec<&str>>> = BTreeMap::new();
    for (name, replica) in replicas.iter().filter(|(_, replica)| replica.state_hash_index != 0) {
        hashes.entry(replica.state_hash_index).or_default().entry(&replica.state_hash).or_default().push(name);
    }
    for (index, by_hash) in hashes.iter().filter(|(_, by_hash)| by_hash.len() > 1) {
        let sides: Vec<String> = by_hash.values().map(|names| names.join("+")).collect();
        let text = format!(
            "replicas of group {group} differ at entry {index}: {}. A node whose data differs from the majority's \
             stops by itself; start that node again, and it will copy the data from the majority",
            sides.join(" against ")
        );
        problems.insert((Severity::Damage, text));
    }
}

fn report_node_problems(node: &NodeStatus, problems: &mut Problems) {
    let name = &node.name;
    for why in node.not_ready.iter().filter(|why| !node.reachable && Refusal::decode(why) == Refusal::Conflict) {
        problems.insert((Severity::Damage, format!("{name} last reported: {why}")));
    }
    if !node.reachable {
        problems.insert((Severity::Degraded, format!("{name} is not reachable at {} (UDP)", node.peer_address)));
        return;
    }
    for why in &node.not_ready {
        problems.insert((Severity::Degraded, format!("{name} is not ready: {why}")));
    }
    let disk = node.disk_used_bytes.saturating_add(node.disk_free_bytes);
    if disk > 0 && node.disk_free_bytes < disk / 100 * DISK_FREE_PERCENT_MIN {
        let text = format!("{name} has {} MiB of disk left", node.disk_free_bytes >> 20);
        problems.insert((Severity::Attention, text));
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::id::NodeId;
    use unibus_proto::v1::{FollowerStatus, LinkStatus};
    use unibus_raft_store::error::Barred;

    use super::*;

    fn node(id: u64, leader: u64) -> NodeStatus {
        let replica = ReplicaStatus { leader, state_hash_index: 256, state_hash: "aa".into(), ..Default::default() };
        let replicas = vec![replica];
        NodeStatus { node_id: id, name: format!("n{id}"), reachable: true, replicas, ..Default::default() }
    }

    fn problems(nodes: &[NodeStatus]) -> Vec<String> {
        list_problems(nodes, [GroupId::META].into_iter())
    }

    #[test]
    fn a_healthy_cluster_has_none() {
        assert_eq!(problems(&[node(1, 1), node(2, 1), node(3, 1)]), Vec::<String>::new());
    }

    #[test]
    fn older_copies_are_the_cause_of_a_missing_leader_once_they_leave_no_majority() {
        let older_copy = Barred::OlderCopy { by: NodeId(3), known: 9, found: 7 }.to_string();
        let mut nodes = [node(1, 0), node(2, 0), node(3, 0)];
        let no_leader = |nodes: &[NodeStatus]| problems(nodes).into_iter().find(|it| it.contains("no leader")).unwrap();

        nodes[0].not_ready = vec![older_copy.clone()];
        assert!(no_leader(&nodes).ends_with("start the nodes that are down"));

        nodes[1].not_ready = vec![older_copy];
        let found = no_leader(&nodes);
        assert!(found.contains("n1, n2 stay out") && found.contains("`unibus-node recover`"), "{found}");
    }

    #[test]
    fn a_cut_between_running_nodes_is_named_once_and_a_dead_node_is_no_cut() {
        let mut nodes = [node(1, 2), node(2, 2), node(3, 2)];
        for (node, links) in nodes.iter_mut().zip([[(2, 0), (3, 9)], [(1, 0), (3, 0)], [(1, 9), (2, 0)]]) {
            node.links = links
                .map(|(node_id, silent_seconds)| LinkStatus { node_id, silent_seconds, ..Default::default() })
                .into();
            node.peer_address = format!("10.0.0.{}:7401", node.node_id);
            node.uptime_ms = 60_000;
        }
        let cuts = |nodes: &[NodeStatus]| {
            problems(nodes).concat().matches("n1 and n3 cannot reach each other on UDP 7401;").count()
        };
        assert_eq!(cuts(&nodes), 1, "as n2 sees it");
        nodes[2].reachable = false;
        assert_eq!(cuts(&nodes), 1, "as n1 sees it");
        nodes[1].links[1].silent_seconds = 9;
        assert_eq!(cuts(&nodes), 0);
    }

    #[test]
    fn the_worst_comes_first() {
        let mut nodes = [node(1, 0), node(2, 0), node(3, 0)];
        nodes[2].reachable = false;
        nodes[1].replicas[0].state_hash = "bb".into();
        nodes[1].clock_offset_ms = -2_000;
        let found = problems(&nodes);
        let order = ["differ at entry 256: n1 against n2", "no leader", "n3 is not reachable", "wall clock"];
        assert_eq!(found.len(), order.len(), "{found:?}");
        for (found, expected) in found.iter().zip(order) {
            assert!(found.contains(expected), "{found:?} lacks {expected:?}");
        }
    }

    #[test]
    fn a_node_that_is_heard_and_gets_nothing_is_named_with_what_to_look_at() {
        let mut nodes = [node(1, 1), node(2, 1), node(3, 1)];
        let follower = |node_id, silent_ms| FollowerStatus { node_id, silent_ms, ..FollowerStatus::default() };
        nodes[0].replicas[0].followers = vec![follower(2, 200), follower(3, 12_400)];
        nodes[2].peer_address = "10.0.0.3:7401".into();
        let found = problems(&nodes).join("\n");
        for part in
            ["n3 has received no entries of group meta from the leader n1 for 12 s", "10.0.0.3:7401", "`listen.peer`"]
        {
            assert!(found.contains(part), "{found:?} lacks {part:?}");
        }
        nodes[2].reachable = false;
        assert!(!problems(&nodes).join("\n").contains("has received no entries"), "it is down");
    }

    #[test]
    fn a_wrong_clock_is_named_whichever_node_answers() {
        for wrong_by in [-60_000, 60_000] {
            let clocks = [wrong_by, 0, 0];
            for answering in clocks {
                let mut nodes = [node(1, 1), node(2, 1), node(3, 1)];
                for (node, clock) in nodes.iter_mut().zip(clocks) {
                    node.clock_offset_ms = clock - answering;
                }
                let expected = format!("n1's wall clock is off by {wrong_by} ms; check its time service");
                assert_eq!(problems(&nodes), [expected]);
            }
        }
    }

    #[test]
    fn no_clock_is_blamed_unless_most_agree() {
        let mut nodes = [node(1, 1), node(2, 1), node(3, 1)];
        nodes[1].clock_offset_ms = -60_000;
        nodes[2].reachable = false;
        let expected = "n1's wall clock is 60000 ms ahead of n2's, and too few clocks agree to tell which is right; \
                        run `date -u` on each host, and check its time service";
        assert_eq!(problems(&nodes)[1..], [expected]);
    }

    #[test]
    fn log_time_that_is_ahead_is_told_with_the_clock_that_caused_it() {
        let mut nodes = [node(1, 1), node(2, 1), node(3, 1)];
        nodes[2].replicas[0].log_time_ahead_ms = 7_197_400;
        (nodes[1].clock_offset_ms, nodes[2].clock_offset_ms) = (7_200_000, 12);
        let found = problems(&nodes).join("\n");
        let expected = "is 7197 s ahead of most nodes' clocks. Log time is the timestamp that a group gives to \
                        new entries, and it never goes back. Until the clocks catch up, nothing expires by age; \
                        check the clocks of n2";
        assert!(found.contains(expected), "{found:?} lacks {expected:?}");
        nodes[1].clock_offset_ms = 3;
        assert!(problems(&nodes).join("\n").contains("passes by itself"));
    }
}
