//! Unary calls with retries. They pass through tonic as encoded bytes, because its generated clients would have the
//! whole path of a call compiled again for each of about ninety methods.

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use unibus_proto::limits::DECODE_BYTES_MAX;

use crate::Error;
use crate::transport::core::{CallFuture, CallKind, Core, Rpc, UntypedResponse};
use crate::transport::nodes::Target;

/// Defines a method of `Core` that makes one unary RPC of `unibus.v1` with retries. Prefix the arguments with `read` for
/// a call that changes nothing, or with `wait` for a long poll.
macro_rules! unary {
    (read $($call:tt)*) => { $crate::transport::unary::unary!(@ Read, $($call)*); };
    (wait $($call:tt)*) => { $crate::transport::unary::unary!(@ Wait, $($call)*); };
    ($name:ident, $($call:tt)*) => { $crate::transport::unary::unary!(@ Change, $name, $($call)*); };
    (@ $kind:ident, $name:ident, $method:literal, $request:ty, $response:ty $(,)?) => {
        impl $crate::transport::core::Core {
            pub(crate) fn $name<'a>(
                &'a self,
                target: &'a $crate::transport::nodes::Target,
                message: $request,
            ) -> futures::future::BoxFuture<'a, Result<$response, $crate::Error>> {
                let kind = $crate::transport::core::CallKind::$kind;
                self.call_unary(kind, target, concat!("/unibus.v1.", $method), prost::Message::encode_to_vec(&message))
            }
        }
    };
}
pub(crate) use unary;

impl Core {
    /// Calls the method at `path` with an encoded request, and decodes its response as `T`.
    pub(crate) fn call_unary<'a, T: Message + Default + 'static>(
        &'a self,
        kind: CallKind,
        target: &'a Target,
        path: &'static str,
        request: Vec<u8>,
    ) -> BoxFuture<'a, Result<T, Error>> {
        let codec = UntypedCodec { decode: |bytes| Ok(Box::new(T::decode(bytes)?)) };
        let answer = self.call_encoded(kind, target, path, request.into(), codec);
        Box::pin(async move { Ok(*answer.await?.downcast().expect("the type that the codec decodes")) })
    }

    fn call_encoded<'a>(
        &'a self,
        kind: CallKind,
        target: &'a Target,
        path: &'static str,
        message: Bytes,
        codec: UntypedCodec,
    ) -> BoxFuture<'a, Result<UntypedResponse, Error>> {
        let attempt = move |rpc: Rpc| -> CallFuture<UntypedResponse> {
            let request = rpc.request(message.clone());
            let mut grpc = Grpc::new(rpc.channel).max_decoding_message_size(DECODE_BYTES_MAX);
            Box::pin(async move {
                grpc.ready().await?;
                grpc.unary(request, PathAndQuery::from_static(path), codec).await
            })
        };
        Box::pin(async move { self.call_until_final(self.config.patience, target, kind, &attempt).await })
    }
}

/// Sends a request that is encoded already, and decodes the response with a function.
#[derive(Clone, Copy)]
struct UntypedCodec {
    decode: fn(Bytes) -> Result<UntypedResponse, DecodeError>,
}

impl Codec for UntypedCodec {
    type Encode = Bytes;
    type Decode = UntypedResponse;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for UntypedCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for UntypedCodec {
    type Item = UntypedResponse;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<UntypedResponse>, Status> {
        let message = buffer.copy_to_bytes(buffer.remaining());
        // gRPC assigns this status to a message that cannot be parsed.
        (self.decode)(message).map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}
