//! Positions keep their meaning when a restore or a new room uses their sequences again.

use std::fs;

use serde_json::Value;

use crate::dev::{Dev, SHARDS};

fn last_position(dev: &Dev, room: &str) -> String {
    let printed = dev.ok(&format!("unibusctl sub {room} --last 1 --until-end --json"));
    serde_json::from_str::<Value>(&printed).unwrap()["position"].as_str().unwrap().to_owned()
}

/// Replaces the cluster with one from a backup. `dev` numbers its profiles, from 2 on.
fn restore(dev: Dev, backup: &str, number: u32) -> Dev {
    let folder = format!("again{number}");
    let home = dev.stop();
    home.list_hosts(1, SHARDS);
    home.ok(&format!("unibus-node restore {backup} --hosts cluster.toml --out {folder}"));
    fs::copy(home.path().join("dev/admin.identity"), home.path().join(&folder).join("admin.identity")).unwrap();
    let dev = Dev::start_in(home, &folder);
    dev.ok(&format!("unibusctl profile use dev-{number}"));
    dev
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
    for command in ["explain log ", "room erase log --yes ", "pub log late --id answer-2 --header unibus-reply-to:"] {
        for position in [&first_lost, &lost] {
            let said = dev.fails(&format!("unibusctl {command}{position}"), &[1]);
            assert!(said.contains("OUT_OF_RANGE") && said.contains("restore"), "{command}: {said}");
            assert_eq!(said.contains("drop the answer"), command.starts_with("pub"), "{said}");
        }
    }

    // The refused reply has not used its id. A kept message is the same in both histories.
    let reread = format!("{}1", last_position(&dev, "log").strip_suffix('4').unwrap());
    for position in [kept, reread] {
        let reply = format!("unibusctl pub log answer --id answer-2 --header unibus-reply-to:{position}");
        let said = dev.fails(&reply, &[0]);
        assert!(!said.contains("warning"), "{said}");
    }
    assert_eq!(dev.read("log"), "kept1\n2\n3\nanswer");
    assert!(dev.ok("unibusctl sub log --last 1 --until-end --json").contains(r#""value":"1""#));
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
