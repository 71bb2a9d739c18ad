//! Restores a saved room's consumers for `backup extract`, and translates their jobs' sequences to those of the new
//! room.

use std::collections::{BTreeSet, VecDeque};

use unibus_client::Client;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::RoomId;
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::v1::{Delivery, SavedConsumer, SavedJob, delivery::Entry};

use super::extract::{ORIGIN_HEADERS, Omissions, to_received};
use super::moved_parts::SequenceMap;
use super::saved_room::SavedRoom;
use crate::base::exit::{Failure, Result};
use crate::operations::origin::place;
use crate::session::During;

/// Formats a consumer's name for output, as `USER/NAME`.
pub fn qualified_name(consumer: &SavedConsumer) -> String {
    format!("{}/{}", consumer.user, consumer.name)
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

/// Restores the positions and jobs of the paused consumers in `held`. Call it once the room `copy` has all messages.
pub async fn restore_positions(
    client: &Client,
    saved: &SavedRoom,
    unreadable: &BTreeSet<u64>,
    copy: RoomId,
    held: &[&SavedConsumer],
) -> Result<()> {
    if held.is_empty() {
        return Ok(());
    }
    let places = SequenceMapping::read(client, saved, unreadable, copy).await?;
    for consumer in held {
        let restored = client.restore_consumer(copy, &places.translate_consumer(consumer)).await;
        restored.during(format!("restore consumer {}", qualified_name(consumer)))?;
    }
    Ok(())
}

/// Maps the sequences of messages in the backup to their sequences in the new room.
#[derive(Default)]
struct SequenceMapping {
    copied: SequenceMap,
    /// Sequences of the messages that other programs published to the new room while the backup was being copied into
    /// it.
    foreign_sequences: Vec<u64>,
}

impl SequenceMapping {
    /// Builds the mapping by matching the messages of the new room `copy` with those of the backup. The room must be
    /// read, because an earlier, interrupted `backup extract` may have copied some of them.
    async fn read(client: &Client, saved: &SavedRoom, unreadable: &BTreeSet<u64>, copy: RoomId) -> Result<Self> {
        let mut places = Self::default();
        let mut page = VecDeque::new();
        let mut next = client.room(copy).await.during("look up the new room")?.floor;
        for delivery in saved.entries() {
            let Delivery { sequence, time_ms, entry: Some(Entry::Message(original)) } = delivery? else { continue };
            if unreadable.contains(&sequence) {
                continue;
            }
            let origin = place(&saved.row.subject, sequence);
            let (_, is_bare) =
                ORIGIN_HEADERS.add(to_received(saved, sequence, time_ms, original)?, &saved.row.subject, None);
            loop {
                if page.is_empty() {
                    page.extend(client.fetch(copy, next, PAGE_MAX).await.during("read the new room")?.deliveries);
                }
                let found: Delivery = page.pop_front().ok_or_else(|| {
                    Failure::local(format!("restore the consumers: the new room no longer has its copy of {origin}"))
                        .remedy("remove the new room, and run this command again")
                })?;
                next = found.sequence + 1;
                let Some(Entry::Message(message)) = found.entry else { continue };
                let names_origin =
                    message.headers.iter().any(|it| it.name == ORIGIN_HEADERS.from && it.value == origin);
                if message.user == client.identity().handle.as_str() && (names_origin || is_bare) {
                    places.copied.push(sequence, found.sequence);
                    break;
                }
                places.foreign_sequences.push(found.sequence);
            }
        }
        Ok(places)
    }

    /// Returns `consumer` with its sequences translated to those of the new room. If other programs have published
    /// messages there before the consumer's new position, those are added as waiting jobs, so that they are not
    /// skipped.
    fn translate_consumer(&self, consumer: &SavedConsumer) -> SavedConsumer {
        let next_sequence = self.copied.last_below(consumer.next_sequence).map_or(0, |(_, new)| new + 1);
        let copied = consumer.jobs.iter().filter_map(|job| {
            let (old, sequence) = self.copied.last_below(job.sequence + 1)?;
            (old == job.sequence).then(|| SavedJob { sequence, ..job.clone() })
        });
        let passed = self.foreign_sequences.iter().filter(|sequence| **sequence < next_sequence);
        let mut jobs: Vec<_> =
            copied.chain(passed.map(|&sequence| SavedJob { sequence, ..SavedJob::default() })).collect();
        jobs.sort_by_key(|job| job.sequence);
        SavedConsumer { next_sequence, jobs, ..consumer.clone() }
    }
}
