//! Tracks which parts make a file, from feature level 14 on.
//!
//! A file is *incomplete* until its message is stored. Its parts then count for the room's size, but push out nothing.
//! A file is *dropped* when its message or one of its parts is deleted, or when its upload ends without a message. The
//! next ticks delete its remaining parts, and its row goes with the last one. If retention deletes a part, the message
//! goes at once.
//!
//! From feature level 15 on, a complete file counts as one message, however many parts it has.

use std::collections::BTreeMap;
use std::ops::Range;

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, reject, require, room_not_found};
use unibus_proto::id::RoomId;
use unibus_proto::limits::{RESUMABLE_UPLOAD_IDLE_MAX, UPLOAD_IDLE_MAX};
use unibus_proto::log::UploadChange;
use unibus_proto::reason::phrase::PARTS_LOST;
use unibus_proto::row::{FileMessageRow, FileRow, RoomRow, SpanRow};
use unibus_proto::v1::upload_change::Action;
use unibus_proto::v1::{Reject, Upload};
use unibus_trust::room_closed_error;

use super::retention::{self, DeletionBudget};
use super::{capacity, closing, gaps, spans};
use crate::backlog;
use crate::consumer;
use crate::key::{Key, ordinal, range_of_kind, range_of_room};
use crate::level::{FILE_COUNTS_LEVEL, UPLOADS_LEVEL};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// An amount of a room's timeline, as retention measures it.
#[derive(Clone, Copy, Default)]
pub(crate) struct Amount {
    pub(crate) entries: u64,
    pub(crate) bytes: u64,
}

impl Amount {
    fn plus(self, entries: u64, bytes: u64) -> Self {
        Self { entries: self.entries + entries, bytes: self.bytes + bytes }
    }

    fn fits_retention(self, room: &RoomRow) -> bool {
        let policy = retention::retention_policy(room);
        !(1..self.entries).contains(&policy.max_messages) && !(1..self.bytes).contains(&policy.max_bytes)
    }
}

/// Returns the number of a file's parts that the limit on messages does not count. The file's message counts in their
/// place. A whole file without a message counts with one of its parts.
pub(crate) fn uncounted_parts(file: &FileRow, level: u32) -> u64 {
    if level < FILE_COUNTS_LEVEL || !file.is_complete {
        return 0;
    }
    file.parts - u64::from(file.message_sequence == 0 && !file.is_dropped)
}

/// Makes each stored file count as one message, when a shard reaches [`FILE_COUNTS_LEVEL`].
pub(crate) fn count_stored_files_once(step: &mut Step<'_>) {
    let (from, to) = range_of_kind(ordinal::FILE);
    let mut parts_by_room = BTreeMap::<RoomId, u64>::new();
    for (key, value) in step.rows.scan(&from, &to, usize::MAX) {
        let Some(Key::File(id, _)) = Key::parse(&key) else { unreachable!("{key:?} among the files") };
        *parts_by_room.entry(id).or_default() += uncounted_parts(&rows::decode(&key, value), FILE_COUNTS_LEVEL);
    }
    for (id, uncounted_parts) in parts_by_room {
        let room: RoomRow = rows::get(step.rows, &Key::Room(id)).expect("a file has its room");
        rows::put(step.rows, &Key::Room(id), &RoomRow { uncounted_parts, ..room });
    }
}

pub(super) fn read_file(rows: &dyn Rows, room: RoomId, upload: u64) -> Option<FileRow> {
    rows::get(rows, &Key::File(room, upload))
}

fn is_uploading_for(file: &FileRow, user: &str) -> bool {
    file.user == user && !file.is_complete && !file.is_dropped
}

/// Returns the time for which a file's upload may be silent, in milliseconds.
fn idle_ms_max(file: &FileRow) -> u64 {
    let limit = if file.is_resumable { RESUMABLE_UPLOAD_IDLE_MAX } else { UPLOAD_IDLE_MAX };
    limit.as_millis() as u64
}

/// Stores a file's row, with its next check at `due_ms`, or without one if that is 0.
fn store_file(rows: &mut dyn Rows, room: RoomId, upload: u64, file: FileRow, due_ms: u64) {
    if file.due_ms != due_ms {
        if file.due_ms != 0 {
            rows::delete(rows, &Key::FileDue(file.due_ms, room, upload));
        }
        if due_ms != 0 {
            rows.put(Key::FileDue(due_ms, room, upload).encode(), Default::default());
        }
    }
    rows::put(rows, &Key::File(room, upload), &FileRow { due_ms, ..file });
}

/// Checks that an upload may continue with a part, or with its message if `is_part` is false. `added` is the amount
/// that this adds to the room's spans.
pub(crate) fn check_upload(
    step: &Step<'_>,
    (id, room): (RoomId, &RoomRow),
    (user, upload): (&str, Upload),
    is_part: bool,
    added: Amount,
) -> Result<(), Reject> {
    let rows: &dyn Rows = step.rows;
    let level = step.group.feature_level;
    let file = read_file(rows, id, upload.id);
    let is_whole = match &file {
        // A large purge takes several ticks to reach the parts that it deletes.
        Some(file) => {
            is_uploading_for(file, user) && file.parts == upload.parts && file.first_sequence >= room.purged_below
        }
        None => is_part && upload.parts == 0,
    };
    require(is_whole, parts_lost_error)?;

    let file = file.unwrap_or_default();
    let counts_parts = level < FILE_COUNTS_LEVEL;
    let own = Amount { entries: if counts_parts { file.parts } else { 0 }, bytes: file.bytes };
    // A queue that makes its publishers wait deletes nothing for a file, so only the file's own size matters there.
    if is_part || capacity::makes_publishers_wait(room, level) {
        // The message needs an entry too.
        let entries = if counts_parts { 2 } else { 1 };
        let bytes = if is_part { added.bytes } else { 0 };
        return require(own.plus(entries, bytes).fits_retention(room), file_too_large_error);
    }

    // Retention deletes oldest first, so it must also keep all that was stored since the first part.
    let mut needed = own.plus(added.entries, added.bytes);
    if !needed.plus(retention::counted_messages(room), retention::counted_bytes(room)).fits_retention(room) {
        let since = spans::read_spans(rows, (id, room), file.first_sequence..u64::MAX, usize::MAX);
        for span in since.iter().filter(|span| !span.is_deleted && span.upload != upload.id) {
            if span.upload == 0 {
                needed = needed.plus(span.count, span.bytes);
            } else if let Some(other) = read_file(rows, id, span.upload).filter(|other| other.is_complete) {
                let stands_for_file = other.message_sequence == 0 && other.end_sequence == spans::end_sequence(span);
                needed = needed.plus(if counts_parts { span.count } else { stands_for_file.into() }, span.bytes);
            }
        }
    }
    require(needed.fits_retention(room), file_too_large_error)
}

pub(crate) fn parts_lost_error() -> Reject {
    let message = format!(
        "the file was not stored: {PARTS_LOST}, because retention, a purge or a restore has \
         deleted them, or the upload was silent for {} s; store the file again from its beginning",
        UPLOAD_IDLE_MAX.as_secs()
    );
    reject(ErrorCode::OutOfRange, message)
}

pub(crate) fn file_too_large_error() -> Reject {
    let message = "the file was not stored: the room's retention cannot keep all its parts and its message; no older \
                   message was deleted for it; raise the limit with `unibusctl room update`";
    reject(ErrorCode::QuotaExceeded, message)
}

/// Records a new part, which [`check_upload`] has accepted.
pub(crate) fn add_part(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    (user, upload): (&str, Upload),
    sequence: u64,
    bytes: u64,
) {
    let mut file = read_file(step.rows, id, upload.id).unwrap_or_else(|| {
        room.files += 1;
        FileRow { user: user.into(), first_sequence: sequence, is_resumable: upload.resumable, ..FileRow::default() }
    });
    file.end_sequence = sequence + 1;
    file.parts += 1;
    file.bytes += bytes;
    file.used_ms = step.now();
    room.uploading_entries += 1;
    room.uploading_bytes += bytes;
    let due_ms = if file.due_ms == 0 { step.now() + idle_ms_max(&file) } else { file.due_ms };
    store_file(step.rows, id, upload.id, file, due_ms);
}

/// Lets the parts of a file count for retention. `message_sequence` is that of its message, or 0 if it gets none.
/// [`check_upload`] must have accepted the file.
pub(crate) fn complete_file(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    upload: u64,
    message_sequence: u64,
) {
    let file = read_file(step.rows, id, upload).expect("a checked upload has its row");
    let file = FileRow { is_complete: true, message_sequence, ..file };
    room.uploading_entries -= file.parts;
    room.uploading_bytes -= file.bytes;
    room.uncounted_parts += uncounted_parts(&file, step.group.feature_level);
    if message_sequence != 0 {
        rows::put(step.rows, &Key::FileMessage(id, message_sequence), &FileMessageRow { upload });
    }
    store_file(step.rows, id, upload, file, 0);
}

/// Drops a user's incomplete file. Does nothing if the user has no such upload.
pub(crate) fn abandon_upload(step: &mut Step<'_>, room: RoomId, (user, upload): (&str, u64)) {
    if let Some(file) = read_file(step.rows, room, upload).filter(|file| is_uploading_for(file, user)) {
        drop_file(step.rows, room, upload, file);
    }
}

fn drop_file(rows: &mut dyn Rows, room: RoomId, upload: u64, file: FileRow) {
    // The earliest time is due by every clock.
    store_file(rows, room, upload, FileRow { is_dropped: true, ..file }, 1);
}

/// Drops the files whose messages lie within `ranges`, and returns the ids of their uploads.
pub(crate) fn drop_files_named_in(step: &mut Step<'_>, room: RoomId, ranges: &[Range<u64>]) -> Vec<u64> {
    let mut uploads = Vec::new();
    for range in ranges.iter().filter(|_| step.group.feature_level >= UPLOADS_LEVEL) {
        let [from, to] = [range.start, range.end].map(|sequence| Key::FileMessage(room, sequence).encode());
        for (key, value) in step.rows.scan(&from, &to, usize::MAX) {
            let FileMessageRow { upload } = rows::decode(&key, value);
            let file = read_file(step.rows, room, upload).expect("a file's message has its row");
            drop_file(step.rows, room, upload, file);
            uploads.push(upload);
        }
    }
    uploads
}

/// Subtracts the deleted `parts` from their file. The rest is useless without them, so the file is dropped.
pub(crate) fn subtract_parts(step: &mut Step<'_>, (id, room): (RoomId, &mut RoomRow), parts: &SpanRow) {
    let level = step.group.feature_level;
    let rows = &mut *step.rows;
    let mut file = read_file(rows, id, parts.upload).expect("a part has its file");
    room.uncounted_parts -= uncounted_parts(&file, level);
    file.is_dropped = true;
    file.first_sequence = spans::end_sequence(parts);
    file.parts -= parts.count;
    file.bytes -= parts.bytes;
    room.uncounted_parts += uncounted_parts(&file, level);
    if !file.is_complete {
        room.uploading_entries -= parts.count;
        room.uploading_bytes -= parts.bytes;
    }
    if file.parts > 0 {
        return drop_file(rows, id, parts.upload, file);
    }

    if file.message_sequence != 0 {
        rows::delete(rows, &Key::FileMessage(id, file.message_sequence));
    }
    if file.due_ms != 0 {
        rows::delete(rows, &Key::FileDue(file.due_ms, id, parts.upload));
    }
    rows::delete(rows, &Key::File(id, parts.upload));
    room.files -= 1;
}

/// Deletes the parts of a dropped file as far as `budget` allows. The file stays due while it has parts.
pub(crate) fn delete_parts(step: &mut Step<'_>, id: RoomId, upload: u64, budget: &mut DeletionBudget) {
    let mut room: RoomRow = rows::get(step.rows, &Key::Room(id)).expect("a file has its room");
    delete_parts_in(step, (id, &mut room), upload, budget);
    rows::put(step.rows, &Key::Room(id), &room);
}

fn delete_parts_in(step: &mut Step<'_>, (id, room): (RoomId, &mut RoomRow), upload: u64, budget: &mut DeletionBudget) {
    let file = read_file(step.rows, id, upload).expect("a dropped file has its row");
    let parts = file.first_sequence..file.end_sequence;
    let deletion = gaps::delete_entries(step, (id, room), &[parts], upload, budget);
    for parts in &deletion.spans {
        subtract_parts(step, (id, room), parts);
    }
    if let Some(file) = read_file(step.rows, id, upload) {
        rows::put(step.rows, &Key::File(id, upload), &FileRow { first_sequence: deletion.reached, ..file });
    }
    // The parts may have held up the floor of a work queue.
    retention::schedule_queue_check(step, (id, room));
}

/// Drops the uploads that have been silent for too long, and deletes the parts of dropped files.
pub(crate) fn delete_due_files(step: &mut Step<'_>) {
    let now_ms = step.expiry_clock_ms();
    let (from, _) = range_of_kind(ordinal::FILE_DUE);
    let to = [&[ordinal::FILE_DUE], &now_ms.saturating_add(1).to_be_bytes()[..]].concat();
    let mut budget = DeletionBudget::of_tick(step);
    for (key, _) in step.rows.scan(&from, &to, budget.left()) {
        let Some(Key::FileDue(_, id, upload)) = Key::parse(&key) else { unreachable!("{key:?} among the due files") };
        let file = read_file(step.rows, id, upload).expect("a deadline has its file");
        // No uploader can renew during an outage.
        let idle_ms = file.used_ms.max(step.group.outage_ended_ms) + idle_ms_max(&file);
        if !file.is_dropped && idle_ms > now_ms {
            store_file(step.rows, id, upload, file, idle_ms);
        } else if budget.left() > 0 {
            drop_file(step.rows, id, upload, file);
            delete_parts(step, id, upload, &mut budget);
        }
    }
    budget.finish(step);
}

/// Lets a work queue keep its *untracked* parts until the jobs before `sequence` are finished.
/// Older clients and detached uploads store such parts, and any of those jobs may name them.
pub(crate) fn protect_untracked_parts(step: &Step<'_>, (id, room): (RoomId, &mut RoomRow), sequence: u64) {
    if !step.has_gaps_level() {
        return;
    }
    let stored = backlog::count_messages_in(step.rows, (id, room), room.floor..sequence) - room.deleted_entries;
    let has_others = stored > backlog::count_jobs_in(step.rows, (id, room), room.floor..sequence);
    room.untracked_below = if room.until_acked && has_others { sequence } else { 0 };
}

/// Returns the sequence of the message of a file that is complete and has all its parts, if it has a message.
pub(crate) fn message_of_whole_file(rows: &dyn Rows, id: RoomId, upload: u64) -> Option<u64> {
    let file = read_file(rows, id, upload).filter(|file| !file.is_dropped)?;
    (file.message_sequence != 0).then_some(file.message_sequence)
}

/// Deletes the message of a file whose first parts the floor has passed. Consumers that have not finished it miss it.
pub(crate) fn delete_message_of_cut_file(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    sequence: u64,
    is_purge: bool,
    budget: &mut DeletionBudget,
) {
    // The floor is about to pass a purged message, and an expired one is no job any more.
    if sequence >= room.purged_below && !backlog::is_marked(step.rows, id, sequence) {
        let message = sequence..sequence + 1;
        let deleted = gaps::delete_entries(step, (id, room), &[message], 0, budget).ranges();
        consumer::deleted::remove_missed_jobs(step, (id, room), &deleted, is_purge);
    }
}

/// Returns the lowest sequence that the files with a message at or after `sequence` need, or else `sequence`.
pub(crate) fn first_part_of_files_from(rows: &dyn Rows, (id, room): (RoomId, &RoomRow), sequence: u64) -> u64 {
    let [from, to] = [sequence, room.next_sequence].map(|sequence| Key::FileMessage(id, sequence).encode());
    let messages = rows.scan(&from, &to, usize::MAX).into_iter();
    let uploads = messages.map(|(key, value)| rows::decode::<FileMessageRow>(&key, value).upload);
    let files = uploads.filter_map(|upload| read_file(rows, id, upload)).filter(|file| !file.is_dropped);
    files.map(|file| file.first_sequence).fold(sequence, u64::min)
}

/// Lists the messages at or after `floor` whose files have a part below it.
pub(super) fn messages_of_files_cut_at(rows: &dyn Rows, (id, room): (RoomId, &RoomRow), floor: u64) -> Vec<u64> {
    let messages = whole_files_below(rows, id, floor).map(|file| file.message_sequence);
    messages.filter(|sequence| (floor..room.next_sequence).contains(sequence)).collect()
}

/// Counts the complete files that have a part below `floor`, and no message.
pub(super) fn count_files_without_message_below(rows: &dyn Rows, id: RoomId, floor: u64) -> u64 {
    whole_files_below(rows, id, floor).filter(|file| file.message_sequence == 0).count() as u64
}

fn whole_files_below(rows: &dyn Rows, id: RoomId, floor: u64) -> impl Iterator<Item = FileRow> {
    let (from, to) = range_of_room(ordinal::FILE, id);
    let files = rows.scan(&from, &to, usize::MAX).into_iter().map(|(key, value)| rows::decode::<FileRow>(&key, value));
    files.filter(move |file| file.is_complete && !file.is_dropped && file.first_sequence < floor)
}

/// Drops a file and begins to delete its parts, unless it is whole and has a message at or after `sequence`.
pub(crate) fn delete_unless_named_from(
    step: &mut Step<'_>,
    (id, room): (RoomId, &mut RoomRow),
    upload: u64,
    sequence: u64,
    budget: &mut DeletionBudget,
) {
    let goes = |file: &FileRow| file.is_dropped || file.message_sequence < sequence;
    if let Some(file) = read_file(step.rows, id, upload).filter(goes) {
        let level = step.group.feature_level;
        room.uncounted_parts -= uncounted_parts(&file, level);
        let file = FileRow { is_dropped: true, ..file };
        room.uncounted_parts += uncounted_parts(&file, level);
        drop_file(step.rows, id, upload, file);
        delete_parts_in(step, (id, room), upload, budget);
    }
}

/// Returns how far a work queue may raise its floor, if all jobs before `finished` are done: not beyond the first part of
/// a file that is still needed. Looks at no more than `limit` spans.
pub(crate) fn floor_below_needed_parts(
    rows: &dyn Rows,
    (id, room): (RoomId, &RoomRow),
    finished: u64,
    limit: usize,
) -> u64 {
    if room.files == 0 {
        return finished;
    }
    let is_needed = |file: FileRow| !file.is_dropped && (!file.is_complete || file.message_sequence >= finished);
    let passed = spans::read_spans(rows, (id, room), room.floor..finished, limit);
    let needed = passed.iter().find(|span| span.upload != 0 && read_file(rows, id, span.upload).is_some_and(is_needed));
    let examined_end = passed.last().map_or(finished, spans::end_sequence);
    needed.map_or(examined_end, |span| span.first_sequence).min(finished)
}

/// Renews, abandons or detaches an upload.
pub(crate) fn change_upload(step: &mut Step<'_>, command: &UploadChange) -> Result<CommandReply, Reject> {
    require(step.has_uploads_level(), || {
        invalid(format!("change an upload: this shard is below feature level {UPLOADS_LEVEL}"))
    })?;
    let id = RoomId::from_bytes(&command.room_id).map_err(invalid)?;
    let mut room: RoomRow = rows::get(step.rows, &Key::Room(id)).ok_or_else(|| room_not_found(id))?;
    require(!closing::is_closed(&room), || room_closed_error(&room))?;
    let change = command.change.unwrap_or_default();
    let upload = change.upload.unwrap_or_default();
    let user = command.user.as_str();
    let file = read_file(step.rows, id, upload.id).filter(|file| file.user == user && !file.is_dropped);

    match change.action() {
        Action::Unspecified => return Err(invalid("change an upload: its action is not set")),
        Action::Abandon => {
            // The parts go at once, because the sender may need their space for its next upload.
            if let Some(file) =
                read_file(step.rows, id, upload.id).filter(|file| file.user == user && !file.is_complete)
            {
                let mut budget = DeletionBudget::default();
                drop_file(step.rows, id, upload.id, file);
                delete_parts(step, id, upload.id, &mut budget);
                budget.finish(step);
            }
        }
        Action::Renew => {
            if let Some(file) = file.filter(|file| !file.is_complete) {
                let renewed = FileRow { used_ms: step.now(), ..file };
                rows::put(step.rows, &Key::File(id, upload.id), &renewed);
            }
        }
        Action::Detach if file.as_ref().is_some_and(|file| file.is_complete) => {}
        Action::Detach => {
            require(!room.until_acked, || {
                invalid(format!(
                    "the file was not stored: {} is a work queue, which keeps parts only together with their message; \
                     finish the upload with its message",
                    room.subject
                ))
            })?;
            check_upload(step, (id, &room), (user, upload), false, Amount { entries: 1, bytes: 0 })?;
            complete_file(step, (id, &mut room), upload.id, 0);
            super::save_with_retention(step, id, room);
        }
    }
    Ok(done())
}
