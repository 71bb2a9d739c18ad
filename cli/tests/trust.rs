//! Tests that neither another user nor a replaced key becomes a reader unasked.

use std::process::Command;

use serde_json::{Value, json};

use crate::console::http::Console;
use crate::dev::{self, Dev, Home};
use crate::live::keyrings::add_profile;
use crate::node::Node;
use crate::rotation::pin_rooms_in;

/// A cluster with these users beside its admin. Each has a profile, and adopts the root at first use.
pub fn node_with(people: &[&str]) -> Node {
    let node = Node::start();
    for name in people {
        node.ok(&format!("identity new {name} && u user add {name} --key {name}.pub"));
        add_profile(&node, name);
    }
    node
}

/// Adds an admin with a profile through the node's local socket, so that the access log lacks the user. Returns the key's fingerprint.
pub fn add_uncertified(node: &Node, name: &str) -> String {
    let key = node.ok(&format!("identity new {name}"));
    node.ok(&format!("--version && unibus-node admin add --config dev/n1/node.toml --key {name}.pub"));
    add_profile(node, name);
    key.trim().into()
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
fn a_compared_key_gives_way_to_one_that_an_admin_has_signed_and_the_device_warns() {
    let node = node_with(&["ann", "bob", "eve"]);
    verify_bob(&node, "ann");
    node.ok("user role eve admin && u identity new bob --out new && u --profile eve user rekey bob --key new/bob.pub");
    node.ok("--profile eve room create lounge && cp new/bob.identity bob.identity && u --profile bob whoami");
    for user in ["alice", "ann", "bob"] {
        node.ok(&format!("--profile eve room member add lounge {user}"));
    }

    // The admin has the earlier key from `user add`, and Ann from `device verify`.
    for profile in ["dev", "ann"] {
        let to_compare = || printed(&node, &format!("u --profile {profile} whoami"), 0)["keys_to_compare"].take();
        warned(&node, &format!("--profile {profile} pub lounge hello"), "[USER_KEY_CHANGED] bob has another key");
        assert_eq!(to_compare(), json!(["bob"]));
        node.ok(&format!("--profile {profile} room create vault.{profile}"));
        node.ok(&format!("--profile {profile} room member add vault.{profile} bob"));

        verify_bob(&node, profile);
        assert_eq!(to_compare(), json!([]));
    }
}

#[test]
fn the_admin_who_replaces_a_key_adds_the_user_with_the_new_one() {
    let node = node_with(&["bob"]);
    node.ok("identity new bob --out new && u user rekey bob --key new/bob.pub");
    node.ok("room create vault && u room member add vault bob");

    assert_eq!(printed(&node, "u user info bob", 0)["key_replaced_by"], "alice");
    refused(&node, "user rekey bob --key new/bob.pub", "has this key already");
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
fn a_new_agent_gets_the_rules_of_its_creator_and_no_pins() {
    let node = node_with(&[]);
    node.shell(r#"echo '{"format": "unibus.trust.v1", "encrypted": [{"filter": "drop.*"}]}' >rules.trust"#);
    node.ok("room create drop.own --guests && u grant add @member publish 'drop.*'");
    node.ok("--version && UNIBUS_TRUST_FILE=rules.trust u --profile dev agent new scout");

    let trust: Value = serde_json::from_str(&node.shell("cat scout.trust").out).unwrap();
    assert_eq!((&trust["rooms"], &trust["users"]), (&json!([]), &json!({})));
    assert_eq!(trust["encrypted"][0]["filter"], "drop.*");
}

#[test]
fn an_agent_gets_no_room_of_another_key_under_its_owners_name() {
    let node = node_with(&["ann"]);
    node.ok("--profile ann room create agent.scout.in --guests");
    node.ok("identity new ann --out new && u user rekey ann --key new/ann.pub && cp new/ann.identity ann.identity");
    node.ok("user role ann admin");

    refused(&node, "--profile ann agent new scout", "a key of ann without the right to it");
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
fn the_bundle_of_the_root_rescues_a_room_from_an_empty_home() {
    let node = node_with(&["bob"]);
    node.ok("room create team && u kv put team code 4711");
    node.ok("room create own --private && u room create secret --forward-secret");
    assert_eq!(members(&node, "team"), "alice admin recovery admin");
    assert_eq!([members(&node, "own"), members(&node, "secret")], ["alice admin"; 2]);

    let rescue = node.shell(
        "export XDG_CONFIG_HOME=$PWD/empty XDG_DATA_HOME=$PWD/empty UNIBUS_CREDENTIALS_FILE=dev/recovery.credentials; \
         u room member add team bob --role admin",
    );

    assert_eq!(rescue.code, Some(0), "{rescue:?}");
    assert_eq!(node.ok("--profile bob kv get team code").trim(), "4711");
}

#[test]
fn a_repeated_trust_init_changes_nothing_and_needs_no_bundle() {
    let node = node_with(&["bob"]);
    node.ok("room create team && u --profile bob room create notes && u --profile bob room member add notes alice");
    let root = node.ok("trust root && rm alice.root");
    let state = || node.ok("audit tail -n 1 && u room member list team && u user list");
    let before = state();

    for options in ["", "--yes", "--yes --out other"] {
        assert_eq!(node.ok(&format!("trust init {options}")), root);
    }

    assert_eq!(state(), before);
    assert_eq!(node.shell("cat alice.root; ls other* recovery.credentials*").out, root);
}

#[test]
fn a_key_that_only_the_nodes_name_is_certified_after_confirmation() {
    let node = node_with(&[]);
    node.ok("room create vault");
    let key = add_uncertified(&node, "eve");

    refused(&node, "trust init", &format!("eve  {key}  admin"));
    refused(&node, "room member add vault eve", "trust init");

    assert_eq!(printed(&node, "u trust init --yes", 0)["certified"], json!(["eve"]));
    node.ok("room member add vault eve");
}

#[test]
fn the_users_and_rooms_of_a_replaced_root_stay_valid() {
    let node = node_with(&["ann", "bob"]);
    node.ok("grant add bob create 'b.>' && u service new svc && u user invite erin >token");
    for (user, room) in [("bob", "b.notes"), ("ann", "cards")] {
        node.ok(&format!("--profile {user} room create {room} && u --profile {user} room member add {room} svc"));
    }
    node.ok("trust room cards --yes");

    let made = printed(&node, "u trust init --replace --yes", 0);

    assert_eq!([&made["certified"], &made["certified_rooms"]], [&json!([]); 2]);
    for room in ["b.notes", "cards"] {
        node.ok(&format!("whoami && UNIBUS_CREDENTIALS_FILE=svc.credentials u pub {room} hello"));
    }
    warned(&node, "join token", "trust root FINGERPRINT --replace");
    node.ok("--profile erin trust root $(u trust root) --replace && u --profile erin room create notes");
}

#[test]
fn a_takeover_shows_all_that_its_root_vouches_for() {
    let node = node_with(&["bob"]);
    node.ok("grant add bob create 'b.>' && u user invite erin >token");
    node.ok("--profile bob room create cards && u trust room cards --yes");
    add_uncertified(&node, "temp");

    refused(&node, "--profile temp trust init --yes", "trust init");
    let question = node.shell("u --profile temp trust init --replace").err;
    for words in ["takes over", "alice  ", "member, creates b.>", "certified room cards", "invitation of erin"] {
        assert!(question.contains(words), "{words}: {question}");
    }

    node.ok("--profile temp trust init --replace --yes && u --profile temp user revoke alice");
    node.ok("--profile bob trust root $(u --profile temp trust root) --replace --yes");
    node.ok("--profile bob room create b.later && u --profile bob room member add b.later temp");
}

#[test]
fn the_root_reaches_invited_users_agents_devices_and_people() {
    let node = node_with(&["bob"]);
    let root = node.ok("trust root");
    node.ok("user invite erin | u join && u agent new scout && u device add --out laptop.identity");
    refused(&node, &format!("--profile bob trust root {}", "ab".repeat(32)), "another root");

    for profile in ["bob", "erin", "scout"] {
        assert_eq!(printed(&node, &format!("u --profile {profile} whoami"), 0)["root"], root.trim());
    }
    assert_eq!(node.shell("cat laptop.root").out, root);
    assert_eq!(printed(&node, "u --profile bob device list erin", 0)["trust"], "certified");
}

#[test]
fn an_adopted_root_is_passed_on_and_stays_until_its_user_replaces_it() {
    let node = node_with(&["bob"]);
    let first = node.ok("trust root");
    node.ok(
        "user role bob admin && u --profile bob room create notes && u --profile bob device add --out pad.identity",
    );
    node.ok("--profile bob user invite erin | u join && u --profile bob service new web");
    assert_eq!(node.ok("--profile bob room member list notes | cut -f1"), "bob\nrecovery\n");

    node.ok("trust init --replace --yes");

    assert_eq!(node.shell("cat bob.root pad.root").out, first, "only the new device has a file");
    for caller in ["u --profile bob", "u --profile erin", "UNIBUS_CREDENTIALS_FILE=web.credentials u"] {
        assert_eq!(node.shell(&format!("{caller} trust root")).out, first, "{caller}");
    }
    warned(&node, "--profile bob room create before", "trust root FINGERPRINT --replace");
    node.ok("--profile bob trust root $(u trust root) --replace --yes && u --profile bob room create later");
    assert_eq!(node.ok("--profile bob room member list notes | cut -f1"), "bob\nrecovery-2\n");
}

#[test]
fn a_token_with_the_suffix_of_0_4_0_joins() {
    let node = node_with(&[]);
    node.ok("room create team && u user invite erin --room team | sed 's/$/certified-only./' | u join");

    node.ok("--profile erin pub team hello");
}

#[test]
fn a_replaced_root_loses_its_access_and_its_rooms() {
    let node = node_with(&["bob"]);
    node.ok("room create vault");
    node.ok("--profile bob room create notes && u --profile bob room member add notes alice");
    let as_earlier = |line: &str| node.shell(&format!("UNIBUS_CREDENTIALS_FILE=dev/recovery.credentials u {line}"));
    assert!(as_earlier("trust init --replace --yes").err.contains("as another admin"));

    let made = printed(&node, "u trust init --replace --yes", 0);
    refused(&node, "trust init --replace --yes", "with --out FILE");
    assert_eq!(printed(&node, "u trust init --yes", 0)["root"], made["root"]);
    assert_ne!(as_earlier("whoami").code, Some(0));
    assert_eq!(members(&node, "vault"), "alice admin recovery-2 admin");
    refused(&node, "trust init --replace --yes --out dev/recovery.credentials", "has an earlier root");

    refused(&node, "--profile bob trust root $(u trust root)", "--replace");
    node.ok("--profile bob trust root $(u trust root) --replace --yes");
    assert_eq!(members(&node, "notes"), "alice member bob admin recovery-2 admin");
}

#[test]
fn apply_certifies_and_keeps_the_root_and_an_export_fits_another_cluster() {
    let node = node_with(&["ann"]);
    node.ok("user role ann admin && u room create own --private && u room create team");
    node.ok("room member add team ann --role admin && u grant add ann create 'ann.>'");
    let exported = node.ok("export | tee org.toml");
    assert_eq!(printed(&node, "u apply org.toml --remove users,members", 0)["changes"], json!([]));

    node.shell("echo 'rooms.team.members = { alice = \"admin\", ann = \"admin\" }' >team.toml");
    for profile in ["dev", "ann"] {
        let apply = format!("u --profile {profile} apply team.toml --remove members");
        assert_eq!(printed(&node, &apply, 0)["changes"], json!([]));
    }
    node.shell("echo '[users]' >none.toml");
    assert_eq!(printed(&node, "u apply none.toml --remove users", 0)["changes"], json!(["- access of user ann"]));

    let other = Dev::single();
    other.file("org.toml", &exported);
    assert_eq!(other.ok("unibusctl apply org.toml --dry-run"), other.ok("unibusctl apply org.toml"));
    assert_eq!(other.ok("unibusctl room member list own | cut -f1"), "admin\nalice\n");
    assert_eq!(other.ok("unibusctl room member list team | cut -f1"), "admin\nalice\nann\nrecovery\n");
    assert!(other.ok("unibusctl trust init --json").contains(r#""uncertified":[]"#));
}

#[test]
fn export_and_apply_take_no_members_from_a_room_that_the_device_refuses() {
    let node = node_with(&["eve"]);
    node.ok("room create ops && u room remove ops --yes");
    node.ok("--profile eve room create ops && u --profile eve room member add ops alice --role admin");

    assert_eq!(printed(&node, "u export", 0)["rooms"]["ops"]["members"], Value::Null);
    let exported = node.ok("export");
    assert!(exported.contains("cannot read or verify them: the members of room ops."), "{exported}");
    let download = Console::start(&node, &[]).get("organization/export").text();
    assert!(download.contains("# warning: [LEFT_OUT] left out the"), "{download}");
    refused(&node, "apply - --dry-run <<<'rooms.ops.members.eve = \"admin\"'", "members of room ops");
}

#[test]
fn room_list_marks_an_only_admin_and_a_replaced_key() {
    let node = node_with(&["bob"]);
    assert!(node.shell("u room create team --private").err.contains("you are the only admin"));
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
    let start = |home| Dev::start_interactive(Command::new(dev::node()), "dev --nodes 1 --shards 1", home, "dev");
    let first = start(home);
    let root = first.ok("UNIBUS_CREDENTIALS_FILE=dev/recovery.credentials unibusctl trust root");

    assert_eq!(start(first.stop()).ok("unibusctl trust root"), root);
}

#[track_caller]
fn warned(node: &Node, line: &str, says: &str) {
    let said = node.shell(&format!("u {line}"));
    assert!(said.code == Some(0) && said.err.contains(says), "{line}: {said:?}");
}

#[test]
fn removing_the_spare_admin_keeps_later_roots_out() {
    let node = node_with(&["bob"]);
    node.ok("room create team && u room member add team bob --role admin && u room member remove team bob");
    node.ok("--profile bob room create notes");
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
fn a_user_who_has_lost_a_right_creates_rooms_as_any_member() {
    let node = node_with(&["ann", "bob"]);
    node.ok("user role ann admin && u grant add bob create 'bob.>'");

    node.ok("user role ann member && u grant remove bob create 'bob.>'");

    for user in ["ann", "bob"] {
        node.ok(&format!("--profile {user} auth can-i create {user}.x && u --profile {user} room create {user}.x"));
    }
}

#[test]
fn a_room_whose_creators_key_has_ended_is_certified_after_confirmation() {
    let node = node_with(&["bob"]);
    node.ok("service new svc && u agent new scout");
    node.ok("--profile bob room create cards && u --profile bob room create plain --plaintext");
    for member in ["cards svc", "cards scout", "plain svc"] {
        node.ok(&format!("--profile bob room member add {member}"));
    }
    node.ok("room create team && u room member add team bob && u room member add team svc");
    node.ok("service refresh svc.credentials && u identity new bob --out new");
    node.ok(
        "whoami && UNIBUS_CREDENTIALS_FILE=dev/recovery.credentials u user rekey bob --identity new/bob.identity --yes",
    );
    node.ok("whoami && cp new/bob.identity bob.identity");
    verify_bob(&node, "dev");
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
    assert_eq!(node.ok("--profile scout sub cards --from earliest --until-end --raw").trim(), "4711");
}

#[test]
fn a_later_spare_admin_restores_earlier_messages() {
    let node = node_with(&[]);
    node.ok("room create team && u pub team one && u pub team two");
    node.ok("trust init --replace --yes && u identity new alice --out new");
    let as_root = "whoami >&2 && UNIBUS_CREDENTIALS_FILE=new-recovery.credentials u";
    let read = "sub team --from earliest --until-end --lines";
    assert_eq!(node.ok(&format!("{as_root} {read}")), "one\ntwo\n");

    let profile: Value = serde_json::from_str(&node.ok("profile show dev --json")).unwrap();
    let address = &profile["nodes"][0];
    node.ok(&format!("{as_root} user rekey alice --identity new/alice.identity --yes"));
    node.ok(&format!("profile add new --identity new/alice.identity --ca dev/n1/client-ca.crt --node {address}"));
    assert_eq!(node.ok(&format!("--profile new {read}")), "one\ntwo\n");
}

#[test]
fn a_pinning_bundle_of_the_root_accepts_a_room_that_a_later_key_has_brought_back() {
    let node = node_with(&[]);
    let as_root = "whoami >&2 && UNIBUS_CREDENTIALS_FILE=dev/recovery.credentials u";
    node.ok("room create team && u pub team one");
    pin_rooms_in(&node.0, "dev/recovery.credentials");
    let profile: Value = serde_json::from_str(&node.ok("profile show dev --json")).unwrap();
    let address = &profile["nodes"][0];
    node.ok("identity new alice --out new");
    node.ok(&format!("{as_root} user rekey alice --identity new/alice.identity --yes"));
    node.ok(&format!("profile add new --identity new/alice.identity --ca dev/n1/client-ca.crt --node {address}"));
    node.ok("profile use new && u backup create saved && u room remove team --yes");

    node.ok("backup extract saved team --as team --with-members --yes");

    assert_eq!(node.ok(&format!("{as_root} sub team --from earliest --until-end --lines")), "one\n");
    node.ok("service refresh dev/recovery.credentials");
}

#[test]
fn a_replacement_names_the_rooms_that_depend_on_the_root() {
    let node = node_with(&["bob"]);
    node.ok("room create team");
    node.ok("--profile bob room create one && u --profile bob room create two && u user revoke bob");
    let hand_over = "whoami && UNIBUS_CREDENTIALS_FILE=dev/recovery.credentials u user hand-over recovery --to alice";

    refused(&node, "trust init --replace", "only working admin of one, two.");
    node.ok(&format!("{hand_over} --room one"));
    warned(&node, "trust init --replace --yes", "only working admin of two.");

    let said = node.shell("u user reinstate recovery");
    assert!(said.code == Some(3) && said.err.contains("is a replaced root"), "{said:?}");
    node.ok(&format!("{hand_over} --room two && u user revoke recovery"));
    node.ok("room member remove two bob");
}

#[test]
fn only_an_uncertified_guest_is_unverified() {
    let node = node_with(&[]);
    warned(&node, "agent new scout", "recovery can read its tasks");
    node.ok("user invite erin | u join");
    add_uncertified(&node, "eve");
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
    node.ok("--profile bob room create agent.scout.to.bob && u --profile bob room create notes --private");
    node.ok("identity new bob --out new && u user rekey bob --key new/bob.pub");

    let status = node.shell("u status --json").out;
    assert!(status.contains("room notes has no working admin") && !status.contains("scout.to.bob"), "{status}");
}

#[test]
fn a_malformed_trust_file_is_to_be_corrected_so_that_its_rules_stay() {
    let node = Node::start();

    let said = node.shell(r#"printf '{\n"format": "unibus.trust.v1",,\n}' >alice.trust && u whoami"#);

    assert_eq!(said.code, Some(1), "{said:?}");
    assert!(["line 2", "correct the", "rules"].iter().all(|words| said.err.contains(words)), "{said:?}");
}
