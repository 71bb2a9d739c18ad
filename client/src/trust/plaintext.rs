//! Guards against plaintext rooms under subjects that were encrypted. Anybody may take the subject of a removed room. A
//! device therefore remembers that room's admins, and sends plaintext only if one of them, or its own user, has created
//! the new room.

use unibus_proto::id::RoomId;
use unibus_proto::reason::phrase::{NODE_LIES, WAS_ENCRYPTED};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_trust::Lineage;
use unibus_trust::pins::is_in_lost_period;

use super::rooms::VerifiedRooms;
use super::verifier::{LookupPurpose, Verifier};
use crate::key_store::subject_record_name;
use crate::{Error, ErrorCode, Reason};

/// Returns the name of the record with the creation time and admins ([`Lineage`]) of the removed encrypted room that
/// last had `subject`.
pub(crate) fn former_room_record_name(subject: &str) -> String {
    subject_record_name("former/", subject)
}

impl Verifier {
    /// Lets this device send plaintext to a subject whose encrypted room was removed, whoever has created the new room.
    pub(crate) async fn accept_plaintext(&self, subject: &Subject) -> Result<bool, Error> {
        let room = self.client.room(subject).await?;
        let encrypted = self.verify_room(&mut VerifiedRooms::default(), subject, &room, LookupPurpose::Read).await?;
        if encrypted.is_some() || self.former_lineage(subject).await?.is_none() {
            return Ok(false);
        }
        self.forget_former_room(subject).await.map(|()| true)
    }

    /// Fails if `subject` last belonged to an encrypted room, and neither an admin of that room nor this user has
    /// created the plaintext room `id` in its place.
    pub(crate) async fn check_plaintext_successor(&self, subject: &Subject, id: RoomId) -> Result<(), Error> {
        let Some(mut former) = self.former_lineage(subject).await? else { return Ok(()) };
        former.admins.push(sha256(self.client.identity().user_key.as_bytes()));

        let creation = self.client.room_creation(subject, id).await?;
        if creation.policy.encrypt {
            let message = format!(
                "{subject}: room {id} was created encrypted, but is reported as plaintext. This means that {NODE_LIES} \
                 (it is faulty or compromised), so nothing was sent; tell the cluster's admins"
            );
            return Err(Error::new(ErrorCode::Corrupt, message).because(Reason::NodeLies));
        }

        let is_chosen = match creation.created_ms > former.created_ms {
            true => former.admins.contains(&creation.fingerprint),
            // A restore that has lost the encrypted room brings back the one before it.
            false => self
                .client
                .fetch_verified_restore_notices()
                .await?
                .iter()
                .any(|notice| is_in_lost_period(notice, former.created_ms)),
        };
        if !is_chosen {
            let found =
                format!("that {} created, expected a later one by an admin of the encrypted room", creation.creator);
            return Err(was_encrypted_error(subject, &found));
        }
        self.forget_former_room(subject).await
    }

    /// Returns the creation time and admins of the removed encrypted room that last had `subject`, if this device
    /// remembers one.
    pub(crate) async fn former_lineage(&self, subject: &Subject) -> Result<Option<Lineage>, Error> {
        if !self.store().await?.exists() {
            return Ok(None);
        }
        self.read(|records| records.get(&former_room_record_name(subject.as_str()))).await
    }

    async fn forget_former_room(&self, subject: &Subject) -> Result<(), Error> {
        self.change(|records| {
            records.remove(&former_room_record_name(subject.as_str()));
            Ok(())
        })
        .await
    }
}

fn was_encrypted_error(subject: &Subject, found: &str) -> Error {
    let message = format!(
        "{subject}: {WAS_ENCRYPTED}, but found a plaintext room {found}; nothing was sent. To use the room all the same, \
         run `unibusctl room accept-plaintext {subject}` with this program's credentials and key store, or restart a \
         program that has no key store"
    );
    Error::new(ErrorCode::Corrupt, message).because(Reason::WasEncrypted)
}
