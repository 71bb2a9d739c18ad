//! The `schedule` commands, and `pub` with `--in` or `--at`, which make the cluster publish messages later.

use serde_json::{Value, json};
use unibus_client::state::{Entry, StateKind};
use unibus_client::{Comparison, internal};
use unibus_proto::subject::Subject;

use super::entries::{due_text, entry_json, value_as_base64, value_text};
use super::require_readable;
use crate::base::exit::{Failure, REUSE_REMEDY, Result};
use crate::base::output::{Output, count};
use crate::base::warning::WarningCode;
use crate::operations::state::schedules::{self, PutSchedule, Scheduled};
use crate::operations::state::times::{CLI_FIELD_NAMES, Timing, describe_times};
use crate::operations::state::{self, Conditions, StateSource, abbreviated_names, escape_for_display};
use crate::session::{Global, Session};
use crate::terminal::args::{IdScope, PubArgs, ScheduleCommand, SchedulePutArgs};
use crate::terminal::commands::people::succession;
use crate::terminal::{context, value};

/// Runs a `schedule` subcommand, which creates, lists, resumes or removes scheduled messages.
pub async fn run(command: &ScheduleCommand, global: &Global, out: Output) -> Result<()> {
    match command {
        ScheduleCommand::Put(args) => put_schedule(args, global, out).await,
        ScheduleCommand::List { subject, prefix, bodies } => {
            list_schedules(subject, prefix.as_deref().unwrap_or_default(), *bodies, global, out).await
        }
        ScheduleCommand::Resume { subject, names } => {
            succession::print_handover(&schedules::resume(&context(global, out)?, subject.as_ref(), names).await?, out)
        }
        ScheduleCommand::Remove { subject, name, if_revision } => {
            remove_schedule(subject, name, *if_revision, global, out).await
        }
    }
}

/// Runs `pub` with `--in` or `--at`, which creates a schedule that publishes the message once, at that time.
pub async fn publish_later(args: &PubArgs, global: &Global, out: Output) -> Result<()> {
    let subject = &args.subject;
    let rule = Timing { delay: args.once.delay, at: args.once.at, ..Timing::default() }.compile(&CLI_FIELD_NAMES)?;
    let body = value::read(args, out).await.map_err(|failure| failure.during(format!("publish to {subject} later")))?;
    let client = Session::open(global, out)?.client;
    internal::mute_verdict_warnings(&client);

    let id = args.id.as_deref().map(|id| IdScope::id(args.id_scope, id));
    let id = id.map(|id| if args.keep_first { id.keep_first() } else { id });
    let put = PutSchedule { headers: args.header.clone(), id, ..PutSchedule::delayed(rule, body) };
    let scheduled = schedules::put(StateSource::Direct(&client, subject), put, global.strict).await;
    let scheduled = scheduled.map_err(|refused| Failure::from(refused).with_reuse_remedy(REUSE_REMEDY))?;
    print_stored_schedule(subject, &scheduled, out)?;
    out.hint(format!("to cancel it: unibusctl schedule remove {subject} {}", scheduled.name));
    Ok(())
}

async fn put_schedule(args: &SchedulePutArgs, global: &Global, out: Output) -> Result<()> {
    let SchedulePutArgs { subject, name, once, every, cron, zone, .. } = args;
    let during_put = |failure: Failure| failure.during(format!("put schedule {name:?} into {subject}"));
    let timing = Timing { delay: once.delay, at: once.at, every: *every, cron: cron.clone(), zone: zone.clone() };
    let rule = timing.compile(&CLI_FIELD_NAMES).map_err(during_put)?;
    let body = value::read(args, out).await.map_err(during_put)?;

    let client = Session::open(global, out)?.client;
    let put = PutSchedule { headers: args.header.clone(), ..PutSchedule::new(name, rule, body) };
    let scheduled = schedules::put(StateSource::Direct(&client, subject), put, global.strict).await?;
    print_stored_schedule(subject, &scheduled, out)
}

fn print_stored_schedule(subject: &Subject, scheduled: &Scheduled, out: Output) -> Result<()> {
    let object = json!({
        "subject": subject.as_str(),
        "name": scheduled.name,
        "revision": scheduled.written.revision,
        "content": scheduled.written.content.map(Comparison::as_str),
    });
    out.report("schedule_put", || scheduled.with_times(object), &scheduled.summary())
}

async fn list_schedules(
    subject: &Subject,
    prefix: &str,
    with_bodies: bool,
    global: &Global,
    out: Output,
) -> Result<()> {
    let client = Session::open(global, out)?.client;
    let found = state::list(StateSource::Direct(&client, subject), StateKind::Schedule, prefix).await?;
    if out.json {
        let schedules = found.entries.iter().map(|entry| schedule_json(entry, with_bodies));
        out.object_with_list("schedule_list", json!({ "subject": subject.as_str() }), "schedules", schedules)?;
    } else {
        let mut head = vec![("schedule", 0), ("times", 0), ("next", 1), ("published", 3), ("user", 2), ("state", 0)];
        head.extend(with_bodies.then_some(("body", 0)));
        out.table_of(&head, &found.entries, |entry| schedule_row(entry, with_bodies, out))?;
    }
    if found.entries.iter().any(|entry| entry.suspended().is_some()) {
        out.hint(format!("to resume a suspended schedule, run: unibusctl schedule resume {subject} NAME"));
    }
    let outdated: Vec<_> = found.entries.iter().filter(|entry| schedules::has_other_zone_rules(entry)).collect();
    if !outdated.is_empty() {
        out.warn(WarningCode::ZoneRulesDiffer.with(format!(
            "this machine's rules for time zones differ from those stored in {}: {}; put each again from a \
             machine with current tzdata",
            count(outdated.len() as u64, "schedule"),
            abbreviated_names(
                outdated.iter().map(|entry| &entry.name),
                &format!("unibusctl schedule list {subject} --json")
            )
        )));
    }
    require_readable(found.entries.iter().filter(|_| with_bodies).filter_map(|entry| entry.value().err()))
}

fn schedule_row(entry: &Entry, with_body: bool, out: Output) -> Vec<String> {
    let state = match (entry.suspended(), entry.value()) {
        (Some(reason), _) => format!("suspended: {}", escape_for_display(reason)),
        (None, Err(unreadable)) => format!("active, but unreadable: {}", unreadable.refusal.as_str()),
        (None, Ok(_)) => "active".into(),
    };
    let times = entry.when().as_ref().map(describe_times).unwrap_or_default();
    let mut row = vec![
        escape_for_display(&entry.name),
        times,
        due_text(entry),
        entry.firings().to_string(),
        escape_for_display(&entry.user),
        state,
    ];
    row.extend(with_body.then(|| value_text(entry, out)));
    row
}

fn schedule_json(entry: &Entry, with_body: bool) -> Value {
    let mut object = entry_json(entry);
    schedules::add_fields(entry, &mut object);
    object["headers"] = entry.headers().iter().map(|it| json!({ "name": it.name, "value": it.value })).collect();
    if with_body {
        object["body"] = value_as_base64(entry);
    }
    object
}

async fn remove_schedule(
    subject: &Subject,
    name: &str,
    if_revision: Option<u64>,
    global: &Global,
    out: Output,
) -> Result<()> {
    let client = Session::open(global, out)?.client;
    let conditions = Conditions { if_revision, fence: None };
    let removed = schedules::remove(StateSource::Direct(&client, subject), name, conditions).await?.require_found()?;
    out.report(
        "schedule_removed",
        || json!({ "subject": subject.as_str(), "name": name, "revision": removed.revision }),
        &removed.summary(),
    )
}
