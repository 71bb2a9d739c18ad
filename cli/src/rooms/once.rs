//! Publishing under an idempotency key: messages that are sent again are stored once.
//!
//! The key of a single message is its id. The key of several messages names a producer, whose messages have the numbers
//! 1, 2, ..., and so does any key while the cluster knows no ids. A busy room remembers either only for minutes, so the
//! gate notes keys in a file for the rest of the day.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use unibus_client::{Ack, ErrorCode, Message, RoomPublisher};
use unibus_proto::code::Outcome;
use unibus_proto::limits::{PRODUCER_LIFETIME, PRODUCER_OPENING};

use super::keys::{KeyId, Keys, SENT_WITH_ID, Used, digest, key_id};
use super::room::Room;
use super::writer::Published;
use crate::exit::{Failure, Happened, Result};
use crate::session::During;
use crate::time::now_ms;

/// Age from which on nodes may have forgotten a key that they remember for a minute.
const DOUBTED_MS: u64 = 30_000;
/// The most by which the clocks of the gate and the nodes may differ.
const CLOCKS_MS: u64 = 10 * 60_000;

/// A key that is in the file.
struct Noted {
    used: Used,
    /// True if the room remembers all message ids since the key was noted.
    is_within_reach: bool,
}

impl Room {
    /// Publishes one or more messages that may have been published under this key before; then it returns the earlier
    /// answers.
    pub(super) async fn publish_once(
        &self,
        key: &str,
        messages: Vec<Message>,
        ttl: Option<Duration>,
    ) -> Result<Published> {
        let step = format!("publish to {}", self.subject);
        if !self.is_stored {
            let message = format!(
                "{step}: an ephemeral room cannot detect duplicates, so the request cannot have an idempotency key"
            );
            return Err(Failure::of_code(ErrorCode::Invalid, message).remedy("omit the idempotency key"));
        }
        let publisher = self.writer(ttl).await?.0;
        if publisher.likes_many() && messages.len() > 1 {
            return self.publish_each(key, messages, ttl).await;
        }
        let sent = match &self.keys {
            Some(keys) => self.publish_noted(keys, &publisher, key, messages, ttl).await,
            None => self.send_once(key, PRODUCER_LIFETIME, messages, ttl).await,
        };
        sent.map_err(|failure| {
            let is_full = failure.code == ErrorCode::QuotaExceeded.as_str();
            let remedy = "too many new idempotency keys for this room: post many lines under one key (?lines), go slower, \
                          or leave the key out";
            if is_full { failure.remedy(remedy) } else { failure }
        })
    }

    /// Publishes messages one after another, each under a key of its own. A producer cannot repeat several encrypted
    /// messages, because they differ each time.
    async fn publish_each(&self, key: &str, messages: Vec<Message>, ttl: Option<Duration>) -> Result<Published> {
        let mut all: Option<Published> = None;
        for (number, message) in (1..).zip(messages) {
            let published = self.publish_rest(format!("{key} line {number}"), vec![message], ttl).await;
            let Published { first, last } =
                published.map_err(|failure| if number > 1 { failure.partly() } else { failure })?;
            all = Some(Published { first: all.map_or(first, |all| all.first), last });
        }
        Ok(all.expect("there is a message"))
    }

    async fn send_once(
        &self,
        key: &str,
        kept: Duration,
        messages: Vec<Message>,
        ttl: Option<Duration>,
    ) -> Result<Published> {
        let begun = Instant::now();
        loop {
            let (writer, is_new) = self.writer(ttl).await?;
            let error = match writer.send_once(key, kept, messages.clone()).await {
                Ok(acks) => return Ok(Published::of(&acks).expect("there is a message")),
                Err(error) => error,
            };
            // A publisher that has failed sends nothing more, also if it failed with another request's message.
            let is_usable = matches!(error.code, ErrorCode::IdReused | ErrorCode::QuotaExceeded);
            if !is_usable {
                self.writers.lock().forget(&writer);
            }
            if is_usable || is_new || error.outcome != Outcome::None || begun.elapsed() >= self.patience / 2 {
                return Err(error).during(format!("publish to {}", self.subject));
            }
        }
    }

    /// Looks a key up in the file, and returns its place there.
    async fn find_noted(&self, keys: &Keys, key: &str, now_ms: u64) -> Result<(KeyId, Option<Noted>)> {
        loop {
            let history = self.history.load(Ordering::Relaxed);
            let id = key_id(self.id, history, key);
            let Some(used) = keys.find(id, now_ms)? else { return Ok((id, None)) };
            let room = self.bus.room_by_id(self.id).await.during(format!("publish to {}", self.subject))?;
            if room.history == history {
                let is_within_reach = now_ms.saturating_sub(used.time_ms) + DOUBTED_MS < room.ids_reach_ms;
                return Ok((id, Some(Noted { used, is_within_reach })));
            }
            self.history.store(room.history, Ordering::Relaxed);
        }
    }

    /// Publishes messages whose key the gate remembers as well.
    ///
    /// The caller gets the outcome even if the file cannot take it. The key then stays noted without one, as after a
    /// crash.
    async fn publish_noted(
        &self,
        keys: &Keys,
        publisher: &RoomPublisher,
        key: &str,
        messages: Vec<Message>,
        ttl: Option<Duration>,
    ) -> Result<Published> {
        let step = format!("publish to {}", self.subject);
        let begun_ms = now_ms();
        let has_id = messages.len() == 1 && publisher.knows_ids().await.during(&step)?;
        // The hash of a short secret would betray it.
        let digest = if publisher.likes_many() { 0 } else { digest(&messages) };
        let (id, noted) = self.find_noted(keys, key, begun_ms).await?;
        match &noted {
            Some(Noted { used, .. }) if used.digest != digest => {
                let message = format!(
                    "{step}: the idempotency key was already used for another message; use a new key for each message"
                );
                return Err(Failure::of_code(ErrorCode::IdReused, message));
            }
            Some(noted) => {
                if let Some(published) = noted.used.published() {
                    return Ok(published);
                }
                if let Some(published) = self.published_earlier(noted, key, &messages, ttl).await? {
                    // Another search could fail, as retention may delete the messages that this one has found.
                    keys.note_durably(id, Used::of(&published, digest), begun_ms).await.ok();
                    return Ok(published);
                }
            }
            None if has_id && self.noted_ids.takes_one(Instant::now()) => {}
            None if has_id || self.long_producers.takes_one(Instant::now()) => {
                return self.send_once(key, PRODUCER_LIFETIME, messages, ttl).await;
            }
            None => {}
        }

        // A repeated request keeps the time of the first: that one may have stored the message.
        let time_ms = noted.as_ref().filter(|_| has_id).map_or(begun_ms, |noted| noted.used.time_ms);
        let begun = Used { first: 0, last: if has_id { SENT_WITH_ID } else { 0 }, time_ms, digest };
        keys.note(id, begun, begun_ms).await?;
        let kept = PRODUCER_OPENING + 2 * self.patience.min(Duration::from_secs(600));
        let sent = self.send_once(key, kept, messages, ttl).await;
        let outcome = match &sent {
            Ok(published) => Used::of(published, digest),
            // A note without a time is void.
            Err(failure) if has_id && noted.is_none() && failure.happened == Happened::No => {
                Used { time_ms: 0, ..begun }
            }
            Err(_) => return sent,
        };
        keys.note(id, outcome, begun_ms).await.ok();
        sent
    }

    /// The answers to messages whose key is noted without an outcome, if they are stored and the nodes may have forgotten it.
    async fn published_earlier(
        &self,
        &Noted { used, is_within_reach }: &Noted,
        key: &str,
        messages: &[Message],
        ttl: Option<Duration>,
    ) -> Result<Option<Published>> {
        if used.last == SENT_WITH_ID {
            return if is_within_reach { Ok(None) } else { Err(self.forgotten()) };
        }
        let is_doubted = now_ms().saturating_sub(used.time_ms) > DOUBTED_MS;
        let stored = if is_doubted { self.stored_since(key, used.time_ms).await? } else { None };
        let Some((published, count)) = stored else { return Ok(None) };
        match messages.get(count..) {
            None | Some([]) => Ok(Some(published)),
            // The room does not know the producer any more, so another one publishes the rest.
            Some(rest) => {
                let rest = self.publish_rest(format!("{key}/{count}"), rest.to_vec(), ttl).await?;
                Ok(Some(Published { first: published.first, last: rest.last }))
            }
        }
    }

    fn forgotten(&self) -> Failure {
        let message = format!(
            "publish to {}: the first request with this idempotency key was interrupted, and the room has got so many \
             keys since that it cannot tell whether that message was stored",
            self.subject
        );
        Failure::of_code(ErrorCode::IdReused, message)
            .remedy("look for the message in the room, and post it under a new key if it is missing")
    }

    fn publish_rest(
        &self,
        key: String,
        messages: Vec<Message>,
        ttl: Option<Duration>,
    ) -> BoxFuture<'_, Result<Published>> {
        async move { self.publish_once(&key, messages, ttl).await }.boxed()
    }

    /// The answers to the messages that were sent under a key at this time or later, as far as the room has them, and
    /// the number of messages that were stored. That number includes those that retention has deleted since.
    async fn stored_since(&self, key: &str, since_ms: u64) -> Result<Option<(Published, usize)>> {
        let producer = self.bus.producer_named(key);
        let since_ms = since_ms.saturating_sub(CLOCKS_MS);
        let mut stored = Vec::new();
        let mut count = 0;
        let searched = self.bus.look_back(self.id, |seen| {
            if seen.producer == producer {
                let (sequence, time_ms) = (seen.sequence, seen.time_ms);
                stored.push(Ack { sequence, duplicate: true, time_ms, voters: 0, sent_to: None });
                count = count.max(seen.number as usize);
            }
            seen.producer == producer && seen.number == 1 || seen.time_ms < since_ms
        });
        searched.await.during(format!("publish to {}", self.subject))?;
        stored.reverse();
        Ok(Published::of(&stored).map(|published| (published, count)))
    }
}
