//! Resets, pauses and removes consumers.

use unibus_client::{Client, ConsumerUpdate, MessageRef, Start};
use unibus_proto::id::ConsumerName;
use unibus_proto::position::Sequence;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::PreviewDeletionResponse;
use unibus_proto::v1::preview_deletion_request::Change as Deletion;
use unibus_proto::v1::{FilterConsumer, RoomRole};

use super::{
    Change, ChangedConsumer, ConsumerSelection, OnRoomChanged, find, find_in_rooms, has_filter_consumer, owner_flag,
    related_filter_consumers, resolve_sequences, sequence_with_filter_error, subjects, subjects_with,
    try_for_whole_filter,
};
use crate::base::exit::Result;
use crate::base::output::count;
use crate::base::warning::WarningCode;
use crate::operations::place::{self, Place};
use crate::operations::rooms::impact::preview_if_allowed;
use crate::operations::{Context, Summary};
use crate::session::During;

/// Moves the read position of the selected consumers to `to`, so that delivery continues from there. `each` gets the
/// result for each room. Asks first if work queues would delete unfinished jobs, and otherwise asks `question`, if given.
pub async fn reset(
    cx: &Context,
    selection: &ConsumerSelection,
    to: Place,
    question: Option<&str>,
    each: OnRoomChanged<'_>,
) -> Result<()> {
    let ConsumerSelection { client, rooms, name } = selection;
    let is_one = rooms.as_subject().is_some();
    let to = match to {
        Place::Earliest => Start::Earliest,
        Place::Latest => Start::Latest,
        Place::Message(MessageRef::Sequence(Sequence(sequence))) if !is_one => {
            return Err(sequence_with_filter_error(sequence, rooms)
                .remedy("name one room instead of a filter, or give a time, `earliest` or `latest` as the position"));
        }
        Place::Message(message) => Start::Sequence(Sequence(resolve_sequences(client, rooms, &[message]).await?[0])),
        Place::Time(moment) => Start::TimeMs(place::time_ms(cx, "--to", moment).await?),
    };
    let subjects = subjects_with(client, rooms, name).await?;
    let mut targets = Vec::new();
    let mut lost = 0;
    for subject in &subjects {
        let skip = preview_skip(client, subject, name, to).await?;
        lost += skip.map_or(0, |skip| skip.jobs);
        // The jobs that arrive while the user is asked are not counted, and so must not be skipped.
        let pinned = skip.filter(|_| to == Start::Latest).map(|skip| Start::Sequence(skip.before));
        targets.push(pinned.unwrap_or(to));
    }
    match question {
        Some(question) if lost == 0 => cx.confirm(question, name.as_str())?,
        _ => confirm_lost_jobs(cx, rooms.as_str(), name, lost)?,
    }

    for (subject, to) in subjects.iter().zip(targets) {
        let step = format!("reset consumer {name} of {subject}");
        // The reset forgets the unacknowledged messages, which lie before the previous position.
        let acked_to = find(client, subject, name).await?.acked_to;
        let (consumer, from) = client.reset_consumer(subject, name, to).await.during(step)?;
        let undo_to = acked_to.min(from);
        let next = consumer.next_sequence;
        each(ChangedConsumer { selection, subject, change: Change::Reset { consumer: &consumer, from, undo_to } })?;
        if undo_to < from {
            cx.hint(format!(
                "sequence {undo_to} was not acknowledged; undoing the reset delivers every message from there on \
                 again, including acknowledged ones"
            ));
        }
        if undo_to < next && explain_skipped_jobs(cx, subject).await {
            continue;
        }
        cx.hint(format!("back: unibusctl consumer reset {subject} {name} --to {undo_to}{}", owner_flag(client)));
    }
    Ok(())
}

/// The unfinished jobs that a work queue loses when its consumer moves forwards.
#[derive(Clone, Copy)]
pub struct SkippedJobs {
    pub jobs: u64,
    /// The sequence before which they were counted.
    before: Sequence,
}

/// Counts the unfinished jobs that a consumer skips if it moves to `to`. Returns `None` if the room would keep them,
/// because it is no work queue or the caller may not purge it.
pub async fn preview_skip(
    client: &Client,
    subject: &Subject,
    name: &ConsumerName,
    to: Start,
) -> Result<Option<SkippedJobs>> {
    let Some(preview) = preview_jobs_before(client, subject, to).await? else { return Ok(None) };
    let user = find(client, subject, name).await?.user;
    let own = preview.unfinished.iter().find(|jobs| jobs.consumer == name.as_str() && jobs.user == user);
    Ok(Some(SkippedJobs { jobs: own.map_or(0, |own| own.count), before: Sequence(preview.before_sequence) }))
}

/// Counts the jobs of a work queue before `to`. Returns `None` for another room, or if the caller may not purge it.
pub async fn preview_jobs_before(
    client: &Client,
    subject: &Subject,
    to: Start,
) -> Result<Option<PreviewDeletionResponse>> {
    let step = format!("count the unfinished jobs of {subject}");
    let room = client.room(subject).await.during(&step)?;
    let deletion = match to {
        _ if !room.until_acked => return Ok(None),
        Start::Latest => Deletion::BeforeSequence(u64::MAX),
        Start::Sequence(Sequence(sequence)) => Deletion::BeforeSequence(sequence),
        Start::TimeMs(time_ms) if time_ms > client.node_time_ms().await.during(&step)? => {
            Deletion::BeforeSequence(u64::MAX)
        }
        Start::TimeMs(time_ms) => Deletion::BeforeTimeMs(time_ms),
        _ => return Ok(None),
    };
    preview_if_allowed(client, &room, deletion).await.during(step)
}

/// Asks whether the work queues `rooms` may lose the `jobs` that a consumer skips, unless there are none.
pub fn confirm_lost_jobs(cx: &Context, rooms: &str, name: &ConsumerName, jobs: u64) -> Result<()> {
    if jobs == 0 {
        return Ok(());
    }
    let consequence = format!(
        "consumer {name} of {rooms} will skip {}, which the work queue deletes once no other consumer needs them",
        count(jobs, "unfinished job")
    );
    cx.confirm_loss(&consequence, name.as_str())
}

/// If the room is a work queue, tells the user what happens to skipped jobs. Returns whether it is a work queue.
pub async fn explain_skipped_jobs(cx: &Context, subject: &Subject) -> bool {
    let Some(room) = cx.client.room(subject).await.ok().filter(|room| room.until_acked) else { return false };
    cx.hint(match room.own_role() {
        RoomRole::Admin => {
            format!("{subject} is a work queue, so it deletes the skipped messages unless another consumer needs them")
        }
        _ => format!(
            "{subject} is a work queue; unless you may purge it, the skipped jobs stay, with all later \
             ones, until another consumer finishes them or an admin runs `unibusctl room purge`"
        ),
    });
    true
}

/// Pauses the selected consumers, or resumes them if `paused` is false.
pub async fn pause(cx: &Context, selection: &ConsumerSelection, paused: bool, each: OnRoomChanged<'_>) -> Result<()> {
    let ConsumerSelection { client, rooms, name } = selection;
    let (verb, back) = if paused { ("pause", "resume") } else { ("resume", "pause") };
    let mut left = 0;
    let subjects = subjects_with(client, rooms, name).await?;
    let update = client.update_filter_consumer(rooms, name, ConsumerUpdate::default().paused(paused));
    let is_done =
        try_for_whole_filter(client, rooms, update).await.during(format!("{verb} consumer {name} of {rooms}"))?;
    for subject in &subjects {
        let consumer = match is_done {
            true => find(client, subject, name).await?,
            false => client
                .pause_consumer(subject, name, paused)
                .await
                .during(format!("{verb} consumer {name} of {subject}"))?,
        };
        let change = if paused { Change::Paused(&consumer) } else { Change::Resumed(&consumer) };
        each(ChangedConsumer { selection, subject, change })?;
        left += consumer.undelivered + u64::from(consumer.waiting);
    }
    let rooms = if rooms.as_subject().is_some() { rooms.to_string() } else { format!("'{rooms}'") };
    cx.hint(format!(
        "the consumer has {} left to deliver\nback: unibusctl consumer {back} {rooms} {name}{}",
        count(left, "message"),
        owner_flag(client)
    ));
    Ok(())
}

/// The result of removing a consumer.
pub struct RemovedConsumer {
    pub existed: bool,
    /// Number of rooms in which the consumer was not removed, because it is also defined for another filter that
    /// matches them.
    pub kept: u64,
    /// The subject filters that lie within the removed one, and whose consumer of the same name was removed too.
    narrower: Vec<String>,
    selection: ConsumerSelection,
}

/// Removes a consumer. One that does not exist is no failure, so that scripts can repeat the command.
pub async fn remove(cx: &Context, selection: ConsumerSelection) -> Result<RemovedConsumer> {
    let ConsumerSelection { client, rooms, name } = &selection;
    let subjects = subjects(client, rooms).await?;
    let existed = has_filter_consumer(client, rooms, name).await?
        || !find_in_rooms(client, subjects.clone(), name).await?.is_empty();
    let narrower = list_narrower_filters(client, rooms, name).await?;
    if !narrower.is_empty() {
        let consequence = format!("this also removes consumer {name} of {}, with its positions", narrower.join(", "));
        cx.confirm(&consequence, name.as_str())?;
    }
    let is_done = try_for_whole_filter(client, rooms, client.remove_filter_consumer(rooms, name)).await;
    let is_done = is_done.during(format!("remove consumer {name} of {rooms}"))?;
    if !is_done {
        // A forward of the gate has a filter without a wildcard, which would give the consumer to a later room.
        let is_exact = |found: &FilterConsumer| found.name == name.as_str() && found.filter == rooms.as_str();
        if related_filter_consumers(client, rooms).await?.iter().any(is_exact) {
            client.remove_filter_consumer(rooms, name).await.during(format!("remove consumer {name} of {rooms}"))?;
        }
        for subject in &subjects {
            client.remove_consumer(subject, name).await.during(format!("remove consumer {name} of {subject}"))?;
        }
    }

    let kept = if is_done { find_in_rooms(client, subjects, name).await?.len() as u64 } else { 0 };
    Ok(RemovedConsumer { existed, kept, narrower, selection })
}

impl RemovedConsumer {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        let ConsumerSelection { rooms, name, .. } = &self.selection;
        let mut summary = Summary::line(format!("{name}\t{}", if self.existed { "removed" } else { "not found" }));
        for filter in &self.narrower {
            summary = summary.warn(
                WarningCode::FiltersOverlap
                    .with(format!("consumer {name} of {filter} was removed too, because {rooms} covers that filter")),
            );
        }
        if self.kept > 0 {
            summary = summary.warn(WarningCode::FiltersOverlap.with(format!(
                "consumer {name} stays in {}, which another filter still selects or where another user has \
                 created it; to remove it there, name that filter or each room\nnext: unibusctl consumer list '{rooms}'",
                count(self.kept, "room")
            )));
        }
        if !self.existed {
            summary = summary.hint(format!(
                "found no consumer {name} in {rooms}, so nothing was removed\nnext: unibusctl consumer list \
                 '{rooms}'"
            ));
        }
        summary
    }
}

/// Returns the subject filters that lie within the filter `rooms` and have their own consumer called `name`. The list
/// is empty unless that consumer is also defined for `rooms` itself.
async fn list_narrower_filters(client: &Client, rooms: &SubjectFilter, name: &ConsumerName) -> Result<Vec<String>> {
    if rooms.as_subject().is_some() {
        return Ok(Vec::new());
    }
    let named = related_filter_consumers(client, rooms).await?.into_iter().filter(|found| found.name == name.as_str());
    let covered = named.map(|found| found.filter).filter(|filter| filter.parse().is_ok_and(|it| rooms.covers(&it)));
    let (same, narrower): (Vec<_>, Vec<_>) = covered.partition(|filter| filter == rooms.as_str());
    Ok(if same.is_empty() { Vec::new() } else { narrower })
}
