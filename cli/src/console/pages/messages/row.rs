//! Renders a message as a row of a list, or as an entry of a conversation.

use maud::{Markup, html};
use unibus_client::Received;
use unibus_client::e2e::Refusal;
use unibus_proto::limits::HEADER_VALUE_BYTES_MAX;
use unibus_proto::v1::Blob;

use crate::base::output::bytes;
use crate::base::parse::message_place;
use crate::console::page::{Page, Permission, link};
use crate::console::ui::{self, Tone};
use crate::operations::envelope::{Envelope, OUTCOME_FAILED, OUTCOME_LATER, outcome_of};

/// Maximum number of characters of a body that a row shows: about one line on a wide screen.
const PREVIEW_CHARACTERS_MAX: usize = 160;
/// Maximum number of characters of a body that are shown in the conversation view. The limit also applies to messages
/// of ephemeral rooms, which have no detail page that could show more.
const TEXT_CHARACTERS_MAX: usize = 4_000;
/// Maximum number of characters shown of a header value, a thread name or a file name.
const NAME_CHARACTERS_MAX: usize = 80;
/// Maximum number of headers in the row of a stored message. The message's own page shows all of them.
const HEADERS_MAX: usize = 3;
/// Maximum number of attached files that are listed for an agent's message.
const FILES_MAX: usize = 32;

/// Returns the URL of a stored message's page, relative to the console's root.
pub fn message_url(message: &Received) -> String {
    format!("rooms/{}/messages/{}", message.subject, message.sequence.0)
}

/// Returns the sequence or time to which the user has jumped. A sequence may be written as pages show it: `#4,711`.
pub fn sought_place(page: &Page) -> Option<String> {
    let typed = page.query("from")?.trim();
    let digits = typed.trim_start_matches('#').replace(',', "");
    Some(if digits.parse::<u64>().is_ok() { digits } else { typed.to_owned() })
}

fn stored_sequence(message: &Received) -> Option<u64> {
    (!message.ephemeral).then_some(message.sequence.0)
}

/// Wraps rendered message rows in a table.
pub fn render_table(rows: &[Markup]) -> Markup {
    let rows = html! { @for row in rows { (row) } };
    html! { div.messages { (ui::table("Messages", &["#Sequence", "Time", "Sender", "Message"], rows)) } }
}

/// Renders a message as a row of the message table. If a search `excerpt` is given, it is shown instead of the body.
pub fn list_row(page: &Page, message: &Received, refusal: Option<Refusal>, excerpt: Option<Markup>) -> Markup {
    let file = message.blob();
    let (characters_max, headers_max) =
        if message.ephemeral { (TEXT_CHARACTERS_MAX, usize::MAX) } else { (PREVIEW_CHARACTERS_MAX, HEADERS_MAX) };
    let is_sought = sought_place(page).is_some_and(|place| place.parse() == Ok(message.sequence.0));
    html! {
        tr.whole[message.ephemeral] data-sequence=[stored_sequence(message)] aria-current=[is_sought.then_some("true")] {
            td.number { @if message.ephemeral { "–" } @else { a href=(message_url(message)) { (message.sequence.0) } } }
            td.muted { (ui::time(message.time_ms)) }
            td { (render_sender(message)) }
            td {
                p {
                    @if let Some(refusal) = refusal {
                        (render_unreadable(message, refusal))
                    } @else if let Some(file) = &file {
                        (render_file_link(page, message, file))
                    } @else if let Some(excerpt) = excerpt {
                        (excerpt)
                    } @else {
                        (ui::body(page, message.body.strip_suffix(b"\n").unwrap_or(&message.body), characters_max))
                    }
                }
                @if file.is_none() && !message.headers.is_empty() {
                    p.headers {
                        @for header in message.headers.iter().take(headers_max) {
                            span {
                                (ui::text(&header.name)) ": "
                                (ui::body(page, header.value.as_bytes(), NAME_CHARACTERS_MAX))
                            }
                            " "
                        }
                        @if message.headers.len() > headers_max { "and " (message.headers.len() - headers_max) " more" }
                    }
                }
            }
        }
    }
}

/// Renders a message as an entry of a conversation. Returns `None` if `thread` is given and the message is not in it.
pub fn conversation_entry(
    page: &Page,
    message: &Received,
    refusal: Option<Refusal>,
    thread: Option<&str>,
) -> Option<Markup> {
    let envelope = Envelope::of(message);
    if thread.is_some_and(|thread| envelope.thread.as_deref() != Some(thread)) {
        return None;
    }
    let conversation = format!("rooms/{}/conversation", message.subject);
    let sequence = message.sequence.0.to_string();
    let is_own = *message.user == *page.client().identity().handle.as_str();
    let reference = match (message.reaction_to(), message.reply_to()) {
        (Some(other), _) => Some(("reacts to", other.0)),
        (None, other) => other.map(|other| ("replies to", other.0)),
    };
    Some(html! {
        li.own[is_own] data-sequence=[stored_sequence(message)] {
            p.about {
                strong { (render_sender(message)) }
                (ui::time(message.time_ms))
                @if !message.ephemeral { a href=(message_url(message)) { "#" (sequence) } }
                @if let Some((verb, other)) = reference {
                    span { (verb) " " a href={ "rooms/" (message.subject) "/messages/" (other) } { "#" (other) } }
                }
                @if let Some(user) = message.addressee() { span { "to " (render_short_name(user)) } }
                @if let Some(other) = envelope.thread.as_deref().filter(|_| thread.is_none()) {
                    // A body can name a thread that is too long for a link.
                    @if other.len() <= HEADER_VALUE_BYTES_MAX {
                        a.thread href=(link(&conversation, &[("thread", other)])) {
                            "thread " (render_short_name(other))
                        }
                    }
                }
                @match outcome_of(message) {
                    Some(OUTCOME_LATER) => (ui::badge(Tone::Warning, "will answer later")),
                    Some(OUTCOME_FAILED) => (ui::badge(Tone::Bad, "has given up")),
                    _ => {}
                }
                @if !message.ephemeral && page.may(Permission::Publish) {
                    a.reply href=(link(&conversation, &[("thread", thread.unwrap_or_default()), ("reply", &sequence)])) {
                        "Reply" span.hidden { " to #" (sequence) }
                    }
                }
            }
            div.bubble { (render_content(page, message, refusal, &envelope)) }
        }
    })
}

/// Renders the text and the attached files of a message in a conversation, or the reason why it cannot be read.
pub fn render_content(page: &Page, message: &Received, refusal: Option<Refusal>, envelope: &Envelope) -> Markup {
    if let Some(refusal) = refusal {
        return render_unreadable(message, refusal);
    }
    if let Some(found) = message.blob() {
        return render_file_link(page, message, &found);
    }
    if std::str::from_utf8(&message.body).is_err() {
        return ui::body(page, &message.body, 0);
    }
    html! {
        p { (ui::body(page, envelope.text.trim_end().as_bytes(), TEXT_CHARACTERS_MAX)) }
        @for id in envelope.files.iter().take(FILES_MAX) {
            p {
                (ui::badge(Tone::Accent, "file")) " "
                @match message_place(id) {
                    Ok(place) => a href={ "rooms/" (place.subject) "/messages/" (place.sequence) } { (place) },
                    Err(_) => (render_short_name(id)),
                }
            }
        }
    }
}

/// Renders the name of the user who published a message, with a badge if it is unverified.
pub fn render_sender(message: &Received) -> Markup {
    html! {
        (ui::text(&message.user))
        @if message.is_unverified() { " " (ui::badge(Tone::Warning, "unverified")) }
        @if let Some(admin) = message.restored_by() { span.muted { ", restored by " (ui::text(admin)) } }
    }
}

/// Renders a stored file's name and size, with a link that downloads it.
pub fn render_file_link(page: &Page, message: &Received, file: &Blob) -> Markup {
    html! {
        (ui::badge(Tone::Accent, "file")) " "
        @if page.console.hides_bodies {
            span.muted { "hidden" }
        } @else if message.ephemeral {
            (render_short_name(&file.name))
        } @else {
            a href={ (message_url(message)) "/download" } {
                @if file.name.is_empty() { "unnamed" } (render_short_name(&file.name))
            }
        }
        span.muted { ", " (bytes(file.size)) }
    }
}

fn render_unreadable(message: &Received, refusal: Refusal) -> Markup {
    html! {
        (ui::badge(Tone::Warning, "cannot be read")) " "
        @if message.ephemeral { (refusal) } @else { a href=(message_url(message)) { (refusal) } }
    }
}

/// Renders a name that another user has chosen, escaped and truncated to fit on a line.
pub fn render_short_name(name: &str) -> Markup {
    let end = name.char_indices().nth(NAME_CHARACTERS_MAX).map(|(end, _)| end);
    html! { (ui::text(&name[..end.unwrap_or(name.len())])) @if end.is_some() { "…" } }
}
