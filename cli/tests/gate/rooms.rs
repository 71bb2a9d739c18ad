//! Tests of publishing and reading over HTTP.

use std::io::{BufRead, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use unibus_client::proto::files::{Identity, Profile};
use unibus_client::{Message, Unibus};

use crate::gate::http::{Gate, request};
use crate::node::{Node, read_until, until};

#[test]
fn messages_go_in_and_come_out() {
    let node = Node::start();
    node.ok("room create ops.log --plaintext");
    node.ok("room create team.secrets");
    let gate = Gate::start(&node, "");
    for room in ["ops.log", "team.secrets"] {
        let path = format!("/rooms/{room}");
        let keyed = |body: &str| gate.send("POST", &path, &[("idempotency-key", "a 1")], body.as_bytes());
        let first = keyed("one").json(200);
        let again = gate.send("POST", &path, &[("idempotency-key", "\"a 1\"")], b"one").json(200);
        assert_eq!((&first["duplicate"], &again["duplicate"]), (&false.into(), &true.into()), "{room}");
        assert_eq!(first["sequence"], again["sequence"], "{room}");
        gate.send("POST", &path, &[("message-trace-id", "7f3a")], b"\xff\n").json(200);
        let page = gate.get(&path).json(200);
        let messages = page["messages"].as_array().unwrap();
        assert_eq!(messages.len(), 2, "{page}");
        assert_eq!((&messages[0]["text"], &messages[1]["base64"]), (&"one".into(), &"/wo=".into()));
        assert_eq!(messages[1]["headers"][1]["value"], "7f3a");
        let last = gate.get(&format!("{path}?last=1")).json(200);
        assert_eq!(last["messages"][0]["sequence"], messages[1]["sequence"]);
        let next = page["next_position"].as_str().unwrap();
        assert_eq!(gate.get(&format!("{path}?from={next}")).json(200)["messages"].as_array().map(Vec::len), Some(0));
    }
    // Other members can read messages that were sealed through the gate, but the nodes cannot.
    assert!(node.ok("sub team.secrets --from earliest --until-end").contains("\tone\n"));
    let reused = gate.send("POST", "/rooms/ops.log", &[("idempotency-key", "a 1")], b"other");
    assert_eq!(reused.code(422), "ID_REUSED");

    let lines = gate.send("POST", "/rooms/ops.log?lines", &[("idempotency-key", "many")], b"a\nb\nc\n").json(200);
    assert_eq!((&lines["count"], &lines["duplicate"]), (&3.into(), &false.into()));
    let again = gate.send("POST", "/rooms/ops.log?lines", &[("idempotency-key", "many")], b"a\nb\nc\n").json(200);
    assert_eq!((&again["last_sequence"], &again["duplicate"]), (&lines["last_sequence"], &true.into()));
}

#[test]
fn other_content_under_a_used_key_is_refused_unless_the_first_is_kept() {
    let node = Node::start();
    node.ok("room create plain --plaintext && u room create sealed");
    let gate = Gate::start(&node, "");

    for room in ["plain", "sealed"] {
        for (method, path) in [("POST", "?"), ("POST", "?lines&"), ("PUT", "/files/f?")] {
            let send = |options: &str, body: &[u8]| {
                gate.send(method, &format!("/rooms/{room}{path}{options}"), &[("idempotency-key", path)], body)
            };
            let first = send("", b"paid").json(200);

            let refused = send("", b"refunded");
            assert_eq!(refused.code(422), "ID_REUSED");
            assert!(refused.body.contains("keep_first=true"), "{refused:?}");
            let kept = send("keep_first=true", b"refunded").json(200);
            assert_eq!((&kept["duplicate"], &kept["sequence"]), (&true.into(), &first["sequence"]), "{room}{path}");
            assert!(kept.get("warnings").is_none(), "{kept}");
        }
        assert_eq!(node.ok(&format!("sub {room} --from earliest --until-end --lines")), "paid\npaid\npaid\n");
    }
    assert_eq!(gate.post("/rooms/plain?keep_first=true", "no key").code(400), "INVALID");
}

#[test]
fn lines_under_one_key_are_stored_once_in_an_encrypted_room() {
    let node = Node::start();
    node.ok("room create chat");
    let gate = Gate::start(&node, "");
    let headers = [("idempotency-key", "many"), ("message-unibus-thread", "t")];

    for is_duplicate in [false, true] {
        let answer = gate.send("POST", "/rooms/chat?lines", &headers, b"a\nb\nc\n").json(200);
        assert_eq!((&answer["count"], &answer["duplicate"]), (&3.into(), &is_duplicate.into()));
    }
    assert_eq!(node.ok("sub chat --from earliest --until-end --lines"), "a\nb\nc\n");
}

#[test]
fn requests_with_any_times_to_live_share_one_producer() {
    let node = Node::start();
    node.ok("room create offers --plaintext");
    let gate = Gate::start(&node, "");
    for seconds in 3_600..3_612 {
        let path = format!("/rooms/offers?ttl={seconds}s");
        gate.post(&path, "single").json(200);
        gate.post(&format!("{path}&lines"), "one\ntwo\n").json(200);
        gate.send("POST", &path, &[("idempotency-key", &seconds.to_string())], b"keyed").json(200);
    }

    let producers = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let bus = crate::live::bus::connect(&node).await;
        let mut messages = bus.subscribe("offers").from_earliest().until_end().await.unwrap();
        let mut producers = Vec::new();
        while let Some(message) = messages.next().await {
            producers.push(message.unwrap().producer);
        }
        producers
    });
    assert_eq!(producers, [producers[0]; 48]);
}

#[test]
fn messages_with_a_time_to_live_are_gone_after_it() {
    let node = Node::start();
    node.ok("room create ops.log --plaintext");
    node.ok("room create team.secrets");
    node.ok("room create live.cpu --plaintext --ephemeral");
    let gate = Gate::start(&node, "");
    let texts = |path: &str| -> Vec<String> {
        let page = gate.get(path).json(200);
        page["messages"].as_array().unwrap().iter().map(|message| message["text"].as_str().unwrap().into()).collect()
    };
    for path in ["/rooms/ops.log", "/rooms/team.secrets"] {
        let begun = Instant::now();
        gate.post(path, "stays").json(200);
        gate.post(&format!("{path}?ttl=2s"), "brief").json(200);
        gate.send("POST", &format!("{path}?ttl=2s"), &[("idempotency-key", "a")], b"keyed").json(200);
        gate.post(&format!("{path}?ttl=1h"), "long").json(200);
        until("one is gone", || (texts(path) != ["stays", "brief", "keyed", "long"]).then_some(()));
        assert!(begun.elapsed() >= Duration::from_secs(2), "{path}: all were readable for their time to live");
        until("the brief ones are gone", || (texts(path) == ["stays", "long"]).then_some(()));
    }
    assert_eq!(gate.post("/rooms/ops.log?ttl=0s", "x").code(400), "INVALID");
    assert_eq!(gate.post("/rooms/live.cpu?ttl=4s", "x").code(400), "INVALID");
}

#[test]
fn readers_wait_follow_and_go_on_after_a_break() {
    let node = Node::start();
    node.ok("room create ops.log --plaintext");
    node.ok("room create live.cpu --plaintext --ephemeral");
    let gate = Gate::start(&node, "");
    gate.post("/rooms/ops.log", "one").json(200);
    let page = gate.get("/rooms/ops.log").json(200);
    let next = page["next_position"].as_str().unwrap();
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| gate.get(&format!("/rooms/ops.log?from={next}&wait=30s")));
        std::thread::sleep(Duration::from_millis(300));
        gate.post("/rooms/ops.log", "two").json(200);
        assert_eq!(waiting.join().unwrap().json(200)["messages"][0]["text"], "two");
    });
    assert_eq!(
        gate.get("/rooms/ops.log?from=latest&wait=100ms").json(200)["messages"].as_array().map(Vec::len),
        Some(0)
    );

    let mut events = gate.events("/rooms/ops.log?from=earliest", "");
    let seen = read_until(&mut events, "\"two\"");
    assert!(seen.contains("content-type: text/event-stream") && seen.contains("\"one\""), "{seen}");
    let id = seen.lines().rfind(|line| line.starts_with("id: ")).unwrap()[4..].to_owned();
    drop(events);
    gate.post("/rooms/ops.log", "three").json(200);
    let mut events = gate.events("/rooms/ops.log", &format!("last-event-id: {id}\r\n"));
    let seen = read_until(&mut events, "\"three\"");
    assert!(!seen.contains("\"two\""), "{seen}");

    // A stream names its start before its first message.
    let start = read_until(&mut gate.events("/rooms/ops.log", ""), "id: ");
    assert!(start.contains("x-accel-buffering: no") && start.ends_with("-3\n"), "{start}");

    let mut live = gate.events("/rooms/live.cpu", "");
    read_until(&mut live, "text/event-stream");
    let heard = until("it listens", || {
        gate.post("/rooms/live.cpu", "load").json(200)["sent_to"].as_u64().filter(|nodes| *nodes > 0)
    });
    assert_eq!(heard, 1);
    assert!(!read_until(&mut live, "\"load\"").contains("\nid: "), "nothing to go on from");

    // Withdrawing a token ends its open streams.
    let file = node.path().join("gate.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.split("[[token]]").next().unwrap()).unwrap();
    until("the gate has read its file", || (gate.get("/rooms/ops.log").status == 401).then_some(()));
}

#[test]
fn bad_requests_are_answered_at_once_and_store_nothing() {
    let node = Node::start();
    node.ok("room create ops.log --plaintext");
    let gate = Gate::start(&node, "");
    let narrow = node.ok("gate token narrow --publish ops.other").trim().to_owned();
    let cases = [
        ("GET", "/rooms/ops..log", 400, "INVALID"),
        ("GET", "/rooms/%2e%2e%2fetc", 400, "INVALID"),
        ("GET", "/rooms/../../etc/passwd", 404, "INVALID"),
        ("GET", "/rooms/no.room", 404, "ROOM_NOT_FOUND"),
        ("GET", "/rooms/ops.log?form=1", 400, "INVALID"),
        ("GET", "/rooms/ops.log?from=99", 416, "OUT_OF_RANGE"),
        ("PUT", "/rooms/ops.log", 405, "INVALID"),
        ("GET", "/", 404, "INVALID"),
    ];
    for (method, path, status, code) in cases {
        assert_eq!(gate.send(method, path, &[], b"").code(status), code, "{method} {path}");
    }
    let bare = |headers: &[(&str, &str)]| request(&gate.address, "POST", "/rooms/ops.log", headers, b"x").unwrap();
    assert_eq!(bare(&[]).code(401), "UNAUTHENTICATED");
    assert!(bare(&[]).head.contains("www-authenticate: bearer"));
    assert_eq!(bare(&[("authorization", "Bearer ubg_x")]).code(401), "UNAUTHENTICATED");
    let narrow = format!("Bearer {narrow}");
    until("the gate knows the new token", || (bare(&[("authorization", &narrow)]).status == 403).then_some(()));
    assert_eq!(gate.send("POST", "/rooms/ops.log", &[("content-length", "99999999")], b"x").code(413), "INVALID");

    // An endless body is cut off at the limit.
    let mut stream = TcpStream::connect(&gate.address).unwrap();
    let head = format!(
        "POST /rooms/ops.log HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {}\r\ntransfer-encoding: chunked\r\n\r\n",
        gate.token
    );
    stream.write_all(head.as_bytes()).unwrap();
    let chunk = [b"10000\r\n".to_vec(), vec![b'x'; 65_536], b"\r\n".to_vec()].concat();
    let sent = (0..1_000).take_while(|_| stream.write_all(&chunk).is_ok()).count();
    assert!(sent < 1_000, "it goes on for ever");
    assert_eq!(gate.get("/rooms/ops.log").json(200)["messages"].as_array().map(Vec::len), Some(0));
}

#[test]
fn a_post_without_a_cluster_is_safe_to_retry() {
    post_without_a_cluster();
}

#[test]
#[ignore = "judges wall-clock speed"]
fn wall_clock_a_post_without_a_cluster_is_answered_in_time() {
    let took = post_without_a_cluster();
    assert!(took < Duration::from_secs(12), "{took:?}");
}

/// Returns the time that the refusal took.
fn post_without_a_cluster() -> Duration {
    let mut node = Node::start();
    node.ok("room create ops.log --plaintext");
    let gate = Gate::start(&node, "");
    gate.get("/rooms/ops.log").json(200);

    node.stop();
    let begun = Instant::now();
    let lost = gate.post("/rooms/ops.log", "x").json(503);
    assert_eq!((&lost["retry"], &lost["happened"]), (&"safe".into(), &"no".into()), "{lost}");
    begun.elapsed()
}

#[test]
fn an_event_source_outlives_an_outage() {
    let mut node = Node::start();
    node.ok("room create ops.log --plaintext && u pub ops.log one");
    let mut gate = Gate::start(&node, "patience = '1s'");
    gate.token = node.ok("gate token page --subscribe '>' --read-keys '>'").trim().to_owned();
    until("the gate knows the token", || (gate.get("/rooms/ops.log").status == 200).then_some(()));
    let paths = ["/rooms/ops.log?ids=position", "/rooms/ops.log/keys"];
    let ids = paths.map(|path| read_until(&mut gate.events(path, ""), "id: ").lines().last().unwrap().to_owned());
    let resume = |at: usize| gate.events(paths[at], &format!("last-event-{}\r\n", ids[at]));

    node.stop();
    for (at, id) in ids.iter().enumerate() {
        let seen = read_until(&mut resume(at), "id: ");
        assert!(seen.starts_with("HTTP/1.1 200") && seen.contains("content-type: text/event-stream"), "{seen}");
        assert_eq!(seen.lines().last().unwrap(), id, "the reader keeps its place");
    }
    assert!(read_until(&mut resume(0), "\"retry\":\"safe\"").contains("event: error"));
    assert_eq!(gate.get("/rooms/ops.log").status, 503);

    node.resume();
    node.ok("pub ops.log two");
    until("the reader goes on", || read_until(&mut resume(0), "{").contains("\"two\"").then_some(()));
    assert_eq!(gate.send("GET", "/rooms/no.room", &[("accept", "text/event-stream")], b"").status, 404);
}

#[test]
fn the_keys_of_a_removed_room_do_not_count() {
    let node = Node::start();
    node.ok("room create ops.log");
    let gate = Gate::start(&node, "");
    let post =
        || gate.send("POST", "/rooms/ops.log", &[("idempotency-key", "k")], b"one").json(200)["duplicate"].clone();
    assert_eq!([post(), post()], [false, true]);

    node.ok("room remove ops.log --yes && u room create ops.log");
    assert_eq!([post(), post()], [false, true]);
    assert_eq!(node.ok("sub ops.log --from earliest --until-end --raw"), "one");
}

/// Every post is repeated until it is answered, while the gate is killed several times.
#[test]
fn a_killed_gate_stores_each_key_once() {
    const POSTS: usize = 1_000;
    let node = Node::start();
    node.ok("room create ops.jobs --plaintext");
    let mut gate = Gate::start(&node, "");
    let (next, done) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let (address, authorization) = (Mutex::new(gate.address.clone()), format!("Bearer {}", gate.token));
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= POSTS {
                        return;
                    }
                    let key = format!("job-{number}");
                    let headers = [("authorization", &*authorization), ("idempotency-key", &*key)];
                    until("an answer", || {
                        let address = address.lock().clone();
                        let answer = request(&address, "POST", "/rooms/ops.jobs", &headers, key.as_bytes()).ok()?;
                        (answer.status == 200).then_some(())
                    });
                    done.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        for part in 1..=4 {
            until("some are stored", || (done.load(Ordering::Relaxed) > part * POSTS / 5).then_some(()));
            gate.kill_and_restart(&node);
            *address.lock() = gate.address.clone();
        }
    });
    let stored = node.ok("sub ops.jobs --from earliest --until-end --json");
    let mut bodies: Vec<_> = stored.lines().filter_map(|line| line.split("\"body\":").nth(1)).collect();
    assert_eq!(bodies.len(), POSTS);
    bodies.sort_unstable();
    bodies.dedup();
    assert_eq!(bodies.len(), POSTS);
}

#[test]
fn posts_at_the_same_time_to_an_encrypted_room_are_each_answered_with_their_own_place() {
    let node = Node::start();
    node.ok("room create team.secrets");
    let gate = Gate::start(&node, "");
    let post = |worker: usize| {
        let one = |number: usize| {
            let text = format!("{worker}/{number}");
            (gate.post("/rooms/team.secrets", &text).json(200)["sequence"].as_u64().unwrap(), text)
        };
        (0..10).map(one).collect::<Vec<_>>()
    };
    let mut posted: Vec<_> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..8).map(|worker| scope.spawn(move || post(worker))).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });
    posted.sort_unstable();
    let page = gate.get("/rooms/team.secrets").json(200);
    let stored = page["messages"].as_array().unwrap().iter();
    let stored: Vec<_> = stored
        .map(|message| (message["sequence"].as_u64().unwrap(), message["text"].as_str().unwrap().to_owned()))
        .collect();
    assert_eq!(stored, posted);
}

#[test]
fn the_keys_of_a_killed_gate_are_remembered() {
    let node = Node::start();
    node.ok("room create ops.jobs --plaintext");
    let mut gate = Gate::start(&node, "");
    let post = |gate: &Gate, key: &str, body: &str| {
        let path = if body.contains('\n') { "/rooms/ops.jobs?lines" } else { "/rooms/ops.jobs" };
        gate.send("POST", path, &[("idempotency-key", key)], body.as_bytes())
    };

    let mut stored = Vec::new();
    for (key, body) in [("single", "one"), ("batch", "one\nmore\n")] {
        stored.push((post(&gate, key, body).json(200), key, body));
    }
    gate.kill_and_restart(&node);

    for (first, key, body) in stored {
        let again = post(&gate, key, body).json(200);
        assert_eq!((&again["sequence"], &again["duplicate"]), (&first["sequence"], &true.into()), "{key}");
        assert_eq!(post(&gate, key, "two").code(422), "ID_REUSED");
    }
}

#[test]
fn a_message_that_a_rollback_of_all_disks_has_lost_is_no_duplicate() {
    let mut node = Node::start();
    node.ok("room create log --plaintext");
    let mut gate = Gate::start(&node, "");
    let post =
        |gate: &Gate, key: &str| gate.send("POST", "/rooms/log", &[("idempotency-key", key)], key.as_bytes()).json(200);
    let restart = |node: &mut Node, gate: &mut Gate, script: &str| {
        post(gate, script);
        gate.kill();
        node.stop();
        assert_eq!(node.shell(script).code, Some(0), "{script}");
        node.resume();
        gate.restart(node);
    };
    let kept = post(&gate, "kept");
    restart(&mut node, &mut gate, "cp -a dev/n1 copy");
    for (key, sequence) in [("deleted", 3), ("replaced", 4), ("filler", 5), ("unused", 6)] {
        assert_eq!(post(&gate, key)["sequence"], sequence);
    }
    restart(&mut node, &mut gate, "rm -r dev/n1 && mv copy dev/n1");
    node.ok("pub log third && u room purge log --before latest --yes && u pub log fourth");

    // Each key is named after the state of its former sequence.
    for (key, sequence) in [("unused", 5), ("replaced", 6), ("deleted", 7)] {
        for is_duplicate in [false, true] {
            let answer = post(&gate, key);
            assert_eq!(answer["duplicate"], is_duplicate, "{answer}");
            assert_eq!(answer["sequence"], sequence, "{answer}");
        }
    }
    let again = post(&gate, "kept");
    assert_eq!(again["duplicate"], true);
    assert_eq!(again["sequence"], kept["sequence"]);
    assert_eq!(node.ok("sub log --from earliest --until-end --lines"), "fourth\nunused\nreplaced\ndeleted\n");
}

#[test]
fn repeated_lines_are_not_stored_again_after_retention_has_deleted_the_first() {
    let node = Node::start();
    node.ok("room create ops.jobs --plaintext --retain-messages 2");
    let mut gate = Gate::start(&node, "");
    let post = |gate: &Gate| {
        gate.send("POST", "/rooms/ops.jobs?lines", &[("idempotency-key", "five")], b"a\nb\nc\nd\ne\n").json(200)
    };
    post(&gate);
    gate.kill_and_restart(&node);

    let repeated = post(&gate);
    assert_eq!(repeated["duplicate"], true);
    assert_eq!([&repeated["sequence"], &repeated["last_sequence"]], [1, 5]);
    assert_eq!(gate.get("/rooms/ops.jobs?last=1").json(200)["messages"][0]["sequence"], 5);

    // The answer holds when the room has none of the lines left.
    gate.kill_and_restart(&node);
    gate.post("/rooms/ops.jobs?lines", "f\ng\n").json(200);
    let last = post(&gate);
    assert_eq!(last["duplicate"], true);
    assert_eq!([&last["sequence"], &last["last_sequence"]], [1, 5]);
}

#[test]
fn a_restarted_gate_recognises_deleted_lines_and_files() {
    let node = Node::start();
    node.ok("room create plain --plaintext && u room create sealed");
    let mut gate = Gate::start(&node, "");
    for room in ["plain", "sealed"] {
        for (method, path) in [("POST", "?lines"), ("PUT", "/files/x")] {
            let path = format!("/rooms/{room}{path}");
            let send = |gate: &Gate, body: &[u8]| gate.send(method, &path, &[("idempotency-key", method)], body);
            let first = send(&gate, b"a\nb\n").json(200);
            node.ok(&format!("room purge {room} --before latest --yes"));
            gate.kill_and_restart(&node);

            assert_eq!(send(&gate, b"a\nc\n").code(422), "ID_REUSED");
            let again = send(&gate, b"a\nb\n").json(200);
            assert_eq!((&again["duplicate"], &again["content"]), (&true.into(), &"same".into()), "{path}");
            assert_eq!([&again["sequence"], &again["last_sequence"]], [&first["sequence"], &first["last_sequence"]]);
            assert_eq!(node.ok(&format!("sub {room} --from earliest --until-end")), "");
        }
    }
}

/// A reader that takes nothing does not slow down others.
#[test]
fn a_slow_reader_holds_up_nobody() {
    let node = Node::start();
    node.ok("room create ops.log --plaintext");
    let gate = Gate::start(&node, "");
    let mut slow = gate.events("/rooms/ops.log", "");
    read_until(&mut slow, "text/event-stream");
    let mut fast = gate.events("/rooms/ops.log", "");
    read_until(&mut fast, "text/event-stream");
    let body = "x".repeat(200_000);
    for _ in 0..50 {
        gate.post("/rooms/ops.log", &body).json(200);
    }
    gate.post("/rooms/ops.log", "end").json(200);
    let mut line = String::new();
    while !line.contains("\"end\"") {
        line.clear();
        assert!(fast.read_line(&mut line).unwrap() > 0);
    }
    // It still gets everything that was stored meanwhile.
    let mut seen = 0;
    loop {
        line.clear();
        assert!(slow.read_line(&mut line).unwrap() > 0);
        seen += usize::from(line.starts_with("data: "));
        if line.contains("\"end\"") {
            break;
        }
    }
    assert_eq!(seen, 51);
}

#[test]
fn events_from_the_earliest_message_begin_with_what_retention_has_kept() {
    let node = Node::start();
    node.ok("room create ops.log --plaintext --retain-messages 2");
    let gate = Gate::start(&node, "");
    for text in ["one", "two", "three", "four"] {
        gate.post("/rooms/ops.log", text).json(200);
    }
    until("retention has deleted two", || (gate.get("/rooms/ops.log?from=2").status == 416).then_some(()));

    for (query, header) in [("from=earliest", ""), ("last=50", ""), ("from=earliest", "last-event-id: 2\r\n")] {
        let seen = read_until(&mut gate.events(&format!("/rooms/ops.log?{query}"), header), "data: ");
        assert!(seen.contains("-2\n") && seen.contains("\"three\""), "{query}: {seen}");
    }
    let missed = read_until(&mut gate.events("/rooms/ops.log?last=1", "last-event-id: 1\r\n"), "data: ");
    assert!(missed.contains("OUT_OF_RANGE"), "{missed}");
}

#[test]
fn the_last_messages_are_found_while_retention_moves() {
    let node = Node::start();
    node.ok("room create ops.log --plaintext --retain-messages 5");
    let gate = Gate::start(&node, "");
    gate.post("/rooms/ops.log", "first").json(200);
    std::thread::scope(|scope| {
        let posting = scope.spawn(|| (0..200).for_each(|_| drop(gate.post("/rooms/ops.log", "more").json(200))));
        while !posting.is_finished() {
            for count in [5, 50] {
                gate.get(&format!("/rooms/ops.log?last={count}")).json(200);
            }
        }
    });
    assert_eq!(gate.get("/rooms/ops.log?last=5").json(200)["messages"][0]["sequence"], 197);
}

#[test]
fn the_last_messages_are_counted_without_erased_ones() {
    let node = Node::start();
    node.ok("room create ops.log --plaintext");
    for text in ["one", "two", "three"] {
        node.ok(&format!("pub ops.log {text}"));
    }
    node.ok("room erase ops.log 3 --yes");

    let page = Gate::start(&node, "").get("/rooms/ops.log?last=2").json(200);
    let texts: Vec<_> = page["messages"].as_array().unwrap().iter().map(|message| &message["text"]).collect();
    assert_eq!(texts, ["one", "two"]);
}

#[test]
fn readers_of_a_room_that_was_created_again_resume_at_its_beginning() {
    let node = Node::start();
    let gate = Gate::start(&node, "");
    let fill = || ["room create log --plaintext", "pub log one", "pub log two"].map(|command| node.ok(command));
    fill();
    let page = gate.get("/rooms/log?from=latest&wait=100ms").json(200);
    let next_page = format!("/rooms/log?from={}", page["next_position"].as_str().unwrap());
    gate.get(&next_page).json(200);
    let seen = read_until(&mut gate.events("/rooms/log?last=1", ""), "data: ");
    let id = seen.lines().rev().find_map(|line| line.strip_prefix("id: ")).unwrap();
    node.ok("room remove log --yes");
    fill();
    // The gate trusts a lookup for one second.
    std::thread::sleep(Duration::from_millis(1_100));

    let answer = gate.send("GET", "/rooms/log", &[("accept", "text/event-stream"), ("last-event-id", id)], b"");
    assert!(answer.body.contains("-0\nevent: error\n"), "{}", answer.body);
    let answer = gate.get(&next_page);
    assert!(answer.body.contains("OUT_OF_RANGE") && answer.body.contains("from=1"), "{}", answer.body);
}

#[test]
fn positions_protect_readers_of_a_gate_that_never_saw_the_earlier_room() {
    let node = Node::start();
    node.room("log", "old1 old2");
    let printed: serde_json::Value = serde_json::from_str(&node.ok("sub log --last 1 --until-end --json")).unwrap();
    let stale = printed["position"].as_str().unwrap();
    node.ok("room remove log --yes");
    node.room("log", "new1 new2 new3");
    let gate = Gate::start(&node, "");
    let resume = |id: &str| read_until(&mut gate.events("/rooms/log", &format!("last-event-id: {id}\r\n")), "data: ");
    let last_id = |seen: &str| seen.lines().rev().find_map(|line| line.strip_prefix("id: ")).unwrap().to_owned();

    let refused = resume(stale);
    assert!(refused.contains("event: error"), "{refused}");
    let first = resume(&last_id(&refused));
    assert!(first.contains("new1") && resume(&last_id(&first)).contains("new2"), "{first}");

    gate.get(&format!("/rooms/log?from={stale}")).json(416);
    let page = gate.get("/rooms/log?limit=1").json(200);
    assert_eq!(page["messages"][0]["position"], last_id(&first));
    let next = gate.get(&format!("/rooms/log?from={}", page["next_position"].as_str().unwrap())).json(200);
    assert_eq!(next["messages"][0]["sequence"], 2);

    let job = gate.post("/rooms/log/consumers/w/fetch", "").json(200)["messages"][0]["position"].clone();
    gate.post("/rooms/log/consumers/w/settle", &format!(r#"{{"done": ["{stale}.1"]}}"#)).json(410);
    gate.post("/rooms/log/consumers/w/settle", &format!(r#"{{"done": [{job}]}}"#)).json(200);
}

/// The position of a message in a room that does not exist.
const FOREIGN: &str = "01010101010101010101010101010101-0-1";

#[test]
fn other_content_under_its_key_does_not_finish_an_interrupted_batch() {
    let node = Node::start();
    node.ok("device add --out laptop.identity && u room create sealed");
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let profile = Profile::load(&node.path().join("config/unibus/profiles/dev.json")).unwrap();
        let laptop = Identity::load(&node.path().join("laptop.identity")).unwrap();
        let bus = Unibus::from_identity(laptop, &profile.ca, profile.nodes).await.unwrap().keys_in_memory();
        // The nodes refuse the second line, which leaves the batch as a killed gate would.
        let line = |text: &'static str| Message::new(text).header("unibus-gate", "all");
        let lines = vec![line("a"), line("b").header("unibus-reply-to", FOREIGN), line("c")];
        bus.publisher("sealed").await.unwrap().send_batch("gate/all/k", lines).await.unwrap_err();
    });
    let gate = Gate::start(&node, "");
    let post = |body: &[u8]| gate.send("POST", "/rooms/sealed?lines", &[("idempotency-key", "k")], body);

    for other in ["x", "x\ny", "x\ny\nz"] {
        assert_eq!(post(other.as_bytes()).code(422), "ID_REUSED");
    }
    assert_eq!(gate.send("PUT", "/rooms/sealed/files/f", &[("idempotency-key", "k")], b"x").code(422), "ID_REUSED");

    for is_duplicate in [false, true] {
        let retry = post(b"a\nb\nc").json(200);
        assert_eq!((&retry["duplicate"], &retry["content"]), (&is_duplicate.into(), &"same".into()));
        assert_eq!([&retry["sequence"], &retry["last_sequence"]], [1, 3]);
    }
    assert_eq!(node.ok("sub sealed --from earliest --until-end --raw"), "abc");
}

#[test]
fn lines_that_fill_a_room_are_reported_as_partly_stored() {
    let node = Node::start();
    node.ok("policy quota 'full.*' --room-bytes 60KiB");
    let gate = Gate::start(&node, "");
    let lines = format!("{}\n", "x".repeat(1_000)).repeat(2_000);
    let keyed: &[(&str, &str)] = &[("idempotency-key", "many")];

    for (room, flags, headers, retry) in [("a", "", &keyed[..0], "never"), ("b", " --plaintext", keyed, "same_id")] {
        node.ok(&format!("room create full.{room} --retain work{flags}"));
        let refusal = gate.send("POST", &format!("/rooms/full.{room}?lines"), headers, lines.as_bytes()).json(507);
        assert_eq!(refusal["happened"], "partly", "{refusal}");
        assert_eq!(refusal["retry"], retry, "{refusal}");
        assert!(refusal["message"].as_str().unwrap().contains("start a worker if it has no consumer"), "{refusal}");
    }
}

#[test]
fn a_file_that_can_never_fit_is_too_large() {
    let node = Node::start();
    node.ok("room create limited");
    node.ok("policy quota limited --room-bytes 2KiB");
    node.ok("room create short --retain-bytes 2");
    let gate = Gate::start(&node, "");

    let refusal = gate.send("PUT", "/rooms/limited/files/x", &[], b"abc").json(413);
    assert!(refusal["message"].as_str().unwrap().contains("bytes with the overhead"), "{refusal}");
    assert_eq!(gate.send("PUT", "/rooms/short/files/x", &[], b"abc").code(429), "QUOTA_EXCEEDED");
}
