//! The page that shows the audit log, newest entry first.

use maud::{Markup, html};
use unibus_proto::id::DeviceId;
use unibus_proto::v1::AuditEntry;

use crate::base::exit::Result;
use crate::base::output::thousands;
use crate::console::action::{Action, Effect};
use crate::console::page::{Page, View};
use crate::console::route::{Routes, page_handler};
use crate::console::ui::{self, Tone};
use crate::operations::cluster::audit;
use crate::session::During;

/// Number of audit entries per page.
const PAGE_SIZE: u32 = 50;
/// Number of digits of a device id that a table row shows. The tooltip has the whole id.
const DEVICE_ID_DIGITS_SHOWN: usize = 8;
/// Name of the query parameter that holds the sequence of the newest audit log entry to show.
const LAST_ENTRY_PARAMETER: &str = "until";

const VERIFY_AUDIT_CHAIN: Action = Action {
    name: "audit-verify",
    label: "Verify the chain",
    help: "Checks the hash chain of the whole log, which shows whether an entry was changed, removed or inserted.",
    words: &["audit", "verify"],
    effect: Effect::Reads,
    ..Action::with_run(|cx, _| Box::pin(async move { Ok(audit::verify(&cx.client).await?.summary()) }))
};

/// The actions on the audit log.
pub const ACTIONS: &[&Action] = &[&VERIFY_AUDIT_CHAIN];

/// Returns the route of the Audit log page.
pub fn routes() -> Routes {
    Routes::new().route("/audit", page_handler(audit_page))
}

async fn audit_page(page: Page) -> Result<View> {
    const STEP: &str = "read the audit log";
    let size = u64::from(PAGE_SIZE);
    let until: Option<u64> = page.parse_query(LAST_ENTRY_PARAMETER)?;
    let head = page.client().audit(u64::MAX, 1).await.during(STEP)?.head_sequence;
    let last = until.map_or(head, |until| until.min(head));
    let first = last.saturating_sub(size) + 1;
    let mut entries = page.client().audit(first, PAGE_SIZE).await.during(STEP)?.entries;
    entries.retain(|entry| entry.sequence <= last);

    let ending_at = |sequence: u64| page.url_with(&[(LAST_ENTRY_PARAMETER, &sequence.to_string())]);
    // If older entries are no longer kept, the first returned entry is later than `first`.
    let has_older = first > 1 && entries.first().is_some_and(|entry| entry.sequence == first);
    let columns = ["#Entry", "Time", "User", "Action", "Target", "Result", "Origin"];
    let body = html! {
        form.toolbar action="audit" {
            div.field {
                label for=(LAST_ENTRY_PARAMETER) { "Up to entry" }
                input id=(LAST_ENTRY_PARAMETER) type="number" min="1" name=(LAST_ENTRY_PARAMETER) value=[until]
                    placeholder="newest";
            }
            button.button { "Show" }
        }
        div #audit data-live {
            @if entries.is_empty() {
                (ui::empty_state("No entries here", html! { "Each change of users, rights or nodes adds an entry." }))
            } @else {
                (ui::table("Audit log", &columns, html! {
                    @for entry in entries.iter().rev() { (render_audit_row(entry)) }
                }))
                p.help {
                    "The newest entry is " (thousands(head)) ". Changes of a room's members are in the room's own \
                     signed log, and not here."
                }
            }
            (ui::pager(&[
                ("Newest", until.map(|_| page.url_with(&[(LAST_ENTRY_PARAMETER, "")]))),
                ("Newer", (last < head).then(|| ending_at(last + size))),
                ("Older", has_older.then(|| ending_at(first - 1))),
            ]))
        }
    };
    let view = View::new("Audit log", body).summary("Changes to the cluster, including those that were refused.");
    Ok(view.actions(VERIFY_AUDIT_CHAIN.form_for(&page).primary_button()).command(&["audit", "tail"]).live())
}

fn render_audit_row(entry: &AuditEntry) -> Markup {
    html! {
        tr {
            td.number.muted { (entry.sequence) }
            td { (ui::time(entry.time_ms)) }
            td { (ui::text(&entry.actor)) }
            td.mono { (ui::text(&entry.verb)) }
            td.name { (ui::text(&entry.object)) }
            td { (ui::badge(if entry.result == "OK" { Tone::Good } else { Tone::Bad }, &entry.result)) }
            td.name.muted title=(entry.origin) { (ui::text(&shorten_device_ids(&entry.origin))) }
        }
    }
}

fn shorten_device_ids(origin: &str) -> String {
    let short = |word: &str| match word.parse::<DeviceId>() {
        Ok(id) => format!("{}…", &id.to_string()[..DEVICE_ID_DIGITS_SHOWN]),
        Err(_) => word.to_owned(),
    };
    origin.split(' ').map(short).collect::<Vec<_>>().join(" ")
}
