//! Tests of a bus's outbox over a faulty cluster: it goes on after errors, and leaves no producer behind.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use tokio::time::sleep;
use unibus_client::e2e::KeyStore;
use unibus_client::{ErrorCode, Message, Outbox, Publication, Unibus};

use crate::fake::{Cluster, ROOM};

const TIMEOUT: Duration = Duration::from_secs(5);

async fn connect(cluster: &Cluster) -> (Unibus, Outbox) {
    let bus = Unibus::with_store(cluster.client().await, KeyStore::in_memory());
    let outbox = bus.outbox(&cluster.lock().room(ROOM).subject).unwrap();
    (bus, outbox)
}

async fn set_down(cluster: &Cluster, is_down: bool) {
    for node in 1..=3 {
        cluster.lock().kill(node);
        cluster.lock().node(node).down = is_down;
    }
    // The streams of a killed node take a moment to break.
    sleep(Duration::from_millis(100)).await;
}

#[tokio::test(start_paused = true)]
async fn it_goes_on_after_an_outage() {
    let cluster = Cluster::new();
    let (_, outbox) = connect(&cluster).await;
    outbox.send("before").await.unwrap();

    set_down(&cluster, true).await;
    outbox.send("during").await.unwrap_err();
    set_down(&cluster, false).await;

    outbox.send("after").await.unwrap();
    assert_eq!(cluster.bodies(), ["before", "after"]);
}

#[tokio::test(start_paused = true)]
async fn it_keeps_the_order_through_faults_and_changing_times_to_live() {
    let cluster = Cluster::new();
    cluster.lock().rooms.get_mut(&ROOM).unwrap().room.feature_level = u32::MAX;
    let (_, outbox) = connect(&cluster).await;
    cluster.lock().chaos = Some(17);

    let mut answers = Vec::new();
    for number in 0..600 {
        let ttl = Duration::from_secs(3_600 + number / 3);
        answers.push(outbox.enqueue(Message::new(number.to_string()).with_ttl(ttl)).await);
    }
    try_join_all(answers).await.unwrap();

    assert_eq!(cluster.bodies(), (0..600).map(|number| number.to_string()).collect::<Vec<_>>());
    assert_eq!(cluster.lock().rooms[&ROOM].producers.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn its_producer_is_released_when_the_room_is_idle_or_the_bus_is_closed_or_dropped() {
    let cluster = Cluster::new();
    let (bus, outbox) = connect(&cluster).await;
    let releases = || cluster.lock().releases;

    outbox.send("first").await.unwrap();
    sleep(Duration::from_secs(59)).await;
    assert_eq!(releases(), 0);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(releases(), 1);

    drop(outbox.enqueue("second").await);
    bus.close(TIMEOUT).await.unwrap();
    assert_eq!((releases(), cluster.bodies().len()), (2, 2));

    drop(outbox.enqueue("third").await);
    drop(outbox);
    sleep(TIMEOUT).await;
    assert_eq!((releases(), cluster.bodies().len()), (3, 3));
}

#[tokio::test(start_paused = true)]
async fn close_fails_only_if_a_message_is_left_or_has_failed_unseen() {
    let cluster = Cluster::new();
    let (bus, outbox) = connect(&cluster).await;
    outbox.send("stored").await.unwrap();
    set_down(&cluster, true).await;
    bus.clone().close(Duration::ZERO).await.unwrap();

    drop(outbox.enqueue("lost").await);
    assert_eq!(bus.clone().close(TIMEOUT).await.unwrap_err().code, ErrorCode::OutcomeUnknown);

    sleep(Duration::from_secs(120)).await;
    set_down(&cluster, false).await;
    outbox.send("later").await.unwrap();
    bus.close(TIMEOUT).await.unwrap_err();
}

/// Counts the requests in which 100 tasks publish ten messages each.
async fn count_requests(publication: impl Fn(String) -> Publication) -> usize {
    let cluster = Cluster::new();
    let (_, outbox) = connect(&cluster).await;
    let publish = async |task: u32| {
        for number in 0..10 {
            outbox.send(publication(format!("{task}/{number}"))).await.unwrap();
        }
    };
    join_all((0..100).map(publish)).await;
    cluster.lock().nodes.values().map(|node| node.requests.len()).sum()
}

#[tokio::test(start_paused = true)]
async fn messages_with_ids_share_requests_like_those_without() {
    let without = count_requests(|text| Message::new(text).into()).await;
    let with = count_requests(|text| Message::new(text.clone()).with_id(text)).await;
    assert!(with <= without && with <= 100, "{with} requests with ids, {without} without");
}
