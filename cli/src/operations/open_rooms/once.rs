//! Publishing under an idempotency key: messages that are sent again are stored once.
//!
//! The key is the id of the message, the batch or the file, so the nodes decide. A room that overflows with ids forgets
//! them within minutes, and the gate then answers from its file of [`Keys`].

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::FutureExt;
use unibus_client::{Ack, Comparison, ErrorCode, FileWriter, Message, MessageId, RoomPublisher};
use unibus_proto::code::Outcome;
use unibus_proto::limits::{PRODUCER_LIFETIME, PRODUCER_OPENING};
use unibus_proto::v1::Header;

use super::keys::{KeyId, Keys, SENT_WITH_ID, Used, digest, key_id};
use super::room::Room;
use super::writer::Published;
use crate::base::exit::{Failure, Happened, Result};
use crate::base::time::now_ms;
use crate::session::During;

/// Age from which on nodes may have forgotten a key that they remember for a minute.
const DOUBTED_MS: u64 = 30_000;

/// An idempotency key.
pub struct Key {
    pub name: String,
    /// A second name under which the room recognises the message; empty = none.
    pub alias: String,
}

impl From<String> for Key {
    fn from(name: String) -> Self {
        Self { name, alias: String::new() }
    }
}

impl Key {
    fn id(&self, publisher: &RoomPublisher) -> MessageId {
        publisher.id_of_key(&self.name).alias(&self.alias)
    }
}

/// A key that is in the file.
struct Noted {
    used: Used,
    /// True if the nodes would still remember the key.
    is_within_reach: bool,
}

impl Published {
    /// Adds the comparison that a duplicate lacks. The messages are duplicates even if that fails.
    async fn compared(self, publisher: &RoomPublisher, key: &Key, messages: &[Message]) -> Self {
        if !self.first.duplicate || self.content.is_some() {
            return self;
        }
        let compared = publisher.compare(&[(key.id(publisher), messages.to_vec(), self.first)]).await;
        Self { content: compared.ok().map(|compared| compared[0]), ..self }
    }

    /// Returns whether these are the answers to the key's own content. An encrypted room answers other content with
    /// duplicates too, even while the first batch is incomplete.
    fn is_outcome_of_key(&self) -> bool {
        let is_dropped = self.first.duplicate && self.last.duplicate;
        !is_dropped || self.content.is_some_and(|content| content != Comparison::Different)
    }

    /// Marks a duplicate that has no comparison.
    fn or_not_compared(self) -> Self {
        Self { content: self.content.or(self.first.duplicate.then_some(Comparison::Unknown)), ..self }
    }
}

impl Room {
    /// Publishes one or more messages that may have been published under this key before; then it returns the earlier
    /// answers.
    pub(super) async fn publish_once(
        &self,
        key: &Key,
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
        // The hash of a short secret would betray it.
        let digest = if publisher.is_encrypted() { 0 } else { digest(&messages) };
        let compare = |published: Published| published.compared(&publisher, key, &messages).boxed();
        let send = |kept| {
            let sent = self.send_once(key, kept, messages.clone(), ttl);
            async move { Ok(compare(sent.await?).await) }
        };
        let published = self.unless_noted(&publisher, key, digest, send).await?;

        // An outcome from the file is not compared yet.
        Ok(compare(published).await.or_not_compared())
    }

    /// Begins an upload. It needs a publisher of its own, because a shared one may fail during a long upload.
    pub async fn begin_file<'a>(
        &self,
        publisher: &'a RoomPublisher,
        name: &str,
        key: Option<&Key>,
        headers: &[Header],
    ) -> Result<FileWriter<'a>> {
        let writer = match key {
            Some(key) => self.bus.begin_file_with_id(publisher, name, key.id(publisher)).await?,
            None => self.bus.begin_file(publisher, name).await?,
        };
        Ok(headers.iter().fold(writer, |writer, header| writer.header(&header.name, &header.value)))
    }

    /// Ends an upload that has begun with the same publisher and key.
    pub async fn finish_file(
        &self,
        publisher: &RoomPublisher,
        writer: FileWriter<'_>,
        key: Option<&Key>,
    ) -> Result<Published> {
        let new_key = key.filter(|_| !writer.is_duplicate());
        let finish = async {
            let file = Box::pin(writer.finish()).await?;
            let duplicate = file.duplicate.is_some();
            let ack = Ack { sequence: file.sequence, duplicate, time_ms: now_ms(), voters: 0, sent_to: None };
            Ok(Published { first: ack, last: ack, content: file.duplicate })
        };
        let Some(key) = new_key else { return finish.await };

        let mut has_finished = false;
        let send = |_| {
            has_finished = true;
            finish
        };
        let published = self.unless_noted(publisher, key, 0, send).await;
        match published {
            // The gate has refused the key, but parts may be stored already.
            Err(failure) if !has_finished => Err(Failure { happened: Happened::Unknown, ..failure }),
            published => published.map(Published::or_not_compared),
        }
    }

    async fn send_once(
        &self,
        key: &Key,
        kept: Duration,
        messages: Vec<Message>,
        ttl: Option<Duration>,
    ) -> Result<Published> {
        let begun = Instant::now();
        loop {
            let (writer, is_new) = self.writer(ttl).await?;
            let sent = match writer.knows_ids().await {
                Ok(true) => Box::pin(writer.send_batch(key.id(&writer), messages.clone())).await,
                Ok(false) => Box::pin(writer.send_once(&key.name, kept, messages.clone())).await,
                Err(error) => Err(error),
            };
            let error = match sent {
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
                let age_ms = now_ms.saturating_sub(used.time_ms);
                let is_within_reach = if used.last == SENT_WITH_ID {
                    age_ms + DOUBTED_MS < room.ids_reach_ms
                } else {
                    age_ms <= DOUBTED_MS
                };
                return Ok((id, Some(Noted { used, is_within_reach })));
            }
            self.history.store(room.history, Ordering::Relaxed);
        }
    }

    /// Runs `send` and notes its outcome in the file, unless the file has the outcome already. `send` gets the time for
    /// which a cluster that knows no ids is to remember the key. `digest` is 0 if there is none.
    ///
    /// The caller gets the outcome even if the file cannot take it. The key then stays noted without one, as after a
    /// crash.
    async fn unless_noted<F: Future<Output = Result<Published>>>(
        &self,
        publisher: &RoomPublisher,
        key: &Key,
        digest: u64,
        send: impl FnOnce(Duration) -> F,
    ) -> Result<Published> {
        let Some(keys) = &self.keys else { return send(PRODUCER_LIFETIME).await };
        let step = format!("publish to {}", self.subject);
        let begun_ms = now_ms();
        let has_id = publisher.knows_ids().await.during(&step)?;
        let (id, noted) = self.find_noted(keys, &key.name, begun_ms).await?;
        match &noted {
            Some(Noted { used, .. }) if digest != 0 && used.digest != digest => {
                let message = format!(
                    "{step}: the idempotency key was already used for another message; use a new key for each message"
                );
                return Err(Failure::of_code(ErrorCode::IdReused, message));
            }
            Some(Noted { used, is_within_reach }) => match used.published() {
                Some(published) => return Ok(published),
                None if !is_within_reach => return Err(self.forgotten()),
                None => {}
            },
            None if has_id && self.noted_ids.takes_one(Instant::now()) => {}
            None if has_id || self.long_producers.takes_one(Instant::now()) => return send(PRODUCER_LIFETIME).await,
            None => {}
        }

        // A repeated request keeps the note of the first: that one may have stored the message.
        let begun = Used { first: 0, last: if has_id { SENT_WITH_ID } else { 0 }, time_ms: begun_ms, digest };
        if noted.is_none() {
            keys.note(id, begun, begun_ms).await?;
        }
        let sent = send(PRODUCER_OPENING + 2 * self.patience.min(Duration::from_secs(600))).await;
        let outcome = sent.as_ref().ok().filter(|published| published.is_outcome_of_key());
        let may_be_stored = sent
            .as_ref()
            .is_err_and(|failure| failure.happened != Happened::No && failure.code != ErrorCode::IdReused.as_str());
        let _ = match (outcome, noted) {
            (Some(published), None) => keys.note(id, Used::of(published, digest), begun_ms).await,
            (Some(published), Some(_)) => keys.note_durably(id, Used::of(published, digest), begun_ms).await,
            // A note without a time is void.
            (None, None) if !may_be_stored => keys.note(id, Used { time_ms: 0, ..begun }, begun_ms).await,
            (None, _) => Ok(()),
        };
        sent
    }

    fn forgotten(&self) -> Failure {
        let message = format!(
            "publish to {}: the first request with this idempotency key was interrupted, and the nodes may have \
             forgotten the key since, so the gate cannot tell whether that message was stored",
            self.subject
        );
        Failure::of_code(ErrorCode::IdReused, message)
            .remedy("look for the message in the room, and post it under a new key if it is missing")
    }
}
