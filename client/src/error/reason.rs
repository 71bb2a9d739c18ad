//! The causes of errors that share a code. This is the only module of the SDK that reads the text of an error.
//!
//! `Error` cannot gain a field without breaking programs that construct one. It therefore carries a cause in its
//! message, as the fixed phrase of that [`Reason`]. A node sends the name of the cause, and the decoder makes sure that
//! the message contains the phrase. Older nodes send only the phrase.

use std::path::Path;

use unibus_proto::code::Outcome;
use unibus_proto::position::Sequence;
pub use unibus_proto::reason::Reason;
use unibus_proto::reason::credentials::{DEVICE_ENDED, SIGN_IN, SIGN_IN_DEVICE, user_revoked};
use unibus_proto::reason::phrase::{ANSWER_LOST, MESSAGE_LOST, SOURCE_CONSUMED, WORKER_GOES_ON};
use unibus_proto::reason::without_quotes;

use super::refusal::{Outlook, Refusal};
use super::{Error, ErrorCode, Situation};

/// The text between a service's user and its reason, in the error of a failed request.
const REPLIED_FAILURE: &str = " replied that it failed: ";

/// The prefix of an error message about the key store. The path of the store follows it.
pub(crate) const KEY_STORE_PREFIX: &str = "keys of this device in ";

/// The prefix of the error for a message that was given to a stopped publisher. The error that stopped the publisher
/// follows it.
pub(crate) const PUBLISHER_STOPPED: &str =
    "this publisher has stopped after an error, so open a new publisher to continue; the error was: ";

pub(super) const REFUSALS: [Refusal; 11] = [
    Refusal::NotEncrypted,
    Refusal::KeyPending,
    Refusal::Withheld,
    Refusal::BadCert,
    Refusal::GhostSender,
    Refusal::Forked,
    Refusal::Forged,
    Refusal::Misbound,
    Refusal::Replay,
    Refusal::Rollback,
    Refusal::Stale,
];

/// The text that introduces the original error code in the message of an error whose code was replaced by
/// `OUTCOME_UNKNOWN`. A closing parenthesis follows the original code.
const LAST_CODE_PREFIX: &str = " (last error: ";

/// Returns the prefix of the error message for a call whose answer was lost. The text of the last failure follows it.
pub(super) fn lost_answer_prefix() -> String {
    format!("the request may have been carried out, because {ANSWER_LOST}; the last failure was: ")
}

/// Returns the suffix of the error text for a message that cannot be decrypted or verified.
fn refusal_suffix(refusal: Refusal) -> String {
    format!("cannot be decrypted or verified: {refusal} [{}]", refusal.as_str())
}

/// Returns the error code for an unreadable message: `FORBIDDEN` if only the key is missing, and otherwise `CORRUPT`.
fn code_of_refusal(refusal: Refusal) -> ErrorCode {
    match refusal.outlook() {
        Outlook::Later | Outlook::Elsewhere => ErrorCode::Forbidden,
        Outlook::Never => ErrorCode::Corrupt,
    }
}

impl Error {
    /// Returns whether the error has this cause.
    pub fn has(&self, reason: Reason) -> bool {
        reason.is_in(&self.message)
    }

    /// Appends the standard phrase for the [`Reason`] called `name` to the error's message, unless the message contains
    /// that phrase already. Ignores an unknown name.
    pub(super) fn with_cause(self, name: &str) -> Self {
        match Reason::from_name(name).filter(|reason| !self.has(*reason)) {
            Some(reason) => Self { message: format!("{} ({})", self.message, reason.phrase()), ..self },
            None => self,
        }
    }

    /// Replaces the code with `OUTCOME_UNKNOWN`, and appends the original code to the message.
    pub(super) fn into_unknown_code(self) -> Self {
        Self {
            code: ErrorCode::OutcomeUnknown,
            message: format!("{}{LAST_CODE_PREFIX}{})", self.message, self.code),
            ..self
        }
    }

    /// Returns the code of the last failure, even if `OUTCOME_UNKNOWN` has replaced that code.
    pub(crate) fn last_code(&self) -> ErrorCode {
        let named = self.message.rsplit_once(LAST_CODE_PREFIX).filter(|_| self.code == ErrorCode::OutcomeUnknown);
        named.and_then(|(_, rest)| rest.split_once(')')?.0.parse().ok()).unwrap_or(self.code)
    }

    /// Undoes the marking of an unknown outcome in the code and the message: restores the error code of the call's last
    /// attempt, and removes the text about a lost answer.
    pub(super) fn into_last_failure(self) -> Self {
        let code = self.last_code();
        let message =
            self.message.replace(&lost_answer_prefix(), "").replace(&format!("{LAST_CODE_PREFIX}{code})"), "");
        Self { code, message, ..self }
    }

    /// Removes phrases such as "nothing was stored" from the message. They hold only for the last attempt or step of a
    /// call, and not for the whole call.
    pub(super) fn without_no_effect_claims(self) -> Self {
        let mut message = self.message.replace(" to this group's log, so it is safe to retry", "");
        for lead in ["; nothing", ", so nothing", ". Nothing"] {
            for verb in ["changed", "published", "sent", "signed", "stored", "written"] {
                message = message.replace(&format!("{lead} was {verb}"), "");
            }
        }
        Self { message, ..self }
    }

    /// Removes the advice to open a new publisher, for a program that replaces failed publishers on behalf of its
    /// users.
    #[doc(hidden)]
    #[must_use]
    pub fn for_replaced_publisher(self) -> Self {
        let message = self.message.replacen(PUBLISHER_STOPPED, "not sent, because an earlier message has failed: ", 1);
        Self { message, ..self }
    }

    /// Wraps a worker's warning in an `Error`, for programs that handle warnings like errors.
    pub(crate) fn warning(code: ErrorCode, notice: &impl std::fmt::Display) -> Self {
        Self::new(code, format!("{notice}{WORKER_GOES_ON}"))
    }

    /// Returns the file of the key store that the error is about, with the operating system's error if there was one.
    #[doc(hidden)]
    pub fn key_store_file(&self) -> Option<(&Path, Option<std::io::Error>)> {
        let is_possible = self.situation == Situation::KeyStore || self.code == ErrorCode::Corrupt;
        let (_, rest) = self.message.split_once(KEY_STORE_PREFIX).filter(|_| is_possible)?;
        let (path, why) = rest.split_once(": ")?;
        let number = why.rsplit_once("(os error ").and_then(|(_, number)| number.trim_end_matches(')').parse().ok());
        Some((Path::new(path), number.map(std::io::Error::from_raw_os_error)))
    }

    /// Returns whether the error says that the sign-in was refused because the device was retired or revoked.
    pub(crate) fn refuses_ended_device(&self) -> bool {
        let message = without_quotes(&self.message);
        message.contains(SIGN_IN_DEVICE) && message.contains(DEVICE_ENDED)
    }

    /// Returns whether the error says that the nodes refuse the credentials of `user`. The code alone does not tell,
    /// because a revoked user gets the same code as a user who lacks a right.
    pub(crate) fn refuses_credentials_of(&self, user: &str) -> bool {
        let message = without_quotes(&self.message);
        let is_revoked = message.contains(SIGN_IN) || message.contains(&user_revoked(user));
        self.code == ErrorCode::Unauthenticated
            || matches!(self.code, ErrorCode::Forbidden | ErrorCode::DeviceNotFound) && is_revoked
    }

    pub(crate) fn of_refusal(subject: &str, sequence: Sequence, refusal: Refusal) -> Self {
        let text = format!("the message with sequence number {sequence} in room {subject} {}", refusal_suffix(refusal));
        Self::new(code_of_refusal(refusal), text)
    }

    /// Returns the reason why a message cannot be read, if the error is about a single unreadable message. A
    /// subscription continues after this kind of error.
    ///
    /// ```no_run
    /// # async fn tour(mut messages: unibus_client::Messages) -> Result<(), unibus_client::Error> {
    /// while let Some(message) = messages.next().await {
    ///     match message {
    ///         Err(error) if error.refusal().is_some() => eprintln!("skipped: {error}"),
    ///         message => println!("{:?}", message?.body),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn refusal(&self) -> Option<Refusal> {
        let message = without_quotes(&self.message);
        REFUSALS
            .into_iter()
            .find(|&refusal| self.code == code_of_refusal(refusal) && message.contains(&refusal_suffix(refusal)))
    }

    /// Creates the error of a request whose service has failed. The handler may have done a part of its work.
    pub(crate) fn of_failed_service(subject: &str, user: &str, reason: &str) -> Self {
        let message = format!("request to {subject}: {user}{REPLIED_FAILURE}{reason}");
        Self { outcome: Outcome::Unknown, ..Self::new(ErrorCode::ServiceFailed, message) }
    }

    /// Returns the reason that a failed service has given.
    pub(crate) fn reason_of_failed_service(&self) -> Option<&str> {
        let (_, reason) = self.message.split_once(REPLIED_FAILURE)?;
        (self.code == ErrorCode::ServiceFailed).then_some(reason)
    }

    /// Creates the error for a reply to a message that a restore has lost. `cut` is the room's first lost sequence.
    pub(crate) fn of_lost_message(sequence: Sequence, cut: Sequence) -> Self {
        let message = format!(
            "reply to message {sequence}: the cluster was restored, and has lost the room's entries from sequence \
             {cut} on{MESSAGE_LOST}; nothing was published"
        );
        Self::new(ErrorCode::OutOfRange, message)
    }

    /// Converts the error with which a reply was refused into `OUT_OF_RANGE` with [`Reason::MessageLost`], which says
    /// that a restore has lost the message that was replied to.
    pub(crate) fn into_lost_message(self) -> Self {
        Self::new(ErrorCode::OutOfRange, format!("{}{MESSAGE_LOST}; nothing was published", self.message))
    }

    /// Adds [`Reason::SourceConsumed`]: the call has read bytes from a source that it cannot rewind, so it cannot be
    /// retried.
    pub(crate) fn after_consuming_source(self) -> Self {
        Self { message: self.message + SOURCE_CONSUMED, ..self }
    }

    /// Returns a room's first lost sequence, if this error reports that a restore of the cluster has lost entries that
    /// a subscription or a paged read had already delivered. The room's new entries begin at that sequence, and the
    /// subscription continues after this error.
    pub fn cut(&self) -> Option<Sequence> {
        self.expected.filter(|_| self.code == ErrorCode::OutOfRange && self.range.is_none()).map(Sequence)
    }

    /// Returns the name of the room whose entries a restore has lost, if this error [reports that](Self::cut). The name
    /// is the room's subject, or its id if the subscription has delivered none of the room's entries.
    #[doc(hidden)]
    pub fn cut_room(&self) -> Option<&str> {
        self.cut()?;
        Some(self.message.strip_prefix("room ")?.split_once(": ")?.0)
    }

    /// Returns whether the error reports that a restore has [lost](Self::cut) a room's newest entries, but not the room
    /// itself. Sequence 0 is a room's creation, so a loss from 0 on means that the whole room is gone.
    pub(crate) fn is_cut_of_kept_room(&self) -> bool {
        self.cut().is_some_and(|cut| cut.0 > 0)
    }

    /// Creates the error which reports that a restore has lost a room's entries from `sequence` on (see
    /// [`cut`](Self::cut)). `message` must begin with `room NAME: `.
    pub(crate) fn of_cut(sequence: u64, message: String) -> Self {
        Self { expected: Some(sequence), ..Self::new(ErrorCode::OutOfRange, message) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_survives_added_context() {
        let error = Error::outcome_unknown("no answer")
            .after_consuming_source()
            .after_retries(std::time::Duration::from_secs(1));
        assert!(error.has(Reason::SourceConsumed) && !error.is_transient(), "{error}");
    }

    #[test]
    fn a_lost_answer_is_a_reason() {
        assert!(Error::new(ErrorCode::DiskFull, "full").after_lost_attempt().has(Reason::AnswerLost));
    }

    #[test]
    fn a_replaced_publisher_does_not_ask_for_a_new_one() {
        let error = Error::new(ErrorCode::DiskFull, format!("{PUBLISHER_STOPPED}full")).for_replaced_publisher();
        assert_eq!(error.message, "not sent, because an earlier message has failed: full");
    }
}
