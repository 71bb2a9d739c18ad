//! Letters, the way in which keys reach readers in forward-secret rooms: each device gets its own Olm message, which
//! nodes delete once it is read.

pub(crate) mod history;
pub(crate) mod olm;
pub(crate) mod publishing;
mod questions;
mod receiving;
mod sessions;
mod sharing;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use unibus_proto::id::RoomId;

use self::publishing::ReadersCheck;
use self::receiving::MissingKey;
use crate::Client;
use crate::e2e::backup::room_keys::RoomKeyBackup;
use crate::trust::verifier::Verifier;

/// The in-memory state of letters for one reader or publisher. The ratchets are in the key store, which all programs of
/// the device share.
pub(crate) struct Letters {
    client: Client,
    verifier: Verifier,
    backup: Arc<RoomKeyBackup>,
    /// True once the nodes hold one-time keys from this key store, so that other devices can send it session keys.
    can_receive_letters: bool,
    /// True once this value has made its one attempt to publish one-time keys for rooms with keyrings.
    has_offered_keys: bool,
    /// The last time at which the mailbox was found empty, by a node's clock, in milliseconds since the Unix epoch.
    letters_read_ms: u64,
    /// The monotonic time at which the mailbox was last checked for key requests.
    mailbox_checked_at: Option<Duration>,
    /// True if the key store had unanswered key requests when it was last read.
    has_key_requests: bool,
    /// The sessions whose key was missing at the last lookup, by session id.
    missing_keys: BTreeMap<Vec<u8>, MissingKey>,
    reader_checks: BTreeMap<RoomId, ReadersCheck>,
    /// For each room, the session id and the index of the last message that this program encrypted.
    last_sealed: BTreeMap<RoomId, (String, u32)>,
    /// For each room, the session id, index and sequence of this program's last stored message, and the monotonic time
    /// at which its publish began.
    last_stored: BTreeMap<RoomId, (String, u32, u64, Duration)>,
    /// The rooms for which this program has checked that the key store was not rolled back, by comparing the stored
    /// encryption session with this device's last message on the nodes.
    rollback_checked_rooms: BTreeSet<RoomId>,
    /// True if an outbound session was begun whose key is not in the key backup yet.
    has_new_keys: bool,
}

impl Letters {
    pub fn new(verifier: Verifier, backup: Arc<RoomKeyBackup>) -> Self {
        Self {
            client: verifier.client().clone(),
            verifier,
            backup,
            can_receive_letters: false,
            has_offered_keys: false,
            letters_read_ms: 0,
            mailbox_checked_at: None,
            has_key_requests: false,
            missing_keys: BTreeMap::new(),
            reader_checks: BTreeMap::new(),
            last_sealed: BTreeMap::new(),
            last_stored: BTreeMap::new(),
            rollback_checked_rooms: BTreeSet::new(),
            has_new_keys: false,
        }
    }
}
