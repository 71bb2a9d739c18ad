//! `node move`: gives a node new addresses in the cluster, in its certificate and in the plan.
//!
//! The plan is updated last. Until then it names the former host, for which the node's certificate is valid, so the
//! command can be repeated after a failure at any step.

use std::path::Path;
use std::time::{Duration, Instant};

use unibus_client::{ADDRESS_REFRESH_INTERVAL, Client, ClientConfig, Credentials, TokioPlatform};
use unibus_proto::code::ErrorCode;
use unibus_proto::input::address;
use unibus_proto::v1::{NodeApplication, NodeInfo, RenewCertificatesResponse};

use super::signer::{self, PlannedNode};
use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::warning::WarningCode;
use crate::operations::cluster::status::is_ready;
use crate::session::During;
use crate::terminal::args::{Global, NodeMoveArgs};

/// Maximum time to wait for a node to load a new certificate. A node checks for new files every two seconds.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for asking a node, before its address is changed, whether it accepts new certificates. A timeout is no
/// error, because the node may be unable to answer until the cluster knows its new address.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// A checked request to move a node, which already answers at its new address.
pub struct PreparedMove {
    node: PlannedNode,
    /// Makes connections that accept the node's current certificate, which may still name the old host.
    platform: TokioPlatform,
    has_certificate_for_new_host: bool,
    names_peer_address: bool,
    changes_client_address: bool,
}

/// Checks the arguments, and that each node answers at its new address. Changes nothing.
pub async fn prepare_moves(args: &NodeMoveArgs, credentials: &Credentials) -> Result<Vec<PreparedMove>> {
    let wanted = args.which.iter().map(|word| parse_move_argument(word, args)).collect::<Result<Vec<_>>>()?;
    let mut moves: Vec<PreparedMove> = Vec::new();
    for (which, hosts) in wanted {
        let former = find_planned_node(&args.plan, which)?;
        let node = with_new_addresses(&former, &hosts, args);
        let step = format!("move node {}", node.name);
        if moves.iter().any(|other| other.node.id == node.id || other.node.client == node.client) {
            return Err(Failure::usage(format!("{step}: found this node or its address twice, expected each once")));
        }

        let usual = TokioPlatform::new(credentials.ca());
        let has_certificate_for_new_host = usual.handshake(&node.client).await.is_ok();
        let platform =
            if has_certificate_for_new_host { usual } else { usual.moved_from(client_host(&former), &node.client) };
        platform.handshake(&node.client).await.during(&step).map_err(|failure| {
            failure.remedy(format!(
                "start {} at its new address, check [listen] in its node.toml and its firewall, and run this command again",
                node.name
            ))
        })?;
        let names_peer_address = hosts.peer.is_some() || args.peer_port.is_some();
        let changes_client_address = node.client != former.client;
        moves.push(PreparedMove {
            node,
            platform,
            has_certificate_for_new_host,
            names_peer_address,
            changes_client_address,
        });
    }
    Ok(moves)
}

/// The new hosts that the command line names for a node.
struct NewHosts {
    client: Option<String>,
    peer: Option<String>,
}

/// Splits `NODE=HOST,PEER_HOST`. A node without `=` takes its hosts from the options.
fn parse_move_argument<'a>(word: &'a str, args: &NodeMoveArgs) -> Result<(&'a str, NewHosts)> {
    let has_host = args.host.is_some() || args.peer_host.is_some();
    let has_port = args.client_port.is_some() || args.peer_port.is_some();
    let checked = |text| address::host(text).map_err(|why| Failure::usage(format!("move node {word}: {why}")));
    match word.split_once('=') {
        Some((which, hosts)) if !has_host => {
            let (client, peer) = hosts.split_once(',').map_or((hosts, None), |(client, peer)| (client, Some(peer)));
            Ok((which, NewHosts { client: Some(checked(client)?), peer: peer.map(checked).transpose()? }))
        }
        None if args.which.len() == 1 && (has_host || has_port) => {
            Ok((word, NewHosts { client: args.host.clone(), peer: args.peer_host.clone() }))
        }
        _ => Err(Failure::usage(format!(
            "move node {word}: expected either NODE=HOST for each node, or one node with --host, --peer-host, \
             --client-port or --peer-port"
        ))),
    }
}

/// Moves a node, and waits until it is ready at its new addresses.
pub async fn run(
    planned: PreparedMove,
    plan: &Path,
    credentials: &Credentials,
    global: &Global,
    out: Output,
) -> Result<NodeInfo> {
    let PreparedMove { node, platform, has_certificate_for_new_host, names_peer_address, changes_client_address } =
        planned;
    let step = format!("move node {}", node.name);
    let config = ClientConfig::new(credentials.nodes()).patience(global.timeout);
    let client = Client::unconnected(platform, config, credentials.identity().clone());
    if let Some(known) = credentials.profile_nodes() {
        known.complete(&client);
    }
    client.add_nodes(std::slice::from_ref(&node.client));
    if !has_certificate_for_new_host {
        require_renewable_certificate(&node, &client).await?;
    }
    let recorded = client.move_node(&node.name, &node.peer, &node.client).await.during(&step)?;
    out.hint(format!("the cluster now has {} at {} for clients and {} for nodes", node.name, node.client, node.peer));

    let rest = async {
        if !has_certificate_for_new_host {
            issue_certificates_for_new_host(&node, plan, &client).await?;
            wait_for_certificate(&node, &TokioPlatform::new(credentials.ca())).await?;
        }
        signer::record_move(plan, &node).await?;
        let client = credentials.client(|config| config.patience(global.timeout));
        wait_until_ready(&node, &client, global.timeout).await?;
        // The profile may have no other address that still works.
        if let Some(mut known) = credentials.profile_nodes().filter(|_| global.node.is_empty()) {
            client.topology().await.during(&step)?;
            if let Err(error) = known.follow(&client) {
                out.warn(
                    WarningCode::NotSaved
                        .with(format!("cannot save the address {} for your profile: {error}", node.client)),
                );
            }
        }
        Ok(())
    };
    rest.await.map_err(Failure::partly)?;
    if changes_client_address && client.node_addresses().len() > 1 {
        // A script stops the next node at once, which may be the last one that a running client knows.
        out.hint(format!("waiting {} s for running clients to learn the address", ADDRESS_REFRESH_INTERVAL.as_secs()));
        tokio::time::sleep(ADDRESS_REFRESH_INTERVAL).await;
    }
    if names_peer_address {
        out.notify(format!(
            "note: nothing has tried {}, because the nodes keep the connections that they have; check that it matches \
             [listen] in the node.toml of {} and its firewall",
            node.peer, node.name
        ));
    }
    Ok(recorded)
}

fn find_planned_node(plan: &Path, which: &str) -> Result<PlannedNode> {
    let nodes = signer::read_inventory(plan)?.nodes;
    let names = nodes.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
    let found = nodes.into_iter().find(|node| node.name == which || which.parse().is_ok_and(|id| node.has_id(id)));
    found.ok_or_else(|| Failure::usage(format!("move node: there is no node {which:?}; the plan has {names}")))
}

fn split_host_and_port(address: &str) -> (&str, u16) {
    address::split(address).unwrap_or((address, 0))
}

/// Returns the host part of the address at which clients reach `node`.
fn client_host(node: &PlannedNode) -> &str {
    split_host_and_port(&node.client).0
}

/// Returns the node `former` with its new client and peer addresses. If both addresses had the same host and no new
/// peer host is given, the peer address follows the new client host.
fn with_new_addresses(former: &PlannedNode, hosts: &NewHosts, args: &NodeMoveArgs) -> PlannedNode {
    let (former_host, client_port) = split_host_and_port(&former.client);
    let (former_peer_host, peer_port) = split_host_and_port(&former.peer);
    let host = hosts.client.as_deref().unwrap_or(former_host);
    let usual_peer_host = if former_peer_host == former_host { host } else { former_peer_host };
    let peer_host = hosts.peer.as_deref().unwrap_or(usual_peer_host);

    let mut node = former.clone();
    node.client = address::join(host, args.client_port.unwrap_or(client_port));
    node.peer = address::join(peer_host, args.peer_port.unwrap_or(peer_port));
    node
}

/// Fails if the node refuses to have its certificates renewed over the network. Without a certificate for its new host,
/// clients could not connect to it after the move.
async fn require_renewable_certificate(node: &PlannedNode, client: &Client) -> Result<()> {
    match tokio::time::timeout(PREFLIGHT_TIMEOUT, client.renew_certificates(&node.client, Vec::new())).await {
        Ok(Err(error)) if error.code == ErrorCode::Invalid => {
            let host = client_host(node);
            let message = format!("move node {}: its certificate does not name {host}: {}", node.name, error.message);
            Err(Failure::local(message).remedy(format!(
                "for a node that runs from a bundle, write {host} as its host in cluster.toml, and run `unibus-node \
                 install cluster.toml`"
            )))
        }
        _ => Ok(()),
    }
}

/// Issues certificates that are valid for the node's new host, and sends them to the node.
async fn issue_certificates_for_new_host(node: &PlannedNode, plan: &Path, client: &Client) -> Result<()> {
    let step = format!("renew the certificates of {}", node.name);
    let RenewCertificatesResponse { node_id, peer_request, client_request, .. } =
        client.renew_certificates(&node.client, Vec::new()).await.during(&step)?;
    if !node.has_id(node_id) {
        let message = format!("{step}: found node {node_id} at {}, expected node {}", node.client, node.id);
        return Err(Failure::local(message).remedy(format!("run this command again with the address of {}", node.name)));
    }
    let keys =
        NodeApplication { host: client_host(node).into(), peer_request, client_request, ..NodeApplication::default() };
    let signed = signer::sign_node_keys(plan, &["--renew", &node.name], &keys).await?;
    client.renew_certificates(&node.client, signed.files).await.during(&step).map(drop)
}

async fn wait_for_certificate(node: &PlannedNode, platform: &TokioPlatform) -> Result<()> {
    let begun = Instant::now();
    while let Err(error) = platform.handshake(&node.client).await {
        if begun.elapsed() > CERTIFICATE_TIMEOUT {
            let message = format!("{} has received its new certificate, but: {}", node.name, error.message);
            return Err(Failure::local(message).remedy("see the node's log for the reason"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn wait_until_ready(node: &PlannedNode, client: &Client, timeout: Duration) -> Result<()> {
    let step = format!("wait for node {}", node.name);
    let begun = Instant::now();
    client.add_nodes(std::slice::from_ref(&node.client));
    loop {
        let status = client.status(None).await.during(&step)?;
        let own = status.nodes.into_iter().find(|other| node.has_id(other.node_id)).unwrap_or_default();
        if is_ready(&own) {
            return Ok(());
        }
        if begun.elapsed() > timeout {
            let why = if own.reachable { own.not_ready.join("; ") } else { "the other nodes do not reach it".into() };
            return Err(Failure::local(format!("{step}: it has its new addresses, but is not ready: {why}")).remedy(
                format!("let the nodes' firewalls pass UDP to and from {}, then check: unibusctl status", node.peer),
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
