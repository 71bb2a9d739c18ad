//! Compares a duplicate with the content that was first published under its id. The nodes decide if both have a digest
//! that was made with the same key. Otherwise this device reads the first message and compares it itself.

use std::ops::Range;
use std::{iter, slice};

use unibus_macros::compiled_once;
use unibus_proto::envelope::IdKind;
use unibus_proto::id::GroupId;
use unibus_proto::limits::BATCH_MESSAGES_MAX;
use unibus_proto::position::Sequence;
use unibus_proto::v1::{self, FoundId};

use crate::e2e::Sealer;
use crate::e2e::digest::hash_messages;
use crate::transport::unary::unary;
use crate::{Ack, Client, Comparison, Error, ErrorCode, Message, MessageId, Received, RoomPublisher};

/// Number of ranges of sequences that the nodes record for a batch. They list no messages beyond these.
const LISTED_RUNS_MAX: usize = 64;
/// Error in milliseconds that a client allows for its estimate of the nodes' clocks.
const CLOCK_MARGIN_MS: u64 = 1_000;

unary!(read look_up_ids, "MessageService/Publish", v1::PublishRequest, v1::PublishResponse);

impl Client {
    /// Looks up what a room remembers about up to 256 message ids.
    async fn find_ids(&self, room: &v1::Room, ids: Vec<MessageId>) -> Result<Vec<FoundId>, Error> {
        let find_ids = ids.into_iter().map(|id| *id.0).collect();
        let request = v1::PublishRequest { room_id: room.room_id.clone(), find_ids, ..Default::default() };
        Ok(self.core.look_up_ids(&self.core.leader_target(GroupId(room.shard)), request).await?.found_ids)
    }
}

#[compiled_once]
impl RoomPublisher {
    /// Finds out whether duplicates have the same content as what was first published under their ids. Each element of
    /// `duplicates` has the id, the message or the messages of the batch, and the acknowledgement of the first of them.
    /// [`send_checked`](Self::send_checked) publishes and compares in one call.
    ///
    /// This takes one round trip for every 256 duplicates. It also reads the stored messages if another device has
    /// published them, or if the room is forward-secret. A plaintext room refuses different content under a known id,
    /// so there the call sends nothing.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), Box<dyn std::error::Error>> {
    /// let ack = publisher.send_with_id("order-17", "paid").await?;
    /// if ack.duplicate {
    ///     let compared = publisher.compare(&[("order-17".into(), vec!["paid".into()], ack)]).await?;
    ///     println!("{:?}", compared[0]);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn compare(&self, duplicates: &[(MessageId, Vec<Message>, Ack)]) -> Result<Vec<Comparison>, Error> {
        if !self.is_encrypted() {
            return Ok(vec![Comparison::Same; duplicates.len()]);
        }
        let digester = self.digester().await;
        let mut stored = StoredMessages::new(self, duplicates.iter().map(|(_, messages, _)| messages.len()).sum());
        let mut comparisons = Vec::with_capacity(duplicates.len());
        let mut may_read = true;

        for chunk in duplicates.chunks(BATCH_MESSAGES_MAX) {
            let mut ids = Vec::with_capacity(chunk.len());
            for (id, messages, _) in chunk {
                let id = if messages.len() > 1 { id.in_batch(0, messages.len()) } else { id.clone() };
                ids.push(digester.attach(id, &hash_messages(messages)));
            }
            let mut found = self.find_ids(ids).await?.into_iter();
            for (_, messages, first) in chunk {
                let found = found.next().unwrap_or_default();
                comparisons.push(match Comparison::of(found.content()) {
                    Comparison::Unknown if may_read => {
                        match stored.compare(duplicate_sequences(&found, first, messages.len()), messages).await {
                            // A user who may only publish still gets the verdicts of the nodes.
                            Err(error) if !error.is_transient() => {
                                may_read = false;
                                Comparison::Unknown
                            }
                            compared => compared?,
                        }
                    }
                    decided => decided,
                });
            }
        }
        Ok(comparisons)
    }

    /// Checks whether an interrupted batch under the same id began with different messages. If so, returns
    /// acknowledgements that mark all `messages` as duplicates, and the caller must not send them.
    ///
    /// Without a digest under the same key, the nodes would append the end of this batch to the beginning of that one.
    pub(super) async fn detect_conflicting_batch(
        &self,
        id: &MessageId,
        messages: &[Message],
    ) -> Result<Option<Vec<Ack>>, Error> {
        if !self.is_encrypted() || messages.is_empty() {
            return Ok(None);
        }
        let found = self.find_ids(vec![id.in_batch(0, messages.len())]).await?.pop().unwrap_or_default();
        let stored = listed_sequences(&found, messages.len());
        let is_undecided = Comparison::of(found.content()) == Comparison::Unknown && stored.len() < messages.len();
        if stored.is_empty() || !is_undecided {
            return Ok(None);
        }
        if StoredMessages::new(self, stored.len()).compare(stored.clone(), messages).await? != Comparison::Different {
            return Ok(None);
        }
        self.acknowledge_as_duplicates(stored, messages.len()).await.map(Some)
    }

    /// Returns acknowledgements for `count` messages, as duplicates of the different ones that the room has under `id`.
    /// Fails if those are only the beginning of a batch, whose end would be lost.
    pub(super) async fn acknowledge_as_first(&self, id: &MessageId, count: usize) -> Result<Vec<Ack>, Error> {
        let Some(found) = self.find_ids(vec![id.clone()]).await?.pop() else {
            // The cluster is too old to name the sequences.
            return self.acknowledge_as_duplicates(Vec::new(), count).await;
        };
        let stored = listed_sequences(&found, usize::MAX);
        let refusal = |why| {
            Error::new(ErrorCode::IdReused, format!("a message to {} was not stored: {why}", self.room().subject))
        };
        if stored.is_empty() {
            return Err(refusal("it conflicts with an earlier one that the room does not have under its id"));
        }

        // Without a digest, the nodes compare only the size of the batch, and a single message has none.
        let is_batch = Comparison::of(found.content()) == Comparison::Different;
        if is_batch && found.runs.len() < LISTED_RUNS_MAX {
            let whole = self.find_ids(vec![id.in_batch(0, stored.len())]).await?.pop().unwrap_or_default();
            if Comparison::of(whole.content()) == Comparison::Different {
                return Err(refusal(
                    "its id was already used for a different batch, which is incomplete; repeat that batch to complete \
                     it, or use another id",
                ));
            }
        }
        self.acknowledge_as_duplicates(stored, count).await
    }

    /// Returns `count` acknowledgements of duplicates with the `stored` sequences. The last one fills any rest.
    async fn acknowledge_as_duplicates(&self, stored: Vec<u64>, count: usize) -> Result<Vec<Ack>, Error> {
        let time_ms = self.client.node_time_ms().await?;
        let last = stored.last().copied().unwrap_or(0);
        let duplicate = |sequence| Ack {
            sequence: Sequence(sequence),
            duplicate: true,
            time_ms,
            voters: 0,
            sent_to: None,
            delayed: None,
        };
        Ok(stored.into_iter().chain(iter::repeat(last)).take(count).map(duplicate).collect())
    }

    /// Returns whether the room would skip the message with `id` and those that followed it, if they were published
    /// since the nodes' time `since_ms`. A room forgets its oldest ids first.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), Box<dyn std::error::Error>> {
    /// println!("safe to repeat: {}", publisher.recognises_repeat("import/1".into(), 1_800_000_000_000).await?);
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn recognises_repeat(&self, id: MessageId, since_ms: u64) -> Result<bool, Error> {
        let age_ms = self.client.core.cluster_ms().saturating_sub(since_ms);
        let remembers_all = age_ms.saturating_add(CLOCK_MARGIN_MS) < self.room().id_window_ms
            && self.room().ids_since_ms <= since_ms.saturating_sub(CLOCK_MARGIN_MS);
        Ok(remembers_all || self.find_ids(vec![id]).await?.iter().any(|found| !found.runs.is_empty()))
    }

    /// Looks up message ids in the publisher's room.
    pub(crate) async fn find_ids(&self, mut ids: Vec<MessageId>) -> Result<Vec<FoundId>, Error> {
        if let Some(sealer) = &self.sealer {
            ids.iter().try_for_each(MessageId::check)?;
            self.publisher.require_message_id_support()?;
            let names = sealer.naming_key().await?;
            ids.iter_mut().for_each(|id| *id = names.key.hash_id(id, IdKind::Message));
        }
        self.client.find_ids(self.room(), ids).await
    }
}

/// Returns the sequences of the first `count` messages that the nodes have `found` under one message id. If they list
/// none, returns only the sequence in the acknowledgement `first`.
fn duplicate_sequences(found: &FoundId, first: &Ack, count: usize) -> Vec<u64> {
    if found.runs.is_empty() { vec![first.sequence.0] } else { listed_sequences(found, count) }
}

fn listed_sequences(found: &FoundId, count: usize) -> Vec<u64> {
    let runs = found.runs.iter().map(|run| run.first_sequence..run.first_sequence.saturating_add(run.count.into()));
    runs.flatten().take(count).collect()
}

/// Reads messages of a publisher's room by sequence. It reads ahead, because most requested sequences are consecutive.
pub(crate) struct StoredMessages {
    client: Client,
    room: Box<v1::Room>,
    sealer: Option<Sealer>,
    page_size: u32,
    /// The range of room sequences that was read into the cache `page`.
    covered: Range<u64>,
    page: Vec<Received>,
}

impl StoredMessages {
    pub fn new(publisher: &RoomPublisher, expected: usize) -> Self {
        let sealer = publisher.sealer.as_ref().map(|room| room.sealer.fork());
        let page_size = expected.clamp(1, BATCH_MESSAGES_MAX) as u32;
        let room = Box::new(publisher.room().clone());
        Self { client: publisher.client.clone(), room, sealer, page_size, covered: 0..0, page: Vec::new() }
    }

    /// Compares messages with the stored ones at these sequences.
    pub async fn compare(&mut self, sequences: Vec<u64>, messages: &[Message]) -> Result<Comparison, Error> {
        let mut equal = 0;
        for (sequence, message) in sequences.into_iter().zip(messages) {
            let Some(Received { headers, body, .. }) = self.read(sequence).await? else { continue };
            if hash_messages(&[Message { headers, body }]) != hash_messages(slice::from_ref(message)) {
                return Ok(Comparison::Different);
            }
            equal += 1;
        }
        Ok(if equal == messages.len() { Comparison::Same } else { Comparison::Unknown })
    }

    /// Returns the decrypted message at a sequence, or `None` if it is deleted or unreadable.
    pub async fn read(&mut self, sequence: u64) -> Result<Option<Received>, Error> {
        if !self.covered.contains(&sequence) {
            let fetched = self.client.messages_from(&self.room, sequence, self.page_size).await;
            let (page, end) = match fetched {
                Err(Error { code: ErrorCode::OutOfRange, range, .. }) => {
                    (Vec::new(), range.map_or(0, |(floor, _)| floor))
                }
                fetched => fetched?,
            };
            self.page = page;
            self.covered = sequence..end;
        }
        let Some(message) = self.page.iter().find(|message| message.sequence.0 == sequence).cloned() else {
            return Ok(None);
        };
        let Some(sealer) = &self.sealer else { return Ok(Some(message)) };
        Ok(Box::pin(sealer.open_unboxed(message)).await?.into_message().ok())
    }
}
