//! Tests of keys, locks and schedules through the gate.

use std::fs;

use serde_json::{Value, json};
use unibus_client::Unibus;
use unibus_client::proto::files::{Identity, Profile};
use unibus_client::proto::subject::Subject;
use unibus_client::proto::v1::RoomPolicy;

use crate::gate::http::{Answer, Gate, request};
use crate::node::{Node, read_until, until};

pub const ALL_RIGHTS: &str =
    "--read-keys '>' --write-keys '>' --locks '>' --schedules '>' --publish '>' --subscribe '>'";

/// A gate whose token has all rights, and the encrypted room `ops`.
pub fn start() -> (Node, Gate) {
    let node = Node::start();
    node.ok("room create ops");
    let mut gate = Gate::start(&node, "origins = ['https://board.example.org']");
    gate.token = add_token(&node, &gate, "state", ALL_RIGHTS);
    (node, gate)
}

/// Creates a token, and waits until the gate knows it.
pub fn add_token(node: &Node, gate: &Gate, name: &str, rights: &str) -> String {
    let token = node.ok(&format!("gate token {name} {rights}")).trim().to_owned();
    until("the gate knows the token", || (send_as(gate, &token, "GET", "/rooms/ops").status != 401).then_some(()));
    token
}

fn send_as(gate: &Gate, token: &str, method: &str, path: &str) -> Answer {
    request(&gate.address, method, path, &[("authorization", &format!("Bearer {token}"))], b"").unwrap()
}

fn put(gate: &Gate, path: &str, value: &str) -> Answer {
    gate.send("PUT", path, &[], value.as_bytes())
}

fn etag(answer: &Answer) -> Option<&str> {
    answer.head.lines().find_map(|line| line.strip_prefix("etag: "))
}

/// The entries of a list, whose answer comes in chunks.
fn entries(gate: &Gate, path: &str) -> Vec<Value> {
    let answer = gate.get(path);
    let body = answer.body.split("\r\n").skip(1).step_by(2).collect();
    Answer { body, ..answer }.json(200)["entries"].as_array().unwrap().clone()
}

#[test]
fn a_byte_range_does_not_replace_a_value() {
    let (node, gate) = start();
    put(&gate, "/rooms/ops/keys/mode", "whole");

    let refused = gate.send("PUT", "/rooms/ops/keys/mode", &[("content-range", "bytes 0-0/5")], b"W");

    assert_eq!(refused.code(400), "INVALID");
    assert_eq!(node.ok("kv get ops mode").trim(), "whole");
}

#[test]
fn keys_of_an_encrypted_room_follow_the_conditions_of_http() {
    let (_node, gate) = start();
    let key = "/rooms/ops/keys/db/password";
    let send = |method: &str, name: &str, tags: &str| gate.send(method, key, &[(name, tags)], b"");
    assert_eq!(gate.get(key).code(404), "KEY_NOT_FOUND");
    let absent = send("PUT", "if-match", "*");
    assert_eq!((&*absent.code(412), etag(&absent)), ("CONDITION_FAILED", None));

    let created = gate.send("PUT", key, &[("if-none-match", "*")], b"<script>alert(1)</script>");
    let first = etag(&created).unwrap();
    assert_eq!(first, format!("\"{}\"", created.json(201)["revision"]));
    let read = gate.send("GET", key, &[("origin", "https://board.example.org")], b"");
    assert_eq!((&*read.body, etag(&read)), ("<script>alert(1)</script>", Some(first)));
    for line in ["application/octet-stream", "nosniff", "attachment", "sandbox", "no-store", "retry-after, etag"] {
        assert!(read.head.contains(line), "{line}: {read:?}");
    }
    let unchanged = send("GET", "if-none-match", &format!("\"1\", W/{first}"));
    assert_eq!((unchanged.status, etag(&unchanged), &*unchanged.body), (304, Some(first), ""));
    assert_eq!(send("GET", "if-none-match", "\"1\"").status, 200);

    let weak = format!("W/{first}");
    for (method, name, tags) in [
        ("PUT", "if-none-match", "*"),
        ("PUT", "if-none-match", first),
        ("PUT", "if-match", "\"1\""),
        ("PUT", "if-match", &weak),
        ("DELETE", "if-match", "\"1\""),
        ("GET", "if-match", "\"1\""),
    ] {
        let refused = send(method, name, tags);
        assert_eq!((&*refused.code(412), etag(&refused)), ("CONDITION_FAILED", Some(first)), "{method} {name} {tags}");
        assert_eq!(refused.json(412)["revision"], created.json(201)["revision"]);
    }
    send("PUT", "if-match", &format!("\"1\", {first}")).json(200);
    assert_eq!(send("PUT", "if-match", first).status, 412);
    send("PUT", "if-none-match", first).json(200);
    let last = send("PUT", "if-match", "*");
    assert_eq!(send("DELETE", "if-match", etag(&last).unwrap()).json(200)["deleted"], true);
    assert_eq!(gate.send("DELETE", key, &[], b"").json(200)["deleted"], false);

    gate.send("PUT", "/rooms/ops/keys/ban/a%20b", &[], b"\xff").json(200);
    assert_eq!(put(&gate, "/rooms/ops/keys/other?ttl=keep", "x").code(412), "CONDITION_FAILED");
    let expires = put(&gate, "/rooms/ops/keys/other?ttl=1h", "x").json(200)["expires"].clone();
    assert_eq!(put(&gate, "/rooms/ops/keys/other?ttl=keep", "y").json(200)["expires"], expires);
    assert!(put(&gate, "/rooms/ops/keys/ban/c?ttl=1s", "x").json(200)["expires"].is_string());
    until("the key has expired", || (gate.get("/rooms/ops/keys/ban/c").status == 404).then_some(()));
    let [listed] = &entries(&gate, "/rooms/ops/keys?prefix=ban/")[..] else { panic!("one key is left") };
    assert_eq!((&listed["name"], &listed["base64"]), (&json!("ban/a b"), &json!("/w==")));
}

#[test]
fn callers_that_compare_and_set_lose_no_update() {
    let (_node, gate) = start();
    let key = "/rooms/ops/keys/counter";
    put(&gate, key, "0").json(200);
    let increment = || {
        let read = gate.get(key);
        let next = (read.body.parse::<u32>().unwrap() + 1).to_string();
        let status = gate.send("PUT", key, &[("if-match", etag(&read).unwrap())], next.as_bytes()).status;
        assert!(status == 200 || status == 412, "{status}");
        (status == 200).then_some(())
    };

    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..5).for_each(|_| until("an increment", increment)));
        }
    });

    assert_eq!(gate.get(key).body, "20");
}

/// The id that ends the event with a word, and all text up to there.
fn event_with(events: &mut impl std::io::BufRead, word: &str) -> (String, String) {
    let seen = read_until(events, word) + &read_until(events, "id: ");
    (seen.lines().last().unwrap()["id: ".len()..].to_owned(), seen)
}

#[test]
fn a_watch_begins_with_a_snapshot_and_resumes_without_a_gap() {
    let (node, mut gate) = start();
    let path = "/rooms/ops/keys?prefix=a";
    put(&gate, "/rooms/ops/keys/a1", "one").json(200);
    let mut events = gate.events(path, "");
    assert!(event_with(&mut events, "\"one\"").1.contains("event: snapshot"));
    put(&gate, "/rooms/ops/keys/b", "unselected").json(200);
    put(&gate, "/rooms/ops/keys/a2", "two\n\nevent: forged").json(200);
    let (id, seen) = event_with(&mut events, "two");
    assert!(seen.contains("event: put") && !seen.contains("unselected") && !seen.contains("\nevent: forged"), "{seen}");

    gate.kill_and_restart(&node);
    gate.send("DELETE", "/rooms/ops/keys/a1", &[], b"").json(200);
    let resume = format!("last-event-id: {id}\r\n");
    let mut events = gate.events(path, &resume);
    let (_, seen) = event_with(&mut events, "\"a1\"");
    assert!(seen.contains("event: removed") && !seen.contains("snapshot") && !seen.contains("two"), "{seen}");

    // The keys of a room that is created again replace those that the reader knows.
    node.ok("room remove ops --yes && u room create ops");
    read_until(&mut events, "event: error");
    put(&gate, "/rooms/ops/keys/a3", "three").json(200);
    let mut events = gate.events(path, &resume);
    let (_, seen) = event_with(&mut events, "\"three\"");
    assert!(seen.contains("event: snapshot") && !seen.contains("two"), "{seen}");

    // A stream ends when its token loses the right.
    let file = node.path().join("gate.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("read_keys = [\">\"]", "")).unwrap();
    until("the gate has read its file", || (gate.get(path).status == 403).then_some(()));
    put(&gate, "/rooms/ops/keys/a4", "four").json(200);
    assert!(!read_until(&mut events, "FORBIDDEN").contains("four"));
}

#[test]
fn a_lock_lasts_only_while_its_caller_renews_it() {
    let (_node, gate) = start();
    let lock = "/rooms/ops/locks/deploy";
    let with_token =
        |method: &str, token: &Value| gate.send(method, &format!("{lock}?fencing_token={token}"), &[], b"");
    let write =
        |token: &Value| put(&gate, &format!("/rooms/ops/keys/version?fence=deploy={token}"), &token.to_string());
    let first = &gate.post(&format!("{lock}?ttl=10s"), "host-1").json(200)["fencing_token"];
    assert_eq!(gate.post(lock, "").code(409), "LOCK_HELD");
    let before = &entries(&gate, "/rooms/ops/locks")[0];
    assert_eq!((&before["fencing_token"], &before["text"]), (first, &json!("host-1")));
    write(first).json(200);
    with_token("PUT", first).json(200);
    assert!(entries(&gate, "/rooms/ops/locks")[0]["expires"].as_str() > before["expires"].as_str());

    // The gate keeps running, and the lock expires nevertheless.
    let second = &gate.post(&format!("{lock}?wait=60s&ttl=5m"), "").json(200)["fencing_token"];
    assert!(second.as_u64() > first.as_u64());
    for answer in [write(first), with_token("PUT", first), with_token("DELETE", first)] {
        assert_eq!(answer.code(409), "LOCK_LOST");
    }
    write(second).json(200);
    with_token("DELETE", second).json(200);
    assert!(entries(&gate, "/rooms/ops/locks").is_empty());
}

#[test]
fn a_schedule_publishes_under_the_name_of_its_token() {
    let (_node, gate) = start();
    let nightly = "/rooms/ops/schedules/nightly";
    assert!(put(&gate, &format!("{nightly}?cron=30+2+*+*+*"), "back up").json(200)["next"].is_string());
    assert_eq!(gate.send("PUT", &format!("{nightly}?every=1h"), &[("if-none-match", "*")], b"").status, 412);
    let listed = &entries(&gate, "/rooms/ops/schedules")[0];
    assert_eq!([&listed["cron"], &listed["zone"], &listed["text"]], ["30 2 * * *", "UTC", "back up"]);
    let single = gate.get(nightly);
    assert_eq!(single.json(200)["text"], "back up");
    assert_eq!(etag(&single), Some(&*format!("\"{}\"", listed["revision"])));
    assert_eq!(gate.send("DELETE", nightly, &[], b"").json(200)["deleted"], true);
    assert_eq!(gate.get(nightly).code(404), "SCHEDULE_NOT_FOUND");

    gate.send("PUT", "/rooms/ops/schedules/soon?in=200ms", &[("message-kind", "reminder")], b"wake up").json(200);

    let message = &gate.get("/rooms/ops?wait=60s").json(200)["messages"][0];
    assert_eq!(message["text"], "wake up", "{message}");
    for (name, value) in [("unibus-gate", "state"), ("kind", "reminder"), ("unibus-schedule", "soon")] {
        assert!(message["headers"].as_array().unwrap().contains(&json!({ "name": name, "value": value })), "{message}");
    }
    assert!(entries(&gate, "/rooms/ops/schedules").is_empty());
}

#[test]
fn each_request_for_state_takes_its_own_right() {
    let (node, gate) = start();
    let requests = [
        ("read-keys", "GET", "keys"),
        ("read-keys", "GET", "keys/a"),
        ("write-keys", "PUT", "keys/a"),
        ("write-keys", "DELETE", "keys/a"),
        ("locks", "GET", "locks"),
        ("locks", "POST", "locks/a"),
        ("locks", "PUT", "locks/a?fencing_token=1"),
        ("locks", "DELETE", "locks/a?fencing_token=1"),
        ("schedules", "GET", "schedules"),
        ("schedules", "GET", "schedules/a"),
        ("schedules", "DELETE", "schedules/a"),
        ("schedules and publish", "PUT", "schedules/a?in=1h"),
    ];
    let rights = ["publish", "subscribe", "read-keys", "write-keys", "locks", "schedules"];
    let tokens = rights.map(|right| node.ok(&format!("gate token {right} --{right} ops")).trim().to_owned());
    let elsewhere = add_token(&node, &gate, "elsewhere", &ALL_RIGHTS.replace("'>'", "dev"));

    for (needed, method, path) in requests {
        let path = format!("/rooms/ops/{path}");
        for (right, token) in rights.iter().zip(&tokens) {
            assert_eq!(
                send_as(&gate, token, method, &path).status == 403,
                *right != needed,
                "{right}: {method} {path}"
            );
        }
        assert_eq!(send_as(&gate, &elsewhere, method, &path).code(403), "FORBIDDEN");
        assert_eq!(send_as(&gate, "unknown", method, &path).code(401), "UNAUTHENTICATED");
    }
}

#[test]
fn bad_requests_for_state_name_their_cause_and_change_nothing() {
    let (node, gate) = start();
    node.ok("room create live --plaintext --ephemeral");
    let long = format!("ops/keys/{}", "n".repeat(256));
    for (method, path, header, words) in [
        ("PUT", &*long, None, "found 256 bytes"),
        ("PUT", "ops/keys/a%0Ab", None, "control characters"),
        ("PUT", "ops/keys/%ff", None, "UTF-8"),
        ("PUT", "ops/keys/a?ttl=0s", None, "above zero"),
        ("PUT", "ops/keys/a?tll=1h", None, "is not known here"),
        ("PUT", "ops/keys/a?fence=deploy", None, "LOCK=NUMBER"),
        ("PUT", "ops/keys/a", Some(("if-match", "7")), "with their quotes"),
        ("PUT", "ops/keys/a", Some(("idempotency-key", "k")), "take no Idempotency-Key"),
        ("PUT", "live/keys/a", None, "is ephemeral"),
        ("POST", "ops/locks/a?ttl=1s", None, "expected 10s to 300s"),
        ("POST", "ops/locks/a", Some(("if-match", "*")), "locks take no"),
        ("DELETE", "ops/locks/a", None, "is missing"),
        ("PUT", "ops/schedules/a", None, "found no time"),
        ("PUT", "ops/schedules/a?in=1h&every=1h", None, "several times"),
        ("PUT", "ops/schedules/a?at=14:00", None, "with its offset"),
        ("PUT", "ops/schedules/a?every=1h&zone=UTC", None, "without a cron expression"),
        ("PUT", "ops/schedules/a?cron=0+0+30+2+*", None, "never fire"),
        ("PUT", "ops/schedules/a?cron=0+0+*+*+*&zone=Mars/Gale", None, "is unknown"),
        ("PUT", "ops/schedules/a?in=1h", Some(("message-unibus-due", "1")), "reserved"),
    ] {
        let refused = gate.send(method, &format!("/rooms/{path}"), header.as_slice(), b"").json(400);
        assert!(refused["message"].as_str().unwrap().contains(words), "{path}: {refused}");
    }
    let resumed = [("accept", "text/event-stream"), ("last-event-id", "7")];
    assert_eq!(gate.send("GET", "/rooms/ops/keys", &resumed, b"").code(400), "INVALID");
    assert_eq!(gate.send("PUT", "/rooms/ops/keys/a", &[("content-length", "65537")], b"").code(413), "INVALID");
    assert_eq!(gate.get("/rooms/missing/keys/a").code(404), "ROOM_NOT_FOUND");

    for kind in ["keys", "locks", "schedules"] {
        assert!(entries(&gate, &format!("/rooms/ops/{kind}")).is_empty(), "{kind}");
    }
    let largest = "v".repeat(64 << 10);
    put(&gate, "/rooms/ops/keys/a", &largest).json(200);
    assert_eq!(gate.get("/rooms/ops/keys/a").body, largest);
}

#[test]
fn a_value_from_before_the_encryption_is_unreadable_and_not_missing() {
    let (node, gate) = start();
    node.ok("room create old --plaintext");
    let written = put(&gate, "/rooms/old/keys/a", "clear");

    let profile = Profile::load(&node.path().join("config/unibus/profiles/dev.json")).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let identity = Identity::load(&profile.identity).unwrap();
        let bus = Unibus::from_identity(identity, &profile.ca, profile.nodes).await.unwrap().keys_in_memory();
        let encrypt = |policy| RoomPolicy { encrypt: true, ..policy };
        bus.client().update_room_policy("old".parse::<Subject>().unwrap(), encrypt).await.unwrap();
    });
    node.ok("room update old --keyrings");

    let refused = until("the gate has seen it", || Some(gate.get("/rooms/old/keys/a")).filter(|it| it.status != 200));
    assert_eq!((&*refused.code(502), etag(&refused)), ("NOT_ENCRYPTED", etag(&written)));
    assert_eq!(entries(&gate, "/rooms/old/keys")[0]["unreadable"], "NOT_ENCRYPTED");
    put(&gate, "/rooms/old/keys/a", "sealed").json(200);
    assert_eq!(gate.get("/rooms/old/keys/a").body, "sealed");
}

#[test]
fn a_repeated_put_does_not_bring_a_removed_schedule_back() {
    let (node, gate) = start();
    let put = || gate.send("PUT", "/rooms/ops/schedules/s?in=1h", &[("idempotency-key", "k")], b"x").json(200);
    let first = put();
    node.ok("schedule remove ops s");

    let again = put();
    assert_eq!((&again["revision"], &again["duplicate"]), (&first["revision"], &true.into()));
    assert_eq!(node.ok("schedule list ops"), "");
}

#[test]
fn other_times_under_a_used_key_are_other_content() {
    let (_node, gate) = start();
    let times = [
        "in=1h",
        "every=1h",
        "every=2h",
        "at=2099-01-01T00:00:00Z",
        "at=2099-01-02T00:00:00Z",
        "cron=@daily",
        "cron=@weekly",
        "cron=@daily&zone=Europe/Berlin",
    ];
    for first in times {
        let put = |when: &str| {
            gate.send("PUT", &format!("/rooms/ops/schedules/s?{when}"), &[("idempotency-key", first)], b"x")
        };
        put(first).json(200);
        for second in times {
            assert_eq!(put(second).status, if second == first { 200 } else { 422 }, "{first} {second}");
            let kept = put(&format!("{second}&keep_first=true")).json(200);
            assert_eq!(kept["content"], if second == first { "same" } else { "different" }, "{first} {second}");
        }
    }
}

#[test]
fn a_past_time_is_accepted_with_a_warning() {
    let (node, gate) = start();
    let late = put(&gate, "/rooms/ops/schedules/late?at=2020-01-01T00:00:00Z", "late").json(200);
    assert!(late["warnings"][0].as_str().unwrap().contains("published at once"), "{late}");
    assert_eq!(node.ok("sub ops --from earliest --count 1 --raw"), "late");
}
