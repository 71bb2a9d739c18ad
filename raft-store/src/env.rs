//! The environment: a node's only access to the outside world.
//!
//! All code between the gRPC adapter and the disk is generic over one [`Env`]. In production that is tokio,
//! QUIC, files on an I/O thread and the system clock (`unibus-broker`); in the simulation it is a seeded
//! runtime, an in-memory network and a disk that forgets unsynced bytes (`unibus-chaos`). One seed can
//! therefore replay a whole cluster, as long as simulated code reaches clocks, randomness, sockets and files
//! only through [`Env`] (`clippy.toml` lists what is refused).
//!
//! `tokio::sync::{mpsc, oneshot, Mutex, Semaphore}` are fine (they wake in order); `watch` and
//! `Notify` are not: use `<E::Rt as AsyncRuntime>::Watch`. `select!` must be biased.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::io;
use std::path::Path;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use unibus_proto::id::NodeId;

use crate::tree::Trees;

pub use openraft_rt::{
    AsyncRuntime, Instant, Mpsc, MpscReceiver, MpscSender, Oneshot, OneshotSender, Watch, WatchReceiver, WatchSender,
};

/// Gives a node its runtime, network, disk, clock and randomness. It is cheap to clone.
pub trait Env: Clone + Send + Sync + 'static {
    /// The async runtime, which provides tasks, timers and channels.
    type Rt: AsyncRuntime;
    /// Framed streams to the other nodes.
    type Net: Net;
    /// The file system that holds the node's files.
    type Disk: Disk;
    /// Opens the ordered key-value maps on disk (trees) that store the state machine's rows.
    type Trees: Trees;
    /// The source of wall-clock time and monotonic time.
    type Clock: Clock;
    /// The source of random bytes for ids, nonces and jitter.
    type Rng: Rng;

    /// Returns the network to the other nodes.
    fn net(&self) -> &Self::Net;
    /// Returns the node's file system.
    fn disk(&self) -> &Self::Disk;
    /// Returns the factory that opens trees (ordered key-value maps) on the node's file system.
    fn trees(&self) -> Self::Trees;
    /// Returns the node's clock.
    fn clock(&self) -> &Self::Clock;
    /// Returns the node's source of random bytes.
    fn rng(&self) -> &Self::Rng;
    /// Returns the internal limits of the state machine. Only simulations override the defaults.
    fn limits(&self) -> unibus_machine::Limits {
        unibus_machine::Limits::default()
    }
}

/// The type of a monotonic point in time in the environment `E`.
pub type InstantOf<E> = <<E as Env>::Rt as AsyncRuntime>::Instant;

/// Spawns a detached task on the environment's runtime.
pub fn spawn<E: Env>(future: impl Future<Output = ()> + Send + 'static) {
    drop(<E::Rt as AsyncRuntime>::spawn(future));
}

/// Sleeps on the environment's clock.
pub async fn sleep<E: Env>(duration: Duration) {
    <E::Rt as AsyncRuntime>::sleep(duration).await;
}

/// Sleeps for about `period`, and wakes together with other periodic tasks, so that an idle process wakes
/// only once for all of them.
pub async fn pause<E: Env>(period: Duration) {
    // A runtime may round times up to its ticks; a time just before a tick becomes that tick.
    <E::Rt as AsyncRuntime>::sleep_until(now::<E>() + period * 9 / 10).await;
}

/// Runs `future` for at most `duration`; `None` if the time ran out.
pub async fn timeout<E: Env, T>(duration: Duration, future: impl Future<Output = T> + Send) -> Option<T> {
    <E::Rt as AsyncRuntime>::timeout(duration, future).await.ok()
}

/// Yields once, so that all other ready tasks on this thread run first.
pub async fn go_last() {
    let mut has_waited = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        // A task that wakes itself while it runs is queued behind the others.
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// The current monotonic time.
pub fn now<E: Env>() -> InstantOf<E> {
    <InstantOf<E> as Instant>::now()
}

/// A source of wall-clock time, and of monotonic time that keeps running while the machine is suspended.
pub trait Clock: Clone + Send + Sync + 'static {
    /// Wall-clock time in milliseconds since the Unix epoch. May jump in either direction.
    fn now_ms(&self) -> u64;

    /// Returns the time since a fixed moment, such as the machine's boot. It never decreases, and unlike [`now`] it
    /// keeps running while the machine is suspended. Use it for leases and other limits that must hold in real time.
    fn since_boot(&self) -> Duration;
}

/// A source of random bytes. In production it is cryptographically secure.
pub trait Rng: Clone + Send + Sync + 'static {
    /// Fills `buffer` with random bytes.
    fn fill(&self, buffer: &mut [u8]);

    /// Returns a uniformly distributed random 64-bit integer.
    fn next_u64(&self) -> u64 {
        let mut buffer = [0; 8];
        self.fill(&mut buffer);
        u64::from_le_bytes(buffer)
    }
}

/// The mode in which a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading only.
    Read,
    /// Opens an existing file for reading and writing.
    Write,
    /// Creates a file for reading and writing, and fails if it exists.
    CreateNew,
    /// Opens a file for reading and writing, and creates it if it is missing.
    Create,
    /// Creates a file or empties an existing one, for reading and writing.
    Truncate,
}

/// The file system of one node.
///
/// Creating, renaming or removing a file is durable only after [`Disk::sync_dir`] on its directory. Written bytes are
/// durable only after [`DiskFile::sync_data`]. A failed sync is never retried: the caller stops the process, because
/// the kernel may already have dropped the unwritten pages (Rebello et al., ATC 2020).
pub trait Disk: Clone + Send + Sync + 'static {
    /// An open file.
    type File: DiskFile;
    /// A lock on a directory, held while this process uses it.
    type Lock: Send + Sync + 'static;

    /// Opens or creates a file.
    fn open(&self, path: &Path, mode: OpenMode) -> impl Future<Output = io::Result<Self::File>> + Send;
    /// Creates a directory (mode 0700) and its parents; not an error if it exists.
    fn create_dir_all(&self, path: &Path) -> impl Future<Output = io::Result<()>> + Send;
    /// The names (not paths) in a directory, sorted.
    fn list(&self, path: &Path) -> impl Future<Output = io::Result<Vec<String>>> + Send;
    /// True if a file or directory of this name exists.
    fn exists(&self, path: &Path) -> impl Future<Output = io::Result<bool>> + Send;
    /// Renames atomically, replacing a file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> impl Future<Output = io::Result<()>> + Send;
    /// Removes a file.
    fn remove_file(&self, path: &Path) -> impl Future<Output = io::Result<()>> + Send;
    /// Removes a directory and everything in it; not an error if it does not exist.
    fn remove_dir_all(&self, path: &Path) -> impl Future<Output = io::Result<()>> + Send;
    /// Fsyncs a directory, which makes the creation, renaming and removal of its files durable.
    fn sync_dir(&self, path: &Path) -> impl Future<Output = io::Result<()>> + Send;
    /// Takes an exclusive lock on the file at `path`, which is created if missing; `WouldBlock` if another
    /// process holds it.
    fn lock(&self, path: &Path) -> impl Future<Output = io::Result<Self::Lock>> + Send;
    /// Free bytes on the file system that holds `path`.
    fn free_bytes(&self, path: &Path) -> impl Future<Output = io::Result<u64>> + Send;
    /// Returns how many more files and sockets this process may open, or `None` if that is unlimited or unknown.
    fn free_descriptors(&self) -> Option<u64> {
        None
    }
    /// Returns the total size in bytes of the files below `path`. Files that vanish or cannot be read are skipped.
    fn used_bytes(&self, path: &Path) -> impl Future<Output = u64> + Send {
        used_bytes(self, path)
    }
}

async fn used_bytes<D: Disk>(disk: &D, path: &Path) -> u64 {
    let (mut sum, mut left) = (0, vec![path.to_owned()]);
    while let Some(path) = left.pop() {
        if let Ok(names) = disk.list(&path).await {
            left.extend(names.iter().map(|name| path.join(name)));
        } else if let Ok(file) = disk.open(&path, OpenMode::Read).await {
            sum += file.len().await.unwrap_or(0);
        }
    }
    sum
}

/// Creates a directory and its parents so that they survive a power cut, by syncing the parent of each new directory.
pub async fn create_dir_durable(disk: &impl Disk, path: &Path) -> io::Result<()> {
    let mut missing = vec![];
    for dir in path.ancestors().filter(|dir| !dir.as_os_str().is_empty()) {
        if disk.exists(dir).await? {
            break;
        }
        missing.push(dir);
    }
    disk.create_dir_all(path).await?;
    for dir in missing.into_iter().rev() {
        if let Some(parent) = dir.parent() {
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            disk.sync_dir(parent).await?;
        }
    }
    Ok(())
}

/// Atomically and durably creates or replaces a small file.
pub async fn write_whole(disk: &impl Disk, dir: &Path, name: &str, bytes: Bytes) -> io::Result<()> {
    let tmp = dir.join(format!("{name}.tmp"));
    let file = disk.open(&tmp, OpenMode::Truncate).await?;
    file.write_at_sync(0, vec![bytes]).await?;
    disk.rename(&tmp, &dir.join(name)).await?;
    disk.sync_dir(dir).await
}

/// Number of bytes that are cut off a large file at a time while it is deleted. A pause follows each cut, because a
/// disk may block other I/O while it discards freed blocks (ext4 mounted with `discard`: 28 ms for 64 MiB).
pub const CUT_BYTES: u64 = 1 << 20;
const TRUNCATE_STEP_PAUSE: Duration = Duration::from_millis(10);

/// Removes a file by truncating it in small steps, so that a large file does not stall the disk. If `go_on` returns
/// false, stops early and leaves the rest of the file.
pub async fn remove_in_steps<E: Env>(disk: &E::Disk, path: &Path, go_on: impl Fn() -> bool + Send) -> io::Result<()> {
    let file = disk.open(path, OpenMode::Write).await?;
    let mut bytes = file.len().await?;
    while bytes > CUT_BYTES {
        bytes -= CUT_BYTES;
        file.set_len(bytes).await?;
        sleep::<E>(TRUNCATE_STEP_PAUSE).await;
        if !go_on() {
            return Ok(());
        }
    }
    disk.remove_file(path).await
}

/// An open file. Clones share the handle, which stays valid across a rename. Writes to one file must not run
/// concurrently.
#[allow(clippy::len_without_is_empty, reason = "asking is I/O, and nobody asks for emptiness")]
pub trait DiskFile: Clone + Send + Sync + 'static {
    /// Writes `parts` one after another, from `offset` on. Durable only after a sync.
    fn write_at(&self, offset: u64, parts: Vec<Bytes>) -> impl Future<Output = io::Result<()>> + Send;
    /// Runs [`write_at`](Self::write_at) and then [`sync_data`](Self::sync_data), in a single trip to the I/O thread.
    fn write_at_sync(&self, offset: u64, parts: Vec<Bytes>) -> impl Future<Output = io::Result<()>> + Send;
    /// Reads exactly `len` bytes from `offset`; `UnexpectedEof` if the file is shorter.
    fn read_at(&self, offset: u64, len: usize) -> impl Future<Output = io::Result<Bytes>> + Send;
    /// The file's length in bytes.
    fn len(&self) -> impl Future<Output = io::Result<u64>> + Send;
    /// Truncates the file to `len` bytes, or extends it with zeros.
    fn set_len(&self, len: u64) -> impl Future<Output = io::Result<()>> + Send;
    /// Reserves space up to `len` bytes and extends the file to it (`fallocate`).
    fn allocate(&self, len: u64) -> impl Future<Output = io::Result<()>> + Send;
    /// Makes the bytes written so far durable (`fdatasync`).
    fn sync_data(&self) -> impl Future<Output = io::Result<()>> + Send;
    /// Asks the system to start writing `len` bytes from `offset`, so that a later sync finds little to do.
    /// Only a hint: it makes nothing durable.
    fn writeback(&self, _offset: u64, _len: u64) -> impl Future<Output = io::Result<()>> + Send {
        std::future::ready(Ok(()))
    }
}

/// The priority class of a stream between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// For small, urgent messages: votes, heartbeats and the exchange of clock readings.
    Control,
    /// For log replication and forwarded commands.
    Log,
    /// For large transfers that are not urgent, such as snapshots. They use a connection of their own.
    Bulk,
}

/// A failure of a stream between two nodes. The remote side may or may not have received what was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NetError {
    /// No connection to the peer; nothing of this stream was delivered.
    Unreachable(String),
    /// The stream broke; what was sent may or may not have been delivered.
    Closed(String),
    /// A frame was above the size limit, or malformed in another way.
    Malformed(String),
}

impl fmt::Display for NetError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(why) => write!(f, "peer unreachable: {why}"),
            Self::Closed(why) => write!(f, "stream closed: {why}"),
            Self::Malformed(why) => write!(f, "malformed frame: {why}"),
        }
    }
}

impl std::error::Error for NetError {}

/// The transport's measurements of the path to a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct PathStats {
    /// The shortest smoothed round trip of the last few seconds.
    pub round_trip: Duration,
    /// The share of recent packets that were lost, from 0 to 1.
    pub loss: f64,
    /// Bytes per second that this node has recently sent.
    pub send_rate: u64,
}

impl PathStats {
    /// Creates the statistics of a network path from its round-trip time, its packet loss (0 to 1) and its send rate in
    /// bytes per second.
    pub fn new(round_trip: Duration, loss: f64, send_rate: u64) -> Self {
        Self { round_trip, loss, send_rate }
    }
}

/// The result of [`FrameRx::recv_or_progress`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Received {
    /// The next frame; `None` after the peer has finished the stream.
    Frame(Option<Bytes>),
    /// This many more bytes of a frame have arrived, but the frame is not complete yet.
    Progress(usize),
}

/// A bidirectional stream of frames, as its two halves.
pub type Duplex<N> = (<N as Net>::Tx, <N as Net>::Rx);

/// Carries streams of frames between nodes, which are identified by their authenticated node ids. Production uses QUIC.
///
/// A frame arrives whole, in order and unaltered, or the stream ends. The first frame of every stream is a `StreamOpen`
/// (see [`crate::stream`]), with which both sides check that they belong to the same cluster.
pub trait Net: Clone + Send + Sync + 'static {
    /// The sending half of a stream.
    type Tx: FrameTx;
    /// The receiving half of a stream.
    type Rx: FrameRx;

    /// Opens a stream to `peer`, connecting first if there is no connection.
    fn connect(&self, peer: NodeId, lane: Lane) -> impl Future<Output = Result<Duplex<Self>, NetError>> + Send;
    /// Waits for the next stream that a peer opens, and returns it with the peer's authenticated node id. An
    /// error means that the network was shut down.
    fn accept(&self) -> impl Future<Output = Result<(NodeId, Duplex<Self>), NetError>> + Send;
    /// Sets the members and their addresses. Connections to nodes that are no longer members are cut.
    /// Networks that find nodes by id alone ignore this.
    fn set_peers(&self, peers: BTreeMap<NodeId, String>) {
        drop(peers);
    }
    /// Returns the latest measurements of the network path to a peer, or `None` before the first connection. They tune
    /// timeouts and windows, but correctness does not depend on them.
    fn path(&self, _peer: NodeId) -> Option<PathStats> {
        None
    }
}

/// The sending half of a stream.
pub trait FrameTx: Send + Sync + 'static {
    /// Sends one frame made of `parts`; waits while the peer's window is full.
    fn send(&mut self, parts: Vec<Bytes>) -> impl Future<Output = Result<(), NetError>> + Send;
    /// Sends a frame that the transport may compress against the previous frame sent with this method. The frame must
    /// hold no secrets, since its compressed length reveals something about its content.
    fn send_repetitive(&mut self, frame: Bytes) -> impl Future<Output = Result<(), NetError>> + Send {
        self.send(vec![frame])
    }
    /// Ends the stream gracefully. Dropping the sender without this call resets the stream.
    fn finish(&mut self) -> impl Future<Output = Result<(), NetError>> + Send;
}

/// The receiving half of a stream.
pub trait FrameRx: Send + Sync + 'static {
    /// Waits for the next frame; `None` after the peer has finished the stream. Cancel safe.
    fn recv(&mut self) -> impl Future<Output = Result<Option<Bytes>, NetError>> + Send;
    /// Like [`recv`](Self::recv), but may also return when only a part of a frame has arrived.
    fn recv_or_progress(&mut self) -> impl Future<Output = Result<Received, NetError>> + Send {
        async { self.recv().await.map(Received::Frame) }
    }
}
