//! The console admits the user's own browser only, and does nothing twice.

use super::http::{Console, Form, between};
use crate::node::{Node, until};

const URLENCODED: (&str, &str) = ("content-type", "application/x-www-form-urlencoded");

#[test]
fn strangers_are_refused_and_learn_nothing() {
    let node = Node::start();
    let mut console = Console::start(&node, &[]);
    let next_link = console.next_link();
    let port = console.address.rsplit_once(':').unwrap().1;
    let host = ("host", console.address.as_str());
    let cookie = ("cookie", console.cookie.as_str());
    let own_origin = format!("http://{}", console.address);
    let origin = ("origin", own_origin.as_str());
    let refused = |method, path: &str, headers: &[(&str, &str)], body: &str| {
        let answer = console.request(method, path, headers, body.as_bytes());
        let said = format!("{}{}", answer.head, answer.expect(403));
        assert!(!said.contains(console.root.trim_matches('/')) && !said.contains("set-cookie"), "{said}");
    };

    assert!(console.address.starts_with("127.0.0.1:"));

    // A link works once, and only under the console's own name.
    refused("GET", &console.used_link, &[host], "");
    refused("GET", &next_link, &[("host", &format!("example.org:{port}"))], "");
    let signed_in = console.request("GET", &next_link, &[host], b"");
    let attributes = format!("; Path={}; HttpOnly; SameSite=Strict", console.root.trim_end_matches('/'));
    assert!(signed_in.header("set-cookie").ends_with(&attributes));
    refused("GET", &next_link, &[host], "");

    for page in ["overview", "assets/console.css", "nothing"] {
        let path = format!("{}{page}", console.root);
        refused("GET", &path, &[host], "");
        refused("GET", &path, &[host, ("cookie", "unibus_console=guess")], "");
        refused("GET", &path, &[cookie], "");
        refused("GET", &path, &[("host", &format!("example.org:{port}")), cookie], "");
        refused("GET", &path, &[("host", "127.0.0.1:1"), cookie], "");
        refused("GET", &path, &[host, cookie, ("origin", "http://127.0.0.1:1")], "");
        refused("GET", &path, &[host, cookie, ("sec-fetch-site", "same-site")], "");
    }
    refused("GET", "/", &[host], "");

    // A change needs POST, the console's own origin, and the form's token.
    let create = format!("{}do/room-create", console.root);
    let form = console.form("rooms", "room-create");
    let body = form.encode(&[("subject", "forged")]);
    refused("POST", &create, &[host, cookie, URLENCODED], &body);
    refused("POST", &create, &[host, cookie, URLENCODED, ("origin", "null")], &body);
    refused("POST", &create, &[host, cookie, URLENCODED, ("origin", "http://127.0.0.1:1")], &body);
    refused("POST", &create, &[host, URLENCODED, origin], &body);
    refused("POST", &create, &[host, cookie, URLENCODED, origin], "_id=1&subject=forged");
    refused("POST", &create, &[host, cookie, URLENCODED, origin], "_id=1&_token=guess&subject=forged");
    console.page(&format!("do/room-create?{body}"));
    assert_eq!(node.ok("room list"), "");

    let overview = console.get("overview");
    assert!(overview.header("content-security-policy").starts_with("default-src 'self'; frame-ancestors 'none'"));
    assert_eq!(overview.header("cache-control"), "no-store");
    assert_eq!(overview.header("x-content-type-options"), "nosniff");
    assert!(console.get("nothing").expect(404).contains("no page at this address"));
    console.request("GET", &console.root, &[("host", &format!("localhost:{port}")), cookie], b"").expect(303);
}

#[test]
fn a_form_runs_once_asks_before_it_destroys_and_shows_a_command_that_works() {
    let node = Node::start();
    let console = Console::start(&node, &[]);
    let created = console.act("rooms", "room-create", &[("subject", "team.chat")]);
    let shown = between(&created, "<code class=\"command\">", "</code>").unwrap();
    assert_eq!(shown, "unibusctl room create team.chat");

    let publish = console.form("rooms/team.chat/messages", "publish");
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| console.submit(&publish, &[("body", "once")]).done());
        }
    });
    console.submit(&publish, &[("body", "once")]).done();
    assert_eq!(node.ok("sub team.chat --from earliest --until-end --lines"), "once\n");

    let read_only = Console::start(&node, &["--read-only"]);
    let forbidden = read_only.submit(&read_only.form("rooms", "room-create"), &[("subject", "other")]).expect(403);
    assert!(forbidden.contains("unibusctl room create other") && forbidden.contains("--read-only"));
    read_only.act("nodes", "verify", &[]);
    assert_eq!(node.ok("room list").lines().count(), 1);

    let question = console.submit(&console.form("rooms/team.chat/settings", "room-remove"), &[]).expect(200);
    assert!(question.contains("will be permanently deleted"), "{question}");
    let mistyped = console.submit(&Form::of(&question, "room-remove"), &[("_typed", "team")]).expect(200);
    assert!(mistyped.contains("Nothing was changed"));
    node.ok("room info team.chat");
    console.submit(&Form::of(&mistyped, "room-remove"), &[("_typed", "team.chat")]).done();
    assert!(console.get("rooms/team.chat/messages").expect(404).contains("ROOM_NOT_FOUND"));

    assert_eq!(node.shell(shown).code, Some(0));
    node.ok("room info team.chat");

    let question = console.submit(&console.form("nodes", "node-replace"), &[("with", "n4")]).expect(200);
    let refusal = console.submit(&Form::of(&question, "node-replace"), &[("_typed", "n1")]).expect(422);
    assert!(refusal.contains("replace node n1 with n4"), "{refusal}");
}

#[test]
fn without_a_cluster_the_pages_say_so_and_recover() {
    let mut node = Node::start();
    let console = Console::start(&node, &[]);
    let shows = |words: &str| until(words, || Some(console.page("nodes")).filter(|page| page.contains(words)));
    shows("Healthy");

    node.stop();
    let page = shows("No node answers");
    assert!(page.contains("The figures of the cluster are from") && page.contains("n1"), "{page}");
    assert!(console.get("rooms").expect(503).contains("What to do"));

    node.resume();
    shows("Healthy");
    console.page("rooms");
}

#[test]
fn an_open_form_covers_only_what_its_page_has_shown() {
    let node = Node::start();
    let console = Console::start(&node, &[]);
    let bodies = || node.ok("sub x --from earliest --until-end --lines");
    let ask =
        |action, values| Form::of(&console.submit(&console.form("rooms/x/settings", action), values).text(), action);
    node.ok("room create x && u pub x seen");

    let purge = ask("room-purge", &[("before", "latest")]);
    node.ok("pub x later");
    console.submit(&purge, &[("_typed", "x")]).done();
    assert_eq!(bodies(), "later\n");

    let remove = ask("room-remove", &[]);
    let publish = console.form("rooms/x/messages", "publish");
    node.ok("room remove x --yes && u room create x --plaintext && u pub x new");
    assert!(console.submit(&remove, &[("_typed", "x")]).expect(422).contains("created again"));
    assert!(console.submit(&publish, &[("body", "secret")]).expect(422).contains("created again"));
    assert_eq!(bodies(), "new\n");

    let question = console.submit(&console.form("rooms/x/messages/1", "message-erase"), &[]).expect(200);
    let room = between(&question, "name=\"fixed._room\" value=\"", " 0\"").unwrap();
    let of_other_history = [("_typed", "x"), ("fixed._room", &format!("{room} 1"))];
    let refusal = console.submit(&Form::of(&question, "message-erase"), &of_other_history).expect(422);
    assert!(refusal.contains("was restored since"), "{refusal}");
    assert_eq!(bodies(), "new\n");

    node.ok("consumer put x w --from earliest --deliveries-max 1");
    let fail = |dead: usize| {
        node.shell("u consume x w --count 1 -- false");
        until("it is dead", || (node.ok("consumer dead list x w").lines().count() == dead).then_some(()));
    };
    fail(1);
    let drop_all = console.form("rooms/x/consumers/w", "dead-drop-all");
    node.ok("pub x unseen");
    fail(2);
    console.submit(&drop_all, &[("_typed", "w")]).done();
    assert_eq!(node.ok("consumer dead list x w | cut -f 1"), "2\n");

    let page = "rooms/x/consumers/w";
    let drops = ["dead-drop", "dead-drop-all"].map(|action| console.form(page, action));
    node.ok("consumer dead retry x w");
    fail(1);
    for drop in &drops {
        assert!(console.submit(drop, &[("_typed", "w")]).expect(422).contains("has failed again"));
    }
    assert_eq!(node.ok("consumer dead list x w | cut -f 1"), "2\n");

    let [change, remove] = ["consumer-change", "consumer-remove"].map(|action| console.form(page, action));
    assert!(!console.page(page).contains("deliveries-max="), "a form with the settings would undo later changes");
    node.ok("consumer remove x w");
    console.submit(&change, &[("retry", "1h")]).expect(404);
    node.ok("consumer put x w");
    assert!(console.submit(&remove, &[("_typed", "w")]).expect(422).contains("created again"));
    assert_eq!(node.ok("consumer list x | cut -f 1").lines().count(), 1);

    let rewind = console.submit(&console.form(page, "consumer-reset"), &[("to", "latest")]).expect(200);
    node.ok("pub x newest");
    console.submit(&Form::of(&rewind, "consumer-reset"), &[("_typed", "w")]).done();
    assert_eq!(node.ok("consume x w --until-empty --lines"), "newest\n");

    node.ok("consumer put 'y.>' all");
    let remove = console.form("consumers", "consumer-remove");
    node.ok("consumer remove 'y.>' all && u consumer put 'y.>' all");
    assert!(console.submit(&remove, &[("_typed", "all")]).expect(422).contains("created again"));
    let remove = console.form("consumers", "consumer-remove");
    for _click in 0..2 {
        console.submit(&remove, &[("_typed", "all")]).done();
    }
}

#[test]
fn a_form_is_refused_for_another_key_invitation_or_policy() {
    let node = Node::start();
    let console = Console::start(&node, &[]);
    node.ok("identity new bob && u user add bob --key bob.pub && u user invite eve");
    let role = console.form("people/bob", "user-role");
    let withdraw = console.form("invitations", "invitation-withdraw");
    let forbid = console.form("rights", "plaintext-forbid");

    node.ok("user invite eve && u policy plaintext forbid --except 'metrics.>'");
    node.ok("identity new bob --out other && u user rekey bob --key other/bob.pub --yes");
    assert!(console.submit(&role, &[("role", "admin")]).expect(422).contains("was replaced since"));
    assert!(console.submit(&withdraw, &[]).expect(422).contains("invited again"));
    assert!(console.submit(&forbid, &[("except", "")]).expect(422).contains("were changed since"));
}
