//! The nodes: their state, links, Raft groups and connected users, and their maintenance.

use std::time::Duration;

use maud::{Markup, html};
use unibus_proto::v1::{GetStatusResponse, NodeStatus};

use super::map::node_state_label;
use crate::base::exit::Result;
use crate::base::output::{bytes, count, thousands};
use crate::base::time::format_duration;
use crate::console::action::{Action, Effect, Field, Values};
use crate::console::page::{Page, Permission, View};
use crate::console::route::{Routes, page_handler};
use crate::console::ui::{self, Tone};
use crate::operations::cluster::node::{self, Change};
use crate::operations::cluster::status::{self, days_left};
use crate::operations::cluster::top::Frame;
use crate::operations::cluster::verify;
use crate::operations::{Context, Summary};

/// Maximum number of connected users that the page lists.
const USERS_MAX: usize = 50;
const NODE_FIELD: Field = Field::argument("node", "Node");

const DRAIN: Action = Action {
    name: "node-drain",
    label: "Drain node",
    help: "Moves the node's leaderships to the other nodes, so that it can be stopped without a pause for clients.",
    words: &["node", "drain"],
    fields: &[NODE_FIELD],
    needs: Some(Permission::ClusterAdmin),
    ..Action::with_run(|cx, values| Box::pin(change_node_and_wait(cx, values, Change::Drain)))
};
const UNDRAIN: Action = Action {
    name: "node-undrain",
    label: "Undrain node",
    help: "Lets a drained node lead again, once it has caught up.",
    words: &["node", "undrain"],
    fields: &[NODE_FIELD],
    needs: Some(Permission::ClusterAdmin),
    ..Action::with_run(|cx, values| Box::pin(change_node_and_wait(cx, values, Change::Undrain)))
};
const REPLACE: Action = Action {
    name: "node-replace",
    label: "Replace node",
    help: "Copies the data to a new node and removes the old one for good. The new node must be running and waiting \
           to join: list it in cluster.toml, and start it from the bundle that `unibus-node plan` then writes.",
    words: &["node", "replace", "--no-wait"],
    fields: &[NODE_FIELD, Field::option("with", "New node").required(true).example("n4")],
    effect: Effect::Destroys,
    needs: Some(Permission::ClusterAdmin),
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let old = values.required("node", str::parse::<String>)?;
            let new = values.required("with", str::parse::<String>)?;
            Ok(node::record(cx, &old, Change::ReplaceWith(&new)).await?.summary())
        })
    })
};
const VERIFY_REPLICAS: Action = Action {
    name: "verify",
    label: "Verify replicas",
    help: "Checks that all nodes hold the same data.",
    words: &["verify"],
    effect: Effect::Reads,
    needs: Some(Permission::ClusterAdmin),
    ..Action::with_run(|cx, _| Box::pin(async move { Ok(verify::summary(&verify::compare(cx).await?)) }))
};

/// The actions on nodes.
pub const ACTIONS: &[&Action] = &[&DRAIN, &UNDRAIN, &REPLACE, &VERIFY_REPLICAS];

/// Returns the route of the Nodes page.
pub fn routes() -> Routes {
    Routes::new().route("/nodes", page_handler(nodes_page))
}

async fn change_node_and_wait(cx: &Context, values: &Values, change: Change<'static>) -> Result<Summary> {
    let recorded = node::record(cx, &values.required("node", str::parse::<String>)?, change).await?;
    Ok(node::wait(cx, recorded.node).await?.summary())
}

async fn nodes_page(mut page: Page) -> Result<View> {
    page.recall_cluster_role();
    let monitor = &page.console.monitor;
    let activity = monitor.activity();
    let body = html! {
        div #nodes data-live {
            @if let Some(observed) = monitor.health().status {
                @let status = &observed.value;
                div.cards { @for node in &status.nodes { (render_node_card(&page, status, node)) } }
                p.help { "Measured " (ui::time_ago(observed.at_ms)) "." }
                @if !status.problems.is_empty() {
                    (ui::card("Problems", html! {
                        ul { @for problem in &status.problems { li { (ui::text(problem)) } } }
                    }))
                }
                div.columns {
                    (ui::card("Links", render_links_table(status)))
                    (ui::card("Connected users",
                        render_connected_users(activity.as_ref().map(|activity| &activity.value))
                    ))
                }
                (ui::card("Raft groups", render_raft_groups(status)))
            } @else {
                (ui::empty_state("No node has answered yet", html! {
                    "Check the addresses of the profile: " (ui::command(&page.command_line(&["profile", "show"])))
                }))
            }
        }
        p.terminal {
            "For a bug report, collect diagnostics without secrets: "
            (ui::command(&page.command_line(&["support-bundle"])))
        }
    };
    let view = View::new("Nodes", body).summary("The cluster works while a majority of its nodes is up.");
    Ok(view
        .actions(VERIFY_REPLICAS.form_for(&page).button(VERIFY_REPLICAS.label))
        .command(&["status", "--groups"])
        .live())
}

fn render_node_card(page: &Page, status: &GetStatusResponse, node: &NodeStatus) -> Markup {
    let is_drained = page.console.monitor.is_drained(node);
    let (tone, word) = node_state_label(node);
    let mut facts = vec![("Address", ui::text(&node.client_address))];
    if node.reachable {
        let (leads, lag) = status::leads_and_lag(status, node);
        facts.extend([
            ("Leads", html! { (count(leads as u64, "Raft group")) }),
            ("Lag", html! { (thousands(lag)) @if lag == 1 { " log entry" } @else { " log entries" } }),
            ("Disk", render_disk_usage(node)),
            ("Last fsync", html! { (format_duration(Duration::from_micros(node.last_fsync_us))) }),
            ("Up for", html! { (ui::rough_duration(node.uptime_ms)) }),
            ("Version", ui::text(&node.version)),
        ]);
        let days = node.certificates.iter().map(days_left).min();
        facts.extend(days.map(|days| ("Certificates", html! { "valid for " (count(days, "more day")) })));
    } else {
        let last_seen = page.console.monitor.last_seen_ms(node);
        facts.push(("Last seen", last_seen.map_or_else(|| html! { "before the console started" }, ui::time_ago)));
    }
    html! {
        section.card {
            h2 {
                (ui::text(&node.name)) " " (ui::badge(tone, word))
                @if is_drained { " " (ui::badge(Tone::Warning, "drained")) }
            }
            @for reason in node.not_ready.iter().chain([&node.disk_full]).filter(|reason| !reason.is_empty()) {
                (ui::notice(Tone::Warning, ui::text(reason)))
            }
            (ui::fact_list(&facts))
            div.buttons {
                @if is_drained {
                    (UNDRAIN.form_for(page).with("node", &node.name).button("Undrain"))
                } @else {
                    (DRAIN.form_for(page).with("node", &node.name).button("Drain"))
                }
                (REPLACE.form_for(page).with("node", &node.name).button("Replace"))
            }
        }
    }
}

/// Renders the used and the free space of a node's disk.
pub fn render_disk_usage(node: &NodeStatus) -> Markup {
    html! { (bytes(node.disk_used_bytes)) " used, " (bytes(node.disk_free_bytes)) " free" }
}

fn render_text_rows(rows: &[Vec<String>], columns: &[&str]) -> Markup {
    html! {
        @for row in rows {
            tr {
                @for (cell, column) in row.iter().zip(columns) {
                    td.number[column.starts_with('#')] { (ui::text(cell)) }
                }
            }
        }
    }
}

fn render_links_table(status: &GetStatusResponse) -> Markup {
    let columns = ["Between", "#Round trip", "#Packets lost"];
    let rows = status::link_rows(status);
    html! {
        @if rows.is_empty() {
            (ui::empty_state("No links", html! { "Links appear when two nodes are up." }))
        } @else {
            (ui::table("Links", &columns, render_text_rows(&rows, &columns)))
            p.help { "A message is acknowledged after one round trip between its leader and the nearest other node." }
        }
    }
}

fn render_connected_users(frame: Option<&Frame>) -> Markup {
    let columns = ["User", "#Connections", "#Subscriptions", "At nodes"];
    let rows = frame.map(|frame| frame.user_rows(USERS_MAX)).unwrap_or_default();
    html! {
        @if rows.is_empty() {
            (ui::empty_state("No users to show", html! { "Only admins of the cluster see who is connected." }))
        } @else {
            (ui::table("Connected users", &columns, render_text_rows(&rows, &columns)))
        }
    }
}

fn render_raft_groups(status: &GetStatusResponse) -> Markup {
    let columns =
        ["Group", "Leader", "#Term", "#Committed", "#Applied on each node", "#Rooms", "Replicas", "#Snapshot"];
    html! {
        (ui::table("Raft groups", &columns, render_text_rows(&status::group_rows(status), &columns)))
        p.help { "The group meta holds users and the list of rooms. Each other group is a shard with some rooms." }
    }
}
