//! Keeps the large values of a sled tree's rows of message ids in a plain file, and leaves only their places to sled.
//!
//! These rows can amount to gigabytes. sled would store them at twice their size, read eight of them to return one, and
//! cache thousands of such pages whatever its setting.
//!
//! The file has no structure, since sled's places say which bytes are in use, and the tables checksum each value. A value
//! is never overwritten, and its space is used again only after the next sync. After a crash, every place that sled has
//! kept therefore holds its value, or belongs to a row that the checkpoint file writes again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bytes::{Buf, Bytes};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use unibus_machine::key::ordinal;

/// The kinds of rows whose values may be in the file. sled holds a *stub* for each of them.
pub(super) const KINDS: RangeInclusive<u8> = ordinal::ID_CHUNK..=ordinal::ID_INDEX;
const FILE_NAME: &str = "values";
/// Size up to which a value stays in sled, so that a tree with few ids needs no file.
const INLINE_BYTES_MAX: usize = 128;
/// First byte of a stub that continues with the value.
const INLINE: u8 = 0;
/// First byte of a stub that continues with an offset of 8 bytes and a length of 4.
const IN_FILE: u8 = 1;

/// Returns whether sled holds a stub in place of the value of `key`.
pub(crate) fn has_stub(key: &[u8]) -> bool {
    key.first().is_some_and(|kind| KINDS.contains(kind))
}

/// A range of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Extent {
    offset: u64,
    length: u64,
}

impl Extent {
    fn end(self) -> u64 {
        self.offset.saturating_add(self.length)
    }

    /// Returns the place that a stub names, or `None` if the stub contains its value.
    fn of_stub(stub: &[u8]) -> io::Result<Option<Self>> {
        match stub {
            [INLINE, ..] => Ok(None),
            [IN_FILE, place @ ..] if place.len() == size_of::<u64>() + size_of::<u32>() => {
                let mut place = place;
                Ok(Some(Self { offset: place.get_u64(), length: place.get_u32().into() }))
            }
            _ => Err(damage_error(format!("found the malformed stub {stub:02x?}"))),
        }
    }
}

fn damage_error(found: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("file `{FILE_NAME}`: {found}"))
}

pub(super) struct ValueFile {
    path: PathBuf,
    /// Set once the file exists.
    file: OnceLock<File>,
    space: Mutex<Space>,
    /// Held by each reader from before it gets a stub until it has read the value.
    readers: RwLock<()>,
}

impl ValueFile {
    /// Opens the file of the tree in `dir`, given all stubs of that tree.
    pub(super) fn open(dir: &Path, stubs: impl Iterator<Item = io::Result<impl AsRef<[u8]>>>) -> io::Result<Self> {
        let mut used = Vec::new();
        for stub in stubs {
            used.extend(Extent::of_stub(stub?.as_ref())?);
        }
        let space = Mutex::new(Space::around(used)?);
        let values = Self { path: dir.join(FILE_NAME), file: OnceLock::new(), space, readers: RwLock::default() };
        if values.path.try_exists()? {
            values.open_or_create()?;
        }
        Ok(values)
    }

    fn open_or_create(&self) -> io::Result<&File> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&self.path)?;
        Ok(self.file.get_or_init(|| file))
    }

    /// Keeps the values of all stubs that are read from now on in place, until the guard is dropped.
    pub(super) fn pin(&self) -> RwLockReadGuard<'_, ()> {
        self.readers.read()
    }

    /// Returns the value of a stub.
    pub(super) fn read(&self, stub: &[u8]) -> io::Result<Bytes> {
        let Some(extent) = Extent::of_stub(stub)? else { return Ok(Bytes::copy_from_slice(&stub[1..])) };
        let file = self.file.get().ok_or_else(|| damage_error("it is missing".into()))?;
        let mut value = vec![0; extent.length as usize];
        file.read_exact_at(&mut value, extent.offset)?;
        Ok(value.into())
    }

    /// Stores a value, and returns its stub.
    pub(super) fn write(&self, value: &[u8]) -> io::Result<Vec<u8>> {
        if value.len() <= INLINE_BYTES_MAX {
            return Ok([&[INLINE], value].concat());
        }
        let length = u32::try_from(value.len()).map_err(io::Error::other)?;
        let offset = self.space.lock().allocate(length.into());
        self.open_or_create()?.write_all_at(value, offset)?;
        Ok([&[IN_FILE][..], &offset.to_be_bytes(), &length.to_be_bytes()].concat())
    }

    /// Records that sled no longer has a stub.
    pub(super) fn retire(&self, stub: &[u8]) -> io::Result<()> {
        self.space.lock().retired.extend(Extent::of_stub(stub)?);
        Ok(())
    }

    /// Preallocates disk space for `bytes` of values, if the tree has any.
    pub(super) fn reserve(&self, bytes: u64) -> io::Result<()> {
        let end = self.space.lock().end;
        self.file.get().filter(|_| end > 0 && bytes > 0).map_or(Ok(()), |file| crate::os::reserve(file, end, bytes))
    }

    /// Makes the written values durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.get().map_or(Ok(()), File::sync_data)
    }

    /// Frees the space of the retired stubs. Call it only when sled has durably dropped them.
    pub(super) fn free_retired(&self) -> io::Result<()> {
        let Some(file) = self.file.get() else { return Ok(()) };
        drop(self.readers.write());
        let mut space = self.space.lock();
        std::mem::take(&mut space.retired).into_iter().for_each(|extent| space.free(extent));
        if file.metadata()?.len() > space.end { file.set_len(space.end) } else { Ok(()) }
    }
}

/// The unused ranges of the file. No two holes are adjacent, and none reaches the end.
#[derive(Debug, Default, PartialEq)]
struct Space {
    /// The length of each hole, by its offset.
    holes: BTreeMap<u64, u64>,
    /// The same holes, as length and offset.
    by_length: BTreeSet<(u64, u64)>,
    /// The offset after the last value.
    end: u64,
    /// The values that sled has dropped since the last sync.
    retired: Vec<Extent>,
}

impl Space {
    /// Returns the space of a file in which these ranges are used.
    fn around(mut used: Vec<Extent>) -> io::Result<Self> {
        used.sort_unstable();
        let mut space = Self::default();
        for extent in used {
            let overlap = || damage_error(format!("found two values at offset {}", extent.offset));
            let length = extent.offset.checked_sub(space.end).ok_or_else(overlap)?;
            space.add_hole(Extent { offset: space.end, length });
            space.end = extent.end();
        }
        Ok(space)
    }

    /// Takes `length` bytes from the smallest hole that has them, or else from the end. Returns their offset.
    fn allocate(&mut self, length: u64) -> u64 {
        let Some(&(hole_length, offset)) = self.by_length.range((length, 0)..).next() else {
            self.end += length;
            return self.end - length;
        };
        self.take_hole_at(offset);
        self.add_hole(Extent { offset: offset + length, length: hole_length - length });
        offset
    }

    fn free(&mut self, extent: Extent) {
        let before = self.holes.range(..extent.offset).next_back();
        let adjacent = before.filter(|(offset, length)| *offset + *length == extent.offset);
        let offset = adjacent.map_or(extent.offset, |(offset, _)| *offset);
        let length = self.take_hole_at(offset) + extent.length + self.take_hole_at(extent.end());
        if offset + length == self.end { self.end = offset } else { self.add_hole(Extent { offset, length }) }
    }

    fn add_hole(&mut self, Extent { offset, length }: Extent) {
        if length > 0 {
            self.holes.insert(offset, length);
            self.by_length.insert((length, offset));
        }
    }

    /// Removes the hole that begins at `offset`, and returns its length; 0 if there is none.
    fn take_hole_at(&mut self, offset: u64) -> u64 {
        let length = self.holes.remove(&offset).unwrap_or(0);
        self.by_length.remove(&(length, offset));
        length
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_holes_are_always_the_ranges_between_the_values() {
        let mut space = Space::default();
        let mut used = Vec::new();
        for step in 0..5_000_u64 {
            let random = step.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
            if used.len() < 50 || random % 2 == 0 {
                let length = 1 + random % 37;
                used.push(Extent { offset: space.allocate(length), length });
            } else {
                space.free(used.swap_remove(random as usize / 2 % used.len()));
            }
            assert_eq!(space, Space::around(used.clone()).unwrap(), "step {step}");
        }
        used.into_iter().for_each(|extent| space.free(extent));
        assert_eq!(space, Space::default());
    }

    #[test]
    fn overlapping_values_are_damage() {
        let used = vec![Extent { offset: 0, length: 10 }, Extent { offset: 9, length: 10 }];
        assert_eq!(Space::around(used).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
