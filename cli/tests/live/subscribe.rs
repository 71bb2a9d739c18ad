//! Tests of `sub`: it ends on time, and reports the messages that it does not show.

use std::time::{Duration, Instant};

use crate::node::Node;

#[test]
fn ends_with_its_reader_and_with_its_time() {
    let mut node = Node::start();
    node.room("ops.log", "one two three");
    let begun = Instant::now();
    assert!(node.shell("u sub ops.log --from earliest --json | head -n1").out.contains("ops.log"));
    assert_eq!(node.shell("u sub ops.log --from 1 --raw | head -n1").out, "one\n");
    let said = node.shell("u sub ops.log --count 1 --timeout 1s");
    assert_eq!(said.code, Some(3), "{}", said.err);
    assert!(said.err.contains("received 0 of 1 message within 1.00s"), "{}", said.err);
    assert!(begun.elapsed() < Duration::from_secs(30));

    node.stop();
    let begun = Instant::now();
    let said = node.shell("u sub ops.log --timeout 3s");
    assert_eq!(said.code, Some(5), "{}", said.err);
    assert!(begun.elapsed() < Duration::from_millis(5_500), "{:?}", begun.elapsed());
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
    node.ok(&format!("profile add d2 --identity d2.identity --ca plan/n1/client-ca.crt --node {address}"));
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
