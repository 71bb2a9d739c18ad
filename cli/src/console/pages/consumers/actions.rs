//! The actions on consumers and their dead letters.

use std::cell::RefCell;

use unibus_proto::v1::Consumer;

use super::shown;
use crate::base::exit::Result;
use crate::base::output::count;
use crate::base::parse;
use crate::console::action::{Action, Effect, Field, Form, Question, RunFn, Values};
use crate::console::page::Page;
use crate::console::pages::rooms::{SUBJECT, make_position_absolute, room_tab_link};
use crate::operations::consumers::settings::{self, PutConsumer};
use crate::operations::consumers::{
    Change, ChangedConsumer, ConsumerSelection, OnRoomChanged, control, dead, of_owner,
};
use crate::operations::{Context, Summary, place};

const NAME: Field = Field::argument("name", "Name");
const OWNER: Field = Field::option("owner", "Owner");
const SEQUENCE: Field = Field::argument("sequence", "Sequence");

const ACK_WAIT: Field = Field::option("ack-wait", "Time to acknowledge")
    .example("30s")
    .help("A message that is not acknowledged within this time is delivered again.");
const DELIVERIES_MAX: Field = Field::option("deliveries-max", "Maximum deliveries")
    .example("20")
    .help("After this many deliveries, a message becomes a dead letter.");
const UNACKED_MAX: Field = Field::option("unacked-max", "Maximum messages in progress").example("512");
const RETRY_DELAY: Field =
    Field::option("retry", "Delay before a retry").example("1s").help("The delay doubles after each failure.");
const DELIVERY_RATE: Field = Field::option("rate", "Maximum rate")
    .example("10/s")
    .help("Deliveries to all workers together, in each room. Enter none for no limit.");
const SHARE_WITH: Field = Field::option("share", "Share with")
    .example("bob,eve")
    .help("These users may run workers too. The list replaces an earlier one.");

pub const CREATE: Action = Action {
    name: "consumer-create",
    label: "Create consumer",
    help: "A consumer hands each message to one of its workers, until a worker acknowledges it.",
    words: &["consumer", "put"],
    fields: &[
        Field::argument("subject", "Room or filter")
            .example("jobs.in")
            .help("With a filter such as jobs.>, each matching room gets the consumer, also a later one."),
        NAME.example("workers"),
        Field::option("from", "Start at")
            .example("earliest")
            .help("Enter earliest, latest or a sequence number. The default is earliest."),
        ACK_WAIT.advanced(),
        DELIVERIES_MAX.advanced(),
        UNACKED_MAX.advanced(),
        RETRY_DELAY.advanced(),
        DELIVERY_RATE.advanced(),
        Field::option("key", "Ordering key")
            .example("host")
            .help("Messages with the same value of this header are delivered one at a time. It cannot be changed.")
            .advanced(),
        SHARE_WITH.advanced(),
    ],
    verify: Some(shown::verify_name_unused),
    ..Action::with_run(|cx, values| Box::pin(put_consumer(cx, values)))
};

/// Creates an action with the defaults that all actions on an existing consumer share. The action refuses its form if
/// the consumer has changed since the page was loaded.
const fn existing_consumer_action(run: RunFn) -> Action {
    Action { verify: Some(shown::verify_unchanged), ..Action::with_run(run) }
}

pub const CHANGE: Action = Action {
    name: "consumer-change",
    label: "Change settings",
    help: "The consumer keeps its position. An empty field keeps its setting.",
    words: &["consumer", "put"],
    fields: &[
        SUBJECT,
        NAME,
        ACK_WAIT.example("unchanged"),
        DELIVERIES_MAX.example("unchanged"),
        UNACKED_MAX.example("unchanged"),
        RETRY_DELAY.example("unchanged"),
        DELIVERY_RATE.example("unchanged"),
        SHARE_WITH.advanced(),
        Field::flag("unshare", "Stop sharing").advanced(),
        OWNER,
    ],
    ..existing_consumer_action(|cx, values| Box::pin(put_consumer(cx, values)))
};
pub const PAUSE: Action = Action {
    name: "consumer-pause",
    label: "Pause consumer",
    help: "Workers finish their current messages, and then wait.",
    words: &["consumer", "pause"],
    fields: &[SUBJECT, NAME, OWNER],
    ..existing_consumer_action(|cx, values| {
        Box::pin(run_in_rooms(cx, values, async move |selection, each| control::pause(cx, selection, true, each).await))
    })
};
pub const RESUME: Action = Action {
    name: "consumer-resume",
    label: "Resume consumer",
    help: "Workers get messages again.",
    words: &["consumer", "resume"],
    fields: &[SUBJECT, NAME, OWNER],
    ..existing_consumer_action(|cx, values| {
        Box::pin(run_in_rooms(cx, values, async move |selection, each| {
            control::pause(cx, selection, false, each).await
        }))
    })
};
pub const REWIND: Action = Action {
    name: "consumer-reset",
    label: "Rewind or skip",
    help: "Restarts the delivery at another position. The result names the command that moves the consumer back.",
    words: &["consumer", "reset"],
    fields: &[
        SUBJECT,
        NAME,
        Field::option("to", "Restart at")
            .required(true)
            .example("15m")
            .help("A sequence number, a time such as 14:00 or 15m (15 minutes ago), earliest, or latest."),
        OWNER,
    ],
    pin: Some(|values, room| make_position_absolute(values, "to", room)),
    ..existing_consumer_action(|cx, values| {
        Box::pin(run_in_rooms(cx, values, async move |selection, each| {
            let question = format!(
                "{} restarts at {}: it delivers later messages again, and skips earlier ones that are not acknowledged",
                describe_consumer(values),
                values.get("to")
            );
            control::reset(cx, selection, values.required("to", place::any)?, Some(&question), each).await
        }))
    })
};
pub const RETRY_NOW: Action = Action {
    name: "consumer-hasten",
    label: "Retry now",
    help: "Ends the delay of all messages that wait for a retry.",
    words: &["consumer", "retry", "--waiting"],
    fields: &[SUBJECT, NAME, OWNER],
    ..existing_consumer_action(|cx, values| {
        Box::pin(run_in_rooms(cx, values, async move |selection, each| dead::hasten(selection, &[], each).await))
    })
};
pub const REMOVE: Action = Action {
    name: "consumer-remove",
    label: "Remove consumer",
    help: "A work queue keeps the unfinished jobs for an hour, so that you can create the consumer again. Other rooms \
           delete nothing.",
    words: &["consumer", "remove"],
    fields: &[SUBJECT, NAME, OWNER],
    effect: Effect::Destroys,
    confirm: Some(|values| {
        let covered =
            if room_tab_link(values, "").is_none() { ", also from the narrower filters of that name" } else { "" };
        build_confirmation_question(
            values,
            format!("{} will be removed with its position and its dead letters{covered}", describe_consumer(values)),
        )
    }),
    next: Some(|values| room_tab_link(values, "consumers").unwrap_or_else(|| "consumers".into())),
    ..existing_consumer_action(|cx, values| {
        Box::pin(async move { Ok(control::remove(cx, parse_consumer_selection(cx, values)?).await?.summary()) })
    })
};

pub const RETRY: Action = Action {
    name: "dead-retry",
    label: "Retry dead letter",
    help: "Workers get the message again, with its full number of deliveries.",
    words: &["consumer", "dead", "retry"],
    fields: &[SUBJECT, NAME, SEQUENCE, OWNER],
    ..existing_consumer_action(|cx, values| {
        Box::pin(run_in_rooms(cx, values, async move |selection, each| {
            dead::retry(selection, &[values.required("sequence", str::parse)?], each).await
        }))
    })
};
pub const RETRY_ALL: Action = Action {
    name: "dead-retry-all",
    label: "Retry all dead letters",
    help: "Workers get the messages again, each with its full number of deliveries.",
    fields: &[SUBJECT, NAME, OWNER],
    run: |cx, values| {
        Box::pin(run_in_rooms(cx, values, async move |selection, each| dead::retry(selection, &[], each).await))
    },
    ..RETRY
};

const DESTINATION: Field = Field::option("to", "Destination room")
    .required(true)
    .example("failed.jobs")
    .help("The room must exist. Messages of an encrypted room can move only to an encrypted room.");

pub const MOVE: Action = Action {
    name: "dead-move",
    label: "Move dead letter",
    help: "Publishes a copy with its origin and reason to another room, and removes the dead letter from the consumer.",
    words: &["consumer", "dead", "move"],
    fields: &[SUBJECT, NAME, SEQUENCE, DESTINATION, OWNER],
    ..existing_consumer_action(|cx, values| {
        Box::pin(run_in_rooms(cx, values, async move |selection, each| {
            let message = values.required("sequence", str::parse)?;
            dead::move_to(selection, &[message], &values.required("to", str::parse)?, each).await
        }))
    })
};
pub const MOVE_ALL: Action = Action {
    name: "dead-move-all",
    label: "Move all dead letters",
    help: "Publishes copies with their origins and reasons to another room, and removes the dead letters from the \
           consumer.",
    fields: &[SUBJECT, NAME, DESTINATION, OWNER],
    run: |cx, values| {
        Box::pin(run_in_rooms(cx, values, async move |selection, each| {
            dead::move_to(selection, &[], &values.required("to", str::parse)?, each).await
        }))
    },
    ..MOVE
};
pub const DROP: Action = Action {
    name: "dead-drop",
    label: "Drop dead letter",
    help: "A dropped message counts as acknowledged. It stays in the room, unless the room is a work queue.",
    words: &["consumer", "dead", "drop"],
    fields: &[SUBJECT, NAME, SEQUENCE, OWNER],
    effect: Effect::Destroys,
    confirm: Some(|values| {
        build_confirmation_question(
            values,
            format!("{} gives up message {}", describe_consumer(values), values.get("sequence")),
        )
    }),
    ..existing_consumer_action(|cx, values| {
        Box::pin(run_in_rooms(cx, values, async move |selection, each| {
            let messages: Vec<_> = values.repeated("sequence", str::parse)?;
            dead::drop_letters(selection, &messages, false, each).await
        }))
    })
};
/// The action that discards several dead letters. Its form names each one by its sequence, so that it cannot discard a
/// message that became a dead letter after the page was loaded.
pub const DROP_ALL: Action = Action {
    name: "dead-drop-all",
    label: "Drop dead letters",
    fields: &[SUBJECT, NAME, SEQUENCE.repeated(), OWNER],
    confirm: Some(|values| {
        let letters = count(values.get("sequence").lines().count() as u64, "dead letter");
        build_confirmation_question(values, format!("{} gives up {letters}", describe_consumer(values)))
    }),
    ..DROP
};

/// The actions on consumers and their dead letters.
pub const ACTIONS: &[&Action] = &[
    &CREATE, &CHANGE, &PAUSE, &RESUME, &REWIND, &RETRY_NOW, &REMOVE, &RETRY, &RETRY_ALL, &MOVE, &MOVE_ALL, &DROP,
    &DROP_ALL,
];

fn parse_consumer_selection(cx: &Context, values: &Values) -> Result<ConsumerSelection> {
    let owner = values.optional(OWNER.name, str::parse)?;
    Ok(ConsumerSelection {
        client: of_owner(cx.client.clone(), owner.as_ref()),
        rooms: values.required(SUBJECT.name, str::parse)?,
        name: values.required(NAME.name, str::parse)?,
    })
}

/// Runs `operation` on the consumers that a form selects, and collects one line of output per room. If the operation
/// fails in one room, the output for the earlier rooms is still shown.
async fn run_in_rooms(
    cx: &Context,
    values: &Values,
    operation: impl AsyncFnOnce(&ConsumerSelection, OnRoomChanged<'_>) -> Result<()>,
) -> Result<Summary> {
    let lines = RefCell::new(Vec::new());
    let each: OnRoomChanged<'_> = &|changed| {
        lines.borrow_mut().push(describe_change(values.get(NAME.name), &changed));
        Ok(())
    };
    let ended = operation(&parse_consumer_selection(cx, values)?, each).await;
    let lines: Vec<String> = lines.take();
    ended.inspect_err(|_| lines.iter().for_each(|line| cx.notify(line)))?;
    Ok(Summary { lines, ..Summary::default() })
}

/// Describes the result for the consumer `name` in one room, as a sentence.
fn describe_change(name: &str, changed: &ChangedConsumer<'_>) -> String {
    let result = match changed.change {
        Change::Put { created: true, .. } => "was created".into(),
        Change::Put { has_settings: true, .. } => "has the new settings".into(),
        Change::Put { .. } => "is unchanged".into(),
        Change::Reset { consumer, from, .. } => format!("was moved from sequence {from} to {}", consumer.next_sequence),
        Change::Paused(_) => "is paused".into(),
        Change::Resumed(_) => "delivers again".into(),
        Change::Retried(number) => format!("will deliver {} again", count(number, "dead letter")),
        Change::Hastened(number) => format!("will retry {} now", count(number, "waiting message")),
        Change::Moved(number, to) => format!("has moved {} to room {to}", count(number, "dead letter")),
        Change::Dropped(number) => format!("has dropped {}", count(number, "dead letter")),
    };
    format!("consumer {name} of room {} {result}", changed.subject)
}

async fn put_consumer(cx: &Context, values: &Values) -> Result<Summary> {
    let input = PutConsumer {
        from: values.optional("from", parse::start_at)?,
        ack_wait: values.optional(ACK_WAIT.name, parse::positive_duration)?,
        deliveries_max: values.optional(DELIVERIES_MAX.name, str::parse)?,
        unacked_max: values.optional(UNACKED_MAX.name, str::parse)?,
        retry: values.optional(RETRY_DELAY.name, parse::positive_duration)?,
        rate: values.optional(DELIVERY_RATE.name, parse::delivery_rate)?,
        key: values.optional("key", str::parse)?,
        share: values.optional(SHARE_WITH.name, parse::list_of(str::parse))?,
        unshare: values.flag("unshare"),
    };
    run_in_rooms(cx, values, async |selection, each| settings::put(cx, selection, &input, each).await).await
}

/// Creates the form of `action`, with its room, name and owner fixed to those of `consumer`. It is offered only if the
/// user may take the action.
pub fn consumer_form<'a>(action: &'static Action, page: &'a Page, consumer: &Consumer) -> Form<'a> {
    let form = action.form_for(page).with("subject", &consumer.subject).with("name", &consumer.name);
    let form = form.with("owner", owner_unless_self(page, consumer)).with(shown::CREATED_FIELD, consumer.created_ms);
    if page.may_manage_object_of(&consumer.user) {
        return form;
    }

    // A user with whom the consumer is shared may neither move, pause, share nor remove it.
    let is_shared = consumer.shared_with.iter().any(|user| user == page.client().identity().handle.as_str());
    let manages = [PAUSE.name, RESUME.name, REWIND.name, REMOVE.name].contains(&action.name);
    form.with(SHARE_WITH.name, "").with("unshare", "").only_if(is_shared && !manages)
}

/// Returns the consumer's owner, or an empty string if the signed-in user owns the consumer.
pub fn owner_unless_self<'a>(page: &Page, consumer: &'a Consumer) -> &'a str {
    if consumer.user == page.client().identity().handle.as_str() { "" } else { &consumer.user }
}

fn describe_consumer(values: &Values) -> String {
    let owner = match values.get("owner") {
        "" => String::new(),
        owner => format!("{owner}'s "),
    };
    format!("{owner}consumer {} of {}", values.get("name"), values.get("subject"))
}

fn build_confirmation_question(values: &Values, consequence: String) -> Question {
    Question { consequence, name: values.get("name").into() }
}
