//! Tests of the MCP tools for keys, locks and schedules.

use serde_json::{Value, json};

use crate::gate::agents::Host;
use crate::node::Node;

/// A node with the agent `scout`, which is a member of two encrypted rooms.
fn start() -> Node {
    let node = Node::start();
    node.ok("agent new scout");
    for room in ["team.notes", "ops.secrets"] {
        node.ok(&format!("room create {room} && u room member add {room} scout"));
    }
    node
}

#[track_caller]
fn refuses(host: &mut Host, tool: &str, arguments: Value, words: &str) {
    let result = host.call(tool, arguments);
    assert_eq!(result["isError"], true, "{tool}: {result}");
    assert!(result["content"][0]["text"].as_str().unwrap().contains(words), "{tool}: {result}");
}

/// Arguments for an entry of `team.notes`.
fn note(name: &str, mut more: Value) -> Value {
    more["room"] = "team.notes".into();
    more["name"] = name.into();
    more
}

fn tools(host: &mut Host) -> Vec<Value> {
    host.say(r#"{"jsonrpc":"2.0","id":0,"method":"tools/list"}"#)["result"]["tools"].as_array().unwrap().clone()
}

#[test]
fn a_model_has_only_the_state_that_its_options_name() {
    let node = start();
    let mut plain = Host::start(&node, "scout");
    let mut reader = Host::with_options(&node, "scout", &["--read-keys", "team.>"]);

    let usual = tools(&mut plain).len();
    let added: Vec<_> = tools(&mut reader).split_off(usual).iter().map(|tool| tool["name"].clone()).collect();
    assert_eq!((usual, json!(added)), (7, json!(["get_key", "list_keys"])));
    refuses(&mut plain, "get_key", note("a", json!({})), "--read-keys");
    assert!(reader.ok("get_key", note("a", json!({})))["entry"].is_null());
    refuses(&mut reader, "get_key", json!({ "room": "ops.secrets", "name": "a" }), "--read-keys");
    refuses(&mut reader, "list_keys", json!({ "room": "ops.secrets" }), "--read-keys");
    for (tool, arguments, option) in [
        ("put_key", note("a", json!({ "text": "x" })), "--write-keys"),
        ("delete_key", note("a", json!({})), "--write-keys"),
        ("lock", note("a", json!({})), "--locks"),
        ("unlock", note("a", json!({ "fencing_token": 1 })), "--locks"),
        ("list_locks", json!({ "room": "team.notes" }), "--locks"),
        ("schedule", note("a", json!({ "text": "x", "in_seconds": 1 })), "--schedules"),
        ("unschedule", note("a", json!({})), "--schedules"),
        ("list_schedules", json!({ "room": "team.notes" }), "--schedules"),
    ] {
        refuses(&mut reader, tool, arguments, option);
    }
    plain.end();
    reader.end();
}

#[test]
fn a_model_keeps_notes_takes_a_lock_and_reminds_itself() {
    let node = start();
    let options = ["--read-keys", ">", "--write-keys", ">", "--locks", ">", "--schedules", ">"];
    let mut host = Host::with_options(&node, "scout", &options);

    let first = host.ok("put_key", note("plan", json!({ "text": "dig", "if_revision": 0 })))["revision"].clone();
    refuses(&mut host, "put_key", note("plan", json!({ "text": "x", "if_revision": 0 })), &format!("revision {first}"));
    let long = "я".repeat(10_005);
    host.ok("put_key", note("plan", json!({ "text": long, "if_revision": first.to_string() })));
    refuses(&mut host, "delete_key", note("plan", json!({ "if_revision": first })), "CONDITION_FAILED");
    let read = host.ok("get_key", note("plan", json!({})));
    assert!(read["notice"].is_string() && read["entry"]["cut"]["shown_to"] == 10_000, "{}", read["entry"]["cut"]);
    assert_eq!(host.ok("get_key", note("plan", json!({ "offset": 10_000 })))["entry"]["text"], "я".repeat(5));
    refuses(&mut host, "put_key", note("plan", json!({ "text": "x".repeat(65_537) })), "64 KiB");

    let expires = host.ok("put_key", note("seen", json!({ "text": "n0", "ttl_seconds": 600 })))["expires"].clone();
    assert!(expires.is_string());
    assert_eq!(host.ok("put_key", note("seen", json!({ "text": "n1", "keep_expiry": true })))["expires"], expires);
    let both = json!({ "text": "n2", "keep_expiry": true, "ttl_seconds": 600 });
    refuses(&mut host, "put_key", note("seen", both), "leave one out");
    let page = host.ok("list_keys", json!({ "room": "team.notes", "limit": 1 }));
    assert_eq!((&page["entries"][0]["text"], &page["more"]), (&json!("я".repeat(300)), &json!(true)));
    let page = host.ok("list_keys", json!({ "room": "team.notes", "after": "plan" }));
    assert_eq!((&page["entries"][0]["name"], &page["more"]), (&json!("seen"), &json!(false)));

    let token = host.ok("lock", note("edit", json!({})))["fencing_token"].clone();
    let held = note("edit", json!({ "fencing_token": token }));
    let fenced = note("plan", json!({ "text": "rest", "lock": "edit", "fencing_token": token }));
    refuses(&mut host, "lock", note("edit", json!({})), "LOCK_HELD");
    refuses(&mut host, "put_key", note("plan", json!({ "text": "x", "lock": "edit" })), "both or neither");
    let renewal = |ttl: u64| note("edit", json!({ "fencing_token": token, "ttl_seconds": ttl }));
    refuses(&mut host, "lock", renewal(60), "the 300 with which it was acquired");
    host.ok("lock", renewal(300));
    host.ok("lock", held.clone());
    host.ok("put_key", fenced.clone());

    // An admin of the room could break the lock, but not through a model.
    let mut admin = Host::with_options(&node, "dev", &["--locks", ">"]);
    assert_eq!(admin.ok("list_locks", json!({ "room": "team.notes" }))["entries"][0]["user"], "scout");
    refuses(&mut admin, "unlock", held.clone(), "LOCK_LOST");
    admin.end();
    host.ok("unlock", held.clone());
    refuses(&mut host, "lock", held, "LOCK_LOST");
    refuses(&mut host, "put_key", fenced, "LOCK_LOST");
    assert_eq!(host.ok("delete_key", note("plan", json!({})))["deleted"], true);

    refuses(&mut host, "schedule", note("digest", json!({ "text": "x" })), "found no time");
    host.ok("schedule", note("digest", json!({ "text": "sum up", "every_seconds": 86_400, "cron": "" })));
    assert_eq!(host.ok("list_schedules", json!({ "room": "team.notes" }))["entries"][0]["every_ms"], 86_400_000);
    assert_eq!(host.ok("unschedule", note("digest", json!({})))["deleted"], true);
    host.ok("schedule", json!({ "room": "agent.scout.in", "name": "later", "text": "look again", "in_seconds": 1 }));
    assert_eq!(host.next()["text"], "look again");
    host.end();
}
