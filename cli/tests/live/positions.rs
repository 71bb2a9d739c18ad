//! Positions keep their meaning when a restore, a rollback of all disks or a new room uses their sequences again.

use std::fs;

use serde_json::{Value, json};
use unibus_client::ErrorCode;
use unibus_proto::code::Outcome;

use super::bus::connect;
use crate::dev::{Dev, SHARDS, until};
use crate::node::Node;

fn last_position(dev: &Dev, room: &str) -> String {
    position_of(&dev.ok(&format!("unibusctl sub {room} --last 1 --until-end --json")))
}

fn position_of(printed: &str) -> String {
    serde_json::from_str::<Value>(printed).unwrap()["position"].as_str().unwrap().to_owned()
}

/// Replaces the cluster with one from a backup. `dev` numbers its profiles, from 2 on.
pub fn restore(dev: Dev, backup: &str, number: u32) -> Dev {
    let folder = format!("again{number}");
    let home = dev.stop();
    home.list_hosts(1, SHARDS);
    home.ok(&format!("unibus-node restore {backup} --hosts cluster.toml --out {folder}"));
    fs::copy(home.path().join("dev/admin.identity"), home.path().join(&folder).join("admin.identity")).unwrap();
    let dev = Dev::start_in(home, &folder);
    dev.ok(&format!("unibusctl profile use dev-{number}"));
    dev
}

/// The answer of the MCP tool `history`. The server's input stays open until it has answered.
fn mcp_history(dev: &Dev, id: &str) -> String {
    let params = json!({ "name": "history", "arguments": { "id": id } });
    let call = json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params });
    let host = format!("echo '{call}'; until [ -s answer ]; do sleep 0.05; done");
    dev.ok(&format!("rm -f answer; ({host}) | (unibusctl mcp || echo failed) > answer; cat answer"))
}

/// The body with which a new gate answers a request.
fn gate_get(dev: &Dev, path: &str) -> String {
    dev.file("gate.toml", "listen = \"127.0.0.1:0\"\n");
    dev.ok(&format!(
        r#"token=$(unibusctl gate token reader --subscribe '>'); : > gate.log
        unibusctl gate > gate.log 2>&1 & trap "kill $!; wait" EXIT
        until address=$(grep -om1 'http://127[0-9.:]*' gate.log); do kill -0 $! || exit 1; sleep 0.05; done
        curl -s --noproxy '*' -H "Authorization: Bearer $token" "$address{path}""#
    ))
}

#[test]
fn a_lost_position_skips_nothing_and_gets_no_reply() {
    let dev = Dev::single();
    dev.ok("unibusctl room create log && unibusctl pub log kept && unibusctl backup create saved");
    let kept = last_position(&dev, "log");
    let [first_lost, lost] = ["one", "two"].map(|text| {
        dev.ok(&format!("unibusctl pub log {text}"));
        last_position(&dev, "log")
    });
    let dev = restore(dev, "saved", 2);
    dev.ok("seq 3 | unibusctl pub log --lines");

    for start in [format!("--after {kept}"), format!("--after {lost}"), format!("--from {lost}")] {
        assert_eq!(dev.ok(&format!("unibusctl sub log {start} --until-end --lines")), "1\n2\n3\n", "{start}");
    }
    for (position, is_lost) in [(&kept, false), (&first_lost, true), (&lost, true)] {
        let said = dev.fails(&format!("unibusctl sub log --from {position} --until-end"), &[0]);
        assert_eq!(said.matches("was restored").count(), usize::from(is_lost), "{said}");
        let history = mcp_history(&dev, &format!("log/{position}"));
        assert!(history.contains(if is_lost { "was restored" } else { "kept" }), "{history}");
        let file = gate_get(&dev, &format!("/rooms/log/files/{position}"));
        assert!(file.contains(if is_lost { "OUT_OF_RANGE" } else { "no file" }), "{file}");
    }
    for command in [
        "explain log ",
        "room erase log --yes ",
        "pub log +1 --header unibus-reaction-to:",
        "pub log late --in 1h --header unibus-reply-to:",
        "pub log late --id answer-2 --header unibus-reply-to:",
    ] {
        for position in [&first_lost, &lost] {
            let said = dev.fails(&format!("unibusctl {command}{position}"), &[1]);
            assert!(said.contains("OUT_OF_RANGE") && said.contains("restore"), "{command}: {said}");
            assert_eq!(said.contains("drop the answer"), command.starts_with("pub"), "{said}");
        }
    }

    // The refused reply has not used its id. A kept message is the same in both histories.
    let reread = position_of(&dev.ok("unibusctl sub log --from 1 --count 1 --json"));
    assert_ne!(reread, kept);
    for position in [kept, reread] {
        let reply = format!("unibusctl pub log answer --id answer-2 --header unibus-reply-to:{position}");
        let said = dev.fails(&reply, &[0]);
        assert!(!said.contains("warning"), "{said}");
    }
    assert_eq!(dev.read("log"), "kept1\n2\n3\nanswer");
    assert!(dev.ok("unibusctl sub log --last 1 --until-end --json").contains(r#""value":"1""#));
}

/// Stops all nodes, runs a script, and starts the nodes again.
fn restart(dev: Dev, script: &str) -> Dev {
    let home = dev.stop();
    home.ok(script);
    Dev::start_in(home, "dev")
}

#[test]
fn a_position_reveals_a_rollback_of_all_disks_but_no_restart() {
    let dev = Dev::single();
    dev.ok("unibusctl room create log && unibusctl pub log kept");
    let kept = last_position(&dev, "log");
    let dev = restart(dev, "cp -a dev copy");
    dev.ok("seq 3 | unibusctl pub log --lines");
    let lost = last_position(&dev, "log");
    let page: Value = serde_json::from_str(&gate_get(&dev, "/rooms/log")).unwrap();
    assert_eq!(page["messages"][0]["position"], kept);
    assert_eq!(page["messages"][3]["position"], lost);

    let dev = restart(dev, "true");
    dev.ok("unibusctl pub log later");
    let said = dev.fails(&format!("unibusctl sub log --after {lost} --until-end --lines > got"), &[0]);
    assert!(!said.contains("warning"), "{said}");
    assert_eq!(dev.ok("cat got"), "later\n");

    let dev = restart(dev, "rm -r dev && mv copy dev");
    dev.ok("seq 11 15 | unibusctl pub log --lines");

    for (position, cuts) in [(&kept, 0), (&lost, 1)] {
        let said = dev.fails(&format!("unibusctl sub log --after {position} --until-end --lines > got"), &[0]);
        assert_eq!(said.matches("has lost the entries from sequence 2 on").count(), cuts, "{said}");
        assert_eq!(dev.ok("cat got"), "11\n12\n13\n14\n15\n");
    }
    let next_page = gate_get(&dev, &format!("/rooms/log?from={}", page["next_position"].as_str().unwrap()));
    let restart = next_page.split("continue with ").nth(1).and_then(|rest| rest.split('"').next()).expect(&next_page);
    let page: Value = serde_json::from_str(&gate_get(&dev, &format!("/rooms/log?{restart}"))).unwrap();
    assert_eq!(page["messages"][0]["text"], "11\n");
    for command in ["room erase log --yes ", "pub log late --header unibus-reply-to:"] {
        assert!(dev.fails(&format!("unibusctl {command}{lost}"), &[1]).contains("OUT_OF_RANGE"), "{command}");
    }
    dev.ok(&format!("unibusctl pub log answer --header unibus-reply-to:{kept}"));
}

#[test]
fn entries_that_a_second_restore_brings_back_are_delivered() {
    let dev = Dev::single();
    dev.ok("unibusctl room create log --plaintext && unibusctl pub log kept && unibusctl backup create older");
    dev.ok("unibusctl pub log returned && unibusctl backup create newer");
    let dev = restore(dev, "older", 2);
    dev.ok("unibusctl pub log lost");
    let lost = last_position(&dev, "log");

    let dev = restore(dev, "newer", 3);

    assert_eq!(dev.ok(&format!("unibusctl sub log --after {lost} --until-end --lines")), "kept\nreturned\n");
    for command in ["explain log", "room erase log --yes"] {
        assert!(dev.fails(&format!("unibusctl {command} {lost}"), &[1]).contains("OUT_OF_RANGE"), "{command}");
    }
}

#[test]
fn commands_take_a_position_only_in_its_own_room() {
    let dev = Dev::single();
    let fill =
        "unibusctl room create log --plaintext && unibusctl consumer put log w && seq 2 | unibusctl pub log --lines";
    dev.ok(fill);
    let stale = last_position(&dev, "log");
    dev.ok(&format!("unibusctl room remove log --yes && {fill}"));
    let current = last_position(&dev, "log");

    for command in [
        "sub log --until-end --from",
        "explain log",
        "consumer put log w --from",
        "consumer reset log w --to",
        "consumer skip log w --before",
        "room purge log --yes --before",
    ] {
        assert!(dev.fails(&format!("unibusctl {command} {stale}"), &[1]).contains("another room"), "{command}");
        dev.ok(&format!("unibusctl {command} {current}"));
    }
    assert_eq!(dev.read("log"), "2\n");
    assert_eq!(dev.ok("unibusctl consume log w --count 1 -- printenv UNIBUS_POSITION").trim(), current);
}

#[test]
fn readers_get_the_sequences_of_reactions_and_delayed_replies() {
    let dev = Dev::single();
    let [own, other] = ["log", "other"].map(|room| {
        dev.ok(&format!("unibusctl room create {room} && unibusctl pub {room} question"));
        last_position(&dev, room)
    });

    for (text, delay) in [("now", ""), ("later", "--in 1ms")] {
        let publish = format!("unibusctl pub log {text} {delay} -H unibus-reply-to:{own} -H unibus-reaction-to:");
        assert!(dev.fails(&format!("{publish}{other}"), &[1]).contains("different rooms"));
        dev.ok(&format!("{publish}{own}"));
        until("it is published", || dev.read("log").ends_with(text));
        let read = dev.ok("unibusctl sub log --last 1 --until-end --json");
        assert_eq!(read.matches(r#""value":"1""#).count(), 2, "{read}");
    }
}

#[test]
fn a_refused_upload_leaves_no_part() {
    let node = Node::start();
    node.ok("room create log");
    let foreign = format!("{}-0-1", "01".repeat(16));
    let content = vec![0; 300_000];
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let bus = connect(&node).await;
        for (name, code) in [("unibus-reply-to", ErrorCode::OutOfRange), ("", ErrorCode::Invalid)] {
            let publisher = bus.publisher("log").await.unwrap();
            let head = bus.room("log").await.unwrap().head;
            let mut early = bus.begin_file(&publisher, "f").await.unwrap().header(name, &foreign);
            for error in [early.write(&content).await.unwrap_err(), early.finish().await.unwrap_err()] {
                assert_eq!((error.code, error.outcome), (code, Outcome::None), "{error}");
            }
            assert_eq!(bus.room("log").await.unwrap().head, head);

            let size = bus.room("log").await.unwrap().size_bytes;
            let mut late = bus.begin_file(&publisher, "f").await.unwrap();
            late.write(&content).await.unwrap();
            let error = late.header(name, &foreign).finish().await.unwrap_err();
            assert_eq!((error.code, error.outcome), (code, Outcome::None), "{error}");
            let deleted = async {
                while bus.room("log").await.unwrap().size_bytes != size {
                    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                }
            };
            tokio::time::timeout(std::time::Duration::from_secs(60), deleted).await.unwrap();
        }
    });
}
