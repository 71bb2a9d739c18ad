//! Tests of rooms with keyrings, in which an identity file is enough to read.

use serde_json::Value;

use crate::node::Node;

const READ: &str = "sub team.notes --from earliest --until-end --raw";

fn json(node: &Node, line: &str) -> Value {
    serde_json::from_str(&node.ok(&format!("{line} --json"))).unwrap()
}

/// Adds a profile for the identity file NAME.identity.
pub fn add_profile(node: &Node, name: &str) {
    let address = &json(node, "profile show dev")["nodes"][0];
    node.ok(&format!("profile add {name} --identity {name}.identity --ca dev/n1/client-ca.crt --node {address}"));
}

#[test]
fn a_member_who_has_never_signed_in_reads_what_was_published_meanwhile() {
    let node = Node::start();
    node.ok("identity new bob && u user add bob --key bob.pub");
    node.ok("room create team.notes && u pub team.notes before");
    node.ok("room member add team.notes bob && u pub team.notes after");

    add_profile(&node, "bob");

    assert_eq!(node.shell(&format!("u --profile bob {READ}")).out, "after");
}

#[test]
fn a_new_device_reads_the_backlog_and_gets_a_trust_file() {
    let node = Node::start();
    node.ok("room create team.notes && u pub team.notes earlier");

    let added = json(&node, "device add --out laptop.identity");
    add_profile(&node, "laptop");

    assert_eq!(added["trust_file"], "laptop.trust");
    assert_eq!(node.ok(&format!("--profile laptop {READ}")), "earlier");
    assert_eq!(json(&node, &format!("key share {}", added["device"]))["unreadable"], 0);

    let said = node.shell("echo damaged > laptop.trust; u --profile laptop whoami");
    assert!(said.code == Some(1) && said.err.contains("laptop.trust"), "{said:?}");
}

#[test]
fn a_switch_applies_to_the_messages_that_follow_it() {
    let node = Node::start();
    let keys = || json(&node, "room info team.notes")["keys"].clone();
    node.ok("room create team.notes --forward-secret && u pub team.notes one");
    assert_eq!(keys(), "forward-secret");

    node.ok("room update team.notes --keyrings && u pub team.notes two");
    node.ok("room update team.notes --retain-age 7d");
    assert_eq!(keys(), "keyrings");
    node.ok("room update team.notes --forward-secret && u pub team.notes three");
    assert_eq!(keys(), "forward-secret");

    assert_eq!(node.ok(READ), "onetwothree");
    assert_eq!(node.shell(&format!("UNIBUS_KEY_STORE=memory u {READ}")).out, "two");
}

#[test]
fn a_plaintext_room_has_no_keys_to_switch() {
    let node = Node::start();
    node.room("ops.log", "");
    let said = node.shell("u room update ops.log --keyrings");
    assert!(said.code == Some(1) && said.err.contains("plaintext"), "{said:?}");
    assert_eq!(json(&node, "room info ops.log")["keys"], Value::Null);
}

#[test]
fn the_size_limit_counts_the_bytes_of_the_user() {
    let node = Node::start();
    for (room, option) in [("big.keyrings", ""), ("big.letters", "--forward-secret")] {
        node.ok(&format!("room create {room} {option}"));
        let publish = |bytes: usize| node.shell(&format!("head -c {bytes} /dev/zero | u pub {room}"));

        let at_limit = publish(1 << 20);
        assert_eq!(at_limit.code, Some(0), "{room}: {}", at_limit.err);
        assert_ne!(publish((1 << 20) + 1).code, Some(0), "{room}");
        assert_eq!(node.ok(&format!("sub {room} --from earliest --until-end --raw")).len(), 1 << 20);
    }
}

#[test]
fn a_home_that_cannot_be_written_is_enough() {
    let node = Node::start();
    node.ok("room create team.notes && u room create ops.log --plaintext");

    // A file in place of the folder cannot be written to, not even by root.
    let said = node.shell(&format!(
        "touch no-folder; export XDG_DATA_HOME=$PWD/no-folder; u whoami >/dev/null && u pub ops.log plain && u pub \
         team.notes sealed >/dev/null && u {READ}"
    ));

    assert!(said.code == Some(0) && said.out.ends_with("sealed"), "{said:?}");
}

/// Writes a trust file that requires encryption under `team.>`.
fn write_rule(node: &Node, file: &str) {
    let rule = r#"{"format": "unibus.trust.v1", "encrypted": [{"filter": "team.>"}]}"#;
    std::fs::write(node.path().join(file), rule).unwrap();
}

#[test]
fn a_trust_file_refuses_a_plaintext_room_where_it_requires_encryption() {
    let node = Node::start();
    write_rule(&node, "alice.trust");

    node.ok("room create team.notes && u pub team.notes sealed");
    node.ok("room create team.open --plaintext");
    let said = node.shell("u pub team.open secret");

    assert!(said.code == Some(1) && said.err.contains("team.open"), "{said:?}");
}

#[test]
fn a_trust_file_in_the_variables_applies_to_a_named_profile() {
    let node = Node::start();
    node.ok("room create team.open --plaintext");
    write_rule(&node, "other.trust");

    let said = node.shell("UNIBUS_TRUST_FILE=other.trust u --profile dev pub team.open secret");

    assert!(said.code == Some(1) && said.err.contains("requires encryption"), "{said:?}");
}

#[test]
fn a_key_backup_is_updated_once_it_exists() {
    let node = Node::start();
    assert!(node.shell("u key backup update").err.contains("unibusctl key backup create"));
    node.ok("key backup create && u room create team.notes --forward-secret && u pub team.notes one");

    assert_eq!(json(&node, "key backup update")["missing"], 0);
}

#[test]
fn a_new_device_gets_the_rules_and_no_pin_of_a_room_whose_creator_they_forbid() {
    let node = Node::start();
    node.ok("service new other && u room create team.notes");
    let rule =
        serde_json::json!({ "filter": "team.>", "creators": [json(&node, "user info alice")["key_fingerprint"]] });
    let trust = serde_json::json!({ "format": "unibus.trust.v1", "encrypted": [rule] });
    std::fs::write(node.path().join("alice.trust"), trust.to_string()).unwrap();
    let as_other = "export UNIBUS_CREDENTIALS_FILE=other.credentials; u room create team.foreign && \
                    u room member add team.foreign alice";
    assert_eq!(node.shell(as_other).code, Some(0));

    let made = node.shell("u device add --out laptop.identity; cat laptop.trust").out;

    assert!(made.contains("team.>") && made.contains("team.notes") && !made.contains("team.foreign"), "{made}");
}

#[test]
fn a_repeated_service_new_refuses_a_room_that_a_stranger_has_created_again() {
    let node = Node::start();
    node.ok("room create team.notes && u room create team.jobs && u service new other");
    let again = || node.shell("u service new notes --room team.notes --room team.jobs");
    again();
    assert_eq!(again().code, Some(0));

    node.ok("room remove team.notes --yes");
    let as_other = "export UNIBUS_CREDENTIALS_FILE=other.credentials; u room create team.notes && \
                    u room member add team.notes alice --role admin";
    assert_eq!(node.shell(as_other).code, Some(0));

    let said = again();
    assert!(
        said.code == Some(4) && said.err.contains("its creator other") && said.err.contains("trust room team.notes"),
        "{said:?}"
    );
}

#[test]
fn explain_names_the_remedy_for_a_member_who_was_added_again() {
    let node = Node::start();
    node.ok("room create team.notes && u service new notes --room team.notes");
    // An admin outside the room has no keys to share.
    node.ok("service new operator && u user role operator admin && u user revoke notes --yes");
    node.ok("pub team.notes missed");
    assert_eq!(node.shell("UNIBUS_CREDENTIALS_FILE=operator.credentials u user reinstate notes").code, Some(3));
    let sequence = json(&node, "room info team.notes")["head"].clone();
    node.ok("room member remove team.notes notes --yes && u room member add team.notes notes");
    let explain = || node.shell(&format!("UNIBUS_CREDENTIALS_FILE=notes.credentials u explain team.notes {sequence}"));

    let said = explain().out;
    assert!(said.contains("was a member then too") && said.contains("room member share team.notes notes"), "{said}");
    node.ok("room member share team.notes notes");

    assert_eq!(explain().code, Some(0));
}

#[test]
fn an_extract_keeps_the_kind_of_keys_and_the_shared_history() {
    let node = Node::start();
    node.ok("room create team.old --share-history && u pub team.old kept");
    node.ok("room create team.fs --forward-secret && u pub team.fs x");
    node.ok("backup create saved && u service new notes");

    node.ok("backup extract saved team.old --as team.notes && u backup extract saved team.fs --as team.fs2");
    node.ok("room member add team.notes notes");

    assert_eq!(node.shell(&format!("UNIBUS_CREDENTIALS_FILE=notes.credentials u {READ}")).out, "kept");
    assert_eq!(json(&node, "room info team.fs2")["keys"], "forward-secret");
}

#[test]
fn export_and_apply_keep_the_kind_of_keys_and_change_it_only_when_the_file_says_so() {
    let node = Node::start();
    node.ok("room create team.fs --forward-secret && u room create team.ring && u export > org.toml");
    let keys = || ["team.fs", "team.ring"].map(|room| json(&node, &format!("room info {room}"))["keys"].clone());

    node.ok("room remove team.fs --yes && u room remove team.ring --yes && u apply org.toml");
    assert_eq!(keys(), ["forward-secret", "keyrings"]);

    node.ok("export | sed 's/forward_secret = true/retain_age = \"7d\"/' > silent.toml");
    node.ok("apply silent.toml --remove messages --yes");
    assert_eq!(keys(), ["forward-secret", "keyrings"]);

    node.ok("export | sed 's/forward_secret = true/forward_secret = false/' > switch.toml && u apply switch.toml");
    assert_eq!(keys(), ["keyrings", "keyrings"]);
}

#[test]
fn sharing_with_somebody_who_is_no_member_is_an_error() {
    let node = Node::start();
    node.ok("room create team.notes && u pub team.notes secret");

    let said = node.shell("u room member share team.notes nobody");

    assert!(said.code != Some(0) && said.err.contains("not a member"), "{said:?}");
}

#[test]
fn the_creator_of_a_forward_secret_room_reads_it() {
    let node = Node::start();
    node.ok("user invite bob | u join && u room create board --forward-secret && u room member add board bob");

    node.ok("--profile bob pub board offer");

    assert_eq!(node.ok("sub board --from earliest --until-end --raw").trim(), "offer");
}

#[test]
fn an_invited_worker_reads_the_jobs_that_wait_in_a_work_queue() {
    let node = Node::start();
    node.ok(
        "room create jobs --retain work && u pub jobs one && u user invite bob --room jobs >token && u pub jobs two",
    );

    node.ok("join <token");

    assert_eq!(node.ok("--profile bob sub jobs --from earliest --until-end --lines"), "one\ntwo\n");
}

#[test]
fn a_work_queue_shares_its_history_only_with_keyrings() {
    let node = Node::start();
    node.ok("identity new bob");
    node.ok("user add bob --key bob.pub");
    node.ok("room create jobs.shared --share-history --retain work");
    node.ok("pub jobs.shared one");
    let said = node.shell("u room member add jobs.shared bob");
    assert!(said.code == Some(0) && said.err.contains("shared 1 key"), "{said:?}");

    node.ok("room create jobs.letters --share-history --forward-secret");
    for refused in [
        "room create jobs.new --share-history --retain work --forward-secret",
        "room update jobs.shared --forward-secret",
        "room update jobs.letters --retain work",
    ] {
        let said = node.shell(&format!("u {refused}"));
        assert!(said.code == Some(1) && said.err.contains("would delete it"), "{refused}: {said:?}");
    }
}
