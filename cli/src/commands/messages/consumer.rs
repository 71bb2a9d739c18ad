//! `consumer`.

mod dead;
mod mover;

use std::time::Duration;

use serde_json::{Value, json};
use unibus_client::{Client, Start};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::ConsumerName;
use unibus_proto::position::Sequence;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{Consumer, ConsumerSettings};

use super::range::start_at;
use crate::args::{ConsumerCommand, ConsumerPutArgs, Global};
use crate::exit::{Failure, Result};
use crate::output::{Output, count, thousands};
use crate::parse::StartAt;
use crate::place::{self, Place};
use crate::session::{During, Session};
use crate::time::{human, now_ms, rfc3339};

/// Runs a command of `consumer`.
pub async fn run(command: &ConsumerCommand, global: &Global, out: Output) -> Result<()> {
    let client = Session::open(global, out)?.client;
    match command {
        ConsumerCommand::Put(args) => put_all(&client, args, out).await,
        ConsumerCommand::List { rooms } => list(&client, rooms, out).await,
        ConsumerCommand::Retry { rooms, name, sequences } => dead::retry(&client, rooms, name, sequences, out).await,
        ConsumerCommand::Reset { rooms, name, to } => reset(&client, rooms, name, *to, out).await,
        ConsumerCommand::Pause { rooms, name } => pause(&client, rooms, name, true, out).await,
        ConsumerCommand::Resume { rooms, name } => pause(&client, rooms, name, false, out).await,
        ConsumerCommand::Dead(command) => dead::run(&client, command, out).await,
        ConsumerCommand::Remove { rooms, name } => remove(&client, rooms, name, out).await,
    }
}

/// Removes a consumer. One that does not exist is no failure, so that scripts can repeat the command.
async fn remove(client: &Client, rooms: &SubjectFilter, name: &ConsumerName, out: Output) -> Result<()> {
    let mut existed = false;
    for subject in &subjects(client, rooms).await? {
        let step = format!("remove consumer {name} of {subject}");
        existed =
            existed || client.consumers(subject).await.during(&step)?.iter().any(|known| known.name == name.as_str());
        client.remove_consumer(subject, name).await.during(step)?;
    }

    let value = || json!({ "name": name.as_str(), "existed": existed });
    out.either("consumer_removed", value, || format!("{name}\t{}", if existed { "removed" } else { "not found" }))?;
    if !existed {
        out.hint(format!(
            "you have no consumer {name} in {rooms}, so nothing was removed\nnext: unibusctl consumer list '{rooms}'"
        ));
    }
    Ok(())
}

/// The room that a filter names, or those that it selects.
async fn subjects(client: &Client, rooms: &SubjectFilter) -> Result<Vec<Subject>> {
    match rooms.as_subject() {
        Some(subject) => Ok(vec![subject]),
        None => stored_rooms(client, rooms).await,
    }
}

/// The room that a filter names, or those that it selects and that have the consumer; at least one.
async fn subjects_with(client: &Client, rooms: &SubjectFilter, name: &ConsumerName) -> Result<Vec<Subject>> {
    let found = subjects(client, rooms).await?;
    if rooms.as_subject().is_some() {
        return Ok(found);
    }
    let mut with = Vec::new();
    for subject in found {
        if consumers(client, &subject).await?.iter().any(|consumer| consumer.name == name.as_str()) {
            with.push(subject);
        }
    }
    if with.is_empty() {
        let message = format!("consumer {name}: you have no consumer with that name in any room that matches {rooms}");
        let remedy = format!("unibusctl consumer put '{rooms}' {name} --from earliest");
        return Err(Failure::of_code(ErrorCode::ConsumerNotFound, message).remedy(remedy));
    }
    Ok(with)
}

async fn consumers(client: &Client, subject: &Subject) -> Result<Vec<Consumer>> {
    client.consumers(subject).await.during(format!("list the consumers of {subject}"))
}

/// A line about the consumer of one room, which begins with the room if a filter selected it.
fn line(rooms: &SubjectFilter, subject: &Subject, words: String) -> String {
    if rooms.as_subject().is_some() { words } else { format!("{subject}\t{words}") }
}

/// The refusal of a sequence beside a filter.
fn own_sequences(sequence: u64, rooms: &SubjectFilter) -> Failure {
    Failure::usage(format!(
        "sequence {sequence} is ambiguous: each room that matches {rooms} has its own sequence numbers"
    ))
}

/// Creates or changes the consumer of a room, or of each room that a filter selects.
async fn put_all(client: &Client, args: &ConsumerPutArgs, out: Output) -> Result<()> {
    if let Some(subject) = args.rooms.as_subject() {
        return put(client, args, &subject, out).await;
    }
    let rooms = stored_rooms(client, &args.rooms).await?;
    for subject in &rooms {
        put(client, args, subject, out).await?;
    }
    out.hint(format!("next: unibusctl consume '{}' {}", args.rooms, args.name));
    Ok(())
}

/// The rooms that a filter selects and that store messages; at least one.
pub async fn stored_rooms(client: &Client, filter: &SubjectFilter) -> Result<Vec<Subject>> {
    let rooms = client.list_rooms(Some(filter)).await.during(format!("list the rooms of {filter}"))?;
    let stored = rooms.iter().filter(|room| room.policy.is_some_and(|policy| policy.persist));
    let stored: Vec<Subject> = stored.filter_map(|room| room.subject.parse().ok()).collect();
    if stored.is_empty() {
        let why = format!(
            "{filter}: found no room that matches this filter and stores messages; a consumer needs at least one such \
             room"
        );
        return Err(Failure::local(why).remedy("unibusctl room list shows the rooms that you may read"));
    }
    Ok(stored)
}

async fn put(client: &Client, args: &ConsumerPutArgs, subject: &Subject, out: Output) -> Result<()> {
    let (name, is_one) = (&args.name, args.rooms.as_subject().is_some());
    let ms = |duration: Option<Duration>| duration.map_or(0, |duration| duration.as_millis() as u64);
    let settings = ConsumerSettings {
        ack_wait_ms: ms(args.ack_wait),
        deliveries_max: args.deliveries_max.unwrap_or(0),
        unacked_max: args.unacked_max.unwrap_or(0),
        retry_ms: ms(args.retry),
    };
    // `earliest` and `latest` only apply to a new consumer: scripts that create one at each start do not repeat work.
    let moves = matches!(args.from, Some(StartAt::Sequence(_)));
    let key = args.key.as_deref().unwrap_or_default();
    check_key(client, subject, name, key).await?;
    let put = client.change_ordered_consumer(subject, name, key, settings, args.from.map(start_at), moves).await;
    let (consumer, answer) = put.during(format!("put consumer {name} of {subject}"))?;
    let next = consumer.next_sequence;
    let words = match answer.moved_from {
        _ if answer.created => format!("{name}\tmade\tnext sequence {next}"),
        Some(from) => format!("{name}\tmoved\tfrom sequence {from} to {next}"),
        None if settings == ConsumerSettings::default() => format!("{name}\tkept\tnext sequence {next}"),
        None => format!("{name}\tchanged\tnext sequence {next}"),
    };
    let value = || {
        let mut value = describe(&consumer);
        value["created"] = answer.created.into();
        value["moved_from"] = answer.moved_from.into();
        value
    };
    out.either("consumer", value, || line(&args.rooms, subject, words))?;
    if args.from.is_some() && !moves && !answer.created {
        out.hint(format!(
            "consumer {name} of room {subject} already existed and keeps its position; to change the position, give a \
             sequence number with --from SEQ"
        ));
    }
    if is_one {
        out.hint(format!("next: unibusctl consume {subject} {name}"));
    }
    Ok(())
}

/// Refuses `--key NAME:VALUE`, which would keep nothing in order. A consumer that has such a key already may keep it.
async fn check_key(client: &Client, subject: &Subject, name: &ConsumerName, key: &str) -> Result<()> {
    let Some((header, _)) = key.split_once(':') else { return Ok(()) };
    if consumers(client, subject).await?.iter().any(|known| known.name == name.as_str() && known.key_header == key) {
        return Ok(());
    }
    let message = format!("--key: found {key:?}, expected only the name of a header, without a colon and a value");
    Err(Failure::usage(message)
        .during(format!("put consumer {name} of {subject}"))
        .remedy(format!("use --key {header}; the messages of each value of that header are then delivered in order")))
}

async fn reset(client: &Client, rooms: &SubjectFilter, name: &ConsumerName, to: Place, out: Output) -> Result<()> {
    let is_one = rooms.as_subject().is_some();
    let to = match to {
        Place::Earliest => Start::Earliest,
        Place::Latest => Start::Latest,
        Place::Sequence(sequence) if !is_one => {
            return Err(own_sequences(sequence, rooms)
                .remedy("name one room instead of a filter, or give a time, `earliest` or `latest` as the position"));
        }
        Place::Sequence(sequence) => Start::Sequence(Sequence(sequence)),
        Place::Time(moment) => Start::TimeMs(place::time_ms(client, "--to", moment, out).await?),
    };
    for subject in &subjects_with(client, rooms, name).await? {
        let step = format!("reset consumer {name} of {subject}");
        // The reset forgets the unacknowledged messages, which lie before the previous position.
        let acked_to = find(client, subject, name).await?.acked_to;
        let (consumer, from) = client.reset_consumer(subject, name, to).await.during(step)?;
        let undo_to = acked_to.min(from);
        let next = consumer.next_sequence;
        let value = || {
            let mut value = describe(&consumer);
            value["moved_from"] = from.into();
            value["undo_to"] = undo_to.into();
            value
        };
        let words = || line(rooms, subject, format!("{name}\tmoved\tfrom sequence {from} to {next}"));
        out.either("consumer", value, words)?;
        if undo_to < from {
            out.hint(format!(
                "sequence {undo_to} was not acknowledged; undoing the reset delivers every message from there on \
                 again, including acknowledged ones"
            ));
        }
        out.hint(format!("to undo this, run: unibusctl consumer reset {subject} {name} --to {undo_to}"));
    }
    Ok(())
}

async fn pause(client: &Client, rooms: &SubjectFilter, name: &ConsumerName, paused: bool, out: Output) -> Result<()> {
    let (verb, word, back) = if paused { ("pause", "paused", "resume") } else { ("resume", "resumed", "pause") };
    let mut left = 0;
    for subject in &subjects_with(client, rooms, name).await? {
        let step = format!("{verb} consumer {name} of {subject}");
        let consumer = client.pause_consumer(subject, name, paused).await.during(step)?;
        out.either("consumer", || describe(&consumer), || line(rooms, subject, format!("{name}\t{word}")))?;
        left += consumer.undelivered + u64::from(consumer.waiting);
    }
    let rooms = if rooms.as_subject().is_some() { rooms.to_string() } else { format!("'{rooms}'") };
    out.hint(format!(
        "the consumer has {} left to deliver\nto undo this, run: unibusctl consumer {back} {rooms} {name}",
        count(left, "message")
    ));
    Ok(())
}

/// A consumer's settings and state.
pub async fn find(client: &Client, subject: &Subject, name: &ConsumerName) -> Result<Consumer> {
    let found = client.consumers(subject).await.during(format!("consumer {name} of {subject}"))?;
    found.into_iter().find(|consumer| consumer.name == name.as_str()).ok_or_else(|| {
        let message = format!("consumer {name}: you have no consumer with that name in {subject}");
        Failure::of_code(ErrorCode::ConsumerNotFound, message)
            .remedy(format!("unibusctl consumer put {subject} {name} --from earliest"))
    })
}

async fn list(client: &Client, rooms: &SubjectFilter, out: Output) -> Result<()> {
    let (mut found, is_one) = (Vec::new(), rooms.as_subject().is_some());
    for subject in &subjects(client, rooms).await? {
        found.extend(consumers(client, subject).await?);
    }
    if out.json {
        return out.object("consumer_list", json!({ "consumers": found.iter().map(describe).collect::<Vec<_>>() }));
    }
    let row = |consumer: &Consumer| {
        let wait = Duration::from_millis(consumer.settings.unwrap_or_default().ack_wait_ms);
        let subject = (!is_one).then(|| consumer.subject.clone());
        let figures = [
            consumer.name.clone(),
            consumer.next_sequence.to_string(),
            thousands(consumer.unacked.into()),
            thousands(consumer.dead.into()),
            thousands(consumer.missed),
            human(wait),
            thousands(consumer.waiting.into()),
            thousands(consumer.undelivered),
            if consumer.oldest_ms == 0 { "-".into() } else { human(age(consumer)) },
            if consumer.paused { "paused" } else { "running" }.into(),
            if consumer.key_header.is_empty() { "-".into() } else { consumer.key_header.clone() },
        ];
        subject.into_iter().chain(figures).collect()
    };
    let room = (!is_one).then_some(("room", 0));
    let columns: Vec<_> = room
        .into_iter()
        .chain([
            ("name", 0),
            ("next", 3),
            ("unacked", 2),
            ("dead", 1),
            ("missed", 4),
            ("ack wait", 5),
            ("waiting", 1),
            ("backlog", 1),
            ("oldest", 2),
            ("state", 3),
            ("key", 6),
        ])
        .collect();
    out.table(&columns, &found.iter().map(row).collect::<Vec<_>>())
}

/// The age of the first message that is not done.
fn age(consumer: &Consumer) -> Duration {
    Duration::from_millis(now_ms().saturating_sub(consumer.oldest_ms))
}

fn describe(consumer: &Consumer) -> Value {
    let settings = consumer.settings.unwrap_or_default();
    json!({
        "name": consumer.name,
        "subject": consumer.subject,
        "next_sequence": consumer.next_sequence,
        "acked_to": consumer.acked_to,
        "unacked": consumer.unacked,
        "waiting": consumer.waiting,
        "dead": consumer.dead,
        "dead_sequences": consumer.dead_sequences,
        "missed": consumer.missed,
        "created": rfc3339(consumer.created_ms),
        "ack_wait_ms": settings.ack_wait_ms,
        "deliveries_max": settings.deliveries_max,
        "unacked_max": settings.unacked_max,
        "retry_ms": settings.retry_ms,
        "backlog": consumer.undelivered,
        "oldest": (consumer.oldest_ms > 0).then(|| rfc3339(consumer.oldest_ms)),
        "paused": consumer.paused,
        "key": (!consumer.key_header.is_empty()).then_some(&consumer.key_header),
    })
}
