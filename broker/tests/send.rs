//! `unibus-node plan --send` with an `ssh` that runs the commands in a folder for each host.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// A host without a folder refuses connections.
const SSH: &str = r#"#!/bin/sh
echo "$*" >> "$HOSTS/log"
[ "$3" = -- ] || exit 2
host=$HOSTS/$4
[ -d "$host" ] || { echo "ssh: connect to host $4 port 22: Connection refused" >&2; exit 255; }
exec sh -c "$(printf %s "$5" | sed "s|/etc/|$host/etc/|g; s|/usr/lib/|$host/usr/lib/|g; s|sudo -n||")"
"#;

const LIST: &str = "[[node]]\nname = \"n1\"\nhost = \"10.0.0.1\"\n[[node]]\nname = \"n2\"\nhost = \"10.0.0.2\"\n\
                    [[node]]\nname = \"n3\"\nhost = \"10.0.0.3\"\n";

/// Runs `unibus-node plan` there; returns whether it succeeded, and its output.
fn plan(dir: &Path, args: &[&str]) -> (bool, String) {
    let path = format!("{}:{}", dir.join("bin").display(), std::env::var("PATH").expect("a path"));
    let output = Command::new(env!("CARGO_BIN_EXE_unibus-node"))
        .arg("plan")
        .args(args)
        .current_dir(dir)
        .env("PATH", path)
        .env("HOSTS", dir.join("hosts"))
        .stdin(Stdio::null())
        .output()
        .expect("started");
    let said = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(said).expect("text"))
}

#[test]
fn folders_reach_their_hosts_once_and_replace_no_other_node() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let dir = root.path();
    let hosts = dir.join("hosts");
    fs::create_dir(dir.join("bin")).expect("created");
    fs::write(dir.join("bin/ssh"), SSH).expect("written");
    fs::set_permissions(dir.join("bin/ssh"), fs::Permissions::from_mode(0o755)).expect("executable");
    fs::write(dir.join("cluster.toml"), LIST).expect("written");
    let add = |host: &str| fs::create_dir_all(hosts.join(host).join("etc")).expect("created");
    let installed = |host: &str| hosts.join(host).join("etc/unibus");
    add("10.0.0.1");
    add("10.0.0.2");

    let (is_done, said) = plan(dir, &["cluster.toml", "--send"]);
    assert!(is_done && said.contains("nothing was copied"), "{said}");
    assert!(said.contains("n1  10.0.0.1  plan/n1 -> /etc/unibus"), "{said}");
    assert!(!installed("10.0.0.1").exists(), "a look changes nothing");

    let (is_done, said) = plan(dir, &["--send", "--yes"]);
    assert!(!is_done && said.contains("n3 did not get") && said.contains("Connection refused"), "{said}");
    for (name, host) in [("n1", "10.0.0.1"), ("n2", "10.0.0.2")] {
        let mut copied = 0;
        for file in fs::read_dir(dir.join("plan").join(name)).expect("a folder").map(|entry| entry.expect("a file")) {
            let there = installed(host).join(file.file_name());
            assert_eq!(fs::read(&there).expect("copied"), fs::read(file.path()).expect("there"), "{}", there.display());
            assert_eq!(fs::metadata(&there).expect("there").permissions().mode() & 0o077, 0, "{}", there.display());
            copied += 1;
        }
        assert_eq!(copied, 10, "files of {name}");
    }

    add("10.0.0.3");
    // From a backup, into the folder or to a place of the host's own.
    let restored = |name: &str| {
        let data = dir.join("plan/n3").join(name);
        fs::create_dir(&data).expect("created");
        fs::write(data.join("identity"), "n3").expect("written");
    };
    restored("data");
    let (is_done, said) = plan(dir, &["--send", "--yes"]);
    assert!(
        !is_done
            && said
                .contains("plan/n3/data contains this node's data, which --send does not copy; copy the node's folder"),
        "{said}"
    );
    assert!(!installed("10.0.0.3").exists(), "it would start without its data");
    fs::remove_dir_all(dir.join("plan/n3/data")).expect("removed");
    restored("restored");
    // An operator's own settings do not make it another node, as another id does.
    let edit = |host: &str, from: &str, to: &str| {
        let config = installed(host).join("node.toml");
        let text = fs::read_to_string(&config).expect("there").replacen(from, to, 1);
        fs::write(&config, &text).expect("written");
        text
    };
    edit("10.0.0.1", "node_id", "log = \"debug\"\nnode_id");
    let other = edit("10.0.0.2", "node_id = 2", "node_id = 7");
    let (is_done, said) = plan(dir, &["--send", "--yes"]);
    assert!(!is_done && said.contains("n1  10.0.0.1  already has its folder\n"), "{said}");
    assert!(said.contains("n2 did not get") && said.contains("already set up as node 7 of"), "{said}");
    assert!(said.contains("move the restored data into place"), "{said}");
    assert!(installed("10.0.0.3").join("node.toml").exists(), "{said}");
    assert_eq!(fs::read(installed("10.0.0.3").join("restored/identity")).expect("copied"), b"n3");
    assert_eq!(fs::read_to_string(installed("10.0.0.2").join("node.toml")).expect("there"), other);
    let log = fs::read_to_string(hosts.join("log")).expect("a log");
    assert!(log.contains("tar -x") && !log.contains("PRIVATE"), "keys do not travel in arguments: {log}");
}
