//! The journal's copy of the access log.

use unibus_proto::v1::{self, AccessRecord};

use super::file::Content;

/// Maximum number of abandoned branches that are kept. Each restore leaves at most one.
const ABANDONED_MAX: usize = 4;
/// The precision of the time of the last check, in milliseconds. Most programs then write nothing.
const CHECK_PRECISION_MS: u64 = 60_000;

/// The access log as a machine knows it.
#[derive(Clone, Default)]
pub(crate) struct Log {
    /// The records from height 1 on. Some may lack their seals.
    pub records: Vec<AccessRecord>,
    /// Earlier logs, from height 1 on, whose ends the cluster has lost. A later restore may need their losses.
    pub abandoned: Vec<Vec<AccessRecord>>,
    /// The time at which `records` was last found to be the whole log, in milliseconds since the Unix epoch.
    pub checked_ms: u64,
}

/// The condition on which a log replaces a saved one that it does not continue.
#[derive(Clone, Copy)]
pub(crate) enum Saving {
    /// It always does, because the device has left its branch.
    Abandoning,
    /// It does if it is another branch, and the saved one was last current before the cluster's last restore. A machine
    /// whose identities keep no pins would otherwise stay on a lost branch.
    After { restored_ms: u64 },
}

impl Log {
    /// Returns the frames that save `records`; none if they say nothing new.
    pub(super) fn frames_for(&self, records: &[AccessRecord], saving: Saving, now_ms: u64) -> Vec<v1::Journal> {
        let shared = shared_length(&self.records, records);
        let is_whole = shared == self.records.len();
        // A program that has run since before a restore must not bring back what another one has abandoned.
        let is_abandoned =
            shared < records.len() && self.abandoned.iter().any(|lost| shared_length(lost, records) == records.len());
        let abandons = match saving {
            Saving::Abandoning => true,
            Saving::After { restored_ms } => shared < records.len() && !is_abandoned && self.checked_ms < restored_ms,
        };
        let is_taken = abandons || (is_whole && !is_abandoned);
        let end = if is_taken { records.len() } else { shared };
        let adds_seal = |at: &usize| self.records[*at].seal.is_none() && records[*at].seal.is_some();
        let start = (0..shared).find(adds_seal).unwrap_or(shared);

        let mut frames = Vec::new();
        if abandons && !is_whole {
            frames.push(cut_frame(shared));
        }
        if start < end {
            frames.push(records_frame(start, &records[start..end]));
        }
        let is_due = !frames.is_empty() || now_ms >= self.checked_ms.saturating_add(CHECK_PRECISION_MS);
        if is_taken && is_due && !records.is_empty() {
            frames.push(v1::Journal { access_checked_ms: now_ms, ..v1::Journal::default() });
        }
        frames
    }
}

impl Content for Log {
    const NAME: &'static str = "access";

    /// Adds the records of a frame, or their seals. A frame with a height and no records abandons the log from there on.
    fn apply(&mut self, frame: v1::Journal) {
        self.checked_ms = self.checked_ms.max(frame.access_checked_ms);
        let start = (frame.access_from_height as usize).checked_sub(1);
        // A frame after a damaged one may leave a gap.
        let Some(start) = start.filter(|start| *start <= self.records.len()) else { return };
        if frame.access.is_empty() && start < self.records.len() {
            self.abandoned.push(self.records.clone());
            self.abandoned.drain(..self.abandoned.len().saturating_sub(ABANDONED_MAX));
            self.records.truncate(start);
        }
        for (at, record) in (start..).zip(frame.access) {
            match self.records.get_mut(at) {
                None => self.records.push(record),
                Some(known) if known.entry != record.entry => return,
                Some(known) if known.seal.is_none() => *known = record,
                Some(_) => {}
            }
        }
    }

    fn frames(&self, _: u64) -> Vec<v1::Journal> {
        let abandoned = self.abandoned.iter().flat_map(|lost| [records_frame(0, lost), cut_frame(0)]);
        abandoned
            .chain([v1::Journal { access_checked_ms: self.checked_ms, ..records_frame(0, &self.records) }])
            .collect()
    }
}

fn records_frame(start: usize, records: &[AccessRecord]) -> v1::Journal {
    v1::Journal { access_from_height: start as u64 + 1, access: records.to_vec(), ..v1::Journal::default() }
}

fn cut_frame(length: usize) -> v1::Journal {
    records_frame(length, &[])
}

/// Returns the number of entries with which both logs begin.
fn shared_length(one: &[AccessRecord], other: &[AccessRecord]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one.entry == other.entry).count()
}
