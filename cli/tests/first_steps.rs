//! A new user's first minutes: `unibus-node demo`, the versions of the programs, and a first benchmark.

use std::fs;
use std::process::Command;

use unibus_proto::version::{VERSION, is_unoptimised};

use crate::dev::{Dev, Home, environment, node};

#[test]
fn demo_reads_a_first_message_and_prints_commands_that_work() {
    let home = Home::new();
    let demo = Dev::start_interactive(Command::new(node()), "demo", home, "my cluster");
    let said = demo.said();
    let read = said.split("$ unibusctl sub hello").nth(1).expect("it reads the room");
    assert!(read.contains("admin\ta first message"), "{said}");
    assert!(demo.ok("unibusctl room info hello --json").contains(r#""encrypt":true"#));

    let next = said.split("From another terminal:\n").nth(1).and_then(|rest| rest.split("\n\n").next()).unwrap();
    let pasted = demo.ok(&format!("set -e\n{next}"));
    assert!(pasted.contains("admin\tthe door code is 4711"), "{pasted}");

    assert!(said.contains("in a browser:\n  unibusctl console\n"), "{said}");

    let again = Dev::start_interactive(Command::new(node()), "demo", demo.stop(), "my cluster");
    assert_eq!(again.said().matches("admin\ta first message").count(), 2, "{}", again.said());
}

#[test]
fn demo_works_on_a_loopback_interface_with_small_packets() {
    let isolated = || {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", r#"PATH=$PATH:/sbin ip link set lo up mtu 1500 && exec "$@""#, "sh"]);
        command
    };
    if !isolated().arg("true").status().is_ok_and(|status| status.success()) {
        return eprintln!("SKIPPED: a loopback interface with small packets (it needs root, unshare and ip)");
    }

    let mut program = isolated();
    program.arg(node());
    let demo = Dev::start_interactive(program, "demo --nodes 2", Home::new(), "dev");
    assert!(demo.said().contains("admin\ta first message"), "{}", demo.said());
}

#[test]
fn demo_without_unibusctl_starts_nothing() {
    let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let alone = home.path().join("unibus-node");
    fs::hard_link(node(), &alone).unwrap();
    let refused = environment(&mut Command::new(alone), home.path()).env("PATH", "").arg("demo").output().unwrap();
    assert_eq!(refused.status.code(), Some(1));
    assert!(String::from_utf8(refused.stderr).unwrap().contains("build both with `cargo programs`"));
    assert!(!home.path().join("unibus-dev").exists());
}

#[test]
fn both_programs_name_their_version_and_commit() {
    let mut git = Command::new("git");
    let head = git.args(["rev-parse", "HEAD"]).output().ok().filter(|head| head.status.success());
    // Without a repository, the commit is that of the archive, or unknown.
    let commit = head.map_or(String::new(), |head| format!("{})", String::from_utf8_lossy(&head.stdout[..12])));
    for program in [node(), env!("CARGO_BIN_EXE_unibusctl").into()] {
        let printed = String::from_utf8(Command::new(&program).arg("--version").output().unwrap().stdout).unwrap();
        let name = program.file_name().unwrap().display();
        assert!(printed.starts_with(&format!("{name} {VERSION} ({commit}")), "{printed}");
    }
}

#[test]
fn bench_names_the_programs_that_are_not_optimised() {
    let dev = Dev::shared();
    let said = dev.fails("unibusctl bench publish --count 10 --json", &[0]);
    for program in ["unibusctl", "n1", "n2", "n3"] {
        assert_eq!(said.contains(&format!("{program} {VERSION}")), is_unoptimised(VERSION), "{said}");
    }
    assert_eq!(is_unoptimised(VERSION), VERSION != env!("CARGO_PKG_VERSION"));
}
