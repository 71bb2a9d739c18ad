//! Lies that a node can tell a device, each with the verdict that the device must reach.
//!
//! `proto/trust/tests/lies.json` has one row for each: signed facts, what the device has seen before, and the verdict.
//! The Go SDK judges the same file, in `client/go/internal/e2e/lies_test.go`. To add a lie, describe it in `rows.rs`,
//! and run this test with `UPDATE=1`. The module `access` does the same for the access log.

mod access;
mod acquaintance;
mod file;
mod judge;
mod log;
mod people;
mod rows;

use file::Lies;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lies.json");

#[test]
fn each_row_of_the_file_gets_its_verdict() {
    let lies: Lies = file::read_current(FILE, &rows::all());
    let mut wrong = Vec::new();
    for row in &lies.rows {
        let (verdict, reason) = judge::judge(&lies, row);
        if verdict != row.verdict || !reason.contains(&row.reason) {
            wrong.push(format!("{}: found {verdict} ({reason}), expected {} ({})", row.name, row.verdict, row.reason));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
