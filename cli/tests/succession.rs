//! Users leave, lose their keys and return, and their work goes on.

use crate::dev::until;
use crate::trust::{node_with, refused};

#[test]
fn a_successor_gets_rooms_schedules_and_waiting_jobs() {
    let node = node_with(&["ann", "bob", "carol"]);
    let bob = |line: &str| node.ok(&format!("--profile bob {line}"));
    let carol = |line: &str| node.ok(&format!("--profile carol {line}"));
    bob("room create jobs --private");
    bob("room member add jobs ann --role admin");
    bob("consumer put jobs work --deliveries-max 1");
    for body in ["done", "dead", "waiting"] {
        bob(&format!("pub jobs {body}"));
    }
    bob("consume jobs work --count 1");
    node.shell("u --profile bob consume jobs work --count 1 -- false");
    bob("schedule put jobs later hello --in 9d");
    let due = bob("schedule list jobs | cut -f 3");

    assert_eq!(node.ok("user revoke bob --dry-run"), "jobs\tadmin\tann\tlater\twork\n");
    bob("whoami");
    let said = node.shell("u user revoke bob");
    assert!(said.err.contains("jobs: role admin; other admins: ann; schedules: later"), "{said:?}");
    assert!(node.ok("--profile ann schedule list jobs").contains("suspended: bob may no longer publish"));
    refused(&node, "user hand-over bob --to carol", "jobs: ask ann to run");
    refused(&node, "--profile ann user hand-over carol --to bob", "user reinstate bob");

    let hand_over = || node.ok("--profile ann user hand-over bob --to carol");
    assert_eq!(hand_over(), "room\tjobs\nconsumer\tjobs\twork\nschedule\tjobs\tlater\n");
    assert_eq!(hand_over(), "");
    assert_eq!(node.ok("user hand-over bob --to carol"), "");

    assert_eq!(carol("consume jobs work --count 1 --lines"), "waiting\n");
    assert_eq!(carol("consumer dead list jobs work").lines().count(), 1);
    assert_eq!(carol("schedule list jobs | cut -f 5,6"), "ann\tactive\n");
    refused(&node, "--profile carol schedule resume jobs later absent", "SCHEDULE_NOT_FOUND");
    carol("schedule resume jobs later");
    assert_eq!(carol("schedule list jobs --bodies | cut -f 3,5-"), format!("{}\tcarol\tactive\thello\n", due.trim()));
    carol("room remove jobs --yes");
    assert_eq!(node.ok("audit tail -n 1 | cut -f 3-5"), "carol\troom.remove\tjobs\n");
}

#[test]
fn a_successor_who_has_put_the_consumer_already_inherits_it() {
    let node = node_with(&["bob"]);
    node.ok("room create jobs && u room member add jobs bob && u --profile bob consumer put 'jobs' work");
    node.ok("pub jobs waiting && u consumer put jobs work");

    assert_eq!(node.ok("user hand-over bob --to alice"), "consumer\tjobs\twork\n");

    assert_eq!(node.ok("consume jobs work --count 1 --lines"), "waiting\n");
}

#[test]
fn a_new_key_gets_rooms_values_and_schedules_back() {
    let node = node_with(&["bob"]);
    let bob = |line: &str| node.ok(&format!("--profile bob {line}"));
    for (room, options) in [("sealed", ""), ("signed", "--plaintext --sign"), ("plain", "--plaintext")] {
        node.ok(&format!("room create {room} {options} && u room member add {room} bob --role admin"));
        bob(&format!("schedule put {room} later x --in 9d"));
    }
    node.ok("pub sealed earlier && u kv put sealed mode fast");
    bob("room create agent.scout.to.bob");
    node.ok("room create former && u room member add former bob && u room member remove former bob");

    refused(&node, "user rekey bob --identity bob.identity", "has this key already");
    node.ok("identity new bob --out new && u user rekey bob --identity new/bob.identity");
    assert_eq!(node.ok("user rekey bob --identity new/bob.identity"), "bob\tmember\tactive\n");
    refused(&node, "user readmit bob --key bob.pub", "not the user's current key");

    node.shell("cp new/bob.identity bob.identity");
    assert_eq!(bob("room list '*' | cut -f 1,2"), "plain\tadmin\nsealed\tadmin\nsigned\tadmin\n");
    assert_eq!(bob("sub sealed --from earliest --until-end --lines"), "earlier\n");
    assert_eq!(bob("kv get sealed mode"), "fast");
    for room in ["sealed", "signed", "plain"] {
        assert_eq!(bob(&format!("schedule list {room} | cut -f 5,6")), "bob\tactive\n");
    }
}

#[test]
fn a_freed_subject_is_not_followed_unasked() {
    let node = node_with(&["ann", "bob"]);
    node.ok("--profile bob room create team --private && u --profile bob room member add team ann");
    node.ok("--profile ann kv put team mode fast");
    refused(&node, "--profile bob room remove team", "1 key, 0 schedules");
    refused(&node, "room remove team --force --yes", "ask bob");

    node.ok("identity new bob --out new && u user rekey bob --key new/bob.pub");
    node.shell("cp new/bob.identity bob.identity");
    assert!(node.ok("--profile bob room list 2>&1").contains("your role belongs to your earlier key"));
    refused(&node, "--profile bob room member add team alice", "room remove team --force");
    refused(&node, "--profile ann room remove team --force --yes", "not an admin of the cluster");
    node.ok("room remove team --force --yes --wait");
    assert_eq!(node.ok("audit tail -n 1 | cut -f 3-5"), "alice\troom.free\tteam\n");

    node.ok("room create team && u room member add team ann");
    refused(&node, "--profile ann pub team secret", "room accept-new team");
    refused(&node, "--profile ann room accept-new team", "admin alice with key");
    node.ok("--profile ann room accept-new team --yes && u --profile ann pub team secret");
}

#[test]
fn the_audit_log_is_followed() {
    let node = node_with(&["bob"]);
    std::thread::scope(|scope| {
        scope.spawn(|| node.shell("u audit tail -n 1 --follow | sed -u 2q >followed"));
        until("the first entry is printed", || node.shell("cat followed").out.contains("user.add"));
        node.ok("user revoke bob");
    });
    assert_eq!(node.shell("cut -f 4 followed").out, "user.add\nuser.change\n");
}

#[test]
fn jobs_from_outside_a_membership_move_only_with_their_keys() {
    let node = node_with(&["ann", "bob", "carol"]);
    for room in ["inherited", "removed"] {
        node.ok(&format!("room create {room} && u room member add {room} ann"));
        node.ok(&format!("--profile ann consumer put {room} work"));
    }
    node.ok("pub inherited job && u user hand-over ann --to bob");
    node.ok("room member remove removed bob --yes && u pub removed job && u room member add removed carol");

    for room in ["inherited", "removed"] {
        let hand_over = format!("user hand-over bob --to carol --room {room}");
        refused(&node, &hand_over, "repeat the command with --all-history");
        assert!(node.ok(&format!("{hand_over} --all-history")).ends_with(&format!("consumer\t{room}\twork\n")));
        assert_eq!(node.ok(&format!("--profile carol consume {room} work --until-empty --lines")), "job\n");
    }
}

#[test]
fn repeating_a_rekey_that_left_the_user_revoked_names_the_missing_step() {
    let node = node_with(&["bob"]);
    node.ok("identity new bob --out new && u user rekey bob --key new/bob.pub && u user revoke bob");

    refused(&node, "user rekey bob --key new/bob.pub", "unibusctl user reinstate bob");
}
