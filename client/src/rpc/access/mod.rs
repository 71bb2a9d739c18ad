//! The cluster's access log on a device: the signed chain of all changes of users, grants, devices and invitations.
//!
//! [`AccessLog`] decides what the entries mean. This module fetches them, holds the nodes to the head that the device
//! has seen before, and appends to the log. Answers about rosters and rooms carry the nodes' head, so a program reads on
//! only when there is news.

mod appending;
mod migration;
pub(crate) mod pin;
mod reading;
mod standing;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use unibus_trust::access::{AccessLog, Head};

pub(crate) use self::appending::{Plan, keeping_rooms, user_change};
use self::pin::AccessPin;

/// The state of the access log that all handles of a client share.
#[derive(Default)]
struct KnownAccess {
    verified: parking_lot::Mutex<Verified>,
    /// Held while the log is extended, so that concurrent tasks fetch and verify each page once.
    reading: futures::lock::Mutex<()>,
    /// Held from planning a change until it is stored, so that the tasks of one client do not compete for a height.
    appending: futures::lock::Mutex<()>,
    /// True once the client has tried by itself to begin the log from old certificates.
    has_tried_migration: AtomicBool,
}

#[derive(Clone, Default)]
struct Verified {
    /// `None` until the first read, and while the cluster has no log.
    log: Option<Arc<AccessLog>>,
    pin: AccessPin,
    /// The head in the last answer that made the client read on. It need not be the log's: a node may lag, or hold
    /// entries after a takeover.
    noticed: Option<Head>,
}
