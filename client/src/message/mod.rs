//! The values that all features exchange: a message to publish, its id and acknowledgement, a received message, and its
//! position. Nothing here does I/O.

pub(crate) mod ack;
pub(crate) mod forwarding;
pub mod headers;
pub(crate) mod id;
pub(crate) mod outgoing;
pub(crate) mod position;
pub(crate) mod received;

use bytes::Bytes;
use unibus_proto::limits::{
    BODY_BYTES_MAX, HEADER_NAME_BYTES_MAX, HEADER_VALUE_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX,
};
use unibus_proto::v1::{Header, OutgoingMessage};

use crate::{Error, ErrorCode};

/// Bytes of a message in a request beside its body and headers, rounded up.
const FRAME_BYTES: usize = 32;

/// A message: a body, and headers that travel in clear.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Message {
    /// At most 16 KiB together.
    pub headers: Vec<Header>,
    /// At most 1 MiB.
    pub body: Bytes,
}

impl Message {
    /// A message without headers.
    pub fn new(body: impl Into<Bytes>) -> Self {
        Self { headers: Vec::new(), body: body.into() }
    }

    /// Adds a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push(Header { name: name.into(), value: value.into() });
        self
    }

    /// Refuses what a node would refuse, before the message takes a number. A trace is no reason for that, because it
    /// is [dropped](Self::drop_oversized_trace) if it does not fit.
    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.body.len() > BODY_BYTES_MAX {
            return invalid(format!("the body has {} bytes, but the limit is {BODY_BYTES_MAX}", self.body.len()));
        }
        check_headers(self.headers.iter().filter(|header| !is_trace(header)))?;
        self.reply_position().map(drop)
    }

    /// Removes the trace if the headers exceed a limit with it, and returns whether it has done so.
    pub(crate) fn drop_oversized_trace(&mut self) -> bool {
        let is_oversized = self.headers.iter().any(is_trace) && check_headers(self.headers.iter()).is_err();
        if is_oversized {
            self.headers.retain(|header| !is_trace(header));
        }
        is_oversized
    }

    /// The largest number of bytes that it takes in a request.
    pub(crate) fn size(&self) -> usize {
        let headers: usize =
            self.headers.iter().map(|header| header.name.len() + header.value.len() + FRAME_BYTES).sum();
        self.body.len() + headers + FRAME_BYTES
    }

    pub(crate) fn into_wire(self) -> OutgoingMessage {
        OutgoingMessage { headers: self.headers, body: self.body, ..OutgoingMessage::default() }
    }
}

fn invalid(message: String) -> Result<(), Error> {
    Err(Error::new(ErrorCode::Invalid, format!("publish: {message}")))
}

fn is_trace(header: &Header) -> bool {
    header.name == headers::TRACEPARENT || header.name == headers::TRACESTATE
}

fn check_headers<'a>(headers: impl Iterator<Item = &'a Header> + Clone) -> Result<(), Error> {
    let count = headers.clone().count();
    if count > HEADERS_MAX {
        return invalid(format!("the message has {count} headers, but the limit is {HEADERS_MAX}"));
    }
    let bytes: usize = headers.clone().map(|header| header.name.len() + header.value.len()).sum();
    if bytes > HEADERS_BYTES_MAX {
        return invalid(format!("the headers have {bytes} bytes, but the limit is {HEADERS_BYTES_MAX}"));
    }
    for Header { name, value } in headers {
        if name.is_empty() || name.len() > HEADER_NAME_BYTES_MAX || name.chars().any(char::is_control) {
            let shown: String = name.chars().take(40).collect();
            return invalid(format!(
                "header name {shown:?}: expected 1 to {HEADER_NAME_BYTES_MAX} bytes without control characters"
            ));
        }
        if value.len() > HEADER_VALUE_BYTES_MAX {
            return invalid(format!(
                "the value of header {name:?} has {} bytes, but the limit is {HEADER_VALUE_BYTES_MAX}",
                value.len()
            ));
        }
    }
    Ok(())
}

macro_rules! bodies {
    ($($body:ty),*) => {
        $(impl From<$body> for Message {
            fn from(body: $body) -> Self {
                Self::new(body)
            }
        })*
    };
}

bodies!(Bytes, Vec<u8>, String, &'static [u8], &'static str);
