//! The pages of keys, locks and schedules.

use super::http::{Console, Form, between, unescape};
use crate::live::bus::connect;
use crate::node::{Node, until};

const KEYS: &str = "rooms/shop/keys";

fn key_page(name: &str) -> String {
    format!("rooms/shop/key?{}", form_urlencoded::Serializer::new(String::new()).append_pair("name", name).finish())
}

/// The text and the time to live that a browser would submit for the editor of a page.
fn prefilled(html: &str) -> (String, String) {
    let area = between(html, "<textarea", "</textarea>").unwrap().split_once(">\n").unwrap().1;
    (unescape(area).replace('\n', "\r\n"), between(html, "name=\"ttl\" value=\"", "\"").unwrap().into())
}

#[test]
fn an_edit_keeps_bytes_and_time_to_live_and_overwrites_no_other_change() {
    let node = Node::start();
    node.ok("room create shop");
    node.ok("room create empty");
    let console = Console::start(&node, &[]);
    assert!(console.page(KEYS).contains("This room has no keys"));

    let name = "<i>db/password&";
    let page = key_page(name);
    let value = "\n </textarea><b>s3cret \t\n";
    let typed = value.replace('\n', "\r\n");
    let html = console.act(KEYS, "key-create", &[("key", name), ("value", &typed), ("ttl", "90m")]);
    assert!(html.contains("&lt;b&gt;s3cret") && !html.contains("<b>") && !html.contains("<i>"), "{html}");
    let get = || node.ok(&format!("kv get shop '{name}'"));
    assert_eq!(get(), value);
    let again = console.submit(&console.form(KEYS, "key-create"), &[("key", name), ("value", "other")]);
    assert!(again.expect(422).contains("already exists; your value was not stored"));
    let list = console.page(KEYS);
    assert!(list.contains("&lt;i&gt;db/password&amp;") && !list.contains("s3cret"), "{list}");
    let rooms = console.page("state");
    assert!(rooms.find("rooms/shop/keys\">1<").unwrap() < rooms.find("rooms/empty/keys").unwrap(), "{rooms}");

    // Saving the form untouched changes only the revision.
    let expiry = || node.ok("kv list shop").trim_end().rsplit('\t').next().unwrap().to_owned();
    let first_expiry = expiry();
    let html = console.page(&page);
    let (text, ttl) = prefilled(&html);
    let stale = Form::of(&html, "key-edit");
    let html = console.act(&page, "key-edit", &[("value", &text), ("ttl", &ttl)]);
    assert_eq!((get().as_str(), prefilled(&html).1.as_str()), (value, "keep"));
    assert!(expiry() == first_expiry && html.contains("with a time to live of 90m"), "{html}");
    let refused = console.submit(&stale, &[("value", "late")]).expect(422);
    assert!(refused.contains("CONDITION_FAILED") && refused.contains("late</textarea>"), "{refused}");
    assert_eq!(get(), value);

    for bytes in [&b"one\r\ntwo"[..], b"\xff\x00\r\n"] {
        let html = console.upload(&console.form(&page, "key-upload"), &[], ("value", "file", bytes)).done();
        assert!(!html.contains("<textarea") && html.contains("A text box would change this value"), "{html}");
        let file = console.get(&page.replace("key?", "key/value?"));
        assert_eq!((&file.bytes[..], file.header("content-type")), (bytes, "application/octet-stream"));
        assert_eq!(file.header("content-disposition"), "attachment; filename*=UTF-8''password%26");
    }
    let large = console.upload(&console.form(&page, "key-upload"), &[], ("value", "file", &vec![b'x'; 1 << 20]));
    assert!(large.expect(422).contains("64 KiB"));

    node.ok(&format!("kv put shop '{name}2' neighbour"));
    let stale = console.form(&page, "key-delete");
    node.ok(&format!("kv put shop '{name}' newest"));
    assert!(console.submit(&stale, &[("_typed", name)]).expect(422).contains("CONDITION_FAILED"));
    console.act_and_confirm(&page, "key-delete", &[], name);
    assert!(node.shell(&format!("u kv get shop '{name}'")).err.contains("KEY_NOT_FOUND"));
    let html = console.page(&page);
    assert!(html.contains("This key does not exist") && !html.contains("neighbour"), "{html}");
    let places = [">deleted<", "newest", "binary, 4 B", "s3cret"].map(|text| html.find(text).expect(text));
    assert!(places.is_sorted() && html.matches(">written<").count() == 5, "{html}");

    console.act(KEYS, "key-create", &[("key", "--yes"), ("value", "-")]);
    assert_eq!(node.ok("kv get shop -- --yes"), "-");

    node.ok("user invite bob --room shop > token");
    node.ok("join token --name bob");
    // An admin who is not in the room reinstates Bob, and so cannot pass on the key of the newest value.
    node.ok("user revoke bob && u kv put shop -- --yes later && u service new porter && u user role porter admin");
    node.shell("UNIBUS_CREDENTIALS_FILE=porter.credentials u user reinstate bob");
    let of_bob = Console::start(&node, &["--profile", "bob"]);
    assert!(of_bob.page(KEYS).contains("unreadable: KEY_PENDING"));
    let html = of_bob.page(&key_page("--yes"));
    assert!(html.contains("unibusctl kv share shop") && !html.contains("does not exist"), "{html}");
    assert!(!html.contains("<textarea"), "{html}");
}

#[test]
fn a_conflict_shows_the_other_value_and_a_second_submission_replaces_only_that() {
    let node = Node::start();
    node.ok("room create shop && u kv put shop k first");
    let console = Console::start(&node, &[]);
    let mut form = console.form(&key_page("k"), "key-edit");

    for other in ["second", "third"] {
        node.ok(&format!("kv put shop k {other}"));
        let refused = console.submit(&form, &[("value", "mine")]).expect(422);
        assert!(refused.contains("alice wrote this value") && refused.contains(&format!(">{other}<")), "{refused}");
        assert!(refused.contains("mine</textarea>"), "{refused}");
        assert_eq!(node.ok("kv get shop k"), other);
        form = Form::of(&refused, "key-edit");
    }
    console.submit(&form, &[("value", "mine")]).done();
    assert_eq!(node.ok("kv get shop k"), "mine");
}

#[test]
fn lists_are_paged_locks_are_broken_and_no_bodies_hides_all_values() {
    let node = Node::start();
    node.ok("room create shop");
    let console = Console::start(&node, &[]);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let state = connect(&node).await.state("shop").await.unwrap();
        for number in 0..=100 {
            state.put(&format!("k{number:03}"), "s3cret").await.unwrap();
        }
    });
    let first = console.page(KEYS);
    assert!(first.contains(">k099<") && !first.contains(">k100<") && first.contains("keys?after=k099"), "{first}");
    let second = console.page(&format!("{KEYS}?after=k099"));
    assert!(second.contains(">k100<") && !second.contains(">k099<") && !second.contains("Next page"), "{second}");
    assert_eq!(console.page(&format!("{KEYS}?prefix=k05")).matches("key?name=").count(), 10);

    let schedules = "rooms/shop/schedules";
    let times = [("cron", "30 2 1 1 *"), ("zone", "Europe/Berlin"), ("header", "kind:s3cret-header")];
    let values = [&[("name", "<u>yearly"), ("body", "<b>s3cret")], &times[..]].concat();
    let html = console.act(schedules, "schedule-put", &values);
    assert!(html.contains("30 2 1 1 * in Europe/Berlin") && html.contains("&lt;b&gt;s3cret"), "{html}");
    assert!(html.contains("s3cret-header") && !html.contains("<u>"), "{html}");
    assert!(node.ok("schedule list shop --bodies").ends_with("\t<b>s3cret\n"));
    let form = console.form(schedules, "schedule-put");
    assert!(console.submit(&form, &[("name", "-x"), ("in", "1h")]).expect(422).contains("begin with a dash"));
    assert!(console.submit(&form, &[("name", "never")]).expect(422).contains("“Every”"));

    let locks = "rooms/shop/locks";
    let mut holder = node.spawn(&["lock", "shop/leader", "--ttl", "5m", "--value", "<b>s3cret", "--", "sleep", "600"]);
    let held = until("the lock is held", || Some(node.ok("lock list shop")).filter(|list| !list.is_empty()));
    let token = held.split('\t').nth(1).unwrap();
    let html = console.page(locks);
    assert!(html.contains(token) && html.contains("&lt;b&gt;s3cret"), "{html}");

    let blind = Console::start(&node, &["--no-bodies"]);
    for page in [&key_page("k000"), locks, schedules] {
        let html = blind.page(page);
        assert!(html.contains("hidden, ") && !html.contains("s3cret"), "{html}");
    }
    assert!(!blind.get("rooms/shop/key/value?name=k000").expect(403).contains("s3cret"));

    let stale = console.form(locks, "lock-break");
    console.act_and_confirm(locks, "lock-break", &[], "leader");
    assert_eq!(node.ok("lock list shop"), "");
    let mut successor = node.spawn(&["lock", "shop/leader", "--ttl", "5m", "--", "sleep", "600"]);
    let held = until("it is held again", || Some(node.ok("lock list shop")).filter(|list| !list.is_empty()));
    assert!(console.submit(&stale, &[("_typed", "leader")]).expect(422).contains("released it meanwhile"));
    assert_eq!(node.ok("lock list shop"), held);
    for process in [&mut holder, &mut successor] {
        process.kill().unwrap();
        process.wait().unwrap();
    }

    let stale = console.form(schedules, "schedule-remove");
    node.ok("schedule put shop '<u>yearly' other --in 9d");
    assert!(console.submit(&stale, &[("_typed", "<u>yearly")]).expect(422).contains("CONDITION_FAILED"));
    console.act_and_confirm(schedules, "schedule-remove", &[], "<u>yearly");
    assert_eq!(node.ok("schedule list shop"), "");

    node.ok("room remove shop --yes");
    for page in [KEYS, &key_page("k000"), locks, schedules] {
        assert!(console.get(page).expect(404).contains("ROOM_NOT_FOUND"));
    }
}

#[test]
fn mistakes_in_forms_are_named_at_once() {
    let node = Node::start();
    node.ok("room create shop && u consumer put shop w");
    let console = Console::start(&node, &[]);
    let html = console.act(KEYS, "key-create", &[("key", "A=B"), ("value", "x\r\n")]);
    assert!(html.contains("looks like NAME=VALUE") && html.contains("ends with a newline"), "{html}");
    assert!(html.contains("[ASSIGNMENT_AS_KEY]") && html.contains("[UNTRIMMED_VALUE]"), "{html}");

    let schedules = "rooms/shop/schedules";
    let monday = [("name", "monday"), ("cron", "*/15 0-6 * * *"), ("zone", "Europe/Berlin")];
    let strict = Console::start(&node, &["--strict"]);
    let html = strict.submit(&strict.form(KEYS, "key-create"), &[("key", "C=D"), ("value", "x")]).expect(422);
    assert!(html.contains("ASSIGNMENT_AS_KEY") && !node.ok("kv list shop").contains("C=D"), "{html}");
    let html = strict.submit(&strict.form(schedules, "schedule-put"), &monday).expect(422);
    assert!(html.contains("CRON_AMBIGUOUS") && node.ok("schedule list shop").is_empty(), "{html}");
    assert!(console.act(schedules, "schedule-put", &monday).contains("[CRON_AMBIGUOUS]"));

    for (action, field, words) in [
        ("schedule-put", ("every", ""), "found no time"),
        ("consumer-reset", ("to", ""), "invalid value for “Restart at”"),
        ("room-retention", ("retain-age", "0s"), "invalid value for “Maximum age”"),
    ] {
        let form = Form::of(&console.page(&format!("do/{action}")), action);
        let html = console.submit(&form, &[("subject", "shop"), ("name", "w"), field]).text();
        assert!(html.contains(words) && !html.contains("help COMMAND"), "{html}");
    }
}
