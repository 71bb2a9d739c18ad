//! The connections between the users' programs and the nodes. The witness reads each request, and the liar may change
//! each answer.

pub mod liar;
pub mod schema;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::{BoxFuture, poll_fn, ready};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use tonic::body::Body;
use tower::Service;
use unibus_client::{BoxError, Connection, Platform};
use unibus_proto::progress;
use unibus_sim::platform::{SimChannel, SimPlatform};

use self::liar::{Forgery, Liar};
use self::schema::{Rpc, SCHEMA};
use crate::site::sleep;
use crate::witness::{Sender, Witness};

/// Length of the prefix of a gRPC message: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;
/// The round trip of a call that the liar answers without asking a node.
const FORGERY_LATENCY: Duration = Duration::from_millis(2);
const STATUS_HEADER: &str = "grpc-status";

/// The platform of one program.
#[derive(Clone)]
pub struct Wire {
    pub network: SimPlatform,
    pub sender: Sender,
    pub witness: Arc<Mutex<Witness>>,
    pub liar: Arc<Mutex<Liar>>,
}

impl Platform for Wire {
    fn connection(&self, address: &str) -> Connection {
        Connection::new(Relay { node: self.network.channel(address), wire: self.clone() })
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.network.spawn(task);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.network.sleep(duration)
    }

    fn now(&self) -> Duration {
        self.network.now()
    }

    fn wall_ms(&self) -> u64 {
        self.network.wall_ms()
    }

    fn fill_random(&self, buffer: &mut [u8]) {
        self.network.fill_random(buffer);
    }

    fn is_signed_by_authority(&self, message: &[u8], signature: &[u8]) -> bool {
        self.network.is_signed_by_authority(message, signature)
    }
}

#[derive(Clone)]
struct Relay {
    node: SimChannel,
    wire: Wire,
}

impl Service<Request<Body>> for Relay {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Body>, BoxError>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().relay(request))
    }
}

impl Relay {
    async fn relay(mut self, request: Request<Body>) -> Result<Response<Body>, BoxError> {
        let Wire { network, sender, witness, liar } = self.wire;
        let program = network.endpoint();
        let (mut head, body) = request.into_parts();
        let rpc: &'static Rpc = &SCHEMA.rpcs[head.uri.path()];
        if liar.lock().signs_out(program, rpc) {
            head.headers.remove(http::header::AUTHORIZATION);
        }
        let mut body = map_messages(body, move |message| {
            witness.lock().hear(sender, rpc, &message, network.wall_ms());
            message
        });

        let mut question = Bytes::new();
        if !rpc.streams_requests {
            question = body.collect().await?.to_bytes().slice(PREFIX_BYTES..);
            let forgery = liar.lock().intercept(program, rpc, &mut question);
            if let Some(forgery) = forgery {
                sleep(FORGERY_LATENCY).await;
                return Ok(response_of(forgery));
            }
            body = Body::new(Full::new(framed(&question)));
        }

        poll_fn(|context| self.node.poll_ready(context)).await?;
        let response = Service::call(&mut self.node, Request::from_parts(head, body)).await?.map(Body::new);
        if !liar.lock().is_listening {
            return Ok(response);
        }
        if response.headers().contains_key(STATUS_HEADER) {
            liar.lock().record_refusal(response.headers());
        }
        Ok(response.map(|body| map_messages(body, move |answer| liar.lock().pass(program, rpc, &question, answer))))
    }
}

/// Passes each message of a body through `change`, wherever the transport has split it. Progress frames stay as they are.
fn map_messages(body: Body, mut change: impl FnMut(Bytes) -> Bytes + Send + 'static) -> Body {
    let mut pending = BytesMut::new();
    let mut pass = move |data: Bytes| {
        pending.extend_from_slice(&data);
        let mut passed = BytesMut::new();
        while let Some(&[_, a, b, c, d]) = pending.first_chunk()
            && let length = PREFIX_BYTES + u32::from_be_bytes([a, b, c, d]) as usize
            && length <= pending.len()
        {
            let frame = pending.split_to(length).freeze();
            let frame = if frame == progress::FRAME { frame } else { framed(&change(frame.slice(PREFIX_BYTES..))) };
            passed.extend_from_slice(&frame);
        }
        passed.freeze()
    };
    Body::new(body.map_frame(move |frame| frame.map_data(&mut pass)))
}

fn framed(message: &[u8]) -> Bytes {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat().into()
}

fn response_of(forgery: Forgery) -> Response<Body> {
    match forgery {
        Forgery::Answer(answer) => {
            let mut trailers = HeaderMap::new();
            trailers.insert(STATUS_HEADER, 0.into());
            Response::new(Body::new(Full::new(framed(&answer)).with_trailers(ready(Some(Ok(trailers))))))
        }
        Forgery::Refusal(headers) => {
            let mut response = Response::new(Body::empty());
            *response.headers_mut() = headers;
            response
        }
    }
}
