//! The cluster keeps the last node that a credential bundle knows.

use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use unibus_proto::code::ErrorCode;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply;
use unibus_proto::log::{AddressesPut, NodeAdd, NodeMove, NodeRemove, PlannedNode, UserAdd, UserChange};
use unibus_proto::v1::{UserRole, UserStatus};

use crate::common::{Log, Person, planned_node};
use crate::plaintext::{code, meta};

fn request_id() -> Bytes {
    static NEXT: AtomicU8 = AtomicU8::new(10);
    vec![NEXT.fetch_add(1, Ordering::Relaxed); 16].into()
}

fn record(user: &str, nodes: &[u64]) -> Command {
    let addresses = nodes.iter().map(|node| planned_node(*node).client_address).collect();
    Command::AddressesPut(AddressesPut { user: user.into(), addresses })
}

fn remove(node_id: u64, force: bool) -> Command {
    let actor = "alice".into();
    Command::NodeRemove(NodeRemove { request_id: request_id(), node_id, actor, force, ..Default::default() })
}

fn replace(replaces: u64, node: PlannedNode) -> Command {
    let actor = "alice".into();
    Command::NodeAdd(NodeAdd { request_id: request_id(), node: Some(node), replaces, actor, ..Default::default() })
}

fn accept(log: &mut Log, command: Command) {
    assert_eq!(code(log.answer(command.clone())), None, "{command:?}");
}

fn refusal(log: &mut Log, command: Command) -> String {
    match log.answer(command) {
        Reply::Rejected(reject) if reject.error_code() == ErrorCode::Forbidden => reject.message,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_last_node_of_a_bundle_stays_until_the_bundle_is_refreshed() {
    let mut log = meta();
    accept(&mut log, record("bob", &[1, 2]));
    accept(&mut log, remove(1, false));

    let nodes = log.machine.node_rows();
    let refusal = refusal(&mut log, remove(2, false));
    assert!(refusal.starts_with("n2 (10.0.0.2:7500) is the last node") && refusal.contains(": bob;"), "{refusal}");
    assert_eq!(log.machine.node_rows(), nodes);

    accept(&mut log, record("bob", &[2, 3]));
    accept(&mut log, remove(2, false));
}

#[test]
fn a_forced_removal_is_audited_and_its_bundle_holds_back_no_other_node() {
    let mut log = meta();
    accept(&mut log, record("bob", &[1]));
    accept(&mut log, remove(1, true));
    assert_eq!(log.machine.audit(0, 100).pop().unwrap().object, "node 1 forced");

    accept(&mut log, remove(1, false));
    accept(&mut log, remove(2, false));
}

#[test]
fn a_successor_must_have_an_address_that_the_bundle_knows() {
    let mut log = meta();
    accept(&mut log, record("bob", &[1]));
    assert!(refusal(&mut log, replace(1, planned_node(4))).contains("`unibusctl node add n4`, then"));

    let at_same_address = PlannedNode { client_address: planned_node(1).client_address, ..planned_node(4) };
    accept(&mut log, replace(1, at_same_address));
    assert!(refusal(&mut log, remove(4, false)).starts_with("n4 (10.0.0.1:7500)"));
}

#[test]
fn a_node_that_has_moved_is_no_longer_known() {
    let mut log = meta();
    accept(&mut log, record("bob", &[1, 2]));
    let moved = NodeMove {
        request_id: request_id(),
        node_id: 1,
        peer_address: "new:7401".into(),
        client_address: "new:7400".into(),
        actor: "alice".into(),
        origin: String::new(),
    };
    accept(&mut log, Command::NodeMove(moved));
    refusal(&mut log, remove(2, false));
}

#[test]
fn the_bundle_of_a_revoked_user_holds_back_no_node() {
    let mut log = meta();
    accept(&mut log, record("bob", &[1]));
    let revoke = UserChange {
        request_id: request_id(),
        handle: "bob".into(),
        status: UserStatus::Revoked.into(),
        actor: "alice".into(),
        ..Default::default()
    };
    accept(&mut log, Command::UserChange(revoke));
    accept(&mut log, remove(1, false));
}

#[test]
fn a_refusal_names_ten_users_and_counts_the_others() {
    let mut log = meta();
    for handle in (10..22).map(|number| format!("s{number}")) {
        let add = UserAdd {
            request_id: request_id(),
            handle: handle.clone(),
            user_key: Person::new(&handle).public_key(),
            role: UserRole::Member.into(),
            actor: "alice".into(),
            origin: String::new(),
        };
        accept(&mut log, Command::UserAdd(add));
        accept(&mut log, record(&handle, &[1]));
    }
    assert!(refusal(&mut log, remove(1, false)).contains("s18, s19 and 2 more;"));
}

#[test]
fn a_record_needs_a_user_and_has_at_most_one_address_per_node() {
    let mut log = meta();
    assert_eq!(code(log.answer(record("carol", &[1]))), Some(ErrorCode::UserNotFound));
    assert!(code(log.answer(record("bob", &[1, 2, 3, 4, 5, 6]))).is_some());

    accept(&mut log, record("bob", &[1]));
    accept(&mut log, record("bob", &[]));
    accept(&mut log, remove(1, false));
}
