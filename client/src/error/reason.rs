//! The causes of errors that share a code, and the details that programs can ask an error for.

use std::io;
use std::path::{Path, PathBuf};

use unibus_proto::code::Outcome;
use unibus_proto::position::Sequence;
pub use unibus_proto::reason::Reason;
use unibus_proto::reason::credentials::{DEVICE_ENDED, SIGN_IN, SIGN_IN_DEVICE, user_revoked};
use unibus_proto::reason::phrase::{ANSWER_LOST, MESSAGE_LOST, SOURCE_CONSUMED, WORKER_GOES_ON};
use unibus_proto::reason::{Reasons, without_quotes};

use super::refusal::{Outlook, Refusal};
use super::{Error, ErrorCode};

/// The object of an error, for the few kinds of errors that have one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Detail {
    /// The reason why a message cannot be read.
    Unreadable(Refusal),
    /// The file of the key store, with the operating system's error if there was one.
    KeyStore(PathBuf, Option<io::ErrorKind>),
    /// The name of a room whose entries a restore has lost.
    CutRoom(String),
    /// The reason that a failed service has given.
    ServiceFailed(String),
    /// A message for an ephemeral room, which takes no id.
    EphemeralMessage,
    /// A device that signs in, and that the nodes refuse to list, as after its user's key was replaced.
    UnlistedDevice,
}

/// The prefix of the error for a message that was given to a stopped publisher. The error that stopped the publisher
/// follows it.
pub(crate) const PUBLISHER_STOPPED: &str =
    "this publisher has stopped after an error, so open a new publisher to continue; the error was: ";

/// Returns the text that names the original code in the message of an error whose code is `OUTCOME_UNKNOWN`.
fn last_code_suffix(code: ErrorCode) -> String {
    format!(" (last error: {code})")
}

/// Returns the prefix of the error message for a call whose answer was lost. The text of the last failure follows it.
pub(super) fn lost_answer_prefix() -> String {
    format!("the request may have been carried out, because {ANSWER_LOST}; the last failure was: ")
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
        self.reasons.has(reason)
    }

    /// Returns all causes of the error.
    #[doc(hidden)]
    pub fn reasons(&self) -> Reasons {
        self.reasons
    }

    /// Adds a cause.
    #[doc(hidden)]
    #[must_use]
    pub fn because(self, reason: Reason) -> Self {
        Self { reasons: self.reasons.with(reason), ..self }
    }

    /// Adds the cause that a node has named, unless that name is unknown.
    pub(super) fn with_cause(self, name: &str) -> Self {
        // This cause is in a replicated reply, and has no name on the wire.
        let parts_lost = Reason::PartsLost.is_in(&self.message).then_some(Reason::PartsLost);
        Reason::from_name(name).into_iter().chain(parts_lost).fold(self, Self::because)
    }

    pub(crate) fn with_detail(self, detail: Detail) -> Self {
        Self { detail: Some(Box::new(detail)), ..self }
    }

    /// Replaces the code with `OUTCOME_UNKNOWN`, and appends the original code to the message.
    pub(super) fn into_unknown_code(self) -> Self {
        Self {
            code: ErrorCode::OutcomeUnknown,
            replaced_code: Some(self.code),
            message: self.message + &last_code_suffix(self.code),
            ..self
        }
    }

    /// Returns the code of the last failure, even if `OUTCOME_UNKNOWN` has replaced that code.
    pub(crate) fn last_code(&self) -> ErrorCode {
        self.replaced_code.filter(|_| self.code == ErrorCode::OutcomeUnknown).unwrap_or(self.code)
    }

    /// Undoes the marking of an unknown outcome in the code and the message: restores the error code of the call's last
    /// attempt, and removes the text about a lost answer.
    pub(super) fn into_last_failure(self) -> Self {
        let code = self.last_code();
        let message = self.message.replace(&lost_answer_prefix(), "").replace(&last_code_suffix(code), "");
        Self { code, message, replaced_code: None, reasons: self.reasons.without(Reason::AnswerLost), ..self }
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
        Self::new(code, format!("{notice}{WORKER_GOES_ON}")).because(Reason::WorkerGoesOn)
    }

    /// Returns the file of the key store that the error is about, with the operating system's error if there was one.
    #[doc(hidden)]
    pub fn key_store_file(&self) -> Option<(&Path, Option<io::ErrorKind>)> {
        let Detail::KeyStore(path, kind) = self.detail.as_deref()? else { return None };
        Some((path, *kind))
    }

    /// Returns whether the error says that the sign-in was refused because the device was retired or revoked.
    pub(crate) fn refuses_ended_device(&self) -> bool {
        let message = without_quotes(&self.message);
        message.contains(SIGN_IN_DEVICE) && message.contains(DEVICE_ENDED)
    }

    /// Returns whether the error says that the sign-in was refused because the device is retired, revoked or unlisted.
    #[doc(hidden)]
    pub fn refuses_device(&self) -> bool {
        self.detail.as_deref() == Some(&Detail::UnlistedDevice)
            || self.code == ErrorCode::DeviceNotFound && without_quotes(&self.message).contains(SIGN_IN_DEVICE)
    }

    /// Marks the error of a sign-in that has offered its own device list, if the nodes have refused that list.
    pub(crate) fn of_unlisted_device(self) -> Self {
        if self.code == ErrorCode::Invalid { self.with_detail(Detail::UnlistedDevice) } else { self }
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
        let text = format!(
            "the message with sequence number {sequence} in room {subject} cannot be decrypted or verified: {refusal} [{}]",
            refusal.as_str()
        );
        Self::new(code_of_refusal(refusal), text).with_detail(Detail::Unreadable(refusal))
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
        let Detail::Unreadable(refusal) = self.detail.as_deref()? else { return None };
        (self.code == code_of_refusal(*refusal)).then_some(*refusal)
    }

    /// Creates the error of a request whose service has failed. The handler may have done a part of its work.
    pub(crate) fn of_failed_service(subject: &str, user: &str, reason: &str) -> Self {
        let message = format!("request to {subject}: {user} replied that it failed: {reason}");
        Self { outcome: Outcome::Unknown, ..Self::new(ErrorCode::ServiceFailed, message) }
            .with_detail(Detail::ServiceFailed(reason.into()))
    }

    /// Returns the reason that a failed service has given.
    pub(crate) fn reason_of_failed_service(&self) -> Option<&str> {
        let Detail::ServiceFailed(reason) = self.detail.as_deref()? else { return None };
        Some(reason)
    }

    /// Marks the error of a publish to an ephemeral room, which no id can make safe to repeat.
    pub(crate) fn of_ephemeral_message(self) -> Self {
        if self.outcome == Outcome::Unknown && self.detail.is_none() {
            self.with_detail(Detail::EphemeralMessage)
        } else {
            self
        }
    }

    /// Returns whether a message may or may not have reached the subscribers of an ephemeral room.
    #[doc(hidden)]
    pub fn doubts_ephemeral_message(&self) -> bool {
        self.outcome == Outcome::Unknown && self.detail.as_deref() == Some(&Detail::EphemeralMessage)
    }

    /// Creates the error for a reply to a message that a restore has lost. `cut` is the room's first lost sequence.
    pub(crate) fn of_lost_message(sequence: Sequence, cut: Sequence) -> Self {
        let message = format!(
            "reply to message {sequence}: the cluster was restored, and has lost the room's entries from sequence \
             {cut} on{MESSAGE_LOST}; nothing was published"
        );
        Self::new(ErrorCode::OutOfRange, message).because(Reason::MessageLost)
    }

    /// Converts the error with which a reply was refused into `OUT_OF_RANGE` with [`Reason::MessageLost`], which says
    /// that a restore has lost the message that was replied to.
    pub(crate) fn into_lost_message(self) -> Self {
        Self::new(ErrorCode::OutOfRange, format!("{}{MESSAGE_LOST}; nothing was published", self.message))
            .because(Reason::MessageLost)
    }

    /// Adds [`Reason::SourceConsumed`]: the call has read bytes from a source that it cannot rewind, so it cannot be
    /// retried.
    pub(crate) fn after_consuming_source(self) -> Self {
        Self { message: self.message + SOURCE_CONSUMED, ..self }.because(Reason::SourceConsumed)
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
        let Detail::CutRoom(name) = self.detail.as_deref()? else { return None };
        Some(name)
    }

    /// Returns whether the error reports that a restore has [lost](Self::cut) a room's newest entries, but not the room
    /// itself. Sequence 0 is a room's creation, so a loss from 0 on means that the whole room is gone.
    pub(crate) fn is_cut_of_kept_room(&self) -> bool {
        self.cut().is_some_and(|cut| cut.0 > 0)
    }

    /// Creates the error which reports that a restore has lost a room's entries from `sequence` on (see
    /// [`cut`](Self::cut)).
    pub(crate) fn of_cut(room: &str, sequence: u64, message: String) -> Self {
        Self { expected: Some(sequence), ..Self::new(ErrorCode::OutOfRange, message) }
            .with_detail(Detail::CutRoom(room.into()))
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
