//! Tests of ids for messages, batches, files and delayed messages, in every kind of room.

use futures::future::try_join;
use serde_json::Value;
use unibus_client::{Ack, Comparison, ErrorCode, Message};

use super::bus::connect;
use super::keyrings::add_profile;
use crate::node::{Node, until};

fn json(node: &Node, line: &str) -> Value {
    serde_json::from_str(&node.ok(&format!("{line} --json"))).unwrap()
}

/// A node with three kinds of rooms, and the profile `laptop` for a second device of its user.
fn start() -> Node {
    let node = Node::start();
    node.ok("device add --out laptop.identity");
    add_profile(&node, "laptop");
    node.ok("--profile laptop whoami");
    node.ok("room create plain --plaintext && u room create ring && u room create letters --forward-secret");
    node
}

#[test]
fn another_body_under_a_used_id_is_reported_in_encrypted_rooms() {
    let node = start();
    // After the purge, only a digest can tell, and a forward-secret room gets none.
    for (room, profile, is_compared_after_purge) in
        [("ring", "dev", true), ("ring", "laptop", false), ("letters", "dev", false)]
    {
        let publish = format!("pub {room} --lines --id {profile}");
        let repeat = |input: &str| {
            let report = json(&node, &format!("--profile {profile} {publish} < <({input})"));
            ["stored", "different", "not_compared"].map(|field| report[field].as_u64().unwrap())
        };
        node.ok(&format!("{publish} < <(seq 300)"));
        assert_eq!(repeat("seq 300"), [0, 0, 0], "{room} {profile}");
        assert_eq!(repeat("seq 301 | sed s/^299/x/"), [1, 1, 0], "{room} {profile}");
        let said = node.shell(&format!("u --profile {profile} pub {room} other --id {profile}/1"));
        assert!(said.code == Some(0) && said.err.contains("already used for different content"), "{said:?}");

        node.ok(&format!("room purge {room} --before latest --yes"));
        let expected = if is_compared_after_purge { [0, 1, 0] } else { [0, 0, 2] };
        assert_eq!(repeat("echo 1; echo x"), expected, "{room} {profile}");
    }
}

#[test]
fn every_line_that_a_named_producer_skips_gets_a_verdict() {
    let node = start();
    // In a plaintext room, the nodes compare only the last 1,024 lines.
    for (room, lines, unread) in [("plain", 1_100, 76), ("ring", 300, 300), ("letters", 3, 3)] {
        let repeat = |input: &str| {
            let report = json(&node, &format!("pub {room} --lines --producer nightly < <(seq {lines} {input})"));
            ["stored", "different", "not_compared"].map(|field| report[field].as_u64().unwrap())
        };
        assert_eq!(repeat(""), [lines, 0, 0], "{room}");
        assert_eq!(repeat(""), [0, 0, 0], "{room}");
        assert_eq!(repeat("| sed 2s/2/x/"), [0, 1, 0], "{room}");

        node.ok(&format!("room purge {room} --before latest --yes"));
        assert_eq!(repeat(""), [0, 0, unread], "{room}");
    }
}

#[test]
fn a_batch_that_two_publishers_send_at_once_is_stored_once() {
    let node = start();
    let lines = |last: &'static str| -> Vec<Message> {
        (1..600).map(|number| format!("{number}\n").into()).chain([last.into()]).collect()
    };
    let sequences = |acks: &[Ack]| acks.iter().map(|ack| ack.sequence).collect::<Vec<_>>();
    for room in ["plain", "ring"] {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let bus = connect(&node).await;
            let (one, two) = try_join(bus.publisher(room), bus.publisher(room)).await.unwrap();
            let both = try_join(one.send_batch("b", lines("600\n")), two.send_batch("b", lines("600\n")));
            let (first, second) = both.await.unwrap();
            assert_eq!(sequences(&first), sequences(&second));

            let other = two.send_batch("b", lines("other")).await;
            if room == "plain" {
                assert_eq!(other.unwrap_err().code, ErrorCode::IdReused);
            } else {
                let ack = other.unwrap()[0];
                let compared =
                    two.compare(&[("b".into(), lines("600\n"), ack), ("b".into(), lines("other"), ack)]).await;
                assert_eq!(compared.unwrap(), [Comparison::Same, Comparison::Different]);
                assert_eq!(two.send_checked("b", lines("other")).await.unwrap().content, Some(Comparison::Different));
            }
        });
        node.ok(&format!("sub {room} --from earliest --until-end --raw | cmp - <(seq 600)"));
    }
}

#[test]
fn a_repeated_upload_sends_nothing_and_names_the_first_file() {
    let node = start();
    node.shell("seq 60000 > file; tr 1 2 < file > other");
    for (room, profile) in [("plain", "laptop"), ("ring", "dev"), ("ring", "laptop"), ("letters", "dev")] {
        let put = |file: &str| format!("blob put {room} {file} --name n --id {profile}");
        let first = json(&node, &put("file"));
        let again = json(&node, &format!("--profile {profile} {}", put("file")));
        assert_eq!((&again["id"], &again["content"]), (&first["id"], &"same".into()), "{room} {profile}");

        let other = node.shell(&format!("u --profile {profile} {}", put("other")));
        assert!(other.err.contains("different content"), "{other:?}");
        assert_eq!(other.code, Some(i32::from(room == "plain")), "{other:?}");
        let next = json(&node, &format!("pub {room} next"));
        assert_eq!(next["first_sequence"], first["sequence"].as_u64().unwrap() + 1, "no part was stored again");
    }
}

#[test]
fn the_id_of_a_delayed_message_outlives_its_firing() {
    let node = start();
    for room in ["plain", "ring"] {
        let first = json(&node, &format!("pub {room} soon --in 100ms --id a"));
        until("it has fired", || {
            (node.ok(&format!("sub {room} --from earliest --until-end --raw")) == "soon").then_some(())
        });

        let again = json(&node, &format!("pub {room} soon --in 1h --id a"));
        assert_eq!(
            [&again["name"], &again["next"], &again["content"]],
            [&first["name"], &first["next"], &"same".into()]
        );
        let other = node.shell(&format!("u pub {room} other --in 1h --id a"));
        assert!(other.code == Some(i32::from(room == "plain")) && other.err.contains("different"), "{other:?}");
        assert_eq!(node.ok(&format!("schedule list {room}")), "");
    }
}

#[test]
fn a_waiting_message_is_not_replaced_under_an_id_that_the_room_does_not_remember() {
    let node = start();
    let name = node.ok("pub ring first --in 9d --id a");
    node.ok(&format!("schedule put plain {} first --in 9d", name.trim()));

    let said = node.shell("u pub plain second --in 9d --id a");
    assert!(said.code == Some(1) && said.err.contains("still waiting"), "{said:?}");
    assert!(node.ok("schedule list plain --bodies").contains("first"));
}

#[test]
fn two_users_delay_messages_under_the_same_id() {
    let node = Node::start();
    node.ok("room create plain --plaintext && u service new bob --room plain");

    node.ok(
        "pub plain first --in 1h --id a && UNIBUS_CREDENTIALS_FILE=bob.credentials u pub plain second --in 1h --id a",
    );

    let listed = node.ok("schedule list plain --bodies");
    assert!(listed.contains("first") && listed.contains("second"), "{listed}");
}
