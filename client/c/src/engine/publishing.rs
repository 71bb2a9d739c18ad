//! The `publish` call, which hands a message to its room's outbox in the SDK.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use unibus_client::headers::REPLY_TO;
use unibus_client::internal::{self, Answer};
use unibus_client::proto::v1::Room;
use unibus_client::{Comparison, Error, Message, MessageId, Position, Publication, Unibus};

use super::invalid_error;
use super::reply::{Frame, Replies};
use super::request::{Publish, Trace, build_message};

#[derive(Serialize)]
struct PublishResult {
    sequence: u64,
    time_ms: u64,
    duplicate: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    content: Option<&'static str>,
    /// The name of the schedule as which a delayed message waits.
    #[serde(skip_serializing_if = "Option::is_none")]
    schedule: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    due_ms: Option<u64>,
}

/// Queues a message behind the earlier messages for the same room. Its result goes to `replies`.
pub fn publish(bus: &Unibus, mut request: Publish, body: Bytes, replies: Replies) {
    let has_id = request.id.is_some();
    let publication = match take_publication(&mut request, body) {
        Ok(publication) => publication,
        Err(error) => return replies.push_final_result(Err(error)),
    };

    let Publish { to, traceparent, tracestate, .. } = request;
    let subject = to.room.clone();
    let trace = Trace { traceparent: traceparent.clone(), tracestate };
    let prepare = move |room: &Room, message: Message| {
        to.check(room)?;
        // The nodes compare the headers of plaintext under an id, and would refuse a repeat from another trace.
        let is_compared = has_id && !room.policy.is_some_and(|policy| policy.encrypt);
        Ok(if is_compared { message } else { trace.attach(message) })
    };
    let done = move |answer| replies.push_final_result(result_frame(answer));
    internal::queue_message(bus, &subject, publication, traceparent.as_deref(), prepare, done);
}

/// Builds the message from the headers, the id and the options of `request`.
fn take_publication(request: &mut Publish, body: Bytes) -> Result<Publication, Error> {
    let mut message = build_message(std::mem::take(&mut request.headers), body);
    if let Some(position) = request.reply_to.as_deref().map(str::parse::<Position>).transpose()? {
        // With the whole position in the header, the nodes check that no restore has lost the message.
        let sequence = position.sequence.to_string();
        let reference = message.headers.iter_mut().find(|header| header.name == REPLY_TO);
        if let Some(header) = reference.filter(|header| header.value == sequence) {
            header.value = position.to_string();
        }
    }

    let publication = message.with_ttl(request.ttl_ms.map(Duration::from_millis));
    let publication = match (request.delay_ms, request.at_ms) {
        (None, None) => publication,
        (Some(delay_ms), None) => publication.with_delay(Duration::from_millis(delay_ms)),
        (None, Some(time_ms)) => publication.with_due_time(time_ms),
        (Some(_), Some(_)) => return Err(invalid_error("publish: found both `delay` and `at`; leave one out")),
    };
    match (request.id.take().map(MessageId::new), request.keep_first == Some(true)) {
        (Some(id), true) => Ok(publication.with_id(id.keep_first())),
        (Some(id), false) => Ok(publication.with_id(id)),
        (None, true) => Err(invalid_error("publish: keep_first is set, but the message has no id; give it one")),
        (None, false) => Ok(publication),
    }
}

fn result_frame(answer: Answer) -> Result<Frame, Error> {
    let (ack, content) = answer?;
    Ok(Frame::of(&PublishResult {
        sequence: ack.sequence.0,
        time_ms: ack.time_ms,
        duplicate: ack.duplicate,
        content: content.map(Comparison::as_str),
        schedule: ack.delayed.map(|delayed| delayed.name()),
        due_ms: ack.delayed.map(|delayed| delayed.due_ms).filter(|due_ms| *due_ms > 0),
    }))
}
