//! The feature levels that nodes and clients compare.
//!
//! An older node would refuse or misread a newer command in its log. A feature therefore stays off until the cluster
//! reaches the feature's level, which happens once every node supports that level. Only the state machine knows the
//! levels below [`BASE_LEVEL`].

/// The feature level with which the log of every new cluster begins, whatever version its nodes run.
pub const FIRST_LEVEL: u32 = 1;

/// The lowest feature level at which a node serves clients. A cluster raises older data to it first.
pub const BASE_LEVEL: u32 = 14;

/// The level that a client needs to read rooms with keyrings, whose publishers sign several messages at once.
pub const CLIENT_LEVEL: u32 = 14;

/// The level that a client needs to read messages with envelopes, and that a cluster needs to store them.
pub const ENVELOPES_LEVEL: u32 = 15;

/// The newest feature level that this version knows. The SDKs need a cluster at this level.
pub const FEATURE_LEVEL: u32 = 15;
