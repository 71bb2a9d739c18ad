//! Errors of calls that may have had an effect. Only this module makes the outcome of an error unknown, so that the
//! code, the outcome and the text agree.
//!
//! Such an error has the code `OUTCOME_UNKNOWN`, and its text names the code of the last failure. The exception is a
//! refusal, whose cause the caller needs to know and waiting does not remove.

use unibus_proto::code::{Outcome, Retry};

use super::reason::lost_answer_prefix;
use super::{Error, ErrorCode};

/// Returns whether an error with this code can have an unknown outcome. A code that invites a plain retry cannot,
/// except that a batch or a file can run out of space midway.
pub fn allows_unknown_outcome(code: ErrorCode) -> bool {
    code.retry() != Retry::Safe || code == ErrorCode::DiskFull
}

impl Error {
    /// The error of a request that was sent and never answered. `self` is the failure that has ended the wait.
    pub(crate) fn unanswered(self) -> Self {
        self.with_lost_answer().in_doubt(false)
    }

    /// The error of a call whose last attempt has failed with `self`, after an earlier one got no answer.
    pub(crate) fn after_lost_attempt(self) -> Self {
        let is_refusal = self.code.retry() != Retry::Safe;
        self.with_lost_answer().in_doubt(is_refusal)
    }

    /// The error of a call that has failed with `self` after its first steps may have taken effect.
    pub(crate) fn after_partial_effect(self) -> Self {
        let keeps_code = allows_unknown_outcome(self.code);
        self.in_doubt(keeps_code)
    }

    /// The error of a step that changes nothing for the caller, whatever became of its attempts.
    pub(crate) fn without_effect(self) -> Self {
        Self { outcome: Outcome::None, ..self.into_last_failure() }
    }

    /// Takes over the outcome that a node has stated.
    pub(super) fn with_outcome(self, outcome: Outcome) -> Self {
        match outcome {
            Outcome::None => Self { outcome, ..self },
            Outcome::Unknown => self.after_partial_effect(),
        }
    }

    fn with_lost_answer(self) -> Self {
        match self.outcome {
            Outcome::None => Self { message: lost_answer_prefix() + &self.message, ..self },
            Outcome::Unknown => self,
        }
    }

    fn in_doubt(self, keeps_code: bool) -> Self {
        let error = Self { outcome: Outcome::Unknown, ..self.without_denials() };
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
