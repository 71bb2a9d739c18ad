//! A long or slow line between clients and nodes. It is a relay, and so needs no privileges.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Bytes that are passed on at a time: 65 ms of the slowest line.
const PIECE_BYTES: usize = 8 << 10;
/// Pieces that may be under way in one direction of a connection.
const PIECES_MAX: usize = 1_024;

/// The properties of each connection through the relay.
pub struct Line {
    round_trip: Duration,
    bytes_per_second: f64,
    carried: AtomicUsize,
}

impl Line {
    /// Creates a line with this rate in each direction.
    pub fn new(round_trip: Duration, bits_per_second: u32) -> Arc<Self> {
        Arc::new(Self { round_trip, bytes_per_second: f64::from(bits_per_second) / 8.0, carried: AtomicUsize::new(0) })
    }

    /// Bytes that all connections have carried in both directions.
    pub fn carried(&self) -> usize {
        self.carried.load(Relaxed)
    }

    /// Passes the connections of a listener on to a port of loopback, until the future is dropped.
    pub async fn relay(self: Arc<Self>, listener: TcpListener, port: u16) {
        let mut connections = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            let Ok(node) = TcpStream::connect(("127.0.0.1", port)).await else { continue };
            if client.set_nodelay(true).and(node.set_nodelay(true)).is_err() {
                continue;
            }
            let (from_client, to_client) = client.into_split();
            let (from_node, to_node) = node.into_split();
            connections.spawn(self.clone().carry(from_client, to_node));
            connections.spawn(self.clone().carry(from_node, to_client));
        }
    }

    async fn carry(self: Arc<Self>, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
        let (sender, mut under_way) = mpsc::channel(PIECES_MAX);
        let line = &*self;
        let send = async move {
            let mut buffer = vec![0; PIECE_BYTES];
            let mut free_at = Instant::now();
            while let Ok(size @ 1..) = from.read(&mut buffer).await {
                free_at = free_at.max(Instant::now()) + Duration::from_secs_f64(size as f64 / line.bytes_per_second);
                if sender.send((free_at + line.round_trip / 2, buffer[..size].to_vec())).await.is_err() {
                    break;
                }
                sleep_until(free_at).await;
            }
        };
        let deliver = async move {
            while let Some((arrival, piece)) = under_way.recv().await {
                sleep_until(arrival).await;
                if to.write_all(&piece).await.is_err() {
                    break;
                }
                line.carried.fetch_add(piece.len(), Relaxed);
            }
        };
        tokio::join!(send, deliver);
    }
}
