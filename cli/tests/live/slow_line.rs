//! The SDK on a slow line to a real node: bytes that move are progress, and silence is not.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use unibus_client::proto::files::{Identity, Profile};
use unibus_client::proto::position::Sequence;
use unibus_client::proto::subject::Subject;
use unibus_client::proto::v1::{DeviceKind, RoomPolicy, RoomRole, UserRole};
use unibus_client::{Client, ClientConfig, Entry, ErrorCode, Item, Start, SubscribeOptions, TokioPlatform, Unibus};

use crate::node::{Node, PATIENCE};

const BYTES_PER_SECOND: usize = 125_000;
/// A message that takes longer than every timeout of an attempt.
const LARGE: usize = 7 * BYTES_PER_SECOND;

/// A relay of 1 Mbit/s in front of a node.
#[derive(Default)]
struct Line {
    bytes: AtomicUsize,
    /// Connections from before the latest cut carry nothing, and stay open.
    cuts: AtomicUsize,
}

impl Line {
    async fn serve(self: Arc<Self>, listener: TcpListener, node: String) {
        while let Ok((client, _)) = listener.accept().await {
            let (from_client, to_client) = client.into_split();
            let (from_node, to_node) = TcpStream::connect(&node).await.unwrap().into_split();
            tokio::spawn(self.clone().carry(from_client, to_node));
            tokio::spawn(self.clone().carry(from_node, to_client));
        }
    }

    async fn carry(self: Arc<Self>, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
        let cuts = self.cuts.load(Relaxed);
        let mut buffer = vec![0; 8 << 10];
        while let Ok(size @ 1..) = from.read(&mut buffer).await {
            sleep(Duration::from_secs_f64(size as f64 / BYTES_PER_SECOND as f64)).await;
            if self.cuts.load(Relaxed) == cuts && to.write_all(&buffer[..size]).await.is_ok() {
                self.bytes.fetch_add(size, Relaxed);
            }
        }
    }

    async fn has_carried(&self, bytes: usize) {
        while self.bytes.load(Relaxed) < bytes {
            sleep(Duration::from_millis(10)).await;
        }
    }
}

/// A room with the consumer "work", which delivers each message once, and two clients.
struct Setup {
    room: Subject,
    line: Arc<Line>,
    slow: Client,
    fast: Client,
}

fn run(ack_wait: &str, patience: Duration, test: impl AsyncFnOnce(Setup)) {
    let node = Node::start();
    node.ok("room create jobs --plaintext");
    node.ok(&format!("consumer put jobs work --deliveries-max 1 --ack-wait {ack_wait}"));
    let profile = Profile::load(&node.path().join("config/unibus/profiles/dev.json")).unwrap();
    let client = |address: &str, patience| {
        let config = ClientConfig::new([address]).pinned(Some(address.into())).patience(patience);
        let platform = TokioPlatform::from_ca_file(&profile.ca).unwrap();
        Client::unconnected(platform, config, Identity::load(&profile.identity).unwrap())
    };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let slow = client(&listener.local_addr().unwrap().to_string(), patience);
        let fast = client(&profile.nodes[0], PATIENCE);
        let line = Arc::<Line>::default();
        tokio::spawn(line.clone().serve(listener, profile.nodes[0].clone()));
        let setup = Setup { room: "jobs".parse().unwrap(), line, slow, fast };
        timeout(PATIENCE, Box::pin(test(setup))).await.expect("the test ends");
    });
}

async fn publish(client: &Client, room: &Subject, bytes: usize) {
    client.publisher(room).open().await.unwrap().send(vec![7; bytes]).await.unwrap();
}

#[test]
fn an_upload_that_outlasts_the_patience_is_sent_once() {
    run("30s", Duration::from_secs(5), async |Setup { room, line, slow, .. }| {
        publish(&slow, &room, LARGE).await;
        assert!(line.bytes.load(Relaxed) < LARGE * 11 / 10);
    });
}

#[test]
fn a_file_is_downloaded_once() {
    run("30s", PATIENCE, async |Setup { room, line, slow, fast }| {
        let content: Vec<u8> = (0..LARGE).map(|at| (at % 251) as u8).collect();
        let mut writer = fast.write_blob(&room, "file").await.unwrap();
        writer.write(&content).await.unwrap();

        let mut reader = slow.read_blob(&room, writer.finish().await.unwrap()).unwrap();
        let mut read = Vec::new();
        while let Some(part) = reader.next().await.unwrap() {
            read.extend_from_slice(&part);
        }
        assert!(read == content);
        assert!(line.bytes.load(Relaxed) < LARGE * 11 / 10);
    });
}

/// Creates `count` users, and the encrypted room "notes" with shared history, a message and a value.
async fn room_and_users(bus: &Unibus, count: u8) -> Vec<String> {
    let policy = RoomPolicy { encrypt: true, persist: true, share_history: true, ..RoomPolicy::default() };
    bus.ensure_room("notes", policy).await.unwrap();
    bus.publisher("notes").await.unwrap().send("first").await.unwrap();
    bus.state("notes").await.unwrap().put("key", "value").await.unwrap();

    let mut users = Vec::new();
    for number in 1..=count {
        let name = format!("u{number:02}");
        let identity = Identity::generate(name.parse().unwrap(), DeviceKind::Service, 1, |bytes| bytes.fill(number));
        bus.client().add_user(&identity.public_card(), UserRole::Member).await.unwrap();
        users.push(name);
    }
    users
}

/// Adds a member to "notes". Returns the bytes that this takes, and the number of keys that the member has afterwards.
async fn add_member(line: &Line, bus: &Unibus, user: &str) -> (usize, usize) {
    let before = line.bytes.load(Relaxed);
    let added = bus.add_member("notes", user, RoomRole::Member).await.unwrap();
    (line.bytes.load(Relaxed) - before, added.history.unwrap().unwrap().keys)
}

#[test]
fn adding_a_member_takes_the_same_bytes_however_many_there_are() {
    run("30s", PATIENCE, async |Setup { line, slow, fast, .. }| {
        let users = Box::pin(room_and_users(&Unibus::from_client(fast).keys_in_memory(), 12)).await;
        let bus = Unibus::from_client(slow).keys_in_memory();

        let mut costs = Vec::new();
        for user in &users {
            costs.push(add_member(&line, &bus, user).await);
        }

        // The first addition signs in, and reads the room.
        assert!(costs[11].0 < costs[1].0 * 11 / 10, "{costs:?}");
        assert!(costs.iter().all(|(_, keys)| *keys == 2), "one keyring each for the message and the value: {costs:?}");
    });
}

#[test]
fn a_member_who_returns_is_given_only_the_new_keyrings() {
    run("30s", PATIENCE, async |Setup { line, slow, fast, .. }| {
        let writer = Unibus::from_client(fast).keys_in_memory();
        let users = Box::pin(room_and_users(&writer, 1)).await;
        let publisher = writer.publisher("notes").await.unwrap();
        let bus = Unibus::from_client(slow).keys_in_memory();

        let mut costs = Vec::new();
        for _ in 0..10 {
            costs.push(add_member(&line, &bus, &users[0]).await);
            bus.remove_member("notes", &users[0]).await.unwrap();
            publisher.send("meanwhile").await.unwrap();
        }

        assert!(costs[9].0 < costs[1].0 * 11 / 10, "{costs:?}");
        assert_eq!(costs.iter().map(|(_, keys)| *keys).collect::<Vec<_>>(), (2..12).collect::<Vec<_>>());
    });
}

#[test]
fn a_page_does_not_download_the_messages_behind_it() {
    run("30s", PATIENCE, async |Setup { room, line, slow, fast }| {
        for bytes in 1..=20 {
            publish(&fast, &room, bytes).await;
        }
        // This one fits into a batch with the others, so cancelling the stream cannot avoid it.
        publish(&fast, &room, LARGE / 5).await;
        let bus = Unibus::from_client(slow).keys_in_memory();

        let first = bus.read("jobs", Start::Earliest, 10).await.unwrap();
        let second = bus.read("jobs", Start::Sequence(first.next), 10).await.unwrap();
        let Entry::Message(last) = bus.read_one("jobs", 20).await.unwrap() else { panic!("a message") };

        let sizes = first.messages.iter().chain(&second.messages).map(|opened| opened.message.body.len());
        assert_eq!(sizes.collect::<Vec<_>>(), (1..=20).collect::<Vec<_>>());
        assert_eq!(last.message.body.len(), 20);
        let carried = line.bytes.load(Relaxed);
        assert!(carried < LARGE / 10, "the line carried {carried} bytes");
    });
}

#[test]
fn a_page_fills_across_entries_that_are_no_messages() {
    run("30s", PATIENCE, async |Setup { room, slow, fast, .. }| {
        for bytes in 1..=3 {
            for _ in 0..7 {
                let mut writer = fast.write_blob(&room, "file").await.unwrap();
                writer.write(b"a part").await.unwrap();
                writer.finish().await.unwrap();
            }
            publish(&fast, &room, bytes).await;
        }
        let bus = Unibus::from_client(slow).keys_in_memory();

        let mut start = Start::Earliest;
        for expected in [&[8, 16][..], &[24], &[]] {
            let page = bus.read("jobs", start, 2).await.unwrap();
            assert_eq!(page.messages.iter().map(|opened| opened.message.sequence.0).collect::<Vec<_>>(), expected);
            start = Start::Sequence(page.next);
        }
    });
}

#[test]
fn a_call_behind_a_download_may_outlast_the_patience() {
    run("30s", Duration::from_secs(4), async |Setup { room, line, slow, fast }| {
        publish(&fast, &room, LARGE).await;
        let queued = async {
            line.has_carried(LARGE / 10).await;
            slow.room(&room).await
        };
        let (range, found) = tokio::join!(slow.fetch(&room, 1, 1), queued);
        assert_eq!(range.unwrap().deliveries.len(), 1);
        assert_eq!(found.unwrap().head, 1);
    });
}

#[test]
fn a_job_does_not_expire_while_it_is_downloaded() {
    run("4s", PATIENCE, async |Setup { room, line, slow, fast }| {
        publish(&fast, &room, LARGE).await;
        let worker = slow.consumer(&room, "work".parse().unwrap());
        let rival = async {
            line.has_carried(LARGE / 10).await;
            fast.consumer(&room, "work".parse().unwrap()).fetch(1, PATIENCE).await
        };
        tokio::select! {
            fetched = worker.fetch(1, PATIENCE) => assert_eq!(fetched.unwrap().len(), 1),
            _ = rival => panic!("another worker got the job"),
        }
        assert_eq!(fast.consumers(&room).await.unwrap()[0].dead, 0);
    });
}

#[test]
fn a_lost_answer_is_repeated_long_before_its_job_expires() {
    run("1h", PATIENCE, async |Setup { room, line, slow, fast }| {
        publish(&fast, &room, LARGE / 3).await;
        let worker = slow.consumer(&room, "work".parse().unwrap());
        let cut = async {
            line.has_carried(LARGE / 10).await;
            line.cuts.fetch_add(1, Relaxed);
        };
        let (fetched, ()) = tokio::join!(worker.fetch(1, PATIENCE), cut);
        assert_eq!(fetched.unwrap()[0].deliveries, 1);
    });
}

#[test]
fn a_refusal_after_progress_frames_keeps_its_code() {
    run("30s", PATIENCE, async |Setup { room, slow, .. }| {
        let absent = slow.consumer(&room, "absent".parse().unwrap());
        let refused = absent.ack((1..1_000).step_by(2).map(Sequence)).await;
        assert_eq!(refused.unwrap_err().code, ErrorCode::ConsumerNotFound);
    });
}

#[test]
fn a_subscription_leaves_a_silent_connection() {
    leave_a_silent_connection(PATIENCE);
}

#[test]
#[ignore = "judges wall-clock speed"]
fn wall_clock_a_subscription_leaves_a_silent_connection_before_a_ping_would_fail() {
    leave_a_silent_connection(Duration::from_secs(7));
}

fn leave_a_silent_connection(limit: Duration) {
    run("30s", PATIENCE, async |Setup { room, line, slow, fast }| {
        let filter = "jobs".parse().unwrap();
        let mut subscription = slow.subscribe(&filter, Start::Latest, SubscribeOptions::default()).await.unwrap();
        line.cuts.fetch_add(1, Relaxed);
        publish(&fast, &room, 1).await;

        let message = async { while !matches!(subscription.next().await.unwrap().unwrap(), Item::Message(_)) {} };
        timeout(limit, message).await.expect("the message arrives on a new connection");
    });
}
