//! Checks that the pages in `docs/reference/` match the code. `UPDATE=1 cargo test --workspace --test reference`
//! rewrites them.

mod commands;
mod configuration;
mod errors;
mod json;
mod limits;
mod metrics;
mod warnings;

use std::fs;
use std::path::Path;

const UPDATE: &str = "UPDATE=1 cargo test --workspace --test reference";

/// Separates the part of a page that people write from the generated rest.
const MARKER: &str = "<!-- The rest of this page is generated: UPDATE=1 cargo test --workspace --test reference -->\n";

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate lies in the workspace")
}

/// Reads a file by its path in the workspace.
fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns a page up to and including its [`MARKER`], ready for the generated part to be appended.
fn introduction(path: &str) -> String {
    let page = read(path);
    let (written, _) = page.split_once(MARKER).unwrap_or_else(|| panic!("{path} lacks the line {MARKER}"));
    format!("{written}{MARKER}\n")
}

/// Lets `edit` change the cells of every table row in a text.
fn edit_rows(text: &str, mut edit: impl FnMut(&mut [String])) -> String {
    let mut edited = String::new();
    for line in text.lines() {
        match line.strip_prefix("| ").and_then(|row| row.strip_suffix(" |")) {
            Some(row) => {
                let mut cells: Vec<String> = row.split('|').map(|cell| cell.trim().to_owned()).collect();
                edit(&mut cells);
                edited += &format!("| {} |\n", cells.join(" | "));
            }
            None => edited += &format!("{line}\n"),
        }
    }
    edited
}

/// Fails unless the page has the expected text. With `UPDATE` set, writes the page first.
fn assert_current(path: &str, expected: &str) {
    if std::env::var_os("UPDATE").is_some() {
        fs::write(root().join(path), expected).unwrap();
    }
    let found = read(path);
    let difference = found.lines().zip(expected.lines()).find(|(found, expected)| found != expected);
    assert!(found == expected, "{path} is out of date; run `{UPDATE}`. First changed line: {difference:#?}");
}
