//! The HTML components that pages share, such as badges, cards and tables.

use std::fmt::Write;

use maud::{Markup, Render, html};

use super::page::Page;
use crate::base::exit::{Failure, Happened};
use crate::base::output::bytes;
use crate::base::time::{in_local_zone, now_ms, rfc3339};

/// Number of leading bytes that the preview of a binary body shows.
const BINARY_PREVIEW_BYTES: usize = 16;

/// The colour of a badge or a notice. The text must convey the same meaning without the colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tone {
    /// Ordinary information.
    Neutral,
    /// Information worth noticing, such as that a room is encrypted.
    Accent,
    /// All is well.
    Good,
    /// Something needs attention.
    Warning,
    /// Something is broken.
    Bad,
}

impl Tone {
    /// Returns the CSS class that gives an element this colour.
    pub fn class(self) -> &'static str {
        match self {
            Self::Neutral => "neutral",
            Self::Accent => "accent",
            Self::Good => "good",
            Self::Warning => "warning",
            Self::Bad => "bad",
        }
    }
}

/// Renders untrusted text on one line. Control characters, and characters that reorder or hide text, appear as
/// highlighted escapes.
pub fn text(text: &str) -> Markup {
    escape_invisible(text, |_| false)
}

/// Renders untrusted text as [`text`] does, with invisible characters escaped, but keeps line breaks and tabs.
pub fn lines(text: &str) -> Markup {
    escape_invisible(text, |c| c == '\n' || c == '\t')
}

fn escape_invisible(mut rest: &str, is_kept: impl Fn(char) -> bool) -> Markup {
    let mut shown = String::with_capacity(rest.len());
    let is_marked = |c: char| is_invisible(c) && !is_kept(c);
    while let Some(start) = rest.find(is_marked) {
        let end = rest[start..].find(|c| !is_marked(c)).map_or(rest.len(), |length| start + length);
        rest[..start].render_to(&mut shown);
        html! { span.control { (rest[start..end].escape_default()) } }.render_to(&mut shown);
        rest = &rest[end..];
    }
    rest.render_to(&mut shown);
    maud::PreEscaped(shown)
}

/// Returns whether `c` is a control character, or reorders or hides text. The joiners U+200C and U+200D do not count,
/// because some writing systems and emoji need them.
fn is_invisible(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}')
        || matches!(c, '\u{2060}'..='\u{2069}' | '\u{feff}' | '\u{e0000}'..='\u{e007f}')
}

/// Renders a message body or a key's value, truncated after `characters_max` characters. Binary data is shown by its
/// size and first bytes, and with `--no-bodies` only the size is shown.
pub fn body(page: &Page, body: &[u8], characters_max: usize) -> Markup {
    let size = bytes(body.len() as u64);
    if page.console.hides_bodies {
        return html! { span.muted { "hidden, " (size) } };
    }
    let Ok(whole) = std::str::from_utf8(body) else {
        let beginning = body.iter().take(BINARY_PREVIEW_BYTES).fold(String::new(), |mut digits, byte| {
            // Writing to a string cannot fail.
            let _ = write!(digits, "{byte:02x} ");
            digits
        });
        let more = if body.len() > BINARY_PREVIEW_BYTES { "…" } else { "" };
        return html! { (badge(Tone::Neutral, &format!("binary, {size}"))) " " span.body { (beginning) (more) } };
    };
    let end = whole.char_indices().nth(characters_max).map(|(end, _)| end);
    html! {
        @if whole.is_empty() { span.muted { "empty" } }
        span.body { (lines(&whole[..end.unwrap_or(whole.len())])) }
        @if end.is_some() { span.muted { " … " (size) " in all" } }
    }
}

/// Renders a short label on a coloured background.
pub fn badge(tone: Tone, label: &str) -> Markup {
    html! { span class={ "badge " (tone.class()) } { (text(label)) } }
}

/// Renders `content` in a coloured box that stands out from the page.
pub fn notice(tone: Tone, content: Markup) -> Markup {
    html! { div class={ "notice " (tone.class()) } { (content) } }
}

/// Renders a failure as a notice with its message, code and remedy.
pub fn failure(failure: &Failure) -> Markup {
    notice(
        Tone::Bad,
        html! {
            p.said { strong { (lines(&failure.message)) } " " (badge(Tone::Bad, &failure.code)) }
            @match failure.happened {
                Happened::No => {}
                Happened::Partly => p { "A part of it was done." },
                Happened::Unknown => p { "It may have happened." },
            }
            @if let Some(remedy) = failure.specific_remedy() { p.said { "What to do: " (lines(remedy)) } }
        },
    )
}

/// Renders a command line that the user can select with one click.
pub fn command(line: &str) -> Markup {
    html! { code.command { (lines(line)) } }
}

/// Renders `content` in a box with a heading.
pub fn card(heading: &str, content: Markup) -> Markup {
    html! { section.card { h2 { (heading) } (content) } }
}

/// Renders a table whose `rows` are `tr` elements. A `#` before a column's name aligns its heading like the cells of
/// the CSS class `number`. The heading `Actions` is visible only to screen readers.
pub fn table(label: &str, columns: &[&str], rows: Markup) -> Markup {
    html! {
        // A table that is wider than the screen scrolls, also by keyboard.
        div.table role="group" aria-label=(label) tabindex="0" {
            table {
                thead { tr {
                    @for column in columns {
                        @if let Some(name) = column.strip_prefix('#') {
                            th.number scope="col" { (name) }
                        } @else if *column == "Actions" {
                            th scope="col" { span.hidden { (column) } }
                        } @else {
                            th scope="col" { (column) }
                        }
                    }
                } }
                tbody { (rows) }
            }
        }
    }
}

/// Renders pairs of a name and a value as a definition list.
pub fn fact_list(facts: &[(&str, Markup)]) -> Markup {
    html! { dl.facts { @for (name, value) in facts { dt { (name) } dd { (value) } } } }
}

/// Renders a metric in large type, with its name and a sentence of help. Place it inside a `div.figures`.
pub fn figure(name: &str, value: impl Render, help: &str) -> Markup {
    html! { div.figure { p.name { (name) } p.value { (value) } p.help { (help) } } }
}

/// Renders the placeholder for an empty list. `next` tells the user what to do next.
pub fn empty_state(heading: &str, next: Markup) -> Markup {
    html! { div.empty { p { strong { (heading) } } div { (next) } } }
}

/// Renders buttons that lead to other pages of a list. Each item is a label and a URL, and is left out if it has no
/// URL.
pub fn pager(links: &[(&str, Option<String>)]) -> Markup {
    html! {
        @if links.iter().any(|(_, link)| link.is_some()) {
            p.buttons.pager {
                @for (text, link) in links { @if let Some(link) = link { a.button href=(link) { (text) } } }
            }
        }
    }
}

/// Renders a time, given in milliseconds since the Unix epoch, in the time zone of the console's machine.
pub fn time(ms: u64) -> Markup {
    html! { time datetime=(rfc3339(ms)) title=(rfc3339(ms)) { (in_local_zone(ms, "%Y-%m-%d %H:%M:%S")) } }
}

/// Renders a time, given in Unix milliseconds, relative to now, such as `3 min ago` or `in 2 h`.
pub fn time_ago(ms: u64) -> Markup {
    let now = now_ms();
    let distance = rough_duration(now.abs_diff(ms));
    let words = if ms > now { format!("in {distance}") } else { format!("{distance} ago") };
    html! { time datetime=(rfc3339(ms)) title=(rfc3339(ms)) { (words) } }
}

/// Formats a duration in milliseconds as a whole number of one suitable unit, such as `3 min`.
pub fn rough_duration(ms: u64) -> String {
    match ms / 1_000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_stays_text_and_invisible_characters_are_marked() {
        let control = |escape| format!("<span class=\"control\">{escape}</span>");
        assert_eq!(text("<b a=\"1\">&").into_string(), "&lt;b a=&quot;1&quot;&gt;&amp;");
        assert_eq!(text("a\n\u{1b}<").into_string(), format!("a{}&lt;", control(r"\n\u{1b}")));
        assert_eq!(lines("é\n\u{202e}exe").into_string(), format!("é\n{}exe", control(r"\u{202e}")));
    }
}
