//! Runs go only where older clients do not look, and no node can give a message of a run the body of another.

use unibus_client::Received;
use unibus_proto::feature::CLIENT_LEVEL;
use unibus_proto::v1::{Keyring, SealedBody};

use super::{Witness, decode};
use crate::model::{Number, body_of, number_of};
use crate::route::User;
use crate::verdict::{Checked, ensure};

impl Witness {
    /// Records the form in which a message is sent, and checks the keyring of a run.
    pub(super) fn judge_sealing(&mut self, number: Option<Number>, sealed: Option<&SealedBody>) -> Checked {
        match sealed {
            None => self.in_plaintext.extend(number),
            Some(sealed) if sealed.run.is_some() => {
                let level = self.documents.get(&sealed.keyring_id).map(|it| decode::<Keyring>(it).client_level);
                ensure!(Runs, level >= Some(CLIENT_LEVEL), "has sent a run under a keyring of client level {level:?}");
                self.in_runs.extend(number);
            }
            Some(_) => {}
        }
        Ok(())
    }

    /// Judges a message that a program has accepted while nodes lie.
    pub fn judge_opened(&self, reader: User, message: &Received) -> Checked {
        let mut only_sealed = self.in_runs.difference(&self.in_plaintext).copied();
        let Some(sent) = only_sealed.find(|number| message.body == body_of(*number)) else { return Ok(()) };
        let shown = number_of(message);
        ensure!(Runs, shown == Some(sent), "{reader:?} has accepted the body of message {sent} as that of {shown:?}");
        Ok(())
    }
}
