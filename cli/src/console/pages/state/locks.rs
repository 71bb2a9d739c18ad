//! The page that lists the currently held locks of a room.

use maud::html;
use unibus_client::state::StateKind;

use super::listing::{Listing, render_expiry, render_value_preview};
use crate::base::exit::Result;
use crate::base::parse;
use crate::console::action::{Action, Effect, Field};
use crate::console::page::{Page, View};
use crate::console::ui;
use crate::operations::state::locks::{break_lock, parse_place};

pub const BREAK: Action = Action {
    name: "lock-break",
    label: "Break lock",
    help: "Frees the lock at once. Its holder finds out only at the next renewal, so two programs may run until then.",
    words: &["lock", "break"],
    fields: &[Field::argument("lock", "Lock"), Field::option("if-revision", "Fencing token")],
    effect: Effect::Destroys,
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let place = values.required("lock", parse_place)?;
            Ok(break_lock(cx, place, values.optional("if-revision", parse::number)?).await?.summary())
        })
    })
};

pub async fn locks_page(page: Page) -> Result<View> {
    let listing = Listing::read(&page, StateKind::Lock).await?;
    let subject = &listing.subject;
    let rows = html! {
        @for lock in &listing.entries {
            @let form = BREAK.form_for(&page).with("lock", format!("{subject}/{}", lock.name));
            @let form = form.only_if(page.may_manage_object_of(&lock.user));
            tr {
                td.name.mono { (ui::text(&lock.name)) }
                td { (ui::text(&lock.user)) }
                td.name { (render_value_preview(&page, lock)) }
                td { (ui::time_ago(lock.time_ms)) }
                td { (render_expiry(lock)) }
                td.number { (lock.revision) }
                td { div.buttons { (form.with("if-revision", lock.revision).button("Break")) } }
            }
        }
    };
    let table = html! {
        (ui::table("Locks", &["Lock", "Holder", "Value", "Acquired", "Expires", "#Fencing token", "Actions"], rows))
        p.help {
            "A holder renews its lock, so the lock expires only if the holder dies. Each holder's token is higher than \
             all earlier ones, so a database can refuse the writes of a former holder."
        }
    };
    let first_step = html! {
        "A lock is listed while a program holds it. To run a command on one machine at a time: "
        (ui::command(&page.command_line(&["lock", &format!("{subject}/NAME"), "--", "COMMAND"])))
    };
    Ok(listing.view(["lock", "list"], table, first_step).live())
}
