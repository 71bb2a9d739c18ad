//! The gRPC adapters in process: metadata, statuses, streams.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::{StreamExt, stream};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request};
use tonic_types::StatusExt;
use tower::Service as _;
use unibus_broker_core::api::LocalCaller;
use unibus_broker_core::api::connection::{Connection, Connections};
use unibus_broker_core::service::Caller;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::request::DEFERRAL_MAX;
use unibus_proto::v1::auth_service_client::AuthServiceClient;
use unibus_proto::v1::cluster_service_client::ClusterServiceClient;
use unibus_proto::v1::message_service_client::MessageServiceClient;
use unibus_proto::v1::user_service_client::UserServiceClient;
use unibus_proto::v1::*;
use unibus_raft_store::env::{Instant, now, timeout};
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::node;

use crate::cluster::{Cluster, PATIENCE, User, add_user, identity, shard_of};
use crate::simulation::simulate;

/// A body that never ends.
struct Endless;

impl http_body::Body for Endless {
    type Data = bytes::Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Self::Data>, Self::Error>>> {
        Poll::Pending
    }
}

fn authorized<T>(user: &User, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let value = format!("Unibus {}", STANDARD.encode(&user.token));
    request.metadata_mut().insert("authorization", MetadataValue::try_from(value).unwrap());
    request
}

#[test]
fn a_failure_carries_reason_domain_and_outcome() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let routes = node::routes(cluster.service(1));
        let status = AuthServiceClient::new(routes.clone()).who_am_i(WhoAmIRequest {}).await.expect_err("no token");
        assert_eq!(status.code(), Code::Unauthenticated);
        let info = status.get_details_error_info().expect("an ErrorInfo");
        assert_eq!((info.reason.as_str(), info.domain.as_str()), ("UNAUTHENTICATED", "unibus"));
        assert_eq!(info.metadata["outcome"], "none");

        let mut local = Request::new(ListUsersRequest::default());
        local.extensions_mut().insert(LocalCaller);
        UserServiceClient::new(routes.clone()).list_users(local).await.expect("the local socket's caller");
        let remote = UserServiceClient::new(routes).list_users(ListUsersRequest::default()).await;
        assert_eq!(remote.expect_err("nobody").code(), Code::Unauthenticated);
    });
}

#[test]
fn topology_and_status_name_nodes_and_groups() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let mut client = ClusterServiceClient::new(node::routes(cluster.service(1)));
        let topology = client.get_topology(authorized(&alice, GetTopologyRequest {})).await.unwrap().into_inner();
        assert_eq!(topology.nodes.iter().map(|node| node.name.as_str()).collect::<Vec<_>>(), ["n1", "n2", "n3"]);
        assert_eq!(topology.leaders.len(), 3, "meta and two shards");
        let status = client.get_status(authorized(&alice, GetStatusRequest {})).await.unwrap().into_inner();
        assert_eq!(status.nodes[0].replicas.len(), 3);
        let refused = client.snapshot(authorized(&alice, SnapshotRequest {})).await.expect_err("a member");
        assert_eq!(refused.code(), Code::PermissionDenied);
    });
}

#[test]
fn a_publish_stream_answers_in_order_and_survives_a_bad_request() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 2).await;
        let room = alice.create("ops.stream").await;
        let mut requests: Vec<_> = (1..=100).map(|number| alice.publish_request(&room, number, &["m"])).collect();
        requests.insert(50, PublishRequest { request: 999, room_id: vec![1].into(), ..requests[0].clone() });
        let mut client = MessageServiceClient::new(node::routes(cluster.service(2)));
        let stream = client.publish_stream(authorized(&alice, stream::iter(requests))).await.unwrap().into_inner();
        let answers: Vec<PublishResponse> = stream.map(Result::unwrap).collect().await;
        let (bad, good): (Vec<_>, Vec<_>) = answers.into_iter().partition(|answer| answer.request == 999);
        assert_eq!(good.iter().map(|answer| answer.request).collect::<Vec<_>>(), (1..=100).collect::<Vec<_>>());
        assert!(good.iter().all(|answer| answer.failure.is_none() && answer.outcomes.len() == 1));
        let failure = bad[0].failure.as_ref().expect("the bad one's failure");
        assert_eq!((failure.code.as_str(), failure.outcome.as_str()), ("INVALID", "none"));

        let counted = cluster.service(2).counters().now();
        assert_eq!((counted.published, counted.rejected), (100, [(ErrorCode::Invalid, 1)].into()));

        let subscribe = SubscribeRequest {
            filter: "ops.stream".into(),
            start: Some(StartFrom { from: Some(crate::cluster::earliest()) }),
            until_end: true,
            ..SubscribeRequest::default()
        };
        let elements = client.subscribe(authorized(&alice, subscribe)).await.unwrap().into_inner();
        let deliveries = elements.map(Result::unwrap).filter_map(async |element| match element.item {
            Some(subscribe_response::Item::Batch(batch)) => Some(batch.deliveries().unwrap().len()),
            _ => None,
        });
        assert_eq!(deliveries.collect::<Vec<_>>().await.into_iter().sum::<usize>(), 101);
        assert_eq!(cluster.service(2).counters().now().delivered, 101);
    });
}

#[test]
fn a_request_that_takes_long_to_look_at_does_not_hold_up_the_answer_to_the_one_before() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 3).await;
        let stored = alice.create("ops.stored").await;
        let ephemeral = alice.create_with("live.cpu", RoomPolicy::default()).await;
        let there = cluster.service(3);
        assert_ne!(there.shards().meta().leader(), Some(NodeId(3)), "it would not be held");
        // A read barrier of meta waits at n3 for entries that do not arrive.
        cluster.firewall.hold(NodeId(3), GroupId::META);
        let bob = add_user(&identity("bob"), UserRole::Member);
        cluster.service(1).add_user(&Caller::Local, bob).await.unwrap();

        let requests = [&stored, &ephemeral].map(|room| alice.publish_request(room, 1, &["m"]));
        let requests = [1, 2].into_iter().zip(requests).map(|(request, rest)| PublishRequest { request, ..rest });
        let mut client = MessageServiceClient::new(node::routes(there));
        let requests: Vec<_> = requests.collect();
        let answers = client.publish_stream(authorized(&alice, stream::iter(requests))).await.unwrap().into_inner();
        let answers = answers.map(|answer| (answer.unwrap(), now::<SimEnv>()));
        let answers: Vec<(PublishResponse, _)> = answers.collect().await;
        let [(first, answered), (second, refused)] = answers.as_slice() else { panic!("{answers:?}") };
        assert_eq!((first.request, &first.failure, first.outcomes.len()), (1, &None, 1));
        let failure = second.failure.as_ref().expect("a refusal");
        assert_eq!((second.request, failure.code.as_str()), (2, "NO_LEADER"), "{failure:?}");
        let between = *refused - *answered;
        assert!(between >= Duration::from_millis(500), "only {between:?} between the two answers");
    });
}

#[test]
fn only_acceptances_that_may_be_deferred_wait_and_no_longer_than_any_later_answer() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create_with("live.cpu", RoomPolicy::default()).await;
        let stored = alice.create("ops.stored").await;
        alice.publish(&room, 1, &["obtains the leases"]).await.unwrap();
        let deferred =
            |number| PublishRequest { defer_acceptance: true, ..alice.publish_request(&room, number, &["m"]) };
        let (sender, requests) = futures::channel::mpsc::unbounded();
        let mut client = MessageServiceClient::new(node::routes(cluster.service(1)));
        let mut answers = client.publish_stream(authorized(&alice, requests)).await.unwrap().into_inner();

        let refused = PublishRequest { room_id: vec![1].into(), ..deferred(5) };
        let cases = [
            ("alone", vec![deferred(2)], true),
            ("before an ordinary request", vec![deferred(3), alice.publish_request(&room, 4, &["m"])], false),
            ("before a refusal", vec![deferred(4), refused], false),
            ("many", (6..70).map(deferred).collect(), false),
            ("after many", vec![deferred(70), deferred(71)], true),
            ("stored", vec![PublishRequest { room_id: stored.room_id.clone(), ..deferred(1) }], false),
        ];
        for (case, requests, is_late) in cases {
            let start = now::<SimEnv>();
            let tags: Vec<u64> = requests.iter().map(|request| request.request).collect();
            for request in requests {
                sender.unbounded_send(request).unwrap();
            }
            for tag in tags {
                let answer = answers.next().await.expect("an answer").unwrap();
                assert_eq!((answer.request, answer.failure.is_some()), (tag, tag == 5), "{case}: {answer:?}");
                let took = start.elapsed();
                assert!((took >= DEFERRAL_MAX) == is_late && took < 2 * DEFERRAL_MAX, "{case}: {took:?}");
            }
        }

        sender.unbounded_send(deferred(72)).unwrap();
        assert!(timeout::<SimEnv, _>(DEFERRAL_MAX / 2, answers.next()).await.is_none());
        cluster.service(1).stop();
        assert_eq!(answers.next().await.expect("it precedes the end").unwrap().request, 72);
        assert_eq!(answers.next().await.expect("the reason").expect_err("a refusal").code(), Code::Unavailable);
    });
}

/// A stream that waited for the client to end it would delay the shutdown of the node.
#[test]
fn a_publish_stream_ends_when_the_node_stops() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.stream").await;
        let requests = stream::iter([alice.publish_request(&room, 1, &["m"])]).chain(stream::pending());
        let mut client = MessageServiceClient::new(node::routes(cluster.service(1)));
        let mut answers = client.publish_stream(authorized(&alice, requests)).await.unwrap().into_inner();
        assert_eq!(answers.next().await.expect("an answer").unwrap().outcomes.len(), 1);
        cluster.service(1).stop();
        let ended = timeout::<SimEnv, _>(PATIENCE, answers.next()).await.expect("it ends");
        assert_eq!(ended.expect("the reason").expect_err("a refusal").code(), Code::Unavailable);
    });
}

/// Adds the connection to a request's extensions, as the server does.
fn on<T>(connection: &Connection, mut request: Request<T>) -> Request<T> {
    request.extensions_mut().insert(connection.clone());
    request
}

#[test]
fn nothing_of_a_message_is_read_before_the_caller_is_known() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let mut routes = node::routes(cluster.service(1));
        // The body never ends: a server that waited for it would wait for ever.
        let call = |token: Option<&str>| {
            let body = tonic::body::Body::new(Endless);
            let mut request = http::Request::post("/unibus.v1.RoomService/ListRooms").body(body).unwrap();
            if let Some(token) = token {
                request.headers_mut().insert("authorization", token.parse().unwrap());
            }
            routes.call(request)
        };
        let answers = [None, Some("Unibus cnViYmlzaA==")].map(call);
        for answer in answers {
            let answer = timeout::<SimEnv, _>(Duration::from_secs(5), answer).await.expect("answered at once").unwrap();
            assert_eq!(answer.headers()["grpc-status"], "16");
        }
    });
}

#[test]
fn a_call_ends_at_the_callers_deadline() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.late").await;
        cluster.spread().await;
        let leader = cluster.service(1).shards().group(shard_of(&room)).unwrap().leader().expect("a leader");
        let leading = cluster.service(leader.0 as usize);
        let alice = alice.at(leading.clone()).await;
        (1..=3).map(NodeId).filter(|node| *node != leader).for_each(|node| cluster.firewall.cut(node));
        let mut client = MessageServiceClient::new(node::routes(leading));
        let mut request = authorized(&alice, alice.publish_request(&room, 1, &["m"]));
        request.set_timeout(Duration::from_millis(300));
        let begun = now::<SimEnv>();
        let status = client.publish(request).await.expect_err("there is no majority");
        assert!(begun.elapsed() < Duration::from_millis(1_500), "{:?}", begun.elapsed());
        let info = status.get_details_error_info().expect("an ErrorInfo");
        assert_eq!(
            (info.reason.as_str(), info.metadata["outcome"].as_str()),
            ("OUTCOME_UNKNOWN", "unknown"),
            "{status}"
        );
        assert!(status.message().contains("deadline"), "{status}");

        let mut passed = authorized(&alice, WhoAmIRequest {});
        passed.metadata_mut().insert("grpc-timeout", "0n".parse().unwrap());
        let status =
            AuthServiceClient::new(node::routes(cluster.service(1))).who_am_i(passed).await.expect_err("too late");
        assert_eq!(status.code(), Code::InvalidArgument);
    });
}

#[test]
fn a_user_has_64_connections_and_what_is_refused_is_counted() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let (alice, bob) = (cluster.user("alice", 1).await, cluster.user("bob", 1).await);
        let table = std::sync::Arc::new(Connections::default());
        let open = || table.open("10.0.0.1".parse().unwrap()).unwrap();
        let mut client = AuthServiceClient::new(node::routes(cluster.service(1)));
        let held: Vec<Connection> = (0..64).map(|_| open()).collect();
        for connection in &held {
            client.who_am_i(on(connection, authorized(&alice, WhoAmIRequest {}))).await.unwrap();
            assert!(connection.is_signed_in());
        }
        let another = open();
        let nobody = client.who_am_i(on(&another, Request::new(WhoAmIRequest {}))).await.expect_err("no token");
        assert_eq!((nobody.code(), another.is_signed_in()), (Code::Unauthenticated, false));
        let refused = client.who_am_i(on(&another, authorized(&alice, WhoAmIRequest {}))).await.expect_err("the 65th");
        assert_eq!(refused.get_details_error_info().unwrap().reason, "DRAINING", "another node may take it");
        client.who_am_i(on(&another, authorized(&bob, WhoAmIRequest {}))).await.expect("another user");
        let counted = cluster.service(1).counters().now();
        assert_eq!(counted.rejected, [(ErrorCode::Unauthenticated, 1), (ErrorCode::Draining, 1)].into());
        assert_eq!((counted.sign_ins, counted.sign_ins_failed), (2, 0));
    });
}

#[test]
fn a_node_that_does_not_lead_names_the_leader() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let led_elsewhere =
            |node: &u64| cluster.service(*node as usize).shards().meta().leader() != Some(NodeId(*node));
        let node = (1..=3).find(led_elsewhere).expect("two of three follow");
        let leader = cluster.service(node as usize).shards().meta().leader().expect("a leader");
        let mut request = Request::new(TransferLeaderRequest { group: 0, to: node });
        request.extensions_mut().insert(LocalCaller);
        let mut client = ClusterServiceClient::new(node::routes(cluster.service(node as usize)));
        let status = client.transfer_leader(request).await.expect_err("it does not lead");
        let info = status.get_details_error_info().expect("an ErrorInfo");
        assert_eq!((info.reason.as_str(), &info.metadata["leader"]), ("NOT_LEADER", &leader.to_string()), "{status}");
    });
}

#[track_caller]
fn reason(status: &tonic::Status) -> String {
    let info = status.get_details_error_info().unwrap_or_else(|| panic!("no ErrorInfo: {status:?}"));
    assert_eq!(info.domain, "unibus");
    info.reason
}

#[test]
fn a_request_with_too_many_items_is_refused_before_it_is_decoded() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.many").await;
        let messages = vec![OutgoingMessage::default(); 100_001];
        let many = PublishRequest { messages, ..alice.publish_request(&room, 2, &[]) };
        let is_counted = |status: &tonic::Status| {
            reason(status) == "INVALID" && status.message().contains("more than 100000 nested messages")
        };
        let mut client = MessageServiceClient::new(node::routes(cluster.service(1)));

        let status = client.publish(authorized(&alice, many.clone())).await.expect_err("too many");
        assert!(is_counted(&status), "{status}");

        let requests = stream::iter([alice.publish_request(&room, 1, &["small"]), many]);
        let mut answers = client.publish_stream(authorized(&alice, requests)).await.unwrap().into_inner();
        assert_eq!(answers.next().await.expect("the first").expect("stored").outcomes.len(), 1);
        let status = answers.next().await.expect("why it ends").expect_err("too many");
        assert!(is_counted(&status), "{status}");
    });
}

#[test]
fn what_the_grpc_library_refuses_has_a_reason_too() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.large").await;
        let large =
            PublishRequest { messages: vec![OutgoingMessage::default(); 5], ..alice.publish_request(&room, 2, &[]) };
        let body = bytes::Bytes::from(vec![0; 1 << 20]);
        let messages = large.messages.into_iter().map(|message| OutgoingMessage { body: body.clone(), ..message });
        let large = PublishRequest { messages: messages.collect(), ..alice.publish_request(&room, 2, &[]) };
        let mut client = MessageServiceClient::new(node::routes(cluster.service(1)));
        let status = client.publish(authorized(&alice, large.clone())).await.expect_err("5 MiB");
        assert_eq!((reason(&status).as_str(), status.code()), ("INVALID", Code::InvalidArgument), "{status}");
        assert!(status.message().contains("the limit is"), "{status}");

        let requests = stream::iter([alice.publish_request(&room, 1, &["small"]), large]);
        let mut answers = client.publish_stream(authorized(&alice, requests)).await.unwrap().into_inner();
        assert_eq!(answers.next().await.expect("the first").expect("stored").outcomes.len(), 1);
        let status = answers.next().await.expect("why it ends").expect_err("5 MiB");
        assert_eq!(reason(&status), "INVALID", "{status}");
        assert!(answers.next().await.is_none());

        let mut unknown = tonic::client::Grpc::new(node::routes(cluster.service(1)));
        unknown.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<WhoAmIRequest, WhoAmIResponse>::default();
        let path = http::uri::PathAndQuery::from_static("/unibus.v1.AuthService/WhoAreYou");
        let status =
            unknown.unary(authorized(&alice, WhoAmIRequest {}), path, codec).await.expect_err("no such method");
        assert_eq!((reason(&status).as_str(), status.code()), ("VERSION_SKEW", Code::Unimplemented));
    });
}

#[test]
fn a_publish_stream_says_when_its_token_ends_and_takes_a_new_one() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let (alice, bob) = (cluster.user("alice", 1).await, cluster.user("bob", 1).await);
        let room = alice.create("ops.long").await;
        let again = User::sign_in(cluster.service(1), alice.identity.clone()).await.unwrap();
        let with =
            |token: &bytes::Bytes, request| PublishRequest { token: token.clone(), request, ..Default::default() };
        let requests = [
            alice.publish_request(&room, 1, &["m"]),
            with(&again.token, 2),
            with(&bob.token, 3),
            PublishRequest { request: 4, ..alice.publish_request(&room, 2, &["m"]) },
        ];
        let mut client = MessageServiceClient::new(node::routes(cluster.service(1)));
        let answers = client.publish_stream(authorized(&alice, stream::iter(requests))).await.unwrap().into_inner();
        let mut answers: Vec<PublishResponse> = answers.map(Result::unwrap).collect().await;
        // Only the answers of one room are in order.
        answers.sort_by_key(|answer| answer.request);
        let ends = answers.iter().map(|answer| answer.token_expires_ms).collect::<Vec<_>>();
        let [before, after] = [&alice, &again].map(|user| user.caller.expires_ms());
        assert_eq!(ends, [before, after, after, after]);
        assert_eq!((&answers[1].failure, answers[1].outcomes.len()), (&None, 0));
        assert_eq!(answers[2].failure.as_ref().expect("somebody else's").code, "UNAUTHENTICATED");
        assert_eq!(answers[3].outcomes.len(), 1);
    });
}

#[test]
fn a_silent_subscription_gives_signs_of_life_as_often_as_is_asked() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        alice.create("ops.quiet").await;
        let subscribe =
            SubscribeRequest { filter: "ops.quiet".into(), heartbeat_ms: 500, ..SubscribeRequest::default() };
        let mut client = MessageServiceClient::new(node::routes(cluster.service(1)));
        let elements = client.subscribe(authorized(&alice, subscribe)).await.unwrap().into_inner();
        let beats = elements.filter(|element| {
            std::future::ready(matches!(element.as_ref().unwrap().item, Some(subscribe_response::Item::Heartbeat(_))))
        });
        let beats = timeout::<SimEnv, _>(Duration::from_secs(5), beats.take(3).collect::<Vec<_>>()).await;
        assert_eq!(beats.expect("three within 5 s").len(), 3);
    });
}
