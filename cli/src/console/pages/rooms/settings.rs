//! The Settings page of a room, with the actions that change its settings, purge its messages or remove it.

use maud::{Markup, html};
use unibus_proto::v1::Room;

use super::{SUBJECT, badges};
use crate::base::exit::Result;
use crate::base::output::{bytes, thousands};
use crate::base::parse;
use crate::base::time::{Disambiguation, exact_duration, now_ms, rfc3339};
use crate::console::action::{Action, Effect, Field, Values};
use crate::console::page::{Page, Permission, View};
use crate::console::ui;
use crate::operations::place::{self, Place};
use crate::operations::rooms::settings::{RetentionChange, RoomUpdate, update};
use crate::operations::rooms::{delete, kind_of_keys, role_name, room_id};
use crate::session::During;

pub(super) const RETAIN: Field = Field::option("retain", "Messages to keep")
    .choice(&["all", "work"])
    .help("With work, the room is a work queue: it deletes a message once every consumer has acknowledged it.");
pub(super) const RETAIN_AGE: Field = Field::option("retain-age", "Maximum age").example("7d");
pub(super) const RETAIN_BYTES: Field = Field::option("retain-bytes", "Maximum size").example("512MiB");
pub(super) const RETAIN_MESSAGES: Field = Field::option("retain-messages", "Maximum number of messages")
    .example("100000")
    .help("A file counts as one message. Outside a work queue, so does each change of members or settings.");
pub(super) const ID_WINDOW: Field = Field::option("id-window", "Id window")
    .example("1d")
    .help("A message id is remembered for this time, from 2m to 1d. A later repeat is stored again.");

pub(super) const GUESTS_HELP: &str = "Users with a publish grant may write to the room, but cannot read it.";
pub(super) const FORWARD_SECRET_HELP: &str = "The nodes keep no keys, so each reader needs a key store on disk.";

pub(super) const CHANGE_RETENTION: Action = Action {
    name: "room-retention",
    label: "Change retention",
    help: "An empty field keeps its limit, and the word none removes a limit. At a limit of size or number, a work \
           queue makes its publishers wait, and any other room deletes its oldest messages.",
    words: &["room", "update"],
    fields: &[SUBJECT, RETAIN.example("unchanged"), RETAIN_AGE, RETAIN_BYTES, RETAIN_MESSAGES, ID_WINDOW],
    needs: Some(Permission::Manage),
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let input = RoomUpdate { retain: parse_retention(values)?, ..RoomUpdate::default() };
            Ok(update(cx, &values.required("subject", str::parse)?, input).await?.summary())
        })
    })
};
pub(super) const CHANGE_ACCESS: Action = Action {
    name: "room-access",
    label: "Change access",
    help: "A change applies to the messages that are published from now on.",
    words: &["room", "update"],
    fields: &[
        SUBJECT,
        Field::option("share-history", "Let later members read the messages")
            .choice(&["true", "false"])
            .example("unchanged"),
        Field::option("guests", "Let guests publish").choice(&["true", "false"]).example("unchanged").help(GUESTS_HELP),
        Field::flag("keyrings", "Switch to keyrings")
            .help("A member's identity file is enough to read the room. This gives up forward secrecy."),
        Field::flag("forward-secret", "Switch to forward secrecy").help(FORWARD_SECRET_HELP),
    ],
    needs: Some(Permission::Manage),
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let input = RoomUpdate {
                share_history: values.optional("share-history", str::parse)?,
                guests: values.optional("guests", str::parse)?,
                keyrings: values.flag("keyrings"),
                forward_secret: values.flag("forward-secret"),
                ..RoomUpdate::default()
            };
            Ok(update(cx, &values.required("subject", str::parse)?, input).await?.summary())
        })
    })
};
pub(super) const PURGE: Action = Action {
    name: "room-purge",
    label: "Purge messages",
    help: "The messages become unreadable at once, and their bytes leave the nodes' files within an hour.",
    words: &["room", "purge"],
    fields: &[
        SUBJECT,
        Field::option("before", "Delete everything before")
            .required(true)
            .example("7d")
            .help("A sequence number, a past time such as 14:00 or 7d (7 days ago), or latest for all messages."),
    ],
    pin: Some(|values, room| make_position_absolute(values, "before", room)),
    effect: Effect::Destroys,
    needs: Some(Permission::Delete),
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let subject = values.required("subject", str::parse)?;
            Ok(delete::purge(cx, &subject, values.required("before", place::any)?).await?.summary())
        })
    })
};
pub(super) const REMOVE: Action = Action {
    name: "room-remove",
    label: "Remove room",
    help: "Deletes the room with its messages, keys and consumers. Its name becomes free for a new room.",
    words: &["room", "remove"],
    fields: &[SUBJECT],
    effect: Effect::Destroys,
    next: Some(|_| "rooms".into()),
    needs: Some(Permission::Delete),
    ..Action::with_run(|cx, values| {
        Box::pin(
            async move { Ok(delete::remove(cx, &values.required("subject", str::parse)?, false).await?.summary()) },
        )
    })
};

/// Parses the retention fields of a form.
pub(super) fn parse_retention(values: &Values) -> Result<RetentionChange> {
    Ok(RetentionChange {
        work: values.optional(RETAIN.name, parse::retain_work)?,
        age_ms: values.optional(RETAIN_AGE.name, parse::retain_age)?,
        bytes: values.optional(RETAIN_BYTES.name, parse::retain_bytes)?,
        messages: values.optional(RETAIN_MESSAGES.name, parse::retain_messages)?,
        id_window: values.optional(ID_WINDOW.name, parse::id_window)?,
    })
}

/// Replaces a relative position in the form's `field` with an absolute one: `latest` becomes a sequence, and a time
/// such as `7d` becomes a timestamp.
pub fn make_position_absolute(values: &mut Values, field: &str, room: &Room) {
    let pinned = match place::any(values.get(field)) {
        Ok(Place::Latest) => (room.head + 1).to_string(),
        Ok(Place::Time(moment)) => match moment.resolve(now_ms(), Disambiguation::First) {
            Ok((ms, _)) => rfc3339(ms),
            Err(_) => return,
        },
        _ => return,
    };
    values.set(field, pinned);
}

pub(super) async fn settings_page(page: Page) -> Result<View> {
    let subject = page.subject()?;
    let room = page.client().room(&subject).await.during(format!("room {subject}"))?;
    let policy = room.policy.unwrap_or_default();
    let form = |action: &'static Action| action.form_for(&page).with("subject", &subject);
    let unused_switch = if room.keyrings { "keyrings" } else { "forward-secret" };

    let body = html! {
        div #settings.columns data-live {
            (ui::card("Facts", render_room_facts(&page, &room)))
            (ui::card("Retention", html! {
                @if policy.persist {
                    (render_retention(&room))
                    div.buttons { (form(&CHANGE_RETENTION).button(CHANGE_RETENTION.label)) }
                } @else {
                    p { "The room is ephemeral: it stores no messages, and only current subscribers get them." }
                }
            }))
            (ui::card("Encryption and access", html! {
                (render_access_settings(&room))
                @if policy.encrypt {
                    div.buttons { (form(&CHANGE_ACCESS).with(unused_switch, "").button(CHANGE_ACCESS.label)) }
                }
            }))
            (ui::card("Deletion", html! {
                p { "Only admins of the room can delete. Deleted messages remain in backups that were taken earlier." }
                div.buttons {
                    @if policy.persist { (form(&PURGE).button(PURGE.label)) }
                    (form(&REMOVE).button(REMOVE.label))
                }
            }))
        }
    };
    Ok(View::of_room(&subject, body).summary(badges(&room)).command(&["room", "info", subject.as_str()]).live())
}

fn render_room_facts(page: &Page, room: &Room) -> Markup {
    let status = page.console.monitor.health().status;
    let leader = status.iter().flat_map(|status| &status.value.nodes).find(|node| node.node_id == room.leader);
    let sequences = match room.floor > room.head {
        true => format!("none is stored; the last one was {}", thousands(room.head)),
        false => format!("{} to {}", thousands(room.floor), thousands(room.head)),
    };
    ui::fact_list(&[
        ("Created", ui::time(room.created_ms)),
        ("Sequences", html! { (sequences) }),
        ("Size", html! { (bytes(room.size_bytes)) }),
        ("Members", html! { a href={ "rooms/" (room.subject) "/members" } { (thousands(room.members.into())) } }),
        ("Your role", html! { (role_name(room.own_role())) }),
        ("Shard", html! { "s" (room.shard) @if let Some(node) = leader { ", led by " (ui::text(&node.name)) } }),
        ("Id", html! { span.mono { (room_id(room)) } }),
    ])
}

fn render_retention(room: &Room) -> Markup {
    let retention = room.policy.unwrap_or_default().retention.unwrap_or_default();
    let limit = |value: u64, words: fn(u64) -> String| html! { @if value == 0 { "no limit" } @else { (words(value)) } };
    let acknowledged = if room.until_acked { "deleted, once every consumer is done with them" } else { "kept" };
    ui::fact_list(&[
        (RETAIN_AGE.label, limit(retention.max_age_ms, exact_duration)),
        (RETAIN_BYTES.label, limit(retention.max_bytes, bytes)),
        ("Maximum messages", limit(retention.max_messages, thousands)),
        ("Finished messages", html! { (acknowledged) }),
        (ID_WINDOW.label, html! { (exact_duration(room.id_window_ms)) }),
    ])
}

fn render_access_settings(room: &Room) -> Markup {
    let policy = room.policy.unwrap_or_default();
    let Some(keys) = kind_of_keys(room) else {
        return html! {
            p {
                "The nodes can read the messages of this room" @if policy.sign { ", but cannot forge them" } ". "
                "To keep messages from the nodes, create an encrypted room."
            }
        };
    };
    let needs = if room.keyrings { "an identity file is enough to read" } else { "each reader needs a key store" };
    let history = if policy.share_history { "can read earlier messages" } else { "read only later messages" };
    ui::fact_list(&[
        ("Encryption", html! { "end to end: the nodes cannot read bodies" }),
        ("Keys", html! { (keys) ": " (needs) }),
        ("New members", html! { (history) }),
        ("Guests", html! { @if room.guests { "may publish with a grant" } @else { "not allowed" } }),
    ])
}
