//! Causes that distinguish errors with the same code. Each cause has a name for programs, and a phrase for people.
//!
//! Names never change, and neither do the phrases of the causes that nodes report: a replicated `Reject` has no field
//! for the name, and the clients of 0.4.0 match them. `client/go/internal/fault/cause.go` repeats the causes that the Go
//! SDK needs.

/// The key of a cause's name in the metadata of an `ErrorInfo`.
pub const METADATA_KEY: &str = "cause";

macro_rules! reasons {
    ($($(#[doc = $doc:literal])* $variant:ident = $name:ident, $phrase:literal;)*) => {
        /// A cause of an error that is more specific than the error's code. Test for it with the SDK's `Error::has`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Reason { $($(#[doc = $doc])* $variant,)* }

        /// The phrase of each cause, under the name of that cause.
        #[doc(hidden)]
        pub mod phrase {
            $(pub const $name: &str = $phrase;)*
        }

        impl Reason {
            /// All causes.
            #[doc(hidden)]
            pub const ALL: &'static [Self] = &[$(Self::$variant,)*];

            /// The name in UPPER_SNAKE, as nodes send it.
            #[doc(hidden)]
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => stringify!($name),)* }
            }

            /// The words that every message with this cause contains.
            #[doc(hidden)]
            pub fn phrase(self) -> &'static str {
                match self { $(Self::$variant => phrase::$name,)* }
            }

            /// The meaning of the cause, in a sentence or two.
            #[doc(hidden)]
            pub fn meaning(self) -> &'static str {
                match self { $(Self::$variant => concat!($($doc),*).trim_ascii(),)* }
            }
        }
    };
}

reasons! {
    /// An upload failed after it had read from a source that cannot be rewound.
    SourceConsumed = SOURCE_CONSUMED,
        "; the source is consumed, so repeating the call with it would store a truncated file";
    /// A reply refers to a message that a restore has lost.
    MessageLost = MESSAGE_LOST, ", so that sequence may name another message now";
    /// A node's answer contradicts a signature, a pin or the trust file.
    NodeLies = NODE_LIES, "a node lies";
    /// The cluster's policy allows no plaintext room.
    PlaintextForbidden = PLAINTEXT_FORBIDDEN, "policy forbids plaintext";
    /// The invited user has not yet accepted the invitation that this device created.
    InvitationPending = INVITATION_PENDING, "has not accepted the invitation";
    /// The room has consumers, whose workers would mistake a request for a job.
    RoomHasConsumers = ROOM_HAS_CONSUMERS, "would receive the request and the reply";
    /// The room has reached its quota, or a work queue its limit. The code is `DISK_FULL`, although the disks have space.
    RoomFull = ROOM_FULL, "no space left in its quota";
    /// The user has created as many rooms as the quota allows.
    TooManyRooms = TOO_MANY_ROOMS, "the quota for each user is";
    /// The room remembers as many message ids as it can, and refuses new ones. A shorter id window makes space.
    TooManyIds = TOO_MANY_IDS, "remembers the maximum number of message ids";
    /// A file exceeds the quota of its room, even if the room is empty.
    FileTooLarge = FILE_TOO_LARGE, "it is too large for";
    /// The last attempt has failed, but an earlier one got no answer and may have taken effect.
    AnswerLost = ANSWER_LOST, "an earlier attempt got no answer";
    /// A warning from a worker about jobs that reach no handler; the worker keeps running. The message includes the
    /// remedy.
    WorkerGoesOn = WORKER_GOES_ON, "; the worker goes on";
    /// The room is plaintext, but this device knew a room with the same subject as encrypted. The message includes the
    /// remedy.
    WasEncrypted = WAS_ENCRYPTED, "this device knew the subject as encrypted";
    /// A user key or a right has no certificate under the root of trust of these credentials. The message includes the
    /// remedy.
    NotCertified = NOT_CERTIFIED, "lacks a certificate";
    /// A node's TLS certificate was not issued by any certificate authority in the credentials.
    UnknownAuthority = UNKNOWN_AUTHORITY,
        "its certificate is not from the certificate authority that this client trusts; use this cluster's client CA \
         certificate";
    /// The user has reached the node's limit of connections per user.
    TooManyConnections = TOO_MANY_CONNECTIONS, "connections to this node, which is the limit per user";
    /// An upload cannot go on, because some of its parts were deleted.
    PartsLost = PARTS_LOST, "the room no longer has all its parts";
    /// The message id was already used for different content. The phrase is the remedy, which a front end replaces with
    /// its own spelling.
    OtherContent = OTHER_CONTENT,
        "; use another id, or keep_first (keepFirst in TypeScript) if a repeat may differ and the first one should count";
    /// The cluster was restored or recovered, and serves nobody until its operator opens it with `unibusctl trust open`.
    Closed = CLOSED, "the cluster is closed after a restore";
}

impl Reason {
    /// The causes that nodes report. Clients detect the others themselves.
    #[doc(hidden)]
    pub const OF_NODES: [Self; 6] = [
        Self::PlaintextForbidden,
        Self::RoomFull,
        Self::TooManyRooms,
        Self::TooManyIds,
        Self::TooManyConnections,
        Self::Closed,
    ];

    /// Returns the cause with this name, or `None` for one that this version does not know.
    #[doc(hidden)]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|reason| reason.name() == name)
    }

    /// Returns whether an error message contains this cause's phrase, even if context was added around it. Text in
    /// quotes is user input, and is ignored.
    #[doc(hidden)]
    pub fn is_in(self, message: &str) -> bool {
        without_quotes(message).contains(self.phrase())
    }
}

/// A set of causes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct Reasons(u32);

impl Reasons {
    /// Returns this set with `reason`.
    #[must_use]
    pub fn with(self, reason: Reason) -> Self {
        Self(self.0 | 1 << reason as u32)
    }

    /// Returns this set without `reason`.
    #[must_use]
    pub fn without(self, reason: Reason) -> Self {
        Self(self.0 & !(1 << reason as u32))
    }

    /// Returns whether `reason` is in the set.
    pub fn has(self, reason: Reason) -> bool {
        self.with(reason) == self
    }
}

impl crate::v1::Reject {
    /// Returns the cause of the rejection, found by its phrase in the message. A replicated reply must be identical in
    /// all versions, so it has no field for the cause.
    #[doc(hidden)]
    pub fn reason(&self) -> Option<Reason> {
        Reason::OF_NODES.into_iter().find(|reason| reason.is_in(&self.message))
    }
}

/// Phrases by which the SDK distinguishes refused credentials from a missing right, since both have the same error
/// code. They must never change.
#[doc(hidden)]
pub mod credentials {
    use std::fmt::Display;

    /// Prefix of the error message for a refused sign-in.
    pub const SIGN_IN: &str = "sign-in:";
    /// Prefix of the error message for a device that is not active. The device's id follows.
    pub const SIGN_IN_DEVICE: &str = "sign-in: device";
    /// Suffix of the error message for a device that was retired or revoked.
    pub const DEVICE_ENDED: &str = "; use another device";

    /// Builds the error message for a revoked user.
    pub fn user_revoked(user: impl Display) -> String {
        format!("user {user} is revoked")
    }
}

/// Removes from `message` every string in double quotes, as `{:?}` formats them. Text after a quotation mark that is
/// never closed is kept.
#[doc(hidden)]
pub fn without_quotes(message: &str) -> String {
    let mut kept = String::new();
    let mut opened_at = None;
    let mut characters = message.chars();
    while let Some(character) = characters.next() {
        match (character, opened_at) {
            ('"', None) => opened_at = Some(kept.len()),
            ('"', Some(length)) => {
                kept.truncate(length);
                opened_at = None;
            }
            ('\\', Some(_)) => kept.extend(characters.next()),
            _ => kept.push(character),
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These phrases are in replicated replies, where any change would make the replicas of two versions differ.
    #[test]
    fn the_phrases_of_the_nodes_never_change() {
        let of_nodes = Reason::OF_NODES.into_iter().chain([Reason::PartsLost]);
        let expected = [
            "PLAINTEXT_FORBIDDEN policy forbids plaintext",
            "ROOM_FULL no space left in its quota",
            "TOO_MANY_ROOMS the quota for each user is",
            "TOO_MANY_IDS remembers the maximum number of message ids",
            "TOO_MANY_CONNECTIONS connections to this node, which is the limit per user",
            "CLOSED the cluster is closed after a restore",
            "PARTS_LOST the room no longer has all its parts",
        ];
        assert_eq!(of_nodes.map(|it| format!("{} {}", it.name(), it.phrase())).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_name_and_a_phrase_each_give_one_cause() {
        for &reason in Reason::ALL {
            assert_eq!(Reason::from_name(reason.name()), Some(reason));
            let found: Vec<_> = Reason::ALL.iter().copied().filter(|other| other.is_in(reason.phrase())).collect();
            assert_eq!(found, [reason]);
        }
        assert_eq!(Reason::from_name("SOMETHING_NEW"), None);
    }

    #[test]
    fn quoted_input_gives_no_reason() {
        for input in ["a node lies", "\"a node lies\"", "\\\" a node lies"] {
            assert!(!Reason::NodeLies.is_in(&format!("file {input:?}: damaged")), "{input}");
            assert!(Reason::NodeLies.is_in(&format!("file {input:?}: a node lies")), "{input}");
        }
        assert!(Reason::NodeLies.is_in("a 3.5\" disk: a node lies"));
    }
}
