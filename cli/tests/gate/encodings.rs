//! Tests that the gate stores the content of a compressed request, and never the wrapping of a request.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;

use crate::gate::hooks::{hook, secret, sign};
use crate::gate::http::Gate;
use crate::gate::state::start;
use crate::node::Node;

const GZIP: (&str, &str) = ("content-encoding", "gzip");
/// Each request that stores its body.
const WRITES: [(&str, &str); 6] = [
    ("POST", "/rooms/ops"),
    ("POST", "/rooms/ops?lines"),
    ("PUT", "/rooms/ops/files/f"),
    ("PUT", "/rooms/ops/keys/a"),
    ("POST", "/rooms/ops/locks/a?ttl=5m"),
    ("PUT", "/rooms/ops/schedules/a?in=9h"),
];

fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(content).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn a_compressed_body_is_stored_as_its_content() {
    let (node, gate) = start();

    for (method, path) in WRITES {
        gate.send(method, path, &[GZIP], &gzip(b"a\nb\n")).json(200);
    }

    assert_eq!(node.ok("sub ops --from earliest --until-end --raw"), "a\nb\naba\nb\n");
    for kind in ["keys", "locks", "schedules"] {
        let list = gate.get(&format!("/rooms/ops/{kind}"));
        assert!(list.body.contains(r#""text":"a\nb\n""#), "{list:?}");
    }
}

#[test]
fn a_body_whose_content_is_unknown_or_too_large_stores_nothing() {
    let (node, gate) = start();
    let form = ("content-type", "Multipart/Form-Data; boundary=x");
    let whole = gzip(b"content");

    for (method, path) in WRITES {
        assert_eq!(gate.send(method, path, &[form], b"").code(415), "INVALID");
        assert_eq!(gate.send(method, path, &[("content-encoding", "br")], b"").code(415), "INVALID");
        assert_eq!(gate.send(method, path, &[GZIP], &whole[..whole.len() - 1]).code(400), "INVALID");
    }
    assert_eq!(gate.send("POST", "/rooms/ops/ask", &[form], b"").code(415), "INVALID");
    assert_eq!(gate.send("PUT", "/rooms/ops/keys/a", &[GZIP], &gzip(&vec![0; 65 << 10])).code(413), "INVALID");

    assert_eq!(node.ok("sub ops --from earliest --until-end --lines"), "");
    for kind in ["keys", "locks", "schedules"] {
        let list = gate.get(&format!("/rooms/ops/{kind}"));
        assert!(list.status == 200 && !list.body.contains(r#""name":"a""#), "{list:?}");
    }
}

#[test]
fn a_hook_verifies_the_bytes_as_they_were_sent() {
    let node = Node::start();
    node.ok("room create ci.push");
    secret(&node);
    let gate = Gate::start(&node, &hook("forge", "gitea", "ci.push"));
    let deliver = |header: (&str, &str), body: &[u8], signed: &[u8]| {
        gate.send("POST", "/hooks/forge", &[header, ("x-gitea-signature", &hex::encode(sign(signed)))], body).status
    };
    let compressed = gzip(b"{}");
    let too_large = gzip(&vec![0; (25 << 20) + 1]);

    assert_eq!(deliver(GZIP, &compressed, b"{}"), 401);
    assert_eq!(deliver(GZIP, &too_large, &too_large), 413);
    assert_eq!(deliver(("content-encoding", "br"), b"x", b"x"), 415);
    assert_eq!(deliver(GZIP, &compressed, &compressed), 200);
    // The message keeps the content type, and with it the boundary.
    assert_eq!(deliver(("content-type", "multipart/form-data; boundary=x"), b"--x--", b"--x--"), 200);

    assert_eq!(node.ok("sub ci.push --from earliest --until-end --lines"), "{}\n--x--\n");
}
