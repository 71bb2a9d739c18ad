//! One table of inputs for the terminal, the gate, MCP and the console. Each `except` in it is a released difference that
//! `docs/reference/front-ends.md` lists.

use std::fs::{self, File};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;

use crate::console::http::{Console, Form};
use crate::gate::agents::Host;
use crate::gate::http::Gate;
use crate::gate::state::{ALL_RIGHTS, add_token};
use crate::node::{Node, Said, until};
use Operation::{DeleteKey, GetKey, Lock, Publish, PutKey, PutSchedule, RemoveSchedule};

const OK: &str = "OK";
/// Also stands for USAGE, which a front end reports if its own parser finds the mistake.
const INVALID: &str = "INVALID";
const OTHER_CODES: [&str; 7] = [
    "ID_REUSED",
    "ROOM_NOT_FOUND",
    "KEY_NOT_FOUND",
    "SCHEDULE_NOT_FOUND",
    "CONDITION_FAILED",
    "LOCK_LOST",
    "LOCK_HELD",
];
const VALUE_BYTES_MAX: usize = 64 << 10;
const MESSAGE_BYTES_MAX: usize = 1 << 20;

fn table() -> Vec<Row> {
    let schedule = |option: &'static str, value: &str, verdict| row(PutSchedule, verdict).with(option, value);
    let seconds_ago = (jiff::Timestamp::now() - jiff::SignedDuration::from_secs(1)).to_string();
    let mut rows = vec![
        schedule("at", &seconds_ago, OK).room("soon"),
        schedule("at", "2999-01-01T00:00:00+01:00", OK),
        schedule("at", "2020-01-01T00:00:00Z", INVALID).room("soon").except("gate", OK),
        schedule("at", "1960-01-01T00:00:00Z", INVALID).room("soon").except("gate", OK),
        schedule("at", "tomorrow", INVALID),
        schedule("at", "2999-01-01 09:00", OK).except("gate", INVALID).except("mcp", INVALID),
        schedule("in", "0s", OK).room("soon").except("mcp", INVALID),
        schedule("in", "-5s", INVALID),
        schedule("in", "400000000s", OK).except("mcp", INVALID),
        schedule("in", "9000s", INVALID).with("every", "9000s"),
        schedule("in", "9000s", INVALID).with("zone", "UTC"),
        schedule("in", "9000s", INVALID).with("header", "unibus-due:1"),
        schedule("in", "9000s", OK).name("-x").except("console", INVALID),
        schedule("every", "3600s", OK).room("soon"),
        schedule("every", "0s", INVALID),
        schedule("cron", "0/15 9 * * MON-FRI", OK).with("zone", "Europe/Berlin").room("soon"),
        schedule("cron", "@daily", INVALID).with("zone", "Mars/Olympus"),
        schedule("cron", "0 0 30 2 *", INVALID),
        schedule("cron", "0 0 L * *", INVALID),
        schedule("cron", "0 0 * *", INVALID),
        row(PutSchedule, INVALID),
        row(RemoveSchedule, "SCHEDULE_NOT_FOUND").except("gate", OK).except("mcp", OK),
        row(RemoveSchedule, "CONDITION_FAILED").with("if-revision", "7"),
        row(PutKey, OK).name("-x"),
        row(PutKey, "CONDITION_FAILED").name("-x").with("if-revision", "0"),
        row(PutKey, "CONDITION_FAILED").with("if-revision", "7"),
        row(PutKey, "LOCK_LOST").with("fence", "deploy=7"),
        row(PutKey, OK).with("ttl", "9000s"),
        row(PutKey, INVALID).with("ttl", "0s").except("mcp", OK),
        row(GetKey, OK).name("-x"),
        row(GetKey, "KEY_NOT_FOUND").except("mcp", OK),
        row(DeleteKey, OK),
        row(DeleteKey, "CONDITION_FAILED").name("-x").with("if-revision", "7"),
        row(DeleteKey, "LOCK_LOST").name("-x").with("fence", "deploy=7"),
        row(Lock, OK).with("ttl", "10s"),
        row(Lock, INVALID).with("ttl", "9s"),
        row(Lock, INVALID).with("ttl", "301s"),
        row(Lock, "LOCK_HELD").name("held"),
        row(Publish, OK),
        row(Publish, OK).size(0),
        row(Publish, OK).size(MESSAGE_BYTES_MAX).except("mcp", INVALID),
        row(Publish, INVALID).size(MESSAGE_BYTES_MAX + 1),
        row(Publish, OK).room("live"),
        row(Publish, "ROOM_NOT_FOUND").room("no.such"),
        row(Publish, INVALID).room("no..such"),
        row(Publish, OK).with("ttl", "9000s"),
        row(Publish, INVALID).with("ttl", "0s"),
        row(Publish, OK).with("header", "trace-id:7f3a"),
        row(Publish, INVALID).with("header", &format!("long:{}", "v".repeat(4_097))),
        row(Publish, OK).with("header", "unibus-custom:1").except("gate", INVALID),
        row(Publish, OK).with("id", "order-17"),
        row(Publish, "ID_REUSED").with("id", "order-17").size(6),
        row(Publish, OK).with("id", &"i".repeat(256)).except("gate", INVALID),
        row(Publish, INVALID).with("id", "order-17").room("live"),
    ];
    for operation in [PutKey, PutSchedule, Lock] {
        let valid =
            |verdict| if operation == PutSchedule { schedule("in", "9000s", verdict) } else { row(operation, verdict) };
        rows.extend([
            valid(OK).name("db/пароль 1"),
            valid(OK).name(&"n".repeat(255)),
            valid(INVALID).name(&"n".repeat(256)),
            valid(INVALID).name("a\u{1b}b"),
            valid(INVALID).room("live"),
            valid("ROOM_NOT_FOUND").room("no.such"),
        ]);
        if operation != Lock {
            rows.extend([valid(OK).size(0), valid(OK).size(VALUE_BYTES_MAX), valid(INVALID).size(VALUE_BYTES_MAX + 1)]);
        }
    }
    rows
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Operation {
    PutKey,
    GetKey,
    DeleteKey,
    Lock,
    PutSchedule,
    RemoveSchedule,
    Publish,
}

/// An input with its verdict. The options are spelt as on the command line.
#[derive(Debug)]
struct Row {
    operation: Operation,
    room: &'static str,
    /// By default, each row gets a name of its own.
    name: String,
    size: usize,
    options: Vec<(&'static str, String)>,
    verdict: &'static str,
    exceptions: Vec<(&'static str, &'static str)>,
}

fn row(operation: Operation, verdict: &'static str) -> Row {
    Row { operation, room: "ops", name: String::new(), size: 5, options: Vec::new(), verdict, exceptions: Vec::new() }
}

impl Row {
    fn room(self, room: &'static str) -> Self {
        Self { room, ..self }
    }

    fn name(self, name: &str) -> Self {
        Self { name: name.into(), ..self }
    }

    fn size(self, size: usize) -> Self {
        Self { size, ..self }
    }

    fn with(mut self, option: &'static str, value: &str) -> Self {
        self.options.push((option, value.into()));
        self
    }

    fn except(mut self, front_end: &'static str, verdict: &'static str) -> Self {
        self.exceptions.push((front_end, verdict));
        self
    }

    fn body(&self) -> Option<String> {
        matches!(self.operation, PutKey | PutSchedule | Publish).then(|| "x".repeat(self.size))
    }
}

/// The text of a refusal, or success; `None` if the front end does not offer the operation or one of its options.
type Answer = Option<Result<(), String>>;

/// A node with the room `ops`, the room `soon` for schedules that may fire during the test, and an ephemeral room.
fn start() -> Node {
    let node = Node::start();
    node.ok("room create ops && u room create soon && u room create live --plaintext --ephemeral");
    node
}

/// Checks each verdict, and that the room has exactly the accepted inputs afterwards.
fn check(node: &Node, front_end: &str, mut send: impl FnMut(&Row) -> Answer) {
    let mut holder = node.spawn(&["lock", "ops/held", "--ttl", "5m", "--", "sleep", "600"]);
    until("the lock is held", || node.ok("lock list ops").contains("held").then_some(()));

    let mut wrong = Vec::new();
    let mut accepted = Vec::new();
    for (number, mut row) in table().into_iter().enumerate() {
        if row.name.is_empty() {
            row.name = format!("row{number}");
        }
        let Some(answer) = send(&row) else { continue };
        let found = match &answer {
            Ok(()) => OK,
            Err(text) if text.contains(INVALID) || text.contains("USAGE") => INVALID,
            Err(text) => OTHER_CODES.into_iter().find(|code| text.contains(code)).unwrap_or("another error"),
        };
        let expected = row.exceptions.iter().find(|(name, _)| *name == front_end).map_or(row.verdict, |other| other.1);
        if found != expected {
            wrong.push(format!(
                "found {found}, expected {expected}: {:.300}: {:.600}",
                format!("{row:?}"),
                format!("{answer:?}")
            ));
        }
        accepted.extend((found == OK && row.room == "ops").then_some(row));
    }
    holder.kill().unwrap();
    holder.wait().unwrap();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    let rows_of = |operation: Operation| accepted.iter().filter(move |row| row.operation == operation);
    for (operation, list) in
        [(PutKey, "kv list ops --values | cut -f 1,5"), (PutSchedule, "schedule list ops --bodies | cut -f 1,7")]
    {
        let mut lines: Vec<_> =
            rows_of(operation).map(|row| format!("{}\t{}\n", row.name, row.body().unwrap())).collect();
        lines.sort();
        assert!(node.ok(list) == lines.concat(), "{list}");
    }
    let stored = node.ok("sub ops --from earliest --until-end --lines");
    assert_eq!(stored.lines().count(), rows_of(Publish).count());
}

#[test]
fn the_terminal_gives_the_verdicts_of_the_table() {
    let node = start();
    check(&node, "terminal", |row| {
        let lock = format!("{}/{}", row.room, row.name);
        let (words, argument) = match row.operation {
            PutKey => (vec!["kv", "put", row.room], Some(&*row.name)),
            GetKey => (vec!["kv", "get", row.room], Some(&*row.name)),
            DeleteKey => (vec!["kv", "delete", row.room], Some(&*row.name)),
            Lock => (vec!["lock", &lock, "--wait=0s"], Some("true")),
            PutSchedule => (vec!["schedule", "put", row.room], Some(&*row.name)),
            RemoveSchedule => (vec!["schedule", "remove", row.room], Some(&*row.name)),
            // Empty standard input is refused, so an empty message is an argument.
            Publish if row.size == 0 => (vec!["pub", row.room, ""], None),
            Publish => (vec!["pub", row.room, "-"], None),
        };
        let mut command = node.command("unibusctl");
        command.args(words).args(row.options.iter().map(|(option, value)| format!("--{option}={value}")));
        if let Some(argument) = argument {
            command.args(["--", argument]).args(row.body());
        } else {
            let path = node.path().join("body");
            fs::write(&path, row.body()?).unwrap();
            command.stdin(File::open(path).unwrap());
        }

        let said = Said::of(command.output().unwrap());
        Some(match said.code {
            Some(0) => Ok(()),
            Some(2) => Err(format!("USAGE: {}", said.err)),
            _ => Err(said.err),
        })
    });
}

#[test]
fn the_gate_gives_the_verdicts_of_the_table() {
    let node = start();
    let mut gate = Gate::start(&node, "");
    gate.token = add_token(&node, &gate, "state", ALL_RIGHTS);
    check(&node, "gate", |row| {
        let name = utf8_percent_encode(&row.name, NON_ALPHANUMERIC);
        let (method, path) = match row.operation {
            PutKey => ("PUT", format!("/keys/{name}")),
            GetKey => ("GET", format!("/keys/{name}")),
            DeleteKey => ("DELETE", format!("/keys/{name}")),
            Lock => ("POST", format!("/locks/{name}")),
            PutSchedule => ("PUT", format!("/schedules/{name}")),
            RemoveSchedule => ("DELETE", format!("/schedules/{name}")),
            Publish => ("POST", String::new()),
        };
        let mut query = form_urlencoded::Serializer::new(String::new());
        let mut headers = Vec::new();
        for (option, value) in &row.options {
            match *option {
                "if-revision" if value == "0" => headers.push("if-none-match:*".to_owned()),
                "if-revision" => headers.push(format!("if-match:\"{value}\"")),
                "id" => headers.push(format!("idempotency-key:{value}")),
                "header" => headers.push(format!("message-{value}")),
                _ => _ = query.append_pair(option, value),
            }
        }
        // The gate refuses a body by its stated length, and sending it anyway could reset the connection.
        let mut body = row.body().unwrap_or_default();
        if [VALUE_BYTES_MAX + 1, MESSAGE_BYTES_MAX + 1].contains(&row.size) {
            headers.push(format!("content-length:{}", row.size));
            body.clear();
        }

        let headers: Vec<_> = headers.iter().filter_map(|header| header.split_once(':')).collect();
        let path = format!("/rooms/{}{path}?{}", row.room, query.finish());
        let answer = gate.send(method, &path, &headers, body.as_bytes());
        assert!(answer.status < 500, "{answer:?}");
        Some(if answer.status < 300 { Ok(()) } else { Err(answer.body) })
    });
}

#[test]
fn mcp_gives_the_verdicts_of_the_table() {
    let node = start();
    let mut host = Host::with_options(&node, "dev", &["--read-keys=>", "--write-keys=>", "--locks=>", "--schedules=>"]);
    check(&node, "mcp", |row| {
        let entry = json!({ "room": row.room, "name": row.name });
        let (tool, mut arguments) = match row.operation {
            PutKey => ("put_key", entry),
            GetKey => ("get_key", entry),
            DeleteKey => ("delete_key", entry),
            Lock => ("lock", entry),
            PutSchedule => ("schedule", entry),
            RemoveSchedule => ("unschedule", entry),
            Publish => ("send", json!({ "to": row.room })),
        };
        if let Some(body) = row.body() {
            arguments["text"] = body.into();
        }
        for (option, value) in &row.options {
            let number = || json!(value.trim_end_matches('s').parse::<i64>().unwrap());
            match (row.operation, *option) {
                (_, "header") | (Publish, "ttl") | (RemoveSchedule, "if-revision") => return None,
                (_, "ttl" | "in" | "every") => arguments[format!("{option}_seconds")] = number(),
                (_, "if-revision") => arguments["if_revision"] = number(),
                (_, "id") => arguments["key"] = json!(value),
                (_, "fence") => {
                    let (lock, token) = value.split_once('=').unwrap();
                    arguments["lock"] = json!(lock);
                    arguments["fencing_token"] = json!(token.parse::<u64>().unwrap());
                }
                (_, option) => arguments[option] = json!(value),
            }
        }

        let result = host.call(tool, arguments);
        Some(if result["isError"] == false { Ok(()) } else { Err(result.to_string()) })
    });
    host.end();
}

#[test]
fn the_console_gives_the_verdicts_of_the_table() {
    let node = start();
    let console = Console::start(&node, &[]);
    check(&node, "console", |row| {
        let has = |wanted: &str| row.options.iter().any(|(option, _)| *option == wanted);
        let name = row.name.as_str();
        let body = row.body().unwrap_or_default();
        let body = body.as_str();
        let (action, mut values) = match row.operation {
            _ if has("fence") => return None,
            GetKey | Lock => return None,
            PutKey if has("if-revision") => ("key-edit", vec![("key", name), ("value", body)]),
            PutKey => ("key-create", vec![("key", name), ("value", body)]),
            DeleteKey if has("if-revision") => ("key-delete", vec![("key", name), ("_typed", name)]),
            DeleteKey => ("key-delete", vec![("key", name), ("_typed", name), ("if-revision", "0")]),
            PutSchedule => ("schedule-put", vec![("name", name), ("body", body)]),
            RemoveSchedule => ("schedule-remove", vec![("name", name), ("_typed", name)]),
            Publish => ("publish", vec![("body", body)]),
        };
        values.push(("subject", row.room));
        values.extend(row.options.iter().map(|(option, value)| (*option, value.as_str())));

        let html = console.submit(&Form::of(&console.page(&format!("do/{action}")), action), &values).text();
        let main = html.split_once("<main").map_or(&*html, |(_, main)| main);
        Some(if main.contains("<strong>Done</strong>") { Ok(()) } else { Err(main.into()) })
    });
}
