//! Accepts a new room in place of one that was removed for lack of an admin.

use unibus_proto::id::RoomId;
use unibus_proto::reason::phrase::NODE_LIES;
use unibus_proto::subject::Subject;
use unibus_proto::v1::RoomMember;
use unibus_trust::Roster;

use super::pins::room_pin_record_name;
use super::rooms::VerifiedRooms;
use super::rosters::pin_created_roster;
use super::signed::signed_pin_record_name;
use super::verifier::Verifier;
use crate::{Error, ErrorCode, Reason};

/// A room that the nodes report under a subject at which this device remembers a different room.
#[doc(hidden)]
pub struct Replacement {
    /// The members of the new room, taken from its verified membership history. Empty if the room is neither encrypted
    /// nor signed.
    pub members: Vec<RoomMember>,
    /// True if the new room is encrypted.
    pub is_encrypted: bool,
    subject: Subject,
    old: RoomId,
    new: Option<(RoomId, Roster)>,
}

impl Verifier {
    /// Returns the room that the nodes report for `subject`, if the key store pins a different room under that subject.
    /// Changes nothing.
    pub(crate) async fn replacement(&self, subject: &Subject) -> Result<Option<Replacement>, Error> {
        let found = self.client.room(subject).await?;
        let id =
            RoomId::from_bytes(&found.room_id).map_err(|why| Error::new(ErrorCode::VersionSkew, why.to_string()))?;
        let pinned = self.load_pinned_room_id(subject.as_str()).await?.and_then(|pinned| pinned.parse::<RoomId>().ok());
        let Some(old) = pinned.filter(|old| *old != id) else { return Ok(None) };
        let plaintext =
            Replacement { members: Vec::new(), is_encrypted: false, subject: subject.clone(), old, new: None };
        if !found.policy.is_some_and(|policy| policy.encrypt || policy.sign) {
            return Ok(Some(plaintext));
        }

        let mut roster = Roster::new(id, self.client.cluster_id());
        self.fetch_and_apply_events(id, &mut roster, None).await?;
        let policy = roster.policy();
        if roster.subject() != subject.as_str() || !(policy.encrypt || policy.sign) {
            let message =
                format!("{subject}: room {id} was not created as it is described, so {NODE_LIES}; use another node");
            return Err(Error::new(ErrorCode::Corrupt, message).because(Reason::NodeLies));
        }
        let members = roster.member_list();
        Ok(Some(Replacement { members, is_encrypted: policy.encrypt, new: Some((id, roster)), ..plaintext }))
    }

    /// Makes this device trust a [new room](Self::replacement) in place of the room that it remembers under the same
    /// subject. The device cannot tell a removal by a cluster admin from a node's lie, so a person must first confirm
    /// the removal and the new members.
    pub(crate) async fn accept_replacement(
        &self,
        rooms: &mut VerifiedRooms,
        replacement: Replacement,
    ) -> Result<(), Error> {
        let Replacement { subject, old, new, is_encrypted, .. } = replacement;
        self.unpin_room(rooms, subject.as_str(), old).await?;
        let Some((room, mut roster)) = new else { return Ok(()) };
        let now_ms = self.client.core.platform.wall_ms();
        let place = if is_encrypted { room_pin_record_name } else { signed_pin_record_name }(subject.as_str());
        self.change(|records| {
            pin_created_roster(records, room, &mut roster, now_ms)?;
            records.put(&place, &room.to_string());
            Ok(())
        })
        .await
    }
}
