//! Sign-in, and the reasons for refusing it.

use std::time::Duration;

use prost::Message;
use unibus_broker_core::service::Caller;
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::log::NodeRekey;
use unibus_proto::log::proposal::Command;
use unibus_proto::v1::*;
use unibus_raft_store::env::sleep;
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{
    CLUSTER, Cluster, User, add_user, claims, earliest, eventually, identity, sign_in_with_list, sign_key, signed,
    unique,
};
use crate::simulation::{now_ms, simulate};

const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 24 * 60 * MINUTE_MS;

#[test]
fn a_user_signs_in_and_every_node_accepts_the_token() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        for node in 1..=3 {
            let there = alice.at(cluster.service(node)).await;
            let me = there.service.who_am_i(&there.caller).unwrap();
            assert_eq!((me.user.as_str(), me.role.as_str(), me.node_id), ("alice", "member", node as u64));
            assert_eq!(me.device_id, alice.identity.device_id().to_bytes());
        }
    });
}

#[test]
fn sign_in_refuses_what_it_must() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let service = cluster.service(1);
        let (alice, mallory) = (identity("alice"), identity("mallory"));
        service.add_user(&Caller::Local, add_user(&alice, UserRole::Member)).await.unwrap();
        let sign_in = async |request| service.sign_in(request).await.expect_err("it must be refused").code;
        let bare = |claims: Signed| SignInRequest { claims: Some(claims), ..SignInRequest::default() };

        let unknown_device = bare(signed(&alice, &claims(&service, &alice)));
        assert_eq!(sign_in(unknown_device.clone()).await, ErrorCode::DeviceNotFound);
        assert_eq!(sign_in(unknown_device).await, ErrorCode::Unauthenticated, "the nonce is used up");

        let with_list = sign_in_with_list(&alice, &claims(&service, &alice));
        service.sign_in(with_list.clone()).await.unwrap();
        assert_eq!(sign_in(with_list).await, ErrorCode::Unauthenticated, "a replayed challenge");

        let unknown_user = sign_in_with_list(&mallory, &claims(&service, &mallory));
        assert_eq!(sign_in(unknown_user).await, ErrorCode::Unauthenticated);

        let mut altered = signed(&alice, &claims(&service, &alice));
        altered.payload = [&altered.payload[..], &[0x30, 1]].concat().into();
        assert_eq!(sign_in(bare(altered)).await, ErrorCode::Unauthenticated, "altered claims");

        let forged = Signed::sign(CLUSTER, &claims(&service, &alice), &[&mallory.device_key]);
        assert_eq!(sign_in(bare(forged)).await, ErrorCode::Unauthenticated, "another device's signature");

        let good = claims(&service, &alice);
        let invented = TokenClaims { nonce: unique(32), ..good.clone() };
        assert_eq!(sign_in(bare(signed(&alice, &invented))).await, ErrorCode::Unauthenticated, "an invented nonce");
        let too_long = TokenClaims { expires_ms: good.expires_ms + 1, ..claims(&service, &alice) };
        let too_long = TokenClaims { issued_ms: too_long.issued_ms - 60_000, ..too_long };
        assert_eq!(sign_in(bare(signed(&alice, &too_long))).await, ErrorCode::Unauthenticated, "16 minutes");
        let past = claims(&service, &alice);
        let past = TokenClaims { issued_ms: past.issued_ms - 600_000, expires_ms: past.issued_ms - 1, ..past };
        assert_eq!(sign_in(bare(signed(&alice, &past))).await, ErrorCode::Unauthenticated, "expired");
        let elsewhere = TokenClaims { node_id: 9, ..claims(&service, &alice) };
        assert_eq!(sign_in(bare(signed(&alice, &elsewhere))).await, ErrorCode::Unauthenticated, "another node");
        service.sign_in(bare(signed(&alice, &good))).await.expect("untouched by all this");
    });
}

#[test]
fn a_token_is_worth_nothing_when_altered_or_when_its_user_is_revoked() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let service = cluster.service(1);
        let alice = cluster.user("alice", 1).await;
        let code = async |token: &[u8]| service.authenticate(token).await.expect_err("it must be refused").code;

        let mut token = Token::decode(alice.token.clone()).unwrap();
        let claims = token.claims.as_mut().unwrap();
        let uncountersigned = Signed { signatures: claims.signatures[..1].to_vec(), ..claims.clone() };
        let uncountersigned = Token { claims: Some(uncountersigned) }.encode_to_vec();
        assert_eq!(code(&uncountersigned).await, ErrorCode::Unauthenticated, "without the node's signature");
        claims.payload = [&claims.payload[..], &[0x30, 1]].concat().into();
        assert_eq!(code(&token.encode_to_vec()).await, ErrorCode::Unauthenticated, "altered");
        assert_eq!(code(b"rubbish").await, ErrorCode::Unauthenticated);

        let handle = alice.identity.handle.to_string();
        let revoke = RevokeUserRequest { request_id: unique(16), handle: handle.clone() };
        service.revoke_user(&Caller::Local, revoke).await.unwrap();
        assert_eq!(code(&alice.token).await, ErrorCode::Forbidden, "a token that was verified before");
        let refused = User::sign_in(service.clone(), alice.identity.clone()).await.err().expect("revoked").code;
        assert_eq!(refused, ErrorCode::Forbidden);

        let reinstate = ReinstateUserRequest { request_id: unique(16), handle };
        service.reinstate_user(&Caller::Local, reinstate).await.unwrap();
        service.authenticate(&alice.token).await.expect("reinstated");
    });
}

#[test]
fn a_token_from_the_future_is_refused_until_its_time() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let service = cluster.service(1);
        let clock = cluster.hosts.clock(NodeId(1));
        let alice = cluster.user("alice", 1).await;
        clock.set_error(20 * DAY_MS);
        let early = User::sign_in(service.clone(), alice.identity.clone()).await.unwrap();

        for error_ms in [0, 10 * DAY_MS, 20 * DAY_MS - MINUTE_MS] {
            clock.set_error(error_ms);
            let of_call = service.authenticate(&early.token).await.unwrap_err();
            let of_stream = service.reauthenticate(&early.caller).await.unwrap_err();
            for refusal in [of_call, of_stream] {
                assert_eq!(refusal.code, ErrorCode::Unauthenticated);
                assert!(refusal.message.contains("not valid yet"), "{refusal}");
            }
            User::sign_in(service.clone(), alice.identity.clone()).await.expect("a new sign-in helps");
        }
        clock.set_error(20 * DAY_MS - 10_000);
        assert_eq!(service.authenticate(&early.token).await.unwrap(), early.caller, "clocks may differ a little");
    });
}

#[test]
fn all_nodes_accept_each_others_tokens_although_their_clocks_differ() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        cluster.hosts.clock(NodeId(2)).set_error(DAY_MS);
        cluster.hosts.clock(NodeId(3)).set_error(-DAY_MS);

        for issuer in 1..=3 {
            let signed_in = User::sign_in(cluster.service(issuer), alice.identity.clone()).await.unwrap();
            for node in 1..=3 {
                assert_eq!(cluster.service(node).authenticate(&signed_in.token).await.unwrap(), signed_in.caller);
            }
        }
    });
}

#[test]
fn a_token_that_a_node_has_seen_ends_with_the_key_that_countersigned_it() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let bob = cluster.user("bob", 2).await;
        let service = cluster.service(2);
        service.authenticate(&alice.token).await.unwrap();

        let rekey = NodeRekey {
            request_id: unique(16),
            node_id: 1,
            sign_key: sign_key(9).verifying_key().to_bytes().to_vec().into(),
            actor: Caller::Local.actor(),
            ..NodeRekey::default()
        };
        service.shards().propose_and_see(GroupId::META, Command::NodeRekey(rekey)).await.unwrap();

        assert_eq!(service.authenticate(&alice.token).await.unwrap_err().code, ErrorCode::Unauthenticated);
        assert_eq!(service.authenticate(&bob.token).await.unwrap(), bob.caller, "another node has countersigned it");
    });
}

#[test]
fn a_device_loses_its_subscription_when_it_expires_by_most_clocks() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let service = cluster.service(2);
        let mut expiring = identity("ci");
        expiring.expires_ms = now_ms() + 60_000;
        service.add_user(&Caller::Local, add_user(&expiring, UserRole::Member)).await.unwrap();
        let ci = User::sign_in(service.clone(), expiring).await.unwrap();
        let room = alice.create("ops.log").await;
        alice.change(&room, &ci.identity, Some(RoomRole::Reader)).await;
        let mut reader = ci.subscribe("ops.log", earliest()).await.unwrap();

        cluster.hosts.clock(NodeId(2)).set_error(DAY_MS);
        alice.publish(&room, 1, &["early"]).await.unwrap();
        assert_eq!(reader.messages(1).await[0].2, "early", "one wrong clock ends nothing");
        reader.until_caught_up().await;

        sleep::<SimEnv>(Duration::from_secs(62)).await;
        alice.publish(&room, 2, &["late"]).await.unwrap();
        let (sequences, of_subscription) = reader.drain().await;
        assert_eq!(sequences.len(), 0);
        let of_call = service.authenticate(&ci.token).await.unwrap_err();
        let of_publish_stream = service.reauthenticate(&ci.caller).await.unwrap_err();
        let of_sign_in = User::sign_in(service.clone(), ci.identity.clone()).await.err().unwrap();
        for refusal in [of_subscription.unwrap(), of_call, of_publish_stream, of_sign_in] {
            assert_eq!(refusal.code, ErrorCode::Unauthenticated);
            assert!(refusal.message.contains("the device has expired"), "{refusal}");
        }
    });
}

#[test]
fn a_subscription_outlives_its_token() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create("ops.log").await;
        let mut reader = alice.subscribe("ops.log", earliest()).await.unwrap();

        sleep::<SimEnv>(Duration::from_secs(16 * 60)).await;
        assert_eq!(alice.service.authenticate(&alice.token).await.unwrap_err().code, ErrorCode::Unauthenticated);
        let renewed = User::sign_in(cluster.service(1), alice.identity.clone()).await.unwrap();
        renewed.publish(&room, 1, &["late"]).await.unwrap();

        assert_eq!(reader.messages(1).await[0].2, "late");
    });
}

#[test]
fn users_are_managed_by_admins_only_and_never_overwritten() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let service = cluster.service(1);
        let alice = cluster.user("alice", 1).await;
        let bob = add_user(&identity("bob"), UserRole::Member);
        let refused = service.add_user(&alice.caller, bob.clone()).await.expect_err("a member").code;
        assert_eq!(refused, ErrorCode::Forbidden);
        assert!(service.add_user(&Caller::Local, bob.clone()).await.unwrap().created);
        let again = AddUserRequest { request_id: unique(16), ..bob.clone() };
        assert!(!service.add_user(&Caller::Local, again).await.unwrap().created, "the same user again");
        let other_key = AddUserRequest {
            request_id: unique(16),
            user_key: add_user(&identity("eve"), UserRole::Member).user_key,
            ..bob
        };
        let refused = service.add_user(&Caller::Local, other_key).await.expect_err("another key").code;
        assert_eq!(refused, ErrorCode::AlreadyExists);
        let page = |page_size, page_token: &str| ListUsersRequest { page_size, page_token: page_token.into() };
        let first = service.list_users(&Caller::Local, page(1, "")).await.unwrap();
        assert_eq!((first.users[0].handle.as_str(), first.next_page_token.as_str()), ("alice", "alice"));
        let second = service.list_users(&Caller::Local, page(1, &first.next_page_token)).await.unwrap();
        assert_eq!((second.users[0].handle.as_str(), second.next_page_token.as_str()), ("bob", ""));
        let too_many = service.list_users(&Caller::Local, page(1_001, "")).await.expect_err("a page of 1,001").code;
        assert_eq!(too_many, ErrorCode::Invalid);
    });
}

#[test]
fn a_device_list_costs_nothing_without_the_key_of_its_device() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let service = cluster.service(1);
        let (alice, mallory) = (identity("alice"), identity("mallory"));
        service.add_user(&Caller::Local, add_user(&alice, UserRole::Member)).await.unwrap();
        let entries = || -> u64 {
            let indexes =
                service.shards().ids().map(|group| service.shards().group(group).unwrap().status().last_index);
            indexes.sum()
        };
        let before = entries();
        let stolen = sign_in_with_list(&alice, &claims(&service, &alice));
        let forged = Signed::sign(CLUSTER, &claims(&service, &alice), &[&mallory.device_key]);
        let forged = SignInRequest { claims: Some(forged), ..stolen.clone() };
        assert_eq!(service.sign_in(forged).await.expect_err("forged").code, ErrorCode::Unauthenticated);
        let without =
            SignInRequest { claims: Some(signed(&alice, &claims(&service, &alice))), bundles: vec![], ..stolen };
        assert_eq!(service.sign_in(without).await.expect_err("no bundle").code, ErrorCode::Invalid);
        assert_eq!(entries(), before, "nothing was proposed");
        service.sign_in(sign_in_with_list(&alice, &claims(&service, &alice))).await.unwrap();
        let listed = entries();
        assert!(listed > before);
        service.sign_in(sign_in_with_list(&alice, &claims(&service, &alice))).await.unwrap();
        assert_eq!(entries(), listed, "a list that is there already costs nothing");
    });
}

/// A load balancer sends the two calls of a sign-in to different nodes.
#[test]
fn any_node_takes_a_nonce_that_another_one_gave_and_once() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        cluster.user("alice", 1).await;
        let alice = identity("alice");
        let (giver, other) = (cluster.service(2), cluster.service(3));
        // Nodes ask each other for nonces once all of them know how.
        let knows = || (1..=3).all(|node| cluster.service(node).shards().feature_level() == FEATURE_LEVEL);
        eventually("every node knows the cluster's level", knows).await;
        let request =
            SignInRequest { claims: Some(signed(&alice, &claims(&giver, &alice))), ..SignInRequest::default() };
        let token = other.sign_in(request.clone()).await.expect("signed in").token.unwrap().encode_to_vec();
        for node in 1..=3 {
            cluster.service(node).authenticate(&token).await.expect("every node accepts the token");
        }
        for node in 1..=3 {
            let replayed = cluster.service(node).sign_in(request.clone()).await.expect_err("a replay");
            assert_eq!(replayed.code, ErrorCode::Unauthenticated);
            assert!(replayed.message.contains("ask for a new challenge"), "{replayed}");
        }
        let orphan =
            SignInRequest { claims: Some(signed(&alice, &claims(&giver, &alice))), ..SignInRequest::default() };
        cluster.firewall.cut(NodeId(2));
        let refused = other.sign_in(orphan).await.expect_err("its node cannot be asked");
        assert_eq!(refused.code, ErrorCode::Unauthenticated);
        assert!(
            refused.message.contains("n2 issued the challenge") && refused.message.contains("new challenge"),
            "{refused}"
        );
    });
}
