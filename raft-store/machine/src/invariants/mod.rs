//! The invariants of the rows. Tests and chaos runs check them after each apply; each function here is one
//! property.

mod files;
mod keys;
mod retention;

use std::collections::BTreeSet;

use prost::Message;
use unibus_proto::audit;
use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::limits::{NODES_MAX, PRODUCER_WINDOW, PRODUCERS_PER_USER_MAX, ROOM_MEMBERS_MAX};
use unibus_proto::principal::Principal;
use unibus_proto::row::{
    AccessRow, AnswersRow, AuditRow, DeviceListRow, DeviceRow, DirectoryRow, MemberRow, ProducerCountRow, ProducerRow,
    RequestRow, RoomRow, RosterRow, SubjectRow, UserRow,
};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    DeviceBundle, DeviceList, EpochBump, NodeState, RoomRole, RosterEvent, RosterOp, Signed, UserRole,
};

use crate::apply::Machine;
use crate::backlog;
use crate::consumer;
use crate::e2e::keyring;
use crate::key::{self, Key, ordinal};
use crate::meta::access_log;
use crate::meta::addresses;
use crate::meta::certificate;
use crate::meta::grant;
use crate::meta::invitation;
use crate::meta::node;
use crate::meta::oldest_client;
use crate::meta::opening;
use crate::meta::quota;
use crate::meta::spare::{is_superseded, spare_holder};
use crate::meta::user;
use crate::publish::producer;
use crate::publish::{answers, ids};
use crate::request;
use crate::room::closing;
use crate::rows::{self, Rows};
use crate::state;

pub(crate) type Result = std::result::Result<(), String>;

pub(crate) fn check_all_invariants(machine: &Machine) -> Result {
    let rows = machine.rows();
    check_rows_belong_to_group(machine)?;
    check_room_count(machine)?;
    let was_closed = opening::was_ever_closed(&machine.group_row());
    check_active_admin_exists(rows, was_closed)?;
    check_node_registry(rows)?;
    check_subjects_match_directory(rows)?;
    check_pending_rooms_are_inactive(rows)?;
    check_remembered_answers_expire(rows)?;
    check_access_rows(rows)?;
    check_audit_chain(machine)?;
    invitation::check_invariants(rows)?;
    access_log::check_invariants(rows)?;
    certificate::check_invariants(rows, was_closed)?;
    oldest_client::check_invariants(rows)?;
    addresses::check_invariants(rows)?;
    quota::check_invariants(rows)?;
    check_each_row::<RoomRow>(rows, &[ordinal::ROOM], |key, room| match key {
        Key::Room(id) => check_room(rows, id, &room),
        _ => Ok(()),
    })?;
    check_each_row::<ProducerRow>(rows, &[ordinal::PRODUCER], |key, row| check_producer(rows, key, &row))?;
    check_producer_counts(rows)?;
    check_answers_have_producers(rows)?;
    check_deadlines_have_producers(rows)?;
    ids::check_invariants(machine)?;
    check_each_row::<DeviceListRow>(rows, &[ordinal::DEVICE_LIST], |key, row| {
        check_devices_match_list(rows, key, &row)
    })?;
    consumer::check_invariants(machine)?;
    backlog::check_invariants(rows)?;
    check_pending_removals(rows)?;
    keys::check_invariants(rows)?;
    keyring::check_invariants(rows)?;
    state::check_invariants(machine)?;
    retention::check_invariants(machine)
}

pub(crate) fn ensure(holds: bool, problem: impl FnOnce() -> String) -> Result {
    if holds { Ok(()) } else { Err(problem()) }
}

/// Checks each row whose key starts with `prefix`.
pub(crate) fn check_each_row<M: Message + Default>(
    rows: &dyn Rows,
    prefix: &[u8],
    mut check: impl FnMut(Key<'_>, M) -> Result,
) -> Result {
    let (from, to) = key::range_of(prefix);
    for (bytes, value) in rows.scan(&from, &to, usize::MAX) {
        let key = Key::parse(&bytes).ok_or_else(|| format!("key {bytes:?} does not parse"))?;
        let row = M::decode(value).map_err(|error| format!("{key:?}: {error}"))?;
        check(key, row).map_err(|problem| format!("{key:?}: {problem}"))?;
    }
    Ok(())
}

pub(crate) fn count_rows(rows: &dyn Rows, prefix: &[u8]) -> u64 {
    let (from, to) = key::range_of(prefix);
    rows.scan(&from, &to, usize::MAX).len() as u64
}

fn check_rows_belong_to_group(machine: &Machine) -> Result {
    for (bytes, _) in machine.rows.scan(&[], &[u8::MAX], usize::MAX) {
        let key = Key::parse(&bytes).ok_or_else(|| format!("key {bytes:?} does not parse"))?;
        let is_shard_key = (ordinal::ROOM..ordinal::ROOT).contains(&key.ordinal());
        let is_everywhere = matches!(key, Key::Group | Key::Request(_) | Key::RequestExpiry(..));
        let belongs = is_everywhere || is_shard_key != machine.group.is_meta();
        ensure(belongs, || format!("{key:?}: does not belong to group {}", machine.group))?;
    }
    Ok(())
}

fn check_room_count(machine: &Machine) -> Result {
    let kind = if machine.group.is_meta() { ordinal::DIRECTORY } else { ordinal::ROOM };
    let (found, counted) = (count_rows(machine.rows(), &[kind]), machine.room_count());
    ensure(found == counted, || format!("{found} rooms, but the group counts {counted}"))
}

/// Checks that a cluster that has admins has at least one active admin, unless an opening has locked all out.
fn check_active_admin_exists(rows: &dyn Rows, was_closed: bool) -> Result {
    let (mut admins, mut active) = (0, 0);
    check_each_row::<UserRow>(rows, &[ordinal::USER], |key, row| {
        let user = row.user.ok_or("no user")?;
        ensure(key == Key::User(&user.handle), || format!("it holds {:?}", user.handle))?;
        admins += u64::from(user.role() == UserRole::Admin);
        active += u64::from(user::is_active_admin(&user));
        Ok(())
    })?;
    ensure(admins == 0 || active > 0 || was_closed, || format!("{admins} admins, none of them active"))
}

/// Checks the node registry. Unless it is empty, at least one node remains a member. Names are unique, and a replaced
/// node and its replacement refer to each other. Each spare identity is unused and belongs to one node.
fn check_node_registry(rows: &dyn Rows) -> Result {
    let nodes = node::read_all_nodes(rows);
    let by_id = |id: u64| nodes.iter().find(|row| row.node.as_ref().is_some_and(|node| node.node_id == id));
    let mut names = BTreeSet::new();
    let mut spares = BTreeSet::new();
    for row in &nodes {
        let node = row.node.as_ref().ok_or("a node row without a node")?;
        let id = node.node_id;
        let state = node::desired_state(row);
        ensure(state != NodeState::Waiting, || format!("node {id} waits, and is registered"))?;
        ensure(state == NodeState::Removed || is_superseded(&nodes, row) || names.insert(&node.name), || {
            format!("two nodes are named {:?}", node.name)
        })?;
        let agrees = row.replaced_by == 0
            || (!node::is_wanted_member(row) && by_id(row.replaced_by).is_some_and(|by| by.replaces == id));
        ensure(agrees, || format!("node {id} is replaced by {}, which does not know it", row.replaced_by))?;
        let agrees = row.replaces == 0 || by_id(row.replaces).is_some_and(|replaced| replaced.replaced_by == id);
        ensure(agrees, || format!("node {id} replaces {}, which does not know it", row.replaces))?;
        for spare in row.spares.iter().map(|spare| spare.node_id) {
            ensure(by_id(spare).is_none() && spares.insert(spare), || format!("the id of spare {spare} is taken"))?;
            let holds = row.expects_spares && row.replaced_by == 0 && spare_holder(&nodes, &node.name) == Some(row);
            ensure(holds, || format!("node {id} has given up its name, but kept spare {spare}"))?;
        }
    }
    let staying = nodes.iter().filter(|row| node::is_wanted_member(row)).count();
    ensure(nodes.is_empty() || (1..=NODES_MAX).contains(&staying), || format!("{staying} nodes stay"))?;
    let may_lead = nodes.iter().any(|row| node::desired_state(row) == NodeState::Voter);
    ensure(nodes.is_empty() || may_lead, || "no node may lead".into())
}

fn check_subjects_match_directory(rows: &dyn Rows) -> Result {
    check_each_row::<DirectoryRow>(rows, &[ordinal::DIRECTORY], |key, row| {
        let Key::Directory(room) = key else { return Ok(()) };
        row.subject.parse::<Subject>().map_err(|error| error.to_string())?;
        let subject: Option<SubjectRow> = rows::get(rows, &Key::Subject(&row.subject));
        let agrees = subject.is_some_and(|subject| subject.room_id == room.0[..]);
        ensure(agrees, || format!("subject {:?} is not its own", row.subject))?;
        ensure(row.spare_admin.is_none() || !row.active, || "the spare admin's event outlasts the creation".into())?;
        ensure(row.active == row.event.is_none(), || "the event is kept exactly until it is active".into())
    })?;
    let (rooms, subjects) = (count_rows(rows, &[ordinal::DIRECTORY]), count_rows(rows, &[ordinal::SUBJECT]));
    ensure(rooms == subjects, || format!("{rooms} rooms in the directory, but {subjects} subjects"))
}

fn check_pending_rooms_are_inactive(rows: &dyn Rows) -> Result {
    let mut inactive = 0;
    check_each_row::<DirectoryRow>(rows, &[ordinal::DIRECTORY], |key, row| {
        let Key::Directory(room) = key else { return Ok(()) };
        inactive += u64::from(!row.active);
        let is_pending = rows::exists(rows, &Key::PendingRoom(room));
        ensure(is_pending != row.active, || "pending and active must differ".into())
    })?;
    let pending = count_rows(rows, &[ordinal::PENDING_ROOM]);
    ensure(pending == inactive, || format!("{pending} rooms are pending, but {inactive} are inactive"))
}

fn check_remembered_answers_expire(rows: &dyn Rows) -> Result {
    check_each_row::<RequestRow>(rows, &[ordinal::REQUEST], |key, row| {
        let Key::Request(id) = key else { return Ok(()) };
        ensure(rows::exists(rows, &Key::RequestExpiry(request::answer_expiry_ms(row.at_ms), id)), || {
            "no deadline".into()
        })
    })?;
    let (answers, deadlines) = (count_rows(rows, &[ordinal::REQUEST]), count_rows(rows, &[ordinal::REQUEST_EXPIRY]));
    ensure(answers == deadlines, || format!("{answers} remembered answers, but {deadlines} deadlines"))
}

fn check_audit_chain(machine: &Machine) -> Result {
    let group = machine.group_row();
    let mut of_members = 0;
    check_each_row::<AuditRow>(machine.rows(), &[ordinal::AUDIT], |_, row| {
        of_members += u64::from(row.is_of_member);
        Ok(())
    })?;
    let counted = group.audit_member_entries;
    ensure(of_members == counted, || format!("{of_members} audit entries of members, but the group counts {counted}"))?;
    let head = (group.audit_entries, &group.audit_hash[..]);
    audit::check_chain(&machine.audit(0, usize::MAX), head)
}

/// Checks that the grants of each user and role are sorted and not empty. In the cluster's metadata group, a user's
/// access row must also agree with the user's own row.
fn check_access_rows(rows: &dyn Rows) -> Result {
    for kind in [ordinal::ACCESS, ordinal::ACCESS_COPY] {
        check_each_row::<AccessRow>(rows, &[kind], |key, row| {
            let (Key::Access(name) | Key::AccessCopy(name)) = key else { return Ok(()) };
            let principal: Principal = name.parse().map_err(|error| format!("{error}"))?;
            ensure(grant::is_canonical(&row.grants), || format!("{:?}", row.grants))?;
            let user = if kind == ordinal::ACCESS { user::find_user(rows, name) } else { None };
            let agrees = user.is_none_or(|user| (user.status, user.role) == (row.status, row.role));
            ensure(agrees, || format!("{principal} differs from the user's own row"))
        })?;
    }
    let (from, to) = key::range_of_kind(ordinal::PENDING_ACCESS);
    let waits = rows.scan(&from, &to, usize::MAX);
    let known = |key: &[u8]| matches!(Key::parse(key), Some(Key::PendingAccess(name)) if rows::exists(rows, &Key::Access(name)));
    ensure(waits.iter().all(|(key, _)| known(key)), || "access waits that was never changed".into())
}

fn check_room(rows: &dyn Rows, room: RoomId, row: &RoomRow) -> Result {
    let (mut members, mut admins) = (0, 0);
    check_each_row::<MemberRow>(rows, &[&[ordinal::MEMBER], &room.0[..]].concat(), |key, member| {
        let Key::Member(_, user) = key else { return Ok(()) };
        user.parse::<Handle>().map_err(|error| error.to_string())?;
        members += 1;
        admins += u32::from(member.role() == RoomRole::Admin);
        ensure(member.role() != RoomRole::Unspecified, || "no role".into())?;
        ensure(member.barred_to() != RoomRole::Admin, || "its bar lowers nothing".into())?;
        ensure(member.since_sequence < row.next_sequence, || "since a sequence that is yet to come".into())
    })?;
    if closing::is_closed(row) && members < row.members {
        // Its last rows are deleted in steps, members first.
        return Ok(());
    }
    ensure((members, admins) == (row.members, row.admins), || {
        format!("{members} members, {admins} admins; the room counts {} and {}", row.members, row.admins)
    })?;
    ensure(admins >= 1 && members <= ROOM_MEMBERS_MAX, || format!("{admins} admins of {members} members"))?;
    check_roster_chain(rows, room, row)?;
    check_epoch_count(rows, room, row)
}

/// Checks a room's epoch, which counts its generations of encryption keys. It must equal the number of recorded changes
/// that started a new generation.
fn check_epoch_count(rows: &dyn Rows, room: RoomId, row: &RoomRow) -> Result {
    let (mut begun, mut last) = (0, (0, 0));
    check_each_row::<RosterRow>(rows, &[&[ordinal::ROSTER], &room.0[..]].concat(), |_, roster| {
        let event = roster.entry.and_then(|entry| entry.event).ok_or("no event")?;
        let event: RosterEvent = event.decode_unverified().map_err(|error| error.to_string())?;
        begun += u64::from(matches!(event.op(), RosterOp::Remove | RosterOp::Leave | RosterOp::Policy));
        Ok(())
    })?;
    check_each_row::<EpochBump>(rows, &[&[ordinal::EPOCH_BUMP], &room.0[..]].concat(), |key, bump| {
        begun += 1;
        ensure(key == Key::EpochBump(room, bump.epoch), || format!("it is of epoch {}", bump.epoch))?;
        let now = (bump.epoch, bump.from_sequence);
        let ascends = last.0 < now.0 && last.1 <= now.1 && now.1 <= row.next_sequence;
        last = now;
        ensure(ascends, || format!("epoch from sequence {} on", bump.from_sequence))
    })?;
    ensure(begun == row.epoch, || format!("{begun} epochs have begun, it is epoch {}", row.epoch))
}

fn check_roster_chain(rows: &dyn Rows, room: RoomId, row: &RoomRow) -> Result {
    let (mut next_height, mut previous, mut newest) = (0, Vec::new(), None);
    check_each_row::<RosterRow>(rows, &[&[ordinal::ROSTER], &room.0[..]].concat(), |key, roster| {
        let Key::Roster(_, height) = key else { return Ok(()) };
        let entry = roster.entry.ok_or("no entry")?;
        let event = entry.event.ok_or("no event")?;
        let document: RosterEvent = event.decode_unverified().map_err(|error| error.to_string())?;
        ensure(height == next_height && document.height == height, || format!("expected height {next_height}"))?;
        ensure(document.previous_hash == previous, || "does not name the event before it".into())?;
        if height == 1 && row.spare_admin_at_creation {
            ensure(entry.sequence == 0, || "the spare admin has not joined with the creation".into())?;
        } else {
            ensure(newest.is_none_or(|newest| newest < entry.sequence), || "sequences do not ascend".into())?;
        }
        next_height += 1;
        newest = Some(entry.sequence);
        previous = event.payload_hash().to_vec();
        Ok(())
    })?;
    ensure(next_height == row.roster_height + 1, || format!("{next_height} events, height {}", row.roster_height))?;
    ensure(row.roster_hash == previous, || "its roster hash is not that of the newest event".into())?;
    ensure(newest < Some(row.next_sequence), || "next sequence is not above the roster's".into())
}

fn check_pending_removals(rows: &dyn Rows) -> Result {
    let (from, to) = key::range_of_kind(ordinal::PENDING_REMOVAL);
    for (bytes, _) in rows.scan(&from, &to, usize::MAX) {
        let Some(Key::PendingRemoval(id)) = Key::parse(&bytes) else { continue };
        let room: Option<RoomRow> = rows::get(rows, &Key::Room(id));
        ensure(room.is_some_and(|room| closing::is_closed(&room)), || format!("room {id} was not removed"))?;
    }
    Ok(())
}

fn check_producer(rows: &dyn Rows, key: Key<'_>, row: &ProducerRow) -> Result {
    let Key::Producer(room, id) = key else { return Ok(()) };
    let (runs, digests) = answers::read_all_answers(rows, room, id);
    let room: RoomRow = rows::get(rows, &Key::Room(room)).ok_or("its room is not there")?;
    DeviceId::from_bytes(&row.device_id).map_err(|error| error.to_string())?;
    let mut next = runs.first().map_or(row.last_number + 1, |run| run.first_number);
    let mut next_sequence = 0;
    ensure(next >= 1, || "numbers start at 1".into())?;
    for run in &runs {
        ensure(run.first_number == next && run.count > 0, || format!("runs: expected number {next}"))?;
        next += u64::from(run.count);
        if run.reject.is_empty() {
            let ascends = run.first_sequence >= next_sequence;
            ensure(ascends || row.has_repeated, || "sequences of its runs do not ascend".into())?;
            next_sequence = next_sequence.max(run.first_sequence + u64::from(run.count));
        }
    }
    ensure(next == row.last_number + 1, || format!("runs end before {next}, last number {}", row.last_number))?;
    ensure(next_sequence <= room.next_sequence, || "a run ends above the room's head".into())?;
    let window = row.last_number.min(PRODUCER_WINDOW);
    let kept: u64 = runs.iter().map(|run| u64::from(run.count)).sum();
    ensure(kept >= window, || format!("answers of {kept} numbers, expected those of the last {window}"))?;
    ensure(digests.len() as u64 >= 4 * window, || format!("{} bytes of digests", digests.len()))
}

fn check_producer_counts(rows: &dyn Rows) -> Result {
    let mut counted = 0;
    check_each_row::<ProducerCountRow>(rows, &[ordinal::PRODUCER_COUNT], |key, row| {
        let Key::ProducerCount(room, user) = key else { return Ok(()) };
        let (from, to) = key::range_of(&[&[ordinal::PRODUCER], &room.0[..]].concat());
        let producers = rows.scan(&from, &to, usize::MAX).into_iter();
        let owners = producers.map(|(key, value)| rows::decode::<ProducerRow>(&key, value).user);
        let found = owners.filter(|owner| owner == user).count() as u32;
        counted += u64::from(row.count);
        let holds = row.count == found && (1..=PRODUCERS_PER_USER_MAX).contains(&found);
        ensure(holds, || format!("{found} producers, counted {}", row.count))
    })?;
    let producers = count_rows(rows, &[ordinal::PRODUCER]);
    ensure(producers == counted, || format!("{producers} producers, {counted} counted"))
}

fn check_answers_have_producers(rows: &dyn Rows) -> Result {
    check_each_row::<AnswersRow>(rows, &[ordinal::ANSWERS], |key, _| {
        let Key::Answers(room, producer, _) = key else { return Ok(()) };
        ensure(rows::exists(rows, &Key::Producer(room, producer)), || "its producer is not there".into())
    })
}

fn check_deadlines_have_producers(rows: &dyn Rows) -> Result {
    let (from, to) = key::range_of_kind(ordinal::PRODUCER_EXPIRY);
    let deadlines = rows.scan(&from, &to, usize::MAX);
    for (bytes, _) in &deadlines {
        let Some(Key::ProducerExpiry(at, room, id)) = Key::parse(bytes) else { continue };
        let row: Option<ProducerRow> = rows::get(rows, &Key::Producer(room, id));
        let holds = row.is_some_and(|row| at <= producer::latest_expiry_check_ms(&row));
        ensure(holds, || format!("deadline {at} of producer {id} in room {room}: not before it expires"))?;
    }
    let producers = count_rows(rows, &[ordinal::PRODUCER]);
    ensure(producers == deadlines.len() as u64, || format!("{producers} producers, {} deadlines", deadlines.len()))
}

fn check_devices_match_list(rows: &dyn Rows, key: Key<'_>, row: &DeviceListRow) -> Result {
    let Key::DeviceList(user) = key else { return Ok(()) };
    let list = match &row.device_list {
        Some(signed) => {
            ensure(row.hash == signed.payload_hash()[..], || "its hash is not that of its list".into())?;
            signed.decode_unverified::<DeviceList>().map_err(|error| error.to_string())?
        }
        None => DeviceList::default(),
    };
    ensure(list.version == row.version, || format!("version {}, list of version {}", row.version, list.version))?;
    let (from, to) = key::range_of_devices(user);
    let devices = rows.scan(&from, &to, usize::MAX);
    ensure(devices.len() == list.bundle_hashes.len(), || format!("{} live devices", devices.len()))?;
    for (key, value) in devices {
        let bundle = rows::decode::<DeviceRow>(&key, value).bundle;
        check_device_is_listed(&key, &bundle.ok_or("no bundle")?, &list)?;
    }
    Ok(())
}

fn check_device_is_listed(key: &[u8], signed: &Signed, list: &DeviceList) -> Result {
    let bundle: DeviceBundle = signed.decode_unverified().map_err(|error| error.to_string())?;
    let is_named = list.bundle_hashes.iter().any(|hash| *hash == signed.payload_hash()[..]);
    let has_ended = list.ended.iter().any(|ended| ended.device_id == bundle.device_id);
    let is_its_own = matches!(Key::parse(key), Some(Key::Device(_, id)) if bundle.device_id == id.0[..]);
    ensure(is_named && !has_ended && is_its_own, || format!("device of bundle {bundle:?}: not live by its list"))
}
