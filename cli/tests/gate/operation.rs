//! Tests of a running gate's files, of its readiness, and of requests from browsers.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpStream;

use crate::gate::hooks::{SECRET, hook, secret};
use crate::gate::http::{Gate, request};
use crate::node::{Node, until};

fn deliver(gate: &Gate, secret: &str) -> u16 {
    request(&gate.address, "POST", "/hooks/in", &[("authorization", &format!("Bearer {secret}"))], b"x").unwrap().status
}

#[test]
fn a_file_that_cannot_be_used_grants_nothing() {
    let node = Node::start();
    node.ok("room create ops.log");
    secret(&node);
    let gate = Gate::start(&node, &hook("in", "token", "ops.log"));
    let statuses = || [gate.get("/rooms/ops.log").status, deliver(&gate, SECRET), gate.get("/readyz").status];
    let becomes = |expected: [u16; 3]| until("the gate has read its files", || (statuses() == expected).then_some(()));
    let file = node.path().join("gate.toml");
    let text = fs::read_to_string(&file).unwrap();
    becomes([200; 3]);

    fs::write(&file, text.replace("[[token]]", "[[token")).unwrap();
    becomes([503; 3]);
    gate.logs("all tokens and hooks are refused");
    gate.reports("unibus_gate_config_errors 1");
    fs::write(&file, &text).unwrap();
    becomes([200; 3]);

    fs::write(node.path().join("hook.secret"), "another secret").unwrap();
    becomes([200, 401, 200]);
    assert_eq!(deliver(&gate, "another secret"), 200);

    fs::remove_file(node.path().join("hook.secret")).unwrap();
    becomes([200, 503, 200]);
    assert_eq!([deliver(&gate, "another secret"), deliver(&gate, "")], [503; 2]);

    fs::remove_file(&file).unwrap();
    becomes([503; 3]);
}

#[test]
fn a_gate_without_its_cluster_is_alive_but_not_ready() {
    let mut node = Node::start();
    let gate = Gate::start(&node, "");
    let status = |path: &str| request(&gate.address, "GET", path, &[], b"").unwrap().status;
    until("it is ready", || (status("/readyz") == 200).then_some(()));

    node.stop();

    until("it is not ready", || (status("/readyz") == 503).then_some(()));
    assert_eq!(["/readyz", "/livez", "/metrics"].map(status), [503, 200, 200]);
}

/// Opens event streams, and returns them with the number of those that were accepted. The others must get an
/// error event.
fn follow(gate: &Gate, count: usize) -> (Vec<BufReader<TcpStream>>, usize) {
    let mut streams = Vec::new();
    let mut accepted = 0;
    for _ in 0..count {
        let mut stream = gate.events("/rooms/ops.log", "");
        let start = (&mut stream)
            .lines()
            .map(Result::unwrap)
            .find(|line| line.starts_with("id: ") || line.contains("OVERLOADED"));
        accepted += usize::from(start.unwrap().starts_with("id: "));
        streams.push(stream);
    }
    (streams, accepted)
}

#[test]
fn a_low_soft_limit_of_open_files_costs_no_connections() {
    let node = Node::start();
    node.ok("room create ops.log");
    let gate = Gate::start_after(&node, "ulimit -Sn 64", "");

    let (_streams, accepted) = follow(&gate, 80);

    assert_eq!(accepted, 80);
    assert_eq!(gate.post("/rooms/ops.log", "x").status, 200);
}

#[test]
fn under_a_low_hard_limit_of_open_files_the_surplus_is_refused_and_the_others_go_on() {
    let node = Node::start();
    node.ok("room create ops.log");
    let gate = Gate::start_after(&node, "ulimit -n 200", "");
    gate.logs("the limit of 200 open files allows only 50 of 2000 connections; raise the hard limit to 2256");

    let (mut streams, accepted) = follow(&gate, 220);

    assert_eq!(accepted, 50);
    node.ok("gate token late --subscribe '>'");
    gate.logs("was reloaded: 2 tokens");
    node.ok("pub ops.log hello");
    assert!((&mut streams[0]).lines().any(|line| line.unwrap().contains("hello")));
}

#[cfg(target_os = "linux")]
#[test]
fn a_gate_without_file_descriptors_keeps_the_content_of_its_files() {
    use rustix::process::Resource;

    let node = Node::start();
    node.ok("room create ops.log --plaintext");
    secret(&node);
    let gate = Gate::start(&node, &hook("in", "token", "ops.log"));
    let (mut streams, accepted) = follow(&gate, 1);
    assert_eq!(accepted, 1);
    // The first message of a room is checked against the pins in the key store.
    node.ok("pub ops.log first");
    assert!((&mut streams[0]).lines().any(|line| line.unwrap().contains("first")));

    gate.limit(Resource::Nofile, Some(0));
    let error = std::io::Error::from(rustix::io::Errno::MFILE);
    for file in ["gate.toml", "hook.secret"] {
        gate.logs(&format!("{file}: {error}; the gate keeps the file's last content"));
    }

    // A stream needs no new descriptor, and its token is checked for each message.
    node.ok("pub ops.log hello");
    assert!((&mut streams[0]).lines().any(|line| line.unwrap().contains("hello")));
    gate.limit(Resource::Nofile, None);
    assert_eq!(deliver(&gate, SECRET), 200);
    gate.reports("unibus_gate_config_errors 0");
}

#[test]
fn a_full_gate_is_alive_but_not_ready_even_if_further_callers_stay_silent() {
    let node = Node::start();
    node.ok("room create ops.log");
    let gate = Gate::start(&node, "connections_max = 2");
    let (streams, accepted) = follow(&gate, 2);
    assert_eq!(accepted, 2);

    let _silent: Vec<_> = (0..100).map(|_| TcpStream::connect(&gate.address).unwrap()).collect();

    assert_eq!(gate.get("/livez").status, 200);
    let refused = gate.get("/readyz");
    assert_eq!(refused.code(503), "OVERLOADED");
    assert!(refused.head.contains("retry-after: 1"), "{refused:?}");

    drop(streams);
    until("it is ready", || (gate.get("/readyz").status == 200).then_some(()));
}

#[test]
fn only_pages_of_named_origins_may_read_answers() {
    let node = Node::start();
    node.ok("room create ops.log");
    let gate = Gate::start(&node, "origins = ['https://board.example.org']");
    let allowed = "access-control-allow-origin: https://board.example.org";
    let preflight = |origin: &str| {
        let headers = [
            ("origin", origin),
            ("access-control-request-method", "POST"),
            ("access-control-request-headers", "authorization"),
        ];
        request(&gate.address, "OPTIONS", "/rooms/ops.log", &headers, b"").unwrap()
    };
    let read = |origin: &str, token: &str| {
        request(&gate.address, "GET", &format!("/rooms/ops.log?token={token}"), &[("origin", origin)], b"").unwrap()
    };

    let answer = preflight("https://board.example.org");
    assert_eq!(answer.status, 204);
    assert!(answer.head.contains(allowed) && answer.head.contains("allow-headers: authorization"), "{answer:?}");
    for (token, status) in [(&*gate.token, 200), ("wrong", 401)] {
        let answer = read("https://board.example.org", token);
        assert!(answer.status == status && answer.head.contains(allowed), "{answer:?}");
    }

    assert_eq!(preflight("https://other.example.org").code(403), "FORBIDDEN");
    assert!(!read("https://other.example.org", &gate.token).head.contains("access-control"));
}
