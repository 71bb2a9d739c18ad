//! The page that exports users, grants, rooms, members, schedules and consumers to a file, and applies such a file.

use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use maud::html;
use tokio::runtime::Handle;
use unibus_proto::code::ErrorCode;

use crate::base::exit::{Failure, Result};
use crate::base::parse;
use crate::console::action::{Action, Field, PLAN, Question, Values};
use crate::console::page::{Page, Permission, View};
use crate::console::route::{Routes, error_page, page_handler};
use crate::console::ui;
use crate::operations::org::{self, ApplyInput, ExportOptions, OrgFile};
use crate::operations::{Context, Summary};

/// The reason why `--no-bodies` forbids an export.
const EXPORT_REFUSAL_REASON: &str =
    "the file can contain the bodies of schedules, and the console was started with --no-bodies";

const REMOVE_UNLISTED: Field = Field::option("remove", "Also remove what the file does not list")
    .example("members,grants")
    .help("Any of users, grants, rooms, members, consumers, messages and schedules, separated by commas.")
    .advanced();
const REINSTATE_USERS: Field =
    Field::option("reinstate", "Restore the access of these revoked users").example("bob").advanced();

const APPLY: Action = Action {
    name: "apply",
    label: "Apply",
    help: "Updates the cluster to match the file. A dry run shows the changes before you confirm them.",
    words: &["apply"],
    fields: &[
        Field::text("file", "Content of the file").required(true).example("[rooms.\"ops.log\"]\nretain_age = \"7d\""),
        REMOVE_UNLISTED,
        REINSTATE_USERS,
        PLAN,
    ],
    confirm: Some(build_apply_question),
    has_dry_run: true,
    ..Action::with_run(|cx, values| Box::pin(apply_organization_file(cx, values)))
};
const APPLY_FILE: Action = Action {
    name: "apply-file",
    label: "Apply file",
    fields: &[Field::file("file", "File"), REMOVE_UNLISTED, REINSTATE_USERS, PLAN],
    ..APPLY
};

/// The actions that apply an organization file, either typed in or uploaded.
pub const ACTIONS: &[&Action] = &[&APPLY, &APPLY_FILE];

/// Returns the routes of the page "Export and apply" and of the exported file's download.
pub fn routes() -> Routes {
    Routes::new()
        .route("/organization", page_handler(organization_page))
        .route("/organization/export", get(download_export))
}

fn build_apply_question(_: &Values) -> Question {
    Question {
        consequence: "the changes of the dry run will be made (+ adds, ~ changes, - removes)".into(),
        name: "apply".into(),
    }
}

async fn apply_organization_file(cx: &Context, values: &Values) -> Result<Summary> {
    let remove = values.optional(REMOVE_UNLISTED.name, parse::list_of(parse::one_of))?.unwrap_or_default();
    let reinstate = values.optional(REINSTATE_USERS.name, parse::list_of(str::parse))?.unwrap_or_default();
    let plan = values.optional(PLAN.name, str::parse)?;
    let wanted = OrgFile::parse("-", &values.input("file"), reinstate)?;
    let input = ApplyInput { wanted, remove, dry_run: values.is_dry_run, plan };

    let mut lines = Vec::new();
    let on_change = |change: &str| {
        lines.push(change.to_owned());
        Ok(())
    };
    let applied = org::apply(cx, input, on_change).await;
    let applied = applied.inspect_err(|_| lines.iter().for_each(|change| cx.notify(change)))?;
    Ok(Summary { lines, ..applied.summary() })
}

async fn organization_page(mut page: Page) -> Result<View> {
    page.look_up_cluster_role().await?;
    let export = html! {
        p {
            "Only admins of the cluster can export. The file lists users, grants, the rooms that you may read with \
             their members and schedules, and your consumers. It omits messages, keys, the policy against \
             plaintext, and the bodies of encrypted schedules unless they are empty."
        }
        @if page.console.hides_bodies {
            p.muted { "There is no download: " (EXPORT_REFUSAL_REASON) "." }
        } @else if page.may(Permission::ClusterAdmin) {
            div.buttons { a.button href="organization/export" { "Download org.toml" } }
        }
    };
    let apply = html! {
        p { (APPLY.help) " Things that the file does not list are kept." }
        div.buttons { (APPLY_FILE.form_for(&page).with(PLAN.name, "").button("Upload a file")) }
        (APPLY.form_for(&page).with(PLAN.name, "").render_inline())
    };
    let body = html! { div.stack.narrow { (ui::card("Export", export)) (ui::card("Apply", apply)) } };
    let view = View::new("Export and apply", body).breadcrumb("Rooms", "rooms");
    Ok(view.summary("Keep the cluster's users, rights and rooms in a TOML file.").command(&["export"]))
}

async fn download_export(page: Page) -> Response {
    if page.console.hides_bodies {
        let refusal = Failure::of_code(ErrorCode::Forbidden, format!("export: {EXPORT_REFUSAL_REASON}"));
        return error_page(&page, &refusal.remedy(page.command_line(&["export"])));
    }
    let headers = [
        (header::CONTENT_TYPE, "application/toml"),
        (header::CONTENT_DISPOSITION, "attachment; filename=\"org.toml\""),
    ];
    match export_toml(&page).await {
        Ok(text) => (headers, text + "\n").into_response(),
        Err(failure) => error_page(&page, &failure),
    }
}

async fn export_toml(page: &Page) -> Result<String> {
    let (cx, messages) = page.context();
    // An operation's future is not necessarily `Send`, so it runs on a thread of its own.
    let export = move || Handle::current().block_on(Box::pin(org::export(&cx, ExportOptions::default())))?.to_toml();
    let exported = tokio::task::spawn_blocking(export).await;
    let text = exported.unwrap_or_else(|_| Err(Failure::local("the export has crashed")))?;

    // A download has no page that could show the warnings, so they become comments.
    let messages = messages();
    let lines = messages.iter().flat_map(|message| message.lines());
    let comments = lines.map(|line| format!("# {}", line.replace(char::is_control, " ")));
    Ok(comments.chain([text]).collect::<Vec<_>>().join("\n"))
}
