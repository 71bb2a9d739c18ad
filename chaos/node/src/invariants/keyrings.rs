//! I21: in a room with keyrings, every member reads every retained message of their membership, and nobody else does.
//!
//! Membership is judged by places in the room's timeline, so neither clocks nor changes with an unknown outcome matter.

use std::collections::BTreeMap;

use crate::history::keyrings::{Keyrings, Reading};
use crate::history::{History, Outcome};
use crate::invariants::Violation;

const INVARIANT: &str = "I21 members read their messages, and nobody else does";

/// Fails if a program read too little, too much, or something other than what was published.
pub fn check(history: &History) -> Result<(), Violation> {
    judge(&history.keyrings).map_err(|what| Violation { invariant: INVARIANT, what })
}

fn judge(room: &Keyrings) -> Result<(), String> {
    if let Some(error) = room.accusations.first() {
        return Err(format!("the SDK accuses honest nodes: {error}"));
    }
    for reading in &room.readings {
        let judged = check_access(room, reading).and_then(|()| check_order(room, reading));
        judged.and_then(|()| check_acked(room, reading)).map_err(|what| format!("{} {what}", reading.name))?;
    }
    check_revoked(room)
}

/// The messages of the user's memberships open, and no others.
fn check_access(room: &Keyrings, reading: &Reading) -> Result<(), String> {
    // A run that ends early has no roster.
    if room.changes.is_empty() {
        return Ok(());
    }
    for (sequence, read) in &reading.read {
        match (room.is_member(&reading.user, *sequence), read) {
            (true, Err(reason)) => return Err(format!("cannot read message {sequence} of its membership: {reason}")),
            (false, Ok(_)) => return Err(format!("reads message {sequence}, which is outside its membership")),
            _ => {}
        }
    }
    Ok(())
}

/// Each text was published, and those of one publisher come once each and in order.
fn check_order(room: &Keyrings, reading: &Reading) -> Result<(), String> {
    let mut last = BTreeMap::new();
    for (sequence, text) in reading.read.iter().filter_map(|(sequence, read)| Some((sequence, read.as_ref().ok()?))) {
        let Some(said) = room.said.get(text).filter(|said| said.outcome != Outcome::Refused) else {
            return Err(format!("reads {text:?} at {sequence}, which was refused or never published"));
        };
        if last.insert(said.publisher, said.number).is_some_and(|before| before >= said.number) {
            return Err(format!("reads {text:?} at {sequence}, a second time or after a later one of its publisher"));
        }
    }
    Ok(())
}

/// Each acknowledged message is at the place that its answer named.
fn check_acked(room: &Keyrings, reading: &Reading) -> Result<(), String> {
    for (text, said) in &room.said {
        let Outcome::Acked { sequence: sequence @ 1.., .. } = said.outcome else { continue };
        match reading.read.get(&sequence) {
            None if reading.is_complete => return Err(format!("lacks {text:?}, acknowledged at {sequence}")),
            Some(Ok(other)) if other != text => {
                return Err(format!("reads {other:?} at {sequence}, expected {text:?}"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// A message that was published after a revocation has no wrap for the revoked device.
fn check_revoked(room: &Keyrings) -> Result<(), String> {
    for (device, at) in &room.revoked {
        for (text, said) in room.said.iter().filter(|(_, said)| said.began > *at) {
            if let Outcome::Acked { sequence, .. } = said.outcome
                && room.wrapped.contains(&(*device, sequence))
            {
                return Err(format!("the keyring of {text:?} is wrapped for device {device}, revoked at {at} ns"));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use unibus_proto::id::DeviceId;

    use super::*;
    use crate::history::keyrings::{Change, Said};

    /// One publisher has sent "m1" to "m5" at those sequences, except 2: there the reader joined.
    fn room(read: &[(u64, Result<&str, &'static str>)]) -> Keyrings {
        let said = |sequence: u64| {
            let outcome = Outcome::Acked { at: sequence, sequence };
            (format!("m{sequence}"), Said { publisher: 0, number: sequence as usize, began: sequence, outcome })
        };
        let read = read.iter().map(|(sequence, read)| (*sequence, read.map(String::from))).collect();
        Keyrings {
            said: [1, 3, 4, 5].map(said).into(),
            changes: vec![Change { sequence: 2, user: "lee".into(), is_member: true }],
            readings: vec![Reading { user: "lee".into(), read, ..Reading::default() }],
            ..Keyrings::default()
        }
    }

    #[test]
    fn catches_a_member_who_cannot_read_and_a_stranger_who_can() {
        assert_eq!(judge(&room(&[(1, Err("KEY_PENDING")), (3, Ok("m3"))])), Ok(()));
        assert!(judge(&room(&[(3, Err("KEY_PENDING"))])).unwrap_err().contains("cannot read"));
        assert!(judge(&room(&[(1, Ok("m1"))])).unwrap_err().contains("outside its membership"));
    }

    #[test]
    fn catches_duplicates_and_losses() {
        assert!(judge(&room(&[(3, Ok("m3")), (6, Ok("m3"))])).unwrap_err().contains("a second time"));
        let mut lossy = room(&[(1, Err("KEY_PENDING")), (3, Ok("m3")), (5, Ok("m5"))]);
        lossy.readings[0].is_complete = true;
        assert!(judge(&lossy).unwrap_err().contains("lacks \"m4\""));
    }

    #[test]
    fn catches_a_wrap_for_a_revoked_device() {
        let device = DeviceId([1; 16]);
        let wrapped =
            |sequence| Keyrings { revoked: vec![(device, 4)], wrapped: vec![(device, sequence)], ..room(&[]) };
        assert_eq!(judge(&wrapped(3)), Ok(()));
        assert!(judge(&wrapped(5)).is_err());
    }
}
