//! Records which parts of a saved room make a file, so that the nodes can track the file's copy as one upload.
//!
//! Only a file's message names its parts, and it comes after them. The room is therefore read once before it is copied.

use std::collections::BTreeMap;

use unibus_proto::v1::{PartRun, Upload};

/// The whole files of a saved room. The upload of a file's copy has the sequence of the saved message as its id, so a
/// repeated command continues the same upload.
#[derive(Debug, Default)]
pub struct SavedFiles {
    /// The upload of each part by its sequence, or `None` while no message names the part.
    parts: BTreeMap<u64, Option<Upload>>,
    /// The uploads that the messages with these sequences complete.
    messages: BTreeMap<u64, Upload>,
}

impl SavedFiles {
    pub fn add_part(&mut self, sequence: u64) {
        self.parts.insert(sequence, None);
    }

    /// Records the message at `sequence` as the owner of the parts in `runs`. It owns nothing if one of them is missing,
    /// out of order, or owned by an earlier message.
    pub fn add_message(&mut self, sequence: u64, runs: &[PartRun]) {
        let named =
            || runs.iter().flat_map(|run| run.first_sequence..run.first_sequence.saturating_add(run.count.into()));
        let is_free = |part: u64| part < sequence && self.parts.get(&part) == Some(&None);
        if !named().all(is_free) || !named().is_sorted_by(|one, next| one < next) {
            return;
        }

        let mut upload = Upload { id: sequence, parts: 0, resumable: true };
        for part in named() {
            self.parts.insert(part, Some(upload));
            upload.parts += 1;
        }
        if upload.parts > 0 {
            self.messages.insert(sequence, upload);
        }
    }

    /// Returns the upload to which the part or the message at `sequence` belongs, if any.
    pub fn upload_of(&self, sequence: u64) -> Option<Upload> {
        self.messages.get(&sequence).copied().or_else(|| *self.parts.get(&sequence)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_message_that_names_whole_ascending_parts_owns_them() {
        let run = |first_sequence, count| PartRun { first_sequence, count };
        let mut files = SavedFiles::default();
        [1, 2, 4, 5, 6, 20].into_iter().for_each(|sequence| files.add_part(sequence));

        files.add_message(7, &[run(1, 2), run(5, 1)]);
        files.add_message(8, &[run(4, 2)]);
        files.add_message(9, &[run(3, u32::MAX)]);
        files.add_message(10, &[run(6, 1), run(4, 1)]);
        files.add_message(11, &[run(20, 1)]);
        files.add_message(12, &[]);

        let tracked = (0..=20).filter_map(|at| files.upload_of(at).map(|upload| (at, upload.id, upload.parts)));
        assert_eq!(tracked.collect::<Vec<_>>(), [(1, 7, 0), (2, 7, 1), (5, 7, 2), (7, 7, 3)]);
    }
}
