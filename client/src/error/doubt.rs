//! Errors of calls that may have had an effect. Only this module marks the outcome of an error as unknown, so that the
//! error's code, outcome and text agree.
//!
//! Such an error has the code `OUTCOME_UNKNOWN`, and its text names the code of the last failure. An error that a plain
//! retry does not cure keeps its own code, because the caller needs to know the cause.

use unibus_proto::code::{Outcome, Retry};

use super::reason::{Reason, lost_answer_prefix};
use super::{Error, ErrorCode};

/// Returns whether an error with this code can have an unknown outcome. Codes that are safe to retry cannot, except
/// `DISK_FULL`: a batch or a file can run out of space midway.
pub fn allows_unknown_outcome(code: ErrorCode) -> bool {
    code.retry() != Retry::Safe || code == ErrorCode::DiskFull
}

impl Error {
    /// Converts the failure that ended the wait for an answer into the error of the request. The request was sent, so
    /// its outcome is unknown.
    pub(crate) fn unanswered(self) -> Self {
        self.with_lost_answer().with_unknown_outcome(false)
    }

    /// Marks the error of a call's last attempt as having an unknown outcome, because an earlier attempt got no answer
    /// and may have taken effect.
    pub(crate) fn after_lost_attempt(self) -> Self {
        let is_refusal = self.code.retry() != Retry::Safe;
        self.with_lost_answer().with_unknown_outcome(is_refusal)
    }

    /// Converts the error of an attempt that the call's deadline has cut short into the error of the call. If a node
    /// refused the attempt `before`, that refusal is the reason why the time ran out, so the error names it first.
    pub(crate) fn cut_short_after(self, before: Option<Self>) -> Self {
        let Some(refusal) = before.filter(Self::is_answer) else { return self };
        let message = format!("{}; the time ran out during the next attempt: {}", refusal.message, self.message);
        Self { message, ..refusal }.with_unknown_outcome(false)
    }

    /// Marks the outcome as unknown, for a call that failed after its first steps may have taken effect.
    pub(crate) fn after_partial_effect(self) -> Self {
        let keeps_code = allows_unknown_outcome(self.code);
        self.with_unknown_outcome(keeps_code)
    }

    /// Marks the error as having had no effect, for a step such as a read, which changes nothing even if an answer was
    /// lost.
    pub(crate) fn without_effect(self) -> Self {
        Self { outcome: Outcome::None, ..self.into_last_failure() }
    }

    /// Sets the outcome to the one that a node has reported.
    pub(super) fn with_outcome(self, outcome: Outcome) -> Self {
        match outcome {
            Outcome::None => Self { outcome, ..self },
            Outcome::Unknown => self.after_partial_effect(),
        }
    }

    fn with_lost_answer(self) -> Self {
        match self.outcome {
            Outcome::None => Self { message: lost_answer_prefix() + &self.message, ..self }.because(Reason::AnswerLost),
            Outcome::Unknown => self,
        }
    }

    fn with_unknown_outcome(self, keeps_code: bool) -> Self {
        let error = Self { outcome: Outcome::Unknown, ..self.without_no_effect_claims() };
        if keeps_code || error.code.outcome() == Outcome::Unknown { error } else { error.into_unknown_code() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Reason;

    #[test]
    fn no_unknown_outcome_invites_a_plain_retry() {
        for &code in ErrorCode::ALL {
            let error = || Error::new(code, "why");
            let all = [error().unanswered(), error().after_lost_attempt(), error().after_partial_effect()];
            for doubtful in &all {
                assert_eq!((doubtful.outcome, doubtful.retry()), (Outcome::Unknown, Retry::SameId), "{doubtful}");
                assert!(allows_unknown_outcome(doubtful.code), "{doubtful}");
                assert_eq!(doubtful.last_code(), code, "{doubtful}");
            }
            assert_eq!(all[0].code.outcome(), Outcome::Unknown, "{code}");
        }
    }

    #[test]
    fn a_refusal_keeps_its_code() {
        assert_eq!(Error::new(ErrorCode::AlreadyExists, "").after_lost_attempt().code, ErrorCode::AlreadyExists);
        assert_eq!(Error::new(ErrorCode::DiskFull, "").after_partial_effect().code, ErrorCode::DiskFull);
        assert_eq!(Error::new(ErrorCode::DiskFull, "").after_lost_attempt().code, ErrorCode::OutcomeUnknown);
    }

    #[test]
    fn the_text_does_not_deny_the_effect() {
        let said = "no quorum; nothing was written to this group's log, so it is safe to retry";
        let error = Error::new(ErrorCode::NoLeader, said).after_lost_attempt();
        assert_eq!(error.message, lost_answer_prefix() + "no quorum (last error: NO_LEADER)");

        let error = Error::new(ErrorCode::OutOfRange, "reply").into_lost_message().after_partial_effect();
        assert!(error.has(Reason::MessageLost) && !error.message.contains("nothing"), "{error}");
    }

    #[test]
    fn a_step_without_effect_reports_its_last_failure() {
        let error = Error::new(ErrorCode::Unreachable, "connection refused");
        assert_eq!(error.clone().after_lost_attempt().without_effect(), error);
    }
}
