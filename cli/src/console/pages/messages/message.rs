//! The page of one stored message, which shows its body, headers and origin and offers a download.

use axum::response::Response;
use maud::{Markup, html};
use unibus_client::Received;
use unibus_client::e2e::Opened;

use super::actions::ERASE;
use super::format::{Format, Formatted};
use super::{require_visible_bodies, row};
use crate::base::exit::Result;
use crate::base::output::bytes;
use crate::base::parse::MessagePlace;
use crate::console::page::{Page, View, link};
use crate::console::route;
use crate::console::ui::{self, Tone};
use crate::http::attachment;
use crate::operations::explain::Explanation;
use crate::operations::stored;
use crate::session::During;

fn parse_message_place(page: &Page) -> Result<MessagePlace> {
    Ok(MessagePlace { subject: page.subject()?, sequence: page.parameter("sequence")? })
}

/// Renders the page of a message.
pub async fn message_page(page: Page) -> Result<View> {
    let place = parse_message_place(&page)?;
    let step = format!("read message {place}");
    let opened = stored::message(page.bus(), &place, &step).await?;
    let explanation = Explanation::of(page.bus(), &opened, &step).await?;
    let Opened { message, refusal, .. } = &opened;
    let subject = place.subject.as_str();
    let sequence = place.sequence.to_string();

    let body = html! {
        @if refusal.is_some() {
            (ui::notice(Tone::Warning, html! {
                p { strong { "This device cannot read the message" } }
                p.said { (ui::lines(&explanation.words)) }
            }))
        } @else {
            (render_content_card(&page, message))
        }
        div.columns {
            (ui::card("Origin", render_origin(&page, &opened, &explanation)))
            (ui::card("Headers", render_headers(&page, message)))
        }
    };
    let list = format!("rooms/{subject}/messages");
    let actions = html! {
        a.button href=(link(&list, &[("before", &place.sequence.sequence().0.saturating_add(1).to_string())])) {
            "Show in the list"
        }
        @if !page.console.hides_bodies {
            a.button href=(link(&format!("rooms/{subject}/conversation"), &[("reply", &sequence)])) { "Reply" }
            @if refusal.is_none() { a.button href={ (row::message_url(message)) "/download" } { "Download" } }
        }
        (ERASE.form_for(&page).with("subject", subject).with("sequence", &sequence).button("Erase"))
    };

    let view = View { title: format!("Message {sequence}"), ..View::of_room(&place.subject, body) };
    let view = view.breadcrumb(subject, list).actions(actions);
    Ok(match (refusal, message.blob()) {
        (Some(_), _) => view.command(&["explain", subject, &sequence]),
        (None, Some(_)) => view.command(&["blob", "get", &place.to_string()]),
        (None, None) => view.command(&["sub", subject, "--from", &sequence, "--count", "1", "--raw"]),
    })
}

fn render_content_card(page: &Page, message: &Received) -> Markup {
    if let Some(file) = message.blob() {
        return ui::card("File", html! { p { (row::render_file_link(page, message, &file)) } });
    }
    if page.console.hides_bodies || message.body.is_empty() {
        return ui::card("Body", html! { p { (ui::body(page, &message.body, 0)) } });
    }

    let formats = Format::suitable_for(&message.body);
    let chosen = formats.iter().find(|format| page.query("as") == Some(format.name())).unwrap_or(&formats[0]);
    let Formatted { text, is_truncated } = chosen.apply(&message.body);
    let content = html! {
        div.buttons.formats {
            @for format in formats {
                a.button href=(page.url_with(&[("as", format.name())]))
                    aria-current=[(format == chosen).then_some("true")]
                { (format.name()) }
            }
            span.muted {
                (bytes(message.body.len() as u64))
                @if is_truncated { ". Only the beginning is shown; the download has all of it." }
            }
        }
        // Browsers drop one line feed at the beginning of the element.
        pre.content.hex[*chosen == Format::Hex] role="group" aria-label="Body" tabindex="0" { "\n" (ui::lines(&text)) }
    };
    ui::card("Body", content)
}

fn render_origin(page: &Page, Opened { message, refusal, .. }: &Opened, explanation: &Explanation) -> Markup {
    let protection = match refusal {
        Some(refusal) => ui::badge(Tone::Warning, refusal.as_str()),
        None if message.is_unverified() => ui::badge(Tone::Warning, "from a guest, for whom only the nodes vouch"),
        None if explanation.was_sealed => ui::badge(Tone::Good, "encrypted, signature verified"),
        None if explanation.is_signed => ui::badge(Tone::Good, "signature verified"),
        None => ui::badge(Tone::Neutral, "not signed"),
    };
    let id = match &message.id {
        Some(id) => ui::body(page, id.as_bytes(), usize::MAX),
        None => html! { span.muted { "none" } },
    };
    html! {
        (ui::fact_list(&[
            ("Sender", row::render_sender(message)),
            ("Id", id),
            ("Device", html! { code { (message.device) } }),
            ("Stored", html! { (ui::time(message.time_ms)) span.muted { ", " (ui::time_ago(message.time_ms)) } }),
            ("Producer", html! { code { (message.producer) } span.muted { ", number " (message.number) } }),
            ("Protection", protection),
        ]))
        @if refusal.is_none() && !message.is_unverified() {
            p.help { "The message is " (ui::text(&explanation.words)) "." }
        }
    }
}

fn render_headers(page: &Page, message: &Received) -> Markup {
    let rows = html! {
        @for header in &message.headers {
            tr {
                td { span.body { (ui::text(&header.name)) } }
                td { (ui::body(page, header.value.as_bytes(), usize::MAX)) }
            }
        }
    };
    html! {
        @if message.headers.is_empty() {
            p.muted { "The message has no headers." }
        } @else {
            (ui::table("Headers", &["Name", "Value"], rows))
        }
    }
}

/// Serves a download: the file that a message refers to or, for an ordinary message, its body.
pub async fn download_message(page: Page) -> Response {
    build_download_response(&page).await.unwrap_or_else(|failure| route::error_page(&page, &failure))
}

async fn build_download_response(page: &Page) -> Result<Response> {
    let place = parse_message_place(page)?;
    let step = format!("download {place}");
    require_visible_bodies(page, &step)?;
    let message = stored::message(page.bus(), &place, &step).await?.into_message().during(&step)?;
    if let Some(file) = page.bus().file_of(&message).during(&step)? {
        return attachment::of_file(file).await.during(&step);
    }
    let extension = match Format::suitable_for(&message.body)[0] {
        Format::Json => "json",
        Format::Text => "txt",
        Format::Hex => "bin",
    };
    Ok(attachment::of_bytes(&format!("{}-{}.{extension}", place.subject, place.sequence), message.body))
}
