//! The keys of a room. Their values may be secrets, so the list has only their sizes.

use maud::html;
use unibus_client::state::StateKind;

use super::SUBJECT;
use super::key::{KEY, TTL, VALUE, key_page_url, put_key};
use super::listing::{Listing, render_expiry, unreadable_badge};
use crate::base::exit::Result;
use crate::base::output::bytes;
use crate::console::action::Action;
use crate::console::page::{Page, Permission, View};
use crate::console::ui;

pub const CREATE: Action = Action {
    name: "key-create",
    label: "Create key",
    help: "Stores a value under a new key. An existing key is left as it is. In an encrypted room the nodes cannot \
           read the value, but they can read the key.",
    words: &["kv", "put", "--if-absent"],
    fields: &[SUBJECT, KEY, VALUE, TTL],
    next: Some(|values| key_page_url(values.get("subject"), values.get("key"))),
    needs: Some(Permission::Publish),
    ..Action::with_run(|cx, values| Box::pin(put_key(cx, values, 0)))
};

pub async fn keys_page(page: Page) -> Result<View> {
    let listing = Listing::read(&page, StateKind::Key).await?;
    let subject = listing.subject.as_str();
    let rows = html! {
        @for key in &listing.entries {
            tr {
                td.name { a.mono href=(key_page_url(subject, &key.name)) { (ui::text(&key.name)) } }
                td.number { @if let Ok(value) = key.value() { (bytes(value.len() as u64)) } (unreadable_badge(key)) }
                td { (ui::time_ago(key.time_ms)) }
                td { (ui::text(&key.user)) }
                td { (render_expiry(key)) }
                td.number.muted { (key.revision) }
            }
        }
    };
    let table = html! {
        (ui::table("Keys", &["Key", "#Size", "Written", "By", "Expires", "#Revision"], rows))
        p.help { "Values may be secrets, so each is shown only on the page of its key." }
    };
    let first_step = html! { "A key holds a current value, such as a setting or a password. Create the first one." };

    let create = html! { @if listing.is_stored { (CREATE.form_for(&page).with("subject", subject).primary_button()) } };
    Ok(listing.view(["kv", "list"], table, first_step).actions(create))
}
