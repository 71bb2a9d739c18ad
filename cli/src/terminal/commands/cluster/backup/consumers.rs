//! Restores a saved room's consumers for `backup extract`. Their jobs get the sequences of the new room, and in an encrypted
//! room also its ordering keys and the encryption of its reasons.

use std::collections::BTreeMap;

use unibus_client::{Client, Reader, Received};
use unibus_machine::ordering_key_hash;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::RoomId;
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::subject::Subject;
use unibus_proto::v1::delivery::Entry;
use unibus_proto::v1::{SavedConsumer, SavedJob, SequenceRange};

use super::copier::Places;
use super::omissions::Omissions;
use super::saved_room::{SavedRoom, to_received};
use crate::base::exit::Result;
use crate::base::random;
use crate::session::{During, bus};

/// The texts of the reasons of a saved room's failed jobs, by the job's sequence and the reason as it was stored.
#[derive(Default)]
pub struct SavedReasons(BTreeMap<u64, BTreeMap<String, String>>);

impl SavedReasons {
    /// Collects the reasons. Each is its own text until it is [opened](Self::open).
    pub fn of(consumers: &[SavedConsumer]) -> Self {
        let mut reasons = Self::default();
        for job in consumers.iter().flat_map(|consumer| &consumer.jobs).filter(|job| !job.reason.is_empty()) {
            reasons.0.entry(job.sequence).or_default().insert(job.reason.clone(), job.reason.clone());
        }
        reasons
    }

    /// Decrypts the reasons of a decrypted message.
    pub fn open(&mut self, message: &Received) {
        for (stored, text) in self.0.get_mut(&message.sequence.0).into_iter().flatten() {
            *text = message.open_reason(stored);
        }
    }

    fn text_of(&self, job: &SavedJob) -> Option<&str> {
        self.0.get(&job.sequence)?.get(&job.reason).map(String::as_str)
    }
}

/// Formats a consumer's name for output, as `USER/NAME`.
pub fn qualified_name(consumer: &SavedConsumer) -> String {
    format!("{}/{}", consumer.user, consumer.name)
}

/// Keeps filters from giving the new room `copy` the consumers that were removed from the original. Call it before the
/// room has messages, and before [`create_paused`], because it also deletes other users' new consumers of those names.
/// Safe to repeat.
pub async fn repeat_removals(client: &Client, saved: &SavedRoom, copy: RoomId) -> Result<()> {
    for (user, name) in &saved.removed_consumers {
        let step = format!("keep the removed consumer {user}/{name} out of the copy");
        // The nodes record only the removal of an existing consumer, and a user who joins later has none yet.
        let placeholder = SavedConsumer { user: user.to_string(), name: name.to_string(), ..SavedConsumer::default() };
        match client.hold_consumer(copy, &placeholder, true).await {
            // A missing user cannot read the copy, and so gets no consumer.
            Err(error) if error.code == ErrorCode::UserNotFound => continue,
            answer => answer.during(&step)?,
        };
        client.with_consumers_of(user.clone()).remove_consumer(copy, name).await.during(step)?;
    }
    Ok(())
}

/// Creates the backup's consumers, paused, in the new room `copy`. Returns those whose positions must still be
/// restored. If a worker has already created one of them there, it is replaced only if `is_empty` says that the room
/// has no messages.
pub async fn create_paused<'a>(
    client: &Client,
    saved: &'a SavedRoom,
    copy: RoomId,
    is_empty: bool,
    omissions: &mut Omissions,
) -> Result<Vec<&'a SavedConsumer>> {
    let mut held = Vec::new();
    for consumer in &saved.consumers {
        let name = qualified_name(consumer);
        match client.hold_consumer(copy, consumer, is_empty).await {
            Err(error) if error.code == ErrorCode::UserNotFound => {
                omissions.note("consumer", "whose user is missing", &name)
            }
            answer => held.extend(answer.during(format!("restore consumer {name}"))?.then_some(consumer)),
        }
    }
    Ok(held)
}

/// The copy of a room once it has all messages.
pub struct FilledRoom<'a> {
    pub client: &'a Client,
    pub id: RoomId,
    pub subject: &'a Subject,
    pub is_encrypted: bool,
    pub places: &'a Places,
}

impl FilledRoom<'_> {
    /// Restores the positions and jobs of the paused consumers in `held`.
    pub async fn restore_positions(&self, held: &[&SavedConsumer], reasons: &SavedReasons) -> Result<()> {
        let reader = bus(self.client.clone())?.reader();
        for saved in held {
            let step = format!("restore consumer {}", qualified_name(saved));
            let mut consumer = translate_consumer(saved, self.places);
            if self.is_encrypted {
                let copied = |job: &SavedJob| Some((self.places.messages.get(job.sequence)?, reasons.text_of(job)?));
                let texts = saved.jobs.iter().filter_map(copied).collect();
                let rebound = Box::pin(self.rebind_jobs(&reader, &mut consumer, &texts)).await;
                rebound.map_err(|failure| failure.during(&step))?;
            }
            self.client.restore_consumer(self.id, &consumer).await.during(step)?;
        }
        Ok(())
    }

    /// Gives the jobs the ordering keys that nodes see in the copied messages, and encrypts their reasons for those messages.
    /// `texts` has the decrypted reasons by the copy's sequences.
    ///
    /// The saved keys may not count even under the original's naming key: their headers may have been stored readable, or
    /// hashed by a guest or under an earlier key.
    async fn rebind_jobs(
        &self,
        reader: &Reader,
        consumer: &mut SavedConsumer,
        texts: &BTreeMap<u64, &str>,
    ) -> Result<()> {
        let bound = consumer.jobs.iter_mut().filter(|job| job.key != 0 || texts.contains_key(&job.sequence));
        let mut jobs: BTreeMap<u64, &mut SavedJob> = bound.map(|job| (job.sequence, job)).collect();
        while let Some(&first) = jobs.keys().next() {
            let last = jobs.range(..first + u64::from(PAGE_MAX)).next_back().map_or(first, |(last, _)| *last);
            let (messages, end) = self.read_messages(first, last).await?;
            let later = jobs.split_off(&end);

            let mut failed = Vec::new();
            for message in messages {
                let Some(job) = jobs.get_mut(&message.sequence.0) else { continue };
                if job.key != 0 {
                    job.key = ordering_key_hash(&message.headers, &consumer.key_header);
                }
                failed.extend(texts.contains_key(&job.sequence).then_some(message));
            }
            // A message that is not decrypted would leave its reason readable.
            for opened in reader.open(failed).await?.into_iter().filter(|opened| opened.refusal.is_none()) {
                let sequence = opened.message.sequence.0;
                let mut nonce = [0; 24];
                random::fill(&mut nonce);
                jobs.entry(sequence).and_modify(|job| job.reason = opened.message.seal_reason(texts[&sequence], nonce));
            }
            jobs = later;
        }
        Ok(())
    }

    /// Reads the stored messages from `first` to at most `last`, without decrypting them. Also returns the sequence at which
    /// to go on, which is above `first`.
    async fn read_messages(&self, first: u64, last: u64) -> Result<(Vec<Received>, u64)> {
        let page = match self.client.fetch(self.id, first, (last - first + 1) as u32).await {
            // Retention has deleted the message since it was copied.
            Err(error) if error.code == ErrorCode::OutOfRange => {
                return Ok((Vec::new(), self.client.room(self.id).await?.floor.max(first + 1)));
            }
            page => page?.deliveries,
        };
        let end = page.last().map_or(first, |last| last.sequence) + 1;
        let mut messages = Vec::new();
        for delivery in page {
            if let Some(Entry::Message(message)) = delivery.entry {
                let room = (self.id, self.subject.as_str());
                messages.push(to_received(room, delivery.sequence, delivery.time_ms, message)?);
            }
        }
        Ok((messages, end))
    }
}

/// Returns `consumer` with the sequences of the new room. Messages without an original that lie before its new position
/// are added as waiting jobs, so that they are not skipped.
fn translate_consumer(consumer: &SavedConsumer, places: &Places) -> SavedConsumer {
    let messages = &places.messages;
    let next_sequence = messages.boundary(consumer.next_sequence);
    let copied =
        consumer.jobs.iter().filter_map(|job| Some(SavedJob { sequence: messages.get(job.sequence)?, ..job.clone() }));
    let passed = places.foreign.iter().filter(|sequence| **sequence < next_sequence);
    let mut jobs: Vec<_> = copied.chain(passed.map(|&sequence| SavedJob { sequence, ..SavedJob::default() })).collect();
    jobs.sort_by_key(|job| job.sequence);

    let translate_range = |range: &SequenceRange| {
        let start = messages.boundary(range.start);
        let end = messages.boundary(range.end).min(next_sequence);
        (start < end).then_some(SequenceRange { start, end })
    };
    let set_aside = consumer.set_aside.iter().filter_map(translate_range).collect();
    let skipped = consumer.skipped.as_ref().and_then(translate_range);
    SavedConsumer { next_sequence, jobs, set_aside, skipped, ..consumer.clone() }
}
