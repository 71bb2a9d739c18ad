//! The `consumer` commands, which create, list, change and remove consumers.

mod dead;
mod explain;

use std::time::Duration;

use serde_json::{Value, json};
use unibus_client::{Client, MessageRef, Start};
use unibus_proto::id::ConsumerName;
use unibus_proto::position::Sequence;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{Consumer, FilterConsumer};

pub use self::explain::explain;
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, thousands};
use crate::base::time::{format_duration, rfc3339};
use crate::operations::Context;
use crate::operations::consumers::control::{
    confirm_lost_jobs, explain_skipped_jobs, pause, preview_skip, remove, reset,
};
use crate::operations::consumers::dead::{drop_letters, hasten, move_to, retry};
use crate::operations::consumers::settings::{PutConsumer, put};
use crate::operations::consumers::{
    Change, ChangedConsumer, ConsumerSelection, OnRoomChanged, none_if_unreadable, of_owner, oldest_message_age,
    related_filter_consumers, subjects, with_workers,
};
use crate::session::{During, Global};
use crate::terminal::args::{ConsumerArgs, ConsumerCommand, ConsumerPutArgs, DeadLetterCommand};
use crate::terminal::context;

/// Runs a `consumer` subcommand, which creates, lists, changes or removes consumers, or handles their dead letters.
pub async fn run(args: &ConsumerArgs, global: &Global, out: Output) -> Result<()> {
    let cx = &context(global, out)?;
    let client = &of_owner(cx.client.clone(), args.owner.as_ref());
    let select = |rooms: &SubjectFilter, name: &ConsumerName| ConsumerSelection {
        client: client.clone(),
        rooms: rooms.clone(),
        name: name.clone(),
    };
    let each: OnRoomChanged<'_> = &|changed| print_consumer_change(&changed, out);
    match &args.command {
        ConsumerCommand::Put(args) => put(cx, &select(&args.rooms, &args.name), &PutConsumer::from(args), each).await,
        ConsumerCommand::List { rooms, all } => list_consumers(client, rooms, *all, out).await,
        ConsumerCommand::Retry { rooms, name, sequences, waiting: true } => {
            hasten(&select(rooms, name), sequences, each).await
        }
        ConsumerCommand::Retry { rooms, name, sequences, .. }
        | ConsumerCommand::Dead(DeadLetterCommand::Retry { rooms, name, sequences }) => {
            retry(&select(rooms, name), sequences, each).await
        }
        ConsumerCommand::Reset { rooms, name, to } => reset(cx, &select(rooms, name), *to, None, each).await,
        ConsumerCommand::Skip { subject, name, before } => {
            skip_messages_before(cx, client, subject, name, *before, out).await
        }
        ConsumerCommand::Pause { rooms, name } => pause(cx, &select(rooms, name), true, each).await,
        ConsumerCommand::Resume { rooms, name } => pause(cx, &select(rooms, name), false, each).await,
        ConsumerCommand::Dead(DeadLetterCommand::List { rooms, name }) => dead::list(client, rooms, name, out).await,
        ConsumerCommand::Dead(DeadLetterCommand::Show { subject, name, sequence }) => {
            dead::show(client, subject, name, client.resolve(subject, *sequence).await?.0, out).await
        }
        ConsumerCommand::Dead(DeadLetterCommand::Move { rooms, name, sequences, to }) => {
            move_to(&select(rooms, name), sequences, to, each).await
        }
        ConsumerCommand::Dead(DeadLetterCommand::Drop { rooms, name, sequences, all }) => {
            drop_letters(&select(rooms, name), sequences, *all, each).await
        }
        ConsumerCommand::Remove { rooms, name } => {
            let removed = remove(cx, select(rooms, name)).await?;
            let value = || json!({ "name": name.as_str(), "existed": removed.existed, "kept_in_rooms": removed.kept });
            out.report("consumer_removed", value, &removed.summary())
        }
    }
}

impl From<&ConsumerPutArgs> for PutConsumer {
    fn from(args: &ConsumerPutArgs) -> Self {
        let ConsumerPutArgs { from, ack_wait, deliveries_max, unacked_max, retry, rate, unshare, .. } = *args;
        let key = args.key.clone();
        let share = args.share.clone();
        Self { from, ack_wait, deliveries_max, unacked_max, retry, rate, key, share, unshare }
    }
}

fn print_consumer_change(changed: &ChangedConsumer<'_>, out: Output) -> Result<()> {
    let subject = changed.subject.as_str();
    let (thing, value) = match changed.change {
        Change::Put { consumer, created, .. } => {
            let mut value = consumer_json(consumer);
            value["created_now"] = created.into();
            ("consumer", value)
        }
        Change::Reset { consumer, from, undo_to } => {
            let mut value = consumer_json(consumer);
            value["moved_from"] = from.into();
            value["undo_to"] = undo_to.into();
            ("consumer", value)
        }
        Change::Paused(consumer) | Change::Resumed(consumer) => ("consumer", consumer_json(consumer)),
        Change::Retried(count) | Change::Hastened(count) => {
            ("consumer_retry", json!({ "subject": subject, "retried": count }))
        }
        Change::Moved(count, to) => {
            ("consumer_moved", json!({ "subject": subject, "to": to.as_str(), "moved": count }))
        }
        Change::Dropped(count) => ("consumer_dropped", json!({ "subject": subject, "dropped": count })),
    };
    out.json_or_text(thing, || value, || changed.line())
}

async fn skip_messages_before(
    cx: &Context,
    client: &Client,
    subject: &Subject,
    name: &ConsumerName,
    before: MessageRef,
    out: Output,
) -> Result<()> {
    let step = format!("skip messages of consumer {name} of {subject}");
    let Sequence(before) = client.resolve(subject, before).await.during(&step)?;
    let end = client.room(subject).await.during(&step)?.head + 1;
    if before > end {
        let message =
            format!("--before: found {before}, expected at most {end}, the sequence of the room's next message");
        return Err(Failure::usage(message).during(step));
    }
    let skipped = preview_skip(client, subject, name, Start::Sequence(Sequence(before))).await?;
    confirm_lost_jobs(cx, subject.as_str(), name, skipped.map_or(0, |skipped| skipped.jobs))?;
    let consumer = client.skip_consumer(subject, name, Sequence(before)).await.during(step)?;
    explain_skipped_jobs(cx, subject).await;
    out.json_or_text(
        "consumer",
        || consumer_json(&consumer),
        || format!("{name}\tskipped\tall before sequence {before}"),
    )
}

fn consumer_state_name(consumer: &Consumer) -> &'static str {
    match consumer {
        Consumer { paused: true, .. } => "paused",
        Consumer { owner_lacks_access: true, workers: None | Some(0), .. } => "no access",
        _ => "running",
    }
}

async fn list_consumers(client: &Client, rooms: &SubjectFilter, owner_first: bool, out: Output) -> Result<()> {
    let mut found = Vec::new();
    let is_one = rooms.as_subject().is_some();
    for subject in &subjects(client, rooms).await? {
        let listed = with_workers(client, subject, client.consumers_of().is_none()).await;
        found.extend(if is_one { listed } else { none_if_unreadable(listed) }?);
    }
    let filters = if is_one { Vec::new() } else { related_filter_consumers(client, rooms).await? };
    if out.json {
        let filter = |it: &FilterConsumer| {
            let rate = it.rate.map(|rate| rate.to_string());
            json!({ "filter": it.filter, "name": it.name, "paused": it.paused, "rate": rate })
        };
        let listed = |consumer: &Consumer| {
            let mut value = consumer_json(consumer);
            value["workers"] = consumer.workers.into();
            value["owner_lacks_access"] = consumer.owner_lacks_access.into();
            value
        };
        let consumers: Vec<_> = found.iter().map(listed).collect();
        let filters: Vec<_> = filters.iter().map(filter).collect();
        return out.object("consumer_list", json!({ "consumers": consumers, "filters": filters }));
    }
    let owner_last = !owner_first && found.iter().any(|consumer| consumer.user != client.identity().handle.as_str());
    let row = |consumer: &Consumer| {
        let wait = Duration::from_millis(consumer.settings.unwrap_or_default().ack_wait_ms);
        let subject = (!is_one).then(|| consumer.subject.clone());
        let figures = [
            consumer.name.clone(),
            consumer.next_sequence.to_string(),
            thousands(consumer.unacked.into()),
            thousands(consumer.dead.into()),
            thousands(consumer.missed),
            format_duration(wait),
            thousands(consumer.waiting.into()),
            thousands(consumer.undelivered),
            if consumer.oldest_ms == 0 { "-".into() } else { format_duration(oldest_message_age(consumer)) },
            consumer_state_name(consumer).into(),
            if consumer.key_header.is_empty() { "-".into() } else { consumer.key_header.clone() },
            consumer.rate.map_or_else(|| "-".into(), |rate| rate.to_string()),
            thousands(consumer.set_aside),
            consumer.workers.map_or_else(|| "-".into(), |workers| workers.to_string()),
        ];
        let owner = |is_shown: bool| is_shown.then(|| consumer.user.clone());
        subject.into_iter().chain(owner(owner_first)).chain(figures).chain(owner(owner_last)).collect()
    };
    let room = (!is_one).then_some(("room", 0));
    let columns: Vec<_> = room
        .into_iter()
        .chain(owner_first.then_some(("owner", 0)))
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
            ("rate", if found.iter().any(|consumer| consumer.rate.is_some()) { 2 } else { 7 }),
            ("set aside", if found.iter().any(|consumer| consumer.set_aside > 0) { 2 } else { 7 }),
            ("workers", 1),
        ])
        .chain(owner_last.then_some(("owner", 2)))
        .collect();
    out.table(&columns, &found.iter().map(row).collect::<Vec<_>>())?;
    for FilterConsumer { filter, name, paused, .. } in filters {
        out.hint(format!(
            "later rooms that match {filter} get the {}consumer {name}",
            if paused { "paused " } else { "" }
        ));
    }
    Ok(())
}

fn consumer_json(consumer: &Consumer) -> Value {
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
        "last_missed": (consumer.missed_ms > 0).then(|| rfc3339(consumer.missed_ms)),
        "set_aside": consumer.set_aside,
        "rate": consumer.rate.map(|rate| rate.to_string()),
        "throttled": consumer.throttled,
        "created": rfc3339(consumer.created_ms),
        "ack_wait_ms": settings.ack_wait_ms,
        "deliveries_max": settings.deliveries_max,
        "unacked_max": settings.unacked_max,
        "retry_ms": settings.retry_ms,
        "backlog": consumer.undelivered,
        "oldest": (consumer.oldest_ms > 0).then(|| rfc3339(consumer.oldest_ms)),
        "paused": consumer.paused,
        "owner": (!consumer.user.is_empty()).then_some(&consumer.user),
        "shared_with": consumer.shared_with,
        "key": (!consumer.key_header.is_empty()).then_some(&consumer.key_header),
    })
}
