//! Lists the messages of a room, newest first. The page either follows new messages, or starts at a sequence or a time.

use maud::{Markup, html};
use unibus_client::Start;
use unibus_client::e2e::Opened;
use unibus_proto::position::Sequence;

use super::{ViewedRoom, actions, row, scan, search, tail};
use crate::base::exit::{Failure, Result};
use crate::base::time::Disambiguation;
use crate::console::page::{Page, View, link};
use crate::console::ui;
use crate::operations::place::{self, Place};
use crate::session::During;

/// Renders the page that lists a room's messages.
pub async fn message_list_page(page: &Page, room: &ViewedRoom) -> Result<View> {
    let view = if room.is_stored() { stored_room_view(page, room).await? } else { ephemeral_room_view(page, room)? };
    Ok(view.actions(actions::render_list_buttons(page, room)))
}

async fn stored_room_view(page: &Page, room: &ViewedRoom) -> Result<View> {
    let before = page.parse_query("before")?;
    let start = resolve_start_position(page, room).await?;
    let render = |opened: &Opened| row::list_row(page, &opened.message, opened.refusal, None);
    let slice = match start {
        Some(start) => scan::read_forwards(page.bus(), room, start, render).await?,
        None => scan::read_backwards(page.bus(), room, before, |opened| Some(render(opened))).await?,
    };

    let path = room.path("messages");
    let is_newest = start.is_none() && before.is_none();
    let has_newer = slice.to <= room.info.head;
    let body = html! {
        (render_toolbar(page, room))
        div.feed.stack {
            @if is_newest { (tail::render_controls(room, &[])?) }
            (row::render_table(&slice.rows))
            @if is_newest && !slice.has_older && room.has_deleted_messages() {
                (ui::empty_state("No messages are left", html! { "The earlier ones were deleted." }))
            } @else if is_newest && !slice.has_older {
                (ui::empty_state("No messages yet", html! {
                    "Publish one with the button above, or with "
                    (ui::command(&page.command_line(&["pub", room.subject.as_str(), "hello"])))
                }))
            } @else {
                (ui::empty_state("No messages in this part of the room", html! { "Try the older or the newer ones." }))
            }
            p.buttons.pager {
                @if !is_newest { a.button href=(path) { "Newest" } }
                @if has_newer { a.button href=(link(&path, &[("from", &slice.to.to_string())])) { "Newer" } }
                // The script reveals this link when the tail drops rows.
                a #older.button hidden[!slice.has_older] href=(link(&path, &[("before", &slice.from.to_string())])) {
                    "Older"
                }
                @if slice.has_older { a.button href=(link(&path, &[("from", "earliest")])) { "Oldest" } }
            }
        }
    };

    let subject = room.subject.as_str();
    Ok(match is_newest {
        true => room.view(body).command(&["sub", subject, "--last", &scan::ROWS_MAX.to_string()]),
        false => {
            let from = slice.from.max(room.info.floor).to_string();
            room.view(body).command(&["sub", subject, "--from", &from, "--until-end"])
        }
    })
}

fn ephemeral_room_view(page: &Page, room: &ViewedRoom) -> Result<View> {
    let body = html! {
        div.feed.stack {
            (tail::render_controls(room, &[])?)
            (row::render_table(&[]))
            (ui::empty_state("This room stores no messages", html! {
                "New messages appear here while this tab is visible, if JavaScript is on. Send one with "
                (ui::command(&page.command_line(&["pub", room.subject.as_str(), "hello"])))
            }))
        }
    };
    Ok(room.view(body).command(&["sub", room.subject.as_str()]))
}

/// Resolves the query parameter `from` to a start position. Returns `None` if the page should show the newest messages.
async fn resolve_start_position(page: &Page, room: &ViewedRoom) -> Result<Option<Start>> {
    const STEP: &str = "go to a message";
    let invalid = |why| Failure::usage(format!("{STEP}: {why}")).remedy("go back and correct it");
    Ok(match row::sought_place(page).as_deref().map(place::any).transpose().map_err(invalid)? {
        None | Some(Place::Latest) => None,
        Some(Place::Earliest) => Some(Start::Earliest),
        Some(Place::Message(message)) => match page.client().resolve(&room.subject, message).await.during(STEP)? {
            Sequence(sequence) if sequence > room.info.head => None,
            Sequence(sequence) if sequence <= room.info.floor => Some(Start::Earliest),
            sequence => Some(Start::Sequence(sequence)),
        },
        Some(Place::Time(moment)) => {
            let now_ms = page.client().node_time_ms().await.during(STEP)?;
            Some(Start::TimeMs(moment.resolve(now_ms, Disambiguation::First).map_err(invalid)?.0))
        }
    })
}

/// Renders the two forms above the message list: one to search, and one to jump to a sequence or a time.
pub fn render_toolbar(page: &Page, room: &ViewedRoom) -> Markup {
    html! {
        div.toolbar.finder {
            @if !page.console.hides_bodies { (search::render_search_form(page, room)) }
            form.toolbar action=(room.path("messages")) {
                div.field {
                    label for="from" { "Sequence or time" }
                    input #from type="text" name="from" value=[page.query("from")] placeholder="4711, 15m or 14:00"
                        autocomplete="off";
                }
                button.button { "Go" }
            }
        }
    }
}
