//! Runs the calls of one connection on threads of its own. It never calls into its host: results wait in a queue, which
//! the host empties. `docs/internals/bindings.md` specifies the calls and their results.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "the host is not simulated")]

mod batches;
mod calls;
mod connection;
mod consumers;
mod destination;
mod files;
mod handlers;
mod locks;
mod outbox;
mod publishing;
mod reply;
mod request;
mod state;
mod subscribing;
mod wait;

use std::collections::BTreeMap;
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{self, BoxFuture};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use unibus_client::proto::id::RoomId;
use unibus_client::state::StateError;
use unibus_client::{Error, ErrorCode, Unibus, in_trace};

use batches::Batches;
use handlers::Handlers;
use locks::Locks;
pub use outbox::{Outbox, Taken};
use publishing::Lanes;
use reply::{Frame, Replies};
use request::{Call, Input, Request};
use state::States;

/// The version of the functions, calls and results. A host refuses a library of another version.
pub const ABI_VERSION: u32 = 1;
/// A server may fork dozens of workers, and one host thread cannot keep more of these busy.
const THREADS_MAX: usize = 4;

/// One connection with its threads.
pub struct Engine {
    /// `None` once the engine is stopped.
    runtime: Mutex<Option<Runtime>>,
    spawner: Handle,
    shared: Arc<Shared>,
}

/// The state that all calls of an engine share.
struct Shared {
    outbox: Arc<Outbox>,
    bus: OnceLock<Unibus>,
    is_lazy: AtomicBool,
    events: Mutex<connection::Events>,
    is_closed: AtomicBool,
    /// Becomes true when `close` begins. Workers and services then take no more tasks.
    is_draining: watch::Sender<bool>,
    running: Mutex<BTreeMap<u64, Running>>,
    lanes: Lanes,
    /// The wait of the first `close`, whose result every later one shares.
    closing: OnceLock<future::Shared<BoxFuture<'static, Result<(), Error>>>>,
    handlers: Handlers,
    batches: Batches,
    states: States,
    locks: Locks,
    /// Whether each room from which a message has come is encrypted.
    encrypted: Mutex<BTreeMap<RoomId, bool>>,
}

/// A call that has a task of its own.
struct Running {
    task: AbortHandle,
    inputs: mpsc::UnboundedSender<(Input, Bytes)>,
}

/// The means of a running call.
struct Context {
    shared: Arc<Shared>,
    replies: Replies,
    inputs: mpsc::UnboundedReceiver<(Input, Bytes)>,
}

/// Locks a mutex also after a panic, which ends only the call that it happened in.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorCode::Invalid, message)
}

fn closed() -> Error {
    invalid("the connection is closed")
}

/// Awaits work, and turns its panic into an error.
async fn unpanicked<T, E: From<Error>>(work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let bug = "the unibus library has panicked; report this bug with the text on standard error";
    AssertUnwindSafe(work).catch_unwind().await.unwrap_or_else(|_| Err(Error::new(ErrorCode::Internal, bug).into()))
}

impl Engine {
    /// Starts the threads. Nothing is sent before the call `connect`.
    pub fn start(outbox: Outbox) -> io::Result<Self> {
        let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(THREADS_MAX));
        let runtime = Builder::new_multi_thread().worker_threads(threads).thread_name("unibus").enable_all().build()?;
        let shared = Shared {
            outbox: Arc::new(outbox),
            bus: OnceLock::new(),
            is_lazy: AtomicBool::new(false),
            events: Mutex::default(),
            is_closed: AtomicBool::new(false),
            is_draining: watch::Sender::new(false),
            running: Mutex::default(),
            lanes: Lanes::default(),
            closing: OnceLock::new(),
            handlers: Handlers::default(),
            batches: Batches::default(),
            states: States::default(),
            locks: Locks::default(),
            encrypted: Mutex::default(),
        };
        Ok(Self { spawner: runtime.handle().clone(), runtime: Mutex::new(Some(runtime)), shared: Arc::new(shared) })
    }

    /// The queue of results.
    pub fn outbox(&self) -> &Outbox {
        &self.shared.outbox
    }

    /// Begins a call, or gives input to a running one. Never waits.
    pub fn submit(&self, id: u64, json: &[u8], body: Bytes) {
        let _in_runtime = self.spawner.enter();
        let replies = Replies::new(self.shared.outbox.clone(), id);
        match Request::parse(json) {
            Ok(Request::Publish(publish)) => match self.shared.bus() {
                Ok(bus) => self.shared.lanes.publish(bus, publish, body, replies),
                Err(error) => replies.end(Err(error)),
            },
            Ok(Request::Call(call)) => {
                let closing = matches!(call.call, Call::Fetch(_)).then(|| self.shared.locks.subscribe());
                let traceparent = call.traceparent.clone();
                self.begin(id, replies, closing, traceparent, |context| calls::run(*call, body, context));
            }
            Ok(Request::State(call)) => {
                let closing = call.is_lock().then(|| self.shared.locks.subscribe());
                let traceparent = call.traceparent.clone();
                self.begin(id, replies, closing, traceparent, |context| state::run(*call, body, context));
            }
            Ok(Request::Settle(settle)) => self.shared.handlers.settle(settle, body),
            Ok(Request::Input(input)) => {
                // The call may have ended just now, and its host learns that from the queue.
                if let Some(running) = locked(&self.shared.running).get(&id) {
                    drop(running.inputs.send((input, body)));
                }
            }
            Err(error) => {
                // The failure ends the call, also if the request was input for a running one.
                self.cancel(id);
                replies.end(Err(error));
            }
        }
    }

    /// Runs a call in a task. With a receiver in `closing`, its last result is queued before that of a `close`, after
    /// which the host reads no more.
    fn begin<F, E>(
        &self,
        id: u64,
        replies: Replies,
        closing: Option<watch::Receiver<bool>>,
        traceparent: Option<String>,
        call: impl FnOnce(Context) -> F,
    ) where
        F: Future<Output = Result<Frame, E>> + Send + 'static,
        E: From<Error> + Into<StateError> + Send + 'static,
    {
        let (sender, inputs) = mpsc::unbounded_channel();
        let shared = self.shared.clone();
        let work = Box::pin(call(Context { shared: shared.clone(), replies: replies.clone(), inputs }));
        // The task removes its entry, and so must not end before the entry is there.
        let mut running = locked(&self.shared.running);
        let task = tokio::spawn(async move {
            let ended = unpanicked(in_trace(traceparent.as_deref().unwrap_or_default(), work)).await;
            locked(&shared.running).remove(&id);
            replies.end(ended);
            drop(closing);
        });
        running.insert(id, Running { task: task.abort_handle(), inputs: sender });
    }

    /// Ends a call. Results that it has queued still arrive, and a publish goes on.
    pub fn cancel(&self, id: u64) {
        if let Some(running) = locked(&self.shared.running).remove(&id) {
            running.task.abort();
        }
    }

    /// Ends all calls and connections, without waiting for the threads.
    pub fn stop(&self) {
        self.shared.outbox.close();
        if let Some(runtime) = locked(&self.runtime).take() {
            runtime.shutdown_background();
        }
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    fn bus(&self) -> Result<&Unibus, Error> {
        let bus = self.bus.get().filter(|_| !self.is_closed.load(Ordering::Relaxed));
        bus.ok_or_else(closed)
    }

    /// Returns whether a room is encrypted. One that cannot be looked up counts as encrypted, so that no answer to its
    /// messages goes out in plaintext.
    async fn is_encrypted(&self, room: RoomId) -> bool {
        if let Some(known) = locked(&self.encrypted).get(&room) {
            return *known;
        }
        let Some(bus) = self.bus.get() else { return true };
        let is_encrypted = match bus.room_by_id(room).await {
            Ok(found) => found.policy.is_none_or(|policy| policy.encrypt),
            Err(error) if error.is_transient() => return true,
            Err(_) => true,
        };
        locked(&self.encrypted).insert(room, is_encrypted);
        is_encrypted
    }
}
