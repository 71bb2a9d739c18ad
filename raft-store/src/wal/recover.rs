//! Rebuilds a WAL's state from the bytes of its files, without I/O. It distinguishes an interrupted last write (a torn
//! tail) from damage.
//!
//! A frame is written only after the previous one is synced. An invalid frame is therefore dropped as a torn tail only
//! if no valid frame follows it, in this file or a later one, and no watermark covers it. In any other case,
//! acknowledged bytes are damaged. A single flipped bit in a frame's header or table is corrected. If only payloads are
//! damaged, their entries are reported as [`Lost`], to be fetched from another node. Any other damage makes recovery
//! fail with its file and offset.

use std::collections::BTreeMap;

use bytes::Bytes;
use unibus_proto::id::{ClusterId, GroupId};

use super::frame::{
    ALIGN, FileTag, Head, Header, NoFrame, Record, Row, align_up, correct_head, decode_head, encode_head,
    payload_offset,
};
use super::index::{Index, WalOffset};
use super::ledger::Ledger;
use crate::mutants;
use crate::types::LogId;

/// Describes damage to acknowledged data in a WAL file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file} at byte {offset}: {what}")]
pub struct Damage {
    /// Name of the damaged file.
    pub file: String,
    /// Offset in the file.
    pub offset: u64,
    /// A description of the damage.
    pub what: String,
}

/// A log entry whose payload on disk is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lost {
    /// The group to which the entry belongs.
    pub group: GroupId,
    /// The entry's log id.
    pub log_id: LogId,
    /// The payload's location on disk, and its expected checksum.
    pub place: WalOffset,
}

/// Returns the name of the WAL file with the serial number `generation`.
pub fn file_name(generation: u64) -> String {
    format!("{generation:016}.wal")
}

/// The current end of the WAL: its last file and last frame, after which the next frame is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct End {
    /// The values that identify the last file: its cluster id, random salt and serial number.
    pub tag: FileTag,
    /// Size of the last file, in bytes.
    pub file_bytes: u64,
    /// Number of the last frame.
    pub number: u64,
    /// Checksum of the last frame.
    pub crc: u32,
    /// Start and end offsets of the last frame in its file. The next frame starts at the end offset.
    pub last_frame: (u64, u64),
    /// True if no further frame is needed to prove that the last frame was completely written, because the last frame
    /// holds no acknowledged data.
    pub covered: bool,
}

/// The state that recovery found in the files.
#[derive(Debug)]
pub struct Recovered {
    /// Each group's persistent Raft state, and which files hold live entries.
    pub ledger: Ledger,
    /// The in-memory index of each group's log.
    pub indexes: BTreeMap<GroupId, Index>,
    /// The place where writing continues.
    pub end: End,
    /// True if an incompletely written last frame was dropped.
    pub torn_tail: bool,
    /// Entries whose payloads are damaged.
    pub lost: Vec<Lost>,
    /// The frame heads in which a flipped bit was corrected, and which must be written back.
    pub corrected: Vec<Corrected>,
}

/// The header and table of a frame after a flipped bit was corrected, with the place to write them back to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corrected {
    /// Serial number of the WAL file that contains the frame.
    pub generation: u64,
    /// Offset of the frame in its file.
    pub offset: u64,
    /// The corrected bytes of the frame's header and table.
    pub head: Bytes,
}

/// Rebuilds a WAL's state from its files, which must be added in ascending order of generation.
#[derive(Clone, Debug)]
pub struct Replay {
    cluster: ClusterId,
    ledger: Ledger,
    indexes: BTreeMap<GroupId, Index>,
    /// For each group, the index of the last entry in files that no longer exist. Recovery fails unless that entry was
    /// purged.
    missing_up_to: BTreeMap<GroupId, u64>,
    watermark: u64,
    lost: Vec<Lost>,
    corrected: Vec<Corrected>,
    end: Option<End>,
    end_of_frames: EndOfFrames,
}

/// A frame whose header and table were decoded. Its payloads may be damaged.
#[derive(Clone, Debug)]
struct Frame {
    head: Head,
    /// True if a flipped bit in the header or table had to be corrected.
    is_corrected: bool,
    /// Positions in the frame's table of the rows whose payloads do not match their checksums.
    damaged: Vec<usize>,
    /// A description of the first damage in the frame, or empty if the frame is valid.
    why: String,
}

/// Where and why the sequence of valid frames in a file ends.
#[derive(Clone, Debug, Default)]
struct EndOfFrames {
    offset: u64,
    why: String,
    /// True if an invalid frame starts there, as opposed to no frame at all.
    torn: bool,
    /// Offset of a valid frame later in the file, if there is one.
    next_valid_frame: Option<u64>,
    /// A damaged frame whose header and table could be decoded. It counts as an interrupted write unless the next file
    /// continues from it.
    possibly_torn_frame: Option<Frame>,
}

impl Replay {
    /// Creates an empty replay, to which the WAL's files are then added in order. They must belong to `cluster`.
    pub fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            ledger: Ledger::default(),
            indexes: BTreeMap::new(),
            missing_up_to: BTreeMap::new(),
            watermark: 0,
            lost: vec![],
            corrected: vec![],
            end: None,
            end_of_frames: EndOfFrames::default(),
        }
    }

    /// Replays the next WAL file, whose contents are `bytes`.
    pub fn file(&mut self, generation: u64, bytes: &[u8]) -> Result<(), Damage> {
        let damage = |offset, what| Err(Damage { file: file_name(generation), offset, what });
        let (head, is_corrected) = match decode_or_correct_head(bytes) {
            Ok((head, None)) => (head, false),
            // The frame after it, or the one before it, proves that it was complete.
            Ok((head, Some(_))) if self.end.is_some() || next_frame_follows(bytes, 0, &head) => (head, true),
            Ok((_, Some(why))) | Err(why) => return damage(0, format!("the first frame is damaged ({why})")),
        };
        let tag = head.header.tag;
        if tag.cluster != self.cluster {
            return damage(0, format!("belongs to cluster {}, expected {}", tag.cluster, self.cluster));
        }
        if tag.generation != generation || !head.header.start {
            return damage(0, format!("starts with a frame of generation {}, expected {generation}", tag.generation));
        }
        let Some((restated, file_bytes)) = Ledger::from_checkpoint(&head.rows) else {
            return damage(0, "the first frame does not state the file's size".into());
        };
        if file_bytes > u64::from(u32::MAX) {
            return damage(0, format!("states a size of {file_bytes} bytes, expected less than 4 GiB"));
        }
        if (bytes.len() as u64) < file_bytes {
            let what = format!("the file has {} bytes, expected {file_bytes}: its end was cut off", bytes.len());
            return damage(bytes.len() as u64, what);
        }
        self.check_file_continues(&head, restated)?;
        let end = End { tag, file_bytes, number: 0, crc: 0, last_frame: (0, 0), covered: true };
        let first = Frame { head, is_corrected, damaged: vec![], why: String::new() };
        self.replay_frames(&bytes[..file_bytes as usize], &first, end)
    }

    /// Checks that a WAL file continues the previous one. Its first frame must directly follow that file's last frame,
    /// and the Raft state that it repeats (`restated`) must equal the state replayed so far. For the first file, adopts
    /// `restated`.
    fn check_file_continues(&mut self, head: &Head, restated: Ledger) -> Result<(), Damage> {
        if let Some((end, frame)) =
            self.end.zip(self.end_of_frames.possibly_torn_frame.take_if(|frame| frame.head.precedes(head)))
        {
            self.end = Some(self.apply_frame(end, self.end_of_frames.offset, &frame)?);
        }
        let Some(end) = &self.end else {
            for (group, state) in restated.groups() {
                let index = self.indexes.entry(group).or_default();
                index.restore_purged(state.last);
                let purged = state.purged.map(|id| id.index);
                let missing_up_to = state.last.filter(|last| purged.is_none_or(|purged| purged < last.index));
                self.missing_up_to.extend(missing_up_to.map(|last| (group, last.index)));
            }
            self.ledger = restated;
            return Ok(());
        };
        let file = file_name(end.tag.generation);
        let header = &head.header;
        if header.number != end.number + 1 || header.previous_crc != end.crc {
            let (expected, found) = (end.number + 1, header.number);
            let why = &self.end_of_frames.why;
            let what = format!("frame {expected} is damaged or missing ({why}), but the next file starts with {found}");
            return Err(Damage { file, offset: self.end_of_frames.offset, what });
        }
        if !restated.same_groups(&self.ledger) {
            let what = "the next file begins with a vote or log end that contradicts the records before it";
            return Err(Damage { file, offset: self.end_of_frames.offset, what: what.into() });
        }
        Ok(())
    }

    fn replay_frames(&mut self, bytes: &[u8], first: &Frame, end: End) -> Result<(), Damage> {
        let mut end = self.apply_frame(end, 0, first)?;
        loop {
            let offset = end.last_frame.1;
            let (why, possibly_torn_frame) = match read_frame(bytes, offset, &end) {
                Ok(frame) if frame.why.is_empty() || next_frame_follows(bytes, offset, &frame.head) => {
                    end = self.apply_frame(end, offset, &frame)?;
                    continue;
                }
                Ok(frame) => (NoFrame::Malformed(frame.why.clone()), Some(frame)),
                Err(why) => (why, None),
            };
            let next_valid_frame = find_later_frame(bytes, offset, &end);
            self.watermark = next_valid_frame.as_ref().map_or(0, |(_, header)| header.watermark).max(self.watermark);
            let (torn, next_valid_frame) = (why != NoFrame::Absent, next_valid_frame.map(|(at, _)| at));
            self.end_of_frames =
                EndOfFrames { offset, why: why.to_string(), torn, next_valid_frame, possibly_torn_frame };
            self.end = Some(end);
            return Ok(());
        }
    }

    /// Applies the records of the frame at `offset`, which follows `end`, to the recovered state. Returns the WAL's new
    /// end.
    fn apply_frame(&mut self, end: End, offset: u64, frame: &Frame) -> Result<End, Damage> {
        let Frame { head, damaged, is_corrected, .. } = frame;
        let Header { number, watermark, start, .. } = head.header;
        self.watermark = self.watermark.max(watermark);
        if !start {
            self.apply_rows(end.tag.generation, offset, &head.rows, damaged)?;
        }
        if *is_corrected {
            let (right, _) = encode_head(&head.header, &head.rows);
            self.corrected.push(Corrected { generation: end.tag.generation, offset, head: right });
        }
        let covered = start || head.rows.iter().all(|row| matches!(row.record, Record::Committed(_) | Record::Padding));
        Ok(End { number, crc: head.crc, last_frame: (offset, offset + head.frame_bytes()), covered, ..end })
    }

    fn apply_rows(&mut self, generation: u64, frame: u64, rows: &[Row], damaged: &[usize]) -> Result<(), Damage> {
        let mut offset = frame + payload_offset(rows.len());
        for (at, row) in rows.iter().enumerate() {
            let index = self.indexes.entry(row.group).or_default();
            match row.record {
                Record::Entry(id, form) => {
                    if index.next().is_some_and(|next| next != id.index) {
                        let what = format!("entry {} of group {}, expected {:?}", id.index, row.group, index.next());
                        return Err(Damage { file: file_name(generation), offset, what });
                    }
                    let place = u32::try_from(offset).expect("offsets lie inside a file below 4 GiB");
                    let place = WalOffset { generation, offset: place, length: row.length, crc: row.crc, form };
                    index.restore(id, place);
                    self.lost.extend(damaged.contains(&at).then_some(Lost { group: row.group, log_id: id, place }));
                }
                Record::Truncate(after) => index.truncate_after(after.map(|id| id.index)),
                Record::Purge(id) => index.purge(id),
                Record::Vote(_) | Record::Committed(_) | Record::Last(_) | Record::File(_) | Record::Padding => {}
            }
            self.ledger.record(generation, row);
            if let Record::Truncate(after) = row.record {
                self.apply_truncation(row.group, after.map(|id| id.index));
            }
            offset += u64::from(row.length);
        }
        Ok(())
    }

    /// Updates the replay after a truncation, which may also remove entries in files that no longer exist.
    fn apply_truncation(&mut self, group: GroupId, after: Option<u64>) {
        let index = self.indexes.entry(group).or_default();
        if index.is_empty() {
            index.restore_purged(self.ledger.group(group).last);
        }
        match (after, self.missing_up_to.get_mut(&group)) {
            (Some(after), Some(missing_up_to)) => *missing_up_to = after.min(*missing_up_to),
            (None, Some(_)) => drop(self.missing_up_to.remove(&group)),
            (_, None) => {}
        }
    }

    /// Ends the replay, and decides whether an invalid end of the last file is an interrupted write or damage. Returns
    /// `None` if no file was added.
    pub fn finish(self) -> Result<Option<Recovered>, Damage> {
        let Some(end) = self.end else { return Ok(None) };
        let file = file_name(end.tag.generation);
        let EndOfFrames { offset, why, torn, next_valid_frame, .. } = self.end_of_frames;
        let expected = end.number + 1;
        if let Some(next_valid_frame) = next_valid_frame {
            let what =
                format!("frame {expected} is damaged ({why}), but a whole frame follows at byte {next_valid_frame}");
            return Err(Damage { file, offset, what });
        }
        if self.watermark >= expected {
            let what = format!(
                "frame {expected} is damaged ({why}), although it had been synced (watermark {})",
                self.watermark
            );
            return Err(Damage { file, offset, what });
        }
        let purged = |group| self.ledger.group(group).purged.map(|id| id.index);
        if let Some((group, missing_up_to)) =
            self.missing_up_to.iter().find(|(group, missing_up_to)| purged(**group) < Some(**missing_up_to))
        {
            let what =
                format!("entries up to {missing_up_to} of group {group} are missing: an earlier WAL file is gone");
            return Err(Damage { file, offset: 0, what });
        }
        let Self { ledger, mut indexes, mut lost, corrected, .. } = self;
        for (group, state) in ledger.groups() {
            let index = indexes.entry(group).or_default();
            index.vote = state.vote;
            index.committed = state.committed.filter(|id| index.last().is_some_and(|last| id.index <= last.index));
        }
        // Entries that were truncated or purged since are not needed.
        lost.retain(|lost| indexes[&lost.group].has(lost.log_id, &lost.place));
        Ok(Some(Recovered { ledger, indexes, end, torn_tail: torn, lost, corrected }))
    }
}

/// Decodes the frame at `offset`, checks that it directly follows `end`, and verifies its payloads.
fn read_frame(bytes: &[u8], offset: u64, end: &End) -> Result<Frame, NoFrame> {
    let rest = usize::try_from(offset).ok().and_then(|offset| bytes.get(offset..)).unwrap_or_default();
    let (head, wrong) = decode_or_correct_head(rest)?;
    let Header { tag, number, previous_crc, start, .. } = head.header;
    if tag != end.tag {
        return Err(NoFrame::Absent);
    }
    if number != end.number + 1 || previous_crc != end.crc || start {
        let why = format!("found frame {number}, which does not continue frame {}", end.number);
        return Err(NoFrame::Malformed(why));
    }
    let (mut damaged, is_corrected) = (vec![], wrong.is_some());
    let mut why = wrong.map_or(String::new(), |why| why.to_string());
    let mut payload = payload_offset(head.rows.len()) as usize;
    for (row, Row { group, record, crc, length }) in head.rows.iter().enumerate() {
        let bytes = rest.get(payload..payload + *length as usize).ok_or(NoFrame::Cut)?;
        let computed = crc32c::crc32c(bytes);
        if computed != *crc && *record != Record::Padding && !mutants::is("torn-tail-accepted") {
            if why.is_empty() {
                let at = offset + payload as u64;
                why = format!("{record:?} of group {group} at byte {at}: checksum {crc:#x}, computed {computed:#x}");
            }
            damaged.push(row);
        }
        payload += *length as usize;
    }
    Ok(Frame { head, is_corrected, damaged, why })
}

/// Decodes the header and table at the start of `bytes`. If a flipped bit had to be corrected, also returns the
/// original error.
fn decode_or_correct_head(bytes: &[u8]) -> Result<(Head, Option<NoFrame>), NoFrame> {
    decode_head(bytes).map(|head| (head, None)).or_else(|why| match correct_head(bytes) {
        Some(head) => Ok((head, Some(why))),
        None => Err(why),
    })
}

/// Returns whether the frame at `offset` is directly followed by its successor. If so, the frame was completely written
/// to disk.
fn next_frame_follows(bytes: &[u8], offset: u64, head: &Head) -> bool {
    let next = usize::try_from(offset + head.frame_bytes()).ok().and_then(|next| bytes.get(next..));
    next.is_some_and(|next| decode_head(next).is_ok_and(|next| !next.header.start && head.precedes(&next)))
}

/// Searches the file from `offset` on for a valid frame header, and returns it with its offset. Such a header proves
/// that writing continued after the last valid frame (`end`). The frame that is expected next, at `offset` itself, does
/// not count.
fn find_later_frame(bytes: &[u8], offset: u64, end: &End) -> Option<(u64, Header)> {
    let first = align_up(offset);
    (first..bytes.len() as u64).step_by(ALIGN as usize).find_map(|at| {
        let header = decode_head(&bytes[at as usize..]).ok()?.header;
        let ours = header.tag == end.tag;
        let unfinished = at == offset && header.number == end.number + 1 && header.previous_crc == end.crc;
        (ours && !unfinished && !header.start).then_some((at, header))
    })
}
