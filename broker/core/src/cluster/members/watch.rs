//! Applies changes of the registry of nodes: connects to new nodes, disconnects from removed ones, and hands over all
//! leaderships while this node is drained. The watch ends when this node is removed, or its data directory is barred
//! from the cluster.

use std::sync::Arc;
use std::time::Duration;

use unibus_proto::v1::NodeState;
use unibus_raft_store::env::{Env, Net, pause};
use unibus_raft_store::obstacle::{Cause, Refusal};

use super::{Members, has_left, id_of, removal_message};
use crate::cluster::peer::exchange::Peers;

/// Interval at which the cluster's list of nodes is checked for changes. A removed node is disconnected within this
/// time.
const REGISTRY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Follows the changes to the cluster's list of nodes until this node must leave the cluster, and returns the reason.
/// While this node is drained, it calls `hand_over_groups` at each check.
pub async fn run<E: Env, F: Future<Output = ()>>(
    env: E,
    members: Arc<Members<E>>,
    peers: &Peers<E>,
    hand_over_groups: impl Fn() -> F,
) -> String {
    let (mut version, mut own) = (None, None);
    loop {
        let found = members.version();
        if version != Some(found) {
            (version, own) = (Some(found), members.state_of(members.identity.node));
            update_peers(&env, &members, peers);
        }
        if let Some(why) = members
            .store
            .barred()
            .map(|barred| barred.to_string())
            .or_else(|| find_removal_reason(&members, peers, own))
        {
            *members.removal_reason.write() = Some(why.clone());
            return why;
        }
        if matches!(own, Some(NodeState::Draining | NodeState::Removing)) {
            hand_over_groups().await;
        }
        pause::<E>(REGISTRY_POLL_INTERVAL).await;
    }
}

fn update_peers<E: Env>(env: &E, members: &Members<E>, peers: &Peers<E>) {
    let mut present = members.present();
    present.remove(&members.identity.node);
    peers.set(present.values());
    members.store.set_peers(present.keys().copied().collect());

    let rows = members.registry().nodes;
    let mut addresses = members.bundled_addresses.clone();
    addresses.retain(|id, _| rows.iter().all(|row| id_of(row) != *id));
    addresses.extend(present.into_iter().map(|(id, node)| (id, node.peer_address)));
    env.net().set_peers(addresses);
}

/// Returns the reason why this node is no longer a member of the cluster; `None` if it still is. The node learns of its
/// removal from the list of nodes, or from a peer that refuses its connection. Peers report only permanent removals.
fn find_removal_reason<E: Env>(members: &Members<E>, peers: &Peers<E>, state: Option<NodeState>) -> Option<String> {
    let own = members.identity.node;
    let told = peers.obstacles().into_iter().find_map(|obstacle| match obstacle.cause {
        Cause::Refused(Refusal::Removed(explanation)) => Some(explanation),
        _ => None,
    });
    if !matches!(state, Some(NodeState::Removing | NodeState::Removed)) {
        return told;
    }
    let rows = members.registry().nodes;
    rows.iter().find(|row| id_of(row) == own && has_left(&rows, row)).map(|row| removal_message(&rows, row)).or(told)
}
