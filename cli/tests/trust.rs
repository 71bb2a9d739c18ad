//! Tests that neither another user nor a replaced key becomes a reader unasked.

use serde_json::Value;

use crate::node::Node;

/// A cluster with these users beside its admin, each with a profile.
fn node_with(people: &[&str]) -> Node {
    let node = Node::start();
    let profile: Value = serde_json::from_str(&node.ok("profile show dev --json")).unwrap();
    let address = &profile["nodes"][0];
    for name in people {
        node.ok(&format!("identity new {name} && u user add {name} --key {name}.pub"));
        node.ok(&format!("profile add {name} --identity {name}.identity --ca dev/n1/client-ca.crt --node {address}"));
    }
    node
}

#[track_caller]
fn refused(node: &Node, line: &str, says: &str) {
    let said = node.shell(&format!("u {line}"));
    assert!(said.code != Some(0) && said.err.contains(says), "{line}: {said:?}");
}

fn verify_bob(node: &Node, profile: &str) {
    let bob: Value = serde_json::from_str(&node.ok("--profile bob whoami --json")).unwrap();
    node.ok(&format!("--profile {profile} device verify {} bob", bob["device"]));
}

#[test]
fn a_compared_key_is_replaced_only_by_comparing_again() {
    let node = node_with(&["ann", "bob", "eve"]);
    verify_bob(&node, "ann");
    node.ok("user role eve admin && u identity new bob --out new && u --profile eve user rekey bob --key new/bob.pub");
    node.ok("--profile eve room create lounge && cp new/bob.identity bob.identity && u --profile bob whoami");
    for user in ["alice", "ann", "bob"] {
        node.ok(&format!("--profile eve room member add lounge {user}"));
    }

    // The admin has the earlier key from `user add`, and Ann from `device verify`.
    for profile in ["dev", "ann"] {
        let add = format!("--profile {profile} room member add vault.{profile} bob");
        node.ok(&format!("--profile {profile} room create vault.{profile}"));
        refused(&node, &add, "device verify DEVICE bob");

        let said = node.shell(&format!("u --profile {profile} pub lounge hello"));
        assert!(said.code == Some(0) && said.err.contains("warning: bob has another key"), "{said:?}");
        refused(&node, &add, "device verify DEVICE bob");

        verify_bob(&node, profile);
        node.ok(&add);
    }
}

#[test]
fn the_admin_who_replaces_a_key_adds_the_user_with_the_new_one() {
    let node = node_with(&["bob"]);
    node.ok("identity new bob --out new && u user rekey bob --key new/bob.pub");
    node.ok("room create vault && u room member add vault bob");
}

#[test]
fn a_stranger_gets_no_plaintext_under_a_subject_that_was_encrypted() {
    let node = node_with(&["ann", "eve"]);
    node.ok("room create ops && u room member add ops ann && u --profile ann pub ops first && u room remove ops --yes");
    node.ok("--profile eve room create ops --plaintext && u --profile eve room member add ops ann");
    node.ok("--profile eve room member add ops alice && echo secret >file");

    for profile in ["dev", "ann"] {
        for write in ["pub ops secret", "kv put ops key secret", "pub ops secret --in 1h", "blob put ops file"] {
            refused(&node, &format!("--profile {profile} {write}"), "a plaintext room that eve created");
        }
    }
    refused(&node, "--profile ann room accept-plaintext ops", "--yes");
    node.ok("--profile ann room accept-plaintext ops --yes && u --profile ann pub ops public");

    assert_eq!(node.ok("sub ops --from earliest --until-end --raw").trim(), "public");
    refused(&node, "pub ops secret", "unibusctl room accept-plaintext ops");
}

#[test]
fn an_admin_of_the_encrypted_room_may_choose_plaintext() {
    let node = node_with(&["ann"]);
    node.ok("room create ops && u room member add ops ann && u --profile ann pub ops first && u room remove ops --yes");
    node.ok("room create ops --plaintext && u grant add ann publish ops && u pub ops own");

    refused(&node, "--profile ann pub ops public", "unibusctl room member add ops ann");
    node.ok("room member add ops ann && u --profile ann pub ops public");
}

#[test]
fn an_agent_gets_no_room_of_a_third_user() {
    let node = node_with(&["eve"]);
    for (agent, place, kind) in [("a", "in", "--guests"), ("b", "out", "--plaintext"), ("c", "live", "")] {
        let room = format!("agent.{agent}.{place}");
        let new = format!("agent new {agent}");
        node.ok(&format!("--profile eve room create {room} {kind}"));

        refused(&node, &new, &format!("unibusctl room remove {room}"));
        node.ok(&format!("--profile eve room member add {room} {agent}"));
        refused(&node, &new, "that eve created");

        node.ok(&format!("--profile eve room remove {room} --yes && u {new}"));
    }
}

#[test]
fn another_admin_may_repeat_agent_new() {
    let node = node_with(&["ann"]);
    node.ok("user role ann admin && u agent new scout && u agent new clerk --plaintext");
    node.ok("--profile ann agent new scout && u --profile ann agent new clerk");
}

#[test]
fn a_new_user_gets_only_the_pins_that_its_creator_chose() {
    let node = node_with(&["eve"]);
    node.ok("room create drop.own --guests && u --profile eve room create drop.foreign --guests");
    node.ok("grant add @member publish 'drop.*' && u agent new scout");

    let trust: Value = serde_json::from_str(&node.shell("cat scout.trust").out).unwrap();
    let mut pinned: Vec<_> =
        trust["rooms"].as_array().unwrap().iter().flat_map(|room| room["subject"].as_str()).collect();
    pinned.sort_unstable();
    assert_eq!(pinned, ["agent.scout.in", "agent.scout.live", "agent.scout.out", "drop.own"]);
}
