//! Checks that a form still refers to the consumer and the dead letters that its page showed. Operations identify these
//! only by name and sequence, which can be reused.

use std::collections::BTreeSet;

use futures::FutureExt;
use futures::future::BoxFuture;
use unibus_client::Client;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::ConsumerName;
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::FilterConsumer;

use crate::base::exit::{Failure, Result};
use crate::console::action::{Values, outdated_form_error};
use crate::console::page::Page;
use crate::operations::consumers::{find, of_owner, rooms_with};
use crate::session::During;

/// Name of the hidden form value that holds the consumer's creation time, by which a replaced consumer is detected.
pub const CREATED_FIELD: &str = "_created";
/// Name of the hidden form value that is set if the consumer is defined on a subject filter instead of one room.
pub const OVER_FILTER_FIELD: &str = "_filter";
/// Name of the hidden form field that holds the time of the most recent failure among the listed dead letters. The form
/// is refused if one of them has been retried and has failed again since.
pub const FAILED_AT_FIELD: &str = "_failed";

/// Fails if the form's consumer was replaced, or one of its dead letters has failed again, since the page was loaded.
pub fn verify_unchanged<'a>(page: &'a Page, values: &'a Values) -> BoxFuture<'a, Result<()>> {
    check_consumer_unchanged(page, values).boxed()
}

/// Fails if the user already has a consumer with the form's name in one of the selected rooms. Without this check,
/// creating the consumer could change the position of the existing one.
pub fn verify_name_unused<'a>(page: &'a Page, values: &'a Values) -> BoxFuture<'a, Result<()>> {
    let look = async {
        // The operation itself reports an invalid subject or name.
        let (Ok(rooms), Ok(name)) = (values.get("subject").parse(), values.get("name").parse()) else { return Ok(()) };
        let Some(subject) = rooms_with(page.client(), &rooms, &name).await?.pop() else { return Ok(()) };
        let message = format!("create consumer {name}: you have one of that name in {subject}; nothing was changed");
        Err(Failure::of_code(ErrorCode::AlreadyExists, message)
            .remedy("choose another name, or change the consumer on its page"))
    };
    look.boxed()
}

async fn check_consumer_unchanged(page: &Page, values: &Values) -> Result<()> {
    let (Ok(created_ms), Ok(name)) =
        (values.get(CREATED_FIELD).parse::<u64>(), values.get("name").parse::<ConsumerName>())
    else {
        return Ok(());
    };
    let client = of_owner(page.client().clone(), values.get("owner").parse().ok().as_ref());
    let rooms = values.get("subject");
    let replaced =
        || outdated_form_error(&format!("consumer {name} of {rooms} was removed, or removed and created again,"));
    if !values.get(OVER_FILTER_FIELD).is_empty() {
        let all = client.filter_consumers().await.during("list the consumers over filters")?;
        let is_shown =
            |it: &FilterConsumer| (&*it.filter, &*it.name, it.created_ms) == (rooms, name.as_str(), created_ms);
        return if all.iter().any(is_shown) { Ok(()) } else { Err(replaced()) };
    }
    let Ok(subject) = rooms.parse() else { return Ok(()) };
    if find(&client, &subject, &name).await?.created_ms != created_ms {
        return Err(replaced());
    }

    let Ok(failed_ms) = values.get(FAILED_AT_FIELD).parse() else { return Ok(()) };
    let sequences = values.get("sequence").lines().filter_map(|line| line.trim().parse().ok()).collect();
    match find_dead_letter_failed_after(&client, (&subject, &name), &sequences, failed_ms).await? {
        Some(sequence) => Err(outdated_form_error(&format!("message {sequence} was retried and has failed again"))),
        None => Ok(()),
    }
}

/// Returns the sequence of the first dead letter among `sequences` that last failed after `time_ms` (Unix
/// milliseconds), or `None` if there is none.
async fn find_dead_letter_failed_after(
    client: &Client,
    (subject, name): (&Subject, &ConsumerName),
    sequences: &BTreeSet<u64>,
    time_ms: u64,
) -> Result<Option<u64>> {
    let mut from = sequences.first().copied();
    while let Some(first) = from {
        let found = client.dead_messages_page(subject, name, Sequence(first)).await;
        let found = found.during(format!("dead letters of {name} in {subject}"))?;
        let later = found.messages.iter().find(|dead| sequences.contains(&dead.sequence) && dead.failed_ms > time_ms);
        if let Some(dead) = later {
            return Ok(Some(dead.sequence));
        }
        from = sequences.range(found.next_sequence..).next().copied().filter(|_| found.next_sequence > first);
    }
    Ok(None)
}
