//! The invariants of keyrings.

use std::collections::BTreeSet;

use unibus_proto::row::{GroupRow, KeyringRow, TicketRow, WrapRow, WriterRow};
use unibus_proto::v1::RoomInvitationProof;

use crate::invariants::{Result, check_each_row, count_rows, ensure};
use crate::key::{Key, ordinal};
use crate::level::ENDED_INVITATIONS_LEVEL;
use crate::rows::{self, Rows};

pub(crate) fn check_invariants(rows: &dyn Rows) -> Result {
    check_keyring_deadlines(rows)?;
    check_ticket_deadlines(rows)?;
    check_each_row::<WrapRow>(rows, &[ordinal::WRAP], |key, _| {
        let Key::Wrap(room, keyring, ..) = key else { return Ok(()) };
        ensure(rows::exists(rows, &Key::Keyring(room, keyring)), || "its keyring is gone".into())
    })?;
    let level = rows::get::<GroupRow>(rows, &Key::Group).map_or(0, |group| group.feature_level);
    check_each_row::<RoomInvitationProof>(rows, &[ordinal::INVITEE], |key, _| {
        let Key::Invitee(room, user) = key else { return Ok(()) };
        ensure(rows::exists(rows, &Key::Room(room)), || "its room is gone".into())?;
        let is_member = rows::exists(rows, &Key::Member(room, user));
        ensure(!is_member || level >= ENDED_INVITATIONS_LEVEL, || "its user is a member".into())
    })?;
    check_each_row::<WriterRow>(rows, &[ordinal::WRITER], |key, writer| {
        let Key::Writer(room, _) = key else { return Ok(()) };
        writer.newest.iter().try_for_each(|newest| {
            let id = newest.keyring_id[..].try_into().map_err(|_| "a malformed keyring id")?;
            let row: Option<KeyringRow> = rows::get(rows, &Key::Keyring(room, id));
            ensure(row.is_some_and(|row| row.is_complete), || "a newest keyring is gone, or lacks wraps".into())
        })
    })
}

/// Checks that each keyring is stored under its own id, and has exactly one scheduled garbage collection check.
fn check_keyring_deadlines(rows: &dyn Rows) -> Result {
    let mut watched = BTreeSet::new();
    check_each_row::<()>(rows, &[ordinal::KEYRING_DUE], |key, ()| {
        let Key::KeyringDue(_, room, id) = key else { return Ok(()) };
        let row: KeyringRow = rows::get(rows, &Key::Keyring(room, id)).ok_or("its keyring is gone")?;
        ensure(row.keyring.is_some_and(|signed| signed.payload_hash() == id), || "its keyring has another id".into())?;
        ensure(watched.insert((room, id)), || "a second deadline".into())
    })?;
    ensure(watched.len() as u64 == count_rows(rows, &[ordinal::KEYRING]), || "keyrings without a deadline".into())
}

/// Checks that each ticket has a scheduled garbage collection check, and a keyring that is kept at least as long as the
/// ticket.
fn check_ticket_deadlines(rows: &dyn Rows) -> Result {
    let mut watched = BTreeSet::new();
    check_each_row::<()>(rows, &[ordinal::TICKET_DUE], |key, ()| {
        if let Key::TicketDue(_, room, keyring, session) = key {
            watched.insert((room, keyring, session));
        }
        Ok(())
    })?;
    check_each_row::<TicketRow>(rows, &[ordinal::TICKET], |key, ticket| {
        let Key::Ticket(room, id, session) = key else { return Ok(()) };
        ensure(watched.contains(&(room, id, session)), || "no deadline".into())?;
        let keyring: KeyringRow = rows::get(rows, &Key::Keyring(room, id)).ok_or("its keyring is gone")?;
        ensure(ticket.end_sequence <= keyring.end_sequence, || "it has a later message than its keyring".into())
    })
}
