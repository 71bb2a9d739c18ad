//! The frame around every page: navigation, the cluster's health, the heading and the result of the last action.

use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};
use maud::{DOCTYPE, Markup, html};

use super::action::Outcome;
use super::command::Command;
use super::monitor::Health;
use super::page::{Page, RESULT_KEY_PARAMETER, View};
use super::ui::{self, Tone};
use crate::operations::cluster::status::is_healthy;

/// An entry in the navigation sidebar.
struct SidebarSection {
    text: &'static str,
    /// The first path segments of the pages that belong to this section. The entry links to the first one.
    paths: &'static [&'static str],
    /// The section's icon, as an SVG path in a square of 20 by 20 units.
    icon: &'static str,
}

const SIDEBAR_SECTIONS: [SidebarSection; 8] = [
    SidebarSection { text: "Overview", paths: &["overview"], icon: "M2 11h4l2.5-7 3.5 12 2-5h4" },
    SidebarSection { text: "Nodes", paths: &["nodes"], icon: "M3 3.5h14v5H3zM3 11.5h14v5H3zM6 6h.5M6 14h.5" },
    SidebarSection { text: "Rooms", paths: &["rooms", "organization"], icon: "M3 4h14v10H9l-4 3v-3H3z" },
    SidebarSection { text: "Consumers", paths: &["consumers"], icon: "M3 11l2-7h10l2 7v5H3zM3 11h4l1 2h4l1-2h4" },
    SidebarSection { text: "Keys and locks", paths: &["state"], icon: "M4 9h12v8H4zM7 9V6a3 3 0 0 1 6 0v3M10 12v2" },
    SidebarSection {
        text: "Agents",
        paths: &["agents"],
        icon: "M4 7h12v9H4zM10 7V3M7.5 11v1M12.5 11v1M2 10v3M18 10v3",
    },
    SidebarSection {
        text: "People",
        paths: &["people", "invitations", "rights"],
        icon: "M10 3a3 3 0 1 0 0 6 3 3 0 0 0 0-6zM4 17c0-3 2.5-5 6-5s6 2 6 5",
    },
    SidebarSection { text: "Audit log", paths: &["audit"], icon: "M5 2.5h10v15H5zM8 6.5h4M8 10h4M8 13.5h2" },
];

/// Wraps `view` in the frame that all pages share, and returns the HTML document as a response.
pub fn respond_with_page(page: &Page, status: StatusCode, view: View) -> Response {
    let health = page.console.monitor.health();
    let outcome = page.query(RESULT_KEY_PARAMETER).and_then(|key| page.console.submissions.outcome(key));
    let command = Command { words: view.command.clone(), ..Command::default() };
    let refresh = if view.is_live { view.live_url.clone().unwrap_or_else(|| page.url()) } else { "health".into() };
    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (view.title) " · unibus" }
                base href={ (page.console.guard.root()) "/" };
                link rel="icon" href="assets/icon.svg";
                link rel="stylesheet" href="assets/console.css";
                script type="module" src="assets/console.js" {}
                script type="module" src="assets/messages.js" {}
            }
            body data-refresh=(refresh) {
                a.skip href={ (page.url()) "#content" } { "Skip to the content" }
                (render_sidebar(page, &health))
                main #content tabindex="-1" {
                    (render_cluster_problems(&health))
                    (render_heading(page, &view))
                    @if let Some(outcome) = outcome { (render_result_once(&outcome)) }
                    (view.body)
                    @if !command.words.is_empty() {
                        p.terminal { "In a terminal: " (ui::command(&command.line(&page.console.global))) }
                    }
                }
            }
        }
    };
    (status, Html(document.into_string())).into_response()
}

/// Renders the health badge and the problem notices, which the script refreshes while a page is open.
pub fn render_health_fragment(page: &Page) -> Markup {
    let health = page.console.monitor.health();
    html! { (health_badge(&health)) (render_cluster_problems(&health)) }
}

fn render_sidebar(page: &Page, health: &Health) -> Markup {
    let current = page.path.split('/').next().unwrap_or_default();
    let console = &page.console;
    html! {
        header.sidebar {
            a.brand href="overview" { img src="assets/icon.svg" alt="" width="26" height="26"; "unibus" }
            nav aria-label="Sections" {
                @for section in &SIDEBAR_SECTIONS {
                    a href=(section.paths[0]) aria-current=[section.paths.contains(&current).then_some("true")] {
                        svg viewBox="0 0 20 20" aria-hidden="true" { path d=(section.icon) {} }
                        (section.text)
                    }
                }
            }
            div.session {
                (health_badge(health))
                p {
                    "Signed in as " strong { (page.client().identity().handle) }
                    @if let Some(profile) = &console.global.profile { ", profile " (profile) }
                }
                @if console.is_read_only { (ui::badge(Tone::Neutral, "read-only")) " " }
                @if console.hides_bodies { (ui::badge(Tone::Neutral, "bodies hidden")) }
            }
        }
    }
}

fn health_badge(health: &Health) -> Markup {
    let (tone, words) = health.verdict();
    let link = if health.attention.items().is_empty() { "nodes" } else { "overview" };
    html! { p #health data-live { a href=(link) { (ui::badge(tone, &words)) } } }
}

fn render_cluster_problems(health: &Health) -> Markup {
    let (tone, words) = health.verdict();
    html! {
        div #problems data-live {
            @if let Some(failure) = &health.failure {
                (ui::failure(failure))
                @if let Some(status) = &health.status {
                    p.muted { "The figures of the cluster are from " (ui::time_ago(status.at_ms)) "." }
                }
            } @else if let Some(status) = health.status.as_ref().filter(|status| !is_healthy(&status.value)) {
                (ui::notice(tone, html! {
                    p { strong { (words) } }
                    ul {
                        @for node in status.value.nodes.iter().filter(|node| !node.reachable) {
                            li {
                                "Node " strong { (ui::text(&node.name)) } " at " (ui::text(&node.client_address))
                                " does not answer. Start " code { "unibus-node" } " on that host."
                                @if !health.is_down() {
                                    " If the host is lost for good, "
                                    a href="nodes" { "replace the node" } "."
                                }
                            }
                        }
                        @for problem in status.value.problems.iter().take(PROBLEMS_MAX) { li { (ui::text(problem)) } }
                    }
                    @if health.is_down() {
                        p {
                            "Messages are refused until a majority of the nodes is back. If their disks are lost for \
                             good, restore a backup: " (ui::command("unibus-node restore --help"))
                        }
                    }
                }))
            }
        }
    }
}

/// Maximum number of cluster problems listed at the top of every page. The Nodes page lists all of them.
const PROBLEMS_MAX: usize = 3;

fn render_heading(page: &Page, view: &View) -> Markup {
    // The tab `keys` is also current on the page `key`.
    let is_current = |link: &str| page.path.starts_with(link) || link.strip_suffix('s') == Some(&page.path);
    html! {
        div.heading {
            div {
                @if !view.breadcrumbs.is_empty() {
                    nav.trail aria-label="Breadcrumbs" {
                        @for (text, link) in &view.breadcrumbs { a href=(link) { (ui::text(text)) } }
                    }
                }
                h1 { (ui::text(&view.title)) }
                @if let Some(summary) = &view.summary { p.summary { (summary) } }
            }
            @if let Some(actions) = &view.actions { div.buttons { (actions) } }
        }
        @if !view.tabs.is_empty() {
            nav.tabs aria-label="Tabs" {
                @for (text, link) in &view.tabs {
                    a href=(link) aria-current=[is_current(link).then_some("true")] { (text) }
                }
            }
        }
    }
}

/// Renders the command line and the output of a finished action.
pub fn render_action_result(outcome: &Outcome) -> Markup {
    render_outcome(outcome, Tone::Good, "Done")
}

/// Renders the result of an action on the page that follows it. If the result has a secret, a reload omits its output.
fn render_result_once(outcome: &Outcome) -> Markup {
    if outcome.take_view() {
        return render_action_result(outcome);
    }
    html! {
        div #result role="status" {
            @if let Err(failure) = &outcome.result { (ui::failure(failure)) }
            (ui::notice(Tone::Neutral, html! {
                p { "The output of " (ui::command(&outcome.line)) " is secret, and is shown only once." }
            }))
        }
    }
}

/// Renders the command line and the output of a dry run, and repeats its removals in a notice of their own.
pub fn render_dry_run(outcome: &Outcome) -> Markup {
    let changes = outcome.result.iter().flat_map(|summary| &summary.lines);
    let removals: Vec<&str> = changes.filter_map(|change| change.strip_prefix("- ")).collect();
    html! {
        (render_outcome(outcome, Tone::Neutral, "Dry run"))
        @if !removals.is_empty() {
            (ui::notice(Tone::Bad, html! {
                p { "The changes remove:" }
                ul { @for removal in &removals { li { strong { (ui::text(removal)) } } } }
            }))
        }
    }
}

fn render_outcome(outcome: &Outcome, tone_of_success: Tone, success: &str) -> Markup {
    let Outcome { line, messages, result, .. } = outcome;
    let summary = result.as_ref().cloned().unwrap_or_default();
    let remarks = messages.iter().cloned().chain(summary.remarks.iter().map(ToString::to_string));
    let (tone, verdict) = match result.as_ref().map(|summary| summary.exit) {
        Ok(0) => (tone_of_success, success.to_owned()),
        Ok(code) => (Tone::Warning, format!("Ended with exit code {code}")),
        Err(_) => (Tone::Neutral, "Output".to_owned()),
    };
    html! {
        div #result role="status" {
            @if let Err(failure) = result { (ui::failure(failure)) }
            @if result.is_ok() || !messages.is_empty() {
                (ui::notice(tone, html! {
                    p { strong { (verdict) } " " (ui::command(line)) }
                    @if !summary.lines.is_empty() { pre { (ui::lines(&summary.lines.join("\n"))) } }
                    @for message in remarks { p.said { (ui::lines(&message)) } }
                }))
            }
        }
    }
}
