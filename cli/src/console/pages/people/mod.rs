//! The pages for users, their devices, invitations and rights.

mod invitations;
mod rights;
mod shown;
mod user;
mod users;

use maud::{Markup, html};
use unibus_proto::v1::{User, UserRole};

use crate::base::exit::Result;
use crate::console::action::Action;
use crate::console::page::{Page, View};
use crate::console::route::{Routes, page_handler};
use crate::console::ui;
use crate::session::During;

/// Maximum number of rows on one page of a list.
const ROWS_MAX: usize = 50;
/// Maximum number of concurrent requests to the cluster while a page fetches the details for its table rows.
const CONCURRENT_REQUESTS_MAX: usize = 8;

/// The actions on users and their rights.
pub const ACTIONS: &[&Action] = &[
    &users::NEW_SERVICE,
    &user::CHANGE_ROLE,
    &user::REVOKE,
    &user::REINSTATE,
    &user::VERIFY_DEVICE,
    &user::REVOKE_DEVICE,
    &invitations::INVITE,
    &invitations::WITHDRAW,
    &rights::ADD,
    &rights::REMOVE,
    &rights::ALLOW_PLAINTEXT,
    &rights::FORBID_PLAINTEXT,
];

/// Returns the routes of the pages for users, invitations and rights.
pub fn routes() -> Routes {
    Routes::new()
        .route("/people", page_handler(users::users_page))
        .route("/people/{handle}", page_handler(user::user_page))
        .route("/invitations", page_handler(invitations::invitations_page))
        .route("/rights", page_handler(rights::rights_page))
}

/// Wraps `body` in a view with the tabs Users, Invitations and Rights.
fn view(summary: &str, body: Markup) -> View {
    let tabs = [("Users", "people"), ("Invitations", "invitations"), ("Rights", "rights")];
    View::new("People", body).summary(summary).tabs(tabs)
}

/// Fetches the record of the user as whom the console is signed in.
async fn signed_in_user(page: &Page) -> Result<User> {
    let handle = &page.client().identity().handle;
    page.client().user(handle).await.during(format!("user {handle}"))
}

fn is_admin(user: &User) -> bool {
    user.role() == UserRole::Admin
}

/// Renders a user's handle as a link to that user's page.
fn user_link(handle: &str) -> Markup {
    html! { a href={ "people/" (handle) } { (ui::text(handle)) } }
}
