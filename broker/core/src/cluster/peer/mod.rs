//! The requests that nodes send each other, over any network.

pub mod exchange;
pub mod link;

use unibus_proto::v1::NodeStatus;
use unibus_raft_store::obstacle::Refusal;

/// If a peer has been silent for this long while another node still hears it, the link counts as broken and the peer as
/// running. Before that, the other node may not have noticed the peer's death.
pub(crate) const BROKEN_LINK_SILENCE: std::time::Duration = std::time::Duration::from_secs(5);

/// Describes a broken link between two running nodes, each given by its name and peer address.
pub(crate) fn describe_broken_link(one: (&str, &str), other: (&str, &str)) -> String {
    let (first, first_address) = one.min(other);
    let (second, second_address) = one.max(other);
    let mut ports =
        [first_address, second_address].map(|address| address.rsplit(':').next().unwrap_or(address)).to_vec();
    ports.dedup();
    format!(
        "{first} and {second} cannot reach each other on UDP {}; let the firewalls pass UDP between {first_address} \
         and {second_address} in both directions",
        ports.join(" and ")
    )
}

/// Describes why no leader can be elected, if so many of `nodes` run on older copies of their directories that the rest
/// of the `voters` are no majority. Such nodes still answer, but do not vote.
pub(crate) fn describe_older_copies(nodes: &[NodeStatus], voters: usize) -> Option<String> {
    let is_older = |node: &&NodeStatus| {
        node.reachable && node.not_ready.iter().any(|why| Refusal::decode(why) == Refusal::OlderCopy)
    };
    let names: Vec<&str> = nodes.iter().filter(is_older).map(|node| node.name.as_str()).collect();
    (!names.is_empty() && 2 * names.len() >= voters).then(|| {
        format!(
            "{} stay out of the cluster, because they run on older copies of their directories; start them with their \
             newest directories. If those are lost, stop all nodes, and run `unibus-node recover` on another node, as \
             described in docs/operating/failures.md, \"A majority is lost\"",
            names.join(", ")
        )
    })
}
