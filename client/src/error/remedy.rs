//! Tells the caller of a failed call whether to retry, whether the call took effect, and how to repair the cause.

use unibus_proto::code::{Outcome, Retry};

use super::reason::Reason;
use super::refusal::{Outlook, Refusal};
use super::{Error, ErrorCode, Situation};

impl Error {
    /// Returns whether and how the call may be repeated. Unlike [`ErrorCode::retry`], it takes all attempts of the
    /// call into account.
    pub fn retry(&self) -> Retry {
        match (self.outcome, self.code.outcome()) {
            _ if self.has(Reason::SourceConsumed) || self.has(Reason::MessageLost) => Retry::Never,
            // The service has answered, and a request has no id that could make its repetition safe.
            _ if self.reason_of_failed_service().is_some() => Retry::Never,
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
        if self.has(Reason::NotCertified) {
            return None;
        }
        if let Some(refusal) = self.refusal() {
            return Some(remedy_of_refusal(refusal));
        }
        match (self.situation, self.retry()) {
            _ if self.has(Reason::WorkerGoesOn) => None,
            _ if self.has(Reason::WasEncrypted) => {
                Some("first ask an admin of the earlier room whether the new one is genuine")
            }
            _ if self.has(Reason::SourceConsumed) => Some("open the source again, and pass the new one"),
            _ if self.has(Reason::MessageLost) => Some("drop the answer, or publish it as a message that is no reply"),
            (Situation::WrongTime, _) => Some(
                "set the clock of this machine; if the clock is correct, the nodes' certificates have expired, and an \
                 operator must renew them",
            ),
            _ if self.has(Reason::UnknownAuthority) => Some(
                "if the cluster's certificate authority was replaced, update a bundle with `unibusctl service refresh \
                 FILE` or name the new client-ca.crt in UNIBUS_CA_FILE, and restart the program",
            ),
            (Situation::OtherServer, _) => Some("check the addresses of the nodes and the certificate authority"),
            (Situation::KeyStore, _) => Some(match self.last_code() {
                ErrorCode::Overloaded => "the key store is intact; resume or end the program that holds it, then retry",
                ErrorCode::VersionSkew => "the key store is intact; use the newest version that has run on this device",
                _ => "check that the directory of the key store is writable and that its disk has free space",
            }),
            (Situation::Plain, Retry::SameId) => Some("check whether the call took effect before you repeat it"),
            // The usual remedy of this code is for damaged files.
            _ if self.code == ErrorCode::Corrupt && self.has(Reason::NodeLies) => {
                Some("ask an admin whether the cluster was restored; if it was not, distrust that node")
            }
            _ if self.has(Reason::TooManyConnections) => {
                Some("raise `limits.user_connections` in the nodes' configuration, or run fewer processes as this user")
            }
            _ if self.has(Reason::RoomFull) => Some("retry once the room has space, or after its quota was raised"),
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
        | ErrorCode::ServiceFailed
        | ErrorCode::QuotaExceeded => return None,
    })
}

#[cfg(test)]
mod tests {
    use unibus_proto::position::Sequence;

    use super::*;

    fn unreadable(refusal: Refusal) -> Error {
        Error::of_refusal("team.secrets", Sequence(7), refusal)
    }

    #[test]
    fn an_error_keeps_its_refusal_and_a_missing_key_is_no_damage() {
        let pending = unreadable(Refusal::KeyPending);
        assert_eq!(pending.refusal(), Some(Refusal::KeyPending));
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
        assert_eq!(Error { outcome: Outcome::None, ..Error::outcome_unknown("never sent") }.retry(), Retry::Safe);
    }
}
