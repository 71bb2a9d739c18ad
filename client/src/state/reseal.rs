//! Encrypts the keys and schedules of a room again after its readers have changed.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use unibus_macros::compiled_once;
use unibus_proto::v1::StateKind;

use super::resume::CONCURRENT_PUTS;
use super::{Entry, RoomState, StateError, Unreadable, Write};
use crate::MessageId;
use crate::e2e::StateSealer;

/// Number of entries whose writes are prepared at a time. A prepared write takes more memory than its entry.
const ENTRIES_PER_ROUND: usize = 2_048;

/// The result of [`RoomState::reseal`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resealed {
    /// Number of keys that were encrypted again.
    pub keys: usize,
    /// Number of schedules that were encrypted again.
    pub schedules: usize,
    /// The names of the schedules that stay encrypted for earlier readers, because they are another user's or suspended.
    /// Putting them again would change the author of their messages, or resume them.
    pub schedules_left: Vec<String>,
    /// The keys and schedules that this device cannot read, and has left as they are.
    pub unreadable: Vec<Unreadable>,
}

#[compiled_once]
impl RoomState {
    /// Re-encrypts, for the current members only, every key and each of this user's schedules that was encrypted for a
    /// different set of readers. Values and times do not change.
    pub async fn reseal(&self) -> Result<Resealed, StateError> {
        let mut resealed = Resealed::default();
        let Some(seals) = &self.inner.seals else { return Ok(resealed) };
        seals.forget_writer().await;

        for kind in [StateKind::Key, StateKind::Schedule] {
            for entries in self.list_of(kind, "").await?.entries.chunks(ENTRIES_PER_ROUND) {
                let writes = self.prepare_rewrites(seals, entries, &mut resealed).await?;
                let count = if kind == StateKind::Key { &mut resealed.keys } else { &mut resealed.schedules };
                let mut results = stream::iter(writes).map(IntoFuture::into_future).buffered(CONCURRENT_PUTS);
                while let Some(result) = results.next().await {
                    match result {
                        Ok(_) => *count += 1,
                        // The entry has ended meanwhile, or somebody else has written it for the current members.
                        Err(StateError::ConditionFailed { .. }) => {}
                        Err(error) => return Err(error),
                    }
                }
            }
        }
        Ok(resealed)
    }

    /// Prepares a write for each entry that is encrypted for other readers. Those that this device cannot write again
    /// are noted in `resealed`.
    async fn prepare_rewrites(
        &self,
        seals: &StateSealer,
        entries: &[Entry],
        resealed: &mut Resealed,
    ) -> Result<Vec<Write>, StateError> {
        let user = self.inner.client.identity().handle.as_str();
        let mut writes = Vec::new();
        for entry in entries {
            let value = match entry.value() {
                Ok(value) => value.clone(),
                Err(unreadable) => {
                    resealed.unreadable.push(unreadable);
                    continue;
                }
            };
            if seals.is_fresh(&entry.stored).await? {
                continue;
            }
            let may_sign = entry.user == user && entry.suspended().is_none();
            let write = if entry.stored.kind() == StateKind::Key {
                self.prepare_key_rewrite(entry, value)
            } else if may_sign && let Ok(write) = self.prepare_schedule_copy(entry) {
                write
            } else {
                resealed.schedules_left.push(entry.name.clone());
                continue;
            };
            writes.push(write.if_revision(entry.revision));
        }
        Ok(writes)
    }

    /// Copies a key or a schedule from another room, such as one in a backup, with this user as its author. A key
    /// expires, and a delayed message fires, at its original time. Returns false if the name is taken, or if the
    /// schedule was copied before.
    #[doc(hidden)]
    pub async fn put_copy(&self, entry: &Entry) -> Result<bool, StateError> {
        let value = entry.value()?.clone();
        let write = match entry.when() {
            None => self.prepare_key_copy(entry, value),
            // The id outlives a delayed message that fires. It names the original, so any earlier copy counts.
            Some(_) => {
                let id = MessageId::new(format!("copy {} {}", entry.revision, entry.time_ms));
                self.prepare_schedule_copy(entry)?.id(id.keep_first())
            }
        };
        match write.if_absent().await {
            Ok(written) => Ok(written.duplicate.is_none()),
            Err(StateError::ConditionFailed { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Prepares the put that replaces a key of this room by an equal one.
    fn prepare_key_rewrite(&self, key: &Entry, value: Bytes) -> Write {
        match key.ttl() {
            Some(ttl) => self.put(&key.name, value).keep_verified_expiry(ttl),
            None => self.prepare_key_copy(key, value),
        }
    }

    fn prepare_key_copy(&self, key: &Entry, value: Bytes) -> Write {
        // Only the nodes state the expiry, so it counts only within the signed time to live.
        let left =
            key.due_ms.map(|due_ms| Duration::from_millis(due_ms.saturating_sub(self.core().cluster_ms()).max(1)));
        let ttl = key.ttl().map(|signed| left.map_or(signed, |left| left.min(signed)));
        ttl.into_iter().fold(self.put(&key.name, value), Write::ttl)
    }
}
