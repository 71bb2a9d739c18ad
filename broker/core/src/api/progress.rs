//! Tracks whether a call makes progress, and sends [progress frames](unibus_proto::progress) to callers that ask for them.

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

type Polled = Poll<Option<Result<Frame<Bytes>, axum::Error>>>;

/// What a call is doing. It is in the extensions of the request; clones share it.
#[derive(Clone, Default)]
pub(super) struct Activity(Arc<State>);

#[derive(Default)]
struct State {
    frames_received: AtomicU64,
    awaits_bytes: AtomicBool,
    has_unanswered: AtomicBool,
}

impl Activity {
    /// Wraps the body of the request, to record its arrival.
    pub fn observe(&self, body: Body) -> Body {
        Body::new(Observed { body, activity: self.clone() })
    }

    /// Records whether a stream works on earlier requests while it waits for the next one.
    pub fn set_unanswered(&self, has_unanswered: bool) {
        self.0.has_unanswered.store(has_unanswered, Relaxed);
    }

    /// Returns whether the node is at work, or has received more than the `seen` frames, which it updates.
    pub fn is_progressing(&self, seen: &mut u64) -> bool {
        let received = self.0.frames_received.load(Relaxed);
        let has_received = std::mem::replace(seen, received) != received;
        has_received || !self.0.awaits_bytes.load(Relaxed) || self.0.has_unanswered.load(Relaxed)
    }
}

struct Observed {
    body: Body,
    activity: Activity,
}

impl http_body::Body for Observed {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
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

/// The kind of a response, which decides when it has progress frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// One message: frames precede it.
    Unary,
    /// Answers to a stream of requests: frames while one is received or unanswered. The headers are never early, as no
    /// first message would tell the caller that the stream is open.
    Answers,
    /// A stream that the node feeds: frames for as long as it is open.
    Feed,
}

/// The moments at which all feeds of a connection send their frames, so that they share one wake-up and one packet.
pub(super) struct Beat<E: Env> {
    noted: InstantOf<E>,
    /// Time from the first beat until `noted`.
    age: Duration,
}

impl<E: Env> Beat<E> {
    /// A beat that began `age` ago.
    pub fn of_age(age: Duration) -> Self {
        Self { noted: now::<E>(), age }
    }

    fn until_next(&self) -> Duration {
        let since_last = (self.age + self.noted.elapsed()).as_nanos() % STREAM_INTERVAL.as_nanos();
        STREAM_INTERVAL - Duration::from_nanos_u128(since_last)
    }
}

/// The response of `answer` with progress frames. If `answer` is slow, the headers are sent before it.
pub(super) async fn report<E: Env>(
    shape: Shape,
    beat: Option<Beat<E>>,
    activity: Activity,
    mut answer: BoxFuture<'static, Response>,
) -> Response {
    let answered = match shape {
        Shape::Answers => Some((&mut answer).await),
        Shape::Unary | Shape::Feed => timeout::<E, _>(INTERVAL, &mut answer).await,
    };
    let reporting =
        |answer, body| Body::new(Reporting::<E> { answer, body, shape, beat, activity, seen: 0, timer: None });
    let Some(mut response) = answered else {
        let mut response = Response::new(reporting(Some(answer), Body::empty()));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        response.headers_mut().insert(HEADER, HeaderValue::from_static(EARLY));
        return response;
    };
    response.headers_mut().insert(HEADER, HeaderValue::from_static(ON));
    if shape == Shape::Unary || is_refusal(&response) { response } else { response.map(|body| reporting(None, body)) }
}

/// Returns whether a response consists of its status alone.
fn is_refusal(response: &Response) -> bool {
    response.headers().contains_key("grpc-status")
}

/// A response body with progress frames. They fall between messages, as tonic puts whole messages into each frame.
struct Reporting<E: Env> {
    /// The call, until it has returned the body.
    answer: Option<BoxFuture<'static, Response>>,
    body: Body,
    shape: Shape,
    beat: Option<Beat<E>>,
    activity: Activity,
    seen: u64,
    timer: Option<BoxFuture<'static, ()>>,
}

impl<E: Env> Reporting<E> {
    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Polled {
        if let Some(answer) = &mut self.answer {
            let response = ready!(answer.poll_unpin(cx));
            self.answer = None;
            if is_refusal(&response) {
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
        let interval = if self.shape == Shape::Feed { STREAM_INTERVAL } else { INTERVAL };
        let start = || sleep::<E>(self.beat.as_ref().map_or(interval, Beat::until_next)).boxed();
        ready!(self.timer.get_or_insert_with(start).poll_unpin(cx));
        self.timer = None;
        Poll::Ready(())
    }
}

impl<E: Env> http_body::Body for Reporting<E> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let this = self.get_mut();
        if let Poll::Ready(frame) = this.poll_answer(cx) {
            return Poll::Ready(frame);
        }
        loop {
            ready!(this.poll_timer(cx));
            if this.shape == Shape::Feed || this.activity.is_progressing(&mut this.seen) {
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
            let beat = Beat::<TestEnv>::of_age(connection.note_feed(start.elapsed()));
            let silent = Response::new(Body::from_stream(stream::pending::<std::io::Result<Bytes>>()));
            let response = report(Shape::Feed, Some(beat), Activity::default(), async { silent }.boxed()).await;
            let frames = response.into_body().into_data_stream().take(2);
            frames.map(|_| start.elapsed().as_millis()).collect::<Vec<_>>().await
        };
        let frames = tokio::join!(frames_of_feed_from(200), frames_of_feed_from(900), frames_of_feed_from(1_500));
        assert_eq!(<[_; 3]>::from(frames), [[1_200, 2_200], [1_200, 2_200], [2_200, 3_200]]);
    }
}
