//! Parses the requests of the host program, which are JSON objects whose field `op` names the operation.

use bytes::Bytes;
use serde::Deserialize;
use unibus_client::proto::position::Sequence;
use unibus_client::proto::v1::RoomRetention;
use unibus_client::proto::v1::{Header, RoomRole};
use unibus_client::{Error, Message, Start};

use super::batches::{Fetch, SettleJobs};
use super::connection::Connect;
use super::consumers::{Consumer, ConsumerSpec, DeadLetterListing, DeadLetterSelection};
use super::destination::Destination;
use super::files::PutFile;
use super::invalid_error;
use super::requesting::Question;
use super::state::StateCall;

/// Names and values of headers, in their order.
pub type Headers = Vec<(String, String)>;

/// A parsed request from the host program.
pub enum Request {
    /// A publish, which keeps its order among the publishes to the same room.
    Publish(Publish),
    /// A request to a service.
    Question(Box<Question>),
    /// A call that runs in its own task, independently of other calls.
    Call(Box<CallEnvelope>),
    /// A call on keys, locks or schedules.
    State(Box<StateCall>),
    /// Input for the running call that has the request's id.
    Input(Input),
    /// The result of a job or request that the host's handler has processed.
    Settle(Settle),
    /// A part of the answer that the host's handler is making.
    Part(Part),
}

impl Request {
    /// Parses a JSON request from the host program. Its field `op` selects the kind of request.
    pub fn parse(json: &[u8]) -> Result<Self, Error> {
        #[derive(Deserialize)]
        struct RequestKindField<'a> {
            op: &'a str,
        }

        let op = serde_json::from_slice::<RequestKindField>(json).map_or("call", |named| named.op);
        let parsed = match op {
            "publish" => serde_json::from_slice(json).map(Self::Publish),
            "request" => serde_json::from_slice(json).map(Self::Question),
            "settle" => serde_json::from_slice(json).map(Self::Settle),
            "part" => serde_json::from_slice(json).map(Self::Part),
            "credit" | "drain" | "write" | "finish" | "release" => serde_json::from_slice(json).map(Self::Input),
            _ if op.starts_with("state_") => serde_json::from_slice(json).map(Self::State),
            _ => serde_json::from_slice(json).map(Self::Call),
        };
        parsed.map_err(|error| invalid_error(format!("{op}: an argument is invalid: {error}")))
    }
}

/// The arguments of the `publish` call. The message's body is the request's binary body.
#[derive(Deserialize)]
pub struct Publish {
    pub to: Destination,
    #[serde(default)]
    pub headers: Headers,
    pub id: Option<String>,
    /// True if other content under `id` is acknowledged as a duplicate, and is no error.
    pub keep_first: Option<bool>,
    pub ttl_ms: Option<u64>,
    /// The time for which the cluster holds the message.
    pub delay_ms: Option<u64>,
    /// The time until which the cluster holds the message, in milliseconds since the Unix epoch.
    pub at_ms: Option<u64>,
    /// The position of the message to which this one replies.
    pub reply_to: Option<String>,
    pub traceparent: Option<String>,
    pub tracestate: Option<String>,
}

/// A call from the host program, with its trace context and optionally the room that it expects (`pinned`). The call
/// fails if that room was replaced by another with the same subject.
#[derive(Deserialize)]
pub struct CallEnvelope {
    #[serde(flatten)]
    pub call: Call,
    pub pinned: Option<Destination>,
    pub traceparent: Option<String>,
    pub tracestate: Option<String>,
}

/// The W3C trace context of a call.
pub struct Trace {
    pub traceparent: Option<String>,
    pub tracestate: Option<String>,
}

impl Trace {
    /// Adds the trace context to the headers of a message.
    pub fn attach(&self, message: Message) -> Message {
        message.with_trace(self.traceparent.as_deref().unwrap_or_default(), self.tracestate.as_deref())
    }
}

/// The calls of the host program, except `publish`, `request` and those on keys, locks and schedules.
#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Call {
    Connect(Connect),
    WaitConnected,
    Events,
    Health {
        timeout_ms: u64,
    },
    Stats,
    TestUser {
        cluster: String,
        prefix: String,
        name: String,
    },
    Close {
        timeout_ms: u64,
    },
    Room {
        room: String,
    },
    EnsureRoom {
        room: String,
        encrypted: bool,
        stored: Option<bool>,
        signed: Option<bool>,
        share_history: Option<bool>,
        private: Option<bool>,
        retention: Option<Retention>,
        work_queue: Option<bool>,
        id_window_ms: Option<u64>,
    },
    RemoveRoom {
        room: String,
    },
    ListRooms {
        filter: Option<String>,
    },
    Members {
        room: String,
    },
    AddMember {
        room: String,
        user: String,
        role: Role,
    },
    RemoveMember {
        room: String,
        user: String,
    },
    Subscribe {
        filter: String,
        start: Position,
        after: Option<String>,
        until_end: bool,
    },
    Work(Work),
    Fetch(Fetch),
    SettleJobs(SettleJobs),
    EnsureConsumer(ConsumerSpec),
    Backlog(Consumer),
    DeadLetters(DeadLetterListing),
    RetryDead(DeadLetterSelection),
    DropDead(DeadLetterSelection),
    Serve {
        to: Destination,
        parallel: usize,
        direct: Option<bool>,
        timeout_ms: Option<u64>,
    },
    PutFile(PutFile),
    GetFile {
        room: String,
        sequence: u64,
    },
}

/// The limits of a room. At those on size and count, a work queue makes its publishers wait.
#[derive(Deserialize)]
pub struct Retention {
    age_ms: Option<u64>,
    bytes: Option<u64>,
    messages: Option<u64>,
}

impl From<Retention> for RoomRetention {
    fn from(Retention { age_ms, bytes, messages }: Retention) -> Self {
        Self { max_age_ms: age_ms.unwrap_or(0), max_bytes: bytes.unwrap_or(0), max_messages: messages.unwrap_or(0) }
    }
}

/// The arguments of the `work` call: the worker's settings, and those of the consumer to create if it does not exist.
#[derive(Deserialize)]
pub struct Work {
    #[serde(flatten)]
    pub setup: ConsumerSpec,
    pub parallel: usize,
    pub prefetch: Option<usize>,
    pub in_order: Option<bool>,
    pub content_max: Option<u64>,
    pub until_empty: bool,
}

/// A message from the host program to a call that is already running.
#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Input {
    /// The host has consumed this many bytes of frames, so the call may queue that many more.
    Credit { bytes: usize },
    /// Tells a worker or service to take no more tasks, and to end once its running handlers have finished. Tells a
    /// fetch that the program has not seen its jobs.
    Drain,
    /// Supplies the next piece of a file that is being uploaded. The piece is the request's binary body.
    Write,
    /// Tells an upload that the file is complete.
    Finish,
    /// Tells the call that holds a lock to release it.
    Release,
}

/// The arguments of `part`, whose binary body is the next part of the answer to a request.
#[derive(Deserialize)]
pub struct Part {
    pub task: u64,
}

/// The arguments of `settle`, with which the host program reports the result of a job or request. For a service, the
/// binary body that comes with them is the rest of the reply, after its parts.
#[derive(Deserialize)]
pub struct Settle {
    pub task: u64,
    pub outcome: Outcome,
    /// The reason why the handler failed.
    #[serde(default)]
    pub reason: String,
    /// Replaces the consumer's retry delay for a job that has failed.
    pub delay_ms: Option<u64>,
    #[serde(default)]
    pub headers: Headers,
}

/// The result of the host's handler: success, a failure to retry, a dead letter, or a job that goes back uncounted.
#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Done,
    Failed,
    Dead,
    Release,
}

/// A member's role in a room, as the host names it in JSON.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    Reader,
    Member,
    Admin,
}

impl From<Role> for RoomRole {
    fn from(role: Role) -> Self {
        match role {
            Role::Reader => Self::Reader,
            Role::Member => Self::Member,
            Role::Admin => Self::Admin,
        }
    }
}

/// The point in a room at which a subscription or a new consumer starts reading.
#[derive(Clone, Copy, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "snake_case")]
pub enum Position {
    Earliest,
    Latest,
    Sequence(u64),
    TimeMs(u64),
}

impl From<Position> for Start {
    fn from(position: Position) -> Self {
        match position {
            Position::Earliest => Self::Earliest,
            Position::Latest => Self::Latest,
            Position::Sequence(sequence) => Self::Sequence(Sequence(sequence)),
            Position::TimeMs(time_ms) => Self::TimeMs(time_ms),
        }
    }
}

/// Builds a message from the host's headers and body, without the headers that are reserved for the protocol.
pub fn build_message(headers: Headers, body: Bytes) -> Message {
    Message { headers: headers.into_iter().map(|(name, value)| Header { name, value }).collect(), body }
        .without_protocol_headers()
}
