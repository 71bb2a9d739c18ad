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

/// Maximum number of key messages (letters) that one read of a device's mailbox returns.
const MAIL_PAGE_LETTERS_MAX: usize = 256;
/// Size in bytes at which one read of a device's mailbox stops adding key messages (letters) to its result.
const MAIL_PAGE_BYTES: usize = 1 << 20;
/// Maximum number of keys in one page of a key backup, which keeps the page within 1 MiB.
const BACKUP_PAGE_KEYS_MAX: usize = 1_000;
/// The open segment file is completed early if all its entries are deleted and it has reached a minimum size. That
/// minimum is the full segment size divided by this number.
const EARLY_SEGMENT_CUT_SIZE_DIVISOR: u64 = 16;

/// Reads and decodes the first `limit` rows of a key range, and returns them with their keys.
fn scan_decoded_rows<M: Message + Default>(
    rows: &dyn Rows,
    range: (Vec<u8>, Vec<u8>),
    limit: usize,
) -> Vec<(Bytes, M)> {
    let found = rows.scan(&range.0, &range.1, limit);
    let decode = |(key, value): (Bytes, Bytes)| {
        let row = rows::decode(&key, value);
        (key, row)
    };
    found.into_iter().map(decode).collect()
}

/// Parses a user's handle that was read from a row key. The handle was validated before the row was written.
fn parse_stored_handle(name: &str) -> Handle {
    name.parse().expect("keys hold valid handles")
}

impl Machine {
    /// Returns the id of this machine's Raft group.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Log time of the last entry, milliseconds since the Unix epoch; 0 before the first.
    pub fn log_time(&self) -> u64 {
        self.group_row().at_ms
    }

    /// Returns the number of rooms: those of the whole cluster in the metadata group, and those that it stores in a
    /// shard.
    pub fn room_count(&self) -> u64 {
        self.group_row().rooms
    }

    /// Returns the Raft group's own state: log time, counters, and the open segment.
    pub fn group_row(&self) -> GroupRow {
        rows::get(self.rows(), &Key::Group).unwrap_or_default()
    }

    /// Returns the history id: a number that changes with each restore or recovery of the group. It is 0 before the
    /// first.
    pub fn history(&self) -> u64 {
        let row = self.group_row();
        // A restore by a program below level 9 is only counted.
        row.restores.last().map_or(row.recoveries, |restore| restore.history)
    }

    /// Returns the cluster's row, or `None` until the cluster is initialised. Call it only on the cluster's metadata
    /// group.
    pub fn cluster(&self) -> Option<ClusterRow> {
        rows::get(self.rows(), &Key::Cluster)
    }

    /// The nodes that are not removed, ascending by id. Call it only on the cluster's metadata group.
    pub fn nodes(&self) -> Vec<PlannedNode> {
        let present = |row: &NodeRow| row.state() != NodeState::Removed;
        self.node_rows().into_iter().filter(present).filter_map(|row| row.node).collect()
    }

    /// All nodes with their wanted states, including removed ones, ascending by id. Call it only on the cluster's
    /// metadata group.
    pub fn node_rows(&self) -> Vec<NodeRow> {
        node::read_all_nodes(self.rows())
    }

    /// Returns the Megolm session id and message index of the newest message that a device has encrypted for a room.
    /// Returns `None` if the device has sent none for a day. Call it only on a shard.
    pub fn last_sealed(&self, room: RoomId, device: DeviceId) -> Option<(Bytes, u32)> {
        let producers = scan_decoded_rows::<ProducerRow>(self.rows(), key::range_of_producers(room), usize::MAX);
        let of_device = producers.into_iter().map(|(_, row)| row).filter(|row| row.device_id == device.0[..]);
        let newest =
            of_device.filter(|row| !row.sealed_session.is_empty()).max_by_key(|row| (row.used_ms, row.sealed_index))?;
        Some((newest.sealed_session, newest.sealed_index))
    }

    /// Returns the key messages (letters) in a device's mailbox after the sequence `after`, in order. The result holds
    /// up to 1 MiB, but at least one message if there is any. Call it only on a shard.
    pub fn mail(&self, user: &Handle, device: DeviceId, after: u64) -> Vec<v1::Mail> {
        let from = key::after(&Key::Letter(user.as_str(), device, after));
        let (_, to) = key::range_of_device(ordinal::LETTER, user.as_str(), device);
        let mut bytes = 0;
        let letters = scan_decoded_rows::<v1::Mail>(self.rows(), (from, to), MAIL_PAGE_LETTERS_MAX)
            .into_iter()
            .map(|(_, mail)| mail);
        letters
            .take_while(|mail| {
                let fits = bytes < MAIL_PAGE_BYTES;
                bytes += mail.ciphertext.len();
                fits
            })
            .collect()
    }

    /// The backup of a user's room keys. Call it only on a shard.
    pub fn key_backup(&self, user: &Handle) -> Option<KeyBackupRow> {
        rows::get(self.rows(), &Key::KeyBackup(user.as_str()))
    }

    /// Returns one page of the keys in a user's key backup, sorted by session id, starting after the session `after`.
    /// Call it only on a shard.
    pub fn backed_up_keys(&self, user: &Handle, version: u64, after: Option<[u8; 32]>) -> Vec<v1::BackedUpKey> {
        let (first, to) = key::range_of_backups(user.as_str(), version, version + 1);
        let from = after.map_or(first, |session| key::after(&Key::BackedUpKey(user.as_str(), version, session)));
        scan_decoded_rows::<v1::BackedUpKey>(self.rows(), (from, to), BACKUP_PAGE_KEYS_MAX)
            .into_iter()
            .map(|(_, key)| key)
            .collect()
    }

    /// Returns the version of the node registry, which increases with each change. Call it only on the cluster's
    /// metadata group.
    pub fn nodes_version(&self) -> u64 {
        self.cluster().map_or(0, |cluster| cluster.nodes_version)
    }

    /// Returns a node from the registry, unless it was removed. Call it only on the cluster's metadata group.
    pub fn node(&self, node: NodeId) -> Option<PlannedNode> {
        let row: NodeRow = rows::get(self.rows(), &Key::Node(node))?;
        (row.state() != NodeState::Removed).then_some(row.node)?
    }

    /// Returns the user with this handle. Call it only on the cluster's metadata group.
    pub fn user(&self, user: &Handle) -> Option<v1::User> {
        rows::get::<UserRow>(self.rows(), &Key::User(user.as_str()))?.user
    }

    /// Lists up to `limit` users in ascending order of handle, starting after the handle `after`. Call it only on the
    /// cluster's metadata group.
    pub fn users(&self, after: Option<&Handle>, limit: usize) -> Vec<v1::User> {
        let (mut from, to) = key::range_of_kind(ordinal::USER);
        if let Some(after) = after {
            from = key::after(&Key::User(after.as_str()));
        }
        scan_decoded_rows::<UserRow>(self.rows(), (from, to), limit)
            .into_iter()
            .filter_map(|(_, row)| row.user)
            .collect()
    }

    /// Returns the grants, status and role of a user or cluster role, without room memberships. The cluster's metadata
    /// group returns the original, and a shard returns its copy.
    pub fn access(&self, principal: &Principal) -> AccessRow {
        access::read_access_row(self.rows(), self.group.is_meta(), &principal.to_string())
    }

    /// Returns a user's status, cluster role and grants: everything that access decisions need, except room
    /// memberships.
    pub fn standing(&self, user: &Handle) -> Standing {
        Standing::of(self.rows(), self.group.is_meta(), user.as_str())
    }

    /// Lists up to `limit` users and cluster roles whose access was ever changed, in ascending order, starting after
    /// `after`. Call it only on the cluster's metadata group.
    pub fn access_page(&self, after: Option<&Principal>, limit: usize) -> Vec<(Principal, AccessRow)> {
        let (mut from, to) = key::range_of_kind(ordinal::ACCESS);
        if let Some(after) = after {
            from = key::after(&Key::Access(&after.to_string()));
        }
        let page = scan_decoded_rows::<AccessRow>(self.rows(), (from, to), limit);
        let of = |(key, row): (Bytes, AccessRow)| match Key::parse(&key)? {
            Key::Access(name) => Some((name.parse().ok()?, row)),
            _ => None,
        };
        page.into_iter().filter_map(of).collect()
    }

    /// Returns up to `limit` entries of the audit log, starting at the sequence `from`. Call it only on the cluster's
    /// metadata group.
    pub fn audit(&self, from: u64, limit: usize) -> Vec<v1::AuditEntry> {
        let (_, to) = key::range_of_kind(ordinal::AUDIT);
        let found = scan_decoded_rows::<AuditRow>(self.rows(), (Key::Audit(from).encode(), to), limit);
        found.into_iter().filter_map(|(_, row)| row.entry).collect()
    }

    /// Lists up to `limit` users and cluster roles whose changed access has not reached every shard yet. Call it only
    /// on the cluster's metadata group.
    pub fn pending_access(&self, limit: usize) -> Vec<Principal> {
        let (from, to) = key::range_of_kind(ordinal::PENDING_ACCESS);
        let of = |(key, _): &(Bytes, Bytes)| match Key::parse(key)? {
            Key::PendingAccess(name) => name.parse().ok(),
            _ => None,
        };
        self.rows.scan(&from, &to, limit).iter().filter_map(of).collect()
    }

    /// Returns whether the changed access of a user or cluster role has yet to reach a shard. Call it only on the
    /// cluster's metadata group.
    pub fn is_access_pending(&self, principal: &Principal) -> bool {
        rows::exists(self.rows(), &Key::PendingAccess(&principal.to_string()))
    }

    /// Returns a room's row and the user's rights in it, or `None` if the room does not exist or was removed. Call it
    /// only on a shard.
    pub fn room_access(&self, room: RoomId, user: &Handle) -> Option<(RoomRow, RoomAccess)> {
        self.any_room_access(room, user).filter(|(row, _)| !closing::is_closed(row))
    }

    /// Returns a removed room whose roster is still kept, with the rights that the user would have in it. Call it only
    /// on a shard.
    pub fn removed_room_access(&self, room: RoomId, user: &Handle) -> Option<(RoomRow, RoomAccess)> {
        self.any_room_access(room, user).filter(|(row, _)| closing::is_closed(row))
    }

    fn any_room_access(&self, room: RoomId, user: &Handle) -> Option<(RoomRow, RoomAccess)> {
        let row = self.room(room)?;
        let access = access::rights_in_room(self.rows(), room, &row, user.as_str());
        Some((row, access))
    }

    /// Lists up to `limit` removed rooms that may still have to be deleted from the cluster's directory of rooms,
    /// sorted by id. Call it only on a shard.
    pub fn pending_removals(&self, limit: usize) -> Vec<RoomId> {
        let (from, to) = key::range_of_kind(ordinal::PENDING_REMOVAL);
        let of = |(key, _): &(Bytes, Bytes)| match Key::parse(key)? {
            Key::PendingRemoval(room) => Some(room),
            _ => None,
        };
        self.rows.scan(&from, &to, limit).iter().filter_map(of).collect()
    }

    /// Returns the id of the room with this subject. Call it only on the cluster's metadata group.
    pub fn room_of(&self, subject: &Subject) -> Option<RoomId> {
        let row: SubjectRow = rows::get(self.rows(), &Key::Subject(subject.as_str()))?;
        RoomId::from_bytes(&row.room_id).ok()
    }

    /// Returns a room's entry in the room directory. Call it only on the cluster's metadata group.
    pub fn directory(&self, room: RoomId) -> Option<DirectoryRow> {
        rows::get(self.rows(), &Key::Directory(room))
    }

    /// Lists up to `limit` subjects with their room ids in ascending order, starting after the subject `after`. Call it
    /// only on the cluster's metadata group.
    pub fn directory_page(&self, after: Option<&Subject>, limit: usize) -> Vec<(Subject, RoomId)> {
        let (mut from, to) = key::range_of_kind(ordinal::SUBJECT);
        if let Some(after) = after {
            from = key::after(&Key::Subject(after.as_str()));
        }
        let page = scan_decoded_rows::<SubjectRow>(self.rows(), (from, to), limit);
        page.iter()
            .filter_map(|(key, row)| match Key::parse(key)? {
                Key::Subject(subject) => Some((subject.parse().ok()?, RoomId::from_bytes(&row.room_id).ok()?)),
                _ => None,
            })
            .collect()
    }

    /// Lists up to `limit` rooms that are reserved but whose creation their shard has not confirmed, sorted by id. Call
    /// it only on the cluster's metadata group.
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

    /// Returns a room's row. The room may have been removed. Call it only on a shard.
    pub fn room(&self, room: RoomId) -> Option<RoomRow> {
        rows::get(self.rows(), &Key::Room(room))
    }

    /// Returns a user's membership in a room, if the user is a member. Call it only on a shard.
    pub fn member(&self, room: RoomId, user: &Handle) -> Option<MemberRow> {
        rows::get(self.rows(), &Key::Member(room, user.as_str()))
    }

    /// Lists up to `limit` members of a room in ascending order of handle, starting after the handle `after`. Call it
    /// only on a shard.
    pub fn members(&self, room: RoomId, after: Option<&Handle>, limit: usize) -> Vec<(Handle, MemberRow)> {
        let (mut from, to) = key::range_of(&Key::Member(room, "").encode());
        if let Some(after) = after {
            from = key::after(&Key::Member(room, after.as_str()));
        }
        let page = scan_decoded_rows::<MemberRow>(self.rows(), (from, to), limit);
        page.into_iter()
            .filter_map(|(key, row)| match Key::parse(&key)? {
                Key::Member(_, user) => Some((parse_stored_handle(user), row)),
                _ => None,
            })
            .collect()
    }

    /// Lists up to `limit` events of a room's roster (its signed history of members and settings), starting at the
    /// index `from_height`. Call it only on a shard.
    pub fn roster(&self, room: RoomId, from_height: u64, limit: usize) -> Vec<v1::RosterEntry> {
        let (_, to) = key::range_of(&[&[ordinal::ROSTER], &room.0[..]].concat());
        let from = Key::Roster(room, from_height).encode();
        scan_decoded_rows::<RosterRow>(self.rows(), (from, to), limit)
            .into_iter()
            .filter_map(|(_, row)| row.entry)
            .collect()
    }

    /// Lists up to `limit` epochs (generations of encryption keys) of a room that began without a roster event, in
    /// ascending order from `from_epoch` on. Call it only on a shard.
    pub fn epoch_bumps(&self, room: RoomId, from_epoch: u64, limit: usize) -> Vec<v1::EpochBump> {
        let (_, to) = key::range_of(&[&[ordinal::EPOCH_BUMP], &room.0[..]].concat());
        let from = Key::EpochBump(room, from_epoch).encode();
        scan_decoded_rows::<v1::EpochBump>(self.rows(), (from, to), limit).into_iter().map(|(_, bump)| bump).collect()
    }

    /// Scans up to `limit` rooms by id, starting after `after`, and returns the encrypted ones of which `user` is a
    /// member. If more rooms may follow, also returns the id to pass as `after` next time. Call it only on a shard.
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
        let is_member = |room: &RoomId| rows::exists(self.rows(), &Key::Member(*room, user.as_str()));
        let of = |(key, row): (Bytes, Bytes)| {
            let room = id(&key).filter(is_member)?;
            let row = rows::decode::<RoomRow>(&key, row);
            (row.policy.is_some_and(|policy| policy.encrypt) && !closing::is_closed(&row)).then_some(room)
        };
        (found.into_iter().filter_map(of).collect(), last)
    }

    /// Returns the serial number of a pending revocation of a user or of one of their devices. A revocation is pending
    /// until all the user's rooms have switched to new encryption keys. Call it on the user's shard.
    pub fn revocation(&self, user: &Handle) -> Option<u64> {
        Some(rows::get::<RevocationRow>(self.rows(), &Key::Revocation(user.as_str()))?.number)
    }

    /// Lists up to `limit` users of this shard who have a pending [revocation](Self::revocation), in ascending order.
    pub fn pending_revocations(&self, limit: usize) -> Vec<Handle> {
        let (from, to) = key::range_of_kind(ordinal::REVOCATION);
        let of = |(key, _): &(Bytes, Bytes)| match Key::parse(key)? {
            Key::Revocation(user) => Some(parse_stored_handle(user)),
            _ => None,
        };
        self.rows.scan(&from, &to, limit).iter().filter_map(of).collect()
    }

    /// Returns a user's registered key and newest device list. Call it on the user's shard.
    pub fn devices(&self, user: &Handle) -> Option<DeviceListRow> {
        rows::get(self.rows(), &Key::DeviceList(user.as_str()))
    }

    /// Returns the signed bundle (the public keys) of an active device. Call it on the user's shard.
    pub fn device(&self, user: &Handle, device: DeviceId) -> Option<v1::Signed> {
        rows::get::<DeviceRow>(self.rows(), &Key::Device(user.as_str(), device))?.bundle
    }

    /// Returns the signed bundles of all active devices of a user, sorted by device id. Call it on the user's shard.
    pub fn device_bundles(&self, user: &Handle) -> Vec<v1::Signed> {
        let devices = scan_decoded_rows::<DeviceRow>(self.rows(), key::range_of_devices(user.as_str()), usize::MAX);
        devices.into_iter().filter_map(|(_, row)| row.bundle).collect()
    }

    /// Returns the row of a segment, if the segment is sealed and has not been dropped. Call it only on a shard.
    pub fn sealed_segment(&self, segment: u64) -> Option<SegmentRow> {
        rows::get(self.rows(), &Key::Segment(segment)).filter(retention::is_sealed)
    }

    /// Returns the number of the open segment if it should be completed early, because it is large enough and all its
    /// entries are deleted. Call it only on a shard.
    pub fn spent_segment(&self) -> Option<u64> {
        let group = self.group_row();
        let is_worth_it = group.segment_bytes >= self.segment_bytes_max / EARLY_SEGMENT_CUT_SIZE_DIVISOR;
        (is_worth_it && timeline::is_open_segment_deleted(&group)).then_some(group.segment)
    }

    /// Lists up to `limit` complete segment files from the segment `from` on. Returns each file's last segment number,
    /// and whether the file is sealed. Call it only on a shard.
    pub fn complete_segments(&self, from: u64, limit: usize) -> Vec<(u64, bool)> {
        self.segment_files(from, limit).iter().map(|(last, row)| (*last, retention::is_sealed(row))).collect()
    }
}
