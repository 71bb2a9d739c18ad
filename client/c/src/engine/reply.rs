//! Encodes the results of a call as the frames that the host program reads.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use serde::Serialize;
use serde_json::{Value, json};
use unibus_client::e2e::{Outlook, Refusal};
use unibus_client::proto::code::{Outcome, Retry};
use unibus_client::state::StateError;
use unibus_client::{Error, Position, Received};

use super::{Outbox, closed_error};

/// Size of a frame's header, which holds the call's id, the frame's kind, and the lengths of the JSON and of the body.
const HEADER_BYTES: usize = 20;
/// The JSON of an ordinary message fits into this many bytes, so its buffer need not grow.
const JSON_BYTES: usize = 384;
/// The advice in the error message for a call that is made after `close`. It is defined here because only this library
/// refuses such calls, not the Rust SDK.
const CLOSED_CONNECTION_REMEDY: &str = "connect again, or close the bus only after its last call";

#[derive(Clone, Copy)]
enum FrameKind {
    Done = 0,
    Failed = 1,
    Item = 2,
}

/// One result of a call, for the host program: a JSON object and an optional binary body.
pub struct Frame {
    json: Vec<u8>,
    body: Bytes,
}

impl Frame {
    /// Creates a frame with `value` as its JSON, and no body.
    pub fn of(value: &impl Serialize) -> Self {
        let mut json = Vec::with_capacity(JSON_BYTES);
        serde_json::to_writer(&mut json, value).expect("results have text keys only");
        Self { json, body: Bytes::new() }
    }

    /// Creates a frame with an empty JSON object, and no body.
    pub fn empty() -> Self {
        Self::of(&json!({}))
    }

    /// Sets the frame's binary body.
    pub fn with_body(self, body: Bytes) -> Self {
        Self { body, ..self }
    }

    /// Sets the frame's body to the body of `message`. Does nothing if the message represents a file, because its body
    /// then holds only the file's key and list of parts.
    pub fn with_body_of(self, message: &Received) -> Self {
        if message.blob().is_some() { self } else { self.with_body(message.body.clone()) }
    }

    /// Returns the size in bytes of the JSON and the body, which counts against the call's flow-control window.
    pub fn size(&self) -> usize {
        self.json.len() + self.body.len()
    }

    /// Returns the size in bytes of the frame with its header.
    pub fn encoded_size(&self) -> usize {
        HEADER_BYTES + self.size()
    }

    /// Writes the frame to `target`, which must have space for it. `id` and `kind` are the first fields of its header.
    pub fn encode(&self, id: u64, kind: usize, mut target: impl BufMut) {
        target.put_u64_le(id);
        for number in [kind, self.json.len(), self.body.len()] {
            target.put_u32_le(number as u32);
        }
        target.put_slice(&self.json);
        target.put_slice(&self.body);
    }
}

/// A handle that queues the results of one call for the host program.
#[derive(Clone)]
pub struct Replies {
    outbox: Arc<Outbox>,
    id: u64,
}

impl Replies {
    /// Creates the handle that queues the results of the call `id` in `outbox`.
    pub fn new(outbox: Arc<Outbox>, id: u64) -> Self {
        Self { outbox, id }
    }

    /// Returns the id of the call.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Queues an intermediate result; the call keeps running.
    pub fn push_item(&self, frame: Frame) {
        self.push(FrameKind::Item, &frame);
    }

    /// Tells the host that a subscription, worker, service or upload has begun.
    pub fn push_ready(&self) {
        self.push_item(Frame::of(&json!({ "ready": true })));
    }

    /// Queues the call's final result or its error.
    pub fn push_final_result(self, ended: Result<Frame, impl Into<StateError>>) {
        match ended {
            Ok(frame) => self.push(FrameKind::Done, &frame),
            Err(error) => self.push(FrameKind::Failed, &Frame::of(&describe_state_error(&error.into()))),
        }
    }

    fn push(&self, kind: FrameKind, frame: &Frame) {
        let mut bytes = Vec::with_capacity(frame.encoded_size());
        frame.encode(self.id, kind as usize, &mut bytes);
        self.outbox.push(bytes);
    }
}

/// Describes an error as JSON: its code, message and remedy, whether a retry is safe, and whether the call took effect.
pub fn describe_error(error: &Error) -> Value {
    let remedy = if *error == closed_error() { Some(CLOSED_CONNECTION_REMEDY) } else { error.remedy() };
    json!({
        "code": error.code.as_str(),
        "message": error.message,
        "retry": error.retry().as_str(),
        "happened": error.happened().as_str(),
        "remedy": remedy,
        "refusal": error.refusal().map(Refusal::as_str),
    })
}

/// Describes the error of a call on keys, locks or schedules as JSON, in the format of [`describe_error`].
pub fn describe_state_error(error: &StateError) -> Value {
    let mut described = json!({
        "code": error.name(),
        "message": error.to_string(),
        "retry": Retry::Never.as_str(),
        "happened": Outcome::None.as_str(),
    });
    match error {
        StateError::Failed(error) => return describe_error(error),
        StateError::ConditionFailed { revision, .. } => described["revision"] = (*revision).into(),
        StateError::LockHeld { .. } | StateError::LocksPaused { .. } => {
            described["retry"] = Retry::Safe.as_str().into()
        }
        StateError::Unreadable(unreadable) => {
            described["refusal"] = unreadable.refusal.as_str().into();
            if unreadable.refusal.outlook() != Outlook::Never {
                described["retry"] = Retry::AfterRepair.as_str().into();
            }
        }
        _ => {}
    }
    described
}

/// The metadata of a received message, as the host gets it in JSON. The body is sent separately.
#[derive(Serialize)]
pub struct MessageInfo<'a> {
    subject: &'a str,
    room_id: String,
    sequence: u64,
    time_ms: u64,
    user: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    encrypted: bool,
    headers: Vec<[&'a str; 2]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    position: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unreadable: Option<Value>,
}

impl<'a> MessageInfo<'a> {
    /// Collects the metadata of `message`. `unreadable` is the reason why its body cannot be read, if it cannot.
    pub fn of(message: &'a Received, encrypted: bool, unreadable: Option<Error>) -> Self {
        Self {
            subject: &message.subject,
            room_id: message.room_id.to_string(),
            sequence: message.sequence.0,
            time_ms: message.time_ms,
            user: &message.user,
            id: message.id.as_deref(),
            encrypted,
            headers: message.headers.iter().map(|header| [&*header.name, &*header.value]).collect(),
            position: None,
            file: message.blob().map(|blob| json!({ "name": blob.name, "size": blob.size })),
            unreadable: unreadable.as_ref().map(describe_error),
        }
    }

    /// Adds the message's position in its room, from which a reader can resume. `None` leaves it out.
    pub fn at(self, position: Option<Position>) -> Self {
        Self { position: position.map(|position| position.to_string()), ..self }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::engine::Engine;

    fn result_of(engine: &Engine, request: &Value) -> Value {
        engine.submit(1, request.to_string().as_bytes(), Bytes::new());
        let mut result = Value::Null;
        engine.outbox().take(usize::MAX, Duration::from_secs(20), |frame| {
            result = serde_json::from_slice(&frame[HEADER_BYTES..]).unwrap();
        });
        result
    }

    #[test]
    fn a_call_that_close_has_overtaken_is_told_to_connect_again() {
        let engine = Engine::start(Outbox::new(|| {}).unwrap()).unwrap();
        assert_eq!(result_of(&engine, &json!({ "op": "close", "timeout_ms": 100 })), json!({}));

        let failure = result_of(&engine, &json!({ "op": "list_rooms" }));

        assert_eq!([&failure["code"], &failure["happened"]], ["INVALID", "none"]);
        assert!(failure["remedy"].as_str().is_some_and(|remedy| remedy.contains("connect again")), "{failure}");
    }
}
