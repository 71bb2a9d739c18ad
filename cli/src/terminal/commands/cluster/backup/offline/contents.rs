//! Loads the part of a backup that one command reads. Rows are kept in memory, and messages stay in their files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::Bytes;
use prost::Message as _;
use unibus_host::backup::{BackupDir, cluster_of};
use unibus_host::files::Identity;
use unibus_machine::key::ordinal;
use unibus_machine::{Machine, effective_role, id_window_ms, takes_guests};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ClusterId, DeviceId, GroupId, RoomId};
use unibus_proto::row::RoomRow;
use unibus_proto::signed::stand_in_device;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{BackupRecord, Room, RoomRole, StateEntry};
use unibus_trust::uses_keyrings;

use super::index::IndexedTimeline;
use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::time::now_ms;
use crate::terminal::commands::cluster::backup::saved_room::{Snapshot, load_record};

/// The kinds of the metadata group's rows that find a room, and vouch for its creator.
const META_KINDS: [u8; 8] = [
    ordinal::GROUP,
    ordinal::DIRECTORY,
    ordinal::SUBJECT,
    ordinal::ROOT,
    ordinal::CERTIFICATES,
    ordinal::ACCESS_HEAD,
    ordinal::ACCESS_RECORD,
    ordinal::LOGGED_ROOT,
];
/// The kinds of a room's rows that every reader needs. Their keys continue with the room's id.
const ROOM_KINDS: [u8; 7] = [
    ordinal::ROOM,
    ordinal::MEMBER,
    ordinal::ROSTER,
    ordinal::EPOCH_BUMP,
    ordinal::KEYRING,
    ordinal::WRAP,
    ordinal::TICKET,
];

/// The part of a room that a command reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RoomPart {
    /// The messages and files.
    Messages,
    /// The keys. The segment files are then not read, however large or damaged they are.
    Keys,
    /// What decrypts the room, and all its keys, locks and schedules, even those that have expired since the backup.
    WholeState,
}

/// The rooms of a backup that one command reads, with the rows that are needed to verify them.
pub struct BackupContents {
    pub cluster: ClusterId,
    /// The ids under which keyrings are wrapped for the reader.
    pub readers: [DeviceId; 2],
    /// The wraps for the reader that a running cluster has, by the id of their keyring. They include the keys that were
    /// shared after the backup.
    pub later_wraps: BTreeMap<[u8; 32], Vec<Bytes>>,
    pub meta: Machine,
    pub shards: BTreeMap<u32, Machine>,
    pub rooms: BTreeMap<RoomId, LoadedRoom>,
}

/// A room that the reader may read.
pub struct LoadedRoom {
    pub id: RoomId,
    pub row: RoomRow,
    /// The room as a node would have described it.
    pub description: Room,
    /// The room's entries; `None` if the command reads only keys.
    pub timeline: Option<IndexedTimeline>,
}

impl BackupContents {
    /// Verifies and loads `part` of the rooms that `filter` selects, from the backup `name` or else the newest one. A
    /// filter with wildcards skips ephemeral rooms, and encrypted rooms of which `reader` was no member.
    pub fn load(
        dir: &Path,
        name: Option<&str>,
        filter: &SubjectFilter,
        part: RoomPart,
        reader: &Identity,
        out: Output,
    ) -> Result<Self> {
        let backups = BackupDir::open(dir);
        let (name, record) = load_record(&backups, name)?;
        let snapshot = |group: u32| Snapshot::open(&backups, dir.join(&name), &record, GroupId(group));
        let mut contents = Self::without_rooms(&record, &snapshot(0)?, reader)?;
        let mut by_shard = BTreeMap::<u32, BTreeSet<RoomId>>::new();
        for (subject, id) in contents.meta.directory_page(None, usize::MAX) {
            if filter.matches(&subject)
                && let Some(listed) = contents.meta.directory(id)
            {
                by_shard.entry(listed.shard).or_default().insert(id);
            }
        }

        for (shard, ids) in by_shard {
            let saved = snapshot(shard)?;
            let machine = saved.load_rows(|key, value| is_needed(key, value, &ids, part))?;
            for id in ids {
                let Some(row) = machine.room(id).filter(|row| row.closed_ms == 0) else { continue };
                let role = machine.member(id, &reader.handle).as_ref().and_then(effective_role);
                match check_readable(&row, role, reader) {
                    Ok(()) => {}
                    Err(refusal) if filter.as_subject().is_some() => return Err(refusal),
                    Err(_) => continue,
                }
                let timeline = match part {
                    RoomPart::Messages => {
                        Some(IndexedTimeline::new(saved.read_timeline(id, &row, out)?, machine.log_time())?)
                    }
                    RoomPart::Keys | RoomPart::WholeState => None,
                };
                let description = describe_room(id, &row, role, (shard, &machine), &record);
                contents.rooms.insert(id, LoadedRoom { id, row, description, timeline });
            }
            contents.shards.insert(shard, machine);
        }
        if contents.rooms.is_empty() {
            let why = format!("backup {name} has no such room that {} may read", reader.handle);
            return Err(Failure::of_code(ErrorCode::RoomNotFound, why).remedy(
                "an older backup may contain the room: list them with `unibusctl backup list FOLDER`, and select one \
                 with --backup FOLDER/NAME.backup",
            ));
        }

        out.hint(format!("reading backup {name}"));
        Ok(contents)
    }

    /// Loads what is needed to verify and decrypt the room `id`, whose entries the caller reads from the files itself.
    /// `reader` need not have been a member, because the keys may have been shared after the backup.
    pub fn load_for_copy(
        record: &BackupRecord,
        meta: &Snapshot,
        (shard, saved): (u32, &Snapshot),
        (id, row): (RoomId, RoomRow),
        reader: &Identity,
    ) -> Result<Self> {
        let mut contents = Self::without_rooms(record, meta, reader)?;
        let ids = BTreeSet::from([id]);
        let machine = saved.load_rows(|key, value| is_needed(key, value, &ids, RoomPart::WholeState))?;
        let role = machine.member(id, &reader.handle).as_ref().and_then(effective_role);
        let description = describe_room(id, &row, role, (shard, &machine), record);
        contents.rooms.insert(id, LoadedRoom { id, row, description, timeline: None });
        contents.shards.insert(shard, machine);
        Ok(contents)
    }

    fn without_rooms(record: &BackupRecord, meta: &Snapshot, reader: &Identity) -> Result<Self> {
        Ok(Self {
            cluster: cluster_of(record),
            readers: [reader.device_id(), stand_in_device(reader.user_key.as_bytes())],
            later_wraps: BTreeMap::new(),
            meta: meta.load_rows(|key, _| META_KINDS.contains(&key[0]))?,
            shards: BTreeMap::new(),
            rooms: BTreeMap::new(),
        })
    }
}

/// Returns whether a shard's row is needed to read `part` of `rooms`.
fn is_needed(key: &[u8], value: &Bytes, rooms: &BTreeSet<RoomId>, part: RoomPart) -> bool {
    let is_of_room = key[1..].first_chunk::<16>().is_some_and(|id| rooms.contains(&RoomId(*id)));
    let has_expired = || StateEntry::decode(value.clone()).is_ok_and(|entry| (1..=now_ms()).contains(&entry.due_ms));
    match key[0] {
        ordinal::GROUP => true,
        ordinal::ENTRY => is_of_room && (part == RoomPart::WholeState || (part == RoomPart::Keys && !has_expired())),
        kind => is_of_room && ROOM_KINDS.contains(&kind),
    }
}

/// Fails if a room stores nothing, or if it is encrypted and `reader` has no `role` in it. Anybody who has a backup can
/// read its plaintext rooms, so those need no role.
fn check_readable(row: &RoomRow, role: Option<RoomRole>, reader: &Identity) -> Result<()> {
    let policy = row.policy.unwrap_or_default();
    if !policy.persist {
        return Err(Failure::local("the room is ephemeral, so the backup has nothing of it"));
    }
    if policy.encrypt && role.is_none() {
        let why = format!("the room is encrypted, and {} was no member of it when the backup was taken", reader.handle);
        return Err(Failure::of_code(ErrorCode::Forbidden, why)
            .remedy("use the identity or the credential bundle of a user who was a member then"));
    }
    Ok(())
}

/// Describes a room as a node would have, to a reader with `role` in it.
fn describe_room(
    id: RoomId,
    row: &RoomRow,
    role: Option<RoomRole>,
    (shard, machine): (u32, &Machine),
    record: &BackupRecord,
) -> Room {
    Room {
        shard,
        own_role: role.unwrap_or(RoomRole::Reader).into(),
        feature_level: record.source.as_ref().map_or(0, |source| source.feature_level),
        history: machine.history(),
        room_id: id.to_bytes(),
        subject: row.subject.clone(),
        policy: row.policy,
        floor: row.floor,
        head: row.next_sequence.saturating_sub(1),
        roster_height: row.roster_height,
        roster_hash: row.roster_hash.clone(),
        members: row.members,
        epoch: row.epoch,
        created_ms: row.created_ms,
        size_bytes: row.size_bytes,
        until_acked: row.until_acked,
        keyrings: uses_keyrings(row),
        guests: takes_guests(row),
        id_window_ms: id_window_ms(row),
        ..Room::default()
    }
}
