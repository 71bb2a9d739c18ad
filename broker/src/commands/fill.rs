//! `unibus-node restore --fill`: puts the data that `restore` wrote for a node into that node's blank data directory.
//! It needs no other program on the host, and the node may be running and waiting for the data.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path};

use rustix::fs::FlockOperation;
use unibus_raft_store::Identity;
use unibus_raft_store::env::{Clock, Env};
use unibus_raft_store::identity::LOCK;

use crate::env::OfflineEnv;
use crate::setup::plan::create_dir;
use crate::setup::resolve::Resolved;

/// Name of the folder in the data directory into which `restore --fill` unpacks an archive. The files stay there until
/// they are complete and checked.
const UNPACKING_DIR: &str = "fill.unpacking";
/// Name to which the folder with the unpacked archive is renamed once its files are complete and checked. This rename
/// is the commit point of `restore --fill`.
const UNPACKED_DIR: &str = "fill.unpacked";
/// Size of a block of a tar archive. Two blocks of zeros end the archive.
const TAR_BLOCK_BYTES: usize = 512;
/// Maximum age in hours of the data that `restore --fill` accepts. Older data is most likely left over from an earlier
/// restore, and a node with an empty data directory cannot know whether it has already run from it.
const ARCHIVE_AGE_MAX_HOURS: u64 = 24;

/// Fills the node's data directory from a tar archive; the path `-` means standard input.
pub(super) async fn fill_data_dir(archive: &Path, node: &Resolved) -> Result<(), String> {
    let dir = &node.data_dir;
    let failed = |why: String| format!("fill the data directory {}: {why}", dir.display());
    let env = OfflineEnv::new().map_err(|error| format!("start the I/O threads: {error}"))?;
    create_dir(dir).map_err(|error| error.to_string())?;
    finish_interrupted_fill(dir)?;
    require_blank_data_dir(&env, dir).await.map_err(failed)?;
    let locked =
        lock_data_dir(dir).map_err(|error| failed(format!("lock it: {error}; is another command filling it?")))?;

    let unpacking = dir.join(UNPACKING_DIR);
    fs::remove_dir_all(&unpacking).ok();
    if let Err(why) = unpack_and_check(&env, archive, &unpacking, node).await {
        fs::remove_dir_all(&unpacking).ok();
        return Err(failed(why));
    }
    let committed = fs::rename(&unpacking, dir.join(UNPACKED_DIR)).and_then(|()| File::open(dir)?.sync_all());
    committed.and_then(|()| move_unpacked_into_place(dir)).map_err(|error| failed(error.to_string()))?;
    drop(locked);
    println!("{} has its restored data in {}", node.name, dir.display());
    eprintln!(
        "Delete your copy of this data. A node that starts from it a second time can lose acknowledged messages."
    );
    Ok(())
}

/// Finishes a `restore --fill` that was interrupted while it moved the checked files into `dir`, if there was one.
/// Returns false while another process is still moving the files.
pub(super) fn finish_interrupted_fill(dir: &Path) -> Result<bool, String> {
    if !dir.join(UNPACKED_DIR).exists() {
        return Ok(true);
    }
    match lock_data_dir(dir).and_then(|_lock| move_unpacked_into_place(dir)) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
        Err(error) => Err(format!("move the restored data into {}: {error}", dir.display())),
    }
}

/// Takes the lock that a node holds while it uses the directory.
fn lock_data_dir(dir: &Path) -> io::Result<File> {
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(dir.join(LOCK))?;
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)?;
    Ok(file)
}

async fn require_blank_data_dir(env: &OfflineEnv, dir: &Path) -> Result<(), String> {
    let Some(found) = Identity::load(env, dir).await.map_err(|error| error.to_string())? else { return Ok(()) };
    Err(format!(
        "found the data of node {}, expected a blank directory; if that data is from before the restore, stop the \
         node and give it an empty directory or volume",
        found.node
    ))
}

/// Unpacks the archive into `to`, and checks that its data belongs to `node` and is recent.
async fn unpack_and_check(env: &OfflineEnv, archive: &Path, to: &Path, node: &Resolved) -> Result<(), String> {
    let expected = format!("the output of `tar -cC PLAN/{}/restored .`", node.name);
    let unpacked = match archive.as_os_str() == "-" {
        true if io::stdin().is_terminal() => Err(io::Error::other("standard input is a terminal")),
        true => unpack_archive(io::stdin().lock(), to),
        false => File::open(archive).and_then(|file| unpack_archive(file, to)),
    };
    let written_s = unpacked.map_err(|error| format!("unpack the archive: {error}; expected {expected}"))?;
    let found = Identity::load(env, to).await.ok().flatten();
    let found = found.ok_or_else(|| format!("the archive holds no data directory, expected {expected}"))?;
    if (found.cluster, found.node) != (node.plan.cluster, node.node) {
        return Err(format!(
            "the archive holds node {} of cluster {}, but in the bundle, {} is node {} of cluster {}; deploy the \
             bundle that `restore` wrote, and pass {expected}",
            found.node, found.cluster, node.name, node.node, node.plan.cluster
        ));
    }
    let age_hours = (env.clock().now_ms() / 1000).saturating_sub(written_s) / 3600;
    if age_hours >= ARCHIVE_AGE_MAX_HOURS {
        return Err(format!(
            "the archive's files are {age_hours} hours old, expected less than {ARCHIVE_AGE_MAX_HOURS}; they would \
             undo what the cluster has stored since. If a node still has its data, start this node blank and follow \
             its log. Otherwise run `unibus-node restore` on the newest backup again"
        ));
    }

    let entries = fs::read_dir(to).map_err(|error| error.to_string())?.flatten();
    match entries.map(|entry| node.data_dir.join(entry.file_name())).find(|place| place.exists()) {
        Some(taken) => Err(format!("found {}, expected a blank directory; empty it first", taken.display())),
        None => Ok(()),
    }
}

/// Unpacks a tar archive into `to` and fsyncs the result. Returns the modification time of the newest file, in seconds
/// since the Unix epoch.
fn unpack_archive(from: impl Read, to: &Path) -> io::Result<u64> {
    // The library's errors quote the input, which may be a secret that was passed by mistake.
    let damaged = || io::Error::other("it is cut off, compressed or not a tar archive");
    create_dir(to).map_err(io::Error::other)?;
    let mut archive = tar::Archive::new(from);
    let mut written_s = 0;
    for entry in archive.entries().map_err(|_| damaged())? {
        let mut entry = entry.map_err(|_| damaged())?;
        let name = entry.path()?.into_owned();
        let kind = entry.header().entry_type();
        let is_inside = name.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
        if !is_inside || !(kind.is_dir() || kind.is_file()) {
            return Err(io::Error::other(format!("{name:?} is not a plain file or folder of a data directory")));
        }
        // The tar of macOS adds files with the attributes of others.
        if name.ends_with(LOCK) || name.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"._")) {
            continue;
        }
        let path = to.join(name);
        if kind.is_dir() {
            create_dir(&path).map_err(io::Error::other)?;
            continue;
        }
        written_s = written_s.max(entry.header().mtime().map_err(|_| damaged())?);
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        if io::copy(&mut entry, &mut file)? != entry.size() {
            return Err(damaged());
        }
    }

    // The entries also end where an archive is cut off between two files.
    let mut rest = archive.into_inner();
    rest.read_exact(&mut [0; TAR_BLOCK_BYTES]).map_err(|_| damaged())?;
    io::copy(&mut rest, &mut io::sink())?;
    sync_tree(to)?;
    Ok(written_s)
}

fn sync_tree(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| sync_tree(&entry?.path()))?;
    }
    File::open(path)?.sync_all()
}

/// Moves the unpacked and checked files into the data directory `dir`, if there are any.
fn move_unpacked_into_place(dir: &Path) -> io::Result<()> {
    let unpacked = dir.join(UNPACKED_DIR);
    if !unpacked.exists() {
        return Ok(());
    }
    for entry in fs::read_dir(&unpacked)?.collect::<io::Result<Vec<_>>>()? {
        fs::rename(entry.path(), dir.join(entry.file_name()))?;
    }
    File::open(dir)?.sync_all()?;
    fs::remove_dir(unpacked)
}
