//! Ids, headers and reasons in encrypted rooms: readers get them, nodes compare only their hashes.

use std::time::Duration;

use futures::future::try_join_all;
use prost::Message as _;
use unibus_client::{
    Ack, ErrorCode, Job, JobError, Keeper, Message, MessageId, Publication, Received, RoomSettings, Unibus,
    keeper_identity,
};
use unibus_host::files::Root;
use unibus_proto::position::Sequence;
use unibus_proto::v1::delivery::Entry;
use unibus_proto::v1::{Delivery, DeviceKind, RoomPolicy, RoomRole, SealedRun, UserRole};
use unibus_raft_store::Runs;
use unibus_raft_store::env::sleep;
use unibus_sim::platform::SimPlatform;
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::grpc::Listeners;
use unibus_sim_node::sim::random::Random;

use crate::cluster::{CLUSTER, Cluster, id_of, shard_of};
use crate::founding::{ADDRESS, add_user, found, program, recovery};
use crate::serve;
use crate::simulation::{now_ms, simulate};

const ROOM: &str = "shop.orders";
const ENCRYPTED: RoomPolicy =
    RoomPolicy { encrypt: true, persist: true, sign: false, share_history: false, retention: None };
const SECOND: Duration = Duration::from_secs(1);

/// One node with a room of the admin alice.
struct Site {
    cluster: Cluster,
    platform: SimPlatform,
    alice: Unibus,
}

impl Site {
    async fn start(settings: RoomSettings) -> Self {
        let cluster = Cluster::start(1).await;
        // A new cluster needs a moment until it has all features.
        sleep::<SimEnv>(5 * SECOND).await;
        let platform = serve(&cluster.hosts, &cluster.nodes[0], ADDRESS, &Listeners::default());
        let alice = found(&cluster.nodes[0], &platform).await;
        Box::pin(alice.ensure_room_with(ROOM, settings)).await.unwrap();
        Self { cluster, platform, alice }
    }

    async fn encrypted() -> Self {
        Box::pin(Self::start(RoomSettings::new(ENCRYPTED))).await
    }

    /// Adds a user, and returns a program of theirs that can be given keys.
    async fn user(&self, name: &str) -> Unibus {
        let bus = program(&self.platform, add_user(&self.alice, name, UserRole::Member).await);
        Box::pin(bus.keys().be_ready()).await.unwrap();
        bus
    }

    async fn member(&self, name: &str) -> Unibus {
        let bus = self.user(name).await;
        Box::pin(self.alice.add_member(ROOM, name, RoomRole::Member)).await.unwrap().history.unwrap();
        bus
    }

    /// Adds a member without giving them any key.
    async fn member_without_keys(&self, name: &str) -> Unibus {
        let bus = self.user(name).await;
        let room = id_of(&self.alice.room(ROOM).await.unwrap());
        Box::pin(self.alice.client().add_member(room, &name.parse().unwrap(), RoomRole::Member)).await.unwrap();
        bus
    }

    /// Returns the first entry that the node reads from `sequence` on.
    async fn stored(&self, sequence: Sequence, runs: Runs) -> Entry {
        let room = self.alice.room(ROOM).await.unwrap();
        let service = self.cluster.service(1);
        let group = service.shards().group(shard_of(&room)).unwrap();
        let mut entries = group.read_timeline(id_of(&room), sequence, 1 << 20, 100, runs).await.unwrap();
        Delivery::decode(entries.remove(0).bytes).unwrap().entry.unwrap()
    }

    /// Returns what the node compares to order a message by its first header.
    async fn ordering_key(&self, ack: Ack) -> String {
        let Entry::Message(mut message) = self.stored(ack.sequence, Runs::Split).await else { panic!("a message") };
        message.headers.remove(0).value
    }

    fn has_on_disk(&self, bytes: impl AsRef<[u8]>) -> bool {
        self.cluster.hosts.disks().any(|disk| !disk.files_with(bytes.as_ref()).is_empty())
    }
}

fn order() -> Message {
    Message::new("secret body").header("customer", "secret customer")
}

fn order_with_id(id: &str) -> Publication {
    order().with_id(MessageId::new(id).room_wide())
}

async fn send(bus: &Unibus, message: impl Into<Publication>) -> Result<Ack, ErrorCode> {
    Box::pin(bus.outbox(ROOM).unwrap().send(message)).await.map_err(|error| error.code)
}

/// Returns the sequence of which a message with this id is a duplicate.
async fn repeat(bus: &Unibus, id: &str) -> Option<Sequence> {
    let ack = send(bus, order_with_id(id)).await.unwrap();
    ack.duplicate.then_some(ack.sequence)
}

async fn read_all(bus: &Unibus) -> Vec<Received> {
    let mut messages = bus.subscribe(ROOM).from_earliest().until_end().await.unwrap();
    let mut all = Vec::new();
    while let Some(message) = Box::pin(messages.next()).await {
        all.push(message.unwrap());
    }
    all
}

fn ids_of(messages: &[Received]) -> Vec<&str> {
    messages.iter().map(|message| message.id.as_deref().unwrap_or_default()).collect()
}

#[test]
fn readers_get_ids_and_headers_that_are_in_no_file_of_a_node() {
    simulate(async {
        for keyrings in [true, false] {
            let site = Box::pin(Site::start(RoomSettings::new(ENCRYPTED).keyrings(keyrings))).await;
            // A forward-secret room needs key stores that last.
            let dir = tempfile::tempdir().unwrap();
            let member = async |name: &str| {
                let identity = add_user(&site.alice, name, UserRole::Member).await;
                let bus = program(&site.platform, identity).keys_in(dir.path().join(name));
                Box::pin(bus.keys().be_ready()).await.unwrap();
                drop(Box::pin(site.alice.add_member(ROOM, name, RoomRole::Member)).await.unwrap());
                bus
            };
            let bob = member("bob").await;
            let carol = member("carol").await;
            let publisher = carol.publisher(ROOM).await.unwrap();

            publisher.send(order()).await.unwrap();
            publisher.send_with_id("secret id", order()).await.unwrap();
            publisher.send_batch("secret batch", vec![order(); 2]).await.unwrap();

            let read = read_all(&bob).await;
            assert_eq!(ids_of(&read), ["", "secret id", "secret batch line 1", "secret batch line 2"]);
            assert!(read.iter().all(|message| message.headers == order().headers && message.body == order().body));
            let texts = ["secret id", "secret batch", "secret customer", "secret body", "customer"];
            assert_eq!(texts.map(|text| site.has_on_disk(text)), [false, false, false, false, true]);
        }
    });
}

#[test]
fn a_delayed_message_has_its_id_and_the_ordering_key_of_other_messages() {
    simulate(async {
        let site = Site::encrypted().await;
        let first = send(&site.alice, order()).await.unwrap();
        let delayed = || send(&site.alice, order().with_id("secret id").with_delay(10 * SECOND));

        assert_eq!([delayed().await.unwrap().duplicate, delayed().await.unwrap().duplicate], [false, true]);
        sleep::<SimEnv>(20 * SECOND).await;

        let read = read_all(&site.alice).await;
        assert_eq!((ids_of(&read), read[1].header("customer")), (vec!["", "secret id"], Some("secret customer")));
        let mut fired = first;
        fired.sequence = read[1].sequence;
        assert_eq!(site.ordering_key(fired).await, site.ordering_key(first).await);
        assert_eq!(["secret id", "secret customer"].map(|text| site.has_on_disk(text)), [false; 2]);
    });
}

#[test]
fn duplicates_and_ordering_keys_outlast_changes_of_members_and_devices() {
    simulate(async {
        let site = Site::encrypted().await;
        let first = send(&site.alice, order_with_id("order-1")).await.unwrap();
        let key = site.ordering_key(first).await;
        let check = async |bus: &Unibus, what: &str| {
            assert_eq!(repeat(bus, "order-1").await, Some(first.sequence), "{what}");
            assert_eq!(site.ordering_key(send(bus, order()).await.unwrap()).await, key, "{what}");
        };

        let bob = site.member("bob").await;
        check(&bob, "a later member").await;
        site.member("carol").await;
        Box::pin(site.alice.remove_member(ROOM, "carol")).await.unwrap();
        check(&bob, "after a removal").await;
        check(&program(&site.platform, site.alice.identity().clone()), "a program without a key store").await;

        let mut random = Random::stream(0, "devices", 0);
        let laptop = bob.identity().add_device(CLUSTER, now_ms(), |bytes| random.fill(bytes), |_| ()).unwrap();
        bob.client().add_device(&laptop).await.unwrap();
        Box::pin(bob.keys().share_keyrings(laptop.device_id())).await.unwrap();
        check(&program(&site.platform, laptop), "a new device").await;

        let service =
            keeper_identity("billing".parse().unwrap(), DeviceKind::Service, now_ms(), |bytes| random.fill(bytes));
        site.alice.client().add_user(&service.public_card(), UserRole::Member).await.unwrap();
        let keeper = Keeper::new(program(&site.platform, service.with_root(Some(Root::of(&recovery()))))).unwrap();
        let deployed = program(&site.platform, Box::pin(keeper.current()).await.unwrap());
        Box::pin(site.alice.add_member(ROOM, "billing", RoomRole::Member)).await.unwrap().history.unwrap();
        check(&deployed, "a service").await;
        let rotated = program(&site.platform, Box::pin(keeper.rotate()).await.unwrap());
        Box::pin(keeper.finish()).await.unwrap();
        check(&rotated, "after a rotation").await;

        let other = send(&bob, Message::new("").header("customer", "another")).await.unwrap();
        assert_ne!(site.ordering_key(other).await, key);
    });
}

#[test]
fn an_id_that_was_stored_readable_is_recognised_after_the_first_envelope() {
    simulate(async {
        let site = Box::pin(Site::start(RoomSettings::new(RoomPolicy { encrypt: false, ..ENCRYPTED }))).await;
        let readable = send(&site.alice, order_with_id("order-1")).await.unwrap();
        let room = id_of(&site.alice.room(ROOM).await.unwrap());
        Box::pin(site.alice.client().update_room_with(room, |_| RoomSettings::new(ENCRYPTED).keyrings(true)))
            .await
            .unwrap();
        let alice = program(&site.platform, site.alice.identity().clone());

        let hidden = send(&alice, order_with_id("secret id")).await.unwrap();

        assert!(!hidden.duplicate && !site.has_on_disk("secret id"));
        assert_eq!(repeat(&alice, "order-1").await, Some(readable.sequence));
        assert_eq!(repeat(&alice, "secret id").await, Some(hidden.sequence));
    });
}

#[test]
fn a_member_without_the_naming_key_is_refused_while_the_room_has_ids_under_it() {
    simulate(async {
        let site = Site::encrypted().await;
        let first = send(&site.alice, order_with_id("order-1")).await.unwrap();
        let bob = site.member_without_keys("bob").await;

        assert_eq!(send(&bob, order_with_id("order-1")).await, Err(ErrorCode::Forbidden));
        send(&bob, "nothing to hash").await.unwrap();

        Box::pin(site.alice.state(ROOM).await.unwrap().share()).await.unwrap();
        assert_eq!(repeat(&bob, "order-1").await, Some(first.sequence));
    });
}

#[test]
fn a_member_without_the_naming_key_replaces_it_in_a_room_without_ids_and_the_others_follow() {
    simulate(async {
        let site = Site::encrypted().await;
        let before = send(&site.alice, order()).await.unwrap();
        let bob = site.member_without_keys("bob").await;

        let his = send(&bob, order_with_id("order-1")).await.unwrap();
        let hers = send(&site.alice, order()).await.unwrap();

        assert_ne!(site.ordering_key(his).await, site.ordering_key(before).await);
        assert_eq!(site.ordering_key(hers).await, site.ordering_key(his).await);
        assert_eq!(repeat(&site.alice, "order-1").await, Some(his.sequence));
    });
}

#[test]
fn the_neighbours_of_an_erased_message_and_of_a_duplicate_still_verify() {
    simulate(async {
        let site = Site::encrypted().await;
        let bob = site.member("bob").await;
        let publisher = site.alice.publisher(ROOM).await.unwrap();
        let send_run = |ids: [&'static str; 4]| try_join_all(ids.map(|id| publisher.send_with_id(id, order())));
        publisher.send_with_id("first", order()).await.unwrap();
        let acks = send_run(["a", "b", "c", "d"]).await.unwrap();
        let Entry::Run(stored) = site.stored(acks[0].sequence, Runs::Whole).await else { panic!("a record") };
        let items = SealedRun::decode(stored.sealed).unwrap().items;
        assert_eq!(items.len(), 4);
        let repeats = send_run(["e", "a", "f", "d"]).await.unwrap();
        assert_eq!(repeats.iter().map(|ack| ack.duplicate).collect::<Vec<_>>(), [false, true, false, true]);
        publisher.send_with_id("last", order()).await.unwrap();
        let room = id_of(&site.alice.room(ROOM).await.unwrap());

        let wipe = site.alice.client().erase_message(room, acks[1].sequence).await.unwrap();

        assert_eq!(ids_of(&read_all(&bob).await), ["first", "a", "c", "d", "e", "f", "last"]);
        assert_eq!(site.alice.client().wait_for_wipe(wipe).await.unwrap(), [] as [String; 0]);
        let on_disk: Vec<_> =
            items.iter().map(|it| [site.has_on_disk(&it.salt), site.has_on_disk(&it.ciphertext)]).collect();
        assert_eq!(on_disk, [[true; 2], [false; 2], [true; 2], [true; 2]]);
        let restarted = program(&site.platform, bob.identity().clone());
        assert_eq!(ids_of(&read_all(&restarted).await), ["first", "a", "c", "d", "e", "f", "last"]);
        let guess = publisher.send_with_id("b", "another body").await.unwrap();
        assert_eq!((guess.duplicate, guess.sequence), (true, acks[1].sequence), "its digest refutes no guess");
        assert_eq!(publisher.send_with_id("c", "another body").await.unwrap_err().code, ErrorCode::IdReused);
    });
}

#[test]
fn the_reason_of_a_dead_letter_is_encrypted_for_the_members() {
    simulate(async {
        let site = Site::encrypted().await;
        let bob = site.member("bob").await;
        site.alice.publisher(ROOM).await.unwrap().send_batch("jobs", vec![order(); 2]).await.unwrap();
        send(&site.alice, order().with_delay(SECOND)).await.unwrap();
        sleep::<SimEnv>(5 * SECOND).await;
        let reason = format!("secret reason {}", "\u{1f4a5}".repeat(300));

        let fail = |_: Job| std::future::ready(Err::<(), _>(JobError::dead_letter(&reason)));
        Box::pin(bob.worker(ROOM, "work").until_empty().run(fail)).await.unwrap();

        let letters = site.alice.with_consumers_of(bob.identity().handle.clone()).dead_letters(ROOM, "work").unwrap();
        let stored = letters.list_stored().await.unwrap();
        assert!(stored.iter().all(|letter| letter.reason.starts_with("encrypted:")), "{stored:?}");
        let reasons: Vec<_> = Box::pin(letters.list()).await.unwrap().into_iter().map(|letter| letter.reason).collect();
        assert_eq!(reasons, vec![reason.chars().take(200).collect::<String>(); 3]);
        assert!(!site.has_on_disk("secret reason"));
    });
}
