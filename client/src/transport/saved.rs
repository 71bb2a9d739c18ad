//! Carries a client's calls to a backup in the same process, in place of a node. The layers above cannot tell the
//! difference, so they verify a backup's content as they verify a node's answers.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tonic::Status;
use tonic::body::Body;
use unibus_proto::id::ClusterId;

use crate::Error;
use crate::transport::platform::Channel;

/// Length of the prefix of a gRPC message: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;

/// The encoded responses to one call. A unary call has exactly one.
pub type SavedAnswers = BoxStream<'static, Result<Bytes, Error>>;
type AnswerFn = dyn Fn(&str, Bytes) -> SavedAnswers + Send + Sync;

/// A backup of a cluster that answers the calls of a client.
#[derive(Clone)]
pub struct SavedCluster {
    pub(crate) id: ClusterId,
    answer: Arc<AnswerFn>,
}

impl SavedCluster {
    /// Wraps `answer`, which gets a gRPC method's name, such as `RoomService/GetRoom`, and its encoded request.
    pub fn new(id: ClusterId, answer: impl Fn(&str, Bytes) -> SavedAnswers + Send + Sync + 'static) -> Self {
        Self { id, answer: Arc::new(answer) }
    }

    /// Returns a connection whose calls the backup answers.
    pub(crate) fn into_channel(self) -> Channel {
        Channel::new(tower::service_fn(move |request| call(self.clone(), request)))
    }
}

impl fmt::Debug for SavedCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SavedCluster").field("id", &self.id).finish_non_exhaustive()
    }
}

async fn call(saved: SavedCluster, request: Request<Body>) -> Result<Response<Body>, Status> {
    let method = request.uri().path().trim_start_matches("/unibus.v1.").to_owned();
    let framed = request.into_body().collect().await?.to_bytes();
    let mut answers = (saved.answer)(&method, framed.slice(PREFIX_BYTES.min(framed.len())..));

    // Callers learn of a refusal when they open a stream, so the headers wait for the first answer.
    let first = answers.next().await.transpose().map_err(Error::into_status)?;
    let frames = stream::iter(first.map(Ok::<Bytes, Error>)).chain(answers).map(data_frame);
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let end = stream::iter([Ok::<Frame<Bytes>, Status>(Frame::trailers(trailers))]);
    Ok(Response::new(Body::new(StreamBody::new(frames.chain(end).boxed()))))
}

fn data_frame(answer: Result<Bytes, Error>) -> Result<Frame<Bytes>, Status> {
    let message = answer.map_err(Error::into_status)?;
    let mut framed = Vec::with_capacity(PREFIX_BYTES + message.len());
    framed.push(0);
    framed.extend_from_slice(&(message.len() as u32).to_be_bytes());
    framed.extend_from_slice(&message);
    Ok(Frame::data(Bytes::from(framed)))
}
