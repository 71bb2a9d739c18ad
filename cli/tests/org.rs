//! Tests of `export` and `apply` against real nodes.

use std::fs;

use unibus_host::files::PublicCard;

use crate::dev::Dev;
use crate::forms;
use crate::node::{Node, Said};

const WANTED: &str = r#"
[grants.bob]
"agent.bob.*" = ["publish"]

[rooms."ops.log"]
encrypted = false
retain_age = "7d"
retain_work = true
members = { admin = "admin", bob = "reader" }
consumers.workers = { from_earliest = true, ack_wait = "5m" }

[rooms."team.secrets"]
members = { bob = "member" }
"#;

#[test]
fn a_cluster_becomes_what_a_file_says() {
    let dev = Dev::single();
    dev.ok("unibusctl identity new bob && unibusctl user add bob --key bob.pub && unibusctl export > users.toml");
    dev.file("wanted.toml", WANTED);
    let plan = dev.ok("unibusctl apply wanted.toml --dry-run");
    assert_eq!(plan.lines().count(), 8, "{plan}");
    assert_eq!(dev.ok("unibusctl room list"), "", "a plan changes nothing");
    assert_eq!(dev.ok("unibusctl apply wanted.toml"), plan);
    assert_eq!(dev.ok("unibusctl apply wanted.toml"), "", "the second time there is nothing to do");
    assert_eq!(
        dev.ok("unibusctl room member list ops.log | cut -f1,2"),
        "admin\tadmin\nbob\treader\nrecovery\tadmin\n"
    );
    assert_eq!(dev.ok("unibusctl consumer list ops.log | cut -f1,2"), "workers\t0\n");

    dev.ok("unibusctl export > all.toml");
    assert_eq!(dev.ok("unibusctl apply all.toml --remove users,grants,rooms,members,consumers,messages"), "");

    dev.ok("sed -i 's/, bob = \"reader\"//' wanted.toml");
    assert_eq!(dev.ok("unibusctl apply wanted.toml"), "", "members stay unless their removal is asked for");
    let removed = dev.ok("unibusctl apply wanted.toml --remove members");
    assert_eq!(removed, "- member bob of room ops.log\n");

    let more = dev.ok("sed '/retain_work/s/true/false/' wanted.toml > more.toml && unibusctl apply more.toml");
    assert_eq!(more, "~ room ops.log: 7d\n");
    let fewer = dev.ok("unibusctl apply wanted.toml");
    assert_eq!(fewer, "~ room ops.log: until acknowledged, 7d\n", "the room has no finished message to lose");

    for (change, code, words) in [
        ("s/bob = \"member\"/eve = \"member\"/", 1, "user eve"),
        ("s/7d/seven/", 2, "seven"),
        ("s/retain_age/retain_days/", 2, "retain_days"),
    ] {
        dev.ok(&format!("sed '{change}; s/agent.bob/agent.other/' wanted.toml > wrong.toml"));
        let said = dev.fails("unibusctl apply wrong.toml", &[code]);
        assert!(said.contains(words) && said.contains("nothing was changed"), "{said}");
    }
    assert_eq!(dev.ok("unibusctl grant list bob"), "bob\tpublish\tagent.bob.*\n");
    dev.ok("sed 's/encrypted = false/encrypted = true/' wanted.toml > other.toml");
    assert!(dev.fails("unibusctl apply other.toml", &[3]).contains("make another room"));
}

#[test]
fn a_revoked_user_is_reinstated_only_by_name() {
    let dev = Dev::single();
    dev.ok("unibusctl identity new bob && unibusctl user add bob --key bob.pub && unibusctl export > org.toml");
    dev.ok("unibusctl user revoke bob --yes");
    let status = || dev.ok("unibusctl user list | grep ^bob | cut -f3");

    for flags in ["", "--yes --remove users", "--reinstate admin"] {
        let said = dev.fails(&format!("unibusctl apply org.toml {flags}"), &[3]);
        assert!(said.contains("--reinstate bob"), "{said}");
    }
    dev.fails("unibusctl apply org.toml --reinstate bob,nobody", &[2]);
    assert!(dev.fails("unibusctl user add bob --key bob.pub", &[1]).contains("unibusctl user reinstate bob"));
    assert_eq!(status(), "revoked\n");

    assert_eq!(dev.ok("unibusctl apply org.toml --reinstate bob"), "+ access of user bob\n");
    assert_eq!(status(), "active\n");
}

/// A node with the user bob.
fn node_with_bob() -> Node {
    let node = Node::start();
    node.ok("identity new bob");
    node.ok("user add bob --key bob.pub");
    node
}

fn apply(node: &Node, text: impl AsRef<[u8]>, flags: &str) -> Said {
    fs::write(node.path().join("org.toml"), text).unwrap();
    node.shell(&format!("u apply org.toml {flags}"))
}

/// The line of bob's key in the file.
fn key_of_bob(node: &Node) -> String {
    node.ok("export | grep -A1 '^.users.bob' | tail -n1")
}

#[test]
fn a_revocation_that_is_held_back_is_partly_done_and_an_omitted_user_is_not() {
    let node = node_with_bob();
    let revoked = format!("[users.bob]\n{}revoked = true\n", key_of_bob(&node));

    for flags in ["--dry-run", ""] {
        let said = apply(&node, &revoked, flags);
        assert!(said.code == Some(3) && said.err.contains("add --remove users"), "{said:?}");
        assert!(!said.err.contains("nothing to change"), "{said:?}");
    }
    assert_eq!(apply(&node, "[users]", "").code, Some(0));

    let said = apply(&node, &revoked, "--remove users");
    assert_eq!((said.code, &*said.out), (Some(0), "- access of user bob\n"));
    assert_eq!(apply(&node, &revoked, "").code, Some(0));
}

#[test]
fn new_users_are_added_together_and_a_refused_one_holds_back_no_other() {
    let node = node_with_bob();
    let new_user = |name: &str| {
        node.ok(&format!("identity new {name}"));
        let card = PublicCard::load(&node.path().join(format!("{name}.pub"))).unwrap();
        format!("[users.{name}]\nkey = '{}'\n", hex::encode(card.user_key))
    };
    let names = || node.ok("user list | cut -f1,2 | grep ^new");

    let together = apply(&node, new_user("new1") + &new_user("new2") + "role = 'admin'", "");
    assert_eq!((together.code, &*together.out), (Some(0), "+ user new1: member\n+ user new2: admin\n"));
    assert_eq!(names(), "new1\tmember\nnew2\tadmin\n");

    let with_key_of_bob = format!("[users.new4]\n{}", key_of_bob(&node));
    let partly = apply(&node, new_user("new3") + &with_key_of_bob + &new_user("new5"), "");
    assert_eq!((partly.code, &*partly.out), (Some(3), "+ user new3: member\n+ user new5: member\n"));
    assert!(partly.err.contains("cannot: + user new4"), "{partly:?}");
    assert_eq!(names(), "new1\tmember\nnew2\tadmin\nnew3\tmember\nnew5\tmember\n");
}

#[test]
fn omitted_settings_stay_and_an_export_undoes_later_changes() {
    let node = node_with_bob();
    node.ok("user role bob admin");
    node.ok("room create team.a --retain-age 7d --retain work --share-history");
    node.ok("room create ops.b --plaintext");
    let exported = node.ok("export");
    let explicit = node.ok("export --all-settings");
    assert!(!exported.contains("none") && explicit.contains("retain_age = \"none\""), "{exported}{explicit}");

    let text = format!("[users.bob]\n{}[rooms.'team.a']\nretain_messages = 'none'\n[rooms.'ops.b']", key_of_bob(&node));
    let said = apply(&node, text, "");
    assert_eq!((said.code, &*said.out), (Some(0), ""), "{}", said.err);
    let said = apply(&node, "rooms.'team.a'.retain_age = '8d'", "");
    assert_eq!(said.out, "~ room team.a: until acknowledged, 8d, history shared\n");
    assert_eq!(node.ok("export"), exported.replace("\"7d\"", "\"8d\""));

    node.ok("room update ops.b --retain work --retain-age 1h --retain-bytes 1MiB --retain-messages 5");
    assert_eq!(apply(&node, explicit, "--remove messages").code, Some(0));
    assert_eq!(node.ok("export"), exported);
}

#[test]
fn the_default_right_to_create_rooms_survives_a_round_trip() {
    let node = Node::start();
    let open = node.ok("export");
    assert_eq!(apply(&node, &open, "--remove grants").out, "");
    assert_eq!(apply(&node, "[grants]", "--remove grants").out, "", "the file names no role");

    node.ok("grant add @member publish x");
    assert_eq!(apply(&node, &open, "--remove grants").out, "- grant to @member: publish x\n");
    node.ok("grant remove @member create '>'");
    let restricted = node.ok("export | sed '/^.users/,/^$/d'");
    assert_eq!(apply(&node, &open, "").out, "+ grant to @member: create >\n");

    assert_eq!(apply(&Node::start(), restricted, "--remove grants").out, "- grant to @member: create >\n");
}

const FILTERS: &str = r#"
[consumers."jobs.>"]
w = { from_earliest = true, ack_wait = "5m" }

[consumers."jobs.*.eu"]
w = { ack_wait = "7m", key = "host" }

[rooms]
"jobs.plain" = { encrypted = false }
"jobs.web.eu" = { encrypted = false }
"jobs.slow" = { encrypted = false, consumers.w.ack_wait = "1h" }
"#;

/// Applies a file after its dry run, which must change nothing and foresee the result.
fn rehearse_and_apply(node: &Node, text: &str, flags: &str) -> Said {
    let before = node.ok("export --all-settings");
    let dry = apply(node, text, &format!("{flags} --dry-run"));
    assert_eq!(node.ok("export --all-settings"), before);
    let real = apply(node, text, flags);
    assert_eq!((dry.code, &dry.out), (real.code, &real.out), "{text}: {dry:?} {real:?}");
    real
}

#[test]
fn a_plan_holds_only_for_the_changes_and_objects_of_its_dry_run() {
    let node = Node::start();
    node.ok("room create doomed && u room create kept && u consumer put kept w && u schedule put kept s --every 9d");
    let file = "[rooms.new]\n[rooms.kept.consumers]\n[rooms.kept.schedules]\n";
    let remove = "--remove rooms,consumers,schedules";
    let plan = || {
        let dry: serde_json::Value =
            serde_json::from_str(&apply(&node, file, &format!("{remove} --dry-run --json")).out).unwrap();
        format!("{remove} --plan {}", dry["plan"])
    };
    let is_refused = |text: &str, flags: &str| {
        let before = node.ok("export");
        let said = apply(&node, text, flags);
        assert!(said.code == Some(1) && said.err.contains("since the dry run"), "{said:?}");
        assert_eq!(node.ok("export"), before);
    };

    is_refused(&file.replace("new]", "new]\nencrypted = false"), &plan());
    for change in [
        "room remove doomed --yes && u room create doomed",
        "consumer remove kept w && u consumer put kept w",
        "schedule put kept s other --every 9d",
    ] {
        let flags = plan();
        node.ok(change);
        is_refused(file, &flags);
    }
    let flags = plan();
    node.ok("pub doomed more && u pub kept more");
    assert_eq!(apply(&node, file, &flags).out.lines().count(), 5);
}

#[test]
fn consumers_over_filters_survive_a_round_trip() {
    let node = Node::start();
    let made = rehearse_and_apply(&node, FILTERS, "");
    assert_eq!(
        made.out,
        "+ consumer w over jobs.>\n+ consumer w over jobs.*.eu\n\
         + room jobs.plain\n+ member recovery of room jobs.plain: admin\n\
         + room jobs.slow\n+ member recovery of room jobs.slow: admin\n~ consumer w of room jobs.slow: ack_wait 1h\n\
         + room jobs.web.eu\n+ member recovery of room jobs.web.eu: admin\n",
        "{made:?}"
    );
    let export = |node: &Node| node.ok("export | sed '/^.users/,/^$/d'");
    let exported = export(&node);
    assert_eq!(exported.matches(".consumers.w]").count(), 1, "only jobs.slow differs from its filter: {exported}");
    assert!(exported.contains("from_earliest = true"), "{exported}");
    for text in [FILTERS, &exported] {
        let said = apply(&node, text, "--remove consumers");
        assert_eq!((said.code, &*said.out), (Some(0), ""), "{said:?}");
    }

    let blank = Node::start();
    assert_eq!(rehearse_and_apply(&blank, &exported, "").out, made.out);
    assert_eq!(export(&blank), exported);

    // One run changes the filter and puts back what overrides it.
    let changed = exported.replace("\"5m\"", "\"6m\"");
    assert_eq!(
        rehearse_and_apply(&node, &changed, "").out,
        "~ consumer w over jobs.>: ack_wait 6m\n~ consumer w over jobs.*.eu: ack_wait 7m\n\
         ~ consumer w of room jobs.slow: ack_wait 1h\n"
    );
    assert_eq!(export(&node), changed);
}

#[test]
fn a_consumer_over_a_filter_is_removed_only_when_told_and_takes_nothing_listed_with_it() {
    let node = Node::start();
    apply(&node, FILTERS, "");
    node.ok("room create other.a --plaintext && u consumer put other.a w");
    let before = node.ok("export");

    for (text, flags, code, words) in [
        ("[consumers]", "", 0, "kept: consumer w over jobs.> (--remove consumers)"),
        ("[users]", "--remove consumers", 0, "add the line [consumers]"),
        ("consumers.'jobs.>'.w = {}", "--remove consumers", 3, "consumer remove 'jobs.*.eu' w"),
        ("consumers.'jobs.*.eu'.w = {}", "--remove consumers", 3, "consumer remove 'jobs.>' w"),
        ("consumers.'jobs.*.eu'.w.key = 'user'", "", 3, "the key cannot be changed"),
        ("consumers.'other.>'.w.key = 'user'", "", 3, "for other.a in the cluster"),
        ("consumers.'new.>'.w.deliveries_max = 1001", "", 2, "expected 1 to 1000"),
        ("consumers.'new..>'.w = {}", "", 2, "consumers.\"new..>\""),
        ("consumers.'other.>'.x = {}\nrooms.'other.a'.consumers.x.from_earliest = false", "", 2, "move the setting"),
    ] {
        let said = rehearse_and_apply(&node, text, flags);
        assert!(said.code == Some(code) && said.err.contains(words), "{text}: {said:?}");
        assert_eq!(node.ok("export"), before, "{text}");
    }

    let removed = rehearse_and_apply(&node, "[consumers]", "--remove consumers").out;
    assert_eq!(removed, "- consumer w over jobs.>, in all its rooms\n- consumer w over jobs.*.eu, in all its rooms\n");
    node.ok("room create jobs.later --plaintext");
    assert_eq!(node.ok("consumer list '>' | cut -f1,2"), "other.a\tw\n");
}

#[test]
fn the_last_member_is_removed_by_an_empty_table() {
    let node = node_with_bob();
    apply(&node, "[rooms.ops.members]\nbob = 'reader'", "");

    let said = apply(&node, "[rooms.ops]", "--remove members");
    assert!(said.out.is_empty() && said.err.contains("add the line [rooms.\"ops\".members]"), "{said:?}");
    assert_eq!(apply(&node, "[rooms.\"ops\".members]", "--remove members").out, "- member bob of room ops\n");
}

#[test]
fn the_dry_run_and_the_real_run_agree() {
    let node = node_with_bob();
    node.ok("room create plain --plaintext");
    node.ok("room create live --ephemeral");
    node.ok("consumer put plain w --key host");
    node.ok("room create bobs --plaintext --private");
    node.ok("room member add bobs bob --role admin");
    node.ok("room member role bobs alice member");
    node.ok("grant remove @admin create '>'");
    let gone = format!("[users.gone]\n{}revoked = true\n", key_of_bob(&node));
    let limits = "ack_wait = '12h', retry = '1h', deliveries_max = 1000, unacked_max = 1024";

    for (text, code) in [
        ("rooms.new.consumers.w.deliveries_max = 1001".to_owned(), 2),
        ("rooms.new.consumers.w.ack_wait = '999ms'".into(), 2),
        ("rooms.new.consumers.w.retry = '61m'".into(), 2),
        (format!("rooms.plain.consumers.limits = {{ {limits} }}"), 0),
        ("rooms.plain.consumers.w.key = 'user'".into(), 3),
        ("rooms.plain.share_history = true".into(), 3),
        ("rooms.live.retain_age = '1d'".into(), 3),
        ("rooms.bobs.consumers.w = {}".into(), 0),
        ("rooms.bobs.members.bob = 'reader'".into(), 3),
        (format!("{gone}[rooms.plain.members]\ngone = 'reader'\n[grants.gone]\nx = ['publish']"), 3),
        ("rooms.new.members.bob = 'reader'".into(), 3),
        ("grants.alice.'>' = ['create']\nrooms.new.members.bob = 'reader'".into(), 0),
        ("rooms.queue = { share_history = true, retain_work = true, forward_secret = true }".into(), 3),
        ("grants.alice.bobs = ['manage']\nrooms.bobs.members.bob = 'reader'".into(), 3),
    ] {
        let before = node.ok("export");
        let dry = apply(&node, &text, "--dry-run");
        assert_eq!(node.ok("export"), before);
        let real = apply(&node, &text, "");
        assert_eq!((dry.code, real.code), (Some(code), Some(code)), "{text}: {dry:?} {real:?}");
        assert_eq!(dry.out, real.out, "{text}");
        assert!(code != 2 || node.ok("export") == before, "{text}: an invalid file changes nothing");
    }
}

#[test]
fn a_field_without_effect_is_named_and_an_unmet_one_is_no_success() {
    let node = node_with_bob();
    let file =
        "rooms.ops.consumers.w.key = 'host'\nrooms.own.private = true\nconsumers.'jobs.>'.w.from_earliest = true";
    assert_eq!(apply(&node, file, "").code, Some(0));
    let before = node.ok("export");
    for unchanged in [file, &before] {
        assert_eq!(apply(&node, unchanged, "").err, "nothing to change\n");
    }

    let key = key_of_bob(&node);
    for (text, field) in [
        ("rooms.ops.consumers.w.deliveries_max = 0", "consumer w of room ops: `deliveries_max = 0`"),
        ("rooms.ops.consumers.w.key = ''", "consumer w of room ops: `key`"),
        ("consumers.'jobs.>'.w.retry = 'none'", "consumer w over jobs.>: `retry = \"none\"`"),
        ("consumers.'jobs.>'.w.from_earliest = false", "consumer w over jobs.>: `from_earliest`"),
        ("rooms.own.private = false", "room own: `private`"),
        (&format!("[users.gone]\n{key}revoked = true"), "user gone: the table"),
        (&format!("[users.bob]\n{key}revoked = true\nrole = 'admin'"), "user bob: `role`"),
    ] {
        let said = apply(&node, text, "");
        let label = if field.starts_with("user") { "[SETTING_IGNORED]" } else { "cannot:" };
        // Bob's revocation is held back for lack of `--remove users`.
        let code = if field.starts_with("user gone") { 0 } else { 3 };
        assert!(said.code == Some(code) && said.err.contains(&format!("{label} {field} has no effect")), "{said:?}");
    }
    let said = apply(&node, "rooms.ops.private = true", "");
    assert!(said.code == Some(3) && said.err.contains("unibusctl room member remove ops recovery"), "{said:?}");
    assert_eq!(node.ok("export"), before);

    node.ok("room member remove ops recovery --yes");
    let said = apply(&node, "rooms.ops.private = true", "");
    assert!(said.code == Some(3) && said.err.contains("cannot: room ops: `private` has no effect"), "{said:?}");
}

#[test]
fn endless_input_is_refused_at_a_stated_limit() {
    let node = Node::start();
    for (command, limit) in [
        ("u apply /dev/zero", "64 MiB"),
        ("yes '# comment' | u apply -", "64 MiB"),
        ("yes | u join", "1,000 lines"),
        ("yes | tr -d '\\n' | u join /dev/stdin", "256 KiB"),
    ] {
        let said = node.shell(command);
        assert!(said.code == Some(1) && said.err.contains(limit), "{command}: {said:?}");
    }
}

#[test]
fn the_file_is_read_however_it_was_saved() {
    let node = Node::start();
    let text = "[rooms.\"ops.log\"]\nretain_age = \"7d\"\n";
    for (form, bytes) in forms::of_ascii(text) {
        let said = apply(&node, bytes, "--dry-run");
        assert_eq!(said.out, "+ room ops.log\n+ member recovery of room ops.log: admin\n", "{form}: {}", said.err);
    }

    for (pasted, character) in [("retain_age\u{a0}= \"7d\"", "U+00A0"), ("retain_age = “7d”", "U+201C")] {
        let said = apply(&node, format!("[rooms.\"ops.log\"]\n{pasted}\n").into_bytes(), "--dry-run");
        assert!(said.code == Some(2) && said.err.contains("line 2") && said.err.contains(character), "{said:?}");
    }
    let said = apply(&node, [text.as_bytes(), b"# B\xfcro\n"].concat(), "--dry-run");
    assert!(said.code == Some(1) && said.err.contains("line 3 is not UTF-8"), "{said:?}");
}
