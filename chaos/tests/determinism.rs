//! Tests that one seed always gives the same run, to the last event, and that a few short seeds keep every promise.

use std::process::Command;

use parking_lot::Mutex;

/// Runs each seed in a process of its own, as in every sweep: statics and thread-locals of one run touch no other.
fn sweep(arguments: &[&str]) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_unibus-chaos")).arg("sim").args(arguments).output();
    let output = output.expect("the binary was built for this test");
    (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
}

#[test]
fn four_seeds_run_twice_have_equal_traces_and_pass() {
    let (passed, output) = sweep(&["--seeds", "4", "--twice", "--load-ms", "700", "--jobs", "2"]);
    assert!(passed, "{output}");
    assert!(output.contains("4 passed"), "{output}");
}

#[test]
fn a_restarted_leader_never_reuses_a_log_position() {
    let (passed, output) = sweep(&["--seed", "2", "--scenario", "leader-restore"]);
    assert!(passed, "{output}");
    let (passed, output) = sweep(&["--seed", "2", "--scenario", "leader-restore", "--mutant", "enable-leader-restore"]);
    assert!(passed, "{output}");
}

/// Runs every plan that `sim --shrink` has written, one on each core.
#[test]
#[ignore = "slow; `.ci/full seeds` runs it"]
fn plans_that_once_broke_a_promise_keep_all() {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/regressions");
    let plans = Mutex::new(std::fs::read_dir(dir).expect("it is there"));
    let next_plan = || plans.lock().next();
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(file) = next_plan() {
                    let path = file.expect("readable").path();
                    let (passed, output) = sweep(&["--plan", &path.to_string_lossy()]);
                    assert!(passed, "{}: {output}", path.display());
                }
            });
        }
    });
}

#[test]
fn a_lost_node_is_replaced_while_whoever_reconciles_dies() {
    let (passed, output) = sweep(&["--seed", "2", "--scenario", "node-replace"]);
    assert!(passed && output.contains("reconciler-killed 3"), "{output}");
}

#[test]
fn p8_keys_are_taken_once_while_their_leaders_die() {
    let (passed, output) = sweep(&["--seed", "2", "--scenario", "keys-taken"]);
    assert!(passed && output.contains("key-leader-killed 25"), "{output}");
}

#[test]
fn p7_nodes_that_lie_to_a_member_are_found_out() {
    let (passed, output) = sweep(&["--seed", "2", "--scenario", "lying-nodes"]);
    assert!(passed && output.contains("lie-found-out 26"), "{output}");
    assert!(output.contains("state-lie-refused 66"), "{output}");
}

#[test]
fn p7_lies_about_keyrings_are_found_out_and_honest_changes_are_accepted() {
    let (passed, output) = sweep(&["--seed", "2", "--scenario", "keyring-lies"]);
    assert!(passed && output.contains("keyring-lie-found-out 36"), "{output}");
    assert!(output.contains("honest-change-accepted 2"), "{output}");
    assert!(output.contains("run-lie-found-out 25") && output.contains("run-erasure-complete 3"), "{output}");
    assert!(output.contains("record-lie-found-out 49"), "{output}");
}

#[test]
fn p20_p21_lies_about_signed_rooms_and_invitations_are_found_out() {
    let (passed, output) = sweep(&["--seed", "2", "--scenario", "signature-lies"]);
    assert!(passed && output.contains("signature-lie-found-out 10"), "{output}");
}

#[test]
fn clients_that_outlive_a_restore_are_not_misled() {
    for seed in ["1", "2", "3"] {
        let (passed, output) = sweep(&["--seed", seed, "--scenario", "outlive-restores"]);
        assert!(passed && output.contains("restore-outlived"), "{output}");
    }
}

#[test]
fn requests_are_cheap_and_fair_and_run_at_most_once() {
    let (passed, output) = sweep(&["--seed", "2", "--scenario", "requests"]);
    assert!(passed && output.contains("request-case 12"), "{output}");
}

#[test]
fn p7_members_read_what_is_meant_for_them() {
    let (passed, output) = sweep(&["--seed", "2", "--scenario", "secrets"]);
    assert!(passed && output.contains("secret-judged 18"), "{output}");
}

#[test]
fn p7_a_device_that_was_set_back_seals_nothing_twice_and_is_given_no_key_twice() {
    let (passed, output) = sweep(&["--seed", "2", "--scenario", "keys-set-back"]);
    assert!(passed && output.contains("key-given-once 1") && output.contains("key-withheld 1"), "{output}");
    assert!(output.contains("key-repeated 3"), "{output}");
}

#[test]
fn p7_the_programs_of_a_device_outlast_an_outage_and_answer_every_key_request() {
    let (passed, output) = sweep(&["--seed", "2", "--scenario", "sibling-programs"]);
    assert!(passed && output.contains("siblings-outlasted 1") && output.contains("request-kept 1"), "{output}");
}

#[test]
fn leaders_are_spread_clients_go_to_them_and_a_node_that_comes_back_gets_its_own() {
    let (passed, output) = sweep(&["--first-seed", "3", "--seeds", "2", "--scenario", "spread-leaders"]);
    assert!(passed && output.contains("2 passed"), "{output}");
}

#[test]
fn p11_nodes_that_are_far_apart_or_cut_off_keep_serving_and_say_what_is_wrong() {
    for name in
        ["long-links", "far-node", "partial-cut", "status-across-cut", "death-or-firewall", "constant-elections"]
    {
        let (passed, output) = sweep(&["--seed", "1", "--scenario", name]);
        assert!(passed, "{name}: {output}");
    }
}

#[test]
#[cfg(not(feature = "mutants"))]
fn a_planted_bug_needs_a_build_that_has_it() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_unibus-chaos"));
    let output = command.args(["sim", "--seed", "1", "--mutant", "ack-before-fsync"]).output();
    assert_eq!(output.expect("the binary was built for this test").status.code(), Some(3));
}
