//! Ctrl-C while messages wait for their answers.

use std::io::Write;
use std::process::{Command, Stdio};

use crate::node::{Node, Said, until};

#[test]
fn an_interrupted_pub_counts_the_messages_that_may_be_stored() {
    let mut node = Node::start();
    node.ok("room create x --plaintext");
    let mut command = node.command("unibusctl");
    let command = command.args(["--timeout", "5m", "pub", "x", "--lines"]).stdin(Stdio::piped());
    let mut publisher = command.spawn().unwrap();
    let mut input = publisher.stdin.take().unwrap();
    writeln!(input, "first").unwrap();
    until("the first line is stored", || node.ok("sub x --from earliest --until-end").contains("first").then_some(()));

    // This is more than the pipe and the buffers hold, so some lines are under way when the write returns.
    node.stop();
    input.write_all(format!("{}\n", "x".repeat(1_000)).repeat(400).as_bytes()).unwrap();
    until("it ends", || {
        Command::new("kill").args(["-INT", &publisher.id().to_string()]).status().unwrap();
        publisher.try_wait().unwrap()
    });
    let said = Said::of(publisher.wait_with_output().unwrap());
    assert!(said.code == Some(130) && said.err.contains("but perhaps stored: "), "{said:?}");
}

#[test]
fn the_wait_for_a_lock_includes_an_outage_at_its_start() {
    let mut node = Node::start();
    node.room("ops.locks", "");
    node.stop();
    let said = node.shell("timeout 80 unibusctl --timeout 10m lock ops.locks/deploy --wait 1s -- echo ran");
    assert!(said.code == Some(5) && said.out.is_empty(), "{said:?}");
}
