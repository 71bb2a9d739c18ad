//! The pages that list consumers. [`consumer`] renders the page of a single consumer, and [`dead`] its dead letters.

mod actions;
mod consumer;
mod dead;
mod shown;

use maud::{Markup, html};
use unibus_proto::v1::{Consumer, FilterConsumer};

pub use self::actions::ACTIONS;
use self::actions::{CREATE, PAUSE, REMOVE, RESUME, owner_unless_self};
use super::paging::paginate;
use super::rooms::badges;
use crate::base::exit::Result;
use crate::base::output::{count, thousands};
use crate::console::action::Action;
use crate::console::page::{Page, View, link};
use crate::console::route::{Routes, page_handler};
use crate::console::ui::{self, Tone};
use crate::operations::consumers::oldest_message_age;
use crate::session::During;

/// Number of consumers per page in a room's list.
const PAGE_SIZE: usize = 100;
const COUNT_COLUMNS_HELP: &str = "The backlog has not been delivered yet. Messages in progress are with workers. \
    Waiting messages are delivered again after a delay, and dead letters only if you retry them.";

/// Returns the routes of the consumer lists and of a single consumer's page.
pub fn routes() -> Routes {
    Routes::new()
        .route("/consumers", page_handler(all_consumers_page))
        .route("/rooms/{subject}/consumers", page_handler(room_consumers_page))
        .route("/rooms/{subject}/consumers/{name}", page_handler(consumer::consumer_page))
}

async fn all_consumers_page(page: Page) -> Result<View> {
    let client = page.client();
    let found = tokio::try_join!(client.list_consumers_with_workers(None, true), client.filter_consumers());
    let (list, filters) = found.during("list the consumers")?;

    let columns = ["Consumer", "Room", "Owner", "State", "#Backlog", "#In progress", "#Waiting", "#Dead letters"];
    let rows = html! {
        @for consumer in &list.consumers {
            tr {
                td.name { a href=(consumer_page_url(&page, consumer)) { (ui::text(&consumer.name)) } }
                td { a href={ "rooms/" (consumer.subject) "/consumers" } { (ui::text(&consumer.subject)) } }
                (render_shared_cells(&page, consumer))
            }
        }
    };
    let body = html! {
        div #consumers data-live {
            @if list.consumers.is_empty() {
                (ui::empty_state("No consumers yet", html! {
                    p {
                        "Create a consumer, and then start workers: "
                        (ui::command(&page.command_line(&["consume", "ROOM", "NAME"])))
                    }
                    p.buttons { (CREATE.form_for(&page).primary_button()) }
                }))
            } @else {
                (ui::table("Consumers", &columns, rows))
                p.help { (COUNT_COLUMNS_HELP) }
            }
            @if list.more {
                (ui::notice(Tone::Neutral, html! { p {
                    "These are the " (list.consumers.len()) " consumers with the most to do. Each "
                    a href="rooms" { "room" } " lists all of its own."
                } }))
            }
            @if !filters.is_empty() {
                (ui::card("Your consumers over filters", filter_consumers_table(&page, &filters)))
            }
        }
    };
    let view = View::new("Consumers", body).summary("A consumer is a durable work queue on the messages of a room.");
    Ok(view.actions(CREATE.form_for(&page).primary_button()).command(&["consumer", "list", ">", "--all"]).live())
}

fn filter_consumers_table(page: &Page, filters: &[FilterConsumer]) -> Markup {
    let row = |consumer: &FilterConsumer| {
        let form = |action: &'static Action| {
            let form =
                action.form_for(page).with("subject", &consumer.filter).with("name", &consumer.name).with("owner", "");
            form.with(shown::OVER_FILTER_FIELD, true).with(shown::CREATED_FIELD, consumer.created_ms)
        };
        html! {
            tr {
                td.name { strong { (ui::text(&consumer.name)) } }
                td { a href=(link("rooms", &[("filter", &consumer.filter)])) { (ui::text(&consumer.filter)) } }
                td { (paused_badge(consumer.paused)) }
                td { div.buttons {
                    @if consumer.paused { (form(&RESUME).button("Resume")) } @else { (form(&PAUSE).button("Pause")) }
                    (form(&REMOVE).button("Remove"))
                } }
            }
        }
    };
    let rows = html! { @for consumer in filters { (row(consumer)) } };
    html! {
        (ui::table("Consumers over filters", &["Consumer", "Filter", "State", "Actions"], rows))
        p.help { "Each room that matches a filter gets the consumer, also a room that is created later." }
    }
}

async fn room_consumers_page(page: Page) -> Result<View> {
    let subject = page.subject()?;
    let step = format!("list the consumers of {subject}");
    let room = page.client().room(&subject).await.during(&step)?;
    if !room.policy.is_some_and(|policy| policy.persist) {
        let why = html! { "The room stores no messages, so only its current subscribers get them." };
        return Ok(
            View::of_room(&subject, ui::empty_state("An ephemeral room has no consumers", why)).summary(badges(&room))
        );
    }
    let list = page.client().list_consumers_with_workers(Some((&subject).into()), true).await.during(&step)?;
    let (shown, pager) = paginate(&page, &list.consumers, PAGE_SIZE)?;

    let create = CREATE.form_for(&page).with("subject", &subject).primary_button();
    let columns = ["Consumer", "Owner", "State", "#Backlog", "#In progress", "#Waiting", "#Dead letters", "#Oldest"];
    let rows = html! {
        @for consumer in shown {
            tr {
                td.name { a href=(consumer_page_url(&page, consumer)) { (ui::text(&consumer.name)) } }
                (render_shared_cells(&page, consumer))
                td.number { (format_oldest_age(consumer)) }
            }
        }
    };
    let body = html! {
        div #consumers data-live {
            @if shown.is_empty() {
                (ui::empty_state("No consumers to show", html! {
                    p { "With a consumer, workers share the room's messages, and failed ones are retried." }
                    p.buttons { (create) }
                }))
            } @else {
                (ui::table("Consumers", &columns, rows))
                (pager)
                p.help { (COUNT_COLUMNS_HELP) }
            }
            @if list.others > 0 {
                p.help { "Other users have " (thousands(list.others.into())) " more, which only admins can see." }
            }
        }
    };
    let view = View::of_room(&subject, body).summary(badges(&room)).actions(create);
    Ok(view.command(&["consumer", "list", subject.as_str(), "--all"]).live())
}

/// Returns the URL of a consumer's page, relative to the console's root.
pub fn consumer_page_url(page: &Page, consumer: &Consumer) -> String {
    link(
        &format!("rooms/{}/consumers/{}", consumer.subject, consumer.name),
        &[("owner", owner_unless_self(page, consumer))],
    )
}

/// Renders the table cells that the list of all consumers and a room's list share: owner, state and message counts.
fn render_shared_cells(page: &Page, consumer: &Consumer) -> Markup {
    html! {
        td { (ui::text(&consumer.user)) }
        td { (status_badges(consumer)) }
        td.number { (thousands(consumer.undelivered)) }
        td.number { (thousands(count_in_progress(consumer))) }
        td.number { (thousands(consumer.waiting.into())) }
        td.number { (dead_letter_count_link(page, consumer)) }
    }
}

/// Renders the number of a consumer's dead letters, as a link to them if there are any.
pub fn dead_letter_count_link(page: &Page, consumer: &Consumer) -> Markup {
    html! {
        @if consumer.dead == 0 { "0" } @else {
            a href=(consumer_page_url(page, consumer)) { (ui::badge(Tone::Bad, &thousands(consumer.dead.into()))) }
        }
    }
}

/// Renders badges that show how many workers a consumer has, whether it is paused, and whether its owner lacks access.
fn status_badges(consumer: &Consumer) -> Markup {
    let is_needed = !consumer.paused && (consumer.undelivered > 0 || consumer.unacked > 0);
    html! {
        @if consumer.paused || consumer.workers.is_none() { (paused_badge(consumer.paused)) " " }
        @match consumer.workers {
            None => {}
            Some(0) => { (ui::badge(if is_needed { Tone::Warning } else { Tone::Neutral }, "no worker")) }
            Some(workers) => { (ui::badge(Tone::Good, &count(workers.into(), "worker"))) }
        }
        @if consumer.owner_lacks_access { " " (ui::badge(Tone::Bad, "owner has no access")) }
    }
}

fn paused_badge(is_paused: bool) -> Markup {
    if is_paused { ui::badge(Tone::Warning, "paused") } else { ui::badge(Tone::Neutral, "enabled") }
}

/// Returns the number of messages that the consumer's workers are processing.
pub fn count_in_progress(consumer: &Consumer) -> u64 {
    consumer.unacked.saturating_sub(consumer.waiting).into()
}

/// Formats the age of the consumer's oldest unacknowledged message, or returns "none".
fn format_oldest_age(consumer: &Consumer) -> String {
    if consumer.oldest_ms == 0 {
        "none".into()
    } else {
        ui::rough_duration(oldest_message_age(consumer).as_millis() as u64)
    }
}
