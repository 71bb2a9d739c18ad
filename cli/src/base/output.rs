//! Prints data to standard output and messages to standard error. Tables are aligned only on a terminal.

use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use comfy_table::{ColumnConstraint, ContentArrangement, Table, Width, presets};
use serde_json::{Map, Value, json};
use unibus_host::warning::Topic;

use crate::base::exit::{Failure, Result};
use crate::base::redact::without_own_credentials;
use crate::base::summary::{Remark, Summary};
use crate::base::warning::{self, Warning};

static HAS_LEFT_WORK: AtomicBool = AtomicBool::new(false);

/// Widths in characters at which cells are wrapped when a table is too wide. The first is tried before any column is
/// dropped, and the second is the last resort.
const WRAP_WIDTHS: [u16; 2] = [24, 12];
/// Number of spaces that surround the text of a table cell, on both sides together.
const CELL_PADDING: u16 = 2;
/// Number of rows of a long list that are laid out together. A row takes about 2 KiB while it is laid out.
const ROWS_PER_TABLE: usize = 10_000;

/// A table column: its heading, and its priority for being hidden. If the terminal is too narrow, the column with the
/// highest value is hidden first. A column with the value 0 is always shown.
pub type Column<'a> = (&'a str, u8);

/// The columns of a table that shows a single object, with one field and its value in each row.
pub const FIELD_VALUE_COLUMNS: [Column<'_>; 2] = [("field", 0), ("value", 0)];

/// The output that the command line has chosen.
static OF_PROCESS: OnceLock<Output> = OnceLock::new();

/// Prints the results and messages of a command, as text or as JSON.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    /// True if the user passed `--json`.
    pub json: bool,
    /// True if the user passed `--strict`.
    pub strict: bool,
    /// True if standard output is a terminal.
    pub out_tty: bool,
    /// True if standard error is a terminal.
    pub err_tty: bool,
}

impl Output {
    /// Creates the output for this process, and detects which of its streams are terminals.
    pub fn new(json: bool) -> Self {
        Self { json, strict: false, out_tty: io::stdout().is_terminal(), err_tty: io::stderr().is_terminal() }
    }

    /// Makes this the output that [`of_process`](Self::of_process) returns, and that prints the warnings about exposed
    /// secret files.
    pub fn install(self) {
        OF_PROCESS.get_or_init(|| self);
        unibus_host::files::on_exposure(|warning| Self::of_process().warn(warning));
    }

    /// Returns the output that the command line has chosen, for code that no command passes it to.
    pub fn of_process() -> Self {
        OF_PROCESS.get().copied().unwrap_or_else(|| Self::new(false))
    }

    /// Prints `text` as one line on standard output.
    pub fn line(&self, text: &str) -> Result<()> {
        Ok(write_line(&mut io::stdout().lock(), text)?)
    }

    /// Prints `value` as one line of JSON, with the schema name `unibus.cli.v1.<thing>`.
    pub fn object(&self, thing: &str, value: Value) -> Result<()> {
        self.line(&with_schema(thing, value).to_string())
    }

    /// Like [`object`](Self::object), with the further member `name`, which lists `items`. Only one item at a time is
    /// held as a JSON value, which takes many times the memory of its text.
    pub fn object_with_list(
        &self,
        thing: &str,
        value: Value,
        name: &str,
        items: impl Iterator<Item = Value>,
    ) -> Result<()> {
        let object = with_schema(thing, value).to_string();
        let mut stdout = io::BufWriter::new(io::stdout().lock());
        write!(stdout, "{{{}:[", Value::from(name))?;
        for (index, item) in items.enumerate() {
            write!(stdout, "{}{item}", if index == 0 { "" } else { "," })?;
        }
        // The object has at least its schema, which continues the line after the list.
        writeln!(stdout, "],{}", &object[1..])?;
        Ok(stdout.flush()?)
    }

    /// Prints one line: the JSON object that `value` returns if `--json` was given, and otherwise what `text` returns.
    pub fn json_or_text(
        &self,
        thing: &str,
        value: impl FnOnce() -> Value,
        text: impl FnOnce() -> String,
    ) -> Result<()> {
        if self.json { self.object(thing, value()) } else { self.line(&text()) }
    }

    /// Prints a command's result: the JSON object from `value` under `--json`, and otherwise the lines of `summary`.
    /// The summary's remarks follow on standard error.
    pub fn report(&self, thing: &str, value: impl FnOnce() -> Value, summary: &Summary) -> Result<()> {
        if self.json {
            self.object(thing, value())?;
        }
        self.summary(summary)
    }

    /// Prints a summary's data lines, except under `--json`, and then its remarks on standard error.
    pub fn summary(&self, summary: &Summary) -> Result<()> {
        if !self.json {
            summary.lines.iter().try_for_each(|line| self.line(line))?;
        }
        for remark in &summary.remarks {
            match remark {
                Remark::Hint(text) => self.hint(text),
                Remark::Note(text) => self.notify(text),
                Remark::Warning(warning) => self.warn(warning.clone()),
            }
        }
        Ok(())
    }

    /// Prints rows. A terminal gets an aligned table without the columns that do not fit. A pipe or file gets all
    /// fields of each row, separated by tabs.
    pub fn table(&self, head: &[Column<'_>], rows: &[Vec<String>]) -> Result<()> {
        if !self.out_tty {
            return if rows.is_empty() { Ok(()) } else { self.line(&format_tab_separated(rows)) };
        }
        let RenderedTable { text, left_out } = render(head, rows, terminal_width());
        self.line(&text)?;
        left_out.iter().for_each(|note| self.hint(note));
        Ok(())
    }

    /// Like [`table`](Self::table), with one row for each of `items`. On a terminal, a list of more than
    /// [`ROWS_PER_TABLE`] items becomes several tables.
    pub fn table_of<T>(&self, head: &[Column<'_>], items: &[T], row: impl Fn(&T) -> Vec<String>) -> Result<()> {
        if items.is_empty() {
            return self.table(head, &[]);
        }
        items.chunks(ROWS_PER_TABLE).try_for_each(|part| self.table(head, &part.iter().map(&row).collect::<Vec<_>>()))
    }

    /// Prints a message on standard error, also under `--json`. Write errors are ignored.
    pub fn notify(&self, text: impl AsRef<str>) {
        drop(write_line(&mut io::stderr().lock(), text.as_ref()));
    }

    /// Prints a message on standard error, except under `--json`.
    pub fn hint(&self, text: impl AsRef<str>) {
        if !self.json {
            self.notify(text);
        }
    }

    /// Prints a warning on standard error, under `--json` as one line of JSON. A warning about the input must have
    /// passed [`warning::refuse_if_strict`].
    pub fn warn(&self, warning: Warning) {
        self.warn_with_details(warning, with_schema("warning", json!({})));
    }

    /// Warns of a part of the command that was not done, and so turns its success into the exit code 3.
    pub fn warn_of_undone(&self, warning: Warning) {
        HAS_LEFT_WORK.store(true, Ordering::Relaxed);
        self.warn(warning);
    }

    /// Returns whether [`warn_of_undone`](Self::warn_of_undone) was called in this process.
    pub fn has_left_work(&self) -> bool {
        HAS_LEFT_WORK.load(Ordering::Relaxed)
    }

    /// Like [`warn`](Self::warn), for a warning whose line of JSON has the schema and the further fields in `details`.
    pub fn warn_with_details(&self, warning: Warning, details: Value) {
        debug_assert!(!self.strict || warning.code.topic() != Topic::Input, "--strict has let this pass: {warning}");
        let text = if self.json { warning::describe(&warning, details).to_string() } else { warning.to_string() };
        self.notify(without_own_credentials(text));
    }

    /// Prints warnings, or fails if `--strict` refuses one of them. Call it before anything changes.
    pub fn warn_or_refuse(&self, warnings: impl IntoIterator<Item = Warning>) -> Result<()> {
        let warnings = Vec::from_iter(warnings);
        warning::refuse_if_strict(self.strict, &warnings)?;
        warnings.into_iter().for_each(|warning| self.warn(warning));
        Ok(())
    }

    /// Prints a failure on standard error, unless it is silent. Credentials in its text are redacted.
    pub fn failure(&self, failure: &Failure) {
        if failure.silent {
            return;
        }
        let text = if self.json { failure.to_json().to_string() } else { failure.to_text() };
        self.notify(without_own_credentials(text));
    }
}

fn write_line(stream: &mut impl Write, text: &str) -> io::Result<()> {
    let mut bytes = Vec::with_capacity(text.len() + 1);
    bytes.extend_from_slice(text.as_bytes());
    bytes.push(b'\n');
    stream.write_all(&bytes)?;
    stream.flush()
}

/// Adds the field `"schema": "unibus.cli.v1.<thing>"` to `value`. A value that is not an object is wrapped in one.
pub fn with_schema(thing: &str, value: Value) -> Value {
    let mut object = match value {
        Value::Object(object) => object,
        other => Map::from_iter([("value".to_owned(), other)]),
    };
    object.insert("schema".into(), format!("unibus.cli.v1.{thing}").into());
    Value::Object(object)
}

/// Returns the width of the terminal in characters. The variable `COLUMNS` overrides the detected width.
pub fn terminal_width() -> Option<u16> {
    let columns = std::env::var("COLUMNS").ok().and_then(|columns| columns.trim().parse().ok());
    columns.into_iter().chain(Table::new().width()).find(|&columns| columns > 0)
}

/// A table that has been laid out as text.
#[derive(Debug, PartialEq)]
pub struct RenderedTable {
    /// The lines of the table, without a final newline.
    pub text: String,
    /// A note that names the columns that were dropped for lack of space. `None` if all columns fit.
    pub left_out: Option<String>,
}

/// Lays out a table with a header row, within `width` characters if possible. Cells are first wrapped between words,
/// and then the least important columns are dropped. Words are never broken, so the result can still be too wide.
pub fn render(head: &[Column<'_>], rows: &[Vec<String>], width: Option<u16>) -> RenderedTable {
    let mut shown: Vec<usize> = (0..head.len()).collect();
    let mut table = build_table(head, rows, &shown, u16::MAX);
    let is_too_wide = |table: &Table| width.is_some_and(|width| longest_line_width(table) > width);
    if is_too_wide(&table) {
        table = build_table(head, rows, &shown, WRAP_WIDTHS[0]);
    }
    while is_too_wide(&table) {
        let Some(least) = shown.iter().copied().filter(|&at| head[at].1 > 0).max_by_key(|&at| head[at].1) else {
            let narrow = build_table(head, rows, &shown, WRAP_WIDTHS[1]);
            // If even narrow cells do not make the table fit, wrapping only makes it harder to read.
            table = if is_too_wide(&narrow) { build_table(head, rows, &shown, u16::MAX) } else { narrow };
            break;
        };
        shown.retain(|&at| at != least);
        table = build_table(head, rows, &shown, WRAP_WIDTHS[0]);
    }
    let left_out: Vec<_> = (0..head.len()).filter(|at| !shown.contains(at)).map(|at| head[at].0).collect();
    let note = || {
        format!("the terminal is too narrow for these columns: {}; use --json to see all columns", left_out.join(", "))
    };
    RenderedTable { text: table.trim_fmt(), left_out: (!left_out.is_empty()).then(|| wrap_words(&note(), width)) }
}

/// Wraps `text` between words so that its lines fit `width`. Do not use it for commands, which people copy.
pub fn wrap_words(text: &str, width: Option<u16>) -> String {
    let width = width.map_or(usize::MAX, usize::from);
    let (mut folded, mut used) = (String::with_capacity(text.len() + 1), 0);
    for word in text.split(' ') {
        let length = word.chars().count();
        if used > 0 {
            let fits = used + 1 + length <= width;
            folded.push(if fits { ' ' } else { '\n' });
            used = if fits { used + 1 } else { 0 };
        }
        folded.push_str(word);
        used += length;
    }
    folded
}

/// Builds a table from the columns whose indexes are in `shown`. Each column wraps at `wrap_width` characters, or at
/// the length of its longest word if that is more.
fn build_table(head: &[Column<'_>], rows: &[Vec<String>], shown: &[usize], wrap_width: u16) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header(shown.iter().map(|&at| head[at].0.to_uppercase()));
    for row in rows {
        table.add_row(shown.iter().map(|&at| row.get(at).map_or("", String::as_str)));
    }
    let widths = table.column_max_content_widths();
    for (place, (&at, width)) in shown.iter().zip(widths).enumerate() {
        if width <= wrap_width {
            continue;
        }
        let cells = rows.iter().filter_map(|row| row.get(at)).map(String::as_str).chain([head[at].0]);
        let longest = cells.flat_map(str::split_whitespace).map(|word| word.chars().count()).max().unwrap_or(0);
        let width = u16::try_from(longest).unwrap_or(u16::MAX).max(wrap_width);
        if let Some(column) = table.column_mut(place) {
            column.set_constraint(ColumnConstraint::UpperBoundary(Width::Fixed(width.saturating_add(CELL_PADDING))));
        }
    }
    table
}

/// Returns the length of the table's longest line, in characters.
fn longest_line_width(table: &Table) -> u16 {
    let text = table.trim_fmt();
    u16::try_from(text.lines().map(|line| line.chars().count()).max().unwrap_or(0)).unwrap_or(u16::MAX)
}

fn format_tab_separated(rows: &[Vec<String>]) -> String {
    rows.iter().map(|row| row.join("\t")).collect::<Vec<_>>().join("\n")
}

/// Formats a number with thousands separators, as in `1,203`.
pub fn thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a number with a noun in the singular or plural, as in `1 message` or `1,203 messages`.
pub fn count(number: u64, thing: &str) -> String {
    format!("{} {thing}{}", thousands(number), if number == 1 { "" } else { "s" })
}

/// Formats an ordinal number, as in `1st`, `2nd`, `3rd` or `11th`.
pub fn ordinal(number: u32) -> String {
    let ending = match (number % 100, number % 10) {
        (11..=13, _) => "th",
        (_, 1) => "st",
        (_, 2) => "nd",
        (_, 3) => "rd",
        _ => "th",
    };
    format!("{number}{ending}")
}

/// Formats a size with a binary unit, as in `512 B`, `1.5 KiB` or `3.2 GiB`.
pub fn bytes(number: u64) -> String {
    let (mut value, mut units) = (number as f64, ["B", "KiB", "MiB", "GiB", "TiB", "PiB"].iter());
    let mut unit = units.next().unwrap_or(&"B");
    while value >= 1024.0 {
        let Some(next) = units.next() else { break };
        (value, unit) = (value / 1024.0, next);
    }
    if *unit == "B" { format!("{number} B") } else { format!("{value:.1} {unit}") }
}

/// Encodes bytes as hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// Formats a message body as one line. Text has its control characters escaped, and is truncated to `width` characters
/// if that is given. Binary data is shown as its length and its first 16 bytes.
pub fn preview(body: &[u8], width: Option<usize>) -> String {
    let Ok(text) = std::str::from_utf8(body) else {
        let head: String = body.iter().take(16).map(|byte| format!("{byte:02x}")).collect();
        let more = if body.len() > 16 { "..." } else { "" };
        return format!("<{} bytes: {head}{more}>", body.len());
    };
    let text = text.strip_suffix('\n').map_or(text, |line| line.strip_suffix('\r').unwrap_or(line));
    let mut shown = String::with_capacity(text.len());
    for (at, c) in text.chars().enumerate() {
        if width.is_some_and(|width| at >= width) {
            shown.push_str("...");
            break;
        }
        match c {
            '\t' => shown.push(c),
            c if c.is_control() => shown.extend(c.escape_default()),
            c => shown.push(c),
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previews_are_one_line_and_cut_between_characters() {
        assert_eq!(preview(b"hello\n", None), "hello");
        assert_eq!(preview(b"two\nlines\r\n", None), "two\\nlines");
        assert_eq!(preview(b"\x1b[31mred", None), "\\u{1b}[31mred");
        assert_eq!(preview("приве́т".as_bytes(), Some(3)), "при...");
        assert_eq!(preview("при".as_bytes(), Some(3)), "при");
        assert_eq!(preview(&[0xff, 0x00], None), "<2 bytes: ff00>");
        assert_eq!(preview(&[0xff; 20], Some(1)), format!("<20 bytes: {}...>", "ff".repeat(16)));
        assert_eq!(preview(b"", None), "");
    }

    #[test]
    fn previews_of_any_bytes_hold_no_line_break_or_escape() {
        let mut state = 1u64;
        for _ in 0..2_000 {
            let body: Vec<u8> = (0..24)
                .map(|_| {
                    state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    (state >> 57) as u8
                })
                .collect();
            let shown = preview(&body, Some(10));
            assert!(!shown.contains(['\n', '\r', '\x1b']), "{body:?}: {shown:?}");
        }
    }

    #[test]
    fn numbers_read_well() {
        assert_eq!([0, 999, 1_000, 1_234_567].map(thousands), ["0", "999", "1,000", "1,234,567"]);
        assert_eq!([1, 0, 1_203].map(|n| count(n, "message")), ["1 message", "0 messages", "1,203 messages"]);
        assert_eq!([512, 1_536, 3_435_973_837].map(bytes), ["512 B", "1.5 KiB", "3.2 GiB"]);
        assert!(bytes(u64::MAX).ends_with("PiB"));
        assert_eq!([1, 2, 3, 4, 11, 22, 113].map(ordinal), ["1st", "2nd", "3rd", "4th", "11th", "22nd", "113th"]);
    }

    #[test]
    fn folded_text_keeps_its_words_and_breaks_none() {
        assert_eq!(wrap_words("one two three", Some(7)), "one two\nthree");
        assert_eq!(wrap_words("one two three", Some(6)), "one\ntwo\nthree");
        assert_eq!(wrap_words("extraordinary  a", Some(4)), "extraordinary\na");
        assert_eq!(wrap_words("one two three", None), "one two three");
    }

    #[test]
    fn objects_carry_their_schema() {
        assert_eq!(with_schema("room", json!({"a": 1})), json!({"a": 1, "schema": "unibus.cli.v1.room"}));
        assert_eq!(with_schema("x", json!(7)), json!({"value": 7, "schema": "unibus.cli.v1.x"}));
    }

    #[test]
    fn pipes_get_one_record_per_line() {
        let rows = vec![vec!["a".to_owned(), "long text that is not cut ".repeat(20)], vec!["b".into(), "c".into()]];
        let text = format_tab_separated(&rows);
        assert_eq!(text.lines().count(), 2);
        assert!(text.ends_with("b\tc"));
        let table = render(&[("name", 0), ("value", 0)], &[vec!["x".into(), "1".into()]], None).text;
        assert!(table.lines().next().is_some_and(|line| line.contains("NAME") && line.contains("VALUE")), "{table}");
        assert!(table.lines().last().is_some_and(|line| line.contains('x')), "{table}");
    }

    #[test]
    fn a_narrow_terminal_gets_the_columns_that_matter_and_whole_words() {
        let head = [("node", 0), ("state", 0), ("lag", 1), ("up", 2), ("address", 3)];
        let state = "waits for the entries of group s1 since a minute";
        let row = ["n1", state, "17", "4d03h", "node-1.example.org:7400"].map(str::to_owned).to_vec();
        let of = |width| render(&head, std::slice::from_ref(&row), width);
        let whole = of(None);
        assert!(whole.left_out.is_none() && whole.text.contains(state), "{whole:?}");
        assert_eq!(of(Some(200)), whole);
        for width in 20..100 {
            let RenderedTable { text, left_out } = of(Some(width));
            let widest = text.lines().map(|line| line.chars().count()).max().unwrap();
            assert!(widest <= width.into(), "{width}:\n{text}");
            let words: Vec<_> = text.split_whitespace().collect();
            assert!(state.split(' ').all(|word| words.contains(&word)), "{width}:\n{text}");
            let columns = head.iter().filter(|(name, _)| words.contains(&&*name.to_uppercase()));
            assert!(
                left_out.iter().flat_map(|note| note.lines()).all(|line| line.len() <= width.into()),
                "{left_out:?}"
            );
            let named = left_out.iter().flat_map(|note| note.split([' ', '\n', ',', ';']));
            let named = named.filter(|word| head.iter().any(|(name, _)| name == word));
            assert_eq!(columns.count() + named.count(), head.len(), "{width}: {left_out:?}\n{text}");
        }
        assert_eq!(
            of(Some(60)).left_out.as_deref(),
            Some("the terminal is too narrow for these columns: address; use\n--json to see all columns")
        );
        let long = vec![vec!["w".repeat(90), "x".into()]];
        assert!(render(&[("a", 0), ("b", 1)], &long, Some(80)).text.contains(&"w".repeat(90)), "no word is broken");
    }
}
