//! Tests of incoming webhooks, with signatures as their senders compute them.

use std::os::unix::fs::PermissionsExt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::hmac;

use crate::gate::http::{Answer, Gate, request};
use crate::node::Node;

pub const SECRET: &str = "It's a Secret to Everybody";

/// Writes [`SECRET`] to `hook.secret`.
pub fn secret(node: &Node) {
    let path = node.path().join("hook.secret");
    std::fs::write(&path, format!("{SECRET}\n")).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

pub fn hook(name: &str, kind: &str, room: &str) -> String {
    format!("[[hook]]\nname = '{name}'\nkind = '{kind}'\nroom = '{room}'\nsecret_file = 'hook.secret'\n")
}

pub fn sign(bytes: &[u8]) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), bytes).as_ref().to_vec()
}

#[test]
fn deliveries_are_stored_once_and_forgeries_never() {
    let node = Node::start();
    node.ok("room create ci.push --plaintext");
    node.ok("room create ci.sealed");
    secret(&node);
    let hooks = [
        hook("forge", "github", "ci.push") + "deduplicate = 'body'\n",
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

    gate.logs("hook \"forge\": refused a delivery with 413");
    gate.reports(r#"unibus_gate_hook_deliveries_total{hook="forge",outcome="unauthenticated"} 2"#);
    gate.reports(r#"unibus_gate_hook_deliveries_total{hook="",outcome="unauthenticated"} 1"#);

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

#[test]
fn equal_bodies_with_other_ids_are_other_events() {
    let node = Node::start();
    node.ok("room create ci.push");
    secret(&node);
    let gate = Gate::start(&node, &hook("forge", "gitea", "ci.push"));
    let signature = hex::encode(sign(b"{}"));
    let is_duplicate = |id: &str| {
        let headers = [("x-gitea-signature", &*signature), ("x-gitea-delivery", id)];
        request(&gate.address, "POST", "/hooks/forge", &headers, b"{}").unwrap().json(200)["duplicate"].clone()
    };

    assert_eq!(["d-1", "d-2", "d-1"].map(is_duplicate), [false, false, true]);
    gate.reports(r#"unibus_gate_hook_deliveries_total{hook="forge",outcome="stored"} 2"#);
}

#[test]
fn a_repeat_by_the_rule_of_its_hook_is_accepted_whatever_its_content() {
    let node = Node::start();
    node.ok("room create ci.sealed && u room create ci.plain --plaintext");
    secret(&node);
    let hooks = ["sealed", "plain"].map(|name| hook(name, "token", &format!("ci.{name}")) + "deduplicate = 'id'\n");
    let gate = Gate::start(&node, &hooks.concat());
    let bearer = format!("Bearer {SECRET}");
    let headers = [("authorization", &*bearer), ("idempotency-key", "1")];

    for name in ["sealed", "plain"] {
        let send = |body: &str| request(&gate.address, "POST", &format!("/hooks/{name}"), &headers, body.as_bytes());
        let answers = ["attempt 1", "attempt 2"].map(|body| send(body).unwrap().json(200)["duplicate"].clone());
        assert_eq!(answers, [false, true]);
        assert_eq!(node.ok(&format!("sub ci.{name} --from earliest --until-end --raw")), "attempt 1");
    }
}

#[test]
fn a_large_delivery_is_stored_once_as_a_file() {
    let node = Node::start();
    node.ok("room create ci.sealed");
    node.ok("room create ci.plain --plaintext");
    secret(&node);
    let gate = Gate::start(&node, &[hook("sealed", "token", "ci.sealed"), hook("plain", "token", "ci.plain")].concat());
    let body = "x".repeat((1 << 20) + 1);
    let basic = format!("Basic {}", BASE64.encode(format!("drone:{SECRET}")));
    let headers = [("authorization", &*basic), ("idempotency-key", "1"), ("content-type", "application/json")];

    for name in ["sealed", "plain"] {
        let send = || request(&gate.address, "POST", &format!("/hooks/{name}"), &headers, body.as_bytes()).unwrap();
        let first = send().json(200);
        let again = send().json(200);
        assert_eq!((&again["duplicate"], &again["sequence"]), (&true.into(), &first["sequence"]), "{name}");

        let page = gate.get(&format!("/rooms/ci.{name}")).json(200);
        assert_eq!(page["messages"].as_array().map(Vec::len), Some(1), "{page}");
        assert_eq!(page["messages"][0]["file"]["name"], "delivery.json");
        assert!(gate.get(&format!("/rooms/ci.{name}/files/{}", first["sequence"])).body == body);
    }
}

#[test]
fn a_delivery_is_recognised_after_the_secret_has_changed() {
    let node = Node::start();
    node.ok("room create ci.push");
    secret(&node);
    let hooks = [hook("both", "token", "ci.push"), hook("body", "token", "ci.push") + "deduplicate = 'body'\n"];
    let mut gate = Gate::start(&node, &hooks.concat());
    let are_duplicates = |gate: &Gate, secret: &str, body: &[u8]| {
        let bearer = format!("Bearer {secret}");
        let headers = [("authorization", &*bearer), ("idempotency-key", "1")];
        ["/hooks/both", "/hooks/body"]
            .map(|path| request(&gate.address, "POST", path, &headers, body).unwrap().json(200)["duplicate"].clone())
    };
    assert_eq!(are_duplicates(&gate, SECRET, b"one"), [false; 2]);

    std::fs::write(node.path().join("hook.secret"), "another secret").unwrap();
    gate.kill_and_restart(&node);
    assert_eq!(are_duplicates(&gate, "another secret", b"one"), [true; 2]);
    assert_eq!(are_duplicates(&gate, "another secret", b"two"), [false; 2]);
}
