//! The commands `consumer dead list` and `consumer dead show`, which print a consumer's dead letters.

use serde_json::{Value, json};
use unibus_client::{Client, Item};
use unibus_proto::id::ConsumerName;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::DeadMessage;

use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::time::rfc3339;
use crate::operations::consumers::dead::{consumer_arguments, letters, missing_content_error, reason};
use crate::operations::consumers::{owner_flag, subjects_with};
use crate::operations::state::escape_for_display;
use crate::session::During;
use crate::terminal::commands::messages::sink::{MessageForm, Sink};

fn dead_letter_json(dead: &DeadMessage) -> Value {
    json!({
        "sequence": dead.sequence,
        "deliveries": dead.deliveries,
        "reason": reason(dead),
        "failed": (dead.failed_ms > 0).then(|| rfc3339(dead.failed_ms)),
    })
}

/// Prints the dead letters (the jobs that were given up) of the consumer `name` in all rooms that match `rooms`.
pub async fn list(client: &Client, rooms: &SubjectFilter, name: &ConsumerName, out: Output) -> Result<()> {
    let is_one = rooms.as_subject().is_some();
    let mut rows = Vec::new();
    let mut first = None;
    for subject in &subjects_with(client, rooms, name).await? {
        let found =
            letters(client, subject, name)?.list().await.during(format!("dead letters of {name} in {subject}"))?;
        if out.json {
            let messages: Vec<_> = found.iter().map(dead_letter_json).collect();
            let value = json!({ "subject": subject.as_str(), "name": name.as_str(), "messages": messages });
            out.object("dead_list", value)?;
        }
        for dead in &found {
            first.get_or_insert_with(|| (subject.clone(), dead.sequence));
            let failed = if dead.failed_ms > 0 { rfc3339(dead.failed_ms) } else { "-".into() };
            let reason = escape_for_display(&reason(dead));
            let figures = [dead.sequence.to_string(), dead.deliveries.to_string(), failed, reason];
            rows.push((!is_one).then(|| subject.to_string()).into_iter().chain(figures).collect());
        }
    }
    if out.json {
        return Ok(());
    }
    let room = (!is_one).then_some(("room", 0));
    let columns = room.into_iter().chain([("sequence", 0), ("deliveries", 2), ("failed", 3), ("reason", 1)]);
    out.table(&columns.collect::<Vec<_>>(), &rows)?;
    if let Some((subject, sequence)) = first {
        out.hint(format!(
            "next: unibusctl consumer dead show {subject} {name} {sequence}{}; then use `consumer dead retry` to \
             deliver the message again, or `consumer dead drop` to give up on it",
            owner_flag(client)
        ));
    }
    Ok(())
}

/// Prints the message of the consumer's dead letter `sequence`, and the reason why that job was given up.
pub async fn show(client: &Client, subject: &Subject, name: &ConsumerName, sequence: u64, out: Output) -> Result<()> {
    let step = format!("dead message {sequence} of {name} in {subject}");
    let named = consumer_arguments(client, subject, name);
    let mut letters = letters(client, subject, name)?;
    let dead = letters.list_stored().await.during(&step)?;
    let Some(dead) = dead.into_iter().find(|dead| dead.sequence == sequence) else {
        let message = format!("{step}: this message is not a dead letter");
        return Err(Failure::local(message).remedy(format!("unibusctl consumer dead list {named}")));
    };
    let found = letters
        .read(sequence)
        .await
        .during(&step)?
        .ok_or_else(|| missing_content_error(&named, &[sequence]).during(&step))?;
    let reason = escape_for_display(&found.message.open_reason(&reason(&dead)));
    let mut sink = Sink::new(MessageForm::Full, out)?;
    match found.refusal {
        Some(refusal) => sink.write_unreadable(&found.message, refusal)?,
        None => sink.write(&Item::Message(found.message))?,
    }
    sink.flush()?;
    out.hint(format!(
        "this message is a dead letter; reason: {reason}\nnext: unibusctl consumer dead retry {named} {sequence}"
    ));
    Ok(())
}
