//! The headers that a program must not pass on from one message to another.

use prost::Message as _;
use unibus_proto::message_signature;
use unibus_proto::request::{ASK, BUSY, DIRECT, INVITE, OFFER, OFFSET, PART, REPLY, REQUEST, TO, UNDELIVERED};
use unibus_proto::state::PROOF_HEADER;
use unibus_proto::v1::Blob;

use crate::Message;
use crate::headers::{FAILED, RESTORED_BY, RESTORED_FROM, RESTORED_TIME, RESTORED_USER, UNVERIFIED};

/// The name and value of the header that marks a message whose body refers to a blob, such as a file.
pub(crate) const BLOB_TYPE_HEADER: (&str, &str) = ("unibus-type", "blob");

impl Message {
    /// Removes the headers that the SDK has added to a received message, as every publish does. The headers of
    /// [conversations](crate::headers) stay, and so does the marker of a file while the body still describes that file.
    ///
    /// ```
    /// # let job = unibus_client::testing::job("order");
    /// let next = unibus_client::Message { headers: job.message.headers, body: "invoice".into() };
    /// let next = next.without_protocol_headers();
    /// ```
    #[must_use]
    pub fn without_protocol_headers(self) -> Self {
        let has_stale_marker =
            self.headers.iter().any(|header| header.name == BLOB_TYPE_HEADER.0) && !self.describes_file();
        let message = if has_stale_marker { self.without(&[BLOB_TYPE_HEADER.0]) } else { self };
        let message = message.without(&[RESTORED_BY, RESTORED_FROM, RESTORED_TIME, RESTORED_USER]);
        message.without_routing().without(&[FAILED, UNVERIFIED, message_signature::HEADER])
    }

    /// Returns whether the body is the description of a file. Other bytes can decode as one, but have no key and hash.
    fn describes_file(&self) -> bool {
        Blob::decode(self.body.clone()).is_ok_and(|blob| blob.key.len() == 32 && blob.hash.len() == 32)
    }

    /// Removes the headers of the request protocol, which would misdirect a new request or reply. The headers for files
    /// and failures stay: a request or reply may name a file, and a service may pass on a failed reply.
    pub(crate) fn without_routing(self) -> Self {
        // Outside of a request, this header addresses a user.
        let is_request = self.headers.iter().any(|header| header.name == REQUEST);
        let message = if is_request { self.without(&[TO]) } else { self };
        message.without(&[ASK, OFFER, REQUEST, REPLY, PART, OFFSET, INVITE, DIRECT, BUSY, UNDELIVERED, PROOF_HEADER])
    }
}
