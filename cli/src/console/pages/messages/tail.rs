//! The live tail: new messages of a room as server-sent events, for the script of one visible tab.
//!
//! | Event | Data |
//! |---|---|
//! | `rows` | `html` of `shown` rows, oldest first; the number `skipped` just before them; the position `after` them |
//! | `state` | `live`, or `waiting` while the cluster does not answer |
//! | `end` | `html` of a notice that says why nothing follows |
//!
//! Every message is read and counted, and only the rows that a page would drop at once are skipped. If the stream ends
//! without `end`, the script connects again with its last position.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::stream;
use maud::{Markup, html};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use unibus_client::e2e::Refusal;
use unibus_client::{Error, ErrorCode, Item, Messages, Position, Received};
use unibus_proto::id::RoomId;
use unibus_proto::subject::Subject;

use super::{ViewedRoom, require_visible_bodies, row};
use crate::base::exit::{Failure, Result};
use crate::console::page::{Page, link};
use crate::console::{route, ui};

/// The value of the query parameter `as` with which a browser asks for new messages in chat layout, not as table rows.
pub const CONVERSATION_MODE: &str = "conversation";
/// Maximum number of message rows in one server-sent event. The browser keeps no more than this on a page.
const ROWS_MAX: usize = 1_000;
/// Maximum size in bytes of the message rows in one server-sent event. It bounds a browser tab's memory when messages
/// are long.
const EVENT_BYTES_MAX: usize = 1 << 20;
/// Minimum pause after new message rows were sent to the browser, which needs time to lay them out. `PAUSE_PER_ROW` is
/// added for each row.
const EVENT_PAUSE: Duration = Duration::from_millis(100);
const PAUSE_PER_ROW: Duration = Duration::from_micros(900);
/// Interval between checks that the user can still read the room. A subscription does not end by itself when the room
/// is removed or the user leaves it.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Renders the status badge and the Pause button for the live display of a room's new messages. Both stay hidden until
/// the page's script runs.
pub fn render_controls(room: &ViewedRoom, query: &[(&str, &str)]) -> Result<Markup> {
    let id = RoomId::from_bytes(&room.info.room_id).map_err(|error| Failure::local(error.to_string()))?;
    Ok(html! {
        div #tail.buttons hidden data-url=(link(&room.path("tail"), query)) data-rows-max=(ROWS_MAX)
            data-after={ (id) "-" (room.info.history) "-" (room.info.head) } data-ephemeral[!room.is_stored()]
        {
            span.badge.neutral role="status" { "Connecting" }
            span.muted {}
            button.button { "Pause" }
        }
    })
}

/// Streams a room's messages as server-sent events, starting after the position in the query parameter `after`.
pub async fn stream_events(page: Page) -> Response {
    let (sender, mut receiver) = mpsc::channel(1);
    match Tail::new(page.clone(), sender) {
        Ok(tail) => drop(tokio::spawn(tail.run())),
        Err(failure) => return route::error_page(&page, &failure),
    }
    let events =
        stream::poll_fn(move |context| receiver.poll_recv(context).map(|event| event.map(Ok::<_, Infallible>)));
    ([(header::CONTENT_TYPE, "text/event-stream")], Body::from_stream(events)).into_response()
}

/// The task that streams one room's new messages to one browser tab.
struct Tail {
    page: Page,
    subject: Subject,
    after: Position,
    is_conversation: bool,
    events: mpsc::Sender<String>,
}

impl Tail {
    fn new(page: Page, events: mpsc::Sender<String>) -> Result<Self> {
        let is_conversation = page.query("as") == Some(CONVERSATION_MODE);
        if is_conversation {
            require_visible_bodies(&page, "follow the conversation")?;
        }
        let missing = || Failure::usage("follow a room: found no position").remedy("open the room's messages");
        let after = page.parse_query("after")?.ok_or_else(missing)?;
        Ok(Self { subject: page.subject()?, after, is_conversation, page, events })
    }

    async fn run(self) {
        let error = tokio::select! {
            Err(error) = Box::pin(self.follow_room()) => error,
            () = self.events.closed() => return,
            () = self.page.console.stop.requested() => return,
        };
        if error.is_transient() {
            return self.send_event("state", json!("waiting")).await;
        }
        let failure = match error.code {
            ErrorCode::RoomNotFound | ErrorCode::RoomClosed => {
                Failure::of_code(error.code, "the room was removed, or you may no longer read it")
                    .remedy("look for it in the list of rooms")
            }
            ErrorCode::OutOfRange => Failure::from(error).remedy("load the page again to see the newest messages"),
            _ => Failure::from(error),
        };
        let notice = ui::failure(&failure.during(format!("follow {}", self.subject)));
        self.send_event("end", json!({ "html": notice.into_string() })).await;
    }

    async fn follow_room(&self) -> std::result::Result<Infallible, Error> {
        let room = self.page.client().room(self.after.room_id).await?;
        let subscribe = self.page.bus().subscribe(self.subject.as_str());
        let is_stored = room.policy.is_some_and(|policy| policy.persist);
        let mut messages = if is_stored { subscribe.after(self.after).await? } else { subscribe.await? };
        self.send_event("state", json!("live")).await;
        tokio::select! {
            ended = self.relay_messages(&mut messages) => ended,
            ended = self.watch_room_access() => ended,
        }
    }

    /// Sends new messages to the browser as batches of HTML rows, with a pause after each batch. Returns only on an
    /// error.
    async fn relay_messages(&self, messages: &mut Messages) -> std::result::Result<Infallible, Error> {
        let mut batch = RowBatch::default();
        let mut pause = pin!(sleep(Duration::ZERO));
        loop {
            let item = tokio::select! {
                biased;
                () = &mut pause, if !batch.rows.is_empty() => {
                    let shown = batch.rows.len() as u32;
                    let after = messages.last_position().unwrap_or(self.after);
                    self.send_event("rows", std::mem::take(&mut batch).into_json(after)).await;
                    pause.as_mut().reset(Instant::now() + EVENT_PAUSE + PAUSE_PER_ROW * shown);
                    continue;
                }
                item = messages.next_item() => item,
            };
            match item.ok_or_else(|| Error::new(ErrorCode::Draining, "the subscription has ended"))?? {
                (Item::Message(message), _) if message.room_id != self.after.room_id => {
                    return Err(Error::new(ErrorCode::RoomClosed, "another room has the subject now"));
                }
                (Item::Message(message), refusal) => batch.extend(self.render_row(&message, refusal)),
                _ => {}
            }
        }
    }

    fn render_row(&self, message: &Received, refusal: Option<Refusal>) -> Option<Markup> {
        match self.is_conversation {
            true => row::conversation_entry(&self.page, message, refusal, self.page.query("thread")),
            false => Some(row::list_row(&self.page, message, refusal, None)),
        }
    }

    /// Looks up the room periodically, and tells the browser whether the cluster answers. Fails once the user can no
    /// longer read the room.
    async fn watch_room_access(&self) -> std::result::Result<Infallible, Error> {
        loop {
            sleep(ACCESS_CHECK_INTERVAL).await;
            match self.page.client().room(self.after.room_id).await {
                Ok(_) => self.send_event("state", json!("live")).await,
                Err(error) if error.is_transient() => self.send_event("state", json!("waiting")).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends a server-sent event to the browser. `data` is encoded as one line of JSON, so the text of a message cannot
    /// end the event or inject another.
    async fn send_event(&self, event: &str, data: Value) {
        // If the browser has left, `run` ends.
        drop(self.events.send(format!("event: {event}\ndata: {data}\n\n")).await);
    }
}

/// The rendered message rows that have not yet been sent to the browser. If there are too many, the oldest ones are
/// dropped.
#[derive(Default)]
struct RowBatch {
    rows: VecDeque<String>,
    bytes: usize,
    /// Number of older rows that were dropped because the batch was full.
    skipped: u64,
}

impl RowBatch {
    fn extend(&mut self, row: Option<Markup>) {
        let Some(row) = row.map(Markup::into_string) else { return };
        self.bytes += row.len();
        self.rows.push_back(row);
        while self.rows.len() > ROWS_MAX || (self.bytes > EVENT_BYTES_MAX && self.rows.len() > 1) {
            self.bytes -= self.rows.pop_front().map_or(0, |row| row.len());
            self.skipped += 1;
        }
    }

    fn into_json(self, after: Position) -> Value {
        let shown = self.rows.len();
        let html: String = self.rows.into_iter().collect();
        json!({ "html": html, "shown": shown, "skipped": self.skipped, "after": after.to_string() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_keeps_the_newest_rows_and_counts_the_others() {
        let mut batch = RowBatch::default();
        (0..10_000).for_each(|number| batch.extend(Some(html! { (number) })));
        assert_eq!((batch.rows.len(), batch.skipped, batch.rows[0].as_str()), (1_000, 9_000, "9000"));

        batch.extend(Some(html! { ("x".repeat(EVENT_BYTES_MAX + 1)) }));
        assert_eq!((batch.rows.len(), batch.skipped), (1, 10_000));
    }
}
