//! Tests of `pub --lines` with files as people save them.

use std::fs;

use crate::forms;
use crate::node::Node;

#[test]
fn lines_are_the_text_of_a_file_however_it_was_saved() {
    let node = Node::start();
    let text = "größer;1\n“second” – 2\n";
    for (at, (form, bytes)) in forms::encodings(text).into_iter().enumerate() {
        // Only the encoding and the kind of line ending are not part of the user's text.
        let is_converted = bytes.contains(&0) || bytes.contains(&b'\r') || bytes.starts_with(b"\xef\xbb\xbf");
        let expected = if is_converted { text.into() } else { bytes.clone() };
        fs::write(node.path().join("input"), bytes).unwrap();
        node.ok(&format!("room create saved.r{at} --plaintext"));
        let said = node.shell(&format!("u pub saved.r{at} --lines < input"));
        assert_eq!(said.code, Some(0), "{form}: {}", said.err);
        assert_eq!(
            node.ok(&format!("sub saved.r{at} --from earliest --until-end --raw")).into_bytes(),
            expected,
            "{form}"
        );
    }
    // A body that is given as a whole stays unchanged.
    node.ok("room create saved.whole --plaintext");
    node.shell("printf '\\xef\\xbb\\xbfa\\r\\n' | u pub saved.whole");
    let whole = node.ok("sub saved.whole --from earliest --until-end --raw");
    assert_eq!(whole, "\u{feff}a\r\n");
}

#[test]
fn input_that_is_not_text_is_refused_and_nothing_is_stored() {
    let node = Node::start();
    node.ok("room create saved --plaintext");
    let unmarked: Vec<u8> = "order 1\norder 2\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(node.path().join("unmarked"), unmarked).unwrap();
    // The fault comes after more lines than one read returns.
    fs::write(node.path().join("latin"), [&b"order\n".repeat(300_000)[..], b"b\xfcro\n"].concat()).unwrap();

    for (command, cause) in [
        ("u pub saved --lines < unmarked", "UTF-16 without a byte-order mark"),
        ("cat unmarked | u pub saved --lines", "UTF-16 without a byte-order mark"),
        ("u pub saved --lines --skip-long < latin", "line 300001 is not UTF-8"),
    ] {
        let said = node.shell(command);
        assert!(said.code == Some(1) && said.err.contains(cause), "{command}: {said:?}");
    }
    assert_eq!(node.ok("sub saved --from earliest --until-end --raw"), "");
}
