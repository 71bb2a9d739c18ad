//! Resuming an earlier run: the nodes' record of its producer says how many of its messages are stored.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use tokio::sync::mpsc;
use unibus_proto::id::{GroupId, ProducerId};
use unibus_proto::limits::{PRODUCER_LIFETIME, PRODUCER_OPENING, PRODUCER_QUESTION};
use unibus_proto::v1;
use unibus_proto::v1::message_service_client::MessageServiceClient;
use unibus_proto::v1::publish_outcome::Outcome as Became;

use super::publisher::Publisher;
use crate::transport::core::{Core, unary};
use crate::transport::link::LONG_ROUND_TRIP;
use crate::transport::platform::Platform;
use crate::{Client, Error, ErrorCode};

/// Time for the tasks of a connection to write a small request to the socket.
const WRITE_TIME: Duration = Duration::from_millis(3);

/// Identifies a run of a publisher for a later one with the same messages: see
/// [`PublisherBuilder::resume`](super::publisher::PublisherBuilder::resume). It is valid for a day after the run's last message,
/// if the publisher was [kept](super::publisher::PublisherBuilder::kept) for a day. Its text is a single word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResumePoint {
    pub(super) producer: ProducerId,
    /// Time at which it was opened, by the nodes' clocks.
    pub(super) opened_ms: u64,
    /// Messages that were answered before this producer replaced another one.
    pub(super) before: u64,
}

impl ResumePoint {
    /// The producer that numbers the messages.
    #[doc(hidden)]
    pub fn producer(&self) -> ProducerId {
        self.producer
    }

    /// The number of stored messages when the producer's next number is `next`; numbers begin at 1.
    pub(super) fn published(&self, next: u64) -> u64 {
        self.before + next - 1
    }
}

impl fmt::Display for ResumePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:x}-{:x}", self.producer, self.opened_ms, self.before)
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
            words.next().is_none().then_some(Self { producer, opened_ms, before })
        };
        parse().ok_or_else(|| {
            format!(
                "{text:?} is not a valid resume point; pass exactly the --resume value that the interrupted publish \
                 command printed"
            )
        })
    }
}

unary!(publish_once, MessageServiceClient, publish, v1::PublishRequest, v1::PublishResponse);

impl<P: Platform> Client<P> {
    /// Tells nodes that a publisher has ended and will not be resumed: they forget its producer within two minutes
    /// instead of after its whole time. Call it when all messages are answered.
    #[doc(hidden)]
    pub async fn release(&self, publisher: &Publisher) -> Result<(), Error> {
        self.core.next_number(&publisher.room, publisher.producer_id(), PRODUCER_OPENING).await.map(drop)
    }

    /// The number of messages that the nodes have stored or refused for a producer.
    pub(crate) async fn answered(&self, room: &v1::Room, producer: ProducerId) -> Result<u64, Error> {
        let next = self.core.next_number(room, producer, Duration::ZERO).await?;
        Ok(next.saturating_sub(1))
    }

    /// Like [`release`](Self::release), but does not wait for the answer of a distant node.
    pub(crate) async fn release_unconfirmed(&self, publisher: &Publisher) -> Result<(), Error> {
        let core = &self.core;
        let node = core.node(&core.leader_target(GroupId(publisher.room.shard))).await?;
        let request = core.question(&publisher.room, publisher.producer_id(), PRODUCER_OPENING);
        // An older node drops the request if the client has disconnected.
        if node.link.reports_progress()
            && node.link.round_trip() >= LONG_ROUND_TRIP
            && let Some(lane) = core.lanes().open_to(&node.address)
            && core.platform.now() < lane.renew_at
            && lane.submit(request, &mpsc::unbounded_channel().0).is_ok()
        {
            core.platform.sleep(WRITE_TIME).await;
            return Ok(());
        }
        self.release(publisher).await
    }
}

impl<P: Platform> Core<P> {
    /// The request for a producer's next number, which stores nothing.
    fn question(&self, room: &v1::Room, producer: ProducerId, kept: Duration) -> v1::PublishRequest {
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

    /// The number of a producer's next message; 1 for an unknown producer. Nodes remember the producer for `kept`
    /// from now on, or for as long as before if that is zero.
    async fn next_number(&self, room: &v1::Room, producer: ProducerId, kept: Duration) -> Result<u64, Error> {
        let request = self.question(room, producer, kept);
        let answer = self.publish_once(&self.leader_target(GroupId(room.shard)), request).await?;
        let Some(Became::Reject(reject)) = answer.outcomes.into_iter().next().and_then(|became| became.outcome) else {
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

    /// The number from which a producer continues.
    pub(super) async fn first_number(&self, room: &v1::Room, point: &ResumePoint) -> Result<u64, Error> {
        let next = self.next_number(room, point.producer, Duration::ZERO).await?;
        if next == 1 && self.cluster_ms() >= point.opened_ms.saturating_add(PRODUCER_LIFETIME.as_millis() as u64) {
            let message = format!(
                "publish to {}: the interrupted publish cannot be resumed, because nodes remember a producer's \
                 progress for only a day. Some of its messages may have been stored, so check the room before you \
                 publish them again",
                room.subject
            );
            return Err(Error::new(ErrorCode::UnknownProducer, message));
        }
        // The backup has the earlier producers of the run if it has this one.
        if next == 1 && point.before > 0 && room.history > point.opened_ms {
            let message = format!(
                "publish to {}: the interrupted publish cannot be resumed, because the cluster was restored since, and may \
                 have lost any of its first {} messages. Check the room before you publish them again",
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
        let point = ResumePoint { producer: ProducerId([0xab; 8]), opened_ms: 1_797_000_000_000, before: 17 };
        assert_eq!(point.to_string().parse(), Ok(point));
        assert!(!point.to_string().starts_with('-') && !point.to_string().contains(char::is_whitespace));
        for wrong in ["", "ab", "abababababababab-1", "abababababababab-1-2-3", "x-1-2"] {
            assert!(wrong.parse::<ResumePoint>().is_err(), "{wrong}");
        }
    }
}
