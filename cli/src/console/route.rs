//! Turns the functions that render pages into HTTP handlers, and their failures into error pages.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::{MethodRouter, get};
use futures::FutureExt;
use futures::future::BoxFuture;
use maud::html;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::RoomId;

use super::page::{Page, View};
use super::state::Console;
use super::{layout, ui};
use crate::base::exit::{Exit, Failure, Result};
use crate::session::During;

/// Time after which a page gives up when the cluster is known to have no quorum.
const TIMEOUT_WITHOUT_QUORUM: Duration = Duration::from_secs(2);

/// A router for paths below the console's root.
pub type Routes = Router<Arc<Console>>;

/// Creates a GET handler that calls `render`, and responds with its view or with an error page.
pub fn page_handler<F>(render: fn(Page) -> F) -> MethodRouter<Arc<Console>>
where
    F: Future<Output = Result<View>> + Send + 'static,
{
    // With the types erased, the compiler generates the routing code once for all pages.
    boxed_page_handler(Arc::new(move |page| render(page).boxed()))
}

type RenderFn = Arc<dyn Fn(Page) -> BoxFuture<'static, Result<View>> + Send + Sync>;

fn boxed_page_handler(render: RenderFn) -> MethodRouter<Arc<Console>> {
    get(move |page: Page| async move {
        let view = tokio::select! {
            view = async { render(attach_room(page.clone()).await?).await } => view,
            failure = wait_for_outage(&page) => Err(failure),
        };
        match view {
            Ok(view) => layout::respond_with_page(&page, StatusCode::OK, view),
            Err(failure) => error_page(&page, &failure),
        }
    })
}

/// Adds to `page` the id of the room that it shows, and a number that changes when the cluster is restored from a
/// backup. The page's forms use both to detect that the room was created again, or that a restore has given its
/// sequences to other messages. It also looks up what the user may do in the room.
async fn attach_room(mut page: Page) -> Result<Page> {
    let Ok(subject) = page.subject() else { return Ok(page) };
    let room = page.client().room(&subject).await.during(format!("room {subject}"))?;
    page.room = RoomId::from_bytes(&room.room_id).ok().map(|id| (id, room.history));
    page.look_up_room_rights(&subject, &room).await?;
    Ok(page)
}

/// Waits until the cluster is unreachable or has no quorum, and returns the failure to show. It checks once per
/// [`TIMEOUT_WITHOUT_QUORUM`].
async fn wait_for_outage(page: &Page) -> Failure {
    loop {
        tokio::time::sleep(TIMEOUT_WITHOUT_QUORUM).await;
        if page.console.monitor.health().is_down() {
            return Failure::of_code(ErrorCode::NoLeader, "this page needs a majority of the nodes")
                .remedy("start the missing nodes; the overview shows what is still known about the cluster");
        }
    }
}

/// Renders a failure as an error page with the matching HTTP status.
pub fn error_page(page: &Page, failure: &Failure) -> Response {
    let status = http_status_of(failure);
    let title = match status {
        StatusCode::NOT_FOUND => "Not found",
        StatusCode::FORBIDDEN => "Not permitted",
        StatusCode::SERVICE_UNAVAILABLE => "The cluster does not answer",
        _ => "This page cannot be shown",
    };
    let body = html! {
        (ui::failure(failure))
        p.buttons { a.button href=(page.url()) { "Try again" } a.button href="overview" { "Overview" } }
    };
    layout::respond_with_page(page, status, View::new(title, body))
}

/// Returns the HTTP status with which the console reports `failure`.
pub fn http_status_of(failure: &Failure) -> StatusCode {
    match failure.exit {
        Exit::Denied => StatusCode::FORBIDDEN,
        Exit::Unavailable | Exit::Unknown => StatusCode::SERVICE_UNAVAILABLE,
        _ if failure.code.ends_with("NOT_FOUND") => StatusCode::NOT_FOUND,
        _ => StatusCode::UNPROCESSABLE_ENTITY,
    }
}

/// Responds with "Not found" to a path that matches no route.
pub async fn not_found(page: Page) -> Response {
    error_page(&page, &Failure::named("NOT_FOUND", "the console has no page at this address"))
}
