//! Round trips and limits of both formats.

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use unibus_proto::limits::{ROOM_STATE_BYTES_MAX, ROOM_STATE_ENTRIES_MAX};

use super::space::Usage;
use super::{Values, dotenv, json, parse};

const NAME: &str = "[A-Za-z0-9_.-]{1,8}|export";

fn texts(pattern: &'static str) -> impl Strategy<Value = Vec<u8>> {
    pattern.prop_map(String::into_bytes)
}

#[test]
fn an_import_may_fill_a_room_but_not_exceed_it() {
    let full = Usage { entries: ROOM_STATE_ENTRIES_MAX, bytes: ROOM_STATE_BYTES_MAX };
    let refusal = |usage: Usage| usage.check().unwrap_err().message;

    assert!(full.check().is_ok());
    assert!(refusal(Usage { entries: full.entries + 1, ..full }).contains("200,001 keys, locks and schedules"));
    assert!(refusal(Usage { bytes: full.bytes + 1, ..full }).contains("67,108,865 bytes of keys"));
}

#[test]
fn lines_are_counted_with_every_line_ending() {
    assert_eq!(dotenv::check_line_count(&"\n".repeat(400_000)), Ok(()));
    for ending in ["\n", "\r\n", "\r"] {
        let refusal = parse(format!("A=1{ending}").repeat(400_001).as_bytes(), "").unwrap_err();
        assert_eq!(refusal, "found 400,001 lines, but a .env file may have at most 400,000");
    }
}

#[test]
fn an_export_is_recognised_in_any_order_of_its_members() {
    let keys = br#"{"keys": {"A": "1"}, "more": [{}], "schema": "unibus.cli.v1.keys_exported"}"#;
    assert_eq!(parse(keys, "p/"), Ok(Values::from([("p/A".into(), b"1".into())])));

    let plain = br#"{"keys": "1", "schema": "unibus.cli.v1.keys_exported"}"#;
    assert_eq!(parse(plain, "").unwrap()["keys"], b"1");
}

proptest! {
    #[test]
    fn json_holds_every_key_and_value(
        values in btree_map(r"\PC{1,20}|schema|keys|base64", prop_oneof![vec(any::<u8>(), 0..40), texts("(?s).*")], 0..8),
    ) {
        prop_assert_eq!(parse(json::render(&values).to_string().as_bytes(), ""), Ok(values));
    }

    #[test]
    fn dotenv_holds_text_with_one_kind_of_quotes(
        values in btree_map(NAME, texts("[a-cé #=$`{}\"\t\n]{0,12}|[a-cé #='\r\n]{0,12}"), 0..8),
    ) {
        prop_assert_eq!(parse(dotenv::render(&values).unwrap().as_bytes(), ""), Ok(values));
    }

    #[test]
    fn dotenv_refuses_a_value_or_gives_it_back(
        mut values in btree_map(NAME, texts(r#"[anr #=$`'"\\\r\n\x00\x{a0}\x{2028}\x{feff}]{0,6}"#), 0..16),
    ) {
        values.retain(|name, value| dotenv::render(&Values::from([(name.clone(), value.clone())])).is_ok());
        prop_assert_eq!(parse(dotenv::render(&values).unwrap().as_bytes(), ""), Ok(values));
    }
}
