//! Consumers over a filter. Every shard stores the filter's row, and creates an ordinary consumer of the same name in
//! each matching room that the user may read. That happens at once when the room is created or the user joins it, and
//! otherwise in a *sweep* over all rooms of the shard. A sweep follows each change of a filter or of the user's access.
//! It examines [`SWEEP_ROOMS_MAX`] rooms in the log entry that starts it, and as many in each later tick.
//!
//! Several users may each have a filter of one name. From feature level 15 on, the first of them to reach a room creates
//! its consumer, and the others use that one.

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, reject, require, require_at_most};
use unibus_proto::id::{ConsumerName, Handle, RoomId};
use unibus_proto::limits::{FILTERS_MAX, FILTERS_PER_USER_MAX, HEADER_NAME_BYTES_MAX};
use unibus_proto::log::{FilterChange, filter_change::Kind};
use unibus_proto::principal::Principal;
use unibus_proto::row::{ConsumerRow, FilterRow, RoomRow, SweepRow};
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{ConsumerChange, FilterConsumer, Reject, RoomRole};
use unibus_trust::mutants;

use super::cursor::Cursor;
use super::settings::{key_header_mismatch, merge_settings, validate_rate, validate_settings, validate_sharing};
use super::{
    ConsumerId, forward, names, new_consumer_row, rate, remove_from_room, save_consumer, update_room, work_queue,
};
use crate::apply::Machine;
use crate::key::{self, Key, ordinal};
use crate::level::{REOPENED_JOBS_LEVEL, WORK_QUEUES_LEVEL};
use crate::room::{access, closing, is_ephemeral, retention};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// Maximum number of rooms to which one log entry applies the change of a filter, so that this work cannot stall the
/// Raft group.
const SWEEP_ROOMS_MAX: usize = 2_000;

/// Identifies a consumer over a subject filter by its user, its name and its filter.
#[derive(Clone)]
struct FilterId {
    user: Handle,
    name: ConsumerName,
    filter: SubjectFilter,
}

impl FilterId {
    fn key(&self) -> Key<'_> {
        Key::Filter(self.user.as_str(), self.name.as_str(), self.filter.as_str())
    }

    fn sweep_key(&self) -> Key<'_> {
        Key::Sweep(self.user.as_str(), self.name.as_str(), self.filter.as_str())
    }

    fn from_row_key(key: &[u8]) -> Self {
        let Some(Key::Filter(user, name, filter) | Key::Sweep(user, name, filter)) = Key::parse(key) else {
            unreachable!("{key:?} among the filters")
        };
        let valid = "keys hold valid names";
        Self {
            user: user.parse().expect(valid),
            name: name.parse().expect(valid),
            filter: filter.parse().expect(valid),
        }
    }

    fn consumer_id_in_room(&self, room: RoomId) -> ConsumerId {
        ConsumerId { room, user: self.user.clone(), name: self.name.clone() }
    }
}

/// Reads the consumers that are defined over subject filters. `names` selects them: `[]` for all, `[user]` for one
/// user's, and `[user, name]` for that user's consumers with this name.
fn read_filter_consumers(rows: &dyn Rows, names: &[&str]) -> Vec<(FilterId, FilterRow)> {
    let mut prefix = vec![ordinal::FILTER];
    names.iter().for_each(|name| prefix.extend(name.bytes().chain([0])));
    let (from, to) = key::range_of(&prefix);
    let found = rows.scan(&from, &to, usize::MAX).into_iter();
    found.map(|(key, value)| (FilterId::from_row_key(&key), rows::decode(&key, value))).collect()
}

/// Creates, changes or removes a consumer over a subject filter, and starts to apply the change to all matching rooms.
pub(crate) fn apply_filter_change(step: &mut Step<'_>, command: FilterChange) -> Result<CommandReply, Reject> {
    require(step.has_work_queues_level(), || {
        invalid(format!("a consumer over a filter: this shard is below feature level {WORK_QUEUES_LEVEL}"))
    })?;
    let id = FilterId { user: parse(&command.user)?, name: parse(&command.name)?, filter: parse(&command.filter)? };
    let change = command.change.clone().unwrap_or_default();
    validate_settings(step, change.settings.unwrap_or_default())?;
    change.sharing.as_ref().map_or(Ok(()), validate_sharing)?;
    validate_rate(change.rate)?;
    let kind = command.kind();
    match kind {
        Kind::Put => create_filter_row(step, &id, &command)?,
        Kind::Change | Kind::Remove => {}
        Kind::Unspecified => return Err(invalid("a consumer over a filter: the kind of change is not set")),
    }

    let same_name = read_filter_consumers(step.rows, &[id.user.as_str(), id.name.as_str()]);
    for (other, mut row) in same_name.into_iter().filter(|(other, _)| id.filter.covers(&other.filter)) {
        if kind == Kind::Remove {
            rows::delete(step.rows, &other.key());
            continue;
        }
        row.settings = Some(merge_settings(change.settings.unwrap_or_default(), row.settings.unwrap_or_default()));
        row.paused = change.paused.unwrap_or(row.paused);
        row.shared_with = change.sharing.clone().map_or(row.shared_with, |sharing| sharing.users);
        row.rate = rate::rate_after_change(row.rate, change.rate);
        if step.has_jobs_level() {
            row.joins_queues = change.joins_queues.unwrap_or(row.joins_queues);
        }
        rows::put(step.rows, &other.key(), &row);
    }

    // A running sweep restarts with both changes merged. A removal that has started still reaches all rooms.
    let earlier: SweepRow = rows::get(step.rows, &id.sweep_key()).unwrap_or_default();
    let sweep = SweepRow {
        change: Some(merge_changes(change, earlier.change.unwrap_or_default())),
        removes_before_ms: if kind == Kind::Remove { step.now() + 1 } else { earlier.removes_before_ms },
        fills_gaps: kind == Kind::Put || earlier.fills_gaps && kind != Kind::Remove,
        after_room: Default::default(),
    };
    let mut rooms_left = SWEEP_ROOMS_MAX;
    continue_sweep(step, &id, sweep, &mut rooms_left);
    Ok(done())
}

/// Creates the row of a consumer over a filter, unless it exists. Fails if the ordering key differs from the existing
/// one, or a limit is reached.
fn create_filter_row(step: &mut Step<'_>, id: &FilterId, command: &FilterChange) -> Result<(), Reject> {
    require_at_most(command.key_header.len(), HEADER_NAME_BYTES_MAX, "bytes of the key's header")?;
    if let Some(known) = rows::get::<FilterRow>(step.rows, &id.key()) {
        let is_same = command.key_header.is_empty() || command.key_header == known.key_header;
        return require(is_same, || key_header_mismatch(&id.name, &known.key_header, &command.key_header));
    }
    let all = read_filter_consumers(step.rows, &[]);
    let own = all.iter().filter(|(other, _)| other.user == id.user).count();
    require(own < FILTERS_PER_USER_MAX && all.len() < FILTERS_MAX, || {
        let message = format!(
            "cannot create consumer {}: {} has {own} consumers over filters and the cluster has {}, but the limits are \
             {FILTERS_PER_USER_MAX} and {FILTERS_MAX}; remove one",
            id.name,
            id.user,
            all.len()
        );
        reject(ErrorCode::QuotaExceeded, message)
    })?;

    let model = command.model.clone().unwrap_or_default();
    let row = FilterRow {
        settings: Some(validate_settings(step, model.settings.unwrap_or_default())?),
        key_header: if command.key_header.is_empty() { model.key_header } else { command.key_header.clone() },
        created_ms: if model.created_ms == 0 { step.now() } else { model.created_ms.min(step.now()) },
        from_earliest: command.from_earliest,
        paused: model.paused,
        shared_with: model.shared_with,
        joins_queues: false,
        shares_name: names::are_unique(step),
        rate: model.rate,
    };
    rows::put(step.rows, &id.key(), &row);
    Ok(())
}

fn merge_changes(later: ConsumerChange, earlier: ConsumerChange) -> ConsumerChange {
    ConsumerChange {
        settings: Some(merge_settings(later.settings.unwrap_or_default(), earlier.settings.unwrap_or_default())),
        paused: later.paused.or(earlier.paused),
        sharing: later.sharing.or(earlier.sharing),
        joins_queues: None,
        rate: later.rate.or(earlier.rate),
    }
}

/// Starts a pass over all rooms that creates the missing consumers for a user's subject filters, because the user's
/// access has changed and they may now read more rooms. If `principal` is a role, the pass covers the filters of all
/// users.
pub(crate) fn sweep_after_access_change(step: &mut Step<'_>, principal: &Principal) {
    let user = match principal {
        Principal::User(user) => Some(user.as_str()),
        _ => None,
    };
    let mut rooms_left = SWEEP_ROOMS_MAX;
    for (id, _) in read_filter_consumers(step.rows, user.as_slice()) {
        let earlier: SweepRow = rows::get(step.rows, &id.sweep_key()).unwrap_or_default();
        continue_sweep(step, &id, SweepRow { after_room: Default::default(), ..earlier }, &mut rooms_left);
    }
}

/// Continues to apply changes of consumers over subject filters to the rooms that they have not reached yet, up to the
/// limit of rooms for one log entry.
pub(crate) fn continue_sweeps(step: &mut Step<'_>) {
    let (from, to) = key::range_of_kind(ordinal::SWEEP);
    let mut rooms_left = SWEEP_ROOMS_MAX;
    for (key, value) in step.rows.scan(&from, &to, FILTERS_MAX) {
        if rooms_left > 0 {
            continue_sweep(step, &FilterId::from_row_key(&key), rows::decode(&key, value), &mut rooms_left);
        }
    }
}

/// Returns whether the change of any filter has yet to reach all rooms, so that the next tick has work.
pub(crate) fn is_sweeping(rows: &dyn Rows) -> bool {
    let (from, to) = key::range_of_kind(ordinal::SWEEP);
    !rows.scan(&from, &to, 1).is_empty()
}

/// Applies the change of a consumer over a filter to the next rooms, at most `rooms_left`, and subtracts the number of
/// examined rooms from `rooms_left`. Stores the progress in `sweep` if more rooms may remain, and deletes that row
/// otherwise.
fn continue_sweep(step: &mut Step<'_>, id: &FilterId, mut sweep: SweepRow, rooms_left: &mut usize) {
    let (first, to) = key::range_of_kind(ordinal::ROOM);
    let from = RoomId::from_bytes(&sweep.after_room).map_or(first, |room| key::after(&Key::Room(room)));
    let page = step.rows.scan(&from, &to, *rooms_left);
    let is_last = page.len() < *rooms_left;
    *rooms_left -= page.len();
    let same_name = read_filter_consumers(step.rows, &[id.user.as_str(), id.name.as_str()]);
    for (key, value) in page {
        let Some(Key::Room(room_id)) = Key::parse(&key) else { unreachable!("{key:?} among the rooms") };
        let before: RoomRow = rows::decode(&key, value);
        sweep.after_room = room_id.to_bytes();
        if filter_selects_room(&id.filter, &before) {
            update_room(step, (room_id, &before), |step, room| {
                sweep_room(step, (&id.consumer_id_in_room(room_id), room), (&id.filter, &sweep), &same_name)
            });
        }
    }
    if !is_last {
        rows::put(step.rows, &id.sweep_key(), &sweep);
    } else if rows::exists(step.rows, &id.sweep_key()) {
        rows::delete(step.rows, &id.sweep_key());
    }
}

fn sweep_room(
    step: &mut Step<'_>,
    (id, room): (&ConsumerId, &mut RoomRow),
    (swept, sweep): (&SubjectFilter, &SweepRow),
    same_name: &[(FilterId, FilterRow)],
) {
    let filter = narrowest_matching_filter(same_name, room);
    let mut known: Option<ConsumerRow> = rows::get(step.rows, &id.key());
    // A room that another filter still selects needs the consumer, with its position.
    let is_needed =
        same_name.iter().any(|(other, _)| !swept.covers(&other.filter) && filter_selects_room(&other.filter, room));
    if let Some(row) = known.take_if(|row| row.created_ms < sweep.removes_before_ms && !is_needed) {
        remove_from_room(step, id, row, room);
        retention::schedule_queue_check(step, (id.room, room));
    }
    if (sweep.fills_gaps || filter.is_none()) && rows::exists(step.rows, &id.filter_exclusion_key()) {
        rows::delete(step.rows, &id.filter_exclusion_key());
    }
    let Some(known) = known else {
        return filter.into_iter().for_each(|filter| create_from_filter(step, (id, room), filter));
    };

    let change = sweep.change.clone().unwrap_or_default();
    let earlier = known.settings.unwrap_or_default();
    let mut row = ConsumerRow {
        settings: Some(merge_settings(change.settings.unwrap_or_default(), earlier)),
        paused: change.paused.unwrap_or(known.paused) || known.is_held,
        shared_with: change.sharing.map_or_else(|| known.shared_with.clone(), |sharing| sharing.users),
        is_indexed: known.is_indexed || filter.is_some(),
        ..known.clone()
    };
    rate::change_rate(&mut row, change.rate, step.now());
    if row != known {
        let mut cursor = Cursor::for_step(row, step);
        cursor.keep_ack_wait(earlier, &step.group);
        save_consumer(step, id, cursor, room, false);
    }
}

fn filter_selects_room(filter: &SubjectFilter, room: &RoomRow) -> bool {
    let is_matched = || room.subject.parse::<Subject>().is_ok_and(|subject| filter.matches(&subject));
    !is_ephemeral(room) && !closing::is_closed(room) && is_matched()
}

/// Returns the most specific of the filters in `same_name` that match the room. The room's consumer takes its settings
/// from that filter.
fn narrowest_matching_filter<'a>(same_name: &'a [(FilterId, FilterRow)], room: &RoomRow) -> Option<&'a FilterRow> {
    let selecting = same_name.iter().filter(|(id, _)| filter_selects_room(&id.filter, room));
    let narrowest = selecting.reduce(|best, other| if best.0.filter.covers(&other.0.filter) { other } else { best });
    narrowest.map(|(_, row)| row)
}

/// Returns whether the room matches a subject filter over which the same user has a consumer with the same name as
/// `id`.
fn is_selected_by_filter(rows: &dyn Rows, id: &ConsumerId, room: &RoomRow) -> bool {
    narrowest_matching_filter(&read_filter_consumers(rows, &[id.user.as_str(), id.name.as_str()]), room).is_some()
}

/// Reads the filters of all users that have the name of `id` and select its room, sorted by user.
fn read_selecting_filters(rows: &dyn Rows, id: &ConsumerId, room: &RoomRow) -> Vec<(FilterId, FilterRow)> {
    let mut found = read_filter_consumers(rows, &[]);
    found.retain(|(other, _)| other.name == id.name && filter_selects_room(&other.filter, room));
    found
}

/// Returns whether the workers of a filter may look for a new consumer's jobs in the index of rooms with work.
pub(super) fn needs_index(step: &Step<'_>, id: &ConsumerId, room: &RoomRow) -> bool {
    if names::are_unique(step) {
        !read_selecting_filters(step.rows, id, room).is_empty()
    } else {
        is_selected_by_filter(step.rows, id, room)
    }
}

/// Returns whether a user has a filter of this name that joins queues, and so has separate consumers of that name.
pub(super) fn joins_queues(rows: &dyn Rows, user: &Handle, name: &ConsumerName) -> bool {
    read_filter_consumers(rows, &[user.as_str(), name.as_str()]).iter().any(|(_, row)| row.joins_queues)
}

/// Serves the filters of other users after the consumer `removed` has freed its name in a room. Those who could work on
/// it stay away from the room, because a new consumer would repeat its jobs. A user who was kept out gets the name.
pub(super) fn pass_name_on(step: &mut Step<'_>, (removed, room): (&ConsumerId, &mut RoomRow), shared_with: &[String]) {
    if !names::are_unique(step) {
        return;
    }
    let filters = read_selecting_filters(step.rows, removed, room);
    for of_user in filters.chunk_by(|(one, _), (other, _)| one.user == other.user) {
        let id = of_user[0].0.consumer_id_in_room(removed.room);
        let may = access::rights_in_room(step.rows, id.room, room, id.user.as_str());
        if id.user == removed.user || !may.subscribe || rows::exists(step.rows, &id.key()) {
            continue;
        }
        if may.manage || shared_with.iter().any(|user| user == id.user.as_str()) {
            exclude_room(step, &id, room);
        } else if let Some(filter) = narrowest_matching_filter(of_user, room) {
            create_from_filter(step, (&id, room), filter);
        }
    }
}

/// Lets a filter use the consumer that has its name in a room. Returns false if the name is free.
fn use_existing_consumer(step: &mut Step<'_>, (id, room): (&ConsumerId, &mut RoomRow), filter: &FilterRow) -> bool {
    let mut holders = names::read_holders(step, id);
    if !filter.shares_name {
        // The workers of two filters from before feature level 15 each expect every message.
        holders.retain(|(holder, _)| {
            let of_holder = read_filter_consumers(step.rows, &[holder.user.as_str(), holder.name.as_str()]);
            narrowest_matching_filter(&of_holder, room).is_none_or(|other| other.shares_name)
        });
    }
    let is_taken = !holders.is_empty();
    for (holder, row) in holders.into_iter().filter(|(_, row)| !row.is_indexed) {
        save_consumer(step, &holder, Cursor::for_step(ConsumerRow { is_indexed: true, ..row }, step), room, false);
    }
    is_taken
}

/// Records that a consumer was removed from one room, so that a subject filter does not recreate it there. The
/// exclusion ends when the user puts the consumer over a matching filter again.
pub(super) fn exclude_room(step: &mut Step<'_>, id: &ConsumerId, room: &RoomRow) {
    if is_selected_by_filter(step.rows, id, room) {
        step.rows.put(id.filter_exclusion_key().encode(), Default::default());
    }
}

/// Creates a consumer in the room for each filter that matches it. For a new room, `member` is `None` and all users'
/// filters count. For a new member, only that member's filters count.
pub(crate) fn create_matching_consumers(
    step: &mut Step<'_>,
    (room_id, room): (RoomId, &mut RoomRow),
    member: Option<&Handle>,
) {
    if !step.has_work_queues_level() || mutants::is(mutants::LATE_ROOM_IGNORED) {
        return;
    }
    let all = read_filter_consumers(step.rows, member.map(Handle::as_str).as_slice());
    for same_name in all.chunk_by(|(one, _), (other, _)| (&one.user, &one.name) == (&other.user, &other.name)) {
        let id = same_name[0].0.consumer_id_in_room(room_id);
        let Some(filter) = narrowest_matching_filter(same_name, room) else { continue };
        if !rows::exists(step.rows, &id.key()) {
            create_from_filter(step, (&id, room), filter);
        }
    }
}

/// Creates the consumers of a work queue for the consumers over filters that join all their user's queues
/// (`joins_queues`). `user` is a new member, or `None` for all members of a room that has just become a work queue.
/// A new member gets the waiting jobs if the queue shares them. Any other consumer starts where its user joined.
pub(crate) fn create_work_queue_consumers(
    step: &mut Step<'_>,
    (room_id, room): (RoomId, &mut RoomRow),
    user: Option<&Handle>,
) {
    if !room.until_acked {
        return;
    }
    let is_readable = room.keyrings || !room.policy.is_some_and(|policy| policy.encrypt);
    let gets_waiting_jobs = user.is_some() && is_readable && step.group.feature_level >= REOPENED_JOBS_LEVEL;
    let all = read_filter_consumers(step.rows, user.map(Handle::as_str).as_slice());
    for (id, filter) in all.into_iter().filter(|(_, filter)| filter.joins_queues) {
        let id = id.consumer_id_in_room(room_id);
        let may = access::rights_in_room(step.rows, room_id, room, id.user.as_str());
        let Some(member) = may.member.filter(|member| member.role() >= RoomRole::Member) else { continue };
        if rows::exists(step.rows, &id.key()) {
            continue;
        }
        // A user who has the maximum number of consumers here gets no further one.
        let Ok(new) = new_consumer_row(step, &id, room) else { continue };

        let next_sequence = if gets_waiting_jobs { room.floor } else { room.floor.max(member.since_sequence) };
        let mut row = ConsumerRow {
            settings: filter.settings,
            next_sequence,
            paused: filter.paused,
            key_header: filter.key_header,
            shared_with: filter.shared_with,
            rate: filter.rate,
            ..new
        };
        work_queue::record_skipped_entries(step.rows, (room_id, room), &mut row, room.floor..next_sequence);
        save_consumer(step, &id, Cursor::for_step(row, step), room, false);
    }
}

/// Creates a filter's consumer in one room, unless the user may not read the room, the consumer was removed from it, or
/// the room has one of that name.
fn create_from_filter(step: &mut Step<'_>, (id, room): (&ConsumerId, &mut RoomRow), filter: &FilterRow) {
    let may = access::rights_in_room(step.rows, id.room, room, id.user.as_str());
    if !may.subscribe || rows::exists(step.rows, &id.filter_exclusion_key()) {
        return;
    }
    if use_existing_consumer(step, (id, room), filter) {
        return;
    }
    work_queue::delete_finished_jobs_now(step, (id.room, room));

    let has_messages = room.next_sequence > crate::room::roster_sequence_count(room);
    let wants_earlier = filter.from_earliest || room.created_ms >= filter.created_ms;
    // A work queue deletes the jobs that a consumer has passed over as soon as it is the only one.
    let takes_earlier = has_messages && (wants_earlier || room.until_acked);
    // From level 15 on, jobs that the user cannot decrypt are set aside, where an operator sees them.
    let skips_closed = step.group.feature_level < REOPENED_JOBS_LEVEL && !room.until_acked;
    let is_sealed = skips_closed && room.policy.is_some_and(|policy| policy.encrypt && !policy.share_history);
    let readable_from = may.member.filter(|_| is_sealed).map_or(0, |member| member.since_sequence);
    let next_sequence =
        if takes_earlier { room.floor.max(readable_from) } else { forward::default_start(step.rows, id, room) };
    let mut row = ConsumerRow {
        settings: filter.settings,
        next_sequence,
        created_ms: step.now(),
        paused: filter.paused,
        key_header: filter.key_header.clone(),
        shared_with: filter.shared_with.clone(),
        rate: filter.rate,
        is_indexed: true,
        ..ConsumerRow::default()
    };
    if !may.manage && step.has_jobs_level() {
        let skipped = room.floor..row.next_sequence;
        work_queue::record_skipped_entries(step.rows, (id.room, room), &mut row, skipped);
    }
    save_consumer(step, id, Cursor::for_step(row, step), room, false);
    retention::schedule_queue_check(step, (id.room, room));
}

/// One user's consumer over a filter.
pub struct UserFilter {
    /// The user.
    pub user: Handle,
    /// The filter.
    pub filter: SubjectFilter,
    /// False if it was created below feature level 15, when each user had separate consumers.
    pub shares_name: bool,
    /// The state in which a later room's consumer begins.
    pub consumer: FilterConsumer,
}

fn describe_filter(id: &FilterId, row: FilterRow) -> FilterConsumer {
    FilterConsumer {
        filter: id.filter.to_string(),
        name: id.name.to_string(),
        settings: row.settings,
        key_header: row.key_header,
        paused: row.paused,
        created_ms: row.created_ms,
        shared_with: row.shared_with,
        from_earliest: row.from_earliest,
        joins_queues: row.joins_queues,
        rate: row.rate,
    }
}

impl Machine {
    /// Lists a user's consumers over filters, or only those called `name`. Call it only on a shard.
    pub fn filter_consumers(&self, user: &Handle, name: Option<&ConsumerName>) -> Vec<FilterConsumer> {
        let names: Vec<&str> = [user.as_str()].into_iter().chain(name.map(ConsumerName::as_str)).collect();
        read_filter_consumers(self.rows(), &names).into_iter().map(|(id, row)| describe_filter(&id, row)).collect()
    }

    /// Lists the consumers over filters that any user has under `name`, sorted by user. Call it only on a shard.
    pub fn filters_named(&self, name: &ConsumerName) -> Vec<UserFilter> {
        let named = read_filter_consumers(self.rows(), &[]).into_iter().filter(|(id, _)| id.name == *name);
        let describe = |(id, row): (FilterId, FilterRow)| UserFilter {
            shares_name: row.shares_name,
            consumer: describe_filter(&id, row),
            user: id.user,
            filter: id.filter,
        };
        named.map(describe).collect()
    }

    /// Returns whether the last change of a consumer over a filter is still being applied to the rooms. Call it only on
    /// a shard.
    pub fn is_sweeping(&self, user: &Handle, name: &ConsumerName, filter: &SubjectFilter) -> bool {
        rows::exists(self.rows(), &Key::Sweep(user.as_str(), name.as_str(), filter.as_str()))
    }
}

/// Checks that the room has a consumer for each subject filter that matches it. The check is skipped while the change
/// of any filter has yet to reach all rooms.
pub(super) fn check_room_has_filter_consumers(rows: &dyn Rows, room_id: RoomId, room: &RoomRow) -> Result<(), String> {
    if is_sweeping(rows) {
        return Ok(());
    }
    for (filter, _) in
        read_filter_consumers(rows, &[]).into_iter().filter(|(id, _)| filter_selects_room(&id.filter, room))
    {
        let id = filter.consumer_id_in_room(room_id);
        let is_due = access::rights_in_room(rows, room_id, room, id.user.as_str()).subscribe
            && !rows::exists(rows, &id.filter_exclusion_key());
        let is_served = || match rows::get::<ConsumerRow>(rows, &id.key()) {
            Some(own) => own.is_indexed,
            None => names::read_namesakes(rows, &id).iter().any(|(_, row)| row.is_indexed),
        };
        if is_due && !is_served() {
            return Err(format!(
                "it lacks consumer {} of {}, whose filter {} selects it",
                id.name, id.user, filter.filter
            ));
        }
    }
    Ok(())
}
