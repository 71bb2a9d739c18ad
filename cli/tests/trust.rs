//! Tests that neither another user nor a replaced key becomes a reader unasked.

use std::process::Command;

use serde_json::{Value, json};

use crate::console::http::Console;
use crate::dev::{self, Dev, Home};
use crate::node::Node;

/// A cluster with these users beside its admin, each with a profile.
pub fn node_with(people: &[&str]) -> Node {
    let node = Node::start();
    let profile: Value = serde_json::from_str(&node.ok("profile show dev --json")).unwrap();
    let address = &profile["nodes"][0];
    for name in people {
        node.ok(&format!("identity new {name} && u user add {name} --key {name}.pub"));
        node.ok(&format!("profile add {name} --identity {name}.identity --ca dev/n1/client-ca.crt --node {address}"));
    }
    node
}

#[track_caller]
pub fn refused(node: &Node, line: &str, says: &str) {
    let said = node.shell(&format!("u {line}"));
    assert!(said.code != Some(0) && said.err.contains(says), "{line}: {said:?}");
}

fn verify_bob(node: &Node, profile: &str) {
    let bob: Value = serde_json::from_str(&node.ok("--profile bob whoami --json")).unwrap();
    node.ok(&format!("--profile {profile} device verify {} bob", bob["device"]));
}

#[test]
fn a_compared_key_is_replaced_only_by_comparing_again() {
    let node = node_with(&["ann", "bob", "eve"]);
    verify_bob(&node, "ann");
    node.ok("user role eve admin && u identity new bob --out new && u --profile eve user rekey bob --key new/bob.pub");
    node.ok("--profile eve room create lounge && cp new/bob.identity bob.identity && u --profile bob whoami");
    for user in ["alice", "ann", "bob"] {
        node.ok(&format!("--profile eve room member add lounge {user}"));
    }

    // The admin has the earlier key from `user add`, and Ann from `device verify`.
    for profile in ["dev", "ann"] {
        let add = format!("--profile {profile} room member add vault.{profile} bob");
        node.ok(&format!("--profile {profile} room create vault.{profile}"));
        refused(&node, &add, "device verify DEVICE bob");

        let said = node.shell(&format!("u --profile {profile} pub lounge hello"));
        assert!(said.code == Some(0) && said.err.contains("[USER_KEY_CHANGED] bob has another key"), "{said:?}");
        refused(&node, &add, "device verify DEVICE bob");

        verify_bob(&node, profile);
        node.ok(&add);
    }
}

#[test]
fn the_admin_who_replaces_a_key_adds_the_user_with_the_new_one() {
    let node = node_with(&["bob"]);
    node.ok("identity new bob --out new && u user rekey bob --key new/bob.pub");
    node.ok("room create vault && u room member add vault bob");
}

#[test]
fn a_stranger_gets_no_plaintext_under_a_subject_that_was_encrypted() {
    let node = node_with(&["ann", "eve"]);
    node.ok("room create ops && u room member add ops ann && u --profile ann pub ops first && u room remove ops --yes");
    node.ok("--profile eve room create ops --plaintext && u --profile eve room member add ops ann");
    node.ok("--profile eve room member add ops alice && echo secret >file");

    for profile in ["dev", "ann"] {
        for write in ["pub ops secret", "kv put ops key secret", "pub ops secret --in 1h", "blob put ops file"] {
            refused(&node, &format!("--profile {profile} {write}"), "a plaintext room that eve created");
        }
    }
    refused(&node, "--profile ann room accept-plaintext ops", "--yes");
    node.ok("--profile ann room accept-plaintext ops --yes && u --profile ann pub ops public");

    assert_eq!(node.ok("sub ops --from earliest --until-end --raw").trim(), "public");
    refused(&node, "pub ops secret", "unibusctl room accept-plaintext ops");
}

#[test]
fn a_device_that_cannot_read_its_key_store_sends_no_plaintext() {
    let node = node_with(&["eve"]);
    node.ok("room create ops && u pub ops first && u room remove ops --yes && echo secret >file");
    node.ok("--profile eve room create ops --plaintext && u --profile eve room member add ops alice");

    // Root may open any folder, so a link to itself stands for one that the device may not look into.
    for damage in ["echo damaged >$store", "rm $store && ln -s $store $store"] {
        node.ok(&format!("--version && for store in $XDG_DATA_HOME/unibus/keys/*/*.keys; do {damage}; done"));
        for write in ["pub ops secret", "kv put ops key secret", "pub ops secret --in 1h", "blob put ops file"] {
            refused(&node, &format!("--profile dev {write}"), "keys of this device");
        }
    }

    node.ok("--version && rm -r $XDG_DATA_HOME/unibus/keys");
    assert_eq!(node.ok("--profile eve sub ops --from earliest --until-end --raw"), "");
    assert_eq!(node.ok("--profile eve kv list ops"), "");
}

#[test]
fn an_admin_of_the_encrypted_room_may_choose_plaintext() {
    let node = node_with(&["ann"]);
    node.ok("room create ops && u room member add ops ann && u --profile ann pub ops first && u room remove ops --yes");
    node.ok("room create ops --plaintext && u grant add ann publish ops && u pub ops own");

    node.ok("--profile ann pub ops public");
}

#[test]
fn an_agent_gets_no_room_of_a_third_user() {
    let node = node_with(&["eve"]);
    for (agent, place, kind) in [("a", "in", "--guests"), ("b", "out", "--plaintext"), ("c", "live", "")] {
        let room = format!("agent.{agent}.{place}");
        let new = format!("agent new {agent}");
        node.ok(&format!("--profile eve room create {room} {kind}"));

        refused(&node, &new, &format!("unibusctl room remove {room}"));
        node.ok(&format!("--profile eve room member add {room} {agent}"));
        refused(&node, &new, "that eve created");
        refused(&node, &new, "unibusctl user revoke");

        node.ok(&format!("--profile eve room remove {room} --yes && u {new}"));
    }
}

#[test]
fn another_admin_may_repeat_agent_new() {
    let node = node_with(&["ann"]);
    node.ok("user role ann admin && u agent new scout && u agent new clerk --plaintext");
    node.ok("--profile ann agent new scout && u --profile ann agent new clerk");
}

#[test]
fn a_new_user_gets_only_the_pins_that_its_creator_chose() {
    let node = node_with(&["eve"]);
    node.ok("room create drop.own --guests && u --profile eve room create drop.foreign --guests");
    node.ok("grant add @member publish 'drop.*' && u agent new scout");

    let trust: Value = serde_json::from_str(&node.shell("cat scout.trust").out).unwrap();
    let mut pinned: Vec<_> =
        trust["rooms"].as_array().unwrap().iter().flat_map(|room| room["subject"].as_str()).collect();
    pinned.sort_unstable();
    assert_eq!(pinned, ["agent.scout.in", "agent.scout.live", "agent.scout.out", "drop.own"]);
}

#[test]
fn an_agent_gets_no_room_of_another_key_under_its_owners_name() {
    let node = node_with(&["ann"]);
    node.ok("user role ann admin && u --profile ann room create agent.scout.in --guests");
    node.ok("identity new ann --out new && u user rekey ann --key new/ann.pub; cp new/ann.identity ann.identity");

    refused(&node, "--profile ann agent new scout", "an unknown key under the name ann");
}

/// Runs a line that must end with this code, and returns the JSON that it has printed.
#[track_caller]
fn printed(node: &Node, line: &str, code: i32) -> Value {
    let said = node.shell(&format!("{line} --json"));
    assert_eq!(said.code, Some(code), "{line}: {said:?}");
    serde_json::from_str(&said.out).unwrap()
}

fn members(node: &Node, room: &str) -> String {
    node.ok(&format!("room member list {room} | cut -f1,2 | xargs")).trim().into()
}

#[test]
fn trust_init_asks_first_and_its_bundle_rescues_a_room_from_an_empty_home() {
    let node = node_with(&["bob"]);
    node.ok("room create early && u kv put early code 4711 && u room create own --private");
    refused(&node, "trust init", "can read those rooms");
    refused(&node, "--profile bob trust init --yes", "admin");
    refused(&node, "trust init --yes --out bob.identity", "was not overwritten");
    refused(&node, "trust init --yes --out stick/root", "the directory stick does not exist");
    assert_eq!(node.ok("user list | cut -f1"), "alice\nbob\n");
    assert!(!node.path().join("recovery.credentials").exists());

    let made = printed(&node, "u trust init --yes", 0);
    assert_eq!((&made["certified"], &made["rooms"]), (&json!(["bob"]), &json!(["early"])));
    node.ok("room create late && u room create secret --forward-secret");
    assert_eq!(members(&node, "late"), "alice admin recovery admin");
    assert_eq!([members(&node, "own"), members(&node, "secret")], ["alice admin"; 2]);

    let rescue = node.shell(
        "export XDG_CONFIG_HOME=$PWD/empty XDG_DATA_HOME=$PWD/empty UNIBUS_CREDENTIALS_FILE=recovery.credentials; \
         u room member add early bob --role admin",
    );
    assert_eq!(rescue.code, Some(0), "{rescue:?}");
    assert_eq!(node.ok("--profile bob kv get early code").trim(), "4711");
}

#[test]
fn an_interrupted_trust_init_continues_with_the_same_root_and_choice() {
    let node = node_with(&[]);
    let root = node.ok("trust init --yes --no-spare-admin && rm alice.root");

    refused(&node, "trust init --yes --out other", "unibusctl trust root FINGERPRINT");
    assert_eq!(node.ok("trust init"), root);
    assert_eq!(node.ok("trust root"), root);
    node.ok("agent new scout");
    assert_eq!(members(&node, "agent.scout.out"), "alice admin scout member");
}

#[test]
fn a_key_that_only_the_nodes_name_is_certified_after_confirmation() {
    let node = node_with(&["ann", "bob"]);
    node.ok("trust init --yes && rm recovery.credentials && u user role ann admin && u room create vault");
    let key = node.ok("identity new eve");
    let added = node.shell("u --profile ann user add eve --key eve.pub && u --profile ann grant add eve create 'e.>'");
    assert!(added.code == Some(0) && added.err.contains("your credentials lack it"), "{added:?}");

    refused(&node, "trust init", &format!("eve  {}  member, creates e.> (only the nodes", key.trim()));
    refused(&node, "room member add vault eve", "trust init");
    node.ok("identity new bob --out new && u --profile ann user rekey bob --key new/bob.pub");
    assert_eq!(printed(&node, "u trust init --yes --user eve", 0)["certified"], json!(["eve"]));
    node.ok("room member add vault eve");

    // Only Ann has compared Bob's new key.
    assert_eq!(printed(&node, "u trust init --yes", 3)["uncertified"], json!(["bob"]));
    node.ok("--profile ann trust root $(u trust root)");
    assert_eq!(printed(&node, "u --profile ann trust init --yes", 0)["certified"], json!(["bob"]));
}

#[test]
fn the_root_reaches_invited_users_agents_devices_and_people() {
    let node = node_with(&["bob"]);
    let root = node.ok("trust init --yes");
    node.ok("user invite erin | u join && u agent new scout && u device add --out laptop.identity");
    node.ok("--profile bob room create notes");
    refused(&node, &format!("--profile bob trust root {}", "ab".repeat(32)), "root");
    refused(&node, "--profile bob trust root", "have no root");

    let adopt = format!("u --profile bob trust root {}", root.trim());
    assert_eq!(printed(&node, &adopt, 0)["rooms"], json!([]));
    assert_eq!(printed(&node, &format!("{adopt} --yes"), 0)["rooms"], json!(["notes"]));
    for profile in ["bob", "erin", "scout"] {
        assert_eq!(printed(&node, &format!("u --profile {profile} whoami"), 0)["root"], root.trim());
    }
    assert_eq!(node.shell("cat laptop.root").out, root);
    assert_eq!(printed(&node, "u --profile bob device list erin", 0)["trust"], "certified");
}

#[test]
fn a_replaced_root_loses_its_access_and_its_rooms() {
    let node = node_with(&["bob"]);
    node.ok("--profile bob trust root $(u trust init --yes) && u room create vault");
    node.ok("--profile bob room create notes && u --profile bob room member add notes alice");
    let as_earlier = |line: &str| node.shell(&format!("UNIBUS_CREDENTIALS_FILE=recovery.credentials u {line}"));
    assert!(as_earlier("trust init --replace --yes").err.contains("as another admin"));

    let made = printed(&node, "u trust init --replace --yes", 0);
    assert_eq!(made["certified"], json!(["bob"]));
    refused(&node, "trust init --replace --yes", "with --out FILE");
    assert_eq!(printed(&node, "u trust init --yes", 0)["root"], made["root"]);
    assert_ne!(as_earlier("whoami").code, Some(0));
    assert_eq!(members(&node, "vault"), "alice admin recovery-2 admin");
    refused(&node, "trust init --replace --yes --out recovery.credentials", "has an earlier root");

    refused(&node, "--profile bob trust root $(u trust root)", "--replace");
    node.ok("--profile bob trust root $(u trust root) --replace --yes");
    assert_eq!(members(&node, "notes"), "alice member bob admin recovery-2 admin");
}

#[test]
fn a_cluster_that_was_restored_without_its_root_gets_the_same_one_again() {
    let dev = Dev::single();
    dev.ok("unibusctl backup create saved");
    let root = dev.ok("unibusctl trust init --yes --out stick");
    let home = dev.stop();
    home.list_hosts(1, dev::SHARDS);
    home.ok("unibus-node restore saved --hosts cluster.toml --out restored && cp dev/admin.* restored/");
    let dev = Dev::start_in(home, "restored");
    dev.ok("unibusctl profile use dev-2");

    assert!(dev.fails("unibusctl trust init --yes", &[1]).contains("the cluster reports none"));
    assert_eq!(dev.ok("unibusctl trust init --yes --out stick"), root);
}

#[test]
fn apply_certifies_and_keeps_the_root_and_an_export_fits_another_cluster() {
    let node = node_with(&["ann"]);
    node.ok("trust init --yes && u user role ann admin && u room create own --private && u room create team");
    node.ok("room member add team ann --role admin && u grant add ann create 'ann.>'");
    let exported = node.ok("export | tee org.toml");
    assert_eq!(printed(&node, "u apply org.toml --remove users,members", 0)["changes"], json!([]));

    node.shell("echo 'rooms.team.members = { alice = \"admin\", ann = \"admin\" }' >team.toml");
    assert_eq!(printed(&node, "u apply team.toml --remove members", 0)["changes"], json!([]));
    refused(&node, "--profile ann apply team.toml --remove members", "which `apply` keeps");
    node.shell("echo '[users]' >none.toml");
    assert_eq!(printed(&node, "u apply none.toml --remove users", 0)["changes"], json!(["- access of user ann"]));

    let other = Dev::single();
    other.file("org.toml", &exported);
    other.ok("unibusctl trust init --yes");
    assert_eq!(other.ok("unibusctl apply org.toml --dry-run"), other.ok("unibusctl apply org.toml"));
    assert_eq!(other.ok("unibusctl room member list own | cut -f1"), "admin\nalice\n");
    assert_eq!(other.ok("unibusctl room member list team | cut -f1"), "admin\nalice\nann\nrecovery\n");
    assert!(other.ok("unibusctl trust init --json").contains(r#""uncertified":[]"#));
}

#[test]
fn export_and_apply_take_no_members_from_a_room_that_the_device_refuses() {
    let node = node_with(&["eve"]);
    node.ok("room create ops && u trust export --out alice.trust && u room remove ops --yes");
    node.ok("--profile eve room create ops && u --profile eve room member add ops alice --role admin");

    assert_eq!(printed(&node, "u export", 0)["rooms"]["ops"]["members"], Value::Null);
    let download = Console::start(&node, &[]).get("organization/export").text();
    assert!(download.contains("# warning: [LEFT_OUT] left out the"), "{download}");
    refused(&node, "apply - --dry-run <<<'rooms.ops.members.eve = \"admin\"'", "members of room ops");
}

#[test]
fn room_list_marks_an_only_admin_and_a_replaced_key() {
    let node = node_with(&["bob"]);
    assert!(node.shell("u room create team").err.contains("you are the only admin"));
    let is_alone = || printed(&node, "u room list", 0)["rooms"][0]["only_admin"] == true;
    assert!(is_alone());
    node.ok("room member add team bob --role admin");
    assert!(!is_alone());

    node.ok("identity new bob --out new && u user rekey bob --key new/bob.pub; cp new/bob.identity bob.identity");
    assert!(is_alone());
    assert_eq!(node.ok("--profile bob room list | cut -f2"), "replaced key\n");
}

#[test]
fn dev_creates_a_root_once() {
    let home = Home::new();
    let start =
        |home| Dev::start_interactive(Command::new(dev::node()), "dev --root --nodes 1 --shards 1", home, "dev");
    let first = start(home);
    let root = first.ok("UNIBUS_CREDENTIALS_FILE=dev/recovery.credentials unibusctl trust root");

    assert_eq!(start(first.stop()).ok("unibusctl trust root"), root);
}

#[track_caller]
fn warned(node: &Node, line: &str, says: &str) {
    let said = node.shell(&format!("u {line}"));
    assert!(said.code == Some(0) && said.err.contains(says), "{line}: {said:?}");
}

/// Runs a line that ends a key on which rooms or users depend. Nobody vouches for them, so it is partly done.
#[track_caller]
fn unvouched(node: &Node, line: &str) {
    let said = node.shell(&format!("u {line}"));
    assert!(said.code == Some(3) && said.err.contains("KEY_NOT_ENDED"), "{line}: {said:?}");
}

#[test]
fn removing_the_spare_admin_keeps_later_roots_out() {
    let node = node_with(&["bob"]);
    node.ok("room create team && u room member add team bob --role admin && u room member remove team bob");
    node.ok("--profile bob trust root $(u trust init --yes) && u --profile bob room create notes");
    node.ok("room create own && u room member remove own recovery");

    assert_eq!(printed(&node, "u trust init --replace --yes", 0)["rooms"], json!(["team"]));
    node.ok("trust init --yes && u trust root $(u trust root) --yes");
    node.ok("--profile bob trust root $(u trust root) --replace");
    assert_eq!(printed(&node, "u trust init --replace --yes --out third", 0)["rooms"], json!(["team"]));
    assert_eq!(members(&node, "own"), "alice admin");

    // Bob has only put off the offer.
    node.ok("--profile bob trust root $(u trust root) --replace --yes");
    assert_eq!(node.ok("--profile bob room member list notes | cut -f1"), "bob\nrecovery-3\n");
}

#[test]
fn a_lost_right_to_create_blocks_new_rooms_only_until_its_end_is_signed() {
    let node = node_with(&["ann", "bob", "eve"]);
    node.ok("trust init --yes && u user role ann admin && u user role eve admin && u grant add bob create 'bob.>'");
    // Without the root, this admin signs no ends.
    node.ok("--profile eve user role ann member && u --profile eve grant remove bob create 'bob.>'");

    for user in ["ann", "bob"] {
        let ask = format!("u --profile {user} auth can-i create {user}.x");
        assert_eq!(printed(&node, &ask, 1)["allowed"], false);
        refused(&node, &format!("--profile {user} room create {user}.x"), &format!("trust init --user {user}"));
        node.ok(&format!("trust init --user {user} --yes && {ask} && u --profile {user} room create {user}.x"));
    }
}

#[test]
fn a_room_whose_creators_key_has_ended_is_certified_after_confirmation() {
    let node = node_with(&["bob"]);
    node.ok("--profile bob trust root $(u trust init --yes) && u service new svc && u agent new scout");
    node.ok("--profile bob room create cards && u --profile bob room create plain --plaintext");
    for member in ["cards svc", "cards scout", "plain svc"] {
        node.ok(&format!("--profile bob room member add {member}"));
    }
    node.ok("room create team && u room member add team bob && u room member add team svc");
    node.ok("service refresh svc.credentials && u identity new bob --out new");
    unvouched(
        &node,
        "whoami && UNIBUS_CREDENTIALS_FILE=recovery.credentials u user rekey bob --identity new/bob.identity --yes",
    );
    node.ok("whoami && cp new/bob.identity bob.identity");
    verify_bob(&node, "dev");
    node.ok("trust init --replace --no-spare-admin --user svc --yes");
    refused(&node, "service refresh svc.credentials", "replaced by recovery");
    node.ok("trust init --yes");
    let publish = "whoami && UNIBUS_CREDENTIALS_FILE=svc.credentials u pub cards 4711";

    warned(&node, "service refresh svc.credentials", "trust room cards");
    refused(&node, "trust room cards", "by bob");
    refused(&node, "trust room team", "member  svc");
    refused(&node, "trust room cards absent --yes", "certify room absent");
    refused(&node, "whoami && UNIBUS_CREDENTIALS_FILE=svc.credentials u trust room cards --yes", "as an admin");
    refused(&node, publish, "trust room cards");
    refused(&node, publish, "user revoke bob");

    assert_eq!(node.ok("trust room cards plain --yes"), "cards\nplain\n");
    node.ok(publish);
    node.ok(&publish.replace("cards", "plain"));
    node.ok("--profile scout trust root $(u trust root) --replace");
    assert_eq!(node.ok("--profile scout sub cards --from earliest --until-end --raw").trim(), "4711");
}

#[test]
fn a_new_root_certifies_unasked_only_the_rooms_that_were_trusted_before() {
    let node = node_with(&["bob", "eve"]);
    let create = |user: &str, room: &str, options: &str| {
        node.ok(&format!("--profile {user} room create {room} {options}"));
        node.ok(&format!("--profile {user} room member add {room} alice --role admin"));
    };
    create("eve", "known", "");
    create("eve", "planted", "");
    node.ok("pub known hello && u user revoke eve");
    assert_eq!(printed(&node, "u trust init --yes", 0)["certified_rooms"], json!(["known"]));
    warned(&node, "trust init --yes", "trust room planted");

    create("bob", "plain", "--plaintext");
    unvouched(&node, "grant add bob create plain && u service new svc --room plain && u user revoke bob");
    assert_eq!(printed(&node, "u trust init --replace --yes", 0)["certified_rooms"], json!(["known", "plain"]));
    node.ok("service refresh svc.credentials && UNIBUS_CREDENTIALS_FILE=svc.credentials u pub plain hello");
}

#[test]
fn a_later_spare_admin_restores_earlier_messages() {
    let node = node_with(&[]);
    node.ok("room create team && u pub team one && u trust init --yes && u pub team two");
    node.ok("trust init --replace --yes && u identity new alice --out new");
    let as_root = "whoami >&2 && UNIBUS_CREDENTIALS_FILE=new-recovery.credentials u";
    let read = "sub team --from earliest --until-end --lines";
    assert_eq!(node.ok(&format!("{as_root} {read}")), "one\ntwo\n");

    let profile: Value = serde_json::from_str(&node.ok("profile show dev --json")).unwrap();
    let address = &profile["nodes"][0];
    unvouched(&node, &format!("{as_root} user rekey alice --identity new/alice.identity --yes"));
    node.ok("--version && UNIBUS_CREDENTIALS_FILE=new-recovery.credentials u trust init --user alice --yes");
    node.ok(&format!("profile add new --identity new/alice.identity --ca dev/n1/client-ca.crt --node {address}"));
    assert_eq!(node.ok(&format!("--profile new {read}")), "one\ntwo\n");
}

#[test]
fn the_refreshed_bundle_of_the_root_accepts_a_room_that_a_later_key_has_brought_back() {
    let node = node_with(&[]);
    let as_root = "whoami >&2 && UNIBUS_CREDENTIALS_FILE=recovery.credentials u";
    node.ok("trust init --yes && u room create team && u pub team one && u service refresh recovery.credentials");
    let profile: Value = serde_json::from_str(&node.ok("profile show dev --json")).unwrap();
    let address = &profile["nodes"][0];
    node.ok("identity new alice --out new");
    unvouched(&node, &format!("{as_root} user rekey alice --identity new/alice.identity --yes"));
    node.ok("--version && UNIBUS_CREDENTIALS_FILE=recovery.credentials u trust init --user alice --yes");
    node.ok(&format!("profile add new --identity new/alice.identity --ca dev/n1/client-ca.crt --node {address}"));
    node.ok("profile use new && u backup create saved && u room remove team --yes");

    node.ok("backup extract saved team --as team --with-members --yes");

    assert_eq!(node.ok(&format!("{as_root} sub team --from earliest --until-end --lines")), "one\n");
    node.ok("service refresh recovery.credentials");
}

#[test]
fn a_replacement_names_the_rooms_that_depend_on_the_root() {
    let node = node_with(&["bob"]);
    node.ok("--profile bob trust root $(u trust init --yes) && u room create team");
    unvouched(&node, "--profile bob room create one && u --profile bob room create two && u user revoke bob");
    let hand_over = "whoami && UNIBUS_CREDENTIALS_FILE=recovery.credentials u user hand-over recovery --to alice";

    refused(&node, "trust init --replace", "only working admin of one, two.");
    node.ok(&format!("{hand_over} --room one"));
    warned(&node, "trust init --replace --yes", "only working admin of two.");

    warned(&node, "user reinstate recovery", "is a replaced root");
    assert_eq!(printed(&node, "u trust init --yes", 3)["uncertified"], json!(["recovery"]));
    node.ok(&format!("{hand_over} --room two && u user revoke recovery && u room member remove two bob"));
}

#[test]
fn join_names_the_remedy_for_a_replaced_root() {
    let node = node_with(&[]);
    node.ok("trust init --yes && u user invite erin >token && u trust init --replace --yes");

    warned(&node, "join token", "trust root FINGERPRINT --replace");
    node.ok("trust init --yes && u --profile erin trust root $(u trust root) --replace");
    node.ok("--profile erin room create notes");
}

#[test]
fn only_an_uncertified_guest_is_unverified() {
    let node = node_with(&["ann"]);
    node.ok("trust init --yes && u user role ann admin");
    warned(&node, "agent new scout", "recovery can read its tasks");
    // Ann lacks the root, so she certifies nobody.
    node.ok("user invite erin | u join && u --profile ann user invite eve | u join");
    node.ok("--profile erin pub agent.scout.in one && u --profile eve pub agent.scout.in two");

    let read = node.ok("--profile scout sub agent.scout.in --from earliest --until-end --json | grep '\"body'");
    assert_eq!(read.lines().map(|line| line.contains("unverified")).collect::<Vec<_>>(), [false, true], "{read}");
}

#[test]
fn a_variable_without_an_identity_is_named() {
    let said = node_with(&[]).shell("UNIBUS_TRUST_ROOT=zz u whoami");
    assert!(said.err.contains("has UNIBUS_TRUST_ROOT, but no identity"), "{said:?}");
}

#[test]
fn status_asks_for_no_admin_of_an_obsolete_room_for_answers() {
    let node = node_with(&["bob"]);
    node.ok("--profile bob room create agent.scout.to.bob && u --profile bob room create notes");
    node.ok("identity new bob --out new && u user rekey bob --key new/bob.pub");

    let status = node.shell("u status --json").out;
    assert!(status.contains("room notes has no working admin") && !status.contains("scout.to.bob"), "{status}");
}

#[test]
fn a_malformed_trust_file_is_to_be_corrected_so_that_its_rules_stay() {
    let node = Node::start();
    node.ok(r#"trust export --encrypted 'team.>' | sed '/"format"/s/,/,,/' > typo.trust"#);
    for command in ["u trust export --out typo.trust", "cp typo.trust alice.trust && u whoami"] {
        let said = node.shell(command);
        assert_eq!(said.code, Some(1), "{said:?}");
        assert!(["line 2", "correct the", "rules"].iter().all(|words| said.err.contains(words)), "{said:?}");
    }
}
