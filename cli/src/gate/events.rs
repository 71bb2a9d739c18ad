//! Server-sent events, as rooms and watches send them.

use std::fmt::Display;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt, stream};
use unibus_client::Position;

use super::problem::Problem;

/// Interval between heartbeats in an idle event stream. Proxies close connections that are silent for longer.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// The content type of server-sent events.
const EVENT_STREAM_TYPE: &str = "text/event-stream";
/// The response headers of an event stream. Without `x-accel-buffering`, nginx holds events back until its buffer is
/// full.
pub const EVENT_STREAM_HEADERS: [(&str, &str); 3] =
    [("content-type", EVENT_STREAM_TYPE), ("cache-control", "no-store"), ("x-accel-buffering", "no")];
/// The header that names the last event that a reader has seen.
pub const LAST_EVENT_ID_HEADER: &str = "last-event-id";

/// Returns whether a request accepts server-sent events.
pub fn accepts_events(headers: &HeaderMap) -> bool {
    let accepted = headers.get(header::ACCEPT).and_then(|kinds| kinds.to_str().ok());
    accepted.is_some_and(|kinds| kinds.contains(EVENT_STREAM_TYPE))
}

/// Renders `problem` as the last event of a stream. A browser reconnects after the event's `id`, so `id` can send it
/// back to the first message that was lost in a restore.
pub fn error_event(problem: &Problem, id: Option<Position>) -> Bytes {
    format!("{}{}\n\n", error_event_start(id), problem.to_json()).into()
}

fn error_event_start(id: Option<impl Display>) -> String {
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    format!("{id}event: error\ndata: ")
}

/// Middleware that answers a passing fault at the start of an event stream with 200 and an error event. An
/// `EventSource` reconnects after a stream ends, but any other status closes it for good.
pub async fn keep_event_source_open(request: Request, next: Next) -> Response {
    if request.method() != Method::GET || !accepts_events(request.headers()) || !has_events(request.uri().path()) {
        return next.run(request).await;
    }
    // Each stream begins without an id, so an event that does not repeat it would make the reader forget its place.
    let id = request.headers().get(LAST_EVENT_ID_HEADER).and_then(|id| id.to_str().ok()).map(str::to_owned);
    let mut response = next.run(request).await;
    if !response.status().is_server_error() && response.status() != StatusCode::TOO_MANY_REQUESTS {
        return response;
    }

    *response.status_mut() = StatusCode::OK;
    response.headers_mut().remove(header::CONTENT_LENGTH);
    for (name, value) in EVENT_STREAM_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    let text = |text: String| stream::iter([Ok(Bytes::from(text))]);
    // The body of a problem is one line of JSON.
    response.map(|problem| {
        Body::from_stream(text(error_event_start(id)).chain(problem.into_data_stream()).chain(text("\n".into())))
    })
}

fn has_events(path: &str) -> bool {
    let segments: Vec<_> = path.split('/').collect();
    matches!(segments[..], ["", "rooms", _] | ["", "rooms", _, "keys" | "locks" | "schedules"])
}
