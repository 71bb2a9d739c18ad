//! One-time keys: only members of a shared room may use them up. Room keys after a revocation: each encrypted room of
//! the user gets a new epoch.

use bytes::Bytes;
use unibus_broker_core::service::Caller;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::NodeId;
use unibus_proto::log::{DeviceListPut, proposal::Command};
use unibus_proto::v1::*;

use crate::cluster::{CLUSTER, Cluster, User, by_subject, eventually, id_of, shard_of, unique};
use crate::ephemeral::revoke_device;
use crate::simulation::simulate;

async fn publish_key(owner: &User, key_id: u64) {
    let identity = &owner.identity;
    let key = OneTimeKey {
        user: identity.handle.to_string(),
        device_id: identity.device_id().to_bytes(),
        key_id,
        key: unique(32),
        fallback: false,
    };
    let one_time_keys = vec![Signed::sign(CLUSTER, &key, &[&identity.device_key])];
    let request = PublishKeysRequest { one_time_keys, ..PublishKeysRequest::default() };
    owner.service.publish_keys(&owner.caller, request).await.unwrap();
}

/// Claims a one-time key of the owner's device; returns its id, if `taker` may have one.
async fn claim(taker: &User, owner: &User, room: Option<&Room>) -> Result<Option<u64>, ErrorCode> {
    let request = ClaimKeysRequest {
        request_id: unique(16),
        devices: vec![owner.identity.device_name()],
        room: room.map(|room| by_subject(&room.subject)),
    };
    let answer = taker.service.claim_keys(&taker.caller, request).await.map_err(|failure| failure.code)?;
    assert_eq!(answer.keys[0].device, Some(owner.identity.device_name()));
    let signed = answer.keys[0].key.as_ref();
    Ok(signed.map(|signed| signed.decode_unverified::<OneTimeKey>().unwrap().key_id))
}

#[test]
fn one_time_keys_are_for_those_who_share_a_room() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let (alice, bob, eve) =
            (cluster.user("alice", 1).await, cluster.user("bob", 2).await, cluster.user("eve", 3).await);
        let (room, lair) = (alice.create("ops.keys").await, eve.create("eve.lair").await);
        publish_key(&bob, 1).await;

        assert_eq!(claim(&eve, &bob, None).await, Err(ErrorCode::Invalid), "no room");
        assert_eq!(claim(&eve, &bob, Some(&room)).await, Err(ErrorCode::RoomNotFound), "she is not in it");
        assert_eq!(claim(&eve, &bob, Some(&lair)).await, Ok(None), "bob is not in it");
        assert_eq!(claim(&alice, &bob, Some(&room)).await, Ok(None), "not yet");

        // Her node has not heard that bob was added.
        let shard = shard_of(&room);
        let leader = alice.service.shards().group(shard).unwrap().leader();
        let behind = (1..=3).find(|node| Some(NodeId(*node as u64)) != leader).expect("one of three leads");
        let (there, other) = (alice.at(cluster.service(behind)).await, alice.at(cluster.service(behind % 3 + 1)).await);
        cluster.firewall.hold(NodeId(behind as u64), shard);
        other.change(&room, &bob.identity, Some(RoomRole::Member)).await;
        let hears = async { cluster.firewall.release(NodeId(behind as u64), shard) };
        let (taken, ()) = tokio::join!(claim(&there, &bob, Some(&room)), hears);
        assert_eq!(taken, Ok(Some(1)), "nobody has used it up");
        publish_key(&bob, 2).await;
        assert_eq!(claim(&bob, &bob, None).await, Ok(Some(2)), "bob's own");
    });
}

/// Sends bob a letter; returns the code of each refusal.
async fn write(from: &User, to: &User, room: &Room) -> Result<Vec<String>, ErrorCode> {
    let ciphertext = Bytes::from_static(b"sealed");
    let mail = vec![OutgoingMail { to: Some(to.identity.device_name()), kind: 0, ciphertext }];
    let request = SendMailRequest { request_id: unique(16), mail, room: Some(by_subject(&room.subject)) };
    let sent = from.service.send_mail(&from.caller, request).await.map_err(|failure| failure.code)?;
    Ok(sent.undelivered.into_iter().map(|letter| letter.code).collect())
}

#[test]
fn only_who_shares_a_room_fills_anothers_mailbox() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let (alice, bob, eve) =
            (cluster.user("alice", 1).await, cluster.user("bob", 2).await, cluster.user("eve", 3).await);
        let (room, lair) = (alice.create("ops.keys").await, eve.create("eve.lair").await);
        alice.change(&room, &bob.identity, Some(RoomRole::Reader)).await;
        assert_eq!(write(&eve, &bob, &room).await, Err(ErrorCode::RoomNotFound), "she is not in it");
        assert_eq!(write(&eve, &bob, &lair).await, Ok(vec!["DEVICE_NOT_FOUND".into()]), "bob is not in it");
        assert_eq!(write(&alice, &bob, &room).await, Ok(vec![]));
        let read = bob.service.read_mailbox(&bob.caller, ReadMailboxRequest::default()).await.unwrap();
        assert_eq!(read.mail.len(), 1);
    });
}

const SEALED: RoomPolicy =
    RoomPolicy { encrypt: true, persist: true, sign: false, share_history: false, retention: None };

async fn epochs(user: &User, room: &Room) -> (u64, Vec<u64>) {
    let request = ReadRosterRequest { room: Some(by_subject(&room.subject)), ..ReadRosterRequest::default() };
    let bumps = user.service.read_roster(&user.caller, request).await.unwrap().bumps;
    (user.get(room).await.unwrap().epoch, bumps.iter().map(|bump| bump.epoch).collect())
}

#[test]
fn p6_rooms_have_other_keys_when_a_revocation_returns() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let (alice, bob) = (cluster.user("alice", 1).await, cluster.user("bob", 2).await);
        let mut rooms = Vec::new();
        for subject in ["ops.a", "ops.b", "ops.c"] {
            let room = alice.create_with(subject, SEALED).await;
            alice.change(&room, &bob.identity, Some(RoomRole::Member)).await;
            rooms.push(room);
        }
        let own = alice.create_with("ops.own", SEALED).await;

        let published = bob.service.publish_device_list(&bob.caller, revoke_device(&bob)).await.unwrap();
        assert_eq!(published.missing, Vec::<String>::new());
        for room in &rooms {
            assert_eq!(epochs(&alice, room).await, (1, vec![1]), "{}", room.subject);
        }
        let revoke = RevokeUserRequest { request_id: unique(16), handle: "bob".into() };
        let (_, missing) = cluster.service(3).revoke_user(&Caller::Local, revoke).await.unwrap();
        assert_eq!(missing, Vec::<String>::new());
        for room in &rooms {
            assert_eq!(epochs(&alice, room).await, (2, vec![1, 2]), "{}", room.subject);
        }
        assert_eq!(epochs(&alice, &own).await, (0, vec![]), "bob was never in it");
    });
}

#[test]
fn rooms_follow_a_revocation_that_was_interrupted() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let (alice, bob) = (cluster.user("alice", 1).await, cluster.user("bob", 1).await);
        let room = alice.create_with("ops.half", SEALED).await;
        alice.change(&room, &bob.identity, Some(RoomRole::Member)).await;
        let PublishDeviceListRequest { device_list, bundles, .. } = revoke_device(&bob);
        let shards = bob.service.shards().clone();
        let home = shards.of_user(&bob.identity.handle);
        shards.propose(home, Command::DeviceListPut(DeviceListPut { device_list, bundles })).await.unwrap();
        let replica = shards.group(shard_of(&room)).unwrap();
        let epoch = || replica.view(|machine| machine.room(id_of(&room)).expect("created").epoch);
        assert_eq!(epoch(), 0, "whoever revoked has gone");
        eventually("the room follows", || epoch() == 1).await;
        let waits = || shards.group(home).unwrap().view(|machine| machine.revocation(&bob.identity.handle));
        eventually("it is settled", || waits().is_none()).await;
    });
}
