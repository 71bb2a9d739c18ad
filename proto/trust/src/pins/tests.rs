//! The judgement of rosters, as a table.

use ed25519_dalek::SigningKey;
use unibus_proto::id::{ClusterId, DeviceId, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{
    ActorProof, DeviceBundle, DeviceKind, ReadRosterResponse, RoomPolicy, RoomRole, RosterEntry, RosterEvent, RosterOp,
    Signed,
};

use super::*;

const CLUSTER: ClusterId = ClusterId([7; 16]);
const ROOM: RoomId = RoomId([1; 16]);
const HOUR: u64 = 3_600_000;
/// A restore at hour 20 of a backup of hour 10. Its history has the same number as its time.
const RESTORED: u64 = 20 * HOUR;

fn notice() -> RestoreNotice {
    RestoreNotice {
        history: RESTORED,
        lost_from_ms: 10 * HOUR,
        lost_until_ms: RESTORED,
        access: None,
        signatures: vec![],
    }
}

/// Returns the roster that nodes show in a `history`. Alice creates the room at an hour, and then adds (`+bob`) and
/// removes (`-bob`) members.
fn roster(created_hour: u64, changes: &str, history: u64) -> Roster {
    let key = SigningKey::from_bytes(&[1; 32]);
    let public = key.verifying_key().to_bytes();
    let device = DeviceId::of_keys(&public, &[2; 32]).to_bytes();
    let bundle = DeviceBundle {
        user: "alice".into(),
        user_key_fingerprint: sha256(&public).to_vec().into(),
        device_id: device.clone(),
        ed25519_key: public.to_vec().into(),
        curve25519_key: vec![2; 32].into(),
        kind: DeviceKind::Person.into(),
        ..DeviceBundle::default()
    };
    let actor =
        ActorProof { user_key: public.to_vec().into(), bundle: Some(Signed::sign(CLUSTER, &bundle, &[&key, &key])) };

    let mut entries: Vec<RosterEntry> = Vec::new();
    for (height, change) in (0..).zip(["*alice"].into_iter().chain(changes.split_whitespace())) {
        let (op, user) = change.split_at(1);
        let previous = entries.last().and_then(|entry| entry.event.as_ref());
        let mut event = RosterEvent {
            room_id: ROOM.to_bytes(),
            height,
            previous_hash: previous.map(|event| event.payload_hash().to_vec().into()).unwrap_or_default(),
            actor_user: "alice".into(),
            actor_device: device.clone(),
            actor_list_version: 1,
            created_ms: created_hour * HOUR,
            subject_user: user.into(),
            ..RosterEvent::default()
        };
        match op {
            "*" => {
                event.set_op(RosterOp::Create);
                event.set_role(RoomRole::Admin);
                event.subject = "team.secrets".into();
                event.policy = Some(RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() });
                event.subject_key_fingerprint = bundle.user_key_fingerprint.clone();
            }
            "+" => {
                event.set_op(RosterOp::Add);
                event.set_role(RoomRole::Member);
                event.subject_key_fingerprint = sha256(user.as_bytes()).to_vec().into();
            }
            _ => event.set_op(RosterOp::Remove),
        }
        let event = Some(Signed::sign(CLUSTER, &event, &[&key]));
        entries.push(RosterEntry { event, actor: Some(actor.clone()), sequence: height + 1 });
    }

    let mut roster = Roster::new(ROOM, CLUSTER);
    roster.apply_page(ReadRosterResponse { entries, history, ..ReadRosterResponse::default() }).unwrap();
    roster
}

fn accept(pins: &Pins, roster: &Roster, notices: &[RestoreNotice], hour: u64) -> Pins {
    match pins.judge(roster, notices, hour * HOUR) {
        Judgement::Accept(pins) => pins,
        refusal => panic!("{refusal:?}"),
    }
}

/// Returns the pins of a device that has seen the room of hour 1 with these changes at these hours, before any restore.
fn seen(sights: &[(u64, &str)]) -> Pins {
    sights.iter().fold(Pins::default(), |pins, (hour, changes)| accept(&pins, &roster(1, changes, 0), &[], *hour))
}

#[test]
fn each_roster_gets_its_verdict() {
    const REMOVED: &str = "+bob -bob";
    let before_backup = seen(&[(5, REMOVED)]);
    let after_backup = seen(&[(5, "+bob"), (12, REMOVED)]);
    let before_and_after = seen(&[(5, REMOVED), (12, "+bob -bob +eve -eve")]);
    let after_restore = seen(&[(5, "+bob"), (21, REMOVED)]);
    let survived = accept(&after_backup, &roster(1, REMOVED, RESTORED), &[], 21);
    let file = Pins::fixed("", after_backup.creation.unwrap(), after_backup.anchor().unwrap(), Lineage::default());
    let accepted = before_backup.clone().set_back_to(roster(1, "+bob", 0).anchor());
    let for_backup = before_backup.clone().without_rollback_protection();
    let of_all_time = RestoreNotice { history: u64::MAX, lost_from_ms: 0, lost_until_ms: u64::MAX, ..notice() };
    let (none, signed, widest) = (&[][..], &[notice()][..], &[of_all_time][..]);

    // The name, the pins, the hour of the shown room's creation, its changes, the notices and the verdict.
    for (name, pins, created, changes, notices, expected) in [
        ("first sight", &Pins::default(), 1, "+bob", none, "accept"),
        ("the same again", &before_backup, 1, REMOVED, none, "accept"),
        ("a later change", &before_backup, 1, "+bob -bob +eve", none, "accept"),
        ("a hidden addition", &seen(&[(5, "+bob +eve")]), 1, "+bob", none, "accept"),
        ("a hidden removal", &before_backup, 1, "+bob", none, "behind"),
        ("a fork in place of a removal", &before_backup, 1, "+bob +eve -eve", none, "behind"),
        ("another creation", &before_backup, 2, REMOVED, none, "other creation"),
        ("another creation with a notice", &after_backup, 2, "+bob", widest, "other creation"),
        ("a lost removal without a notice", &after_backup, 1, "+bob", none, "behind"),
        ("a lost removal with a notice", &after_backup, 1, "+bob", signed, "accept"),
        ("a removal that the backup has", &before_backup, 1, "+bob", signed, "behind"),
        ("back to the backup", &before_and_after, 1, REMOVED, signed, "accept"),
        ("further back than the backup", &before_and_after, 1, "+bob", signed, "behind"),
        ("a removal after the restore", &after_restore, 1, "+bob", signed, "behind"),
        ("a removal that has survived the restore", &survived, 1, "+bob", signed, "behind"),
        ("a trust file that agrees", &file, 1, "+bob -bob +eve", none, "accept"),
        ("a trust file with any notice", &file, 1, "+bob", widest, "behind"),
        ("a trust file and another creation", &file, 2, REMOVED, none, "other creation"),
        ("a restore that a person has accepted", &accepted, 1, "+bob", none, "accept"),
        ("a backup", &for_backup, 1, "+bob", none, "accept"),
        ("a backup of another creation", &for_backup, 2, "+bob", none, "other creation"),
    ] {
        let found = match pins.judge(&roster(created, changes, RESTORED), notices, 22 * HOUR) {
            Judgement::Accept(_) => "accept",
            Judgement::Behind => "behind",
            Judgement::OtherCreation => "other creation",
        };
        assert_eq!(found, expected, "{name}");
    }
}

#[test]
fn a_member_whom_a_restore_brings_back_stays_excluded_until_a_person_accepts_it() {
    let restored = roster(1, "+bob", RESTORED);
    let pins = accept(&seen(&[(5, "+bob"), (12, "+bob -bob")]), &restored, &[notice()], 21);

    assert_eq!(pins.anchor(), restored.anchor());
    assert!(restored.has_reader_among(&pins.ended));
    assert!(restored.has_reader_among(&pins.clone().after_removal().ended));
    assert!(!restored.has_reader_among(&pins.set_back_to(restored.anchor()).ended));
}

#[test]
fn a_restore_loses_only_a_room_that_was_created_after_the_backup() {
    let is_lost = |created, history, hour| {
        accept(&Pins::default(), &roster(created, "", history), &[], hour).is_lost_in_restore(&[notice()])
    };
    assert!(is_lost(11, 0, 12));
    assert!(!is_lost(1, 0, 12), "the backup has it, although this device saw it only later");
    assert!(!is_lost(11, RESTORED, 20), "the nodes have shown it since the restore");
}
