//! `unibus-node check-config`: finds the problems that would keep a node from starting, without starting it.
#![allow(clippy::disallowed_methods)] // Production only: sockets, names.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::path::Path;

use rustix::fs::FlockOperation;
use unibus_host::input::address;
use unibus_raft_store::identity::{Agreed, LOCK};
use unibus_raft_store::{Identity, StoreConfig};

use super::owner;
use crate::env::listen;
use crate::node::{ProductionEnv, formation};
use crate::setup::resolve::{self, Resolved};
use crate::setup::{config, tls};

/// Checks the configuration `file`, read from `path`, with the current user's permissions. Prints a confirmation, or
/// returns an error that lists all problems.
pub async fn run(path: &Path, file: &config::NodeFile) -> Result<(), String> {
    let mut runs = false;
    let mut problems = Vec::new();
    match resolve::resolve(path, file) {
        Ok(resolved) => {
            runs = is_data_dir_locked(&resolved.data_dir);
            problems.extend(check_surroundings(&resolved, runs));
            problems.extend(owner::check_data_dir_ownership(&resolved.data_dir).err());
            problems.extend(check_data(resolved).await.err());
        }
        Err(found) => problems.extend(found),
    }
    if problems.is_empty() {
        let state = if runs {
            "is running (it has locked its data directory), and would start again with this configuration"
        } else {
            "would start"
        };
        println!("{}: node {} ({}) {state}", path.display(), file.node_id, file.name);
        return Ok(());
    }
    Err(resolve::listed(path, &problems))
}

/// Returns whether a process has locked the data directory, as the node does while it runs.
fn is_data_dir_locked(data_dir: &Path) -> bool {
    let lock = fs::File::open(data_dir.join(LOCK));
    lock.is_ok_and(|lock| rustix::fs::flock(lock, FlockOperation::NonBlockingLockExclusive).is_err())
}

/// Checks that the nodes' host names resolve and that this node's ports can be bound, and returns the problems. `runs`
/// says that the node is already running; ports that are in use are then assumed to be its own.
pub fn check_surroundings(resolved: &Resolved, runs: bool) -> Vec<String> {
    let mut problems = Vec::new();
    for node in &resolved.plan.nodes {
        for address in [&node.peer_address, &node.client_address] {
            let found = address.to_socket_addrs().map(|mut addresses| addresses.next());
            match found {
                Ok(Some(_)) => {}
                Ok(None) => problems.push(format!(
                    "node {} at {address}: the host name does not resolve to an IP address; check DNS or \
                             /etc/hosts",
                    node.name
                )),
                Err(error) => {
                    problems.push(format!("node {} at {address}: {error}; check DNS or /etc/hosts", node.name))
                }
            }
        }
    }
    let taken = |what: &str, address: SocketAddr, error: io::Error| {
        let is_own = runs && error.kind() == io::ErrorKind::AddrInUse;
        (!is_own).then(|| format!("{what} {address}: {error}; {}", listen::remedy(&error)))
    };
    if let Err(error) = listen::udp(resolved.listen_peer) {
        problems.extend(taken("listen.peer (UDP)", resolved.listen_peer, error));
    }
    // Each listener stays open until the last was tried, as two settings may name the same port.
    let mut open = Vec::new();
    for (what, address) in [("listen.client", resolved.listen_client), ("listen.admin", resolved.listen_admin)] {
        match listen::tcp(address) {
            Ok(listener) => open.push(listener),
            Err(error) => problems.extend(taken(what, address, error)),
        }
    }
    problems
}

/// Checks that the data directory belongs to this node and was written with the current settings. If the addresses in
/// `node.toml` were edited, also checks that the certificate matches. Changes nothing in the directory. Must be called
/// within a tokio runtime.
pub async fn check_data(resolved: Resolved) -> Result<(), String> {
    // The store is read through an environment, which needs a network; it sends nothing.
    let resolved = Resolved { listen_peer: (Ipv4Addr::LOCALHOST, 0).into(), ..resolved };
    let (net, plan) = resolved.bind_peer_port()?;
    let env = ProductionEnv::new(net).map_err(|error| format!("start the I/O threads: {error}"))?;
    let dir = &resolved.data_dir;
    let Some(found) = Identity::load(&env, dir).await.map_err(|error| error.to_string())? else { return Ok(()) };
    if (found.cluster, found.node) != (plan.cluster, resolved.node) {
        return Err(format!(
            "data_dir: {} belongs to node {} of cluster {}, expected node {} of cluster {}; set data_dir to this \
             node's own directory",
            dir.display(),
            found.node,
            found.cluster,
            resolved.node,
            plan.cluster
        ));
    }
    if formation::is_edited(&env, dir, &plan).await {
        check_certificate_matches_address(&resolved)?;
    }
    let written = Agreed::load(&env, dir).await.map_err(|error| error.to_string())?;
    let now = Agreed::of(&StoreConfig { groups: plan.groups(), ..resolved.store });
    match written.and_then(|written| written.differs(now)) {
        Some(setting) => Err(format!(
            "{}: found {}, expected {}, which is the value that the data directory {} was created with; this setting \
             must be the same on all nodes and can never change, so set it back to the expected value in node.toml",
            setting.key,
            setting.other,
            setting.one,
            dir.display()
        )),
        None => Ok(()),
    }
}

/// Checks that the certificate of the client port is valid for the node's client address.
fn check_certificate_matches_address(resolved: &Resolved) -> Result<(), String> {
    let own = resolved.plan.node(resolved.node).and_then(|own| address::split(&own.client_address));
    let Some((host, _)) = own else { return Ok(()) };
    let source = &resolved.certificate_source;
    let chain = tls::load_chain(&source.dir.join(&source.files.client_cert)).map_err(|error| error.to_string())?;
    if chain.first().is_some_and(|certificate| tls::is_valid_for(certificate, host)) {
        return Ok(());
    }
    Err(format!(
        "cluster.node.client: found {host} for this node, but its certificate is not valid for that host, so clients \
         cannot connect. Editing node.toml does not change a node's address: write the new host of {} into \
         cluster.toml, and run `unibus-node install cluster.toml`. If the node has already been moved to another host, \
         write that one here",
        resolved.name
    ))
}
