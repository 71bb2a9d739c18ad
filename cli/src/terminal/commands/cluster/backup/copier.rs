//! Publishes the messages and files of a saved room to its copy, with the changes of members and settings between them.
//!
//! The copies get other sequences, so whatever names a sequence is rewritten: the parts of a file, and the message that a
//! reply answers. Each copy carries its original's sequence, from which a later run rebuilds the mapping.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use prost::Message as _;
use unibus_client::e2e::AckFuture;
use unibus_client::headers::{REACTION_TO, REPLY_TO, RESTORED_BY, RESTORED_FROM, RESTORED_TIME, RESTORED_USER};
use unibus_client::{Client, ImportedEntry, Importer, Message, Received};
use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::subject::Subject;
use unibus_proto::v1::delivery::Entry;

use super::PROGRESS_INTERVAL;
use super::decryption::{Batch, SavedReader};
use super::moved_parts::SequenceMap;
use super::omissions::Omissions;
use super::roster::RosterReplay;
use super::saved_room::{SavedEntry, SavedRoom};
use super::survey::{Survey, unreadable_error};
use crate::base::exit::Result;
use crate::base::output::Output;
use crate::operations::origin::OriginHeaders;
use crate::session::{During, bus};

const ORIGIN_HEADERS: OriginHeaders = OriginHeaders { from: RESTORED_FROM, user: RESTORED_USER, time: RESTORED_TIME };

/// Maximum number of copied messages whose acknowledgements may still be uncollected when the next batch begins. This
/// exceeds the publisher's own limit on messages in flight.
const PENDING_ACKS_MAX: usize = 1_024;

/// The sequences that the entries of a saved room have in its copy.
#[derive(Default)]
pub struct Places {
    pub messages: SequenceMap,
    parts: SequenceMap,
    /// Sequences of the copy's messages that have no original. A member's schedule can fire while the room is filled.
    pub foreign: Vec<u64>,
}

impl Places {
    /// Reads the copy from the sequence `next` on, adds the entries that are not known yet, and returns the copy's end.
    async fn read(&mut self, client: &Client, copy: RoomId, next: u64) -> Result<u64> {
        let room = client.room(copy).await?;
        let mut next = next.max(room.floor);
        while next <= room.head {
            for delivery in client.fetch(copy, next, PAGE_MAX).await?.deliveries {
                next = delivery.sequence + 1;
                let (places, original) = match delivery.entry {
                    Some(Entry::Message(message)) if message.original.is_none() => {
                        self.foreign.push(delivery.sequence);
                        continue;
                    }
                    Some(Entry::Message(message)) => (&mut self.messages, message.original),
                    Some(Entry::Part(part)) if !part.body.is_empty() => (&mut self.parts, part.original),
                    _ => continue,
                };
                if let Some(original) = original.filter(|original| places.get(original.sequence).is_none()) {
                    places.push(original.sequence, delivery.sequence);
                }
            }
        }
        Ok(next)
    }
}

/// The result of copying a room's messages.
#[derive(Default)]
pub struct Copied {
    pub places: Places,
    /// Number of messages that this run has stored.
    pub stored: u64,
    /// Number of messages that an earlier run has stored.
    pub known: u64,
    /// Number of messages that an earlier run has passed, and that the copy does not have.
    missing: u64,
    without_origin_headers: u64,
    files_without_content: u64,
}

impl Copied {
    /// Records what the copy lacks. `keeps_all` is false if the room may have deleted finished jobs by now.
    pub fn record_omissions(&self, keeps_all: bool, omissions: &mut Omissions) {
        omissions.count(
            "message",
            "that an interrupted run has failed to store",
            if keeps_all { self.missing } else { 0 },
        );
        omissions.count("sender", "for which the message's headers have no space", self.without_origin_headers);
        omissions.count(
            "file",
            "whose content is not in the backup; only the name was copied",
            self.files_without_content,
        );
    }
}

/// The source and the destination of the messages.
pub struct Copier<'a> {
    pub client: &'a Client,
    pub saved: &'a SavedRoom,
    pub survey: &'a Survey,
    /// Decrypts or verifies the saved messages, unless the room is neither encrypted nor signed.
    pub reader: Option<SavedReader>,
    pub new: &'a Subject,
    pub restores_senders: bool,
}

impl Copier<'_> {
    /// Copies the entries after the sequence `copied_to` to the room `id`, and replays the roster to its end.
    pub async fn run(
        self,
        id: RoomId,
        producer: ProducerId,
        copied_to: u64,
        mut replay: RosterReplay,
        out: Output,
    ) -> Result<Copied> {
        let mut copied = Copied::default();
        let read_to =
            copied.places.read(self.client, id, 0).await.map_err(|failure| failure.during("read the copy"))?;
        Box::pin(replay.catch_up(self.client, self.new, copied_to)).await?;
        let importer = Box::pin(bus(self.client.clone())?.importer(self.new.as_str(), producer)).await?;
        let mut run = Run {
            copier: &self,
            importer,
            batch: Batch::default(),
            expiries: Vec::new(),
            pending_acks: VecDeque::new(),
            began: Instant::now(),
            copied,
        };

        let mut reported = Instant::now();
        for entry in self.saved.entries() {
            let entry = entry?;
            let sequence = entry.sequence;
            if sequence <= copied_to {
                run.count_earlier(&entry);
                continue;
            }
            if replay.has_changes_before(sequence) {
                run.flush().await?;
                Box::pin(replay.advance_to(self.client, self.new, sequence)).await?;
            }
            run.add(entry).await?;
            if reported.elapsed() > PROGRESS_INTERVAL {
                reported = Instant::now();
                out.hint(format!("at sequence {sequence} of {}", self.saved.row.next_sequence - 1));
            }
        }
        run.flush().await?;
        Box::pin(replay.advance_to(self.client, self.new, u64::MAX)).await?;

        let mut copied = run.copied;
        // Only a member's schedule can have published meanwhile, and only consumers could pass its message.
        if !self.saved.consumers.is_empty() {
            copied.places.read(self.client, id, read_to).await.map_err(|failure| failure.during("read the copy"))?;
        }
        Ok(copied)
    }
}

/// The messages that are on their way to the copy.
struct Run<'a> {
    copier: &'a Copier<'a>,
    importer: Importer,
    batch: Batch,
    /// The time at which each message of `batch` expires, in milliseconds since the Unix epoch; 0 = never.
    expiries: Vec<u64>,
    /// The acknowledgements that are still awaited, oldest first.
    pending_acks: VecDeque<PendingAck>,
    began: Instant,
    copied: Copied,
}

struct PendingAck {
    original_sequence: u64,
    is_part: bool,
    answer: AckFuture,
}

impl Run<'_> {
    fn count_earlier(&mut self, entry: &SavedEntry) {
        if matches!(entry.content, Entry::Message(_)) && !self.copier.survey.unreadable.contains(&entry.sequence) {
            let is_there = self.copied.places.messages.get(entry.sequence).is_some();
            self.copied.known += u64::from(is_there);
            self.copied.missing += u64::from(!is_there);
        }
    }

    async fn add(&mut self, SavedEntry { sequence, time_ms, expires_ms, content }: SavedEntry) -> Result<()> {
        let Copier { saved, survey, .. } = self.copier;
        match content {
            Entry::Message(_) if survey.unreadable.contains(&sequence) => {}
            Entry::Message(message) => {
                self.batch.push(saved.to_received(sequence, time_ms, message)?);
                self.expiries.push(expires_ms);
                if self.batch.is_full() {
                    self.publish_batch().await?;
                }
            }
            Entry::Part(part) => {
                let upload = survey.files.upload_of(sequence);
                // A work queue refuses the parts of an upload that never got its message.
                if upload.is_none() && saved.was_ever_queue() {
                    return Ok(());
                }
                self.publish_batch().await?;
                // The time that the copy has taken is not deducted, so that no part expires before its message is stored.
                let ttl = remaining_ttl(expires_ms, saved.now_ms);
                let part = ImportedEntry { original_sequence: sequence, content: part.body, id: None, ttl, upload };
                let answer = self.importer.enqueue_part(part).await?;
                self.pending_acks.push_back(PendingAck { original_sequence: sequence, is_part: true, answer });
                self.wait_for_acks(PENDING_ACKS_MAX).await?;
            }
            Entry::Roster(_) | Entry::Run(_) => {}
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<()> {
        self.publish_batch().await?;
        self.wait_for_acks(0).await
    }

    /// Decrypts the batched messages, and publishes them.
    async fn publish_batch(&mut self) -> Result<()> {
        let opened = self.batch.open(self.copier.reader.as_ref()).await?;
        let mut ready: Vec<ImportedEntry<Message>> = Vec::with_capacity(opened.len());
        for ((message, refusal), expires_ms) in opened.into_iter().zip(std::mem::take(&mut self.expiries)) {
            if let Some(refusal) = refusal {
                return Err(unreadable_error(&message, refusal));
            }
            let newest_stored = self.copied.places.messages.last_below(u64::MAX).map_or(0, |(original, _)| original);
            let answered = message.reply_to().max(message.reaction_to());
            if message.blob().is_some() || answered.is_some_and(|answered| answered.0 > newest_stored) {
                // The new sequences that this message names are in the acknowledgements.
                self.send(std::mem::take(&mut ready)).await?;
                self.wait_for_acks(0).await?;
            }

            let original_sequence = message.sequence.0;
            let now_ms = self.copier.saved.now_ms + self.began.elapsed().as_millis() as u64;
            ready.push(ImportedEntry {
                original_sequence,
                ttl: remaining_ttl(expires_ms, now_ms),
                upload: self.copier.survey.files.upload_of(original_sequence),
                id: message.id.clone(),
                content: self.rewrite(message),
            });
        }
        self.send(ready).await?;
        self.wait_for_acks(PENDING_ACKS_MAX).await
    }

    /// Returns a message with the sequences of the copy, and with the headers that record its origin.
    fn rewrite(&mut self, mut message: Received) -> Message {
        let places = &self.copied.places;
        if let Some(mut blob) = message.blob() {
            let parts = places.parts.translate_parts(&blob.parts);
            self.copied.files_without_content += u64::from(parts.is_empty() && !blob.parts.is_empty());
            blob.parts = parts;
            message.body = blob.encode_to_vec().into();
        }
        for header in message.headers.iter_mut().filter(|header| [REPLY_TO, REACTION_TO].contains(&&*header.name)) {
            // The room's creation stands for a message that is gone, whose old sequence would name another one.
            if let Ok(answered) = header.value.parse() {
                header.value = places.messages.get(answered).unwrap_or_default().to_string();
            }
        }

        // Any sender can write these headers, and the copy must not vouch for them.
        let is_claim = |name: &str| [RESTORED_USER, RESTORED_TIME].contains(&name);
        let drops_claims = self.copier.restores_senders && !message.restores_sender;
        message.headers.retain(|header| header.name != RESTORED_BY && !(drops_claims && is_claim(&header.name)));
        let (message, is_bare) = ORIGIN_HEADERS.add(message, &self.copier.saved.row.subject, None);
        self.copied.without_origin_headers += u64::from(is_bare);
        message
    }

    async fn send(&mut self, messages: Vec<ImportedEntry<Message>>) -> Result<()> {
        if messages.is_empty() {
            return Ok(());
        }
        let originals: Vec<u64> = messages.iter().map(|message| message.original_sequence).collect();
        let answers = self.importer.enqueue(messages).await.during("store a message")?;
        let pending = |(original_sequence, answer)| PendingAck { original_sequence, is_part: false, answer };
        self.pending_acks.extend(originals.into_iter().zip(answers).map(pending));
        Ok(())
    }

    /// Waits until at most `left` acknowledgements are pending, and records the new sequences.
    async fn wait_for_acks(&mut self, left: usize) -> Result<()> {
        while self.pending_acks.len() > left
            && let Some(PendingAck { original_sequence, is_part, answer }) = self.pending_acks.pop_front()
        {
            let places = &mut self.copied.places;
            let places = if is_part { &mut places.parts } else { &mut places.messages };
            places.push(original_sequence, answer.await?.sequence.0);
            self.copied.stored += u64::from(!is_part);
        }
        Ok(())
    }
}

/// Returns the time to live that is left at `now_ms`. It is rounded up to a second, because only messages with the same
/// time to live share a request.
fn remaining_ttl(expires_ms: u64, now_ms: u64) -> Option<Duration> {
    (expires_ms > 0).then(|| Duration::from_secs(expires_ms.saturating_sub(now_ms).div_ceil(1_000).max(1)))
}
