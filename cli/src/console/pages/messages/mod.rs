//! The messages of a room: as a list, one by one, and as a conversation.
//!
//! - [`scan`] reads stored messages in bounded slices, and [`tail`] streams new ones to the page's script;
//! - [`list`], [`search`] and [`conversation`] are the pages with many messages, and [`row`] renders each of them;
//! - [`message`] is the page of one message, and [`mod@format`] formats its body.

mod actions;
mod conversation;
mod format;
mod list;
mod message;
mod row;
mod scan;
mod search;
mod tail;

use axum::routing::get;
use maud::html;
use unibus_proto::subject::Subject;
use unibus_proto::v1::Room;

use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::{bytes, count};
use crate::console::page::{Page, View};
use crate::console::route::{Routes, page_handler};
use crate::console::ui::{self, Tone};
use crate::session::During;
pub use actions::ACTIONS;

/// Returns the routes that list, show, download and stream a room's messages.
pub fn routes() -> Routes {
    Routes::new()
        .route("/rooms/{subject}/messages", page_handler(list_or_search_page))
        .route("/rooms/{subject}/messages/{sequence}", page_handler(message::message_page))
        .route("/rooms/{subject}/messages/{sequence}/download", get(message::download_message))
        .route("/rooms/{subject}/conversation", page_handler(conversation::conversation_page))
        .route("/rooms/{subject}/tail", get(tail::stream_events))
}

async fn list_or_search_page(page: Page) -> Result<View> {
    let room = ViewedRoom::of(&page).await?;
    match search::Query::of(&page)? {
        Some(query) => search::search_results_page(&page, &room, &query).await,
        None => list::message_list_page(&page, &room).await,
    }
}

/// The room that a page is about, as it was when the page was requested.
struct ViewedRoom {
    subject: Subject,
    info: Room,
}

impl ViewedRoom {
    async fn of(page: &Page) -> Result<Self> {
        let subject = page.subject()?;
        let info = page.client().room(&subject).await.during(format!("read {subject}"))?;
        Ok(Self { subject, info })
    }

    fn is_stored(&self) -> bool {
        self.info.policy.is_some_and(|policy| policy.persist)
    }

    /// Returns whether a purge or the retention has deleted the room's first message, which has sequence 1.
    fn has_deleted_messages(&self) -> bool {
        self.info.floor > 1
    }

    /// Returns the URL of this room's tab `page`, such as `messages`, relative to the console's root.
    fn path(&self, page: &str) -> String {
        format!("rooms/{}/{page}", self.subject)
    }

    /// Wraps `body` in a view with the room's tabs and a summary of its kind, size and members.
    fn view(&self, body: maud::Markup) -> View {
        let policy = self.info.policy.unwrap_or_default();
        View::of_room(&self.subject, body).summary(html! {
            @if policy.encrypt {
                (ui::badge(Tone::Accent, "encrypted"))
            } @else {
                (ui::badge(Tone::Neutral, if policy.sign { "signed" } else { "plaintext" }))
            }
            " "
            @if policy.persist {
                (bytes(self.info.size_bytes)) ", "
            } @else {
                (ui::badge(Tone::Neutral, "ephemeral")) " "
            }
            (count(self.info.members.into(), "member"))
        })
    }
}

/// Fails if the console was started with `--no-bodies`. `refused` names the attempted step in the error.
fn require_visible_bodies(page: &Page, refused: &str) -> Result<()> {
    if !page.console.hides_bodies {
        return Ok(());
    }
    let failure = Failure::named("FORBIDDEN", format!("{refused}: the console was started with --no-bodies"));
    Err(Failure { exit: Exit::Denied, ..failure }.remedy("start a console without that option"))
}
