//! Queries: the read-only interface of the machine for the rest of the node.

use bytes::Bytes;
use prost::Message;
use unibus_proto::id::{DeviceId, GroupId, Handle, NodeId, RoomId};
use unibus_proto::log::PlannedNode;
use unibus_proto::principal::Principal;
use unibus_proto::row::{
    AccessRow, AuditRow, ClusterRow, DeviceListRow, DeviceRow, DirectoryRow, GroupRow, KeyBackupRow, MemberRow,
    NodeRow, ProducerRow, RevocationRow, RoomRow, RosterRow, SegmentRow, SubjectRow, UserRow,
};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{self, NodeState};

use crate::apply::Machine;
use crate::key::{self, Key, ordinal};
use crate::meta::node;
use crate::room::access::{self, RoomAccess, Standing};
use crate::room::closing;
use crate::room::retention;
use crate::room::timeline;
use crate::rows::{self, Rows};

/// Limits of one page of letters: their number and their bytes.
const MAIL_PAGE: usize = 256;
const MAIL_PAGE_BYTES: usize = 1 << 20;
/// Keys per page of a backup: at most 1 MiB.
const BACKUP_PAGE: usize = 1_000;
/// Part of a full segment that an open one must have reached to be cut early, when none of its entries is
/// read any more.
const SPENT_PART: u64 = 16;

/// Decoded rows of a key range, with their keys.
fn scan<R: Rows, M: Message + Default>(rows: &R, range: (Vec<u8>, Vec<u8>), limit: usize) -> Vec<(Bytes, M)> {
    let found = rows.scan(&range.0, &range.1, limit);
    let decode = |(key, value): (Bytes, Bytes)| {
        let row = rows::decode(&key, value);
        (key, row)
    };
    found.into_iter().map(decode).collect()
}

/// Parses a handle from a key; the machine checked it before it wrote the key.
fn handle(name: &str) -> Handle {
    name.parse().expect("keys hold valid handles")
}

impl<R: Rows> Machine<R> {
    /// The group.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Log time of the last entry, milliseconds since the Unix epoch; 0 before the first.
    pub fn log_time(&self) -> u64 {
        self.group_row().at_ms
    }

    /// The number of rooms: those in the directory (meta), or those that the shard orders.
    pub fn room_count(&self) -> u64 {
        self.group_row().rooms
    }

    /// The group's own state: time, counts, open segment.
    pub fn group_row(&self) -> GroupRow {
        rows::get(&self.rows, &Key::Group).unwrap_or_default()
    }

    /// A number that changes with each restore or recovery of the group; 0 before the first.
    pub fn history(&self) -> u64 {
        let row = self.group_row();
        // A restore by a program below level 9 is only counted.
        row.restores.last().map_or(row.recoveries, |restore| restore.history)
    }

    /// The cluster, once it is initialised (meta).
    pub fn cluster(&self) -> Option<ClusterRow> {
        rows::get(&self.rows, &Key::Cluster)
    }

    /// The nodes that are not removed, ascending by id (meta).
    pub fn nodes(&self) -> Vec<PlannedNode> {
        let present = |row: &NodeRow| row.state() != NodeState::Removed;
        self.node_rows().into_iter().filter(present).filter_map(|row| row.node).collect()
    }

    /// All nodes with their wanted states, including removed ones, ascending by id (meta).
    pub fn node_rows(&self) -> Vec<NodeRow> {
        node::all(&self.rows)
    }

    /// The session and the index of the newest message that a device has sealed for a room; `None` after a
    /// day without one (shard).
    pub fn last_sealed(&self, room: RoomId, device: DeviceId) -> Option<(Bytes, u32)> {
        let producers = scan::<_, ProducerRow>(&self.rows, key::range_of_producers(room), usize::MAX);
        let of_device = producers.into_iter().map(|(_, row)| row).filter(|row| row.device_id == device.0[..]);
        let newest =
            of_device.filter(|row| !row.sealed_session.is_empty()).max_by_key(|row| (row.used_ms, row.sealed_index))?;
        Some((newest.sealed_session, newest.sealed_index))
    }

    /// The letters of a device after this sequence, in order: up to 1 MiB, but at least one if there is any
    /// (shard).
    pub fn mail(&self, user: &Handle, device: DeviceId, after: u64) -> Vec<v1::Mail> {
        let from = key::after(&Key::Letter(user.as_str(), device, after));
        let (_, to) = key::range_of_device(ordinal::LETTER, user.as_str(), device);
        let mut bytes = 0;
        let letters = scan::<_, v1::Mail>(&self.rows, (from, to), MAIL_PAGE).into_iter().map(|(_, mail)| mail);
        letters
            .take_while(|mail| {
                let fits = bytes < MAIL_PAGE_BYTES;
                bytes += mail.ciphertext.len();
                fits
            })
            .collect()
    }

    /// The backup of a user's room keys (shard).
    pub fn key_backup(&self, user: &Handle) -> Option<KeyBackupRow> {
        rows::get(&self.rows, &Key::KeyBackup(user.as_str()))
    }

    /// Keys of a backup after the given session, by session id (shard).
    pub fn backed_up_keys(&self, user: &Handle, version: u64, after: Option<[u8; 32]>) -> Vec<v1::BackedUpKey> {
        let (first, to) = key::range_of_backups(user.as_str(), version, version + 1);
        let from = after.map_or(first, |session| key::after(&Key::BackedUpKey(user.as_str(), version, session)));
        scan::<_, v1::BackedUpKey>(&self.rows, (from, to), BACKUP_PAGE).into_iter().map(|(_, key)| key).collect()
    }

    /// The version of the registry of nodes, which each change raises (meta).
    pub fn nodes_version(&self) -> u64 {
        self.cluster().map_or(0, |cluster| cluster.nodes_version)
    }

    /// A node that was not removed (meta).
    pub fn node(&self, node: NodeId) -> Option<PlannedNode> {
        let row: NodeRow = rows::get(&self.rows, &Key::Node(node))?;
        (row.state() != NodeState::Removed).then_some(row.node)?
    }

    /// A user (meta).
    pub fn user(&self, user: &Handle) -> Option<v1::User> {
        rows::get::<UserRow>(&self.rows, &Key::User(user.as_str()))?.user
    }

    /// Users in ascending order of handle, after the given one (meta).
    pub fn users(&self, after: Option<&Handle>, limit: usize) -> Vec<v1::User> {
        let (mut from, to) = key::range_of_kind(ordinal::USER);
        if let Some(after) = after {
            from = key::after(&Key::User(after.as_str()));
        }
        scan::<_, UserRow>(&self.rows, (from, to), limit).into_iter().filter_map(|(_, row)| row.user).collect()
    }

    /// The access of a user or cluster role beside room memberships: as meta granted it, or as the shard was
    /// told.
    pub fn access(&self, principal: &Principal) -> AccessRow {
        access::row(&self.rows, self.group.is_meta(), &principal.to_string())
    }

    /// The user with everything that access decisions depend on, except memberships.
    pub fn standing(&self, user: &Handle) -> Standing {
        Standing::of(&self.rows, self.group.is_meta(), user.as_str())
    }

    /// Users and cluster roles whose access was ever changed, in ascending order, after the given one (meta).
    pub fn access_page(&self, after: Option<&Principal>, limit: usize) -> Vec<(Principal, AccessRow)> {
        let (mut from, to) = key::range_of_kind(ordinal::ACCESS);
        if let Some(after) = after {
            from = key::after(&Key::Access(&after.to_string()));
        }
        let page = scan::<_, AccessRow>(&self.rows, (from, to), limit);
        let of = |(key, row): (Bytes, AccessRow)| match Key::parse(&key)? {
            Key::Access(name) => Some((name.parse().ok()?, row)),
            _ => None,
        };
        page.into_iter().filter_map(of).collect()
    }

    /// Entries of the audit log from a sequence on (meta).
    pub fn audit(&self, from: u64, limit: usize) -> Vec<v1::AuditEntry> {
        let (_, to) = key::range_of_kind(ordinal::AUDIT);
        let found = scan::<_, AuditRow>(&self.rows, (Key::Audit(from).encode(), to), limit);
        found.into_iter().filter_map(|(_, row)| row.entry).collect()
    }

    /// Users and cluster roles whose access some shard has not been told of yet (meta).
    pub fn pending_access(&self, limit: usize) -> Vec<Principal> {
        let (from, to) = key::range_of_kind(ordinal::PENDING_ACCESS);
        let of = |(key, _): &(Bytes, Bytes)| match Key::parse(key)? {
            Key::PendingAccess(name) => name.parse().ok(),
            _ => None,
        };
        self.rows.scan(&from, &to, limit).iter().filter_map(of).collect()
    }

    /// The room and the rights of a user in it (shard); `None` if there is no such room, or no longer.
    pub fn room_access(&self, room: RoomId, user: &Handle) -> Option<(RoomRow, RoomAccess)> {
        self.any_room_access(room, user).filter(|(row, _)| !closing::is_closed(row))
    }

    /// A removed room whose roster is still kept, with the rights that the user would have in it (shard).
    pub fn removed_room_access(&self, room: RoomId, user: &Handle) -> Option<(RoomRow, RoomAccess)> {
        self.any_room_access(room, user).filter(|(row, _)| closing::is_closed(row))
    }

    /// Refuses a member of an encrypted or signed room whose user key was replaced since the room added them (shard).
    #[deprecated(note = "use `RoomAccess::decide`")]
    pub fn check_member_key(&self, room: &RoomRow, access: &RoomAccess, user: &Handle) -> Result<(), v1::Reject> {
        access::check_key(&self.rows, room, access, user.as_str())
    }

    fn any_room_access(&self, room: RoomId, user: &Handle) -> Option<(RoomRow, RoomAccess)> {
        let row = self.room(room)?;
        let access = access::in_room(&self.rows, room, &row, user.as_str());
        Some((row, access))
    }

    /// Removed rooms that the directory may still have, by id (shard).
    pub fn pending_removals(&self, limit: usize) -> Vec<RoomId> {
        let (from, to) = key::range_of_kind(ordinal::PENDING_REMOVAL);
        let of = |(key, _): &(Bytes, Bytes)| match Key::parse(key)? {
            Key::PendingRemoval(room) => Some(room),
            _ => None,
        };
        self.rows.scan(&from, &to, limit).iter().filter_map(of).collect()
    }

    /// The room of a subject (meta).
    pub fn room_of(&self, subject: &Subject) -> Option<RoomId> {
        let row: SubjectRow = rows::get(&self.rows, &Key::Subject(subject.as_str()))?;
        RoomId::from_bytes(&row.room_id).ok()
    }

    /// A room of the directory (meta).
    pub fn directory(&self, room: RoomId) -> Option<DirectoryRow> {
        rows::get(&self.rows, &Key::Directory(room))
    }

    /// Subjects and their rooms in ascending order of subject, after the given one (meta).
    pub fn directory_page(&self, after: Option<&Subject>, limit: usize) -> Vec<(Subject, RoomId)> {
        let (mut from, to) = key::range_of_kind(ordinal::SUBJECT);
        if let Some(after) = after {
            from = key::after(&Key::Subject(after.as_str()));
        }
        let page = scan::<_, SubjectRow>(&self.rows, (from, to), limit);
        page.iter()
            .filter_map(|(key, row)| match Key::parse(key)? {
                Key::Subject(subject) => Some((subject.parse().ok()?, RoomId::from_bytes(&row.room_id).ok()?)),
                _ => None,
            })
            .collect()
    }

    /// Reserved rooms that their shard has not confirmed, by id (meta).
    pub fn pending_rooms(&self, limit: usize) -> Vec<(RoomId, DirectoryRow)> {
        let (from, to) = key::range_of_kind(ordinal::PENDING_ROOM);
        let pending = self.rows.scan(&from, &to, limit);
        pending
            .iter()
            .filter_map(|(key, _)| match Key::parse(key)? {
                Key::PendingRoom(room) => Some((room, self.directory(room)?)),
                _ => None,
            })
            .collect()
    }

    /// A room (shard).
    pub fn room(&self, room: RoomId) -> Option<RoomRow> {
        rows::get(&self.rows, &Key::Room(room))
    }

    /// A member of a room (shard).
    pub fn member(&self, room: RoomId, user: &Handle) -> Option<MemberRow> {
        rows::get(&self.rows, &Key::Member(room, user.as_str()))
    }

    /// Members of a room in ascending order of handle, after the given one (shard).
    pub fn members(&self, room: RoomId, after: Option<&Handle>, limit: usize) -> Vec<(Handle, MemberRow)> {
        let (mut from, to) = key::range_of(&Key::Member(room, "").encode());
        if let Some(after) = after {
            from = key::after(&Key::Member(room, after.as_str()));
        }
        let page = scan::<_, MemberRow>(&self.rows, (from, to), limit);
        page.into_iter()
            .filter_map(|(key, row)| match Key::parse(&key)? {
                Key::Member(_, user) => Some((handle(user), row)),
                _ => None,
            })
            .collect()
    }

    /// Roster events of a room, ascending from `from_height` on (shard).
    pub fn roster(&self, room: RoomId, from_height: u64, limit: usize) -> Vec<v1::RosterEntry> {
        let (_, to) = key::range_of(&[&[ordinal::ROSTER], &room.0[..]].concat());
        let from = Key::Roster(room, from_height).encode();
        scan::<_, RosterRow>(&self.rows, (from, to), limit).into_iter().filter_map(|(_, row)| row.entry).collect()
    }

    /// Epochs of a room that began without a roster event, ascending from `from_epoch` on (shard).
    pub fn epoch_bumps(&self, room: RoomId, from_epoch: u64, limit: usize) -> Vec<v1::EpochBump> {
        let (_, to) = key::range_of(&[&[ordinal::EPOCH_BUMP], &room.0[..]].concat());
        let from = Key::EpochBump(room, from_epoch).encode();
        scan::<_, v1::EpochBump>(&self.rows, (from, to), limit).into_iter().map(|(_, bump)| bump).collect()
    }

    /// The user's encrypted rooms among the next `limit` rooms by id after the given one, and the room to
    /// continue after if there are more (shard).
    pub fn encrypted_rooms_of(
        &self,
        user: &Handle,
        after: Option<RoomId>,
        limit: usize,
    ) -> (Vec<RoomId>, Option<RoomId>) {
        let (mut from, to) = key::range_of_kind(ordinal::ROOM);
        if let Some(after) = after {
            from = key::after(&Key::Room(after));
        }
        let found = self.rows.scan(&from, &to, limit);
        let id = |key: &Bytes| match Key::parse(key)? {
            Key::Room(room) => Some(room),
            _ => None,
        };
        let last = found.last().filter(|_| found.len() == limit).and_then(|(key, _)| id(key));
        let is_member = |room: &RoomId| rows::exists(&self.rows, &Key::Member(*room, user.as_str()));
        let of = |(key, row): (Bytes, Bytes)| {
            let room = id(&key).filter(is_member)?;
            let row = rows::decode::<RoomRow>(&key, row);
            (row.policy.is_some_and(|policy| policy.encrypt) && !closing::is_closed(&row)).then_some(room)
        };
        (found.into_iter().filter_map(of).collect(), last)
    }

    /// The revocation of a user, or of one of their devices, that some of their rooms have not followed yet
    /// (the user's shard).
    pub fn revocation(&self, user: &Handle) -> Option<u64> {
        Some(rows::get::<RevocationRow>(&self.rows, &Key::Revocation(user.as_str()))?.number)
    }

    /// Users with such a revocation, in ascending order (the users' shard).
    pub fn pending_revocations(&self, limit: usize) -> Vec<Handle> {
        let (from, to) = key::range_of_kind(ordinal::REVOCATION);
        let of = |(key, _): &(Bytes, Bytes)| match Key::parse(key)? {
            Key::Revocation(user) => Some(handle(user)),
            _ => None,
        };
        self.rows.scan(&from, &to, limit).iter().filter_map(of).collect()
    }

    /// A user's pinned key and newest device list (shard of the user).
    pub fn devices(&self, user: &Handle) -> Option<DeviceListRow> {
        rows::get(&self.rows, &Key::DeviceList(user.as_str()))
    }

    /// The bundle of a live device (shard of the user).
    pub fn device(&self, user: &Handle, device: DeviceId) -> Option<v1::Signed> {
        rows::get::<DeviceRow>(&self.rows, &Key::Device(user.as_str(), device))?.bundle
    }

    /// The bundles of all live devices of a user, by device id (shard of the user).
    pub fn device_bundles(&self, user: &Handle) -> Vec<v1::Signed> {
        let devices = scan::<_, DeviceRow>(&self.rows, key::range_of_devices(user.as_str()), usize::MAX);
        devices.into_iter().filter_map(|(_, row)| row.bundle).collect()
    }

    /// A segment that is sealed and not dropped (shard).
    pub fn sealed_segment(&self, segment: u64) -> Option<SegmentRow> {
        rows::get(&self.rows, &Key::Segment(segment)).filter(retention::is_sealed)
    }

    /// The open segment, if it is worth cutting early: none of its entries is read any more (shard).
    pub fn spent_segment(&self) -> Option<u64> {
        let group = self.group_row();
        let is_worth_it = group.segment_bytes >= self.segment_bytes_max / SPENT_PART;
        (is_worth_it && timeline::is_spent(&group)).then_some(group.segment)
    }

    /// Complete segments from `from` on that are not dropped, each with whether it is sealed (shard).
    pub fn complete_segments(&self, from: u64, limit: usize) -> Vec<(u64, bool)> {
        self.segment_files(from, limit).iter().map(|(last, row)| (*last, retention::is_sealed(row))).collect()
    }
}
