//! Publishing under an idempotency key: messages that are sent again are stored once.
//!
//! The key becomes the id of the message, batch or file, so the nodes detect duplicates. A room that gets too many ids
//! forgets them within minutes, and the gate then answers from its own database, [`IdempotencyKeys`]. A rollback of
//! all disks loses messages that this database still lists, so the gate checks each record against the room.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::FutureExt;
use unibus_client::{Ack, Comparison, Error, ErrorCode, FileWriter, Message, MessageId, Reason, RoomPublisher};
use unibus_proto::v1::{self, Header, delivery};

use super::keys::{IdempotencyKeys, KeyId, KeyRecord, digest_messages, hash_idempotency_key};
use super::room::Room;
use super::writer::Published;
use crate::base::exit::{Failure, Happened, Result};
use crate::base::time::now_ms;
use crate::session::During;

/// Safety margin, in milliseconds, when the gate estimates whether the nodes still remember an idempotency key. They
/// remember every key for at least a minute.
const KEY_MEMORY_MARGIN_MS: u64 = 30_000;
/// Time in milliseconds by which a key's last message may be newer than its record. The record of a batch has the time
/// of its first message, and that of a file has the time of the gate's clock.
const RECORDED_TIME_MARGIN_MS: u64 = 30_000;

/// A key that the caller chooses so that a repeated publish is stored only once.
pub struct IdempotencyKey {
    pub name: String,
    /// An alternative idempotency key: a message that was stored under either key counts as a duplicate. It is empty if
    /// there is none.
    pub alias: String,
    /// If true, other content under a known key is a duplicate instead of an error.
    pub keeps_first: bool,
}

impl From<String> for IdempotencyKey {
    fn from(name: String) -> Self {
        Self { name, alias: String::new(), keeps_first: false }
    }
}

impl IdempotencyKey {
    fn id(&self) -> MessageId {
        let id = MessageId::of_key(&self.name).alias(&self.alias);
        if self.keeps_first { id.keep_first() } else { id }
    }

    /// Returns the id for a schedule, which has no alias.
    pub fn into_id(self) -> MessageId {
        let id = MessageId::new(self.name);
        if self.keeps_first { id.keep_first() } else { id }
    }
}

/// An idempotency key that was found in the gate's database.
struct RecordedKey {
    used: KeyRecord,
    /// True if the key is recent enough that the nodes still remember it, and would detect a duplicate.
    is_remembered_by_nodes: bool,
    /// True if the recorded result must not answer a request, because the room may have lost its messages.
    is_in_doubt: bool,
}

/// The state of a room at the sequence of a key's last message.
#[derive(Clone, Copy)]
enum Evidence {
    /// The room has a message there, which was stored at this time in milliseconds since the Unix epoch.
    StoredAt(u64),
    /// The room has not given out that sequence.
    Unused,
    /// The entry is deleted, or the gate may not read it.
    Unavailable,
}

impl Evidence {
    /// Returns whether a result that was recorded at `recorded_ms` is in doubt. While the nodes remember the key, a
    /// second attempt is harmless, so any doubt counts. Afterwards, only clear evidence of a loss does.
    fn casts_doubt(self, recorded_ms: u64, is_remembered_by_nodes: bool) -> bool {
        match self {
            Self::StoredAt(time_ms) if is_remembered_by_nodes => time_ms > recorded_ms,
            Self::StoredAt(time_ms) => time_ms > recorded_ms + RECORDED_TIME_MARGIN_MS,
            Self::Unused => true,
            Self::Unavailable => is_remembered_by_nodes,
        }
    }
}

impl Published {
    /// Asks the SDK for the verdict on duplicates that have none, because they come from the gate's database.
    /// Nothing changes if the comparison fails.
    async fn with_comparison(self, publisher: &RoomPublisher, key: &IdempotencyKey, messages: &[Message]) -> Self {
        if !self.first.duplicate || self.content.is_some() {
            return self;
        }
        let compared = publisher.compare(&[(key.id(), messages.to_vec(), self.first)]).await;
        Self { content: compared.ok().map(|compared| compared[0]), ..self }
    }

    /// Returns whether these acknowledgements can be recorded as the result for their idempotency key. Duplicates
    /// qualify only if they were compared and not found to differ, as they may under a key that keeps the first.
    fn can_be_recorded_for_key(&self) -> bool {
        let is_dropped = self.first.duplicate && self.last.duplicate;
        !is_dropped || self.content.is_some_and(|content| content != Comparison::Different)
    }

    /// Completes the verdict: a duplicate that has not been compared with its original is `Unknown`.
    fn conclude(self, key: &IdempotencyKey) -> Self {
        let content = self.content.or(self.first.duplicate.then_some(Comparison::Unknown));
        Self { content, keeps_first: key.keeps_first, ..self }
    }
}

impl Room {
    /// Publishes messages under an idempotency key. If the key was used before, it returns the earlier acknowledgements
    /// instead.
    pub(super) async fn publish_once(
        &self,
        key: &IdempotencyKey,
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
        let publisher = self.with_publisher(ttl, futures::future::ok).await?;
        // The hash of a short secret would betray it.
        let digest = if publisher.is_encrypted() { 0 } else { digest_messages(&messages) };
        let compare = |published: Published| published.with_comparison(&publisher, key, &messages).boxed();
        let send = || {
            let sent = self.send_once(key, messages.clone(), ttl);
            async move { Ok(compare(sent.await?).await) }
        };
        let published = self.send_unless_recorded(key, digest, send).await?;

        // An outcome from the file is not compared yet.
        let published = compare(published).await.conclude(key);
        if published.content == Some(Comparison::Different) && !key.keeps_first {
            return Err(self.reused_key_error());
        }
        Ok(published)
    }

    /// Starts the upload of a file. Pass a dedicated `publisher`, because a shared one may fail during a long upload.
    pub async fn begin_file<'a>(
        &self,
        publisher: &'a RoomPublisher,
        name: &str,
        key: Option<&IdempotencyKey>,
        headers: &[Header],
    ) -> Result<FileWriter<'a>> {
        let writer = match key {
            Some(key) => self.bus.begin_file_with_id(publisher, name, key.id()).await?,
            None => self.bus.begin_file(publisher, name).await?,
        };
        Ok(headers.iter().fold(writer, |writer, header| writer.header(&header.name, &header.value)))
    }

    /// Completes the upload of a file. `key` must be the one that was passed to
    /// [`begin_file`](Self::begin_file).
    pub async fn finish_file(&self, writer: FileWriter<'_>, key: Option<&IdempotencyKey>) -> Result<Published> {
        let new_key = key.filter(|_| !writer.is_duplicate());
        let keeps_first = key.is_some_and(|key| key.keeps_first);
        let finish = async {
            let file = Box::pin(writer.finish()).await?;
            let duplicate = file.duplicate.is_some();
            let ack =
                Ack { sequence: file.sequence, duplicate, time_ms: now_ms(), voters: 0, sent_to: None, delayed: None };
            Ok(Published { first: ack, last: ack, content: file.content, keeps_first })
        };
        let Some(key) = new_key else { return finish.await };

        let mut has_finished = false;
        let send = || {
            has_finished = true;
            finish
        };
        let published = self.send_unless_recorded(key, 0, send).await;
        match published {
            // The gate has refused the key, but parts may be stored already.
            Err(failure) if !has_finished => Err(Failure { happened: Happened::Unknown, ..failure }),
            published => published.map(|published| published.conclude(key)),
        }
    }

    async fn send_once(
        &self,
        key: &IdempotencyKey,
        messages: Vec<Message>,
        ttl: Option<Duration>,
    ) -> Result<Published> {
        let messages = &messages;
        let send = |publisher: RoomPublisher| async move {
            let sent = publisher.send_checked(key.id(), messages.clone()).await?;
            Ok((sent.acks, sent.content))
        };
        let (acks, content) = self.with_publisher(ttl, |publisher| send(publisher).boxed()).await?;
        Ok(Published { content, ..Published::of(&acks).expect("there is a message") })
    }

    /// Looks up an idempotency key in the gate's database. Returns the id under which it is stored, and its record if
    /// it has one.
    async fn find_recorded(
        &self,
        keys: &IdempotencyKeys,
        key: &str,
        now_ms: u64,
    ) -> Result<(KeyId, Option<RecordedKey>)> {
        loop {
            let history = self.history.load(Ordering::Relaxed);
            let id = hash_idempotency_key(self.id, history, key);
            let Some(used) = keys.find(id, now_ms)? else { return Ok((id, None)) };
            let room = self.bus.room_by_id(self.id).await.during(format!("publish to {}", self.subject))?;
            if room.history == history {
                let age_ms = now_ms.saturating_sub(used.time_ms);
                let is_confirmed = used.published().is_some();
                let is_remembered_by_nodes = age_ms + KEY_MEMORY_MARGIN_MS < room.ids_reach_ms;
                let is_in_doubt = is_confirmed
                    && self.find_evidence(&room, used.last).await?.casts_doubt(used.time_ms, is_remembered_by_nodes);
                return Ok((id, Some(RecordedKey { used, is_remembered_by_nodes, is_in_doubt })));
            }
            self.history.store(room.history, Ordering::Relaxed);
        }
    }

    /// Reads the entry at `sequence` without decrypting it. `room` must come from a fresh lookup.
    async fn find_evidence(&self, room: &v1::Room, sequence: u64) -> Result<Evidence> {
        if sequence > room.head {
            return Ok(Evidence::Unused);
        }
        let deliveries = match Box::pin(self.bus.client().fetch(self.id, sequence, 1)).await {
            Err(error)
                if matches!(error.code, ErrorCode::OutOfRange | ErrorCode::Forbidden | ErrorCode::RoomNotFound) =>
            {
                Vec::new()
            }
            fetched => fetched.during(format!("publish to {}", self.subject))?.deliveries,
        };
        let message = deliveries
            .iter()
            .find(|found| found.sequence == sequence && matches!(found.entry, Some(delivery::Entry::Message(_))));
        Ok(message.map_or(Evidence::Unavailable, |found| Evidence::StoredAt(found.time_ms)))
    }

    /// Publishes with `send` and records the result under the idempotency key `key`. If the gate's database already has
    /// a result for that key that is not in doubt, it is returned and nothing is sent.
    ///
    /// `digest` is the hash of the messages, or 0 if there is none.
    ///
    /// The outcome is returned even if it cannot be recorded. The key's record then stays pending, as it does after a
    /// crash.
    async fn send_unless_recorded<F: Future<Output = Result<Published>>>(
        &self,
        key: &IdempotencyKey,
        digest: u64,
        send: impl FnOnce() -> F,
    ) -> Result<Published> {
        let Some(keys) = &self.keys else { return send().await };
        let begun_ms = now_ms();
        let (id, noted) = self.find_recorded(keys, &key.name, begun_ms).await?;
        let differs = noted.as_ref().is_some_and(|noted| digest != 0 && noted.used.digest != digest);
        match &noted {
            Some(_) if differs && !key.keeps_first => return Err(self.reused_key_error()),
            Some(RecordedKey { is_in_doubt: true, .. }) => {}
            Some(RecordedKey { used, is_remembered_by_nodes, .. }) => match used.published() {
                Some(published) => {
                    return Ok(Published { content: differs.then_some(Comparison::Different), ..published });
                }
                None if !is_remembered_by_nodes => return Err(self.forgotten_key_error()),
                None => {}
            },
            None if self.recorded_id_budget.try_take(Instant::now()) => {}
            None => return send().await,
        }

        // A repeated request keeps the note of the first: that one may have stored the message.
        let begun = KeyRecord { first: 0, last: 0, time_ms: begun_ms, digest };
        if noted.is_none() {
            keys.record(id, begun, begun_ms).await?;
        }
        let sent = send().await;
        // A record that the nodes confirm stays, so that the answer keeps the time of the first attempt.
        if let Some(recorded) = noted.as_ref().and_then(|noted| noted.used.published())
            && let Ok(published) = &sent
            && published.last.duplicate
            && published.last.sequence == recorded.last.sequence
        {
            return Ok(Published { content: published.content, ..recorded });
        }

        let outcome = sent.as_ref().ok().filter(|published| published.can_be_recorded_for_key());
        let may_be_stored = sent
            .as_ref()
            .is_err_and(|failure| failure.happened != Happened::No && failure.code != ErrorCode::IdReused.as_str());
        let _ = match (outcome, noted) {
            (Some(published), None) => keys.record(id, KeyRecord::of(published, digest), begun_ms).await,
            (Some(published), Some(_)) => keys.record_durably(id, KeyRecord::of(published, digest), begun_ms).await,
            // A record with time 0 counts as expired, which frees the key.
            (None, None) if !may_be_stored => keys.record(id, KeyRecord { time_ms: 0, ..begun }, begun_ms).await,
            (None, _) => Ok(()),
        };
        sent
    }

    fn reused_key_error(&self) -> Failure {
        let message = format!(
            "publish to {}: the idempotency key was already used for different content{}",
            self.subject,
            Reason::OtherContent.phrase()
        );
        Failure::of_error(Error::new(ErrorCode::IdReused, message).because(Reason::OtherContent))
    }

    fn forgotten_key_error(&self) -> Failure {
        let message = format!(
            "publish to {}: the first request with this idempotency key was interrupted, and the nodes may have \
             forgotten the key since, so the gate cannot tell whether that message was stored",
            self.subject
        );
        Failure::of_code(ErrorCode::IdReused, message)
            .remedy("look for the message in the room, and post it under a new key if it is missing")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_the_nodes_have_forgotten_is_sent_again_only_if_its_message_is_clearly_lost() {
        // Each case has the doubt while the nodes remember the key, and the doubt afterwards.
        for (evidence, doubts) in [
            (Evidence::StoredAt(1_000), [false, false]),
            (Evidence::StoredAt(1_001), [true, false]),
            (Evidence::StoredAt(600_000), [true, true]),
            (Evidence::Unused, [true, true]),
            (Evidence::Unavailable, [true, false]),
        ] {
            assert_eq!([true, false].map(|is_remembered| evidence.casts_doubt(1_000, is_remembered)), doubts);
        }
    }
}
