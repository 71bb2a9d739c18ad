//! Checks and stores the record of a run. The record is checked once, but each of its messages gets an answer of its own. It
//! is stored as it came if all of them are new, and otherwise split, so that nothing of a refused message is stored.

use bytes::Bytes;
use unibus_proto::fields::{invalid, require};
use unibus_proto::run::{Tree, parse_record};
use unibus_proto::v1::{Header, OutgoingMessage, Reject, SealedBody, SealedRun, StoredRun};
use unibus_proto::validate::find_headers_violation;
use unibus_trust::mutants;

use super::{GroupPublisher, check_epoch, check_keys};
use crate::step::Step;

/// The record of a run with the result of its check, which holds for all its messages.
pub(super) struct CheckedRun {
    record: Bytes,
    checksum: u32,
    run: Result<SealedRun, Reject>,
}

impl CheckedRun {
    /// Returns the checksum by which a retry of `message` is recognised. It covers the salts of the run, so it confirms
    /// no guess of an erased message.
    pub(super) fn checksum_of(&self, message: &OutgoingMessage) -> u32 {
        self.checksum.wrapping_add(message.run_position())
    }

    /// Returns the headers of `message`, or none if the record is rejected.
    pub(super) fn headers_of(&self, message: &OutgoingMessage) -> &[Header] {
        self.run.as_ref().map_or(&[], |run| &run.items[message.run_position() as usize].headers)
    }

    /// Returns the fields that all messages share, or their rejection.
    pub(super) fn head(&self) -> Result<&SealedBody, Reject> {
        self.run.as_ref().map(head_of).map_err(Reject::clone)
    }
}

fn head_of(run: &SealedRun) -> &SealedBody {
    run.head.as_ref().expect("the record was checked")
}

impl GroupPublisher<'_> {
    /// Checks the record that the first of `messages` carries.
    pub(super) fn check_run(&mut self, step: &Step<'_>, messages: &[OutgoingMessage]) -> CheckedRun {
        let room = &self.room.row;
        let run = parse_record(messages).and_then(|run| {
            require(room.policy.is_some_and(|policy| policy.encrypt), || {
                invalid(format!("run: room {} is not encrypted; publish each message by itself", room.subject))
            })?;
            run.items.iter().find_map(|item| find_headers_violation(&item.headers)).map_or(Ok(()), Err)?;
            check_epoch(room, head_of(&run))?;
            check_keys(step.rows, &step.group, (self.ids.room, room), self.ids.device, self.keys, head_of(&run))?;
            Ok(run)
        });
        let record = messages[0].body.clone();
        CheckedRun { checksum: crc32c::crc32c(&record), record, run }
    }

    /// Encodes those messages of a run that have got sequences.
    pub(super) fn store_run(&mut self, step: &Step<'_>, CheckedRun { record, run, .. }: CheckedRun) {
        let room = &mut self.room.row;
        let accepted = &mut self.accepted_of_run;
        // The appender hands out the same sequences again.
        room.next_sequence -= accepted.len() as u64;
        let (Ok(run), Some((_, first))) = (run, accepted.first()) else { return accepted.clear() };

        let originals: Vec<_> = accepted.iter().filter_map(|(_, labels)| labels.original).collect();
        let has_all = accepted.len() == run.items.len() || mutants::is(mutants::RUN_STORED_WHOLE);
        if has_all && [0, accepted.len()].contains(&originals.len()) {
            let stored = StoredRun {
                count: accepted.len() as u32,
                user: self.ids.user.to_string(),
                device_id: self.ids.device.to_bytes(),
                producer_id: self.ids.producer.to_bytes(),
                first_number: first.number,
                sealed: record,
                originals,
            };
            accepted.clear();
            return self.appender.push_run(room, step.now(), stored);
        }

        let tree = Tree::over(&run.items).expect("the record was checked");
        for (position, labels) in accepted.drain(..) {
            self.appender.push_message(room, step.now(), &self.sender, &tree.single(&run, position), labels);
        }
    }
}
