//! Tests of consumers, requests and files over HTTP, and of many concurrent streams.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::gate::http::Gate;
use crate::node::{Node, read_until, until};

#[test]
fn a_token_reaches_a_services_consumer_only_if_it_is_shared_with_the_gate() {
    let node = Node::start();
    node.ok("room create ops.jobs && u service new billing --room ops.jobs && u pub ops.jobs job");
    node.ok(
        "consumer list ops.jobs && UNIBUS_CREDENTIALS=$(cat billing.credentials) unibusctl consumer put ops.jobs w",
    );
    // The gate's user is the admin of the room.
    let gate = Gate::start(&node, "");
    let consumer = "/rooms/ops.jobs/consumers/w";
    assert_eq!(gate.send("PUT", consumer, &[], b"").code(403), "FORBIDDEN");
    assert_eq!(gate.post(&format!("{consumer}/fetch"), "").code(403), "FORBIDDEN");

    node.ok("consumer put ops.jobs w --share alice");

    assert_eq!(gate.send("PUT", &format!("{consumer}?from=3"), &[], b"").json(200)["created"], false);
    assert_eq!(gate.post(&format!("{consumer}/fetch?wait=30s"), "").json(200)["messages"][0]["text"], "job");
}

#[test]
fn workers_questions_and_files() {
    let node = Node::start();
    node.ok("room create ops.jobs --plaintext");
    node.ok("room create rpc.echo --ephemeral --plaintext");
    let gate = Gate::start(&node, "");
    let workers = "/rooms/ops.jobs/consumers/workers";
    assert_eq!(gate.send("PUT", &format!("{workers}?from=earliest"), &[], b"").json(200)["created"], true);
    gate.post("/rooms/ops.jobs?lines", "one\ntwo\nthree\n").json(200);
    // The answer arrives as soon as there is one message.
    let mut places = Vec::new();
    while places.len() < 3 {
        let fetched = gate.post(&format!("{workers}/fetch?count=3&wait=30s"), "").json(200);
        assert_eq!(fetched["messages"][0]["deliveries"], 1, "{fetched}");
        places.extend(fetched["messages"].as_array().unwrap().iter().map(|message| message["position"].clone()));
    }
    let settled = format!("{{\"done\":[{}],\"retry\":[{}],\"dead\":[{}]}}", places[0], places[1], places[2]);
    gate.post(&format!("{workers}/settle"), &settled).json(200);
    let again = gate.post(&format!("{workers}/fetch?count=3&wait=30s"), "").json(200);
    assert_eq!((&again["messages"][0]["text"], again["messages"].as_array().map(Vec::len)), (&"two".into(), Some(1)));
    gate.post(&format!("{workers}/settle"), &json!({ "retry": [again["messages"][0]["position"]] }).to_string())
        .json(200);
    let third = &gate.post(&format!("{workers}/fetch?wait=30s"), "").json(200)["messages"][0];
    assert_eq!(third["deliveries"], 3);
    gate.post(&format!("{workers}/settle"), &json!({ "dead": [third["position"]] }).to_string()).json(200);
    assert!(node.ok("consumer list ops.jobs --json").contains("\"dead\":2"));
    assert_eq!(gate.post(&format!("{workers}/settle"), "{\"dnoe\":[1]}").code(400), "INVALID");
    assert_eq!(gate.post("/rooms/ops.jobs/consumers/nobody/fetch", "").code(404), "CONSUMER_NOT_FOUND");

    assert_eq!(gate.post("/rooms/rpc.echo/ask?wait=60s&fail_fast=true", "anybody?").code(503), "NO_REPLIER");
    let mut replier = node.spawn(&["reply", "rpc.echo", "--count", "1", "--", "tr", "a-z", "A-Z"]);
    let reply = gate.post("/rooms/rpc.echo/ask?wait=30s", "hello").json(200);
    assert_eq!((&reply["text"], &reply["failed"]), (&"HELLO".into(), &false.into()));
    assert!(replier.wait().unwrap().success());

    let body = "0123456789".repeat(100_000);
    let stored = gate.send("PUT", "/rooms/ops.jobs/files/numbers.txt", &[], body.as_bytes()).json(200);
    let file = gate.get(&format!("/rooms/ops.jobs/files/{}", stored["sequence"]));
    assert!(file.head.contains("filename*=utf-8''numbers%2etxt") && file.head.contains("nosniff"), "{}", file.head);
    assert!(file.head.contains("content-length: 1000000"), "{}", file.head);
    assert_eq!(file.body, body);
    for sequence in [0, 1, stored["sequence"].as_u64().unwrap() + 1, 999] {
        gate.get(&format!("/rooms/ops.jobs/files/{sequence}")).code(404);
    }
    assert_eq!(gate.send("PUT", "/rooms/ops.jobs/files/..%2fx", &[], b"x").code(400), "INVALID");
    let upload = |key| gate.send("PUT", "/rooms/ops.jobs/files/x", &[("Idempotency-Key", key)], b"x");
    assert_eq!([upload("k").json(200)["duplicate"].clone(), upload("k").json(200)["duplicate"].clone()], [false, true]);
    assert_eq!(upload("\"\"").code(400), "INVALID");
    assert_eq!(gate.send("PUT", "/rooms/ops.jobs/files/x?ttl=1s", &[], b"x").code(400), "INVALID");
    let paths = gate.get("/openapi.json").json(200)["paths"].as_object().unwrap().len();
    assert!(paths > 5);
}

#[test]
fn a_job_that_the_gate_cannot_decrypt_is_not_settled() {
    let node = Node::start();
    node.ok("room create ops.jobs --forward-secret");
    node.ok("consumer put ops.jobs w --from earliest");
    node.ok("pub ops.jobs secret");
    // The only copy of the message's key is in this key store.
    std::fs::remove_dir_all(node.path().join("data/unibus/keys")).unwrap();
    let gate = Gate::start(&node, "");
    let consumer = "/rooms/ops.jobs/consumers/w";
    let fetched = gate.post(&format!("{consumer}/fetch"), "").json(200);
    assert_eq!(fetched["messages"], json!([]));
    assert_eq!(fetched["notices"][0]["kind"], "deferred");

    let position = gate.get("/rooms/ops.jobs").json(200)["messages"][0]["position"].clone();
    let without_lease = format!("{}.0", position.as_str().unwrap());
    for outcome in ["done", "dead"] {
        let refused = gate.post(&format!("{consumer}/settle"), &json!({ outcome: [without_lease] }).to_string());
        assert_eq!(refused.code(403), "FORBIDDEN");
        assert!(refused.body.contains("sequence number 1 in room ops.jobs"), "{refused:?}");
    }

    let list: Value = serde_json::from_str(&node.ok("consumer list ops.jobs --json")).unwrap();
    let state = &list["consumers"][0];
    assert_eq!((&state["waiting"], &state["dead"]), (&1.into(), &0.into()), "{state}");
}

#[test]
fn a_repeated_fetch_gets_the_same_job_and_uses_up_no_delivery() {
    let node = Node::start();
    node.ok("room create ops.jobs && u consumer put ops.jobs w --deliveries-max 1 --ack-wait 1h");
    node.ok("pub ops.jobs one && u pub ops.jobs two");
    let mut gate = Gate::start(&node, "");
    let fetch = |gate: &Gate, key: &str| {
        let fetched =
            gate.send("POST", "/rooms/ops.jobs/consumers/w/fetch", &[("Idempotency-Key", key)], b"").json(200);
        format!("{} {}", fetched["messages"][0]["text"], fetched["messages"][0]["deliveries"])
    };

    assert_eq!([fetch(&gate, "a"), fetch(&gate, "a"), fetch(&gate, "b")], ["\"one\" 1", "\"one\" 1", "\"two\" 1"]);
    gate.kill_and_restart(&node);
    assert_eq!(fetch(&gate, "a"), "\"one\" 1");
}

#[test]
fn a_worker_hears_of_lost_jobs_and_chooses_the_delay_of_a_retry() {
    let node = Node::start();
    node.ok("room create ops.jobs --retain-messages 1 && u consumer put ops.jobs w && seq 3 | u pub ops.jobs --lines");
    until("the loss is counted", || node.ok("consumer list ops.jobs --json").contains("\"missed\":2").then_some(()));
    let gate = Gate::start(&node, "");
    let consumer = "/rooms/ops.jobs/consumers/w";

    let fetched = gate.post(&format!("{consumer}/fetch"), "").json(200);
    let notice = &fetched["notices"][0];
    assert_eq!((&notice["kind"], &notice["total"]), (&"missed".into(), &2.into()));

    let retry_in = |seconds: i32| {
        let results = json!({ "retry": [fetched["messages"][0]["position"]], "retry_in_seconds": seconds });
        gate.post(&format!("{consumer}/settle"), &results.to_string())
    };
    assert_eq!([retry_in(-1).code(400), retry_in(604_801).code(400)], ["INVALID", "INVALID"]);
    retry_in(7_000).json(200);
    let said = node.shell("u consume ops.jobs w --until-empty");
    assert!(said.err.contains("the first is due in 1h"), "{said:?}");
}

#[test]
fn a_late_result_does_not_settle_the_job_of_a_new_room() {
    let node = Node::start();
    let gate = Gate::start(&node, "");
    let consumer = "/rooms/ops.jobs/consumers/w";
    let fetch_from_new_room = |job: &str| {
        node.ok("room create ops.jobs --plaintext --retain work");
        node.ok(&format!("pub ops.jobs {job}"));
        node.ok("consumer put ops.jobs w");
        let fetched = gate.post(&format!("{consumer}/fetch?wait=30s"), "").json(200);
        assert_eq!(fetched["messages"][0]["text"], job, "the first consumer of a work queue gets the waiting job");
        json!({ "done": [fetched["messages"][0]["position"]] }).to_string()
    };
    let late = fetch_from_new_room("old");
    node.ok("room remove ops.jobs --yes");
    let current = fetch_from_new_room("new");

    assert_eq!(gate.post(&format!("{consumer}/settle"), &late).code(410), "ROOM_CLOSED");
    assert!(node.ok("explain ops.jobs 1 --consumer w").starts_with("held"));
    gate.post(&format!("{consumer}/settle"), &current).json(200);
}

#[test]
fn a_late_result_does_not_settle_the_delivery_of_another_worker() {
    let node = Node::start();
    node.ok("room create ops.jobs && u consumer put ops.jobs w --ack-wait 1s && u pub ops.jobs pay");
    let gate = Gate::start(&node, "");
    let fetch =
        || gate.post("/rooms/ops.jobs/consumers/w/fetch?wait=30s", "").json(200)["messages"][0]["position"].clone();
    let settle = |results: Value| gate.post("/rooms/ops.jobs/consumers/w/settle", &results.to_string());
    let late = fetch();
    node.ok("consumer put ops.jobs w --ack-wait 1h");
    let current = fetch();

    for outcome in ["done", "retry", "dead", "renew"] {
        let refused = settle(json!({ outcome: [late] })).json(409);
        assert_eq!(
            [&refused["code"], &refused["happened"], &refused["lost"][0]],
            [&json!("JOB_LOST"), &json!("no"), &late]
        );
    }
    let bare = gate.get("/rooms/ops.jobs").json(200)["messages"][0].clone();
    for job in [&bare["position"], &bare["sequence"]] {
        assert_eq!(settle(json!({ "retry": [job] })).code(400), "INVALID");
    }
    assert!(node.ok("explain ops.jobs 1 --consumer w").starts_with("held"));

    node.ok("pub ops.jobs next");
    assert_eq!(settle(json!({ "done": [late, fetch()] })).json(409)["happened"], "partly");
    for _ in 0..2 {
        settle(json!({ "done": [current] })).json(200);
    }
    assert!(node.ok("consumer list ops.jobs --json").contains("\"unacked\":0"));
}

#[test]
fn a_renewed_job_stays_with_its_worker() {
    let node = Node::start();
    node.ok("room create ops.jobs && u consumer put ops.jobs w --ack-wait 1s && u pub ops.jobs slow");
    let gate = Gate::start(&node, "");
    let consumer = "/rooms/ops.jobs/consumers/w";
    let job = gate.post(&format!("{consumer}/fetch"), "").json(200)["messages"][0]["position"].clone();
    node.ok("consumer put ops.jobs w --ack-wait 1h");

    gate.post(&format!("{consumer}/settle"), &json!({ "renew": [job] }).to_string()).json(200);

    assert_eq!(gate.post(&format!("{consumer}/fetch?wait=3s"), "").json(200)["messages"], json!([]));
    gate.post(&format!("{consumer}/settle"), &json!({ "done": [job] }).to_string()).json(200);
}

#[test]
fn the_handle_of_a_job_also_names_its_message() {
    let node = Node::start();
    node.ok("room create ops.jobs && u consumer put ops.jobs w");
    let gate = Gate::start(&node, "");
    gate.send("PUT", "/rooms/ops.jobs/files/report", &[], b"content").json(200);
    let job = gate.post("/rooms/ops.jobs/consumers/w/fetch?wait=30s", "").json(200)["messages"][0].clone();
    let handle = job["position"].as_str().unwrap();

    assert_eq!(gate.get(&format!("/rooms/ops.jobs/files/{handle}")).body, "content");
    gate.send("POST", "/rooms/ops.jobs", &[("message-unibus-reply-to", handle)], b"done").json(200);
    let page = gate.get(&format!("/rooms/ops.jobs?from={handle}")).json(200);
    assert_eq!([&page["messages"][0]["file"]["name"], &page["messages"][1]["text"]], ["report", "done"]);
}

#[test]
fn a_replier_gets_the_headers_of_a_request_and_the_name_of_its_token() {
    let node = Node::start();
    node.ok("room create rpc.echo --ephemeral");
    let gate = Gate::start(&node, "");
    let script = "printf %s $UNIBUS_HEADER_TRACE_ID,$UNIBUS_HEADER_UNIBUS_GATE";
    let mut replier = node.spawn(&["reply", "rpc.echo", "--count", "1", "--", "sh", "-c", script]);
    let ask = |name: &str, value: &str| gate.send("POST", "/rooms/rpc.echo/ask?wait=30s", &[(name, value)], b"");

    assert_eq!(ask("message-unibus-gate", "other").code(400), "INVALID");
    assert_eq!(ask("message-unibus-to", "bob").code(400), "INVALID");
    assert_eq!(ask("message-trace-id", "7f3a").json(200)["text"], "7f3a,all");
    assert!(replier.wait().unwrap().success());
}

#[test]
fn a_failed_service_is_a_bad_gateway() {
    let node = Node::start();
    node.ok("room create rpc.broken --ephemeral");
    let gate = Gate::start(&node, "");
    let mut replier = node.spawn(&["reply", "rpc.broken", "--count", "2", "--", "false"]);

    let failed = gate.post("/rooms/rpc.broken/ask?wait=30s", "hello");

    assert_eq!(failed.code(502), "SERVICE_FAILED");
    assert_eq!([&failed.json(502)["happened"], &failed.json(502)["retry"]], ["partly", "never"]);
    let said = node.shell("u request rpc.broken hello");
    assert_eq!((said.code, &*said.out), (Some(1), ""), "{said:?}");
    replier.wait().unwrap();
}

#[test]
fn a_thousand_streams_take_little_memory() {
    const STREAMS: usize = 1_000;
    let node = Node::start();
    node.ok("room create ops.log --plaintext");
    let gate = Gate::start(&node, "");
    let mut streams: Vec<BufReader<TcpStream>> = (0..STREAMS).map(|_| gate.events("/rooms/ops.log", "")).collect();
    for stream in &mut streams {
        read_until(stream, "text/event-stream");
    }
    gate.post("/rooms/ops.log", &"x".repeat(1_000)).json(200);
    gate.post("/rooms/ops.log", "end").json(200);
    for stream in &mut streams {
        read_until(stream, "\"end\"");
    }
    let memory = gate.memory_mib();
    eprintln!("{STREAMS} streams in {memory} MiB");
    assert!(memory < 64, "{memory} MiB");
    let mut line = String::new();
    drop(gate);
    assert!(streams[0].read_line(&mut line).is_ok());
}

#[test]
fn a_token_cannot_delete_waiting_jobs_by_skipping_them() {
    let node = Node::start();
    node.ok("room create ops.jobs --retain work && seq 2 | u pub ops.jobs --lines");
    let gate = Gate::start(&node, "");

    gate.send("PUT", "/rooms/ops.jobs/consumers/late?from=latest", &[], b"").json(200);
    // Long enough for a tick, which would delete the jobs.
    node.ok("pub ops.jobs third --in 2s && u sub ops.jobs --from earliest --count 3");

    assert_eq!(
        node.ok("consumer put ops.jobs all >/dev/null && u consume ops.jobs all --until-empty -- cat"),
        "1\n2\nthird"
    );
}
