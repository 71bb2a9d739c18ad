//! The page that lists the agents, and shows whether each is running and what its inbox holds.

use std::cell::Cell;
use std::path::PathBuf;

use futures::future::join_all;
use maud::{Markup, html};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Consumer, Room};

use super::consumers::{self, count_in_progress, dead_letter_count_link};
use super::paging::paginate;
use crate::base::exit::{Failure, Result};
use crate::base::output::thousands;
use crate::base::parse;
use crate::console::action::{Action, Field, Values};
use crate::console::page::{Page, Permission, View};
use crate::console::route::{Routes, page_handler};
use crate::console::ui::{self, Tone};
use crate::operations::answers;
use crate::operations::envelope::{AgentRoom, INBOX_CONSUMER};
use crate::operations::{Summary, agents};

/// Number of agents per page. It is small because showing one agent needs several requests to the cluster.
const PAGE_SIZE: usize = 24;

const CREATE_AGENT: Action = Action {
    name: "agent-new",
    label: "Create agent",
    help: "Creates the agent's user, rooms, inbox and profile. You need the cluster's admin role, and become the \
           agent's owner. The result has the configuration for the agent's MCP client.",
    words: &["agent", "new"],
    fields: &[
        Field::argument("name", "Name").example("scout"),
        Field::option("out", "Directory for the identity file")
            .example(".")
            .help("The secret file is written on the console's machine, by default where the console was started."),
        Field::flag("plaintext", "Plaintext").help("The nodes can read the agent's tasks.").advanced(),
    ],
    check: Some(reject_tilde_directory),
    needs: Some(Permission::ClusterAdmin),
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let name = values.required("name", str::parse)?;
            let dir: PathBuf = values.optional("out", str::parse)?.unwrap_or_else(|| ".".into());
            Ok(Box::pin(agents::create(cx, &name, &dir, values.flag("plaintext"))).await?.summary())
        })
    })
};
const ASK_AGENT: Action = Action {
    name: "agent-ask",
    label: "Ask agent",
    help: "The task stays in the inbox until the agent takes it. An answer that comes later is under Answers to you.",
    words: &["agent", "ask"],
    fields: &[
        Field::argument("name", "Agent"),
        Field::text("task", "Task").required(true),
        Field::option("wait", "Time to wait for the answer").choice(&["1s", "30s", "2m"]).required(true),
    ],
    shows_bodies: true,
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let name = values.required("name", str::parse)?;
            let wait = values.required("wait", parse::positive_duration)?;
            let is_stored = Cell::new(false);
            let asking = agents::ask(cx, &name, values.input("task").into(), wait, || is_stored.set(true));
            let answer = match Box::pin(asking).await {
                // An error would invite the user to send the task twice.
                Err(failure) if is_stored.get() => {
                    let next = "do not send the task again; its answer will be under Answers to you";
                    return Ok(Summary::default().notify(failure.message).hint(next));
                }
                answer => answer?,
            };
            let summary = answer.summary();
            if answer.outcome.is_err() {
                cx.notify(&answer.text);
                summary.remarks.iter().for_each(|remark| cx.notify(remark.to_string()));
            }
            answer.outcome.map(|()| summary)
        })
    })
};

/// The actions on agents.
pub const ACTIONS: &[&Action] = &[&CREATE_AGENT, &ASK_AGENT];

/// Returns the route of the Agents page.
pub fn routes() -> Routes {
    Routes::new().route("/agents", page_handler(agents_page))
}

/// Rejects a directory that starts with `~`. No shell expands a form's values, so the tilde would become a directory
/// name.
fn reject_tilde_directory(values: &Values) -> Result<()> {
    let directory = values.get("out");
    if !directory.starts_with('~') {
        return Ok(());
    }
    let message = format!("create agent: found the directory {directory:?}, but the console does not expand ~");
    Err(Failure::usage(message).remedy("enter the full path"))
}

/// Renders the page of agents. It does not refresh itself, because checking whether an agent is running sends the agent
/// an empty message.
async fn agents_page(mut page: Page) -> Result<View> {
    page.look_up_cluster_role().await?;
    let agents: Vec<_> = agents::list(page.bus()).await?.into_iter().collect();
    let (shown, pager) = paginate(&page, &agents, PAGE_SIZE)?;
    let mut cards = Vec::new();
    for (name, announcements) in shown {
        cards.push(render_agent_card(&page, name, announcements.as_ref()));
    }
    let cards = join_all(cards).await;

    let body = html! {
        @if cards.is_empty() {
            (ui::empty_state("No agents yet", html! {
                p { "Create an agent, and give its profile to a program that speaks MCP, such as a language model." }
                p.buttons { (CREATE_AGENT.form_for(&page).primary_button()) }
            }))
        } @else {
            div.cards.few { @for card in cards { (card) } }
            (pager)
            p.help { "An agent is alive if a program was running as that agent when this page was loaded." }
        }
    };
    let view = View::new("Agents", body).summary("An agent is a program with an account and an inbox for tasks.");
    Ok(view.actions(CREATE_AGENT.form_for(&page).primary_button()).command(&["agent", "list"]))
}

async fn render_agent_card(page: &Page, name: &str, announcements: Option<&Room>) -> Markup {
    let (is_alive, announced_ms, inbox, answers) = tokio::join!(
        agents::is_running(page.bus(), name),
        agents::last_message_ms(page.client(), announcements),
        find_inbox_consumer(page, name),
        find_answers_room(page, name),
    );
    let conversation =
        |subject: &str, text: &str| html! { a.button href={ "rooms/" (subject) "/conversation" } { (text) } };

    let mut facts = match &inbox {
        Some(inbox) => vec![
            (
                "New tasks",
                html! { a href=(consumers::consumer_page_url(page, inbox)) { (thousands(inbox.undelivered)) } },
            ),
            ("In progress", html! { (thousands(count_in_progress(inbox))) }),
            ("Put off", html! { (thousands(inbox.waiting.into())) }),
            ("Given up", dead_letter_count_link(page, inbox)),
        ],
        None => vec![("Inbox", html! { span.muted { "visible to the agent's owner" } })],
    };
    if let Some(room) = announcements {
        let last = html! { @if let Some(ms) = announced_ms { "last " (ui::time_ago(ms)) } @else { "show" } };
        facts.push(("Announcements", html! { a href={ "rooms/" (room.subject) "/conversation" } { (last) } }));
    }
    let ask = ASK_AGENT.form_for(page).with("name", name).suggest("wait", if is_alive { "30s" } else { "1s" });
    html! {
        section.card {
            h2 {
                (ui::text(name)) " "
                @if is_alive { (ui::badge(Tone::Good, "alive")) } @else { (ui::badge(Tone::Neutral, "away")) }
            }
            (ui::fact_list(&facts))
            div.buttons {
                (ask.button("Ask"))
                @if let Some(inbox) = &inbox { (conversation(&inbox.subject, "Inbox")) }
                @if let Some(answers) = &answers { (conversation(answers.as_str(), "Answers to you")) }
            }
        }
    }
}

/// Looks up the consumer that delivers an agent's tasks. Returns `None` if the lookup fails or the user may not see it.
async fn find_inbox_consumer(page: &Page, agent: &str) -> Option<Consumer> {
    let found = page.client().list_consumers(Some(AgentRoom::In.of(agent).ok()?.into()), true).await.ok()?;
    found.consumers.into_iter().find(|consumer| consumer.user == agent && consumer.name == INBOX_CONSUMER)
}

/// Returns the subject of the room with an agent's answers to the user, if that room exists.
async fn find_answers_room(page: &Page, agent: &str) -> Option<Subject> {
    let subject = answers::subject(page.bus(), agent, page.client().identity().handle.as_str()).await.ok()?;
    page.client().room(&subject).await.is_ok().then_some(subject)
}
