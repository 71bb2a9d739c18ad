//! The journal: the changes of access that a machine has signed or seen, kept whole so that they can be replayed after a
//! restore of the cluster. It holds only signed and public documents, so all identities of a machine share one.
//!
//! It has two parts, each in a file of its own: the access [log], which many programs read at their start, and the
//! [changes] of rooms and device lists, which are read only when there is something new.

mod changes;
mod file;
mod log;
pub(crate) mod replay;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::PathBuf;

use parking_lot::Mutex;
use unibus_proto::id::{ClusterId, Handle};
use unibus_proto::v1::{self, AccessRecord};

use self::changes::Changes;
pub(crate) use self::changes::RETENTION_MS;
use self::file::JournalFile;
pub(crate) use self::file::Place;
pub(crate) use self::log::{Log, Saving};
use crate::Error;

/// The difference between two machines' clocks that a restore's period allows for, in milliseconds.
pub(crate) const CLOCK_SKEW_MAX_MS: u64 = 5 * 60_000;

/// The journal of a machine for one cluster. Without a writable directory it lasts as long as the program.
///
/// A change fails with `OVERLOADED` while another program writes. Reading never waits.
#[derive(Default)]
pub(crate) struct Journal {
    /// The directory of the key stores.
    dir: Option<PathBuf>,
    log: Mutex<JournalFile<Log>>,
    changes: Mutex<JournalFile<Changes>>,
    /// The names of the [marks](Self::settle) that this program has set.
    marks: Mutex<BTreeSet<String>>,
}

impl Journal {
    /// Creates the handle for the journal below `dir`. The files are created by the first change.
    pub fn in_dir(dir: PathBuf) -> Self {
        Self { dir: Some(dir), ..Self::default() }
    }

    pub fn dir(&self) -> Option<&PathBuf> {
        self.dir.as_ref()
    }

    /// Returns the journal's folders for a cluster, the one to write first. A cluster that was restored under a new
    /// authority (`restores`) may be a rehearsal, so it gets a folder of its own, which begins as a copy.
    pub fn folders(&self, cluster: ClusterId, restores: &[u64]) -> Vec<PathBuf> {
        let Some(dir) = self.dir.as_ref().map(|dir| dir.join(cluster.to_string())) else { return Vec::new() };
        let restored = restores.iter().rev().map(|history| dir.join(format!("restored-{history}")));
        restored.chain([dir.clone()]).map(|dir| dir.join("journal")).collect()
    }

    /// Returns the access log, with the branches that restores have lost.
    pub fn log(&self, place: &Place) -> Result<Log, Error> {
        self.log.lock().read(place).cloned()
    }

    /// Saves the whole verified log.
    pub fn save_log(&self, place: &Place, records: &[AccessRecord], saving: Saving) -> Result<(), Error> {
        self.log.lock().change(place, |log| log.frames_for(records, saving, place.now_ms))
    }

    /// Returns the device lists, roster events and gifts that have not expired.
    pub fn changes(&self, place: &Place) -> Result<v1::Journal, Error> {
        Ok(self.changes.lock().read(place)?.unexpired(place.now_ms))
    }

    /// Adds the device lists, roster events and gifts of `new` that the journal lacks.
    pub fn record(&self, place: &Place, new: &v1::Journal) -> Result<(), Error> {
        self.changes.lock().change(place, |changes| Vec::from_iter(changes.lacking(new)))
    }

    /// Returns whether the losses that `user` had signed before `history` began need no repeating.
    pub fn is_settled(&self, place: &Place, user: &Handle, history: u64) -> bool {
        let marks = [settled_mark(Some(user), history), settled_mark(None, history)];
        marks.iter().any(|mark| self.marks.lock().contains(mark) || place.has_mark(mark))
    }

    /// Notes that those losses of one user, or of all users, hold again. If the note is lost, the next program only checks
    /// them once more.
    pub fn settle(&self, place: &Place, user: Option<&Handle>, history: u64) {
        let mark = settled_mark(user, history);
        place.set_mark(&mark).ok();
        self.marks.lock().insert(mark);
    }
}

fn settled_mark(user: Option<&Handle>, history: u64) -> String {
    user.map_or_else(|| format!("opened-{history}"), |user| format!("repeated-{history}-{user}"))
}
