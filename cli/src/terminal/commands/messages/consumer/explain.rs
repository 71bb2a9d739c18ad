//! The command `explain --consumer`, which tells why a consumer does or does not deliver a message.

use serde_json::json;
use unibus_client::{Client, Error};
use unibus_proto::id::ConsumerName;
use unibus_proto::limits::QUEUED_MAX;
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::explain_delivery_response::State;
use unibus_proto::v1::{Consumer, DeadMessage, ExplainDeliveryResponse, delivery::Entry};

use crate::base::exit::Result;
use crate::base::output::{Output, thousands};
use crate::base::parse::MessagePlace;
use crate::base::time::{now_ms, rfc3339};
use crate::operations::consumers::dead;
use crate::operations::explain::Explanation;
use crate::operations::stored;
use crate::session::{During, bus};

/// Prints how far a consumer has got with one message, such as waiting or finished, and what the user can do about it.
pub async fn explain(
    client: &Client,
    (subject, name): (&Subject, &ConsumerName),
    sequence: u64,
    out: Output,
) -> Result<()> {
    let step = format!("explain message {sequence} of {subject} for consumer {name}");
    let mut found = client.explain_delivery(subject, name, Sequence(sequence)).await.during(&step)?;
    bus(client.clone())?.open_reasons(subject, vec![(sequence, &mut found.reason)]).await.during(&step)?;
    let head = client.room(subject).await.during(&step)?.head;
    let named = dead::consumer_arguments(client, subject, name);
    let (state, mut words) = match sequence > head {
        true => ("absent", format!("the room ends at sequence {head}")),
        false
            if is_still_deliverable(found.state())
                && !is_message_at_sequence(client, subject, sequence).await.during(&step)? =>
        {
            (
                "done",
                "it holds no job: it is a change of the room or a part of a file, or it has expired or was erased"
                    .into(),
            )
        }
        false => explain_state(&found, sequence, &named),
    };
    if matches!(state, "waiting" | "set_aside")
        && let Some(why) = Box::pin(explain_why_unreadable(client, subject, sequence, &step)).await
    {
        words = format!("{words}\nOn this device, the message {why}");
    }
    let value = || {
        json!({
            "subject": subject.as_str(),
            "sequence": sequence,
            "consumer": name.as_str(),
            "state": state,
            "deliveries": found.deliveries,
            "due": (found.due_ms > 0).then(|| rfc3339(found.due_ms)),
            "behind_sequence": (found.behind_sequence > 0).then_some(found.behind_sequence),
            "words": words,
        })
    };
    out.json_or_text("explain_delivery", value, || format!("{state}: {words}"))
}

/// Explains why this device cannot read a message, with the remedy. Returns `None` if the message is readable, or if
/// the lookup fails.
async fn explain_why_unreadable(client: &Client, subject: &Subject, sequence: u64, step: &str) -> Option<String> {
    let bus = bus(client.clone()).ok()?;
    let place = MessagePlace { subject: subject.clone(), sequence: sequence.into() };
    let opened = stored::message(&bus, &place, step).await.ok().filter(|opened| opened.refusal.is_some())?;
    Some(Explanation::of(&bus, &opened, step).await.ok()?.words)
}

/// Returns whether a message in the delivery state `state` is still waiting to be delivered to a worker.
fn is_still_deliverable(state: State) -> bool {
    matches!(state, State::New | State::Waiting | State::BehindKey)
}

async fn is_message_at_sequence(client: &Client, subject: &Subject, sequence: u64) -> std::result::Result<bool, Error> {
    let found = client.fetch(subject, sequence, 1).await?.deliveries;
    Ok(found.iter().any(|delivery| matches!(delivery.entry, Some(Entry::Message(_)))))
}

/// Returns the name of a message's delivery state, and a sentence that explains it. `named` is the text that identifies
/// the consumer in suggested commands.
fn explain_state(found: &ExplainDeliveryResponse, sequence: u64, named: &str) -> (&'static str, String) {
    let consumer = found.consumer.clone().unwrap_or_default();
    let deliveries = found.deliveries;
    let due = rfc3339(found.due_ms);
    let is_due = found.due_ms <= now_ms();
    let or_ready =
        |is_new| delivery_obstacle(&consumer, is_new, named).unwrap_or_else(|| "it needs a running worker".into());
    match found.state() {
        State::New => {
            let before = thousands(sequence.saturating_sub(consumer.next_sequence));
            (
                "new",
                format!("it has not been delivered yet, and {before} new entries come before it; {}", or_ready(true)),
            )
        }
        State::Held if is_due => {
            ("waiting", format!("the worker of delivery {deliveries} did not finish it by {due}; {}", or_ready(false)))
        }
        State::Held => ("held", format!("a worker has it until {due}, as delivery {deliveries}")),
        State::Waiting if is_due => ("waiting", format!("its next delivery is due; {}", or_ready(false))),
        State::Waiting if deliveries == 0 => (
            "waiting",
            format!(
                "a worker deferred it, as workers do that lack its key or refuse its room, and it is due again at {due}. \
                 Once the worker can read it: unibusctl consumer retry {named} {sequence} --waiting"
            ),
        ),
        State::Waiting => (
            "waiting",
            format!(
                "it was returned, and is due again at {due}. To deliver it now: unibusctl consumer retry {named} {sequence} --waiting"
            ),
        ),
        State::BehindKey => {
            let first = found.behind_sequence;
            (
                "behind_key",
                format!(
                    "message {first} has the same value of the header {:?}, and is not finished",
                    consumer.key_header
                ),
            )
        }
        State::Dead => {
            let reason =
                dead::reason(&DeadMessage { deliveries, reason: found.reason.clone(), ..DeadMessage::default() });
            (
                "dead",
                format!(
                    "it is a dead letter ({reason:?}). To deliver it again: unibusctl consumer dead retry {named} {sequence}"
                ),
            )
        }
        State::Done if found.set_aside => (
            "set_aside",
            format!(
                "it was published while the consumer's user was not a member, so the workers have no key for it. It holds \
                 up no other job and is not acknowledged, so a work queue keeps it. If the workers get its key, deliver it \
                 and all later messages again, even finished ones: unibusctl consumer reset {named} --to {sequence}"
            ),
        ),
        State::Done => (
            "done",
            "it was acknowledged, has expired or holds no job, or the consumer began after it or was reset past it"
                .into(),
        ),
        State::Deleted => (
            "deleted",
            "it was a finished job of a work queue, or retention, a purge or its time to live has deleted it".into(),
        ),
        State::Unspecified => ("unknown", "this version of unibusctl does not know its state; upgrade it".into()),
    }
}

/// Explains why a consumer is not delivering a message, such as a pause or a limit. `is_new` means that the message has
/// never been delivered; more limits apply to a first delivery than to a retry.
fn delivery_obstacle(consumer: &Consumer, is_new: bool, named: &str) -> Option<String> {
    let unacked_max = consumer.settings.unwrap_or_default().unacked_max;
    if consumer.paused {
        Some(format!("the consumer is paused. To resume it: unibusctl consumer resume {named}"))
    } else if is_new && consumer.waiting >= QUEUED_MAX {
        Some(format!(
            "{} messages wait for a retry or for their key, which is the limit",
            thousands(consumer.waiting.into())
        ))
    } else if is_new && consumer.unacked - consumer.waiting >= unacked_max {
        Some(format!("workers hold {unacked_max} messages, the limit that --unacked-max sets"))
    } else {
        consumer.rate.filter(|_| consumer.throttled).map(|rate| {
            format!(
                "it needs a running worker, and the consumer delivers at most {rate}. To lift that limit: unibusctl consumer \
                 put {named} --rate none"
            )
        })
    }
}
