//! The gRPC channel of a call that has a [`CallWatchdog`]. It asks the node for progress frames, reports all traffic to
//! the watchdog, and hides the progress frames from the gRPC library.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::BodyExt as _;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt as _;
use unibus_proto::progress::{EARLY, HEADER, ON};

use super::CallWatchdog;
use super::frames::FrameFilter;
use crate::transport::platform::Channel;

impl CallWatchdog {
    /// Returns a gRPC channel that reports its traffic to this watchdog. Several calls may use it one after another.
    pub fn channel(&self) -> Channel {
        let watch = self.clone();
        Channel::new(tower::service_fn(move |request| call(watch.clone(), request)))
    }
}

async fn call(watch: CallWatchdog, mut request: Request<Body>) -> Result<Response<Body>, Status> {
    request.headers_mut().insert(HEADER, HeaderValue::from_static(ON));
    let meter = watch.link.meter.clone();
    let note_sent = move |frame: Frame<Bytes>| {
        meter.note_frame_size(frame.data_ref().map_or(0, Bytes::len));
        frame
    };
    let request = request.map(|body| Body::new(body.map_frame(note_sent)));

    let _unanswered = watch.link.meter.begin_call();
    let sent_at = watch.link.meter.now();
    let (mut head, body) = watch.link.channel.clone().oneshot(request).await?.into_parts();
    let progress = head.headers.get(HEADER);
    let is_early = progress.is_some_and(|value| value == EARLY);
    watch.note_headers((!is_early).then_some(sent_at), progress.is_some());

    // Callers learn of a refusal when they open a stream, so early headers wait for the result.
    let mut body = WatchedBody { body, watch, filter: FrameFilter::default(), first_frame: None };
    if is_early && let Some(frame) = body.frame().await.transpose()? {
        match frame.into_trailers() {
            Ok(trailers) => head.headers.extend(trailers),
            Err(data) => body.first_frame = Some(data),
        }
    }
    Ok(Response::from_parts(head, Body::new(body)))
}

struct WatchedBody {
    body: Body,
    watch: CallWatchdog,
    filter: FrameFilter,
    /// The body's first frame, if it was read ahead to find out whether the node refuses the call.
    first_frame: Option<Frame<Bytes>>,
}

impl http_body::Body for WatchedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(frame) = self.first_frame.take() {
            return Poll::Ready(Some(Ok(frame)));
        }
        loop {
            if let Some(bytes) = self.filter.pop() {
                self.watch.note_data(bytes.len(), self.filter.is_mid_message());
                return Poll::Ready(Some(Ok(Frame::data(bytes))));
            }
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)?) else { return Poll::Ready(None) };
            self.watch.note_bytes_received();
            match frame.into_data() {
                Ok(bytes) => self.filter.push(bytes),
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
    }
}
