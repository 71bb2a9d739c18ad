//! The overview: the list "Needs attention", charts, the map of the nodes, and the busiest rooms and consumers.

use std::cmp::Reverse;

use axum::response::Html;
use axum::routing::get;
use maud::{Markup, html};
use unibus_proto::v1::GetStatusResponse;

use super::map::render_node_map;
use super::nodes::render_disk_usage;
use crate::base::exit::Result;
use crate::base::output::{bytes, thousands};
use crate::console::chart::chart;
use crate::console::layout;
use crate::console::monitor::{Health, Observed};
use crate::console::page::{Page, View};
use crate::console::route::{Routes, page_handler};
use crate::console::ui::{self, Tone};
use crate::operations::cluster::attention::Attention;
use crate::operations::cluster::status::headline;
use crate::operations::cluster::top::{Frame, format_rate, waiting_messages};

/// Number of rows in each of the overview's tables of rooms and consumers.
const TABLE_ROWS: usize = 4;

/// Returns the routes of the overview, and of the health fragment that other pages poll.
pub fn routes() -> Routes {
    let health = |page: Page| async move { Html(layout::render_health_fragment(&page).into_string()) };
    Routes::new().route("/overview", page_handler(overview_page)).route("/health", get(health))
}

async fn overview_page(page: Page) -> Result<View> {
    let monitor = &page.console.monitor;
    let Health { status, attention, .. } = monitor.health();
    let activity = monitor.activity();
    let charts = monitor.charts();
    let rate = |rate: Option<f64>| rate.map_or_else(|| "–".into(), |rate| format!("{}/s", format_rate(Some(rate))));
    let amount = |amount: Option<f64>| amount.map_or_else(|| "–".into(), |amount| thousands(amount as u64));
    let millis = |time: Option<f64>| time.map_or_else(|| "–".into(), |time| format!("{time:.1} ms"));

    let body = html! {
        div #attention data-live { (render_needs_attention(&attention)) }
        div #charts.figures data-live {
            (chart("Published", "Messages stored by the cluster", &charts.published, rate))
            (chart("Delivered", "Messages handed to clients", &charts.delivered, rate))
            (chart("Backlog", "Messages waiting for a worker", &charts.backlog, amount))
            (chart("Disk sync", "Last fsync of the slowest node", &charts.fsync, millis))
        }
        div #cluster.columns data-live {
            @if let Some(status) = &status {
                (ui::card("Nodes and round trips", render_node_map(&status.value, monitor)))
                (ui::card("Disks", html! { (render_disks_table(status)) (render_last_backup(&attention)) }))
            }
        }
        div #activity.columns data-live {
            @if let Some(activity) = &activity {
                (ui::card("Busiest rooms", html! {
                    (render_busiest_rooms(&activity.value)) (render_measurement_age(activity))
                }))
                (ui::card("Consumers with the most to do", html! {
                    (render_busiest_consumers(&activity.value)) (render_measurement_age(activity))
                }))
            }
        }
    };
    let summary = html! {
        span #headline data-live { (status.map_or_else(|| "Waiting for a node".into(), |it| headline(&it.value))) }
    };
    Ok(View::new("Overview", body).summary(summary).command(&["top"]).live())
}

fn render_needs_attention(attention: &Attention) -> Markup {
    let notes = html! { @for note in attention.notes() { p.help { (ui::text(&note)) } } };
    if attention.items().is_empty() {
        return notes;
    }
    let list = html! {
        ul {
            @for item in attention.items() {
                li {
                    (ui::badge(Tone::Warning, &item.kind)) " " (ui::text(&item.problem))
                    p.help {
                        @for (at, part) in item.remedy.split('`').enumerate() {
                            @if at % 2 == 1 { (ui::command(part)) } @else { (ui::text(part)) }
                        }
                    }
                }
            }
        }
        (notes)
    };
    ui::card("Needs attention", list)
}

fn render_last_backup(attention: &Attention) -> Markup {
    match attention {
        Attention::Listed(list) if list.backup_ms > 0 => {
            html! { p.help { "The last complete backup began " (ui::time_ago(list.backup_ms)) "." } }
        }
        _ => html! {},
    }
}

fn render_measurement_age<T>(observed: &Observed<T>) -> Markup {
    html! { p.help { "Measured " (ui::time_ago(observed.at_ms)) "." } }
}

fn render_disks_table(status: &Observed<GetStatusResponse>) -> Markup {
    let rows = html! {
        @for node in &status.value.nodes {
            tr {
                td { a href="nodes" { (ui::text(&node.name)) } }
                @if node.reachable {
                    td {
                        @let total = node.disk_used_bytes.saturating_add(node.disk_free_bytes);
                        progress value=(node.disk_used_bytes) max=(total.max(1)) aria-hidden="true" {}
                        (render_disk_usage(node))
                    }
                    td.number { (thousands(node.subscriptions)) }
                } @else {
                    td colspan="2" { (ui::badge(Tone::Bad, "unreachable")) }
                }
            }
        }
    };
    html! {
        (ui::table("Disks", &["Node", "Data directory", "#Subscriptions"], rows))
        p.help {
            "Every node holds all data, so the fullest disk is the limit. Measured "
            (ui::time_ago(status.at_ms)) "."
        }
    }
}

fn render_busiest_rooms(frame: &Frame) -> Markup {
    if frame.rooms.is_empty() {
        return ui::empty_state(
            "No rooms yet",
            html! { "Messages live in rooms. " a href="rooms" { "Create the first one." } },
        );
    }
    let rows = html! {
        @for (room, rate) in frame.rooms.iter().take(TABLE_ROWS) {
            tr {
                td { a href={ "rooms/" (room.subject) "/messages" } { (ui::text(&room.subject)) } }
                td.number { (format_rate(*rate)) }
                td.number { (bytes(room.size_bytes)) }
            }
        }
    };
    html! {
        (ui::table("Busiest rooms", &["Room", "#Messages/s", "#Size"], rows))
        @if frame.has_more_rooms {
            p.help { "Only the first " (thousands(frame.rooms.len() as u64)) " rooms are compared." }
        }
    }
}

fn render_busiest_consumers(frame: &Frame) -> Markup {
    let mut consumers: Vec<_> = frame.consumers.iter().flatten().collect();
    if consumers.is_empty() {
        let next = html! { "A consumer shares a room's messages among workers. " a href="consumers" { "Create one." } };
        return ui::empty_state("No consumers yet", next);
    }
    consumers.sort_by_key(|consumer| Reverse((consumer.dead > 0, waiting_messages(consumer))));
    let rows = html! {
        @for consumer in consumers.into_iter().take(TABLE_ROWS) {
            tr {
                td {
                    a href={ "rooms/" (consumer.subject) "/consumers" } { (ui::text(&consumer.name)) }
                    span.muted { " of " (ui::text(&consumer.subject)) }
                }
                td.number { (thousands(waiting_messages(consumer))) }
                td.number {
                    @if consumer.dead == 0 { "0" } @else { (ui::badge(Tone::Bad, &thousands(consumer.dead.into()))) }
                }
            }
        }
    };
    ui::table("Consumers with the most to do", &["Consumer", "#Backlog", "#Dead letters"], rows)
}
