//! Tracks the messages of a publish run that are not known to be stored, and builds the command that resumes the run.

use unibus_proto::code::{ErrorCode, Outcome, Retry};

use super::{InputSource, PublishOptions, Resume};
use crate::base::again::CommandLine;

/// Tracks which input lines of `unibusctl pub` have failed, and whether the cluster may have stored them despite the
/// error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailedLines {
    /// The numbers of the first and the last input line whose message failed.
    missing: Option<(u64, u64)>,
    /// True if the cluster may have stored one of the failed messages despite the error.
    is_doubtful: bool,
    /// True if the first failed message was refused permanently. A resumed run gets the same refusal for that message,
    /// and continues with the next.
    is_refused: bool,
    /// True if any message failed for a reason other than reusing an id with different content.
    has_other_failure: bool,
}

impl FailedLines {
    /// Records that the message of this line failed.
    pub fn failed(&mut self, line: u64, code: ErrorCode, outcome: Outcome) {
        // Messages after one with an unknown outcome were never sent.
        self.is_refused |= self.missing.is_none() && code.retry() == Retry::Never;
        let (first, last) = self.missing.unwrap_or((line, line));
        self.missing = Some((first.min(line), last.max(line)));
        self.is_doubtful |= outcome == Outcome::Unknown;
        self.has_other_failure |= code != ErrorCode::IdReused;
    }

    /// Returns the number of the first input line that failed because its message id was already used for different
    /// content. `None` unless lines are published with ids and all failures are of that kind.
    pub fn changed_line(&self, input: &PublishOptions) -> Option<u64> {
        let (first, _) = self.missing.filter(|_| input.lines && input.id.is_some() && !self.has_other_failure)?;
        Some(first)
    }

    /// Records that a message was stored. If an earlier message has failed, it is now uncertain which messages are
    /// stored.
    pub fn stored(&mut self) {
        self.is_doubtful |= self.missing.is_some();
    }

    /// Returns whether the cluster may have stored a failed message despite the error.
    pub fn is_doubtful(&self) -> bool {
        self.is_doubtful
    }

    /// Returns whether the first failed message was refused permanently.
    pub fn is_refused(&self) -> bool {
        self.is_refused
    }

    /// Returns a clause for the error message that says which lines are not stored, or may not be. It is empty if none
    /// failed.
    pub fn words(&self, input: &PublishOptions) -> String {
        match self.missing {
            None => String::new(),
            Some(_) if !input.lines => match self.is_doubtful {
                true => "; it may be stored, or not".into(),
                false => "; it is not stored".into(),
            },
            Some((first, last)) if self.is_doubtful && first == last => format!("; line {first} may be stored, or not"),
            Some((first, last)) if self.is_doubtful => {
                format!("; the lines from {first} to {last} may be stored, or not")
            }
            Some((first, _)) => format!("; nothing is stored from line {first} on"),
        }
    }

    /// Returns the advice on how to continue the failed publish run without storing any message twice.
    pub fn remedy(&self, input: &PublishOptions, again: CommandLine, resume: Option<Resume>) -> String {
        let redirection = input.source.redirection();
        let may_be_live = input.lines && input.source == InputSource::Pipe;
        let from = if input.source == InputSource::Argument { "" } else { ", with the same input from its beginning" };
        let if_live = if may_be_live { self.piped_input_advice(input) } else { String::new() };
        let resume = |when: &str| {
            let command = resume.iter().fold(again.clone(), resuming).line();
            format!("{command}{redirection}   continues{when}{from}: nothing is stored twice{if_live}")
        };
        match self.missing {
            _ if input.id.is_some() && self.is_refused => resume(" after you have fixed the cause"),
            Some((first, _)) if self.is_doubtful && self.is_refused => {
                let subject = &input.subject;
                format!(
                    "to see which lines were stored, run `unibusctl sub {subject} --from earliest --until-end`; then \
                     publish again with --from-line set to the number of the first missing line ({first} or later)"
                )
            }
            // The refused message has used up its number, and this producer stores nothing after it. A new producer
            // must therefore continue the run.
            Some((first, _)) if self.is_refused => {
                let again = again.without("--resume");
                let again = match &input.producer {
                    Some(name) => again.with("--producer", &format!("{name}-{first}")),
                    None => again,
                };
                let again = if input.lines { again.with("--from-line", &first.to_string()) } else { again };
                let if_live =
                    if may_be_live { "; omit --from-line if the earlier lines do not come again" } else { "" };
                format!("{}{redirection}   continues after you have fixed the cause{if_live}", again.line())
            }
            _ => resume(""),
        }
    }

    /// Returns the advice on how to continue if the input came from a pipe and cannot be replayed.
    fn piped_input_advice(&self, input: &PublishOptions) -> String {
        let new_run = match (&input.id, &input.producer) {
            (Some(_), _) => "with another --id and without --resume",
            (_, Some(_)) => "with another --producer name",
            _ => "without --resume",
        };
        // No message is missing if the input itself has ended the run.
        let timeout = self.missing.map_or("", |_| "; a longer --timeout, such as 1h, lets it wait out an outage");
        format!(". If that input is gone, as with `tail -F`, start a new run {new_run}{timeout}")
    }
}

/// Returns the command that continues a run at `resume`. A producer's name would not do: once the nodes have forgotten
/// it, the command would begin anew, where `--resume` fails.
pub(super) fn resuming(again: CommandLine, resume: &Resume) -> CommandLine {
    again.without("--producer").with("--resume", &resume.to_string())
}
