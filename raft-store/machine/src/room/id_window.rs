//! A room's id window: the time for which it remembers a message id.

use unibus_proto::limits::{MESSAGE_ID_LIFETIME, MESSAGE_ID_LIFETIME_MIN};
use unibus_proto::row::RoomRow;

/// Returns the time for which a room remembers a message id, in milliseconds. It is within the limits even if a faulty
/// node has proposed a setting beyond them.
pub fn id_window_ms(room: &RoomRow) -> u64 {
    let shortest_ms = MESSAGE_ID_LIFETIME_MIN.as_millis() as u64;
    let longest_ms = MESSAGE_ID_LIFETIME.as_millis() as u64;
    match room.id_window_ms {
        0 => longest_ms,
        chosen_ms => chosen_ms.clamp(shortest_ms, longest_ms),
    }
}

/// Records that a room whose id window was `earlier_ms` until `now_ms` lacks the older ids, if its window has grown.
pub(super) fn record_change(room: &mut RoomRow, earlier_ms: u64, now_ms: u64) {
    if id_window_ms(room) > earlier_ms {
        room.ids_since_ms = room.ids_since_ms.max((now_ms + 1).saturating_sub(earlier_ms));
    }
}
