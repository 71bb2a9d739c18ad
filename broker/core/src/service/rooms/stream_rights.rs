//! Keeps a stream's right to publish to ephemeral rooms for as long as it holds.
//!
//! A decision depends only on three Raft groups: meta, the room's shard and the user's shard. It is valid until this
//! node applies another entry of one of them.
//!
//! Leases and the expiry of token and device depend on the time, and are checked for each request.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use unibus_proto::id::{DeviceId, GroupId, Handle, RoomId};
use unibus_raft_store::env::Env;

use crate::service::permit::{Action, Permit, RoomLookup};
use crate::service::{Caller, Outcome, Service};

/// Maximum number of rooms for which a stream keeps a decision.
const DECISIONS_MAX: usize = 64;

/// The ephemeral rooms to which the caller of one stream was allowed to publish.
#[derive(Default)]
pub struct StreamRights(Mutex<BTreeMap<RoomId, Arc<Decision>>>);

/// The finding that a user and a device are active, and may publish to a room.
pub(super) struct Decision {
    pub(super) permit: Permit,
    user: Handle,
    device: DeviceId,
    device_expires_ms: u64,
    /// The deciding groups, each with the index that was applied before its rows were read.
    applied: [(GroupId, Option<u64>); 3],
}

impl<E: Env> Service<E> {
    /// Returns the stream's earlier decision about a room, unless one of its groups has applied an entry since.
    pub(super) fn standing_decision(
        &self,
        caller: &Caller,
        rights: &StreamRights,
        room: RoomId,
    ) -> Option<Arc<Decision>> {
        let (user, device) = caller.user().ok()?;
        let decision =
            rights.0.lock().get(&room).cloned().filter(|it| !self.has_device_expired(it.device_expires_ms))?;
        let is_unchanged = decision.applied.iter().all(|&(group, index)| self.applied_index_of(group) == index);
        (is_unchanged && decision.user == *user && decision.device == device).then_some(decision)
    }

    /// Checks that the caller may publish to the ephemeral room of `found`, while this node holds the leases of all
    /// groups involved.
    pub(super) async fn decide_under_leases(
        &self,
        caller: &Caller,
        rights: &StreamRights,
        found: &Permit,
    ) -> Outcome<Arc<Decision>> {
        let (user, device) = caller.user()?;
        self.inner.ephemeral.obtain(found.shard, user).await?;
        // The earlier checks of user, device and membership may be older than the leases.
        if let Some(decision) = self.standing_decision(caller, rights, found.room) {
            self.check_running()?;
            return Ok(decision);
        }

        let groups = self.inner.ephemeral.groups_deciding_access(found.shard, user);
        let applied = groups.map(|group| (group, self.applied_index_of(group)));
        self.reauthenticate_stream(caller).await?;
        let permit = self.permit(caller, &RoomLookup::Id(found.room), Action::Publish).await?;
        let device_expires_ms = self.device_expires_ms(caller);
        let decision = Arc::new(Decision { permit, user: user.clone(), device, device_expires_ms, applied });
        let mut decisions = rights.0.lock();
        if decisions.len() >= DECISIONS_MAX {
            decisions.pop_first();
        }
        decisions.insert(found.room, Arc::clone(&decision));
        Ok(decision)
    }

    /// Like [`reauthenticate`](Self::reauthenticate), for a publish to `room`. While a decision about that room stands,
    /// it vouches for the user and the device.
    pub async fn reauthenticate_publisher(
        &self,
        caller: &Caller,
        rights: &StreamRights,
        room: Option<RoomId>,
    ) -> Outcome<()> {
        let is_decided = room.is_some_and(|room| self.standing_decision(caller, rights, room).is_some());
        if is_decided && self.now_ms() < caller.expires_ms() {
            return self.check_running();
        }
        self.reauthenticate(caller).await
    }

    fn applied_index_of(&self, group: GroupId) -> Option<u64> {
        self.shards().group(group).ok().map(|replica| replica.applied_index())
    }
}
