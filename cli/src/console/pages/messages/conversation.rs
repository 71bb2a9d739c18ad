//! Shows a room as a chat. Threads and replies use the same headers as `unibusctl chat` and agents.

use maud::{Markup, html};
use unibus_client::e2e::Opened;
use unibus_client::{Message, headers};
use unibus_proto::v1::Header;

use super::actions::{self, SEND_TO_CONVERSATION};
use super::{ViewedRoom, require_visible_bodies, row, scan, tail};
use crate::base::exit::Result;
use crate::base::parse::MessagePlace;
use crate::console::page::{Page, View, link};
use crate::console::ui::{self, Tone};
use crate::operations::envelope::Envelope;
use crate::operations::stored;

/// Renders the page that shows a room's messages as a chat: either all of them, or those of one thread.
pub async fn conversation_page(page: Page) -> Result<View> {
    let room = ViewedRoom::of(&page).await?;
    let thread = page.query("thread");
    let path = room.path("conversation");
    if let Err(failure) = require_visible_bodies(&page, "show the conversation") {
        return Ok(room.view(ui::failure(&failure)));
    }

    let before = page.parse_query("before")?;
    let render = |opened: &Opened| row::conversation_entry(&page, &opened.message, opened.refusal, thread);
    let slice =
        if room.is_stored() { Some(scan::read_backwards(page.bus(), &room, before, render).await?) } else { None };
    let earlier = slice.as_ref().filter(|slice| slice.has_older).map(|slice| slice.from.to_string());
    let answered = match page.parse_query("reply")? {
        Some(sequence) => {
            let place = MessagePlace { subject: room.subject.clone(), sequence };
            Some(stored::message(page.bus(), &place, &format!("reply to {place}")).await?)
        }
        None => None,
    };

    let newest = link(&path, &[("thread", thread.unwrap_or_default())]);
    let body = html! {
        div.feed.stack {
            div.toolbar.finder {
                form.toolbar.grow action=(path) {
                    div.field {
                        label for="thread" { "Thread" }
                        input #thread type="text" name="thread" value=[thread] placeholder="A new or an existing name"
                            autocomplete="off";
                    }
                    button.button { "Open" }
                    @if thread.is_some() { a.button href=(path) { "All messages" } }
                }
                @if before.is_some() {
                    a.button href=(newest) { "Newest messages" }
                } @else {
                    (tail::render_controls(&room, &[
                        ("as", tail::CONVERSATION_MODE), ("thread", thread.unwrap_or_default())
                    ])?)
                }
            }
            div.card.chat {
                div.scroller role="log" aria-label="Conversation" tabindex="0" {
                    div {
                        // The script reveals this link when the tail drops rows.
                        p.earlier {
                            a #older.button hidden[earlier.is_none()]
                                href=(page.url_with(&[("before", earlier.as_deref().unwrap_or_default())]))
                            { "Earlier messages" }
                        }
                        ol { @for row in slice.iter().flat_map(|slice| slice.rows.iter().rev()) { (row) } }
                        (empty_placeholder(&room, earlier.is_some() || before.is_some()))
                    }
                }
                (render_message_composer(&page, &room, answered.as_ref(), newest))
            }
        }
    };

    let view = room.view(body).actions(actions::render_upload_button(&page, &room));
    Ok(match thread {
        Some(thread) => view.command(&["chat", room.subject.as_str(), &format!("--thread={thread}")]),
        None => view.command(&["chat", room.subject.as_str()]),
    })
}

/// Renders the placeholder for a conversation that has no messages to show.
fn empty_placeholder(room: &ViewedRoom, is_partial: bool) -> Markup {
    if !room.is_stored() {
        ui::empty_state("This room stores no messages", html! { "New messages appear here while this tab is visible." })
    } else if is_partial {
        ui::empty_state("No messages in this part of the room", html! { "Try the earlier or the newest ones." })
    } else if room.has_deleted_messages() {
        ui::empty_state("No messages are left", html! { "The earlier ones were deleted." })
    } else {
        ui::empty_state("No messages yet", html! { "Write the first one below." })
    }
}

/// Renders the form for writing a message below the conversation. `answered` is the message being replied to.
fn render_message_composer(page: &Page, room: &ViewedRoom, answered: Option<&Opened>, back: String) -> Markup {
    let (message, thread) = match answered {
        Some(other) => (Message::default().replying_to(&other.message), Envelope::of(&other.message).thread),
        None => (Message::default(), page.query("thread").map(str::to_owned)),
    };
    // An agent may name its thread in the body alone.
    let message = match thread {
        Some(thread) if message.headers.iter().all(|header| header.name != headers::THREAD) => {
            message.header(headers::THREAD, thread)
        }
        _ => message,
    };
    // The script uses these headers for the messages that follow a reply.
    let later_headers = page.query("thread").map(|thread| format!("{}:{thread}", headers::THREAD)).unwrap_or_default();
    html! {
        div #composer.stack data-headers=(later_headers) {
            @if let Some(Opened { message, refusal, .. }) = answered {
                div.quote {
                    p.about {
                        span { "Replying to " strong { (row::render_sender(message)) } " #" (message.sequence.0) }
                        a.reply href=(page.url_with(&[("reply", "")])) { "Cancel" }
                    }
                    (row::render_content(page, message, *refusal, &Envelope::of(message)))
                }
            }
            @if let Some(lines) = format_header_lines(&message.headers) {
                (SEND_TO_CONVERSATION.form_for(page).with("subject", &room.subject).with("header", lines)
                    .back_to(back).render_inline())
            } @else {
                (ui::notice(Tone::Warning, html! {
                    p {
                        "The console cannot write in this thread, because its name has control characters, or spaces \
                         at its ends. Use " (ui::command(&page.command_line(&["chat", room.subject.as_str()]))) "."
                    }
                }))
            }
        }
    }
}

/// Formats `headers` for a form field, one `pub --header` value per line. Returns `None` if a header would not survive
/// that format unchanged. For example, a line break in another user's thread name would inject an extra header.
fn format_header_lines(headers: &[Header]) -> Option<String> {
    let line = |Header { name, value }: &Header| {
        (value.trim() == value && !value.contains(char::is_control)).then(|| format!("{name}:{value}"))
    };
    Some(headers.iter().map(line).collect::<Option<Vec<_>>>()?.join("\n"))
}
