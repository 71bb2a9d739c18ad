//! The values that all features exchange: a message to publish, its id and acknowledgement, a received message, and its
//! position. Nothing here does I/O.

pub(crate) mod ack;
pub(crate) mod forwarding;
pub mod headers;
pub(crate) mod id;
pub(crate) mod outgoing;
pub(crate) mod position;
pub(crate) mod publication;
pub(crate) mod received;
pub(crate) mod seal;

use bytes::Bytes;
use unibus_proto::limits::{
    BODY_BYTES_MAX, HEADER_NAME_BYTES_MAX, HEADER_VALUE_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX,
};
use unibus_proto::v1::{Header, OutgoingMessage};

use crate::{Error, ErrorCode};

/// An upper bound of the encoding overhead in a request, in bytes, for each message and each header.
const ENCODING_OVERHEAD_BYTES: usize = 32;

/// A message to publish: a body and headers. An encrypted room hides the body and the values of the headers from the nodes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Message {
    /// The headers, of at most 16 KiB in total.
    pub headers: Vec<Header>,
    /// The body, of at most 1 MiB.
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

    /// Fails with `INVALID` if a node would refuse the message. Checking before sending keeps such a message from using
    /// up one of the publisher's message numbers. Trace headers do not count towards the limits, because they are
    /// [dropped](Self::drop_oversized_trace) if they do not fit.
    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.body.len() > BODY_BYTES_MAX {
            return fail_as_invalid(format!(
                "the body has {} bytes, but the limit is {BODY_BYTES_MAX}",
                self.body.len()
            ));
        }
        check_headers(self.headers.iter().filter(|header| !is_trace_header(header)))?;
        self.reply_position().map(drop)
    }

    /// Removes the trace headers if the message's headers exceed a limit. Returns whether it removed them.
    pub(crate) fn drop_oversized_trace(&mut self) -> bool {
        let is_oversized = self.headers.iter().any(is_trace_header) && check_headers(self.headers.iter()).is_err();
        if is_oversized {
            self.headers.retain(|header| !is_trace_header(header));
        }
        is_oversized
    }

    /// Returns an upper bound of the message's encoded size in a request, in bytes.
    pub(crate) fn size(&self) -> usize {
        let headers: usize =
            self.headers.iter().map(|header| header.name.len() + header.value.len() + ENCODING_OVERHEAD_BYTES).sum();
        self.body.len() + headers + ENCODING_OVERHEAD_BYTES
    }

    pub(crate) fn into_wire(self) -> OutgoingMessage {
        OutgoingMessage { headers: self.headers, body: self.body, ..OutgoingMessage::default() }
    }
}

fn fail_as_invalid(message: String) -> Result<(), Error> {
    Err(Error::new(ErrorCode::Invalid, format!("publish: {message}")))
}

fn is_trace_header(header: &Header) -> bool {
    header.name == headers::TRACEPARENT || header.name == headers::TRACESTATE
}

fn check_headers<'a>(headers: impl Iterator<Item = &'a Header> + Clone) -> Result<(), Error> {
    let count = headers.clone().count();
    if count > HEADERS_MAX {
        return fail_as_invalid(format!("the message has {count} headers, but the limit is {HEADERS_MAX}"));
    }
    let bytes: usize = headers.clone().map(|header| header.name.len() + header.value.len()).sum();
    if bytes > HEADERS_BYTES_MAX {
        return fail_as_invalid(format!("the headers have {bytes} bytes, but the limit is {HEADERS_BYTES_MAX}"));
    }
    for Header { name, value } in headers {
        if name.is_empty() || name.len() > HEADER_NAME_BYTES_MAX || name.chars().any(char::is_control) {
            let shown: String = name.chars().take(40).collect();
            return fail_as_invalid(format!(
                "header name {shown:?}: expected 1 to {HEADER_NAME_BYTES_MAX} bytes without control characters"
            ));
        }
        if value.len() > HEADER_VALUE_BYTES_MAX {
            return fail_as_invalid(format!(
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
