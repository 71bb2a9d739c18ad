//! Reads this device's mailbox, and finds the keys that letters have brought.

use std::time::Duration;

use unibus_proto::v1::device_letter::Content;
use unibus_proto::v1::{DeviceBundle, DeviceLetter, Mail, ReadMailboxResponse, SealedBody, SessionKey};

use super::olm::OlmAccount;
use super::{Letters, history, questions};
use crate::e2e::backup::room_keys;
use crate::e2e::messages::inbound::InboundSession;
use crate::e2e::messages::inbound_sessions::{InboundSessions, save_inbound_session};
use crate::error::refusal::Refusal;
use crate::key_store::Records;
use crate::trust::rooms::VerifiedRooms;
use crate::{Error, Received};

/// Largest difference between the clocks of nodes, in milliseconds.
const CLOCK_SKEW_MAX_MS: u64 = 2_000;

/// Pause before a key that did not arrive is looked for again.
const KEY_LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// A cached failure to find a session's key. The key is missing, or decrypts only later messages.
pub(super) struct MissingKey {
    /// Time of the last attempt to find the key.
    looked_up_at: Duration,
    /// True if this device should have been sent the key of the message for which the lookup failed.
    was_expected: bool,
    refusal: Refusal,
}

impl Letters {
    /// Reads and processes the device-to-device messages (letters) in this device's mailbox, which carry keys and key
    /// requests. Returns whether there were any.
    pub(crate) async fn read_letters(&mut self) -> Result<bool, Error> {
        let look = |records: &Records<'_>| {
            self.has_key_requests = questions::has_pending_key_requests(records)?;
            Ok(OlmAccount::load(records, self.client.identity())?.read)
        };
        let read = self.verifier.read(look).await?;
        let ReadMailboxResponse { mail, time_ms } = self.client.read_mailbox(read, 0).await?;
        let Some(last) = mail.last().map(|letter| letter.sequence) else {
            self.download_announced_histories().await?;
            self.letters_read_ms = self.letters_read_ms.max(time_ms);
            return Ok(false);
        };
        self.has_key_requests |= self.verifier.change(|records| self.open_letters(records, &mail)).await?;
        self.client.take_mail(last).await?;
        self.download_announced_histories().await?;
        self.missing_keys.clear();
        self.publish_one_time_keys(false).await?;
        self.backup.back_up_sessions().await?;
        Ok(true)
    }

    /// Decrypts letters and saves their content in the key store. Returns whether any of them is a key request.
    fn open_letters(&self, records: &mut Records<'_>, mail: &[Mail]) -> Result<bool, Error> {
        let identity = self.client.identity();
        let mut olm = OlmAccount::load(records, identity)?;
        let mut requests = Vec::new();
        // Another program of this device may have read some of them meanwhile.
        let read = olm.read;
        for mail in mail.iter().filter(|mail| mail.sequence > read) {
            olm.read = mail.sequence;
            let Some(letter) = olm.open(records, identity, self.client.cluster_id(), mail)? else { continue };
            match &letter.content {
                Some(Content::SessionKey(key)) => self.save_key_from_letter(records, &letter, key)?,
                Some(Content::KeyRequest(request)) => requests.extend(letter.from.map(|from| (from, request.clone()))),
                Some(Content::KeyWithheld(answer)) => Self::record_withheld_key(records, letter.from.as_ref(), answer)?,
                Some(Content::RoomHistory(told)) => history::save_history_announcement(records, told),
                // A content of a later version.
                None => {}
            }
        }
        olm.save(records);

        let has_requests = !requests.is_empty();
        questions::save_key_requests(records, requests)?;
        Ok(has_requests)
    }

    fn save_key_from_letter(
        &self,
        records: &mut Records<'_>,
        letter: &DeviceLetter,
        key: &SessionKey,
    ) -> Result<(), Error> {
        let bundle = letter.bundle.as_ref().and_then(|bundle| bundle.decode_unverified::<DeviceBundle>().ok());
        let device_key = bundle.map(|bundle| bundle.ed25519_key).unwrap_or_default();
        let Some((id, opening)) = InboundSession::from_letter(letter, key, self.client.cluster_id(), &device_key)
        else {
            return Ok(());
        };
        if save_inbound_session(records, &id, opening)? {
            room_keys::queue_for_backup(records, &InboundSession::record_name(&id))?;
            history::save_ownership_proof(records, &id, letter, key);
        }
        Ok(())
    }

    /// Reads the mailbox until it is empty, after making sure that this device can be sent letters.
    pub(crate) async fn collect(&mut self) -> Result<(), Error> {
        self.ensure_keys_published().await?;
        while self.read_letters().await? {}
        Ok(())
    }

    /// Loads a message's session key from the key store, and checks this device's mailbox on the nodes if the store
    /// lacks it. The sender puts the key into the mailbox before it publishes the message, or later on request. Returns
    /// `None` on success, and otherwise the reason why the message is unreadable.
    pub(crate) async fn find_key(
        &mut self,
        rooms: &mut VerifiedRooms,
        sessions: &mut InboundSessions,
        message: &Received,
        sealed: &SealedBody,
    ) -> Result<Option<Refusal>, Error> {
        let id = &sealed.session_id[..];
        let now = self.client.core.platform.now();
        let is_read = self.letters_read_ms > message.time_ms.saturating_add(CLOCK_SKEW_MAX_MS);
        // For a session that began before this device's user was a member, the key of a later message may be due.
        let is_due = self.should_have_key(rooms, message);
        let is_new =
            |absent: &MissingKey| now - absent.looked_up_at < KEY_LOOKUP_INTERVAL && absent.was_expected >= is_due;
        let mut is_read = match self.missing_keys.get(id) {
            Some(absent) if is_read && is_new(absent) => return Ok(Some(absent.refusal)),
            Some(_) => false,
            None => is_read,
        };
        loop {
            if sessions.load_stored(&self.verifier, message, sealed, is_read).await? {
                return Ok(None);
            }
            if !self.verifier.is_lasting().await? {
                return Ok(Some(Refusal::KeyPending));
            }
            self.ensure_keys_published().await?;
            if is_read {
                let refusal = self.request_missing_key(rooms, message, id).await?;
                self.missing_keys.insert(id.to_vec(), MissingKey { looked_up_at: now, was_expected: is_due, refusal });
                return Ok(Some(refusal));
            }
            is_read = !self.read_letters().await?;
            // Only after letters were taken, which shows that the cluster has a majority to store the answers.
            if !is_read {
                self.answer_key_requests(rooms).await;
            }
        }
    }

    /// Makes the next message of each session whose key was missing look for that key again.
    pub(crate) fn forget_missing_keys(&mut self) {
        self.missing_keys.clear();
    }
}
