//! The `request` call, which sends a request to a service and waits for its reply.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::json;
use unibus_client::proto::v1::Room;
use unibus_client::{Error, RequestOptions, internal};

use super::Context;
use super::destination::Destination;
use super::reply::{Frame, MessageInfo};
use super::request::{Headers, Trace, build_message};

/// The arguments of the `request` call. The question's body is the call's binary body.
#[derive(Deserialize)]
pub struct Question {
    to: Destination,
    pinned: Option<Destination>,
    headers: Option<Headers>,
    timeout_ms: Option<u64>,
    fail_fast: Option<bool>,
    /// True if the host gets each part of the answer as an item.
    in_parts: Option<bool>,
    pub traceparent: Option<String>,
    tracestate: Option<String>,
}

#[derive(Serialize)]
struct RequestResult<'a> {
    message: MessageInfo<'a>,
    failed: bool,
}

/// Runs the `request` call.
pub async fn run_request(question: Question, body: Bytes, context: Context) -> Result<Frame, Error> {
    let Question { to, pinned, headers, timeout_ms, fail_fast, in_parts, traceparent, tracestate } = question;
    let is_encrypted = AtomicBool::new(true);
    let check = |room: &Room| {
        is_encrypted.store(room.policy.is_some_and(|policy| policy.encrypt), Ordering::Relaxed);
        pinned.iter().chain([&to]).try_for_each(|expected| expected.check(room))
    };
    let message = Trace { traceparent, tracestate }.attach(build_message(headers.unwrap_or_default(), body));
    let options = RequestOptions::from(timeout_ms.map(Duration::from_millis)).fail_fast(fail_fast == Some(true));
    let show = |part: &[u8]| {
        if in_parts == Some(true) && !part.is_empty() {
            context.replies.push_item(Frame::of(&json!({ "part": true })).with_body(part.to_vec().into()));
        }
    };

    let reply = internal::request_if(context.shared.bus()?, &to.room, &check, message, options, show).await?;
    let message = MessageInfo::of(&reply.message, is_encrypted.into_inner(), None);
    let frame = Frame::of(&RequestResult { message, failed: reply.failed });
    Ok(frame.with_body(reply.message.body))
}
