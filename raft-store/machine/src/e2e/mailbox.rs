//! Letters between devices. Each device has an ordered mailbox. A letter stays until its device confirms that it has
//! taken the letter. A full mailbox refuses new letters, and never drops old ones.
//!
//! A device reads the letters after the last sequence that it has seen, and a restore or a rollback of all disks may
//! have lost that sequence. Sequences therefore follow the time, and jump ahead of all earlier ones after a restore.

use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::fields::require_at_most;
use unibus_proto::id::DeviceId;
use unibus_proto::limits::{DEVICES_PER_REQUEST_MAX, MAIL_BYTES_MAX, MAILBOX_BYTES_MAX, MAILBOX_LETTERS_MAX};
use unibus_proto::log::{MailSend, MailTaken};
use unibus_proto::row::MailboxRow;
use unibus_proto::v1::{DeviceName, Mail, OutgoingMail, Reject, SendMailResponse, Undelivered};
use unibus_trust::mutants;

use crate::e2e::keys::{parse_device, parse_live_device};
use crate::key::{self, Key, ordinal};
use crate::level::ROLLBACKS_LEVEL;
use crate::meta::recovery;
use crate::request::run_once_per_request;
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// After a restore, the sequence numbers in a device's mailbox continue from the restore's time in milliseconds
/// multiplied by this factor, so that none is reused. No mailbox gets this many messages per millisecond, and the
/// product stays below 2^53, which JavaScript represents exactly.
const SEQUENCES_PER_MS: u64 = 1_000;

pub(crate) fn send_letters(step: &mut Step<'_>, send: &MailSend) -> Result<CommandReply, Reject> {
    require_at_most(send.mail.len(), DEVICES_PER_REQUEST_MAX, "letters")?;
    send.mail
        .iter()
        .try_for_each(|mail| require_at_most(mail.ciphertext.len(), MAIL_BYTES_MAX, "bytes of a letter"))?;
    // The sender's device list is in another shard; it was checked when they signed in.
    parse_device(send.from.as_ref())?;
    run_once_per_request(step, &send.request_id, "MailSend", &send.encode_to_vec(), |step| {
        let undelivered = send.mail.iter().filter_map(|mail| {
            let code = store_letter(step, send.from.as_ref(), mail).err()?;
            Some(Undelivered { to: mail.to.clone(), code: code.as_str().into() })
        });
        CommandReply::Sent(SendMailResponse { undelivered: undelivered.collect() })
    })
}

fn store_letter(step: &mut Step<'_>, from: Option<&DeviceName>, mail: &OutgoingMail) -> Result<(), ErrorCode> {
    let (user, device) = parse_live_device(step.rows, mail.to.as_ref()).map_err(|_| ErrorCode::DeviceNotFound)?;
    let place = Key::Mailbox(user.as_str(), device);
    let mut mailbox: MailboxRow = rows::get(step.rows, &place).unwrap_or_default();
    let bytes = mailbox.bytes + mail.ciphertext.len() as u64;
    if mailbox.letters >= MAILBOX_LETTERS_MAX || bytes > MAILBOX_BYTES_MAX {
        return Err(ErrorCode::QuotaExceeded);
    }
    let lost_up_to = highest_lost_sequence(step);
    if mailbox.last_sequence < lost_up_to && !mutants::is(mutants::LETTER_SEQUENCES_REUSED) {
        mailbox.taken = Some(last_taken_sequence_in(&mailbox));
        mailbox.last_sequence = lost_up_to;
    }
    mailbox = MailboxRow { last_sequence: mailbox.last_sequence + 1, letters: mailbox.letters + 1, bytes, ..mailbox };
    let letter = Mail {
        sequence: mailbox.last_sequence,
        from: from.cloned(),
        kind: mail.kind,
        ciphertext: mail.ciphertext.clone(),
        time_ms: step.now(),
    };
    rows::put(step.rows, &Key::Letter(user.as_str(), device, letter.sequence), &letter);
    rows::put(step.rows, &place, &mailbox);
    Ok(())
}

/// Returns an upper bound of the sequences that a restore or a rollback may have lost.
fn highest_lost_sequence(step: &Step<'_>) -> u64 {
    let restore_ms = recovery::last_restore_ms(&step.group);
    // A millisecond counts only once here, so that the next restore jumps further even if log time was ahead.
    let elapsed_ms =
        if step.group.feature_level >= ROLLBACKS_LEVEL { step.now().saturating_sub(restore_ms) } else { 0 };
    restore_ms.saturating_mul(SEQUENCES_PER_MS).saturating_add(elapsed_ms)
}

pub(crate) fn delete_taken_letters(step: &mut Step<'_>, taken: &MailTaken) -> Result<CommandReply, Reject> {
    let (user, device) = parse_live_device(step.rows, taken.device.as_ref())?;
    let place = Key::Mailbox(user.as_str(), device);
    let Some(mut mailbox) = rows::get::<MailboxRow>(step.rows, &place) else { return Ok(done()) };
    let (from, _) = key::range_of_device(ordinal::LETTER, user.as_str(), device);
    let to = key::after(&Key::Letter(user.as_str(), device, taken.up_to));
    for (key, value) in step.rows.scan(&from, &to, usize::MAX) {
        let letter: Mail = rows::decode(&key, value);
        mailbox.letters -= 1;
        mailbox.bytes -= letter.ciphertext.len() as u64;
        mailbox.taken = mailbox.taken.and(Some(letter.sequence));
        step.rows.delete(&key);
    }
    rows::put(step.rows, &place, &mailbox);
    Ok(done())
}

/// Returns the sequence of the last key message (letter) that a device has removed from its mailbox.
pub(crate) fn last_taken_sequence(rows: &dyn Rows, user: &str, device: DeviceId) -> u64 {
    last_taken_sequence_in(&rows::get(rows, &Key::Mailbox(user, device)).unwrap_or_default())
}

fn last_taken_sequence_in(mailbox: &MailboxRow) -> u64 {
    mailbox.taken.unwrap_or(mailbox.last_sequence - u64::from(mailbox.letters))
}

/// Deletes the mailbox of a retired or revoked device, with all key messages (letters) in it.
pub(crate) fn delete_mailbox(rows: &mut dyn Rows, user: &str, device: DeviceId) {
    let (from, to) = key::range_of_device(ordinal::LETTER, user, device);
    rows.scan(&from, &to, usize::MAX).iter().for_each(|(key, _)| rows.delete(key));
    rows::delete(rows, &Key::Mailbox(user, device));
}
