//! Consumers: [`settings`] creates and changes them, [`control`] moves, pauses and removes them, and [`dead`] has their
//! dead letters. This file finds the consumers that a room or a filter stands for.

pub mod control;
pub mod dead;
mod mover;
pub mod settings;

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use unibus_client::{Client, MessageRef};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{Consumer, FilterConsumer};

use crate::base::exit::{Failure, Result};
use crate::base::output::count;
use crate::base::time::now_ms;
use crate::session::During;

/// Maximum number of rooms whose consumers are listed concurrently.
const CONCURRENT_LOOKUPS: usize = 32;

/// The consumers that a command applies to: those with one name, in one room or in all rooms that match a filter.
pub struct ConsumerSelection {
    /// The client for the consumers' requests. If `--owner` was given, it acts only on that user's consumers (see
    /// [`of_owner`]).
    pub client: Client,
    pub rooms: SubjectFilter,
    pub name: ConsumerName,
}

/// A callback that gets the result for each room as soon as it is known, because a later room may fail.
pub type OnRoomChanged<'a> = &'a dyn Fn(ChangedConsumer<'_>) -> Result<()>;

/// The result of a consumer operation in one room.
pub struct ChangedConsumer<'a> {
    pub subject: &'a Subject,
    pub change: Change<'a>,
    selection: &'a ConsumerSelection,
}

/// What an operation has done to one consumer.
#[derive(Clone, Copy)]
pub enum Change<'a> {
    /// `consumer put` has created or reconfigured the consumer, or left it unchanged.
    Put {
        consumer: &'a Consumer,
        created: bool,
        has_settings: bool,
    },
    /// The consumer's read position was moved away from the sequence number `from`. A reset to `undo_to` reverts the
    /// move without losing a message.
    Reset {
        consumer: &'a Consumer,
        from: u64,
        undo_to: u64,
    },
    Paused(&'a Consumer),
    Resumed(&'a Consumer),
    /// This many dead letters will be delivered again.
    Retried(u64),
    /// This many messages that were waiting for a retry are now due.
    Hastened(u64),
    /// This many dead letters were moved to the given room.
    Moved(u64, &'a Subject),
    /// This many dead letters were dropped.
    Dropped(u64),
}

impl ChangedConsumer<'_> {
    /// Formats the result as a tab-separated line. It starts with the room's subject if the command had a wildcard
    /// filter.
    pub fn line(&self) -> String {
        let words = match self.change {
            Change::Put { consumer, created: true, .. } => format!("made\tnext sequence {}", consumer.next_sequence),
            Change::Reset { consumer, from, .. } => {
                format!("moved\tfrom sequence {from} to {}", consumer.next_sequence)
            }
            Change::Put { consumer, has_settings, .. } => {
                format!("{}\tnext sequence {}", if has_settings { "changed" } else { "kept" }, consumer.next_sequence)
            }
            Change::Paused(_) => "paused".into(),
            Change::Resumed(_) => "resumed".into(),
            Change::Retried(number) => format!("{} again", count(number, "message")),
            Change::Hastened(number) => format!("{} due now", count(number, "message")),
            Change::Moved(number, to) => format!("{} moved to {to}", count(number, "message")),
            Change::Dropped(number) => format!("{} dropped", count(number, "message")),
        };
        let ConsumerSelection { rooms, name, .. } = self.selection;
        match rooms.as_subject() {
            Some(_) => format!("{name}\t{words}"),
            None => format!("{}\t{name}\t{words}", self.subject),
        }
    }
}

/// Returns a client that acts only on the consumers of `owner`, or finds them by their names if `owner` is `None`.
pub fn of_owner(client: Client, owner: Option<&Handle>) -> Client {
    owner.map_or_else(|| client.clone(), |owner| client.with_consumers_of(owner.clone()))
}

/// Returns ` --owner USER` for a suggested command if the client acts on another user's consumers, and otherwise an
/// empty string.
pub fn owner_flag(client: &Client) -> String {
    client.consumers_of().map_or_else(String::new, |owner| format!(" --owner {owner}"))
}

/// Fetches the settings and state of the consumer `name` in a room. Fails if it does not exist.
pub async fn find(client: &Client, subject: &Subject, name: &ConsumerName) -> Result<Consumer> {
    find_in_room(client, subject, name).await?.ok_or_else(|| not_found_error(subject, name))
}

async fn find_in_room(client: &Client, subject: &Subject, name: &ConsumerName) -> Result<Option<Consumer>> {
    client.find_consumer(subject, name).await.during(format!("consumer {name} of {subject}"))
}

/// Returns the consumer `name` from `found`, the consumers of the room `subject`. Fails if it is not among them.
pub fn pick(found: Vec<Consumer>, subject: &Subject, name: &ConsumerName) -> Result<Consumer> {
    found.into_iter().find(|consumer| consumer.name == name.as_str()).ok_or_else(|| not_found_error(subject, name))
}

fn not_found_error(subject: &Subject, name: &ConsumerName) -> Failure {
    Failure::of_code(ErrorCode::ConsumerNotFound, format!("consumer {name}: {subject} has no consumer with that name"))
        .remedy(format!("unibusctl consumer put {subject} {name}"))
}

/// Lists a room's consumers with their workers. With `of_all`, it includes those of every user that the caller may see;
/// otherwise only those of the user for whom the client acts.
pub async fn with_workers(client: &Client, subject: &Subject, of_all: bool) -> Result<Vec<Consumer>> {
    let owner = client.consumers_of().filter(|_| !of_all);
    let listed = client.list_consumers_with_workers(Some(subject.into()), of_all || owner.is_some()).await;
    let mut found = listed.during(format!("list the consumers of {subject}"))?.consumers;
    found.retain(|consumer| owner.is_none_or(|owner| consumer.user == owner.as_str()));
    Ok(found)
}

/// Returns the age of a consumer's oldest unfinished message.
pub fn oldest_message_age(consumer: &Consumer) -> Duration {
    Duration::from_millis(now_ms().saturating_sub(consumer.oldest_ms))
}

/// Tries to change a consumer in all rooms of the filter `rooms` with the single request `change`, and returns true if
/// that worked. Returns false if the caller must change each room separately, because `rooms` has no wildcard or
/// the consumer is another user's.
async fn try_for_whole_filter(
    client: &Client,
    rooms: &SubjectFilter,
    change: impl Future<Output = std::result::Result<(), unibus_client::Error>>,
) -> std::result::Result<bool, unibus_client::Error> {
    if rooms.as_subject().is_some() || client.consumers_of().is_some() {
        return Ok(false);
    }
    change.await.map(|()| true)
}

/// Lists the caller's consumers that are defined for a subject filter, if that filter includes `rooms` or lies within
/// it.
pub async fn related_filter_consumers(client: &Client, rooms: &SubjectFilter) -> Result<Vec<FilterConsumer>> {
    if client.consumers_of().is_some() {
        return Ok(Vec::new());
    }
    let mut found = client.filter_consumers().await.during("list the consumers over filters")?;
    found.retain(|found| found.filter.parse().is_ok_and(|filter| rooms.covers(&filter) || filter.covers(rooms)));
    Ok(found)
}

/// Returns whether the caller has a consumer `name` that is defined for the wildcard filter `rooms`, or for a filter
/// within it.
async fn has_filter_consumer(client: &Client, rooms: &SubjectFilter, name: &ConsumerName) -> Result<bool> {
    let is_meant =
        |found: &FilterConsumer| found.name == name.as_str() && found.filter.parse().is_ok_and(|it| rooms.covers(&it));
    Ok(rooms.as_subject().is_none() && related_filter_consumers(client, rooms).await?.iter().any(is_meant))
}

/// Returns the subject itself if `rooms` has no wildcard, and otherwise the subjects of the matching stored rooms.
pub async fn subjects(client: &Client, rooms: &SubjectFilter) -> Result<Vec<Subject>> {
    match rooms.as_subject() {
        Some(subject) => Ok(vec![subject]),
        None if related_filter_consumers(client, rooms).await?.is_empty() => require_stored_rooms(client, rooms).await,
        None => list_matching_stored_rooms(client, rooms).await,
    }
}

/// Returns the subjects of the rooms that match `rooms` and have the consumer `name`. A subject without a wildcard is
/// returned unchecked. Fails if the consumer is defined neither for a matching room nor for a filter.
pub async fn subjects_with(client: &Client, rooms: &SubjectFilter, name: &ConsumerName) -> Result<Vec<Subject>> {
    let found = subjects(client, rooms).await?;
    if rooms.as_subject().is_some() {
        return Ok(found);
    }
    let with: Vec<_> = find_in_rooms(client, found, name).await?.into_iter().map(|(subject, _)| subject).collect();
    if with.is_empty() && !has_filter_consumer(client, rooms, name).await? {
        let message =
            format!("consumer {name}: no room that matches {rooms} has a consumer with that name that you may use");
        let remedy = format!("unibusctl consumer put '{rooms}' {name}");
        return Err(Failure::of_code(ErrorCode::ConsumerNotFound, message).remedy(remedy));
    }
    Ok(with)
}

/// Returns the subjects of the rooms that match the filter `rooms` and currently have the consumer `name`.
pub async fn rooms_with(client: &Client, rooms: &SubjectFilter, name: &ConsumerName) -> Result<Vec<Subject>> {
    let found = find_in_rooms(client, list_matching_stored_rooms(client, rooms).await?, name).await?;
    Ok(found.into_iter().map(|(subject, _)| subject).collect())
}

/// Looks up the consumer `name` in each of `subjects`, and returns the rooms that have it, each with its consumer. It
/// leaves out those in which the caller may not use it, and those that the caller may not read.
async fn find_in_rooms(
    client: &Client,
    subjects: Vec<Subject>,
    name: &ConsumerName,
) -> Result<Vec<(Subject, Consumer)>> {
    let look_up = async |subject: Subject| {
        let is_out_of_reach = |failure: &Failure| {
            [ErrorCode::RoomNotFound, ErrorCode::Forbidden].iter().any(|code| failure.code == code.as_str())
        };
        match find_in_room(client, &subject, name).await {
            Err(failure) if is_out_of_reach(&failure) => Ok(None),
            found => found.map(|found| found.map(|consumer| (subject, consumer))),
        }
    };
    let found: Vec<_> = stream::iter(subjects).map(look_up).buffered(CONCURRENT_LOOKUPS).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

/// Turns a `RoomNotFound` error into an empty list of consumers. A filter can match rooms that the caller may publish
/// to but not read, such as an agent's inbox.
pub fn none_if_unreadable(found: Result<Vec<Consumer>>) -> Result<Vec<Consumer>> {
    found
        .or_else(|failure| if failure.code == ErrorCode::RoomNotFound.as_str() { Ok(Vec::new()) } else { Err(failure) })
}

/// The rooms that a filter selects and that store messages.
async fn list_matching_stored_rooms(client: &Client, filter: &SubjectFilter) -> Result<Vec<Subject>> {
    let rooms = client.list_rooms(Some(filter)).await.during(format!("list the rooms of {filter}"))?;
    let stored = rooms.iter().filter(|room| room.policy.is_some_and(|policy| policy.persist));
    Ok(stored.filter_map(|room| room.subject.parse().ok()).collect())
}

/// Returns the stored rooms that match `filter`. Fails if there are none.
pub async fn require_stored_rooms(client: &Client, filter: &SubjectFilter) -> Result<Vec<Subject>> {
    let stored = list_matching_stored_rooms(client, filter).await?;
    if stored.is_empty() {
        let why = format!(
            "{filter}: found no room that matches this filter and stores messages; a consumer needs at least one such \
             room"
        );
        return Err(Failure::local(why).remedy("unibusctl room list shows the rooms that you may read"));
    }
    Ok(stored)
}

/// Fails if `rooms` matches no stored room, unless the caller has a consumer for a related filter, which also applies
/// to rooms that are created later. Nothing is checked if the client acts on another user's consumers.
pub async fn check_rooms(client: &Client, rooms: &SubjectFilter) -> Result<()> {
    if related_filter_consumers(client, rooms).await?.is_empty() && client.consumers_of().is_none() {
        require_stored_rooms(client, rooms).await?;
    }
    Ok(())
}

/// Returns the usage error for a sequence number that was given together with a wildcard filter.
fn sequence_with_filter_error(sequence: u64, rooms: &SubjectFilter) -> Failure {
    Failure::usage(format!(
        "sequence {sequence} is ambiguous: each room that matches {rooms} has its own sequence numbers"
    ))
}

/// Converts the sequence numbers or positions that the user gave to sequence numbers. A position belongs to one room,
/// so it is an error if `rooms` has a wildcard.
async fn resolve_sequences(client: &Client, rooms: &SubjectFilter, messages: &[MessageRef]) -> Result<Vec<u64>> {
    let mut sequences = Vec::with_capacity(messages.len());
    for &message in messages {
        sequences.push(match (rooms.as_subject(), message) {
            (Some(subject), _) => client.resolve(subject, message).await?.0,
            (None, MessageRef::Sequence(sequence)) => sequence.0,
            (None, _) => return Err(position_with_filter_error(rooms)),
        });
    }
    Ok(sequences)
}

fn position_with_filter_error(rooms: &SubjectFilter) -> Failure {
    Failure::usage(format!("found the filter {rooms}, but a position belongs to one room")).remedy("name that room")
}
