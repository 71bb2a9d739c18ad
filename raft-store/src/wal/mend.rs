//! Repairs entry payloads that are damaged on disk. The frame's table still has each payload's location and checksum,
//! so any node that has the entry can supply it.

use std::io;

use bytes::{Bytes, BytesMut};

use super::frame::{ALIGN, align_up};
use super::open::Wal;
use super::recover::{Lost, file_name};
use super::shared::lock;
use crate::env::{DiskFile, Env};

impl<E: Env> Wal<E> {
    /// The entries whose payloads are damaged. They cannot be read until [`mend`](Self::mend) has restored
    /// them.
    pub fn lost(&self) -> Vec<Lost> {
        let is_there = |lost: &Lost| lock(&self.shared.group(lost.group).index).has(lost.log_id, &lost.place);
        let mut all = lock(&self.shared.lost);
        all.retain(is_there);
        all.clone()
    }

    /// Overwrites the damaged payload of `lost` with an intact copy, after verifying its checksum, and syncs the file.
    pub async fn mend(&self, lost: &Lost, payload: &Bytes) -> io::Result<()> {
        let place = &lost.place;
        let computed = crc32c::crc32c(payload);
        if payload.len() as u64 != u64::from(place.length) || computed != place.crc {
            let found = format!("{} bytes with checksum {computed:#010x}", payload.len());
            let expected = format!("{} bytes with {:#010x}", place.length, place.crc);
            let what = format!("mend entry {} of group {}: {found}, expected {expected}", lost.log_id, lost.group);
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        let file = lock(&self.shared.files).get(&place.generation).cloned();
        let gone = || io::Error::new(io::ErrorKind::NotFound, format!("{} is not in use", file_name(place.generation)));
        let file = file.ok_or_else(gone)?;
        overwrite_and_sync(&file, place.offset.into(), payload).await?;
        lock(&self.shared.lost).retain(|other| other != lost);
        Ok(())
    }
}

/// Overwrites the bytes at `offset` with `right`, and syncs the file. The affected sectors are read and written whole.
pub(super) async fn overwrite_and_sync<F: DiskFile>(file: &F, offset: u64, right: &[u8]) -> io::Result<()> {
    let (first, end) = (offset / ALIGN * ALIGN, offset + right.len() as u64);
    let mut sectors = BytesMut::from(&file.read_at(first, (align_up(end) - first) as usize).await?[..]);
    sectors[(offset - first) as usize..(end - first) as usize].copy_from_slice(right);
    file.write_at_sync(first, vec![sectors.freeze()]).await
}
