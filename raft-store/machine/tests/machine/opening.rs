//! A restored cluster is closed, and its opening takes away the access that old data would give back.

use bytes::Bytes;
use unibus_machine::{Event, effective_role};
use unibus_proto::code::ErrorCode;
use unibus_proto::ended::KeyId;
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply;
use unibus_proto::log::{AccessAppend, AccessEnforce, ClusterOpen, DeviceListRestore, MemberBar, Recovery, RoomCreate};
use unibus_proto::v1::{
    AccessChange, AccessEnded, AccessUser, DeviceEnd, DeviceList, EndedDevice, RestoreNotice, RoomPolicy, RoomRole,
    RosterOp, Signed, UserRole, UserStatus,
};

use crate::access_log::{
    accept, acceptance_after, admin, append, end_of_device, grant, head, invite, invite_change, is_invited, logged,
    member, revoked, sealed, sealed_after, send, sent_by, standing,
};
use crate::certificates::{self, ROOT};
use crate::common::{CLUSTER, Log, PLAIN, Person, room_id, rows_of, short};
use crate::plaintext::{code, meta_at};
use crate::quotas::last_audit;

const ROOM: &str = "team.chat";
const MINUTE_MS: u64 = 60_000;

/// Recovers a group a second later, and returns the new history.
pub fn close(log: &mut Log) -> u64 {
    log.at_ms += 1_000;
    let recovery = Recovery { node_id: 1, history: log.at_ms, is_closed: true, ..Recovery::default() };
    assert_eq!(code(log.answer(Command::Recovery(recovery))), None);
    log.at_ms += 1;
    log.machine.restored_ms()
}

pub fn open_unsigned(history: u64) -> Command {
    let notice = Some(RestoreNotice { history, ..RestoreNotice::default() });
    Command::ClusterOpen(ClusterOpen { notice, origin: "n1".into() })
}

fn signed_notice(log: &Log) -> RestoreNotice {
    let history = log.machine.restored_ms();
    RestoreNotice {
        history,
        access: log.machine.access_head(),
        signatures: vec!["signed".into()],
        ..Default::default()
    }
}

fn open_with(log: &mut Log, notice: RestoreNotice) -> Option<ErrorCode> {
    code(log.answer(Command::ClusterOpen(ClusterOpen { notice: Some(notice), origin: "n1".into() })))
}

fn open(log: &mut Log) {
    assert_eq!(open_with(log, signed_notice(log)), None);
}

fn enforce(log: &mut Log, changes: Vec<AccessChange>) -> Option<ErrorCode> {
    code(log.answer(Command::AccessEnforce(AccessEnforce { changes, origin: "n1".into() })))
}

#[test]
fn only_a_closed_cluster_takes_the_steps_of_an_opening_and_it_takes_no_other_entry() {
    let mut log = logged();
    let lost = sent_by(&log, "", vec![sealed(&log, "alice", vec![revoked(member("bob")).into()])]);
    let replay = Command::AccessAppend(AccessAppend { is_opening: true, ..lost });
    assert_eq!(code(log.answer(replay.clone())), Some(ErrorCode::Invalid));
    assert_eq!(enforce(&mut log, vec![revoked(member("bob")).into()]), Some(ErrorCode::Invalid));

    close(&mut log);
    assert!(log.machine.is_closed());
    assert_eq!(append(&mut log, "alice", vec![admin("bob").into()]), Some(ErrorCode::Forbidden));
    let early = signed_notice(&log);
    assert_eq!(code(log.answer(replay)), None);
    assert_eq!(standing(&log, "bob").1, UserStatus::Revoked);

    assert_eq!(open_with(&mut log, early.clone()), Some(ErrorCode::SequenceMismatch));
    assert_eq!(open_with(&mut log, RestoreNotice { history: 7, ..early }), Some(ErrorCode::Invalid));
    open(&mut log);
    assert!(!log.machine.is_closed());
    assert_eq!(log.machine.restore_notices(), [signed_notice(&log)]);
    assert_eq!(last_audit(&log), "local cluster.open changes since 0 ms may be lost OK");
}

#[test]
fn a_recovery_of_an_old_log_closes_nothing() {
    let mut log = logged();
    log.answer(Command::Recovery(Recovery { node_id: 1, history: 2_000, ..Recovery::default() }));
    assert_eq!(log.machine.closed_restore(), None);
}

#[test]
fn the_lost_period_reaches_back_to_the_last_restore_that_was_not_opened() {
    let mut log = logged();
    log.at_ms = 60 * MINUTE_MS;
    append(&mut log, "alice", vec![admin("bob").into()]);
    for _ in 0..2 {
        log.at_ms += 60 * MINUTE_MS;
        close(&mut log);
        assert_eq!(log.machine.closed_restore().unwrap().lost_from_ms, 55 * MINUTE_MS);
    }

    open(&mut log);
    let history = log.at_ms + 1;
    let restore = Recovery { node_id: 1, history, is_closed: true, lost_from_ms: history - 9, ..Recovery::default() };
    log.answer(Command::Recovery(restore));
    assert_eq!(log.machine.closed_restore().unwrap().lost_from_ms, history - 9);
}

#[test]
fn opening_ends_open_invitations_and_repeating_it_only_supplies_a_missing_notice() {
    let mut log = logged();
    invite(&mut log, "token");
    let history = close(&mut log);
    log.answer(open_unsigned(history));
    assert!(!is_invited(&log) && log.machine.restore_notices().is_empty());
    assert_eq!(accept(&mut log, "token", "mallory"), Some(ErrorCode::Forbidden));
    let relayed = acceptance_after(head(&log), log.at_ms, "token", "mallory");
    assert_eq!(send(&mut log, "bob", vec![relayed]), Some(ErrorCode::Forbidden));

    let notice = signed_notice(&log);
    assert_eq!(invite(&mut log, "new-token"), None);
    for repeated in [notice.clone(), RestoreNotice { lost_until_ms: 9, ..notice.clone() }] {
        assert_eq!(open_with(&mut log, repeated), None);
    }
    assert_eq!(log.machine.restore_notices(), [notice]);
    assert_eq!(accept(&mut log, "new-token", "carol"), None);
}

#[test]
fn an_opening_replays_an_acceptance_whose_invitation_the_backup_lacks() {
    let mut log = logged();
    let invited = sealed(&log, "alice", vec![invite_change("token")]);
    let accepted = acceptance_after(head(&log).next(&invited.entry), log.at_ms, "token", "carol");
    close(&mut log);
    let replay = AccessAppend { is_opening: true, ..sent_by(&log, "", vec![invited, accepted]) };
    assert_eq!(code(log.answer(Command::AccessAppend(replay))), None);
    assert_eq!(standing(&log, "carol"), (UserRole::Member, UserStatus::Active));
}

#[test]
fn a_lost_promotion_cannot_be_appended_after_the_opening() {
    let mut log = logged();
    let lost = sealed(&log, "alice", vec![admin("bob").into()]);
    close(&mut log);
    open(&mut log);
    assert_eq!(send(&mut log, "bob", vec![lost]), Some(ErrorCode::Forbidden));
    assert_eq!(append(&mut log, "alice", vec![member("dave").into()]), None);

    let of_slow_clock = sealed_after(head(&log), 5, "alice", vec![admin("dave").into()]);
    assert_eq!(send(&mut log, "alice", vec![of_slow_clock]), None);
}

#[test]
fn unsigned_losses_give_nothing_and_are_safe_to_repeat() {
    let mut log = logged();
    append(&mut log, "alice", vec![member("dave").into(), grant("dave", "ops", false)]);
    close(&mut log);
    let rekeyed = AccessUser { user_key: Person::new("bob-again").public_key(), ..admin("bob") };
    let changes: Vec<AccessChange> = vec![
        rekeyed.into(),
        admin("eve").into(),
        admin("dave").into(),
        grant("dave", "more", false),
        grant("dave", "ops", true),
        grant("nobody", "ops", true),
        end_of_device("dave").into(),
    ];
    assert_eq!(enforce(&mut log, changes.clone()), None);

    let dave = Person::new("dave");
    assert_eq!(standing(&log, "bob"), (UserRole::Member, UserStatus::Revoked));
    assert_eq!(standing(&log, "dave"), (UserRole::Member, UserStatus::Active));
    assert!(log.machine.user(&"eve".parse().unwrap()).is_none());
    assert!(log.machine.standing(&dave.handle).own.grants.is_empty());
    assert!(log.machine.has_device_ended(&dave.handle, dave.device()));
    let rows = rows_of(&log.machine).clone();
    enforce(&mut log, changes);
    assert!(*rows_of(&log.machine) == rows);
}

#[test]
fn an_admin_whom_the_opening_locked_out_unsigned_seals_nothing() {
    let key_ids = vec![KeyId::of(&Person::new("alice").fingerprint()).to_bytes()];
    let losses: [AccessChange; 4] = [
        revoked(admin("alice")).into(),
        member("alice").into(),
        end_of_device("alice").into(),
        AccessEnded { key_ids }.into(),
    ];
    for loss in losses {
        let mut log = logged();
        close(&mut log);
        enforce(&mut log, vec![loss]);
        open(&mut log);
        let record = sealed(&log, "alice", vec![admin("bob").into()]);
        assert_eq!(send(&mut log, "bob", vec![record]), Some(ErrorCode::Forbidden));
    }
}

#[test]
fn only_stating_the_user_again_undoes_an_unsigned_loss() {
    let mut log = logged();
    close(&mut log);
    enforce(&mut log, vec![revoked(member("alice")).into(), revoked(member("bob")).into()]);
    open(&mut log);

    let carrier = AccessUser { kept_rooms: vec![vec![1; 16].into()], ..admin("alice") };
    assert_eq!(append(&mut log, ROOT, vec![admin("bob").into(), carrier.into()]), None);
    assert_eq!((standing(&log, "alice").1, standing(&log, "bob").1), (UserStatus::Revoked, UserStatus::Revoked));
    for role in [UserRole::Member, UserRole::Admin] {
        assert_eq!(append(&mut log, ROOT, vec![admin("alice").into()]), None);
        assert_eq!(standing(&log, "alice"), (role, UserStatus::Active));
    }
}

#[test]
fn an_opening_can_lock_out_every_admin_with_or_without_a_log() {
    for mut log in [logged(), certificates::rooted(), meta_at(FEATURE_LEVEL)] {
        close(&mut log);
        assert_eq!(enforce(&mut log, vec![revoked(admin(ROOT)).into(), revoked(admin("alice")).into()]), None);
        open(&mut log);
        assert_eq!(standing(&log, "alice").1, UserStatus::Revoked);
    }
}

/// The device list of bob with these live and retired devices.
fn device_list(version: u64, live: &[&str], retired: &[&str]) -> DeviceListRestore {
    let bob = Person::new("bob");
    let bundles: Vec<Signed> = live.iter().map(|name| Person::with_device("bob", name).signed_bundle()).collect();
    let mut bundle_hashes: Vec<Bytes> = bundles.iter().map(|it| it.payload_hash().to_vec().into()).collect();
    bundle_hashes.sort();
    let end = |name: &&str| EndedDevice {
        device_id: Person::with_device("bob", name).device().to_bytes(),
        reason: DeviceEnd::Retired.into(),
    };
    let ended = retired.iter().map(end).collect();
    let list = DeviceList { user: "bob".into(), version, bundle_hashes, ended, ..DeviceList::default() };
    let device_list = Some(Signed::sign(CLUSTER, &list, &[&bob.user_key]));
    DeviceListRestore { user_key: bob.public_key(), device_list, bundles }
}

#[test]
fn a_newer_device_list_replaces_the_restored_one_and_revives_no_device() {
    let bob = Person::new("bob");
    for mut log in [Log::with_devices(&[&bob]), Log::newest_shard()] {
        log.answer(Command::DeviceListRestore(device_list(4, &["third"], &["main", "second"])));
        assert_eq!(log.machine.device_bundles(&bob.handle), [Person::with_device("bob", "third").signed_bundle()]);
        assert!(log.machine.revocation(&bob.handle).is_some());

        let older = log.apply(Command::DeviceListRestore(device_list(2, &["main"], &[])));
        assert!(matches!(older.reply.reply, Some(Reply::DeviceList(it)) if it.version == 4) && older.events.is_empty());
        let eve = Person::new("eve");
        let list = DeviceList { user: "bob".into(), version: 9, ..DeviceList::default() };
        let of_eve = Some(Signed::sign(CLUSTER, &list, &[&eve.user_key]));
        for invalid in [
            device_list(5, &["main"], &["second"]),
            device_list(5, &["main"], &["main", "second"]),
            DeviceListRestore { bundles: Vec::new(), ..device_list(5, &["fourth"], &["main", "second", "third"]) },
            DeviceListRestore { user_key: eve.public_key(), device_list: of_eve, bundles: Vec::new() },
        ] {
            assert_eq!(log.refused(Command::DeviceListRestore(invalid)).code, "INVALID");
        }
    }
}

/// A room of alice, with bob as a second admin.
fn room(policy: RoomPolicy) -> (Log, Person, Person) {
    let mut log = Log::newest_shard();
    let alice = Person::new("alice");
    let bob = Person::new("bob");
    let event = Some(alice.sign(&alice.create_event(ROOM, policy)));
    log.answer(Command::RoomCreate(RoomCreate { event, actor: Some(alice.proof()), ..RoomCreate::default() }));
    log.add_member(&alice, ROOM, &bob, RoomRole::Admin);
    (log, alice, bob)
}

fn bar_bob(role: RoomRole) -> Command {
    let room_id = room_id(ROOM).to_bytes();
    Command::MemberBar(MemberBar { room_id, user: "bob".into(), role: role.into(), since_sequence: 1 })
}

fn role_of_bob(log: &Log) -> Option<RoomRole> {
    effective_role(&log.machine.member(room_id(ROOM), &"bob".parse().unwrap())?)
}

fn make_bob_admin(log: &mut Log, actor: &Person, ended_devices: Vec<Bytes>) -> Option<ErrorCode> {
    code(log.roster(actor, ROOM, |event| {
        event.set_op(RosterOp::Role);
        event.subject_user = "bob".into();
        event.set_role(RoomRole::Admin);
        event.ended_devices = ended_devices;
    }))
}

#[test]
fn a_bar_lowers_what_a_member_may_do_and_never_raises_it() {
    let (mut log, alice, bob) = room(PLAIN);
    log.answer(bar_bob(RoomRole::Reader));
    log.answer(bar_bob(RoomRole::Member));
    let (_, access) = log.machine.room_access(room_id(ROOM), &bob.handle).unwrap();
    assert_eq!((access.subscribe, access.publish, access.role()), (true, false, RoomRole::Reader));
    assert_eq!(short(&log.publish(bob.group(ROOM, "p", 1, &["x"]))), ["1 FORBIDDEN"]);
    assert_eq!(make_bob_admin(&mut log, &bob, Vec::new()), Some(ErrorCode::Forbidden));
    assert_eq!(log.machine.working_admins(room_id(ROOM)), [alice.handle]);

    let applied = log.apply(bar_bob(RoomRole::Unspecified));
    assert!(applied.events.contains(&Event::MemberChanged {
        room: room_id(ROOM),
        user: bob.handle.clone(),
        role: None
    }));
    assert!(!log.machine.room_access(room_id(ROOM), &bob.handle).unwrap().1.any());
}

#[test]
fn a_bar_and_its_end_start_new_keys_and_only_another_admins_real_change_ends_it() {
    let (mut log, alice, _) = room(RoomPolicy { encrypt: true, ..PLAIN });
    let epoch = |log: &Log| log.machine.room(room_id(ROOM)).unwrap().epoch;
    for _ in 0..2 {
        log.answer(bar_bob(RoomRole::Unspecified));
        assert_eq!((role_of_bob(&log), epoch(&log)), (None, 1));
    }

    assert_eq!(make_bob_admin(&mut log, &alice, vec![vec![3; 16].into()]), None);
    assert_eq!(role_of_bob(&log), None);
    assert_eq!(make_bob_admin(&mut log, &alice, Vec::new()), None);
    assert_eq!((role_of_bob(&log), epoch(&log)), (Some(RoomRole::Admin), 2));
}

#[test]
fn a_bar_does_not_reach_a_later_membership() {
    let (mut log, alice, bob) = room(PLAIN);
    log.answer(bar_bob(RoomRole::Unspecified));
    log.roster(&alice, ROOM, |event| {
        event.set_op(RosterOp::Remove);
        event.subject_user = "bob".into();
    });
    assert_eq!(code(log.answer(bar_bob(RoomRole::Unspecified))), None);

    log.add_member(&alice, ROOM, &bob, RoomRole::Member);
    log.answer(bar_bob(RoomRole::Unspecified));
    assert_eq!(role_of_bob(&log), Some(RoomRole::Member));
}
