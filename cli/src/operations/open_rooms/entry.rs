//! Messages as the gate and the MCP server return them, rendered once for any number of readers.

use std::ops::Range;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde_json::{Value, json};
use unibus_client::e2e::Refusal;
use unibus_client::{Notice, Position, Received};

use crate::base::time::rfc3339;
use crate::base::warning::{self, WarningCode};

/// A message that is rendered as a server-sent event only once, so that all HTTP readers can share the bytes.
#[derive(Debug)]
pub struct Entry {
    /// The message's sequence number. In an ephemeral room, it is a counter that starts with the subscription.
    pub place: u64,
    /// The message's position. `None` in an ephemeral room.
    pub position: Option<Position>,
    /// The message as a server-sent event, with its position as the id. The data is one line of JSON, so a message's
    /// content cannot inject another event.
    pub event: Bytes,
    json: Range<usize>,
}

impl Entry {
    /// Renders `message`, whose sequence number or counter is `place`. `refusal` is the reason if its body cannot be
    /// read.
    pub fn new(place: u64, position: Option<Position>, message: &Received, refusal: Option<Refusal>) -> Self {
        let mut event = match position.filter(|_| !message.ephemeral) {
            Some(position) => format!("id: {position}\ndata: "),
            None => "data: ".to_owned(),
        };
        let begin = event.len();
        event.push_str(&describe_with_position(message, position, refusal).to_string());
        let json = begin..event.len();
        event.push_str("\n\n");
        Self { place, position, event: event.into(), json }
    }

    /// The message as JSON.
    pub fn json(&self) -> &[u8] {
        &self.event[self.json.clone()]
    }

    /// Approximate memory use, in bytes.
    pub fn size(&self) -> usize {
        self.event.len() + size_of::<Self>()
    }
}

/// Renders a message as JSON with [`describe`], and adds its `position`.
pub fn describe_with_position(message: &Received, position: Option<Position>, refusal: Option<Refusal>) -> Value {
    let mut value = describe(message, refusal);
    value["position"] = position.map(|position| position.to_string()).into();
    value
}

/// Renders a message as JSON. Its body is in the field `text`, or in `base64` if it is not UTF-8. A file has neither
/// field.
pub fn describe(message: &Received, refusal: Option<Refusal>) -> Value {
    let headers = message.headers.iter().map(|header| json!({ "name": header.name, "value": header.value }));
    let mut value = json!({
        "subject": &*message.subject,
        "sequence": (!message.ephemeral).then_some(message.sequence.0),
        "time": rfc3339(message.time_ms),
        "user": &*message.user,
        "id": message.id,
        "device": message.device.to_string(),
        "headers": headers.collect::<Vec<_>>(),
    });
    if let Some(refusal) = refusal {
        value["unreadable"] = refusal.as_str().into();
    } else if let Some(file) = message.blob() {
        value["file"] = json!({ "name": file.name, "size": file.size });
    } else {
        add_content(&mut value, &message.body);
    }
    value
}

/// Adds `content` to a rendered message: in the field `text`, or in `base64` if it is not UTF-8.
pub fn add_content(message: &mut Value, content: &[u8]) {
    match std::str::from_utf8(content) {
        Ok(text) => message["text"] = text.into(),
        Err(_) => message["base64"] = BASE64.encode(content).into(),
    }
}

/// Renders a worker's notice as JSON. A notice reports, for example, that jobs were unreadable or deleted.
pub fn describe_notice(notice: &Notice) -> Value {
    let details = match notice {
        Notice::SetAside { subject, sequences, .. } => {
            json!({ "kind": "set_aside", "subject": &**subject, "from": sequences.start, "before": sequences.end })
        }
        Notice::Unverified { message, refusal, .. } => describe_unreadable_message("unverified", message, *refusal),
        Notice::Parked { subject, .. } => json!({ "kind": "parked", "subject": &**subject }),
        Notice::Missed { subject, total, .. } => json!({ "kind": "missed", "subject": &**subject, "total": total }),
        Notice::Lost { subject, sequence, .. } => {
            json!({ "kind": "lost", "subject": &**subject, "sequence": sequence.0 })
        }
        Notice::Blocked { subject, sequence, .. } => {
            json!({ "kind": "blocked", "subject": &**subject, "sequence": sequence.0 })
        }
        Notice::Capped { subject, unacked_max, .. } => {
            json!({ "kind": "capped", "subject": &**subject, "unacked_max": unacked_max })
        }
        _ => json!({ "kind": "other" }),
    };
    warning::describe(&notice.warning(), details)
}

/// Renders a notice as JSON for a job that cannot be decrypted yet, and is tried again later.
pub fn describe_deferred(message: &Received, refusal: Refusal) -> Value {
    let Received { subject, sequence, .. } = message;
    let text = format!("{subject}/{sequence} cannot be decrypted ({refusal}), and is tried again later");
    let details = describe_unreadable_message("deferred", message, refusal);
    warning::describe(&WarningCode::MessageUnreadable.with(text), details)
}

fn describe_unreadable_message(kind: &str, message: &Received, refusal: Refusal) -> Value {
    json!({ "kind": kind, "subject": &*message.subject, "sequence": message.sequence.0, "reason": refusal.as_str() })
}

#[cfg(test)]
mod tests {
    use unibus_proto::id::RoomId;
    use unibus_proto::position::Sequence;

    use super::*;

    fn message(body: &'static [u8]) -> Received {
        Received {
            room_id: RoomId([7; 16]),
            subject: "ops.log".into(),
            sequence: Sequence(7),
            ephemeral: false,
            time_ms: 0,
            user: "alice".into(),
            device: Default::default(),
            producer: Default::default(),
            number: 1,
            headers: vec![],
            body: body.into(),
            loaded_file: None,
            id: None,
            seal: Default::default(),
            restores_sender: false,
        }
    }

    #[test]
    fn what_users_send_ends_no_event() {
        let position = Position::new(RoomId([7; 16]), 0, Sequence(7));
        let entry = Entry::new(7, Some(position), &message(b"a\n\nid: 9\ndata: x\r\r"), None);
        let event = std::str::from_utf8(&entry.event).unwrap();
        assert_eq!(event.lines().count(), 3, "{event:?}");
        assert!(
            event.starts_with(&format!("id: {position}\ndata: {{"))
                && event.ends_with("}\n\n")
                && !event.contains('\r')
        );
        let value: Value = serde_json::from_slice(entry.json()).unwrap();
        assert_eq!(value["text"], "a\n\nid: 9\ndata: x\r\r");
    }

    #[test]
    fn a_body_is_text_or_base64_and_an_unreadable_one_neither() {
        assert_eq!(describe(&message(b"\xff"), None)["base64"], "/w==");
        let value = describe(&message(b"sealed"), Some(Refusal::KeyPending));
        assert_eq!(value["unreadable"], "KEY_PENDING");
        assert!(value.get("text").is_none() && value.get("base64").is_none());
    }
}
