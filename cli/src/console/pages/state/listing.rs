//! The parts that the lists of keys, locks and schedules share.

use maud::{Markup, html};
use unibus_client::state::{Entry, StateKind};
use unibus_proto::subject::Subject;

use crate::base::exit::Result;
use crate::console::page::{Page, View};
use crate::console::ui::{self, Tone};
use crate::operations::state::state_of;
use crate::session::During;

/// Maximum number of keys, locks or schedules per page.
const ENTRIES_MAX: usize = 100;
/// Maximum number of characters of a value that a table row shows.
const PREVIEW_CHARACTERS: usize = 80;

/// One page of a room's keys, locks or schedules, selected by the query parameters `prefix` and `after`.
pub struct Listing<'a> {
    page: &'a Page,
    kind: StateKind,
    /// The subject of the listed room.
    pub subject: Subject,
    /// Whether the room stores its data. False for an ephemeral room, which cannot have keys, locks or schedules.
    pub is_stored: bool,
    /// The entries in ascending order of name.
    pub entries: Vec<Entry>,
    has_more: bool,
}

impl<'a> Listing<'a> {
    pub async fn read(page: &'a Page, kind: StateKind) -> Result<Self> {
        let subject = page.subject()?;
        let step = format!("list the {}s of {subject}", kind.noun());
        let room = page.client().room(&subject).await.during(&step)?;
        let is_stored = room.policy.is_some_and(|policy| policy.persist);
        let mut listing = Self { page, kind, subject, is_stored, entries: Vec::new(), has_more: false };

        // Opening a room's state would raise the feature level of a cluster that has never used keys.
        if page.client().has_state(&room, kind).await.during(&step)? {
            let state = state_of(page.client(), &listing.subject).await?;
            let after = page.query("after").unwrap_or_default();
            let found = state.page_of(kind, listing.prefix(), after, ENTRIES_MAX).await.during(&step)?;
            listing.entries = found.entries;
            listing.has_more = found.has_more;
        }
        Ok(listing)
    }

    fn prefix(&self) -> &'a str {
        self.page.query("prefix").unwrap_or_default()
    }

    /// Builds the page around `table`, with a prefix filter and a pager. `command` is the equivalent `unibusctl`
    /// command, and `first_step` is the advice shown if the room has no entries.
    pub fn view(&self, command: [&str; 2], table: Markup, first_step: Markup) -> View {
        let Self { page, subject, .. } = self;
        let noun = self.kind.noun();
        let is_later = page.query("after").is_some();
        let is_selection = is_later || !self.prefix().is_empty();
        let last = self.entries.last().filter(|_| self.has_more);
        let body = html! {
            @if is_selection || !self.entries.is_empty() {
                form.toolbar action=(page.path) {
                    div.field.grow {
                        label for="prefix" { "Names that begin with" }
                        input #prefix type="text" name="prefix" value=(self.prefix()) autocapitalize="none"
                            spellcheck="false";
                    }
                    button.button { "Filter" }
                }
            }
            div #entries data-live {
                @if !self.is_stored {
                    (ui::empty_state("This room is ephemeral", html! { "Only a stored room can have " (noun) "s." }))
                } @else if !self.entries.is_empty() {
                    (table)
                } @else if is_selection {
                    (ui::empty_state(&format!("No {noun} matches"), html! {
                        a href=(page.path) { "Show all " (noun) "s" }
                    }))
                } @else {
                    (ui::empty_state(&format!("This room has no {noun}s"), first_step))
                }
                (ui::pager(&[
                    ("First page", is_later.then(|| page.url_with(&[("after", "")]))),
                    ("Next page", last.map(|entry| page.url_with(&[("after", &entry.name)]))),
                ]))
            }
        };

        let mut words = vec![command[0], command[1], subject.as_str()];
        words.extend(self.prefix().starts_with('-').then_some("--"));
        words.extend(page.query("prefix"));
        View::of_room(subject, body).command(&words)
    }
}

/// Renders the beginning of an entry's value, or the reason why the value cannot be read.
pub fn render_value_preview(page: &Page, entry: &Entry) -> Markup {
    entry.value().map_or_else(|_| unreadable_badge(entry), |value| ui::body(page, value, PREVIEW_CHARACTERS))
}

/// Renders a warning badge if this device cannot read the entry's value, and nothing otherwise.
pub fn unreadable_badge(entry: &Entry) -> Markup {
    html! {
        @if let Err(unreadable) = entry.value() {
            (ui::badge(Tone::Warning, &format!("unreadable: {}", unreadable.refusal.as_str())))
        }
    }
}

/// Renders when a key or lock expires, relative to now, or `never`.
pub fn render_expiry(entry: &Entry) -> Markup {
    entry.due_ms.map_or_else(|| html! { span.muted { "never" } }, ui::time_ago)
}
