//! Tells the caller of a failed call whether to retry, whether the call took effect, and how to repair the cause.

use unibus_proto::code::{Outcome, Retry};
use unibus_proto::position::Sequence;

use crate::e2e::{Outlook, Refusal};
use crate::{Error, ErrorCode, Received, Situation};

/// All refusals. `Error` cannot gain a field without breaking programs that build one, so the end of its message
/// carries the refusal.
const REFUSALS: [Refusal; 11] = [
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

/// The end of the message of an upload that has failed after it took bytes from its source.
const SOURCE_CONSUMED: &str = "; the source is consumed, so repeating the call with it would store a truncated file";

/// The end of the message of a reply to a message that a restore has lost.
const MESSAGE_LOST: &str = ", so that sequence may name another message now; nothing was published";

/// Returns the end of the error message for an unreadable message.
fn ending(refusal: Refusal) -> String {
    format!("cannot be decrypted or verified: {refusal} [{}]", refusal.as_str())
}

/// Returns the error code for an unreadable message. A missing key is no damage.
fn code_of(refusal: Refusal) -> ErrorCode {
    match refusal.outlook() {
        Outlook::Later | Outlook::Elsewhere => ErrorCode::Forbidden,
        Outlook::Never => ErrorCode::Corrupt,
    }
}

impl Error {
    /// Creates the error for a message that cannot be read. The code is `FORBIDDEN` if this device lacks the key, and
    /// `CORRUPT` if no device accepts the message.
    pub fn unreadable(message: &Received, refusal: Refusal) -> Self {
        let Received { subject, sequence, .. } = message;
        let text = format!("the message with sequence number {sequence} in room {subject} {}", ending(refusal));
        Self::new(code_of(refusal), text)
    }

    /// Returns the reason why a message cannot be read, if the error is about one such message. A subscription
    /// continues after this kind of error.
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
        REFUSALS.into_iter().find(|&refusal| self.code == code_of(refusal) && self.message.ends_with(&ending(refusal)))
    }

    /// Creates the error for a reply to a message at or behind the cut of a restore.
    pub(crate) fn of_lost_message(sequence: Sequence, cut: Sequence) -> Self {
        let message = format!(
            "reply to message {sequence}: the cluster was restored, and has lost the room's entries from sequence \
             {cut} on{MESSAGE_LOST}"
        );
        Self::new(ErrorCode::OutOfRange, message)
    }

    fn is_of_lost_message(&self) -> bool {
        self.message.ends_with(MESSAGE_LOST)
    }

    /// Adds that the call has taken bytes from a source that it cannot rewind.
    pub(crate) fn after_consuming_source(self) -> Self {
        Self { message: self.message + SOURCE_CONSUMED, ..self }
    }

    pub(super) fn has_consumed_source(&self) -> bool {
        self.message.ends_with(SOURCE_CONSUMED)
    }

    /// Returns whether and how the call may be repeated. Unlike [`ErrorCode::retry`], it takes all attempts of the
    /// call into account.
    pub fn retry(&self) -> Retry {
        match (self.outcome, self.code.outcome()) {
            _ if self.has_consumed_source() || self.is_of_lost_message() => Retry::Never,
            // An earlier attempt may have taken effect.
            (Outcome::Unknown, Outcome::None) => Retry::SameId,
            // The call was never sent.
            (Outcome::None, Outcome::Unknown) => Retry::Safe,
            _ if self.refusal().is_some_and(|refusal| refusal.outlook() != Outlook::Never) => Retry::AfterRepair,
            _ => self.code.retry(),
        }
    }

    /// Returns whether the call took effect: certainly not, or possibly.
    pub fn happened(&self) -> Outcome {
        self.outcome
    }

    /// Returns advice for a person, or `None` if the message says all that is known.
    pub fn remedy(&self) -> Option<&'static str> {
        if let Some(refusal) = self.refusal() {
            return Some(remedy_of_refusal(refusal));
        }
        match (self.situation, self.retry()) {
            _ if self.has_consumed_source() => Some("open the source again, and pass the new one"),
            _ if self.is_of_lost_message() => Some("drop the answer, or publish it as a message that is no reply"),
            (Situation::WrongTime, _) => Some(
                "set the clock of this machine; if the clock is correct, the nodes' certificates have expired, and an \
                 operator must renew them",
            ),
            (Situation::OtherServer, _) => Some("check the addresses of the nodes and the certificate authority"),
            (Situation::KeyStore, _) => Some(match self.code {
                ErrorCode::Overloaded => "the key store is intact; resume or end the program that holds it, then retry",
                ErrorCode::VersionSkew => "the key store is intact; use the newest version that has run on this device",
                _ => "check that the directory of the key store is writable and that its disk has free space",
            }),
            (Situation::Plain, Retry::SameId) => Some("check whether the call took effect before you repeat it"),
            // The usual remedy of this code is for damaged files.
            _ if self.code == ErrorCode::Corrupt && self.message.contains("a node lies") => {
                Some("ask an admin whether the cluster was restored; if it was not, distrust that node")
            }
            _ => remedy_of_code(self.code),
        }
    }
}

fn remedy_of_refusal(refusal: Refusal) -> &'static str {
    match refusal {
        Refusal::KeyPending => {
            "a message from before your membership stays unreadable unless the room shares its history and a member \
             runs `unibusctl room member share ROOM USER`; a message from a client older than 0.2 or in a \
             forward-secret room needs a lasting key store, so upgrade that sender or set UNIBUS_KEY_STORE to a \
             directory that outlives the program; `unibusctl explain ROOM SEQUENCE` names the cause"
        }
        Refusal::Withheld => "read the message on another device of this user, or restore a key backup",
        Refusal::Stale => "the message is lost; if this happens often, compare the clocks of both hosts",
        Refusal::Rollback => "revoke the sender's device, because its keys were copied or restored from a copy",
        Refusal::NotEncrypted
        | Refusal::BadCert
        | Refusal::GhostSender
        | Refusal::Forked
        | Refusal::Forged
        | Refusal::Misbound
        | Refusal::Replay => "do not trust the message, and ask an operator to check the nodes for a break-in",
    }
}

fn remedy_of_code(code: ErrorCode) -> Option<&'static str> {
    Some(match code {
        ErrorCode::Unauthenticated => "check which identity signs in, and ask an admin whether that user is active",
        ErrorCode::Forbidden => "ask an admin of the room or of the cluster for the permission",
        ErrorCode::RoomNotFound => "check the subject, or ask an admin of the room to add this user",
        ErrorCode::UserNotFound => "check the handle, or ask an admin to add the user",
        ErrorCode::ConsumerNotFound => "check the name, or create the consumer",
        ErrorCode::DeviceNotFound => "list the user's devices on another device of the same user",
        ErrorCode::NoLeader | ErrorCode::NotLeader | ErrorCode::OutcomeUnknown | ErrorCode::Internal => {
            "retry once a majority of the nodes is running and connected"
        }
        ErrorCode::Unreachable => "check that the nodes are running, and that their addresses are correct",
        ErrorCode::Draining | ErrorCode::Overloaded | ErrorCode::RateLimited => "wait a moment, then retry",
        ErrorCode::DiskFull => "free space on the node's disk or enlarge it, then retry",
        ErrorCode::OutOfRange => "start at a sequence between the room's floor and head",
        ErrorCode::SequenceMismatch => "another change was made at the same time; retry",
        ErrorCode::Corrupt => "ask an operator to check the nodes; a node's log names a damaged file and its offset",
        ErrorCode::Invalid
        | ErrorCode::AlreadyExists
        | ErrorCode::RoomClosed
        | ErrorCode::VersionSkew
        | ErrorCode::EpochStale
        | ErrorCode::IdReused
        | ErrorCode::UnknownProducer
        | ErrorCode::OutOfOrder
        | ErrorCode::NotEncrypted
        | ErrorCode::QuotaExceeded => return None,
    })
}

#[cfg(test)]
mod tests {
    use unibus_proto::id::RoomId;

    use super::*;

    fn unreadable(refusal: Refusal) -> Error {
        let message = Received {
            room_id: RoomId([7; 16]),
            subject: "team.secrets".into(),
            sequence: Sequence(7),
            ephemeral: false,
            time_ms: 0,
            user: "alice".into(),
            device: Default::default(),
            producer: Default::default(),
            number: 1,
            headers: Vec::new(),
            body: "sealed".into(),
        };
        Error::unreadable(&message, refusal)
    }

    #[test]
    fn an_error_keeps_its_refusal_and_a_missing_key_is_no_damage() {
        for refusal in REFUSALS {
            assert_eq!(unreadable(refusal).refusal(), Some(refusal));
        }
        let pending = unreadable(Refusal::KeyPending);
        assert_eq!((pending.code, pending.retry()), (ErrorCode::Forbidden, Retry::AfterRepair));
        let remedy = pending.remedy().unwrap_or_default();
        assert!(remedy.contains("room member share") && remedy.contains("UNIBUS_KEY_STORE"), "{remedy}");
        let forged = unreadable(Refusal::Forged);
        assert_eq!((forged.code, forged.retry()), (ErrorCode::Corrupt, Retry::Never));
        assert_eq!(Error::new(ErrorCode::Corrupt, "block 7 [FORGED]").refusal(), None);
    }

    #[test]
    fn retrying_depends_on_all_attempts() {
        let refused = Error::new(ErrorCode::NoLeader, "no quorum");
        assert_eq!((refused.retry(), refused.happened()), (Retry::Safe, Outcome::None));
        let doubtful = refused.after_lost_attempt();
        assert_eq!((doubtful.retry(), doubtful.happened()), (Retry::SameId, Outcome::Unknown));
        assert!(doubtful.remedy().is_some_and(|remedy| remedy.contains("took effect")));
        assert_eq!(Error { outcome: Outcome::None, ..Error::lost("never sent") }.retry(), Retry::Safe);
    }
}
