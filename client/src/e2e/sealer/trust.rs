//! The public methods with which a [`Sealer`] verifies users and rooms, and invites people. The [`Verifier`] decides.
//!
//! [`Verifier`]: crate::trust::verifier::Verifier

use unibus_host::files::{InvitationToken, KnownHead, PublicCard, Root};
use unibus_macros::compiled_once;
use unibus_proto::ended::EndedKeys;
use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Room, RoomInvitation, RoomInvitationProof, RoomMember, RoomPolicy, RosterEntry};
use unibus_trust::{Acquaintance, ReplacedKey};

use super::Sealer;
use crate::e2e::messages::outbound::OutboundSession;
use crate::key_store::Records;
use crate::rpc::access::pin::AccessPin;
use crate::trust::file::Trust;
use crate::trust::invitations::{InvitationTerms, Joined};
use crate::trust::readers::RoomReader;
use crate::trust::replacement::Replacement;
use crate::trust::rosters::RestoredRoster;
use crate::{Client, Error, ErrorCode, RoomCreation};

#[compiled_once]
impl Sealer {
    /// Returns whether the key store is on disk, and so outlives this program.
    #[doc(hidden)]
    pub async fn is_lasting(&self) -> Result<bool, Error> {
        self.verifier.is_lasting().await
    }

    /// Returns what this device has pinned about a user, or `None` if it has never seen the user. A key that was
    /// [verified](Self::verify), or taken from the user's public card, takes precedence over one that the device has
    /// only seen in a room.
    pub async fn known(&self, user: &Handle) -> Result<Option<Acquaintance>, Error> {
        self.verifier.known(user).await
    }

    /// Marks a user's key as verified, by comparing the id of one of the user's devices. `device` must come from the
    /// user directly, and not from a node. Without `user`, it may be a device of any user that this device knows.
    /// Returns the device's user and the updated pin.
    pub async fn verify(&self, device: DeviceId, user: Option<&Handle>) -> Result<(Handle, Acquaintance), Error> {
        self.verifier.verify(device, user).await
    }

    /// Remembers the key in each card as the trusted key of its user.
    #[doc(hidden)]
    pub async fn pin_keys(&self, cards: &[&PublicCard]) -> Result<(), Error> {
        self.verifier.pin_keys(cards).await
    }

    /// Returns the users of this device's encrypted rooms whose key was replaced, and whose new key nobody has
    /// [verified](Self::verify) yet.
    #[doc(hidden)]
    pub async fn replaced_keys(&self) -> Result<Vec<(Handle, ReplacedKey)>, Error> {
        self.verifier.replaced_keys().await
    }

    /// Fetches the last change of a user's key, if a certified admin has signed one.
    #[doc(hidden)]
    pub async fn replaced_key(&self, user: &Handle) -> Result<Option<ReplacedKey>, Error> {
        self.verifier.replaced_key(user).await
    }

    /// Returns the fingerprint of the key under which `user` is added to a room. The key must be verified on this
    /// device or certified, or else the error is `FORBIDDEN`.
    #[doc(hidden)]
    pub async fn fingerprint_of(&self, user: &Handle) -> Result<[u8; 32], Error> {
        self.verifier.fingerprint_of(user).await
    }

    /// Deletes the unused invitation of a user, and signs the end of the token's key. Needs the cluster's admin role.
    pub async fn withdraw_invitation(&self, user: &Handle) -> Result<(), Error> {
        self.verifier.withdraw_invitation(user).await
    }

    /// Reads the access log up to its end, and returns its head, for new credentials.
    #[doc(hidden)]
    pub async fn access_head(&self) -> Result<Option<KnownHead>, Error> {
        self.verifier.access_head().await
    }

    /// Reads the access log up to its end, and returns all ends that this device knows.
    #[doc(hidden)]
    pub async fn ended_keys(&self) -> Result<EndedKeys, Error> {
        self.verifier.ended_keys().await
    }

    /// Returns whether the key store or the trust file pins a room under this subject.
    #[doc(hidden)]
    pub async fn has_pin(&self, subject: &Subject) -> Result<bool, Error> {
        self.verifier.has_pin(subject).await
    }

    /// Looks up a room and its members, ordered by handle.
    #[doc(hidden)]
    pub async fn room_with_members(&self, subject: &Subject) -> Result<(Room, Vec<RoomMember>), Error> {
        self.verifier.room_with_members(subject).await
    }

    /// Fails with `FORBIDDEN` if the trust file would refuse a room that this user creates with this policy.
    #[doc(hidden)]
    pub fn check_new_room(&self, subject: &Subject, policy: RoomPolicy) -> Result<(), Error> {
        self.verifier.check_new_room(subject, policy)
    }

    /// Fails with `FORBIDDEN` unless this user or an entitled one has created the room under `subject`, or an admin has
    /// certified it. Call it before an existing room is used in place of a new one.
    #[doc(hidden)]
    pub async fn check_adoption(&self, subject: &Subject) -> Result<(), Error> {
        let room = self.client.room(subject).await?;
        let id =
            RoomId::from_bytes(&room.room_id).map_err(|why| Error::new(ErrorCode::VersionSkew, why.to_string()))?;
        self.verifier.check_adoption(subject, id, room.policy.unwrap_or_default()).await
    }

    /// Returns the members after the roster events `entries` whose removal this device has seen. Events count only up to
    /// the first invalid one.
    #[doc(hidden)]
    pub async fn removed_members(&self, room: RoomId, entries: Vec<RosterEntry>) -> Result<Vec<Handle>, Error> {
        self.verifier.removed_members(room, entries).await
    }

    /// Saves the ends of keys that this device has learnt. Fails on a person's device whose key store cannot be written.
    #[doc(hidden)]
    pub async fn save_ends(&self) -> Result<(), Error> {
        self.verifier.save_ends().await
    }

    /// Makes a trust file that pins all encrypted and signed rooms of this device's user, and their members, as this
    /// device sees them now. It keeps the rules of this sealer's own trust file.
    pub async fn export_trust(&self) -> Result<Trust, Error> {
        self.verifier.export_trust().await
    }

    /// Like [`export_trust`](Self::export_trust), with only the rooms of these subjects.
    #[doc(hidden)]
    pub async fn export_trust_of(&self, subjects: &[Subject]) -> Result<Trust, Error> {
        self.verifier.export_trust_of(subjects).await
    }

    /// Lists a room's members as [`room_with_members`](Self::room_with_members) does.
    #[doc(hidden)]
    pub async fn members_after(&self, creation: &RoomCreation) -> Result<Vec<RoomMember>, Error> {
        self.verifier.members_after(creation).await
    }

    /// Returns the members and invitations of an encrypted room, each with the devices that a new message or value is
    /// encrypted for.
    #[doc(hidden)]
    pub async fn readers(&self, subject: &Subject) -> Result<Vec<RoomReader>, Error> {
        self.verifier.readers(subject).await
    }

    /// Lets this device send plaintext to a subject whose encrypted room was removed, whoever has created the new room.
    /// It applies at once to all programs with this key store. Returns false if there was nothing to accept.
    pub async fn accept_plaintext(&self, subject: &Subject) -> Result<bool, Error> {
        self.verifier.accept_plaintext(subject).await
    }

    /// Returns the room that the nodes report for `subject`, if the key store pins a different room under that subject.
    #[doc(hidden)]
    pub async fn replacement(&self, subject: &Subject) -> Result<Option<Replacement>, Error> {
        self.verifier.replacement(subject).await
    }

    /// Makes this device trust a [new room](Self::replacement) in place of the room that it remembers under the same
    /// subject.
    #[doc(hidden)]
    pub async fn accept_replacement(&self, replacement: Replacement) -> Result<(), Error> {
        self.verifier.accept_replacement(&mut self.state.lock().await.rooms, replacement).await
    }

    /// Returns the roster that the nodes show for an encrypted room, if it lacks changes that this device has seen, so
    /// that the device refuses the room or some members. Changes nothing. Fails if the roster has a different creation
    /// event, which no restore explains.
    pub async fn restored_roster(&self, subject: &Subject) -> Result<Option<RestoredRoster>, Error> {
        self.verifier.restored_roster(subject).await
    }

    /// Trusts a [restored roster](Self::restored_roster): its members can read what this device publishes from now
    /// on. A lying node looks the same as a restore, so a person must confirm that there was one.
    pub async fn accept_restored(&self, roster: &RestoredRoster) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        // The session's certificate may name a lost event, and readers would refuse its messages.
        let end_session = |records: &mut Records<'_>, room| records.remove(&OutboundSession::record_name(room));
        self.verifier.accept_restored(&mut state.rooms, roster, end_session).await
    }

    /// Returns a client that checks room changes against this sealer's key store and trust file, and refuses to sign a
    /// change that contradicts them.
    #[doc(hidden)]
    pub fn pinning_client(&self) -> Client {
        self.verifier.pinning_client()
    }

    /// Creates the invitation for a new token, which replaces any unused invitation of the token's user. Returns the
    /// time at which it expires, in milliseconds since the Unix epoch. Needs the cluster's admin role.
    ///
    /// The lifetime counts from the time of this machine's clock, or from that of the nodes if it is earlier. The error
    /// is `INVALID` if the invitation would have expired already by the nodes' clocks.
    pub async fn invite(&self, token: &InvitationToken, terms: &InvitationTerms) -> Result<u64, Error> {
        let expires_ms = self.verifier.invite(token, terms).await?;
        for (subject, _) in &terms.rooms {
            let room = Room { subject: subject.to_string(), ..self.client.room(subject).await? };
            Box::pin(self.keyrings.give_keyrings_to_invitee(&room, &token.user)).await?;
        }
        Ok(expires_ms)
    }

    /// Joins the rooms of an invitation, and returns the result for each room with a trust file that pins them. This
    /// identity must already have accepted the invitation, as `unibusctl join` does in its first step. The call can be
    /// repeated. A room that refuses the user does not keep the user out of the others.
    pub async fn join_rooms(&self, token: &InvitationToken) -> Result<Joined, Error> {
        let (invitation, inviter) = self.verifier.fetch_verified_invitation(token).await?;
        // The token's key has signed this root, so it is preferred to the one that the nodes report.
        let invited_root = invitation.root[..].try_into().ok().map(Root);
        let own_root = self.client.adopt_root(invited_root).await?;
        if let Some(head) = invitation.access.as_ref().and_then(KnownHead::from_wire) {
            self.client.adopt_access_pin(AccessPin::given(head));
            self.client.access_log().await?;
        }

        let mut trust = self.verifier.trust_file().clone();
        let mut rooms = Vec::new();
        for signed in invitation.rooms {
            let room: RoomInvitation = signed
                .decode_unverified()
                .map_err(|error| Error::new(ErrorCode::VersionSkew, format!("invitation: {error}")))?;
            let proof = RoomInvitationProof {
                invitation: Some(signed),
                user_key: inviter.user_key.clone(),
                bundle: inviter.bundle.clone(),
            };
            if room.is_pinned {
                self.client.root().await?;
            }
            let added = match self.client.join_invited_room(token, &room, proof).await {
                Err(error) if error.is_transient() => return Err(error),
                added => added,
            };
            if added.is_ok() && room.is_pinned {
                let (id, roster) = self.verifier.pin_invited_room(&room, &mut trust).await?;
                if roster.may_have_any_keyring() {
                    Box::pin(self.keyrings.take_invitation_keyrings(id, &token.key)).await?;
                }
            }
            let role = room.role();
            rooms.push((room.subject, added.map(|()| role)));
        }
        let trust = self.fork().trusting(trust).export_trust().await?;
        Ok(Joined { inviter: invitation.actor_user, root: invited_root.or(own_root), rooms, trust })
    }
}
