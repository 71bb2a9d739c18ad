//! Rosters that a device must refuse, with the vectors that the Go SDK shares, and the messages of a revoked device.

use prost::Message as _;
use serde_json::{Value, json};
use unibus_host::files::Identity;
use unibus_proto::v1::{ReadRosterResponse, RoomRole, RosterOp};

use super::{CLUSTER, Events, ROOM, Scene, about, identity};
use crate::e2e::Refusal;

fn laptop_of(user: &Identity) -> Identity {
    user.add_device(CLUSTER, 1, |bytes| bytes.fill(9), |_| {}).expect("it has the user key")
}

impl Events {
    fn end_device(&mut self, actor: &Identity, device: &Identity) {
        self.push(actor, |event| {
            event.set_op(RosterOp::Role);
            about(event, device, RoomRole::Admin);
            event.ended_devices = vec![device.device_id().to_bytes()];
        });
    }
}

#[test]
fn rosters_get_the_verdicts_of_the_shared_vectors() {
    let [alice, bob, eve] = &["alice", "bob", "eve"].map(identity);
    let laptop = &laptop_of(alice);
    let vector = |name: &str, is_valid: bool, continue_roster: &dyn Fn(&mut Events)| {
        let mut events = Events::of(alice);
        events.add(alice, bob, RoomRole::Member);
        continue_roster(&mut events);
        assert_eq!(events.roster().is_ok(), is_valid, "{name}");
        let response = ReadRosterResponse { entries: events.0, ..ReadRosterResponse::default() };
        json!({
            "name": name,
            "cluster": hex::encode(CLUSTER.0),
            "room": hex::encode(ROOM.0),
            "response": hex::encode(response.encode_to_vec()),
            "is_valid": is_valid,
        })
    };
    let add_eve = |events: &mut Events, actor| events.add(actor, eve, RoomRole::Member);

    let vectors = json!([
        vector("an event of a second device", true, &|events| add_eve(events, laptop)),
        vector("an event before the device's end", true, &|events| {
            add_eve(events, laptop);
            events.end_device(alice, laptop);
            events.remove(alice, eve);
        }),
        vector("an event after the device's end", false, &|events| {
            events.end_device(alice, laptop);
            add_eve(events, laptop);
        }),
        vector("an end that another admin has recorded", false, &|events| {
            events.add(alice, eve, RoomRole::Admin);
            events.end_device(eve, laptop);
            events.remove(laptop, eve);
        }),
        vector("a device cannot end itself", true, &|events| {
            events.end_device(laptop, laptop);
            add_eve(events, laptop);
        }),
        vector("an end by a member", false, &|events| events.end_device(bob, laptop)),
        vector("an event of a member", false, &|events| add_eve(events, bob)),
        vector("an event of a removed admin", false, &|events| {
            events.add(alice, eve, RoomRole::Admin);
            events.remove(alice, eve);
            events.remove(eve, bob);
        }),
        vector("the removal of the last admin", false, &|events| events.remove(alice, alice)),
        vector("a sequence that goes backwards", false, &|events| {
            add_eve(events, alice);
            events.0[2].sequence = 1;
        }),
        vector("a sequence that is used twice", false, &|events| {
            add_eve(events, alice);
            events.0[2].sequence = events.0[1].sequence;
        }),
        vector("a missing event", false, &|events| {
            add_eve(events, alice);
            events.0.remove(1);
        }),
    ]);
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../proto/tests/rosters.json");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(file, format!("{vectors:#}\n")).unwrap();
    }
    let saved: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    assert!(saved == vectors, "{file} differs; UPDATE=1 writes it again");
}

#[test]
fn a_device_is_not_heard_after_the_roster_has_ended_it() {
    let mut scene = Scene::new();
    let before = scene.say("before", 3);
    let after = scene.say("after", 5);
    let stolen = scene.alice().clone();
    scene.events.end_device(&laptop_of(&stolen), &stolen);

    assert_eq!(scene.read(&before).unwrap(), "before");
    assert_eq!(scene.read(&after), Err(Refusal::GhostSender));
}
