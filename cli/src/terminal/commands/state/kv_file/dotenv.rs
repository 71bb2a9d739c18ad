//! Parses and writes `.env` files. The format has no standard, so each file is parsed by the rules of both
//! python-dotenv and Node's dotenv, and is accepted only if the two agree, and if it has nothing that a shell or
//! godotenv would expand or unescape.

use adotenv::{DiagnosticCode, Dialect, Entry, Quote, Severity, parse_with};

use super::{Values, check_key_count, validate_prefixed_key, validate_value_size};
use crate::base::output::thousands;

/// Maximum number of lines in a `.env` file, which allows a comment for each key of a full room. Parsing takes up to
/// 1 KiB of memory for a line, however short it is.
const LINES_MAX: usize = 400_000;

const NO_ASSIGNMENT_ERROR: &str = "expected NAME=VALUE; a value of several lines needs quotes";
const WRAPPED_BASE64_ERROR: &str = "this looks like the end of a base64 value that is wrapped over several lines; \
    put that whole value in quotes, or this line's value if it is a key of its own";
/// The line length at which `openssl` wraps base64. Other programs write longer lines.
const BASE64_WRAP_COLUMN: usize = 64;
/// A `.env` line `NAME=` whose name has at least this many characters may really be the last line of a base64 secret.
const BASE64_TAIL_CHARS_MIN: usize = 19;
const EXPANSION_ERROR: &str = "found `$` or a backslash outside single quotes, which some readers of .env files replace; \
    write the exact value in single quotes, or import it as JSON";
const INVALID_NAME_ERROR: &str = "expected a name of ASCII letters, digits, `_`, `.` and `-`";

/// Parses a `.env` file, and prepends `prefix` to each name. The last assignment to a name wins. An error names the
/// first bad line.
pub fn parse(text: &str, prefix: &str) -> Result<Values, String> {
    // Both libraries do this when they read a file, also inside quotes.
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    check_line_count(&text)?;
    let (python, diagnostics) = parse_with(&text, Dialect::PYTHON_DOTENV);
    let (node, _) = parse_with(&text, Dialect::NODE_DOTENV);
    let malformed = diagnostics
        .iter()
        .find(|found| found.severity() == Severity::Error || found.code() == DiagnosticCode::IgnoredStatement);

    let mut values = Values::new();
    let mut node_entries = node.entries();
    let mut follows_full_line = false;
    for entry in python.entries().take_while(|entry| malformed.is_none_or(|bad| entry.line() < bad.line())) {
        let in_line = |why: String| format!("line {}: {why}", entry.line());
        let value = require_same_value_in_both_dialects(entry, node_entries.next()).map_err(in_line)?;
        // The end of a secret must not become a name, which is never encrypted.
        let is_bare = matches!(entry.quote(), Quote::None);
        let is_suspect = follows_full_line || entry.key().len() >= BASE64_TAIL_CHARS_MIN;
        if is_bare && (value == "=" || (value.is_empty() && is_suspect && could_end_base64(entry.key()))) {
            return Err(in_line(WRAPPED_BASE64_ERROR.into()));
        }
        follows_full_line = is_bare && value.len() >= BASE64_WRAP_COLUMN;
        values.insert(
            validate_prefixed_key(prefix, entry.key()).map_err(in_line)?,
            validate_value_size(value.as_bytes()).map_err(in_line)?,
        );
        check_key_count(&values).map_err(in_line)?;
    }

    match (malformed, node_entries.next()) {
        (Some(bad), _) => Err(format!("line {}: {}", bad.line(), describe_syntax_error(bad.code()))),
        (None, Some(extra)) => Err(format!("line {}: only some readers of .env files find a key here", extra.line())),
        (None, None) => Ok(values),
    }
}

/// Fails if `text` has too many lines to be parsed as a `.env` file.
pub fn check_line_count(text: &str) -> Result<(), String> {
    let lines = text.lines().count();
    if lines <= LINES_MAX {
        return Ok(());
    }
    let found = thousands(lines as u64);
    let limit = thousands(LINES_MAX as u64);
    Err(format!("found {found} lines, but a .env file may have at most {limit}"))
}

fn require_same_value_in_both_dialects<'a>(python: Entry<'a>, node: Option<Entry<'_>>) -> Result<&'a str, String> {
    let value = python.value().ok_or(NO_ASSIGNMENT_ERROR)?;
    if !is_valid_name(python.key()) {
        return Err(INVALID_NAME_ERROR.into());
    }
    if node.is_some_and(|node| node.key() == python.key() && node.value() == Some(value)) {
        // The escapes \n and \r are gone by now.
        let is_literal = matches!(python.quote(), Quote::Single) || !value.contains(['$', '\\']);
        return if is_literal { Ok(value) } else { Err(EXPANSION_ERROR.into()) };
    }

    let advice = match python.quote() {
        Quote::None if value.contains('#') => "put the value in single quotes, or a space before a comment's `#`",
        Quote::Single => "write the value without quotes, or import it as JSON",
        _ => "write the exact value in single quotes, without escapes, or import it as JSON",
    };
    Err(format!("python-dotenv and Node's dotenv read this line differently; {advice}"))
}

fn describe_syntax_error(code: DiagnosticCode) -> &'static str {
    match code {
        DiagnosticCode::UnterminatedQuote => "the value has no closing quote, or a backslash before it",
        DiagnosticCode::TrailingText => "found text after a closing quote; check the quotes here and in earlier lines",
        _ => NO_ASSIGNMENT_ERROR,
    }
}

/// Returns whether the `.env` line `NAME=` could be the last line of a wrapped base64 value, with `=` as its padding. A
/// name in capitals is taken to be a variable.
fn could_end_base64(name: &str) -> bool {
    name.len() % 4 == 3 && name.chars().all(|c| c.is_ascii_alphanumeric()) && name.contains(char::is_lowercase)
}

fn is_valid_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

/// Formats `values` as a `.env` file without a final newline. An error names the first key that the format cannot hold.
pub fn render(values: &Values) -> Result<String, String> {
    if values.is_empty() {
        return Ok("# no keys".into());
    }
    let lines = values.iter().map(|(name, value)| match is_valid_name(name) {
        true => format_assignment(name, value)
            .ok_or_else(|| format!("the value of {name:?} has no form that all readers of .env files agree on")),
        false => Err(format!("a .env file cannot hold the key {name:?}: {INVALID_NAME_ERROR}")),
    });
    Ok(lines.collect::<Result<Vec<_>, _>>()?.join("\n"))
}

/// Formats `NAME=VALUE` so that [`parse`] reads it back unchanged and a shell expands and executes nothing in it.
/// Returns `None` if no quoting achieves that.
fn format_assignment(name: &str, value: &[u8]) -> Option<String> {
    let text = std::str::from_utf8(value).ok()?;
    let line = if text.contains(|c: char| c.is_control() && !"\t\n\r".contains(c)) {
        return None;
    } else if text.is_empty() && could_end_base64(name) {
        format!("{name}=''")
    } else if text.chars().all(|c| c.is_ascii_alphanumeric() || "_.-/:@,+".contains(c)) {
        format!("{name}={text}")
    } else if !text.contains(['\'', '\r']) {
        format!("{name}='{text}'")
    } else if !text.contains(['"', '\\', '$', '`']) {
        format!("{name}=\"{}\"", text.replace('\r', "\\r"))
    } else {
        return None;
    };
    (parse(&line, "").ok()? == Values::from([(name.into(), value.into())])).then_some(line)
}
