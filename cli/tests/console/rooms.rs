//! The pages of rooms, consumers and agents, and `export` and `apply`.

use std::process::Stdio;

use serde_json::{Value, json};

use super::http::{Console, Form, between, unescape};
use crate::gate::agents::Host;
use crate::node::{Node, until};

/// Adds the user bob, with a profile of that name.
fn add_bob(node: &Node) {
    let profile: Value = serde_json::from_str(&node.ok("profile show dev --json")).unwrap();
    let address = &profile["nodes"][0];
    node.ok("profile use dev && u identity new bob && u user add bob --key bob.pub");
    node.ok(&format!("profile add bob --identity bob.identity --ca dev/n1/client-ca.crt --node {address}"));
}

fn object(node: &Node, command: &str) -> Value {
    serde_json::from_str(&node.ok(&format!("{command} --json"))).unwrap()
}

/// The link of the button with this text.
#[track_caller]
fn button(html: &str, text: &str) -> String {
    let (before, _) = html.split_once(&format!("\">{text}</a>")).unwrap_or_else(|| panic!("{text}: {html}"));
    unescape(before.rsplit_once("href=\"").unwrap().1)
}

/// The form behind the first button with this text after `marker`.
#[track_caller]
fn form_after(console: &Console, page: &str, marker: &str, text: &str, action: &str) -> Form {
    let html = console.page(page);
    Form::of(&console.page(&button(html.split_once(marker).unwrap().1, text)), action)
}

#[test]
fn forms_refuse_the_options_that_their_commands_refuse() {
    let node = Node::start();
    node.ok("room create team");
    let console = Console::start(&node, &[]);
    let refuses = |page, action, command: &str, argument, options: &[(&'static str, &'static str)]| {
        let words: Vec<_> =
            options.iter().map(|(name, value)| format!("--{name} {}", value.replace("on", ""))).collect();
        let said = node.shell(&format!("unibusctl {command} {}", words.join(" ")));
        assert_eq!(said.code, Some(2), "{said:?}");
        let fields: Vec<_> = options.iter().copied().chain([argument]).collect();
        let html = console.submit(&console.form(page, action), &fields).expect(422);
        assert!(html.contains("USAGE"), "{options:?}: {html}");
    };
    let before = node.ok("export");

    for options in [
        [("sign", "on"), ("private", "on")],
        [("ephemeral", "on"), ("retain-age", "1d")],
        [("ephemeral", "on"), ("share-history", "on")],
        [("plaintext", "on"), ("share-history", "on")],
        [("plaintext", "on"), ("forward-secret", "on")],
        [("plaintext", "on"), ("guests", "on")],
        [("forward-secret", "on"), ("guests", "on")],
    ] {
        refuses("rooms", "room-create", "room create new", ("subject", "new"), &options);
    }
    for option in [("deliveries-max", "0"), ("unacked-max", "0"), ("unacked-max", "99999999"), ("ack-wait", "0s")] {
        refuses("rooms/team/consumers", "consumer-create", "consumer put team w", ("name", "w"), &[option]);
    }
    assert_eq!(node.ok("export"), before);
    assert_eq!(node.ok("consumer list team"), "");
}

#[test]
fn rooms_are_created_changed_and_removed() {
    let node = Node::start();
    add_bob(&node);
    let console = Console::start(&node, &[]);
    assert!(console.page("rooms").contains("No rooms yet"));

    console.act("rooms", "room-create", &[("subject", "team.notes"), ("share-history", "on"), ("retain-age", "7d")]);
    let policy = || object(&node, "room info team.notes")["policy"].clone();
    assert_eq!((&policy()["encrypt"], &policy()["share_history"]), (&json!(true), &json!(true)));
    assert!(console.get("rooms/team.notes").header("location").ends_with("/rooms/team.notes/messages"));
    let refused = console.submit(&console.form("rooms", "room-create"), &[("subject", "<b>")]).expect(422);
    assert!(!refused.contains("<b>"), "{refused}");

    let members = "rooms/team.notes/members";
    let roles = || node.ok("room member list team.notes | cut -f1,2");
    let of_bob = |text, action| form_after(&console, members, ">bob</a>", text, action);
    let added = console.act(members, "member-add", &[("user", "bob"), ("role", "reader")]);
    assert_eq!(roles(), "alice\tadmin\nbob\treader\nrecovery\tadmin\n");
    assert!(added.contains(node.ok("room member list team.notes | grep ^bob | cut -f4").trim()), "{added}");
    node.ok("pub team.notes one && u pub team.notes two");
    assert!(console.submit(&of_bob("Share keys", "member-share"), &[]).done().contains("shared "));
    console.submit(&of_bob("Change role", "member-role"), &[("role", "member")]).done();
    assert_eq!(roles(), "alice\tadmin\nbob\tmember\nrecovery\tadmin\n");
    let question = console.submit(&of_bob("Remove", "member-remove"), &[]).expect(200);
    assert_eq!(roles().lines().count(), 3);
    console.submit(&Form::of(&question, "member-remove"), &[("_typed", "bob")]).done();
    assert_eq!(roles(), "alice\tadmin\nrecovery\tadmin\n");

    let settings = "rooms/team.notes/settings";
    let changed = console.act(settings, "room-retention", &[("retain-bytes", "1GiB")]);
    assert!(changed.contains("<dd>7d</dd>") && changed.contains("<dd>1.0 GiB</dd>"), "{changed}");
    node.ok("pub team.notes last");
    let question = console.submit(&console.form(settings, "room-retention"), &[("retain-messages", "1")]).expect(200);
    assert!(question.contains("of team.notes will be deleted"), "{question}");
    console.act(settings, "room-access", &[("share-history", "false")]);
    assert_eq!(policy()["share_history"], false);
    console.act_and_confirm(settings, "room-purge", &[("before", "latest")], "team.notes");
    assert_eq!(node.ok("sub team.notes --from earliest --until-end --lines"), "");
    assert!(console.page("rooms/team.notes/messages").contains("No messages are left"));
    assert!(console.act_and_confirm(settings, "room-remove", &[], "team.notes").contains("No rooms yet"));
    for page in [members, settings, "rooms/team.notes/consumers"] {
        assert!(console.get(page).expect(404).contains("ROOM_NOT_FOUND"));
    }
}

#[test]
fn pages_offer_only_what_the_user_may_do() {
    let node = Node::start();
    add_bob(&node);
    node.ok("room create team && u room member add team bob --role reader && u kv put team k v");
    let of_bob = Console::start(&node, &["--profile", "bob"]);
    let offered = |actions: &[(&str, &str)]| {
        let is_offered = |(page, action): &&(&str, &str)| of_bob.page(page).contains(&format!("\"do/{action}"));
        actions.iter().filter(is_offered).count()
    };
    let writing = [
        ("rooms/team/messages", "publish"),
        ("rooms/team/conversation", "say"),
        ("rooms/team/key?name=k", "key-edit"),
        ("rooms/team/schedules", "schedule-put"),
    ];
    let managing = [
        ("rooms/team/settings", "room-purge"),
        ("rooms/team/settings", "room-retention"),
        ("rooms/team/settings", "room-remove"),
        ("rooms/team/members", "member-add"),
    ];

    for (role, expected) in [("member", (4, 0)), ("reader", (0, 0)), ("admin", (4, 4))] {
        node.ok(&format!("room member role team bob {role}"));
        assert_eq!((offered(&writing), offered(&managing)), expected, "{role}");
    }
    assert_eq!(offered(&[("agents", "agent-new")]), 0);
    assert!(!of_bob.page("organization").contains("organization/export"));
}

#[test]
fn buttons_for_nodes_consumers_locks_and_erasing_follow_the_rights() {
    let mut node = Node::start();
    add_bob(&node);
    node.ok("room create team --plaintext && u room member add team bob && u pub team one");
    node.ok("consumer put team shared --share bob && u --profile bob consumer put team own");
    let mut holder = node.command("unibusctl");
    let mut holder = holder.args(["lock", "team/deploy", "--", "cat"]).stdin(Stdio::piped()).spawn().unwrap();
    let of_bob = Console::start(&node, &["--profile", "bob"]);
    until("the lock is held", || of_bob.page("rooms/team/locks").contains(">deploy<").then_some(()));
    let is_offered = |page: &str, action: &str| of_bob.page(page).contains(&format!("\"do/{action}?"));
    let shared = "rooms/team/consumers/shared?owner=alice";
    let managing = [
        (shared, "consumer-pause"),
        (shared, "consumer-reset"),
        (shared, "consumer-remove"),
        ("rooms/team/locks", "lock-break"),
        ("rooms/team/messages/2", "message-erase"),
    ];

    assert!(is_offered(shared, "consumer-change") && is_offered("rooms/team/consumers/own", "consumer-remove"));
    of_bob.act(shared, "consumer-change", &[("retry", "1h")]);
    assert_eq!(managing.map(|(page, action)| is_offered(page, action)), [false; 5]);
    node.ok("room member role team bob admin");
    assert_eq!(managing.map(|(page, action)| is_offered(page, action)), [true; 5]);
    drop(holder.stdin.take());
    holder.wait().unwrap();

    let shows_node_without_buttons = |html: &str| html.contains("<h2>n1 ") && !html.contains("\"do/");
    until("the role is known", || shows_node_without_buttons(&of_bob.page("nodes")).then_some(()));
    node.stop();
    assert!(shows_node_without_buttons(&of_bob.page("nodes")));
    of_bob.page("overview");
}

#[test]
fn a_consumer_is_shared_only_with_users_that_exist() {
    let node = Node::start();
    add_bob(&node);
    node.ok("room create jobs --plaintext");
    let console = Console::start(&node, &[]);
    let create = console.form("rooms/jobs/consumers", "consumer-create");

    let refusal = console.submit(&create, &[("name", "w"), ("share", "bob, nobody")]).expect(404);

    assert!(refusal.contains("USER_NOT_FOUND") && refusal.contains("with nobody"), "{refusal}");
    assert_eq!(node.ok("consumer list jobs"), "");
    console.submit(&create, &[("name", "w"), ("share", "bob, alice")]).done();
}

#[test]
fn an_agent_answers_or_gives_up_while_the_form_waits() {
    let node = Node::start();
    node.ok("agent new scout");
    let console = Console::start(&node, &[]);
    let mut scout = Host::start(&node, "scout");
    let mut ask = |mut done: Value| {
        let form = console.form("agents", "agent-ask");
        std::thread::scope(|scope| {
            let asking = scope.spawn(|| console.submit(&form, &[("task", "how deep?"), ("wait", "2m")]));
            done["id"] = scout.next()["id"].clone();
            scout.ok("done", done);
            asking.join().unwrap()
        })
    };

    let answered = ask(json!({ "reply": "<b>42</b>" })).done();
    assert_eq!(between(&answered, "<pre>", "</pre>"), Some("&lt;b&gt;42&lt;/b&gt;"));
    let failed = ask(json!({ "outcome": "failed", "reply": "bedrock" })).text();
    assert!(failed.contains("has given up") && failed.contains("bedrock"), "{failed}");
    scout.end();
}

#[test]
fn a_file_is_applied_after_its_dry_run_and_rooms_are_paged() {
    let node = Node::start();
    let console = Console::start(&node, &[]);
    let rooms = || node.ok("room list").lines().count();
    let apply = console.form("organization", "apply");
    assert!(console.submit(&apply, &[("file", "[<b>")]).expect(422).contains("nothing was changed"));

    let file: String = (10..62).map(|number| format!("[rooms.\"log.{number}\"]\r\nencrypted = false\r\n")).collect();
    let question = console.submit(&apply, &[("file", &file)]).expect(200);
    assert!(question.contains("+ room log.61") && !question.contains("unibusctl console"), "{question}");
    assert!(question.contains("<strong>Dry run</strong>"), "{question}");
    let editor = console.submit(&Form::of(&question, "apply"), &[("_edit", "")]).expect(200);
    assert!(unescape(&editor).contains(&format!("{file}</textarea>")), "{editor}");
    assert_eq!(rooms(), 0);
    console.submit(&Form::of(&question, "apply"), &[("_typed", "apply")]).done();
    assert_eq!(rooms(), 52);
    let unchanged = console.submit(&apply, &[("file", &file), ("remove", "members, grants")]).expect(200);
    assert!(unchanged.contains("<strong>Dry run</strong>"), "{unchanged}");
    assert!(!console.submit(&apply, &[("file", &file)]).expect(200).contains("_typed"));

    let first = console.page("rooms?filter=log.%3E");
    let second = console.page(&button(&first, "Next"));
    let listed = |html: &str| html.matches("href=\"rooms/log.").count();
    assert_eq!((listed(&first), listed(&second)), (50, 2));
    assert!(second.contains(">log.60<") && !second.contains(">Next<"), "{second}");
    assert_eq!(button(&console.page("rooms?filter=log"), "Try log.&gt;"), "rooms?filter=log.%3E");
    assert!(!console.page("rooms?filter=%3Cb%3E").contains("<b>"));

    let export = console.get("organization/export");
    assert!(export.header("content-disposition").starts_with("attachment"));
    assert_eq!(export.text(), node.ok("export"));
    let fewer = export.text().replace("log.61", "other");
    let upload = console.form("organization", "apply-file");
    let question = console.upload(&upload, &[("remove", "rooms")], ("file", "org.toml", fewer.as_bytes())).expect(200);
    assert!(question.contains("- room log.61"), "{question}");
    assert!(question.contains("<strong>room log.61, with all messages</strong>"), "{question}");
    node.ok("room create precious");
    let refusal = console.submit(&Form::of(&question, "apply-file"), &[("_typed", "apply")]).expect(422);
    assert!(refusal.contains("has changed since the dry run"), "{refusal}");
    assert_eq!(node.ok("room list | tail -2 | cut -f1"), "log.61\nprecious\n");
    let again = Form::of(&refusal, "apply-file");
    let question = console.upload(&again, &[("remove", "rooms")], ("file", "org.toml", fewer.as_bytes())).expect(200);
    assert!(question.contains("- room precious"), "{question}");
    console.submit(&Form::of(&question, "apply-file"), &[("_typed", "apply")]).done();
    assert_eq!(node.ok("room list | tail -2 | cut -f1"), "log.60\nother\n");

    Console::start(&node, &["--no-bodies"]).get("organization/export").expect(403);
}

#[test]
fn the_dead_letters_of_another_user_are_read_and_repaired() {
    let node = Node::start();
    add_bob(&node);
    node.ok("room create jobs && u room create failed && u room member add jobs bob");
    node.ok("--profile bob consumer put jobs w --from earliest --deliveries-max 1");
    node.ok("pub jobs '<b>secret</b>' && seq 22 | u pub jobs --lines");
    let of_bob = || object(&node, "--profile bob consumer list jobs")["consumers"][0].clone();
    let fail = |dead: u64| {
        until("the jobs are dead", || {
            node.shell("u --profile bob consume jobs w --until-empty --parallel 8 -- false");
            (of_bob()["dead"] == dead).then_some(())
        });
    };
    fail(23);
    // The user's own consumer has the same name, and must not be taken for that of bob.
    node.ok("consumer put jobs w");
    let console = Console::start(&node, &[]);
    let page = "rooms/jobs/consumers/w?owner=bob";

    let before = of_bob();
    assert!(console.page("consumers").contains(page) && console.page("rooms/jobs/consumers").contains(page));
    let first = console.page(page);
    assert!(first.contains("&lt;b&gt;secret&lt;/b&gt;") && !first.contains("<b>"), "{first}");
    let reason = node.ok("consumer dead list jobs w --owner bob | head -1 | cut -f4");
    assert!(unescape(&first).contains(reason.trim()), "{reason}: {first}");
    let second = console.page(&button(&first, "Next"));
    assert_eq!([&first, &second].map(|html| html.matches(">Retry</a>").count()), [20, 3]);
    let hidden = Console::start(&node, &["--no-bodies"]).page(page);
    assert!(!hidden.contains(reason.trim()), "a reason may quote the message: {hidden}");
    assert!(!hidden.contains("secret") && hidden.contains("hidden, 13 B"), "{hidden}");
    assert_eq!(of_bob(), before, "looking takes nothing");

    console.act(page, "dead-move", &[("to", "failed")]);
    assert_eq!(node.ok("sub failed --from earliest --until-end --lines"), "<b>secret</b>\n");
    let update = console.page(&unescape(between(&first, "data-refresh=\"", "\"").unwrap()));
    assert!(!update.contains(">Retry</a>") && !update.contains("listed%3D"), "{update}");
    assert_eq!(button(&update, "Show the current ones"), page);
    console.act_and_confirm(page, "dead-drop", &[], "w");
    assert!(console.act(page, "dead-retry", &[]).contains("consumer w of room jobs will deliver 1 dead letter again"));
    assert_eq!((&of_bob()["dead"], &of_bob()["unacked"]), (&json!(20), &json!(1)));
    console.act(page, "dead-move-all", &[("to", "failed")]);
    assert_eq!(node.ok("sub failed --from earliest --until-end --lines").lines().count(), 21);
    fail(1);
    console.act(page, "dead-retry-all", &[]);
    assert_eq!((&of_bob()["dead"], &of_bob()["unacked"]), (&json!(0), &json!(1)));
    fail(1);
    console.act_and_confirm(page, "dead-drop-all", &[], "w");
    assert_eq!((&of_bob()["dead"], &of_bob()["unacked"]), (&json!(0), &json!(0)));
}

#[test]
fn consumers_and_agents_are_managed() {
    let node = Node::start();
    node.ok("room create jobs.in --plaintext && seq 3 | u pub jobs.in --lines");
    let console = Console::start(&node, &[]);
    let page = "rooms/jobs.in/consumers/w";
    let consumer = || object(&node, "consumer list jobs.in")["consumers"][0].clone();

    console.act("rooms/jobs.in/consumers", "consumer-create", &[("name", "w"), ("from", "earliest")]);
    let create = console.form("rooms/jobs.in/consumers", "consumer-create");
    assert!(console.submit(&create, &[("name", "w"), ("from", "3")]).expect(422).contains("ALREADY_EXISTS"));
    console.act(page, "consumer-change", &[("retry", "1h")]);
    assert_eq!((&consumer()["backlog"], &consumer()["retry_ms"]), (&json!(3), &json!(3_600_000)));
    assert!(console.act(page, "consumer-pause", &[]).contains("The consumer is paused"));
    console.act(page, "consumer-resume", &[]);
    assert_eq!(consumer()["paused"], false);
    node.shell("u consume jobs.in w --until-empty -- false");
    assert_eq!(consumer()["waiting"], 3);
    console.act(page, "consumer-hasten", &[]);
    assert_eq!(node.ok("consume jobs.in w --count 3 --lines"), "1\n2\n3\n");
    console.act_and_confirm(page, "consumer-reset", &[("to", "2")], "w");
    assert_eq!(consumer()["backlog"], 2);
    console.act_and_confirm(page, "consumer-remove", &[], "w");
    console.get(page).expect(404);

    console.act("consumers", "consumer-create", &[("subject", "jobs.>"), ("name", "all")]);
    console.act("consumers", "consumer-pause", &[]);
    assert_eq!((&consumer()["name"], &consumer()["paused"]), (&json!("all"), &json!(true)));
    assert!(console.act_and_confirm("consumers", "consumer-remove", &[], "all").contains("No consumers yet"));

    assert!(console.page("agents").contains("No agents yet"));
    let tilde = console.submit(&console.form("agents", "agent-new"), &[("name", "scout"), ("out", "~/agents")]);
    assert!(tilde.expect(422).contains("enter the full path"));
    assert!(console.act("agents", "agent-new", &[("name", "scout")]).contains(">away<"));
    let asked = console.submit(&console.form("agents", "agent-ask"), &[("task", "dig"), ("wait", "1s")]).done();
    assert!(asked.contains("the task is stored") && asked.contains("consumers/inbox?owner=scout\">1<"), "{asked}");
    assert_eq!(button(&asked, "Answers to you"), "rooms/agent.scout.to.alice/conversation");
    assert!(node.ok("--profile scout consume agent.scout.in inbox --count 1 --raw").contains("dig"));
    let mut listener = node.spawn(&["--profile", "scout", "sub", "agent.scout.live"]);
    until("the agent is alive", || console.page("agents").contains(">alive<").then_some(()));
    listener.kill().unwrap();
    listener.wait().unwrap();

    // A user who may only publish to the inbox can still use a filter that selects it.
    add_bob(&node);
    node.ok("room member add jobs.in bob && u --profile bob consumer put '>' own");
    assert_eq!(node.ok("--profile bob consumer list '>' --all | cut -f1-3"), "jobs.in\tbob\town\n");
}
