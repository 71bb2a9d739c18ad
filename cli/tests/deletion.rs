//! Deleted means gone: `room erase`, `--wait` and backups, judged by searching the nodes' files.

use crate::dev::{Dev, until};

/// The files below a folder that contain a text.
fn files_with(dev: &Dev, folder: &str, text: &str) -> String {
    String::from_utf8(dev.sh(&format!("grep -rlaF {text} {folder}")).stdout).unwrap()
}

#[test]
fn an_erased_message_is_gone_for_readers_workers_and_disks() {
    let dev = Dev::start();
    dev.ok("unibusctl room create chat --plaintext; unibusctl room create team");
    for room in ["chat", "team"] {
        dev.ok(&format!("printf 'before\\nhunter2\\nafter\\n' | unibusctl pub {room} --lines"));
        dev.ok(&format!("unibusctl consumer put {room} work --from earliest"));
    }
    assert_ne!(files_with(&dev, "dev", "hunter2"), "");
    assert!(dev.fails("unibusctl room erase chat 0 --yes", &[1]).contains("not a message"));
    assert!(dev.fails("unibusctl room erase chat 4 --yes", &[1]).contains("newest entry has sequence 3"));

    dev.ok("unibusctl room erase team 2 --yes; unibusctl room erase chat 2 --yes");
    assert_eq!([dev.read("chat"), dev.read("team")], ["before\nafter\n"; 2]);
    dev.ok("unibusctl room erase chat 2 --yes --wait");
    assert_eq!(files_with(&dev, "dev", "hunter2"), "");
    assert_eq!(dev.ok("unibusctl consumer list chat --json | grep -o '\"backlog\": *[0-9]*' | tr -cd 0-9"), "2");
    for room in ["chat", "team"] {
        assert_eq!(dev.read(room), "before\nafter\n");
        assert_eq!(dev.ok(&format!("unibusctl consume {room} work --until-empty --lines")), "before\nafter\n");
    }

    let said = dev.fails("unibusctl backup create saved && unibusctl backup extract saved team --as copy", &[0]);
    assert!(said.contains("left out 1 message that `room erase` had removed"), "{said}");
    assert_eq!(dev.read("copy"), "before\nafter\n");
}

#[test]
fn a_backup_lacks_what_was_deleted_and_a_wait_names_the_node_that_is_down() {
    let dev = Dev::start();
    for room in ["purged", "removed", "expired"] {
        dev.ok(&format!("unibusctl room create {room} --plaintext; unibusctl pub {room} stays-{room}"));
    }
    dev.ok("unibusctl room purge purged --before earliest --wait --yes");
    dev.ok("unibusctl pub purged secret-purged; unibusctl pub removed secret-removed");
    dev.ok("unibusctl pub expired secret-expired --ttl 1s; unibusctl room purge purged --before latest --yes");
    until("the message has expired", || dev.read("expired") == "stays-expired");
    dev.ok("unibusctl backup create saved");
    assert_eq!(dev.ok("grep -rhao 'secret-\\(purged\\|removed\\|expired\\)' saved"), "secret-removed\n");
    assert_ne!(files_with(&dev, "saved", "stays-expired"), "");

    dev.ok("kill -STOP $(head -n1 dev/n3/pid)");
    let said = dev.sh("unibusctl room remove removed --yes --wait");
    dev.ok("kill -CONT $(head -n1 dev/n3/pid)");
    assert_eq!(said.status.code(), Some(3), "{said:?}");
    assert!(String::from_utf8(said.stderr).unwrap().contains("do not answer: n3"));
    assert_eq!(files_with(&dev, "dev/n1 dev/n2", "secret-removed"), "");
    until("the node wipes by itself", || files_with(&dev, "dev/n3", "secret-removed").is_empty());
}

#[test]
fn the_values_and_schedules_of_a_removed_room_leave_the_files() {
    let dev = Dev::start();
    dev.ok("unibusctl room create config --plaintext");
    dev.ok("unibusctl kv put config db secret-replaced; unibusctl kv put config db secret-current");
    dev.ok("unibusctl kv put config api secret-deleted; unibusctl kv delete config api");
    dev.ok("unibusctl schedule put config report secret-scheduled --every 24h");
    // A backup causes a checkpoint, which writes the values to a tree.
    dev.ok("unibusctl backup create saved");
    let secrets = ["secret-replaced", "secret-current", "secret-deleted", "secret-scheduled"];
    for secret in secrets {
        assert!(files_with(&dev, "dev", secret).contains("/tree-"), "{secret}");
    }

    dev.ok("unibusctl room remove config --yes --wait");

    assert_eq!(secrets.map(|secret| files_with(&dev, "dev", secret)), [""; 4]);
}
