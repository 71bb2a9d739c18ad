//! The reference of JSON output.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::{read, root};

const PAGE: &str = "docs/reference/json.md";

/// The page's headings, and most of the code, name the schemas of `unibusctl` without this prefix.
const PREFIX: &str = "unibus.cli.v1.";

/// The code that precedes the name of a schema in `unibusctl`.
const BEFORE_NAME: [&str; 6] =
    [".object(", ".object_with_list(", ".json_or_text(", ".report(", "with_schema(", "LOG_SCHEMA: &str ="];

/// Returns the Rust code below `path`, without inline tests.
fn code(path: &Path) -> String {
    if path.is_dir() {
        return fs::read_dir(path).unwrap().map(|entry| code(&entry.unwrap().path())).collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return String::new();
    }
    fs::read_to_string(path).unwrap().split("\nmod tests {").next().unwrap().to_owned()
}

/// Returns the string literals that directly follow `before` in `code`.
fn literals_after(code: &str, before: &str) -> Vec<String> {
    let literals = code.split(before).skip(1).filter_map(|rest| rest.trim_start().strip_prefix('"'));
    literals.map(|rest| rest.split('"').next().unwrap().to_owned()).collect()
}

/// Returns the main schema of each command, which includes those whose names the code computes.
fn in_catalogue() -> Vec<String> {
    let output = Command::new(env!("CARGO_BIN_EXE_unibusctl")).env_clear().args(["help", "--json"]).output().unwrap();
    let catalogue: Value = serde_json::from_slice(&output.stdout).unwrap();
    let commands = catalogue["commands"].as_array().unwrap();
    let schemas = commands.iter().map(|command| &command["output"]).chain([&catalogue["errors"]]);
    schemas.filter_map(Value::as_str).map(|schema| schema.replace(PREFIX, "")).collect()
}

#[test]
fn the_docs_have_each_json_schema_and_no_other() {
    // The gate's HTTP responses are no output of a command; its OpenAPI document describes them.
    let cli = code(&root().join("cli/src")).replace("json_response_with_schema(", "");
    let mut printed = BTreeSet::from_iter(in_catalogue());
    for before in BEFORE_NAME {
        printed.extend(literals_after(&cli, before));
    }
    printed.extend(literals_after(&code(&root().join("broker/src/commands")), "\"schema\":"));

    let page = read(PAGE);
    let headings = page.lines().filter(|line| line.starts_with("### "));
    let described: BTreeSet<String> =
        headings.flat_map(|heading| heading.split('`').skip(1).step_by(2)).map(str::to_owned).collect();

    let missing: Vec<&String> = printed.difference(&described).collect();
    assert!(missing.is_empty(), "{PAGE} lacks a heading for {missing:?}");
    let surplus: Vec<&String> = described.difference(&printed).collect();
    assert!(surplus.is_empty(), "{PAGE} describes {surplus:?}, which no command prints");
}
