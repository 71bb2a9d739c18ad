//! Reads the stored message that a user names.

use unibus_client::e2e::Opened;
use unibus_client::{Entry, Unibus};

use crate::base::exit::{Failure, Result};
use crate::base::parse::MessagePlace;
use crate::session::During;

/// Reads the message at `place`, and decrypts it if possible. Fails if the entry there is not a message.
pub async fn message(bus: &Unibus, place: &MessagePlace, step: &str) -> Result<Opened> {
    let MessagePlace { subject, sequence } = place;
    let found = match bus.reader().read_at(subject.as_str(), *sequence).await.during(step)? {
        Entry::Message(opened) => return Ok(*opened),
        Entry::Roster(_) => "this entry is a change of the room's members or settings, not a message",
        _ => {
            "there is no message with this sequence number: the number belongs to a part of an uploaded file, the \
             message has expired, was erased or was a finished job, or the room has not reached this number yet"
        }
    };
    Err(Failure::local(format!("{step}: {found}"))
        .remedy(format!("unibusctl sub {subject} --from {sequence} --until-end")))
}
