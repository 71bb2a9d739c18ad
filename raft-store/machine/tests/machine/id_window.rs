//! A room's id window: its admins choose for how long it remembers message ids.

use unibus_machine::id_window_ms;
use unibus_machine::level::ID_WINDOW_LEVEL;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{PublishGroup, RoomCreate};
use unibus_proto::v1::{MessageId, RosterEvent, RosterOp};

use crate::common::{Log, PLAIN, Person, room_id, short};

const ROOM: &str = "shop.orders";
const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

struct Scene {
    log: Log,
    alice: Person,
}

impl Scene {
    fn new(level: u32, id_window_ms: Option<u64>) -> Self {
        let alice = Person::new("alice");
        let mut log = Log::shard_at(level);
        let event = alice.sign(&RosterEvent { id_window_ms, ..alice.create_event(ROOM, PLAIN) });
        log.apply(Command::RoomCreate(RoomCreate {
            event: Some(event),
            actor: Some(alice.proof()),
            until_acked: true,
            ..Default::default()
        }));
        Self { log, alice }
    }

    fn choose(&mut self, id_window_ms: Option<u64>) {
        self.log.roster(&self.alice, ROOM, |event| {
            event.set_op(RosterOp::Policy);
            event.policy = Some(PLAIN);
            event.id_window_ms = id_window_ms;
        });
    }

    fn window_ms(&self) -> u64 {
        id_window_ms(&self.log.machine.room(room_id(ROOM)).unwrap())
    }

    /// Publishes under `id` through a new producer.
    fn send(&mut self, producer: &str, id: &str) -> String {
        let mut group = PublishGroup { opened_ms: self.log.at_ms, ..self.alice.group(ROOM, producer, 1, &["paid"]) };
        group.messages[0].id = Some(Box::new(MessageId { text: id.into(), ..MessageId::default() }));
        short(&self.log.publish(group)).remove(0)
    }
}

#[test]
fn the_window_is_a_day_until_an_event_names_another() {
    let mut scene = Scene::new(ID_WINDOW_LEVEL, None);
    assert_eq!(scene.window_ms(), DAY_MS);
    scene.choose(Some(10 * MINUTE_MS));
    // The clients of 0.4.0 change a policy without that field.
    scene.choose(None);
    assert_eq!(scene.window_ms(), 10 * MINUTE_MS);
}

#[test]
fn a_window_beyond_the_limits_counts_as_the_nearest_limit() {
    let windows = [1, u64::MAX].map(|chosen_ms| Scene::new(ID_WINDOW_LEVEL, Some(chosen_ms)).window_ms());
    assert_eq!(windows, [2 * MINUTE_MS, DAY_MS]);
}

#[test]
fn the_window_is_ignored_while_older_nodes_would_ignore_it() {
    let mut scene = Scene::new(ID_WINDOW_LEVEL - 1, Some(10 * MINUTE_MS));
    assert_eq!(scene.window_ms(), DAY_MS);
    scene.choose(Some(10 * MINUTE_MS));
    assert_eq!(scene.window_ms(), DAY_MS);
}

#[test]
fn a_shorter_window_forgets_only_the_older_ids_and_a_longer_one_brings_none_back() {
    let mut scene = Scene::new(ID_WINDOW_LEVEL, None);
    scene.send("a", "old");
    scene.log.pass(60 * MINUTE_MS);
    scene.send("b", "young");

    scene.choose(Some(10 * MINUTE_MS));
    scene.log.pass(MINUTE_MS);
    scene.choose(Some(DAY_MS));
    scene.log.pass(60 * MINUTE_MS);

    assert_eq!(scene.send("c", "old"), "1 stored at 5");
    assert_eq!(scene.send("d", "young"), "1 duplicate of 2");
}

#[test]
fn a_longer_window_has_all_ids_only_since_the_shorter_one_began() {
    let mut scene = Scene::new(ID_WINDOW_LEVEL, None);
    let since_ms = |scene: &Scene| scene.log.machine.ids_since_ms(room_id(ROOM));
    scene.log.pass(2 * DAY_MS);
    scene.choose(Some(10 * MINUTE_MS));
    assert_eq!(since_ms(&scene), 0, "a shorter window is complete");

    scene.choose(Some(60 * MINUTE_MS));
    let expected_ms = scene.log.at_ms - 10 * MINUTE_MS + 1;
    assert_eq!(since_ms(&scene), expected_ms);
    scene.log.pass(MINUTE_MS);
    scene.choose(Some(DAY_MS));
    assert_eq!(since_ms(&scene), expected_ms);
}
