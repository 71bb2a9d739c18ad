//! The page that lists a room's schedules, and the actions that put, resume and remove them.

use futures::FutureExt;
use futures::future::BoxFuture;
use maud::{Markup, html};
use unibus_client::state::{Entry, StateKind};
use unibus_proto::subject::Subject;

use super::listing::{Listing, render_value_preview};
use super::{SUBJECT, subject_of};
use crate::base::exit::{Failure, Result};
use crate::base::output::thousands;
use crate::base::parse;
use crate::console::action::{Action, Effect, Field, Question, Values, outdated_form_error};
use crate::console::page::{Page, Permission, View};
use crate::console::ui::{self, Tone};
use crate::operations::people::succession::{check_none_left, handover_summary};
use crate::operations::state::schedules::{self, PutSchedule, has_other_zone_rules};
use crate::operations::state::times::{CLI_FIELD_NAMES, Timing, describe_times, parse_moment};
use crate::operations::state::{self, Conditions, StateSource};
use crate::operations::{Context, Summary};

/// Maximum number of characters of a header value that a table row shows.
const HEADER_CHARACTERS_MAX: usize = 40;
/// Name of the hidden form value that holds the schedule's revision at the time the page was loaded.
const REVISION_FIELD: &str = "_revision";
const NAME: Field = Field::argument("name", "Name").example("nightly");

pub const PUT: Action = Action {
    name: "schedule-put",
    label: "Put schedule",
    help: "Has the cluster publish a message under your name. Fill in one of the fields for its times. A schedule of \
           the same name is replaced, and resumes if it was suspended.",
    words: &["schedule", "put"],
    fields: &[
        SUBJECT,
        NAME,
        Field::text("body", "Message"),
        Field::option("every", "Every")
            .help("A period such as 10m. With 1h it is on the hour, with 1d at midnight UTC."),
        Field::option("cron", "Or by a cron expression").help("Minute, hour, day, month and weekday: 30 2 * * MON-FRI"),
        Field::option("in", "Or once, after").help("A delay such as 8h."),
        Field::option("at", "Or once, at").help("A local time such as 2027-01-04 09:00.").advanced(),
        Field::option("zone", "Time zone of the cron expression").example("UTC").advanced(),
        Field::option("header", "Headers").repeated().help("NAME:VALUE on each line.").advanced(),
    ],
    check: Some(reject_leading_dash),
    needs: Some(Permission::Publish),
    ..Action::with_run(|cx, values| Box::pin(put_schedule(cx, values)))
};
pub const RESUME: Action = Action {
    name: "schedule-resume",
    label: "Resume schedule",
    help: "Signs the schedule again with the same times and message. It then publishes under your name.",
    words: &["schedule", "resume"],
    fields: &[SUBJECT, NAME],
    verify: Some(verify_schedule_unchanged),
    needs: Some(Permission::Publish),
    ..Action::with_run(|cx, values| Box::pin(resume_schedule(cx, values)))
};
pub const REMOVE: Action = Action {
    name: "schedule-remove",
    label: "Remove schedule",
    help: "The messages that the schedule has published stay in the room.",
    words: &["schedule", "remove"],
    fields: &[SUBJECT, NAME, Field::option("if-revision", "Revision")],
    effect: Effect::Destroys,
    confirm: Some(|values| Question {
        consequence: format!(
            "schedule {:?} of {} will publish nothing more",
            values.get("name"),
            values.get("subject")
        ),
        name: values.get("name").trim().into(),
    }),
    needs: Some(Permission::Publish),
    ..Action::with_run(|cx, values| Box::pin(remove_schedule(cx, values)))
};

fn parse_schedule_name(values: &Values) -> Result<String> {
    values.required("name", parse::state_name(StateKind::Schedule))
}

async fn put_schedule(cx: &Context, values: &Values) -> Result<Summary> {
    let subject = subject_of(values)?;
    let name = parse_schedule_name(values)?;
    let timing = Timing {
        delay: values.optional("in", parse::duration)?,
        at: values.optional("at", parse_moment)?,
        every: values.optional("every", parse::positive_duration)?,
        cron: values.optional("cron", str::parse::<String>)?,
        zone: values.optional("zone", str::parse::<String>)?,
    };
    let headers = values.repeated("header", parse::header)?;
    let put =
        PutSchedule { headers, ..PutSchedule::new(name, timing.compile(&CLI_FIELD_NAMES)?, values.input("body")) };
    Ok(schedules::put(StateSource::Direct(&cx.client, &subject), put, cx.global.strict).await?.summary())
}

async fn resume_schedule(cx: &Context, values: &Values) -> Result<Summary> {
    let done = schedules::resume(cx, Some(&subject_of(values)?), &[parse_schedule_name(values)?]).await?;
    check_none_left(&done)?;
    Ok(handover_summary(&done))
}

async fn remove_schedule(cx: &Context, values: &Values) -> Result<Summary> {
    let subject = subject_of(values)?;
    let conditions = Conditions { if_revision: values.optional("if-revision", parse::number)?, fence: None };
    let name = parse_schedule_name(values)?;
    let removed = schedules::remove(StateSource::Direct(&cx.client, &subject), &name, conditions).await;
    match removed.map_err(Failure::from) {
        Err(failure) if failure.code == "CONDITION_FAILED" => Err(outdated_form_error(&match failure.revision {
            None | Some(0) => format!("schedule {name:?} has published its last message, or was removed,"),
            Some(_) => format!("schedule {name:?} was changed"),
        })),
        removed => Ok(removed?.require_found()?.summary()),
    }
}

/// Fails if the schedule was changed or removed since the page was loaded.
fn verify_schedule_unchanged<'a>(page: &'a Page, values: &'a Values) -> BoxFuture<'a, Result<()>> {
    let compare = async {
        let Ok(subject) = values.get("subject").parse::<Subject>() else { return Ok(()) };
        let name = values.get("name");
        let found = state::get(StateSource::Direct(page.client(), &subject), StateKind::Schedule, name).await?;
        match found.is_some_and(|schedule| schedule.revision.to_string() == values.get(REVISION_FIELD)) {
            true => Ok(()),
            false => Err(outdated_form_error(&format!("schedule {name:?} was changed"))),
        }
    };
    compare.boxed()
}

/// Rejects a schedule name that starts with a dash. Such a name needs `--` before it, and `schedule put` then cannot
/// read the body from standard input.
fn reject_leading_dash(values: &Values) -> Result<()> {
    let name = values.get("name");
    if !name.starts_with('-') {
        return Ok(());
    }
    let message = format!("put schedule: found the name {name:?}, expected one that does not begin with a dash");
    Err(Failure::usage(message).remedy("choose another name"))
}

pub async fn schedules_page(page: Page) -> Result<View> {
    let listing = Listing::read(&page, StateKind::Schedule).await?;
    let subject = listing.subject.as_str();
    let columns = ["Schedule", "Times", "Next occurrence", "Message", "#Published", "Author", "Actions"];
    let table = html! {
        (ui::table("Schedules", &columns, html! {
            @for entry in &listing.entries { (render_schedule_row(&page, subject, entry)) }
        }))
        p.help { "Each occurrence is stored once. Occurrences that the cluster has missed become one message." }
    };
    let first_step =
        html! { "A schedule has the cluster publish a message later, once or repeatedly. Put the first one." };

    let put = html! { @if listing.is_stored { (PUT.form_for(&page).with("subject", subject).primary_button()) } };
    Ok(listing.view(["schedule", "list"], table, first_step).actions(put).live())
}

fn render_schedule_row(page: &Page, subject: &str, schedule: &Entry) -> Markup {
    let resume = RESUME
        .form_for(page)
        .with("subject", subject)
        .with("name", &schedule.name)
        .with(REVISION_FIELD, schedule.revision);
    let remove = REMOVE
        .form_for(page)
        .with("subject", subject)
        .with("name", &schedule.name)
        .with("if-revision", schedule.revision);
    html! {
        tr {
            td.name.mono { (ui::text(&schedule.name)) }
            td {
                @if let Some(when) = schedule.when() { (ui::text(&describe_times(&when))) }
                @if has_other_zone_rules(schedule) {
                    p.help { "This machine has other rules for the time zone. Put the schedule again to use them." }
                }
            }
            td {
                @if let Some(reason) = schedule.suspended() {
                    (ui::badge(Tone::Warning, "suspended"))
                    p.help { (ui::text(reason)) }
                } @else if let Some(due_ms) = schedule.due_ms {
                    (ui::time_ago(due_ms))
                    p.help { (ui::time(due_ms)) }
                }
            }
            td.name {
                (render_value_preview(page, schedule))
                @for header in schedule.headers() {
                    @let value = ui::body(page, header.value.as_bytes(), HEADER_CHARACTERS_MAX);
                    p.help { (ui::text(&header.name)) ": " (value) }
                }
            }
            td.number { (thousands(schedule.firings())) }
            td { (ui::text(&schedule.user)) }
            td { div.buttons {
                @if schedule.suspended().is_some() { (resume.button("Resume")) }
                (remove.button("Remove"))
            } }
        }
    }
}
