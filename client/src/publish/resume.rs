//! Resuming an earlier run: the nodes' record of its producer says how many of its messages are stored.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use tokio::sync::mpsc;
use unibus_macros::compiled_once;
use unibus_proto::id::{GroupId, ProducerId};
use unibus_proto::limits::{PRODUCER_LIFETIME, PRODUCER_OPENING, PRODUCER_QUESTION};
use unibus_proto::v1;
use unibus_proto::v1::publish_outcome::Outcome as MessageOutcome;

use super::publisher::Publisher;
use crate::transport::core::Core;
use crate::transport::link::LONG_ROUND_TRIP;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode};

/// Time that is allowed for a connection's background tasks to write a small request to the socket.
const SOCKET_WRITE_TIME: Duration = Duration::from_millis(3);

/// Identifies a run of a publisher, so that a later run with the same messages can
/// [resume](crate::PublisherBuilder::resume) it. The point is valid for a day after the run's last message, if the
/// publisher was [kept](crate::PublisherBuilder::kept) for a day. Its text form is a single word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResumePoint {
    pub(super) producer: ProducerId,
    /// The time at which the producer was opened, by the nodes' clocks, in milliseconds since the Unix epoch. It is 0
    /// for a named producer that an earlier run has opened. A resumed run then searches the whole room for its messages,
    /// and fails if the nodes have forgotten the producer.
    pub(super) opened_ms: u64,
    /// Number of messages that were answered under the producer ids that the publisher used before its current one.
    pub(super) before: u64,
    /// The cluster's history when the run began. A restore since then may have lost any of the `before` messages.
    pub(super) history: u64,
}

impl ResumePoint {
    /// Returns the producer id under which the publisher numbers its messages.
    #[doc(hidden)]
    pub fn producer(&self) -> ProducerId {
        self.producer
    }

    /// Returns the time at which the publisher was opened, by the nodes' clocks, in milliseconds since the Unix epoch.
    #[doc(hidden)]
    pub fn opened_ms(&self) -> u64 {
        self.opened_ms
    }

    /// Returns the number of messages that the publisher has published under all its producer ids, given `next`, the
    /// current producer's next sequence number. These numbers begin at 1.
    pub(super) fn published_count(&self, next: u64) -> u64 {
        self.before + next - 1
    }
}

impl fmt::Display for ResumePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:x}-{:x}", self.producer, self.opened_ms, self.before)?;
        if self.history > 0 {
            write!(f, "-{:x}", self.history)?;
        }
        Ok(())
    }
}

impl FromStr for ResumePoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let mut words = text.split('-');
            let producer = words.next()?.parse().ok()?;
            let mut number = || u64::from_str_radix(words.next()?, 16).ok();
            let (opened_ms, before) = (number()?, number()?);
            let history = u64::from_str_radix(words.next().unwrap_or("0"), 16).ok()?;
            words.next().is_none().then_some(Self { producer, opened_ms, before, history })
        };
        parse().ok_or_else(|| {
            format!(
                "{text:?} is not a valid resume point; pass exactly the --resume value that the interrupted publish \
                 command printed"
            )
        })
    }
}

unary!(publish_once, "MessageService/Publish", v1::PublishRequest, v1::PublishResponse);

#[compiled_once]
impl Client {
    /// Tells the nodes that a publisher has ended and will not be resumed. They then forget its producer within two
    /// minutes, instead of keeping it for the full time. Call it when all messages are answered.
    #[doc(hidden)]
    pub async fn release(&self, publisher: &Publisher) -> Result<(), Error> {
        self.core.query_next_number(&publisher.room, publisher.producer_id(), PRODUCER_OPENING).await.map(drop)
    }

    /// The number of messages that the nodes have stored or refused for a producer.
    pub(crate) async fn answered(&self, room: &v1::Room, producer: ProducerId) -> Result<u64, Error> {
        let next = self.core.query_next_number(room, producer, Duration::ZERO).await?;
        Ok(next.saturating_sub(1))
    }

    /// Like [`release`](Self::release), but does not wait for the answer of a distant node.
    pub(crate) async fn release_unconfirmed(&self, publisher: &Publisher) -> Result<(), Error> {
        let core = &self.core;
        let node = core.node(&core.leader_target(GroupId(publisher.room.shard))).await?;
        let request = core.next_number_request(&publisher.room, publisher.producer_id(), PRODUCER_OPENING);
        if node.link.round_trip() >= LONG_ROUND_TRIP
            && let Some(stream) = core.publish_streams().usable_stream_to(&node.address)
            && core.platform.now() < stream.renew_at
            && stream.submit(request, &mpsc::unbounded_channel().0).is_ok()
        {
            core.platform.sleep(SOCKET_WRITE_TIME).await;
            return Ok(());
        }
        self.release(publisher).await
    }
}

impl Core {
    /// Builds the publish request that asks for a producer's next number and stores nothing.
    fn next_number_request(&self, room: &v1::Room, producer: ProducerId, kept: Duration) -> v1::PublishRequest {
        v1::PublishRequest {
            room_id: room.room_id.clone(),
            producer_id: producer.to_bytes(),
            opened_ms: self.cluster_ms(),
            first_number: PRODUCER_QUESTION,
            messages: vec![v1::OutgoingMessage::default()],
            kept_ms: kept.as_millis() as u64,
            ..v1::PublishRequest::default()
        }
    }

    /// Asks for the number of a producer's next message, which is 1 for an unknown producer. The nodes then remember
    /// the producer for the time `kept` from now on. Zero leaves that time unchanged.
    async fn query_next_number(&self, room: &v1::Room, producer: ProducerId, kept: Duration) -> Result<u64, Error> {
        let request = self.next_number_request(room, producer, kept);
        let answer = self.publish_once(&self.leader_target(GroupId(room.shard)), request).await?;
        let Some(MessageOutcome::Reject(reject)) = answer.outcomes.into_iter().next().and_then(|became| became.outcome)
        else {
            return Err(Error::new(
                ErrorCode::VersionSkew,
                "publish: the node did not report the producer's next sequence number",
            ));
        };
        match reject.error_code() {
            ErrorCode::OutOfOrder => Ok(reject.expected),
            ErrorCode::UnknownProducer => Ok(1),
            _ => Err(Error::from_reject(&reject)),
        }
    }

    /// Returns the producer's sequence number with which a resumed publisher continues. Fails if the nodes may have
    /// forgotten how far the producer got, or if a restore may have lost messages that they cannot count.
    pub(super) async fn first_number(&self, room: &v1::Room, point: &ResumePoint) -> Result<u64, Error> {
        let next = self.query_next_number(room, point.producer, Duration::ZERO).await?;
        if next == 1 && self.cluster_ms() >= point.opened_ms.saturating_add(PRODUCER_LIFETIME.as_millis() as u64) {
            let message = format!(
                "publish to {}: the interrupted publish cannot be resumed, because nodes remember a producer's \
                 progress for only a day. Some of its messages may have been stored, so check the room before you \
                 publish them again",
                room.subject
            );
            return Err(Error::new(ErrorCode::UnknownProducer, message));
        }
        // The nodes count only the messages of the last producer, which may have been opened after the restore.
        if point.before > 0 && room.history != point.history {
            let message = format!(
                "publish to {}: the interrupted publish cannot be resumed, because the cluster was restored since it \
                 began, and may have lost any of its first {} messages. Check the room before you publish them again",
                room.subject, point.before
            );
            return Err(Error::new(ErrorCode::UnknownProducer, message));
        }
        Ok(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resume_point_is_a_word_that_parses_back() {
        for history in [0, 1_796_000_000_000] {
            let point =
                ResumePoint { producer: ProducerId([0xab; 8]), opened_ms: 1_797_000_000_000, before: 17, history };
            assert_eq!(point.to_string().parse(), Ok(point));
            assert!(!point.to_string().starts_with('-') && !point.to_string().contains(char::is_whitespace));
        }
        for wrong in ["", "ab", "abababababababab-1", "abababababababab-1-2-", "abababababababab-1-2-3-4", "x-1-2"] {
            assert!(wrong.parse::<ResumePoint>().is_err(), "{wrong}");
        }
    }
}
