//! Disk space that only snapshots keep in use.

use super::*;

fn segment_0(dir: &Path) -> PathBuf {
    segment_path(&dir.join("segments"), 0)
}

/// Two snapshots, and another one after the only segment was dropped.
async fn dropped(dir: &Path) -> (Base<TestEnv>, SnapshotData) {
    let base = open(dir, None).await.expect("blank");
    snapshot(&base, 0).await;
    snapshot(&base, 1).await;
    assert_eq!(base.snapshots.reclaimable_bytes(&base.segments), 0);
    assert!(base.segments.drop_sealed(0));
    let newest = base.snapshots.save(manifest(&base, 2), &rows(2)).await.expect("saves");
    assert!(segment_0(dir).exists(), "the snapshot at 1 lists it");
    (base, newest)
}

#[tokio::test]
async fn a_dropped_segment_goes_without_another_entry() {
    let dir = tempfile::tempdir().expect("tempdir");
    let (base, newest) = dropped(dir.path()).await;
    assert!(base.snapshots.reclaimable_bytes(&base.segments) > 1_000);
    assert!(base.snapshots.delete_older_files(&newest).await.expect("sheds"), "the newest is whole");
    assert!(!segment_0(dir.path()).exists());
    assert_eq!(base.snapshots.reclaimable_bytes(&base.segments), 0);
    assert_eq!(files_with(dir.path(), "snapshot").len(), 1);
    drop((base, newest));
    let base = open(dir.path(), Some(1)).await.expect("the log goes on from what is left");
    assert_eq!(index_of(&base), Some(2));
}

/// The older snapshot is not given up for one that cannot be used.
#[tokio::test]
async fn the_older_one_stays_while_the_newest_is_damaged() {
    let dir = tempfile::tempdir().expect("tempdir");
    let (base, newest) = dropped(dir.path()).await;
    let path = &newest.rows[0].1;
    let mut bytes = fs::read(path).expect("reads");
    bytes[70_000] ^= 1;
    fs::write(path, bytes).expect("flips");
    assert!(!base.snapshots.delete_older_files(&newest).await.expect("looks"), "it is to be written again");
    assert!(segment_0(dir.path()).exists());
    let again = base.snapshots.save(manifest(&base, 2), &rows(2)).await.expect("saves");
    assert!(base.snapshots.delete_older_files(&again).await.expect("sheds"));
    assert!(!segment_0(dir.path()).exists());
}

#[tokio::test]
async fn a_snapshot_that_is_sent_can_be_made_to_hold_nothing() {
    let dir = tempfile::tempdir().expect("tempdir");
    let (base, newest) = dropped(dir.path()).await;
    let sent = base.snapshots.kept()[0].clone();
    assert!(base.snapshots.delete_older_files(&newest).await.expect("sheds"));
    assert!(segment_0(dir.path()).exists(), "the receiver needs it");
    base.snapshots.unpin_transferred_snapshots();
    assert!(base.snapshots.delete_older_files(&newest).await.expect("sheds"));
    assert!(!segment_0(dir.path()).exists() && !sent.path.exists());
    assert!(newest.files().all(|(path, _)| path.exists()) && newest.path.exists());
}

/// If two snapshots and a third do not fit on the disk, the third replaces the first.
#[tokio::test]
async fn without_space_for_another_the_older_one_goes() {
    let (env, dir) = (CrashEnv::new(5), PathBuf::from("/group"));
    let base = open_in(&env, &dir, None).await.expect("blank");
    let older = snapshot(&base, 0).await.path.clone();
    let newer = snapshot(&base, 1).await.path.clone();
    env.disk().set_full(Some(""));
    base.snapshots.save(manifest(&base, 2), &rows(2)).await.expect_err("no space");
    let is_there = async |path: &Path| env.disk().exists(path).await.expect("looks");
    assert!(!is_there(&older).await && is_there(&newer).await);
    env.disk().set_full(None);
    base.snapshots.save(manifest(&base, 2), &rows(2)).await.expect("space again");
    assert_eq!(base.snapshots.purge_bound(), Some(1));
}
