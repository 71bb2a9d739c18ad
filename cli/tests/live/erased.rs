//! Commands that look for a room's last message, after that message was erased.

use crate::node::Node;

#[test]
fn an_erased_message_has_still_ended_the_silence_of_its_room() {
    let node = Node::start();
    node.room("ops.log", "one");
    node.ok("pub ops.log two");
    let last_message = || {
        let found: serde_json::Value =
            serde_json::from_str(&node.ok("check room ops.log --silent-for 1h --json")).unwrap();
        found["last_message"].as_str().expect("a time").to_owned()
    };
    let before = last_message();

    node.ok("room erase ops.log 2 --yes");

    assert_eq!(last_message(), before);
}

#[test]
fn a_repeated_run_fails_if_it_cannot_compare_its_input() {
    let node = Node::start();
    node.ok("room create team.secrets");
    let publish = || node.shell("seq 2 | u pub team.secrets --lines --producer import");
    publish();
    assert!(!publish().err.contains("warning"));
    let shorter = node.shell("seq 1 | u pub team.secrets --lines --producer import 2>&1").out;
    assert!(shorter.contains("nothing new, 1 known already"), "{shorter}");

    node.ok("room erase team.secrets 2 --yes");

    let said = publish();
    assert_eq!(said.code, Some(1), "{}", said.err);
    assert!(said.err.contains("message 2 of a repeated run") && said.err.contains("--resume"), "{}", said.err);
}
