//! The spare admin joins a room in the step that creates it.

use unibus_machine::level::SPARE_ADMIN_LEVEL;
use unibus_proto::code::ErrorCode;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{PublishGroup, RoomActivate, RoomCreate, RoomReserve, RoomRestore};
use unibus_proto::v1::restore_room_request::Step;
use unibus_proto::v1::{RoomCopy, RoomRole, RosterEvent, RosterOp};

use crate::common::{Log, PLAIN, Person, producer_id, room_id, short};
use crate::plaintext::{code, meta, meta_at};

const ROOM: &str = "shop.orders";

/// Returns alice's creation of the room. `alter` changes the event that adds the spare admin before she signs it.
fn creation(alter: impl FnOnce(&mut RosterEvent)) -> RoomCreate {
    let alice = Person::new("alice");
    let event = alice.sign(&alice.create_event(ROOM, PLAIN));
    let mut addition = RosterEvent {
        subject_user: "recovery".into(),
        subject_key_fingerprint: Person::new("recovery").fingerprint(),
        role: RoomRole::Admin.into(),
        ..alice.event(ROOM, 1, event.payload_hash().to_vec().into(), RosterOp::Add)
    };
    alter(&mut addition);
    let spare_admin = Some(alice.sign(&addition));
    RoomCreate { event: Some(event), actor: Some(alice.proof()), spare_admin, ..RoomCreate::default() }
}

fn reservation(create: RoomCreate) -> Command {
    let RoomCreate { event, actor, spare_admin, .. } = create;
    Command::RoomReserve(RoomReserve { event, actor, shard: 1, spare_admin })
}

fn new_room() -> Log {
    let mut log = Log::newest_shard();
    assert_eq!(code(log.answer(Command::RoomCreate(creation(|_| {})))), None);
    log
}

fn roster_sequences(log: &Log) -> Vec<u64> {
    log.machine.roster(room_id(ROOM), 0, usize::MAX).iter().map(|entry| entry.sequence).collect()
}

fn publish(log: &mut Log, user: &str) -> Vec<String> {
    short(&log.publish(Person::new(user).group(ROOM, user, 1, &["paid"])))
}

#[test]
fn the_spare_admin_takes_no_sequence_and_joins_once() {
    let mut log = new_room();
    log.apply(Command::RoomCreate(creation(|_| {})));
    let room = log.machine.room(room_id(ROOM)).unwrap();
    assert_eq!([room.members, room.admins], [2, 2]);
    assert_eq!(log.machine.next_job(room_id(ROOM), 0), None);

    assert_eq!(publish(&mut log, "recovery"), ["1 stored at 1"]);
    assert_eq!(log.machine.next_job(room_id(ROOM), 0), Some(1));
    log.add_member(&Person::new("recovery"), ROOM, &Person::new("bob"), RoomRole::Member);
    assert_eq!(roster_sequences(&log), [0, 0, 2]);
}

#[test]
fn any_other_second_event_creates_no_room() {
    let alterations: [fn(&mut RosterEvent); 7] = [
        |event| event.set_op(RosterOp::Role),
        |event| event.set_role(RoomRole::Member),
        |event| event.height = 2,
        |event| event.previous_hash.clear(),
        |event| event.room_id = room_id("other").to_bytes(),
        |event| event.subject_user = "alice".into(),
        |event| event.subject_key_fingerprint.clear(),
    ];
    let mut unsigned = creation(|_| {});
    unsigned.spare_admin.as_mut().unwrap().signatures.clear();

    for create in alterations.map(creation).into_iter().chain([unsigned]) {
        assert_eq!(meta().refused(reservation(create.clone())).error_code(), ErrorCode::Invalid);
        assert_eq!(Log::newest_shard().refused(Command::RoomCreate(create)).error_code(), ErrorCode::Invalid);
    }
}

#[test]
fn meta_keeps_the_event_until_the_room_is_active() {
    let create = creation(|_| {});
    let mut log = meta_at(SPARE_ADMIN_LEVEL - 1);
    log.apply(reservation(create.clone()));
    assert_eq!(log.machine.directory(room_id(ROOM)).unwrap().spare_admin, None, "older replicas lack the field");

    let mut log = meta();
    log.apply(reservation(create.clone()));
    assert_eq!(log.machine.directory(room_id(ROOM)).unwrap().spare_admin, create.spare_admin);
    log.apply(Command::RoomActivate(RoomActivate { room_id: room_id(ROOM).to_bytes() }));
    assert_eq!(log.machine.directory(room_id(ROOM)).unwrap().spare_admin, None);
}

#[test]
fn a_copy_begins_in_a_room_with_a_spare_admin_unless_it_has_a_message() {
    let producer_id = producer_id("copy").to_bytes();
    let copy = Some(RoomCopy { user: "alice".into(), producer_id, ..RoomCopy::default() });
    let begin = RoomRestore { room_id: room_id(ROOM).to_bytes(), step: Step::Begin.into(), copy, ids: Vec::new() };
    assert_eq!(code(new_room().answer(Command::RoomRestore(begin.clone()))), None);

    let mut log = new_room();
    publish(&mut log, "alice");
    assert_eq!(code(log.answer(Command::RoomRestore(begin))), Some(ErrorCode::AlreadyExists));
}

#[test]
fn the_creation_expires_with_the_first_message() {
    let mut log = new_room();
    log.publish(PublishGroup { ttl_ms: 1_000, ..Person::new("alice").group(ROOM, "alice", 1, &["paid"]) });
    log.pass(60_000);
    assert_eq!(log.machine.room(room_id(ROOM)).unwrap().floor, 2);
}
