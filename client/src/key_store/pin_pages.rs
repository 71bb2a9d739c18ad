//! The folder with a device's pins, which the Go SDK reads and writes too. Its format is in `docs/internals/pins.md`.
//!
//! The records lie in pages, each of which is a file that is replaced as a whole. A page that grows too large is split
//! into sixteen by the hashes of its records' names, so a change costs the same however many rooms are pinned.

use std::cell::RefCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

use super::SealedChange;
use super::error::{io_error, is_absent, locked_error, store_error};
use crate::{Error, ErrorCode};

const MAGIC: &[u8] = b"unibus.pins.v1\n";
const LEAF_PAGE: u8 = 0;
const SPLIT_PAGE: u8 = 1;
/// The size above which a page is split. It holds about 50 rooms, and costs little more to write than one block.
pub(super) const PAGE_BYTES_MAX: usize = 32 << 10;
const HEX_DIGITS: &str = "0123456789abcdef";
const LOCK_FILE: &str = "lock";
const DRAFT_FILE: &str = "draft";

/// Splits the name of a record into its kind, and the room, subject or user that owns it.
fn kind_and_owner(record: &str) -> (&str, &str) {
    record.split_once('/').unwrap_or((record, ""))
}

/// Returns the name of the root page for a kind of record, or `None` if such records are no pins.
fn root_of(record: &str) -> Option<&'static str> {
    match kind_and_owner(record).0 {
        "roster" | "accepted" => Some("rooms-"),
        "room" | "signed" | "former" => Some("subjects-"),
        "user" | "compared" | "unproven" | "replaced" | "invited" => Some("users-"),
        "access" | "ended-keys" | "imported" | "root" => Some("device-"),
        _ => None,
    }
}

/// Returns whether the records whose names begin like this belong in the folder of pins.
pub(super) fn is_pin(record: &str) -> bool {
    root_of(record).is_some()
}

/// Returns the digits that follow the root's name in the names of the pages on the way to a record. All records of one
/// owner lie in one page, and so change atomically.
fn path_of(record: &str) -> String {
    hex::encode(digest(&SHA256, kind_and_owner(record).1.as_bytes()))
}

/// Creates the folder and its lock file if needed, and opens that file.
pub(super) fn create_lock(dir: &Path) -> io::Result<File> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    OpenOptions::new().append(true).create(true).mode(0o600).open(dir.join(LOCK_FILE))
}

/// Locks the whole key store until the returned file is dropped. A reader gets `None` if there is no lock file yet.
/// Fails with `OVERLOADED` if another transaction holds the lock.
pub(super) fn try_lock(dir: &Path, is_writing: bool) -> Result<Option<File>, Error> {
    let path = dir.join(LOCK_FILE);
    let file = match if is_writing { create_lock(dir) } else { File::open(&path) } {
        Ok(file) => file,
        Err(error) if !is_writing && is_absent(&error) => return Ok(None),
        Err(error) => return Err(io_error(dir, &error)),
    };
    match if is_writing { file.try_lock() } else { file.try_lock_shared() } {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Err(locked_error(&path)),
        Err(TryLockError::Error(error)) => Err(io_error(dir, &error)),
    }
}

/// Fills the folder `to` with the pages of `from`. Both can share their files, which are replaced and never changed.
pub(super) fn link_pages(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        if name != LOCK_FILE && name != DRAFT_FILE {
            fs::hard_link(from.join(&name), to.join(&name))?;
        }
    }
    sync_dir(to)
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Sealed records by their names.
type Leaf = BTreeMap<String, Vec<u8>>;

enum Page {
    Leaf(Leaf),
    /// The records are in sixteen pages, whose names have one more digit.
    Split,
}

fn encode_page(kind: u8, records: &Leaf) -> Vec<u8> {
    let mut content = [MAGIC, &[kind]].concat();
    for field in records.iter().flat_map(|(name, sealed)| [name.as_bytes(), sealed]) {
        content.extend(u32::try_from(field.len()).expect("a record is short").to_be_bytes());
        content.extend(field);
    }
    let checksum = digest(&SHA256, &content);
    content.extend(checksum.as_ref());
    content
}

/// Returns `None` for a damaged page.
fn decode_page(content: &[u8]) -> Option<Page> {
    fn take_field<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
        let length = u32::from_be_bytes(rest.split_off(..4)?.try_into().ok()?);
        rest.split_off(..length as usize)
    }

    let (covered, checksum) = content.split_last_chunk::<SHA256_OUTPUT_LEN>()?;
    if digest(&SHA256, covered).as_ref() != checksum {
        return None;
    }
    let (&kind, mut rest) = covered.strip_prefix(MAGIC)?.split_first()?;
    if kind != LEAF_PAGE {
        return (kind == SPLIT_PAGE).then_some(Page::Split);
    }
    let mut records = Leaf::new();
    while !rest.is_empty() {
        let name = str::from_utf8(take_field(&mut rest)?).ok()?;
        records.insert(name.into(), take_field(&mut rest)?.into());
    }
    Some(Page::Leaf(records))
}

/// The pages of the folder, as one transaction sees them. The caller holds the lock.
pub(super) struct PinPages<'a> {
    dir: &'a Path,
    read_pages: RefCell<BTreeMap<String, Page>>,
}

impl<'a> PinPages<'a> {
    pub fn new(dir: &'a Path) -> Self {
        Self { dir, read_pages: RefCell::default() }
    }

    pub fn get(&self, record: &str) -> Result<Option<Vec<u8>>, Error> {
        self.with_leaf_of(record, |_, leaf| leaf.get(record).cloned())
    }

    /// Returns the names of the records that begin with `prefix`, which must name their kind. It reads all pages that
    /// may hold that kind.
    pub fn names(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let mut names = Vec::new();
        let mut pages = Vec::from_iter(root_of(prefix).map(String::from));
        while let Some(page) = pages.pop() {
            match self.read_page(&page)? {
                Page::Leaf(leaf) => names.extend(leaf.into_keys().filter(|name| name.starts_with(prefix))),
                Page::Split => pages.extend(HEX_DIGITS.chars().map(|digit| format!("{page}{digit}"))),
            }
        }
        Ok(names)
    }

    /// Writes and syncs changes. After a crash, each page has all of its changes or none.
    pub fn write(&self, changes: Vec<SealedChange>) -> Result<(), Error> {
        let mut changed_pages = BTreeSet::new();
        for (record, sealed) in changes {
            self.with_leaf_of(&record, |page, leaf| {
                let earlier = match sealed {
                    Some(sealed) => leaf.insert(record.clone(), sealed),
                    None => leaf.remove(&record),
                };
                if earlier.is_some() || leaf.contains_key(&record) {
                    changed_pages.insert(page.to_owned());
                }
            })?;
        }

        for (name, page) in self.read_pages.take() {
            if let (Page::Leaf(leaf), true) = (page, changed_pages.contains(&name)) {
                self.write_page(&name, leaf).map_err(|error| io_error(self.dir, &error))?;
            }
        }
        sync_dir(self.dir).map_err(|error| io_error(self.dir, &error))
    }

    /// Calls `visit` with the name and the content of the page in which a record belongs.
    fn with_leaf_of<T>(&self, record: &str, visit: impl FnOnce(&str, &mut Leaf) -> T) -> Result<T, Error> {
        let mut pages = self.read_pages.borrow_mut();
        let mut name = root_of(record).expect("the record is a pin").to_owned();
        for digit in path_of(record).chars() {
            let page = match pages.entry(name.clone()) {
                Entry::Occupied(read) => read.into_mut(),
                Entry::Vacant(unread) => unread.insert(self.read_page(&name)?),
            };
            match page {
                Page::Leaf(leaf) => return Ok(visit(&name, leaf)),
                Page::Split => name.push(digit),
            }
        }
        Err(self.damaged_error(&name))
    }

    fn read_page(&self, name: &str) -> Result<Page, Error> {
        match fs::read(self.dir.join(name)) {
            Ok(content) => decode_page(&content).ok_or_else(|| self.damaged_error(name)),
            // Only a root is written on demand. Any other page exists since its parent was split.
            Err(error) if is_absent(&error) && name.ends_with('-') => Ok(Page::Leaf(Leaf::new())),
            Err(error) if is_absent(&error) => Err(self.damaged_error(name)),
            Err(error) => Err(io_error(self.dir, &error)),
        }
    }

    fn damaged_error(&self, page: &str) -> Error {
        store_error(ErrorCode::Corrupt, self.dir, format!("page {page} of the pins is damaged or missing"))
    }

    /// Replaces a page, and splits it if it is too large. Its parts are durable before it points to them, so a crash
    /// leaves either the old records or the new ones.
    fn write_page(&self, name: &str, leaf: Leaf) -> io::Result<()> {
        let content = encode_page(LEAF_PAGE, &leaf);
        let owners = || leaf.keys().map(|record| kind_and_owner(record).1);
        // The records of one owner stay together, whatever their size.
        if content.len() <= PAGE_BYTES_MAX || owners().min() == owners().max() {
            return self.replace_file(name, &content);
        }

        let depth = name.rsplit('-').next().map_or(0, str::len);
        let mut parts: BTreeMap<u8, Leaf> = HEX_DIGITS.bytes().map(|digit| (digit, Leaf::new())).collect();
        for (record, sealed) in leaf {
            parts.entry(path_of(&record).as_bytes()[depth]).or_default().insert(record, sealed);
        }
        for (digit, part) in parts {
            self.write_page(&format!("{name}{}", char::from(digit)), part)?;
        }
        sync_dir(self.dir)?;
        self.replace_file(name, &encode_page(SPLIT_PAGE, &Leaf::new()))
    }

    fn replace_file(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let draft = self.dir.join(DRAFT_FILE);
        // A writer that was killed may have left its draft.
        drop(fs::remove_file(&draft));
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&draft)?;
        if rustix::process::geteuid().is_root() {
            // The folder's owner must still be able to read a page that root has written.
            drop(fs::metadata(self.dir).and_then(|dir| fchown(&file, Some(dir.uid()), Some(dir.gid()))));
        }
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(&draft, self.dir.join(name))
    }
}
