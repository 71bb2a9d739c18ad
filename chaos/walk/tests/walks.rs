//! Enough walks to call every RPC, and the routes that once failed. `.ci/full walks` runs many more.

use std::process::Command;

/// Runs `unibus-walk`, which must pass, and returns its output.
fn walk(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_unibus-walk")).args(arguments).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{arguments:?}: {text}{}", String::from_utf8_lossy(&output.stderr));
    text
}

#[test]
fn walks_pass_and_call_every_rpc_that_is_not_exempt() {
    let summary = walk(&["--seeds", "50"]);
    assert!(summary.contains("50 passed"), "{summary}");
    assert!(summary.contains("RPCs missed (0)"), "draw these RPCs, or exempt them with a reason: {summary}");
    assert!(summary.contains("messages in runs: "), "{summary}");
    assert!(!summary.contains("in runs: 0 sent") && !summary.contains(" 0 altered by nodes"), "{summary}");
}

#[test]
fn a_seed_replays_to_the_last_event() {
    for seed in ["1", "2", "3"] {
        assert_eq!(walk(&["--seed", seed]), walk(&["--seed", seed]));
    }
}

#[test]
fn routes_that_once_failed_pass() {
    for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/regressions")).unwrap() {
        walk(&["--route", file.unwrap().path().to_str().unwrap()]);
    }
}
