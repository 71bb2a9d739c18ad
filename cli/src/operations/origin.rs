//! Adds headers to a republished message that record its original room, author and time.

use unibus_client::{Message, Received};
use unibus_proto::limits::{HEADERS_BYTES_MAX, HEADERS_MAX};
use unibus_proto::v1::Header;

use crate::base::time::rfc3339;

/// The names of the headers that record the origin of a republished message.
pub struct OriginHeaders {
    /// The name of the header with the original subject and sequence number.
    pub from: &'static str,
    /// The name of the header with the original author.
    pub user: &'static str,
    /// The name of the header with the time at which the original was stored.
    pub time: &'static str,
}

impl OriginHeaders {
    /// Returns a copy of `message` for republishing, with added headers that record its origin, and with the header
    /// `other`. The returned flag is true if those headers were left out because they would exceed the header limits.
    pub fn add(&self, message: Received, subject: &str, other: Option<Header>) -> (Message, bool) {
        let Received { sequence, time_ms, user, headers, body, .. } = message;
        let mut origin = vec![Header { name: self.from.into(), value: place(subject, sequence.0) }];
        // A message that was published again before keeps its first author.
        if !headers.iter().any(|header| header.name == self.user) {
            origin.push(Header { name: self.user.into(), value: user.to_string() });
            origin.push(Header { name: self.time.into(), value: rfc3339(time_ms) });
        }
        let is_new = |header: &&Header| header.name == self.from || other.iter().any(|other| other.name == header.name);
        let kept = headers.iter().filter(|header| !is_new(header)).cloned().chain(origin).chain(other.clone());
        let all: Vec<Header> = kept.collect();
        let size: usize = all.iter().map(|header| header.name.len() + header.value.len()).sum();
        let is_bare = all.len() > HEADERS_MAX || size > HEADERS_BYTES_MAX;
        (Message { headers: if is_bare { headers } else { all }, body }, is_bare)
    }
}

/// Formats a message's address as `SUBJECT/SEQUENCE`, for an origin header.
pub fn place(subject: &str, sequence: u64) -> String {
    format!("{subject}/{sequence}")
}
