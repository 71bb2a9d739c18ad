//! The list of rooms, and the [`members`], [`readers`] and [`settings`] of each.

mod members;
mod readers;
mod settings;

use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use maud::{Markup, html};
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::Room;

pub(super) use self::settings::make_position_absolute;
use crate::base::exit::Result;
use crate::base::output::{bytes, thousands};
use crate::console::action::{Action, Field, Values};
use crate::console::page::{Page, View, link};
use crate::console::route::{Routes, error_page, page_handler};
use crate::console::ui::{self, Tone};
use crate::operations::rooms::own_rooms::is_scratch_room;
use crate::operations::rooms::settings::{NewRoom, create};
use crate::operations::rooms::{self, RoomPage, describe_retention, role_name};

/// Number of rooms per page.
const PAGE_SIZE: u32 = 50;

/// The form field that names the room on which an action works.
pub const SUBJECT: Field = Field::argument("subject", "Room");

const CREATE: Action = Action {
    name: "room-create",
    label: "Create room",
    help: "You become the room's admin. By default, a room is encrypted and keeps its messages forever.",
    words: &["room", "create"],
    fields: &[
        Field::argument("subject", "Name")
            .example("ops.deploys")
            .help("Parts of letters, digits, _ and -, separated by dots. A room cannot be renamed."),
        Field::flag("share-history", "Let new members read earlier messages"),
        settings::RETAIN.example("all"),
        settings::RETAIN_AGE.advanced(),
        settings::RETAIN_BYTES.advanced(),
        settings::RETAIN_MESSAGES.advanced(),
        settings::ID_WINDOW.advanced(),
        Field::flag("private", "Private").help("The spare admin is not added, and cannot rescue the room.").advanced(),
        Field::flag("guests", "Let guests publish").help(settings::GUESTS_HELP).advanced(),
        Field::flag("forward-secret", "Forward-secret").help(settings::FORWARD_SECRET_HELP).advanced(),
        Field::flag("ephemeral", "Ephemeral")
            .help("Nothing is stored: only current subscribers get a message.")
            .advanced(),
        Field::flag("plaintext", "Plaintext").help("The nodes can read the messages.").advanced(),
        Field::flag("sign", "Signed").help("The nodes cannot forge the messages of a plaintext room.").advanced(),
    ],
    next: Some(|values| room_tab_link(values, "messages").unwrap_or_else(|| "rooms".into())),
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let input = NewRoom {
                subject: values.required("subject", str::parse)?,
                plaintext: values.flag("plaintext"),
                sign: values.flag("sign"),
                ephemeral: values.flag("ephemeral"),
                share_history: values.flag("share-history"),
                forward_secret: values.flag("forward-secret"),
                guests: values.flag("guests"),
                private: values.flag("private"),
                retain: settings::parse_retention(values)?,
            };
            Ok(Box::pin(create(cx, input)).await?.summary())
        })
    })
};

/// The actions on rooms and their members.
pub const ACTIONS: &[&Action] = &[
    &CREATE,
    &members::ADD,
    &members::CHANGE_ROLE,
    &members::SHARE_KEYS,
    &members::REMOVE,
    &settings::CHANGE_RETENTION,
    &settings::CHANGE_ACCESS,
    &settings::PURGE,
    &settings::REMOVE,
];

/// Returns the routes of the room list, and of each room's Members and Settings pages.
pub fn routes() -> Routes {
    Routes::new()
        .route("/rooms", page_handler(rooms_page))
        .route("/rooms/{subject}", get(redirect_to_messages))
        .route("/rooms/{subject}/members", page_handler(members::members_page))
        .route("/rooms/{subject}/readers", page_handler(readers::readers_page))
        .route("/rooms/{subject}/settings", page_handler(settings::settings_page))
}

/// Returns the link to a tab of the room in the form's subject field, or `None` if the field holds a filter.
pub fn room_tab_link(values: &Values, tab: &str) -> Option<String> {
    values.get(SUBJECT.name).parse::<Subject>().ok().map(|subject| format!("rooms/{subject}/{tab}"))
}

async fn redirect_to_messages(page: Page) -> Response {
    match page.subject() {
        Ok(subject) => Redirect::to(&format!("{}/rooms/{subject}/messages", page.console.guard.root())).into_response(),
        Err(failure) => error_page(&page, &failure),
    }
}

async fn rooms_page(page: Page) -> Result<View> {
    let mut command = vec!["room", "list"];
    command.extend(page.query("filter"));
    command.push("--all");

    let list = match page.parse_query::<SubjectFilter>("filter") {
        Ok(filter) => {
            let after = page.query("after").unwrap_or_default().to_owned();
            // Test rooms are listed too: skipping those of a large benchmark would take thousands of requests per page.
            match rooms::page(page.client(), filter.as_ref(), after, PAGE_SIZE, true).await {
                Ok(found) => render_room_list(&page, filter.as_ref(), &found),
                // The token of a page names a room, which may have been removed since.
                Err(failure) if page.query("after").is_some() => html! {
                    (ui::failure(&failure))
                    (ui::pager(&[("First page", Some(page.url_with(&[("after", "")])))]))
                },
                Err(failure) => return Err(failure),
            }
        }
        Err(failure) => ui::failure(&failure.remedy("enter the name of a room, or a filter such as ops.>")),
    };
    let body = html! {
        form.toolbar action="rooms" role="search" {
            div.field.grow {
                label.hidden for="filter" { "Filter" }
                input #filter type="search" name="filter" value=[page.query("filter")] autocapitalize="none"
                    spellcheck="false" placeholder="Filter, such as ops.> or *.errors";
            }
            button.button { "Filter" }
        }
        (list)
    };
    let actions =
        html! { a.button href="organization" { "Export and apply" } (CREATE.form_for(&page).primary_button()) };
    let view = View::new("Rooms", body).summary("A room holds messages in order, for its members.");
    Ok(view.actions(actions).command(&command))
}

fn render_room_list(page: &Page, filter: Option<&SubjectFilter>, found: &RoomPage) -> Markup {
    let columns = ["Room", "Kind", "Keeps", "#Last sequence", "#Size", "#Members", "Your role"];
    let first = page.query("after").map(|_| page.url_with(&[("after", "")]));
    let next = (!found.token.is_empty()).then(|| page.url_with(&[("after", &found.token)]));
    html! {
        @if !found.rooms.is_empty() {
            (ui::table("Rooms", &columns, html! { @for room in &found.rooms { (render_room_row(room)) } }))
        } @else if first.is_some() {
            (ui::empty_state("No more rooms", html! { "The previous page was the last one." }))
        } @else if let Some(filter) = filter {
            (ui::empty_state("No room that you may use matches this filter", html! {
                p { code { "*" } " stands for one part of a name, and " code { ">" } " for all further parts." }
                @if let Some(subject) = filter.as_subject() {
                    @let below = format!("{subject}.>");
                    p.buttons { a.button href=(link("rooms", &[("filter", &below)])) { "Try " (below) } }
                }
            }))
        } @else {
            (ui::empty_state("No rooms yet", html! {
                p { "Create a room, or ask the admin of a room to add you." }
                p.buttons { (CREATE.form_for(page).primary_button()) }
            }))
        }
        (ui::pager(&[("First page", first), ("Next", next)]))
    }
}

fn render_room_row(room: &Room) -> Markup {
    let policy = room.policy.unwrap_or_default();
    html! {
        tr {
            td { a href={ "rooms/" (room.subject) "/messages" } { (ui::text(&room.subject)) } }
            td { (badges(room)) }
            td { @if policy.persist { (describe_retention(&policy, room.until_acked)) } @else { "nothing" } }
            td.number { (thousands(room.head)) }
            td.number { (bytes(room.size_bytes)) }
            td.number { (thousands(room.members.into())) }
            td { (role_name(room.own_role())) }
        }
    }
}

/// Renders badges for a room's properties, such as encrypted, ephemeral or work queue.
pub fn badges(room: &Room) -> Markup {
    let policy = room.policy.unwrap_or_default();
    let traits = [
        (policy.sign, "signed"),
        (!policy.persist, "ephemeral"),
        (room.until_acked, "work queue"),
        (room.guests, "guests"),
        (is_scratch_room(&room.subject), "test room"),
    ];
    html! {
        @if policy.encrypt { (ui::badge(Tone::Accent, "encrypted")) } @else { (ui::badge(Tone::Neutral, "plaintext")) }
        @for (applies, word) in traits { @if applies { " " (ui::badge(Tone::Neutral, word)) } }
    }
}
