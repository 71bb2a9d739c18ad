//! The page of one key, with its value and history. Its actions succeed only if the key still has the displayed
//! revision.

use axum::response::Response;
use futures::FutureExt;
use futures::future::BoxFuture;
use maud::{Markup, html};
use unibus_client::state::{Change, Entry, History, RoomState, StateKind};
use unibus_proto::code::ErrorCode;
use unibus_proto::limits::STATE_VALUE_BYTES_MAX;

use super::listing::{render_expiry, unreadable_badge};
use super::{SUBJECT, subject_of};
use crate::base::exit::{Failure, Result};
use crate::base::input::{assigned_name, has_stray_newline};
use crate::base::output::bytes;
use crate::base::parse;
use crate::base::time::exact_duration;
use crate::base::warning::WarningCode;
use crate::console::action::{Action, Conflict, Effect, Field, Form, Question, Values};
use crate::console::page::{Page, Permission, View, link};
use crate::console::route;
use crate::console::ui::{self, Tone};
use crate::http::attachment;
use crate::operations::state::{self, Conditions, StateSource, failure, keys, state_of};
use crate::operations::{Context, Summary};
use crate::session::During;

/// Maximum number of changes that a key's history shows.
const HISTORY_CHANGES_MAX: usize = 20;
/// Maximum number of characters shown of each earlier value in a key's history.
const OLD_VALUE_CHARACTERS_MAX: usize = 2_000;

pub const KEY: Field = Field::argument("key", "Key").example("db/password");
pub const VALUE: Field = Field::text("value", "Value").help("Stored as typed: spaces and line breaks are kept.");
pub const TTL: Field = Field::option("ttl", "Time to live")
    .help("Such as 30s or 1h from now, or keep for the key's current expiry. Without one, the key never expires.");
const REVISION: Field = Field::option("if-revision", "Revision").required(true);

pub const EDIT: Action = Action {
    name: "key-edit",
    label: "Save value",
    help: "Replaces the value, unless somebody else has changed the key since its page was loaded.",
    words: &["kv", "put"],
    fields: &[SUBJECT, KEY, VALUE, TTL, REVISION],
    conflict: Some(look_up_other_change),
    needs: Some(Permission::Publish),
    ..Action::with_run(|cx, values| {
        Box::pin(async move { put_key(cx, values, values.required("if-revision", parse::number)?).await })
    })
};
pub const UPLOAD: Action = Action {
    name: "key-upload",
    label: "Upload value",
    help: "Replaces the value with the exact bytes of a file, unless somebody else has changed the key since its page \
           was loaded.",
    fields: &[SUBJECT, KEY, Field::file("value", "File").help("At most 64 KiB."), TTL, REVISION],
    ..EDIT
};
pub const DELETE: Action = Action {
    name: "key-delete",
    label: "Delete key",
    help: "Deletes the key, unless somebody else has changed it since its page was loaded.",
    words: &["kv", "delete"],
    fields: &[SUBJECT, KEY, REVISION],
    effect: Effect::Destroys,
    confirm: Some(|values| Question {
        consequence: format!("key {:?} of {} will be deleted", values.get("key"), values.get("subject")),
        name: values.get("key").trim().into(),
    }),
    next: Some(|values| format!("rooms/{}/keys", values.get("subject"))),
    needs: Some(Permission::Publish),
    ..Action::with_run(|cx, values| Box::pin(delete_key(cx, values)))
};

/// Stores the form's value if the key is at `revision`. Revision 0 means that the key must not exist.
pub async fn put_key(cx: &Context, values: &Values, revision: u64) -> Result<Summary> {
    let subject = subject_of(values)?;
    let put = keys::PutKey {
        name: values.required("key", parse::state_name(StateKind::Key))?,
        value: values.input("value"),
        ttl: values.optional("ttl", keys::Ttl::parse)?,
        conditions: Conditions { if_revision: Some(revision), fence: None },
    };
    let mut warnings = Vec::new();
    if assigned_name(&put.name).is_some() {
        let message = "the key looks like NAME=VALUE, and keys are never encrypted; the value has its own field";
        warnings.push(WarningCode::AssignmentAsKey.with(message));
    }
    if has_stray_newline(&put.value) {
        warnings.push(WarningCode::UntrimmedValue.with("the value ends with a newline, which is stored with it"));
    }
    cx.warn_or_refuse(warnings)?;
    let name = put.name.clone();
    let stored = keys::put(StateSource::Direct(&cx.client, &subject), put).await;
    let stored = stored.map_err(|refused| explain_conflict(refused.into(), &name, revision))?;
    let summary = Summary::line(format!("stored key {name:?} as revision {}", stored.revision));
    Ok(stored.warning("the time to live `keep`").into_iter().fold(summary, Summary::warn))
}

/// Rewords the failure of a write that expected the key `name` at `revision`, if the key has another one.
fn explain_conflict(failure: Failure, name: &str, revision: u64) -> Failure {
    if failure.code != "CONDITION_FAILED" {
        return failure;
    }
    let found = if revision == 0 { "already exists" } else { "was changed since its page was loaded" };
    Failure { message: format!("key {name:?} {found}; your value was not stored"), remedy: None, ..failure }
}

/// Looks up the change that has kept the form's value from being stored.
fn look_up_other_change<'a>(page: &'a Page, values: &'a Values) -> BoxFuture<'a, Result<Conflict>> {
    let look_up = async {
        let subject = subject_of(values)?;
        let entry = state::get(StateSource::Direct(page.client(), &subject), StateKind::Key, values.get("key")).await?;
        let change = html! {
            @if let Some(entry) = &entry {
                p { (ui::text(&entry.user)) " wrote this value at " (ui::time(entry.time_ms)) ":" }
                p {
                    @if let Ok(value) = entry.value() { (ui::body(page, value, OLD_VALUE_CHARACTERS_MAX)) }
                    (unreadable_badge(entry))
                }
                p { "Submit the form again to replace it." }
            } @else {
                p { "The key was deleted, or has expired. Submit the form again to create it." }
            }
        };
        Ok(Conflict { notice: ui::notice(Tone::Warning, change), revision: entry.map_or(0, |entry| entry.revision) })
    };
    look_up.boxed()
}

async fn delete_key(cx: &Context, values: &Values) -> Result<Summary> {
    let subject = subject_of(values)?;
    let name = values.required("key", parse::state_name(StateKind::Key))?;
    let conditions = Conditions { if_revision: Some(values.required("if-revision", parse::number)?), fence: None };
    let deleted = keys::delete(StateSource::Direct(&cx.client, &subject), &name, conditions).await?;
    Ok(Summary::line(match deleted.revision {
        0 => format!("room {subject} had no key {name:?}"),
        _ => format!("deleted key {name:?} of room {subject}"),
    }))
}

/// Returns the URL of the page of the key `name` in the room `subject`.
pub fn key_page_url(subject: &str, name: &str) -> String {
    link(&format!("rooms/{subject}/key"), &[("name", name)])
}

/// The key-value entry that a page shows. The query parameter `name` selects it.
struct ViewedKey<'a> {
    page: &'a Page,
    state: RoomState,
    name: &'a str,
    /// The key's current entry, or `None` if the key does not exist.
    entry: Option<Entry>,
}

impl<'a> ViewedKey<'a> {
    async fn read(page: &'a Page) -> Result<Self> {
        let subject = page.subject()?;
        let name = page.query("name").unwrap_or_default();
        let state = state_of(page.client(), &subject).await?;
        let entry = state.get_of(StateKind::Key, name).await.during(format!("get {name:?} from {subject}"))?;
        Ok(Self { page, state, name, entry })
    }

    /// Creates the form of `action` for this key. The action succeeds only if the key still has the revision that the
    /// page shows. By default, it keeps the key's expiry.
    fn conditional_form(&self, action: &'static Action) -> Form<'a> {
        let revision = self.entry.as_ref().map_or(0, |entry| entry.revision);
        let form = action.form_for(self.page).with("subject", self.state.subject()).with("key", self.name);
        let form = form.with("if-revision", revision);
        let expires = self.entry.as_ref().is_some_and(|entry| entry.due_ms.is_some());
        if expires { form.suggest("ttl", keys::Ttl::KEEP) } else { form }
    }

    fn render_value_cards(&self, entry: &Entry) -> Markup {
        let page = self.page;
        let value = match entry.value() {
            Ok(value) => html! {
                div.value-box tabindex="0" role="group" aria-label="Value" {
                    (ui::body(page, value, STATE_VALUE_BYTES_MAX))
                }
                @if !page.console.hides_bodies {
                    p.buttons {
                        a.button href=(link(&format!("{}/value", page.path), &[("name", self.name)])) { "Download" }
                    }
                }
            },
            Err(unreadable) => ui::failure(&failure(unreadable.into())),
        };
        let readable = if self.state.is_encrypted() { "the key, but not the value" } else { "the key and the value" };
        let mut facts = vec![
            ("Revision", html! { span.mono { (entry.revision) } }),
            ("Written", html! { (ui::time(entry.time_ms)) " by " (ui::text(&entry.user)) }),
            (
                "Expires",
                html! {
                    (render_expiry(entry))
                    @if let Some(ttl) = format_ttl(entry) { ", with a time to live of " (ttl) }
                },
            ),
            ("Nodes can read", html! { (readable) }),
        ];
        facts.extend(entry.value().ok().map(|value| ("Size", html! { (bytes(value.len() as u64)) })));
        html! {
            div.columns {
                (ui::card("Value", html! { (ui::fact_list(&facts)) (value) }))
                @if page.may(Permission::Publish) { (ui::card("Edit", self.render_editor(entry))) }
            }
        }
    }

    fn render_editor(&self, entry: &Entry) -> Markup {
        let text = match entry.value() {
            _ if self.page.console.hides_bodies => Err("Values are hidden, so this one can only be replaced."),
            Err(_) => Err("This device cannot read the value, so it can only be replaced."),
            Ok(value) => editable_text(value).ok_or(
                "A text box would change this value, because it has binary data, carriage returns or other control \
                 characters. Download it, edit the file, and upload that.",
            ),
        };
        match text {
            Ok(text) => {
                html! { p.muted { (EDIT.help) } (self.conditional_form(&EDIT).suggest("value", text).render_inline()) }
            }
            Err(why) => {
                html! { p.muted { (why) } p.buttons { (self.conditional_form(&EDIT).button("Replace with text")) } }
            }
        }
    }

    fn render_absent_notice(&self) -> Markup {
        let next = html! {
            "It was deleted, has expired, or was never written."
            p.buttons { (self.conditional_form(&EDIT).button("Create it")) }
        };
        ui::empty_state("This key does not exist", next)
    }
}

pub async fn key_page(page: Page) -> Result<View> {
    let key = ViewedKey::read(&page).await?;
    let subject = key.state.subject();
    let history = key.state.history(key.name, HISTORY_CHANGES_MAX).await.during("read the history of the key");
    let history = history.map_or_else(|failure| ui::failure(&failure), |history| render_key_history(&page, &history));
    let body = html! {
        h2.key { (ui::text(key.name)) }
        @if let Some(entry) = &key.entry { (key.render_value_cards(entry)) } @else { (key.render_absent_notice()) }
        (ui::card("History", history))
    };
    let actions = html! {
        (key.conditional_form(&UPLOAD).button(UPLOAD.label))
        @if key.entry.is_some() { (key.conditional_form(&DELETE).button(DELETE.label)) }
    };

    let mut words = vec!["kv", "get", subject.as_str()];
    words.extend(key.name.starts_with('-').then_some("--"));
    words.push(key.name);
    Ok(View::of_room(subject, body).actions(actions).command(&words))
}

/// Responds with the exact bytes of a key's value, as a download that browsers save instead of displaying or running
/// it.
pub async fn download_value(page: Page) -> Response {
    build_value_download(&page).await.unwrap_or_else(|failure| route::error_page(&page, &failure))
}

async fn build_value_download(page: &Page) -> Result<Response> {
    if page.console.hides_bodies {
        let refusal =
            Failure::of_code(ErrorCode::Forbidden, "download a value: the console was started with --no-bodies");
        return Err(refusal.remedy("unibusctl kv get SUBJECT KEY"));
    }
    let ViewedKey { name, entry, .. } = ViewedKey::read(page).await?;
    let entry = entry.ok_or_else(|| Failure::named("KEY_NOT_FOUND", format!("key {name:?} does not exist")))?;
    let value = entry.value().map_err(|unreadable| failure(unreadable.into()))?.clone();
    Ok(attachment::of_bytes(name.rsplit('/').next().unwrap_or(name), value))
}

/// Returns the value as text if an HTML text area would preserve it byte for byte.
fn editable_text(value: &[u8]) -> Option<&str> {
    std::str::from_utf8(value).ok().filter(|text| text.chars().all(|c| !c.is_control() || c == '\n' || c == '\t'))
}

/// Formats the entry's time to live in the syntax of `--ttl`.
fn format_ttl(entry: &Entry) -> Option<String> {
    entry.ttl().map(|ttl| exact_duration(ttl.as_millis() as u64))
}

fn render_key_history(page: &Page, history: &History) -> Markup {
    let rows = html! {
        @for change in &history.changes {
            tr {
                td.mono { (change.revision()) }
                @match change {
                    Change::Put(entry) => {
                        td { (ui::badge(Tone::Good, "written")) " " (ui::time_ago(entry.time_ms)) }
                        td { (ui::text(&entry.user)) }
                        td.name {
                            @if let Ok(value) = entry.value() {
                                details {
                                    summary { (bytes(value.len() as u64)) }
                                    (ui::body(page, value, OLD_VALUE_CHARACTERS_MAX))
                                }
                            }
                            (unreadable_badge(entry))
                        }
                    }
                    Change::Removed { user: Some(user), .. } => {
                        td { (ui::badge(Tone::Bad, "deleted")) } td { (ui::text(user)) } td {}
                    }
                    _ => { td { (ui::badge(Tone::Neutral, "expired")) } td {} td {} }
                }
            }
        }
    };
    html! {
        @if !history.changes.is_empty() { (ui::table("History", &["Revision", "Change", "By", "Value"], rows)) }
        p.help {
            @match (history.since_ms, history.changes.is_empty()) {
                (Some(since_ms), true) => { "The key has not changed since " (ui::time(since_ms)) ". " }
                (Some(since_ms), false) => { "These are the changes since " (ui::time(since_ms)) ". " }
                (None, _) => {}
            }
            "The cluster keeps changes for about an hour, and this page shows the last " (HISTORY_CHANGES_MAX) "."
        }
    }
}
