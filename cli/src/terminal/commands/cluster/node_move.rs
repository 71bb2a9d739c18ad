//! `node move`: records the new addresses of a node in the cluster. The plan follows the cluster.

use std::time::{Duration, Instant};

use unibus_client::{ADDRESS_REFRESH_INTERVAL, Client, Credentials, TokioPlatform};
use unibus_host::input::address;
use unibus_proto::v1::NodeInfo;

use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::warning::WarningCode;
use crate::operations::cluster::node::is_member;
use crate::operations::cluster::status::is_ready;
use crate::session::During;
use crate::terminal::args::{Global, NodeMoveArgs};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Moves a node, and waits until it is ready at its new addresses. Changes nothing unless it answers there.
pub async fn run(
    client: &Client,
    args: &NodeMoveArgs,
    credentials: &Credentials,
    global: &Global,
    out: Output,
) -> Result<NodeInfo> {
    let step = format!("move node {}", args.which);
    let former = find_member(client, &args.which).await?;
    let node = with_new_addresses(&former, args);
    let name = &node.name;
    TokioPlatform::new(credentials.ca()).handshake(&node.client_address).await.during(&step).map_err(|failure| {
        failure.remedy(format!(
            "write the new host of {name} into cluster.toml and run `unibus-node install cluster.toml`, which gives it a \
             certificate; for a new port, first start {name} there"
        ))
    })?;

    let recorded = client.move_node(name, &node.peer_address, &node.client_address).await.during(&step)?;
    wait_until_ready(&node, client, global.timeout).await.map_err(Failure::partly)?;

    // The profile may have no other address that still works.
    if let Some(mut known) = credentials.profile_nodes().filter(|_| global.node.is_empty()) {
        client.topology().await.during(&step).map_err(Failure::partly)?;
        if let Err(error) = known.follow(client) {
            let message = format!("cannot save the address {} for your profile: {error}", node.client_address);
            out.warn(WarningCode::NotSaved.with(message));
        }
    }
    if node.client_address != former.client_address && client.node_addresses().len() > 1 {
        // A script stops the next node at once, which may be the last one that a running client knows.
        out.hint(format!("waiting {} s for running clients to learn the address", ADDRESS_REFRESH_INTERVAL.as_secs()));
        tokio::time::sleep(ADDRESS_REFRESH_INTERVAL).await;
    }
    if args.peer_host.is_some() || args.peer_port.is_some() {
        out.notify(format!(
            "note: the nodes keep the connections that they have, so none may have tried {}; check that {name} listens \
             there, and its firewall",
            node.peer_address
        ));
    }
    Ok(recorded)
}

async fn find_member(client: &Client, which: &str) -> Result<NodeInfo> {
    let mut nodes = client.list_nodes().await.during(format!("move node {which}"))?.nodes;
    nodes.retain(is_member);
    let names = nodes.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
    let found = nodes.into_iter().find(|node| node.name == which || which.parse() == Ok(node.node_id));
    found.ok_or_else(|| Failure::usage(format!("move node: there is no node {which:?}; the cluster has {names}")))
}

fn split_host_and_port(address: &str) -> (&str, u16) {
    address::split(address).unwrap_or((address, 0))
}

/// Returns the node `former` with its new client and peer addresses. If both addresses had the same host and no new
/// peer host is given, the peer address follows the new client host.
fn with_new_addresses(former: &NodeInfo, args: &NodeMoveArgs) -> NodeInfo {
    let (former_host, client_port) = split_host_and_port(&former.client_address);
    let (former_peer_host, peer_port) = split_host_and_port(&former.peer_address);
    let host = args.host.as_deref().unwrap_or(former_host);
    let usual_peer_host = if former_peer_host == former_host { host } else { former_peer_host };
    let peer_host = args.peer_host.as_deref().unwrap_or(usual_peer_host);
    NodeInfo {
        client_address: address::join(host, args.client_port.unwrap_or(client_port)),
        peer_address: address::join(peer_host, args.peer_port.unwrap_or(peer_port)),
        ..former.clone()
    }
}

async fn wait_until_ready(node: &NodeInfo, client: &Client, timeout: Duration) -> Result<()> {
    let step = format!("wait for node {}", node.name);
    let begun = Instant::now();
    client.add_nodes(std::slice::from_ref(&node.client_address));
    loop {
        let status = client.status(None).await.during(&step)?;
        let own = status.nodes.into_iter().find(|other| other.node_id == node.node_id).unwrap_or_default();
        if is_ready(&own) {
            return Ok(());
        }
        if begun.elapsed() > timeout {
            let why = if own.reachable { own.not_ready.join("; ") } else { "the other nodes do not reach it".into() };
            let remedy = format!(
                "let the nodes' firewalls pass UDP to and from {}, then check: unibusctl status",
                node.peer_address
            );
            return Err(
                Failure::local(format!("{step}: it has its new addresses, but is not ready: {why}")).remedy(remedy)
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
