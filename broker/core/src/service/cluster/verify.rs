//! Compares the replicas of every group at one index. Replicas compute their state hash when they apply a tick, so a
//! tick is proposed, and each node is asked for the hash at that tick's index.

use std::collections::BTreeMap;
use std::time::Duration;

use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::log::{Tick, proposal::Command};
use unibus_proto::peer::{Inspect, Inspected, node_request::Request, node_response::Response};
use unibus_proto::v1::{GroupVerification, ReplicaContent, SealedSegment, VerifyResponse};
use unibus_raft_store::env::Env;

use crate::service::{Caller, Failure, Outcome, Service};

/// Timeout for a lagging replica to reach the log index at which the replicas are compared.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that is added to the timeout of a request for a peer's state hash, so that the answer can cross the network.
const RESPONSE_TIME_MARGIN: Duration = Duration::from_millis(500);

impl<E: Env> Service<E> {
    /// Checks that all replicas of each Raft group hold the same data, by comparing the hashes of their state and of
    /// their completed segment files.
    pub async fn verify(&self, caller: &Caller) -> Outcome<VerifyResponse> {
        self.admin_permit(caller, "verify").await?;
        let groups = self.shards().ids().map(|group| self.verify_group(group));
        Ok(VerifyResponse { groups: futures::future::join_all(groups).await })
    }

    pub(in crate::service) async fn verify_group(&self, group: GroupId) -> GroupVerification {
        let index = match self.commit_comparison_tick(group).await {
            Ok(index) => index,
            Err(failure) => {
                let missing = vec![format!(
                    "group {group}: the replicas were not compared, because the node could not determine a common \
                     log position at which to compare them: {}",
                    failure.message
                )];
                return GroupVerification { group: group.0, missing, ..GroupVerification::default() };
            }
        };
        let voters = self.shards().group(group).map(|replica| replica.status().voters).unwrap_or_default();
        let asked = voters.into_iter().map(|node| self.request_replica_content(node, group, index));
        let mut replicas = futures::future::join_all(asked).await;
        let differences = describe_replica_differences(group, index, &replicas);
        let missing = replicas.iter().filter(|replica| !replica.missing.is_empty());
        let missing = missing.map(|replica| format!("group {group}: {}: {}", replica.name, replica.missing)).collect();
        // A large timeline has more segments than one answer should carry; all of them are compared here.
        replicas.iter_mut().for_each(|replica| replica.segments.truncate(LISTED_SEGMENTS_MAX));
        GroupVerification { group: group.0, index, differences, missing, replicas }
    }

    /// Commits a tick, a log entry at which every replica computes its state hash, and returns its index. Fails while
    /// the log's timestamps are ahead of most clocks, because a tick would then expire messages too early.
    async fn commit_comparison_tick(&self, group: GroupId) -> Outcome<u64> {
        let in_doubt = self.shards().group(group)?.view(|machine| machine.group_row()).time_in_doubt;
        if in_doubt || self.shards().log_time_ahead_ms(group) > 0 {
            let why = "its log time is ahead of most clocks; compare again when `unibusctl status` no longer says so";
            return Err(Failure::new(ErrorCode::Overloaded, why));
        }
        self.shards().propose(group, Command::Tick(Tick::default())).await.map(|(index, _)| index)
    }

    async fn request_replica_content(&self, node: NodeId, group: GroupId, index: u64) -> ReplicaContent {
        let content = match self.shards().peers().link(node) {
            _ if node == self.node() => self.replica_content(group, index).await,
            None => unavailable_replica_content("it is not a peer of the node that runs the comparison".into()),
            Some(link) => {
                let inspect = Request::Inspect(Inspect { group: group.0, index });
                match link.request::<E>(inspect, CATCH_UP_TIMEOUT + RESPONSE_TIME_MARGIN).await {
                    Ok(Response::Inspected(Inspected { content: Some(content) })) => content,
                    Ok(Response::Error(error)) => unavailable_replica_content(error.message),
                    Ok(_) => unavailable_replica_content("it sent a response of an unexpected type".into()),
                    Err(error) => unavailable_replica_content(format!("it could not be asked: {error}")),
                }
            }
        };
        ReplicaContent { node_id: node.0, name: self.shards().name_of(node), ..content }
    }

    pub(in crate::service) async fn serve_inspect(&self, Inspect { group, index }: Inspect) -> Response {
        Response::Inspected(Inspected { content: Some(self.replica_content(GroupId(group), index).await) })
    }

    /// Returns the state hash of this node's replica at `index`, and its sealed segments. If they are unavailable, the
    /// field `missing` says why.
    pub(in crate::service) async fn replica_content(&self, group: GroupId, index: u64) -> ReplicaContent {
        if let Some(why) = self.inner.parts.members.removed() {
            return unavailable_replica_content(why);
        }
        let Ok(replica) = self.shards().group(group) else {
            return unavailable_replica_content("it does not have the group".into());
        };
        if let Err(behind) = replica.wait_applied(index, CATCH_UP_TIMEOUT).await {
            return unavailable_replica_content(format!(
                "the node is too far behind to be compared: it has only applied entry {} of the log, and did not \
                 reach entry {index} within {CATCH_UP_TIMEOUT:?}; verify again when it has caught up",
                behind.applied
            ));
        }
        let Some(hash) = replica.state_hash_at(index) else {
            return unavailable_replica_content(format!(
                "the node caught up from a snapshot and skipped log entry {index}, at which the replicas are \
                     compared; run the verification again"
            ));
        };
        let segments = replica.sealed_segments().into_iter().map(|segment| SealedSegment {
            id: segment.id,
            length: segment.length,
            hash: segment.hash.to_vec().into(),
        });
        ReplicaContent { state_hash: hash.0.to_vec().into(), segments: segments.collect(), ..ReplicaContent::default() }
    }
}

/// Maximum number of segments per replica that a verification response lists, oldest first.
const LISTED_SEGMENTS_MAX: usize = 1_000;

fn unavailable_replica_content(missing: String) -> ReplicaContent {
    ReplicaContent { missing, ..ReplicaContent::default() }
}

/// Describes the differences between the replicas that answered. A segment file that one replica has not completed, or
/// no longer has, does not count as a difference, because the state hash already covers the list of segments.
fn describe_replica_differences(group: GroupId, index: u64, replicas: &[ReplicaContent]) -> Vec<String> {
    let mut hashes: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let mut segments: BTreeMap<u64, BTreeMap<String, Vec<&str>>> = BTreeMap::new();
    for replica in replicas.iter().filter(|replica| replica.missing.is_empty()) {
        hashes.entry(hex::encode(&replica.state_hash)).or_default().push(&replica.name);
        for SealedSegment { id, length, hash } in &replica.segments {
            let content = format!("{length} bytes, hash {}", hex::encode(hash));
            segments.entry(*id).or_default().entry(content).or_default().push(&replica.name);
        }
    }
    let hashes =
        describe_disagreement(&hashes).map(|sides| format!("group {group} at entry {index}: state hash {sides}"));
    let segments = segments
        .iter()
        .filter_map(|(id, contents)| Some(format!("group {group} segment {id}: {}", describe_disagreement(contents)?)));
    hashes.into_iter().chain(segments).collect()
}

/// Describes how the nodes disagree, with the most common value first; `None` if they all agree. `contents` maps each
/// value to the names of the nodes that have it.
fn describe_disagreement(contents: &BTreeMap<String, Vec<&str>>) -> Option<String> {
    if contents.len() < 2 {
        return None;
    }
    let mut sides: Vec<_> = contents.iter().collect();
    sides.sort_by_key(|(_, names)| std::cmp::Reverse(names.len()));
    let texts = sides.into_iter().map(|(content, names)| format!("{} on {}", shorten_hash(content), names.join(", ")));
    Some(texts.collect::<Vec<_>>().join(" against "))
}

/// Shortens hashes to their beginning, which is enough to tell them apart.
fn shorten_hash(content: &str) -> String {
    const SHORT_HASH_DIGITS: usize = 16;
    match content.rsplit_once(' ') {
        Some((before, hash)) => format!("{before} {}", &hash[..hash.len().min(SHORT_HASH_DIGITS)]),
        None => content[..content.len().min(SHORT_HASH_DIGITS)].to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(name: &str, hash: u8, segments: &[(u64, u8)]) -> ReplicaContent {
        let segment = |&(id, hash): &(u64, u8)| SealedSegment { id, length: 9, hash: vec![hash; 32].into() };
        let segments = segments.iter().map(segment).collect();
        ReplicaContent { name: name.into(), state_hash: vec![hash; 32].into(), segments, ..ReplicaContent::default() }
    }

    #[test]
    fn equal_replicas_and_those_that_could_not_be_asked_make_no_difference() {
        let silent =
            ReplicaContent { name: "n3".into(), ..unavailable_replica_content("it could not be asked".into()) };
        let same = [replica("n1", 1, &[(0, 7), (1, 8)]), replica("n2", 1, &[(0, 7)]), silent];
        assert_eq!(describe_replica_differences(GroupId(1), 512, &same), Vec::<String>::new());
    }

    #[test]
    fn a_difference_names_node_group_index_and_segment() {
        let replicas = [replica("n1", 1, &[(4, 7)]), replica("n2", 2, &[(4, 7)]), replica("n3", 1, &[(4, 6)])];
        assert_eq!(
            describe_replica_differences(GroupId(2), 300, &replicas),
            [
                "group s2 at entry 300: state hash 0101010101010101 on n1, n3 against 0202020202020202 on n2",
                "group s2 segment 4: 9 bytes, hash 0707070707070707 on n1, n2 against 9 bytes, hash 0606060606060606 on n3",
            ]
        );
    }
}
