//! Encrypts and sends letters to other devices, mainly those that carry the key of an outbound session.

use std::collections::{BTreeMap, BTreeSet};

use unibus_proto::id::{DeviceId, RoomId};
use unibus_proto::v1::device_letter::Content;
use unibus_proto::v1::{DeviceLetter, DeviceName, OneTimeKey, OutgoingMail, SessionKey};

use super::olm::{OlmAccount, OlmRoute};
use super::{Letters, sessions};
use crate::e2e::messages::inbound::InboundSession;
use crate::e2e::messages::outbound::{KeyRecipients, OutboundSession};
use crate::key_store::Records;
use crate::trust::recipients::Recipient;
use crate::{Error, ErrorCode};

/// The maximum number of devices that are sent a key in one request. Other publishers wait while a node handles the
/// request: with 250 devices their p99 latency was 2.4 times as high, and with 32 it was unchanged
/// (docs/reference/performance.md).
const LETTERS_PER_REQUEST: usize = 32;

/// The one-time public key that was claimed from the nodes for each device, in order to begin an Olm session with it.
type OneTimeKeys = BTreeMap<DeviceId, Vec<u8>>;

/// The encrypted letters that carry the key of one outbound session, one for each recipient device.
pub(crate) struct KeyLetters {
    /// The index of the session's next message at the time when the letters were encrypted.
    next_message_index: u32,
    mail: Vec<OutgoingMail>,
}

impl Letters {
    /// Creates a device-to-device message (a letter) from this device to `to`. The caller fills in the content.
    pub(crate) fn empty_letter(&self, to: Option<&Recipient>) -> DeviceLetter {
        let identity = self.client.identity();
        let proof = identity.actor_proof(self.client.cluster_id());
        DeviceLetter {
            to: to.map(Recipient::name),
            to_key: to.map(|to| to.bundle.ed25519_key.clone()).unwrap_or_default(),
            from: Some(identity.device_name()),
            user_key: proof.user_key,
            bundle: proof.bundle,
            content: None,
        }
    }

    /// Encrypts and sends one device-to-device message (a letter), in a new Olm session or in the newest one. Returns
    /// whether the letter is now stored in the recipient's mailbox.
    pub(super) async fn send_letter(
        &self,
        to: &Recipient,
        content: Content,
        in_new_session: bool,
    ) -> Result<bool, Error> {
        let key = if in_new_session { self.claim_one_time_keys(&[to]).await?.remove(&to.device) } else { None };
        let seal = |records: &mut Records<'_>| {
            let olm = OlmAccount::load(records, self.client.identity())?;
            self.seal_letter(records, &olm, to, OlmRoute::new_or_newest_session(key.as_deref()), content)
        };
        let Some((mail, _)) = self.verifier.change(seal).await? else { return Ok(false) };
        Ok(self.client.send_mail(to.room, vec![mail]).await?.is_empty())
    }

    /// Encrypts a device-to-device message (a letter), and returns it with the ids of the Olm sessions that have lately
    /// carried keys to its recipient. Send it only after `records` is committed, so that a crash cannot make the device
    /// use the same encryption key twice.
    pub(super) fn seal_letter(
        &self,
        records: &mut Records<'_>,
        olm: &OlmAccount,
        to: &Recipient,
        route: OlmRoute<'_>,
        content: Content,
    ) -> Result<Option<(OutgoingMail, Vec<String>)>, Error> {
        let letter = DeviceLetter { content: Some(content), ..self.empty_letter(Some(to)) };
        let sealed = olm.seal(records, (to.device, &to.bundle.curve25519_key), route, &letter)?;
        Ok(sealed.map(|it| {
            (OutgoingMail { to: Some(to.name()), kind: it.kind, ciphertext: it.ciphertext }, it.key_carrier_ids)
        }))
    }

    /// Claims a one-time key of each recipient with which this device has no Olm session yet.
    pub(crate) async fn claim_keys_for_new_sessions(&self, recipients: &[Recipient]) -> Result<OneTimeKeys, Error> {
        let own = self.client.identity().device_id();
        let devices_with_session = self.verifier.read(sessions::devices_with_session).await?;
        let is_stranger = |to: &&Recipient| to.device != own && !devices_with_session.contains(&to.device);
        let strangers: Vec<&Recipient> = recipients.iter().filter(is_stranger).collect();

        let mut keys = OneTimeKeys::new();
        for part in strangers.chunks(LETTERS_PER_REQUEST) {
            keys.extend(self.claim_one_time_keys(part).await?);
        }
        Ok(keys)
    }

    /// Encrypts a session's key separately for each recipient device that lacks it, and records that those devices may
    /// have the key from now on.
    pub(crate) fn seal_letters(
        &self,
        records: &mut Records<'_>,
        sealing: &mut OutboundSession,
        recipients: &[Recipient],
        one_time_keys: &OneTimeKeys,
    ) -> Result<KeyLetters, Error> {
        let own = self.client.identity().device_id();
        let lacks = |to: &&Recipient| to.device != own && !sealing.given.to.contains_key(&to.device.to_string());
        let missing: Vec<&Recipient> = recipients.iter().filter(lacks).collect();
        let mut letters = KeyLetters { next_message_index: sealing.next_index(), mail: Vec::new() };
        if missing.is_empty() {
            return Ok(letters);
        }

        let olm = OlmAccount::load(records, self.client.identity())?;
        let devices_with_session = sessions::devices_with_session(records)?;
        let session_key = sealing.key();
        for to in missing {
            let due_from = *sealing.given.due.entry(to.device.to_string()).or_insert(letters.next_message_index);
            // A device gets only one letter for a session, so a late one also opens the messages that it has missed.
            // It has the current key too, for clients that never ask for keys and so cannot import an exported one.
            let mut key = session_key.clone();
            if due_from < letters.next_message_index
                && let Some(earlier) = export_key_from_index(records, sealing, due_from)?
            {
                key.exported = earlier.exported;
            }
            // Another program may have begun an Olm session since the claim, and the recipient keeps only a few.
            let one_time_key = one_time_keys.get(&to.device).filter(|_| !devices_with_session.contains(&to.device));
            let content = Content::SessionKey(key);
            match self.seal_letter(
                records,
                &olm,
                to,
                OlmRoute::new_or_newest_session(one_time_key.map(Vec::as_slice)),
                content,
            ) {
                Ok(Some((mail, carriers))) => {
                    letters.mail.push(mail);
                    sealing.given.carriers.insert(to.device.to_string(), carriers);
                }
                // A device without a one-time key is sent the key once it has published some.
                Ok(None) => {}
                // A member whose device publishes malformed keys does not hold up the others.
                Err(error) if error.code == ErrorCode::Invalid => {
                    tracing::debug!(user = %to.user, device = %to.device, %error, "a device is given no key");
                }
                Err(error) => return Err(error),
            }
        }
        records.put(&KeyRecipients::record_name(&sealing.id()), &sealing.given);
        Ok(letters)
    }

    /// Sends the encrypted copies of a session's key to the recipients' mailboxes, and records which of them the nodes
    /// have stored.
    pub(crate) async fn send_letters(&self, room: RoomId, session_id: &[u8], letters: KeyLetters) -> Result<(), Error> {
        let mut told = BTreeSet::new();
        for part in letters.mail.chunks(LETTERS_PER_REQUEST) {
            told.extend(part.iter().filter_map(|mail| device_id_text(mail.to.as_ref())));
            let undelivered = self.client.send_mail(room, part.to_vec()).await?;
            for device in undelivered.iter().filter_map(|letter| device_id_text(letter.to.as_ref())) {
                told.remove(&device);
            }
        }
        if told.is_empty() {
            return Ok(());
        }

        let place = KeyRecipients::record_name(session_id);
        self.verifier
            .change(|records| {
                let Some(mut given) = records.get::<KeyRecipients>(&place)? else { return Ok(()) };
                told.into_iter().for_each(|device| given.confirm(device, letters.next_message_index));
                records.put(&place, &given);
                Ok(())
            })
            .await
    }

    /// Claims a one-time key of each device, to begin an Olm session with. All devices must be of one room.
    async fn claim_one_time_keys(&self, strangers: &[&Recipient]) -> Result<OneTimeKeys, Error> {
        let Some(room) = strangers.first().map(|to| to.room) else { return Ok(BTreeMap::new()) };
        let claimed = self.client.claim_keys(room, strangers.iter().map(|to| to.name()).collect()).await?;
        let mut keys = BTreeMap::new();
        for (to, claimed) in strangers.iter().zip(claimed) {
            let Some(signed) = claimed.key else { continue };
            let key = signed.verify::<OneTimeKey>(self.client.cluster_id(), &[&to.bundle.ed25519_key]).ok();
            let key = key.filter(|key| key.user == to.user.as_str() && key.device_id == to.device.0[..]);
            let key = key.ok_or_else(|| {
                let message = format!(
                    "cannot share the room's key: the one-time key of device {} of user {}, which is needed to \
                     encrypt for that device, has an invalid signature, so a node may have replaced it",
                    to.device, to.user
                );
                Error::new(ErrorCode::Corrupt, format!("{message}; nothing was sent"))
            })?;
            keys.insert(to.device, key.key.to_vec());
        }
        Ok(keys)
    }
}

/// Exports the key of one of this device's own sessions, so that it decrypts the messages from the earlier index `from`
/// on. Returns `None` if this key store has not kept the session's decryption key.
fn export_key_from_index(
    records: &Records<'_>,
    sealing: &OutboundSession,
    from: u32,
) -> Result<Option<SessionKey>, Error> {
    let opening = records.get::<InboundSession>(&InboundSession::record_name(&sealing.id()))?;
    Ok(opening.and_then(|mut opening| opening.export_key_from(sealing.given.cert(), from)))
}

fn device_id_text(name: Option<&DeviceName>) -> Option<String> {
    DeviceId::from_bytes(&name?.device_id).ok().map(|device| device.to_string())
}
