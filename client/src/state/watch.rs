//! Snapshots of entries, and the changes that follow them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use unibus_host::warning::WarningCode;
use unibus_macros::compiled_once;
use unibus_proto::limits::ROOM_STATE_ENTRIES_MAX;
use unibus_proto::v1::{ListStateRequest, StateEntry, StateKind, WatchStateRequest, WatchStateResponse};

use super::{Entry, RoomState, StateError};
use crate::e2e::{Refusal, ValueRank};
use crate::transport::warnings;
use crate::{Error, ErrorCode};

/// Time for which one call of a watch waits for changes. It is shorter than the time after which the client gives up on
/// a silent node.
pub(super) const WATCH_WAIT: Duration = Duration::from_secs(2);
/// Pause before a watch tries again after a call has timed out in an outage.
const OUTAGE_PAUSE: Duration = Duration::from_millis(500);
/// Maximum number of attempts to read a snapshot. An attempt fails if the room drops changes faster than the pages are
/// read.
const SNAPSHOT_ATTEMPTS_MAX: u32 = 8;

/// Maximum number of missing decryption secrets (keyrings) whose arrival a watch keeps checking for. A member shares
/// all its keyrings at once, so checking a few suffices.
const MISSING_KEYRINGS_MAX: usize = 8;

/// Entries as they were at one moment.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Snapshot {
    /// The revision at which the snapshot was taken. [`Watch::after`] continues from it.
    pub revision: u64,
    /// The entries in ascending order of name, including those whose values cannot be read.
    pub entries: Vec<Entry>,
}

/// An item of a watch.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Change {
    /// All entries, which replace whatever the program knew. A watch begins with a snapshot. It sends another one if it
    /// has fallen behind the changes that the room keeps, if the cluster was restored, or if values can now be read
    /// that were refused because their key was missing or because they were rolled back.
    Snapshot(Snapshot),
    /// An entry was put.
    Put(Box<Entry>),
    /// An entry was removed.
    Removed {
        /// The name of the removed entry.
        name: String,
        /// The revision of the removal.
        revision: u64,
        /// The user who removed it; `None` if it has expired, or is a schedule that has fired for the last time.
        user: Option<String>,
    },
}

impl Change {
    /// Converts a stored change that has no content into `Removed`.
    pub(super) fn removal(change: StateEntry) -> Self {
        let user = Some(change.user).filter(|user| !user.is_empty());
        Self::Removed { name: change.name, revision: change.revision, user }
    }

    /// The revision from which [`Watch::after`] continues.
    pub fn revision(&self) -> u64 {
        match self {
            Self::Snapshot(Snapshot { revision, .. }) | Self::Removed { revision, .. } => *revision,
            Self::Put(entry) => entry.revision,
        }
    }
}

/// A stream of the changes to keys, locks or schedules. It survives node failures, and sends a new snapshot if it has
/// missed changes.
pub struct Watch {
    state: RoomState,
    kind: StateKind,
    prefix: String,
    /// The position in the room's sequence of state changes up to which the watch has fetched; `None` if the watch must
    /// read a snapshot next.
    position: Option<u64>,
    fetched: VecDeque<StateEntry>,
    /// For each key, the oldest version that its next value may have. An older value is refused as a rollback.
    oldest_allowed_versions: BTreeMap<String, ValueRank>,
    /// For each decryption secret (keyring) that this device lacked, one entry that the watch delivered as unreadable
    /// for that reason.
    missing_keyrings: BTreeMap<Bytes, StateEntry>,
    /// The number of resets that the rollback protection had when `oldest_allowed_versions` was loaded from it. A
    /// program resets it in order to accept older values.
    generation: u64,
    /// True if a value was delivered as `ROLLBACK` since the last snapshot began.
    has_seen_rollback: bool,
    has_begun: bool,
}

#[compiled_once]
impl Watch {
    pub(super) fn new(state: RoomState, kind: StateKind, prefix: &str) -> Self {
        let prefix = prefix.into();
        Self {
            generation: state.inner.bases.generation(),
            has_seen_rollback: false,
            state,
            kind,
            prefix,
            position: None,
            fetched: VecDeque::new(),
            oldest_allowed_versions: BTreeMap::new(),
            missing_keyrings: BTreeMap::new(),
            has_begun: false,
        }
    }

    /// Continues after a revision that an earlier watch has reached. A snapshot comes first only if the room no longer has
    /// all changes since then.
    #[must_use]
    pub fn after(mut self, revision: u64) -> Self {
        self.position = Some(revision);
        self
    }

    /// Waits for the next item. Once the cluster has answered, the watch waits out any outage. After an error, such as a
    /// lost right to read, another call tries again at the same place.
    ///
    /// Cancel safe.
    pub async fn next(&mut self) -> Result<Change, StateError> {
        loop {
            match self.try_next_change().await {
                Ok(Some(change)) => return Ok(change),
                Ok(None) => {}
                Err(error) if error.is_transient() && self.has_begun => {
                    let message = format!("a watch of {} waits for the cluster: {error}", self.state.subject());
                    warnings::log(&WarningCode::Outage.with(message));
                    self.state.core().platform.sleep(OUTAGE_PAUSE).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn try_next_change(&mut self) -> Result<Option<Change>, Error> {
        if let Some(change) = self.fetched.front().cloned() {
            let change = self.decrypt_change(change).await?;
            self.fetched.pop_front();
            return Ok(Some(change));
        }
        let Some(position) = self.position else {
            return self.snapshot().await.map(|snapshot| Some(Change::Snapshot(snapshot)));
        };
        if self.has_received_keyring().await?
            || (self.has_seen_rollback && self.state.refresh_rollback_protection().await? > self.generation)
        {
            self.position = None;
            return Ok(None);
        }
        self.state.save_rollback_protection().await;
        let answer = self.state.fetch_changes(self.kind, &self.prefix, position, WATCH_WAIT).await?;
        self.has_begun = true;
        self.position = (!answer.is_reset).then_some(answer.position);
        self.fetched = answer.changes.into();
        Ok(None)
    }

    async fn decrypt_change(&mut self, change: StateEntry) -> Result<Change, Error> {
        if change.content.is_none() {
            return Ok(Change::removal(change));
        }
        let entry = self.decrypt_put_entry(change).await?;
        self.require_newer_than(&entry);
        Ok(Change::Put(entry.into()))
    }

    async fn decrypt_put_entry(&mut self, stored: StateEntry) -> Result<Entry, Error> {
        let oldest_allowed_version = self.oldest_allowed_versions.get(&stored.name).copied().unwrap_or_default();
        let entry = self.state.open_entry(stored.clone(), oldest_allowed_version).await?;
        self.has_seen_rollback |= entry.is_refused_as(Refusal::Rollback);
        if entry.is_refused_as(Refusal::KeyPending) && self.missing_keyrings.len() < MISSING_KEYRINGS_MAX {
            self.missing_keyrings
                .insert(stored.terms().map(|terms| terms.keyring_id.clone()).unwrap_or_default(), stored);
        }
        Ok(entry)
    }

    /// Returns whether this device has received a decryption secret (keyring) for lack of which the watch delivered an
    /// entry as unreadable.
    async fn has_received_keyring(&self) -> Result<bool, Error> {
        for stored in self.missing_keyrings.values() {
            if !self.state.open_entry(stored.clone(), ValueRank::default()).await?.is_refused_as(Refusal::KeyPending) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Records that the next value of this entry's key must be newer than this one.
    fn require_newer_than(&mut self, entry: &Entry) {
        if self.kind == StateKind::Key && self.state.inner.seals.is_some() && entry.value().is_ok() {
            if self.oldest_allowed_versions.len() as u64 >= 2 * ROOM_STATE_ENTRIES_MAX {
                self.oldest_allowed_versions.pop_first();
            }
            self.oldest_allowed_versions.insert(entry.name.clone(), entry.rank().of_successor());
        }
    }

    /// Reads a snapshot, after which the watch continues.
    pub(super) async fn snapshot(&mut self) -> Result<Snapshot, Error> {
        if let Some(seals) = self.state.inner.seals.as_ref().filter(|_| self.kind == StateKind::Key) {
            self.generation = self.state.refresh_rollback_protection().await?;
            self.oldest_allowed_versions = self.state.inner.bases.of_prefix(seals.verifier(), &self.prefix).await?;
        }
        for _ in 0..SNAPSHOT_ATTEMPTS_MAX {
            let Some((revision, stored)) = self.read_pages().await? else { continue };
            self.missing_keyrings.clear();
            self.has_seen_rollback = false;
            let mut entries = Vec::with_capacity(stored.len());
            for entry in stored.into_values() {
                entries.push(self.decrypt_put_entry(*entry).await?);
            }
            self.state.save_rollback_protection().await;

            entries.iter().for_each(|entry| self.require_newer_than(entry));
            self.position = Some(revision);
            self.has_begun = true;
            return Ok(Snapshot { revision, entries });
        }
        let message = format!(
            "list the state of {}: it changes faster than this client reads it; choose a longer prefix, or try again later",
            self.state.subject()
        );
        Err(Error::new(ErrorCode::Overloaded, message))
    }

    /// Reads all pages of entries, and applies the changes that were made meanwhile. Returns the resulting position and
    /// entries, or `None` if the room no longer has those changes.
    async fn read_pages(&self) -> Result<Option<(u64, BTreeMap<String, Box<StateEntry>>)>, Error> {
        let room_id = self.state.inner.room.to_bytes();
        let mut request =
            ListStateRequest { room_id, kind: self.kind.into(), prefix: self.prefix.clone(), after: String::new() };
        // The entries are boxed because they are large, and keys that arrive in order leave the map half empty.
        let mut entries = BTreeMap::new();
        let mut first_position = None;
        let end = loop {
            let page = self.state.core().list_state(&self.state.target(), request.clone()).await?;
            require_kind_and_prefix(&page.entries, self.kind, &self.prefix)?;
            let first = *first_position.get_or_insert(page.position);
            let last_name = page.entries.last().map(|entry| entry.name.clone());
            entries.extend(
                page.entries
                    .into_iter()
                    .filter(|entry| entry.revision <= first)
                    .map(|it| (it.name.clone(), Box::new(it))),
            );
            match last_name.filter(|name| page.has_more && *name > request.after) {
                Some(name) => request.after = name,
                None => break page.position,
            }
        };

        let mut position = first_position.unwrap_or(end);
        while position < end {
            let answer = self.state.fetch_changes(self.kind, &self.prefix, position, Duration::ZERO).await?;
            if answer.is_reset || answer.position <= position {
                return Ok(None);
            }
            for change in answer.changes {
                entries.remove(&change.name);
                entries.extend(change.content.is_some().then(|| (change.name.clone(), Box::new(change))));
            }
            position = answer.position;
        }
        self.state.note_position(position);
        Ok(Some((position, entries)))
    }
}

impl RoomState {
    /// Fetches the changes after the position `after` with one call, which waits up to `wait` if there are none.
    pub(super) async fn fetch_changes(
        &self,
        kind: StateKind,
        prefix: &str,
        after: u64,
        wait: Duration,
    ) -> Result<WatchStateResponse, Error> {
        let room_id = self.inner.room.to_bytes();
        let request = WatchStateRequest {
            room_id,
            kind: kind.into(),
            prefix: prefix.into(),
            after,
            wait_ms: wait.as_millis() as u32,
        };
        let answer = self.core().watch_state(&self.target(), request).await;
        let answer = answer.map_err(Error::without_effect)?;
        require_kind_and_prefix(&answer.changes, kind, prefix)?;
        self.note_position(answer.position);
        Ok(answer)
    }
}

/// Fails if a node has returned entries of another kind or prefix. Their signatures may be valid, so only this check
/// notices them.
pub(super) fn require_kind_and_prefix(entries: &[StateEntry], kind: StateKind, prefix: &str) -> Result<(), Error> {
    let Some(other) = entries.iter().find(|entry| entry.kind() != kind || !entry.name.starts_with(prefix)) else {
        return Ok(());
    };
    let message = format!(
        "a node has returned the {} {:?}, which was not asked for. It is faulty or compromised; use another one, and tell the \
         cluster's admins",
        other.kind().noun(),
        other.name
    );
    Err(Error::new(ErrorCode::Corrupt, message))
}
