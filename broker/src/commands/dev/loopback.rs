//! Nodes on loopback: free ports for them, and what their admin listeners answer.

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

/// The host of all `dev` nodes.
pub const LOOPBACK: &str = "127.0.0.1";
/// The ports for nodes. They lie below those that Linux and macOS give to outgoing connections, which would take the
/// port of a node that is not running.
const PORTS: Range<u16> = 10_000..30_000;
/// A node's three ports, and one that marks them as taken.
const BLOCK_PORTS: u16 = 4;
/// Enough to find a free block when nine of ten are in use.
const CLAIM_ATTEMPTS: usize = 200;
/// Variable from which tokio reads the number of its threads.
const WORKERS_ENV: &str = "TOKIO_WORKER_THREADS";
const PROBE_PATIENCE: Duration = Duration::from_millis(500);

/// The ports of one node.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    /// QUIC, between nodes.
    pub peer: u16,
    /// gRPC, for clients.
    pub client: u16,
    /// HTTP, for monitoring.
    pub admin: u16,
}

impl Ports {
    /// Finds unused ports for each of `nodes`. Until this process ends, no other call returns them, in any process.
    ///
    /// # Errors
    /// When a socket cannot be bound, or nearly all ports are in use.
    pub fn free(nodes: u64) -> io::Result<Vec<Self>> {
        (0..nodes).map(|_| Self::claim_any()).collect()
    }

    fn claim_any() -> io::Result<Self> {
        let blocks = (PORTS.end - PORTS.start) / BLOCK_PORTS;
        let rng = SystemRng::default();
        for _ in 0..CLAIM_ATTEMPTS {
            let block = (rng.next_u64() % u64::from(blocks)) as u16;
            match Self::claim(PORTS.start + block * BLOCK_PORTS) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                outcome => return outcome,
            }
        }
        let first = PORTS.start;
        let last = PORTS.end - 1;
        let why = format!("nearly all ports from {first} to {last} are in use; stop the programs that hold them");
        Err(io::Error::new(io::ErrorKind::AddrInUse, why))
    }

    /// Claims the block of ports that begins at `first`. A node binds its ports later, and releases them while it
    /// restarts; so the block's first port stays bound, as a sign to others that the block is taken.
    fn claim(first: u16) -> io::Result<Self> {
        let claim = UdpSocket::bind((LOOPBACK, first))?;
        let ports = Self { peer: first + 1, client: first + 2, admin: first + 3 };
        UdpSocket::bind((LOOPBACK, ports.peer))?;
        TcpListener::bind((LOOPBACK, ports.client))?;
        TcpListener::bind((LOOPBACK, ports.admin))?;
        std::mem::forget(claim);
        Ok(ports)
    }
}

/// Gives one of `nodes` its share of this machine's cores: more threads than cores would only wake each other.
/// A number of threads that is already set stays.
pub fn share_machine(command: &mut Command, nodes: usize) {
    if std::env::var_os(WORKERS_ENV).is_none() {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        command.env(WORKERS_ENV, (cores / nodes.max(1)).max(1).to_string());
    }
}

/// Asks the node whose admin listener is at `admin` whether it is ready.
///
/// # Errors
/// The reason why it is not ready, in the node's own words if it answers.
pub async fn ready(admin: &str) -> Result<(), String> {
    let probe = async { probe::get(TcpStream::connect(admin).await?, "/readyz", "").await };
    let probe = tokio::time::timeout(PROBE_PATIENCE, probe);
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

        let again = Ports::claim(ports.peer - 1);

        assert_eq!(again.unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
