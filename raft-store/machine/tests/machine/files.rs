//! The parts of a file count for retention once it is complete, and go with its message or its upload.

use std::collections::BTreeSet;

use unibus_machine::Limits;
use unibus_machine::level::FILE_COUNTS_LEVEL;
use unibus_proto::limits::{REMOVED_ROOM_LIFETIME, RESUMABLE_UPLOAD_IDLE_MAX, UPLOAD_IDLE_MAX};
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{FeatureLevel, MessageErase, PublishGroup, RoomForget, RoomPurge, UploadChange};
use unibus_proto::v1::publish_outcome::Outcome as Became;
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::upload_change::Action;
use unibus_proto::v1::{self, ConsumerSettings, OutgoingMessage, RoomPolicy, RoomRetention, RosterOp, Upload};

use crate::common::{Log, PLAIN, Person, message, room_id};
use crate::consumers::{ROOM, consumer, put};
use crate::gaps::{room, stored, work_queue};
use crate::leases::{lease, report};

const IDLE_MS: u64 = UPLOAD_IDLE_MAX.as_millis() as u64;

/// A room that keeps one file of three parts of 1,000 bytes, but not two. The first free sequence is 2.
fn small_room() -> Log {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    log.apply(alice.create(ROOM));
    log.roster(&alice, ROOM, |event| {
        event.set_op(RosterOp::Policy);
        let retention = Some(RoomRetention { max_bytes: 4_500, ..Default::default() });
        event.policy = Some(RoomPolicy { persist: true, retention, ..Default::default() });
    });
    log
}

/// Sends an entry of an upload after `parts` earlier parts. Returns its sequence, or the code of its refusal.
fn send(log: &mut Log, id: u64, parts: u64, is_part: bool) -> Result<u64, String> {
    send_in(log, Upload { id, parts, resumable: false }, is_part)
}

fn send_in(log: &mut Log, upload: Upload, is_part: bool) -> Result<u64, String> {
    let Upload { id, parts, .. } = upload;
    let body = if is_part { "x".repeat(1_000) } else { "file".into() };
    let messages = vec![OutgoingMessage { part: is_part, upload: Some(upload), ..message(&body) }];
    let group = Person::new("alice").group(ROOM, &format!("upload {id}"), parts + 1, &[]);
    match log.publish(PublishGroup { messages, ..group }).remove(0).outcome.unwrap() {
        Became::Stored(stored) => Ok(stored.first_sequence),
        Became::Reject(reject) => Err(reject.code),
        other => panic!("{other:?}"),
    }
}

fn send_parts(log: &mut Log, id: u64, count: u64) -> BTreeSet<u64> {
    (0..count).map(|earlier| send(log, id, earlier, true).unwrap()).collect()
}

/// Stores a file, and returns the sequences of its parts and its message.
fn store_file(log: &mut Log, id: u64, parts: u64) -> BTreeSet<u64> {
    let mut entries = send_parts(log, id, parts);
    entries.insert(send(log, id, parts, false).unwrap());
    entries
}

fn change(id: u64, parts: u64, action: Action) -> Command {
    let change = Some(v1::UploadChange { upload: Some(Upload { id, parts, resumable: false }), action: action.into() });
    Command::UploadChange(UploadChange { room_id: room_id(ROOM).to_bytes(), user: "alice".into(), change })
}

fn purge(log: &mut Log, before_sequence: u64) {
    let room_id = room_id(ROOM).to_bytes();
    log.answer(Command::RoomPurge(RoomPurge { room_id, user: "alice".into(), before_sequence }));
}

/// The stored entries after the room's roster events.
fn entries(log: &Log) -> BTreeSet<u64> {
    stored(log).split_off(&(room(log).roster_height + 1))
}

#[test]
fn a_broken_upload_leaves_the_last_good_file_and_then_nothing_else() {
    let mut log = small_room();
    let good = store_file(&mut log, 1, 3);
    let size = room(&log).size_bytes;

    let broken = send_parts(&mut log, 2, 3);
    log.pass(IDLE_MS - 1);
    assert_eq!(entries(&log), &good | &broken);
    log.pass(1);
    assert_eq!((entries(&log), room(&log).size_bytes), (good, size));
    assert_eq!(send(&mut log, 2, 3, false), Err("OUT_OF_RANGE".into()));
}

#[test]
fn a_complete_file_pushes_out_the_previous_one() {
    let mut log = small_room();
    store_file(&mut log, 1, 3);
    let newer = store_file(&mut log, 2, 3);
    log.pass(1_000);

    assert!(entries(&log).is_superset(&newer));
    assert_eq!(room(&log).files, 1);
}

#[test]
fn a_file_that_retention_cannot_keep_is_refused_and_deletes_nothing() {
    let mut log = small_room();
    let good = store_file(&mut log, 1, 3);
    send_parts(&mut log, 2, 4);

    assert_eq!(send(&mut log, 2, 4, true), Err("QUOTA_EXCEEDED".into()));
    log.pass(0);
    assert_eq!(entries(&log), good);
}

#[test]
fn an_upload_lasts_while_it_is_renewed_and_ends_when_it_is_abandoned() {
    let mut log = small_room();
    let parts = send_parts(&mut log, 1, 2);
    for _ in 0..5 {
        log.pass(IDLE_MS - 1);
        log.answer(change(1, 2, Action::Renew));
    }
    assert_eq!(entries(&log), parts);

    log.answer(change(1, 2, Action::Abandon));
    assert_eq!((entries(&log), room(&log).files), (BTreeSet::new(), 0));
}

#[test]
fn neither_a_complete_nor_a_detached_file_can_be_abandoned() {
    let mut log = small_room();
    let complete = store_file(&mut log, 1, 1);
    let detached = send_parts(&mut log, 2, 1);
    log.answer(change(2, 1, Action::Detach));

    log.answer(change(1, 1, Action::Abandon));
    log.answer(change(2, 1, Action::Abandon));
    log.pass(2 * IDLE_MS);
    assert_eq!(entries(&log), &complete | &detached);
}

#[test]
fn a_purge_of_one_part_ends_the_upload() {
    let mut log = small_room();
    send_parts(&mut log, 1, 3);
    purge(&mut log, 3);

    assert_eq!(send(&mut log, 1, 3, false), Err("OUT_OF_RANGE".into()));
    log.pass(0);
    assert_eq!(room(&log).size_bytes, 0);
}

#[test]
fn erasing_a_file_frees_its_parts() {
    let mut log = small_room();
    let kept = store_file(&mut log, 1, 1);
    let sequence = store_file(&mut log, 2, 2).pop_last().unwrap();
    log.answer(Command::MessageErase(MessageErase {
        room_id: room_id(ROOM).to_bytes(),
        user: "alice".into(),
        sequence,
        stored_ms: 0,
    }));

    assert_eq!(entries(&log), &kept | &[sequence].into());
}

#[test]
fn a_work_queue_keeps_a_file_until_its_job_is_finished() {
    let mut log = work_queue(Limits::default());
    let finish_ready = |log: &mut Log, except: u64| {
        let (id, jobs) = lease(log, "work", 99, 0);
        for (job, _) in jobs {
            report(log, "work", id, (job, 1), if job == except { Outcome::Term } else { Outcome::Ack });
        }
        log.pass(1_000);
    };

    // The parts of the two files alternate, and the consumer passes them before their messages exist.
    let parts = [(1, 0), (2, 0), (1, 1), (2, 1)].map(|(id, earlier)| send(&mut log, id, earlier, true).unwrap());
    finish_ready(&mut log, 0);
    assert_eq!(entries(&log), parts.into());
    let [_, dead] = [1, 2].map(|id| send(&mut log, id, 2, false).unwrap());
    finish_ready(&mut log, dead);
    assert_eq!(entries(&log), [parts[1], parts[3], dead].into());

    report(&mut log, "work", 0, (dead, 1), Outcome::Ack);
    log.pass(1_000);
    assert_eq!((room(&log).size_bytes, room(&log).files), (0, 0));
}

#[test]
fn untracked_parts_stay_in_a_later_work_queue_until_its_earlier_jobs_are_finished() {
    let alice = Person::new("alice");
    let mut log = small_room();
    send_parts(&mut log, 1, 2);
    log.answer(change(1, 2, Action::Detach));
    let part = OutgoingMessage { part: true, ..message("of an older client") };
    let messages = vec![part, message("finished"), message("names the parts")];
    log.publish(PublishGroup { messages, ..alice.group(ROOM, "p", 1, &[]) });
    log.apply(put("alice", "work", ConsumerSettings::default()));
    log.roster(&alice, ROOM, |event| {
        event.set_op(RosterOp::Policy);
        event.policy = Some(PLAIN);
        event.until_acked = Some(true);
    });

    let (id, jobs) = lease(&mut log, "work", 99, 0);
    for (job, _) in jobs {
        report(&mut log, "work", id, (job, 1), if job == 6 { Outcome::Term } else { Outcome::Ack });
    }
    log.pass(1_000);
    assert_eq!(stored(&log), [1, 2, 3, 4, 6, 7].into());

    report(&mut log, "work", 0, (6, 1), Outcome::Ack);
    log.pass(1_000);
    assert_eq!((room(&log).size_bytes, room(&log).files), (0, 0));
}

#[test]
fn a_removed_room_is_forgotten_only_after_its_files() {
    let mut limits = Limits::default();
    limits.tick_rows = 4;
    let mut log = work_queue(limits);
    // Alternating parts have a span each, and the removal itself deletes only 1,000 spans.
    for earlier in 0..550 {
        send(&mut log, 1, earlier, true).unwrap();
        send(&mut log, 2, earlier, true).unwrap();
    }
    log.roster(&Person::new("alice"), ROOM, |event| event.set_op(RosterOp::Close));
    log.apply(Command::RoomForget(RoomForget { room_id: room_id(ROOM).to_bytes(), ..Default::default() }));

    log.pass(REMOVED_ROOM_LIFETIME.as_millis() as u64);
    assert_eq!(log.machine.room(room_id(ROOM)), None);
}

#[test]
fn retention_deletes_a_file_as_a_whole_and_its_consumers_miss_it() {
    let alice = Person::new("alice");
    let mut log = small_room();
    log.apply(put("alice", "work", ConsumerSettings::default()));
    send(&mut log, 1, 0, true).unwrap();
    log.publish(alice.group(ROOM, "p", 1, &["between the parts"]));
    send(&mut log, 1, 1, true).unwrap();
    assert_eq!(send(&mut log, 1, 2, false), Ok(5));

    log.publish(alice.group(ROOM, "p", 2, &[&"x".repeat(2_500)]));
    assert!(!stored(&log).contains(&5));
    log.pass(1_000);

    assert_eq!(entries(&log), [3, 6].into());
    assert_eq!((consumer(&log).missed, consumer(&log).undelivered), (1, 2));
}

#[test]
fn a_purge_spares_the_parts_of_the_file_that_it_keeps() {
    let mut log = small_room();
    store_file(&mut log, 1, 1);
    let kept = store_file(&mut log, 2, 2);

    purge(&mut log, *kept.last().unwrap());
    log.pass(1_000);

    assert_eq!(entries(&log), kept);
}

#[test]
fn a_purge_deletes_all_that_was_stored_during_the_upload_of_a_file_that_it_keeps() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    log.apply(alice.create(ROOM));
    log.apply(put("alice", "work", ConsumerSettings::default()));
    let mut kept = send_parts(&mut log, 1, 1);
    log.publish(alice.group(ROOM, "p", 1, &["leased", "undelivered"]));
    assert_eq!(lease(&mut log, "work", 1, 0).1.len(), 1);
    store_file(&mut log, 2, 2);
    send_parts(&mut log, 3, 1);
    kept.insert(room(&log).next_sequence);
    log.roster(&alice, ROOM, |event| {
        event.set_op(RosterOp::Policy);
        let retention = Some(RoomRetention { max_messages: 1_000, ..Default::default() });
        event.policy = Some(RoomPolicy { retention, ..PLAIN });
    });
    kept.insert(send(&mut log, 1, 1, true).unwrap());
    log.publish(alice.group(ROOM, "p", 3, &["last"]));
    let message = send(&mut log, 1, 2, false).unwrap();
    kept.insert(message);

    purge(&mut log, message);

    assert_eq!((stored(&log), room(&log).files), (kept, 1));
    assert_eq!(send(&mut log, 3, 1, false), Err("OUT_OF_RANGE".into()));
    log.pass(60_000);
    assert_eq!((consumer(&log).missed, consumer(&log).undelivered), (4, 1));
}

#[test]
fn a_large_purge_behind_a_kept_file_ends_in_later_ticks() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    log.apply(alice.create(ROOM));
    let mut kept = BTreeSet::new();
    for earlier in 0..600 {
        kept.insert(send(&mut log, 1, earlier, true).unwrap());
        log.publish(alice.group(ROOM, "p", earlier + 1, &["between"]));
    }
    let message = send(&mut log, 1, 600, false).unwrap();
    kept.insert(message);

    purge(&mut log, message);
    assert!(room(&log).unpurged.is_some());
    log.pass(1_000);

    assert_eq!((stored(&log), room(&log).unpurged), (kept, None));
}

#[test]
fn a_resumable_upload_may_be_silent_for_days() {
    let mut log = small_room();
    let part = send_in(&mut log, Upload { id: 1, parts: 0, resumable: true }, true).unwrap();

    log.pass(RESUMABLE_UPLOAD_IDLE_MAX.as_millis() as u64 - 1);
    assert_eq!(entries(&log), [part].into());
    log.pass(1);
    assert_eq!(entries(&log), BTreeSet::new());
}

/// Limits the room to `max_messages`, which takes one sequence.
pub fn limit_count(log: &mut Log, max_messages: u64) {
    log.roster(&Person::new("alice"), ROOM, |event| {
        event.set_op(RosterOp::Policy);
        let retention = Some(RoomRetention { max_messages, ..Default::default() });
        event.policy = Some(RoomPolicy { retention, ..PLAIN });
    });
}

#[test]
fn a_file_counts_as_one_message_and_goes_as_one() {
    let alice = Person::new("alice");
    let mut log = Log::newest_shard();
    log.apply(alice.create(ROOM));
    limit_count(&mut log, 3);
    log.publish(alice.group(ROOM, "p", 1, &["first"]));
    let file = store_file(&mut log, 1, 10);
    let detached = send_parts(&mut log, 2, 10);
    log.answer(change(2, 10, Action::Detach));
    assert_eq!(stored(&log), &(&file | &detached) | &[2].into());

    log.publish(alice.group(ROOM, "p", 2, &["second"]));
    log.publish(alice.group(ROOM, "p", 3, &["third"]));
    log.pass(1_000);
    assert_eq!(stored(&log), &detached | &[24, 25].into());

    log.publish(alice.group(ROOM, "p", 4, &["fourth"]));
    log.pass(1_000);
    assert_eq!(stored(&log), [24, 25, 26].into());
}

#[test]
fn a_file_that_was_stored_before_the_upgrade_counts_as_one_message_after_it() {
    let alice = Person::new("alice");
    let mut log = Log::shard();
    log.apply(Command::FeatureLevel(FeatureLevel { level: FILE_COUNTS_LEVEL - 1 }));
    log.apply(alice.create(ROOM));
    limit_count(&mut log, 5);
    let file = store_file(&mut log, 1, 4);
    assert_eq!(stored(&log), file, "its parts have pushed out the roster events");

    log.apply(Command::FeatureLevel(FeatureLevel { level: FILE_COUNTS_LEVEL }));
    log.publish(alice.group(ROOM, "p", 1, &["one", "two", "three", "four"]));
    assert_eq!(stored(&log), &file | &(7..11).collect());
}

#[test]
fn a_preview_counts_a_cut_file_as_an_unfinished_job() {
    let mut log = Log::newest_shard();
    log.apply(Person::new("alice").create(ROOM));
    log.apply(put("alice", "work", ConsumerSettings::default()));
    store_file(&mut log, 1, 60);

    let retention = Some(RoomRetention { max_bytes: 30_000, ..Default::default() });
    let settings = v1::RetentionSettings { retention, until_acked: false };
    let preview = log.machine.preview_settings(room_id(ROOM), settings, 0).unwrap();
    assert_eq!((preview.messages, preview.unfinished[0].count), (1, 1));
}

#[test]
fn a_preview_of_a_limit_counts_the_messages_that_it_then_deletes() {
    let alice = Person::new("alice");
    for (max_messages, deleted) in [(1, 7), (2, 6), (4, 4), (5, 3), (7, 1), (8, 0), (50, 0)] {
        let mut log = Log::newest_shard();
        log.apply(alice.create(ROOM));
        log.publish(alice.group(ROOM, "p", 1, &["old"; 3]));
        store_file(&mut log, 1, 60);
        log.publish(alice.group(ROOM, "p", 4, &["new"; 3]));
        let count_messages = |log: &Log| log.machine.preview_purge(room_id(ROOM), u64::MAX).unwrap().messages;
        assert_eq!(count_messages(&log), 7);

        let retention = Some(RoomRetention { max_messages, ..Default::default() });
        let settings = v1::RetentionSettings { retention, until_acked: false };
        let preview = log.machine.preview_settings(room_id(ROOM), settings, 0).unwrap();
        limit_count(&mut log, max_messages);
        log.pass(1_000);
        assert_eq!((preview.messages, 7 - count_messages(&log)), (deleted, deleted), "at {max_messages}");
    }
}
