//! Lies that a node can tell a device, each with the verdict that the device must reach.
//!
//! `proto/trust/tests/lies.json` has one row for each: signed facts, what the device has seen before, and the verdict.
//! The Go SDK judges the same file, in `client/go/internal/e2e/lies_test.go`. To add a lie, describe it in `rows.rs`,
//! and run this test with `UPDATE=1`.

mod acquaintance;
mod file;
mod judge;
mod people;
mod rows;

use file::Lies;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lies.json");

#[test]
fn each_row_of_the_file_gets_its_verdict() {
    let described = serde_json::to_string_pretty(&rows::all()).unwrap() + "\n";
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(FILE, &described).unwrap();
    }
    let saved = std::fs::read_to_string(FILE).unwrap();
    assert!(saved == described, "{FILE} differs from rows.rs; UPDATE=1 writes it again");

    let lies: Lies = serde_json::from_str(&saved).unwrap();
    let mut wrong = Vec::new();
    for row in &lies.rows {
        let (verdict, reason) = judge::judge(&lies, row);
        if verdict != row.verdict || !reason.contains(&row.reason) {
            wrong.push(format!("{}: found {verdict} ({reason}), expected {} ({})", row.name, row.verdict, row.reason));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
