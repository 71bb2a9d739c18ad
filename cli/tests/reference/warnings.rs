//! The reference of warning codes.

use std::fmt::Write;

use unibus_host::warning::{Topic, WarningCode};

use crate::{assert_current, introduction};

const SECTIONS: [(Topic, &str); 3] = [
    (Topic::Input, "Warnings about the input"),
    (Topic::Operation, "Warnings about an operation"),
    (Topic::Program, "Warnings about the use of an SDK"),
];

fn section((topic, heading): (Topic, &str)) -> String {
    let mut text = format!("## {heading}\n\n| Code | Meaning |\n|---|---|\n");
    for code in WarningCode::ALL.iter().filter(|code| code.topic() == topic) {
        writeln!(text, "| `{}` | {} |", code.as_str(), code.meaning()).unwrap();
    }
    text
}

#[test]
fn the_docs_have_each_warning() {
    let path = "docs/reference/warnings.md";
    assert_current(path, &(introduction(path) + &SECTIONS.map(section).join("\n")));
}
