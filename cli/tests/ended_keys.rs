//! The commands that end a key, and `trust show`.

use serde_json::Value;

use crate::console::http::Console;
use crate::node::Node;
use crate::trust::{add_uncertified, node_with, refused};

/// A cluster in which ann and bob are certified people.
fn with_people() -> Node {
    let node = node_with(&["ann", "bob"]);
    node.ok("profile use dev");
    node
}

/// Runs a line that must succeed, and returns its standard error.
#[track_caller]
fn notes(node: &Node, line: &str) -> String {
    let said = node.shell(line);
    assert_eq!(said.code, Some(0), "{line}: {said:?}");
    said.err
}

/// Returns the user and the kind of each key that `trust show` lists, with a `-` before those that read nothing.
fn keys(node: &Node, room: &str) -> Vec<String> {
    let shown: Value = serde_json::from_str(&node.ok(&format!("trust show {room} --json"))).unwrap();
    let describe = |key: &Value| {
        let sign = if key["reads"] == true { "" } else { "-" };
        format!("{sign}{} {}", key["user"].as_str().unwrap(), key["kind"].as_str().unwrap())
    };
    let mut keys: Vec<_> = shown["keys"].as_array().unwrap().iter().map(describe).collect();
    keys.sort();
    keys
}

const BILLING: &str = "UNIBUS_CREDENTIALS_FILE=billing.credentials u";

#[test]
fn every_key_that_opens_a_room_is_shown() {
    let node = with_people();
    node.ok("room create team --share-history && u room member add team ann && u room member add team bob");
    node.ok(
        "service new billing --room team --keeper billing.keeper && u user invite erin --room team --new-clients-only",
    );
    node.ok("--profile ann whoami && u user revoke bob --yes && u key backup create >recovery.key");
    let expected = "-bob revoked,alice key backup,alice person,ann person,billing keeper,billing service,erin invitation,recovery root";
    assert_eq!(keys(&node, "team").join(","), expected);

    let console = Console::start(&node, &[]);
    assert!(console.page("rooms/team/members").contains("rooms/team/readers"));
    let page = console.page("rooms/team/readers");
    assert!(["keeper", "invitation", "root", "reads nothing new"].iter().all(|word| page.contains(word)), "{page}");

    node.ok("user invitation withdraw erin");
    assert!(!keys(&node, "team").contains(&"erin invitation".into()));
    node.ok("room create open --plaintext");
    refused(&node, "trust show open", "open");
}

#[test]
fn what_an_admin_has_certified_outlives_a_demotion_and_a_revocation() {
    let node = with_people();
    node.ok("user role ann admin --yes && u --profile ann service new billing");
    let create = |room: &str| {
        node.ok(&format!("--profile ann room create {room} && u --profile ann room member add {room} billing"));
    };
    create("earlier");

    node.ok("user role ann member --yes");
    create("later");
    notes(&node, &format!("{BILLING} pub earlier accepted"));
    assert!(node.shell(&format!("{BILLING} pub later refused")).err.contains("trust room later"));

    assert!(notes(&node, "u user revoke ann").contains("ann added billing as member"));
    notes(&node, &format!("{BILLING} pub earlier accepted"));

    let said = node.shell("u user reinstate ann");
    assert!(said.code == Some(3) && said.err.contains("left: earlier"), "the admin lacks the room's keys: {said:?}");
    notes(&node, &format!("{BILLING} pub earlier again"));
    assert_eq!(node.ok("--profile ann sub earlier --last 1 --until-end --raw").trim(), "again");
}

#[test]
fn the_end_of_a_stolen_key_names_the_users_that_it_has_added() {
    let node = with_people();
    node.ok(
        "user role bob admin --yes && u identity new eve && u --profile bob user add eve --key eve.pub --role admin",
    );
    node.ok("identity new bob --out new");

    for command in ["user revoke bob", "user rekey bob --key new/bob.pub"] {
        let said = notes(&node, &format!("u {command} --yes"));
        assert!(said.contains("bob added eve as admin; if that was a thief: unibusctl user revoke eve"), "{said}");
    }

    node.ok("user revoke eve");
    assert!(!node.ok("trust show --user bob").contains("eve"));
}

#[test]
fn a_revocation_by_apply_names_the_users_that_the_key_has_added() {
    let node = with_people();
    node.ok("user role ann admin --yes && u --profile ann service new intruder");
    node.ok("export | sed '/^.users.ann.$/a revoked = true' >org.toml");

    let said = notes(&node, "u apply org.toml --remove users");

    assert!(said.contains("unibusctl user revoke intruder"), "{said}");
    assert!(node.shell("u --profile ann room list").code != Some(0), "the nodes enforce the revocation");
}

#[test]
fn a_revoked_device_is_recorded_and_what_it_has_signed_is_named() {
    let node = with_people();
    node.ok("--profile ann room create minutes --forward-secret && u --profile ann key backup create >recovery.key");
    let laptop = node.ok("--profile ann device add --out laptop.identity");
    notes(
        &node,
        "sed 's/ann.identity/laptop.identity/' config/unibus/profiles/ann.json >config/unibus/profiles/laptop.json",
    );
    node.ok("--profile laptop room member add minutes bob");

    let said = notes(&node, &format!("u --profile ann device revoke {} --yes", laptop.trim()));
    for expected in ["added bob", "key backup create --replace"] {
        assert!(said.contains(expected), "{expected}: {said}");
    }
    assert!(node.ok("--profile ann trust show").contains("ended"));

    node.ok("--profile ann pub minutes later && u --profile ann device add --out other.identity");
    notes(
        &node,
        "sed 's/ann.identity/other.identity/' config/unibus/profiles/ann.json >config/unibus/profiles/other.json",
    );
    node.ok("--profile other key backup restore <recovery.key");
    let read = node.shell("u --profile other sub minutes --from earliest --until-end --raw");
    assert!(!read.out.contains("later"), "the stolen recovery key opens a later message: {read:?}");
}

#[test]
fn a_person_refuses_the_room_of_an_uncertified_creator() {
    let node = with_people();
    add_uncertified(&node, "stranger");
    node.ok("--profile stranger room create cards && u --profile stranger room member add cards bob");

    refused(&node, "--profile bob pub cards 4111", "may have invented the room");
    assert_eq!(node.ok("--profile stranger sub cards --from earliest --until-end --raw"), "");

    notes(&node, "UNIBUS_CREDENTIALS_FILE=dev/recovery.credentials u trust init --yes");
    node.ok("--profile bob pub cards hello");
}

#[test]
fn a_replacement_names_the_users_that_a_stolen_root_has_added() {
    let node = with_people();
    node.ok(
        "identity new eve && UNIBUS_CREDENTIALS_FILE=dev/recovery.credentials u user add eve --key eve.pub --role admin",
    );

    let said = notes(&node, "u trust init --replace --yes");

    assert!(said.contains("unibusctl user revoke eve") && !said.contains("user revoke alice"), "{said}");
}

#[test]
fn a_new_root_takes_the_place_of_the_replaced_one_in_a_services_room() {
    let node = with_people();
    node.ok("service new billing --creates 'billing.>'");
    notes(&node, &format!("{BILLING} room create billing.cards"));
    node.ok("trust init --replace --yes && u service refresh billing.credentials");

    let members = node.shell(&format!("{BILLING} room member list billing.cards")).out;
    let names: Vec<_> = members.lines().filter_map(|line| line.split_whitespace().next()).collect();
    assert_eq!(names, ["billing", "recovery-2"]);
    // An interruption between the two changes thus leaves the earlier root, by which a repeat finds the room.
    let entries = node.shell(&format!("{BILLING} sub billing.cards --from earliest --until-end")).out;
    assert!(entries.trim_end().ends_with("removed recovery"), "{entries}");
}

#[test]
fn a_refresh_finishes_a_room_in_which_it_was_interrupted() {
    let node = with_people();
    node.ok("service new billing --creates 'billing.>'");
    notes(&node, &format!("{BILLING} room create billing.cards && {BILLING} pub billing.cards 4111"));
    node.ok("trust init --replace --yes");
    // The new root has its role but not the keys, and the earlier root is still there.
    notes(&node, &format!("{BILLING} room member add billing.cards recovery-2 --role admin"));

    notes(&node, "u service refresh billing.credentials");

    let root = "UNIBUS_CREDENTIALS_FILE=new-recovery.credentials u";
    assert_eq!(node.shell(&format!("{root} room member list billing.cards | cut -f1")).out, "billing\nrecovery-2\n");
    let read = node.shell(&format!("{root} sub billing.cards --from earliest --until-end"));
    assert!(read.out.contains("4111"), "{read:?}");
}

#[test]
fn a_refresh_that_cannot_add_the_new_root_is_partly_done_and_its_remedy_works() {
    let node = with_people();
    node.ok("service new billing");
    // Ann is no entitled creator, so the service refuses her room.
    node.ok("--profile ann room create cards && u --profile ann room member add cards billing --role admin");
    node.ok("trust init --replace --yes");

    let said = node.shell("u service refresh billing.credentials");

    assert!(said.code == Some(3) && said.err.contains("trust room cards"), "{said:?}");
    node.ok("trust room cards --yes");
    let remedy: Vec<_> =
        said.err.lines().filter_map(|line| line.trim().strip_prefix("unibusctl room member ")).collect();
    assert_eq!(remedy, ["add cards recovery-2 --role admin", "share cards recovery-2 --all-history"]);
    for command in remedy {
        notes(&node, &format!("{BILLING} room member {command}"));
    }
    let members = node.shell(&format!("{BILLING} room member list cards | cut -f1")).out;
    assert_eq!(members, "ann\nbilling\nrecovery-2\n");
}

#[test]
fn a_reinstatement_by_a_member_of_the_users_rooms_leaves_nothing() {
    let node = with_people();
    node.ok("room create team && u room create letters --forward-secret");
    node.ok("room member add team bob && u room member add letters bob && u user revoke bob --yes");

    assert!(!notes(&node, "u user reinstate bob").contains("left:"));
}
