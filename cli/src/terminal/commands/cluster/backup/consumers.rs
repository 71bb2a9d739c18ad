//! Restores a saved room's consumers for `backup extract`, and translates their jobs' sequences to those of the new
//! room.

use unibus_client::Client;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::RoomId;
use unibus_proto::v1::{SavedConsumer, SavedJob, SequenceRange};

use super::copier::Places;
use super::omissions::Omissions;
use super::saved_room::SavedRoom;
use crate::base::exit::Result;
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
pub async fn restore_positions(client: &Client, copy: RoomId, held: &[&SavedConsumer], places: &Places) -> Result<()> {
    for consumer in held {
        let restored = client.restore_consumer(copy, &translate_consumer(consumer, places)).await;
        restored.during(format!("restore consumer {}", qualified_name(consumer)))?;
    }
    Ok(())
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
