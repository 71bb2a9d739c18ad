//! Tests of outgoing webhooks.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::Value;

use crate::gate::hooks::{hook, secret, sign};
use crate::gate::http::Gate;
use crate::node::{Node, PATIENCE, until};

/// A request that a receiver has got.
struct Post {
    at: Instant,
    head: String,
    body: String,
}

impl Post {
    fn header(&self, name: &str) -> &str {
        let value = self.head.lines().find_map(|line| line.strip_prefix(&format!("{name}: ")));
        value.unwrap_or_else(|| panic!("{name}: {}", self.head))
    }
}

/// A server that answers posts as it is told, and then with 200.
struct Receiver {
    address: String,
    posts: mpsc::Receiver<Post>,
}

impl Receiver {
    /// Each answer is a status line, which headers, an empty line and a body may follow.
    fn start(answers: &'static [&str]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (sender, posts) = mpsc::channel();
        std::thread::spawn(move || {
            for (number, stream) in listener.incoming().enumerate() {
                let mut stream = BufReader::new(stream.unwrap());
                let mut post = Post { at: Instant::now(), head: String::new(), body: String::new() };
                while !post.head.ends_with("\r\n\r\n") {
                    assert!(stream.read_line(&mut post.head).unwrap() > 0);
                }
                let length = post.header("content-length").parse().unwrap();
                stream.by_ref().take(length).read_to_string(&mut post.body).unwrap();

                let answer = answers.get(number).unwrap_or(&"200 OK");
                let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((answer, ""));
                let length = body.len();
                let answer = format!("HTTP/1.1 {head}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}");
                stream.get_mut().write_all(answer.as_bytes()).unwrap();
                if sender.send(post).is_err() {
                    return;
                }
            }
        });
        Self { address, posts }
    }

    fn next(&self) -> Post {
        self.posts.recv_timeout(PATIENCE).unwrap()
    }

    fn bodies<const N: usize>(&self) -> [String; N] {
        std::array::from_fn(|_| self.next().body)
    }

    /// A forward from `ops.alerts` to this receiver.
    fn forward(&self, format: &str) -> String {
        let url = format!("http://{}/chat", self.address);
        format!("[[forward]]\nname = 'a'\nroom = 'ops.alerts'\nurl = '{url}'\nformat = '{format}'\n")
    }
}

/// Starts a gate, and waits for the consumer of its forward.
fn forwarding(node: &Node, forward: &str) -> Gate {
    let gate = Gate::start(node, forward);
    gate.reports(r#"unibus_gate_forward_paused{forward="a"} 0"#);
    gate
}

fn node_with_room() -> Node {
    let node = Node::start();
    node.ok("room create ops.alerts");
    node
}

fn consumer(node: &Node) -> Value {
    serde_json::from_str::<Value>(&node.ok("consumer list ops.alerts --json")).unwrap()["consumers"][0].clone()
}

#[test]
fn a_post_is_signed_and_has_the_credentials_and_headers_of_its_forward() {
    let node = node_with_room();
    secret(&node);
    let receiver = Receiver::start(&["500 x"]);
    let forward = receiver.forward("chat").replace("http://", "http://bot:p%40ss@").replace("/chat", "?key=1");
    let gate = forwarding(&node, &format!("{forward}secret_file = 'hook.secret'\nheaders = {{ X-Title = 'ops' }}"));

    gate.post("/rooms/ops.alerts", "disk <!channel>").json(200);

    let [first, post] = [receiver.next(), receiver.next()];
    assert_eq!(first.header("webhook-id"), post.header("webhook-id"), "the same message again");
    assert!(post.head.starts_with("POST /?key=1 HTTP/1.1\r\n"), "{}", post.head);
    assert_eq!((post.header("host"), post.header("x-title")), (&*receiver.address, "ops"));
    assert_eq!(post.header("authorization"), format!("Basic {}", BASE64.encode("bot:p@ss")));
    assert_eq!(post.body, r#"{"text":"disk &lt;!channel&gt;"}"#);
    let signed = format!("{}.{}.{}", post.header("webhook-id"), post.header("webhook-timestamp"), post.body);
    assert_eq!(post.header("webhook-signature"), format!("v1,{}", BASE64.encode(sign(signed.as_bytes()))));
    until("it is done", || (consumer(&node)["unacked"] == 0).then_some(()));
}

#[test]
fn a_failing_receiver_pauses_the_whole_forward() {
    let node = node_with_room();
    let receiver = Receiver::start(&["503 x", "429 x\r\nretry-after: 2", "302 x\r\nlocation: /other"]);
    let gate = forwarding(&node, &receiver.forward("body"));

    gate.post("/rooms/ops.alerts?lines", "FIRING\nRESOLVED").json(200);

    let posts = [(); 5].map(|()| receiver.next());
    assert_eq!(posts.each_ref().map(|post| &*post.body), ["FIRING", "FIRING", "FIRING", "FIRING", "RESOLVED"]);
    assert!(posts[2].at - posts[1].at >= Duration::from_secs(2));
    assert!(posts[3].head.starts_with("POST /chat "), "no redirect is followed");
    gate.reports(r#"unibus_gate_forward_posts_total{forward="a",outcome="failed"} 3"#);
}

#[test]
fn a_forward_posts_waiting_jobs_although_its_user_may_add_no_filter() {
    let node = Node::start();
    node.ok("room create ops.alerts --retain work && u pub ops.alerts waiting");
    let filled = node.shell("for n in $(seq 64); do u consumer put \"other$n.>\" w || exit; done");
    assert_eq!(filled.code, Some(0), "{filled:?}");
    assert!(node.shell("u consumer put 'more.>' w").err.contains("QUOTA_EXCEEDED"));
    let receiver = Receiver::start(&[]);

    let gate = forwarding(&node, &receiver.forward("body"));
    gate.post("/rooms/ops.alerts", "new").json(200);

    assert_eq!(receiver.next().body, "waiting");
    assert_eq!(receiver.next().body, "new");
}

#[test]
fn the_successor_of_a_killed_gate_keeps_the_order() {
    let node = node_with_room();
    let receiver = Receiver::start(&["429 x\r\nretry-after: 600"]);
    let mut gate = forwarding(&node, &receiver.forward("body"));
    gate.post("/rooms/ops.alerts", "one").json(200);
    assert_eq!(receiver.next().body, "one");
    gate.post("/rooms/ops.alerts?lines", "two\nthree").json(200);

    gate.kill_and_restart(&node);

    assert_eq!(receiver.bodies(), ["one", "two", "three"]);
}

#[test]
fn a_message_that_is_too_large_is_a_dead_letter_and_a_gone_receiver_gets_no_more() {
    let node = node_with_room();
    let receiver = Receiver::start(&["413 x", "410 x"]);
    let gate = forwarding(&node, &receiver.forward("body"));
    gate.post("/rooms/ops.alerts?lines", "bad\none\ntwo").json(200);
    assert_eq!(receiver.bodies(), ["bad", "one"]);
    gate.logs("410 Gone");
    gate.reports(r#"unibus_gate_forward_paused{forward="a"} 1"#);
    assert_eq!(consumer(&node)["dead"], 1);

    let other = Receiver::start(&[]);
    let file = node.path().join("gate.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.replace(&receiver.address, &other.address)).unwrap();

    assert_eq!(other.bodies(), ["one", "two"]);
    node.ok("consumer dead retry ops.alerts gate-a");
    assert_eq!(other.bodies(), ["bad"]);
    assert!(receiver.posts.try_recv().is_err());
}

#[test]
fn a_large_delivery_is_posted_with_its_content_and_signatures() {
    let node = Node::start();
    node.ok("room create ops.alerts --retain work");
    secret(&node);
    let receiver = Receiver::start(&["503 x"]);
    let forward = format!("{}hook = 'forge'\nsecret_file = 'hook.secret'", receiver.forward("body"));
    let gate = forwarding(&node, &(hook("forge", "github", "ops.alerts") + &forward));
    let body = "0123456789".repeat(120_000);
    let signature = format!("sha256={}", hex::encode(sign(body.as_bytes())));

    let headers = [("x-hub-signature-256", &*signature), ("content-type", "application/json")];
    gate.send("POST", "/hooks/forge", &headers, body.as_bytes()).json(200);

    for post in [receiver.next(), receiver.next()] {
        assert!(post.body == body, "{} bytes", post.body.len());
        assert_eq!(headers.map(|(name, _)| (name, post.header(name))), headers);
        let signed = format!("{}.{}.{body}", post.header("webhook-id"), post.header("webhook-timestamp"));
        assert_eq!(post.header("webhook-signature"), format!("v1,{}", BASE64.encode(sign(signed.as_bytes()))));
    }
    until("it is done", || (consumer(&node)["unacked"] == 0).then_some(()));
    assert_eq!(consumer(&node)["dead"], 0);
}

#[test]
fn a_message_as_json_has_the_content_of_its_file() {
    let node = node_with_room();
    let receiver = Receiver::start(&[]);
    let gate = forwarding(&node, &receiver.forward("message"));

    gate.send("PUT", "/rooms/ops.alerts/files/report.txt", &[], b"the report").json(200);

    let message: Value = serde_json::from_str(&receiver.next().body).unwrap();
    assert_eq!([&message["file"]["name"], &message["text"]], ["report.txt", "the report"]);
}

#[test]
fn a_file_that_a_chat_only_names_stays_in_its_queue() {
    let node = Node::start();
    node.ok("room create ops.alerts --retain work");
    let receiver = Receiver::start(&[]);
    let gate = forwarding(&node, &receiver.forward("ntfy"));

    let stored = gate.send("PUT", "/rooms/ops.alerts/files/report.txt", &[], b"the report").json(200);
    gate.post("/rooms/ops.alerts", "after").json(200);

    assert_eq!(receiver.bodies(), ["File report.txt (10 B)", "after"]);
    assert_eq!(consumer(&node)["dead"], 1);
    assert_eq!(gate.get(&format!("/rooms/ops.alerts/files/{}", stored["sequence"])).body, "the report");
}

#[test]
fn a_room_that_is_created_again_is_posted_from_its_first_message_with_other_ids() {
    let node = node_with_room();
    let receiver = Receiver::start(&[]);
    let mut gate = forwarding(&node, &receiver.forward("body"));
    let replace_room = |text: &str| {
        node.ok(&format!("room remove ops.alerts --yes && u room create ops.alerts && u pub ops.alerts {text}"))
    };
    node.ok("pub ops.alerts old");
    let old = receiver.next();

    replace_room("running");
    let new = receiver.next();
    assert_eq!(new.body, "running");
    assert_ne!(new.header("webhook-id"), old.header("webhook-id"));

    gate.kill();
    replace_room("stopped");
    gate.restart(&node);
    assert_eq!(receiver.next().body, "stopped");

    gate.kill();
    node.ok("consumer remove ops.alerts gate-a");
    replace_room("removed");
    assert_eq!(consumer(&node), Value::Null, "a removed consumer does not come back");
}

#[test]
fn a_forward_whose_consumer_is_removed_goes_on_at_its_place() {
    let node = node_with_room();
    let receiver = Receiver::start(&["200 OK", "503 busy\r\nretry-after: 6"]);
    let gate = forwarding(&node, &receiver.forward("body"));
    node.ok("pub ops.alerts one && u pub ops.alerts two");
    assert_eq!(receiver.bodies(), ["one", "two"]);

    node.ok("consumer remove ops.alerts gate-a --yes && u pub ops.alerts three");

    gate.logs("is created again");
    let mut bodies = std::iter::repeat_with(|| receiver.next().body);
    assert_eq!(bodies.find(|body| body != "two").unwrap(), "three");
}

#[test]
fn a_changed_forward_inherits_the_place_of_a_removed_consumer() {
    let node = node_with_room();
    let receiver = Receiver::start(&["410 Gone"]);
    let gate = forwarding(&node, &receiver.forward("body"));
    node.ok("pub ops.alerts one && u pub ops.alerts two");
    gate.logs("410 Gone");

    node.ok("consumer remove ops.alerts gate-a --yes && sed -i s,/chat,/talk, gate.toml");

    assert_eq!(receiver.bodies(), ["one", "one", "two"]);
}

#[test]
fn a_forward_that_is_added_without_its_secret_keeps_its_messages() {
    let node = node_with_room();
    let receiver = Receiver::start(&[]);
    let gate = Gate::start(&node, "");
    let config = node.path().join("gate.toml");
    let before = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, format!("{before}\n{}secret_file = 'hook.secret'\n", receiver.forward("body"))).unwrap();
    until("the consumer exists", || consumer(&node).as_object().map(drop));

    node.ok("pub ops.alerts early");
    assert_eq!(gate.post("/rooms/ops.alerts/consumers/gate-a/fetch", "").code(403), "FORBIDDEN");
    secret(&node);

    assert_eq!(receiver.bodies(), ["early"]);
}

#[test]
fn a_gate_that_starts_without_the_consumer_posts_the_backlog() {
    let node = node_with_room();
    node.ok("pub ops.alerts older");
    let receiver = Receiver::start(&[]);
    let mut gate = forwarding(&node, &receiver.forward("body"));

    gate.kill();
    node.ok("pub ops.alerts one && u consumer remove ops.alerts gate-a && u pub ops.alerts two");
    gate.restart(&node);

    assert_eq!(receiver.bodies(), ["one", "two"]);
}

/// Stops a gate, removes its consumer between two messages, and runs `command`. The gate then posts both messages.
fn continues_after_removal_and(command: &str) {
    let node = node_with_room();
    node.ok("pub ops.alerts older");
    let receiver = Receiver::start(&[]);
    let mut gate = forwarding(&node, &receiver.forward("body"));

    gate.kill();
    node.ok("pub ops.alerts one && u consumer remove ops.alerts gate-a && u pub ops.alerts two");
    let ran = node.shell(command);
    assert_eq!(ran.code, Some(0), "{ran:?}");
    gate.restart(&node);

    assert_eq!(receiver.bodies(), ["one", "two"]);
}

#[test]
fn a_gate_that_has_lost_its_disk_and_its_consumer_posts_the_backlog() {
    continues_after_removal_and("find . -name '*.position' -print -delete | grep position");
}

#[test]
fn a_removed_consumer_that_is_put_before_the_gate_starts_keeps_the_backlog() {
    continues_after_removal_and("u consumer put ops.alerts gate-a");
}

#[test]
fn a_new_forward_can_begin_with_the_oldest_message() {
    let node = node_with_room();
    node.ok("pub ops.alerts older");
    let receiver = Receiver::start(&[]);
    let _gate = forwarding(&node, &format!("{}from_earliest = true", receiver.forward("body")));
    assert_eq!(receiver.bodies(), ["older"]);
}

#[test]
fn messages_wait_in_order_while_a_receiver_rejects_everything() {
    let node = node_with_room();
    let receiver = Receiver::start(&["400 x", "422 x", "415 x", "400 x"]);
    let gate = forwarding(&node, &receiver.forward("body"));

    gate.post("/rooms/ops.alerts?lines", "a\nb\nc").json(200);

    assert_eq!(receiver.bodies(), ["a", "a", "a", "a", "a", "b", "c"]);
    assert_eq!(consumer(&node)["dead"], 0);
}

#[test]
fn the_answer_of_a_chat_is_logged_and_kept_as_the_reason_without_secrets() {
    let node = node_with_room();
    let receiver = Receiver::start(&["400 x\r\n\r\nunknown\nhook t0k3n-1", "413 x\r\n\r\nunknown size"]);
    let gate = forwarding(&node, &receiver.forward("discord").replace("/chat", "/chat/t0k3n-1"));

    gate.post("/rooms/ops.alerts", "a").json(200);

    let post = receiver.next();
    assert!(post.head.starts_with("POST /chat/t0k3n-1?wait=true "), "{}", post.head);
    gate.logs(r"400 Bad Request (unknown\nhook [hidden])");
    until("it is a dead letter", || (consumer(&node)["dead"] == 1).then_some(()));
    let dead = node.ok("consumer dead list ops.alerts gate-a");
    assert!(dead.contains("413 Payload Too Large (unknown size)") && !dead.contains("t0k3n-1"), "{dead}");
}

#[test]
fn only_the_deliveries_of_a_hook_get_its_signature() {
    let node = node_with_room();
    secret(&node);
    node.ok("service new other --room ops.alerts");
    let receiver = Receiver::start(&[]);
    let tables = format!("{}{}hook = 'forge'", hook("forge", "github", "ops.alerts"), receiver.forward("body"));
    let gate = forwarding(&node, &tables);

    gate.post("/rooms/ops.alerts", "of a token").json(200);
    let other = node.shell("UNIBUS_CREDENTIALS_FILE=other.credentials u pub ops.alerts x -H unibus-gate:hook/forge");
    assert_eq!(other.code, Some(0), "{other:?}");
    let signature = format!("sha256={}", hex::encode(sign(b"{}")));
    let headers = [("x-hub-signature-256", &*signature), ("x-github-event", "push")];
    gate.send("POST", "/hooks/forge", &headers, b"{}").json(200);

    let post = receiver.next();
    assert_eq!(post.body, "{}");
    assert_eq!(headers.map(|(name, _)| (name, post.header(name))), headers);
    assert_eq!(post.header("x-github-delivery"), post.header("webhook-id"));
    until("the others are dead letters", || (consumer(&node)["dead"] == 2).then_some(()));
}
