//! The stored rooms, with the number of their keys, locks and schedules.

use futures::{StreamExt, stream};
use maud::{Markup, html};
use unibus_client::state::StateKind;
use unibus_client::{Client, Error};
use unibus_proto::code::ErrorCode;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::Room;

use crate::base::exit::Result;
use crate::base::output::thousands;
use crate::console::page::{Page, View};
use crate::console::ui::{self, Tone};
use crate::operations::rooms::own_rooms::is_scratch_room;
use crate::session::During;

/// Number of rooms per page. Counting one room's keys, locks and schedules needs three requests to the cluster.
const ROOMS_MAX: u32 = 50;
/// Maximum number of rooms whose entries are counted concurrently. Each response can be 2 MiB.
const CONCURRENT_REQUESTS_MAX: usize = 8;
const KINDS: [StateKind; 3] = [StateKind::Key, StateKind::Lock, StateKind::Schedule];

/// A room with its numbers of keys, locks and schedules. The flag beside each number says whether it is only a lower
/// bound.
struct RoomCounts {
    room: Room,
    counts: std::result::Result<Vec<(usize, bool)>, Error>,
}

impl RoomCounts {
    async fn of(client: Client, room: Room) -> Self {
        let counts = async {
            let mut counts = Vec::new();
            for kind in KINDS {
                counts.push(client.count_state(&room, kind).await?);
            }
            Ok(counts)
        };
        Self { counts: counts.await, room }
    }

    fn is_empty(&self) -> bool {
        self.counts.as_ref().is_ok_and(|counts| counts.iter().all(|&(count, _)| count == 0))
    }
}

pub async fn state_overview_page(page: Page) -> Result<View> {
    let client = page.client();
    let filter: Option<SubjectFilter> = page.parse_query("filter")?;
    let token = page.query("page").unwrap_or_default();
    let (mut rooms, next) = client.list_rooms_page(filter.as_ref(), ROOMS_MAX, token).await.during("list rooms")?;
    rooms.retain(|room| room.policy.is_some_and(|policy| policy.persist) && !is_scratch_room(&room.subject));

    let counting: Vec<_> = rooms.into_iter().map(|room| RoomCounts::of(client.clone(), room)).collect();
    let mut rooms: Vec<RoomCounts> = stream::iter(counting).buffered(CONCURRENT_REQUESTS_MAX).collect().await;
    rooms.sort_by_key(RoomCounts::is_empty);

    let body = html! {
        form.toolbar action="state" {
            div.field.grow {
                label for="filter" { "Rooms that match" }
                input #filter type="text" name="filter" value=[page.query("filter")] placeholder="shop.>"
                    autocapitalize="none" spellcheck="false";
            }
            button.button { "Filter" }
        }
        @if rooms.is_empty() {
            (ui::empty_state("No stored rooms here", html! {
                "Keys, locks and schedules belong to a stored room. "
                a href="rooms" { "Create a room" } ", and open its tab Keys."
            }))
        } @else {
            (ui::table("Rooms", &["Room", "#Keys", "#Locks held", "#Schedules"], html! {
                @for room in &rooms { (render_counts_row(room)) }
            }))
            p.help { "On each page, the rooms that have keys, locks or schedules come first." }
        }
        (ui::pager(&[
            ("First page", (!token.is_empty()).then(|| page.url_with(&[("page", "")]))),
            ("Next page", (!next.is_empty()).then(|| page.url_with(&[("page", &next)]))),
        ]))
    };
    Ok(View::new("Keys, locks and schedules", body).summary(
        "Each stored room has keys with current values, locks that one program holds at a time, and schedules that \
         publish messages later.",
    ))
}

fn render_counts_row(RoomCounts { room, counts }: &RoomCounts) -> Markup {
    let tab = |kind: StateKind| format!("rooms/{}/{}s", room.subject, kind.noun());
    html! {
        tr {
            td {
                a href=(tab(StateKind::Key)) { (ui::text(&room.subject)) }
                @if room.policy.is_some_and(|policy| policy.encrypt) { " " (ui::badge(Tone::Accent, "encrypted")) }
            }
            @match counts {
                Ok(counts) => {
                    @for (kind, &(count, has_more)) in KINDS.into_iter().zip(counts) {
                        td.number {
                            @if count == 0 {
                                span.muted { "0" }
                            } @else {
                                a href=(tab(kind)) { @if has_more { "at least " } (thousands(count as u64)) }
                            }
                        }
                    }
                }
                Err(error) if error.code == ErrorCode::RoomNotFound => {
                    td.muted colspan=(KINDS.len()) { "You may not read this room." }
                }
                Err(error) => { td colspan=(KINDS.len()) { "Not counted: " (ui::text(&error.message)) } }
            }
        }
    }
}
