//! The lines that the driver reads and writes.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use unibus_client::proto::position::Sequence;
use unibus_client::state::StateError;
use unibus_client::{Error, ErrorCode, MessageId, Start};

use crate::consumers::{Consumer, ConsumerCall};
use crate::state::StateCall;

/// A line of input.
#[derive(Deserialize)]
pub struct Request {
    pub id: u64,
    #[serde(flatten)]
    pub call: Call,
}

/// The operations of the protocol.
#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Call {
    Connect(Connect),
    WaitConnected,
    Health {
        timeout_ms: u64,
    },
    Stats,
    Events,
    Sandbox,
    TestJob {
        body: Body,
    },
    Close {
        timeout_ms: u64,
    },
    Cancel {
        target: u64,
    },
    Room {
        room: String,
    },
    EnsureRoom {
        room: String,
        encrypted: bool,
        stored: bool,
        signed: bool,
        share_history: bool,
    },
    ListRooms {
        filter: String,
    },
    RemoveRoom {
        room: String,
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
    Publish {
        room: String,
        body: Body,
        headers: Headers,
        #[serde(flatten)]
        id: Id,
        ttl_ms: Option<u64>,
        after_ms: Option<u64>,
        at_ms: Option<u64>,
        traceparent: Option<String>,
    },
    Reply {
        to: String,
        body: Body,
    },
    PublishMany(PublishMany),
    Subscribe(Subscribe),
    Work(Work),
    Serve {
        room: String,
        parallel: usize,
        #[serde(default)]
        details: bool,
        #[serde(default)]
        in_parts: bool,
    },
    Request {
        room: String,
        body: Body,
        headers: Headers,
        timeout_ms: Option<u64>,
        traceparent: Option<String>,
        #[serde(default)]
        details: bool,
        #[serde(default)]
        in_parts: bool,
        #[serde(default)]
        fail_fast: bool,
    },
    PutFile {
        room: String,
        name: String,
        path: String,
        headers: Headers,
        #[serde(flatten)]
        id: Id,
    },
    GetFile {
        room: String,
        sequence: u64,
        path: String,
    },
    #[serde(untagged)]
    State(StateCall),
    #[serde(untagged)]
    Consumer(ConsumerCall),
}

/// The headers of a message to send.
pub type Headers = Option<BTreeMap<String, String>>;

/// The fields that give a message or a file its id.
#[derive(Deserialize)]
pub struct Id {
    pub message_id: Option<String>,
    #[serde(default)]
    pub keep_first: bool,
}

impl Id {
    /// Returns the id, if there is one. Rust's types cannot express keep-first without an id.
    pub fn parse(self) -> Result<Option<MessageId>, Error> {
        match (self.message_id.map(MessageId::new), self.keep_first) {
            (None, true) => Err(invalid("found keep_first without an id")),
            (id, true) => Ok(id.map(MessageId::keep_first)),
            (id, false) => Ok(id),
        }
    }
}

/// The fields of `connect`.
#[derive(Deserialize)]
pub struct Connect {
    pub profile: Option<String>,
    pub credentials: Option<String>,
    pub timeout_ms: Option<u64>,
    #[serde(default)]
    pub lazy: bool,
}

/// The fields of `publish_many`.
#[derive(Deserialize)]
pub struct PublishMany {
    pub room: String,
    pub prefix: String,
    pub count: u64,
    pub size: usize,
    pub in_flight: usize,
    #[serde(default)]
    pub ttls_ms: Vec<u64>,
}

/// The fields of `subscribe`.
#[derive(Deserialize)]
pub struct Subscribe {
    pub filter: String,
    pub start: Position,
    pub position: Option<String>,
    pub until_end: bool,
    #[serde(default)]
    pub delay_ms: u64,
    #[serde(default)]
    pub quiet: bool,
}

/// The fields of `work`.
#[derive(Deserialize)]
pub struct Work {
    #[serde(flatten)]
    pub consumer: Consumer,
    pub parallel: usize,
    pub timeout_ms: u64,
    pub content_max: Option<u64>,
    #[serde(default)]
    pub details: bool,
    #[serde(default)]
    pub until_empty: bool,
    #[serde(default)]
    pub in_order: bool,
    #[serde(default)]
    pub delay_ms: u64,
}

/// The start of a subscription or a consumer.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Position {
    Earliest,
    Latest,
    #[serde(untagged)]
    Sequence(u64),
}

impl From<Position> for Start {
    fn from(position: Position) -> Self {
        match position {
            Position::Earliest => Self::Earliest,
            Position::Latest => Self::Latest,
            Position::Sequence(sequence) => Self::Sequence(Sequence(sequence)),
        }
    }
}

/// A member's role.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    Reader,
    Member,
    Admin,
}

/// Bytes that travel as base64.
pub struct Body(pub Vec<u8>);

impl<'de> Deserialize<'de> for Body {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        BASE64_STANDARD.decode(String::deserialize(deserializer)?).map(Self).map_err(serde::de::Error::custom)
    }
}

/// The error for a request that the driver cannot carry out.
pub fn invalid(why: impl ToString) -> Error {
    Error::new(ErrorCode::Invalid, why.to_string())
}

/// Encodes a body for a line of output.
pub fn encode(body: &[u8]) -> String {
    BASE64_STANDARD.encode(body)
}

/// Writes the lines of the request with this id.
#[derive(Clone, Copy)]
pub struct Output(pub u64);

impl Output {
    /// Writes a line after which the request goes on.
    pub fn item(self, item: Value) {
        self.write("item", item);
    }

    /// Writes the last line.
    pub fn end(self, result: Result<Value, StateError>) {
        match result {
            Ok(value) => self.write("ok", value),
            Err(failure) => {
                let error = Error::from(failure.clone());
                let described = json!({
                    "code": failure.name(),
                    "revision": error.expected,
                    "message": error.message,
                    "retry": error.retry().as_str(),
                    "happened": error.happened().as_str(),
                    "remedy": error.remedy(),
                });
                self.write("error", described);
            }
        }
    }

    /// Writes the last line of a request whose future was dropped, for which Rust has no error.
    pub fn cancelled(self) {
        let message = "the call was cancelled";
        self.write(
            "error",
            json!({"code": "CANCELLED", "message": message, "retry": "same_id", "happened": "unknown"}),
        );
    }

    fn write(self, kind: &str, value: Value) {
        let line = json!({ "id": self.0, kind: value }).to_string();
        println!("{line}");
    }
}
