//! Reads all messages of a saved room before `backup extract` copies any, so that an unreadable one changes nothing.

use std::collections::BTreeSet;

use unibus_client::e2e::Refusal;
use unibus_client::{Error, Received};
use unibus_proto::id::Handle;
use unibus_proto::v1::delivery::Entry;

use super::consumers::SavedReasons;
use super::decryption::{Batch, SavedReader};
use super::saved_files::SavedFiles;
use super::saved_room::SavedRoom;
use crate::base::exit::{Failure, Result};
use crate::base::output::count;

/// The facts about a saved room's messages that must be known before the first one is copied.
#[derive(Default)]
pub struct Survey {
    /// Sequences of the messages that this device cannot decrypt or verify.
    pub unreadable: BTreeSet<u64>,
    pub files: SavedFiles,
    pub reasons: SavedReasons,
    /// Sequence of the first message or part, or the end of the room if there is none.
    pub first: u64,
    /// Number of readable messages.
    pub messages: u64,
    /// Number of readable messages whose sender is not the caller.
    pub messages_of_others: u64,
    /// Number of messages that were erased before the backup.
    pub erased: u64,
}

impl Survey {
    /// Reads the room. Fails if a message is unreadable, unless `skips_unreadable` is set.
    pub async fn read(
        saved: &SavedRoom,
        reader: Option<SavedReader>,
        caller: &Handle,
        skips_unreadable: bool,
    ) -> Result<Self> {
        let reasons = SavedReasons::of(&saved.consumers);
        let mut survey = Self { first: saved.row.next_sequence, reasons, ..Self::default() };
        let mut first_failure = None;
        let mut batch = Batch::default();
        let mut entries = saved.entries();
        loop {
            let entry = entries.next().transpose()?;
            let is_end = entry.is_none();
            if let Some(entry) = entry {
                survey.first = survey.first.min(entry.sequence);
                match entry.content {
                    Entry::Message(message) => batch.push(saved.to_received(entry.sequence, entry.time_ms, message)?),
                    _ => survey.files.add_part(entry.sequence),
                }
            }
            if !batch.is_full() && !is_end {
                continue;
            }

            for (message, refusal) in batch.open(reader.as_ref()).await? {
                match refusal {
                    Some(refusal) => {
                        survey.unreadable.insert(message.sequence.0);
                        first_failure.get_or_insert_with(|| unreadable_error(&message, refusal));
                    }
                    None => survey.add_readable(&message, caller),
                }
            }
            if is_end {
                break;
            }
        }

        survey.erased = entries.erased();
        match first_failure.filter(|_| !skips_unreadable) {
            Some(failure) => Err(failure
                .during(format!("found {} that cannot be read", count(survey.unreadable.len() as u64, "message")))),
            None => Ok(survey),
        }
    }

    fn add_readable(&mut self, message: &Received, caller: &Handle) {
        self.messages += 1;
        self.messages_of_others += u64::from(*message.user != *caller.as_str());
        self.reasons.open(message);
        if let Some(blob) = message.blob() {
            self.files.add_message(message.sequence.0, &blob.parts);
        }
    }
}

pub fn unreadable_error(message: &Received, refusal: Refusal) -> Failure {
    let why = format!("sequence {} cannot be decrypted on this device: {refusal}", message.sequence);
    Failure::of_code(Error::unreadable(message, refusal).code, why).remedy(
        "run this command as a member who could decrypt all messages of the room when the backup was made, such as the spare \
         admin with UNIBUS_CREDENTIALS_FILE=recovery.credentials; if that member's keys are missing on this device, first \
         run `unibusctl key backup restore`. To copy only the other messages, add --skip-unreadable",
    )
}
