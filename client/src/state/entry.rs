//! A key, a lock or a schedule as a program sees it.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Header, StateEntry, StateKind};

use super::{Unreadable, When};
use crate::e2e::{Refusal, ValueRank};

/// A key, a held lock or a schedule.
#[derive(Clone, PartialEq)]
pub struct Entry {
    /// The name of the key, lock or schedule.
    pub name: String,
    /// The revision of the entry's last change. For a lock, this is the fencing token.
    pub revision: u64,
    /// The user who last changed the entry.
    pub user: String,
    /// The time of the entry's last change, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The time at which a key or lock expires, or a schedule fires next, in milliseconds since the Unix epoch.
    pub due_ms: Option<u64>,
    value: Result<Bytes, Unreadable>,
    pub(super) stored: Box<StateEntry>,
}

impl Entry {
    pub(super) fn new(room: &Subject, mut stored: StateEntry, value: Result<Bytes, Refusal>) -> Self {
        stored.content.iter_mut().for_each(|content| content.body.clear());
        let unreadable =
            |refusal| Unreadable { room: room.to_string(), kind: stored.kind(), name: stored.name.clone(), refusal };
        Self {
            name: stored.name.clone(),
            revision: stored.revision,
            user: stored.user.clone(),
            time_ms: stored.time_ms,
            due_ms: Some(stored.due_ms).filter(|due_ms| *due_ms > 0),
            value: value.map_err(unreadable),
            stored: Box::new(stored),
        }
    }

    /// Converts a key, lock or schedule of a plaintext room from the form in which a backup stores it. Nothing is
    /// verified.
    #[doc(hidden)]
    pub fn of_plaintext(room: &Subject, stored: StateEntry) -> Self {
        let body = stored.content.as_ref().map(|content| content.body.clone()).unwrap_or_default();
        Self::new(room, stored, Ok(body))
    }

    /// Returns whether the entry is a key, a lock or a schedule.
    pub fn kind(&self) -> StateKind {
        self.stored.kind()
    }

    /// The value of a key or a lock, or the body of a schedule's messages.
    pub fn value(&self) -> Result<&Bytes, Unreadable> {
        self.value.as_ref().map_err(Clone::clone)
    }

    /// The time to live with which a key or a lock was written. A put that keeps the expiry leaves it unchanged.
    pub fn ttl(&self) -> Option<Duration> {
        self.stored.terms().map(|terms| Duration::from_millis(terms.ttl_ms)).filter(|ttl| !ttl.is_zero())
    }

    /// The times at which a schedule fires; `None` for a key or a lock.
    pub fn when(&self) -> Option<When> {
        self.stored.timetable().cloned().map(When)
    }

    /// The headers of a schedule's messages.
    pub fn headers(&self) -> &[Header] {
        self.stored.terms().map_or(&[], |terms| &terms.headers)
    }

    /// The number of messages that a schedule has published since it was put.
    pub fn firings(&self) -> u64 {
        self.stored.firings
    }

    /// The reason why a schedule cannot fire. See [`RoomState::resume`](super::RoomState::resume).
    pub fn suspended(&self) -> Option<&str> {
        Some(self.stored.suspended.as_str()).filter(|reason| !reason.is_empty())
    }

    pub(super) fn is_refused_as(&self, refusal: Refusal) -> bool {
        self.value.as_ref().is_err_and(|unreadable| unreadable.refusal == refusal)
    }

    pub(super) fn rank(&self) -> ValueRank {
        self.stored.content.as_ref().map(ValueRank::of).unwrap_or_default()
    }

    /// The id of the device that wrote the entry.
    pub(crate) fn device_id(&self) -> &[u8] {
        &self.stored.device_id
    }
}

/// Leaves out the value, which may be a secret.
impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entry").field("name", &self.name).field("revision", &self.revision).finish_non_exhaustive()
    }
}
