//! Pins each subject to its signed plaintext room, so that a node cannot pass that room off as unsigned.

use unibus_proto::id::RoomId;
use unibus_proto::reason::phrase::NODE_LIES;
use unibus_proto::subject::Subject;
use unibus_trust::Roster;

use super::rooms::VerifiedRooms;
use super::verifier::Verifier;
use crate::key_store::subject_record_name;
use crate::{Error, ErrorCode, Reason};

/// The name prefix of the key store's records that remember which signed room each subject belongs to.
pub(crate) const RECORD_PREFIX: &str = "signed/";

/// Returns the name of the key store's record that remembers which signed room `subject` belongs to.
pub(crate) fn signed_pin_record_name(subject: &str) -> String {
    subject_record_name(RECORD_PREFIX, subject)
}

impl Verifier {
    /// Checks room `id` against the signed room that this device remembers under `subject`, if any. Fails if the nodes
    /// report a different or an unsigned room, unless an admin has replaced the remembered one. `is_signed` is what the
    /// nodes claim about room `id`. Returns whether the device already remembers room `id`.
    pub(crate) async fn check_signed_room_pin(
        &self,
        rooms: &mut VerifiedRooms,
        subject: &Subject,
        id: RoomId,
        is_signed: bool,
    ) -> Result<bool, Error> {
        let node_lie_error = |what: String| {
            let message = format!(
                "{subject}: {what}. This means that {NODE_LIES} (it is faulty or compromised), and could forge \
                 messages; use another node, and tell the cluster's admins"
            );
            Err(Error::new(ErrorCode::Corrupt, message).because(Reason::NodeLies))
        };
        let is_proven = |roster: &Roster| roster.policy().sign && roster.subject() == subject.as_str();
        if is_signed != rooms.roster(id).is_some_and(is_proven) {
            return node_lie_error(format!(
                "a node describes room {id} differently than the room's creator has signed it"
            ));
        }

        let place = signed_pin_record_name(subject.as_str());
        let stored: Option<String> = match self.store().await?.exists() {
            true => self.read(|records| records.get(&place)).await?,
            false => None,
        };
        let known = stored.and_then(|id| id.parse().ok()).or(rooms.signed_room(subject.as_str()));
        match known {
            None => Ok(false),
            Some(known) if known == id && is_signed => Ok(true),
            Some(known) if known != id && self.unpin_if_replaced(rooms, subject.as_str(), known, id).await? => {
                Ok(false)
            }
            Some(known) => {
                let kind = if is_signed { "signed" } else { "unsigned" };
                node_lie_error(format!(
                    "when this device last used this subject, it was the signed room {known}, but a node now reports the \
                     {kind} room {id}, without a signature of an admin who removed the original room (if an admin of the \
                     cluster has removed it with --force, run: unibusctl room accept-new {subject})"
                ))
            }
        }
    }
}
