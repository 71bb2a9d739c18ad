//! The members of a room.

use maud::{Markup, html};
use unibus_proto::v1::{Room, RoomMember, RoomRole};

use super::{SUBJECT, badges};
use crate::commands::rooms::room::{hex, role_name};
use crate::console::action::{Action, Effect, Field};
use crate::console::page::{Page, View};
use crate::console::pages::paging::paged;
use crate::console::ui::{self, Tone};
use crate::exit::Result;
use crate::output::thousands;
use crate::session::During;

/// Members on a page.
const PAGE_SIZE: usize = 100;

const USER: Field = Field::argument("user", "User");
const ROLES: &[&str] = &["member", "reader", "admin"];
const ROLES_HELP: &str = "A reader reads, a member also publishes, and an admin also changes members and settings.";

pub(super) const ADD: Action = Action {
    name: "member-add",
    label: "Add member",
    help: "In an encrypted room, the user can read earlier messages only if the room shares its history.",
    words: &["room", "member", "add"],
    fields: &[
        SUBJECT,
        USER.example("bob"),
        Field::option("role", "Role").choice(ROLES).required(true).help(ROLES_HELP),
    ],
    ..Action::DEFAULT
};
pub(super) const ROLE: Action = Action {
    name: "member-role",
    label: "Change role",
    help: "The new role applies at once, also to programs that are running.",
    words: &["room", "member", "role"],
    fields: &[SUBJECT, USER, Field::argument("role", "Role").choice(ROLES).help(ROLES_HELP)],
    ..Action::DEFAULT
};
pub(super) const SHARE: Action = Action {
    name: "member-share",
    label: "Share keys",
    help: "Gives the member's devices the keys of the earlier messages that the member may read. Use this for a device \
           that cannot decrypt them.",
    words: &["room", "member", "share"],
    fields: &[SUBJECT, USER],
    ..Action::DEFAULT
};
pub(super) const REMOVE: Action = Action {
    name: "member-remove",
    label: "Remove member",
    help: "Messages that the user has received already stay with the user.",
    words: &["room", "member", "remove"],
    fields: &[SUBJECT, USER],
    effect: Effect::Destroys,
    ..Action::DEFAULT
};

pub(super) async fn members(page: Page) -> Result<View> {
    let subject = page.subject()?;
    let found = page.bus().keys().room_with_members(&subject).await;
    let (room, members) = found.during(format!("members of room {subject}"))?;
    let (shown, pager) = paged(&page, &members, PAGE_SIZE)?;

    let columns = ["User", "Role", "#Since sequence", "Key fingerprint", "Actions"];
    let body = html! {
        (ui::table("Members", &columns, html! { @for member in shown { (row(&page, &room, member)) } }))
        (pager)
        p.help { (ROLES_HELP) " A fingerprint is the SHA-256 of the user's key at the time when the user was added." }
    };
    let view = View::of_room(&subject, body).summary(badges(&room));
    let add = ADD.on(&page).with("subject", &subject).primary();
    Ok(view.actions(add).command(&["room", "member", "list", subject.as_str()]))
}

fn row(page: &Page, room: &Room, member: &RoomMember) -> Markup {
    let form = |action: &'static Action| action.on(page).with("subject", &room.subject).with("user", &member.user);
    let role = role_name(member.role());
    let is_own = member.user == page.client().identity().handle.as_str();
    html! {
        tr {
            td.name {
                a href={ "people/" (member.user) } { (ui::text(&member.user)) }
                @if is_own { span.muted { " (you)" } }
            }
            td { (ui::badge(if member.role() == RoomRole::Admin { Tone::Accent } else { Tone::Neutral }, role)) }
            td.number { (thousands(member.since_sequence)) }
            td.mono.muted { span.digest { (hex(&member.key_fingerprint)) } }
            td { div.buttons {
                @if room.policy.is_some_and(|policy| policy.encrypt && policy.persist) {
                    (form(&SHARE).button("Share keys"))
                }
                (form(&ROLE).suggest("role", role).button("Change role"))
                (form(&REMOVE).button("Remove"))
            } }
        }
    }
}
