//! Tests of ids for messages, batches, files and delayed messages, in every kind of room.

use futures::future::try_join;
use serde_json::Value;
use unibus_client::{Ack, Comparison, ErrorCode, Message, MessageId};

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

/// Runs a command that must fail with `ID_REUSED`, and returns its error.
fn refused(node: &Node, line: &str) -> String {
    let said = node.shell(&format!("u {line}"));
    assert!(said.code == Some(1) && said.err.contains("[ID_REUSED]"), "{line}: {said:?}");
    said.err
}

fn counts(node: &Node, line: &str) -> [u64; 3] {
    let report = json(node, line);
    ["stored", "different", "not_compared"].map(|field| report[field].as_u64().unwrap())
}

#[test]
fn another_body_under_a_used_id_fails_unless_the_first_is_kept() {
    let node = start();
    // After the purge, only a digest can tell, and a forward-secret room gets none.
    for (room, profile, is_compared_after_purge) in
        [("plain", "laptop", true), ("ring", "dev", true), ("ring", "laptop", false), ("letters", "dev", false)]
    {
        let publish = format!("pub {room} --lines --id {profile}");
        let repeat = |input: &str| counts(&node, &format!("--profile {profile} {publish} --keep-first < <({input})"));
        let first = json(&node, &format!("{publish} < <(seq 300)"));
        assert_eq!(repeat("seq 300"), [0, 0, 0], "{room} {profile}");

        let said = refused(&node, &format!("--profile {profile} {publish} < <(seq 300 | sed s/^299/x/)"));
        assert!(said.contains("line 299 differs"), "{said}");
        assert_eq!(repeat("seq 301 | sed s/^299/x/"), [1, 1, 0], "{room} {profile}");

        let other = format!("--profile {profile} pub {room} other --id {profile}/1");
        assert!(refused(&node, &other).contains("--keep-first"));
        assert_eq!(json(&node, &format!("{other} --keep-first"))["first_sequence"], first["first_sequence"]);
        assert!(!node.shell(&format!("u {other} --keep-first")).err.contains("warning"));
        node.ok(&format!("sub {room} --from earliest --until-end --raw | cmp - <(seq 301)"));

        node.ok(&format!("room purge {room} --before latest --yes"));
        let expected = if is_compared_after_purge { [0, 1, 0] } else { [0, 0, 2] };
        assert_eq!(repeat("echo 1; echo x"), expected, "{room} {profile}");
    }
}

#[test]
fn a_run_with_ids_resumes_at_its_line_only_while_the_room_remembers_the_ids_since() {
    let node = Node::start();
    node.ok("room create log");
    let publish = |since_ms: i64| format!("pub log --lines --id a --resume line3-{since_ms:x} < <(seq 4)");
    let now_ms = jiff::Timestamp::now().as_millisecond();

    assert!(refused(&node, &publish(now_ms - 25 * 3_600_000)).contains("has forgotten ids"));
    node.ok(&publish(now_ms));
    node.ok(&publish(now_ms));

    assert_eq!(node.ok("sub log --from earliest --until-end --raw"), "3\n4\n");
}

#[test]
fn a_named_producer_skips_only_lines_that_are_known_to_be_the_same() {
    let node = start();
    // In a plaintext room, the nodes compare the last 1,024 lines, and the client the others.
    for (room, lines) in [("plain", 1_100), ("ring", 300), ("letters", 3)] {
        let publish = |input: &str| format!("pub {room} --lines --producer nightly < <({input})");
        assert_eq!(counts(&node, &publish(&format!("seq {lines}"))), [lines, 0, 0], "{room}");
        assert_eq!(counts(&node, &publish(&format!("seq {lines}"))), [0, 0, 0], "{room}");
        let said = refused(&node, &publish(&format!("seq {} | sed 2s/2/x/", lines + 1)));
        assert!(said.contains("message 2 ") && !said.contains("--resume"), "{said}");

        node.ok(&format!("room purge {room} --before latest --yes"));
        let longer = format!("seq {}", lines + 1);
        let said = refused(&node, &publish(&longer));
        let point = said.split_once("--resume ").unwrap().1.split_whitespace().next().unwrap();
        let resumed = counts(&node, &format!("pub {room} --lines --resume {point} < <({longer})"));
        assert_eq!(resumed, [1, 0, lines], "{room}");
        assert_eq!(node.ok(&format!("sub {room} --from earliest --until-end --raw")), format!("{}\n", lines + 1));
    }
}

#[test]
fn an_interrupted_batch_is_no_first_content_to_keep() {
    let node = start();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let bus = connect(&node).await;
        for room in ["plain", "ring"] {
            let publisher = bus.publisher(room).await.unwrap();
            // The nodes refuse a reply to a message of another room.
            let refused = Message::new("b").header("unibus-reply-to", "01010101010101010101010101010101-0-1");
            publisher.send_batch("k", vec!["a".into(), refused]).await.unwrap_err();

            let other = publisher.send_batch(MessageId::new("k").keep_first(), vec!["x".into(), "y".into()]).await;
            assert!(other.as_ref().is_err_and(|error| error.message.contains("incomplete")), "{room}: {other:?}");
        }
    });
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

            assert_eq!(two.send_batch("b", lines("other")).await.unwrap_err().code, ErrorCode::IdReused);
            let kept = two.send_checked(MessageId::new("b").keep_first(), lines("other")).await.unwrap();
            assert_eq!((sequences(&kept.acks), kept.content), (sequences(&first), Some(Comparison::Different)));
            assert!(kept.acks.iter().all(|ack| ack.duplicate));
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

        let other = format!("--profile {profile} {}", put("other"));
        assert!(refused(&node, &other).contains("--keep-first"));
        let kept = json(&node, &format!("{other} --keep-first"));
        assert_eq!((&kept["id"], &kept["content"]), (&first["id"], &"different".into()), "{room} {profile}");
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
        let other = format!("pub {room} other --in 1h --id a");
        assert!(refused(&node, &other).contains("--keep-first"));
        let kept = json(&node, &format!("{other} --keep-first"));
        assert_eq!([&kept["next"], &kept["content"]], [&first["next"], &"different".into()]);
        assert_eq!(node.ok(&format!("schedule list {room}")), "");
    }
}

#[test]
fn a_waiting_message_is_not_replaced_under_an_id_that_the_room_does_not_remember() {
    let node = start();
    // An id gives the same name in all plaintext rooms.
    node.ok("room create other --plaintext");
    let name = node.ok("pub other first --in 9d --id a");
    node.ok(&format!("schedule put plain {} first --in 9d", name.trim()));

    let said = node.shell("u pub plain second --in 9d --id a");
    assert!(said.code == Some(1) && said.err.contains("still waiting"), "{said:?}");
    assert_eq!(node.ok("pub plain second --in 9d --id a --keep-first"), name);
    assert_eq!(json(&node, "pub plain first --in 9d --id a")["content"], "same");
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

#[test]
fn the_id_window_is_set_by_commands_and_files_and_outlasts_other_changes() {
    let node = Node::start();
    let window_ms = |room: &str| json(&node, &format!("room info {room}"))["id_window_ms"].as_u64();
    node.ok("room create day && u room create short --id-window 10m && u room create live --ephemeral");
    assert_eq!(["day", "short", "live"].map(window_ms), [Some(86_400_000), Some(600_000), None]);

    for refused in ["short --id-window 119s", "short --id-window 25h", "short --id-window none", "live --id-window 1h"]
    {
        assert_ne!(node.shell(&format!("u room update {refused}")).code, Some(0), "{refused}");
    }
    node.ok("room update short --retain-age 7d");
    assert_eq!(window_ms("short"), Some(600_000));

    // The change forgets no id, so it needs no confirmation.
    node.ok("pub day paid --id 1 && u room update day --id-window 2m");
    assert_eq!(json(&node, "pub day paid --id 1")["known"], 1);

    let applied = node.ok(r#"apply <(echo 'rooms.day.id_window = "1d"')"#);
    assert_eq!(applied, "~ room day: everything, ids for 1d\n");
    let exported = node.ok("export");
    assert_eq!(exported.lines().filter(|line| line.contains("id_window")).collect::<Vec<_>>(), ["id_window = \"10m\""]);
}
