//! Encrypts the keys and schedules of a room again after its readers have changed.

use std::time::Duration;

use bytes::Bytes;
use unibus_proto::v1::StateKind;
use unibus_proto::v1::timetable::Times;

use super::{Entry, RoomState, StateError, Unreadable, When, Write};
use crate::Platform;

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

impl<P: Platform> RoomState<P> {
    /// Encrypts again, for the current members only, every key and each of this user's schedules that was encrypted for
    /// others. Values and times stay.
    pub async fn reseal(&self) -> Result<Resealed, StateError> {
        let mut resealed = Resealed::default();
        let Some(seals) = &self.inner.seals else { return Ok(resealed) };
        seals.forget_writer().await;
        let user = self.inner.client.identity().handle.as_str();

        for kind in [StateKind::Key, StateKind::Schedule] {
            for entry in self.list_of(kind, "").await?.entries {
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
                let (write, count) = match entry.when() {
                    None => (self.put_again(&entry, value), &mut resealed.keys),
                    Some(when) if entry.user == user && entry.suspended().is_none() => {
                        (self.schedule_again(&entry, when, value), &mut resealed.schedules)
                    }
                    Some(_) => {
                        resealed.schedules_left.push(entry.name);
                        continue;
                    }
                };
                match write.if_revision(entry.revision).await {
                    Ok(_) => *count += 1,
                    // The entry has ended meanwhile, or somebody else has written it for the current members.
                    Err(StateError::ConditionFailed { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(resealed)
    }

    fn put_again(&self, key: &Entry, value: Bytes) -> Write<P> {
        let left = |due_ms: u64| Duration::from_millis(due_ms.saturating_sub(self.core().cluster_ms()).max(1));
        key.due_ms.map(left).into_iter().fold(self.put(&key.name, value), Write::ttl)
    }

    fn schedule_again(&self, schedule: &Entry, when: When, body: Bytes) -> Write<P> {
        let when = match (&when.timetable().times, schedule.due_ms) {
            // A delay would begin anew.
            (Some(Times::AfterMs(_)), Some(due_ms)) => When::at(due_ms),
            _ => when,
        };
        self.schedule(&schedule.name, when, body).stored_headers(schedule.headers())
    }
}
