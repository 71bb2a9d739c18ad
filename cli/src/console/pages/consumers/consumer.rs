//! The page of one consumer.

use maud::{Markup, html};
use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::v1::Consumer;

use super::actions::{CHANGE, PAUSE, REMOVE, RESUME, RETRY_NOW, REWIND, consumer_form, owner_unless_self};
use super::{count_in_progress, dead, format_oldest_age, status_badges};
use crate::base::exit::Result;
use crate::base::output::{count, thousands};
use crate::base::time::exact_duration;
use crate::console::page::{Page, View};
use crate::console::ui::{self, Tone};
use crate::operations::consumers::{of_owner, pick, with_workers};

/// Name of the query parameter that a consumer's page sends when it refreshes itself. The value is the number of dead
/// letters when the page was loaded. Such a refresh does not fetch their bodies again, because each can be 1 MiB.
const SHOWN_DEAD_LETTERS_QUERY_KEY: &str = "listed";

pub(super) async fn consumer_page(page: Page) -> Result<View> {
    let subject = page.subject()?;
    let name: ConsumerName = page.parameter("name")?;
    let owner: Option<Handle> = page.parse_query("owner")?;
    let client = of_owner(page.client().clone(), owner.as_ref());
    let consumer = pick(with_workers(&client, &subject, false).await?, &subject, &name)?;
    let listed: Option<u32> = page.parse_query(SHOWN_DEAD_LETTERS_QUERY_KEY)?;
    let page = page.without_parameter(SHOWN_DEAD_LETTERS_QUERY_KEY);
    let dead_letters = match listed {
        None => dead::render_dead_letters_card(&page, &client, &subject, &name, &consumer).await?,
        Some(_) => html! {},
    };

    let body = html! {
        div #consumer data-live {
            @if consumer.paused {
                (ui::notice(Tone::Warning, html! { p { "The consumer is paused, so its workers get no messages." } }))
            }
            (render_message_counts(&consumer))
            @if listed.is_some_and(|listed| listed != consumer.dead) {
                (ui::notice(Tone::Accent, html! {
                    p { "The dead letters have changed. " a href=(page.url()) { "Show the current ones" } }
                }))
            }
        }
        (dead_letters)
        div #consumer-settings.columns data-live {
            (ui::card("Position", render_position(&page, &consumer)))
            (ui::card("Settings", render_settings(&page, &consumer)))
        }
    };
    let mut command = vec!["consumer", "dead", "list", subject.as_str(), name.as_str()];
    command.extend(client.consumers_of().iter().flat_map(|owner| ["--owner", owner.as_str()]));
    let actions = html! {
        div #consumer-actions.buttons data-live {
            @if consumer.paused {
                (consumer_form(&RESUME, &page, &consumer).primary_button())
            } @else {
                (consumer_form(&PAUSE, &page, &consumer).button("Pause"))
            }
            (consumer_form(&REMOVE, &page, &consumer).button("Remove"))
        }
    };
    let view = View::new(name.as_str(), body).breadcrumb("Rooms", "rooms");
    let view = view.breadcrumb(subject.as_str(), format!("rooms/{subject}/consumers"));
    let summary = html! { "A consumer of " (ui::text(&consumer.user)) " in " (subject) };
    let updates = page.url_with(&[(SHOWN_DEAD_LETTERS_QUERY_KEY, &consumer.dead.to_string())]);
    Ok(view.summary(summary).actions(actions).command(&command).live_from(updates))
}

fn render_message_counts(consumer: &Consumer) -> Markup {
    html! {
        div.figures {
            (ui::figure("Backlog", thousands(consumer.undelivered), "Not delivered yet."))
            (ui::figure("In progress", thousands(count_in_progress(consumer)), "Held by workers."))
            (ui::figure("Waiting", thousands(consumer.waiting.into()), "Waiting for a retry or for their key."))
            (ui::figure("Dead letters", thousands(consumer.dead.into()), "Rejected, or failed too often."))
            (ui::figure("Oldest", format_oldest_age(consumer), "Age of the oldest unfinished message."))
        }
    }
}

fn render_position(page: &Page, consumer: &Consumer) -> Markup {
    let mut worker = vec!["consume", &consumer.subject, &consumer.name];
    match owner_unless_self(page, consumer) {
        "" => {}
        owner => worker.extend(["--owner", owner]),
    }
    let mut facts = vec![
        ("State", status_badges(consumer)),
        ("Next sequence", html! { (thousands(consumer.next_sequence)) }),
        ("Acknowledged or dead", html! { "everything before sequence " (thousands(consumer.acked_to)) }),
        ("Missed", html! { (count(consumer.missed, "message")) " deleted before an acknowledgement" }),
    ];
    facts.extend((consumer.missed_ms > 0).then(|| ("Last loss to retention", ui::time_ago(consumer.missed_ms))));
    if consumer.set_aside > 0 {
        let messages = count(consumer.set_aside, "message");
        facts.push(("Set aside", html! { (messages) " from outside the membership, which workers cannot decrypt" }));
    }
    facts.extend((consumer.retry_at_ms > 0).then(|| ("Next retry", ui::time_ago(consumer.retry_at_ms))));
    facts.push(("Start a worker", ui::command(&page.command_line(&worker))));
    html! {
        (ui::fact_list(&facts))
        div.buttons {
            (consumer_form(&REWIND, page, consumer).button(REWIND.label))
            @if consumer.waiting > 0 {
                (consumer_form(&RETRY_NOW, page, consumer).button("Retry waiting messages now"))
            }
        }
    }
}

fn render_settings(page: &Page, consumer: &Consumer) -> Markup {
    let settings = consumer.settings.unwrap_or_default();
    let ack_wait = exact_duration(settings.ack_wait_ms);
    let retry = exact_duration(settings.retry_ms);
    let or = |text: &str, instead: &str| ui::text(if text.is_empty() { instead } else { text });
    let facts = [
        ("Time to acknowledge", html! { (ack_wait) }),
        ("Maximum deliveries", html! { (thousands(settings.deliveries_max.into())) }),
        ("Maximum in progress", html! { (thousands(settings.unacked_max.into())) }),
        ("Delay before a retry", html! { (retry) ", doubled after each failure" }),
        ("Maximum rate", ui::text(&consumer.rate.unwrap_or_default().to_string())),
        ("Ordering key", or(&consumer.key_header, "none")),
        ("Shared with", or(&consumer.shared_with.join(", "), "nobody")),
    ];
    html! { (ui::fact_list(&facts)) div.buttons { (consumer_form(&CHANGE, page, consumer).button(CHANGE.label)) } }
}
