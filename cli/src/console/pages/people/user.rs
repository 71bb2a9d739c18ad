//! The page of one user, which shows the user's key, devices, rooms and grants.

use futures::{StreamExt, stream};
use maud::{Markup, html};
use unibus_client::ErrorCode;
use unibus_client::e2e::ReplacedKey;
use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{DeviceEnd, Room, User, UserStatus};

use super::shown::{SHOWN_STATE_FIELD, verify_key_unchanged};
use super::users::{role_badge, status_badge};
use super::{CONCURRENT_REQUESTS_MAX, ROWS_MAX, is_admin, rights, signed_in_user};
use crate::base::exit::Result;
use crate::base::parse;
use crate::console::action::{Action, Effect, Field};
use crate::console::page::{Page, View};
use crate::console::ui::{self, Tone};
use crate::operations::people::device::{self, Device, KeyTrust};
use crate::operations::people::succession;
use crate::operations::people::user::{KeyChanges, fingerprint, role_name, set_role};
use crate::operations::rooms;
use crate::operations::rooms::own_rooms::is_scratch_room;
use crate::session::During;

const USER_HANDLE: Field = Field::argument("handle", "User");

pub const CHANGE_ROLE: Action = Action {
    name: "user-role",
    label: "Change role",
    help: "A member may create rooms and use the rooms they belong to. An admin may also manage users and nodes.",
    words: &["user", "role"],
    fields: &[USER_HANDLE, Field::argument("role", "Role").choice(&["member", "admin"])],
    verify: Some(verify_key_unchanged),
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let handle = values.required("handle", str::parse::<Handle>)?;
            Ok(set_role(cx, &handle, values.required("role", parse::one_of)?).await?.summary())
        })
    })
};
pub const REVOKE: Action = Action {
    name: "user-revoke",
    label: "Revoke user",
    help: "Ends the access of all the user's devices. The result says whether every node has confirmed it, and names \
           those that have not.",
    words: &["user", "revoke"],
    fields: &[USER_HANDLE],
    effect: Effect::Destroys,
    verify: Some(verify_key_unchanged),
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let handle = values.required("handle", str::parse::<Handle>)?;
            Ok(succession::revoke(cx, &handle).await?.summary())
        })
    })
};
pub const REINSTATE: Action = Action {
    name: "user-reinstate",
    label: "Reinstate user",
    help: "Lets the user sign in again with the same key. If that key was stolen, run `unibusctl user rekey` instead.",
    words: &["user", "reinstate"],
    fields: &[USER_HANDLE],
    verify: Some(verify_key_unchanged),
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let handle = values.required("handle", str::parse::<Handle>)?;
            Ok(succession::reinstate(cx, &handle).await?.summary())
        })
    })
};
pub const VERIFY_DEVICE: Action = Action {
    name: "device-verify",
    label: "Verify key",
    help: "Makes this device accept only the user's present key. Ask the user directly for the id, and do not copy it \
           from this page, which shows what the nodes say.",
    words: &["device", "verify"],
    fields: &[
        Field::argument("id", "Device id").help("The 32 digits that `unibusctl whoami` prints on the user's machine."),
        USER_HANDLE,
    ],
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let id = values.required("id", str::parse::<DeviceId>)?;
            let handle = values.required("handle", str::parse::<Handle>)?;
            Ok(device::verify(cx, id, Some(&handle)).await?.summary())
        })
    })
};
pub const REVOKE_DEVICE: Action = Action {
    name: "device-revoke",
    label: "Revoke device",
    help: "Disables a lost or stolen device for good, and closes its open streams.",
    words: &["device", "revoke"],
    fields: &[Field::argument("id", "Device id")],
    effect: Effect::Destroys,
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let id = values.required("id", str::parse::<String>)?;
            Ok(device::end(cx, &id, DeviceEnd::Revoked).await?.summary())
        })
    })
};

pub async fn user_page(page: Page) -> Result<View> {
    let client = page.client();
    let handle: Handle = page.parameter("handle")?;
    let user = client.user(&handle).await.during(format!("user {handle}"))?;
    let is_me = handle == client.identity().handle;
    let may_manage = is_admin(&signed_in_user(&page).await?);

    // A part that fails must not hide the button that revokes the user.
    let shown = |part: Result<Markup>| part.unwrap_or_else(|failure| ui::failure(&failure));
    let change = KeyChanges::for_display(client).await.of(&user);
    let (key, devices) = match device::look_up(client, &handle).await {
        Ok((devices, trust)) => {
            (render_user_key(&page, &user, &trust, change), devices_table(&page, &user, &devices, is_me))
        }
        Err(failure) => (ui::failure(&failure), html! { p.muted { "The devices cannot be listed." } }),
    };
    let rooms = shown(render_user_rooms(&page, &handle).await);
    let grants = match may_manage || is_me {
        true => shown(render_user_grants(&page, &user, &handle, may_manage).await),
        false => html! { p.muted { "Only admins of the cluster can list the grants of other users." } },
    };

    let body = html! {
        (ui::card("Key", key))
        (ui::card("Devices", devices))
        div.columns { (ui::card("Rooms", rooms)) (ui::card("Grants", grants)) }
    };
    let offer = |action: &'static Action| {
        action.form_for(&page).with("handle", &handle).with(SHOWN_STATE_FIELD, fingerprint(&user))
    };
    let actions = html! {
        @if may_manage {
            (offer(&CHANGE_ROLE).suggest("role", role_name(user.role())).button(CHANGE_ROLE.label))
            @if user.status() == UserStatus::Revoked {
                (offer(&REINSTATE).primary_button())
            } @else if !is_me {
                (offer(&REVOKE).button(REVOKE.label))
            }
        }
    };
    let summary = html! { (role_badge(&user)) " " (status_badge(&user)) " Added " (ui::time(user.created_ms)) };
    let view = View::new(handle.as_str(), body).breadcrumb("People", "people").summary(summary);
    Ok(view.actions(actions).command(&["user", "info", handle.as_str()]))
}

fn render_user_key(page: &Page, user: &User, trust: &KeyTrust<'_>, change: Option<ReplacedKey>) -> Markup {
    let (kind, why) = trust.reason();
    let tone = match kind {
        "own" | "verified" | "certified" => Tone::Good,
        "replaced" => Tone::Warning,
        "contradicted" => Tone::Bad,
        _ => Tone::Neutral,
    };
    let mut facts = vec![
        ("Fingerprint", html! { span.mono { (fingerprint(user)) } }),
        ("Trust", html! { (ui::badge(tone, kind)) " " (ui::text(&why)) }),
    ];
    facts.extend(change.map(|change| ("Replaced", html! { (ui::time(change.at_ms)) " by " (ui::text(&change.by)) })));
    html! {
        (ui::fact_list(&facts))
        @if tone != Tone::Good {
            p.buttons { (VERIFY_DEVICE.form_for(page).with("handle", &user.handle).button(VERIFY_DEVICE.label)) }
        }
    }
}

fn devices_table(page: &Page, user: &User, devices: &[Device], is_me: bool) -> Markup {
    if devices.is_empty() {
        return ui::empty_state("No devices", html! { "The first device appears when the user signs in." });
    }
    let this_device = page.client().identity().device_id();
    let rows = html! {
        @for device in devices {
            tr {
                td.mono { (device.id) }
                td {
                    @if device.is_live() && user.status() == UserStatus::Revoked {
                        (ui::badge(Tone::Bad, "user revoked"))
                    } @else {
                        (ui::badge(if device.is_live() { Tone::Good } else { Tone::Neutral }, device.state))
                    }
                }
                @if let Some(bundle) = &device.bundle {
                    td { (ui::text(&device::kind(bundle))) }
                    td { (ui::time_ago(bundle.created_ms)) }
                    td {
                        @if bundle.expires_ms == 0 { span.muted { "never" } }
                        @else { (ui::time_ago(bundle.expires_ms)) }
                    }
                } @else {
                    td colspan="3" {}
                }
                td { div.buttons {
                    @if device.id == this_device {
                        (ui::badge(Tone::Accent, "this device"))
                    } @else if is_me && device.bundle.is_some() {
                        (REVOKE_DEVICE.form_for(page).with("id", device.id).button("Revoke"))
                    }
                } }
            }
        }
    };
    html! {
        (ui::table("Devices", &["Device", "State", "Kind", "Created", "Expires", "Actions"], rows))
        p.help {
            @if is_me {
                "To sign in on another machine: " (ui::command(&page.command_line(&["device", "add", "--out", "FILE"])))
            } @else {
                "Only the user's own key can revoke a single device. An admin can revoke the whole user."
            }
        }
    }
}

/// Renders the rooms of which the user `handle` is a member. One call examines only one page of the rooms that the
/// signed-in user may read; the query parameter `rooms` selects that page.
async fn render_user_rooms(page: &Page, handle: &Handle) -> Result<Markup> {
    let client = page.client();
    let token = page.query("rooms").unwrap_or_default();
    let (mut rooms, next) = client.list_rooms_page(None, ROWS_MAX as u32, token).await.during("list rooms")?;
    rooms.retain(|room| !is_scratch_room(&room.subject));
    let roles: Vec<_> = rooms.iter().map(|room| render_role_in_room(page, room, handle)).collect();
    let roles: Vec<_> = stream::iter(roles).buffered(CONCURRENT_REQUESTS_MAX).collect().await;
    let joined: Vec<_> = rooms.iter().zip(roles).filter_map(|(room, role)| Some((room, role?))).collect();

    let rows = html! {
        @for (room, role) in &joined {
            tr {
                td { a href={ "rooms/" (room.subject) "/members" } { (ui::text(&room.subject)) } }
                td { (role) }
            }
        }
    };
    Ok(html! {
        @if joined.is_empty() {
            (ui::empty_state("No rooms found", html! {
                "An admin of a room can add the user on the room's tab Members."
            }))
        } @else {
            (ui::table("Rooms", &["Room", "Role"], rows))
        }
        p.help {
            "Only rooms that you may read are searched"
            @if !token.is_empty() || !next.is_empty() { ", " (ROWS_MAX) " at a time" } "."
        }
        (ui::pager(&[
            ("First rooms", (!token.is_empty()).then(|| page.url_with(&[("rooms", "")]))),
            ("Next rooms", (!next.is_empty()).then(|| page.url_with(&[("rooms", &next)]))),
        ]))
    })
}

/// Renders a user's role from the room's signed member list, or a badge if that list cannot be verified. Returns `None`
/// if the user is not a member.
async fn render_role_in_room(page: &Page, room: &Room, handle: &Handle) -> Option<Markup> {
    let subject: Subject = room.subject.parse().ok()?;
    match page.bus().keys().room_with_members(&subject).await {
        Ok((_, members)) => {
            let member = members.iter().find(|member| member.user == handle.as_str())?;
            Some(html! { (rooms::role_name(member.role())) })
        }
        // The room was removed after it was listed, or the console's user may only publish to it.
        Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => None,
        Err(_) => Some(ui::badge(Tone::Bad, "roster not verified")),
    }
}

async fn render_user_grants(page: &Page, user: &User, handle: &Handle, may_manage: bool) -> Result<Markup> {
    let found = rights::fetch_user_grants(page.client(), user, handle).await?;
    Ok(html! {
        // Removing a grant to a role would affect other users too.
        (rights::render_grants_table(page, &found, |principal| may_manage && principal == handle.as_str())?)
        @if may_manage {
            p.buttons {
                (rights::ADD.form_for(page).with("principal", handle).button(rights::ADD.label))
            }
        }
    })
}
