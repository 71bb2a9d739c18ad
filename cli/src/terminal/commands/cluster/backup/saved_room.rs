//! Reads one room from a backup: its state, and its entries in order.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use prost::{DecodeError, Message};
use unibus_client::Received;
use unibus_host::backup::{BackupDir, BackupError, cluster_of};
use unibus_host::files::Identity;
use unibus_machine::key::{Key, ordinal, range_of_room};
use unibus_machine::{Machine, MemoryRows, RememberedId, effective_role, id_window_ms};
use unibus_proto::delivery::{StoredDelivery, expires_ms};
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::file_hash::FileSum;
use unibus_proto::id::{ConsumerName, DeviceId, GroupId, Handle, InvalidId, ProducerId, RoomId};
use unibus_proto::limits::PRODUCER_LIFETIME;
use unibus_proto::peer::{SnapshotManifest, SnapshotSegment};
use unibus_proto::position::Sequence;
use unibus_proto::row::{DirectoryRow, KeyringRow, MemberRow, ProducerRow, RoomRow, RosterRow, SpanRow, SubjectRow};
use unibus_proto::stored::footer::{Summary, TRAILER_BYTES};
use unibus_proto::stored::{FileOwner, manifest, rows, segment};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    BackupRecord, Delivery, Keyring, RoomMember, RosterEntry, RosterEvent, SavedConsumer, StateEntry, StateKind,
    StoredMessage, delivery::Entry,
};

use super::PROGRESS_INTERVAL;
use super::ids::SavedIds;
use super::offline::BackupContents;
use crate::base::exit::{Failure, Result};
use crate::base::input::{FILE_BYTES_MAX, read_file};
use crate::base::output::{Output, bytes};

/// Number of bytes that are read from a segment file at a time.
const READ_CHUNK_BYTES: u64 = 1 << 20;
/// Maximum number of rooms that the error for a missing room lists.
const LISTED_ROOMS_MAX: usize = 10;

/// A room as a backup has stored it. Opening it verifies the files that hold its entries.
pub struct SavedRoom {
    /// The room's id.
    pub id: RoomId,
    /// The room's stored record, with its policy and sequences, at the time of the backup.
    pub row: RoomRow,
    /// The room's members as the nodes had recorded them, sorted by handle. One whom the opening of a restored cluster
    /// had barred has no role.
    pub members: Vec<RoomMember>,
    /// The room's keys, locks and schedules.
    pub state: Vec<StateEntry>,
    /// The room's consumers, whichever user owns them.
    pub consumers: Vec<SavedConsumer>,
    /// The users and names of the consumers that were removed from the room although their filters select it.
    pub removed_consumers: Vec<(Handle, ConsumerName)>,
    /// The events of the room's roster with their sequences, oldest first. They are not verified.
    pub roster: Vec<(u64, RosterEvent)>,
    /// The same events as they were signed.
    pub roster_entries: Vec<RosterEntry>,
    /// The message ids that the room remembered.
    pub ids: SavedIds,
    /// Number of the producers with a chosen name that the room would still remember.
    pub named_producers: u64,
    /// The keyrings of the room's retained messages.
    pub keyrings: Vec<SavedKeyring>,
    /// The cluster's time when the room was opened, in milliseconds since the Unix epoch. It decides what has expired.
    pub now_ms: u64,
    was_ever_queue: bool,
    timeline: Timeline,
}

/// A keyring of a saved room.
pub struct SavedKeyring {
    /// Sequence of its last message.
    pub last_sequence: u64,
    /// The devices for which it was wrapped.
    pub readers: BTreeSet<DeviceId>,
}

/// A message or the part of a file in a saved room.
pub struct SavedEntry {
    pub sequence: u64,
    pub time_ms: u64,
    /// The end of its time to live, in milliseconds since the Unix epoch; 0 = never.
    pub expires_ms: u64,
    pub content: Entry,
}

/// The entries of a saved room, in segment files that were verified.
pub struct Timeline {
    id: RoomId,
    pub row: RoomRow,
    /// Sequences of messages that were erased, but whose bytes the nodes had not yet removed from their files. The
    /// backup may still have their content.
    pub erased_unwiped: BTreeSet<u64>,
    /// The start and end of each range above the floor whose entries are deleted. The files may still have them.
    gaps: BTreeMap<u64, u64>,
    owner: FileOwner,
    files: Vec<SegmentFile>,
}

/// The place of an entry in a [`Timeline`].
#[derive(Clone, Copy)]
pub struct Cursor {
    /// Index of the segment file among those of the room.
    pub file: usize,
    /// Offset of the entry's record in that file, in bytes. The messages of a run share one record.
    pub offset: u64,
    pub sequence: u64,
}

/// A segment file with entries of the room.
struct SegmentFile {
    path: PathBuf,
    segment: u64,
    /// Offset at which the file's records end, in bytes.
    end: u64,
}

impl SavedRoom {
    /// Opens the room `subject` in the backup `name` of the folder `dir`, or in the newest backup if `name` is `None`.
    /// If the room is encrypted or signed, it also returns the contents with which `reader` verifies and decrypts it.
    pub fn open(
        dir: &Path,
        name: Option<&str>,
        subject: &Subject,
        reader: &Identity,
        now_ms: u64,
        out: Output,
    ) -> Result<(Self, Option<BackupContents>)> {
        let backups = BackupDir::open(dir);
        let (name, record) = load_record(&backups, name)?;
        let snapshot = |group| Snapshot::open(&backups, dir.join(&name), &record, group);

        let meta = snapshot(GroupId(0))?;
        let Some(found) = meta.read_row::<SubjectRow>(&Key::Subject(subject.as_str()))? else {
            return Err(room_not_found_error(subject, &name, &meta.read_room_subjects()?));
        };
        let id = RoomId::from_bytes(&found.room_id).map_err(|error| Failure::local(error.to_string()))?;
        let group = meta.read_row::<DirectoryRow>(&Key::Directory(id))?.unwrap_or_default().shard;
        let shard = snapshot(GroupId(group))?;
        let row = shard.read_row::<RoomRow>(&Key::Room(id))?;
        let row = row.ok_or_else(|| {
            Failure::local(format!("backup {name}: room {subject} was still being created when the backup was taken"))
        })?;
        let timeline = shard.read_timeline(id, &row, out)?;
        let load = || BackupContents::load_for_copy(&record, &meta, (group, &shard), (id, row.clone()), reader);
        let contents = row.policy.is_some_and(|policy| policy.encrypt || policy.sign).then(load).transpose()?;
        let roster_entries = shard.read_roster(id)?;
        let roster = decode_roster(&roster_entries)?;
        let saved = Self {
            members: shard.read_members(id)?,
            state: shard.read_state_entries(id)?,
            consumers: shard.read_consumers(id)?,
            removed_consumers: shard.read_removed_consumers(id)?,
            ids: shard.read_ids(id, &row, now_ms)?,
            named_producers: shard.count_named_producers(id, now_ms)?,
            keyrings: shard.read_keyrings(id, row.floor)?,
            was_ever_queue: roster.iter().any(|(_, event)| event.until_acked == Some(true)),
            id,
            row,
            roster,
            roster_entries,
            now_ms,
            timeline,
        };
        Ok((saved, contents))
    }

    pub fn was_ever_queue(&self) -> bool {
        self.was_ever_queue
    }

    /// Iterates over the room's messages and the parts of its files, without those that were erased or have expired.
    pub fn entries(&self) -> LiveEntries<'_> {
        LiveEntries { stored: self.timeline.entries(), now_ms: self.now_ms, erased: 0 }
    }

    /// Converts one of the room's messages with [`to_received`].
    pub fn to_received(&self, sequence: u64, time_ms: u64, message: StoredMessage) -> Result<Received> {
        to_received((self.id, &self.row.subject), sequence, time_ms, message)
    }

    /// Returns whether the room is encrypted, and may still remember ids that were stored readable.
    pub fn has_readable_ids(&self) -> bool {
        let row = &self.row;
        let has_only_readable = row.envelopes_from.is_none() && row.naming_keyring.is_empty();
        row.policy.is_some_and(|policy| policy.encrypt)
            && (has_only_readable || self.now_ms < row.readable_ids_until_ms)
            && self.ids.remembered().next().is_some()
    }

    /// Returns whether the room may still remember ids that were hashed under its naming key. A delayed message keeps its
    /// id in its name for as long as it waits.
    pub fn has_keyed_ids(&self) -> bool {
        let has_schedules = self.state.iter().any(|entry| entry.kind() == StateKind::Schedule);
        self.row.named_ids_ms > self.ids.expired_ms || (self.row.named_ids_ms > 0 && has_schedules)
    }
}

/// Converts a stored message to the form in which a subscription would have received it from a node.
pub fn to_received(
    (room_id, subject): (RoomId, &str),
    sequence: u64,
    time_ms: u64,
    message: StoredMessage,
) -> Result<Received> {
    let invalid = |error: InvalidId| Failure::local(format!("sequence {sequence}: {error}"));
    Ok(Received {
        room_id,
        subject: subject.into(),
        sequence: Sequence(sequence),
        ephemeral: false,
        time_ms,
        user: message.user.into(),
        device: DeviceId::from_bytes(&message.device_id).map_err(invalid)?,
        producer: ProducerId::from_bytes(&message.producer_id).map_err(invalid)?,
        number: message.number,
        headers: message.headers,
        body: message.body,
        loaded_file: None,
        id: Some(message.id).filter(|id| !id.is_empty()),
        seal: Default::default(),
        restores_sender: message.original.is_some_and(|original| original.restores_sender),
    })
}

fn decode_roster(entries: &[RosterEntry]) -> Result<Vec<(u64, RosterEvent)>> {
    let decode = |entry: &RosterEntry| {
        let event = entry.event.clone().unwrap_or_default().decode_unverified();
        Ok((entry.sequence, event.map_err(|error| Failure::local(format!("read the roster: {error}")))?))
    };
    entries.iter().map(decode).collect()
}

impl Timeline {
    /// Returns a reader of the entries, starting at the oldest retained one.
    pub fn entries(&self) -> Entries<'_> {
        let sequence = self.first_stored_from(self.row.floor);
        self.entries_at(Cursor { file: 0, offset: segment::HEADER_BYTES, sequence })
    }

    /// Returns a reader of the entries, starting at one that was read before.
    pub fn entries_at(&self, cursor: Cursor) -> Entries<'_> {
        Entries { room: self, next: cursor, reading: None, unread: Vec::new().into_iter() }
    }

    /// Returns the first sequence at or after `sequence` whose entry is not deleted.
    fn first_stored_from(&self, sequence: u64) -> u64 {
        let gap_end = self.gaps.range(..=sequence).next_back().map_or(0, |(_, end)| *end);
        if gap_end > sequence { self.first_stored_from(gap_end) } else { sequence }
    }
}

/// Returns the name and the record of the backup `name`, or of the newest one. Fails if a newer version has made it.
pub fn load_record(backups: &BackupDir, name: Option<&str>) -> Result<(String, BackupRecord)> {
    let (name, record) = backups.load(name)?;
    let level = record.source.as_ref().map_or(0, |source| source.feature_level);
    if level > FEATURE_LEVEL {
        let why = format!(
            "backup {name} was made by a newer version of unibus: it has feature level {level}, but this \
                 unibusctl supports at most level {FEATURE_LEVEL}"
        );
        return Err(Failure::local(why).remedy("use the unibusctl version that matches the cluster that was backed up"));
    }
    Ok((name, record))
}

fn room_not_found_error(subject: &Subject, name: &str, there: &[String]) -> Failure {
    let near = |room: &&String| room.split('.').next() == subject.as_str().split('.').next();
    let (near, others): (Vec<_>, Vec<_>) = there.iter().partition(near);
    let listed: Vec<&str> = near.into_iter().chain(others).take(LISTED_ROOMS_MAX).map(String::as_str).collect();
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

/// The snapshot of one Raft group in a backup.
pub struct Snapshot<'a> {
    backups: &'a BackupDir,
    owner: FileOwner,
    manifest: SnapshotManifest,
    /// The files whose hashes were checked already.
    verified: RefCell<BTreeSet<FileSum>>,
}

impl<'a> Snapshot<'a> {
    /// Opens the snapshot of `group`. `path` names the backup in errors.
    pub fn open(backups: &'a BackupDir, path: PathBuf, record: &BackupRecord, group: GroupId) -> Result<Self> {
        let owner = FileOwner { cluster: cluster_of(record), group };
        let saved = record.groups.iter().find(|saved| saved.group == group.0);
        let saved =
            saved.ok_or_else(|| damaged_file_error(&path, format!("no snapshot of {group}"), "one of each group"))?;
        let manifest = manifest::decode(owner, &saved.manifest);
        let manifest = manifest.map_err(|found| damaged_file_error(&path, found, "the manifest of a snapshot"))?;
        Ok(Self { backups, owner, manifest, verified: RefCell::default() })
    }

    /// Returns a machine that has the rows which `is_needed` accepts by their keys and values.
    pub fn load_rows(&self, is_needed: impl Fn(&[u8], &Bytes) -> bool) -> Result<Machine> {
        let mut machine = Machine::new(self.owner.group, self.owner.cluster, MemoryRows::default());
        self.visit_rows_from(&[], |key, value| {
            if is_needed(&key[..], value) {
                // A slice would keep its whole file in memory.
                machine.rows_mut().put(key.to_vec(), Bytes::copy_from_slice(value));
            }
            true
        })?;
        Ok(machine)
    }

    /// Finds and verifies the files with the entries of the room `id`.
    pub fn read_timeline(&self, id: RoomId, row: &RoomRow, out: Output) -> Result<Timeline> {
        let files = self.find_segment_files(id, out)?;
        let erased_unwiped = self.read_erased_sequences(id)?;
        let gaps = self.read_gaps(id, row)?;
        Ok(Timeline { id, row: row.clone(), erased_unwiped, gaps, owner: self.owner, files })
    }

    fn verify_once(&self, sum: FileSum) -> Result<()> {
        if !self.verified.borrow().contains(&sum) {
            self.backups.verify(sum)?;
            self.verified.borrow_mut().insert(sum);
        }
        Ok(())
    }

    /// Reads and decodes the row stored under `key`. Returns `None` if there is none.
    fn read_row<M: Message + Default>(&self, key: &Key<'_>) -> Result<Option<M>> {
        let (key, mut found) = (key.encode(), None);
        self.visit_rows_from(&key, |at, value| {
            found = (*at == key).then(|| value.clone());
            false
        })?;
        found.map(M::decode).transpose().map_err(|error| Failure::local(error.to_string()))
    }

    /// Reads the members of `room` from the snapshot, with their roles and key fingerprints.
    fn read_members(&self, room: RoomId) -> Result<Vec<RoomMember>> {
        let mut members = Vec::new();
        self.visit_rows_from(&Key::Member(room, "").encode(), |key, value| match Key::parse(key) {
            Some(Key::Member(of, user)) if of == room => {
                members.extend(MemberRow::decode(value.clone()).map(|row| RoomMember {
                    user: user.into(),
                    role: effective_role(&row).unwrap_or_default().into(),
                    key_fingerprint: row.key_fingerprint,
                    ..RoomMember::default()
                }));
                true
            }
            _ => false,
        })?;
        Ok(members)
    }

    /// Reads all of the snapshot's key-value rows that have the type `kind` and belong to `room`.
    fn read_room_rows(&self, kind: u8, room: RoomId) -> Result<Vec<(Bytes, Bytes)>> {
        let (from, to) = range_of_room(kind, room);
        let mut found = Vec::new();
        self.visit_rows_from(&from, |key, value| {
            let belongs = key[..] < to[..];
            found.extend(belongs.then(|| (key.clone(), value.clone())));
            belongs
        })?;
        Ok(found)
    }

    /// Like [`read_room_rows`](Self::read_room_rows), and decodes the values.
    fn decode_room_rows<M: Message + Default>(&self, kind: u8, room: RoomId) -> Result<Vec<(Bytes, M)>> {
        let decode = |(key, value)| Ok((key, M::decode(value).map_err(|error| Failure::local(error.to_string()))?));
        self.read_room_rows(kind, room)?.into_iter().map(decode).collect()
    }

    fn read_roster(&self, room: RoomId) -> Result<Vec<RosterEntry>> {
        let rows = self.decode_room_rows::<RosterRow>(ordinal::ROSTER, room)?;
        Ok(rows.into_iter().map(|(_, row)| row.entry.unwrap_or_default()).collect())
    }

    /// Reads the message ids of the room `id`, whose id window decides which of them count at `now_ms`.
    fn read_ids(&self, id: RoomId, room: &RoomRow, now_ms: u64) -> Result<SavedIds> {
        let machine = self.load_room_rows(&RememberedId::ROW_KINDS, id)?;
        Ok(SavedIds { machine, room: id, expired_ms: now_ms.saturating_sub(id_window_ms(room)) })
    }

    /// Returns a machine that has the rows of `room` that are of these `kinds`.
    fn load_room_rows(&self, kinds: &[u8], room: RoomId) -> Result<Machine> {
        let mut machine = Machine::new(self.owner.group, self.owner.cluster, MemoryRows::default());
        for kind in kinds {
            for (key, value) in self.read_room_rows(*kind, room)? {
                machine.rows_mut().put(key.to_vec(), value);
            }
        }
        Ok(machine)
    }

    /// Counts the producers that are remembered for the default time, which clients leave to those with a chosen name.
    fn count_named_producers(&self, room: RoomId, now_ms: u64) -> Result<u64> {
        let is_named = |row: &ProducerRow| {
            row.kept_ms == 0 && now_ms.saturating_sub(row.used_ms) < PRODUCER_LIFETIME.as_millis() as u64
        };
        Ok(self.decode_room_rows(ordinal::PRODUCER, room)?.iter().filter(|(_, row)| is_named(row)).count() as u64)
    }

    /// Reads the keyrings that seal messages at or above `floor`, and no state.
    fn read_keyrings(&self, room: RoomId, floor: u64) -> Result<Vec<SavedKeyring>> {
        let mut keyrings = BTreeMap::new();
        for (_, row) in self.decode_room_rows::<KeyringRow>(ordinal::KEYRING, room)? {
            let signed = row.keyring.unwrap_or_default();
            let terms = signed.decode_unverified::<Keyring>().ok().and_then(|keyring| keyring.terms);
            if row.end_sequence > floor && terms.is_some_and(|terms| !terms.is_for_state) {
                let keyring = SavedKeyring { last_sequence: row.end_sequence - 1, readers: BTreeSet::new() };
                keyrings.insert(signed.payload_hash(), keyring);
            }
        }
        for (key, _) in self.read_room_rows(ordinal::WRAP, room)? {
            if let Some(Key::Wrap(_, id, reader, _)) = Key::parse(&key)
                && let Some(keyring) = keyrings.get_mut(&id)
            {
                keyring.readers.insert(reader);
            }
        }
        Ok(keyrings.into_values().collect())
    }

    /// Reads the keys, locks and schedules of `room` from the snapshot, without decrypting them.
    fn read_state_entries(&self, room: RoomId) -> Result<Vec<StateEntry>> {
        Ok(self.decode_room_rows(ordinal::ENTRY, room)?.into_iter().map(|(_, entry)| entry).collect())
    }

    /// Reads the consumers of `room` from the snapshot, with their positions and unfinished jobs.
    fn read_consumers(&self, room: RoomId) -> Result<Vec<SavedConsumer>> {
        let machine = self.load_room_rows(&[ordinal::CONSUMER, ordinal::SET_ASIDE, ordinal::OVERFLOW], room)?;
        machine.saved_consumers(room).map_err(|why| Failure::local(why).remedy("use another backup"))
    }

    /// Reads the users and names of the consumers that their filters must not create in `room`.
    fn read_removed_consumers(&self, room: RoomId) -> Result<Vec<(Handle, ConsumerName)>> {
        let invalid = |error: InvalidId| Failure::local(format!("read the removed consumers: {error}"));
        let mut removed = Vec::new();
        for (key, _) in self.read_room_rows(ordinal::LEFT_OUT, room)? {
            if let Some(Key::LeftOut(_, user, name)) = Key::parse(&key) {
                let user = user.parse::<Handle>().map_err(invalid)?;
                let name = name.parse::<ConsumerName>().map_err(invalid)?;
                removed.push((user, name));
            }
        }
        Ok(removed)
    }

    /// Returns the sequences of the room's messages that were erased, but whose bytes were not yet removed from the
    /// files.
    fn read_erased_sequences(&self, room: RoomId) -> Result<BTreeSet<u64>> {
        let mut sequences = BTreeSet::new();
        self.visit_rows_from(&Key::Erasing(room, 0).encode(), |key, _| match Key::parse(key) {
            Some(Key::Erasing(of, sequence)) if of == room => sequences.insert(sequence),
            _ => false,
        })?;
        Ok(sequences)
    }

    /// Returns the start and end of each of the room's deleted ranges above its floor.
    fn read_gaps(&self, id: RoomId, room: &RoomRow) -> Result<BTreeMap<u64, u64>> {
        let mut spans: Vec<_> = room.oldest.iter().chain(&room.newest).cloned().collect();
        for (_, value) in self.read_room_rows(ordinal::SPAN, id)? {
            spans.push(SpanRow::decode(value).map_err(|error| Failure::local(error.to_string()))?);
        }
        let gaps = spans.iter().filter(|span| span.is_deleted);
        Ok(gaps.map(|gap| (gap.first_sequence, gap.first_sequence + gap.count)).collect())
    }

    /// Returns the names of all rooms that this snapshot of the metadata group lists.
    fn read_room_subjects(&self) -> Result<Vec<String>> {
        let mut subjects = Vec::new();
        self.visit_rows_from(&Key::Subject("").encode(), |key, _| match Key::parse(key) {
            Some(Key::Subject(subject)) => {
                subjects.push(subject.to_owned());
                true
            }
            _ => false,
        })?;
        Ok(subjects)
    }

    /// Calls `visit` for each row in key order, starting at `key`, until it returns false. Each file is verified before
    /// it is read.
    fn visit_rows_from(&self, key: &[u8], mut visit: impl FnMut(&Bytes, &Bytes) -> bool) -> Result<()> {
        let files = &self.manifest.rows;
        let first = files.partition_point(|file| *file.first_key <= *key).saturating_sub(1);
        for file in &files[first.min(files.len())..] {
            let sum = parse_file_sum(file.length, &file.hash)?;
            let path = self.backups.path(sum);
            self.verify_once(sum)?;
            let whole = Bytes::from(read_file(&path, FILE_BYTES_MAX)?);
            let (head, mut at) = (&whole[..rows::HEADER_BYTES.min(whole.len())], rows::HEADER_BYTES);
            rows::check_header(self.owner, head)
                .map_err(|found| damaged_file_error(&path, found, "rows of this group"))?;
            while at < whole.len() {
                let block = rows::decode(self.owner, at as u64, &whole.slice(at..));
                let block = block.and_then(|block| block.ok_or_else(|| "a block that is cut off".into()));
                let (page, size) = block.map_err(|found| damaged_file_error(&path, found, "a block of rows"))?;
                if !page.iter().filter(|(at, _)| **at >= *key).all(|(key, value)| visit(key, value)) {
                    return Ok(());
                }
                at += size;
            }
        }
        Ok(())
    }

    /// Finds and verifies the segment files with entries of a room.
    fn find_segment_files(&self, room: RoomId, out: Output) -> Result<Vec<SegmentFile>> {
        let mut found = Vec::new();
        for file in &self.manifest.segments {
            let sum = parse_file_sum(file.length, &file.hash)?;
            if !self.backups.has(sum) {
                // Verifying the file produces an error that says what is wrong with it.
                self.backups.verify(sum)?;
            }
            let path = self.backups.path(sum);
            let end = self.find_records_end(file, &path, room)?;
            found.extend(end.map(|end| (sum, SegmentFile { path, segment: file.id, end })));
        }
        let total: u64 = found.iter().map(|(sum, _)| sum.length).sum();
        let (mut reported, mut read) = (Instant::now(), 0);
        for (sum, _) in &found {
            self.verify_once(*sum)?;
            read += sum.length;
            if reported.elapsed() > PROGRESS_INTERVAL {
                reported = Instant::now();
                out.hint(format!("{} of {} with its messages were verified", bytes(read), bytes(total)));
            }
        }
        Ok(found.into_iter().map(|(_, file)| file).collect())
    }

    /// Returns the byte offset at which the records of a log segment file end, or `None` if the file's footer shows
    /// that it has no entries of `room`. The segment that was still being written has no footer, so it never gives
    /// `None`.
    fn find_records_end(&self, file: &SnapshotSegment, path: &Path, room: RoomId) -> Result<Option<u64>> {
        if !file.sealed {
            return Ok(Some(file.length));
        }
        let (owner, segment) = (self.owner, file.id);
        let wrong = |found| damaged_file_error(path, found, "the footer of a segment");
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

/// A reader of a saved room's entries in ascending order of sequence. It reads the files in chunks.
pub struct Entries<'a> {
    room: &'a Timeline,
    /// The place from which the next entry is searched, and the sequence that it must have. Any other sequence means
    /// that the backup is damaged.
    next: Cursor,
    reading: Option<SegmentReader<'a>>,
    /// The entries of the record at `next` that were not returned yet.
    unread: std::vec::IntoIter<StoredDelivery>,
}

/// An iterator over the messages and parts of a saved room that a reader would still get.
pub struct LiveEntries<'a> {
    stored: Entries<'a>,
    now_ms: u64,
    erased: u64,
}

/// The read position in the segment file that is being read.
struct SegmentReader<'a> {
    from: &'a SegmentFile,
    file: File,
    /// Bytes that have been read but not yet decoded. They begin at the file offset `offset`.
    buffer: Bytes,
    offset: u64,
}

impl Iterator for LiveEntries<'_> {
    type Item = Result<SavedEntry>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read_next().transpose()
    }
}

impl LiveEntries<'_> {
    /// Number of messages that were left out so far because they were erased.
    pub fn erased(&self) -> u64 {
        self.erased
    }

    fn read_next(&mut self) -> Result<Option<SavedEntry>> {
        let room = self.stored.room;
        while let Some((cursor, stored)) = self.stored.read_stored()? {
            let expires_ms = expires_ms(&stored.bytes);
            let path = &room.files[cursor.file].path;
            let Delivery { sequence, time_ms, entry } = Delivery::decode(stored.bytes)
                .map_err(|error| damaged_file_error(path, error.to_string(), "an entry"))?;
            match entry {
                None | Some(Entry::Roster(_)) => {}
                _ if (1..=self.now_ms).contains(&expires_ms) => {}
                _ if room.erased_unwiped.contains(&sequence) => self.erased += 1,
                // A wipe leaves a part without content in place of a message. The parts of a file are never empty.
                Some(Entry::Part(part)) if part.body.is_empty() => self.erased += 1,
                Some(content) => return Ok(Some(SavedEntry { sequence, time_ms, expires_ms, content })),
            }
        }
        Ok(None)
    }
}

impl Entries<'_> {
    /// Returns the next entry with its place, even if it was erased or has expired. Each message of a run is an entry of
    /// its own.
    pub fn read_stored(&mut self) -> Result<Option<(Cursor, StoredDelivery)>> {
        if self.unread.as_slice().is_empty() {
            self.unread = self.read_record()?.into_iter();
        }
        let Some(entry) = self.unread.next() else { return self.check_end().map(|()| None) };

        let cursor = self.next;
        let sequence = entry.sequence.0;
        if sequence != cursor.sequence {
            let expected = format!("sequence {}", cursor.sequence);
            let path = &self.room.files[cursor.file].path;
            return Err(damaged_file_error(path, format!("sequence {sequence}"), &expected));
        }
        self.next.sequence = self.room.first_stored_from(sequence + 1);
        Ok(Some((cursor, entry)))
    }

    /// Moves to the next record that has entries of the room which are not deleted, and returns those. The result is empty
    /// at the end of the files.
    fn read_record(&mut self) -> Result<Vec<StoredDelivery>> {
        let room = self.room;
        let (owner, id, floor) = (room.owner, room.id, room.row.floor);
        loop {
            let Some(reading) = &mut self.reading else {
                let Some(from) = room.files.get(self.next.file) else { return Ok(Vec::new()) };
                let file = File::open(&from.path)?;
                self.reading = Some(SegmentReader { from, file, buffer: Bytes::new(), offset: self.next.offset });
                continue;
            };
            let record = owner.decode_record(reading.from.segment, reading.offset, &reading.buffer);
            let Some(record) = record.map_err(|found| damaged_file_error(&reading.from.path, found, "a record"))?
            else {
                if !reading.read_chunk()? {
                    self.reading = None;
                    self.next.file += 1;
                    self.next.offset = segment::HEADER_BYTES;
                }
                continue;
            };
            self.next.offset = reading.offset;
            reading.offset += record.size;
            reading.buffer = reading.buffer.slice(record.size as usize..);
            let all = record.delivery.sequences();
            let first = room.first_stored_from(all.start.max(floor));
            if record.room != id || first >= all.end {
                continue;
            }

            let undecodable = |error: DecodeError| damaged_file_error(&reading.from.path, error.to_string(), "a run");
            let mut entries = record.delivery.split(first..all.end).map_err(undecodable)?;
            entries.retain(|entry| room.first_stored_from(entry.sequence.0) == entry.sequence.0);
            return Ok(entries);
        }
    }

    /// Fails if the files have ended before the room's last entry.
    fn check_end(&self) -> Result<()> {
        let (found, expected) = (self.next.sequence, self.room.row.next_sequence);
        match found == expected {
            true => Ok(()),
            false => Err(Failure::local(format!(
                "the backup of room {} is inconsistent: its entries end before sequence {found}, but should end \
                 before sequence {expected}; use another backup",
                self.room.row.subject
            ))),
        }
    }
}

impl SegmentReader<'_> {
    /// Appends the next chunk of the file to the buffer. Returns false at the end of the records.
    fn read_chunk(&mut self) -> Result<bool> {
        let from = self.offset + self.buffer.len() as u64;
        let piece = READ_CHUNK_BYTES.min(self.from.end.saturating_sub(from)) as usize;
        if piece == 0 {
            return match self.buffer.is_empty() {
                true => Ok(false),
                false => Err(damaged_file_error(&self.from.path, "a record that is cut off".into(), "a whole one")),
            };
        }
        let mut joined = BytesMut::zeroed(self.buffer.len() + piece);
        joined[..self.buffer.len()].copy_from_slice(&self.buffer);
        self.file.read_exact_at(&mut joined[self.buffer.len()..], from)?;
        self.buffer = joined.freeze();
        Ok(true)
    }
}

fn parse_file_sum(length: u64, hash: &[u8]) -> Result<FileSum> {
    let hash = hash.try_into().map_err(|_| Failure::local(format!("a hash of {} bytes, expected 32", hash.len())))?;
    Ok(FileSum { length, hash })
}

fn damaged_file_error(path: &Path, found: String, expected: &str) -> Failure {
    BackupError::Damaged { path: path.into(), found, expected: expected.into() }.into()
}
