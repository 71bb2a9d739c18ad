//! Every encrypted message is sent as an envelope, and no node can give a message of a run the content or the place of another.

use unibus_client::Received;
use unibus_proto::v1::SealedBody;

use super::Witness;
use crate::model::{Number, body_of, has_content_of, number_of};
use crate::route::User;
use crate::verdict::{Checked, ensure};

impl Witness {
    /// Records the form in which a message is sent as this number of its producer, and checks the keyring of a run.
    pub(super) fn judge_sealing(
        &mut self,
        number: Option<Number>,
        sent_as: u64,
        sealed: Option<&SealedBody>,
    ) -> Checked {
        let Some(sealed) = sealed else {
            self.in_plaintext.extend(number);
            return Ok(());
        };
        ensure!(Runs, sealed.has_envelope && sealed.run.is_some(), "has sent a message in an earlier format");
        if sealed.run.as_ref().is_some_and(|place| !place.path.is_empty()) {
            ensure!(Runs, !sealed.keyring_id.is_empty(), "has sent a run of several messages without a keyring");
            self.in_runs.extend(number);
        }
        if let Some(number) = number {
            self.sealed.entry(number).or_default().insert(sent_as);
        }
        Ok(())
    }

    /// Judges a message that a program has accepted while nodes lie. With `has_true_numbers`, they have left the producers'
    /// numbers as they were, which then tell the place at which the message was shown.
    pub fn judge_opened(&self, reader: User, message: &Received, has_true_numbers: bool) -> Checked {
        let shown = number_of(message);
        let mut only_sealed = self.sealed.iter().filter(|(number, _)| !self.in_plaintext.contains(number));
        let is_it = |number: Number| message.body == body_of(number);
        let Some((&sent, sent_as)) = only_sealed.find(|(number, _)| is_it(**number)) else { return Ok(()) };
        let is_intact = shown == Some(sent) && has_content_of(message, sent);
        ensure!(Runs, is_intact, "{reader:?} has accepted the body of message {sent} with {:?}", message.headers);

        let is_in_place = !has_true_numbers || sent_as.contains(&message.number);
        ensure!(
            Runs,
            is_in_place,
            "{reader:?} has accepted message {sent} as number {}, not {sent_as:?}",
            message.number
        );
        Ok(())
    }
}
