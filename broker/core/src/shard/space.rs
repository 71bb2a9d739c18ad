//! Checks the disk space for a proposal. Content is refused as soon as one reachable voter is low on space, so that
//! no node is filled by the others. A lack of file descriptors stops content only if it affects the leader or leaves
//! no majority. A proposal refused here was certainly not stored.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::log::Proposal;
use unibus_raft_store::env::{Env, Instant, InstantOf};
use unibus_raft_store::space::{OPEN_FILES_WARNING, stores_content};
use unibus_raft_store::{Group, GroupStatus};

use super::Shards;
use crate::cluster::peer::exchange::SILENCE_MAX;
use crate::failure::Failure;

/// Retry delay suggested to clients that are refused for want of disk space.
pub(super) const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

impl<E: Env> Shards<E> {
    /// Refuses a proposal to a group that this node leads when there is no space for it.
    pub(super) fn check_disk_space(&self, replica: &Group<E>, proposal: &Bytes) -> Result<(), Failure> {
        let found = self.describe_full_voters(replica).or_else(|| self.describe_lack_of_descriptors(replica));
        let Some(found) = found else { return Ok(()) };
        let command = Proposal::decode(proposal.clone()).ok().and_then(|proposal| proposal.command);
        // After a failed allocation, this node's log takes nothing at all.
        if !replica.space().has_failed() && !command.as_ref().is_some_and(stores_content) {
            return Ok(());
        }
        let message = format!("propose to group {}: {found}; nothing was stored", replica.id());
        Err(Failure::new(ErrorCode::DiskFull, message).after(DISK_FULL_RETRY_DELAY))
    }

    /// Returns true if so many voters of a group may refuse entries for lack of disk space that no leader could count
    /// on committing one.
    pub(super) fn lacks_disk_space_on_majority(&self, group: GroupId) -> bool {
        let Ok(replica) = self.group(group) else { return false };
        let mut refusing = self.peers().refusing_entries();
        if replica.space().refuses_entries().is_some() {
            refusing.insert(self.node());
        }
        let voters = replica.status().voters;
        !refusing.is_empty() && 2 * voters.iter().filter(|voter| !refusing.contains(voter)).count() <= voters.len()
    }

    /// Returns true if the reachable voters of a group that take all entries are a majority.
    pub(crate) fn reaches_majority_with_space(&self, replica: &Group<E>) -> bool {
        let refusing = self.peers().refusing_entries();
        let takes_entries = |voter: NodeId| {
            if voter == self.node() {
                replica.space().refuses_entries().is_none()
            } else {
                self.peers().is_reachable(voter) && !refusing.contains(&voter)
            }
        };
        let voters = replica.status().voters;
        2 * voters.iter().filter(|&&voter| takes_entries(voter)).count() > voters.len()
    }

    /// Returns true if this leader should be able to commit entries: a majority of the voters was heard recently and
    /// after `since`, and a majority has disk space. Behind a slow link, a voter may be heard only through its answers
    /// to heartbeats.
    pub(super) fn hears_majority(&self, replica: &Group<E>, status: &GroupStatus, since: InstantOf<E>) -> bool {
        let age = SILENCE_MAX.min(since.elapsed());
        let heard = |voter: &&NodeId| **voter == self.node() || self.peers().is_heard(**voter, age);
        let are_heard = 2 * status.voters.iter().filter(heard).count() > status.voters.len();
        (are_heard || replica.is_followed(age)) && !self.lacks_disk_space_on_majority(status.group)
    }

    /// Describes the reachable voters of a group that are low on disk space; `None` if there are none.
    pub(super) fn describe_full_voters(&self, replica: &Group<E>) -> Option<String> {
        let peers = self.peers();
        let of_peer = |peer| Some((peer, peers.disk_full(peer).filter(|_| peers.is_reachable(peer))?));
        let own = replica.space().refuses_writes().map(|why| (self.node(), why));
        let full = own.into_iter().chain(peers.ids().into_iter().filter_map(of_peer));
        let described: Vec<String> = full
            .filter(|(node, _)| replica.voters().contains(node))
            .map(|(node, why)| format!("the disk of {} is full: {why}", self.name_of(node)))
            .collect();
        (!described.is_empty()).then(|| described.join("; "))
    }

    /// Describes the voters of a group that lack file descriptors, if they include this leader or if the other voters
    /// are no majority.
    fn describe_lack_of_descriptors(&self, replica: &Group<E>) -> Option<String> {
        let peers = self.peers();
        let own = replica.space().lacks_descriptors().then(|| self.node());
        let others = peers.ids().into_iter().filter(|&peer| peers.lacks_descriptors(peer) && peers.is_reachable(peer));
        let lacking = own.into_iter().chain(others).filter(|node| replica.voters().contains(node));
        let described = Vec::from_iter(lacking.map(|node| format!("{}: {OPEN_FILES_WARNING}", self.name_of(node))));
        let stops_content = !described.is_empty() && (own.is_some() || 2 * described.len() >= replica.voters().len());
        stops_content.then(|| described.join("; "))
    }
}
