//! The actions on messages: publishing, uploading, sending a request and erasing.

use maud::{Markup, html};
use unibus_proto::subject::Subject;

use super::ViewedRoom;
use crate::base::exit::Result;
use crate::base::output::preview;
use crate::base::parse;
use crate::console::action::{Action, Effect, Field, Values};
use crate::console::page::{Page, Permission, link};
use crate::operations::files::{self, FileUpload};
use crate::operations::publish::{PublishOptions, PublishRun};
use crate::operations::request::request;
use crate::operations::rooms::delete;
use crate::operations::{Context, Summary};
use crate::session::{bus, publisher_on};

/// Name of the hidden form value that holds the thread in which a file is uploaded.
const THREAD_FIELD: &str = "_thread";
const SUBJECT: Field = Field::argument("subject", "Room");
const HEADERS: Field =
    Field::option("header", "Headers").repeated().example("trace-id:7f3a").help("One name:value on each line.");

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
    needs: Some(Permission::Publish),
    ..Action::with_run(|cx, values| Box::pin(publish(cx, values)))
};
pub const SEND_TO_CONVERSATION: Action = Action {
    name: "say",
    label: "Send",
    help: "Sends a message to the conversation.",
    words: &["pub"],
    fields: &[SUBJECT, Field::text("body", "Your message").required(true), HEADERS],
    needs: Some(Permission::Publish),
    ..Action::with_run(|cx, values| Box::pin(publish(cx, values)))
};
const UPLOAD_FILE: Action = Action {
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
    needs: Some(Permission::Publish),
    ..Action::with_run(|cx, values| Box::pin(put_file(cx, values)))
};
const SEND_REQUEST: Action = Action {
    name: "request",
    label: "Send request",
    help: "Sends a request to one of the programs that serve the room, and shows its reply.",
    words: &["request"],
    fields: &[SUBJECT, Field::text("body", "Request")],
    shows_bodies: true,
    needs: Some(Permission::Publish),
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let subject = values.required("subject", str::parse)?;
            let reply = request(cx, &subject, values.input("body").into(), true, |_| {}).await?;
            let text = std::str::from_utf8(&reply.body).map_or_else(|_| preview(&reply.body, None), str::to_owned);
            Ok(Summary::line(text).hint(format!("{} has replied", reply.user)))
        })
    })
};
pub const ERASE: Action = Action {
    name: "message-erase",
    label: "Erase message",
    help: "Erases one message for every reader. Earlier backups, and programs that have received it, still have it.",
    words: &["room", "erase"],
    fields: &[SUBJECT, Field::argument("sequence", "Sequence")],
    effect: Effect::Destroys,
    needs: Some(Permission::Manage),
    next: Some(|values| format!("rooms/{}/messages", values.get("subject"))),
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let subject = values.required("subject", str::parse)?;
            Ok(delete::erase(cx, &subject, values.required("sequence", str::parse)?).await?.summary())
        })
    })
};

/// The actions that the message pages offer.
pub const ACTIONS: &[&Action] = &[&PUBLISH, &SEND_TO_CONVERSATION, &UPLOAD_FILE, &SEND_REQUEST, &ERASE];

async fn publish(cx: &Context, values: &Values) -> Result<Summary> {
    let input = PublishOptions {
        headers: values.repeated(HEADERS.name, parse::header)?,
        id: values.optional("id", parse::message_id)?,
        ttl: values.optional("ttl", parse::positive_duration)?,
        ..PublishOptions::to(values.required("subject", str::parse)?)
    };
    let mut flow = PublishRun::open(cx, &input, |_| {}).await?;
    let ended = flow.send_one(values.input("body").into()).await;
    let report = flow.finish(ended).await;
    report.verdict(&input, cx.again())?;
    Ok(report.summary(&input, cx.again()))
}

async fn put_file(cx: &Context, values: &Values) -> Result<Summary> {
    let subject: Subject = values.required("subject", str::parse)?;
    let id = values.optional("id", parse::message_id)?.map(Into::into);
    let name = Some(values.get("name")).filter(|name| !name.is_empty()).or(values.file_name()).unwrap_or_default();
    let content = values.input("file");
    let step = format!("put a file into {subject}");
    let thread = Some(values.get(THREAD_FIELD)).filter(|thread| !thread.is_empty());
    let input = FileUpload { subject: &subject, name, id, size: Some(content.len() as u64), thread, step: &step };

    let bus = bus(cx.client.clone())?;
    let publisher = publisher_on(&bus, &subject, |publisher| publisher).await?;
    Ok(files::put(&bus, &publisher, input, &content[..], drop).await?.summary())
}

/// Renders the buttons above a list of messages. After each action, the browser returns to the newest messages.
pub fn render_list_buttons(page: &Page, room: &ViewedRoom) -> Markup {
    let form =
        |action: &'static Action| action.form_for(page).with("subject", &room.subject).back_to(room.path("messages"));
    html! {
        @if room.is_stored() {
            (form(&UPLOAD_FILE).button(UPLOAD_FILE.label))
            (form(&PUBLISH).primary_button())
        } @else {
            (form(&SEND_REQUEST).button(SEND_REQUEST.label))
            (form(&PUBLISH).with("id", "").with("ttl", "").primary_button())
        }
    }
}

/// Renders the button that uploads a file to the conversation or its open thread, or nothing if the room is ephemeral.
pub fn render_upload_button(page: &Page, room: &ViewedRoom) -> Markup {
    let thread = page.query("thread").unwrap_or_default();
    let back = link(&room.path("conversation"), &[("thread", thread)]);
    let form = UPLOAD_FILE.form_for(page).with("subject", &room.subject).with(THREAD_FIELD, thread).back_to(back);
    html! { @if room.is_stored() { (form.button(UPLOAD_FILE.label)) } }
}
