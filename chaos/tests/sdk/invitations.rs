//! The end of an invitation: it is final, and takes the invitation's wraps with it.

use std::time::Duration;

use unibus_broker_core::service::Caller;
use unibus_client::e2e::InvitationTerms;
use unibus_client::{ErrorCode, Unibus};
use unibus_host::files::InvitationToken;
use unibus_proto::id::Handle;
use unibus_proto::signed::stand_in_device;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{ListInvitationsRequest, Room, RoomPolicy, RoomRole, UserRole};
use unibus_raft_store::env::sleep;
use unibus_sim::platform::SimPlatform;
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::grpc::Listeners;

use crate::cluster::{CLUSTER, Cluster, eventually, id_of, identity, shard_of};
use crate::founding::{ADDRESS, add_user, found, program, rooted};
use crate::serve;
use crate::simulation::simulate;

const ROOM: &str = "team.vault";
const LIFETIME: Duration = Duration::from_secs(120);
const ENCRYPTED: RoomPolicy =
    RoomPolicy { encrypt: true, persist: true, sign: false, share_history: false, retention: None };

/// One node with the admins alice and ann. Alice has stored a value in her room, and invited erin to it.
struct Site {
    cluster: Cluster,
    platform: SimPlatform,
    alice: Unibus,
    room: Room,
}

fn token() -> InvitationToken {
    InvitationToken::generate("erin".parse().unwrap(), CLUSTER, String::new(), Vec::new(), |key| key.fill(1))
}

impl Site {
    async fn start() -> Self {
        let cluster = Cluster::start(1).await;
        // A new cluster needs a moment until it has all features.
        sleep::<SimEnv>(Duration::from_secs(5)).await;
        let platform = serve(&cluster.hosts, &cluster.nodes[0], ADDRESS, &Listeners::default());
        let alice = found(&cluster.nodes[0], &platform).await;
        add_user(&alice, "ann", UserRole::Admin).await;
        let subject: Subject = ROOM.parse().unwrap();
        Box::pin(alice.ensure_room(ROOM, ENCRYPTED)).await.unwrap();
        alice.state(ROOM).await.unwrap().put("door", "4711").await.unwrap();
        let room = alice.client().room(&subject).await.unwrap();

        let terms = InvitationTerms::new(vec![(subject, RoomRole::Member)], LIFETIME);
        Box::pin(alice.keys().invite(&token(), &terms)).await.unwrap();
        let site = Self { cluster, platform, alice, room };
        assert_eq!(site.wraps(), 1);
        site
    }

    /// Counts the wraps that the token opens.
    fn wraps(&self) -> usize {
        let reader = stand_in_device(token().key.verifying_key().as_bytes());
        let room = id_of(&self.room);
        let service = self.cluster.service(1);
        service.shards().group(shard_of(&self.room)).unwrap().view(|machine| {
            let ids = machine.keyring_ids(room, None, 100);
            ids.iter().map(|id| machine.keyring(room, id, &[reader]).unwrap().wraps.len()).sum()
        })
    }

    async fn listed(&self) -> usize {
        let service = self.cluster.service(1);
        service.list_invitations(&Caller::Local, ListInvitationsRequest::default()).await.unwrap().invitations.len()
    }
}

#[test]
fn joining_moves_the_keys_from_the_token_to_the_device() {
    simulate(async {
        let site = Box::pin(Site::start()).await;
        let erin = program(&site.platform, identity("erin"));
        erin.client().accept_invitation(&token()).await.unwrap();
        sleep::<SimEnv>(Duration::from_secs(10)).await;
        assert_eq!(site.wraps(), 1, "an interrupted join can go on");

        Box::pin(erin.keys().join_rooms(&token())).await.unwrap();

        assert_eq!(site.wraps(), 0);
        let restarted = program(&site.platform, erin.identity().clone());
        let entry = restarted.state(ROOM).await.unwrap().get("door").await.unwrap().unwrap();
        assert_eq!(&entry.value().unwrap()[..], b"4711");
    });
}

#[test]
fn an_expired_invitation_loses_its_wraps_and_stays_listed() {
    simulate(async {
        let site = Box::pin(Site::start()).await;
        sleep::<SimEnv>(LIFETIME - Duration::from_secs(10)).await;
        assert_eq!(site.wraps(), 1);

        eventually("the wraps are deleted", || site.wraps() == 0).await;

        assert_eq!(site.listed().await, 1);
    });
}

#[test]
fn an_invitation_stays_void_when_its_author_returns() {
    simulate(async {
        let site = Box::pin(Site::start()).await;
        let ann = program(&site.platform, rooted("ann"));
        let alice = &site.alice.identity().handle;

        ann.client().revoke_user(alice).await.unwrap();
        ann.client().reinstate_user(alice).await.unwrap();

        assert_eq!(site.listed().await, 0);
        let refusal = program(&site.platform, identity("erin")).client().accept_invitation(&token()).await.unwrap_err();
        assert_eq!(refusal.code, ErrorCode::Forbidden);
        eventually("the wraps are deleted", || site.wraps() == 0).await;
    });
}

#[test]
fn an_invitation_to_a_room_stays_void_when_its_author_is_an_admin_of_the_room_again() {
    simulate(async {
        let site = Box::pin(Site::start()).await;
        let subject: Subject = ROOM.parse().unwrap();
        let alice: Handle = "alice".parse().unwrap();
        let ann = program(&site.platform, rooted("ann"));
        ann.client().who_am_i().await.unwrap();
        Box::pin(site.alice.add_member(ROOM, "ann", RoomRole::Admin)).await.unwrap().history.unwrap();

        for role in [RoomRole::Member, RoomRole::Admin] {
            ann.client().set_member_role(&subject, &alice, role).await.unwrap();
        }

        let erin = program(&site.platform, identity("erin"));
        erin.client().accept_invitation(&token()).await.unwrap();
        let joined = Box::pin(erin.keys().join_rooms(&token())).await.unwrap();
        assert_eq!(joined.rooms[0].1.as_ref().unwrap_err().code, ErrorCode::Forbidden);
        eventually("the wraps are deleted", || site.wraps() == 0).await;
    });
}

#[test]
fn an_invitation_whose_handle_is_taken_is_not_listed_and_loses_its_wraps() {
    simulate(async {
        let site = Box::pin(Site::start()).await;

        add_user(&site.alice, "erin", UserRole::Member).await;

        assert_eq!(site.listed().await, 0);
        eventually("the wraps are deleted", || site.wraps() == 0).await;
    });
}
