//! Reads the stored messages that a user names: one by its room and sequence, or the last ones of a room.

use unibus_client::e2e::Opened;
use unibus_client::{Entry, Error, ErrorCode, Page, Reader, Start, Unibus};

use crate::exit::{Failure, Result};
use crate::parse::MessagePlace;
use crate::session::During;

/// Returns the message at a place, decrypted if possible.
pub async fn message(bus: &Unibus, place: &MessagePlace, step: &str) -> Result<Opened> {
    let MessagePlace { subject, sequence } = place;
    let found = match bus.read_one(subject.as_str(), *sequence).await.during(step)? {
        Entry::Message(opened) => return Ok(*opened),
        Entry::Roster(_) => "this entry is a change of the room's members or settings, not a message",
        _ => {
            "there is no message with this sequence number: the number belongs to a part of an uploaded file, the \
             message has expired or was erased, or the room has not reached this number yet"
        }
    };
    Err(Failure::local(format!("{step}: {found}"))
        .remedy(format!("unibusctl sub {subject} --from {sequence} --until-end")))
}

/// Reads the first page of a room's last messages. If retention has passed `start` meanwhile, they begin at the earliest
/// one. On a later page, that would hide a gap.
pub async fn page_of_last(reader: &Reader, room: &str, start: Start, count: usize) -> std::result::Result<Page, Error> {
    let is_passed = |lowest| matches!(start, Start::Sequence(first) if first.0 < lowest);
    match reader.read(room, start, count).await {
        Err(Error { code: ErrorCode::OutOfRange, range: Some((lowest, _)), .. }) if is_passed(lowest) => {
            reader.read(room, Start::Earliest, count).await
        }
        page => page,
    }
}
