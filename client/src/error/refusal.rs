//! Reasons why a message of an encrypted room is not shown.

use std::fmt;

/// The reason why a message of an encrypted room is not shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// It is not sealed, though the room is encrypted.
    NotEncrypted,
    /// The key has not arrived: the message was sealed before its sender knew this device, or the key is still on its
    /// way.
    KeyPending,
    /// Its sender was asked for the key and answered that this device may not have it or was sent it before, or that it
    /// is lost.
    Withheld,
    /// The session belongs to another room, user, device or key generation than nodes say.
    BadCert,
    /// Its sender was not a member with the right to publish when it was stored.
    GhostSender,
    /// Its sender had seen a change of members, or an earlier message of their own, that nodes hide from this device
    /// or show at another place.
    Forked,
    /// Its signature or authentication code does not match: it was altered.
    Forged,
    /// Its content names another room, sender or headers than nodes show around it.
    Misbound,
    /// It was shown at another place before.
    Replay,
    /// Two messages have the same index: its sender's store was set back, or copied by somebody else.
    Rollback,
    /// It belongs to an ephemeral room and is too old to be shown: sealed minutes ago, or before the members changed.
    Stale,
}

/// The prospect that an unreadable message becomes readable. A worker does not count work that it cannot read as
/// failed: it returns it, for later or for another device, and sets aside only what stays unreadable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outlook {
    /// This device can read it once the key arrives, which it still may.
    Later,
    /// This device does not get the key; another one of the user may have it.
    Elsewhere,
    /// No device accepts it.
    Never,
}

impl Refusal {
    /// The prospect that the message becomes readable.
    pub fn outlook(self) -> Outlook {
        match self {
            Self::KeyPending => Outlook::Later,
            Self::Withheld => Outlook::Elsewhere,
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

    /// The name in UPPER_SNAKE.
    #[doc(hidden)]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NotEncrypted => "NOT_ENCRYPTED",
            Self::KeyPending => "KEY_PENDING",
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
