//! The page of invitations. The nodes do not store tokens, so a token is shown only once, when the invitation is
//! created.

use maud::{Markup, html};
use unibus_proto::id::Handle;

use super::shown::{SHOWN_STATE_FIELD, verify_invitation_unchanged};
use super::{ROWS_MAX, is_admin, signed_in_user, user_link, view};
use crate::base::exit::{Failure, Result};
use crate::base::parse;
use crate::console::action::{Action, Field, Values};
use crate::console::page::{Page, View};
use crate::console::pages::paging::paginate;
use crate::console::ui::{self, Tone};
use crate::operations::people::invitation::{self, EXPIRES_DEFAULT, ListedInvitation, NewInvitation};
use crate::operations::people::membership;
use crate::operations::rooms::role_name;

const PAGE_SUMMARY: &str = "An invitation lets one person join the cluster and some rooms, once.";

pub const ROOMS: Field = Field::option("room", "Rooms")
    .repeated()
    .example("team.chat\nops.alerts:reader")
    .help("One on each line, with :reader or :admin for another role than member. You must be an admin of each.");

pub const INVITE: Action = Action {
    name: "user-invite",
    label: "Invite user",
    help: "Shows a token with which a new user joins. Whoever has it can become this user, so send it privately.",
    words: &["user", "invite"],
    fields: &[
        Field::argument("handle", "Name")
            .example("bob")
            .help("Lowercase letters, digits, dots, dashes and underscores."),
        ROOMS,
        Field::option("expires", "Valid for").example(EXPIRES_DEFAULT).help("At most 30d."),
    ],
    next: Some(|_| "invitations".into()),
    shows_bodies: true,
    shows_secret: true,
    ..Action::with_run(|cx, values| {
        Box::pin(async move { Ok(invitation::invite(cx, parse_invite(values)?).await?.summary()) })
    })
};
pub const WITHDRAW: Action = Action {
    name: "invitation-withdraw",
    label: "Withdraw invitation",
    help: "The token stops working. You can invite the user again.",
    words: &["user", "invitation", "withdraw"],
    fields: &[Field::argument("handle", "User")],
    verify: Some(verify_invitation_unchanged),
    ..Action::with_run(|cx, values| {
        Box::pin(async move { invitation::withdraw(cx, &values.required("handle", str::parse::<Handle>)?).await })
    })
};

fn parse_invite(values: &Values) -> Result<NewInvitation> {
    Ok(NewInvitation {
        handle: values.required("handle", str::parse)?,
        rooms: values.repeated("room", membership)?,
        expires: match values.optional("expires", parse::positive_duration)? {
            Some(expires) => expires,
            None => parse::positive_duration(EXPIRES_DEFAULT).map_err(Failure::usage)?,
        },
    })
}

pub async fn invitations_page(page: Page) -> Result<View> {
    if !is_admin(&signed_in_user(&page).await?) {
        let next = html! { "Ask an admin to run " (ui::command("unibusctl user invite NAME")) };
        return Ok(view(PAGE_SUMMARY, ui::empty_state("Only admins of the cluster can invite users", next)));
    }
    let mut all = invitation::listed(page.client()).await?;
    all.sort_by_key(|listed| listed.accepted_ms.is_some());
    let (shown, pager) = paginate(&page, &all, ROWS_MAX)?;

    let columns = ["User", "State", "Rooms", "Invited by", "Expires", "Actions"];
    let body = html! {
        @if shown.is_empty() {
            (ui::empty_state("No invitations", html! {
                "Invite a user, who then runs " (ui::command("unibusctl join")) " and pastes the token."
            }))
        } @else {
            (ui::table("Invitations", &columns, html! {
                @for listed in shown { (render_invitation_row(&page, listed)) }
            }))
            p.help { "The nodes do not keep tokens. To replace a lost one, invite the same name again." }
        }
        (pager)
    };
    Ok(view(PAGE_SUMMARY, body).actions(INVITE.form_for(&page).primary_button()).command(&[
        "user",
        "invitation",
        "list",
    ]))
}

fn render_invitation_row(page: &Page, listed: &ListedInvitation) -> Markup {
    let ListedInvitation { invitation, rooms, state, accepted_ms } = listed;
    let tone = match *state {
        "open" => Tone::Accent,
        "used" => Tone::Good,
        _ => Tone::Neutral,
    };
    let withdraw =
        WITHDRAW.form_for(page).with("handle", &invitation.user).with(SHOWN_STATE_FIELD, invitation.expires_ms);
    html! {
        tr {
            td { @if accepted_ms.is_some() { (user_link(&invitation.user)) } @else { (ui::text(&invitation.user)) } }
            td { (ui::badge(tone, state)) @if let Some(ms) = accepted_ms { " " (ui::time_ago(*ms)) } }
            td {
                @for room in rooms { p { (ui::text(&room.subject)) " " span.muted { (role_name(room.role())) } } }
                @if rooms.is_empty() { span.muted { "none" } }
            }
            td { (user_link(&invitation.actor_user)) }
            td { @if accepted_ms.is_none() { (ui::time_ago(invitation.expires_ms)) } }
            td { div.buttons {
                @if accepted_ms.is_none() { (withdraw.button("Withdraw")) }
            } }
        }
    }
}
