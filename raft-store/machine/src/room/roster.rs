//! Gives the rule for roster events, which is in `unibus_trust`, the facts from a shard's rows. This module writes nothing.

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{reject, require};
use unibus_proto::id::{ClusterId, DeviceId, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::row::{GroupRow, MemberRow, RoomRow, RosterRow};
use unibus_proto::v1::{ActorProof, Reject, RosterEntry, RosterEvent, Signed};
use unibus_trust::{Creation, PastEvent, Rights, RoomFacts, RosterCheck, verify_roster_event};

use crate::key::Key;
use crate::level::{INVITATIONS_LEVEL, SIGNED_ROOMS_LEVEL};
use crate::room::access;
use crate::rows::{self, Rows};
use crate::state;

/// Verifies a signed change of a room's members or settings against the room's stored state. Returns the change, or the
/// sequence of the stored event if this is a retry. A node also calls it on its own replica before it proposes an event.
pub fn verify_roster(
    rows: &dyn Rows,
    cluster: ClusterId,
    event: &Signed,
    actor: &ActorProof,
    now_ms: u64,
) -> Result<RosterCheck, Reject> {
    verify_roster_event(cluster, event, actor, now_ms, |id| StoredRoom::load(rows, id))
}

/// Refuses a signed room if the feature level is too low, because some replicas would not know signed rooms.
pub(crate) fn check_level(creation: &Creation, level: u32) -> Result<(), Reject> {
    require(!creation.policy.sign || level >= SIGNED_ROOMS_LEVEL, || {
        reject(ErrorCode::VersionSkew, "policy: signed rooms stay off until every node knows them; upgrade the nodes")
    })
}

/// A room as its shard stores it.
pub(crate) struct StoredRoom<'a> {
    rows: &'a dyn Rows,
    id: RoomId,
    room: RoomRow,
}

impl<'a> StoredRoom<'a> {
    /// Reads a room, or returns `None` if the shard has none with this id.
    pub(crate) fn load(rows: &'a dyn Rows, id: RoomId) -> Option<Self> {
        Some(Self { rows, id, room: rows::get(rows, &Key::Room(id))? })
    }

    fn entry_at(&self, height: u64) -> Option<RosterEntry> {
        rows::get::<RosterRow>(self.rows, &Key::Roster(self.id, height))?.entry
    }
}

impl RoomFacts for StoredRoom<'_> {
    fn id(&self) -> RoomId {
        self.id
    }

    fn room(&self) -> &RoomRow {
        &self.room
    }

    fn member(&self, user: &str) -> Option<MemberRow> {
        rows::get(self.rows, &Key::Member(self.id, user))
    }

    fn rights_of(&self, user: &str) -> Rights {
        let access = access::rights_in_room(self.rows, self.id, &self.room, user);
        let key_fingerprint = match &access.member {
            Some(member) => member.key_fingerprint.clone(),
            // The roster has no key for a user who is not a member, but the shard received it with the user's grants.
            None => access::read_access_row(self.rows, false, user).key_fingerprint,
        };
        Rights { any: access.any(), manage: access.manage, key_fingerprint }
    }

    fn find_event(&self, height: u64, hash: &[u8; 32]) -> Option<Sequence> {
        let entry = self.entry_at(height)?;
        (entry.event?.payload_hash() == *hash).then_some(Sequence(entry.sequence))
    }

    fn event_at(&self, height: u64) -> Option<PastEvent> {
        self.entry_at(height)?.event?.decode_unverified::<RosterEvent>().ok().map(PastEvent::from)
    }

    fn has_ended(&self, device: DeviceId) -> bool {
        rows::exists(self.rows, &Key::EndedDevice(self.id, device))
    }

    fn takes_invitations(&self) -> bool {
        rows::get::<GroupRow>(self.rows, &Key::Group).is_some_and(|group| group.feature_level >= INVITATIONS_LEVEL)
    }

    fn check_can_drop_keyrings(&self) -> Result<(), Reject> {
        state::require_no_keys_or_schedules(self.rows, self.id, &self.room.subject)
    }
}
