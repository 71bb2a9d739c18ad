//! A room of a backup: its state, and its entries one after another.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use prost::Message;
use unibus_client::e2e::SavedKeys;
use unibus_machine::key::{Key, ordinal, range_of_room};
use unibus_machine::{Machine, MemoryRows, Rows};
use unibus_proto::backup::{BackupDir, BackupError, cluster_of};
use unibus_proto::delivery::expires_ms;
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::file_hash::FileSum;
use unibus_proto::id::{GroupId, RoomId};
use unibus_proto::peer::{SnapshotManifest, SnapshotSegment};
use unibus_proto::row::{DirectoryRow, MemberRow, RoomIdsRow, RoomRow, SubjectRow};
use unibus_proto::stored::footer::{Summary, TRAILER_BYTES};
use unibus_proto::stored::{FileOwner, manifest, rows, segment};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{BackupRecord, Delivery, RoomMember, SavedConsumer, StateEntry, delivery::Entry};

use super::REPORT;
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, bytes};

/// Bytes per read.
const PIECE_BYTES: u64 = 1 << 20;
/// Rooms that an error lists.
const LISTED_MAX: usize = 10;

/// A room of a backup. The files with its entries were verified when it was opened.
pub struct SavedRoom {
    /// The room's id.
    pub id: RoomId,
    /// Its state when the backup was taken.
    pub row: RoomRow,
    /// Its keyrings.
    pub keys: Arc<SavedKeys>,
    /// Its members by handle, as the nodes had recorded them.
    pub members: Vec<RoomMember>,
    /// Its keys, locks and schedules.
    pub state: Vec<StateEntry>,
    /// The consumers of all users.
    pub consumers: Vec<SavedConsumer>,
    /// Number of message ids that it remembered.
    pub message_ids: u64,
    /// The erased messages whose content the backup may still have.
    erasing: BTreeSet<u64>,
    owner: FileOwner,
    files: Vec<SavedFile>,
}

/// A segment file with entries of the room.
struct SavedFile {
    path: PathBuf,
    segment: u64,
    /// Size of header and records.
    end: u64,
}

impl SavedRoom {
    /// Finds a room in the backup `name`, or else in the newest one of the folder.
    pub fn open(dir: &Path, name: Option<&str>, subject: &Subject, out: Output) -> Result<Self> {
        let backups = BackupDir::open(dir);
        let (name, record) = backups.load(name)?;
        let level = record.source.as_ref().map_or(0, |source| source.feature_level);
        if level > FEATURE_LEVEL {
            let why = format!(
                "backup {name} was made by a newer version of unibus: it has feature level {level}, but this \
                 unibusctl supports at most level {FEATURE_LEVEL}"
            );
            return Err(
                Failure::local(why).remedy("use the unibusctl version that matches the cluster that was backed up")
            );
        }
        let snapshot = |group| Snapshot::open(&backups, dir.join(&name), &record, group);

        let meta = snapshot(GroupId(0))?;
        let Some(found) = meta.row::<SubjectRow>(&Key::Subject(subject.as_str()))? else {
            return Err(absent(subject, &name, &meta.subjects()?));
        };
        let id = RoomId::from_bytes(&found.room_id).map_err(|error| Failure::local(error.to_string()))?;
        let shard = meta.row::<DirectoryRow>(&Key::Directory(id))?.unwrap_or_default().shard;
        let shard = snapshot(GroupId(shard))?;
        let row = shard.row::<RoomRow>(&Key::Room(id))?;
        let row = row.ok_or_else(|| {
            Failure::local(format!("backup {name}: room {subject} was still being created when the backup was taken"))
        })?;
        let files = shard.files_of(id, out)?;
        let mut keys = SavedKeys::new(id);
        for first in keys.first_rows() {
            shard.rows_from(&first, |key, value| key[0] == first[0] && keys.insert(key, value))?;
        }
        let members = shard.members(id)?;
        let state = shard.state(id)?;
        let consumers = shard.consumers(id)?;
        let message_ids = shard.row::<RoomIdsRow>(&Key::RoomIds(id))?.map_or(0, |ids| ids.count);
        let erasing = shard.erasing(id)?;
        Ok(Self {
            id,
            row,
            keys: keys.into(),
            members,
            state,
            consumers,
            message_ids,
            erasing,
            owner: shard.owner,
            files,
        })
    }

    /// Its entries, from the oldest one that was kept, without messages that were erased or had a time to live: they were to
    /// be gone.
    pub fn entries(&self) -> Entries<'_> {
        Entries { room: self, files: self.files.iter(), reading: None, next: self.row.floor, skipped: 0, erased: 0 }
    }
}

fn absent(subject: &Subject, name: &str, there: &[String]) -> Failure {
    let near = |room: &&String| room.split('.').next() == subject.as_str().split('.').next();
    let (near, others): (Vec<_>, Vec<_>) = there.iter().partition(near);
    let listed: Vec<&str> = near.into_iter().chain(others).take(LISTED_MAX).map(String::as_str).collect();
    let more = if there.len() > listed.len() { ", ..." } else { "" };
    let rooms = there.len();
    Failure::local(format!(
        "backup {name}: found no room {subject} in this backup; its {rooms} rooms are: {}{more}",
        listed.join(", ")
    ))
    .remedy(
        "an older backup may contain the room: list them with `unibusctl backup list DIR`, and select one with --at",
    )
}

/// The snapshot of a group in a backup.
struct Snapshot<'a> {
    backups: &'a BackupDir,
    owner: FileOwner,
    manifest: SnapshotManifest,
}

impl<'a> Snapshot<'a> {
    fn open(backups: &'a BackupDir, path: PathBuf, record: &BackupRecord, group: GroupId) -> Result<Self> {
        let owner = FileOwner { cluster: cluster_of(record), group };
        let saved = record.groups.iter().find(|saved| saved.group == group.0);
        let saved = saved.ok_or_else(|| damaged(&path, format!("no snapshot of {group}"), "one of each group"))?;
        let manifest = manifest::decode(owner, &saved.manifest);
        let manifest = manifest.map_err(|found| damaged(&path, found, "the manifest of a snapshot"))?;
        Ok(Self { backups, owner, manifest })
    }

    /// Decodes the row of a key.
    fn row<M: Message + Default>(&self, key: &Key<'_>) -> Result<Option<M>> {
        let (key, mut found) = (key.encode(), None);
        self.rows_from(&key, |at, value| {
            found = (*at == key).then(|| value.clone());
            false
        })?;
        found.map(M::decode).transpose().map_err(|error| Failure::local(error.to_string()))
    }

    /// The members of a room.
    fn members(&self, room: RoomId) -> Result<Vec<RoomMember>> {
        let mut members = Vec::new();
        self.rows_from(&Key::Member(room, "").encode(), |key, value| match Key::parse(key) {
            Some(Key::Member(of, user)) if of == room => {
                members.extend(MemberRow::decode(value.clone()).map(|row| RoomMember {
                    user: user.into(),
                    role: row.role,
                    key_fingerprint: row.key_fingerprint,
                    ..RoomMember::default()
                }));
                true
            }
            _ => false,
        })?;
        Ok(members)
    }

    /// The rows of one kind that belong to a room.
    fn rows_of(&self, kind: u8, room: RoomId) -> Result<Vec<(Bytes, Bytes)>> {
        let (from, to) = range_of_room(kind, room);
        let mut found = Vec::new();
        self.rows_from(&from, |key, value| {
            let belongs = key[..] < to[..];
            found.extend(belongs.then(|| (key.clone(), value.clone())));
            belongs
        })?;
        Ok(found)
    }

    /// The keys, locks and schedules of a room.
    fn state(&self, room: RoomId) -> Result<Vec<StateEntry>> {
        let decode =
            |(_, value): (Bytes, Bytes)| StateEntry::decode(value).map_err(|error| Failure::local(error.to_string()));
        self.rows_of(ordinal::ENTRY, room)?.into_iter().map(decode).collect()
    }

    /// The consumers of a room.
    fn consumers(&self, room: RoomId) -> Result<Vec<SavedConsumer>> {
        let mut machine = Machine::new(self.owner.group, self.owner.cluster, MemoryRows::default());
        for kind in [ordinal::CONSUMER, ordinal::SET_ASIDE, ordinal::OVERFLOW] {
            self.rows_of(kind, room)?.into_iter().for_each(|(key, value)| machine.rows_mut().put(key.to_vec(), value));
        }
        machine.saved_consumers(room).map_err(|why| Failure::local(why).remedy("use another backup"))
    }

    /// The sequences of a room's erased messages that were not wiped yet.
    fn erasing(&self, room: RoomId) -> Result<BTreeSet<u64>> {
        let mut sequences = BTreeSet::new();
        self.rows_from(&Key::Erasing(room, 0).encode(), |key, _| match Key::parse(key) {
            Some(Key::Erasing(of, sequence)) if of == room => sequences.insert(sequence),
            _ => false,
        })?;
        Ok(sequences)
    }

    /// The subjects of all rooms.
    fn subjects(&self) -> Result<Vec<String>> {
        let mut subjects = Vec::new();
        self.rows_from(&Key::Subject("").encode(), |key, _| match Key::parse(key) {
            Some(Key::Subject(subject)) => {
                subjects.push(subject.to_owned());
                true
            }
            _ => false,
        })?;
        Ok(subjects)
    }

    /// Visits the rows from a key on until `visit` returns false. Each file is verified first.
    fn rows_from(&self, key: &[u8], mut visit: impl FnMut(&Bytes, &Bytes) -> bool) -> Result<()> {
        let files = &self.manifest.rows;
        let first = files.partition_point(|file| *file.first_key <= *key).saturating_sub(1);
        for file in &files[first.min(files.len())..] {
            let sum = sum_of(file.length, &file.hash)?;
            let path = self.backups.path(sum);
            self.backups.verify(sum)?;
            let whole = Bytes::from(fs::read(&path)?);
            let (head, mut at) = (&whole[..rows::HEADER_BYTES.min(whole.len())], rows::HEADER_BYTES);
            rows::check_header(self.owner, head).map_err(|found| damaged(&path, found, "rows of this group"))?;
            while at < whole.len() {
                let block = rows::decode(self.owner, at as u64, &whole.slice(at..));
                let block = block.and_then(|block| block.ok_or_else(|| "a block that is cut off".into()));
                let (page, size) = block.map_err(|found| damaged(&path, found, "a block of rows"))?;
                if !page.iter().filter(|(at, _)| **at >= *key).all(|(key, value)| visit(key, value)) {
                    return Ok(());
                }
                at += size;
            }
        }
        Ok(())
    }

    /// Finds and verifies the segment files with entries of a room.
    fn files_of(&self, room: RoomId, out: Output) -> Result<Vec<SavedFile>> {
        let mut found = Vec::new();
        for file in &self.manifest.segments {
            let sum = sum_of(file.length, &file.hash)?;
            if !self.backups.has(sum) {
                // Says what is wrong with it.
                self.backups.verify(sum)?;
            }
            let path = self.backups.path(sum);
            let end = self.records_end(file, &path, room)?;
            found.extend(end.map(|end| (sum, SavedFile { path, segment: file.id, end })));
        }
        let total: u64 = found.iter().map(|(sum, _)| sum.length).sum();
        let (mut reported, mut read) = (Instant::now(), 0);
        for (sum, _) in &found {
            self.backups.verify(*sum)?;
            read += sum.length;
            if reported.elapsed() > REPORT {
                reported = Instant::now();
                out.hint(format!("{} of {} with its messages were verified", bytes(read), bytes(total)));
            }
        }
        Ok(found.into_iter().map(|(_, file)| file).collect())
    }

    /// Returns where the records of a segment file end, if it may have some of the room. The file that was open when
    /// the backup was taken has no footer to tell.
    fn records_end(&self, file: &SnapshotSegment, path: &Path, room: RoomId) -> Result<Option<u64>> {
        if !file.sealed {
            return Ok(Some(file.length));
        }
        let (owner, segment) = (self.owner, file.id);
        let wrong = |found| damaged(path, found, "the footer of a segment");
        let opened = File::open(path)?;
        let read = |range: std::ops::Range<u64>| -> Result<Vec<u8>> {
            let mut part = vec![0; (range.end - range.start) as usize];
            opened.read_exact_at(&mut part, range.start)?;
            Ok(part)
        };
        let trailer = read(file.length.saturating_sub(TRAILER_BYTES)..file.length)?;
        let at = Summary::find(file.length, &trailer).map_err(wrong)?;
        let summary = Summary::decode(owner, segment, at.start, &read(at.clone())?).map_err(wrong)?;
        let Some(page) = summary.page_of(room) else { return Ok(None) };
        let at = summary.page(page);
        let page = Summary::decode_page(owner, segment, at.start, &read(at.clone())?).map_err(wrong)?;
        Ok(page.iter().any(|entry| entry.room == room).then_some(summary.data_bytes))
    }
}

/// The entries of a room, ascending by sequence. Reads the files piece by piece.
pub struct Entries<'a> {
    room: &'a SavedRoom,
    files: std::slice::Iter<'a, SavedFile>,
    reading: Option<Reading<'a>>,
    /// Sequence of the next entry.
    next: u64,
    skipped: u64,
    erased: u64,
}

/// The file that is being read.
struct Reading<'a> {
    from: &'a SavedFile,
    file: File,
    /// Bytes that were read and not decoded yet; they begin at offset `at`.
    rest: Bytes,
    at: u64,
}

impl Iterator for Entries<'_> {
    type Item = Result<Delivery>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read_next().transpose()
    }
}

impl Entries<'_> {
    /// Number of messages that were left out so far because they have a time to live.
    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    /// Number of messages that were left out so far because they were erased.
    pub fn erased(&self) -> u64 {
        self.erased
    }

    fn read_next(&mut self) -> Result<Option<Delivery>> {
        let (owner, id, floor) = (self.room.owner, self.room.id, self.room.row.floor);
        loop {
            let Some(reading) = &mut self.reading else {
                let Some(from) = self.files.next() else { return self.end() };
                let (file, at) = (File::open(&from.path)?, segment::HEADER_BYTES);
                self.reading = Some(Reading { from, file, rest: Bytes::new(), at });
                continue;
            };
            let record = owner.decode_record(reading.from.segment, reading.at, &reading.rest);
            let Some(record) = record.map_err(|found| damaged(&reading.from.path, found, "a record"))? else {
                if !reading.more()? {
                    self.reading = None;
                }
                continue;
            };
            reading.at += record.size;
            reading.rest = reading.rest.slice(record.size as usize..);
            let sequence = record.delivery.sequence.0;
            if record.room != id || sequence < floor {
                continue;
            }
            if sequence != self.next {
                let (found, expected) = (format!("sequence {sequence}"), format!("sequence {}", self.next));
                return Err(damaged(&reading.from.path, found, &expected));
            }
            self.next += 1;
            let expires = expires_ms(&record.delivery.bytes) > 0;
            let delivery = Delivery::decode(record.delivery.bytes);
            let delivery = delivery.map_err(|error| damaged(&reading.from.path, error.to_string(), "an entry"))?;
            // A wipe leaves a part without content in place of a message. The parts of a file are never empty.
            let is_wiped = matches!(&delivery.entry, Some(Entry::Part(part)) if part.body.is_empty());
            if self.room.erasing.contains(&sequence) || (is_wiped && !expires) {
                self.erased += 1;
            } else if expires {
                self.skipped += u64::from(is_wiped || matches!(delivery.entry, Some(Entry::Message(_))));
            } else {
                return Ok(Some(delivery));
            }
        }
    }

    /// Checks that the last entry was read.
    fn end(&mut self) -> Result<Option<Delivery>> {
        let (found, expected) = (self.next, self.room.row.next_sequence);
        match found == expected {
            true => Ok(None),
            false => Err(Failure::local(format!(
                "the backup of room {} is inconsistent: its entries end before sequence {found}, but should end \
                 before sequence {expected}; use another backup",
                self.room.row.subject
            ))),
        }
    }
}

impl Reading<'_> {
    /// Reads the next piece; returns whether there was one.
    fn more(&mut self) -> Result<bool> {
        let from = self.at + self.rest.len() as u64;
        let piece = PIECE_BYTES.min(self.from.end.saturating_sub(from)) as usize;
        if piece == 0 {
            return match self.rest.is_empty() {
                true => Ok(false),
                false => Err(damaged(&self.from.path, "a record that is cut off".into(), "a whole one")),
            };
        }
        let mut joined = BytesMut::zeroed(self.rest.len() + piece);
        joined[..self.rest.len()].copy_from_slice(&self.rest);
        self.file.read_exact_at(&mut joined[self.rest.len()..], from)?;
        self.rest = joined.freeze();
        Ok(true)
    }
}

fn sum_of(length: u64, hash: &[u8]) -> Result<FileSum> {
    let hash = hash.try_into().map_err(|_| Failure::local(format!("a hash of {} bytes, expected 32", hash.len())))?;
    Ok(FileSum { length, hash })
}

fn damaged(path: &Path, found: String, expected: &str) -> Failure {
    BackupError::Damaged { path: path.into(), found, expected: expected.into() }.into()
}
