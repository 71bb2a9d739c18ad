//! Hashes of files on a node's disk.

use std::io;
use std::path::Path;

pub use unibus_proto::file_hash::{BLOCK_BYTES, FileHasher, FileSum};

use crate::env::{Disk, DiskFile, Env, OpenMode};
use crate::error::{Damage, StoreError, io_at};

/// Bytes per read while a file is hashed.
const READ_CHUNK_BYTES: u64 = 1 << 20;

/// Feeds `file` into `hasher`, from the number of bytes hashed so far up to the offset `length`.
pub async fn read<F: DiskFile>(hasher: &mut FileHasher, file: &F, length: u64) -> io::Result<()> {
    while hasher.length() < length {
        let piece = READ_CHUNK_BYTES.min(length - hasher.length());
        hasher.update(&file.read_at(hasher.length(), piece as usize).await?);
    }
    Ok(())
}

/// Opens a file, which must exist with at least `length` bytes.
pub async fn open_whole<E: Env>(env: &E, path: &Path, length: u64) -> Result<<E::Disk as Disk>::File, StoreError> {
    if !env.disk().exists(path).await.map_err(io_at("look for", path))? {
        return Err(Damage::new(path, 0, "no file", format!("{length} bytes")).into());
    }
    let file = env.disk().open(path, OpenMode::Read).await.map_err(io_at("open", path))?;
    let found = file.len().await.map_err(io_at("measure", path))?;
    if found < length {
        return Err(Damage::new(path, found, format!("{found} bytes"), format!("at least {length} bytes")).into());
    }
    Ok(file)
}
