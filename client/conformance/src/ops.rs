//! The requests that scenarios send, and the messages that they expect.

use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use crate::check::Checked;
use crate::driver::{Call, Driver};

/// Maximum size of a message body.
pub const BODY_MAX: usize = 1 << 20;
/// A time in milliseconds that does not run out during a scenario.
pub const NEVER_MS: u64 = 3_600_000;

/// The policy of a room.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    Plaintext,
    Signed,
    Encrypted,
    /// Encrypted, and new members can read earlier messages.
    SharedHistory,
    /// Encrypted, and not stored.
    Ephemeral,
}

impl Kind {
    /// The last token of the subject of such a room.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// Encodes a body as the protocol does.
pub fn encode(body: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(body)
}

/// Returns the body of a message, job or reply as text, or `unreadable: CODE`.
pub fn text(message: &Value) -> String {
    if let Some(code) = message["unreadable"].as_str() {
        return format!("unreadable: {code}");
    }
    match message["body"].as_str().map(|body| BASE64_STANDARD.decode(body)) {
        Some(Ok(body)) => String::from_utf8_lossy(&body).into(),
        _ => format!("no body in {message}"),
    }
}

/// Returns the [`text`] of each message.
pub fn texts(messages: &[Value]) -> Vec<String> {
    messages.iter().map(text).collect()
}

/// Returns the bodies that [`publish_many`] publishes.
pub fn numbered(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}-{number}")).collect()
}

/// Returns bytes that do not compress and are no text.
pub fn noise(size: usize) -> Vec<u8> {
    let mut state = size as u64;
    let next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    };
    std::iter::repeat_with(next).take(size).collect()
}

/// Returns a request with further or other fields.
pub fn with(mut request: Value, fields: Value) -> Value {
    for (name, value) in fields.as_object().into_iter().flatten() {
        request[name] = value.clone();
    }
    request
}

/// Returns a request whose only field is a room.
pub fn on_room(op: &str, room: &str) -> Value {
    json!({ "op": op, "room": room })
}

/// Returns the request `ensure_room`.
pub fn ensure_room(room: &str, kind: Kind) -> Value {
    json!({
        "op": "ensure_room",
        "room": room,
        "encrypted": !matches!(kind, Kind::Plaintext | Kind::Signed),
        "stored": kind != Kind::Ephemeral,
        "signed": kind == Kind::Signed,
        "share_history": kind == Kind::SharedHistory,
    })
}

/// Returns the request `add_member`.
pub fn add_member(room: &str, user: &str, role: &str) -> Value {
    json!({ "op": "add_member", "room": room, "user": user, "role": role })
}

/// Returns the request `remove_member`.
pub fn remove_member(room: &str, user: &str) -> Value {
    json!({ "op": "remove_member", "room": room, "user": user })
}

/// Returns the request `publish`.
pub fn publish(room: &str, body: impl AsRef<[u8]>) -> Value {
    json!({ "op": "publish", "room": room, "body": encode(body) })
}

/// Returns the request `publish` with a message id.
pub fn publish_once(room: &str, id: &str, body: &str) -> Value {
    with(publish(room, body), json!({ "message_id": id }))
}

/// Returns the request `publish_many` for bodies without filling.
pub fn publish_many(room: &str, prefix: &str, count: usize) -> Value {
    json!({ "op": "publish_many", "room": room, "prefix": prefix, "count": count, "size": 0, "in_flight": 64 })
}

/// Returns the request `subscribe`.
pub fn subscribe(filter: &str, start: impl Into<Value>, until_end: bool) -> Value {
    json!({ "op": "subscribe", "filter": filter, "start": start.into(), "until_end": until_end })
}

/// Returns the request `work` for the consumer `workers`, whose jobs time out only if a scenario says so.
pub fn work(filter: &str, parallel: usize) -> Value {
    json!({
        "op": "work",
        "filter": filter,
        "consumer": "workers",
        "parallel": parallel,
        "timeout_ms": NEVER_MS,
        "ack_wait_ms": 30_000,
        "retry_ms": 100,
        "deliveries_max": 20,
    })
}

/// Returns the request `request`.
pub fn request(room: &str, body: &str) -> Value {
    json!({ "op": "request", "room": room, "body": encode(body), "timeout_ms": 60_000 })
}

/// Returns the request `kv_put`.
pub fn put(room: &str, key: &str, value: impl AsRef<[u8]>) -> Value {
    json!({ "op": "kv_put", "room": room, "key": key, "value": encode(value) })
}

/// Returns the request `lock`, which waits without limit.
pub fn lock(room: &str, name: &str) -> Value {
    json!({ "op": "lock", "room": room, "name": name })
}

/// Returns the request `schedule` with the fields of its times.
pub fn schedule(room: &str, name: &str, body: &str, times: Value) -> Value {
    with(json!({ "op": "schedule", "room": room, "name": name, "body": encode(body) }), times)
}

/// Returns the time in milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

impl Driver {
    /// Makes a write of a key or a schedule, and returns its revision.
    pub async fn revision(&self, request: Value) -> Checked<u64> {
        Ok(self.call(request).await?["revision"].as_u64().ok_or("a write: found no revision")?)
    }

    /// Returns the entry of a key, or null.
    pub async fn get(&self, room: &str, key: &str) -> Checked<Value> {
        Ok(self.call(json!({ "op": "kv_get", "room": room, "key": key })).await?["entry"].take())
    }

    /// Returns the entries that `kv_list` or `schedules` lists.
    pub async fn entries(&self, op: &str, room: &str, prefix: &str) -> Checked<Vec<Value>> {
        let mut listed = self.call(json!({ "op": op, "room": room, "prefix": prefix })).await?;
        Ok(serde_json::from_value(listed["entries"].take()).map_err(|why| format!("the entries of {op}: {why}"))?)
    }

    /// Publishes a message and returns its sequence.
    pub async fn publish(&self, room: &str, body: impl AsRef<[u8]>) -> Checked<u64> {
        Ok(self.call(publish(room, body)).await?["sequence"].as_u64().ok_or("publish: found no sequence")?)
    }

    /// Returns the stored messages of a room.
    pub async fn read(&self, room: &str) -> Checked<Vec<Value>> {
        let ending = self.begin(subscribe(room, "earliest", true)).end().await?;
        ending.ok()?;
        Ok(ending.items("message"))
    }

    /// Begins a subscription without end, and waits until it stands.
    pub async fn follow(&self, filter: &str, start: &str) -> Checked<Call> {
        let mut call = self.begin(subscribe(filter, start, false));
        call.item("ready").await?;
        Ok(call)
    }

    /// Begins a service, and waits until it stands.
    pub async fn serve(&self, room: &str) -> Checked<Call> {
        let mut call = self.begin(json!({ "op": "serve", "room": room, "parallel": 4 }));
        call.item("ready").await?;
        Ok(call)
    }
}
