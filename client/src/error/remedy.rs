//! Tells the caller of a failed call whether to retry, whether the call took effect, and how to repair the cause. The
//! SDKs and `unibusctl` take their remedies from here.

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
            _ if self.doubts_ephemeral_message() => Retry::Never,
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
        self.find_remedy().map(|remedy| remedy.of_call)
    }

    /// Returns the same advice as [`remedy`](Self::remedy), with the commands of `unibusctl` that carry it out.
    pub(crate) fn command_remedy(&self) -> Option<&'static str> {
        self.find_remedy().map(|remedy| remedy.of_command)
    }

    fn find_remedy(&self) -> Option<Remedy> {
        // The message names the missing certificate, and who can sign it.
        if self.has(Reason::NotCertified) {
            return None;
        }
        if let Some(refusal) = self.refusal() {
            return Some(for_both(remedy_of_refusal(refusal)));
        }
        Some(match (self.situation, self.retry()) {
            _ if self.has(Reason::WorkerGoesOn) => return None,
            _ if self.has(Reason::WasEncrypted) => {
                for_both("first ask an admin of the earlier room whether the new one is genuine")
            }
            _ if self.has(Reason::SourceConsumed) => for_each(
                "open the source again, and pass the new one",
                "run the command again, and give it its input from the start",
            ),
            _ if self.has(Reason::MessageLost) => {
                for_both("drop the answer, or publish it as a message that is no reply")
            }
            _ if self.doubts_ephemeral_message() => {
                for_both("subscribers may have received it, so publish it again only if they tolerate a repeat")
            }
            (Situation::WrongTime, _) => for_both(
                "set the clock of this machine; if the clock is correct, the nodes' certificates have expired, and an \
                 operator must renew them",
            ),
            _ if self.has(Reason::UnknownAuthority) => for_each(
                "if the cluster's certificate authority was replaced, update a bundle with `unibusctl service refresh \
                 FILE` or name the new client-ca.crt in UNIBUS_CA_FILE, and restart the program",
                CHECK_PROFILE,
            ),
            (Situation::OtherServer, _) => {
                for_each("check the addresses of the nodes and the certificate authority", CHECK_PROFILE)
            }
            (Situation::KeyStore, _) => for_both(match self.last_code() {
                ErrorCode::Overloaded => "the key store is intact; resume or end the program that holds it, then retry",
                ErrorCode::VersionSkew => "the key store is intact; use the newest version that has run on this device",
                _ => "check that the directory of the key store is writable and that its disk has free space",
            }),
            (Situation::Plain, Retry::SameId) => for_each(
                "check whether the call took effect before you repeat it",
                "check whether the change took effect before you run the command again; `unibusctl status` shows what \
                 the cluster is waiting for",
            ),
            // The usual remedy of this code is for damaged files.
            _ if self.code == ErrorCode::Corrupt && self.has(Reason::NodeLies) => {
                for_both("ask an admin whether the cluster was restored; if it was not, distrust that node")
            }
            _ if self.has(Reason::TooManyConnections) => for_both(
                "raise `limits.user_connections` in the nodes' configuration, or run fewer processes as this user",
            ),
            _ if self.has(Reason::RoomFull) => for_each(
                "retry once the room has space, or after its quota or limit was raised",
                "`unibusctl room info ROOM` shows the size, the limits and the quota; raise a work queue's limit with \
                 `unibusctl room update`, and a quota with: unibusctl policy quota ROOM --room-bytes SIZE",
            ),
            _ => return remedy_of_code(self.code),
        })
    }
}

/// One piece of advice, in the words for each of its two readers.
struct Remedy {
    /// The words for the user of a program that has called an SDK.
    of_call: &'static str,
    /// The words for the user of `unibusctl`.
    of_command: &'static str,
}

fn for_each(of_call: &'static str, of_command: &'static str) -> Remedy {
    Remedy { of_call, of_command }
}

fn for_both(advice: &'static str) -> Remedy {
    for_each(advice, advice)
}

const CHECK_PROFILE: &str = "unibusctl profile show lists the addresses and the certificate authority (ca) in use; \
                             change them with unibusctl profile add";

fn remedy_of_refusal(refusal: Refusal) -> &'static str {
    match refusal {
        Refusal::KeyPending => {
            "the key may still come, so read the message again later; a message from a client older than 0.2 or in a \
             forward-secret room needs a lasting key store, so upgrade that sender or set UNIBUS_KEY_STORE to a \
             directory that outlives the program; `unibusctl explain ROOM SEQUENCE` names the cause"
        }
        Refusal::NotShared => {
            "waiting does not help; skip the message, or ask an admin of the room to run `unibusctl room member share \
             ROOM USER --all-history`, which works unless the room is forward-secret"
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

fn remedy_of_code(code: ErrorCode) -> Option<Remedy> {
    Some(match code {
        ErrorCode::Unauthenticated => for_each(
            "check which identity signs in, and ask an admin whether that user is active",
            "`unibusctl profile show` shows which identity you sign in with; an admin can check with `unibusctl user \
             list` whether that user is active",
        ),
        ErrorCode::Forbidden => for_each(
            "ask an admin of the room or of the cluster for the permission",
            "`unibusctl profile show` shows which user you sign in as; ask an admin of the room (`room member role`) \
             or of the cluster (`user role`, `user reinstate`) for the permission",
        ),
        ErrorCode::RoomNotFound => for_each(
            "check the subject, or ask an admin of the room to add this user",
            "unibusctl room list shows the rooms that you may read; an admin of the room can add you with: unibusctl \
             room member add ROOM USER",
        ),
        ErrorCode::UserNotFound => for_each("check the handle, or ask an admin to add the user", "unibusctl user list"),
        ErrorCode::ConsumerNotFound => {
            for_each("check the name, or create the consumer", "unibusctl consumer list SUBJECT")
        }
        ErrorCode::DeviceNotFound => for_each(
            "list the user's devices on another device of the same user",
            "to list the devices, run `unibusctl device list` on another device of the same user",
        ),
        // The last two codes get here only if no attempt of the call was sent.
        ErrorCode::NoLeader | ErrorCode::NotLeader | ErrorCode::OutcomeUnknown | ErrorCode::Internal => for_each(
            "retry once a majority of the nodes is running and connected",
            "unibusctl status shows what the cluster is waiting for; once that is resolved, run the same command again",
        ),
        ErrorCode::Unreachable => for_each(
            "check that the nodes are running, and that their addresses are correct",
            "unibusctl profile show lists the addresses that were tried: are these nodes running? A profile may name \
             several",
        ),
        // A node that was removed answers with this code for ever.
        ErrorCode::Draining => for_each(
            "connect to another node; waiting helps only if this node is restarting or catching up",
            "use another node (`unibusctl profile show` lists the addresses in use, and --node chooses one); waiting \
             helps only if this node is restarting or catching up",
        ),
        ErrorCode::Overloaded | ErrorCode::RateLimited => {
            for_each("wait a moment, then retry", "wait a moment, then run the same command again")
        }
        ErrorCode::NoReplier => for_each(
            "start a service in the room, or retry once it runs",
            "start a replier with: unibusctl reply ROOM -- COMMAND",
        ),
        ErrorCode::DiskFull => for_each(
            "free space on the node's disk or enlarge it, then retry",
            "free space on the disk named above or enlarge it, then run the same command again",
        ),
        ErrorCode::OutOfRange => for_each(
            "start at a sequence between the room's floor and head",
            "unibusctl room info ROOM shows the lowest and the highest sequence",
        ),
        ErrorCode::SequenceMismatch => for_each(
            "another change was made at the same time; retry",
            "another change was made at the same time; run the same command again",
        ),
        ErrorCode::Corrupt => for_each(
            "ask an operator to check the nodes; a node's log names a damaged file and its offset",
            "if a node has damaged data, unibusctl status names it, and its log gives the file and the offset",
        ),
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
        assert!(remedy.contains("again later") && remedy.contains("UNIBUS_KEY_STORE"), "{remedy}");
        assert!(unreadable(Refusal::NotShared).remedy().is_some_and(|remedy| remedy.contains("room member share")));
        let forged = unreadable(Refusal::Forged);
        assert_eq!((forged.code, forged.retry()), (ErrorCode::Corrupt, Retry::Never));
        assert_eq!(Error::new(ErrorCode::Corrupt, "block 7 [FORGED]").refusal(), None);
    }

    #[test]
    fn no_id_is_advised_for_an_ephemeral_room() {
        let lost = Error::outcome_unknown("the node does not answer").of_ephemeral_message();
        assert_eq!((lost.retry(), lost.happened()), (Retry::Never, Outcome::Unknown));
        assert!(lost.remedy().is_some_and(|remedy| remedy.contains("tolerate a repeat")));
        assert_eq!(Error::new(ErrorCode::NoLeader, "no lease").of_ephemeral_message().retry(), Retry::Safe);
    }

    #[test]
    fn the_remedy_for_a_removed_node_is_another_node() {
        let error = Error::new(ErrorCode::Draining, "n2 (node 2) was removed from the cluster");
        for remedy in [error.remedy(), error.command_remedy()] {
            assert!(remedy.is_some_and(|remedy| remedy.contains("another node")), "{remedy:?}");
        }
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
