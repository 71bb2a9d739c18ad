//! Nodes on loopback: free ports for them, and what their admin listeners answer.

use std::io;
use std::net::{TcpListener, UdpSocket};
use std::num::NonZero;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::process::Command;

use crate::commands::probe;

/// The host of all `dev` nodes.
pub const LOOPBACK: &str = "127.0.0.1";
/// Variable from which tokio reads the number of its threads.
const WORKERS_ENV: &str = "TOKIO_WORKER_THREADS";
/// Variable from which the C library reads the number of its heaps. By default each thread has one and keeps freed
/// memory in it: a node with 100,000 rooms takes a fifth more memory (docs/reference/performance.md).
const HEAPS_ENV: &str = "MALLOC_ARENA_MAX";
/// One heap for the workers, one for the disk threads.
const HEAPS: &str = "2";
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
    /// Finds unused ports for each of `nodes`.
    ///
    /// # Errors
    /// When a socket cannot be bound.
    pub fn free(nodes: u64) -> io::Result<Vec<Self>> {
        // All sockets stay open until the last port is found, so that no port is found twice.
        let (mut held_tcp, mut held_udp) = (Vec::new(), Vec::new());
        let mut tcp = || {
            let listener = TcpListener::bind((LOOPBACK, 0))?;
            let port = listener.local_addr()?.port();
            held_tcp.push(listener);
            io::Result::Ok(port)
        };
        let mut found = Vec::new();
        for _ in 0..nodes {
            let socket = UdpSocket::bind((LOOPBACK, 0))?;
            found.push(Self { peer: socket.local_addr()?.port(), client: tcp()?, admin: tcp()? });
            held_udp.push(socket);
        }
        Ok(found)
    }
}

/// Gives one of `nodes` its share of this machine's cores: more threads than cores would only wake each other.
/// Variables that are already set stay.
pub fn share_machine(command: &mut Command, nodes: usize) {
    if std::env::var_os(WORKERS_ENV).is_none() {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        command.env(WORKERS_ENV, (cores / nodes.max(1)).max(1).to_string());
    }
    if std::env::var_os(HEAPS_ENV).is_none() {
        command.env(HEAPS_ENV, HEAPS);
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
