//! The RPCs with which the `e2e` module uses one-time keys, mailboxes and key backups.

use unibus_macros::compiled_once;
use unibus_proto::v1;

use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error, RoomKey};

unary!(keys_publish, "KeyService/PublishKeys", v1::PublishKeysRequest, v1::PublishKeysResponse);
unary!(keys_claim, "KeyService/ClaimKeys", v1::ClaimKeysRequest, v1::ClaimKeysResponse);
unary!(read sealed_last, "KeyService/LastSealed", v1::LastSealedRequest, v1::LastSealedResponse);
unary!(mail_send, "KeyService/SendMail", v1::SendMailRequest, v1::SendMailResponse);
unary!(mailbox_read, "KeyService/ReadMailbox", v1::ReadMailboxRequest, v1::ReadMailboxResponse);
unary!(mail_take, "KeyService/TakeMail", v1::TakeMailRequest, v1::TakeMailResponse);
unary!(backup_begin, "KeyService/BeginBackup", v1::BeginBackupRequest, v1::BeginBackupResponse);
unary!(backup_put, "KeyService/PutBackup", v1::PutBackupRequest, v1::PutBackupResponse);
unary!(read backup_read, "KeyService/ReadBackup", v1::ReadBackupRequest, v1::ReadBackupResponse);

#[compiled_once]
impl Client {
    /// Uploads one-time keys of this device, and returns the state of the device's pool of keys on the nodes.
    #[doc(hidden)]
    pub async fn publish_keys(&self, request: v1::PublishKeysRequest) -> Result<v1::PublishKeysResponse, Error> {
        self.core.keys_publish(&self.core.target(Target::Any), request).await
    }

    /// Takes one one-time key of each device from the nodes, in order to begin an encrypted session with that device.
    /// The caller and the devices' users must be in `room`.
    #[doc(hidden)]
    pub async fn claim_keys(
        &self,
        room: impl Into<RoomKey>,
        devices: Vec<v1::DeviceName>,
    ) -> Result<Vec<v1::ClaimedKey>, Error> {
        let room = Some(room.into().wire());
        let request = v1::ClaimKeysRequest { request_id: self.request_id(), devices, room };
        Ok(self.claim(request).await?.keys)
    }

    /// Like [`claim_keys`](Self::claim_keys), with a request id of the caller's own: a repeated request gets the same
    /// answer, also from another node.
    #[doc(hidden)]
    pub async fn claim(&self, request: v1::ClaimKeysRequest) -> Result<v1::ClaimKeysResponse, Error> {
        self.core.keys_claim(&self.core.target(Target::Any), request).await
    }

    /// Returns the session and index of this device's newest encrypted message in a room, according to the nodes.
    #[doc(hidden)]
    pub async fn last_sealed(&self, room: impl Into<RoomKey>) -> Result<v1::LastSealedResponse, Error> {
        let request = v1::LastSealedRequest { room: Some(room.into().wire()) };
        self.core.sealed_last(&self.core.target(Target::Any), request).await
    }

    /// Puts encrypted device-to-device messages (letters) into the mailboxes of other devices. The caller and the
    /// devices' users must be in `room`. Returns the letters that the nodes did not accept.
    #[doc(hidden)]
    pub async fn send_mail(
        &self,
        room: impl Into<RoomKey>,
        mail: Vec<v1::OutgoingMail>,
    ) -> Result<Vec<v1::Undelivered>, Error> {
        let request = v1::SendMailRequest { request_id: self.request_id(), mail, room: Some(room.into().wire()) };
        Ok(self.core.mail_send(&self.core.target(Target::Any), request).await?.undelivered)
    }

    /// Returns the device-to-device messages (letters) in this device's mailbox that follow the mailbox sequence
    /// `after`. If there are none, waits up to `wait_ms` milliseconds for some.
    #[doc(hidden)]
    pub async fn read_mailbox(&self, after: u64, wait_ms: u32) -> Result<v1::ReadMailboxResponse, Error> {
        let request = v1::ReadMailboxRequest { after, wait_ms };
        self.core.mailbox_read(&self.core.target(Target::Any), request).await
    }

    /// Deletes the messages in this device's mailbox up to the mailbox sequence `up_to`.
    #[doc(hidden)]
    pub async fn take_mail(&self, up_to: u64) -> Result<(), Error> {
        self.core.mail_take(&self.core.target(Target::Any), v1::TakeMailRequest { up_to }).await.map(drop)
    }

    /// Begins a new backup of the user's room keys, which replaces the previous backup.
    #[doc(hidden)]
    pub async fn begin_backup(&self, backup: v1::Signed) -> Result<(), Error> {
        let request = v1::BeginBackupRequest { backup: Some(backup) };
        self.core.backup_begin(&self.core.target(Target::Any), request).await.map(drop)
    }

    /// Adds keys to the backup with this version.
    #[doc(hidden)]
    pub async fn put_backup(&self, version: u64, keys: Vec<v1::BackedUpKey>) -> Result<(), Error> {
        self.core.backup_put(&self.core.target(Target::Any), v1::PutBackupRequest { version, keys }).await.map(drop)
    }

    /// Returns the description of the user's key backup, and the page of its keys that follows the session id `after`.
    /// Nothing is verified.
    #[doc(hidden)]
    pub async fn read_backup(&self, after: &[u8]) -> Result<v1::ReadBackupResponse, Error> {
        self.fetch_backup_page(after, false).await
    }

    /// Like [`read_backup`](Self::read_backup), but includes keyrings if `with_keyrings` is set.
    pub(crate) async fn fetch_backup_page(
        &self,
        after: &[u8],
        with_keyrings: bool,
    ) -> Result<v1::ReadBackupResponse, Error> {
        let request = v1::ReadBackupRequest { after: after.to_vec().into(), with_keyrings };
        self.core.backup_read(&self.core.target(Target::Any), request).await
    }
}
