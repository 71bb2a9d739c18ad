//! The reasons why a device cannot decrypt a message, or does not trust it.

use std::fmt;

/// The reason why this device cannot decrypt a message, or does not trust it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// The message is not encrypted, although its room is.
    NotEncrypted,
    /// This device does not have the key: the message was encrypted before its sender knew this device, or the key is
    /// still on its way.
    KeyPending,
    /// The message is from outside this user's membership, and the room does not share it. No key is on its way, so
    /// waiting does not help. Only an admin of the room can decide to give the key.
    NotShared,
    /// This device asked the sender for the message's key, and the sender refused. Either this device is not entitled
    /// to the key, or it was sent the key before, or the sender has lost the key.
    Withheld,
    /// The message's encryption session was certified for another room, user, device or key generation than the nodes
    /// report.
    BadCert,
    /// The sender was not a member with the right to publish when the message was stored.
    GhostSender,
    /// The sender saw a different history of the room: the nodes hide a membership change or an earlier message of that
    /// sender from this device, or show it at another sequence.
    Forked,
    /// The message was altered: its signature or authentication code does not match.
    Forged,
    /// The room, sender or headers that the nodes report differ from those that were encrypted with the message.
    Misbound,
    /// The message is a replay: this device has already seen it at another sequence.
    Replay,
    /// Two different messages have the same index in one encryption session: the sender's key store was rolled back or
    /// copied.
    Rollback,
    /// The message belongs to an ephemeral room and is too old: it was encrypted minutes ago, or before the members
    /// changed.
    Stale,
}

/// Whether an unreadable message can still become readable.
///
/// A worker does not count an unreadable job as failed. It returns the job, for later or for another device, and sets
/// aside only jobs that stay unreadable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outlook {
    /// This device can read the message once the key arrives, which may still happen.
    Later,
    /// This device will not get the key by waiting, but another device or another member may have it.
    Elsewhere,
    /// No device accepts the message.
    Never,
}

impl Refusal {
    /// Returns whether the message can still become readable, and on which device.
    pub fn outlook(self) -> Outlook {
        match self {
            Self::KeyPending => Outlook::Later,
            Self::NotShared | Self::Withheld => Outlook::Elsewhere,
            Self::NotEncrypted
            | Self::BadCert
            | Self::GhostSender
            | Self::Forked
            | Self::Forged
            | Self::Misbound
            | Self::Replay
            | Self::Rollback
            | Self::Stale => Outlook::Never,
        }
    }

    /// Returns the variant's name in upper snake case, such as `KEY_PENDING`.
    #[doc(hidden)]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NotEncrypted => "NOT_ENCRYPTED",
            Self::KeyPending => "KEY_PENDING",
            Self::NotShared => "NOT_SHARED",
            Self::Withheld => "WITHHELD",
            Self::BadCert => "BAD_CERT",
            Self::GhostSender => "GHOST_SENDER",
            Self::Forked => "FORKED",
            Self::Forged => "FORGED",
            Self::Misbound => "MISBOUND",
            Self::Replay => "REPLAY",
            Self::Rollback => "ROLLBACK",
            Self::Stale => "STALE",
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotEncrypted => "it is not encrypted, though the room is",
            Self::KeyPending => "its sender has not given this device the key",
            Self::NotShared => "it was published while this user was not a member, and the room does not share it",
            Self::Withheld => "its sender has refused to give this device the key, or has lost the key",
            Self::BadCert => "its key belongs to another sender or another room",
            Self::GhostSender => "its sender was not allowed to publish in the room",
            Self::Forked => "its sender was shown a different history of the room",
            Self::Forged => "it was altered",
            Self::Misbound => "its room, sender or headers differ from those that were encrypted with it",
            Self::Replay => "it is a replay of a message that was seen at another position",
            Self::Rollback => "its sender's keys were copied or set back to an earlier state",
            Self::Stale => {
                "it is stale: it was encrypted minutes ago by its sender's clock, or before the members changed"
            }
        })
    }
}
