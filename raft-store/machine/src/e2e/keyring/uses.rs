//! Tracks the keyrings and tickets that the messages of one batch use. A message is stored only if its keyring and
//! ticket are available. Each of those records its last message, so that it is kept as long as that message.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use unibus_proto::id::{DeviceId, RoomId};
use unibus_proto::limits::KEYRING_BYTES_MAX;
use unibus_proto::position::Sequence;
use unibus_proto::row::{GroupRow, KeyringRow, RoomRow, TicketRow};
use unibus_proto::v1::{KeyringTerms, SealedBody};

use super::{collect, decode_keyring_terms, is_for_current_readers};
use crate::key::Key;
use crate::rows::{self, Rows};
use crate::step::Step;

/// A cache of the keyring and ticket rows that a publish batch uses, so that each row is read once and written once.
#[derive(Default)]
pub(crate) struct KeyringUseCache {
    keyrings: BTreeMap<(RoomId, [u8; 32]), UsedKeyring>,
}

struct UsedKeyring {
    row: KeyringRow,
    terms: KeyringTerms,
    is_changed: bool,
    /// The tickets (session keys that are encrypted under this keyring) that the batch uses, by session id.
    tickets: BTreeMap<[u8; 32], UsedTicket>,
}

struct UsedTicket {
    row: TicketRow,
    is_new: bool,
}

/// Returns the keyring id and the session id of an encrypted message, or `None` if either is missing or malformed.
fn keyring_and_session_ids(sealed: &SealedBody) -> Option<([u8; 32], [u8; 32])> {
    Some((sealed.keyring_id[..].try_into().ok()?, sealed.session_id[..].try_into().ok()?))
}

impl KeyringUseCache {
    /// Returns whether every current reader can get the key of an encrypted message from this shard. Also returns true
    /// if the message names no keyring, because its key is then sent to each device's mailbox.
    pub(crate) fn has_keys_for(
        &mut self,
        rows: &dyn Rows,
        group: &GroupRow,
        (id, room): (RoomId, &RoomRow),
        device: DeviceId,
        sealed: &SealedBody,
    ) -> bool {
        let Some((keyring_id, session)) = keyring_and_session_ids(sealed) else { return sealed.keyring_id.is_empty() };
        let keyring = match self.keyrings.entry((id, keyring_id)) {
            Entry::Occupied(used) => used.into_mut(),
            Entry::Vacant(place) => {
                let Some(row) = rows::get::<KeyringRow>(rows, &Key::Keyring(id, keyring_id)) else { return false };
                place.insert(UsedKeyring {
                    terms: decode_keyring_terms(&row),
                    row,
                    is_changed: false,
                    tickets: BTreeMap::new(),
                })
            }
        };
        let is_own = keyring.terms.device_id == device.0[..];
        if !(is_own && keyring.row.is_complete && is_for_current_readers(&keyring.terms, group, room)) {
            return false;
        }

        let needs_row = sealed.ticket.is_empty() || sealed.keeps_ticket;
        if needs_row
            && let Entry::Vacant(place) = keyring.tickets.entry(session)
            && let Some(row) = rows::get(rows, &Key::Ticket(id, keyring_id, session))
        {
            place.insert(UsedTicket { row, is_new: false });
        }
        match sealed.ticket.len() {
            0 => keyring.tickets.contains_key(&session),
            bytes => bytes <= KEYRING_BYTES_MAX,
        }
    }

    /// Records that a message was stored at `sequence`, so that its keyring and its encrypted session key are kept as
    /// long as the message. [`has_keys_for`](Self::has_keys_for) must have accepted the message.
    pub(crate) fn record_stored(&mut self, room: RoomId, sealed: &SealedBody, sequence: Sequence) {
        let Some((keyring_id, session)) = keyring_and_session_ids(sealed) else { return };
        let keyring = self.keyrings.get_mut(&(room, keyring_id)).expect("the message was checked");
        keyring.is_changed = true;
        keyring.row.is_idle = false;
        if keyring.row.end_sequence == 0 {
            keyring.row.first_sequence = sequence.0;
        }
        keyring.row.end_sequence = sequence.0 + 1;

        if sealed.keeps_ticket {
            let row =
                || TicketRow { ticket: sealed.ticket.clone(), first_sequence: sequence.0, ..TicketRow::default() };
            keyring.tickets.entry(session).or_insert_with(|| UsedTicket { row: row(), is_new: true });
        }
        if let Some(ticket) = keyring.tickets.get_mut(&session) {
            ticket.row.is_idle = false;
            ticket.row.end_sequence = sequence.0 + 1;
        }
    }

    /// Writes the rows of the keyrings and tickets that stored messages have used.
    pub(crate) fn flush(self, step: &mut Step<'_>) {
        // Older nodes do not record the first message, and replicas must have the same bytes.
        let has_gaps = step.has_gaps_level();
        let recorded = |first_sequence: u64| if has_gaps { first_sequence } else { 0 };
        for ((room, id), keyring) in self.keyrings.into_iter().filter(|(_, keyring)| keyring.is_changed) {
            let first_sequence = recorded(keyring.row.first_sequence);
            rows::put(step.rows, &Key::Keyring(room, id), &KeyringRow { first_sequence, ..keyring.row });
            for (session, ticket) in keyring.tickets {
                let first_sequence = recorded(ticket.row.first_sequence);
                rows::put(step.rows, &Key::Ticket(room, id, session), &TicketRow { first_sequence, ..ticket.row });
                if ticket.is_new {
                    collect::schedule_ticket_check(step, room, id, session);
                }
            }
        }
    }
}
