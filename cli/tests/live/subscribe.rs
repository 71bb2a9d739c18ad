//! Tests of `sub`: it ends on time, and reports the messages that it does not show.

use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use unibus_client::proto::subject::Subject;

use super::bus::connect;
use crate::node::Node;

#[test]
fn ends_with_its_reader_and_with_its_time() {
    end_subscriptions();
}

#[test]
#[ignore = "judges wall-clock speed"]
fn wall_clock_ends_soon_after_its_reader_and_its_time() {
    let (with_node, without_node) = end_subscriptions();
    assert!(with_node < Duration::from_secs(30), "{with_node:?}");
    assert!(without_node < Duration::from_millis(5_500), "{without_node:?}");
}

/// Returns the time that the commands took while the node ran, and the time of a 3 s timeout without the node.
fn end_subscriptions() -> (Duration, Duration) {
    let mut node = Node::start();
    node.room("ops.log", "one two three");
    let begun = Instant::now();
    assert!(node.shell("u sub ops.log --from earliest --json | head -n1").out.contains("ops.log"));
    assert_eq!(node.shell("u sub ops.log --from 1 --raw | head -n1").out, "one\n");
    let said = node.shell("u sub ops.log --count 1 --timeout 1s");
    assert_eq!(said.code, Some(3), "{}", said.err);
    assert!(said.err.contains("received 0 of 1 message within 1.00s"), "{}", said.err);
    let with_node = begun.elapsed();

    node.stop();
    let begun = Instant::now();
    let said = node.shell("u sub ops.log --timeout 3s");
    assert_eq!(said.code, Some(5), "{}", said.err);
    (with_node, begun.elapsed())
}

#[test]
fn bodies_that_are_left_out_are_said() {
    let node = Node::start();
    node.ok("room create team.secrets --forward-secret");
    node.ok("pub team.secrets secret");
    node.ok("device add --out d2.identity");
    let address =
        node.shell("sed -n 's/.*\"\\(127.0.0.1:[0-9]*\\)\".*/\\1/p' config/unibus/profiles/dev.json | head -n1");
    let address = address.out.trim().to_owned();
    node.ok(&format!("profile add d2 --identity d2.identity --ca dev/n1/client-ca.crt --node {address}"));
    let said = node.shell("u --profile d2 sub team.secrets --from earliest --until-end --raw");
    assert_eq!((said.code, &*said.out), (Some(3), ""), "{}", said.err);
    assert!(said.err.contains("skipped 1 message that cannot be decrypted"), "{}", said.err);
    assert!(said.err.contains("unibusctl explain team.secrets "), "{}", said.err);
    assert!(said.err.contains("[KEY_PENDING] and is left out of the output"), "{}", said.err);

    let said = node.shell("u --profile d2 sub team.secrets --from earliest --until-end");
    assert_eq!(said.code, Some(0), "{}", said.err);
    assert!(said.err.contains("received: 1 message (1 unreadable)"), "{}", said.err);

    node.ok("consumer put team.secrets w --from earliest");
    let said = node.shell("u --profile d2 consume team.secrets w --until-empty -- cat");
    assert!(said.out.is_empty() && said.err.contains("cannot be decrypted yet"), "{}{}", said.out, said.err);
    let why = node.ok("--profile d2 explain team.secrets 1 --consumer w");
    assert!(why.starts_with("waiting: a worker deferred it") && why.contains("[KEY_PENDING]"), "{why}");

    node.ok("consumer put team.secrets once --from earliest");
    let said = node.shell("u --profile d2 consume team.secrets once --count 1 -- cat");
    assert_eq!((said.code, &*said.out), (Some(3), ""), "{}", said.err);
    assert!(said.err.contains("not every counted job was finished"), "{}", said.err);
}

#[test]
fn times_and_counts_choose_what_is_shown() {
    let node = Node::start();
    node.room("ops.log", "one two three");
    std::thread::sleep(Duration::from_millis(1_100));
    assert_eq!(node.shell("echo four | u pub ops.log --lines").code, Some(0));
    let printed = node.ok("sub ops.log --from earliest --until-end");
    let fourth = printed.lines().last().unwrap().split('\t').next().unwrap().to_owned();

    let shown = |options: &str| node.ok(&format!("sub ops.log {options} --until-end --raw"));
    assert_eq!(shown("--last 2"), "three\nfour\n");
    assert_eq!(shown("--last 9"), "one\ntwo\nthree\nfour\n");
    assert_eq!(shown("--since 1h"), "one\ntwo\nthree\nfour\n");
    assert_eq!(shown("--since 'yesterday 14:00'"), "one\ntwo\nthree\nfour\n");
    assert_eq!(shown(&format!("--since {fourth}")), "four\n");
    assert_eq!(node.ok(&format!("sub ops.log --from earliest --until {fourth} --raw")), "one\ntwo\nthree\n");
    let said = node.shell("u sub ops.log --since 2999-01-01");
    assert_eq!(said.code, Some(2), "{}", said.err);
    assert!(said.err.contains("expected a time before"), "{}", said.err);
}

#[test]
fn a_slow_reader_gets_all_messages_before_the_end_time() {
    let node = Node::start();
    node.room("ops.log", "");
    node.room("ops.empty", "");
    node.ok("room create ops.live --plaintext --ephemeral");
    // 8 MB is more than a pipe and the buffers of `sub` hold.
    assert_eq!(node.shell("seq -f %01000g 8000 | u pub ops.log --lines").code, Some(0));

    for (filter, is_ahead) in [("ops.log", true), ("ops.>", true), ("ops.log", false)] {
        let soon = jiff::Timestamp::now() + jiff::SignedDuration::from_secs(2);
        let until = if is_ahead { soon.to_string() } else { "0s".to_owned() };

        let sub = format!("u sub '{filter}' --from earliest --until {until} --raw; echo \"exit $?\" >&2");
        let said = node.shell(&format!("({sub}) | (sleep 4; wc -l)"));

        assert_eq!(said.out.trim(), "8000", "{filter} until {until}: {}", said.err);
        assert!(said.err.contains("exit 0"), "{filter} until {until}: {}", said.err);
    }
}

/// Runs `read` ten times while every new message of `ops.busy` pushes the oldest of its 50 out.
fn while_retention_moves(node: &Node, read: impl Fn() + Sync) {
    node.ok("room create ops.busy --plaintext --retain-messages 50");
    assert_eq!(node.shell("seq 50 | u pub ops.busy --lines").code, Some(0));
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| (0..10).for_each(|_| read()));
        Runtime::new().unwrap().block_on(async {
            let publisher = connect(node).await.publisher("ops.busy").await.unwrap();
            for number in (51..u64::MAX).take_while(|_| !reading.is_finished()) {
                publisher.send(format!("{number}\n")).await.unwrap();
            }
        });
    });
}

#[test]
fn the_last_messages_are_shown_while_retention_moves() {
    let node = Node::start();
    node.room("ops.quiet", "first");
    assert_eq!(node.shell("seq -f 'quiet %g' 70 | u pub ops.quiet --lines").code, Some(0));

    while_retention_moves(&node, || {
        for count in [49, 60] {
            let shown = node.ok(&format!("sub 'ops.>' --last {count} --until-end --raw"));
            let (quiet, busy): (Vec<_>, Vec<_>) = shown.lines().partition(|line| line.starts_with("quiet"));
            assert_eq!(quiet, (71 - count..=70).map(|number| format!("quiet {number}")).collect::<Vec<_>>());
            let numbers: Vec<u64> = busy.iter().map(|line| line.parse().unwrap()).collect();
            assert_eq!(numbers.len(), count.min(50), "{shown}");
            assert!(numbers.windows(2).all(|pair| pair[1] == pair[0] + 1), "{shown}");
        }
        assert_eq!(node.ok("sub ops.busy --last 1 --until-end --raw").lines().count(), 1);
        assert_eq!(node.ok("sub ops.busy --last 49 --count 1 --raw").lines().count(), 1);
    });
    assert_eq!(node.ok("sub ops.busy --last 49 --until-end --raw").lines().count(), 49);
}

#[test]
fn a_search_ends_where_retention_has_moved_to() {
    let node = Node::start();
    let runtime = Runtime::new().unwrap();
    let bus = runtime.block_on(connect(&node));
    let subject: Subject = "ops.busy".parse().unwrap();

    while_retention_moves(&node, || {
        for _ in 0..10 {
            assert_eq!(runtime.block_on(bus.client().look_back(&subject, |_| false)), Ok(None));
        }
    });
}

#[test]
fn a_consumer_is_checked_while_retention_deletes_its_oldest_job() {
    let node = Node::start();
    let created = std::sync::Once::new();
    while_retention_moves(&node, || {
        created.call_once(|| drop(node.ok("consumer put ops.busy w --from earliest")));
        let said = node.shell("u check consumer ops.busy w --oldest 1h");
        assert!(said.out.contains("'waiting'="), "{}{}", said.out, said.err);
    });
}
