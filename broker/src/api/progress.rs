//! Tracks whether a call makes progress, and sends [progress frames](unibus_proto::progress) to callers that ask for them.

use std::marker::PhantomData;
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
use unibus_raft_store::env::{Env, sleep, timeout};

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

/// The response of `answer` with progress frames. If `answer` is slow, the headers are sent before it.
pub(super) async fn report<E: Env>(
    shape: Shape,
    activity: Activity,
    mut answer: BoxFuture<'static, Response>,
) -> Response {
    let answered = match shape {
        Shape::Answers => Some((&mut answer).await),
        Shape::Unary | Shape::Feed => timeout::<E, _>(INTERVAL, &mut answer).await,
    };
    let reporting = |answer, body| {
        Body::new(Reporting::<E> { answer, body, shape, activity, seen: 0, timer: None, env: PhantomData })
    };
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
struct Reporting<E> {
    /// The call, until it has returned the body.
    answer: Option<BoxFuture<'static, Response>>,
    body: Body,
    shape: Shape,
    activity: Activity,
    seen: u64,
    timer: Option<BoxFuture<'static, ()>>,
    env: PhantomData<fn() -> E>,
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

    fn interval(&self) -> Duration {
        if self.shape == Shape::Feed { STREAM_INTERVAL } else { INTERVAL }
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
        let interval = this.interval();
        loop {
            ready!(this.timer.get_or_insert_with(|| sleep::<E>(interval).boxed()).poll_unpin(cx));
            this.timer = None;
            if this.shape == Shape::Feed || this.activity.is_progressing(&mut this.seen) {
                return Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(FRAME)))));
            }
        }
    }
}
