//! The final report of a run: stored messages, their sequences, the rate, and the longest wait.

use std::time::Duration;

use unibus_client::internal::RepeatKey;
use unibus_client::{Ack, Comparison};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::ProducerId;

use super::fates::{FailedLines, resuming};
use super::{IdProgress, InputEnd, InputSource, PublishOptions, Resume, line_too_long_error};
use crate::base::again::CommandLine;
use crate::base::exit::{Exit, Failure, Happened, REUSE_REMEDY, Result};
use crate::base::output::{bytes, count, thousands};
use crate::base::time::format_duration;
use crate::operations::Summary;

/// The counters and statistics of one `unibusctl pub` command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// True if this `pub` command may be a repetition of an earlier one. If false, a duplicate can only be a message
    /// that this command resent after a lost acknowledgement.
    pub is_repeated: bool,
    pub first: Option<u64>,
    pub last: u64,
    pub stored: u64,
    pub known: u64,
    pub bytes: u64,
    pub voters: u32,
    /// For an ephemeral room: the number of messages that were sent, and the highest number of nodes that any one
    /// message reached.
    pub sent: Option<(u64, u32)>,
    /// Longest time without an acknowledgement while a message waited for one.
    pub longest_gap: Duration,
    /// Messages that were handed to the publisher, and have no answer yet.
    pub unanswered: u64,
    /// The numbers of the input lines that were skipped because they are too long.
    pub left_out: Vec<u64>,
    /// The input lines that have failed, and whether the cluster may have stored them despite the error.
    pub failed_lines: FailedLines,
    /// The end of the lines that were acknowledged before any failure; `None` until one of them was newly stored.
    pub progress: Option<IdProgress>,
    /// The input lines that `--keep-first` has skipped, although they differ from the stored messages.
    pub different: LineCount,
    /// The input lines that were skipped, and could not be compared with the stored messages.
    pub not_compared: LineCount,
}

/// A count of input lines, with the line number of the first one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LineCount {
    first: Option<u64>,
    pub count: u64,
}

impl LineCount {
    fn add(&mut self, line: u64) {
        self.first.get_or_insert(line);
        self.count += 1;
    }

    /// Adds the warning that these lines have the verdict `Unknown`.
    fn warn(self, summary: Summary, input: &PublishOptions) -> Summary {
        let Some(first) = self.first else { return summary };
        let what = match self.count - 1 {
            _ if !input.lines => "the message".into(),
            0 => format!("line {first}"),
            more => format!("line {first} (like {} more)", thousands(more)),
        };
        let key = if input.id.is_some() { RepeatKey::Id } else { RepeatKey::Producer };
        key.warning(&what, Comparison::Unknown).into_iter().fold(summary, Summary::warn)
    }
}

impl Tally {
    /// Counts the acknowledgement of a message of `size` bytes.
    pub fn add(&mut self, ack: &Ack, size: u64) {
        self.failed_lines.stored();
        if let Some(nodes) = ack.sent_to {
            let (count, most) = self.sent.unwrap_or_default();
            self.sent = Some((count + 1, most.max(nodes)));
            self.bytes += size;
            return;
        }
        // Sequence 0 is the creation of the room, so for a message it means that the sequence of an old duplicate is
        // not kept.
        if ack.sequence.0 > 0 {
            self.first = Some(self.first.map_or(ack.sequence.0, |first| first.min(ack.sequence.0)));
            self.last = self.last.max(ack.sequence.0);
        }
        if ack.duplicate && self.is_repeated {
            self.known += 1
        } else {
            self.stored += 1
        }
        self.bytes += size;
        if ack.voters > 0 {
            self.voters = ack.voters;
        }
    }

    /// Records that the input is stored up to and including `line`.
    pub fn advance(&mut self, line: u64, ack: &Ack) {
        // After a duplicate, the next lines may have been stored by an earlier run.
        let since_ms = if ack.duplicate { self.progress.map(|progress| progress.since_ms) } else { Some(ack.time_ms) };
        self.progress = since_ms.map(|since_ms| IdProgress { line: line + 1, since_ms });
    }

    /// Returns the point at which a later command continues this run with `--id`, or `None` if it must repeat it. The
    /// run has sent the lines from `first_line` on, after the nodes' time `opened_ms`, and began in the cluster's `history`.
    pub(super) fn resume_ids(
        &self,
        input: &PublishOptions,
        first_line: Option<u64>,
        opened_ms: u64,
        history: u64,
    ) -> Option<Resume> {
        let is_first_attempt = self.known == 0 && input.resume.is_none();
        let start = first_line.filter(|_| is_first_attempt).map(|line| IdProgress { line, since_ms: opened_ms });
        self.progress.or(start).map(|progress| Resume::Ids { progress, history }).or(input.resume)
    }

    /// Counts the SDK's verdict on the message of an input line.
    pub fn add_verdict(&mut self, line: u64, content: Option<Comparison>) {
        match content {
            None | Some(Comparison::Same) => {}
            Some(Comparison::Different) => self.different.add(line),
            Some(_) => self.not_compared.add(line),
        }
    }

    /// Records a wait for an acknowledgement, and keeps the longest one.
    pub fn note_gap(&mut self, gap: Duration) {
        self.longest_gap = self.longest_gap.max(gap);
    }

    /// Returns the number of messages that this run or an earlier one has stored, or that were sent to an ephemeral
    /// room.
    pub fn total(&self) -> u64 {
        self.stored + self.known + self.sent.map_or(0, |(count, _)| count)
    }

    /// Describes in one line which messages were stored or sent.
    pub fn words(&self) -> String {
        if self.total() == 0 {
            return "stored: nothing".into();
        }
        if let Some((_, nodes)) = self.sent {
            return match nodes {
                0 => "nobody is subscribed: sent to no node, not stored".into(),
                nodes => format!("sent to {}, not stored", count(nodes.into(), "node")),
            };
        }
        // Messages of an earlier run were not sent again, so their sequences are unknown.
        if self.stored == 0 && self.bytes == 0 {
            return format!("stored: nothing new, {} known already", thousands(self.known));
        }
        let place = match self.first {
            Some(first) if first == self.last => format!("sequence {first}"),
            Some(first) => format!("sequence {first}..{}", self.last),
            None => "at sequence numbers that are not kept any more".into(),
        };
        let split = match self.known {
            0 => String::new(),
            known => format!(" ({} stored now, {} known already)", thousands(self.stored), thousands(known)),
        };
        // The SDK acknowledges a message that `--keep-first` has skipped without knowing the number of voters.
        let voters = if self.voters == 0 { "the nodes".into() } else { self.voters.to_string() };
        format!("stored: {place}{split}, fsynced on a majority of {voters}")
    }
}

/// The final result of a publish run.
pub struct Report {
    pub tally: Tally,
    pub failure: Option<Failure>,
    pub ended: InputEnd,
    /// True if the room stores nothing, so that no run can be resumed.
    pub is_ephemeral: bool,
    pub producer: ProducerId,
    /// The point at which a later command continues the run. If it is `None`, that command must repeat the run.
    pub resume: Option<Resume>,
    pub took: Duration,
}

impl Report {
    /// Returns whether the whole input is stored.
    pub fn is_done(&self) -> bool {
        self.failure.is_none() && matches!(self.ended, InputEnd::Input)
    }

    /// Returns the error that ended publishing: a failed message, or invalid input. A line that is too long does not
    /// count.
    fn refusal(&self) -> Option<&Failure> {
        match &self.ended {
            // A publisher that has ended refuses the next message; the collector has the reason.
            InputEnd::Bad(failure) | InputEnd::Uncompared(failure) => self.failure.as_ref().or(Some(failure)),
            _ => self.failure.as_ref(),
        }
    }

    /// Returns whether the producer of an earlier command was reused with input that is not known to be the same. Publishing cannot
    /// be resumed then, because lines that were skipped as duplicates may differ too.
    fn is_producer_reused_with_other_input(&self, input: &PublishOptions) -> bool {
        let is_reused = self.refusal().is_some_and(|failure| failure.code == ErrorCode::IdReused.as_str());
        let continues_producer = input.producer.is_some() || matches!(input.resume, Some(Resume::Producer(_)));
        is_reused && continues_producer && self.tally.stored == 0
    }

    /// Returns whether the message counts should be printed. After a failure, they are printed only if some messages
    /// are known to be published.
    pub fn has_result(&self, input: &PublishOptions) -> bool {
        let has_failed =
            self.refusal().is_some() || matches!(self.ended, InputEnd::TooLong { .. } | InputEnd::IdsForgotten);
        !has_failed || (self.tally.total() > 0 && !self.is_producer_reused_with_other_input(input))
    }

    /// Fails unless the whole input was stored. `again` is this command line, from which the error builds the command
    /// to resume with.
    pub fn verdict(&self, input: &PublishOptions, again: CommandLine) -> Result<()> {
        let failure = match (self.refusal().cloned(), &self.ended) {
            (Some(failure), InputEnd::Uncompared(_)) => {
                let resumed = self.resume.iter().fold(again, resuming).line();
                failure.remedy(format!(
                    "publish different input under another --producer name; if it is the same input, skip what the \
                     earlier run has published with: {resumed}{}",
                    input.source.redirection()
                ))
            }
            (Some(failure), _) if self.is_producer_reused_with_other_input(input) => {
                failure.remedy(match input.producer {
                    Some(_) => "leave out the lines that the earlier run has stored, and use another --producer name",
                    None => "leave out the lines that the earlier run has stored, and omit --resume",
                })
            }
            (Some(failure), _) => self.with_resume_advice(failure, input, again),
            (None, InputEnd::TooLong { line, bytes }) => {
                let stored = if self.tally.total() == 0 { "; nothing was stored" } else { "" };
                self.with_resume_advice(
                    line_too_long_error(*line, *bytes, stored, again.clone(), &input.source),
                    input,
                    again,
                )
            }
            (None, InputEnd::IdsForgotten) => forgotten_ids_error(input),
            (None, InputEnd::Restored) => {
                let found = "the cluster was restored during the run, and may have lost lines that it had acknowledged";
                restored_error(found.into(), input, again).partly()
            }
            (None, InputEnd::Interrupted) => Failure::interrupted(),
            (None, _) => return Ok(()),
        };
        Err(failure.during(format!("publish to {}", input.subject)))
    }

    /// Returns the number of messages that were still unacknowledged when Ctrl-C ended the run.
    pub fn in_doubt(&self) -> u64 {
        if matches!(self.ended, InputEnd::Interrupted) { self.tally.unanswered } else { 0 }
    }

    /// Summarises the run for the user, with its counts, its rate and any warnings.
    pub fn summary(&self, input: &PublishOptions, again: CommandLine) -> Summary {
        let tally = &self.tally;
        let mut summary = Summary::default();
        if tally.total() > 0 || self.in_doubt() == 0 {
            summary = summary.hint(tally.words());
        }
        if !input.keeps_first {
            summary = tally.not_compared.warn(summary, input);
        }
        if let in_doubt @ 1.. = self.in_doubt() {
            summary = summary.hint(format!(
                "not acknowledged before the interruption, but perhaps stored: {}",
                count(in_doubt, "message")
            ));
        }
        if let [first, more @ ..] = &tally.left_out[..] {
            let more =
                if more.is_empty() { String::new() } else { format!(" and {} more", thousands(more.len() as u64)) };
            summary = summary
                .hint(format!("input lines that exceed the message size limit were skipped: line {first}{more}"));
        }
        if input.lines && tally.total() > 0 {
            let seconds = self.took.as_secs_f64().max(0.001);
            summary = summary.hint(format!(
                "published {}, {} in {} ({}/s), longest time without an acknowledgement {}",
                count(tally.total(), "message"),
                bytes(tally.bytes),
                format_duration(self.took),
                thousands((tally.total() as f64 / seconds) as u64),
                format_duration(tally.longest_gap),
            ));
        }

        // Ctrl-C is the normal end of a stream, but a file was to be published completely.
        let is_interrupted = self.failure.is_none() && matches!(self.ended, InputEnd::Interrupted);
        if is_interrupted && input.lines && tally.sent.is_none() && matches!(input.source, InputSource::File(_)) {
            summary =
                summary.hint(format!("interrupted\nnext: {}", tally.failed_lines.remedy(input, again, self.resume)));
        }
        summary
    }

    /// Extends `failure` with a note on which messages are stored, and with the command that resumes the run.
    pub(super) fn with_resume_advice(&self, failure: Failure, input: &PublishOptions, again: CommandLine) -> Failure {
        let failure = failure.with_reuse_remedy(REUSE_REMEDY);
        let (before, failed_lines) = (self.tally.total(), &self.tally.failed_lines);
        if let Some(line) = failed_lines.changed_line(input) {
            let message = format!(
                "{}; line {line} differs from the line that was published under this --id, and is not stored; {} of this \
                 run stored or known already",
                failure.message,
                count(before, "other line")
            );
            let failure = Failure { message, ..failure }.remedy(
                "publish only the changed lines with another --id; add --keep-first to skip them and store the new lines",
            );
            return if self.tally.stored > 0 { failure.partly() } else { failure };
        }
        if before == 0 && !failed_lines.is_doubtful() {
            // The nodes would give a named producer the same refusal again.
            return match (failed_lines.is_refused() && input.producer.is_some(), &failure.remedy) {
                (false, _) => failure,
                (true, None) => Failure { remedy: Some(failed_lines.remedy(input, again, self.resume)), ..failure },
                (true, Some(first)) => {
                    let remedy = format!("{first}; then: {}", failed_lines.remedy(input, again, self.resume));
                    Failure { remedy: Some(remedy), ..failure }
                }
            };
        }
        let mut failure = match failed_lines.is_doubtful() {
            true => {
                let retry = if self.is_ephemeral { "never" } else { "same_id" };
                Failure { exit: Exit::Unknown, happened: Happened::Unknown, retry, ..failure }
            }
            false => failure.partly(),
        };
        let what = if self.is_ephemeral { "sent" } else { "stored" };
        failure.message =
            format!("{}{}; {what} before it: {}", failure.message, failed_lines.words(input), count(before, "message"));
        let again = if matches!(self.ended, InputEnd::TooLong { .. }) { again.with_flag("--skip-long") } else { again };
        match self.is_ephemeral {
            // The state of messages to an ephemeral room is unknown, and sending them again would deliver them again.
            true => Failure { remedy: None, ..failure },
            false => failure.remedy(failed_lines.remedy(input, again, self.resume)),
        }
    }
}

/// Returns the error for a run whose earlier lines a restore may have lost. `found` is its message.
pub(super) fn restored_error(found: String, input: &PublishOptions, again: CommandLine) -> Failure {
    let remedy = match input.id {
        Some(_) => format!(
            "{}{}   stores the lost lines, with the same input from its beginning; it skips the others unless they are \
             older than the room's id window",
            again.without("--resume").line(),
            input.source.redirection()
        ),
        None => format!(
            "find the missing lines with `unibusctl sub {} --from earliest --until-end`, and publish them again",
            input.subject
        ),
    };
    Failure::of_code(ErrorCode::OutOfOrder, found).remedy(remedy)
}

/// Returns the error for a run that cannot tell whether an earlier one has stored its lines.
fn forgotten_ids_error(input: &PublishOptions) -> Failure {
    let subject = &input.subject;
    let remedy = match input.resumed_ids() {
        Some(IdProgress { line, .. }) if input.lines => format!(
            "find the first missing line ({line} or later) with `unibusctl sub {subject} --from earliest --until-end`, \
             and publish with --from-line instead of --id and --resume"
        ),
        _ => format!(
            "look for the message with `unibusctl sub {subject} --from earliest --until-end`, and publish it without \
             --resume if it is missing"
        ),
    };
    let message = "the room has forgotten ids that an earlier run may have used, so messages could be stored twice; \
                   nothing was stored";
    Failure::of_code(ErrorCode::IdReused, message).remedy(remedy)
}
