//! Keeps one-time keys of this device on the nodes, so that others can send it letters. Also recovers when the key
//! store was rolled back: by a machine restored from a copy, a lost file, or the same identity in use in two places.

use std::time::Duration;

use unibus_host::warning::WarningCode;
use unibus_proto::id::RoomId;
use unibus_proto::v1::{PublishKeysRequest, PublishKeysResponse};

use super::olm::{KeySummary, OlmAccount};
use super::{Letters, sessions};
use crate::e2e::messages::inbound::InboundSession;
use crate::e2e::messages::outbound::OutboundSession;
use crate::e2e::timeout::with_short_timeout;
use crate::key_store::Records;
use crate::trust::rooms::VerifiedRooms;
use crate::{Error, ErrorCode};

/// The interval at which a publisher checks its mailbox for key requests.
const MAILBOX_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of attempts to publish one-time keys. Two machines with one identity that start at the same time
/// conflict a few times. More conflicts mean that both keep running.
const KEY_UPLOAD_ATTEMPTS_MAX: u32 = 8;

/// A sign that this device's key store was rolled back to an older copy. It supplements the comparison of the store
/// with the one-time keys that the nodes hold.
#[derive(PartialEq, Eq)]
enum RollbackEvidence {
    None,
    /// The nodes have a later message of this device than the key store knows of.
    NodesHaveLaterMessage,
    /// The nodes refused the upload of these keys, because they hold other keys under the same ids.
    UploadRefused(KeySummary),
}

/// The result of an attempt to make one-time keys.
enum KeyGenerationResult {
    /// New keys were made. Holds the request that uploads them, and a summary of all keys that the Olm account has
    /// generated, including the new ones.
    Keys(PublishKeysRequest, KeySummary),
    /// No keys were made, because the nodes have enough.
    NoKeysNeeded,
    /// Another program of this device has generated or uploaded keys meanwhile, so the nodes must be asked again how
    /// many keys they hold.
    ChangedConcurrently,
}

impl Letters {
    /// Uploads one-time keys, unless another key store of this device has done so. A room with keyrings can have messages
    /// from when it was forward secret, whose keys come in letters. Replicas that share one identity can read it without
    /// one-time keys, and must not keep replacing each other's. Failures are only logged.
    pub(crate) async fn publish_one_time_keys_if_first(&mut self) -> Result<(), Error> {
        if self.can_receive_letters || std::mem::replace(&mut self.has_offered_keys, true) {
            return Ok(());
        }
        // The private halves of the keys would be lost with the program.
        if !self.verifier.is_lasting().await? {
            return Ok(());
        }
        match with_short_timeout(&self.client, self.offer_one_time_keys()).await {
            Ok(is_published) => self.can_receive_letters = is_published,
            Err(error) => tracing::debug!(code = %error.code, "one-time keys are published later"),
        }
        Ok(())
    }

    /// Uploads one-time keys without replacing any, and returns whether the nodes now hold keys of this key store.
    pub(crate) async fn offer_one_time_keys(&self) -> Result<bool, Error> {
        let before = self.verifier.read(|records| OlmAccount::load(records, self.client.identity())).await?;
        let pool = self.fetch_one_time_key_status(&before).await?;
        if before.needs_no_upload(&pool) {
            return Ok(true);
        }
        // Another key store of this device has published the keys.
        if before.is_behind(&pool) {
            return Ok(false);
        }

        let generate = |records: &mut Records<'_>| {
            self.generate_one_time_keys(records, &before.key_summary(), &pool, &RollbackEvidence::None)
        };
        if let KeyGenerationResult::Keys(request, key_summary) = self.verifier.change(generate).await? {
            self.client.publish_keys(request).await?;
            self.mark_keys_published(&key_summary).await?;
        }
        Ok(true)
    }

    pub(crate) async fn ensure_keys_published(&mut self) -> Result<(), Error> {
        if !self.can_receive_letters && !self.verifier.key_store().is_for_backup {
            self.publish_one_time_keys(false).await?;
            self.can_receive_letters = true;
        }
        Ok(())
    }

    /// Uploads one-time keys to replace those that other devices have used up. Set `set_back` if the key store is known
    /// to be rolled back, in order to rebuild the Olm account first.
    pub(crate) async fn publish_one_time_keys(&self, set_back: bool) -> Result<(), Error> {
        self.verifier.store().await?.check_lasting()?;
        let mut evidence = if set_back { RollbackEvidence::NodesHaveLaterMessage } else { RollbackEvidence::None };
        let mut tries = 1;
        while let Some((request, key_summary)) = self.prepare_key_upload(&evidence).await? {
            match self.client.publish_keys(request).await {
                Ok(_) => return self.mark_keys_published(&key_summary).await,
                // Another machine uses this identity, and published keys with these ids first.
                Err(error) if error.code == ErrorCode::IdReused && tries < KEY_UPLOAD_ATTEMPTS_MAX => {
                    evidence = RollbackEvidence::UploadRefused(key_summary)
                }
                Err(error) if error.code == ErrorCode::IdReused => return Err(self.shared_identity_error(&error)),
                Err(error) => return Err(error),
            }
            tries += 1;
        }
        Ok(())
    }

    /// Generates and saves the one-time keys that the nodes lack for this device. Returns the request that uploads
    /// them, with a summary of the Olm account's keys, or `None` if the nodes have enough.
    async fn prepare_key_upload(
        &self,
        evidence: &RollbackEvidence,
    ) -> Result<Option<(PublishKeysRequest, KeySummary)>, Error> {
        loop {
            let before = self.verifier.read(|records| OlmAccount::load(records, self.client.identity())).await?;
            let pool = self.fetch_one_time_key_status(&before).await?;
            if *evidence == RollbackEvidence::None && before.needs_no_upload(&pool) {
                return Ok(None);
            }
            match self
                .verifier
                .change(|records| self.generate_one_time_keys(records, &before.key_summary(), &pool, evidence))
                .await?
            {
                KeyGenerationResult::Keys(request, key_summary) => return Ok(Some((request, key_summary))),
                KeyGenerationResult::NoKeysNeeded => return Ok(None),
                KeyGenerationResult::ChangedConcurrently => {}
            }
        }
    }

    /// Fetches the state of the one-time keys that the nodes hold for this device.
    ///
    /// The fallback key is reported as unused while the mailbox has unread messages, so that it is not replaced yet.
    /// The Olm account keeps only one earlier fallback key, and after a restore of the cluster those messages may need
    /// it.
    async fn fetch_one_time_key_status(&self, account: &OlmAccount) -> Result<PublishKeysResponse, Error> {
        let pool = self.client.publish_keys(PublishKeysRequest::default()).await?;
        let fallback_used = pool.fallback_used && self.client.read_mailbox(account.read, 0).await?.mail.is_empty();
        Ok(PublishKeysResponse { fallback_used, ..pool })
    }

    async fn mark_keys_published(&self, key_summary: &KeySummary) -> Result<(), Error> {
        self.verifier
            .change(|records| {
                let mut olm = OlmAccount::load(records, self.client.identity())?;
                // Otherwise another program has published the same keys, or has made more and will publish all.
                if olm.key_summary() == *key_summary {
                    olm.mark_published();
                    olm.save(records);
                }
                Ok(())
            })
            .await
    }

    /// Generates the one-time keys that the nodes lack according to `pool`. The keys are saved before they are
    /// uploaded, because messages for a lost private key could not be decrypted. `before` summarises the account's keys
    /// from before `pool` was fetched, in order to detect concurrent changes.
    fn generate_one_time_keys(
        &self,
        records: &mut Records<'_>,
        before: &KeySummary,
        pool: &PublishKeysResponse,
        evidence: &RollbackEvidence,
    ) -> Result<KeyGenerationResult, Error> {
        let identity = self.client.identity();
        let mut olm = OlmAccount::load(records, identity)?;
        if olm.key_summary() != *before {
            return Ok(KeyGenerationResult::ChangedConcurrently);
        }

        let is_spoilt = olm.is_behind(pool)
            || matches!(evidence, RollbackEvidence::UploadRefused(key_summary) if key_summary == before);
        if is_spoilt || *evidence == RollbackEvidence::NodesHaveLaterMessage {
            self.retire_ratchets(records)?;
            // If another program has just made a new account, a second one would reuse the ids of its keys.
            if is_spoilt || !olm.is_replacing() {
                olm = olm.renewed(identity, pool);
            }
        }

        let Some(request) = olm.keys_to_publish(identity, self.client.cluster_id(), pool) else {
            return Ok(KeyGenerationResult::NoKeysNeeded);
        };
        olm.save(records);
        Ok(KeyGenerationResult::Keys(request, olm.key_summary()))
    }

    /// The error for two machines that keep publishing one-time keys of the same device.
    fn shared_identity_error(&self, error: &Error) -> Error {
        let identity = self.client.identity();
        let message = format!(
            "cannot upload encryption keys for device {} of user {}: another machine is using the same device (a \
             copy of the same identity file) at the same time. Each machine needs its own identity file. To create \
             one, run `unibusctl device add --out NAME.identity` on the machine that has the original identity file \
             of {}. Move NAME.identity to the other machine, and run `unibusctl profile add NAME --identity \
             NAME.identity --ca client-ca.crt --node HOST:PORT` there. The node's error was: {}",
            identity.device_id(),
            identity.handle,
            identity.handle,
            error.message
        );
        Error::new(ErrorCode::AlreadyExists, message)
    }

    /// Retires all Olm sessions and outbound Megolm sessions, because a copy of the key store may have advanced their
    /// ratchets. Using an old ratchet would encrypt two messages with the same key. Everything that decrypts is kept.
    fn retire_ratchets(&self, records: &mut Records<'_>) -> Result<(), Error> {
        sessions::retire_all_sessions(records)?;
        for place in records.names(OutboundSession::RECORD_PREFIX)? {
            records.remove(&place);
        }
        self.client.core.warn(WarningCode::KeyStoreReset.with(
            "this device's keys for encrypted rooms were lost, were restored from a copy, or are also in use \
             elsewhere; the device has created new keys. To read earlier messages of forward-secret rooms, it may \
             need: unibusctl key backup restore",
        ));
        Ok(())
    }

    /// Checks once per room that the stored outbound session is not behind this device's last message on the nodes. If
    /// it is, the key store was rolled back, and the device renews its keys.
    pub(crate) async fn check_session_rollback(&mut self, room: RoomId) -> Result<(), Error> {
        if !self.rollback_checked_rooms.contains(&room) {
            // A room without a session gets a new one, which needs no check.
            let has_session = self.verifier.read(|records| OutboundSession::load(records, room)).await?.is_some();
            if has_session && self.is_outbound_session_behind(room).await? {
                self.publish_one_time_keys(true).await?;
            }
            self.rollback_checked_rooms.insert(room);
        }
        Ok(())
    }

    async fn is_outbound_session_behind(&self, room: RoomId) -> Result<bool, Error> {
        let last = self.client.last_sealed(room).await?;
        // Read after the request to the node: another program of this device saves its messages before it sends them.
        self.verifier
            .read(|records| {
                let Some(sealing) = OutboundSession::load(records, room)? else { return Ok(false) };
                Ok(match &last.session_id[..] {
                    [] => false,
                    same if same == sealing.id() => last.index >= sealing.next_index(),
                    other => records.get::<InboundSession>(&InboundSession::record_name(other))?.is_none(),
                })
            })
            .await
    }

    /// Reads the mailbox if that is due, and answers key requests. Failures are only logged, so that they do not keep
    /// this device from publishing.
    pub(crate) async fn serve_key_requests(&mut self, rooms: &mut VerifiedRooms) {
        let now = self.client.core.platform.now();
        if self.mailbox_checked_at.is_none_or(|before| now - before >= MAILBOX_CHECK_INTERVAL) {
            self.mailbox_checked_at = Some(now);
            if let Err(error) = self.read_letters().await {
                tracing::debug!(code = %error.code, "letters are read later");
            }
        }
        self.answer_key_requests(rooms).await;
    }
}
