//! Values and locks.

use std::collections::BTreeMap;
use std::time::Duration;

use unibus_client::Error;
use unibus_client::e2e::Refusal;
use unibus_client::state::{Change, RoomState, StateError};

use crate::coverage::api;
use crate::route::{Place, Protection, Role, User};
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::World;

/// The time to live of keys. It outlasts every jump of the clocks, because the model has no expiring keys.
const KEY_TTL: Duration = Duration::from_secs(3_650 * 86_400);
const LOCK: &str = "leader";
/// The shortest time to live, so that a walk sees renewals and expiries.
const LOCK_TTL: Duration = Duration::from_secs(10);
/// The longest pause of a lock that was held in a removed room.
const ORPHAN_PAUSE: Duration = Duration::from_secs(LOCK_TTL.as_secs() + 2);

impl World {
    /// The state of a room, which a program opens once.
    pub async fn state(&mut self, user: User, place: Place) -> Result<RoomState, Error> {
        self.ask(user, Wish::Write(place.name().into()));
        let id = self.model.room(place).id;
        if let Some(state) = self.program(user).states.get(&(place, id)) {
            return Ok(state.clone());
        }
        let bus = self.bus(user);
        let state = self.site.insist(async || api!(bus.state(place.name())).await).await?;
        self.program(user).states.insert((place, id), state.clone());
        Ok(state)
    }

    /// Returns whether a room is of a kind that has keys, locks and schedules.
    pub fn has_state(&self, place: Place) -> bool {
        !matches!(self.model.rooms[&place].protection, Protection::ForwardSecret | Protection::Signed)
    }

    pub async fn write_value(&mut self, user: User, place: Place, key: u8, puts: bool) -> Checked<bool> {
        if !self.has_state(place) {
            return Ok(false);
        }
        let takes_grants = self.model.room(place).protection == Protection::Plaintext;
        let least = if takes_grants && self.model.granted.contains(&user) { Role::Reader } else { Role::Member };
        let is_allowed = self.model.role(user, place) >= Some(least);
        let state = self.state(user, place).await;
        let key = format!("key{key}");
        let value = self.random.next_u64().to_string();
        let write = async || {
            let state = state.clone()?;
            let write = if puts { state.put(&key, value.clone()) } else { state.delete(&key) };
            Ok(write.await?)
        };
        if !self.attempt(place, is_allowed, write).await? {
            return Ok(false);
        }

        let values = &mut self.model.room(place).values;
        values.remove(&key);
        values.extend(puts.then_some((key, value)));
        Ok(true)
    }

    pub async fn keep_expiry(&mut self, user: User, place: Place, key: u8) -> Checked<bool> {
        if !self.write_value(user, place, key, true).await? {
            return Ok(false);
        }
        let state = self.state(user, place).await?;
        let key = format!("key{key}");
        let value = self.model.room(place).values[&key].clone();

        let first = self.site.insist(async || Ok(state.put(&key, "expiring").ttl(KEY_TTL).await?)).await?;
        let kept = self.site.insist(async || Ok(state.put(&key, value.clone()).keep_expiry().await?)).await?;
        ensure!(Kept, first.due_ms.is_some() && kept.due_ms == first.due_ms, "{kept:?} lost the expiry of {first:?}");
        Ok(true)
    }

    pub async fn read_values(&mut self, user: User, place: Place) -> Checked<bool> {
        if !self.has_state(place) {
            return Ok(false);
        }
        let state = self.state(user, place).await;
        let list = async || Ok(state.clone()?.list("").await?);
        if !self.model.may_read(user, place) {
            return self.attempt(place, false, list).await;
        }

        let mut snapshot = self.site.insist(list).await?;
        let has_older =
            snapshot.entries.iter().any(|entry| entry.value().is_err_and(|it| it.refusal == Refusal::Rollback));
        if has_older && self.restores > 0 {
            // The manual asks for this step on a device that has seen a value which the restore has lost.
            state.clone()?.accept_older().await?;
            snapshot = self.site.insist(list).await?;
        }
        let mut found = BTreeMap::new();
        for entry in &snapshot.entries {
            let value = entry.value();
            ensure!(Access, value.is_ok(), "a member cannot read a value: {value:?}");
            found.extend(value.map(|value| (entry.name.clone(), String::from_utf8_lossy(value).into_owned())));
        }
        let expected = &self.model.rooms[&place].values;
        ensure!(Kept, found == *expected, "the values are {found:?}, expected {expected:?}");

        let state = state?;
        let Some(newest) = snapshot.entries.iter().max_by_key(|entry| entry.revision) else { return Ok(true) };
        let got = self.site.insist(async || Ok(state.get(&newest.name).await?)).await?;
        ensure!(
            Kept,
            got.as_ref().is_some_and(|got| got.revision == newest.revision),
            "got {got:?}, listed {newest:?}"
        );
        let change = self
            .site
            .insist(async || Ok(state.watch("").after(newest.revision.saturating_sub(1)).next().await?))
            .await?;
        let is_next = change.revision() == newest.revision || matches!(change, Change::Snapshot(_));
        ensure!(Kept, is_next, "a watch shows {change:?} in place of {newest:?}");
        Ok(true)
    }

    pub async fn toggle_lock(&mut self, user: User, place: Place) -> Checked<bool> {
        if let Some(lock) = self.program(user).locks.remove(&place) {
            // A lock may be lost at any time. What counts is that its holder knows before another one gets it.
            return Ok(lock.release().await.is_ok());
        }
        if !self.has_state(place) || self.model.role(user, place) < Some(Role::Member) {
            return Ok(false);
        }
        let state = self.state(user, place).await?;
        let may_be_orphaned = *self.first_locked.entry(place).or_insert(state.room_id()) != state.room_id();
        let ask = async |wait: Duration| state.lock(LOCK).ttl(LOCK_TTL).wait(wait).await;
        let acquire = async || {
            let answer = match ask(Duration::ZERO).await {
                Err(StateError::LocksPaused { remaining }) if may_be_orphaned && remaining <= ORPHAN_PAUSE => {
                    // The nodes may repeat an interrupted removal, which begins the pause anew.
                    ask(2 * ORPHAN_PAUSE).await
                }
                answer => answer,
            };
            match answer {
                Err(StateError::LockHeld { .. }) => Ok(None),
                Err(StateError::LocksPaused { .. }) if self.restores > 0 => Ok(None),
                acquired => Ok(Some(acquired?)),
            }
        };
        let Some(lock) = self.site.insist(acquire).await? else { return Ok(false) };

        for (other, program) in &self.programs {
            let holds = program.locks.get(&place).is_some_and(|held| !held.remaining().is_zero());
            ensure!(Access, !holds, "{other:?} holds the lock too");
        }
        self.program(user).locks.insert(place, lock);
        Ok(true)
    }
}
