//! Lets a node continue alone after its peers are permanently lost and no majority is left (`unibus-node recover`).
//!
//! The node bypasses Raft and appends to its own log a membership without the other nodes, in a term above all that it
//! knows. This commits every earlier entry in its log, even those that the others never acknowledged. Entries that only
//! the others had are lost. Consul (`peers.json`) and etcd (`--force-new-cluster`) do the same. A recovery may be
//! repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use prost::Message;
use unibus_proto::feature::BASE_LEVEL;
use unibus_proto::log::{self, Recovery, proposal::Command};

use crate::env::Env;
use crate::identity::Identity;
use crate::log::to_wal_entry;
use crate::types::{Entry, Member, Membership, Payload, Proposal, Vote, log_id};
use crate::wal::GroupLog;

/// Appends the entries that make this node the group's only member. Call it before Raft opens the log, with the same
/// times for all groups. The group is closed afterwards.
pub(super) async fn append_sole_member_entries<E: Env>(
    log: &GroupLog<E>,
    identity: &Identity,
    lost_from_ms: u64,
    at_ms: u64,
) -> io::Result<()> {
    let state = log.state();
    let last =
        state.last.ok_or_else(|| io::Error::other("it is empty: this node never belonged to a formed cluster"))?;
    let term = 1 + last.leader_id.term.max(state.vote.map_or(0, |vote| vote.leader_id.term));
    let node = identity.node;
    let members = BTreeMap::from([(node, Member { directory: identity.directory })]);
    let alone = Membership::new(vec![BTreeSet::from([node])], members).map_err(io::Error::other)?;
    let recovery = Recovery { node_id: node.0, history: at_ms, is_closed: true, lost_from_ms, ..Recovery::default() };
    let payloads = recovery_payloads(alone, recovery, at_ms);
    let entries = (last.index + 1..).zip(payloads);
    let entries = entries.map(|(index, payload)| to_wal_entry(Entry { log_id: log_id(term, node, index), payload }));
    log.save_vote(Vote::new_committed(term, node)).await?;
    log.append(entries.collect(), Box::new(|_| ())).await?;
    log.barrier().await
}

/// Returns the entries with which a group goes on after a recovery or a restore. All of its nodes are new, so it need
/// not wait for them before it raises the feature level of older data.
pub(super) fn recovery_payloads(membership: Membership, recovery: Recovery, at_ms: u64) -> [Payload; 3] {
    let entry = |command| {
        let proposal = log::Proposal { at_ms, command: Some(command), ..log::Proposal::default() };
        Payload::Normal(Proposal(proposal.encode_to_vec().into()))
    };
    let raise = log::FeatureLevel { level: BASE_LEVEL };
    [Payload::Membership(membership), entry(Command::Recovery(recovery)), entry(Command::FeatureLevel(raise))]
}
