//! Puts, removes and resumes schedules. A delayed message is a schedule that fires once.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde_json::Value;
use unibus_client::internal::RepeatKey;
use unibus_client::state::{Entry, RoomState, StateError, StateKind, When, Write, Written};
use unibus_client::{Client, Error, ErrorCode, Handover, MessageId};
use unibus_host::input::text::shell_word;
use unibus_proto::subject::Subject;
use unibus_proto::v1::timetable::Times;

use super::times::{ResolvedTiming, TimingRule, ZONE_DEFAULT, describe_times, describe_upcoming, upcoming_times_ms};
use super::{Conditions, IMPOSSIBLE_REVISION, StateFailure, StateSource, escape_for_display, list, state_of};
use crate::base::exit::Failure;
use crate::base::time::{now_ms, rfc3339};
use crate::base::warning::{self, Warning, WarningCode};
use crate::operations::{Context, Summary};
use crate::session::{During, bus};

/// The warning for replacing a schedule from a machine whose time zone rules differ from those stored with the
/// schedule.
pub const ZONE_RULES_REPLACED: &str = "this machine's rules for the time zone replace the different ones that the \
                                       schedule has stored, which can move its times; if this machine's tzdata is the \
                                       older one, update it and repeat the command";

/// A request to create or replace a schedule.
#[derive(Clone)]
pub struct PutSchedule {
    /// The name of the schedule; `None` for a delayed message, which the SDK names.
    pub name: Option<String>,
    /// The times at which the schedule publishes.
    pub rule: TimingRule,
    /// The body of the scheduled messages.
    pub body: Bytes,
    /// The headers of the scheduled messages, as pairs of name and value.
    pub headers: Vec<(String, String)>,
    /// An id for deduplication. The room applies only the first request with this id.
    pub id: Option<MessageId>,
    /// The conditions under which the write is applied.
    pub conditions: Conditions,
    /// If true, a time in the past publishes the message immediately, with a warning. If false, such a time is refused.
    pub accepts_past: bool,
}

impl PutSchedule {
    /// Creates a request without headers, id or conditions.
    pub fn new(name: impl Into<String>, rule: TimingRule, body: impl Into<Bytes>) -> Self {
        Self { name: Some(name.into()), ..Self::delayed(rule, body) }
    }

    /// Like [`new`](Self::new), for a delayed message.
    pub fn delayed(rule: TimingRule, body: impl Into<Bytes>) -> Self {
        let conditions = Conditions::default();
        Self { name: None, rule, body: body.into(), headers: Vec::new(), id: None, conditions, accepts_past: false }
    }
}

/// The result of creating or replacing a schedule.
pub struct Scheduled {
    /// The name of the schedule.
    pub name: String,
    /// The nodes' acknowledgement of the write, with its revision and the next due time.
    pub written: Written,
    when: When,
    warnings: Vec<Warning>,
    /// True if an earlier put with the same id was to count, whatever its content.
    keeps_first: bool,
}

impl Scheduled {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        let next = rfc3339(self.written.due_ms.unwrap_or_default());
        let mut summary = Summary::line(self.name.clone());
        if self.written.duplicate.is_some() {
            summary = summary.hint(format!("scheduled: nothing new, known already; the first was put for {next}"));
        } else {
            summary = summary.hint(format!("scheduled: {}; due at {next}", describe_times(&self.when)));
            if self.when.timetable().repeats() {
                summary = summary.hint(format!("upcoming: {}", describe_upcoming(&self.when, self.written.due_ms)));
            }
        }
        self.warnings().into_iter().fold(summary, Summary::warn)
    }

    /// Returns the warnings about the schedule's times, unless it was dropped, and the one about its verdict.
    fn warnings(&self) -> Vec<Warning> {
        let is_skipped = self.written.duplicate.is_some();
        let mut warnings = if is_skipped { Vec::new() } else { self.warnings.clone() };
        let verdict = self.written.content.filter(|_| !self.keeps_first);
        warnings.extend(verdict.and_then(|content| RepeatKey::Id.warning("the message", content)));
        warnings
    }

    /// Adds the schedule's upcoming times and its warnings to the JSON response `answer`. If the request was a
    /// duplicate, it has only the due time from the original request.
    pub fn with_times(&self, mut answer: Value) -> Value {
        answer["next"] = self.written.due_ms.map(rfc3339).into();
        if self.written.duplicate.is_none() {
            answer["upcoming"] = upcoming_times_ms(&self.when, self.written.due_ms).map(rfc3339).collect();
        }
        warning::attach(&mut answer, "warnings", &self.warnings());
        answer
    }
}

/// Creates a schedule, which makes the cluster publish a message later, once or repeatedly. It replaces any schedule
/// with the same name. With `is_strict`, times that would cause a warning are refused.
pub async fn put(source: StateSource<'_>, input: PutSchedule, is_strict: bool) -> Result<Scheduled, StateFailure> {
    let PutSchedule { name, rule, body, headers, id, mut conditions, accepts_past } = input;
    let ResolvedTiming { when, mut warnings, mut past } = Box::pin(rule.resolve(source.client())).await?;
    warning::refuse_if_strict(is_strict, &warnings)?;
    if accepts_past && past.is_some() {
        warnings.push(WarningCode::TimePassed.with("the time is in the past, so the message is published at once"));
        past = warning::refuse_if_strict(is_strict, &warnings).err();
    }
    match (&past, &id) {
        (Some(refusal), None) => return Err(refusal.clone().into()),
        // A late retry must still learn that its first attempt has succeeded. Nodes check the id before the revision.
        (Some(_), Some(_)) => conditions.if_revision = Some(IMPOSSIBLE_REVISION),
        (None, _) => {}
    }

    let put = |state: RoomState| {
        let (name, when, body, id, headers, conditions) = (&name, &when, &body, &id, &headers, &conditions);
        async move {
            let (name, put) = match name {
                Some(name) => {
                    let put = state.schedule(name, when.clone(), body.clone());
                    (name.clone(), id.iter().cloned().fold(put, Write::id))
                }
                None => {
                    let (delayed, put) = state.prepare_delayed(when.clone(), body.clone(), id.clone()).await?;
                    (delayed.name(), put)
                }
            };
            let put = headers.iter().fold(conditions.add_to(put), |put, (name, value)| put.header(name, value));
            Ok::<_, StateError>((replaces_zone_rules(state, &name, when).await?, put.await?, name))
        }
    };
    let step = match &name {
        Some(name) => format!("put schedule {name:?} into {}", source.subject()),
        None => format!("publish to {} later", source.subject()),
    };
    let (has_other_rules, written, name) = match (source.call(step, put).await, past) {
        (Err(refused), Some(refusal)) if refused.conflicting_revision().is_some() => return Err(refusal.into()),
        (called, _) => called?,
    };
    warnings.extend(has_other_rules.then(|| WarningCode::ZoneRulesDiffer.with(ZONE_RULES_REPLACED)));
    Ok(Scheduled { name, written, when, warnings, keeps_first: id.as_ref().is_some_and(MessageId::keeps_first) })
}

/// Returns whether the schedule `name` already exists with the same cron rule, but with time zone rules that differ
/// from this machine's.
async fn replaces_zone_rules(state: RoomState, name: &str, when: &When) -> Result<bool, StateError> {
    if !matches!(&when.timetable().times, Some(Times::Calendar(calendar)) if calendar.zone != ZONE_DEFAULT) {
        return Ok(false);
    }
    let old = state.get_of(StateKind::Schedule, name).await?.and_then(|entry| entry.when());
    Ok(old.is_some_and(|old| old.timetable().has_rule_of(when.timetable()) && old.has_other_zone_rules(now_ms())))
}

/// Returns whether the time zone rules that a schedule has stored differ from this machine's.
pub fn has_other_zone_rules(entry: &Entry) -> bool {
    entry.when().is_some_and(|when| when.has_other_zone_rules(now_ms()))
}

/// Adds a schedule's timing and status fields to the JSON `object`. All front ends share these fields.
pub fn add_fields(entry: &Entry, object: &mut Value) {
    object["next"] = entry.due_ms.map(rfc3339).into();
    object["published"] = entry.firings().into();
    object["suspended"] = entry.suspended().into();
    match entry.when().and_then(|when| when.timetable().times.clone()) {
        Some(Times::EveryMs(period_ms)) => object["every_ms"] = period_ms.into(),
        Some(Times::Calendar(calendar)) => {
            object["cron"] = calendar.expression.into();
            object["zone"] = calendar.zone.into();
            object["zone_rules_differ"] = has_other_zone_rules(entry).into();
        }
        _ => {}
    }
}

/// The result of removing a schedule.
pub struct RemovedSchedule {
    subject: Subject,
    name: String,
    /// The revision of the removal; 0 if the schedule was absent.
    pub revision: u64,
}

impl RemovedSchedule {
    /// Fails if the schedule did not exist, so that a user does not believe that a message was cancelled when it was
    /// already published.
    pub fn require_found(self) -> Result<Self, Failure> {
        match self.revision {
            0 => Err(schedule_not_found_error(&self.subject)
                .during(format!("remove schedule {:?} from {}", self.name, self.subject))),
            _ => Ok(self),
        }
    }

    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        Summary::line(format!("removed schedule {} of {}", shell_word(&self.name), self.subject))
    }
}

/// Removes the schedule `name` if `conditions` hold. An absent schedule is not an error.
pub async fn remove(
    source: StateSource<'_>,
    name: &str,
    conditions: Conditions,
) -> Result<RemovedSchedule, StateFailure> {
    let subject = source.subject().clone();
    let remove = |state: RoomState| conditions.add_to(state.unschedule(name)).into_future();
    let written = source.call(format!("remove schedule {name:?} from {subject}"), remove).await?;
    Ok(RemovedSchedule { subject, name: name.into(), revision: written.revision })
}

fn schedule_not_found_error(subject: &Subject) -> Failure {
    let why = "it does not exist; a schedule of one message ends when that message is published";
    Failure::named("SCHEDULE_NOT_FOUND", why).remedy(format!("unibusctl schedule list {subject}"))
}

/// Resumes suspended schedules by signing them again as the caller. With a room `subject`, it resumes the schedules in
/// `names`, or all of the caller's there if `names` is empty. Without a room, it resumes the caller's in all rooms.
pub async fn resume(cx: &Context, subject: Option<&Subject>, names: &[String]) -> Result<Handover, Failure> {
    let client = &cx.client;
    let mut done = match subject {
        Some(subject) => Box::pin(resume_in_room(client, subject, names)).await?,
        None => Box::pin(bus(client.clone())?.resume_schedules()).await.during("resume schedules")?,
    };

    // A new signature does not help in a room that is still full.
    let signed: BTreeSet<_> = done.schedules.iter().cloned().collect();
    for room in signed.iter().map(|(room, _)| room).collect::<BTreeSet<_>>() {
        let mut schedules = list(StateSource::Direct(client, room), StateKind::Schedule, "").await?.entries;
        schedules.retain(|entry| signed.contains(&(room.clone(), entry.name.clone())));
        if let Some(reason) = schedules.iter().find_map(Entry::suspended) {
            let message =
                format!("still suspended: {}; purge the room or raise its quota first", escape_for_display(reason));
            done.schedules.retain(|(other, _)| other != room);
            done.left.push((room.clone(), Error::new(ErrorCode::QuotaExceeded, message)));
        }
    }
    if done.schedules.is_empty() && done.left.is_empty() {
        cx.hint("none of your schedules is suspended; for another user's, run: unibusctl schedule resume SUBJECT NAME");
    }
    Ok(done)
}

async fn resume_in_room(client: &Client, subject: &Subject, names: &[String]) -> Result<Handover, Failure> {
    let state = state_of(client, subject).await?;
    let listed = state.list_of(StateKind::Schedule, "").await;
    let mut schedules = listed.during(format!("list the schedules of {subject}"))?.entries;
    if let Some(name) = names.iter().find(|name| schedules.iter().all(|entry| entry.name != **name)) {
        return Err(schedule_not_found_error(subject).during(format!("resume schedule {name:?} of {subject}")));
    }
    schedules.retain(|entry| match names {
        [] => entry.user == client.identity().handle.as_str() && entry.suspended().is_some(),
        names => names.contains(&entry.name),
    });
    let mut done = Handover::default();
    state.sign_all_again(schedules, &mut done).await.during(format!("resume the schedules of {subject}"))?;
    Ok(done)
}
