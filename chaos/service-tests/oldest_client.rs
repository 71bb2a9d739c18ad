//! The policy on the oldest client: the list of older clients, and the refusals that they get.

use bytes::Bytes;
use prost::Message;
use unibus_broker_core::service::{Caller, Failure};
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::RUNS_LEVEL;
use unibus_proto::v1::*;

use crate::cluster::{CLUSTER, Cluster, User, by_subject, claims, eventually_async, sign_in_with_list, unique};
use crate::simulation::{now_ms, simulate};

/// Signs the user's device in again without stating a level. Also returns the policy that the sign-in reports.
async fn as_older_client(user: &User) -> (User, u32) {
    let claims = TokenClaims { client_level: 0, ..claims(&user.service, &user.identity) };
    let signed_in = user.service.sign_in(sign_in_with_list(&user.identity, &claims)).await.unwrap();
    let mut older = user.clone();
    older.caller = user.service.authenticate(&signed_in.token.unwrap().encode_to_vec()).await.unwrap();
    (older, signed_in.oldest_client_level)
}

async fn set_policy(user: &User, level: u32) {
    let request = SetOldestClientRequest { request_id: unique(16), level };
    user.service.set_oldest_client(&Caller::Local, request).await.unwrap();
}

async fn create_encrypted(user: &User, subject: &str) -> Room {
    let policy = RoomPolicy { persist: true, encrypt: true, ..RoomPolicy::default() };
    let create: RosterEvent =
        user.create_request_for(subject, policy, None).event.unwrap().decode_unverified().unwrap();
    let (event, actor) = user.sign(&RosterEvent { keyrings: Some(true), ..create });
    user.service.create_room(&user.caller, CreateRoomRequest { event, actor }).await.unwrap().room.unwrap()
}

async fn put_keyring(user: &User, room: &Room, client_level: u32) -> Bytes {
    let Room { room_id, epoch, roster_hash, .. } = user.get(room).await.unwrap();
    let DeviceName { user: handle, device_id } = user.identity.device_name();
    let terms = KeyringTerms { room_id, user: handle, device_id, epoch, roster_hash, ..KeyringTerms::default() };
    let keyring = Keyring { terms: Some(terms), check: unique(32), client_level };
    let signed = Signed::sign(CLUSTER, &keyring, &[&user.identity.device_key]);
    let id = Bytes::copy_from_slice(&signed.payload_hash());
    let actor = Some(user.identity.actor_proof(CLUSTER));
    let request = PutKeyringRequest { keyring: Some(signed), actor, ..PutKeyringRequest::default() };
    user.service.put_keyring(&user.caller, request).await.unwrap();
    id
}

async fn finds_keyring(user: &User, room: &Room, id: &Bytes) -> Result<bool, Failure> {
    let room = Some(by_subject(&room.subject));
    let request = GetKeyringRequest { room, keyring_id: id.clone(), ..GetKeyringRequest::default() };
    Ok(user.service.get_keyring(&user.caller, request).await?.keyring.is_some())
}

/// Creates a consumer unless it exists, and returns the code with which a fetch from it is refused.
async fn fetch_refusal(user: &User, room: &Room) -> Option<ErrorCode> {
    let room = Some(by_subject(&room.subject));
    let put = PutConsumerRequest {
        room: room.clone(),
        name: "work".into(),
        settings: Some(ConsumerSettings::default()),
        start: Some(StartFrom { from: Some(start_from::From::Earliest(Earliest {})) }),
        ..PutConsumerRequest::default()
    };
    user.service.put_consumer(&user.caller, put).await.unwrap();
    let fetch = FetchRequest { room, name: "work".into(), count_max: 1, ..FetchRequest::default() };
    user.service.fetch(&user.caller, fetch).await.err().map(|failure| failure.code)
}

#[test]
fn an_older_reader_is_told_to_upgrade_and_keeps_all_else() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let sealed = create_encrypted(&alice, "sealed").await;
        let plain = alice.create("plain").await;
        let earlier = put_keyring(&alice, &sealed, 0).await;
        let (older, policy) = as_older_client(&alice).await;
        assert_eq!(policy, 0);
        assert_eq!(fetch_refusal(&older, &sealed).await, None);

        set_policy(&alice, RUNS_LEVEL).await;
        let later = put_keyring(&alice, &sealed, RUNS_LEVEL).await;
        assert_eq!(as_older_client(&alice).await.1, RUNS_LEVEL);
        let refusal = finds_keyring(&older, &sealed, &later).await.unwrap_err();
        assert_eq!(refusal.code, ErrorCode::VersionSkew);
        assert!(refusal.message.contains("or unibusctl, to 0.4 or newer"), "{refusal}");
        assert_eq!(fetch_refusal(&older, &sealed).await, Some(ErrorCode::VersionSkew));
        assert!(finds_keyring(&older, &sealed, &earlier).await.unwrap());
        assert_eq!(fetch_refusal(&older, &plain).await, None);
        assert!(finds_keyring(&alice, &sealed, &later).await.unwrap());
        assert_eq!(fetch_refusal(&alice, &sealed).await, None);
        let invented = put_keyring(&alice, &sealed, u32::MAX).await;
        assert!(finds_keyring(&alice, &sealed, &invented).await.unwrap(), "a writer cannot lock current readers out");

        set_policy(&alice, 0).await;
        assert_eq!(as_older_client(&alice).await.1, 0);
        assert_eq!(fetch_refusal(&older, &sealed).await, None);
        assert_eq!(finds_keyring(&older, &sealed, &later).await.unwrap_err().code, ErrorCode::VersionSkew);
    });
}

#[test]
fn older_clients_are_listed_by_every_node_for_one_log_entry() {
    simulate(async {
        let mut cluster = Cluster::start(3).await;
        let began_ms = now_ms();
        cluster.service(1).settle_level().await.unwrap();
        let alice = cluster.user("alice", 1).await;
        cluster.user("bob", 1).await;
        let service = &alice.service;
        let local = &Caller::Local;
        let list = || service.list_older_clients(local, ListOlderClientsRequest::default());
        assert!(list().await.unwrap().clients.is_empty());

        as_older_client(&alice).await;
        eventually_async("alice is recorded", || async { !list().await.unwrap().clients.is_empty() }).await;
        let first = list().await.unwrap();
        as_older_client(&alice).await;
        cluster.restart(2).await;

        let restarted = cluster.service(2);
        let found = restarted.list_older_clients(local, ListOlderClientsRequest::default()).await.unwrap();
        assert_eq!(found, first, "the second sign-in is not recorded");
        let [client] = &found.clients[..] else { panic!("{found:?}") };
        assert_eq!((client.user.as_str(), &client.device_id), ("alice", &alice.identity.device_id().to_bytes()));
        assert!(found.since_ms <= client.seen_ms && found.since_ms.abs_diff(began_ms) < 60_000, "{found:?}");
    });
}
