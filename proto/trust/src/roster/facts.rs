//! What the rule for roster events must know about a room. A node reads these facts from its rows, and a device derives
//! them from the earlier events.

use bytes::Bytes;
use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{reject, require};
use unibus_proto::id::{DeviceId, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::row::{MemberRow, RoomRow};
use unibus_proto::v1::{Reject, RoomRole, RosterEvent, RosterOp};

use crate::mutants;

/// The state of one room after its newest roster event.
pub trait RoomFacts {
    /// Returns the room's id.
    fn id(&self) -> RoomId;

    /// Returns the room's settings, its counts of members and the head of its chain.
    fn room(&self) -> &RoomRow;

    /// Returns the role and the key of a current member.
    fn member(&self, user: &str) -> Option<MemberRow>;

    /// Returns what a user may do in the room.
    fn rights_of(&self, user: &str) -> Rights;

    /// Returns the sequence of the event at `height`, if that event has this hash.
    fn find_event(&self, height: u64, hash: &[u8; 32]) -> Option<Sequence>;

    /// Returns what the event at `height` did, if the roster is that long.
    fn event_at(&self, height: u64) -> Option<PastEvent>;

    /// Returns whether an event has named this device as revoked.
    fn has_ended(&self, device: DeviceId) -> bool;

    /// Returns whether an event's invitation counts. It does not in the replay of a log from before invitations.
    fn takes_invitations(&self) -> bool;

    /// Refuses to make the room forward secret while it holds state that needs keyrings. Only a node knows that.
    fn check_can_drop_keyrings(&self) -> Result<(), Reject>;
}

/// A user's rights in a room. A node also counts grants, which are not signed and so mean nothing to a device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    /// Whether the user has any right, and so may learn that the room exists.
    pub any: bool,
    /// Whether the user may change the room's members and policy.
    pub manage: bool,
    /// SHA-256 of the user key with which the user must sign.
    pub key_fingerprint: Bytes,
}

/// The fields of an earlier roster event that decide whether an invitation still holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastEvent {
    pub(super) op: RosterOp,
    pub(super) role: RoomRole,
    pub(super) subject_user: String,
}

impl From<RosterEvent> for PastEvent {
    fn from(event: RosterEvent) -> Self {
        Self { op: event.op(), role: event.role(), subject_user: event.subject_user }
    }
}

/// Refuses a room that an admin has removed.
pub(super) fn check_not_closed(room: &RoomRow) -> Result<(), Reject> {
    require(room.closed_ms == 0, || room_closed_error(room))
}

/// Builds the rejection for a removed room. Only users who had access to the room get it.
pub fn room_closed_error(room: &RoomRow) -> Reject {
    let message = format!("room {} was removed by one of its admins; its subject is free for a new room", room.subject);
    reject(ErrorCode::RoomClosed, message)
}

/// Returns the devices that a roster event ends. It ignores malformed ids and the signing device, because an event
/// that older nodes and clients accept must not be refused.
pub fn devices_ended_by(event: &RosterEvent) -> impl Iterator<Item = DeviceId> {
    let named = event.ended_devices.iter().filter(|id| event.op() == RosterOp::Role && **id != event.actor_device);
    named.filter_map(|id| DeviceId::from_bytes(id).ok())
}

/// Refuses a device that the room's roster has ended.
///
/// A user's device list is no part of the roster, and a signer chooses the time of an event. So only the roster itself
/// can tell members which events a revoked device has signed too late.
pub(super) fn check_device_not_ended(facts: &dyn RoomFacts, device: &[u8]) -> Result<(), Reject> {
    // No event can have ended a malformed id.
    let Ok(device) = DeviceId::from_bytes(device) else { return Ok(()) };
    require(!facts.has_ended(device) || mutants::is(mutants::ENDED_DEVICE_SIGNS), || {
        let message = format!("the roster of room {} names device {device} as revoked; use another device", facts.id());
        reject(ErrorCode::Forbidden, message)
    })
}
