//! The page that lists the keys which open an encrypted room.

use maud::{Markup, html};

use crate::base::exit::Result;
use crate::console::page::{Page, View};
use crate::console::pages::paging::paginate;
use crate::console::ui::{self, Tone};
use crate::operations::people::key_uses::{ReadingKey, reading_keys};

/// Number of keys per page.
const PAGE_SIZE: usize = 200;

pub(super) async fn readers_page(page: Page) -> Result<View> {
    let subject = page.subject()?;
    let (cx, notes) = page.context();
    let keys = reading_keys(&cx, &subject).await?;
    let (shown, pager) = paginate(&page, &keys, PAGE_SIZE)?;

    let body = html! {
        @for note in notes() { (ui::notice(Tone::Warning, ui::lines(&note))) }
        (ui::table("Keys", &["User", "Role", "Key", "Device", "Added by", "Notes"], html! { @for key in shown { (render_row(key)) } }))
        (pager)
        p.help {
            "New messages are encrypted for these keys. The list comes from the room's signed roster and the members' \
             signed lists of devices, so a node cannot add to it."
        }
    };
    Ok(View::of_room(&subject, body).command(&["trust", "show", subject.as_str()]))
}

fn render_row(key: &ReadingKey) -> Markup {
    html! {
        tr {
            td.name { (ui::text(&key.user)) }
            td { (key.role) }
            td { @if key.reads { (ui::text(&key.kind)) } @else { (ui::badge(Tone::Bad, &key.kind)) " reads nothing new" } }
            td.mono.muted { (key.device.as_deref().unwrap_or("-")) }
            td { (ui::text(key.added_by.as_deref().unwrap_or("-"))) }
            td { (ui::text(&key.notes.join("; "))) }
        }
    }
}
