//! The state of a room: keys with values, locks, and schedules. In an encrypted room the nodes cannot read the values.
//!
//! ```no_run
//! # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//!
//! use unibus_client::state::When;
//!
//! let state = bus.state("ops.state").await?;
//! let written = state.put("limit", "10").await?;
//! state.put("limit", "20").if_revision(written.revision).await?;
//!
//! let lock = state.lock("migration").await?;
//! state.put("schema", "7").fence(lock.fence()).await?;
//! lock.release().await?;
//!
//! state.schedule("hourly", When::every(Duration::from_secs(3_600)), "clean up").await?;
//! # Ok(())
//! # }
//! ```

mod browse;
pub(crate) mod calls;
mod cron;
mod delayed;
mod entry;
mod error;
mod lock;
mod reseal;
mod resume;
mod watch;
mod when;
mod write;
mod zone;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use unibus_host::warning::WarningCode;
use unibus_macros::compiled_once;
use unibus_proto::id::{GroupId, RoomId};
use unibus_proto::subject::Subject;
pub use unibus_proto::v1::{Fence, StateKind};
use unibus_proto::v1::{GetStateRequest, Room, StateEntry};

pub use browse::{EntryPage, History};
pub use entry::Entry;
pub use error::{StateError, Unreadable};
pub use lock::{Acquire, Lock};
pub use reseal::Resealed;
pub use watch::{Change, Snapshot, Watch};
pub use when::When;
pub use write::{Write, Written};
pub use zone::time_zone;

use crate::bus::{self, Unibus};
use crate::e2e::{HighestBases, Refusal, Sealer, SharedState, StateSealer, ValueRank};
use crate::transport::core::Core;
use crate::transport::nodes::Target;
use crate::{Client, Error, ErrorCode};

/// The keys, locks and schedules of one room. The handle stays bound to that room, even if another room later gets its
/// subject. Clones share all state.
///
/// Reads are cancel safe. A cancelled write may have been applied.
pub struct RoomState {
    inner: Arc<SharedRoomState>,
}

impl Clone for RoomState {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

struct SharedRoomState {
    client: Client,
    subject: Subject,
    room: RoomId,
    shard: GroupId,
    /// Encrypts, signs and verifies the entries; `None` in a room that is neither encrypted nor signed.
    seals: Option<StateSealer>,
    bases: HighestBases,
    /// The highest position in the room's sequence of state changes that a node has reported.
    position: AtomicU64,
}

#[compiled_once]
impl Unibus {
    /// Opens the keys, locks and schedules of a room. Keep the result for further calls.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let config = bus.state("team.config").await?;
    /// config.put("DB_HOST", "db1.internal").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn state(&self, room: &str) -> Result<RoomState, Error> {
        RoomState::open(self.keys(), &bus::parse_subject(room)?).await
    }
}

#[compiled_once]
impl RoomState {
    /// Looks up and verifies a room. In an encrypted room, it also gives the state's encryption keys to members who
    /// lack them. Programs call [`Unibus::state`](crate::Unibus::state) instead.
    #[doc(hidden)]
    pub async fn open(sealer: Sealer, subject: &Subject) -> Result<Self, Error> {
        let found = sealer.client().room(subject).await?;
        Self::open_found(sealer, subject, &found).await
    }

    /// Like [`open`](Self::open), for a room that was looked up already.
    pub(crate) async fn open_found(sealer: Sealer, subject: &Subject, found: &Room) -> Result<Self, Error> {
        let client = sealer.client().clone();
        if !found.policy.is_some_and(|policy| policy.persist) {
            let message =
                format!("room {subject} is ephemeral, and stores no keys, locks or schedules; use a stored room");
            return Err(Error::new(ErrorCode::Invalid, message));
        }
        let room =
            RoomId::from_bytes(&found.room_id).map_err(|why| Error::new(ErrorCode::VersionSkew, why.to_string()))?;
        let shard = GroupId(found.shard);
        client.core.nodes().note_leader(shard, found.leader);

        let seals = Box::pin(sealer.state_sealer(subject, found)).await?;
        let inner = SharedRoomState {
            client,
            subject: subject.clone(),
            room,
            shard,
            seals,
            bases: HighestBases::new(room),
            position: 0.into(),
        };
        let state = Self { inner: Arc::new(inner) };
        state.refresh_rollback_protection().await?;
        if let Err(error) = Box::pin(state.share()).await {
            state.core().warn(WarningCode::KeysNotShared.with(format!(
                "new members could not be given the keys of the state of {subject}: {error}; a member who reads its \
                 values can run: unibusctl kv share {subject}"
            )));
        }
        Ok(state)
    }

    /// The subject of the room.
    pub fn subject(&self) -> &Subject {
        &self.inner.subject
    }

    /// The id of the room.
    #[doc(hidden)]
    pub fn room_id(&self) -> RoomId {
        self.inner.room
    }

    /// True if the room was encrypted when its state was opened. This object then never sends a value in plaintext.
    pub fn is_encrypted(&self) -> bool {
        self.inner.seals.as_ref().is_some_and(StateSealer::is_encrypted)
    }

    /// Returns a key, or `None` if it is absent. The read is linearizable. A value that cannot be read is an error.
    pub async fn get(&self, key: &str) -> Result<Option<Entry>, StateError> {
        let entry = self.get_of(StateKind::Key, key).await?;
        entry.as_ref().map(Entry::value).transpose()?;
        Ok(entry)
    }

    /// Returns a key, a held lock or a schedule, even if its value cannot be read.
    pub async fn get_of(&self, kind: StateKind, name: &str) -> Result<Option<Entry>, StateError> {
        kind.check_name(name).map_err(|why| Error::new(ErrorCode::Invalid, why))?;
        loop {
            let generation = self.inner.bases.generation();
            let entry = self.read_entry(kind, name).await?;
            let is_old = entry.as_ref().is_some_and(|entry| entry.is_refused_as(Refusal::Rollback));
            if !is_old || self.refresh_rollback_protection().await? == generation {
                return Ok(entry);
            }
        }
    }

    async fn read_entry(&self, kind: StateKind, name: &str) -> Result<Option<Entry>, Error> {
        let oldest_allowed_version = match &self.inner.seals {
            Some(seals) if kind == StateKind::Key => self.inner.bases.of_key(seals.verifier(), name).await?,
            _ => ValueRank::default(),
        };
        let request = GetStateRequest { room_id: self.inner.room.to_bytes(), kind: kind.into(), name: name.into() };
        let answer = self.core().get_state(&self.target(), request).await?;
        self.note_position(answer.position);
        let Some(stored) = answer.entry else { return Ok(None) };

        // The signature is checked against the name that was asked for.
        let entry = self
            .open_entry(StateEntry { kind: kind.into(), name: name.into(), ..stored }, oldest_allowed_version)
            .await?;
        self.save_rollback_protection().await;
        Ok(Some(entry))
    }

    /// Returns the keys that begin with a prefix, as they were at one moment.
    pub async fn list(&self, prefix: &str) -> Result<Snapshot, StateError> {
        self.list_of(StateKind::Key, prefix).await
    }

    /// Like [`list`](Self::list), for keys, locks or schedules.
    pub async fn list_of(&self, kind: StateKind, prefix: &str) -> Result<Snapshot, StateError> {
        Ok(self.watch_of(kind, prefix).snapshot().await?)
    }

    /// Follows the keys that begin with a prefix: first a snapshot, then each change. Nothing is sent yet.
    pub fn watch(&self, prefix: &str) -> Watch {
        self.watch_of(StateKind::Key, prefix)
    }

    /// Like [`watch`](Self::watch), for keys, locks or schedules. Watching a lock follows the leader of an election.
    pub fn watch_of(&self, kind: StateKind, prefix: &str) -> Watch {
        Watch::new(self.clone(), kind, prefix)
    }

    /// Sets the value of a key.
    pub fn put(&self, key: &str, value: impl Into<Bytes>) -> Write {
        Write::new(self.clone(), StateKind::Key, key, Some(value.into()))
    }

    /// Deletes a key. The revision in the result is 0 if the key was absent.
    pub fn delete(&self, key: &str) -> Write {
        Write::new(self.clone(), StateKind::Key, key, None)
    }

    /// Acquires a lock, by default waiting for as long as somebody else holds it.
    pub fn lock(&self, name: &str) -> Acquire {
        Acquire::new(self.clone(), name)
    }

    /// Takes a lock away from its holder, who finds out at the next renewal. The caller must manage the room.
    pub fn break_lock(&self, name: &str) -> Write {
        Write::new(self.clone(), StateKind::Lock, name, None)
    }

    /// Schedules a message that the cluster publishes later, once or repeatedly. It replaces a schedule of the same
    /// name. A single message needs no name if it is published with a [delay](crate::Publication::with_delay).
    pub fn schedule(&self, name: &str, when: When, body: impl Into<Bytes>) -> Write {
        Write::new(self.clone(), StateKind::Schedule, name, Some(body.into())).with_times(when)
    }

    /// Removes a schedule. The revision in the result is 0 if there was none.
    pub fn unschedule(&self, name: &str) -> Write {
        Write::new(self.clone(), StateKind::Schedule, name, None)
    }

    /// Gives the encryption keys of the room's state to the members' devices that lack them, as far as this device has
    /// those keys.
    pub async fn share(&self) -> Result<SharedState, Error> {
        match &self.inner.seals {
            Some(seals) => seals.share().await,
            None => Ok(SharedState::default()),
        }
    }

    /// Resets the rollback protection, so that this device accepts values older than those it has seen. That is needed
    /// after a restore of the cluster. The reset also applies to running programs that use the same key store.
    pub async fn accept_older(&self) -> Result<(), Error> {
        match &self.inner.seals {
            Some(seals) => self.inner.bases.forget(seals.verifier()).await,
            None => Ok(()),
        }
    }

    fn core(&self) -> &Core {
        &self.inner.client.core
    }

    fn target(&self) -> Target {
        self.core().leader_target(self.inner.shard)
    }

    fn note_position(&self, position: u64) {
        self.inner.position.fetch_max(position, Ordering::Relaxed);
    }

    /// Verifies and decrypts an entry. `oldest_allowed_version` is the oldest version of a key's value that this device
    /// accepts: an older value is refused as a rollback.
    async fn open_entry(&self, mut stored: StateEntry, oldest_allowed_version: ValueRank) -> Result<Entry, Error> {
        let body = stored.content.as_ref().map(|content| content.body.clone()).unwrap_or_default();
        let is_bare_lock = stored.kind() == StateKind::Lock && body.is_empty();
        let Some(seals) = self.inner.seals.as_ref().filter(|_| !is_bare_lock) else {
            // The room may have been encrypted since it was opened.
            let is_sealed = stored.terms().is_some_and(|terms| !terms.keyring_id.is_empty());
            if is_sealed {
                let message =
                    format!("room {} has been encrypted since its state was opened; open it again", self.subject());
                return Err(Error::new(ErrorCode::EpochStale, message));
            }
            return Ok(Entry::new(self.subject(), stored, Ok(body)));
        };

        let mut value = seals.open(&mut stored).await?;
        if let Some(terms) = stored.terms().filter(|_| value.is_ok() && stored.kind() == StateKind::Key) {
            let rank = stored.content.as_ref().map(ValueRank::of).unwrap_or_default();
            if rank < oldest_allowed_version {
                value = Err(Refusal::Rollback);
            }
            self.inner.bases.note(&stored.name, rank, terms.ttl_ms > 0);
        }
        Ok(Entry::new(self.subject(), stored, value))
    }

    /// Reloads the rollback protection if another program has reset it. That protection is this device's record of the
    /// newest version that it has seen of each key. Returns a counter that rises with each reset. See
    /// [`HighestBases::refresh`].
    async fn refresh_rollback_protection(&self) -> Result<u64, Error> {
        match &self.inner.seals {
            Some(seals) => self.inner.bases.refresh(seals.verifier()).await,
            None => Ok(0),
        }
    }

    /// Saves which values this device has seen, as protection against rollbacks. A failure is only a warning, because
    /// it affects only later programs.
    async fn save_rollback_protection(&self) {
        if let Some(seals) = &self.inner.seals
            && let Err(error) = self.inner.bases.save(seals.verifier()).await
        {
            let message = format!("the key store could not record which values were seen: {error}");
            self.core().warn(WarningCode::NotSaved.with(message));
        }
    }
}
