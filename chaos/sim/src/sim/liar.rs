//! Nodes that lie to one client: chosen answers are altered on their way to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use tower::Service;
use unibus_client::{BoxError, Platform};

use super::grpc::{SimChannel, SimPlatform};

/// Length of the prefix of a gRPC message: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;

/// Alters an encoded answer.
type Lie = Arc<dyn Fn(&[u8]) -> Vec<u8> + Send + Sync>;
/// The encoded requests of the calls that are overheard.
type Overheard = Arc<Mutex<BTreeMap<String, Vec<Bytes>>>>;
type Lies = Arc<Mutex<BTreeMap<&'static str, Lie>>>;

/// Platform of the client to which nodes lie.
#[derive(Clone)]
pub struct Liar {
    inner: SimPlatform,
    lies: Lies,
    overheard: Overheard,
}

impl Liar {
    /// A platform without lies.
    pub fn new(inner: SimPlatform) -> Self {
        Self { inner, lies: Lies::default(), overheard: Overheard::default() }
    }

    /// Alters all nodes' answers to a call, such as "ReadRoster", from now on.
    pub fn tell<M: Message + Default>(&self, call: &'static str, lie: impl Fn(&mut M) + Send + Sync + 'static) {
        let alter = move |answer: &[u8]| {
            let mut answer = M::decode(answer).expect("a node encoded it");
            lie(&mut answer);
            answer.encode_to_vec()
        };
        self.lies.lock().insert(call, Arc::new(alter));
    }

    /// Keeps the requests of a unary call from now on. A lying node learns them even if it refuses them.
    pub fn overhear(&self, call: &str) {
        self.overheard.lock().insert(call.into(), Vec::new());
    }

    /// Stops overhearing a call, and returns its requests.
    pub fn overheard<M: Message + Default>(&self, call: &str) -> Vec<M> {
        let requests = self.overheard.lock().remove(call).unwrap_or_default();
        requests.into_iter().map(|request| M::decode(request).expect("the SDK encoded it")).collect()
    }

    /// Ends all lies.
    pub fn be_honest(&self) {
        self.lies.lock().clear();
    }
}

impl Platform for Liar {
    type Channel = LiarChannel;

    fn channel(&self, address: &str) -> LiarChannel {
        LiarChannel { inner: self.inner.channel(address), lies: self.lies.clone(), overheard: self.overheard.clone() }
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.inner.spawn(task);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.inner.sleep(duration)
    }

    fn now(&self) -> Duration {
        self.inner.now()
    }

    fn wall_ms(&self) -> u64 {
        self.inner.wall_ms()
    }

    fn fill_random(&self, buffer: &mut [u8]) {
        self.inner.fill_random(buffer);
    }

    fn is_signed_by_authority(&self, message: &[u8], signature: &[u8]) -> bool {
        self.inner.is_signed_by_authority(message, signature)
    }
}

/// A connection to a node that lies.
#[derive(Clone)]
pub struct LiarChannel {
    inner: SimChannel,
    lies: Lies,
    overheard: Overheard,
}

impl Service<http::Request<Body>> for LiarChannel {
    type Response = http::Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let call = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
        let lie = self.lies.lock().get(call.as_str()).cloned();
        if lie.is_some() {
            // The answer is decoded as one message.
            request.headers_mut().remove(unibus_proto::progress::HEADER);
        }
        let mut inner = self.inner.clone();
        let overheard = self.overheard.clone();
        Box::pin(async move {
            if overheard.lock().contains_key(&call) {
                let sent = std::mem::take(request.body_mut()).collect().await?.to_bytes();
                overheard.lock().entry(call).and_modify(|requests| requests.push(sent.slice(PREFIX_BYTES..)));
                *request.body_mut() = Body::new(Full::new(sent));
            }
            let (head, body) = Service::call(&mut inner, request).await?.into_parts();
            let Some(lie) = lie else { return Ok(http::Response::from_parts(head, Body::new(body))) };
            let whole = body.collect().await?;
            let (trailers, answer) = (whole.trailers().cloned(), whole.to_bytes());
            let altered = answer.get(PREFIX_BYTES..).map_or(answer.clone(), |message| framed(&lie(message)));
            let body = Full::new(altered).with_trailers(async move { trailers.map(Ok) });
            Ok(http::Response::from_parts(head, Body::new(body)))
        })
    }
}

fn framed(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    frame.put_u8(0);
    frame.put_u32(message.len() as u32);
    frame.put_slice(message);
    frame.freeze()
}
