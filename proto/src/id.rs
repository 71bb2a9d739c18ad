//! Identifiers. Each kind has its own type, so that a room id cannot be passed where a device id is expected.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use sha2::{Digest, Sha256};

use crate::limits::HANDLE_BYTES_MAX;

/// A value that is not a valid identifier.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what}: found {found}, expected {expected}")]
pub struct InvalidId {
    /// The kind of identifier.
    pub what: &'static str,
    /// The given value.
    pub found: String,
    /// Description of the allowed values.
    pub expected: &'static str,
}

/// The id of a node. Ids are never reused, and 0 stands for no node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl From<u64> for NodeId {
    fn from(id: u64) -> Self {
        Self(id)
    }
}

/// The id of a Raft group. Group 0 stores the cluster's metadata, and the shards are numbered from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u32);

impl GroupId {
    /// The meta group, which stores the users, the nodes and the room directory.
    pub const META: Self = Self(0);

    /// Returns whether this is the Raft group that stores the cluster's metadata, and not a shard.
    pub fn is_meta(self) -> bool {
        self == Self::META
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_meta() { f.write_str("meta") } else { write!(f, "s{}", self.0) }
    }
}

macro_rules! bytes_id {
    ($(#[$doc:meta])* $name:ident, $len:literal, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub [u8; $len]);

        impl $name {
            /// Parses the id from a `bytes` field of a protobuf message. Fails if the length is wrong.
            pub fn from_bytes(bytes: &[u8]) -> Result<Self, InvalidId> {
                bytes.try_into().map(Self).map_err(|_| InvalidId {
                    what: $what,
                    found: format!("{} bytes", bytes.len()),
                    expected: concat!(stringify!($len), " bytes"),
                })
            }

            /// Returns the id as the value of a `bytes` field of a protobuf message.
            pub fn to_bytes(self) -> Bytes {
                Bytes::copy_from_slice(&self.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = InvalidId;

            fn from_str(text: &str) -> Result<Self, InvalidId> {
                let invalid = || InvalidId {
                    what: $what,
                    found: text.chars().take(80).collect(),
                    expected: concat!("twice ", stringify!($len), " hexadecimal digits"),
                };
                // `from_str_radix` would accept a sign.
                if text.len() != 2 * $len || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                    return Err(invalid());
                }
                let mut id = [0; $len];
                for (byte, at) in id.iter_mut().zip((0..).step_by(2)) {
                    *byte = u8::from_str_radix(&text[at..at + 2], 16).map_err(|_| invalid())?;
                }
                Ok(Self(id))
            }
        }
    };
}

bytes_id!(
    /// The id of a cluster. Every signature covers it.
    ClusterId, 16, "cluster id"
);
bytes_id!(
    /// The random id that a node generated for its data directory. A replacement disk gets a different id.
    DirectoryId, 16, "directory id"
);
bytes_id!(
    /// The id of a room, which the room's creator generates.
    RoomId, 16, "room id"
);
bytes_id!(
    /// The id of a device: the first 16 bytes of SHA-256(ed25519 key || curve25519 key).
    DeviceId, 16, "device id"
);
bytes_id!(
    /// The id of a producer of messages. It is either random or the hash of a name.
    ProducerId, 8, "producer id"
);
bytes_id!(
    /// The id of a request that changes state, by which the cluster recognises a retry.
    RequestId, 16, "request id"
);
bytes_id!(
    /// The id of a sender of [requests](crate::request). It forms the first half of each of that sender's request ids.
    RequesterId, 8, "requester id"
);

impl DeviceId {
    /// Computes a device's id from its two public keys.
    pub fn of_keys(ed25519: &[u8; 32], curve25519: &[u8; 32]) -> Self {
        let hash = Sha256::new().chain_update(ed25519).chain_update(curve25519).finalize();
        let mut id = [0; 16];
        id.copy_from_slice(&hash[..16]);
        Self(id)
    }
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        ///
        /// It has 1 to 64 characters from `a-z 0-9 . _ -`, and starts with a letter or digit.
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Box<str>);

        impl $name {
            /// Returns the name as a string.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = InvalidId;

            fn from_str(text: &str) -> Result<Self, InvalidId> {
                check_name($what, text).map(|()| Self(text.into()))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

name!(
    /// A user's unique name.
    Handle, "handle"
);
name!(
    /// The name of a consumer, unique among those that a user has in a room.
    ConsumerName, "consumer name"
);

fn check_name(what: &'static str, text: &str) -> Result<(), InvalidId> {
    let word = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let starts = text.chars().next().is_some_and(word);
    let rest = text.chars().all(|c| word(c) || matches!(c, '.' | '_' | '-'));
    if starts && rest && text.len() <= HANDLE_BYTES_MAX {
        return Ok(());
    }
    Err(InvalidId {
        what,
        found: format!("{:?}", text.chars().take(80).collect::<String>()),
        expected: "1 to 64 of a-z 0-9 . _ -, starting with a letter or digit",
    })
}
