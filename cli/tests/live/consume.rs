//! Tests of `consume`: no message is lost, blocked or processed twice, whatever reads, fails or ends.

use std::fs;
use std::io::{BufRead, BufReader};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::node::{Node, Said, count_lines, errors_of, read_until, until};

#[test]
fn failing_messages_hold_up_nobody_and_what_is_left_is_said() {
    let node = Node::start();
    node.room("jobs.mixed", "bad bad bad bad bad good");
    node.ok("consumer put jobs.mixed w --unacked-max 2 --retry 1h");
    let said = node.shell("u consume jobs.mixed w --until-empty -- grep good");
    assert_eq!((said.code, &*said.out), (Some(3), "good\n"), "{}", said.err);
    assert!(said.err.contains("sequence 1 failed (exit 1), 1st of 20: comes again"), "{}", said.err);
    assert!(said.err.contains("messages: 5 messages waiting for a retry (the first is due in 59m"), "{}", said.err);

    node.room("jobs.good", "good good");
    let said = node.shell("u consume jobs.good w --until-empty -- grep good");
    assert_eq!((said.code, &*said.out), (Some(0), "good\ngood\n"), "{}", said.err);
}

#[test]
fn after_its_last_try_a_message_is_a_dead_letter_and_the_way_back_is_said() {
    let node = Node::start();
    node.room("jobs.fail", "bad");
    node.ok("consumer put jobs.fail w --deliveries-max 1");
    let said = node.shell("u consume jobs.fail w --until-empty -- sh -c 'exit 3'");
    assert_eq!(said.code, Some(3), "{}", said.err);
    let line = said.err.lines().find(|line| line.contains("1st of 1: now a dead letter")).expect("it is told");
    assert!(line.starts_with("warning: [HANDLER_FAILED] sequence 1 failed (exit 3)"), "{line}");
    assert!(said.err.contains("unfinished messages: 1 dead letter"), "{}", said.err);
    let (_, advice) = line.split_once("to retry it: unibusctl ").expect("a command");
    node.ok(advice);
    let said = node.shell("u consume jobs.fail w --until-empty --raw");
    assert_eq!((said.code, &*said.out), (Some(0), "bad\n"), "{}", said.err);
}

#[test]
fn a_reader_that_goes_away_costs_the_message_in_its_hands_at_most() {
    let node = Node::start();
    node.room("jobs.pipe", "$(seq 100)");
    let said = node.shell("u consume jobs.pipe w --raw --until-empty | head -n1");
    assert_eq!(said.out, "1\n", "{}", said.err);
    let said = node.shell("u consume jobs.pipe w --raw | while read -r l; do echo $l; [ $l = 3 ] && exit; done");
    assert_eq!(said.out, "2\n3\n", "{}", said.err);
    let left = node.shell("u consume jobs.pipe w --raw --until-empty | cat").out;
    let left: Vec<u32> = left.lines().map(|line| line.parse().unwrap()).collect();
    assert!(left == (4..=100).collect::<Vec<_>>() || left == (5..=100).collect::<Vec<_>>(), "{left:?}");
}

#[test]
fn sigterm_lets_the_command_finish_its_message() {
    let node = Node::start();
    node.room("jobs.term", "one two");
    let job = "touch begun; until [ -e signalled ]; do sleep 0.05; done; sleep 1; echo x >> done";
    let mut worker = node.spawn(&["consume", "jobs.term", "w", "--", "sh", "-c", job]);
    until("it works", || node.path().join("begun").exists().then_some(()));
    kill_process(Pid::from_child(&worker), Signal::TERM).unwrap();
    fs::write(node.path().join("signalled"), "").unwrap();
    let ended = worker.wait().unwrap();
    assert_eq!((ended.code(), count_lines(&node.path().join("done"))), (Some(130), 1));
    let said = node.shell("u consume jobs.term w --until-empty --raw");
    assert_eq!((said.code, &*said.out), (Some(0), "two\n"), "{}", said.err);
}

#[test]
fn a_worker_outlives_the_quorum_and_says_so_once() {
    let mut node = Node::start();
    node.room("jobs.wait", "one");
    // It must end by itself; `timeout` only limits a failure.
    let worker = ["120", "unibusctl", "consume", "jobs.wait", "w", "--raw", "--timeout", "1s"];
    let mut worker = node.command("timeout").args(worker).spawn().unwrap();
    let mut output = BufReader::new(worker.stdout.take().unwrap());
    let mut errors = errors_of(&mut worker);
    let mut line = String::new();
    output.read_line(&mut line).unwrap();
    node.stop();
    let mut said = read_until(&mut errors, "waiting: ");
    // Several times its time limit.
    std::thread::sleep(Duration::from_secs(5));
    assert_eq!(worker.try_wait().unwrap(), None, "it gave up");
    node.resume();
    said += &read_until(&mut errors, "going on");
    assert_eq!(said.matches("waiting: ").count(), 1, "{said}");
    let publishes = || node.shell("echo two | u pub jobs.wait --lines").code == Some(0);
    until("the node serves", || publishes().then_some(()));
    output.read_line(&mut line).unwrap();
    assert!(line.starts_with("one\ntwo"), "{line}");
    drop(output);
    until("nobody reads it any more", || worker.try_wait().unwrap());
}

#[test]
fn a_consumer_changes_only_in_what_is_named() {
    let node = Node::start();
    node.room("jobs.put", "one two three");
    node.ok("consumer put jobs.put w --ack-wait 5s --deliveries-max 3 --unacked-max 7");
    assert_eq!(node.shell("u consume jobs.put w --raw --until-empty").out, "one\ntwo\nthree\n");
    node.ok("consumer put jobs.put w --retry 5s");
    let list = node.ok("consumer list jobs.put --json");
    for kept in ["\"ack_wait_ms\":5000", "\"deliveries_max\":3", "\"unacked_max\":7", "\"retry_ms\":5000"] {
        assert!(list.contains(kept), "{kept}: {list}");
    }
    assert_eq!(node.ok("consumer put jobs.put w --from earliest"), "w\tkept\tnext sequence 4\n");
    assert_eq!(node.ok("consumer put jobs.put w --from 2"), "w\tkept\tnext sequence 4\n");
    assert_eq!(node.ok("consumer reset jobs.put w --to 2"), "w\tmoved\tfrom sequence 4 to 2\n");
    assert_eq!(node.shell("u consume jobs.put w --raw --until-empty").out, "two\nthree\n");
}

#[test]
fn workers_get_what_a_file_holds() {
    let node = Node::start();
    node.room("jobs.file", "");
    fs::write(node.path().join("f.txt"), "hello file").unwrap();
    node.ok("blob put jobs.file f.txt");
    let said = node.shell("u consume jobs.file w --until-empty -- sh -c 'wc -c; echo $UNIBUS_FILE'");
    assert_eq!((said.code, &*said.out), (Some(0), "10\nf.txt\n"), "{}", said.err);
    node.ok("consumer reset jobs.file w --to 1");
    assert_eq!(node.shell("u consume jobs.file w --until-empty --raw | cat").out, "hello file");
    node.ok("consumer reset jobs.file w --to 1");
    assert!(node.ok("consume jobs.file w --until-empty").ends_with("\thello file\n"));
}

#[test]
fn requests_leave_no_jobs() {
    let node = Node::start();
    node.room("jobs.asked", "one");
    let said = node.shell("u request jobs.asked x --timeout 2s");
    assert_eq!(said.code, Some(1), "{}", said.err);
    assert!(said.err.contains("has a consumer") && said.err.contains("--ephemeral"), "{}", said.err);
    assert_eq!(node.shell("u consume jobs.asked w --raw --until-empty").out, "one\n");

    node.ok("room create rpc.kept --plaintext");
    let said = node.shell("u request rpc.kept x --timeout 1s");
    assert_eq!(said.code, Some(5), "nobody answers there: {}", said.err);
    node.ok("consumer put rpc.kept w --from earliest");
    let said = node.shell("u consume rpc.kept w --until-empty --json");
    assert_eq!((said.code, &*said.out), (Some(0), ""), "{}", said.err);
}

#[test]
fn a_loop_over_questions_keeps_its_input() {
    let node = Node::start();
    node.ok("room create rpc.echo --ephemeral --plaintext");
    let mut replier = node.spawn(&["reply", "rpc.echo", "--count", "3", "--", "cat"]);
    let ask = "printf 'a\\n-\\nc\\n' | while read -r l; do u request rpc.echo -- \"$l\"; echo; done";
    let said = node.shell(ask);
    assert_eq!(said.out, "a\n-\nc\n", "{}", said.err);
    assert!(replier.wait().unwrap().success());
}

#[test]
fn an_answer_is_read_while_its_command_still_writes() {
    let node = Node::start();
    node.ok("room create rpc.slow --ephemeral --plaintext");
    let slow = "printf one.; until [ -e received ]; do sleep 0.05; done; printf two";
    let mut replier = node.spawn(&["reply", "rpc.slow", "--stream", "--count", "2", "--", "sh", "-c", slow]);
    let said = node.shell("u request rpc.slow x --timeout 60s | { head -c 4; touch received; cat; }");
    assert_eq!(said.out, "one.two", "{said:?}");
    assert_eq!(node.ok("request rpc.slow x --timeout 60s"), "one.two");
    assert!(replier.wait().unwrap().success());
}

#[test]
fn a_fast_reader_gets_every_message() {
    consume_many_through_a_pipe();
}

/// A reader that keeps up is not slowed down by the checks whether it has taken each message.
#[test]
#[ignore = "judges wall-clock speed"]
fn wall_clock_a_fast_reader_is_served_fast() {
    let took = consume_many_through_a_pipe();
    assert!(took < Duration::from_secs(30), "{took:?}");
}

/// Returns the time that 3,000 messages took.
fn consume_many_through_a_pipe() -> Duration {
    let node = Node::start();
    node.room("jobs.bulk", "$(seq 3000)");
    let begun = Instant::now();
    let Said { out, err, .. } = node.shell("u consume jobs.bulk w --raw --until-empty | cat");
    assert_eq!(out.lines().count(), 3_000, "{err}");
    begun.elapsed()
}

#[test]
fn each_body_can_be_printed_as_a_line() {
    let node = Node::start();
    node.room("jobs.lines", "ended");
    node.ok("pub jobs.lines '{\"a\": \"b\\n\"}'");
    node.ok("pub jobs.lines ''");
    let lines = "ended\n{\"a\": \"b\\n\"}\n\n";
    assert_eq!(node.ok("sub jobs.lines --from earliest --until-end --lines"), lines);

    fs::write(node.path().join("f.txt"), "file").unwrap();
    node.ok("blob put jobs.lines f.txt");
    assert_eq!(node.ok("consume jobs.lines w --until-empty --lines | cat"), format!("{lines}file\n"));
}

#[test]
fn a_job_that_the_output_cannot_represent_fails_and_stays() {
    let node = Node::start();
    let cases: [(&str, &[u8], &str); 2] = [("binary", b"\xff\0", ""), ("lines", b"one\ntwo\n", "--lines")];
    for (room, content, form) in cases {
        fs::write(node.path().join("job"), content).unwrap();
        node.ok(&format!("room create {room} --retain work && u consumer put {room} w --deliveries-max 1"));
        node.ok(&format!("pub {room} - <job && u blob put {room} job"));

        let said = node.shell(&format!("u consume {room} w --until-empty {form}"));

        assert_eq!((said.code, &*said.out), (Some(3), ""), "{said:?}");
        assert_eq!(said.err.matches("with --json").count(), 2, "{said:?}");
        node.ok(&format!("consumer dead retry {room} w && u consume {room} w --until-empty --raw >saved"));
        assert_eq!(fs::read(node.path().join("saved")).unwrap(), content.repeat(2));
    }
}

#[test]
fn a_paused_consumer_with_a_backlog_is_not_empty() {
    let node = Node::start();
    node.room("jobs.paused", "one two");
    node.ok("consumer pause jobs.paused w");
    let said = node.shell("u consume jobs.paused w --until-empty");
    assert!(said.code == Some(3) && said.err.contains("consumer resume jobs.paused w"), "{said:?}");

    node.ok("consumer resume jobs.paused w");
    node.ok("consume jobs.paused w --until-empty");
    node.ok("consumer pause jobs.paused w");
    node.ok("consume jobs.paused w --until-empty");
}

#[test]
fn a_backlog_counts_only_the_messages_that_a_worker_gets() {
    let node = Node::start();
    node.ok("consumer put 'jobs.>' w");
    node.ok("identity new bob && u user add bob --key bob.pub");
    node.ok("room create jobs.mixed --plaintext && u pub jobs.mixed stays && u room member add jobs.mixed bob");
    fs::write(node.path().join("large"), vec![b'x'; 3 << 20]).unwrap();
    node.ok("blob put jobs.mixed large");
    let expire_many = || assert_eq!(node.shell("seq 100 | u pub jobs.mixed --lines --ttl 1s").code, Some(0));
    let wait_for = |backlog: u64| {
        until("the expired messages have left the backlog", || {
            let list: serde_json::Value = serde_json::from_str(&node.ok("consumer list jobs.mixed --json")).unwrap();
            (list["consumers"][0]["backlog"] == backlog).then(|| list["consumers"][0]["oldest"].is_string())
        })
    };

    expire_many();
    assert!(wait_for(2), "the oldest message has an age");
    assert!(node.ok("check consumer jobs.mixed w").contains("2 messages waiting"));
    assert!(node.shell("u consumer pause 'jobs.>' w").err.contains("2 messages left to deliver"));
    let said = node.shell("u consume jobs.mixed w --until-empty");
    assert!(said.code == Some(3) && said.err.contains("2 messages not delivered yet"), "{said:?}");
    node.ok("consumer resume jobs.mixed w");
    assert!(node.shell("u consume jobs.mixed w --until-empty -- true").err.contains("done: 2 messages"));

    node.ok("consumer pause jobs.mixed w");
    expire_many();
    assert!(!wait_for(0), "no message is the oldest");
    node.ok("consume jobs.mixed w --until-empty");
}

#[test]
fn undoing_a_reset_brings_back_unacknowledged_messages() {
    let node = Node::start();
    node.room("jobs.undo", "1 2 3 4");
    node.ok("consumer put jobs.undo w --retry 1h");
    assert_eq!(node.shell("u consume jobs.undo w --count 3 -- grep 1").code, Some(3), "two of them have failed");
    let said = node.shell("u consumer reset jobs.undo w --to latest");
    node.ok(said.err.split_once("back: unibusctl ").expect("a command").1);
    assert_eq!(node.ok("consume jobs.undo w --until-empty --raw"), "2\n3\n4\n");
}

#[test]
fn mistakes_about_consumers_are_pointed_out() {
    let node = Node::start();
    node.room("jobs.typo", "");
    let said = node.shell("u consumer put jobs.typo by-host --key host:web1");
    assert!(said.code == Some(1) && said.err.contains("only the name of a header"), "{said:?}");
    node.ok("consumer put jobs.typo by-host --key host");
    assert_eq!(node.ok("consumer remove jobs.typo by-host"), "by-host\tremoved\n");
    assert_eq!(node.ok("consumer remove jobs.typo by-host"), "by-host\tnot found\n");
    assert_eq!(node.ok("consumer remove 'jobs.>' w"), "w\tremoved\n");
}

fn state(node: &Node, subject: &str) -> serde_json::Value {
    let list: serde_json::Value = serde_json::from_str(&node.ok(&format!("consumer list {subject} --json"))).unwrap();
    list["consumers"][0].clone()
}

#[test]
fn a_command_chooses_the_delay_of_its_retry() {
    let node = Node::start();
    node.room("jobs.later", "7200 soon");
    node.ok("consumer put jobs.later w --retry 10m");

    let job = "cat > $UNIBUS_RETRY_FILE; exit 1";
    let said = node.shell(&format!("mkdir scratch; TMPDIR=scratch u consume jobs.later w --count 2 -- sh -c '{job}'"));

    assert!(said.err.contains("1st of 20: comes again in 2h"), "{said:?}");
    assert!(said.err.contains(r#"UNIBUS_RETRY_FILE: found "soon", expected a whole number of seconds"#), "{said:?}");
    assert_eq!(node.shell("ls scratch").out, "");
    node.ok("consumer retry jobs.later w 2 --waiting");
    let said = node.shell("u consume jobs.later w --until-empty --raw");
    assert!(said.out == "soon\n" && said.err.contains("the first is due in 1h"), "{said:?}");
}

#[test]
fn a_rate_holds_jobs_back_until_it_is_lifted() {
    let node = Node::start();
    node.room("jobs.rate", "1 2 3");
    assert_eq!(node.shell("u consumer put jobs.rate w --rate fast").code, Some(2));
    node.ok("consumer put jobs.rate w --rate 1/h && u consumer put jobs.rate w --retry 5s");
    assert_eq!(node.ok("consume jobs.rate w --count 1 --raw"), "1\n");

    assert_eq!(state(&node, "jobs.rate")["throttled"], true);
    assert!(node.ok("consumer list jobs.rate | cut -f 1-13").ends_with("\trunning\t-\t1/h\t0\n"));
    let why = node.ok("explain jobs.rate 2 --consumer w");
    node.ok(why.split_once("To lift that limit: unibusctl ").expect(&why).1);
    assert!(state(&node, "jobs.rate")["rate"].is_null());

    node.ok("consumer put jobs.rate w --rate 2/s");
    assert_eq!(node.ok("consume jobs.rate w --until-empty --raw"), "2\n3\n");
}

#[test]
fn export_and_apply_keep_the_rates_of_a_filter_and_of_its_exceptions() {
    let node = Node::start();
    assert!(node.shell("u consumer put 'jobs.>' w --rate 10/s").err.contains("for each room separately"));
    node.ok("room create jobs.a && u room create jobs.b && u room create jobs.c");
    node.ok("consumer put jobs.b w --rate none && u consumer put jobs.c w --rate 5/m && u export > org.toml");

    for change in ["remove 'jobs.>' w", "put 'jobs.>' w --rate 1/s"] {
        node.ok(&format!("consumer {change} && u apply org.toml"));
        let rates = ["jobs.a", "jobs.b", "jobs.c"].map(|room| state(&node, room)["rate"].to_string());
        assert_eq!(rates, ["\"10/s\"", "null", "\"5/m\""], "{change}");
    }
}

#[test]
fn a_loss_to_retention_is_reported_and_a_purge_is_not() {
    let node = Node::start();
    node.room("jobs.lost", "1 2 3");
    node.ok("room purge jobs.lost --before 4 --yes");
    until("the purge is counted", || (state(&node, "jobs.lost")["missed"] == 3).then_some(()));
    node.ok("check consumer jobs.lost w");

    node.ok("room update jobs.lost --retain-messages 10 --yes && seq 100 | u pub jobs.lost --lines");
    until("the loss is counted", || (state(&node, "jobs.lost")["missed"] == 93).then_some(()));

    let said = node.shell("u consume jobs.lost w --until-empty --json");
    assert!(said.err.contains("\"kind\":\"missed\"") && said.err.contains("\"total\":93"), "{said:?}");
    let said = node.shell("u check consumer jobs.lost w");
    assert!(said.code == Some(1) && said.out.contains("93 missed in all"), "{said:?}");
    node.ok("check consumer jobs.lost w --missed-within 0s");
}
