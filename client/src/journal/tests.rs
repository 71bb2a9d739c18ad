use std::fs::{self, File};
use std::path::{Path, PathBuf};

use prost::Message as _;
use unibus_proto::id::ClusterId;
use unibus_proto::v1::{self, AccessRecord};

use super::changes::ITEMS_IN_MEMORY_MAX;
use super::{Journal, Place, RETENTION_MS, Saving};
use crate::ErrorCode;

const GROWING: Saving = Saving::After { restored_ms: 0 };

/// One program's handle, with the place for a cluster under these restores.
fn program(dir: &Path, restores: &[u64]) -> (Journal, Place) {
    let journal = Journal::in_dir(dir.into());
    let folders = journal.folders(ClusterId([1; 16]), restores);
    (journal, Place { folders, now_ms: 1 })
}

fn file(place: &Place, name: &str) -> PathBuf {
    place.folders[0].join(name)
}

/// A log with one sealed entry for each letter.
fn log(letters: &str) -> Vec<AccessRecord> {
    let record = |letter| AccessRecord { entry: vec![letter].into(), seal: Some(Box::default()), ..<_>::default() };
    letters.bytes().map(record).collect()
}

fn event(number: u64, learnt_ms: u64, is_own: bool) -> v1::Journal {
    let payload = v1::RosterEvent { height: number, subject: "x".repeat(500), ..<_>::default() }.encode_to_vec().into();
    let entry = v1::RosterEntry { event: Some(v1::Signed { payload, ..<_>::default() }), ..<_>::default() };
    let kept = v1::JournalEvent { entry: Some(entry), membership: number, learnt_ms, is_own, ..<_>::default() };
    v1::Journal { events: vec![kept], ..<_>::default() }
}

fn numbers(journal: &Journal, place: &Place) -> Vec<u64> {
    let mut numbers: Vec<u64> = journal.changes(place).unwrap().events.iter().map(|it| it.membership).collect();
    numbers.sort_unstable();
    numbers
}

#[test]
fn programs_of_a_machine_add_to_one_journal() {
    let dir = tempfile::tempdir().unwrap();
    let (one, place) = program(dir.path(), &[]);
    let (other, _) = program(dir.path(), &[]);

    one.record(&place, &event(1, 1, false)).unwrap();
    other.record(&place, &event(2, 1, false)).unwrap();
    one.save_log(&place, &log("abc"), GROWING).unwrap();
    other.save_log(&place, &log("ab"), GROWING).unwrap();

    assert_eq!(numbers(&one, &place), [1, 2]);
    assert_eq!(other.log(&place).unwrap().records, log("abc"));
}

#[test]
fn what_is_known_needs_no_lock_and_a_writer_waits_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, place) = program(dir.path(), &[]);
    journal.save_log(&place, &log("ab"), GROWING).unwrap();
    let lock = File::open(file(&place, "lock")).unwrap();
    lock.lock().unwrap();

    let (next, _) = program(dir.path(), &[]);
    next.save_log(&place, &log("ab"), GROWING).unwrap();
    assert_eq!(next.save_log(&place, &log("abc"), GROWING).unwrap_err().code, ErrorCode::Overloaded);
}

#[test]
fn a_crash_or_a_damaged_frame_costs_only_that_change() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, place) = program(dir.path(), &[]);
    (1..=3).for_each(|number| journal.record(&place, &event(number, 1, true)).unwrap());
    let mut bytes = fs::read(file(&place, "changes")).unwrap();
    bytes.truncate(bytes.len() - 10);
    bytes[100] ^= 1;
    fs::write(file(&place, "changes"), bytes).unwrap();

    program(dir.path(), &[]).0.record(&place, &event(4, 1, true)).unwrap();

    assert_eq!(numbers(&program(dir.path(), &[]).0, &place), [2, 4]);
}

#[test]
fn changes_expire_and_leave_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, place) = program(dir.path(), &[]);
    let (reader, _) = program(dir.path(), &[]);
    let old =
        v1::Journal { events: (0..450).flat_map(|number| event(number, 1, true).events).collect(), ..<_>::default() };
    journal.record(&place, &old).unwrap();
    assert_eq!(numbers(&reader, &place).len(), 450);

    let later = Place { now_ms: RETENTION_MS + 2, ..place };
    (1_000..1_100).for_each(|number| journal.record(&later, &event(number, later.now_ms, true)).unwrap());

    assert_eq!(numbers(&reader, &later), Vec::from_iter(1_000..1_100));
    assert!(fs::metadata(file(&later, "changes")).unwrap().len() < 100_000);
}

#[test]
fn a_journal_in_memory_is_bounded_and_keeps_its_own_events() {
    let journal = Journal::default();
    let place = Place { folders: Vec::new(), now_ms: 1 };
    journal.record(&place, &event(0, 1, true)).unwrap();

    (1..3_000).for_each(|number| journal.record(&place, &event(number, number, false)).unwrap());

    let kept = numbers(&journal, &place);
    assert!(kept.len() <= ITEMS_IN_MEMORY_MAX && kept.contains(&0) && kept.contains(&2_999));
}

#[test]
fn a_folder_that_cannot_be_written_keeps_the_journal_in_memory() {
    let dir = tempfile::NamedTempFile::new().unwrap();
    let (journal, place) = program(dir.path(), &[]);

    journal.record(&place, &event(1, 1, true)).unwrap();

    assert_eq!(numbers(&journal, &place), [1]);
}

#[test]
fn an_abandoned_branch_is_kept_and_does_not_return() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, place) = program(dir.path(), &[]);
    journal.save_log(&place, &log("abc"), GROWING).unwrap();
    journal.save_log(&place, &log("ax"), GROWING).unwrap();
    assert_eq!(journal.log(&place).unwrap().records, log("abc"));

    journal.save_log(&place, &log("a"), Saving::Abandoning).unwrap();
    journal.save_log(&place, &log("abc"), GROWING).unwrap();
    journal.save_log(&place, &log("ax"), GROWING).unwrap();
    journal.save_log(&place, &log("ay"), Saving::After { restored_ms: 2 }).unwrap();

    let saved = program(dir.path(), &[]).0.log(&place).unwrap();
    assert_eq!((saved.records, saved.abandoned), (log("ay"), vec![log("abc"), log("ax")]));
}

#[test]
fn seals_are_filled_in() {
    let journal = Journal::default();
    let place = Place { folders: Vec::new(), now_ms: 1 };
    let mut brief = log("abc");
    brief[0].seal = None;
    journal.save_log(&place, &brief, GROWING).unwrap();

    journal.save_log(&place, &log("ab"), GROWING).unwrap();

    assert_eq!(journal.log(&place).unwrap().records, log("abc"));
}

#[test]
fn a_rehearsal_begins_with_a_copy_and_leaves_the_original() {
    let dir = tempfile::tempdir().unwrap();
    let (live, place) = program(dir.path(), &[]);
    live.record(&place, &event(1, 1, true)).unwrap();

    let (rehearsal, restored) = program(dir.path(), &[7]);
    rehearsal.record(&restored, &event(2, 1, true)).unwrap();
    live.record(&place, &event(3, 1, true)).unwrap();

    assert_eq!(numbers(&live, &place), [1, 3]);
    assert_eq!(numbers(&program(dir.path(), &[7]).0, &restored), [1, 2]);
}
