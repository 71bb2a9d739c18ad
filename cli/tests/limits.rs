//! Tests that input beyond a limit is refused before anything changes, and that input at a limit is accepted.

use std::fs;

use serde_json::{Value, json};

use crate::console::http::Console;
use crate::gate::http::Gate;
use crate::gate::state::start;
use crate::node::Node;

fn write(node: &Node, name: &str, text: impl AsRef<[u8]>) {
    fs::write(node.path().join(name), text).unwrap();
}

#[track_caller]
fn assert_refused(node: &Node, command: &str, words: &str) {
    let said = node.shell(command);
    assert!(matches!(said.code, Some(1..=9)) && said.err.contains(words), "{command}: {said:?}");
    assert!(said.err.len() < 2_000, "{command}: the error has {} bytes", said.err.len());
}

/// Returns a JSON object with so many keys.
fn keys(count: usize) -> String {
    let members: Vec<_> = (0..count).map(|number| format!("\"{number}\":1")).collect();
    format!("{{{}}}", members.join(","))
}

#[test]
fn an_import_that_cannot_fit_into_the_room_writes_nothing() {
    let node = Node::start();
    node.ok("room create app && u kv put app old 1 && u pub app later --in 1h");
    write(&node, "many.json", keys(200_001));
    write(&node, "almost.json", keys(199_999));
    write(&node, "lines.env", "A=\n".repeat(400_001));

    assert_refused(&node, "u kv import app many.json --dry-run", "more than the 200,000 keys that a room can hold");
    assert_refused(&node, "u kv import app lines.env", "found 400,001 lines");
    // The key outside the prefix and the delayed message count too.
    assert_refused(&node, "u kv import app almost.json --prefix new/", "would have 200,001 keys, locks and schedules");

    assert_eq!(node.ok("kv list app | cut -f 1"), "old\n");
}

#[test]
fn an_import_of_several_batches_is_listed_whole() {
    let node = Node::start();
    node.ok("room create app");
    write(&node, "keys.json", keys(100));

    node.ok("kv import app keys.json --prefix p/");

    let list: Value = serde_json::from_str(&node.ok("kv list app --json")).unwrap();
    assert_eq!((&list["schema"], &list["subject"]), (&json!("unibus.cli.v1.key_list"), &json!("app")));
    assert_eq!((list["keys"].as_array().unwrap().len(), &list["keys"][99]["name"]), (100, &json!("p/99")));
    let empty: Value = serde_json::from_str(&node.ok("kv list app none --json")).unwrap();
    assert_eq!(empty["keys"], json!([]));
}

#[test]
fn apply_counts_before_it_parses_or_changes() {
    let node = Node::start();
    let members: String = (0..=10_000).map(|number| format!("user{number} = 'reader'\n")).collect();
    for (text, words) in [
        (format!("a = [{}]", "1,".repeat(5_000_000)), "limit of 10,000,000 TOML tokens"),
        (format!("a = [{}]", "{a=1},".repeat(700_000)), "limit of 10,000,000 TOML tokens"),
        (format!("[rooms.ops.members]\n{members}"), "found 10001 members, expected at most 10000"),
        (format!("\na = [{}]", "1,".repeat(10_000)), "at line 2: unknown field `a`"),
    ] {
        write(&node, "org.toml", text);
        assert_refused(&node, "u apply org.toml", words);
    }
    assert_eq!(node.ok("room list"), "");
}

#[test]
fn files_of_settings_and_secrets_have_a_size_limit() {
    let node = Node::start();
    write(&node, "huge", "#".repeat((4 << 20) + 1));
    node.ok("--version && chmod 600 huge && cp -a dev/n1 copy && cp huge copy/client.crt");
    write(&node, "hook.toml", "[[hook]]\nname = 'a'\nkind = 'github'\nroom = 'ops'\nsecret_file = 'huge'\n");

    for command in [
        "u gate --config huge",
        "u gate --config /dev/zero",
        "u gate --config hook.toml",
        "u gate token ci --publish ops --config huge",
        "unibus-node plan huge --out plan",
        "unibus-node plan /dev/zero --out plan",
        "unibus-node check-config huge",
        "unibus-node check-config --bundle huge",
        "unibus-node check-config copy/node.toml",
        "ln -sf /dev/zero copy/client.crt && unibus-node check-config copy/node.toml",
        "UNIBUS_NODE_ADMIN_TOKEN_FILE=$PWD/huge unibus-node check-config dev/n1/node.toml",
    ] {
        assert_refused(&node, command, "exceeds the 4 MiB limit");
    }
    assert!(!node.path().join("plan").exists());

    write(&node, "full.toml", "#".repeat(4 << 20));
    assert_refused(&node, "unibus-node check-config full.toml", "missing field");
}

#[test]
fn a_secret_of_standard_webhooks_must_be_base64() {
    let node = Node::start();
    node.ok("--version && (umask 077; echo whsec_s3cret-s3cret >cut.secret)");
    let hook =
        |kind: &str| format!("[[hook]]\nname = 'a'\nkind = '{kind}'\nroom = 'ops'\nsecret_file = 'cut.secret'\n");
    let forward = "[[forward]]\nname = 'a'\nroom = 'ops'\nurl = 'http://127.0.0.1:1/'\nsecret_file = 'cut.secret'\n";

    for text in [hook("standard"), hook("gitlab"), forward.into()] {
        write(&node, "gate.toml", format!("listen = '127.0.0.1:0'\n{text}"));
        let said = node.shell("timeout 20 unibusctl gate");
        assert!(
            said.code == Some(1) && said.err.contains("expected base64") && !said.err.contains("s3cret"),
            "{said:?}"
        );
    }
    // GitHub signs with the text of a secret, whatever it is.
    assert_eq!(Gate::start(&node, &hook("github")).get("/metrics").status, 200);
}

#[test]
fn the_gate_limits_the_headers_of_all_lines() {
    let (node, gate) = start();
    let value = "v".repeat(4_000);
    let headers = [("message-a", &*value), ("message-b", &*value), ("message-c", &*value)];
    let post = |lines: usize| gate.send("POST", "/rooms/ops?lines", &headers, "a\n".repeat(lines).as_bytes());

    for lines in [10_000, 684] {
        let refused = post(lines);
        assert!(refused.code(413) == "INVALID" && refused.body.contains("at most 683 lines"), "{refused:?}");
    }
    assert_eq!(node.ok("sub ops --from earliest --until-end --lines"), "");
    assert_eq!(post(683).json(200)["count"], 683);
}

#[test]
fn the_gate_limits_the_head_of_a_request() {
    let (_node, gate) = start();
    let get = |bytes: usize| gate.send("GET", "/livez", &[("padding", &"p".repeat(bytes))], b"").status;

    assert_eq!([get(63 << 10), get(64 << 10)], [200, 431]);
}

#[test]
fn the_console_limits_the_fields_of_a_form() {
    let node = Node::start();
    let console = Console::start(&node, &[]);
    let form = console.form("rights", "plaintext-forbid");
    let names: Vec<_> = (0..1_000).map(|number| format!("f{number}")).collect();
    let values: Vec<_> = names.iter().map(|name| (name.as_str(), "")).collect();

    for answer in [console.submit(&form, &values), console.upload(&form, &values, ("file", "a", b""))] {
        assert!(answer.text().contains("more than 1000 fields"), "{}", answer.text());
    }
    node.ok("room create open --plaintext");
}

#[test]
fn an_id_may_have_its_stated_length() {
    let node = Node::start();
    node.ok("room create ops && echo content >file");
    let id = |bytes: usize| format!("--id {}", "i".repeat(bytes));

    assert_refused(&node, &format!("u pub ops a {}", id(1_025)), "expected 1 to 1024");
    assert_refused(&node, &format!("u pub ops --lines {} <file", id(1_001)), "at most 1000 with --lines");
    for _repeat in 0..2 {
        node.ok(&format!("pub ops a {}", id(1_024)));
    }
    node.ok(&format!("pub ops --lines {} <file", id(1_000)));
    assert_eq!(node.ok("sub ops --from earliest --until-end --lines"), "a\ncontent\n");
    node.ok(&format!("pub ops later --in 1h {}", id(1_024)));
    node.ok(&format!("blob put ops file --id {}", "f".repeat(1_024)));
}

#[test]
fn the_tail_of_the_audit_log_spans_pages() {
    let node = Node::start();
    // Each change of a quota is one entry.
    for size in 1..=4 {
        let quotas: String = (0..256).map(|number| format!("'r{number}' = '{size}GiB'\n")).collect();
        write(&node, "org.toml", format!("[quotas.room_bytes]\n{quotas}"));
        node.ok("apply org.toml");
    }
    let tail = |count: u32| -> Vec<u64> {
        node.ok(&format!("audit tail -n {count} | cut -f 1")).lines().map(|line| line.parse().unwrap()).collect()
    };

    let all = tail(100_000);

    assert!(all.len() > 1_024 && all.iter().copied().eq(1..=all.len() as u64), "{all:?}");
    assert_eq!(tail(1_001), all[all.len() - 1_001..]);
}
