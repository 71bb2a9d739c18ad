//! The causes of errors that share a code. Each has a name for programs, and a phrase that its messages contain.
//!
//! Neither ever changes: released clients match the phrases, and so do readers of what has no field for a name, such as
//! a replicated `Reject` or the SDK's `Error`. A writer takes the phrase from `phrase`, and may reword the rest of its
//! sentence. `client/go/internal/fault/cause.go` has the rows that the Go SDK needs.

/// The key of a cause's name in the metadata of an `ErrorInfo`.
pub const METADATA_KEY: &str = "cause";

macro_rules! reasons {
    ($($(#[doc = $doc:literal])* $variant:ident = $name:ident, $phrase:literal;)*) => {
        /// A cause that the code of an error does not tell. Ask for it with the SDK's `Error::has`.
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
    /// An upload has failed after it took bytes from a source that it cannot rewind.
    SourceConsumed = SOURCE_CONSUMED,
        "; the source is consumed, so repeating the call with it would store a truncated file";
    /// A reply refers to a message that a restore has lost.
    MessageLost = MESSAGE_LOST, ", so that sequence may name another message now";
    /// A node's answer contradicts a signature, a pin or the trust file.
    NodeLies = NODE_LIES, "a node lies";
    /// The cluster's policy allows no plaintext room.
    PlaintextForbidden = PLAINTEXT_FORBIDDEN, "policy forbids plaintext";
    /// The user has not accepted the invitation that this device made.
    InvitationPending = INVITATION_PENDING, "has not accepted the invitation";
    /// Clients of version 0.1 could no longer use the room.
    LocksOutOldClients = LOCKS_OUT_OLD_CLIENTS, "clients of version 0.1";
    /// The room has consumers, whose workers would take a request for a job.
    RoomHasConsumers = ROOM_HAS_CONSUMERS, "would receive the request and the reply";
    /// The room has reached its quota. The code is `DISK_FULL`, although the disks have space.
    RoomFull = ROOM_FULL, "no space left in its quota";
    /// The user has created as many rooms as the quota allows.
    TooManyRooms = TOO_MANY_ROOMS, "the quota for each user is";
    /// A file exceeds the quota of its room, even if the room is empty.
    FileTooLarge = FILE_TOO_LARGE, "it is too large for";
    /// The last attempt has failed, but an earlier one got no answer and may have taken effect.
    AnswerLost = ANSWER_LOST, "an earlier attempt got no answer";
    /// A worker warns of jobs that no handler gets, and goes on. The message includes the remedy.
    WorkerGoesOn = WORKER_GOES_ON, "; the worker goes on";
    /// A plaintext room has the subject of an encrypted one that this device knew. The message includes the remedy.
    WasEncrypted = WAS_ENCRYPTED, "this device knew the subject as encrypted";
    /// A key or a right is not certified under the root of these credentials. The message includes the remedy.
    NotCertified = NOT_CERTIFIED, "lacks a certificate";
    /// A node's certificate is from another certificate authority than those in the credentials.
    UnknownAuthority = UNKNOWN_AUTHORITY,
        "its certificate is not from the certificate authority that this client trusts; use this cluster's client CA \
         certificate";
    /// The user has as many connections to the node as it allows.
    TooManyConnections = TOO_MANY_CONNECTIONS, "connections to this node, which is the limit per user";
}

impl Reason {
    /// The causes that nodes report. Clients detect the others themselves.
    #[doc(hidden)]
    pub const OF_NODES: [Self; 4] =
        [Self::PlaintextForbidden, Self::RoomFull, Self::TooManyRooms, Self::TooManyConnections];

    /// Returns the cause with this name, or `None` for one that this version does not know.
    #[doc(hidden)]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|reason| reason.name() == name)
    }

    /// Returns whether the message of an error gives this reason, also after context was added to it. Quoted text is
    /// a user's input, and does not count.
    #[doc(hidden)]
    pub fn is_in(self, message: &str) -> bool {
        without_quotes(message).contains(self.phrase())
    }
}

impl crate::v1::Reject {
    /// The cause of the refusal. A replicated reply must be the same in all versions, so it has only the phrase.
    #[doc(hidden)]
    pub fn reason(&self) -> Option<Reason> {
        Reason::OF_NODES.into_iter().find(|reason| reason.is_in(&self.message))
    }
}

/// The frozen words by which the SDK tells refused credentials from a missing right, which has the same code.
#[doc(hidden)]
pub mod credentials {
    use std::fmt::Display;

    /// Begins the refusal of a sign-in.
    pub const SIGN_IN: &str = "sign-in:";
    /// Begins the refusal of a device that is not live. The id of the device follows.
    pub const SIGN_IN_DEVICE: &str = "sign-in: device";
    /// Ends the refusal of a device that was retired or revoked.
    pub const DEVICE_ENDED: &str = "; use another device";

    /// Says that the caller is revoked.
    pub fn user_revoked(user: impl Display) -> String {
        format!("user {user} is revoked")
    }
}

/// Removes the strings that `{:?}` has quoted. A quotation mark that is never closed begins no string.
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
    use crate::signed::sha256;

    /// Append new causes to the table. A changed digest means that released clients no longer recognise a cause.
    #[test]
    fn released_names_and_phrases_never_change() {
        let rows: Vec<_> = Reason::ALL[..16].iter().map(|it| format!("{} {}", it.name(), it.phrase())).collect();
        assert_eq!(sha256(rows.join("\n").as_bytes())[..4], [0x4f, 0xe7, 0x45, 0x7a], "{rows:#?}");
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
