//! Creates consumers, and changes their settings.

use std::collections::BTreeSet;
use std::time::Duration;

use unibus_client::{ConsumerUpdate, MessageRef};
use unibus_host::input::text::shell_word;
use unibus_proto::id::Handle;
use unibus_proto::limits::{DELIVERIES_MAX, UNACKED_MAX};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Consumer, ConsumerSettings, Rate};

use super::control::{confirm_lost_jobs, explain_skipped_jobs, preview_jobs_before};
use super::{
    Change, ChangedConsumer, ConsumerSelection, OnRoomChanged, find, find_in_rooms, list_matching_stored_rooms,
    owner_flag, position_with_filter_error, require_stored_rooms, try_for_whole_filter,
};
use crate::base::exit::{Failure, Result};
use crate::base::parse::StartAt;
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::session::During;

/// The options of `consumer put`. `None` keeps a setting, or gives a new consumer the default.
pub struct PutConsumer {
    pub from: Option<StartAt>,
    pub ack_wait: Option<Duration>,
    pub deliveries_max: Option<u32>,
    pub unacked_max: Option<u32>,
    pub retry: Option<Duration>,
    pub rate: Option<Rate>,
    pub key: Option<String>,
    pub share: Option<Vec<Handle>>,
    pub unshare: bool,
}

impl PutConsumer {
    fn check(&self) -> Result<()> {
        let refused = |why: String| Err(Failure::usage(why).remedy("unibusctl help consumer put"));
        let limits = [
            ("--deliveries-max", self.deliveries_max, DELIVERIES_MAX),
            ("--unacked-max", self.unacked_max, UNACKED_MAX),
        ];
        for (option, found, max) in limits {
            if let Some(found) = found.filter(|found| !(1..=max).contains(found)) {
                return refused(format!("{option}: found {found}, expected 1 to {max}"));
            }
        }
        if self.unshare && self.share.is_some() {
            return refused("--unshare cannot be used with --share".into());
        }
        Ok(())
    }

    fn settings(&self) -> ConsumerSettings {
        let ms = |duration: Option<Duration>| duration.map_or(0, |duration| duration.as_millis() as u64);
        ConsumerSettings {
            ack_wait_ms: ms(self.ack_wait),
            deliveries_max: self.deliveries_max.unwrap_or(0),
            unacked_max: self.unacked_max.unwrap_or(0),
            retry_ms: ms(self.retry),
        }
    }

    /// Returns the users with whom to share the consumer. The list is empty for `--unshare`, and `None` means no
    /// change.
    fn sharing(&self) -> Option<&[Handle]> {
        self.share.as_deref().or(self.unshare.then_some(&[]))
    }

    fn change<'a>(&self, consumer: &'a Consumer, created: bool) -> Change<'a> {
        let has_settings =
            self.settings() != ConsumerSettings::default() || self.sharing().is_some() || self.rate.is_some();
        Change::Put { consumer, created, has_settings }
    }
}

/// Creates or changes the consumer of a room, or of each room that a filter selects.
pub async fn put(
    cx: &Context,
    selection: &ConsumerSelection,
    input: &PutConsumer,
    each: OnRoomChanged<'_>,
) -> Result<()> {
    let ConsumerSelection { client, rooms, name } = selection;
    input.check()?;
    // The nodes refuse an unknown user only at the last step, when the consumer is already created or changed.
    for user in input.share.iter().flatten() {
        client.user(user).await.during(format!("share consumer {name} with {user}"))?;
    }
    if let Some(rate) = input.rate.filter(|rate| rate.count > 0) {
        client.check_consumer_rate(name, rate)?;
    }
    if let Some(subject) = rooms.as_subject() {
        confirm_late_start(cx, selection, input, vec![subject.clone()]).await?;
        return put_in_room(cx, selection, input, &subject, each).await;
    }
    if matches!(input.from, Some(StartAt::Message(MessageRef::Position(_)))) {
        return Err(position_with_filter_error(rooms));
    }
    confirm_late_start(cx, selection, input, list_matching_stored_rooms(client, rooms).await?).await?;

    let known = find_in_rooms(client, list_matching_stored_rooms(client, rooms).await?, name).await?;
    let key = input.key.as_deref().unwrap_or_default();
    // A filter of the caller's own would compete with the service's for later rooms.
    let is_of_others = !known.is_empty()
        && known
            .iter()
            .all(|(_, it)| it.user != client.identity().handle.as_str() && (key.is_empty() || it.key_header == key));
    let known: BTreeSet<Subject> = known.into_iter().map(|(subject, _)| subject).collect();
    if let Some(from @ StartAt::Message(_)) = input.from.filter(|_| !is_of_others) {
        for subject in &list_matching_stored_rooms(client, rooms).await? {
            let start = Some(from.resolve(client, subject).await?);
            let put = client.change_ordered_consumer(subject, name, key, input.settings(), start, false).await;
            put.during(format!("put consumer {name} of {subject}"))?;
        }
    }
    let update = ConsumerUpdate::default().settings(input.settings()).key(key);
    let update = update.earliest(input.from.is_none_or(|from| from == StartAt::Earliest));
    let update = if let Some(users) = input.sharing() { update.share_with(users) } else { update };
    let update = if let Some(rate) = input.rate { update.rate(rate) } else { update };
    let change = async {
        match is_of_others {
            true => client.update_filter_consumer(rooms, name, update).await,
            false => client.put_filter_consumer(rooms, name, update).await,
        }
    };
    let is_put = try_for_whole_filter(client, rooms, change).await;
    let is_put = is_put.during(format!("put consumer {name} of {rooms}"))?;

    let subjects = if is_put {
        list_matching_stored_rooms(client, rooms).await?
    } else {
        require_stored_rooms(client, rooms).await?
    };
    if is_put {
        for (subject, consumer) in find_in_rooms(client, subjects.clone(), name).await? {
            let change = input.change(&consumer, !known.contains(&subject));
            report_changed_consumer(cx, input, ChangedConsumer { selection, subject: &subject, change }, each)?;
        }
    } else {
        for subject in &subjects {
            put_in_room(cx, selection, input, subject, each).await?;
        }
    }
    if subjects.is_empty() {
        cx.warn(WarningCode::NoMatchingRoom.with(format!("no room that you may read matches {rooms} yet")));
    }
    if let Some(rate) = input.rate.filter(|rate| rate.count > 0) {
        cx.hint(format!("the rate of {rate} holds for each room separately"));
    }
    if is_put && !is_of_others {
        cx.hint(format!("rooms that match {rooms} later get the consumer too, from their first message"));
    }
    cx.hint(format!("next: unibusctl consume '{rooms}' {name}{}", owner_flag(client)));
    Ok(())
}

/// Asks before a new consumer starts after waiting jobs, because a work queue then deletes them.
async fn confirm_late_start(
    cx: &Context,
    selection: &ConsumerSelection,
    input: &PutConsumer,
    subjects: Vec<Subject>,
) -> Result<()> {
    let ConsumerSelection { client, rooms, name } = selection;
    let Some(from) = input.from.filter(|from| *from != StartAt::Earliest) else { return Ok(()) };
    let existing = find_in_rooms(client, subjects.clone(), name).await?;
    let existing: BTreeSet<Subject> = existing.into_iter().map(|(subject, _)| subject).collect();

    let mut skipped = 0;
    for subject in subjects.iter().filter(|subject| !existing.contains(subject)) {
        let preview = preview_jobs_before(client, subject, from.resolve(client, subject).await?).await?;
        skipped += preview.map_or(0, |preview| preview.messages);
    }
    confirm_lost_jobs(cx, rooms.as_str(), name, skipped)
}

async fn put_in_room(
    cx: &Context,
    selection: &ConsumerSelection,
    input: &PutConsumer,
    subject: &Subject,
    each: OnRoomChanged<'_>,
) -> Result<()> {
    let ConsumerSelection { client, rooms, name } = selection;
    let settings = input.settings();
    let key = input.key.as_deref().unwrap_or_default();
    let start = match input.from {
        Some(from) => Some(from.resolve(client, subject).await?),
        None => None,
    };
    let put = client.change_ordered_consumer(subject, name, key, settings, start, false).await;
    let (mut consumer, answer) = match put.during(format!("put consumer {name} of {subject}")) {
        Ok(put) => put,
        Err(failure) => return Err(advise_on_other_key(selection, subject, key, failure).await),
    };
    if let Some(rate) = input.rate.filter(|rate| *rate != consumer.rate.unwrap_or_default()) {
        let limited = client.set_consumer_rate(subject, name, rate).await;
        consumer = limited.during(format!("set the rate of consumer {name} of {subject}")).map_err(Failure::partly)?;
    }
    if let Some(users) = input.sharing() {
        let shared = client.share_consumer(subject, name, users).await;
        consumer = shared.during(format!("share consumer {name} of {subject}")).map_err(Failure::partly)?;
    }
    let starts_late = answer.created && input.from.is_some_and(|from| from != StartAt::Earliest);
    let change = input.change(&consumer, answer.created);
    report_changed_consumer(cx, input, ChangedConsumer { selection, subject, change }, each)?;
    if starts_late {
        explain_skipped_jobs(cx, subject).await;
    }
    if rooms.as_subject().is_some() {
        cx.hint(format!("next: unibusctl consume {subject} {name}{}", owner_flag(client)));
    }
    Ok(())
}

/// Gives `failure` the commands that replace a consumer at its position, if it has another ordering key than `key`.
async fn advise_on_other_key(selection: &ConsumerSelection, subject: &Subject, key: &str, failure: Failure) -> Failure {
    let ConsumerSelection { client, name, .. } = selection;
    let has_other_key = |found: &Consumer| !key.is_empty() && found.key_header != key;
    let Some(found) = find(client, subject, name).await.ok().filter(has_other_key) else { return failure };
    failure.remedy(format!(
        "to repeat no finished job, let the workers finish and stop them, deal with the dead letters, and repeat this \
         command for the current position. Then run `unibusctl consumer remove {subject} {name}{} && unibusctl consumer \
         put {subject} {name} --key {} --from {}`, with the consumer's other settings",
        owner_flag(client),
        shell_word(key),
        found.acked_to
    ))
}

fn report_changed_consumer(
    cx: &Context,
    input: &PutConsumer,
    changed: ChangedConsumer<'_>,
    each: OnRoomChanged<'_>,
) -> Result<()> {
    let ChangedConsumer { subject, change, selection: ConsumerSelection { client, name, .. } } = changed;
    each(changed)?;
    let Change::Put { consumer, created: false, .. } = change else { return Ok(()) };
    if consumer.user != client.identity().handle.as_str() {
        cx.hint(format!("{} has created consumer {name} of room {subject}", consumer.user));
    }
    if input.from.is_some() {
        cx.hint(format!(
            "consumer {name} of room {subject} already existed and keeps its position; to move it, run: unibusctl consumer \
             reset {subject} {name} --to SEQ{}",
            owner_flag(client)
        ));
    }
    Ok(())
}
