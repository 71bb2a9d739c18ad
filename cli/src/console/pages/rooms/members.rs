//! The page that lists a room's members, and the actions that change them.

use futures::{StreamExt, stream};
use maud::{Markup, html};
use unibus_client::Client;
use unibus_proto::id::Handle;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{Room, RoomMember, RoomRole, UserStatus};

use super::{SUBJECT, badges};
use crate::base::exit::Result;
use crate::base::output::{hex, thousands};
use crate::console::action::{Action, Effect, Field, Values};
use crate::console::page::{Page, Permission, View};
use crate::console::pages::paging::paginate;
use crate::console::ui::{self, Tone};
use crate::operations::rooms::member::{self, Member};
use crate::operations::rooms::role_name;
use crate::session::During;

/// Number of members per page.
const PAGE_SIZE: usize = 100;
/// Maximum number of users that are looked up concurrently.
const CONCURRENT_REQUESTS_MAX: usize = 16;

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
    needs: Some(Permission::Manage),
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let role = values.optional("role", parse_role)?.unwrap_or(RoomRole::Member);
            let added = member::add(cx, parse_member(values)?, role).await?;
            let summary = added.summary();
            added.history.inspect_err(|_| cx.notify(format!("{} was added to the room", added.member.user)))?;
            Ok(summary)
        })
    })
};
pub(super) const CHANGE_ROLE: Action = Action {
    name: "member-role",
    label: "Change role",
    help: "The new role applies at once, also to programs that are running.",
    words: &["room", "member", "role"],
    fields: &[SUBJECT, USER, Field::argument("role", "Role").choice(ROLES).help(ROLES_HELP)],
    needs: Some(Permission::Manage),
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            Ok(member::set_role(cx, parse_member(values)?, values.required("role", parse_role)?).await?.summary())
        })
    })
};
pub(super) const SHARE_KEYS: Action = Action {
    name: "member-share",
    label: "Share keys",
    help: "Gives the member's devices the keys of the earlier messages that the member may read. Use this for a device \
           that cannot decrypt them.",
    words: &["room", "member", "share"],
    fields: &[SUBJECT, USER],
    ..Action::with_run(|cx, values| {
        Box::pin(async move { Ok(member::share(cx, parse_member(values)?, false).await?.summary()) })
    })
};
pub(super) const REMOVE: Action = Action {
    name: "member-remove",
    label: "Remove member",
    help: "Messages that the user has received already stay with the user.",
    words: &["room", "member", "remove"],
    fields: &[SUBJECT, USER],
    effect: Effect::Destroys,
    ..Action::with_run(|cx, values| {
        Box::pin(async move { Ok(member::remove(cx, parse_member(values)?).await?.summary()) })
    })
};

fn parse_member(values: &Values) -> Result<Member> {
    Ok(Member { subject: values.required("subject", str::parse)?, user: values.required("user", str::parse)? })
}

fn parse_role(text: &str) -> std::result::Result<RoomRole, String> {
    let found = [RoomRole::Reader, RoomRole::Member, RoomRole::Admin].into_iter().find(|role| role_name(*role) == text);
    found.ok_or_else(|| format!("found {text:?}, expected reader, member or admin"))
}

pub(super) async fn members_page(page: Page) -> Result<View> {
    let subject = page.subject()?;
    let found = page.bus().keys().room_with_members(&subject).await;
    let (room, members) = found.during(format!("members of room {subject}"))?;
    let (shown, pager) = paginate(&page, &members, PAGE_SIZE)?;
    let marks: Vec<_> = shown.iter().map(|member| status_badge(page.client(), member)).collect();
    let marks: Vec<Markup> = stream::iter(marks).buffered(CONCURRENT_REQUESTS_MAX).collect().await;
    let rows =
        html! { @for (member, mark) in shown.iter().zip(&marks) { (render_member_row(&page, &room, member, mark)) } };

    let columns = ["User", "Role", "#Since sequence", "Key fingerprint", "Actions"];
    let body = html! {
        (ui::table("Members", &columns, rows))
        (pager)
        @if room.policy.is_some_and(|policy| policy.encrypt) {
            p { a href={ "rooms/" (subject) "/readers" } { "Show every key that decrypts this room" } }
        }
        p.help { (ROLES_HELP) " A fingerprint is the SHA-256 of the user's key at the time when the user was added." }
    };
    let view = View::of_room(&subject, body).summary(badges(&room));
    let add = ADD.form_for(&page).with("subject", &subject).primary_button();
    Ok(view.actions(add).command(&["room", "member", "list", subject.as_str()]))
}

/// Renders a badge if the nodes report that the member is revoked or has a new key, or if the lookup fails.
async fn status_badge(client: &Client, member: &RoomMember) -> Markup {
    let Ok(handle) = member.user.parse::<Handle>() else { return html! {} };
    match client.user(&handle).await {
        Ok(user) if user.status() == UserStatus::Revoked => ui::badge(Tone::Bad, "revoked"),
        Ok(user) if member.key_fingerprint != sha256(&user.user_key)[..] => ui::badge(Tone::Warning, "key replaced"),
        Ok(_) => html! {},
        Err(_) => ui::badge(Tone::Neutral, "state unknown"),
    }
}

fn render_member_row(page: &Page, room: &Room, member: &RoomMember, mark: &Markup) -> Markup {
    let form =
        |action: &'static Action| action.form_for(page).with("subject", &room.subject).with("user", &member.user);
    let role = role_name(member.role());
    let is_own = member.user == page.client().identity().handle.as_str();
    html! {
        tr {
            td.name {
                a href={ "people/" (member.user) } { (ui::text(&member.user)) }
                @if is_own { span.muted { " (you)" } }
                " " (mark)
            }
            td { (ui::badge(if member.role() == RoomRole::Admin { Tone::Accent } else { Tone::Neutral }, role)) }
            td.number { (thousands(member.since_sequence)) }
            td.mono.muted { span.digest { (hex(&member.key_fingerprint)) } }
            td { div.buttons {
                @if room.policy.is_some_and(|policy| policy.encrypt && policy.persist) {
                    (form(&SHARE_KEYS).button("Share keys"))
                }
                (form(&CHANGE_ROLE).suggest("role", role).button("Change role"))
                @if is_own || page.may(Permission::Manage) { (form(&REMOVE).button("Remove")) }
            } }
        }
    }
}
