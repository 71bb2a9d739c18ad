//! Helpers for running nodes on the loopback interface: finding free ports, sharing the CPU cores, and checking
//! readiness.

use std::io;
use std::net::{TcpListener, UdpSocket};
use std::num::NonZero;
use std::ops::Range;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::process::Command;
use unibus_raft_store::env::Rng;

use crate::commands::probe;
use crate::env::SystemRng;

/// The IP address on which all `dev` nodes listen.
pub const LOOPBACK: &str = "127.0.0.1";
/// The range from which the nodes' ports are chosen. It lies below the ephemeral ports of Linux and macOS, because an
/// outgoing connection could otherwise take the port of a stopped node.
const PORT_RANGE: Range<u16> = 10_000..30_000;
/// Number of consecutive ports reserved per node: the node's three ports, and one that marks the block as taken.
const PORTS_PER_BLOCK: u16 = 4;
/// Number of random port blocks to try: enough to find a free block when nine of ten are in use.
const CLAIM_ATTEMPTS: usize = 200;
/// The environment variable that sets the number of tokio's worker threads.
const WORKERS_ENV: &str = "TOKIO_WORKER_THREADS";
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The ports of one node.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    /// UDP port for QUIC between the nodes.
    pub peer: u16,
    /// TCP port for gRPC clients.
    pub client: u16,
    /// TCP port for health checks and metrics over HTTP.
    pub admin: u16,
}

impl Ports {
    /// Finds unused ports for each of `nodes`. Until this process ends, no other call returns them, in any process.
    ///
    /// # Errors
    /// When a socket cannot be bound, or nearly all ports are in use.
    pub fn free(nodes: u64) -> io::Result<Vec<Self>> {
        (0..nodes).map(|_| Self::claim_random_block()).collect()
    }

    fn claim_random_block() -> io::Result<Self> {
        let blocks = (PORT_RANGE.end - PORT_RANGE.start) / PORTS_PER_BLOCK;
        let rng = SystemRng::default();
        for _ in 0..CLAIM_ATTEMPTS {
            let block = (rng.next_u64() % u64::from(blocks)) as u16;
            match Self::claim_block(PORT_RANGE.start + block * PORTS_PER_BLOCK) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                outcome => return outcome,
            }
        }
        let first = PORT_RANGE.start;
        let last = PORT_RANGE.end - 1;
        let why = format!("nearly all ports from {first} to {last} are in use; stop the programs that hold them");
        Err(io::Error::new(io::ErrorKind::AddrInUse, why))
    }

    /// Reserves the block of ports that begins at `first`. The node binds its own ports only later, and releases them
    /// while it restarts. The block's first port therefore stays bound, to show other processes that the block is
    /// taken.
    fn claim_block(first: u16) -> io::Result<Self> {
        let claim = UdpSocket::bind((LOOPBACK, first))?;
        let ports = Self { peer: first + 1, client: first + 2, admin: first + 3 };
        UdpSocket::bind((LOOPBACK, ports.peer))?;
        TcpListener::bind((LOOPBACK, ports.client))?;
        TcpListener::bind((LOOPBACK, ports.admin))?;
        std::mem::forget(claim);
        Ok(ports)
    }
}

/// Limits the worker threads of a node's `command` to an equal share of this machine's cores among `nodes` nodes. More
/// threads than cores would only wake each other. Does nothing if `TOKIO_WORKER_THREADS` is already set.
pub fn share_machine(command: &mut Command, nodes: usize) {
    if std::env::var_os(WORKERS_ENV).is_none() {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        command.env(WORKERS_ENV, (cores / nodes.max(1)).max(1).to_string());
    }
}

/// Asks the node whose admin listener is at `admin` whether it is ready.
///
/// # Errors
/// The reason why the node is not ready: its own response, or the connection error.
pub async fn ready(admin: &str) -> Result<(), String> {
    let probe = async { probe::http_get(TcpStream::connect(admin).await?, "/readyz", "").await };
    let probe = tokio::time::timeout(PROBE_TIMEOUT, probe);
    let answer = probe.await.map_err(|_| "no answer".to_owned())?.map_err(|error| error.to_string())?;
    if answer.status == 200 { Ok(()) } else { Err(answer.body) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_not_those_of_outgoing_connections() {
        for Ports { peer, client, admin } in Ports::free(5).unwrap() {
            assert!([peer, client, admin].iter().all(|port| (1024..32_768).contains(port)), "{peer} {client} {admin}");
        }
    }

    #[test]
    fn ports_that_no_node_has_bound_yet_are_not_handed_out_again() {
        let ports = Ports::free(1).unwrap()[0];

        let again = Ports::claim_block(ports.peer - 1);

        assert_eq!(again.unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
