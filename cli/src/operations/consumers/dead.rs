//! Retries, drops and moves dead letters, and brings forward messages that wait for a retry.

use std::collections::BTreeSet;

use unibus_client::{Client, DeadLetters, MessageRef};
use unibus_proto::id::ConsumerName;
use unibus_proto::position::Sequence;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::DeadMessage;
use unibus_proto::v1::explain_delivery_response::State;

use super::mover::DeadLetterMover;
use super::{
    Change, ChangedConsumer, ConsumerSelection, OnRoomChanged, find, owner_flag, resolve_sequences,
    sequence_with_filter_error, subjects_with,
};
use crate::base::exit::{Failure, Result};
use crate::base::output::count;
use crate::session::{During, bus};

/// Returns the handle for listing, retrying and discarding a consumer's dead letters.
pub fn letters(client: &Client, subject: &Subject, name: &ConsumerName) -> Result<DeadLetters> {
    let bus = bus(client.clone())?;
    Ok(bus.dead_letters(subject.as_str(), name.as_str())?)
}

/// Returns the reason why a message became a dead letter. If none was recorded, it ran out of deliveries.
pub fn reason(dead: &DeadMessage) -> String {
    match &*dead.reason {
        "" => format!("not finished in time, {}", count(dead.deliveries.into(), "delivery").replace("ys", "ies")),
        reason => reason.into(),
    }
}

/// Returns the arguments that identify a consumer in a suggested command: its subject, its name and any `--owner`.
pub fn consumer_arguments(client: &Client, subject: &Subject, name: &ConsumerName) -> String {
    format!("{subject} {name}{}", owner_flag(client))
}

/// Returns the error for dead letters whose message or file has expired or was erased, and advises dropping them.
/// `named` has the arguments that identify the consumer in the suggested command.
pub fn missing_content_error(named: &str, sequences: &[u64]) -> Failure {
    let sequences = sequences.iter().map(u64::to_string).collect::<Vec<_>>().join(" ");
    Failure::local(format!(
        "found no message at sequence {sequences}: it, or a part of its file, has expired or was erased"
    ))
    .remedy(format!("unibusctl consumer dead drop {named} {sequences}"))
}

/// Returns the rooms whose dead letters a command applies to. Fails if `sequences` are given together with a wildcard
/// filter.
async fn select_rooms(
    client: &Client,
    rooms: &SubjectFilter,
    name: &ConsumerName,
    sequences: &[u64],
) -> Result<Vec<Subject>> {
    match sequences.first() {
        Some(&sequence) if rooms.as_subject().is_none() => Err(sequence_with_filter_error(sequence, rooms)
            .remedy("name one room instead of a filter, or omit the sequence numbers")),
        _ => subjects_with(client, rooms, name).await,
    }
}

/// Returns the dead letters with these sequence numbers, or all if `sequences` is empty. Fails if a number is not that
/// of a dead letter. The reasons are not decrypted.
pub(super) async fn select_dead_letters(
    letters: &DeadLetters,
    named: &str,
    sequences: &[u64],
    step: &str,
) -> Result<Vec<DeadMessage>> {
    let mut dead = letters.list_stored().await.during(step)?;
    let sequences: BTreeSet<u64> = sequences.iter().copied().collect();
    if let Some(other) =
        sequences.iter().find(|sequence| dead.binary_search_by_key(*sequence, |dead| dead.sequence).is_err())
    {
        let message = format!("{step}: sequence {other} is not a dead letter; nothing was changed");
        return Err(Failure::local(message).remedy(format!("unibusctl consumer dead list {named}")));
    }
    dead.retain(|dead| sequences.is_empty() || sequences.contains(&dead.sequence));
    Ok(dead)
}

/// Delivers the dead letters in `messages` again, or all dead letters if the list is empty.
pub async fn retry(selection: &ConsumerSelection, messages: &[MessageRef], each: OnRoomChanged<'_>) -> Result<()> {
    let ConsumerSelection { client, rooms, name } = selection;
    let sequences = &resolve_sequences(client, rooms, messages).await?;
    for subject in &select_rooms(client, rooms, name, sequences).await? {
        let retried = retry_in_room(client, subject, name, sequences).await?;
        each(ChangedConsumer { selection, subject, change: Change::Retried(retried) })?;
    }
    Ok(())
}

async fn retry_in_room(client: &Client, subject: &Subject, name: &ConsumerName, sequences: &[u64]) -> Result<u64> {
    let step = format!("retry the dead letters of {name} in {subject}");
    let letters = letters(client, subject, name)?;
    let wanted: BTreeSet<u64> = sequences.iter().copied().collect();
    let dead = letters.list_stored().await.during(&step)?.into_iter().map(|dead| dead.sequence);
    let chosen: Vec<u64> = dead.filter(|sequence| wanted.is_empty() || wanted.contains(sequence)).collect();
    letters.retry(&chosen).await.during(&step)?;
    let retried = chosen.len() as u64;
    if retried < wanted.len() as u64 {
        let message = format!(
            "only {retried} of the {} given messages were dead letters and will be delivered again; the others were \
             left unchanged",
            wanted.len()
        );
        let remedy = format!("unibusctl consumer dead list {}", consumer_arguments(client, subject, name));
        let failure = Failure::local(message).during(step).remedy(remedy);
        return Err(if retried > 0 { failure.partly() } else { failure });
    }
    Ok(retried)
}

/// Ends the retry delay of `messages`, so that they are delivered now. An empty list means all waiting messages.
pub async fn hasten(selection: &ConsumerSelection, messages: &[MessageRef], each: OnRoomChanged<'_>) -> Result<()> {
    let ConsumerSelection { client, rooms, name } = selection;
    let sequences = &resolve_sequences(client, rooms, messages).await?;
    for subject in &select_rooms(client, rooms, name, sequences).await? {
        let step = format!("retry the waiting messages of {name} in {subject}");
        let state = find(client, subject, name).await?;
        let mut ranges = Vec::new();
        for &sequence in sequences.iter().collect::<BTreeSet<_>>() {
            let found = client.explain_delivery(subject, name, Sequence(sequence)).await.during(&step)?;
            if !matches!(found.state(), State::Waiting | State::BehindKey) {
                let message = format!("{step}: sequence {sequence} is not waiting for a retry; nothing was changed");
                let remedy = format!("unibusctl explain {subject} {sequence} --consumer {name}{}", owner_flag(client));
                return Err(Failure::local(message).remedy(remedy));
            }
            ranges.push(sequence..sequence + 1);
        }
        let retried = if sequences.is_empty() { u64::from(state.waiting) } else { ranges.len() as u64 };
        ranges.extend(sequences.is_empty().then_some(state.acked_to..state.next_sequence));

        let consumer = client.consumer(subject, name.clone());
        for range in ranges {
            consumer.hasten(Sequence(range.start)..Sequence(range.end)).await.during(&step)?;
        }
        each(ChangedConsumer { selection, subject, change: Change::Hastened(retried) })?;
    }
    Ok(())
}

/// Drops the dead letters in `messages` by acknowledging them. With `all`, the list must be empty, and all are dropped.
pub async fn drop_letters(
    selection: &ConsumerSelection,
    messages: &[MessageRef],
    all: bool,
    each: OnRoomChanged<'_>,
) -> Result<()> {
    let ConsumerSelection { client, rooms, name } = selection;
    if messages.is_empty() != all {
        return Err(Failure::usage(format!("drop the dead letters of {name}: expected either sequences or --all")));
    }
    let sequences = &resolve_sequences(client, rooms, messages).await?;
    for subject in &select_rooms(client, rooms, name, sequences).await? {
        let step = format!("drop the dead letters of {name} in {subject}");
        let letters = letters(client, subject, name)?;
        let chosen =
            select_dead_letters(&letters, &consumer_arguments(client, subject, name), sequences, &step).await?;
        let chosen: Vec<_> = chosen.iter().map(|dead| dead.sequence).collect();
        letters.discard(&chosen).await.during(step)?;
        let dropped = chosen.len() as u64;
        each(ChangedConsumer { selection, subject, change: Change::Dropped(dropped) })?;
    }
    Ok(())
}

/// Moves the dead letters in `messages` to the room `to`, or all dead letters if the list is empty.
pub async fn move_to(
    selection: &ConsumerSelection,
    messages: &[MessageRef],
    to: &Subject,
    each: OnRoomChanged<'_>,
) -> Result<()> {
    let ConsumerSelection { client, rooms, name } = selection;
    let sequences = &resolve_sequences(client, rooms, messages).await?;
    let chosen = select_rooms(client, rooms, name, sequences).await?;
    let mut mover = DeadLetterMover::open(client, (rooms, &chosen), to).await?;
    for subject in chosen.iter().filter(|subject| *subject != to) {
        let moved = Box::pin(mover.take(subject, name, sequences)).await?;
        each(ChangedConsumer { selection, subject, change: Change::Moved(moved, to) })?;
    }
    Ok(())
}
