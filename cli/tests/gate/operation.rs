//! Tests of a running gate's files, of its readiness, and of requests from browsers.

use std::fs;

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
    assert_eq!(["/healthz", "/livez", "/metrics"].map(status), [503, 200, 200]);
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
