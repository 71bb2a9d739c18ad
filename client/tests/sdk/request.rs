//! Tests of requests and replies: one replier works on each request, once, whatever fails on the way.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use unibus_client::e2e::KeyStore;
use unibus_client::proto::code::Outcome;
use unibus_client::proto::v1::Room;
use unibus_client::{Client, ClientConfig, Error, ErrorCode, Request, RequestOptions, ServiceError, Unibus, internal};

use crate::fake::{Cluster, FakePlatform, alice};

const PATIENCE: Duration = Duration::from_secs(20);

/// Number of times that each question was worked on.
type Worked = Arc<Mutex<BTreeMap<String, u32>>>;

const ROOM: &str = "ops.log";

async fn connect(cluster: &Cluster) -> Unibus {
    Unibus::with_store(cluster.client().await, KeyStore::in_memory())
}

/// Answers in capital letters, and refuses one question.
async fn serve(client: Client, worked: Worked) {
    let service = Unibus::with_store(client, KeyStore::in_memory()).serve(ROOM).await.unwrap();
    let answer = |request: Request| {
        let question = String::from_utf8(request.message.body.to_vec()).unwrap();
        *worked.lock().entry(question.clone()).or_default() += 1;
        async move {
            tokio::time::sleep(Duration::from_millis(30)).await;
            match &*question {
                "impossible" => Err(ServiceError::new("it is impossible")),
                _ => Ok(question.to_uppercase()),
            }
        }
    };
    service.run(answer).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn one_of_several_repliers_works_on_each_request() {
    let (cluster, worked) = (Cluster::new(), Worked::default());
    for _ in 0..3 {
        tokio::spawn(serve(cluster.client().await, worked.clone()));
    }
    let ask = async |who: usize| {
        let bus = connect(&cluster).await;
        for number in 0..20 {
            let question = format!("question {who}.{number}");
            let reply = bus.request(ROOM, question.clone(), PATIENCE).await.unwrap();
            assert_eq!(reply.message.body, question.to_uppercase());
        }
        let refused = bus.request(ROOM, "impossible", PATIENCE).await.unwrap_err();
        assert!(refused.code == ErrorCode::ServiceFailed && refused.message.ends_with("it is impossible"), "{refused}");
    };
    futures::future::join_all((0..4).map(ask)).await;
    let worked = worked.lock();
    assert_eq!(worked.len(), 81);
    assert!(worked.iter().all(|(question, &times)| times == if question == "impossible" { 4 } else { 1 }));
}

#[tokio::test(start_paused = true)]
async fn a_lost_node_costs_no_answer_and_no_work_is_done_twice() {
    let (cluster, worked) = (Cluster::new(), Worked::default());
    tokio::spawn(serve(cluster.client().await, worked.clone()));
    let bus = connect(&cluster).await;
    for number in 0..12 {
        if number % 4 == 2 {
            // The clients begin at the first node; the second one takes over, and is lost as well.
            cluster.lock().kill(1 + number / 4 % 2);
        }
        let reply = bus.request(ROOM, format!("{number}"), PATIENCE).await.unwrap();
        assert_eq!(reply.message.body, format!("{number}"));
        cluster.lock().nodes.values_mut().for_each(|node| node.down = false);
    }
    assert!(worked.lock().values().all(|&times| times == 1));
}

#[tokio::test(start_paused = true)]
async fn an_answer_is_shown_while_it_grows_and_is_whole_whatever_was_lost() {
    let cluster = Cluster::new();
    let service = connect(&cluster).await.serve(ROOM).await.unwrap();
    tokio::spawn(service.run(async |request: Request| {
        request.show(0, "one ").await?;
        // The part at byte 4 was lost.
        request.show(8, "three ").await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        Ok::<_, Error>("one two three four")
    }));
    let mut shown = Vec::new();
    let show = |part: &[u8]| shown.push(String::from_utf8(part.to_vec()).unwrap());
    let reply = connect(&cluster).await.request_in_parts(ROOM, "count", PATIENCE, show).await.unwrap();
    assert_eq!(reply.message.body, "one two three four");
    assert_eq!(shown, ["one ", "two three four"]);
}

#[tokio::test(start_paused = true)]
async fn says_whether_anybody_has_the_request() {
    let cluster = Cluster::new();
    let bus = connect(&cluster).await;
    let error = bus.request(ROOM, "hello", PATIENCE).await.unwrap_err();
    assert_eq!((error.code, error.outcome), (ErrorCode::Overloaded, Outcome::None), "{error}");

    let service = connect(&cluster).await.serve(ROOM).await.unwrap();
    tokio::spawn(service.run(|_| std::future::pending::<Result<String, Error>>()));
    let error = bus.request(ROOM, "hello", PATIENCE).await.unwrap_err();
    assert_eq!(error.code, ErrorCode::OutcomeUnknown, "{error}");
    assert!(error.message.contains("alice offered to answer"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn only_a_request_that_fails_fast_gives_up_before_its_timeout() {
    let cluster = Cluster::new();
    let bus = connect(&cluster).await;
    let hurried = RequestOptions::from(PATIENCE).fail_fast(true);
    let fails = async |options: RequestOptions| {
        let started = Instant::now();
        let error = bus.request(ROOM, "hello", options).await.unwrap_err();
        assert_eq!(error.outcome, Outcome::None, "{error}");
        (error.code, started.elapsed().as_secs())
    };
    assert_eq!(fails(hurried).await, (ErrorCode::Overloaded, PATIENCE.as_secs()), "the repliers are busy");

    cluster.lock().is_unserved = true;
    assert_eq!(fails(hurried).await, (ErrorCode::NoReplier, 0));
    assert_eq!(fails(PATIENCE.into()).await, (ErrorCode::NoReplier, PATIENCE.as_secs()));

    let restart = async {
        tokio::time::sleep(PATIENCE / 2).await;
        tokio::spawn(serve(cluster.client().await, Worked::default()));
    };
    let (reply, ()) = tokio::join!(bus.request(ROOM, "hello", PATIENCE), restart);
    assert_eq!(reply.unwrap().message.body, "HELLO");
}

#[tokio::test(start_paused = true)]
async fn the_timeout_of_a_first_request_holds_in_an_outage() {
    let cluster = Cluster::new();
    let bus = Unibus::with_store(cluster.client().await, KeyStore::in_memory());
    (1..=3).for_each(|node| cluster.lock().kill(node));

    let started = Instant::now();
    let error = bus.request("ops.log", "hello", Duration::from_secs(1)).await.unwrap_err();

    assert_eq!((error.code, error.outcome), (ErrorCode::Unreachable, Outcome::None), "{error}");
    assert!(started.elapsed() < Duration::from_millis(1_100), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_request_that_times_out_leaves_its_room_opening() {
    let cluster = Cluster::new();
    tokio::spawn(serve(cluster.client().await, Worked::default()));
    let client = Client::unconnected(FakePlatform::new(cluster.clone()), ClientConfig::new(["n1:1"]), alice());
    let bus = Unibus::with_store(client, KeyStore::in_memory());
    cluster.lock().node(1).sign_in_takes = Duration::from_millis(200);

    let error = bus.request("ops.log", "hello", Duration::from_millis(100)).await.unwrap_err();
    assert_eq!((error.code, error.outcome), (ErrorCode::Overloaded, Outcome::None), "{error}");
    tokio::time::sleep(Duration::from_secs(1)).await;

    let subscriptions = || cluster.lock().nodes.values().map(|node| node.subscriptions).sum::<u32>();
    assert_eq!(subscriptions(), 2, "the replier and the requester have subscribed");
    assert_eq!(bus.request("ops.log", "hello", PATIENCE).await.unwrap().message.body, "HELLO");
    assert_eq!(subscriptions(), 2);
}

#[tokio::test(start_paused = true)]
async fn the_room_of_a_request_is_checked_without_a_lookup() {
    let (cluster, worked) = (Cluster::new(), Worked::default());
    tokio::spawn(serve(cluster.client().await, worked.clone()));
    let bus = Unibus::with_store(cluster.client().await, KeyStore::in_memory());
    bus.request("ops.log", "first", PATIENCE).await.unwrap();

    let room_reads = cluster.lock().room_reads;
    internal::request_if(&bus, "ops.log", &|_| Ok(()), "second".into(), PATIENCE.into(), |_| {}).await.unwrap();
    assert_eq!(cluster.lock().room_reads, room_reads);

    let refuse = |_: &Room| Err(Error::new(ErrorCode::RoomClosed, "another room"));
    let error =
        internal::request_if(&bus, "ops.log", &refuse, "third".into(), PATIENCE.into(), |_| {}).await.unwrap_err();
    assert_eq!(error.code, ErrorCode::RoomClosed);
    assert_eq!(worked.lock().keys().collect::<Vec<_>>(), ["first", "second"]);
}
