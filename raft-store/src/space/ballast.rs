//! The ballast, a file without content that holds disk space for the deletion of data.
//!
//! Deleted messages leave the disk only after a checkpoint and a snapshot, which themselves need space. The reserve
//! provides it only as long as no other program fills the disk, whereas no other program can take the ballast's blocks.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;

use super::{BALLAST_FILE, HYSTERESIS_DIVISOR, Space, SpaceLevel};
use crate::checkpoint::free_margin_bytes;
use crate::env::{Disk, DiskFile, Env, Instant, InstantOf, OpenMode, now};

/// Size of the ballast, in multiples of the margin that a checkpoint leaves free. One is for that margin, and the others
/// are for the changed rows and the snapshot.
const BYTES_PER_MARGIN_BYTE: u64 = 4;
/// Minimum size of the ballast. sled reserves 4 MiB for a checkpoint, however small the margin is.
const BYTES_MIN: u64 = 8 << 20;
/// Delay before the ballast is allocated again, after a release or a failure. Under a quota, the disk reports plenty of
/// space all the time, and the node would otherwise take the space back before a snapshot has used it.
const ALLOCATION_DELAY: Duration = Duration::from_secs(30);

/// Allocates and releases a node's ballast. The file has no content and is never synced, and a node works without it.
pub(crate) struct Ballast<E: Env> {
    space: Arc<Space<E>>,
    path: PathBuf,
    bytes: u64,
    /// Locked while the file is changed.
    state: Mutex<State<E>>,
}

struct State<E: Env> {
    /// True if this process has allocated the file. An earlier process may have left one of any size.
    is_allocated: bool,
    /// Time of the last release or failed allocation.
    removed_at: Option<InstantOf<E>>,
}

impl<E: Env> Ballast<E> {
    /// Describes the ballast of a node that writes a checkpoint after each `checkpoint_log_bytes` of log.
    pub fn new(space: Arc<Space<E>>, checkpoint_log_bytes: u64) -> Self {
        let path = space.dir.join(BALLAST_FILE);
        let bytes = (BYTES_PER_MARGIN_BYTE * free_margin_bytes(checkpoint_log_bytes)).max(BYTES_MIN);
        Self { space, path, bytes, state: Mutex::new(State { is_allocated: false, removed_at: None }) }
    }

    /// Allocates the ballast if it is missing and the disk has plenty of space. A failure is only logged.
    pub async fn allocate_if_due(&self) {
        let mut state = self.state.lock().await;
        let is_delayed = state.removed_at.is_some_and(|removed_at| removed_at.elapsed() < ALLOCATION_DELAY);
        if state.is_allocated || is_delayed || !self.has_plenty_of_space() {
            return;
        }

        match self.allocate().await {
            Ok(()) => state.is_allocated = true,
            Err(error) => {
                state.removed_at = Some(now::<E>());
                let path = self.path.display();
                tracing::warn!(%path, %error, "cannot allocate the ballast; it will be tried again");
            }
        }
    }

    /// Returns whether the node would still accept messages after the allocation, with the ballast's size to spare.
    fn has_plenty_of_space(&self) -> bool {
        let low_bytes = self.space.marks.low_bytes;
        let needed = low_bytes.saturating_add(low_bytes / HYSTERESIS_DIVISOR + 2 * self.bytes);
        self.space.level() == SpaceLevel::Enough && self.space.free_bytes() >= needed
    }

    async fn allocate(&self) -> io::Result<()> {
        let disk = self.space.env.disk();
        let file = disk.open(&self.path, OpenMode::Create).await?;
        let allocated = file.allocate(self.bytes).await;
        if allocated.is_err() {
            // A part of the file may have been allocated, from the little space that is left.
            disk.remove_file(&self.path).await.ok();
        }
        allocated
    }

    /// Deletes the ballast, and returns whether there was one. Call it only when work that frees deleted data lacks
    /// space, because any program can take the space afterwards.
    pub async fn release(&self) -> bool {
        let mut state = self.state.lock().await;
        let removed = self.space.env.disk().remove_file(&self.path).await;
        state.is_allocated = false;
        state.removed_at = Some(now::<E>());

        let path = self.path.display().to_string();
        match removed {
            Ok(()) => {
                tracing::warn!(%path, "released the ballast, because the disk has no space for freeing deleted data");
                true
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => {
                tracing::warn!(%path, %error, "cannot release the ballast");
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::space::SpaceMarks;
    use crate::testing::{FREE_BYTES_FILE, TestEnv};

    /// Returns the ballast of a node with the default settings that starts in `dir` with `free_mib` of free space.
    async fn start(dir: &Path, free_mib: u64) -> Ballast<TestEnv> {
        fs::write(dir.join(FREE_BYTES_FILE), (free_mib << 20).to_string()).unwrap();
        let space = Space::measure(TestEnv::new(1), dir.into(), SpaceMarks::default()).await;
        let ballast = Ballast::new(Arc::new(space), 16 << 20);
        ballast.allocate_if_due().await;
        ballast
    }

    #[tokio::test]
    async fn it_is_allocated_only_from_plenty_of_space_and_not_right_after_a_release() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!start(dir.path(), 703).await.path.exists());

        let ballast = start(dir.path(), 704).await;
        assert_eq!(fs::metadata(&ballast.path).unwrap().len(), 64 << 20);

        assert!(ballast.release().await);
        ballast.allocate_if_due().await;
        assert!(!ballast.release().await);
    }

    #[tokio::test]
    async fn a_node_that_starts_on_a_full_disk_releases_the_ballast_of_its_last_run() {
        let dir = tempfile::tempdir().unwrap();
        start(dir.path(), 1024).await;

        assert!(start(dir.path(), 0).await.release().await);
    }

    #[tokio::test]
    async fn a_failure_is_not_fatal() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(BALLAST_FILE)).unwrap();

        assert!(!start(dir.path(), 1024).await.release().await);
    }
}
