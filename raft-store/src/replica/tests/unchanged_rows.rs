//! Snapshots take over the files of rows that have not changed.

use std::fs;
use std::os::unix::fs::MetadataExt;

use super::*;
use crate::snapshot::SnapshotData;

const ROWS: u32 = 1_500;
const VALUE_BYTES: usize = 16 << 10;

/// The number of a row, and its new value; `None` removes it.
type Change = (u32, Option<u8>);

fn key(number: u32) -> Vec<u8> {
    [&[200][..], &number.to_be_bytes()].concat()
}

fn number(key: &[u8]) -> u32 {
    u32::from_be_bytes(key[1..].try_into().expect("a key of this test"))
}

/// Rows with even numbers, so that there is space between them.
fn many_rows() -> Vec<Change> {
    (0..ROWS).map(|n| (2 * n, Some(0))).collect()
}

fn change(replica: &Replica<TestEnv>, index: u64, changes: &[Change]) {
    for (number, value) in changes {
        let mut state = replica.write();
        match value {
            Some(value) => state.machine.rows_mut().put(key(*number), vec![*value; VALUE_BYTES].into()),
            None => state.machine.rows_mut().delete(&key(*number)),
        }
    }
    apply_blanks(replica, index..=index);
}

async fn snapshot_after(replica: &Replica<TestEnv>, index: u64, changes: &[Change]) -> SnapshotData {
    change(replica, index, changes);
    replica.build_snapshot(&synced()).await.expect("built")
}

/// A file that is written again gets another inode.
fn inodes(data: &SnapshotData) -> Vec<u64> {
    data.rows.iter().map(|(_, path)| fs::metadata(path).expect("a listed file").ino()).collect()
}

#[tokio::test]
async fn a_new_row_leaves_the_files_before_and_after_it_unwritten() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let replica = replica(dir.path()).await;
    let first = snapshot_after(&replica, 1, &many_rows()).await;
    let before = inodes(&first);
    assert!(before.len() >= 6, "{} files", before.len());

    let in_third_file = number(&first.rows[2].0.first_key) + 1;
    let second = snapshot_after(&replica, 2, &[(in_third_file, Some(1))]).await;
    let after = inodes(&second);
    assert_eq!(after[1], before[1]);
    assert_ne!(after[2], before[2]);
    assert_eq!(after[after.len() - 2], before[before.len() - 2]);
}

#[tokio::test]
async fn changes_at_the_ends_of_files_give_the_snapshot_of_a_replica_that_writes_all() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let often = replica(&dir.path().join("1")).await;
    let once = replica(&dir.path().join("2")).await;
    let mut latest = snapshot_after(&often, 1, &many_rows()).await;
    change(&once, 1, &many_rows());

    // The first and the last row of a file, and a new one between two files.
    let edges = [(0, Some(1)), (2, Some(1)), (1, Some(1)), (0, None), (2, None)];
    for (index, (back, value)) in (2..).zip(edges) {
        let file = &latest.rows[index as usize % 4 + 1].0;
        let changes = [(number(&file.first_key) - back, value), (2 * ROWS + index as u32, Some(1))];
        // The change reaches the tree in a checkpoint before that of the snapshot.
        change(&often, 2 * index - 2, &changes);
        drop(often.checkpoint(&synced()).await.expect("written"));
        latest = snapshot_after(&often, 2 * index - 1, &[]).await;
        change(&once, 2 * index - 2, &changes);
        change(&once, 2 * index - 1, &[]);
    }
    assert_eq!(latest.encoded, once.build_snapshot(&synced()).await.expect("built").encoded);
}

#[tokio::test]
async fn an_unchanged_file_that_is_damaged_or_missing_is_written_again() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let replica = replica(dir.path()).await;
    let first = snapshot_after(&replica, 1, &many_rows()).await;
    let damaged = &first.rows[1].1;
    let missing = &first.rows[2].1;
    let read = || [damaged, missing].map(|path| fs::read(path).expect("read"));
    let whole = read();
    let mut flipped = whole[0].clone();
    flipped[1_000] ^= 1;
    fs::write(damaged, flipped).expect("written");
    fs::remove_file(missing).expect("removed");

    snapshot_after(&replica, 2, &[]).await;
    assert!(read() == whole);
}

#[tokio::test]
async fn a_snapshot_that_takes_over_an_outdated_file_is_not_finished() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let replica = replica(dir.path()).await;
    let first = snapshot_after(&replica, 1, &many_rows()).await;
    let outdated = std::mem::take(&mut replica.checkpoints.hold().await.unchanged_row_files);
    change(&replica, 2, &[(number(&first.rows[1].0.first_key), Some(1))]);
    replica.checkpoint(&synced()).await.expect("written").unchanged_row_files = outdated;

    let refusal = replica.build_snapshot(&synced()).await.map(drop).expect_err("the rows differ from the checkpoint's");
    assert!(refusal.to_string().contains("its rows add up to"), "{refusal}");
    assert_eq!(replica.snapshots.current().expect("the first snapshot").encoded, first.encoded);
}
