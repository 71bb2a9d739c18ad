//! The devices that a room's roster has ended. A user's device list is no part of the roster, and a signer chooses the
//! time of an event, so only the roster itself can tell members which events a revoked device has signed too late.

use unibus_proto::code::ErrorCode;
use unibus_proto::id::{DeviceId, RoomId};
use unibus_proto::row::GroupRow;
use unibus_proto::v1::{Reject, RosterEvent, RosterOp};

use crate::fields::{reject, require};
use crate::key::Key;
use crate::level::KEY_ENDS_LEVEL;
use crate::mutants;
use crate::rows::{self, Rows};

/// Returns the devices that a roster event ends. It ignores malformed ids and the signing device, because an event
/// that older nodes and clients accept must not be refused.
pub fn devices_ended_by(event: &RosterEvent) -> impl Iterator<Item = DeviceId> {
    let named = event.ended_devices.iter().filter(|id| event.op() == RosterOp::Role && **id != event.actor_device);
    named.filter_map(|id| DeviceId::from_bytes(id).ok())
}

/// Records the devices that a verified event ends.
pub(super) fn record<R: Rows>(rows: &mut R, room: RoomId, event: &RosterEvent) {
    if rows::get::<GroupRow>(rows, &Key::Group).is_some_and(|group| group.feature_level >= KEY_ENDS_LEVEL) {
        devices_ended_by(event).for_each(|device| rows::put(rows, &Key::EndedDevice(room, device), &()));
    }
}

/// Refuses a device that the room's roster has ended.
pub(super) fn check_not_ended<R: Rows>(rows: &R, room: RoomId, device: &[u8]) -> Result<(), Reject> {
    let Ok(device) = DeviceId::from_bytes(device) else { return Ok(()) };
    require(!rows::exists(rows, &Key::EndedDevice(room, device)) || mutants::is(mutants::ENDED_DEVICE_SIGNS), || {
        let message = format!("the roster of room {room} names device {device} as revoked; use another device");
        reject(ErrorCode::Forbidden, message)
    })
}
