//! Tests that a person's device sets up no room of a stranger, and neither forgets nor undoes a removal.

use crate::node::Node;
use crate::trust::{node_with, refused};

/// Has eve, who has no grant, create a room and make the admin an admin of it.
fn squat(node: &Node, room: &str) {
    node.ok(&format!("--profile eve room create {room} && u --profile eve room member add {room} alice --role admin"));
}

fn members(node: &Node, room: &str) -> String {
    node.ok(&format!("room member list {room} | cut -f1 | xargs")).trim().into()
}

#[test]
fn apply_takes_a_room_of_a_stranger_only_once_it_is_certified() {
    let node = node_with(&["bob", "eve"]);
    squat(&node, "ops");
    // Using the room pins it.
    node.ok("pub ops hello");
    node.shell(r#"printf 'rooms.ops.members.bob = "member"\nrooms.own.members.bob = "member"\n' >org.toml"#);

    for options in ["--dry-run", ""] {
        let said = node.shell(&format!("u apply org.toml {options}"));
        assert_eq!(said.code, Some(3), "{said:?}");
        assert!(said.err.contains("its creator eve") && said.err.contains("unibusctl trust room ops"), "{said:?}");
    }
    assert_eq!([members(&node, "ops"), members(&node, "own")], ["alice eve recovery", "alice bob recovery"]);

    node.ok("trust room ops --yes && u apply org.toml");
    assert_eq!(members(&node, "ops"), "alice bob eve recovery");
}

#[test]
fn a_stranger_gets_nothing_in_an_encrypted_room_under_the_subject_of_a_removed_one() {
    let node = node_with(&["ann", "eve"]);
    node.ok("room create ops && u room member add ops ann && u --profile ann pub ops first && u room remove ops --yes");
    squat(&node, "ops");
    node.ok("--profile eve room member add ops ann");

    for profile in ["dev", "ann"] {
        for command in ["sub ops --from earliest --until-end", "pub ops secret", "kv put ops key secret"] {
            refused(&node, &format!("--profile {profile} {command}"), "its creator eve");
        }
    }
    refused(&node, "trust room ops", "member  ann");
    refused(&node, "pub ops secret", "unibusctl trust room ops");

    node.ok("trust room ops --yes && u --profile ann pub ops public");
    assert_eq!(node.ok("--profile eve sub ops --from earliest --until-end --raw").trim(), "public");
}

#[test]
fn an_admin_of_the_removed_room_may_create_the_next_one() {
    let node = node_with(&["eve"]);
    squat(&node, "ops");
    node.ok("pub ops first && u --profile eve room remove ops --yes");
    squat(&node, "ops");

    node.ok("pub ops second");
}

#[test]
fn a_removal_that_the_key_store_cannot_save_is_made_but_fails() {
    let node = node_with(&["ann", "bob", "eve"]);
    node.ok("room create team && for user in ann bob; do u room member add team $user; done");
    let laptop = node.ok("device add --out laptop.identity");
    // A file in place of the folder cannot be written to, not even by root.
    let unsaved = |line: &str| node.shell(&format!("touch no-folder; XDG_DATA_HOME=$PWD/no-folder u {line} --yes"));

    for line in ["room member remove team bob", "user revoke eve", &format!("device revoke {}", laptop.trim())] {
        let said = unsaved(line);
        assert!(said.code != Some(0) && said.err.contains("this device could not save it"), "{line}: {said:?}");
    }
    assert_eq!(members(&node, "team"), "alice ann recovery");
    refused(&node, "--profile eve whoami", "revoked");
    assert!(node.ok("device list").contains("revoked"));

    // A store that is in memory on purpose promises nothing.
    node.ok("--version && UNIBUS_KEY_STORE=memory u room member remove team ann --yes");
}

#[test]
fn a_service_removes_a_member_without_a_usable_key_store() {
    let node = node_with(&["bob"]);
    node.ok("service new keeper --new-room team:admin && u room member add team bob && touch no-folder");

    let service = "UNIBUS_KEY_STORE=$PWD/no-folder/keys UNIBUS_CREDENTIALS_FILE=keeper.credentials";
    node.ok(&format!("--version && {service} u room member remove team bob --yes"));
}

#[test]
fn a_device_with_damaged_pins_sends_no_plaintext() {
    let node = node_with(&["eve"]);
    node.ok("room create ops && u pub ops first && u room remove ops --yes");
    node.ok("--profile eve room create ops --plaintext && u --profile eve room member add ops alice");

    node.ok("--version && cp -a $XDG_DATA_HOME/unibus/keys intact");
    for damage in ["for page in $pins/*; do echo damaged >$page; done", "rm -r $pins"] {
        node.ok(&format!("--version && for pins in $XDG_DATA_HOME/unibus/keys/*/*.pins; do {damage}; done"));
        refused(&node, "--profile dev pub ops secret", "keys of this device");
    }

    node.ok("--version && rm -r $XDG_DATA_HOME/unibus/keys && mv intact $XDG_DATA_HOME/unibus/keys");
    assert_eq!(node.ok("--profile eve sub ops --from earliest --until-end --raw"), "");
}
