//! Concurrent calls on one HTTP/2 connection to a node.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::future::{join, join_all};
use prost::Message;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Request;
use tonic::transport::Endpoint;
use unibus_broker::api;
use unibus_broker::env::{SystemClock, SystemRng};
use unibus_broker::node::{Node, ProductionEnv};
use unibus_broker::service::Caller;
use unibus_host::files::Identity;
use unibus_proto::signed::sha256;
use unibus_proto::v1::auth_service_client::AuthServiceClient;
use unibus_proto::v1::consumer_service_client::ConsumerServiceClient;
use unibus_proto::v1::*;
use unibus_raft_store::env::{Clock, Rng};

use crate::nodes::real::{Cluster, until_ready};

/// Adds a user and returns a token for the user.
async fn sign_up(node: &Node<ProductionEnv>, user: &Identity) -> Vec<u8> {
    let service = node.service();
    let cluster = node.identity().cluster;
    let add = AddUserRequest {
        request_id: vec![1; 16].into(),
        handle: user.handle.to_string(),
        user_key: user.user_key.as_bytes().to_vec().into(),
        role: UserRole::Member.into(),
        ..AddUserRequest::default()
    };
    service.add_user(&Caller::Local, add).await.unwrap();

    let challenge = service.challenge().unwrap();
    let claims = TokenClaims {
        user: user.handle.to_string(),
        device_id: user.device_id().to_bytes(),
        nonce: challenge.nonce,
        issued_ms: challenge.now_ms,
        expires_ms: challenge.now_ms + challenge.token_lifetime_ms_max,
        node_id: challenge.node_id,
        client_level: unibus_proto::feature::CLIENT_LEVEL,
    };
    let claims = Some(Signed::sign(cluster, &claims, &[&user.device_key]));
    let (list, bundles) = user.device_list(cluster).expect("the user's own key");
    let signed_in = service.sign_in(SignInRequest { claims, device_list: Some(list), bundles }).await.unwrap();
    signed_in.token.unwrap().encode_to_vec()
}

/// Creates an empty room with a consumer, and returns a request that waits 3 s for a message of that consumer.
async fn create_consumer(node: &Node<ProductionEnv>, user: &Identity, token: &[u8]) -> FetchRequest {
    let service = node.service();
    let cluster = node.identity().cluster;
    let caller = service.authenticate(token).await.unwrap();
    let create = RosterEvent {
        op: RosterOp::Create.into(),
        room_id: vec![2; 16].into(),
        subject: "jobs.in".into(),
        policy: Some(RoomPolicy { persist: true, ..RoomPolicy::default() }),
        actor_user: user.handle.to_string(),
        actor_device: user.device_id().to_bytes(),
        actor_list_version: 1,
        created_ms: SystemClock.now_ms(),
        subject_user: user.handle.to_string(),
        subject_key_fingerprint: sha256(user.user_key.as_bytes()).to_vec().into(),
        role: RoomRole::Admin.into(),
        ..RosterEvent::default()
    };
    let event = Some(Signed::sign(cluster, &create, &[&user.device_key]));
    service
        .create_room(&caller, CreateRoomRequest { event, actor: Some(user.actor_proof(cluster)), spare_admin: None })
        .await
        .unwrap();

    let room = Some(RoomRef { room: Some(room_ref::Room::Subject(create.subject)) });
    let put = PutConsumerRequest { room: room.clone(), name: "work".into(), ..PutConsumerRequest::default() };
    service.put_consumer(&caller, put).await.unwrap();
    FetchRequest { room, name: "work".into(), count_max: 1, wait_ms: 3_000, ..FetchRequest::default() }
}

fn authorized<T>(token: &[u8], message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Unibus {}", STANDARD.encode(token)).parse().unwrap());
    request
}

/// Starts 200 waiting fetches and then one more call on one connection, and checks that all succeed. Returns the time
/// from the start of the fetches to the answer of that call.
fn call_beside_waiting_fetches() -> Duration {
    let cluster = Cluster::plan_of(1);
    let nodes = [cluster.start(1)];
    until_ready(&nodes);
    let node = &nodes[0].node;
    let random = |bytes: &mut [u8]| SystemRng::default().fill(bytes);
    let alice = Identity::generate("alice".parse().unwrap(), DeviceKind::Service, SystemClock.now_ms(), random);

    nodes[0].runtime.as_ref().expect("running").block_on(async {
        let token = sign_up(node, &alice).await;
        let fetch = create_consumer(node, &alice, &token).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = api::server::limited().add_routes(api::routes(node.service()));
        tokio::spawn(router.serve_with_incoming(TcpListenerStream::new(listener)));
        let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();

        let begun = Instant::now();
        let waiting = (0..200).map(|_| async {
            ConsumerServiceClient::new(channel.clone()).fetch(authorized(&token, fetch.clone())).await.map(drop)
        });
        let beside = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            AuthServiceClient::new(channel.clone()).who_am_i(authorized(&token, WhoAmIRequest {})).await.unwrap();
            begun.elapsed()
        };
        let (waited, answered) = join(join_all(waiting), beside).await;
        waited.into_iter().for_each(|answer| answer.expect("it waits for a message"));
        answered
    })
}

#[test]
fn what_a_connection_announces_is_served() {
    call_beside_waiting_fetches();
}

#[test]
#[ignore = "measures wall-clock time"]
fn wall_clock_waiting_fetches_do_not_delay_another_call() {
    let answered = call_beside_waiting_fetches();
    assert!(answered < Duration::from_secs(2), "a call beside them was answered after {answered:?}");
}
