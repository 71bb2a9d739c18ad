//! The reference of limits. Its written rows name a constant and get its value; all other constants of
//! `proto/src/limits.rs` are listed after them, with their doc comments.

use std::time::Duration;

use unibus_client::ClientConfig;
use unibus_proto::limits;

use crate::{assert_current, edit_rows, introduction, read};

const SOURCE: &str = "proto/src/limits.rs";

/// The expression that a source text assigns to a constant.
fn definition<'a>(source: &'a str, name: &str) -> &'a str {
    let (_, rest) = source.split_once(&format!("const {name}:")).unwrap_or_else(|| panic!("no constant {name}"));
    rest.split(['=', ';']).nth(1).unwrap().trim()
}

/// Evaluates sums of products and parenthesised shifts, over numbers and other constants. Durations are milliseconds.
fn evaluate(source: &str, expression: &str) -> u64 {
    let expression = expression.trim_matches([' ', '(', ')']);
    if let Some(seconds) = expression.strip_prefix("Duration::from_secs") {
        1_000 * evaluate(source, seconds)
    } else if let Some(milliseconds) = expression.strip_prefix("Duration::from_millis") {
        evaluate(source, milliseconds)
    } else if let Some((left, right)) = expression.split_once('+') {
        evaluate(source, left) + evaluate(source, right)
    } else if let Some((left, right)) = expression.split_once("<<") {
        evaluate(source, left) << evaluate(source, right)
    } else if let Some((left, right)) = expression.split_once('*') {
        evaluate(source, left) * evaluate(source, right)
    } else {
        expression.replace('_', "").parse().unwrap_or_else(|_| evaluate(source, definition(source, expression)))
    }
}

/// Formats a number in the first unit that divides it, with commas between the thousands.
fn in_units(number: u64, units: &[(u64, &str)]) -> String {
    let (size, unit) = units.iter().find(|(size, _)| number.is_multiple_of(*size)).unwrap();
    let mut digits = (number / size).to_string();
    for position in (1..digits.len()).rev().skip(2).step_by(3) {
        digits.insert(position, ',');
    }
    digits + *unit
}

fn duration(duration: Duration) -> String {
    let units = [(86_400_000, " d"), (3_600_000, " h"), (60_000, " min"), (1_000, " s"), (1, " ms")];
    in_units(duration.as_millis().try_into().unwrap(), &units)
}

fn value(source: &str, name: &str) -> String {
    let number = evaluate(source, name);
    if source.contains(&format!("const {name}: Duration")) || name.contains("_MS_") {
        duration(Duration::from_millis(number))
    } else if name.contains("BYTES") {
        in_units(number, &[(1 << 20, " MiB"), (1 << 10, " KiB"), (1, " bytes")])
    } else {
        in_units(number, &[(1, "")])
    }
}

#[test]
fn every_limit_is_in_the_reference_with_its_value() {
    let path = "docs/reference/limits.md";
    let source = read(SOURCE);
    let client = ClientConfig::default();
    let mut page = edit_rows(&introduction(path), |cells| {
        let quoted: Vec<&str> = cells[2].split('`').skip(1).step_by(2).collect();
        cells[1] = match quoted[..] {
            ["ClientConfig::patience"] => duration(client.patience),
            ["ClientConfig::attempt_timeout"] => duration(client.attempt_timeout),
            ["ClientConfig::answer_timeout"] => duration(client.answer_timeout),
            ["ClientConfig::silence_timeout"] => duration(client.silence_timeout),
            [name] => value(&source, name),
            [name, file] => value(&read(file), name),
            _ => return,
        };
    });

    page += "| Quantity | Value | Name in the code |\n|---|---|---|\n";
    let mut comment = Vec::new();
    for line in source.lines().filter(|line| !line.starts_with('#')) {
        if let Some(words) = line.strip_prefix("/// ") {
            comment.push(words);
            continue;
        }
        if let Some((name, _)) = line.strip_prefix("pub const ").and_then(|rest| rest.split_once(':'))
            && !name.starts_with("fn ")
            && !page.contains(&format!("| `{name}` |"))
        {
            page += &format!("| {} | {} | `{name}` |\n", comment.join(" "), value(&source, name));
        }
        comment.clear();
    }
    assert_current(path, &page);
}

#[test]
fn values_read_from_the_source_are_those_of_the_compiler() {
    let source = read(SOURCE);
    assert_eq!(evaluate(&source, "DECODE_BYTES_MAX"), limits::DECODE_BYTES_MAX as u64);
    assert_eq!(Duration::from_millis(evaluate(&source, "REMOVED_ROOM_LIFETIME")), limits::REMOVED_ROOM_LIFETIME);
    assert_eq!(value("const ROOMS: u64 = 1_000_000;", "ROOMS"), "1,000,000");
    assert_eq!(value("const BYTES: u64 = 256 << 10;", "BYTES"), "256 KiB");
}
