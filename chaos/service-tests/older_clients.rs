//! The refusals that clients get if they cannot read runs.

use bytes::Bytes;
use prost::Message;
use unibus_broker_core::service::Failure;
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::CLIENT_LEVEL;
use unibus_proto::v1::*;

use crate::cluster::{CLUSTER, Cluster, User, by_subject, claims, sign_in_with_list, unique};
use crate::simulation::simulate;

/// Signs the user's device in again with this level. Also returns the level for which the sign-in tells it to encrypt.
pub async fn as_client_of_level(user: &User, client_level: u32) -> (User, u32) {
    let claims = TokenClaims { client_level, ..claims(&user.service, &user.identity) };
    let signed_in = user.service.sign_in(sign_in_with_list(&user.identity, &claims)).await.unwrap();
    let mut older = user.clone();
    older.caller = user.service.authenticate(&signed_in.token.unwrap().encode_to_vec()).await.unwrap();
    (older, signed_in.oldest_client_level)
}

async fn create_encrypted(user: &User, subject: &str) -> Room {
    let policy = RoomPolicy { persist: true, encrypt: true, ..RoomPolicy::default() };
    let create: RosterEvent =
        user.create_request_for(subject, policy, None).event.unwrap().decode_unverified().unwrap();
    let (event, actor) = user.sign(&RosterEvent { keyrings: Some(true), ..create });
    user.service
        .create_room(&user.caller, CreateRoomRequest { event, actor, spare_admin: None })
        .await
        .unwrap()
        .room
        .unwrap()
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
        let (older, level) = as_client_of_level(&alice, 0).await;
        assert_eq!(level, CLIENT_LEVEL);

        let later = put_keyring(&alice, &sealed, CLIENT_LEVEL).await;
        let refusal = finds_keyring(&older, &sealed, &later).await.unwrap_err();
        assert_eq!(refusal.code, ErrorCode::VersionSkew);
        assert!(refusal.message.contains("or unibusctl, to the version of the nodes"), "{refusal}");
        assert_eq!(fetch_refusal(&older, &sealed).await, Some(ErrorCode::VersionSkew));
        assert!(finds_keyring(&older, &sealed, &earlier).await.unwrap());
        assert_eq!(fetch_refusal(&older, &plain).await, None);
        assert!(finds_keyring(&alice, &sealed, &later).await.unwrap());
        assert_eq!(fetch_refusal(&alice, &sealed).await, None);
        let invented = put_keyring(&alice, &sealed, u32::MAX).await;
        assert!(finds_keyring(&alice, &sealed, &invented).await.unwrap(), "a writer cannot lock current readers out");
    });
}
