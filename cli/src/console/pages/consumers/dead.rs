//! Lists the dead letters of a consumer. Their messages are read directly from the room, so listing causes no
//! deliveries.

use futures::future::try_join_all;
use maud::{Markup, html};
use unibus_client::{Client, DeadLetter, DeadLetters};
use unibus_proto::envelope::SEALED_REASON_PREFIX;
use unibus_proto::id::ConsumerName;
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Consumer, DeadMessage};

use super::actions::{DROP, DROP_ALL, MOVE, MOVE_ALL, RETRY, RETRY_ALL, consumer_form};
use super::shown::FAILED_AT_FIELD;
use crate::base::exit::{Failure, Result};
use crate::base::output::{bytes, thousands};
use crate::console::action::Action;
use crate::console::page::Page;
use crate::console::ui::{self, Tone};
use crate::operations::consumers::dead::{letters, reason};
use crate::session::{During, bus};

/// Number of dead letters per page.
const PAGE_SIZE: usize = 20;
/// Number of dead letters that each of a page's four concurrent readers fetches, one at a time. Using four readers
/// shortens the wait, and keeps at most four message bodies in memory.
const MESSAGES_PER_READER: usize = PAGE_SIZE / 4;
/// Maximum number of dead letters that one action drops. The action's URL and command list every sequence.
const DROP_BATCH_MAX: usize = 200;
/// Maximum number of characters of a body that the list shows.
const BODY_CHARACTERS_MAX: usize = 240;

/// Renders a card with one page of the consumer's dead letters, starting at the sequence in the query parameter `from`.
pub(super) async fn render_dead_letters_card(
    page: &Page,
    client: &Client,
    subject: &Subject,
    name: &ConsumerName,
    consumer: &Consumer,
) -> Result<Markup> {
    if consumer.dead == 0 {
        let help = "There are none. A message becomes a dead letter if a worker rejects it, or if it fails too often.";
        return Ok(ui::card("Dead letters", html! { p.muted { (help) } }));
    }
    let from: Option<u64> = page.parse_query("from")?;
    let found = client.dead_messages_page(subject, name, Sequence(from.unwrap_or(0))).await;
    let step = format!("dead letters of {name} in {subject}");
    let mut found = found.during(&step)?;
    let reasons = found.messages.iter_mut().take(PAGE_SIZE).map(|dead| (dead.sequence, &mut dead.reason));
    if page.console.hides_bodies {
        // A reason may quote its message.
        let sealed = reasons.filter(|(_, reason)| reason.starts_with(SEALED_REASON_PREFIX));
        sealed.for_each(|(_, reason)| *reason = "hidden, like the message".into());
    } else {
        bus(client.clone())?.open_reasons(subject, reasons.collect()).await.during(&step)?;
    }
    let (shown, later) = found.messages.split_at(PAGE_SIZE.min(found.messages.len()));

    let mut readers = Vec::new();
    for part in shown.chunks(MESSAGES_PER_READER) {
        readers.push(read_and_render_rows(page, consumer, letters(client, subject, name)?, part));
    }
    let rows = try_join_all(readers).await?;

    let first = from.map(|_| page.url_with(&[("from", "")]));
    let next = later.first().map(|dead| page.url_with(&[("from", &dead.sequence.to_string())]));
    let dropped: Vec<_> = found.messages.iter().take(DROP_BATCH_MAX).map(|dead| dead.sequence.to_string()).collect();
    let failed_ms = found.messages.iter().map(|dead| dead.failed_ms).max().unwrap_or_default();
    let which = if dropped.len() == consumer.dead as usize { "all" } else { "the next" };
    let columns = ["Sequence", "Message", "Reason", "#Deliveries", "Failed", "Actions"];
    let content = html! {
        @if shown.is_empty() {
            p.muted { "No dead letters are left on this page." }
        } @else {
            (ui::table("Dead letters", &columns, html! { @for part in rows { (part) } }))
        }
        (ui::pager(&[("First page", first), ("Next", next)]))
        div.buttons {
            (consumer_form(&RETRY_ALL, page, consumer)
                .button(&format!("Retry all {}", thousands(consumer.dead.into()))))
            (consumer_form(&MOVE_ALL, page, consumer).button("Move all"))
            @if !dropped.is_empty() {
                @let form = consumer_form(&DROP_ALL, page, consumer).with("sequence", dropped.join("\n"));
                (form.with(FAILED_AT_FIELD, failed_ms).button(&format!("Drop {which} {}", dropped.len())))
            }
        }
    };
    Ok(ui::card("Dead letters", content))
}

async fn read_and_render_rows(
    page: &Page,
    consumer: &Consumer,
    mut letters: DeadLetters,
    dead: &[DeadMessage],
) -> Result<Markup> {
    let mut rows = Vec::new();
    for dead in dead {
        let content = match letters.read(dead.sequence).await {
            Ok(Some(letter)) => render_dead_letter_preview(page, &letter),
            Ok(None) => html! { span.muted { "It has expired or was erased, and can only be dropped." } },
            Err(error) if error.is_transient() => return Err(error.into()),
            // A device that cannot decrypt the message still needs the failure reason and the buttons.
            Err(error) => html! { span.muted { (ui::text(&Failure::from(error).message)) } },
        };
        rows.push(render_dead_letter_row(page, consumer, dead, &content));
    }
    Ok(html! { @for row in rows { (row) } })
}

fn render_dead_letter_preview(page: &Page, letter: &DeadLetter) -> Markup {
    let message = &letter.message;
    html! {
        @if let Some(refusal) = letter.refusal {
            (ui::badge(Tone::Warning, "unreadable")) " " (refusal)
        } @else if let Some(file) = message.blob() {
            (ui::badge(Tone::Neutral, &format!("file, {}", bytes(file.size))))
            @if !page.console.hides_bodies { " " (ui::text(&file.name)) }
        } @else {
            (ui::body(page, &message.body, BODY_CHARACTERS_MAX))
        }
        p.help {
            "from " (ui::text(&message.user)) ", " (ui::time(message.time_ms))
            @if message.is_unverified() { " " (ui::badge(Tone::Warning, "unverified")) }
        }
    }
}

fn render_dead_letter_row(page: &Page, consumer: &Consumer, dead: &DeadMessage, content: &Markup) -> Markup {
    let row_form = |action: &'static Action| consumer_form(action, page, consumer).with("sequence", dead.sequence);
    html! {
        tr.dead {
            td { a href={ "rooms/" (consumer.subject) "/messages/" (dead.sequence) } { (dead.sequence) } }
            td.prose { (content) }
            td.prose.said {
                // A handler's reason may quote the message.
                @if page.console.hides_bodies && !dead.reason.is_empty() {
                    span.muted { "hidden" }
                } @else {
                    (ui::lines(&reason(dead)))
                }
            }
            td.number { (thousands(dead.deliveries.into())) }
            td { @if dead.failed_ms > 0 { (ui::time_ago(dead.failed_ms)) } }
            td { div.buttons {
                (row_form(&RETRY).button("Retry"))
                (row_form(&MOVE).button("Move"))
                (row_form(&DROP).with(FAILED_AT_FIELD, dead.failed_ms).button("Drop"))
            } }
        }
    }
}
