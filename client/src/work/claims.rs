//! Keeps a worker from running a job beside its own earlier run of that job, or of another one with the same key.
//!
//! The consumer delivers such a job only after the earlier delivery is over. A handler may outlive its delivery, however,
//! because a cancellation takes time, or is ignored.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use parking_lot::Mutex;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;

use crate::Received;

/// The part of a room's jobs of which a worker runs one at a time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Key(String),
    Job(Sequence),
}

/// The jobs and keys whose handlers run in one worker. The value is true once a claim has refused another job.
#[derive(Clone, Default)]
pub(super) struct Claims(Arc<Mutex<BTreeMap<(RoomId, Scope), bool>>>);

/// Stands for a running handler. Until it is dropped, its worker starts no handler for the same job or key.
pub(super) struct Claim {
    claims: Claims,
    place: (RoomId, Scope),
}

/// The answer to a job whose claim another handler has.
pub(super) struct Conflict {
    /// True if that handler had held up no job before.
    pub is_first: bool,
}

impl Claims {
    /// Claims a job, or its key if the message has the header `key_header`.
    pub fn claim(&self, message: &Received, key_header: &str) -> Result<Claim, Conflict> {
        // The nodes, too, take the first header with the exact name, and otherwise ignore case.
        let similar = || message.headers.iter().find(|header| header.name.eq_ignore_ascii_case(key_header));
        let key = message.headers.iter().find(|header| header.name == key_header).or_else(similar);
        let key = key.filter(|_| !key_header.is_empty()).map(|header| header.value.as_str());
        let place = (message.room_id, key.map_or(Scope::Job(message.sequence), |key| Scope::Key(key.into())));
        match self.0.lock().entry(place.clone()) {
            Entry::Occupied(mut other) => return Err(Conflict { is_first: !other.insert(true) }),
            Entry::Vacant(free) => free.insert(false),
        };
        Ok(Claim { claims: self.clone(), place })
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.claims.0.lock().remove(&self.place);
    }
}
