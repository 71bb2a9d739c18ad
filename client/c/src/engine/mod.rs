//! The engine runs the calls of one connection on its own threads. It never calls into the host, which is the program
//! that has loaded this library. Instead, results wait in a queue that the host empties. `docs/internals/bindings.md`
//! specifies the calls and their results.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "the host is not simulated")]

mod batches;
mod calls;
mod connection;
mod consumers;
mod destination;
mod draining;
mod files;
mod locks;
mod outbox;
mod publishing;
mod reply;
mod request;
mod requesting;
mod service;
mod state;
mod subscribing;
mod tasks;
mod wait;
mod warnings;
mod worker;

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

use batches::FetchState;
use locks::CloseSignal;
pub use outbox::{Outbox, TakeResult};
use reply::{Frame, Replies};
use request::{Call, Input, Request};
use state::RoomStateCache;
use tasks::TaskSources;

/// Version of the library's interface: its functions, calls and results. A host program refuses a library with another
/// version. Each release raises it, because an older library would ignore newer fields without an error.
pub const ABI_VERSION: u32 = 2;
/// Maximum number of an engine's worker threads. A server may fork dozens of processes, and one thread of the host
/// program cannot keep more threads busy.
const THREADS_MAX: usize = 4;

/// One connection to a cluster, with the threads that run the host program's calls.
pub struct Engine {
    /// The tokio runtime that runs the calls; `None` once the engine is stopped.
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
    running_calls: Mutex<BTreeMap<u64, RunningCall>>,
    /// The shared future that waits for pending publishes when the engine closes. The first `close` call creates it,
    /// and later ones get the same result.
    publish_flush: OnceLock<future::Shared<BoxFuture<'static, Result<(), Error>>>>,
    task_sources: TaskSources,
    /// Each running service holds a receiver, so that `close` can wait for them all.
    running_services: watch::Sender<()>,
    batches: FetchState,
    room_states: RoomStateCache,
    close_signal: CloseSignal,
    /// A cache of whether each room is encrypted, for the rooms from which messages have been received.
    is_encrypted_by_room: Mutex<BTreeMap<RoomId, bool>>,
}

/// The handles of a running call: one to abort its task, and one to send it input from the host.
struct RunningCall {
    task: AbortHandle,
    inputs: mpsc::UnboundedSender<(Input, Bytes)>,
}

/// The context of a running call: the engine's state, the queue for its results, and its input from the host.
struct Context {
    shared: Arc<Shared>,
    replies: Replies,
    inputs: mpsc::UnboundedReceiver<(Input, Bytes)>,
}

/// Locks a mutex and ignores poisoning, because a panic must end only the call in which it happened.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn invalid_error(message: impl Into<String>) -> Error {
    Error::new(ErrorCode::Invalid, message)
}

fn closed_error() -> Error {
    invalid_error("the connection is closed")
}

/// Awaits `work`, and turns a panic in it into an `Internal` error.
async fn catch_panic<T, E: From<Error>>(work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let bug = "the unibus library has panicked; report this bug with the text on standard error";
    AssertUnwindSafe(work).catch_unwind().await.unwrap_or_else(|_| Err(Error::new(ErrorCode::Internal, bug).into()))
}

impl Engine {
    /// Starts the engine's threads. Nothing is sent to the cluster before the `connect` call.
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
            running_calls: Mutex::default(),
            publish_flush: OnceLock::new(),
            task_sources: TaskSources::default(),
            running_services: watch::Sender::new(()),
            batches: FetchState::default(),
            room_states: RoomStateCache::default(),
            close_signal: CloseSignal::default(),
            is_encrypted_by_room: Mutex::default(),
        };
        Ok(Self { spawner: runtime.handle().clone(), runtime: Mutex::new(Some(runtime)), shared: Arc::new(shared) })
    }

    /// Returns the queue from which the host takes the results of its calls.
    pub fn outbox(&self) -> &Outbox {
        &self.shared.outbox
    }

    /// Starts the call `id` from a JSON request, or passes input to the running call with that id. Never blocks.
    pub fn submit(&self, id: u64, json: &[u8], body: Bytes) {
        let _in_runtime = self.spawner.enter();
        let replies = Replies::new(self.shared.outbox.clone(), id);
        match Request::parse(json) {
            Ok(Request::Publish(publish)) => match self.shared.bus() {
                Ok(bus) => publishing::publish(bus, publish, body, replies),
                Err(error) => replies.push_final_result(Err(error)),
            },
            Ok(Request::Question(question)) => {
                let traceparent = question.traceparent.clone();
                let call = |context| requesting::run_request(*question, body, context);
                self.spawn_call(id, replies, None, traceparent, call);
            }
            Ok(Request::Call(call)) => {
                let closing = matches!(call.call, Call::Fetch(_)).then(|| self.shared.close_signal.subscribe());
                let traceparent = call.traceparent.clone();
                self.spawn_call(id, replies, closing, traceparent, |context| calls::run_call(*call, context));
            }
            Ok(Request::State(call)) => {
                let closing = call.is_lock().then(|| self.shared.close_signal.subscribe());
                let traceparent = call.traceparent.clone();
                self.spawn_call(id, replies, closing, traceparent, |context| {
                    state::run_state_call(*call, body, context)
                });
            }
            Ok(Request::Settle(settle)) => {
                if let Some(source) = self.shared.task_sources.get(id) {
                    source.settle(settle, body);
                }
            }
            Ok(Request::Part(part)) => {
                if let Some(source) = self.shared.task_sources.get(id) {
                    source.add_part(part.task, body);
                }
            }
            Ok(Request::Input(input)) => {
                // The host may ask for the next job before the call has read this input.
                if let Input::Drain = input
                    && let Some(source) = self.shared.task_sources.get(id)
                {
                    source.drain();
                }
                // The call may have ended just now, and its host learns that from the queue.
                if let Some(running) = locked(&self.shared.running_calls).get(&id) {
                    drop(running.inputs.send((input, body)));
                }
            }
            Err(error) => {
                // The failure ends the call, also if the request was input for a running one.
                self.cancel(id);
                replies.push_final_result(Err(error));
            }
        }
    }

    /// Begins the next task of the worker or service `id`, and writes its frame to `buffer`. Returns the frame's size
    /// in bytes, or 0 if there is no task. A frame that is larger than the buffer is kept for the next call. Never blocks.
    pub fn take_task(&self, id: u64, buffer: &mut [u8]) -> usize {
        let _in_runtime = self.spawner.enter();
        self.shared.task_sources.get(id).map_or(0, |source| source.take(buffer))
    }

    /// Runs a call in its own task. If `closing` is given, the engine's `close` waits until this call's final result is
    /// queued, because the host program stops reading results after that of `close`.
    fn spawn_call<F, E>(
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
        let mut running = locked(&self.shared.running_calls);
        let task = tokio::spawn(async move {
            let ended = catch_panic(in_trace(traceparent.as_deref().unwrap_or_default(), work)).await;
            locked(&shared.running_calls).remove(&id);
            replies.push_final_result(ended);
            drop(closing);
        });
        running.insert(id, RunningCall { task: task.abort_handle(), inputs: sender });
    }

    /// Cancels the call `id`. Results that it has already queued are still delivered, and a publish is not cancelled.
    pub fn cancel(&self, id: u64) {
        if let Some(running) = locked(&self.shared.running_calls).remove(&id) {
            running.task.abort();
        }
        let _in_runtime = self.spawner.enter();
        self.shared.task_sources.close(id);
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
        bus.ok_or_else(closed_error)
    }

    /// Returns whether a room is encrypted, or `None` if it has not been looked up.
    fn is_known_encrypted(&self, room: RoomId) -> Option<bool> {
        locked(&self.is_encrypted_by_room).get(&room).copied()
    }

    /// Returns whether a room is encrypted. If the lookup fails, the room counts as encrypted, so that no reply to its
    /// messages is sent in plaintext.
    async fn is_encrypted(&self, room: RoomId) -> bool {
        if let Some(known) = self.is_known_encrypted(room) {
            return known;
        }
        let Some(bus) = self.bus.get() else { return true };
        let is_encrypted = match bus.room_by_id(room).await {
            Ok(found) => found.policy.is_none_or(|policy| policy.encrypt),
            Err(error) if error.is_transient() => return true,
            Err(_) => true,
        };
        locked(&self.is_encrypted_by_room).insert(room, is_encrypted);
        is_encrypted
    }
}
