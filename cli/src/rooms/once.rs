//! Publishing under an idempotency key: messages that are sent again are stored once.
//!
//! A key names a producer, whose messages have the numbers 1, 2, ... The room stores each number once for as long as it
//! remembers the producer, whichever gate of the device sends it. That is a day, or, where keys are many, a minute;
//! then the gate itself remembers the key for the day.

use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use unibus_client::{Ack, ErrorCode, Message, RoomPublisher};
use unibus_proto::limits::{PRODUCER_LIFETIME, PRODUCER_OPENING};

use super::keys::{Keys, Used, digest, key_id};
use super::room::Room;
use super::writer::Published;
use crate::exit::{Failure, Result};
use crate::session::During;
use crate::time::now_ms;

/// Age from which on nodes may have forgotten a key that they remember for a minute.
const DOUBTED_MS: u64 = 30_000;
/// The most by which the clocks of the gate and the nodes may differ.
const CLOCKS_MS: u64 = 10 * 60_000;

impl Room {
    /// Publishes one or more messages that may have been published under this key before; then it returns the earlier
    /// answers.
    pub async fn publish_once(&self, key: &str, messages: Vec<Message>, ttl: Option<Duration>) -> Result<Published> {
        let step = format!("publish to {}", self.subject);
        if !self.is_stored {
            let message = format!(
                "{step}: an ephemeral room cannot detect duplicates, so the request cannot have an idempotency key"
            );
            return Err(Failure::of_code(ErrorCode::Invalid, message).remedy("omit the idempotency key"));
        }
        let publisher = self.writer(ttl).await?.0;
        if publisher.likes_many() && messages.len() > 1 {
            let message = format!(
                "{step}: found {} messages with one idempotency key, but an encrypted room allows only one message \
                 per key",
                messages.len()
            );
            return Err(Failure::of_code(ErrorCode::Invalid, message)
                .remedy("post the messages one at a time, each with its own key"));
        }
        let sent = match &self.keys {
            Some(keys) => self.publish_noted(keys, &publisher, key, messages, ttl).await,
            None => self.send_once(&publisher, key, PRODUCER_LIFETIME, messages).await,
        };
        sent.map_err(|failure| {
            let is_full = failure.code == ErrorCode::QuotaExceeded.as_str();
            let remedy = "too many new idempotency keys for this room: post many lines under one key (?lines), go slower, \
                          or leave the key out";
            if is_full { failure.remedy(remedy) } else { failure }
        })
    }

    async fn send_once(
        &self,
        publisher: &RoomPublisher,
        key: &str,
        kept: Duration,
        messages: Vec<Message>,
    ) -> Result<Published> {
        let acks = publisher.send_once(key, kept, messages).await.during(format!("publish to {}", self.subject))?;
        Ok(Published::of(&acks).expect("there is a message"))
    }

    /// Publishes messages whose key the gate remembers, unless the nodes can do so for the whole day.
    async fn publish_noted(
        &self,
        keys: &Keys,
        publisher: &RoomPublisher,
        key: &str,
        messages: Vec<Message>,
        ttl: Option<Duration>,
    ) -> Result<Published> {
        let (id, begun_ms) = (key_id(self.id, key), now_ms());
        // The hash of a short secret would betray it.
        let digest = if publisher.likes_many() { 0 } else { digest(&messages) };
        match keys.find(id, begun_ms)? {
            Some(used) if used.digest != digest => {
                let step = format!("publish to {}", self.subject);
                let message = format!(
                    "{step}: the idempotency key was already used for another message; use a new key for each message"
                );
                return Err(Failure::of_code(ErrorCode::IdReused, message));
            }
            Some(used) => {
                if let Some(published) = used.published() {
                    return Ok(published);
                }
                let is_doubted = begun_ms.saturating_sub(used.time_ms) > DOUBTED_MS;
                let stored = if is_doubted { self.stored_since(key, used.time_ms).await? } else { Vec::new() };
                if let Some(published) = Published::of(&stored) {
                    return match messages.get(stored.len()..) {
                        None | Some([]) => Ok(published),
                        // The room does not know the producer any more, so another one publishes the rest.
                        Some(rest) => {
                            let key = format!("{key}/{}", stored.len());
                            let rest = self.publish_rest(key, rest.to_vec(), ttl).await?;
                            Ok(Published { first: published.first, last: rest.last })
                        }
                    };
                }
            }
            None if self.long_keys.takes_one(Instant::now()) => {
                return self.send_once(publisher, key, PRODUCER_LIFETIME, messages).await;
            }
            None => {}
        }
        keys.note(id, Used { first: 0, last: 0, time_ms: begun_ms, digest }, begun_ms).await?;
        let kept = PRODUCER_OPENING + 2 * self.patience.min(Duration::from_secs(600));
        let published = self.send_once(publisher, key, kept, messages).await?;
        let Published { first, last } = published;
        let used = Used { first: first.sequence.0, last: last.sequence.0, time_ms: first.time_ms, digest };
        keys.note(id, used, begun_ms).await?;
        Ok(published)
    }

    fn publish_rest(
        &self,
        key: String,
        messages: Vec<Message>,
        ttl: Option<Duration>,
    ) -> BoxFuture<'_, Result<Published>> {
        async move { self.publish_once(&key, messages, ttl).await }.boxed()
    }

    /// The answers to the messages that were sent under a key at this time or later, as far as they were stored.
    async fn stored_since(&self, key: &str, since_ms: u64) -> Result<Vec<Ack>> {
        let producer = self.bus.producer_named(key);
        let since_ms = since_ms.saturating_sub(CLOCKS_MS);
        let mut stored = Vec::new();
        let searched = self.bus.look_back(self.id, |seen| {
            if seen.producer == producer {
                let (sequence, time_ms) = (seen.sequence, seen.time_ms);
                stored.push(Ack { sequence, duplicate: true, time_ms, voters: 0, sent_to: None });
            }
            seen.producer == producer && seen.number == 1 || seen.time_ms < since_ms
        });
        searched.await.during(format!("publish to {}", self.subject))?;
        stored.reverse();
        Ok(stored)
    }
}
