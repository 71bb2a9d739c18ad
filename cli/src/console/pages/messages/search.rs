//! Search in the messages of a room, from the newest one back. Each request decrypts and searches one slice, and links
//! to the next; the script follows these links until the user cancels.

use std::ops::Range;

use maud::{Markup, html};
use unibus_client::Received;
use unibus_client::e2e::Opened;

use super::{ViewedRoom, actions, list, require_visible_bodies, row, scan};
use crate::base::exit::{Failure, Result};
use crate::base::output::{count, thousands};
use crate::console::page::{Page, View, link};
use crate::console::ui;

/// Number of characters that an excerpt shows before a match.
const CHARACTERS_BEFORE_MATCH: usize = 30;
const CHARACTERS_AFTER_MATCH: usize = 120;

/// Which part of each message a search examines.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    All,
    Content,
    Headers,
    Sender,
    /// File names. An empty search text matches every file.
    Files,
}

/// The parts of a message that can be searched, each with its value in URLs and its label in the search form.
const SCOPES: [(Scope, &str, &str); 5] = [
    (Scope::All, "", "Content and headers"),
    (Scope::Content, "content", "Content"),
    (Scope::Headers, "headers", "Headers"),
    (Scope::Sender, "sender", "Sender"),
    (Scope::Files, "files", "File names"),
];

/// A case-insensitive text search in a room's messages.
pub struct Query {
    /// The text to search for, in lower case.
    text: String,
    scope: Scope,
}

impl Query {
    /// Parses the search from the page's query parameters. Returns `None` if they ask for no search.
    pub fn of(page: &Page) -> Result<Option<Self>> {
        let text = lower_case(page.query("q").unwrap_or_default());
        let found = page.query("in").unwrap_or_default();
        let Some(&(scope, ..)) = SCOPES.iter().find(|(_, value, _)| *value == found) else {
            let message = format!("search: found in={found:?}, expected content, headers, sender or files");
            return Err(Failure::usage(message).remedy("go back and choose from the list"));
        };
        Ok((!text.is_empty() || scope == Scope::Files).then_some(Self { text, scope }))
    }

    /// Renders an excerpt around the first match in `message`. Returns `None` if the message does not match.
    fn excerpt_of_message(&self, message: &Received) -> Option<Markup> {
        let content = || match message.blob() {
            Some(file) => self.excerpt_of_text(&file.name),
            None => self.excerpt_of_text(&String::from_utf8_lossy(&message.body)),
        };
        let headers = || {
            // A header is found as it is shown, and as `pub --header` takes it.
            let forms = message.headers.iter().flat_map(|header| [": ", ":"].map(|colon| (header, colon)));
            forms
                .into_iter()
                .find_map(|(header, colon)| self.excerpt_of_text(&format!("{}{colon}{}", header.name, header.value)))
        };
        match self.scope {
            Scope::All => content().or_else(headers),
            Scope::Content => content(),
            Scope::Headers => headers(),
            Scope::Sender => self.excerpt_of_text(&message.user),
            Scope::Files => self.excerpt_of_text(&message.blob()?.name),
        }
    }

    fn excerpt_of_text(&self, text: &str) -> Option<Markup> {
        let Range { start, end } = find_ignoring_case(text, &self.text)?;
        let from = text[..start].char_indices().nth_back(CHARACTERS_BEFORE_MATCH).map_or(0, |(from, _)| from);
        let to = text[end..].char_indices().nth(CHARACTERS_AFTER_MATCH).map_or(text.len(), |(length, _)| end + length);
        Some(html! {
            span.body {
                @if from > 0 { "…" }
                (ui::lines(&text[from..start])) mark { (ui::lines(&text[start..end])) } (ui::lines(&text[end..to]))
                @if to < text.len() { "…" }
            }
        })
    }
}

/// Converts `text` to lower case one character at a time. Unlike with `str::to_lowercase`, the result for a character
/// does not depend on its neighbours, so a search text converts like the text that contains it.
fn lower_case(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    // Both small sigmas have the same capital letter.
    text.chars().flat_map(char::to_lowercase).map(|letter| if letter == 'ς' { 'σ' } else { letter }).collect()
}

/// Finds `wanted`, which must be in lower case, in `text` regardless of case. Returns the byte range of the first
/// match.
fn find_ignoring_case(text: &str, wanted: &str) -> Option<Range<usize>> {
    let start = lower_case(text).find(wanted)?;
    // Some characters change their length with their case.
    let original = |offset: usize| {
        let mut converted = 0;
        let found = text.char_indices().find(|(_, character)| {
            let is_reached = converted >= offset;
            converted += character.to_lowercase().map(char::len_utf8).sum::<usize>();
            is_reached
        });
        found.map_or(text.len(), |(index, _)| index)
    };
    Some(original(start)..original(start + wanted.len()))
}

/// Renders the form that starts a search in the room's messages.
pub fn render_search_form(page: &Page, room: &ViewedRoom) -> Markup {
    let chosen = page.query("in").unwrap_or_default();
    html! {
        form.toolbar.grow role="search" action=(room.path("messages")) {
            div.field.grow {
                label for="q" { "Search" }
                input #q type="search" name="q" value=[page.query("q")] autocomplete="off"
                    placeholder="Text in upper or lower case";
            }
            div.field {
                label for="in" { "In" }
                select id="in" name="in" {
                    @for (_, value, label) in SCOPES { option value=(value) selected[value == chosen] { (label) } }
                }
            }
            button.button { "Search" }
            a.button href=(link(&room.path("messages"), &[("in", "files")])) { "All files" }
        }
    }
}

/// Searches the next range of the room's messages, and renders its matches with the progress of the whole search.
pub async fn search_results_page(page: &Page, room: &ViewedRoom, query: &Query) -> Result<View> {
    let step = format!("search in {}", room.subject);
    require_visible_bodies(page, &step)?;
    if !room.is_stored() {
        return Err(Failure::usage(format!("{step}: the room is ephemeral, and stores no messages"))
            .remedy("open the room's messages without a search to see new ones arrive"));
    }
    let render = |Opened { message, refusal, .. }: &Opened| {
        let excerpt = query.excerpt_of_message(message)?;
        Some(row::list_row(page, message, *refusal, (query.scope != Scope::Sender).then_some(excerpt)))
    };
    let slice = scan::read_backwards(page.bus(), room, page.parse_query("before")?, render).await?;

    // The link to the next slice carries the totals.
    let found = page.parse_query::<u64>("found")?.unwrap_or(0).saturating_add(slice.rows.len() as u64);
    let unreadable = page.parse_query::<u64>("unreadable")?.unwrap_or(0).saturating_add(slice.unreadable);
    let next = page.url_with(&[
        ("before", &slice.from.to_string()),
        ("found", &found.to_string()),
        ("unreadable", &unreadable.to_string()),
    ]);
    let entries = (room.info.head + 1).saturating_sub(room.info.floor).max(1);
    let percent = (room.info.head + 1).saturating_sub(slice.from).saturating_mul(100) / entries;

    let body = html! {
        (list::render_toolbar(page, room))
        div.feed.stack {
            div #search.buttons {
                p role="status" {
                    @if slice.has_older {
                        progress max="100" value=(percent) aria-label="Searched part of the room" {}
                        "Searched " (percent) "% of the room, back to sequence " (thousands(slice.from)) ". "
                    } @else {
                        "Searched the whole room. "
                    }
                    strong { "Found " (count(found, "message")) "." }
                    @if unreadable > 0 {
                        " This device cannot read the content of " (count(unreadable, "message")) "."
                    }
                }
                @if slice.has_older { a.button rel="next" href=(next) { "Continue" } }
                button.button hidden { "Cancel" }
                a.button href=(room.path("messages")) { "Close search" }
            }
            (row::render_table(&slice.rows))
            p.help { "Bodies are searched as they were sent, with any JSON escapes. Files are found by name only." }
        }
    };
    Ok(room.view(body).actions(actions::render_list_buttons(page, room)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_match_is_found_in_any_case_and_located_in_the_original() {
        let matched =
            |text: &'static str, wanted| find_ignoring_case(text, &lower_case(wanted)).map(|range| &text[range]);
        assert_eq!(matched("Disk FULL on n2", "full"), Some("FULL"));
        assert_eq!(matched("İİ Größe", "GRÖ"), Some("Grö"));
        assert_eq!(matched("aİb", "i"), Some("İ"));
        assert_eq!(matched("ΟΔΟΣ", "οδος"), Some("ΟΔΟΣ"));
        assert_eq!(matched("disk", "full"), None);
    }
}
