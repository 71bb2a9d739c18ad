//! The adoption of the cluster's root by credentials without one, and the refusals in a cluster that has none.

use std::fs;
use std::path::Path;

use unibus_client::proto::files::Root;
use unibus_client::proto::subject::Subject;
use unibus_client::proto::v1::{ClusterRoot, RoomPolicy, RoomRole, UserRole};
use unibus_client::{Client, ClientConfig, Error, ErrorCode, Reason, Situation, Unibus};

use crate::fake::{CLUSTER, Cluster, FakePlatform, ROOM, alice};

const FIRST: Root = Root([1; 32]);
const SECOND: Root = Root([2; 32]);

fn report_root(cluster: &Cluster, root: Root) {
    cluster.lock().root =
        Some(ClusterRoot { user: "recovery".into(), fingerprint: root.0.to_vec().into(), ..ClusterRoot::default() });
}

/// Starts a program of Alice's device, whose credentials have `root`.
fn program(cluster: &Cluster, root: Option<Root>, keys: &Path) -> Unibus {
    let platform = FakePlatform::new(cluster.clone());
    Unibus::from_client(Client::unconnected(platform, ClientConfig::new(["n1:1"]), alice().with_root(root)))
        .keys_in(keys)
}

/// Damages the page of pins that holds the adopted root and the ends of keys.
fn damage_device_page(keys: &Path) {
    let pins = keys.join(CLUSTER.to_string()).join(format!("{}.pins", alice().device_id()));
    fs::write(pins.join("device-"), "damaged").unwrap();
}

fn encrypted() -> RoomPolicy {
    RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() }
}

#[track_caller]
fn assert_needs_root<T>(result: Result<T, Error>) {
    let Err(error) = result else { panic!("it was not refused") };
    assert_eq!(error.code, ErrorCode::Forbidden, "{error}");
    assert!(error.has(Reason::NotCertified) && error.message.contains("unibusctl trust init"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn an_adopted_root_outlasts_the_program_and_any_other_answer() {
    let cluster = Cluster::new();
    let keys = tempfile::tempdir().unwrap();
    let bus = program(&cluster, None, keys.path());
    assert_needs_root(bus.client().root().await);
    report_root(&cluster, FIRST);
    assert_eq!(bus.client().root().await.unwrap(), FIRST);

    report_root(&cluster, SECOND);
    let reads = cluster.lock().root_reads;
    let restarted = program(&cluster, None, keys.path());

    assert_eq!(bus.client().root().await.unwrap(), FIRST);
    assert_eq!(restarted.client().root().await.unwrap(), FIRST);
    assert_eq!(cluster.lock().root_reads, reads);
    assert!(restarted.client().root_certificate().await.unwrap_err().message.contains("another root"));
}

#[tokio::test(start_paused = true)]
async fn a_root_in_the_credentials_takes_priority_and_costs_no_call() {
    let cluster = Cluster::new();
    let keys = tempfile::tempdir().unwrap();
    report_root(&cluster, FIRST);
    program(&cluster, None, keys.path()).client().root().await.unwrap();

    let root = program(&cluster, Some(SECOND), keys.path()).client().root().await.unwrap();

    assert_eq!(root, SECOND);
    assert_eq!(cluster.lock().root_reads, 1);
}

#[tokio::test(start_paused = true)]
async fn a_root_that_was_adopted_without_the_key_store_does_not_replace_the_kept_one() {
    let cluster = Cluster::new();
    let keys = tempfile::tempdir().unwrap();
    report_root(&cluster, FIRST);
    program(&cluster, None, keys.path()).client().root().await.unwrap();
    report_root(&cluster, SECOND);
    let client = cluster.client().await;
    assert_eq!(client.root().await.unwrap(), SECOND);

    let refused = Unibus::from_client(client).keys_in(keys.path()).client().root().await.unwrap_err();

    assert_eq!(refused.code, ErrorCode::Forbidden);
    assert_eq!(program(&cluster, None, keys.path()).client().root().await.unwrap(), FIRST);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_key_store_adopts_no_other_root() {
    let cluster = Cluster::new();
    let keys = tempfile::tempdir().unwrap();
    report_root(&cluster, FIRST);
    program(&cluster, None, keys.path()).client().root().await.unwrap();
    damage_device_page(keys.path());
    report_root(&cluster, SECOND);

    let refused = program(&cluster, None, keys.path()).client().root().await.unwrap_err();

    assert_eq!(refused.situation, Situation::KeyStore, "{refused}");
}

#[tokio::test(start_paused = true)]
async fn a_damaged_key_store_refuses_even_a_plaintext_room() {
    let cluster = Cluster::new();
    let keys = tempfile::tempdir().unwrap();
    report_root(&cluster, FIRST);
    program(&cluster, None, keys.path()).client().root().await.unwrap();
    damage_device_page(keys.path());
    let bus = program(&cluster, Some(FIRST), keys.path());

    assert_eq!(bus.members("ops.log").await.unwrap_err().situation, Situation::KeyStore);
    assert_eq!(bus.remove_member("ops.log", "bob").await.unwrap_err().situation, Situation::KeyStore);
    assert_eq!(cluster.lock().rooms[&ROOM].room.roster_height, 0);
}

#[tokio::test(start_paused = true)]
async fn without_a_root_only_plaintext_rooms_are_used_and_changed() {
    let cluster = Cluster::new();
    let keys = tempfile::tempdir().unwrap();
    let bus = program(&cluster, None, keys.path());
    let subject: Subject = "ops.log".parse().unwrap();
    assert!(bus.add_member("ops.log", "bob", RoomRole::Member).await.is_ok());
    assert_eq!(bus.keys().resolve(&subject).await.unwrap(), None);

    assert_needs_root(bus.create_room("ops.secrets").await);
    let signed = RoomPolicy { sign: true, ..RoomPolicy::default() };
    assert_needs_root(bus.client().create_room(&"ops.signed".parse().unwrap(), signed).await);
    assert_needs_root(bus.client().update_room_policy(ROOM, |_| encrypted()).await);
    assert_needs_root(bus.client().add_user(&alice().public_card(), UserRole::Member).await);

    cluster.lock().set_policy(ROOM, encrypted());
    assert_needs_root(bus.keys().resolve(&subject).await);
    assert_needs_root(bus.keys().export_trust().await);
    assert_needs_root(bus.add_member("ops.log", "carol", RoomRole::Member).await);
    assert_needs_root(bus.remove_member("ops.log", "bob").await);
    assert_needs_root(bus.remove_room("ops.log").await);

    assert_eq!(cluster.lock().rooms.len(), 1);
    assert_eq!(cluster.lock().rooms[&ROOM].room.roster_height, 2);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_hides_the_root_for_a_moment_gets_no_uncertified_key_signed() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    report_root(&cluster, FIRST);
    cluster.lock().root_hidden_reads = 1;
    cluster.lock().set_policy(ROOM, encrypted());

    assert_needs_root(client.add_member(ROOM, &"bob".parse().unwrap(), RoomRole::Member).await);

    assert_eq!(cluster.lock().rooms[&ROOM].room.roster_height, 1);
}

#[tokio::test(start_paused = true)]
async fn a_log_that_cannot_be_fetched_fails_the_check_of_a_key() {
    let cluster = Cluster::new();
    let client = cluster.client().await;
    report_root(&cluster, FIRST);
    assert!(client.certified(&alice().handle, [3; 32]).await.unwrap().is_none());

    cluster.lock().refuses_access_reads = true;

    assert_eq!(client.certified(&alice().handle, [3; 32]).await.unwrap_err().code, ErrorCode::Invalid);
}
