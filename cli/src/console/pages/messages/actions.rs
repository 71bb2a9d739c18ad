//! The commands that the pages of messages offer.

use maud::{Markup, html};

use super::OpenRoom;
use crate::console::action::{Action, Effect, Field};
use crate::console::page::Page;

const SUBJECT: Field = Field::argument("subject", "Room");
const HEADERS: Field = Field::option("header", "Headers")
    .repeated()
    .example("trace-id:7f3a")
    .help("One name:value on each line. The nodes can read headers, also in an encrypted room.");

const PUBLISH: Action = Action {
    name: "publish",
    label: "Publish",
    help: "Sends one message of up to 1 MiB to the room.",
    words: &["pub"],
    fields: &[
        SUBJECT,
        Field::text("body", "Message"),
        HEADERS,
        Field::option("id", "Id").advanced().example("order-17").help("The room stores only one message with this id."),
        Field::option("ttl", "Time to live").advanced().example("10m").help("An expired message is not delivered."),
    ],
    ..Action::DEFAULT
};
pub const SAY: Action = Action {
    name: "say",
    label: "Send",
    help: "Sends a message to the conversation.",
    words: &["pub"],
    fields: &[SUBJECT, Field::text("body", "Your message").required(true), HEADERS],
    ..Action::DEFAULT
};
const UPLOAD: Action = Action {
    name: "blob-put",
    label: "Upload file",
    help: "Stores a file in the room. The console takes files of up to 16 MiB, and the command takes any size.",
    words: &["blob", "put"],
    fields: &[
        SUBJECT,
        Field::file("file", "File"),
        Field::file_name("name", "Name").help("By default, the file keeps its own name."),
        Field::option("id", "Id").advanced().example("report-may").help("The room stores only one file with this id."),
    ],
    ..Action::DEFAULT
};
const REQUEST: Action = Action {
    name: "request",
    label: "Send request",
    help: "Sends a request to one of the programs that serve the room, and shows its reply.",
    words: &["request"],
    fields: &[SUBJECT, Field::text("body", "Request")],
    shows_bodies: true,
    ..Action::DEFAULT
};
pub const ERASE: Action = Action {
    name: "message-erase",
    label: "Erase message",
    help: "Erases one message for every reader. Earlier backups, and programs that have received it, still have it.",
    words: &["room", "erase"],
    fields: &[SUBJECT, Field::argument("sequence", "Sequence")],
    effect: Effect::Destroys,
    next: Some(|values| format!("rooms/{}/messages", values.get("subject"))),
    ..Action::DEFAULT
};

/// The actions of these pages.
pub const ACTIONS: &[&Action] = &[&PUBLISH, &SAY, &UPLOAD, &REQUEST, &ERASE];

/// The buttons above a list of messages. Their forms return to the newest messages.
pub fn of_list(page: &Page, room: &OpenRoom) -> Markup {
    let form = |action: &'static Action| action.on(page).with("subject", &room.subject).back_to(room.path("messages"));
    html! {
        @if room.is_stored() {
            (form(&UPLOAD).button(UPLOAD.label))
            (form(&PUBLISH).primary())
        } @else {
            (form(&REQUEST).button(REQUEST.label))
            (form(&PUBLISH).with("id", "").with("ttl", "").primary())
        }
    }
}

/// The button that uploads a file, if the room can store one.
pub fn upload(page: &Page, room: &OpenRoom) -> Markup {
    let form = UPLOAD.on(page).with("subject", &room.subject).back_to(room.path("conversation"));
    html! { @if room.is_stored() { (form.button(UPLOAD.label)) } }
}
