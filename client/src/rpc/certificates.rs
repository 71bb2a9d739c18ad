//! Fetches certificates, and verifies them against the client's root.

use bytes::Bytes;
use unibus_host::files::{Identity, Root};
use unibus_macros::compiled_once;
use unibus_proto::ended::{EndedKeys, KeyId};
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::reason::phrase::NOT_CERTIFIED;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{self, CertificatePath, GetCertificatesResponse, RoomPolicy, RosterEvent};
use unibus_trust::{Certified, CreatorStanding, is_void, signer_ids, verify_create, verify_unended_certificates};

use super::rooms::RoomKey;
use super::signing::node_lie_error;
use super::spare_admin::is_agent_answer_room;
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode, Reason};

unary!(read room_creation_get, "TrustService/GetRoomCreation", v1::GetRoomCreationRequest, v1::GetRoomCreationResponse);
unary!(read certificates_get, "TrustService/GetCertificates", v1::GetCertificatesRequest, GetCertificatesResponse);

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
    /// The creator's right to create this room, according to certificates and ended keys.
    pub(crate) standing: CreatorStanding,
    /// The device that signed the creation.
    pub(crate) device: KeyId,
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

    /// Fails with `INVALID` if the room is one in which an agent answers a single user. Such a room cannot get a
    /// certificate of its own, because only the agent or that user may create it.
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

#[compiled_once]
impl Client {
    /// Returns the cluster's root of trust as a node reports it. A node can lie, so use the result only in hints for
    /// people, and verify certificates against [`root`](Self::root).
    #[doc(hidden)]
    pub async fn cluster_root(&self) -> Result<Option<v1::ClusterRoot>, Error> {
        Ok(self.get_certificates(v1::GetCertificatesRequest::default()).await?.root)
    }

    /// Returns whether, according to a node, the key with this fingerprint was once the cluster's root of trust and has
    /// been replaced. A node can lie, so use the result only in hints for people.
    #[doc(hidden)]
    pub async fn is_former_root(&self, fingerprint: [u8; 32]) -> Result<bool, Error> {
        let answer = self.fetch_certificates(Root(fingerprint), fingerprint).await?;
        Ok(!answer.paths.is_empty() && answer.root.is_some_and(|root| root.fingerprint != fingerprint[..]))
    }

    /// Returns the verified, self-signed certificate of the root of trust. Fails with `FORBIDDEN` if the cluster has
    /// another root, or none.
    #[doc(hidden)]
    pub async fn root_certificate(&self) -> Result<Certified, Error> {
        let root = self.root().await?;
        let answer = self.fetch_certificates(root, root.0).await?;
        check_same_root(root, answer.root.as_ref())?;
        let certified = self.verify_certificate_paths(root.0, &answer.paths).await?;
        certified.ok_or_else(|| node_lie_error(format!("a node reports the root {root}, but not its certificate")))
    }

    /// Returns the rights that verified certificates give to a user's key. Returns `None` if the key is not certified
    /// for that user. A path through a key that is known to have ended does not count.
    ///
    /// Fails with `CORRUPT` if a node returns an invalid certificate.
    #[doc(hidden)]
    pub async fn certified(&self, user: &Handle, fingerprint: [u8; 32]) -> Result<Option<Certified>, Error> {
        let paths = self.fetch_certificates(self.root().await?, fingerprint).await?.paths;
        Ok(self.verify_certificate_paths(fingerprint, &paths).await?.filter(|certified| certified.user == *user))
    }

    /// Returns the fingerprint of the key that the nodes report for a user. Fails with `FORBIDDEN` unless that key
    /// is certified.
    pub(crate) async fn fetch_reported_fingerprint(&self, user: &Handle) -> Result<[u8; 32], Error> {
        let fingerprint = sha256(&self.device_list(user).await?.user_key);
        if self.certified(user, fingerprint).await?.is_some() {
            return Ok(fingerprint);
        }
        let message = format!(
            "the key that the nodes report for {user} {NOT_CERTIFIED}, so nothing was signed. An admin of the cluster must \
             confirm the key's fingerprint with {user}, and run: unibusctl trust init"
        );
        Err(self.not_certified_error(message).await)
    }

    /// Returns the fingerprint of the user's key that this client may put into a signed event. The key must be
    /// certified, or have been verified on this device.
    pub(crate) async fn fetch_signable_fingerprint(&self, user: &Handle) -> Result<[u8; 32], Error> {
        match &self.pins {
            Some(pins) => pins.key_of(user).await,
            None => self.fetch_reported_fingerprint(user).await,
        }
    }

    /// Creates the `FORBIDDEN` error for a missing certificate, with `message` as its text. If the real cause is that
    /// the cluster has another root, returns the error for that instead.
    pub(crate) async fn not_certified_error(&self, message: String) -> Error {
        let other_root = match (self.known_root(), self.cluster_root().await) {
            (Some(root), Ok(found)) => check_same_root(root, found.as_ref()).err(),
            _ => None,
        };
        other_root.unwrap_or_else(|| Error::new(ErrorCode::Forbidden, message).because(Reason::NotCertified))
    }

    /// Fetches and verifies the creation event of room `id`, which a lookup of `subject` has returned. Fails with
    /// `ROOM_NOT_FOUND` if the caller may neither see the room nor publish to it, and is not a cluster admin. Older
    /// nodes answer only callers who may see the room.
    #[doc(hidden)]
    pub async fn room_creation(&self, subject: &Subject, id: RoomId) -> Result<RoomCreation, Error> {
        self.fetch_verified_creation(subject, Some(id), None).await
    }

    /// Like [`room_creation`](Self::room_creation), for whichever room the nodes report under a subject.
    #[doc(hidden)]
    pub async fn creation_of(&self, subject: &Subject) -> Result<RoomCreation, Error> {
        self.fetch_verified_creation(subject, None, None).await
    }

    /// Fetches and verifies a room's creation. `ended` takes the place of the ends that this client knows.
    pub(crate) async fn fetch_verified_creation(
        &self,
        subject: &Subject,
        id: Option<RoomId>,
        ended: Option<&EndedKeys>,
    ) -> Result<RoomCreation, Error> {
        let root = self.find_root().await?;
        let answer = self.get_room_creation(id.map_or_else(|| subject.into(), RoomKey::from), root).await?;
        let first = answer.creation.unwrap_or_default();
        let signed = first.event.unwrap_or_default();
        let signer = first.actor.unwrap_or_default();
        let creation = verify_create(self.cluster_id(), &signed, &signer)
            .ok()
            .filter(|creation| id.is_none_or(|id| creation.room == id) && creation.subject == *subject)
            .ok_or_else(|| {
                node_lie_error(format!("the room's roster does not begin with a signed creation of {subject}"))
            })?;

        let event = signed.decode_unverified::<RosterEvent>().unwrap_or_default();
        let hash = signed.payload_hash();
        let GetCertificatesResponse { paths, root: reported, .. } = answer.creator.unwrap_or_default();
        self.notice_key_ends(reported.map_or(0, |reported| reported.key_ends)).await?;
        let key = CreatorStanding::certified_hash(&creation, &paths);
        let certified = match (root, ended) {
            (None, _) => None,
            (Some(root), Some(ended)) => self.verify_paths_under(root, key, &paths, ended)?,
            (Some(_), None) => self.verify_certificate_paths(key, &paths).await?,
        };

        let has_ended = |id| ended.map_or_else(|| self.has_ended(id), |ended| ended.has_ended(id));
        let standing = CreatorStanding::judge(&creation, key, certified, has_ended);
        let [_, device] = signer_ids(&signer);
        Ok(RoomCreation {
            creator: creation.creator,
            fingerprint: creation.fingerprint,
            policy: creation.policy,
            created_ms: event.created_ms,
            is_entitled: standing.is_entitled,
            is_private: event.spare_admin == Some(false),
            subject: subject.clone(),
            room: creation.room,
            hash,
            standing,
            device,
        })
    }

    async fn get_room_creation(&self, room: RoomKey, root: Option<Root>) -> Result<v1::GetRoomCreationResponse, Error> {
        let request = v1::GetRoomCreationRequest { room: Some(room.wire()), root: root_bytes(root) };
        self.core.room_creation_get(&self.core.target(Target::Any), request).await
    }

    /// Fetches the certificates that lead from the key with fingerprint `key` to `root`, without verifying them.
    pub(crate) async fn fetch_certificates(&self, root: Root, key: [u8; 32]) -> Result<GetCertificatesResponse, Error> {
        let request = v1::GetCertificatesRequest { root: root_bytes(Some(root)), key_fingerprint: key.to_vec().into() };
        self.get_certificates(request).await
    }

    async fn get_certificates(&self, request: v1::GetCertificatesRequest) -> Result<GetCertificatesResponse, Error> {
        let answer = self.core.certificates_get(&self.core.target(Target::Any), request).await?;
        self.notice_key_ends(answer.root.as_ref().map_or(0, |root| root.key_ends)).await?;
        Ok(answer)
    }

    /// Verifies certificate paths from `key` to this client's root, and returns the rights that they give. Returns
    /// `None` if there is no path that avoids the known ends.
    pub(crate) async fn verify_certificate_paths(
        &self,
        key: [u8; 32],
        paths: &[CertificatePath],
    ) -> Result<Option<Certified>, Error> {
        // Honest nodes show a void path only if a restore has lost the end.
        let ended = match paths.iter().any(|path| is_void(path, |id| self.end_of(id))) {
            true => Box::pin(self.ends_outliving_restores(|_, end| !end.is_permanent())).await?,
            false => EndedKeys::default(),
        };
        self.verify_paths_under(self.root().await?, key, paths, &ended)
    }

    /// Like [`verify_certificate_paths`](Self::verify_certificate_paths), with `ended` in place of the known ends.
    pub(crate) fn verify_paths_under(
        &self,
        root: Root,
        key: [u8; 32],
        paths: &[CertificatePath],
        ended: &EndedKeys,
    ) -> Result<Option<Certified>, Error> {
        verify_unended_certificates(self.cluster_id(), &root.0, &key, paths, ended)
            .map_err(|why| node_lie_error(format!("certificates of the key {}: {why}", hex::encode(key))))
    }
}

/// Decodes the first certificate of the first path, without verifying it.
pub(crate) fn first_certificate(paths: &[CertificatePath]) -> Option<v1::UserCertificate> {
    paths.first()?.links.first()?.certificate.as_ref()?.decode_unverified().ok()
}

/// Encodes a root's fingerprint for a request or a signed document. `None` becomes empty bytes.
pub(crate) fn root_bytes(root: Option<Root>) -> Bytes {
    root.map(|root| Bytes::copy_from_slice(&root.0)).unwrap_or_default()
}

/// Fails with `FORBIDDEN` unless the root that the cluster reports (`found`) is `root`. The error does not name the
/// reported root, so that nobody replaces a root on a node's word.
pub(crate) fn check_same_root(root: Root, found: Option<&v1::ClusterRoot>) -> Result<(), Error> {
    let advice = match found {
        Some(found) if found.fingerprint == root.0[..] => return Ok(()),
        Some(_) => {
            "another root. Ask an admin of the cluster for its fingerprint, and run `unibusctl trust root FINGERPRINT \
             --replace`; a service needs a new bundle, or that fingerprint in UNIBUS_TRUST_ROOT"
        }
        None => {
            "no root. If a restore has lost it, an admin must run `unibusctl trust init` with the root's bundle as --out; \
             otherwise these credentials belong to another cluster"
        }
    };
    let message =
        format!("the root {root} of these credentials {NOT_CERTIFIED} in this cluster, which reports {advice}");
    Err(Error::new(ErrorCode::Forbidden, message).because(Reason::NotCertified))
}
