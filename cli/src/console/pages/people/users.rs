//! The users of the cluster: people, services and agents.

use futures::{StreamExt, stream};
use maud::{Markup, html};
use unibus_client::Client;
use unibus_proto::id::Handle;
use unibus_proto::v1::{User, UserStatus};

use super::invitations::{INVITE, ROOMS};
use super::{CONCURRENT_REQUESTS_MAX, ROWS_MAX, is_admin, signed_in_user, user_link, view};
use crate::base::exit::{Failure, Result};
use crate::console::action::{Action, Field, Values};
use crate::console::page::{Page, View};
use crate::console::ui::{self, Tone};
use crate::operations::people::service::{self, NewService};
use crate::operations::people::user::{fingerprint, role_name, status_name};
use crate::operations::people::{device, membership};
use crate::operations::{Context, Summary};
use crate::session::During;

/// Number of digits of a fingerprint that the list shows. A user's own page shows the whole fingerprint.
const FINGERPRINT_DIGITS: usize = 16;

pub const NEW_SERVICE: Action = Action {
    name: "service-new",
    label: "Create service",
    help: "Creates a user for a program, and shows its secret credentials. They cannot be recovered, so copy them from \
           the result.",
    words: &["service", "new", "--out", "-"],
    fields: &[Field::argument("name", "Name").example("billing"), ROOMS],
    shows_bodies: true,
    shows_secret: true,
    ..Action::with_run(|cx, values| Box::pin(create_service(cx, values)))
};

async fn create_service(cx: &Context, values: &Values) -> Result<Summary> {
    let name = values.required("name", str::parse)?;
    let rooms = values.repeated("room", membership)?;
    let input = NewService { name, rooms, new_rooms: Vec::new(), file: None, keeper: None, creates: Vec::new() };
    let created = service::create(cx, &input, &|bundle| cx.notify(bundle)).await?;
    created.warn_of_obstacles(cx).await;
    Ok(created.summary())
}

pub async fn users_page(page: Page) -> Result<View> {
    let client = page.client();
    let me = signed_in_user(&page).await?;
    let may_manage = is_admin(&me);
    let token = page.query("page").unwrap_or_default();
    let (users, next) = match may_manage {
        true => client.list_users_page(ROWS_MAX as u32, token).await.during("list users")?,
        false => (vec![me], String::new()),
    };
    let rows: Vec<_> = users.into_iter().map(|user| render_user_row(client.clone(), user)).collect();
    let rows: Vec<Markup> = stream::iter(rows).buffered(CONCURRENT_REQUESTS_MAX).collect().await;

    let columns = ["User", "Kind", "Role", "State", "#Devices", "Added", "Key fingerprint"];
    let body = html! {
        @if !may_manage {
            (ui::notice(Tone::Neutral, html! { p { "Only admins of the cluster can list the other users." } }))
        }
        (ui::table("Users", &columns, html! { @for row in &rows { (row) } }))
        p.help { "An admin manages users and nodes. No role by itself lets a user read a room." }
        (ui::pager(&[
            ("First page", (!token.is_empty()).then(|| page.url_with(&[("page", "")]))),
            ("Next page", (!next.is_empty()).then(|| page.url_with(&[("page", &next)]))),
        ]))
    };
    let view = view("The people, services and agents that can sign in.", body);
    if !may_manage {
        return Ok(view.command(&["whoami"]));
    }
    let actions =
        html! { (NEW_SERVICE.form_for(&page).button(NEW_SERVICE.label)) (INVITE.form_for(&page).primary_button()) };
    Ok(view.actions(actions).command(&["user", "list"]))
}

async fn render_user_row(client: Client, user: User) -> Markup {
    let fingerprint = fingerprint(&user);
    let (kinds, devices) = match fetch_live_device_kinds(&client, &user).await {
        Ok(kinds) if kinds.is_empty() => (html! { span.muted { "no device" } }, html! { "0" }),
        Ok(mut kinds) => {
            let devices = html! { (kinds.len()) };
            kinds.sort();
            kinds.dedup();
            (ui::text(&kinds.join(", ")), devices)
        }
        Err(failure) => (ui::badge(Tone::Warning, &failure.code), html! {}),
    };
    html! {
        tr {
            td {
                (user_link(&user.handle))
                @if user.handle == client.identity().handle.as_str() { " " span.muted { "(you)" } }
            }
            td { (kinds) }
            td { (role_badge(&user)) }
            td { (status_badge(&user)) }
            td.number { (devices) }
            td { (ui::time_ago(user.created_ms)) }
            td.mono.muted { (fingerprint[..FINGERPRINT_DIGITS]) "…" }
        }
    }
}

/// Fetches the devices with which `user` can sign in, and returns the kind of each, such as person or service.
async fn fetch_live_device_kinds(client: &Client, user: &User) -> Result<Vec<String>> {
    let handle = user.handle.parse::<Handle>().map_err(|why| Failure::local(why.to_string()))?;
    let (devices, _) = device::devices(client, &handle, "list devices").await?;
    let live = devices.iter().filter(|device| device.is_live());
    Ok(live.filter_map(|device| device.bundle.as_ref()).map(device::kind).collect())
}

/// Renders a badge with the user's role in the cluster.
pub fn role_badge(user: &User) -> Markup {
    ui::badge(if is_admin(user) { Tone::Accent } else { Tone::Neutral }, role_name(user.role()))
}

/// Renders a badge with the user's status, such as active or revoked.
pub fn status_badge(user: &User) -> Markup {
    ui::badge(if user.status() == UserStatus::Active { Tone::Good } else { Tone::Bad }, status_name(user.status()))
}
