//! The headers that a program must not pass on from one message to another.

use unibus_proto::message_signature;
use unibus_proto::request::{ASK, BUSY, DIRECT, INVITE, OFFER, OFFSET, PART, REPLY, REQUEST, TO};
use unibus_proto::state::PROOF_HEADER;

use crate::Message;

/// The name and value of the header that marks a message whose body refers to a blob, such as a file.
pub(crate) const BLOB_TYPE_HEADER: (&str, &str) = ("unibus-type", "blob");
use crate::headers::{FAILED, UNVERIFIED};

impl Message {
    /// Removes the headers that the SDK has added to a received message, as every publish does. The headers of
    /// [conversations](crate::headers) stay.
    ///
    /// ```
    /// # let job = unibus_client::testing::job("order");
    /// let next = unibus_client::Message { headers: job.message.headers, body: "invoice".into() };
    /// let next = next.without_protocol_headers();
    /// ```
    #[must_use]
    pub fn without_protocol_headers(self) -> Self {
        self.without_routing().without(&[FAILED, BLOB_TYPE_HEADER.0, UNVERIFIED, message_signature::HEADER])
    }

    /// Removes the headers of the request protocol, which would misdirect a new request or reply. The headers for files
    /// and failures stay: a request or reply may name a file, and a service may pass on a failed reply.
    pub(crate) fn without_routing(self) -> Self {
        // Outside of a request, this header addresses a user.
        let is_request = self.headers.iter().any(|header| header.name == REQUEST);
        let message = if is_request { self.without(&[TO]) } else { self };
        message.without(&[ASK, OFFER, REQUEST, REPLY, PART, OFFSET, INVITE, DIRECT, BUSY, PROOF_HEADER])
    }
}
