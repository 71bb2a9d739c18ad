//! Applies changes of the registry of nodes: connects to new nodes, disconnects from removed ones, and hands over all
//! leaderships while this node is drained. The watch ends when this node is removed, or its data directory is barred
//! from the cluster.

use std::sync::Arc;
use std::time::Duration;

use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::v1::NodeState;
use unibus_raft_store::env::{Env, Net, pause};
use unibus_raft_store::obstacle::{Cause, Refusal};

use super::{Members, has_left, id_of, removal_message};
use crate::service::Service;

/// Interval at which the cluster's list of nodes is checked for changes. A removed node is disconnected within this
/// time.
const REGISTRY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Follows the changes to the cluster's list of nodes until this node must leave the cluster, and returns the reason.
pub async fn run<E: Env>(env: E, members: Arc<Members<E>>, service: Service<E>) -> String {
    let (mut version, mut own) = (None, None);
    loop {
        let found = members.version();
        if version != Some(found) {
            (version, own) = (Some(found), members.state_of(members.identity.node));
            update_peers(&env, &members, &service);
        }
        if let Some(why) = members
            .store
            .barred()
            .map(|barred| barred.to_string())
            .or_else(|| find_removal_reason(&members, &service, own))
        {
            *members.removal_reason.write() = Some(why.clone());
            return why;
        }
        if matches!(own, Some(NodeState::Draining | NodeState::Removing)) {
            hand_over_all_groups(&members, &service).await;
        }
        pause::<E>(REGISTRY_POLL_INTERVAL).await;
    }
}

fn update_peers<E: Env>(env: &E, members: &Members<E>, service: &Service<E>) {
    let mut present = members.present();
    present.remove(&members.identity.node);
    service.shards().peers().set(present.keys().copied());
    members.store.set_peers(present.keys().copied().collect());

    let rows = members.registry().nodes;
    let mut addresses = members.bundled_addresses.clone();
    addresses.retain(|id, _| rows.iter().all(|row| id_of(row) != *id));
    addresses.extend(present.into_iter().map(|(id, node)| (id, node.peer_address)));
    env.net().set_peers(addresses);
}

/// Returns the reason why this node is no longer a member of the cluster; `None` if it still is. The node learns of its
/// removal from the list of nodes, or from a peer that refuses its connection. Peers report only permanent removals.
fn find_removal_reason<E: Env>(members: &Members<E>, service: &Service<E>, state: Option<NodeState>) -> Option<String> {
    let own = members.identity.node;
    let peers = service.shards().peers();
    let told = peers.obstacles().into_iter().find_map(|obstacle| match obstacle.cause {
        Cause::Refused(Refusal::Removed(explanation)) => Some(explanation),
        _ => None,
    });
    if !matches!(state, Some(NodeState::Removing | NodeState::Removed)) {
        return told;
    }
    let rows = members.registry().nodes;
    rows.iter().find(|row| id_of(row) == own && has_left(&rows, row)).map(|row| removal_message(own, row)).or(told)
}

async fn hand_over_all_groups<E: Env>(members: &Members<E>, service: &Service<E>) {
    let (own, shards) = (members.identity.node, service.shards());
    let led = shards.ids().filter(|&group| shards.group(group).is_ok_and(|it| it.leader() == Some(own)));
    let transfers = led.filter_map(|group| Some(hand_over_group(service, group, shards.best_successor(group)?)));
    futures::future::join_all(transfers).await;
}

async fn hand_over_group<E: Env>(service: &Service<E>, group: GroupId, to: NodeId) {
    match service.shards().transfer(group, to).await {
        Ok(()) => tracing::info!(%group, %to, "leadership handed over: this node is drained"),
        Err(failure) => tracing::debug!(%group, %to, %failure, "leadership not handed over yet"),
    }
}
