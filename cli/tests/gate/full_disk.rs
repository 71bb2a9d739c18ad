//! Tests of a gate that cannot write its file of idempotency keys for a while.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::gate::http::{Answer, Gate};
use crate::node::{Node, until};

fn post(gate: &Gate, key: &str) -> Answer {
    gate.send("POST", "/rooms/ops.log", &[("idempotency-key", key)], key.as_bytes())
}

#[test]
fn a_gate_recovers_when_its_disk_takes_writes_again() {
    let node = Node::start();
    node.ok("room create ops.log --plaintext");
    let gate = Gate::start(&node, "");
    post(&gate, "before").json(200);

    gate.limit_files(Some(0));
    for _ in 0..3 {
        let refusal = post(&gate, "during").json(503);
        assert_eq!(refusal["happened"], "no");
    }
    gate.post("/rooms/ops.log", "without a key").json(200);

    gate.limit_files(None);
    assert_eq!(post(&gate, "during").json(200)["duplicate"], false);
    assert_eq!(post(&gate, "before").json(200)["duplicate"], true);
    assert_eq!(node.ok("sub ops.log --from earliest --until-end --raw"), "beforewithout a keyduring");
}

#[test]
fn a_stored_message_is_not_reported_as_refused_when_the_disk_fails() {
    let node = Node::start();
    node.ok("room create ops.log --plaintext");
    let gate = Gate::start(&node, "");
    let accepted = AtomicUsize::new(0);

    std::thread::scope(|scope| {
        for worker in 0..16 {
            let (gate, accepted) = (&gate, &accepted);
            scope.spawn(move || {
                for number in 0..500 {
                    let answer = post(gate, &format!("{worker}/{number}"));
                    if answer.status != 200 {
                        assert_eq!(answer.json(503)["happened"], "no");
                        return;
                    }
                    accepted.fetch_add(1, Ordering::Relaxed);
                }
                panic!("no post was refused");
            });
        }
        until("some are stored", || (accepted.load(Ordering::Relaxed) > 50).then_some(()));
        gate.limit_files(Some(0));
    });

    let stored = node.ok("sub ops.log --from earliest --until-end --json");
    assert_eq!(stored.lines().filter(|line| line.contains("\"body\":")).count(), accepted.into_inner());
}
