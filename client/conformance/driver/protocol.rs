//! The lines that the driver reads and writes.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use unibus_client::Error;
use unibus_client::state::StateError;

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
    Connect {
        profile: Option<String>,
        timeout_ms: Option<u64>,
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
        headers: Option<BTreeMap<String, String>>,
        message_id: Option<String>,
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
    },
    Request {
        room: String,
        body: Body,
        timeout_ms: u64,
    },
    PutFile {
        room: String,
        name: String,
        path: String,
    },
    GetFile {
        room: String,
        sequence: u64,
        path: String,
    },
    #[serde(untagged)]
    State(StateCall),
}

/// The fields of `publish_many`.
#[derive(Deserialize)]
pub struct PublishMany {
    pub room: String,
    pub prefix: String,
    pub count: u64,
    pub size: usize,
    pub in_flight: usize,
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
    pub filter: String,
    pub consumer: String,
    pub parallel: usize,
    pub timeout_ms: u64,
    pub ack_wait_ms: u64,
    pub retry_ms: u64,
    pub deliveries_max: u32,
    pub rate: Option<String>,
    #[serde(default)]
    pub until_empty: bool,
    #[serde(default)]
    pub delay_ms: u64,
}

/// The start of a subscription.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Position {
    Earliest,
    Latest,
    #[serde(untagged)]
    Sequence(u64),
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
