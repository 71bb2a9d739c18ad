//! Fetches the signed creation of a room, and judges its creator by the access log.

use futures::future::try_join;
use unibus_host::files::{Identity, Root};
use unibus_macros::compiled_once;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{self, RoomPolicy, RosterEvent};
use unibus_trust::access::AccessLog;
use unibus_trust::{Creation, CreatorStanding, verify_create};

use super::rooms::RoomKey;
use super::root::root_bytes;
use super::signing::node_lie_error;
use super::spare_admin::is_agent_answer_room;
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode};

unary!(read room_creation_get, "TrustService/GetRoomCreation", v1::GetRoomCreationRequest, v1::GetRoomCreationResponse);

/// The verified content of the signed event that created a room.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[doc(hidden)]
pub struct RoomCreation {
    /// The creator's handle. It is verified only if `is_entitled` is true. Otherwise it is merely what the nodes claim
    /// about the creator's key.
    pub creator: Handle,
    /// SHA-256 of the creator's user key.
    pub fingerprint: [u8; 32],
    /// The policy with which the room was created.
    pub policy: RoomPolicy,
    /// The time of creation as the creator signed it, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// True if the room is certified under the client's root of trust, or its creator is certified to create this
    /// subject.
    pub is_entitled: bool,
    /// True if the creator chose to create the room without the spare admin, the recovery user who by default is a
    /// second admin of new rooms and can read them.
    pub is_private: bool,
    /// The room's subject.
    pub subject: Subject,
    pub(crate) room: RoomId,
    /// SHA-256 of the creation event.
    pub hash: [u8; 32],
    /// The creator's right to create this room, according to the access log.
    pub(crate) standing: CreatorStanding,
}

impl RoomCreation {
    /// Returns whether the user of `identity` has created the room, or the creator is entitled to it.
    pub fn may_be_adopted_by(&self, identity: &Identity) -> bool {
        self.standing.may_adopt(self.is_own(identity))
    }

    /// Returns whether the user of `identity` has created the room, with the current key or with an earlier one.
    pub(crate) fn is_own(&self, identity: &Identity) -> bool {
        self.standing.is_own(self.fingerprint == sha256(identity.user_key.as_bytes()), self.creator == identity.handle)
    }

    /// Fails with `INVALID` if the room is one in which an agent answers a single user. No admin can vouch for
    /// such a room, because only the agent or that user may create it.
    pub fn check_certifiable(&self) -> Result<(), Error> {
        if !is_agent_answer_room(&self.subject) {
            return Ok(());
        }
        let message = format!(
            "{} is for an agent's answers, and cannot be certified; after its removal, the agent creates it again",
            self.subject
        );
        Err(Error::new(ErrorCode::Invalid, message))
    }
}

/// A verified creation whose creator has not been judged yet.
pub(super) struct SignedCreation {
    pub creation: Creation,
    pub event: RosterEvent,
    /// The root as the nodes report it, and the creator's certificates of version 0.3 or 0.4.
    pub creator: v1::GetCertificatesResponse,
}

#[compiled_once]
impl Client {
    /// Fetches and verifies the creation event of room `id`, which a lookup of `subject` has returned. Fails with
    /// `ROOM_NOT_FOUND` if the caller may neither see the room nor publish to it, and is not a cluster admin.
    #[doc(hidden)]
    pub async fn room_creation(&self, subject: &Subject, id: RoomId) -> Result<RoomCreation, Error> {
        self.fetch_judged_creation(subject, Some(id)).await
    }

    /// Like [`room_creation`](Self::room_creation), for whichever room the nodes report under a subject.
    #[doc(hidden)]
    pub async fn creation_of(&self, subject: &Subject) -> Result<RoomCreation, Error> {
        self.fetch_judged_creation(subject, None).await
    }

    async fn fetch_judged_creation(&self, subject: &Subject, id: Option<RoomId>) -> Result<RoomCreation, Error> {
        let signed = self.fetch_signed_creation(subject, id, None);
        let (SignedCreation { creation, event, .. }, log) = match self.find_root().await? {
            None => (signed.await?, AccessLog::new(self.cluster_id(), None, Default::default()).into()),
            Some(_) => {
                // A program's first load of the log thus costs no round trip of its own.
                let (signed, _) = try_join(signed, self.known_log()).await?;
                self.notice_access(signed.creator.root.as_ref().and_then(|root| root.access.as_ref())).await?;
                (signed, self.known_log().await?)
            }
        };

        let standing = log.standing(&creation, |id| self.has_ended(id));
        Ok(RoomCreation {
            creator: creation.creator,
            fingerprint: creation.fingerprint,
            policy: creation.policy,
            created_ms: event.created_ms,
            is_entitled: standing.is_entitled,
            is_private: event.spare_admin == Some(false),
            subject: subject.clone(),
            room: creation.room,
            hash: creation.hash,
            standing,
        })
    }

    /// Fetches and verifies a room's creation. With `root`, the answer has the old certificates under that root.
    pub(super) async fn fetch_signed_creation(
        &self,
        subject: &Subject,
        id: Option<RoomId>,
        root: Option<Root>,
    ) -> Result<SignedCreation, Error> {
        let room = id.map_or_else(|| subject.into(), RoomKey::from);
        let request = v1::GetRoomCreationRequest { room: Some(room.wire()), root: root_bytes(root) };
        let answer = self.core.room_creation_get(&self.core.target(Target::Any), request).await?;

        let first = answer.creation.unwrap_or_default();
        let signed = first.event.unwrap_or_default();
        let creation = verify_create(self.cluster_id(), &signed, &first.actor.unwrap_or_default())
            .ok()
            .filter(|creation| id.is_none_or(|id| creation.room == id) && creation.subject == *subject)
            .ok_or_else(|| {
                node_lie_error(format!("the room's roster does not begin with a signed creation of {subject}"))
            })?;
        let event = signed.decode_unverified().unwrap_or_default();
        Ok(SignedCreation { creation, event, creator: answer.creator.unwrap_or_default() })
    }
}
