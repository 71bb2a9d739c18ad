//! Tests of the commands that `consume` and `reply` run: their environment, their output, and their end.

use std::fs;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process};
use serde_json::{Value, json};

use crate::node::{Node, Said, count_lines, until};

/// A job that never ends. It writes four process ids to `pids`: of a child, of a child in another process group, of a
/// daemon, and its own.
const FAMILY: &str = "sleep 600 & echo $! >>pids
    timeout 600 sh -c 'echo $$ >>pids; exec sleep 600' &
    (setsid sh -c 'echo $$ >>pids; exec sleep 600' &)
    echo $$ >>pids; echo begun; wait";

fn wait_for_pids(node: &Node, count: usize) {
    until("the processes run", || (count_lines(&node.path().join("pids")) >= count).then_some(()));
}

/// Waits until all processes in `pids` have ended, and removes the file.
fn wait_for_their_end(node: &Node) {
    let path = node.path().join("pids");
    for pid in fs::read_to_string(&path).unwrap().lines() {
        let pid = Pid::from_raw(pid.parse().unwrap()).unwrap();
        until("the process has ended", || test_kill_process(pid).err());
    }
    fs::remove_file(path).unwrap();
}

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).unwrap();
}

#[test]
#[cfg(target_os = "linux")]
fn nothing_outlives_a_killed_worker_or_replier() {
    let node = Node::start();
    node.room("jobs.hang", "one two three");
    let consume = ["consume", "jobs.hang", "w", "--count", "1", "--", "sh", "-c", FAMILY];

    let mut worker = node.spawn(&consume);
    wait_for_pids(&node, 4);
    signal(&worker, Signal::KILL);
    worker.wait().unwrap();
    wait_for_their_end(&node);

    let mut worker = node.command("unibusctl").args(consume).process_group(0).spawn().unwrap();
    wait_for_pids(&node, 4);
    kill_process_group(Pid::from_child(&worker), Signal::KILL).unwrap();
    worker.wait().unwrap();
    wait_for_their_end(&node);

    let mut worker = node.spawn(&consume);
    wait_for_pids(&node, 4);
    until("a second signal ends the worker", || {
        signal(&worker, Signal::TERM);
        worker.try_wait().unwrap()
    });
    wait_for_their_end(&node);

    node.ok("room create rpc.hang --ephemeral --plaintext");
    let mut replier = node.spawn(&["reply", "rpc.hang", "--", "sh", "-c", FAMILY]);
    until("it takes a request", || (node.shell("u request rpc.hang x --timeout 2s").code == Some(6)).then_some(()));
    wait_for_pids(&node, 4);
    signal(&replier, Signal::KILL);
    replier.wait().unwrap();
    wait_for_their_end(&node);
}

#[test]
fn a_background_process_outlives_its_job_but_not_the_worker() {
    let node = Node::start();
    for (room, parallel) in [("jobs.single", 1), ("jobs.parallel", 2)] {
        node.room(room, "start check");
        node.ok(&format!("consumer put {room} w --unacked-max 1"));
        let job = "if grep -q start; then sleep 600 & echo $! >pids; else kill -0 $(cat pids); fi";
        node.ok(&format!("consume {room} w --until-empty --parallel {parallel} -- sh -c '{job}'"));
        wait_for_their_end(&node);
    }
}

#[test]
#[cfg(target_os = "linux")]
fn a_job_over_its_time_limit_is_killed_and_fails() {
    let node = Node::start();
    fs::write(node.path().join("job"), FAMILY).unwrap();
    for (room, parallel) in [("jobs.single", "1"), ("jobs.parallel", "2")] {
        node.room(room, "one");
        node.ok(&format!("consumer put {room} w --deliveries-max 1"));
        let mut worker =
            node.spawn(&["consume", room, "w", "--parallel", parallel, "--job-timeout", "3s", "--", "sh", "job"]);

        let dead = || node.ok(&format!("consumer dead list {room} w")).contains("timed out");
        until("the job has failed", || dead().then_some(()));
        wait_for_their_end(&node);

        assert_eq!(worker.try_wait().unwrap(), None, "the worker continues");
        signal(&worker, Signal::TERM);
        assert_eq!(Said::of(worker.wait_with_output().unwrap()).out, "begun\n");
    }
}

#[test]
fn parallel_commands_run_together_and_their_outputs_stay_apart() {
    let node = Node::start();
    node.room("jobs.many", "a b c d");
    // Each job begins a line on both streams, and ends them only once all four run. The output exceeds what is held in
    // memory.
    let job = "read -r word; printf $word; printf $word >&2; echo >>begun
        until [ $(wc -l <begun) -ge 4 ]; do sleep 0.1; done
        echo $word; echo $word >&2; yes $word$word | head -n 400000";
    let arguments = ["consume", "jobs.many", "w", "--until-empty", "--parallel", "4", "--job-timeout", "60s", "--"];
    let said = Said::of(node.command("unibusctl").args(arguments).args(["sh", "-c", job]).output().unwrap());

    assert_eq!(said.code, Some(0), "{}", said.err);
    let lines: Vec<_> = said.out.lines().collect();
    let mut blocks: Vec<_> = lines.chunk_by(|a, b| a == b).map(|block| (block[0], block.len())).collect();
    blocks.sort_unstable();
    assert_eq!(blocks, ["aa", "bb", "cc", "dd"].map(|line| (line, 400_001)));
    let mut errors: Vec<_> = said.err.lines().collect();
    errors.sort_unstable();
    assert_eq!(errors, ["aa", "bb", "cc", "dd", "done: 4 messages"]);
}

#[test]
fn parallel_output_that_nobody_reads_is_not_acknowledged() {
    let node = Node::start();
    node.room("jobs.unread", "one two");
    node.shell("u consume jobs.unread w --parallel 2 -- sh -c 'until [ -e gone ]; do sleep 0.1; done; cat' | { exec <&-; touch gone; }");
    assert_eq!(node.ok("consume jobs.unread w --until-empty --raw | sort"), "one\ntwo\n");
}

#[test]
fn a_command_gets_the_headers_of_its_own_message_only() {
    let node = Node::start();
    node.room("jobs.env", "");
    node.ok("pub jobs.env x -H 'trace-id:$(id) ü' -H a-b:1 -H a_b:2 -H PATH:/none");
    let said = node.shell("UNIBUS_HEADER_OLD=1 UNIBUS_FILE=old u consume jobs.env w --count 1 -- env");

    let mut variables: Vec<_> =
        said.out.lines().filter(|line| line.starts_with("UNIBUS_HEADER") || line.starts_with("UNIBUS_FILE")).collect();
    variables.sort_unstable();
    let [all, each @ ..] = &variables[..] else { panic!("{said:?}") };
    assert_eq!(each, ["UNIBUS_HEADER_PATH=/none", "UNIBUS_HEADER_TRACE_ID=$(id) ü"]);
    let all: Value = serde_json::from_str(all.strip_prefix("UNIBUS_HEADERS=").unwrap()).unwrap();
    assert_eq!(all[2], json!({ "name": "a_b", "value": "2" }));
}

#[test]
fn a_command_need_not_read_its_input_and_its_end_is_reported() {
    let node = Node::start();
    node.room("jobs.end", "");
    let consume = |command: &str| {
        assert_eq!(node.shell("head -c 1000000 /dev/zero | u pub jobs.end -").code, Some(0));
        node.ok("consumer put jobs.end w --retry 1h");
        node.shell(&format!("u consume jobs.end w --count 1 -- {command}"))
    };
    assert_eq!(consume("wc -c").out.trim(), "1000000");
    assert!(consume("sh -c 'exit 3'").err.contains("failed (exit 3)"));
    assert!(consume("sh -c 'kill -9 $$'").err.contains("failed (signal 9)"));
    let said = consume("./missing");
    assert!(said.code == Some(2) && said.err.contains("cannot run \"./missing\": No such file"), "{said:?}");

    let said = node.shell("timeout 60 unibusctl consume jobs.end w -- sh -c 'kill $PPID'");
    assert_eq!(said.code, Some(130), "a command can stop its worker: {said:?}");
}

#[test]
#[cfg(target_os = "linux")]
fn a_command_can_use_the_terminal_and_ctrl_c_costs_no_delivery() {
    let node = Node::start();
    node.room("jobs.tty", "one");
    node.ok("consumer put jobs.tty w --deliveries-max 1");
    fs::write(node.path().join("job"), "read -r answer </dev/tty; echo $answer >typed; exec sleep 600").unwrap();
    let mut terminal = node.command("script");
    terminal.args(["-qec", "exec unibusctl consume jobs.tty w -- sh job", "/dev/null"]).stdin(Stdio::piped());
    let mut terminal = terminal.spawn().unwrap();
    let mut keyboard = terminal.stdin.take().unwrap();

    keyboard.write_all(b"yes\n").unwrap();
    until("the command has read", || fs::read_to_string(node.path().join("typed")).ok().filter(|text| text == "yes\n"));
    keyboard.write_all(b"\x03").unwrap();

    assert_eq!(until("the worker ends", || terminal.try_wait().unwrap()).code(), Some(130));
    assert_eq!(node.ok("consume jobs.tty w --until-empty --raw"), "one\n");
}
