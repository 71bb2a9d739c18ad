//! Nodes that lie to one client: chosen answers are altered on their way to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use futures::future::ready;
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use unibus_client::Error;
use unibus_sim_node::sim::grpc::Answer;

use crate::platform::{SimChannel, SimPlatform};

/// Length of the prefix of a gRPC message: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;

/// Alters an encoded answer.
type Lie = Arc<dyn Fn(&[u8]) -> Vec<u8> + Send + Sync>;
/// The encoded requests of the calls that are overheard.
type Overheard = Arc<Mutex<BTreeMap<String, Vec<Bytes>>>>;
type Lies = Arc<Mutex<BTreeMap<&'static str, Lie>>>;
/// The encoded answers of the calls that reach no node.
type Forgeries = Arc<Mutex<BTreeMap<&'static str, Vec<u8>>>>;

/// The lies that nodes tell one client. Clones share them.
#[derive(Clone)]
pub struct Liar {
    inner: SimPlatform,
    lies: Lies,
    forgeries: Forgeries,
    overheard: Overheard,
}

impl Liar {
    /// A liar for the client on `inner`, without lies so far.
    pub fn new(inner: SimPlatform) -> Self {
        Self { inner, lies: Lies::default(), forgeries: Forgeries::default(), overheard: Overheard::default() }
    }

    /// The platform of the client to which the nodes lie.
    pub fn platform(&self) -> SimPlatform {
        let liar = self.clone();
        self.inner.clone().intercepted(Arc::new(move |channel, request| Box::pin(liar.intercept(channel, request))))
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

    /// Gives a unary call this answer from now on, without asking a node. Unlike a lie, it can replace a refusal.
    pub fn forge(&self, call: &'static str, answer: &impl Message) {
        self.forgeries.lock().insert(call, answer.encode_to_vec());
    }

    /// Returns the nodes' last answer to a call during `step`, and ends all lies.
    pub async fn record<M: Message + Default + Clone + 'static, T>(
        &self,
        call: &'static str,
        step: impl Future<Output = Result<T, Error>>,
    ) -> Result<M, Error> {
        let recorded = Arc::new(Mutex::new(M::default()));
        let copy = recorded.clone();
        self.tell(call, move |answer: &mut M| *copy.lock() = answer.clone());
        let done = step.await;
        self.be_honest();
        done.map(|_| recorded.lock().clone())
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
        self.forgeries.lock().clear();
    }

    fn intercept(&self, channel: SimChannel, mut request: http::Request<Body>) -> impl Future<Output = Answer> + use<> {
        let call = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
        let lie = self.lies.lock().get(call.as_str()).cloned();
        if lie.is_some() {
            // The answer is decoded as one message.
            request.headers_mut().remove(unibus_proto::progress::HEADER);
        }
        let forgery = self.forgeries.lock().get(call.as_str()).map(|answer| framed(answer));
        let overheard = self.overheard.clone();
        async move {
            if overheard.lock().contains_key(&call) {
                let sent = std::mem::take(request.body_mut()).collect().await?.to_bytes();
                overheard.lock().entry(call).and_modify(|requests| requests.push(sent.slice(PREFIX_BYTES..)));
                *request.body_mut() = Body::new(Full::new(sent));
            }
            if let Some(answer) = forgery {
                return Ok(successful_response(answer));
            }
            let response = channel.send(request).await?;
            let Some(lie) = lie else { return Ok(response) };
            let (head, body) = response.into_parts();
            let whole = body.collect().await?;
            let (trailers, answer) = (whole.trailers().cloned(), whole.to_bytes());
            let altered = answer.get(PREFIX_BYTES..).map_or(answer.clone(), |message| framed(&lie(message)));
            let body = Full::new(altered).with_trailers(async move { trailers.map(Ok) });
            Ok(http::Response::from_parts(head, Body::new(body)))
        }
    }
}

fn successful_response(frame: Bytes) -> http::Response<Body> {
    let mut trailers = http::HeaderMap::new();
    trailers.insert("grpc-status", 0.into());
    http::Response::new(Body::new(Full::new(frame).with_trailers(ready(Some(Ok(trailers))))))
}

fn framed(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    frame.put_u8(0);
    frame.put_u32(message.len() as u32);
    frame.put_slice(message);
    frame.freeze()
}
