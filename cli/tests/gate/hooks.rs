//! Tests of webhooks in both directions, with signatures as the other side computes them.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::sync::mpsc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::hmac;
use serde_json::Value;

use crate::gate::http::{Answer, Gate, request};
use crate::node::{Node, until};

const SECRET: &str = "It's a Secret to Everybody";

fn secret(node: &Node) {
    let path = node.path().join("hook.secret");
    std::fs::write(&path, format!("{SECRET}\n")).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

fn hook(name: &str, kind: &str, room: &str) -> String {
    format!("[[hook]]\nname = '{name}'\nkind = '{kind}'\nroom = '{room}'\nsecret_file = 'hook.secret'\n")
}

fn sign(bytes: &[u8]) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), bytes).as_ref().to_vec()
}

#[test]
fn deliveries_are_stored_once_and_forgeries_never() {
    let node = Node::start();
    node.ok("room create ci.push --plaintext");
    node.ok("room create ci.sealed");
    secret(&node);
    let hooks = [
        hook("forge", "github", "ci.push"),
        hook("sealed", "forgejo", "ci.sealed"),
        hook("alerts", "alertmanager", "ci.push"),
    ];
    let gate = Gate::start(&node, &hooks.concat());
    let body = br#"{"ref":"refs/heads/main"}"#;
    let signature = hex::encode(sign(body));
    let send = |path: &str, headers: &[(&str, &str)], body: &[u8]| -> Answer {
        request(&gate.address, "POST", path, headers, body).unwrap()
    };
    let signed = format!("sha256={signature}");
    let github = [("x-hub-signature-256", &*signed), ("x-github-delivery", "d-1"), ("x-github-event", "push")];
    let first = send("/hooks/forge", &github, body).json(200);
    let again = send("/hooks/forge", &github, body).json(200);
    assert_eq!((&first["duplicate"], &again["duplicate"]), (&false.into(), &true.into()));
    assert_eq!(first["sequence"], again["sequence"]);
    // The id is not signed, so whoever has seen a delivery could repeat it under another one.
    let upper = format!("sha256={}", signature.to_uppercase());
    let replayed = [("x-hub-signature-256", &*upper), ("x-github-delivery", "d-2"), ("x-github-event", "push")];
    assert_eq!(send("/hooks/forge", &replayed, body).json(200)["sequence"], first["sequence"]);
    let forgejo = [("x-forgejo-signature", &*signature), ("x-forgejo-delivery", "d-1")];
    let sealed = send("/hooks/sealed", &forgejo, body).json(200);
    assert_eq!(send("/hooks/sealed", &forgejo, body).json(200)["sequence"], sealed["sequence"]);

    assert_eq!(send("/hooks/forge", &github, b"{}").code(401), "UNAUTHENTICATED");
    assert_eq!(send("/hooks/forge", &[], body).code(401), "UNAUTHENTICATED");
    assert_eq!(send("/hooks/other", &github, body).code(401), "UNAUTHENTICATED");
    assert_eq!(send("/hooks/forge", &[github[0], ("content-length", "99999999")], b"{").code(413), "INVALID");
    let bearer = format!("Bearer {SECRET}");
    send("/hooks/alerts", &[("authorization", &bearer)], b"{\"alerts\":[]}").json(200);
    assert_eq!(send("/hooks/alerts", &[("authorization", "Bearer x")], b"{}").code(401), "UNAUTHENTICATED");

    let stored = gate.get("/rooms/ci.push").json(200);
    let stored = stored["messages"].as_array().unwrap();
    assert_eq!(stored.len(), 2, "{stored:?}");
    assert_eq!(stored[0]["text"].as_str().unwrap().as_bytes(), body);
    assert_eq!(
        (&stored[0]["headers"][0]["value"], &stored[0]["headers"][1]["value"]),
        (&"hook/forge".into(), &"push".into())
    );
    assert_eq!(gate.get("/rooms/ci.sealed").json(200)["messages"].as_array().map(Vec::len), Some(1));
}

/// Answers posts with these statuses, then with 200, and returns them.
fn receiver(statuses: &'static [u16]) -> (String, mpsc::Receiver<(String, Vec<u8>)>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (url, (sender, posts)) = (format!("http://{}/chat", listener.local_addr().unwrap()), mpsc::channel());
    std::thread::spawn(move || {
        for (at, stream) in listener.incoming().enumerate() {
            let mut stream = BufReader::new(stream.unwrap());
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                assert!(stream.read_line(&mut head).unwrap() > 0);
            }
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap().parse().unwrap();
            let mut body = vec![0; length];
            stream.read_exact(&mut body).unwrap();
            let status = statuses.get(at).copied().unwrap_or(200);
            write!(stream.get_mut(), "HTTP/1.1 {status} x\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").unwrap();
            if sender.send((head, body)).is_err() {
                return;
            }
        }
    });
    (url, posts)
}

/// The value of a header in the head of a request.
fn field(head: &str, name: &str) -> String {
    let line = head.lines().find_map(|line| line.strip_prefix(&format!("{name}: ")).map(str::to_owned));
    line.unwrap_or_else(|| panic!("{name}: {head}"))
}

#[test]
fn a_room_that_is_created_again_is_posted_from_its_first_message_with_other_ids() {
    let node = Node::start();
    node.ok("room create ops.alerts --plaintext");
    let (url, posts) = receiver(&[]);
    let _gate =
        Gate::start(&node, &format!("[[forward]]\nname = 'a'\nroom = 'ops.alerts'\nurl = '{url}'\nformat = 'body'"));
    until("its consumer is there", || node.ok("consumer list ops.alerts").contains("gate-a").then_some(()));
    node.ok("pub ops.alerts old");
    let (old, _) = posts.recv_timeout(crate::node::PATIENCE).unwrap();

    node.ok("room remove ops.alerts --yes && u room create ops.alerts --plaintext && u pub ops.alerts new");

    let (new, body) = posts.recv_timeout(crate::node::PATIENCE).unwrap();
    assert_eq!(body, b"new");
    assert_ne!(field(&new, "webhook-id"), field(&old, "webhook-id"));
}

#[test]
fn messages_are_posted_until_they_are_taken() {
    let node = Node::start();
    node.ok("room create ops.alerts --plaintext");
    secret(&node);
    let (url, posts) = receiver(&[500]);
    let forward = format!(
        "[[forward]]\nname = 'chat'\nroom = 'ops.alerts'\nurl = '{url}'\nformat = 'chat'\nsecret_file = 'hook.secret'\n"
    );
    let gate = Gate::start(&node, &forward);
    until("its consumer is there", || node.ok("consumer list ops.alerts").contains("gate-chat").then_some(()));
    gate.post("/rooms/ops.alerts", "disk <!channel>").json(200);
    let (first, _) = posts.recv_timeout(crate::node::PATIENCE).unwrap();
    let (head, body) = posts.recv_timeout(crate::node::PATIENCE).unwrap();
    assert_eq!(field(&first, "webhook-id"), field(&head, "webhook-id"), "the same message again");
    assert!(head.starts_with("POST /chat HTTP/1.1\r\n"), "{head}");
    let posted: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(posted["text"], "disk &lt;!channel&gt;");
    let signed =
        [field(&head, "webhook-id").as_bytes(), b".", field(&head, "webhook-timestamp").as_bytes(), b".", &body]
            .concat();
    assert_eq!(field(&head, "webhook-signature"), format!("v1,{}", BASE64.encode(sign(&signed))));
    until("it is done", || {
        let list: Value = serde_json::from_str(&node.ok("consumer list ops.alerts --json")).unwrap();
        (list["consumers"][0]["unacked"] == 0).then_some(())
    });
}
