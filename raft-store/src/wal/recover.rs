//! Recovery from WAL files, which tells a torn tail from damage. It is a pure function of the files' bytes.
//!
//! Round n + 1 is written only after round n was synced. So a bad frame can be the remains of an unfinished
//! last round, and is dropped, only if nothing valid follows it in this file or a later one, and no watermark
//! covers it. In any other case, acknowledged bytes are gone. A head with a single wrong bit is corrected. If
//! only payloads are damaged, the log is known and the entries are [`Lost`], to be fetched from another node.
//! Otherwise the WAL is refused, with the place of the damage.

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

/// Damage to acknowledged bytes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file} at byte {offset}: {what}")]
pub struct Damage {
    /// The file.
    pub file: String,
    /// Offset in the file.
    pub offset: u64,
    /// The problem.
    pub what: String,
}

/// A log entry whose payload on disk is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lost {
    /// The group.
    pub group: GroupId,
    /// Its log id.
    pub log_id: LogId,
    /// The place of the payload, with its checksum.
    pub place: WalOffset,
}

/// The name of the file with this generation.
pub fn file_name(generation: u64) -> String {
    format!("{generation:016}.wal")
}

/// The end of the log, after which the next frame is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct End {
    /// The properties of the last file.
    pub tag: FileTag,
    /// Size of that file, in bytes.
    pub file_bytes: u64,
    /// Number of the last frame.
    pub number: u64,
    /// Checksum of the last frame.
    pub crc: u32,
    /// Start and end of the last frame; the next one starts at the end.
    pub last_frame: (u64, u64),
    /// True if the last frame holds nothing acknowledged and therefore needs no later watermark.
    pub covered: bool,
}

/// The state that recovery found in the files.
#[derive(Debug)]
pub struct Recovered {
    /// The state of the groups, and the live entries of the files.
    pub ledger: Ledger,
    /// The logs.
    pub indexes: BTreeMap<GroupId, Index>,
    /// The place where writing continues.
    pub end: End,
    /// True if an unfinished last round was dropped.
    pub torn_tail: bool,
    /// Entries whose payloads are damaged.
    pub lost: Vec<Lost>,
    /// The correct heads of frames in which one bit is wrong.
    pub corrected: Vec<Corrected>,
}

/// The correct head of a frame that is damaged in its file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corrected {
    /// Generation of the file.
    pub generation: u64,
    /// Offset in the file.
    pub offset: u64,
    /// The head.
    pub head: Bytes,
}

/// Recovery, file by file in ascending order of generations.
#[derive(Clone, Debug)]
pub struct Replay {
    cluster: ClusterId,
    ledger: Ledger,
    indexes: BTreeMap<GroupId, Index>,
    /// For each group, the last entry that lay in recycled files. It must have been purged.
    absent: BTreeMap<GroupId, u64>,
    watermark: u64,
    lost: Vec<Lost>,
    corrected: Vec<Corrected>,
    end: Option<End>,
    stop: Stop,
}

/// A frame whose head is known.
#[derive(Clone, Debug)]
struct Frame {
    head: Head,
    /// True if one bit of the head is wrong in the file.
    is_corrected: bool,
    /// Rows whose payloads do not match their checksums.
    damaged: Vec<usize>,
    /// The first problem; empty for a valid frame.
    why: String,
}

/// The place where the frames of a file end, with the reason.
#[derive(Clone, Debug, Default)]
struct Stop {
    offset: u64,
    why: String,
    /// True if there are bytes that are no valid frame.
    torn: bool,
    /// Offset of a valid frame further on.
    follows: Option<u64>,
    /// A damaged frame with a known head. It counts as torn unless the next file continues from it.
    unproved: Option<Frame>,
}

impl Replay {
    /// Starts the recovery of a cluster's WAL.
    pub fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            ledger: Ledger::default(),
            indexes: BTreeMap::new(),
            absent: BTreeMap::new(),
            watermark: 0,
            lost: vec![],
            corrected: vec![],
            end: None,
            stop: Stop::default(),
        }
    }

    /// Adds the next file.
    pub fn file(&mut self, generation: u64, bytes: &[u8]) -> Result<(), Damage> {
        let damage = |offset, what| Err(Damage { file: file_name(generation), offset, what });
        let (head, is_corrected) = match known_head(bytes) {
            Ok((head, None)) => (head, false),
            // The frame after it, or the one before it, proves that it was complete.
            Ok((head, Some(_))) if self.end.is_some() || is_followed(bytes, 0, &head) => (head, true),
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
        self.join(&head, restated)?;
        let end = End { tag, file_bytes, number: 0, crc: 0, last_frame: (0, 0), covered: true };
        let first = Frame { head, is_corrected, damaged: vec![], why: String::new() };
        self.frames(&bytes[..file_bytes as usize], &first, end)
    }

    /// Checks that the file continues where the previous one ended, and restates the same state.
    fn join(&mut self, head: &Head, restated: Ledger) -> Result<(), Damage> {
        if let Some((end, frame)) = self.end.zip(self.stop.unproved.take_if(|frame| frame.head.precedes(head))) {
            self.end = Some(self.take(end, self.stop.offset, &frame)?);
        }
        let Some(end) = &self.end else {
            for (group, state) in restated.groups() {
                let index = self.indexes.entry(group).or_default();
                index.restore_purged(state.last);
                let purged = state.purged.map(|id| id.index);
                let absent = state.last.filter(|last| purged.is_none_or(|purged| purged < last.index));
                self.absent.extend(absent.map(|last| (group, last.index)));
            }
            self.ledger = restated;
            return Ok(());
        };
        let file = file_name(end.tag.generation);
        let header = &head.header;
        if header.number != end.number + 1 || header.previous_crc != end.crc {
            let (expected, found) = (end.number + 1, header.number);
            let why = &self.stop.why;
            let what = format!("frame {expected} is damaged or missing ({why}), but the next file starts with {found}");
            return Err(Damage { file, offset: self.stop.offset, what });
        }
        if !restated.same_groups(&self.ledger) {
            let what = "the next file begins with a vote or log end that contradicts the records before it";
            return Err(Damage { file, offset: self.stop.offset, what: what.into() });
        }
        Ok(())
    }

    fn frames(&mut self, bytes: &[u8], first: &Frame, end: End) -> Result<(), Damage> {
        let mut end = self.take(end, 0, first)?;
        loop {
            let offset = end.last_frame.1;
            let (why, unproved) = match read_frame(bytes, offset, &end) {
                Ok(frame) if frame.why.is_empty() || is_followed(bytes, offset, &frame.head) => {
                    end = self.take(end, offset, &frame)?;
                    continue;
                }
                Ok(frame) => (NoFrame::Malformed(frame.why.clone()), Some(frame)),
                Err(why) => (why, None),
            };
            let follows = frame_after(bytes, offset, &end);
            self.watermark = follows.as_ref().map_or(0, |(_, header)| header.watermark).max(self.watermark);
            let (torn, follows) = (why != NoFrame::Absent, follows.map(|(at, _)| at));
            self.stop = Stop { offset, why: why.to_string(), torn, follows, unproved };
            self.end = Some(end);
            return Ok(());
        }
    }

    /// Applies the frame at `offset`, which follows `end`.
    fn take(&mut self, end: End, offset: u64, frame: &Frame) -> Result<End, Damage> {
        let Frame { head, damaged, is_corrected, .. } = frame;
        let Header { number, watermark, start, .. } = head.header;
        self.watermark = self.watermark.max(watermark);
        if !start {
            self.rows(end.tag.generation, offset, &head.rows, damaged)?;
        }
        if *is_corrected {
            let (right, _) = encode_head(&head.header, &head.rows);
            self.corrected.push(Corrected { generation: end.tag.generation, offset, head: right });
        }
        let covered = start || head.rows.iter().all(|row| matches!(row.record, Record::Committed(_) | Record::Padding));
        Ok(End { number, crc: head.crc, last_frame: (offset, offset + head.frame_bytes()), covered, ..end })
    }

    fn rows(&mut self, generation: u64, frame: u64, rows: &[Row], damaged: &[usize]) -> Result<(), Damage> {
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
                self.truncated(row.group, after.map(|id| id.index));
            }
            offset += u64::from(row.length);
        }
        Ok(())
    }

    /// Applies a truncation, which may reach below the entries that lay in recycled files.
    fn truncated(&mut self, group: GroupId, after: Option<u64>) {
        let index = self.indexes.entry(group).or_default();
        if index.is_empty() {
            index.restore_purged(self.ledger.group(group).last);
        }
        match (after, self.absent.get_mut(&group)) {
            (Some(after), Some(absent)) => *absent = after.min(*absent),
            (None, Some(_)) => drop(self.absent.remove(&group)),
            (_, None) => {}
        }
    }

    /// Judges the end of the last file. Returns `None` if there was no file.
    pub fn finish(self) -> Result<Option<Recovered>, Damage> {
        let Some(end) = self.end else { return Ok(None) };
        let file = file_name(end.tag.generation);
        let Stop { offset, why, torn, follows, .. } = self.stop;
        let expected = end.number + 1;
        if let Some(follows) = follows {
            let what = format!("frame {expected} is damaged ({why}), but a whole frame follows at byte {follows}");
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
        if let Some((group, absent)) = self.absent.iter().find(|(group, absent)| purged(**group) < Some(**absent)) {
            let what = format!("entries up to {absent} of group {group} are missing: an earlier WAL file is gone");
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

/// Reads the frame that must be at `offset`, and verifies its payloads.
fn read_frame(bytes: &[u8], offset: u64, end: &End) -> Result<Frame, NoFrame> {
    let rest = usize::try_from(offset).ok().and_then(|offset| bytes.get(offset..)).unwrap_or_default();
    let (head, wrong) = known_head(rest)?;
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

/// Decodes the head at the start of `bytes`. If one bit had to be corrected, also returns the original
/// problem.
fn known_head(bytes: &[u8]) -> Result<(Head, Option<NoFrame>), NoFrame> {
    decode_head(bytes).map(|head| (head, None)).or_else(|why| match correct_head(bytes) {
        Some(head) => Ok((head, Some(why))),
        None => Err(why),
    })
}

/// True if the frame at `offset` was completely on disk, since the next one was written.
fn is_followed(bytes: &[u8], offset: u64, head: &Head) -> bool {
    let next = usize::try_from(offset + head.frame_bytes()).ok().and_then(|next| bytes.get(next..));
    next.is_some_and(|next| decode_head(next).is_ok_and(|next| !next.header.start && head.precedes(&next)))
}

/// Finds a valid head of this file beyond the frame that must be at `offset`, which means that something was
/// written after it. At `offset` itself, a head with a later number or of another chain counts too.
fn frame_after(bytes: &[u8], offset: u64, end: &End) -> Option<(u64, Header)> {
    let first = align_up(offset);
    (first..bytes.len() as u64).step_by(ALIGN as usize).find_map(|at| {
        let header = decode_head(&bytes[at as usize..]).ok()?.header;
        let ours = header.tag == end.tag;
        let unfinished = at == offset && header.number == end.number + 1 && header.previous_crc == end.crc;
        (ours && !unfinished && !header.start).then_some((at, header))
    })
}
