//! Remembers the answer to each message number of a producer, together with a digest of the message, so that a retry
//! gets the same answer.
//!
//! The answers are stored in pages of 64 numbers, so that a publish rewrites only one page. Within a page, consecutive
//! answers form one run. The last 17 pages are kept completely, which covers at least [`PRODUCER_WINDOW`] numbers. Page
//! 0 keeps the newest 64 runs of all older pages, without digests. A producer whose messages got consecutive sequences
//! has a single run, and so keeps all its answers.

use std::collections::BTreeMap;

use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::limits::PRODUCER_WINDOW;
use unibus_proto::position::Sequence;
use unibus_proto::row::{AnswerRun, AnswersRow};

use crate::key::{Key, range_of_answers};
use crate::rows::{self, Rows};

/// Number of publish results that one stored page holds for a producer, so that retries get the same results. A page is
/// small enough to rewrite for one message, and large enough that few pages are needed.
const ANSWERS_PER_PAGE: u64 = 64;
/// Page number of the special page that keeps a producer's oldest publish results, without their messages' checksums.
const OLDEST_PAGE: u64 = 0;
/// Number of pages of a producer's publish results that are kept with their messages' checksums: the current page, and
/// enough full pages to cover [`PRODUCER_WINDOW`].
const PAGES_KEPT: u64 = PRODUCER_WINDOW / ANSWERS_PER_PAGE + 1;
const OLDEST_PAGE_RUNS_MAX: usize = 64;
const DIGEST_BYTES: usize = 4;

/// The remembered result of a publish that a producer sends again with the same message number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PriorAnswer {
    /// The message was stored at this sequence.
    Stored(Sequence),
    /// The message was rejected. The string is the name of the error code, or of the cause `TooManyIds`.
    Refused(String),
    /// The message was published so long ago that its result is no longer kept.
    Forgotten,
    /// The producer has already used this message number for a message with different content.
    Reused,
}

/// A cache of one producer's remembered publish results, with which retries are answered. It holds the pages that the
/// current publish batch has read or changed.
#[derive(Debug)]
pub(crate) struct Answers {
    room: RoomId,
    producer: ProducerId,
    pages: BTreeMap<u64, AnswerPage>,
    retired: Vec<u64>,
}

#[derive(Debug, Default)]
struct AnswerPage {
    runs: Vec<AnswerRun>,
    digests: Vec<u8>,
    is_changed: bool,
}

/// Returns the number of the page that stores the publish result for a producer's message number. Pages are counted
/// from 1.
fn page_of(number: u64) -> u64 {
    number / ANSWERS_PER_PAGE + 1
}

/// Returns the first message number whose publish result `page` stores. A producer's message numbers start at 1.
fn first_number_of(page: u64) -> u64 {
    ((page - 1) * ANSWERS_PER_PAGE).max(1)
}

/// Returns the producer's message number that follows a range of consecutive publish results.
pub(crate) fn end_number(run: &AnswerRun) -> u64 {
    run.first_number + u64::from(run.count)
}

impl Answers {
    pub(crate) fn new(room: RoomId, producer: ProducerId) -> Self {
        Self { room, producer, pages: BTreeMap::new(), retired: Vec::new() }
    }

    /// Returns the row key of the producer to which these answers belong.
    pub(crate) fn key(&self) -> Key<'static> {
        Key::Producer(self.room, self.producer)
    }

    /// Looks up the earlier answer to a message number, and compares `digest` with that of the original message.
    pub(crate) fn look_up(&mut self, rows: &dyn Rows, number: u64, digest: u32) -> PriorAnswer {
        let page = page_of(number);
        let found = self.page(rows, page);
        let at = (number - first_number_of(page)) as usize * DIGEST_BYTES;
        match found.digests.get(at..at + DIGEST_BYTES) {
            Some(kept) if kept == digest.to_le_bytes() => found.find_answer(number),
            Some(_) => PriorAnswer::Reused,
            None => self.page(rows, OLDEST_PAGE).find_answer(number),
        }
    }

    /// Remembers the result of the producer's next publish, and the message's checksum `digest`, in order to answer
    /// retries.
    pub(crate) fn record_answer(&mut self, rows: &dyn Rows, run: AnswerRun, digest: u32) {
        let (number, page) = (run.first_number, page_of(run.first_number));
        if number == first_number_of(page) && page > PAGES_KEPT {
            self.retire_page(rows, page - PAGES_KEPT);
        }
        let page = self.page(rows, page);
        page.digests.extend(digest.to_le_bytes());
        page.push(run);
    }

    /// Deletes an old page of a producer's publish results with its checksums, and moves the results to page 0. Page 0
    /// keeps only the newest [`OLDEST_PAGE_RUNS_MAX`] ranges of consecutive results.
    fn retire_page(&mut self, rows: &dyn Rows, page: u64) {
        let runs = std::mem::take(&mut self.page(rows, page).runs);
        self.pages.remove(&page);
        self.retired.push(page);
        let oldest = self.page(rows, OLDEST_PAGE);
        runs.into_iter().for_each(|run| oldest.push(run));
        let excess = oldest.runs.len().saturating_sub(OLDEST_PAGE_RUNS_MAX);
        oldest.runs.drain(..excess);
    }

    fn page(&mut self, rows: &dyn Rows, page: u64) -> &mut AnswerPage {
        let key = Key::Answers(self.room, self.producer, page);
        self.pages.entry(page).or_insert_with(|| {
            let row: AnswersRow = rows::get(rows, &key).unwrap_or_default();
            AnswerPage { runs: row.runs, digests: row.digests.into(), is_changed: false }
        })
    }

    /// Writes the changed pages of the producer's publish results, and deletes the pages that have become too old.
    pub(crate) fn flush(self, rows: &mut dyn Rows) {
        for page in self.retired {
            rows::delete(rows, &Key::Answers(self.room, self.producer, page));
        }
        for (at, page) in self.pages.into_iter().filter(|(_, page)| page.is_changed) {
            let row = AnswersRow { runs: page.runs, digests: page.digests.into() };
            rows::put(rows, &Key::Answers(self.room, self.producer, at), &row);
        }
    }
}

impl AnswerPage {
    fn find_answer(&self, number: u64) -> PriorAnswer {
        let after = self.runs.partition_point(|run| run.first_number <= number);
        match after.checked_sub(1).map(|at| &self.runs[at]) {
            Some(run) if number >= end_number(run) => PriorAnswer::Forgotten,
            Some(run) if run.reject.is_empty() => {
                PriorAnswer::Stored(Sequence(run.first_sequence + (number - run.first_number)))
            }
            Some(run) => PriorAnswer::Refused(run.reject.clone()),
            None => PriorAnswer::Forgotten,
        }
    }

    /// Appends a range of publish results to the page, or merges it into the last range if it continues that range.
    fn push(&mut self, run: AnswerRun) {
        self.is_changed = true;
        if let Some(last) = self.runs.last_mut() {
            // Stored runs avoid comparing two empty strings, for which glibc's `memcmp` is slow with AVX-512.
            let follows = match run.reject.is_empty() {
                true => last.reject.is_empty() && last.first_sequence + u64::from(last.count) == run.first_sequence,
                false => last.reject == run.reject,
            };
            let count = last.count.checked_add(run.count);
            if let Some(count) = count.filter(|_| end_number(last) == run.first_number && follows) {
                last.count = count;
                return;
            }
        }
        self.runs.push(run);
    }
}

/// Deletes all publish results that were remembered to answer a producer's retries.
pub(crate) fn delete_answers(rows: &mut dyn Rows, room: RoomId, producer: ProducerId) {
    let (from, to) = range_of_answers(room, producer);
    for (key, _) in rows.scan(&from, &to, usize::MAX) {
        rows.delete(&key);
    }
}

/// Reads all remembered answers of a producer and the checksums of their messages, in ascending order of message
/// number.
pub(crate) fn read_all_answers(rows: &dyn Rows, room: RoomId, producer: ProducerId) -> (Vec<AnswerRun>, Vec<u8>) {
    let (from, to) = range_of_answers(room, producer);
    let (mut runs, mut digests) = (Vec::new(), Vec::new());
    for (key, value) in rows.scan(&from, &to, usize::MAX) {
        let row: AnswersRow = rows::decode(&key, value);
        runs.extend(row.runs);
        digests.extend(row.digests);
    }
    (runs, digests)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::rows::MemoryRows;

    const ROOM: RoomId = RoomId([1; 16]);
    const PRODUCER: ProducerId = ProducerId([2; 8]);

    fn digest(number: u64) -> u32 {
        number as u32 * 7
    }

    /// The outcome of a publish after `gap` other messages: its reject code and how many sequences it skips.
    fn decide(gap: u64) -> (String, u64) {
        if gap == 3 { ("INVALID".into(), 0) } else { (String::new(), gap) }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

        /// Written in batches of any size, the window answers as a map of all answers would.
        #[test]
        fn the_window_is_kept_whole(gaps in prop::collection::vec(0..4_u64, 1..2_500), batch in 1..300_usize) {
            let (mut rows, mut model, mut head) = (MemoryRows::default(), Vec::new(), 0);
            for (at, batch) in gaps.chunks(batch).enumerate() {
                let mut answers = Answers::new(ROOM, PRODUCER);
                for &gap in batch {
                    let (reject, skipped) = decide(gap);
                    let is_stored = reject.is_empty();
                    head += skipped;
                    let (first_number, first_sequence) = (model.len() as u64 + 1, if is_stored { head } else { 0 });
                    model.push(if is_stored {
                        PriorAnswer::Stored(Sequence(head))
                    } else {
                        PriorAnswer::Refused(reject.clone())
                    });
                    head += u64::from(is_stored);
                    let run = AnswerRun { first_number, count: 1, first_sequence, reject };
                    answers.record_answer(&rows, run, digest(first_number));
                }
                answers.flush(&mut rows);
                prop_assert!(at > 0 || !rows.is_empty());
            }
            let (last, mut answers) = (model.len() as u64, Answers::new(ROOM, PRODUCER));
            for (number, wanted) in (1..).zip(&model) {
                let known = answers.look_up(&rows, number, digest(number));
                let in_window = number + PRODUCER_WINDOW > last;
                prop_assert!(
                    known == *wanted || (!in_window && known == PriorAnswer::Forgotten),
                    "{number}: {known:?}"
                );
                let other = answers.look_up(&rows, number, digest(number) + 1);
                prop_assert!(other == PriorAnswer::Reused || !in_window, "{number} with other content: {other:?}");
            }
            prop_assert!(rows.len() as u64 <= PAGES_KEPT + 1);
        }
    }
}
