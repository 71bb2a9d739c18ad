//! Figures for operators: each consumer and watched room is reported by one node, the leader of its shard.

use std::time::Duration;

use unibus_broker_core::service::figures::{ConsumerFigures, Figures};
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::*;
use unibus_raft_store::env::sleep;
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{Cluster, User, by_subject, earliest, eventually_async, identity};
use crate::simulation::simulate;

const NAME: &str = "work";

async fn put_consumer(user: &User, room: &Room) {
    let room = Some(by_subject(&room.subject));
    let start = Some(StartFrom { from: Some(earliest()) });
    let request = PutConsumerRequest { room, name: NAME.into(), start, ..PutConsumerRequest::default() };
    user.service.put_consumer(&user.caller, request).await.unwrap();
}

async fn fetch(user: &User, room: &Room, count_max: u32) {
    let (room, name) = (Some(by_subject(&room.subject)), NAME.into());
    user.service
        .fetch(&user.caller, FetchRequest { room, name, count_max, wait_ms: 0, ..Default::default() })
        .await
        .unwrap();
}

async fn settle(user: &User, room: &Room, first_sequence: u64, outcome: Outcome) {
    let settlements = vec![Settlement { first_sequence, outcome: outcome.into(), ..Settlement::default() }];
    let request = AckRequest {
        room: Some(by_subject(&room.subject)),
        name: NAME.into(),
        settlements,
        reasons: vec![],
        ..Default::default()
    };
    user.service.ack(&user.caller, request).await.unwrap();
}

/// The figures of all nodes together.
async fn figures(cluster: &Cluster) -> Figures {
    let mut all = Figures::default();
    for node in 1..=3 {
        let Figures { consumers, rooms, filters } = cluster.service(node).figures().await;
        all.consumers.extend(consumers);
        all.rooms.extend(rooms);
        all.filters = filters;
    }
    all
}

fn shown(ConsumerFigures { consumer, .. }: &ConsumerFigures) -> (String, u64, u32, u32) {
    let name = format!("{} {} {}", consumer.subject, consumer.user, consumer.name);
    (name, consumer.undelivered, consumer.unacked, consumer.dead)
}

#[test]
fn each_backlog_is_reported_once_and_the_worst_first() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let (busy, idle) = (alice.create("jobs.busy").await, alice.create("jobs.idle").await);
        put_consumer(&alice, &busy).await;
        put_consumer(&alice, &idle).await;
        fetch(&alice, &idle, 9).await;
        // A new member is no work, however long ago that was.
        let _bob = cluster.user("bob", 1).await;
        alice.change(&idle, &identity("bob"), Some(RoomRole::Reader)).await;
        alice.publish(&busy, 1, &["a", "b", "c", "d", "e"]).await.unwrap();
        // Sequence 0 is the creation of the room, which the fetch passes over.
        fetch(&alice, &busy, 4).await;
        settle(&alice, &busy, 1, Outcome::Ack).await;
        settle(&alice, &busy, 2, Outcome::Term).await;
        sleep::<SimEnv>(Duration::from_millis(20)).await;
        eventually_async("the backlogs", || async {
            let found = figures(&cluster).await.consumers;
            let mut words: Vec<_> = found.iter().map(shown).collect();
            words.sort();
            let is_aged = |name: &str| {
                let it = found.iter().find(|it| it.consumer.subject == name);
                it.and_then(|it| it.oldest_ms).is_some_and(|age| age > 0)
            };
            words == [("jobs.busy alice work".into(), 2, 1, 1), ("jobs.idle alice work".into(), 0, 0, 0)]
                && is_aged("jobs.busy")
                && !is_aged("jobs.idle")
        })
        .await;
    });
}

#[test]
fn a_watched_room_is_silent_since_its_last_message_whatever_else_happens_in_it() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let filters = || ["ops.*", "ops.bakcup"].map(|filter| filter.parse().unwrap());
        (1..=3).for_each(|node| cluster.service(node).set_watched_rooms(filters().into()));
        let alice = cluster.user("alice", 1).await;
        let _bob = cluster.user("bob", 1).await;
        let backup = alice.create("ops.backup").await;
        alice.create("other").await;
        alice.publish(&backup, 1, &["done"]).await.unwrap();
        sleep::<SimEnv>(Duration::from_millis(500)).await;
        alice.change(&backup, &identity("bob"), Some(RoomRole::Reader)).await;
        eventually_async("the silence", || async {
            let Figures { rooms, filters, .. } = figures(&cluster).await;
            let selected: Vec<_> = filters.iter().map(|(filter, rooms)| (filter.as_str(), *rooms)).collect();
            rooms.len() == 1
                && rooms[0].subject == "ops.backup"
                && (500..60_000).contains(&rooms[0].silent_ms)
                && selected == [("ops.*", 1), ("ops.bakcup", 0)]
        })
        .await;
    });
}
