//! The invariants of files. A file's row sums up its stored parts, and a file that no stored message names is due.

use unibus_proto::id::RoomId;
use unibus_proto::row::{FileMessageRow, FileRow, RoomRow, SpanRow};

use crate::invariants::{Result, check_each_row, ensure};
use crate::key::{Key, ordinal};
use crate::room::files::uncounted_parts;
use crate::room::spans::{clip, deleted_span_at, end_sequence};
use crate::rows::{self, Rows};

/// Checks the files of a room against its `spans`. Returns the number of their rows of all three kinds.
pub(super) fn check_room_files(
    rows: &dyn Rows,
    (id, room): (RoomId, &RoomRow),
    spans: &[SpanRow],
    level: u32,
) -> std::result::Result<u64, String> {
    let parts: Vec<_> =
        spans.iter().filter(|span| span.upload != 0).filter_map(|it| clip(it, room.floor..u64::MAX)).collect();
    let mut files = Vec::new();
    check_each_row::<FileRow>(rows, &[&[ordinal::FILE], &id.0[..]].concat(), |key, file| {
        let Key::File(_, upload) = key else { return Ok(()) };
        let own: Vec<_> = parts.iter().filter(|span| span.upload == upload).collect();
        check_file(rows, (id, room), (upload, &file), &own)?;
        files.push(file);
        Ok(())
    })?;

    let owned: u64 = files.iter().map(|file| file.parts).sum();
    ensure(owned == parts.iter().map(|span| span.count).sum::<u64>(), || "a part belongs to no file".into())?;
    let incomplete = files.iter().filter(|file| !file.is_complete);
    let found = [files.len() as u64, incomplete.clone().map(|it| it.parts).sum(), incomplete.map(|it| it.bytes).sum()];
    let counted = [room.files, room.uploading_entries, room.uploading_bytes];
    ensure(found == counted, || format!("it has the files, uploading parts and bytes {found:?}, counted {counted:?}"))?;
    let uncounted: u64 = files.iter().map(|file| uncounted_parts(file, level)).sum();
    ensure(uncounted == room.uncounted_parts, || {
        format!("it has {uncounted} parts that are no messages, counted {}", room.uncounted_parts)
    })?;
    Ok(files.iter().map(|file| 1 + u64::from(file.message_sequence != 0) + u64::from(file.due_ms != 0)).sum())
}

fn check_file(
    rows: &dyn Rows,
    (id, room): (RoomId, &RoomRow),
    (upload, file): (u64, &FileRow),
    parts: &[&SpanRow],
) -> Result {
    let found = (parts.iter().map(|span| span.count).sum::<u64>(), parts.iter().map(|span| span.bytes).sum::<u64>());
    let is_inside =
        |span: &&SpanRow| file.first_sequence <= span.first_sequence && end_sequence(span) <= file.end_sequence;
    ensure(found == (file.parts, file.bytes) && file.parts > 0 && parts.iter().all(is_inside), || {
        format!("{file:?} does not sum up its parts {parts:?}")
    })?;

    let is_due = rows::exists(rows, &Key::FileDue(file.due_ms, id, upload));
    ensure(is_due == (file.is_dropped || !file.is_complete), || format!("{file:?} has the wrong deadline"))?;
    if file.message_sequence == 0 {
        return Ok(());
    }
    let named = rows::get::<FileMessageRow>(rows, &Key::FileMessage(id, file.message_sequence));
    ensure(named == Some(FileMessageRow { upload }), || format!("the message of {file:?} names {named:?}"))?;
    let has_message = deleted_span_at(rows, (id, room), file.message_sequence).is_none();
    ensure(has_message || file.is_dropped, || format!("{file:?} outlasts its message"))
}
