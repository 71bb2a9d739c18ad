//! Tests of consumers over all rooms of a filter.

use std::io::{BufRead, BufReader};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::bus::connect;
use crate::node::{Node, until};

fn publish(node: &Node, room: &str, words: &str) {
    let said = node.shell(&format!("printf '%s\\n' {words} | u pub {room} --lines"));
    assert_eq!(said.code, Some(0), "{}", said.err);
}

#[test]
fn workers_of_a_filter_take_turns_between_rooms_and_settle_in_each() {
    let node = Node::start();
    for room in ["jobs.a", "jobs.b", "jobs.c"] {
        node.ok(&format!("room create {room} --plaintext"));
    }
    node.ok("room create jobs.live --plaintext --ephemeral");
    publish(&node, "jobs.a", "a1 a2 a3 a4");
    publish(&node, "jobs.b", "b1 b2");
    publish(&node, "jobs.c", "c1");
    let said = node.shell("u consume 'jobs.>' w --until-empty");
    assert!(said.code == Some(1) && said.err.contains("no room that matches jobs.> has a consumer"), "{}", said.err);
    assert!(said.err.contains("consumer put 'jobs.>' w"), "{}", said.err);
    let put = node.ok("consumer put 'jobs.>' w --from earliest --ack-wait 1h --retry 1h");
    assert_eq!(put.lines().count(), 3, "{put}");
    assert!(put.starts_with("jobs.a\tw\tmade\t"), "{put}");

    // Slow jobs are not fetched ahead, so each turn has one.
    assert_eq!(node.ok("consume 'jobs.>' w --count 5 -- sh -c 'sleep 0.6; cat'"), "a1\nb1\nc1\na2\nb2\n");
    let said = node.shell("u consume 'jobs.>' w --until-empty -- grep a4");
    assert_eq!((said.code, &*said.out), (Some(3), "a4\n"), "{}", said.err);
    assert!(
        said.err.contains("consume w of jobs.a: the worker stopped, but the consumer still has unfinished"),
        "{}",
        said.err
    );
    for (room, left) in [("jobs.a", 1), ("jobs.b", 0), ("jobs.c", 0)] {
        let state = node.ok(&format!("consumer list {room} --json"));
        assert!(state.contains(&format!("\"unacked\":{left},")), "{room}: {state}");
    }

    // A later room, made while nobody worked, begins with its first message and has the settings of the others.
    node.ok("room create jobs.d --plaintext");
    publish(&node, "jobs.d", "d1 d2");
    assert_eq!(node.ok("consume 'jobs.>' w --count 2 --raw"), "d1\nd2\n");
    assert!(node.ok("consumer list jobs.d --json").contains("\"ack_wait_ms\":3600000"));
    node.ok("consumer remove 'jobs.>' w");
    assert_eq!(node.ok("consumer list jobs.d"), "");
    let said = node.shell("u consumer put 'none.>' w");
    assert!(said.code == Some(0) && said.err.contains("no room that you may read matches none.> yet"), "{}", said.err);
}

#[test]
fn a_later_work_room_keeps_its_jobs_for_every_consumer_of_its_filter() {
    let node = Node::start();
    node.ok("consumer put 'jobs.>' billing && u consumer put 'jobs.>' shipping && u consumer pause 'jobs.>' shipping");
    node.ok("room create jobs.a --retain work");
    publish(&node, "jobs.a", "1 2 3");
    assert_eq!(node.ok("consume 'jobs.>' billing --until-empty --raw"), "1\n2\n3\n");
    assert!(node.ok("explain jobs.a 1 --consumer shipping").contains("the consumer is paused"));

    node.ok("consumer resume 'jobs.>' shipping");
    assert_eq!(node.ok("consume 'jobs.>' shipping --until-empty --raw"), "1\n2\n3\n");
    node.ok("consumer remove 'jobs.>' billing && u room create jobs.b");
    assert!(!node.ok("consumer list jobs.b").contains("billing"));
}

#[test]
fn a_waiting_job_is_explained_and_can_be_retried_at_once() {
    let node = Node::start();
    node.room("jobs.a", "one");
    node.ok("consumer put jobs.a w --from earliest --retry 1h");
    node.shell("u consume jobs.a w --until-empty -- false");
    assert!(node.ok("explain jobs.a 1 --consumer w").starts_with("waiting: it was returned"));
    assert_eq!(node.ok("consumer retry jobs.a w --waiting"), "w\t1 message due now\n");
    assert_eq!(node.ok("consume jobs.a w --until-empty --raw"), "one\n");
    assert!(node.ok("explain jobs.a 1 --consumer w").starts_with("done: "));
}

#[test]
fn a_message_id_is_stored_once_in_every_kind_of_room() {
    let node = Node::start();
    for (room, option) in [("shop.plain", "--plaintext"), ("shop.ring", ""), ("shop.letters", "--forward-secret")] {
        node.ok(&format!("room create {room} {option} && seq 40 | u pub {room} --lines --id run"));
        let again = node.shell(&format!("seq 80 | u pub {room} --lines --id run --json"));
        assert!(again.out.contains("\"stored\":40,") && again.out.contains("\"known\":40,"), "{again:?}");
        node.ok(&format!("sub {room} --from earliest --until-end --raw | cmp - <(seq 80)"));
    }
    let other = node.shell("u pub shop.plain other --id run/1");
    assert!(other.code == Some(1) && other.err.contains("ID_REUSED"), "{other:?}");
}

#[test]
fn a_named_producer_stores_nothing_of_other_input_in_a_plaintext_room() {
    let node = Node::start();
    for (room, options) in [("ops.plain", ""), ("ops.signed", "--sign")] {
        node.ok(&format!("room create {room} --plaintext {options}"));
        let publish = |input: &str| node.shell(&format!("{input} | u pub {room} --lines --producer y"));
        assert_eq!(publish("seq 1100").code, Some(0));

        for input in ["echo other", "seq 2 78", "seq 2 1111", "(seq 1099; seq 10)"] {
            let said = publish(input);
            assert!(said.code != Some(0) && said.err.contains("another --producer name"), "{input}: {}", said.err);
        }

        assert_eq!(publish("seq 1120").code, Some(0));
        assert_eq!(node.ok(&format!("sub {room} --from earliest --until-end --raw")), node.shell("seq 1120").out);
    }
}

#[test]
fn a_named_producer_refuses_other_input_in_an_encrypted_room() {
    let node = Node::start();
    node.ok("room create team.log && seq 5 | u pub team.log --lines --producer y");
    for input in ["seq 11 13", "seq 11 19"] {
        let said = node.shell(&format!("{input} | u pub team.log --lines --producer y"));
        assert!(said.code == Some(1) && said.err.contains("ID_REUSED"), "{said:?}");
    }
    node.ok("whoami && seq 3 | u pub team.log --lines --producer y && seq 7 | u pub team.log --lines --producer y");
    node.ok("sub team.log --from earliest --until-end --raw | cmp - <(seq 7)");
}

#[test]
fn one_command_lists_pauses_and_resets_the_consumers_of_a_filter() {
    let node = Node::start();
    node.room("jobs.a", "a1 a2");
    node.room("jobs.b", "b1");
    node.ok("room create jobs.c --plaintext");
    publish(&node, "jobs.c", "c1");
    let list = node.ok("consumer list 'jobs.>' | cut -f1-3");
    assert_eq!(list, "jobs.a\tw\t0\njobs.b\tw\t0\n");

    // A later room has no such consumer yet, and that is no failure.
    assert_eq!(node.ok("consumer pause 'jobs.>' w"), "jobs.a\tw\tpaused\njobs.b\tw\tpaused\n");
    assert!(node.ok("consumer list jobs.b --json").contains("\"paused\":true"));
    assert_eq!(node.ok("consumer resume jobs.b w"), "w\tresumed\n");
    assert_eq!(node.ok("consumer resume 'jobs.>' w").lines().count(), 2);

    let reset = node.ok("consumer reset 'jobs.>' w --to latest");
    assert!(reset.starts_with("jobs.a\tw\tmoved\tfrom sequence 0 to "), "{reset}");
    assert_eq!(node.ok("consume 'jobs.>' w --until-empty --raw"), "c1\n");
    let said = node.shell("u consumer reset 'jobs.>' w --to 2");
    assert!(said.code == Some(2) && said.err.contains("name one room"), "{}", said.err);
    let said = node.shell("u consumer pause 'jobs.>' other");
    assert!(said.code == Some(1) && said.err.contains("consumer put 'jobs.>' other"), "{}", said.err);
}

#[test]
fn one_command_shows_retries_and_drops_what_a_filter_has_set_aside() {
    let node = Node::start();
    for room in ["jobs.a", "jobs.b", "jobs.c"] {
        node.ok(&format!("room create {room} --plaintext"));
    }
    node.ok("consumer put 'jobs.>' w --from earliest --deliveries-max 1");
    publish(&node, "jobs.a", "a1 a2");
    publish(&node, "jobs.c", "c1");
    let fail_all = || {
        let said = node.shell("u consume 'jobs.>' w --until-empty -- false");
        assert_eq!(said.code, Some(3), "{}", said.err);
    };
    fail_all();
    let dead = || node.ok("consumer dead list 'jobs.>' w | cut -f1,2");
    assert_eq!(dead(), "jobs.a\t1\njobs.a\t2\njobs.c\t1\n");
    assert_eq!(node.ok("consumer dead list jobs.c w | cut -f1,2"), "1\t1\n");
    assert_eq!(node.ok("consumer dead list 'jobs.>' w --json").lines().count(), 3);

    for command in ["retry 'jobs.>' w 2", "dead retry 'jobs.>' w 2", "dead drop 'jobs.>' w 2"] {
        let said = node.shell(&format!("u consumer {command}"));
        assert!(said.code == Some(2) && said.err.contains("name one room"), "{command}: {}", said.err);
    }
    assert_eq!(node.ok("consumer dead drop jobs.a w 2"), "w\t1 message dropped\n");
    let again = node.ok("consumer retry 'jobs.>' w");
    assert_eq!(again, "jobs.a\tw\t1 message again\njobs.b\tw\t0 messages again\njobs.c\tw\t1 message again\n");
    assert_eq!(dead(), "");
    fail_all();
    assert_eq!(node.ok("consumer dead drop 'jobs.>' w --all").lines().count(), 3);
    assert_eq!(dead(), "");
    assert_eq!(node.ok("consume 'jobs.>' w --until-empty --raw"), "");
}

#[test]
fn dead_messages_move_to_another_room_once_and_say_where_they_were() {
    let node = Node::start();
    node.ok("room create jobs.a --plaintext");
    node.ok("room create jobs.secret");
    node.ok("room create failed.open --plaintext");
    node.ok("room create failed.sealed");
    node.ok("room create failed.live --plaintext --ephemeral");
    node.ok("consumer put 'jobs.>' w --from earliest --deliveries-max 1");
    publish(&node, "jobs.a", "a1 a2");
    assert_eq!(node.shell("head -c 300000 /dev/zero > big; u blob put jobs.a big").code, Some(0));
    node.ok("pub jobs.secret s1");
    assert_eq!(node.shell("u consume 'jobs.>' w --until-empty -- sh -c 'exit 7'").code, Some(3));

    let refused = |command: &str, words: &str| {
        let said = node.shell(&format!("u consumer dead move {command}"));
        assert!(said.code == Some(1) && said.err.contains(words), "{command}: {said:?}");
        assert_eq!(node.ok("consumer dead list 'jobs.>' w").lines().count(), 4);
    };
    refused("'jobs.>' w --to failed.open", "jobs.secret is encrypted");
    refused("jobs.a w --to failed.live", "failed.live is ephemeral");
    refused("jobs.a w --to jobs.a", "the dead letters are already in that room");
    refused("jobs.a w 99 --to failed.open", "sequence 99 is not a dead letter");

    assert_eq!(node.ok("consumer dead move jobs.a w 1 --to failed.open"), "w\t1 message moved to failed.open\n");
    let moved = node.ok("sub failed.open --from earliest --until-end --json");
    for words in ["unibus-moved-from", "jobs.a/1", "unibus-moved-user", "unibus-moved-reason", "exit 7"] {
        assert!(moved.contains(words), "{words}: {moved}");
    }
    let moved = node.ok("consumer dead move 'jobs.>' w --to failed.sealed");
    assert_eq!(
        moved,
        "jobs.a\tw\t2 messages moved to failed.sealed\njobs.secret\tw\t1 message moved to failed.sealed\n"
    );
    assert_eq!(node.ok("consumer dead list 'jobs.>' w"), "");
    let there = node.ok("sub failed.sealed --from earliest --until-end --json");
    assert_eq!(there.matches("unibus-moved-from").count(), 3, "{there}");
    assert!(there.contains("\"s1\"") || there.contains("czE="), "{there}");
    let file = there.lines().find(|line| line.contains("unibus-type")).expect("the file");
    let sequence = file.split("\"sequence\":").nth(1).unwrap().split([',', '}']).next().unwrap();
    let got = node.shell(&format!("u blob get failed.sealed/{sequence} --out copy && cmp big copy"));
    assert_eq!(got.code, Some(0), "{got:?}");
}

#[test]
fn a_dead_message_whose_time_is_over_leaves_the_dead_letters() {
    let node = Node::start();
    node.ok("room create jobs.a --plaintext");
    node.ok("room create failed.a --plaintext");
    node.ok("consumer put jobs.a w --from earliest --deliveries-max 1");
    node.ok("pub jobs.a brief --ttl 5s");
    node.ok("pub jobs.a last");
    assert_eq!(node.shell("u consume jobs.a w --until-empty -- false").code, Some(3));
    until("its time is over", || (node.ok("sub jobs.a --from earliest --until-end --raw") == "last").then_some(()));
    until("it has left the list", || node.ok("consumer dead list jobs.a w").starts_with("2\t").then_some(()));

    assert_eq!(node.shell("u consumer dead retry jobs.a w 1").code, Some(1));
    assert_eq!(node.ok("consumer dead move jobs.a w --to failed.a"), "w\t1 message moved to failed.a\n");
    assert_eq!(node.ok("sub failed.a --from earliest --until-end --raw"), "last", "the other one is moved");
    assert_eq!(node.ok("consumer dead list jobs.a w"), "");
}

#[test]
fn a_dead_file_whose_parts_are_gone_holds_up_no_other_move() {
    let node = Node::start();
    node.ok("room create jobs.a --plaintext && u room create failed.a --plaintext");
    // The nodes do not know that this part belongs to the message, so a purge can cut the file.
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let bus = connect(&node).await;
        let publisher = bus.publisher("jobs.a").await.unwrap();
        let mut file = bus.begin_file(&publisher, "file").await.unwrap();
        file.write(b"content").await.unwrap();
        publisher.send(file.into_message().await.unwrap()).await.unwrap();
    });
    node.ok("pub jobs.a last");
    node.ok("consumer put jobs.a w --deliveries-max 1 --from earliest");
    assert_eq!(node.shell("u consume jobs.a w --until-empty -- false").code, Some(3));
    node.ok("room purge jobs.a --before 2 --yes");

    let said = node.shell("u consumer dead move jobs.a w --to failed.a");

    assert!(said.code == Some(3) && said.err.contains("consumer dead drop jobs.a w 2"), "{said:?}");
    assert_eq!(node.ok("sub failed.a --from earliest --until-end --raw"), "last");
}

/// Nodes keep the reasons of the newest 128 dead messages, and the others look the same each time.
#[test]
fn a_message_that_dies_again_is_moved_again() {
    let node = Node::start();
    node.ok("room create jobs.a --plaintext");
    node.ok("room create failed.a --plaintext");
    node.ok("consumer put jobs.a w --from earliest --deliveries-max 1");
    publish(&node, "jobs.a", "$(seq 130)");
    for moved in [130, 260] {
        node.ok("consumer reset jobs.a w --to earliest");
        assert_eq!(node.shell("u consume jobs.a w --until-empty -- false").code, Some(3));
        assert_eq!(node.ok("consumer dead move jobs.a w --to failed.a"), "w\t130 messages moved to failed.a\n");
        assert_eq!(node.ok("sub failed.a --from earliest --until-end --raw").lines().count(), moved);
    }
}

#[test]
fn rooms_come_and_go_while_a_worker_waits_in_all_of_them() {
    let node = Node::start();
    node.room("jobs.a", "");
    node.room("jobs.b", "");
    let mut worker = node.spawn(&["consume", "jobs.>", "w", "--raw"]);
    let mut output = BufReader::new(worker.stdout.take().unwrap()).lines();
    let mut next = || output.next().unwrap().unwrap();
    publish(&node, "jobs.b", "b1");
    assert_eq!(next(), "b1");
    node.ok("room remove jobs.b --yes");
    publish(&node, "jobs.a", "a1");
    assert_eq!(next(), "a1");
    node.ok("room create jobs.c --plaintext");
    publish(&node, "jobs.c", "c1");
    assert_eq!(next(), "c1");
    // A consumer that somebody removes stays away, or all of its room would be delivered again.
    node.ok("consumer remove jobs.c w");
    std::thread::sleep(Duration::from_secs(5));
    assert_eq!(node.ok("consumer list jobs.c"), "");
    node.ok("room remove jobs.a --yes");
    node.ok("room remove jobs.c --yes");
    node.ok("room create jobs.e --plaintext");
    publish(&node, "jobs.e", "e1");
    assert_eq!(next(), "e1");
    kill_process(Pid::from_child(&worker), Signal::TERM).unwrap();
    assert_eq!(worker.wait().unwrap().code(), Some(130));
}
