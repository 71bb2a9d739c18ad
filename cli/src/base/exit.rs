//! The program's exit codes, and [`Failure`], the error type of all commands.

use std::io;

use serde_json::{Value, json};
use unibus_client::internal::command_remedy;
use unibus_client::{Error, Reason};
use unibus_proto::code::{ErrorCode, Outcome, Retry};
use unibus_proto::reason::Reasons;

/// The exit codes of `unibusctl`. `check` uses the Nagios codes instead, and `lock` and `kv run` exit with the code of
/// the command that they ran.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The command succeeded.
    Done = 0,
    /// The command was refused or has failed.
    Failed = 1,
    /// The command line is invalid.
    Usage = 2,
    /// The command did only part of its work. Its output says how much.
    Partly = 3,
    /// The user could not sign in, or lacks the permission.
    Denied = 4,
    /// The cluster is unavailable. Nothing happened, so a retry is safe.
    Unavailable = 5,
    /// The command may or may not have taken effect. The error says how to continue.
    Unknown = 6,
    /// Interrupted by Ctrl-C.
    Interrupted = 130,
}

/// The remedy of a command for other content under a known id.
pub const REUSE_REMEDY: &str =
    "use another --id, or add --keep-first if a repeat may differ and the first one should count";

/// The table of exit codes in the manual.
pub const EXIT_CODES: &str = "\
Exit codes:
  0    done
  1    refused or failed
  2    wrong usage
  3    partly done: the output says how far
  4    not signed in, or not permitted
  5    unavailable: nothing happened, a retry is safe
  6    outcome unknown: retry only with the same message id, as the error says
  130  interrupted by Ctrl-C
  `check` only: 0 ok, 1 warning, 2 critical, 3 unknown (the Nagios convention)
  `lock` and `kv run`: the exit code of their command, once it has started; `lock`: 6 if the lock was lost";

impl Exit {
    /// Maps an [`ErrorCode`] to the exit code of a command that fails with that error.
    pub fn of(code: ErrorCode) -> Self {
        match code {
            ErrorCode::Unauthenticated | ErrorCode::Forbidden => Self::Denied,
            _ => match code.retry() {
                Retry::Safe => Self::Unavailable,
                Retry::SameId => Self::Unknown,
                Retry::Never | Retry::AfterRepair => Self::Failed,
            },
        }
    }

    /// Returns the numeric exit status of the process.
    pub fn number(self) -> u8 {
        self as u8
    }
}

/// Whether a failed command took effect, as far as this program knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Happened {
    /// The command had no effect.
    No,
    /// The command took effect in part. The error message says how much.
    Partly,
    /// The command may or may not have taken effect.
    Unknown,
}

impl Happened {
    fn as_str(self) -> &'static str {
        match self {
            Self::No => "no",
            Self::Partly => "partly",
            Self::Unknown => "unknown",
        }
    }
}

/// The error of a command, with its exit code, whether a retry is safe, and advice on what to do next.
#[derive(Clone, Debug, PartialEq)]
pub struct Failure {
    /// The exit code.
    pub exit: Exit,
    /// The name of an [`ErrorCode`], or a code of the CLI itself, such as USAGE, LOCAL, INTERRUPTED, NODE_DOWN or
    /// CONDITION_FAILED.
    pub code: String,
    /// The error message. It names the failed step and its object, what was found, and what was expected.
    pub message: String,
    /// The retry rule: `never`, `safe`, `same_id` or `after_repair`.
    pub retry: &'static str,
    /// Whether the command took effect despite the failure.
    pub happened: Happened,
    /// What the user should do next, if possible as a command to run.
    pub remedy: Option<String>,
    /// After a failed conditional write, the current revision of the key or lock.
    pub revision: Option<u64>,
    /// If true, the failure is not printed. This is the case after Ctrl-C, and when standard output was closed.
    pub silent: bool,
    /// The causes that the SDK has reported.
    pub reasons: Reasons,
}

/// The result of a command.
pub type Result<T> = std::result::Result<T, Failure>;

impl Failure {
    const USAGE_REMEDY: &str = "unibusctl help COMMAND";

    /// Creates a failure whose cause is on this machine, such as a file, a profile or the terminal.
    pub fn local(message: impl Into<String>) -> Self {
        Self {
            exit: Exit::Failed,
            code: "LOCAL".into(),
            message: message.into(),
            retry: "never",
            happened: Happened::No,
            remedy: None,
            revision: None,
            silent: false,
            reasons: Reasons::default(),
        }
    }

    /// Creates a failure with an error code of the CLI's own, such as `CONDITION_FAILED`, instead of an [`ErrorCode`].
    pub fn named(code: &str, message: impl Into<String>) -> Self {
        Self { code: code.into(), ..Self::local(message) }
    }

    /// Creates a usage error, for invalid arguments that clap cannot detect.
    pub fn usage(message: impl Into<String>) -> Self {
        let remedy = Some(Self::USAGE_REMEDY.into());
        Self { exit: Exit::Usage, code: "USAGE".into(), remedy, ..Self::local(message) }
    }

    /// Creates a failure for an error code from the cluster or the SDK, with that code's exit code, retry rule and
    /// remedy.
    pub fn of_code(code: ErrorCode, message: impl Into<String>) -> Self {
        Self::of_error(Error::new(code, message))
    }

    /// Like [`of_code`](Self::of_code), but keeps the causes of an error of the SDK.
    pub fn of_error(mut error: Error) -> Self {
        let code = error.code;
        let remedy = command_remedy(&error);
        error.outcome = code.outcome();
        Self {
            exit: Exit::of(code),
            code: code.as_str().into(),
            retry: error.retry().as_str(),
            happened: match error.happened() {
                Outcome::None => Happened::No,
                Outcome::Unknown => Happened::Unknown,
            },
            remedy: remedy.map(str::to_owned),
            reasons: error.reasons(),
            ..Self::local(error.message)
        }
    }

    /// Creates the silent failure for Ctrl-C. Its outcome is unknown, because a request may have been in flight.
    pub fn interrupted() -> Self {
        Self {
            exit: Exit::Interrupted,
            silent: true,
            happened: Happened::Unknown,
            ..Self::named("INTERRUPTED", "interrupted")
        }
    }

    /// Prefixes the error message with `step`, which names the action that failed.
    pub fn during(mut self, step: impl AsRef<str>) -> Self {
        self.message = format!("{}: {}", step.as_ref(), self.message);
        self
    }

    /// Prefixes the error message with `step`, the name of the action that failed, unless that prefix is already there.
    pub fn during_once(self, step: impl AsRef<str>) -> Self {
        if self.message.starts_with(step.as_ref()) { self } else { self.during(step) }
    }

    /// Returns the advice on what to do next. `None` if there is none, or if it only tells the user to read the help.
    pub fn specific_remedy(&self) -> Option<&str> {
        self.remedy.as_deref().filter(|remedy| *remedy != Self::USAGE_REMEDY)
    }

    /// Sets the remedy, the advice on what to do next that is printed below the error message.
    pub fn remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = Some(remedy.into());
        self
    }

    /// If this is the SDK's error for other content under a known id, replaces its advice with `remedy`, which has the
    /// front end's spelling of the options.
    pub fn with_reuse_remedy(self, remedy: &str) -> Self {
        if !self.reasons.has(Reason::OtherContent) {
            return self;
        }
        Self { message: self.message.replace(Reason::OtherContent.phrase(), ""), ..self }.remedy(remedy)
    }

    /// Marks the outcome as unknown, and advises the user to check for the effect before running the command again.
    pub fn in_doubt(self) -> Self {
        let Self { happened, remedy, .. } = Self::of_code(ErrorCode::OutcomeUnknown, "");
        Self { happened, remedy, ..self }
    }

    /// Marks the command as partly done, and sets the exit code for that case.
    pub fn partly(mut self) -> Self {
        self.exit = Exit::Partly;
        self.happened = Happened::Partly;
        self
    }

    /// Formats the failure for people: the message with its code, followed by the remedy.
    pub fn to_text(&self) -> String {
        let mut text = format!("error: {} [{}]", self.message, self.code);
        if self.happened == Happened::Unknown {
            text.push_str("\n  it may have happened");
        }
        if let Some(remedy) = &self.remedy {
            text.push_str(&format!("\n  -> {remedy}"));
        }
        text
    }

    /// Formats the failure as the JSON object that `--json` prints.
    pub fn to_json(&self) -> Value {
        let mut object = json!({
            "schema": "unibus.cli.v1.error",
            "code": self.code,
            "message": self.message,
            "retry": self.retry,
            "happened": self.happened.as_str(),
            "remedy": self.remedy,
            "exit_code": self.exit.number(),
        });
        if let Some(revision) = self.revision {
            object["revision"] = revision.into();
        }
        object
    }
}

/// Converts a failed write to standard output: a closed pipe ends the program silently, with exit code 0.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self { exit: Exit::Done, silent: true, ..Self::local("standard output was closed") };
        }
        Self::local(format!("standard output or input: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_leads_to_the_exit_that_its_answers_say() {
        for &code in ErrorCode::ALL {
            let failure = Failure::of_code(code, "x");
            match failure.exit {
                Exit::Unavailable => assert_eq!(code.outcome(), Outcome::None, "{code}"),
                Exit::Unknown => assert_eq!(code.outcome(), Outcome::Unknown, "{code}"),
                Exit::Failed => assert_ne!(code.retry(), Retry::Safe, "{code}"),
                Exit::Denied => assert!(matches!(code, ErrorCode::Unauthenticated | ErrorCode::Forbidden)),
                other => panic!("{code} ends with {other:?}"),
            }
        }
        assert_eq!(Exit::of(ErrorCode::NoLeader), Exit::Unavailable);
        assert_eq!(Exit::of(ErrorCode::OutcomeUnknown), Exit::Unknown);
        assert_eq!(Exit::of(ErrorCode::RoomNotFound), Exit::Failed);
        assert_eq!(Exit::Interrupted.number(), 130);
    }

    #[test]
    fn text_ends_with_the_remedy_and_json_has_every_answer() {
        let failure = Failure::of_code(ErrorCode::OutcomeUnknown, "publish to ops.dpkg: answer lost").during("pub");
        let text = failure.to_text();
        assert!(text.starts_with("error: pub: publish to ops.dpkg: answer lost [OUTCOME_UNKNOWN]"), "{text}");
        assert!(
            text.lines().last().is_some_and(|line| line.starts_with("  -> check whether the change took effect")),
            "{text}"
        );
        let json = failure.to_json();
        assert_eq!(json["schema"], "unibus.cli.v1.error");
        assert_eq!(json["code"], "OUTCOME_UNKNOWN");
        assert_eq!(json["retry"], "same_id");
        assert_eq!(json["happened"], "unknown");
        assert_eq!(json["exit_code"], 6);
        assert_eq!(Failure::local("x").partly().to_json()["happened"], "partly");
    }

    #[test]
    fn closed_pipe_is_silent_and_done() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert!(failure.silent);
        assert_eq!(failure.exit, Exit::Done);
        assert_eq!(Failure::from(io::Error::from(io::ErrorKind::StorageFull)).exit, Exit::Failed);
    }
}
