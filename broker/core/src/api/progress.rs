//! Tracks whether a call makes progress, and sends [progress frames](unibus_proto::progress) to callers that ask for
//! them.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::HeaderValue;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http_body::{Frame, SizeHint};
use unibus_proto::progress::{EARLY, FRAME, HEADER, INTERVAL, ON, STREAM_INTERVAL};
use unibus_raft_store::env::{Env, Instant, InstantOf, now, sleep, timeout};

type FramePoll = Poll<Option<Result<Frame<Bytes>, axum::Error>>>;

/// Tracks whether a call is receiving its request or working on it. It is stored in the request's extensions, and
/// clones share the state.
#[derive(Clone, Default)]
pub(super) struct CallActivity(Arc<ActivityState>);

#[derive(Default)]
struct ActivityState {
    frames_received: AtomicU64,
    awaits_bytes: AtomicBool,
    has_unanswered: AtomicBool,
}

impl CallActivity {
    /// Wraps a request body, so that the arrival of its frames is recorded.
    pub fn observe_request_body(&self, body: Body) -> Body {
        Body::new(ObservedBody { body, activity: self.clone() })
    }

    /// Records whether a streaming call still has unanswered requests while it waits for the next one.
    pub fn set_unanswered(&self, has_unanswered: bool) {
        self.0.has_unanswered.store(has_unanswered, Relaxed);
    }

    /// Returns true if the node is working on the call, or has received frames since the last check. `frames_seen`
    /// holds the number of frames at that check, and is updated.
    pub fn is_progressing(&self, frames_seen: &mut u64) -> bool {
        let received = self.0.frames_received.load(Relaxed);
        let has_received = std::mem::replace(frames_seen, received) != received;
        has_received || !self.0.awaits_bytes.load(Relaxed) || self.0.has_unanswered.load(Relaxed)
    }
}

struct ObservedBody {
    body: Body,
    activity: CallActivity,
}

impl http_body::Body for ObservedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        self.activity.0.awaits_bytes.store(polled.is_pending(), Relaxed);
        self.activity.0.frames_received.fetch_add(polled.is_ready().into(), Relaxed);
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The kind of a gRPC response. It decides when the response carries progress frames, which tell the caller that the
/// call is still alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseKind {
    /// A response with a single message. Progress frames are sent until that message is ready.
    Unary,
    /// A stream of responses to a stream of requests.
    ///
    /// Progress frames, which show that the call is alive, are sent while a request is arriving or unanswered. The
    /// response headers are not sent ahead of the handler's result, because they are the caller's only sign that the
    /// stream was accepted.
    AnswerStream,
    /// A server stream, such as a subscription. Progress frames are sent for as long as it is open.
    ServerStream,
}

/// The schedule on which all server streams of a connection send their progress frames, so that they share one wake-up
/// and one packet.
pub(super) struct ProgressSchedule<E: Env> {
    measured_at: InstantOf<E>,
    /// Time from the start of the schedule of progress frames until `measured_at`.
    age: Duration,
}

impl<E: Env> ProgressSchedule<E> {
    /// Creates a schedule that began `age` ago, so that a new stream sends its progress frames together with the older
    /// streams of its connection.
    pub fn with_age(age: Duration) -> Self {
        Self { measured_at: now::<E>(), age }
    }

    fn time_until_next_frame(&self) -> Duration {
        let since_last = (self.age + self.measured_at.elapsed()).as_nanos() % STREAM_INTERVAL.as_nanos();
        STREAM_INTERVAL - Duration::from_nanos_u128(since_last)
    }
}

/// Returns the response of `answer` with progress frames added. If `answer` is slow, the response headers are sent
/// before it completes.
pub(super) async fn with_progress_frames<E: Env>(
    kind: ResponseKind,
    schedule: Option<ProgressSchedule<E>>,
    activity: CallActivity,
    mut answer: BoxFuture<'static, Response>,
) -> Response {
    let answered = match kind {
        ResponseKind::AnswerStream => Some((&mut answer).await),
        ResponseKind::Unary | ResponseKind::ServerStream => timeout::<E, _>(INTERVAL, &mut answer).await,
    };
    let reporting = |answer, body| {
        Body::new(ProgressBody::<E> { answer, body, kind, schedule, activity, frames_seen: 0, timer: None })
    };
    let Some(mut response) = answered else {
        let mut response = Response::new(reporting(Some(answer), Body::empty()));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        response.headers_mut().insert(HEADER, HeaderValue::from_static(EARLY));
        return response;
    };
    response.headers_mut().insert(HEADER, HeaderValue::from_static(ON));
    if kind == ResponseKind::Unary || is_status_only(&response) {
        response
    } else {
        response.map(|body| reporting(None, body))
    }
}

/// Returns true if a gRPC response consists only of its status, without any message.
fn is_status_only(response: &Response) -> bool {
    response.headers().contains_key("grpc-status")
}

/// A response body with added progress frames, which tell the caller that the call is still alive. They fall between
/// messages, as tonic puts whole messages into each frame.
struct ProgressBody<E: Env> {
    /// The future of the call's response, until it has completed.
    answer: Option<BoxFuture<'static, Response>>,
    body: Body,
    kind: ResponseKind,
    schedule: Option<ProgressSchedule<E>>,
    activity: CallActivity,
    frames_seen: u64,
    timer: Option<BoxFuture<'static, ()>>,
}

impl<E: Env> ProgressBody<E> {
    fn poll_answer(&mut self, cx: &mut Context<'_>) -> FramePoll {
        if let Some(answer) = &mut self.answer {
            let response = ready!(answer.poll_unpin(cx));
            self.answer = None;
            if is_status_only(&response) {
                let mut trailers = response.into_parts().0.headers;
                trailers.remove(CONTENT_TYPE);
                trailers.remove(CONTENT_LENGTH);
                return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
            }
            self.body = response.into_body();
        }
        http_body::Body::poll_frame(Pin::new(&mut self.body), cx)
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let interval = if self.kind == ResponseKind::ServerStream { STREAM_INTERVAL } else { INTERVAL };
        let start =
            || sleep::<E>(self.schedule.as_ref().map_or(interval, ProgressSchedule::time_until_next_frame)).boxed();
        ready!(self.timer.get_or_insert_with(start).poll_unpin(cx));
        self.timer = None;
        Poll::Ready(())
    }
}

impl<E: Env> http_body::Body for ProgressBody<E> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll {
        let this = self.get_mut();
        if let Poll::Ready(frame) = this.poll_answer(cx) {
            return Poll::Ready(frame);
        }
        loop {
            ready!(this.poll_timer(cx));
            if this.kind == ResponseKind::ServerStream || this.activity.is_progressing(&mut this.frames_seen) {
                return Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(FRAME)))));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use futures::{StreamExt, stream};
    use unibus_raft_store::testing::TestEnv;

    use super::*;
    use crate::api::connection::Connections;

    #[tokio::test(start_paused = true)]
    async fn the_feeds_of_a_connection_send_their_frames_together_once_a_second() {
        let connection = Arc::new(Connections::default()).open(Ipv4Addr::LOCALHOST.into()).expect("there is room");
        let start = now::<TestEnv>();
        let frames_of_feed_from = async |begins_ms| {
            sleep::<TestEnv>(Duration::from_millis(begins_ms)).await;
            let schedule = ProgressSchedule::<TestEnv>::with_age(connection.record_server_stream(start.elapsed()));
            let silent = Response::new(Body::from_stream(stream::pending::<std::io::Result<Bytes>>()));
            let response = with_progress_frames(
                ResponseKind::ServerStream,
                Some(schedule),
                CallActivity::default(),
                async { silent }.boxed(),
            )
            .await;
            let frames = response.into_body().into_data_stream().take(2);
            frames.map(|_| start.elapsed().as_millis()).collect::<Vec<_>>().await
        };
        let frames = tokio::join!(frames_of_feed_from(200), frames_of_feed_from(900), frames_of_feed_from(1_500));
        assert_eq!(<[_; 3]>::from(frames), [[1_200, 2_200], [1_200, 2_200], [2_200, 3_200]]);
    }
}
