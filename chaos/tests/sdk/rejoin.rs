//! The SDK's subscriptions while their user gains and loses rooms, and a reader that is interrupted.

use std::time::Duration;

use futures::FutureExt;
use unibus_client::{Item, Messages, PurgeBefore, RoomSettings, Start, SubscribeOptions, Unibus};
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Right, RoomPolicy, RoomRole, UserRole};
use unibus_raft_store::env::{sleep, timeout};
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::grpc::Listeners;

use crate::cluster::Cluster;
use crate::founding::{ADDRESS, add_user, found, program};
use crate::serve;
use crate::simulation::simulate;

const ROOM: &str = "site.garage";
/// The time after which a subscription has delivered all that it has, even if it must reconnect first.
const QUIET: Duration = Duration::from_secs(40);

/// Alice has a room with a message. Bob is no member of it.
struct Site {
    cluster: Cluster,
    listeners: Listeners,
    alice: Unibus,
    bob: Unibus,
}

impl Site {
    async fn start(encrypt: bool) -> Self {
        let cluster = Cluster::start(1).await;
        let listeners = Listeners::default();
        let platform = serve(&cluster.hosts, &cluster.nodes[0], ADDRESS, &listeners);
        let alice = found(&cluster.nodes[0], &platform).await;
        let bob = program(&platform, add_user(&alice, "bob", UserRole::Admin).await);
        bob.keys().be_ready().await.unwrap();
        let settings = RoomSettings::new(RoomPolicy { encrypt, persist: true, ..RoomPolicy::default() });
        alice.client().create_room_with(&subject(), settings).await.unwrap();
        let site = Self { cluster, listeners, alice, bob };
        site.publish("before").await;
        site
    }

    async fn publish(&self, body: &'static str) -> Sequence {
        self.alice.publisher(ROOM).await.unwrap().send(body).await.unwrap().sequence
    }

    async fn add_bob(&self) {
        self.alice.add_member(ROOM, "bob", RoomRole::Reader).await.unwrap().history.unwrap();
    }

    async fn remove_bob(&self) {
        self.alice.remove_member(ROOM, "bob").await.unwrap();
    }

    async fn grant_bob(&self) {
        let bob = "bob".parse().unwrap();
        self.alice.client().add_grant(&bob, &"site.>".parse().unwrap(), &[Right::Subscribe]).await.unwrap();
    }

    async fn remove_grant_of_bob(&self) {
        let bob = "bob".parse().unwrap();
        self.alice.client().remove_grant(&bob, &"site.>".parse().unwrap(), &[Right::Subscribe]).await.unwrap();
    }

    /// Ends all streams. A subscription reconnects only when it is read again.
    async fn restart(&mut self) {
        self.cluster.restart(1).await;
        serve(&self.cluster.hosts, &self.cluster.nodes[0], ADDRESS, &self.listeners);
        sleep::<SimEnv>(Duration::from_secs(5)).await;
    }
}

fn subject() -> Subject {
    ROOM.parse().unwrap()
}

async fn bodies(messages: &mut Messages) -> Vec<String> {
    let mut bodies = Vec::new();
    while let Some(message) = timeout::<SimEnv, _>(QUIET, messages.next()).await {
        bodies.push(String::from_utf8(message.expect("it goes on").unwrap().body.to_vec()).unwrap());
    }
    bodies
}

#[test]
fn a_filter_delivers_only_the_memberships_whether_it_reconnects_or_not() {
    for reconnects in [false, true] {
        simulate(async move {
            let mut site = Site::start(false).await;
            let mut messages = site.bob.subscribe("site.>").await.unwrap();
            if reconnects {
                site.restart().await;
            }

            for body in ["first", "second"] {
                site.publish("absent").await;
                site.add_bob().await;
                site.publish(body).await;
                site.remove_bob().await;
            }
            site.publish("absent").await;
            site.add_bob().await;
            site.publish("third").await;

            assert_eq!(bodies(&mut messages).await, ["first", "second", "third"], "reconnects: {reconnects}");
        });
    }
}

#[test]
fn a_filter_outlives_the_deletion_of_what_was_published_in_its_users_absence() {
    for (reconnects, start) in [(false, Start::Latest), (true, Start::Latest), (true, Start::Earliest)] {
        simulate(async move {
            let mut site = Site::start(true).await;
            let first = site.publish("before").await;
            site.alice.client().purge_room(subject(), PurgeBefore::Sequence(Sequence(first.0 + 1))).await.unwrap();
            site.add_bob().await;
            let subscribe = site.bob.subscribe("site.>");
            let mut messages =
                if start == Start::Earliest { subscribe.from_earliest() } else { subscribe }.await.unwrap();
            site.publish("first").await;
            assert_eq!(bodies(&mut messages).await, ["first"]);
            if reconnects {
                site.restart().await;
            }

            site.remove_bob().await;
            let last = site.publish("absent").await;
            site.alice.client().purge_room(subject(), PurgeBefore::Sequence(Sequence(last.0 + 1))).await.unwrap();
            site.add_bob().await;
            site.publish("second").await;

            assert_eq!(bodies(&mut messages).await, ["second"], "reconnects: {reconnects}, from {start:?}");
        });
    }
}

#[test]
fn a_removed_member_reads_on_through_a_grant() {
    simulate(async {
        let site = Site::start(false).await;
        site.add_bob().await;
        site.grant_bob().await;
        let subscriptions = [site.bob.subscribe("site.>").await.unwrap(), site.bob.subscribe(ROOM).await.unwrap()];

        site.remove_bob().await;
        site.publish("granted").await;

        for mut messages in subscriptions {
            assert_eq!(bodies(&mut messages).await, ["granted"]);
        }
    });
}

#[test]
fn a_grant_replays_no_history_and_may_return_after_a_deletion() {
    simulate(async {
        let mut site = Site::start(false).await;
        let mut messages = site.bob.subscribe("site.>").await.unwrap();
        site.grant_bob().await;
        site.publish("first").await;
        assert_eq!(bodies(&mut messages).await, ["first"]);

        site.remove_grant_of_bob().await;
        let last = site.publish("absent").await;
        assert_eq!(bodies(&mut messages).await, [""; 0]);
        site.restart().await;
        site.alice.client().purge_room(subject(), PurgeBefore::Sequence(Sequence(last.0 + 1))).await.unwrap();
        site.grant_bob().await;
        site.publish("second").await;

        assert_eq!(bodies(&mut messages).await, ["second"]);
    });
}

#[test]
fn a_message_whose_decryption_did_not_finish_makes_the_next_one_no_fork() {
    simulate(async {
        let site = Site::start(true).await;
        site.add_bob().await;
        let options = SubscribeOptions::default();
        let mut stored = site.bob.client().subscribe(&ROOM.parse().unwrap(), Start::Latest, options).await.unwrap();
        let mut next = async || loop {
            if let Item::Message(message) = stored.next().await.unwrap().unwrap() {
                return message;
            }
        };
        let keys = site.bob.keys();
        site.publish("first").await;
        assert_eq!(keys.open(next().await).await.unwrap().refusal, None);

        // A new epoch, for whose key the reader must ask a node.
        add_user(&site.alice, "cy", UserRole::Member).await;
        site.alice.add_member(ROOM, "cy", RoomRole::Reader).await.unwrap().history.unwrap();
        site.alice.remove_member(ROOM, "cy").await.unwrap();
        let publisher = site.alice.publisher(ROOM).await.unwrap();
        publisher.send("second").await.unwrap();
        publisher.send("third").await.unwrap();
        assert!(Box::pin(keys.open(next().await)).now_or_never().is_none());

        let third = keys.open(next().await).await.unwrap();
        assert_eq!((third.refusal, &third.message.body[..]), (None, &b"third"[..]));
    });
}
