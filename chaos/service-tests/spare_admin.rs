//! No room exists without the spare admin that its creator has chosen.

use unibus_proto::code::ErrorCode;
use unibus_proto::feature::CLIENT_LEVEL;
use unibus_proto::id::GroupId;
use unibus_proto::log::RoomReserve;
use unibus_proto::log::proposal::Command;
use unibus_proto::v1::*;

use crate::cluster::{Cluster, User, by_subject, eventually_async, fingerprint, identity};
use crate::older_clients::as_client_of_level;
use crate::simulation::simulate;

/// Returns the request for a room whose second admin is the user `spare`.
fn creation(creator: &User, subject: &str, encrypt: bool, spare: &str) -> CreateRoomRequest {
    let request =
        creator.create_request_for(subject, RoomPolicy { encrypt, persist: true, ..RoomPolicy::default() }, None);
    let signed = request.event.as_ref().unwrap();
    let addition = RosterEvent {
        room_id: signed.decode_unverified::<RosterEvent>().unwrap().room_id,
        height: 1,
        previous_hash: signed.payload_hash().to_vec().into(),
        subject_user: spare.into(),
        subject_key_fingerprint: fingerprint(&identity(spare)),
        role: RoomRole::Admin.into(),
        ..creator.event(RosterOp::Add)
    };
    CreateRoomRequest { spare_admin: creator.sign(&addition).0, ..request }
}

fn named(subject: &str) -> Room {
    Room { subject: subject.into(), ..Room::default() }
}

#[test]
fn an_interrupted_creation_is_finished_with_its_spare_admin() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let spare = cluster.user("recovery", 1).await;
        let CreateRoomRequest { event, actor, spare_admin } = creation(&alice, "half", true, "recovery");
        let reserve = Command::RoomReserve(RoomReserve { event, actor, shard: 1, spare_admin });
        alice.service.shards().propose(GroupId::META, reserve).await.unwrap();

        let half = named("half");
        eventually_async("the room exists", || async { alice.get(&half).await.is_ok() }).await;
        let room = spare.get(&half).await.unwrap();
        assert_eq!(room.own_role(), RoomRole::Admin);
        assert_eq!([room.head, room.roster_height], [0, 1]);
    });
}

#[test]
fn an_unknown_spare_admin_leaves_the_subject_free() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        let refused = alice.service.create_room(&alice.caller, creation(&alice, "ops", true, "nobody")).await;
        assert_eq!(refused.unwrap_err().code, ErrorCode::UserNotFound);
        assert_eq!(alice.create("ops").await.members, 1);
    });
}

#[test]
fn a_client_that_would_refuse_the_roster_is_told_to_upgrade() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let alice = cluster.user("alice", 1).await;
        cluster.user("recovery", 1).await;
        let (older, _) = as_client_of_level(&alice, CLIENT_LEVEL).await;

        for (subject, encrypt, refusal) in [("sealed", true, Some(ErrorCode::VersionSkew)), ("plain", false, None)] {
            alice.service.create_room(&alice.caller, creation(&alice, subject, encrypt, "recovery")).await.unwrap();
            let read = ReadRosterRequest { room: Some(by_subject(subject)), ..ReadRosterRequest::default() };
            assert_eq!(alice.service.read_roster(&alice.caller, read.clone()).await.unwrap().entries.len(), 2);
            assert_eq!(older.service.read_roster(&older.caller, read).await.err().map(|it| it.code), refusal);
        }
    });
}
