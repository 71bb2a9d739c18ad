//! Keyrings: a stored message has its keys, and keys go once nothing needs them.

use bytes::Bytes;
use prost::Message;
use unibus_machine::key::Key;
use unibus_machine::level::ENDED_INVITATIONS_LEVEL;
use unibus_machine::level::{ENVELOPES_LEVEL, GUESTS_LEVEL, KEYRINGS_LEVEL};
use unibus_proto::id::DeviceId;
use unibus_proto::limits::{BODY_BYTES_MAX, KEYRING_BYTES_MAX, KEYRINGS_PER_DAY_MAX, LETTERS_GRACE, SEAL_BYTES_MAX};
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply;
use unibus_proto::log::*;
use unibus_proto::row::KeyPoolRow;
use unibus_proto::row::WriterRow;
use unibus_proto::v1::*;

use crate::common::{CLUSTER, Log, PLAIN, Person, derive, publish, room_id, rows_of, short};

const ROOM: &str = "ops.jobs";
const HOUR_MS: u64 = 3_600_000;

/// A room of Alice, with Bob as a member.
struct Scene {
    log: Log,
    alice: Person,
    bob: Person,
    number: u64,
}

fn name(person: &Person) -> Option<DeviceName> {
    Some(DeviceName { user: person.handle.to_string(), device_id: person.device().to_bytes() })
}

fn wrap(keyring: [u8; 32], to: &Person, text: &'static str) -> Wrap {
    Wrap { keyring_id: keyring.to_vec().into(), to: name(to), ciphertext: text.into() }
}

/// A message of a session, with its ticket or without.
fn sealed(keyring: [u8; 32], session: u8, ticket: &'static str) -> SealedBody {
    SealedBody {
        session_id: vec![session; 32].into(),
        ciphertext: "?".into(),
        keyring_id: keyring.to_vec().into(),
        ticket: ticket.into(),
        in_memory: true,
        ..SealedBody::default()
    }
}

impl Scene {
    fn new() -> Self {
        Self::at_level(true)
    }

    fn at_level(knows_keyrings: bool) -> Self {
        let alice = Person::new("alice");
        let bob = Person::new("bob");
        let mut log = Log::with_devices(&[&alice, &bob]);
        if knows_keyrings {
            log.answer(Command::FeatureLevel(FeatureLevel { level: KEYRINGS_LEVEL }));
        }
        let event =
            RosterEvent { keyrings: Some(true), ..alice.create_event(ROOM, RoomPolicy { encrypt: true, ..PLAIN }) };
        log.answer(Command::RoomCreate(RoomCreate {
            event: Some(alice.sign(&event)),
            actor: Some(alice.proof()),
            until_acked: true,
            ..Default::default()
        }));
        log.add_member(&alice, ROOM, &bob, RoomRole::Member);
        Self { log, alice, bob, number: 0 }
    }

    /// A keyring for the room as it is now, with a wrap for Bob.
    fn keyring(&self, writer: &Person, audience: &str) -> ([u8; 32], PutKeyringRequest) {
        let room = self.log.machine.room(room_id(ROOM)).unwrap();
        let terms = KeyringTerms {
            room_id: room_id(ROOM).to_bytes(),
            user: writer.handle.to_string(),
            device_id: writer.device().to_bytes(),
            epoch: room.epoch,
            roster_hash: room.roster_hash,
            recovered_ms: self.log.machine.group_row().recovered_ms,
            audience_hash: derive::<32>(audience).to_vec().into(),
            is_for_state: false,
            is_for_names: false,
        };
        let signed = Signed::sign(
            CLUSTER,
            &Keyring { terms: Some(terms), check: vec![1; 32].into(), client_level: 0 },
            &[&writer.device_key],
        );
        let id = signed.payload_hash();
        let wraps = vec![wrap(id, &self.bob, "good")];
        (id, PutKeyringRequest { keyring: Some(signed), actor: Some(writer.proof()), wraps, ..Default::default() })
    }

    /// Stores a keyring of Alice.
    fn put(&mut self) -> [u8; 32] {
        let (id, put) = self.keyring(&self.alice, "all");
        assert_eq!(self.log.answer(Command::KeyringPut(put)), Reply::Done(Done {}));
        id
    }

    /// Publishes as Alice, and returns `stored` or the code of the refusal.
    fn say(&mut self, sealed: SealedBody) -> String {
        self.number += 1;
        let message = OutgoingMessage { body: sealed.encode_to_vec().into(), ..OutgoingMessage::default() };
        let group = PublishGroup { messages: vec![message], ..self.alice.group(ROOM, "p", self.number, &[]) };
        short(&self.log.publish(group))[0].split(' ').nth(1).unwrap().into()
    }

    fn wraps(&self, keyring: [u8; 32], reader: DeviceId) -> Option<Vec<Bytes>> {
        Some(self.log.machine.keyring(room_id(ROOM), &keyring, &[reader])?.wraps)
    }

    fn has_ticket(&self, keyring: [u8; 32], session: u8) -> bool {
        self.log.machine.ticket(room_id(ROOM), &keyring, &[session; 32]).is_some()
    }

    fn wait_hours(&mut self, hours: u64) {
        for _ in 0..hours {
            self.log.at_ms += HOUR_MS;
            while self.log.machine.next_deadline().is_some_and(|due| due <= self.log.at_ms) {
                self.log.answer(Command::Tick(Tick::default()));
            }
        }
    }

    fn purge(&mut self) {
        let purge = RoomPurge { room_id: room_id(ROOM).to_bytes(), user: "alice".into(), before_sequence: u64::MAX };
        self.log.answer(Command::RoomPurge(purge));
    }

    /// Number of rows of keyrings, wraps, tickets, writers and their deadlines.
    fn key_rows(&self) -> usize {
        rows_of(&self.log.machine).iter().filter(|(key, _)| (39..=44).contains(&key[0])).count()
    }
}

#[test]
fn a_message_is_stored_only_with_its_keyring_and_its_ticket() {
    let mut scene = Scene::new();
    let (id, put) = scene.keyring(&scene.alice, "all");
    assert_eq!(scene.say(sealed(id, 1, "ticket")), "EPOCH_STALE", "the keyring is not stored");
    scene.log.answer(Command::KeyringPut(PutKeyringRequest { has_more: true, ..put.clone() }));
    assert_eq!(scene.say(sealed(id, 1, "ticket")), "EPOCH_STALE", "some wraps are missing");
    scene.log.answer(Command::KeyringPut(put));

    assert_eq!(scene.say(sealed(id, 1, "ticket")), "stored");
    assert_eq!(scene.say(sealed(id, 1, "")), "EPOCH_STALE", "nobody asked to keep the ticket");
    assert_eq!(scene.say(SealedBody { keeps_ticket: true, ..sealed(id, 1, "ticket") }), "stored");
    assert_eq!(scene.say(sealed(id, 1, "")), "stored");
    assert_eq!(scene.say(sealed(id, 2, "")), "EPOCH_STALE", "another session");
    assert_eq!(
        scene.log.machine.last_sealed(room_id(ROOM), scene.alice.device()),
        None,
        "sessions in memory do not count"
    );
}

#[test]
fn nobody_writes_under_the_keyring_of_another_device() {
    let mut scene = Scene::new();
    let (bobs, put) = scene.keyring(&scene.bob, "all");
    scene.log.answer(Command::KeyringPut(put));
    assert_eq!(scene.say(sealed(bobs, 1, "ticket")), "EPOCH_STALE");

    let (_, strangers) = scene.keyring(&Person::new("mallory"), "all");
    assert_eq!(scene.log.refused(Command::KeyringPut(strangers)).code, "ROOM_NOT_FOUND");
    let (_, hers) = scene.keyring(&scene.alice, "all");
    let forged = PutKeyringRequest { actor: Some(scene.bob.proof()), ..hers };
    assert_eq!(scene.log.refused(Command::KeyringPut(forged)).code, "INVALID");
}

/// Steps of Gus, who is no member of the room.
impl Scene {
    fn grant_to_all(&mut self, version: u64, rights: &[Right]) {
        let grant = Grant { filter: ROOM.into(), rights: rights.iter().map(|right| *right as i32).collect() };
        self.log.answer(Command::AccessChanged(AccessChanged {
            principal: "@member".into(),
            version,
            status: UserStatus::Active.into(),
            role: UserRole::Member.into(),
            grants: if rights.is_empty() { Vec::new() } else { vec![grant] },
            ..AccessChanged::default()
        }));
    }

    fn choose(&mut self, guests: Option<bool>, keyrings: Option<bool>) {
        self.log.roster(&self.alice, ROOM, |event| {
            event.set_op(RosterOp::Policy);
            event.policy = Some(RoomPolicy { encrypt: true, ..PLAIN });
            event.guests = guests;
            event.keyrings = keyrings;
        });
    }

    fn gus_may(&self) -> (bool, bool) {
        let (_, may) = self.log.machine.room_access(room_id(ROOM), &Person::new("gus").handle).unwrap();
        (may.publish, may.subscribe)
    }

    fn gus_says(&mut self, producer: &str, sealed: SealedBody) -> String {
        let epoch = self.log.machine.room(room_id(ROOM)).unwrap().epoch;
        let message =
            OutgoingMessage { body: SealedBody { epoch, ..sealed }.encode_to_vec().into(), ..Default::default() };
        let group = PublishGroup { messages: vec![message], ..Person::new("gus").group(ROOM, producer, 1, &[]) };
        short(&self.log.publish(group))[0].split(' ').nth(1).unwrap().into()
    }
}

#[test]
fn a_guest_needs_the_feature_level_a_grant_keyrings_and_the_consent_of_the_room() {
    let mut scene = Scene::new();
    scene.grant_to_all(1, &[Right::Publish, Right::Subscribe]);
    scene.choose(Some(true), None);
    assert_eq!(scene.gus_may(), (false, false), "an older node ignores the field");

    scene.log.answer(Command::FeatureLevel(FeatureLevel { level: GUESTS_LEVEL }));
    assert_eq!(scene.gus_may(), (false, false));
    scene.choose(Some(true), None);
    assert_eq!(scene.gus_may(), (true, false), "no grant lets a guest read");
    scene.choose(None, None);
    assert_eq!(scene.gus_may(), (true, false), "an event without the field changes nothing");

    scene.choose(None, Some(false));
    assert_eq!(scene.gus_may(), (false, false), "letters are for members");
    scene.choose(Some(false), Some(true));
    assert_eq!(scene.gus_may(), (false, false));
    scene.choose(Some(true), None);
    scene.grant_to_all(2, &[]);
    assert_eq!(scene.gus_may(), (false, false));
}

#[test]
fn a_guest_writes_under_a_keyring_of_their_own_and_gets_no_keys() {
    let gus = Person::new("gus");
    let mut scene = Scene::new();
    scene.log.answer(Command::FeatureLevel(FeatureLevel { level: GUESTS_LEVEL }));
    scene.grant_to_all(1, &[Right::Publish]);
    let (_, early) = scene.keyring(&gus, "all");
    assert_eq!(scene.log.refused(Command::KeyringPut(early)).code, "ROOM_NOT_FOUND");

    scene.choose(Some(true), None);
    let (id, put) = scene.keyring(&gus, "all");
    assert_eq!(scene.log.answer(Command::KeyringPut(put)), Reply::Done(Done {}));
    assert_eq!(scene.wraps(id, scene.bob.device()).unwrap(), ["good"]);
    assert_eq!(scene.gus_says("first", sealed(id, 1, "ticket")), "stored");
    let by_letters = SealedBody { keyring_id: Bytes::new(), ..sealed(id, 2, "") };
    assert_eq!(scene.gus_says("second", by_letters), "FORBIDDEN", "no member could read it");

    let alices = scene.put();
    let for_gus = |giver| WrapsAdd {
        room_id: room_id(ROOM).to_bytes(),
        giver,
        wraps: vec![wrap(alices, &gus, "mine")],
        ..Default::default()
    };
    assert_eq!(scene.log.refused(Command::WrapsAdd(for_gus(name(&gus)))).code, "ROOM_NOT_FOUND");
    scene.log.answer(Command::WrapsAdd(for_gus(name(&scene.alice))));
    assert_eq!(scene.wraps(alices, gus.device()), Some(Vec::new()));

    scene.purge();
    scene.choose(Some(false), None);
    scene.wait_hours(50);
    assert_eq!(scene.wraps(id, scene.bob.device()), None, "a guest's keyring is collected like any other");
}

#[test]
fn a_new_member_and_a_restore_each_end_a_keyring() {
    let mut scene = Scene::new();
    let (first, late) = scene.keyring(&scene.alice, "all");
    scene.put();
    scene.log.add_member(&scene.alice, ROOM, &Person::new("carol"), RoomRole::Reader);
    assert_eq!(scene.say(sealed(first, 1, "ticket")), "EPOCH_STALE", "Carol could not read it");
    assert_eq!(scene.log.refused(Command::KeyringPut(late)).code, "EPOCH_STALE");

    let second = scene.put();
    assert_eq!(scene.say(sealed(second, 2, "ticket")), "stored");
    scene.log.answer(Command::Recovery(Recovery { node_id: 1, ..Recovery::default() }));
    assert_eq!(scene.say(sealed(second, 2, "ticket")), "EPOCH_STALE");
    assert_ne!(scene.put(), second);
}

#[test]
fn a_giver_replaces_only_its_own_wraps_and_gives_only_to_members() {
    let mut scene = Scene::new();
    let id = scene.put();
    let mallory = Person::new("mallory");
    for text in ["garbage", "more garbage"] {
        let wraps = vec![wrap(id, &scene.bob, text), wrap(id, &mallory, text), wrap([9; 32], &scene.bob, text)];
        scene.log.answer(Command::WrapsAdd(WrapsAdd {
            room_id: room_id(ROOM).to_bytes(),
            giver: name(&scene.bob),
            wraps,
            ..Default::default()
        }));
    }

    let mut found = scene.wraps(id, scene.bob.device()).unwrap();
    found.sort();
    assert_eq!(found, ["good", "more garbage"]);
    assert_eq!(scene.wraps(id, mallory.device()), Some(vec![]));
    let add = WrapsAdd { room_id: room_id(ROOM).to_bytes(), giver: name(&mallory), ..Default::default() };
    assert_eq!(scene.log.refused(Command::WrapsAdd(add)).code, "ROOM_NOT_FOUND");
}

#[test]
fn keys_stay_as_long_as_their_messages_and_the_current_keyring_longer() {
    let mut scene = Scene::new();
    let old = scene.put();
    scene.say(SealedBody { keeps_ticket: true, ..sealed(old, 1, "ticket") });
    scene.log.add_member(&scene.alice, ROOM, &Person::new("carol"), RoomRole::Reader);
    let current = scene.put();
    scene.say(SealedBody { keeps_ticket: true, ..sealed(current, 2, "ticket") });

    scene.wait_hours(100);
    assert!(scene.wraps(old, scene.bob.device()).is_some() && scene.has_ticket(old, 1) && scene.has_ticket(current, 2));
    scene.purge();
    scene.wait_hours(26);
    assert_eq!(scene.wraps(old, scene.bob.device()), None);
    assert!(!scene.has_ticket(old, 1) && !scene.has_ticket(current, 2));
    assert_eq!(scene.wraps(current, scene.bob.device()).unwrap(), ["good"]);

    scene.log.roster(&scene.alice, ROOM, |event| event.set_op(RosterOp::Close));
    scene.wait_hours(26);
    assert_eq!(scene.key_rows(), 0);
}

#[test]
fn a_running_writer_keeps_its_ticket_in_a_room_that_keeps_nothing() {
    let mut scene = Scene::new();
    let id = scene.put();
    scene.say(SealedBody { keeps_ticket: true, ..sealed(id, 1, "ticket") });
    for hour in 0..6 {
        scene.purge();
        scene.wait_hours(1);
        assert_eq!(scene.say(sealed(id, 1, "")), "stored", "after {hour} hours");
    }
}

#[test]
fn short_lived_publishers_leave_no_key_rows() {
    let mut scene = Scene::new();
    let id = scene.put();
    let before = scene.key_rows();

    let message = |run: u32| {
        let session_id = derive::<32>(&run.to_string()).to_vec().into();
        let body = SealedBody { session_id, ..sealed(id, 0, "ticket") }.encode_to_vec().into();
        OutgoingMessage { body, ..OutgoingMessage::default() }
    };
    let group = |batch: u32| PublishGroup {
        messages: (batch * 250..(batch + 1) * 250).map(message).collect(),
        ..scene.alice.group(ROOM, "p", u64::from(batch) * 250 + 1, &[])
    };
    scene.log.answer(publish((0..400).map(group).collect()));

    assert_eq!(scene.log.machine.room(room_id(ROOM)).unwrap().next_sequence, 100_002);
    assert_eq!(scene.key_rows(), before);
}

#[test]
fn a_user_has_a_daily_quota_of_keyrings() {
    let mut scene = Scene::new();
    let first = scene.put();
    let place = Key::Writer(room_id(ROOM), "alice").encode();
    let rows = scene.log.machine.rows_mut();
    let writer = WriterRow::decode(rows.get(&place).unwrap()).unwrap();
    let full = WriterRow { keyrings: KEYRINGS_PER_DAY_MAX, ..writer };
    rows.put(place, full.encode_to_vec().into());

    let (_, another) = scene.keyring(&scene.alice, "others");
    assert_eq!(scene.log.refused(Command::KeyringPut(another.clone())).code, "QUOTA_EXCEEDED");
    assert_eq!(scene.put(), first, "storing a keyring again is free");
    scene.log.at_ms += 24 * HOUR_MS;
    assert_eq!(scene.log.answer(Command::KeyringPut(another)), Reply::Done(Done {}));
}

#[test]
fn messages_keys_and_schedules_each_have_their_own_quota_of_keyrings() {
    use unibus_proto::row::WriterRow;

    let max = KEYRINGS_PER_DAY_MAX;
    let newest = unibus_proto::feature::FEATURE_LEVEL;
    for (level, [keyrings, state_keyrings, schedule_keyrings], refused) in [
        (newest, [max, 0, 0], [true, false, false]),
        (newest, [0, max, 0], [false, true, false]),
        (newest, [0, 0, max], [false, false, true]),
        (13, [max, 0, 0], [true; 3]),
    ] {
        let mut scene = Scene::new();
        scene.log.answer(Command::FeatureLevel(FeatureLevel { level }));
        scene.put();
        let place = Key::Writer(room_id(ROOM), "alice").encode();
        let rows = scene.log.machine.rows_mut();
        let writer = WriterRow::decode(rows.get(&place).unwrap()).unwrap();
        let used = WriterRow { keyrings, state_keyrings, schedule_keyrings, ..writer };
        rows.put(place, used.encode_to_vec().into());

        let uses = [("message", false, false), ("key", true, false), ("schedule", true, true)];
        let found = uses.map(|(audience, is_for_state, is_for_schedule)| {
            let (_, put) = scene.keyring(&scene.alice, audience);
            let mut keyring = Keyring::decode(put.keyring.as_ref().unwrap().payload.clone()).unwrap();
            let terms = keyring.terms.as_mut().unwrap();
            terms.is_for_state = is_for_state;
            if is_for_schedule {
                terms.audience_hash = [unibus_proto::state::SCHEDULE_KEYRING_MARK, &[7; 24]].concat().into();
            }
            let keyring = Some(Signed::sign(CLUSTER, &keyring, &[&scene.alice.device_key]));
            let put = PutKeyringRequest { keyring, wraps: Vec::new(), ..put };
            match scene.log.answer(Command::KeyringPut(put)) {
                Reply::Done(_) => false,
                Reply::Rejected(reject) if reject.code == "QUOTA_EXCEEDED" => true,
                other => panic!("{other:?}"),
            }
        });
        assert_eq!(found, refused, "level {level}");
    }
}

#[test]
fn a_device_gets_letters_until_it_has_run_only_new_clients_for_a_month() {
    let mut scene = Scene::new();
    let bob = scene.bob.handle.clone();
    let sign_in = |scene: &mut Scene, reads_keyrings| {
        scene.log.answer(Command::KeysPublish(KeysPublish {
            device: name(&scene.bob),
            reads_keyrings,
            ..Default::default()
        }));
    };
    let needs_letters = |scene: &Scene, after_ms| {
        let device = DeviceId::from_bytes(&name(&scene.bob).unwrap().device_id).unwrap();
        let stored = scene.log.machine.rows().get(&Key::KeyPool("bob", device).encode()).unwrap();
        let pool = KeyPoolRow::decode(stored).unwrap();
        !pool.reads_keyrings || scene.log.at_ms + after_ms < pool.letters_until_ms
    };
    let grace_ms = LETTERS_GRACE.as_millis() as u64;

    sign_in(&mut scene, true);
    assert!(!needs_letters(&scene, 0) && scene.log.machine.revocation(&bob).is_none());
    sign_in(&mut scene, false);
    assert!(needs_letters(&scene, 2 * grace_ms));
    assert!(scene.log.machine.concerns_only_keyrings(&bob), "running writers must learn of it");
    sign_in(&mut scene, true);
    assert!(needs_letters(&scene, grace_ms - 1) && !needs_letters(&scene, grace_ms));
}

#[test]
fn the_seal_does_not_count_towards_the_size_limit() {
    let mut scene = Scene::new();
    let id = scene.put();
    let of_size = |bytes: usize| SealedBody { attached: vec![0; bytes].into(), ..sealed(id, 1, "ticket") };
    assert_eq!(scene.say(of_size(BODY_BYTES_MAX + 16)), "stored");
    assert_eq!(scene.say(of_size(BODY_BYTES_MAX + (4 << 10))), "INVALID");

    scene.log.answer(Command::FeatureLevel(FeatureLevel { level: ENVELOPES_LEVEL }));
    assert_eq!(scene.say(of_size(BODY_BYTES_MAX + (20 << 10))), "stored", "an envelope has the headers too");
    assert_eq!(scene.say(of_size(BODY_BYTES_MAX + SEAL_BYTES_MAX)), "INVALID");
}

#[test]
fn a_ticket_beyond_its_limit_is_invalid_since_a_retry_cannot_help() {
    let mut scene = Scene::new();
    let id = scene.put();
    let of_size = |bytes: usize| SealedBody { ticket: vec![0; bytes].into(), ..sealed(id, 1, "") };
    assert_eq!(scene.say(of_size(KEYRING_BYTES_MAX + 1)), "EPOCH_STALE", "older nodes answer so");

    scene.log.answer(Command::FeatureLevel(FeatureLevel { level: ENVELOPES_LEVEL }));
    assert_eq!(scene.say(of_size(KEYRING_BYTES_MAX)), "stored");
    assert_eq!(scene.say(of_size(KEYRING_BYTES_MAX + 1)), "INVALID");
}

#[test]
fn a_shard_below_the_level_decides_as_older_nodes_do() {
    let mut scene = Scene::at_level(false);
    assert!(!scene.log.machine.room(room_id(ROOM)).unwrap().keyrings);
    assert_eq!(scene.say(sealed([1; 32], 1, "")), "stored", "older nodes do not know these fields");
    assert!(scene.log.machine.last_sealed(room_id(ROOM), scene.alice.device()).is_some());
    assert_eq!(scene.say(SealedBody { attached: vec![0; BODY_BYTES_MAX].into(), ..sealed([1; 32], 1, "") }), "INVALID");
    assert_eq!(scene.key_rows(), 0);
}

/// Records an invitation of Carol that lasts an hour, or withdraws it.
fn invite(scene: &Scene, inviter: Option<&Person>) -> Command {
    let room = scene.log.machine.room(room_id(ROOM)).unwrap();
    let invitation = inviter.map(|inviter| {
        let invitation = RoomInvitation {
            room_id: room_id(ROOM).to_bytes(),
            user: "carol".into(),
            invitation_key: Person::new("token").public_key(),
            expires_ms: scene.log.at_ms + HOUR_MS,
            actor_user: inviter.handle.to_string(),
            roster_height: room.roster_height,
            roster_hash: room.roster_hash,
            ..RoomInvitation::default()
        };
        let invitation = Some(Signed::sign(CLUSTER, &invitation, &[&inviter.device_key]));
        RoomInvitationProof { invitation, user_key: inviter.public_key(), bundle: Some(inviter.signed_bundle()) }
    });
    let room_id = room_id(ROOM).to_bytes();
    Command::InviteeSet(InviteeSet { room_id, user: "carol".into(), invitation, ..InviteeSet::default() })
}

#[test]
fn an_invitation_gets_wraps_until_it_is_withdrawn_or_expires() {
    let takes_wrap = |scene: &mut Scene, audience: &str| {
        let reader = unibus_proto::signed::stand_in_device(&Person::new("token").public_key());
        let (id, mut put) = scene.keyring(&scene.alice, audience);
        put.wraps[0].to = Some(DeviceName { user: "carol".into(), device_id: reader.to_bytes() });
        scene.log.answer(Command::KeyringPut(put));
        !scene.wraps(id, reader).unwrap().is_empty()
    };
    let mut scene = Scene::new();
    let by_admin = invite(&scene, Some(&scene.alice));
    let by_member = invite(&scene, Some(&scene.bob));
    let withdrawal = invite(&scene, None);
    assert_eq!(scene.log.refused(by_admin.clone()).code, "VERSION_SKEW");
    scene.log.answer(Command::FeatureLevel(FeatureLevel { level: unibus_machine::level::INVITEES_LEVEL }));
    assert_eq!(scene.log.refused(by_member).code, "FORBIDDEN");
    assert!(!takes_wrap(&mut scene, "before"));

    for (command, is_open) in [(&by_admin, true), (&withdrawal, false), (&by_admin, true)] {
        let earlier = scene.put();
        scene.log.answer(command.clone());
        assert_eq!(scene.say(sealed(earlier, 1, "ticket")), "EPOCH_STALE", "running writers follow");
        assert_eq!(takes_wrap(&mut scene, "changed"), is_open);
    }
    scene.wait_hours(1);
    assert!(!takes_wrap(&mut scene, "expired"));

    scene.log.add_member(&scene.alice, ROOM, &Person::new("carol"), RoomRole::Member);
    assert!(scene.log.machine.invitees(room_id(ROOM)).is_empty());
}

/// The reader under which the wraps of Carol's invitation are stored.
fn invitee() -> DeviceId {
    unibus_proto::signed::stand_in_device(&Person::new("token").public_key())
}

/// Invites Carol at a feature level, and stores a message whose keyring is wrapped for her invitation.
fn invited_with_wrap(level: u32, share_history: bool) -> (Scene, [u8; 32]) {
    let mut scene = Scene::new();
    scene.log.answer(Command::FeatureLevel(FeatureLevel { level }));
    if share_history {
        scene.log.roster(&scene.alice, ROOM, |event| {
            event.set_op(RosterOp::Policy);
            event.policy = Some(RoomPolicy { encrypt: true, share_history: true, ..PLAIN });
        });
    }
    let invitation = invite(&scene, Some(&scene.alice));
    assert_eq!(scene.log.answer(invitation), Reply::Done(Done {}));
    let (id, mut put) = scene.keyring(&scene.alice, "invited");
    let to = Some(DeviceName { user: "carol".into(), device_id: invitee().to_bytes() });
    put.wraps.push(Wrap { to, ..wrap(id, &scene.bob, "invited") });
    scene.log.answer(Command::KeyringPut(put));
    let epoch = scene.log.machine.room(room_id(ROOM)).unwrap().epoch;
    assert_eq!(scene.say(SealedBody { epoch, ..sealed(id, 1, "ticket") }), "stored");
    assert_eq!(scene.wraps(id, invitee()).unwrap(), ["invited"]);
    (scene, id)
}

#[test]
fn the_wraps_of_a_withdrawn_invitation_are_deleted_and_wiped() {
    for (level, is_deleted) in [(ENDED_INVITATIONS_LEVEL - 1, false), (ENDED_INVITATIONS_LEVEL, true)] {
        let (mut scene, id) = invited_with_wrap(level, false);
        scene.log.at_ms += 1_000;
        scene.log.answer(Command::WipeBegin(Default::default()));

        let withdrawal = invite(&scene, None);
        scene.log.answer(withdrawal);

        assert_eq!(scene.wraps(id, invitee()).unwrap().is_empty(), is_deleted);
        assert_eq!(scene.wraps(id, scene.bob.device()).unwrap(), ["good"]);
        assert_eq!(scene.log.machine.wipe_due_ms().is_some(), is_deleted);
        assert_eq!(scene.log.machine.has_had_values(), is_deleted, "the wipe covers the rows");
    }
}

#[test]
fn the_end_of_an_earlier_invitation_spares_its_successor() {
    let (mut scene, id) = invited_with_wrap(ENDED_INVITATIONS_LEVEL, false);
    let (proof, _) = scene.log.machine.invitees(room_id(ROOM)).remove(0);

    for (hash, wraps) in [([7; 32], 1), (proof.invitation.unwrap().payload_hash(), 0)] {
        scene.log.answer(Command::InviteeSet(InviteeSet {
            room_id: room_id(ROOM).to_bytes(),
            user: "carol".into(),
            invitation: None,
            expected_hash: hash.to_vec().into(),
        }));
        assert_eq!(scene.wraps(id, invitee()).unwrap().len(), wraps);
    }
}

#[test]
fn a_new_member_keeps_the_wraps_that_are_due_until_her_device_has_its_own() {
    let carol = Person::new("carol");
    for share_history in [false, true] {
        let (mut scene, id) = invited_with_wrap(ENDED_INVITATIONS_LEVEL, share_history);
        let give = |giver: &Person| {
            let wraps = vec![wrap(id, &carol, "own")];
            Command::WrapsAdd(WrapsAdd {
                room_id: room_id(ROOM).to_bytes(),
                giver: name(giver),
                wraps,
                ..Default::default()
            })
        };

        scene.log.add_member(&scene.alice, ROOM, &carol, RoomRole::Member);
        scene.log.answer(give(&scene.bob));
        assert_eq!(scene.wraps(id, invitee()).unwrap().len(), usize::from(share_history));

        scene.log.answer(give(&carol));
        assert!(scene.wraps(id, invitee()).unwrap().is_empty());
        assert!(scene.log.machine.invitees(room_id(ROOM)).is_empty());
        assert_eq!(scene.wraps(id, carol.device()).unwrap(), ["own", "own"]);
    }
}
