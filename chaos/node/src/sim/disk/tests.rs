use std::future::Future;

use openraft_rt::Instant as _;

use super::*;
use crate::sim::timer::SimInstant;

fn in_sim<T>(future: impl Future<Output = T>) -> T {
    SimRuntime::with_seed(1).block_on(future)
}

#[test]
fn a_lock_excludes_until_dropped_or_its_process_dies() {
    in_sim(async {
        let disk = SimDisk::new(1, 1, Path::new("/d"));
        let path = Path::new("/d/lock");
        let first = disk.lock(path).await.unwrap();
        assert_eq!(disk.lock(path).await.err().map(|error| error.kind()), Some(io::ErrorKind::WouldBlock));
        disk.release_locks();
        let second = disk.lock(path).await.unwrap();
        drop(first);
        assert!(disk.lock(path).await.is_err(), "the lock of a dead process must not free a live one's");
        drop(second);
        assert!(disk.lock(path).await.is_ok());
    });
}

#[test]
fn a_full_disk_takes_what_is_left_and_a_failed_sync_loses_what_it_covered() {
    in_sim(async {
        let disk = SimDisk::new(1, 1, Path::new("/d"));
        let file = disk.open(Path::new("/d/7.segment"), OpenMode::CreateNew).await.unwrap();
        disk.sync_dir(Path::new("/d")).await.unwrap();
        file.write_at_sync(0, vec![Bytes::from_static(b"old")]).await.unwrap();
        disk.fill(Some(2));
        assert_eq!(disk.free_bytes(Path::new("/d")).await.unwrap(), 2);
        file.write_at_sync(0, vec![Bytes::from_static(b"olded")]).await.unwrap();
        let full = file.write_at(5, vec![Bytes::from_static(b"x")]).await.unwrap_err();
        assert_eq!(full.kind(), io::ErrorKind::StorageFull);
        assert!(disk.open(Path::new("/d/new"), OpenMode::Create).await.is_err());
        disk.fill(None);

        disk.fail_sync(Some(FileKind::Segment));
        file.write_at_sync(0, vec![Bytes::from_static(b"newer")]).await.unwrap_err();
        file.sync_data().await.expect("a second sync says nothing of the first");
        assert_eq!((file.read_at(0, 5).await.unwrap(), disk.bad_syncs()), (Bytes::from_static(b"newer"), 1));
        disk.cut_power();
        assert_eq!(file.read_at(0, 5).await.unwrap(), "olded");
    });
}

#[test]
fn a_held_sync_makes_nothing_durable_before_it_is_released() {
    in_sim(async {
        let disk = SimDisk::new(1, 1, Path::new("/d"));
        let file = disk.open(Path::new("/d/f"), OpenMode::CreateNew).await.unwrap();
        disk.sync_dir(Path::new("/d")).await.unwrap();
        disk.hold_syncs(true);
        let write = {
            let file = file.clone();
            SimRuntime::spawn(async move { file.write_at_sync(0, vec![Bytes::from_static(b"x")]).await })
        };
        let write = SimRuntime::timeout(Duration::from_secs(60), write).await;
        assert!(write.is_err(), "the sync returned while held");
        disk.hold_syncs(false);
        let began = SimInstant::now();
        file.sync_data().await.unwrap();
        assert!(SimInstant::now() > began, "a sync takes time");
        for _ in 0..50 {
            disk.cut_power();
            assert_eq!(file.read_at(0, 1).await.unwrap(), "x");
        }
    });
}
