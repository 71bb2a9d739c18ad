//! The reference of error codes and causes.

use std::fmt::Write;

use unibus_client::internal::allows_unknown_outcome;
use unibus_proto::code::{ErrorCode, Outcome, Retry};
use unibus_proto::reason::Reason;

use crate::{assert_current, introduction};

const HEAD: &str = "| Code | gRPC status | Retry? | Did it happen? | Meaning |\n|---|---|---|---|---|\n";
const CAUSES_HEAD: &str = "\n## Names of causes\n\n| Cause | Meaning | Phrase in the message |\n|---|---|---|\n";

fn table() -> String {
    let mut text = HEAD.to_owned();
    for &code in ErrorCode::ALL {
        let again = match code.retry() {
            Retry::Never => "no",
            Retry::Safe => "yes",
            Retry::AfterRepair => "after fixing the cause",
            Retry::SameId => "with the same ids",
        };
        let happened = match code.outcome() {
            Outcome::None if allows_unknown_outcome(code) => "[not this step](#unknown-outcomes)",
            Outcome::None => "no",
            Outcome::Unknown => "perhaps",
        };
        let grpc = upper_snake(&format!("{:?}", code.grpc()));
        writeln!(text, "| `{code}` | {grpc} | {again} | {happened} | {} |", code.meaning()).unwrap();
    }
    text
}

fn causes() -> String {
    let mut text = CAUSES_HEAD.to_owned();
    for reason in Reason::OF_NODES {
        writeln!(text, "| `{}` | {} | {} |", reason.name(), reason.meaning(), reason.phrase()).unwrap();
    }
    text
}

fn upper_snake(name: &str) -> String {
    let mut text = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !text.is_empty() {
            text.push('_');
        }
        text.push(letter.to_ascii_uppercase());
    }
    text
}

#[test]
fn the_docs_have_each_code_with_its_three_answers() {
    let path = "docs/reference/errors.md";
    assert_current(path, &(introduction(path) + &table() + &causes()));
}
