//! Makes invitations and joins their rooms. The key in the token authenticates both directions: it signs the invitee's
//! user key for the members, and the rooms' rosters for the invitee.

use std::time::Duration;

use bytes::Bytes;
use unibus_host::files::{InvitationToken, Root};
use unibus_proto::ended::{End, KeyId};
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::limits::{INVITATION_LIFETIME_MAX, INVITATION_ROOMS_MAX};
use unibus_proto::reason::phrase::NODE_LIES;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::journal_gift::{self, Gift};
use unibus_proto::v1::{AccessInvite, ActorProof, Invitation, Room, RoomInvitation, RoomRole, Signed};
use unibus_trust::{Roster, verify_invitation};

use super::file::Trust;
use super::rooms::VerifiedRooms;
use super::verifier::{LookupPurpose, Verifier};
use crate::rpc::root::root_bytes;
use crate::{Error, ErrorCode, Reason};

/// The options of a new invitation.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct InvitationTerms {
    /// The rooms that the user joins, each with a role. The inviting user must be an admin of each.
    pub rooms: Vec<(Subject, RoomRole)>,
    /// The time for which the token is valid; at most 30 days.
    pub lifetime: Duration,
}

impl InvitationTerms {
    /// Creates the terms of an invitation to `rooms`, whose token is valid for `lifetime`.
    pub fn new(rooms: Vec<(Subject, RoomRole)>, lifetime: Duration) -> Self {
        Self { rooms, lifetime }
    }
}

/// The result of joining the rooms of an invitation.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Joined {
    /// Handle of the admin who made the invitation.
    pub inviter: String,
    /// Each room's subject, with the user's role or the reason why the user is not a member.
    pub rooms: Vec<(String, Result<RoomRole, Error>)>,
    /// A trust file for the new user, which pins the rooms as the inviting admin knew them.
    pub trust: Trust,
    /// The inviting admin's root of trust, or the cluster's if the invitation names none. Save it with the new identity.
    pub root: Option<Root>,
}

fn node_lie_error(what: &str) -> Error {
    let message = format!(
        "{what}. This means that {NODE_LIES} (it is faulty or compromised); use another node, and tell the cluster's \
         admins"
    );
    Error::new(ErrorCode::Corrupt, message).because(Reason::NodeLies)
}

impl Verifier {
    /// Creates the invitation for a new token, which replaces any unused invitation of the token's user.
    pub(crate) async fn invite(&self, token: &InvitationToken, terms: &InvitationTerms) -> Result<u64, Error> {
        check_invitation_terms(terms)?;
        self.client.who_am_i().await?;
        self.client.check_can_certify(&format!("invite {}", token.user)).await?;
        let identity = self.client.identity();
        let cluster = self.client.cluster_id();
        let key = token.key.verifying_key().to_bytes();
        let mut invitation = Invitation {
            user: token.user.to_string(),
            invitation_key: Bytes::copy_from_slice(&key),
            expires_ms: self.invitation_expiry_ms(&token.user, terms.lifetime)?,
            actor_user: identity.handle.to_string(),
            rooms: Vec::new(),
            root: root_bytes(Some(self.client.root().await?)),
            access: self.client.known_head().map(Into::into),
        };
        for (subject, role) in &terms.rooms {
            let room = RoomInvitation {
                user: invitation.user.clone(),
                role: (*role).into(),
                invitation_key: invitation.invitation_key.clone(),
                expires_ms: invitation.expires_ms,
                actor_user: invitation.actor_user.clone(),
                ..self.prepare_room_invitation(subject).await?
            };
            invitation.rooms.push(Signed::sign(cluster, &room, &[&identity.device_key]));
        }
        let signed = Signed::sign(cluster, &invitation, &[&identity.device_key, &token.key]);
        let key_fingerprint = sha256(&key).to_vec().into();
        let change = AccessInvite { user: invitation.user, key_fingerprint, expires_ms: invitation.expires_ms };
        self.client.create_invitation(signed, change).await?;
        for (subject, role) in &terms.rooms {
            let invited =
                journal_gift::Invitation { key_fingerprint: sha256(&key).to_vec().into(), role: (*role).into() };
            self.client.journal_gifts(subject, vec![(token.user.to_string(), Gift::Invitation(invited))]).await;
        }
        Ok(invitation.expires_ms)
    }

    /// Returns the time at which a new invitation expires, in milliseconds since the Unix epoch. It counts from the
    /// earlier of this machine's and the nodes' clocks, so neither clock alone can extend the invitation.
    fn invitation_expiry_ms(&self, user: &Handle, lifetime: Duration) -> Result<u64, Error> {
        let lifetime_ms = lifetime.as_millis() as u64;
        let own_ms = self.client.core.signing_ms();
        let nodes_ms = self.client.core.cluster_ms();
        let behind_ms = nodes_ms.saturating_sub(own_ms);
        if behind_ms > lifetime_ms {
            let message = format!(
                "invite {user}: this machine's clock is {} s behind the nodes' clocks, so an invitation for {} s would \
                 have expired already; nothing was changed. Correct the clock that is wrong, which `date -u` shows here \
                 and on the nodes",
                behind_ms / 1_000,
                lifetime.as_secs()
            );
            return Err(Error::new(ErrorCode::Invalid, message));
        }
        Ok(own_ms.min(nodes_ms).saturating_add(lifetime_ms))
    }

    /// Checks that the caller may invite to a room, and returns the fields of the invitation that describe the room.
    /// For an encrypted or signed room they come from its verified roster.
    async fn prepare_room_invitation(&self, subject: &Subject) -> Result<RoomInvitation, Error> {
        let room = Room { subject: subject.to_string(), ..self.client.room(subject).await? };
        if room.own_role() != RoomRole::Admin {
            let message = format!("you are not an admin of room {subject}, so you cannot invite to it");
            return Err(Error::new(ErrorCode::Forbidden, message));
        }
        let room = Room { policy: Some(self.client.verify_chain(&room, Some(subject)).await?.policy), ..room };
        // A room that is not found now must not pass for a plaintext room, which the invitee would not pin.
        let mut rooms = VerifiedRooms::default();
        let encrypted = self.verify_room(&mut rooms, subject, &room, LookupPurpose::Read).await?;
        let pinned = encrypted.or(rooms.signed_room(subject.as_str()));
        let (roster_height, roster_hash) = match &pinned {
            Some(id) => (rooms[*id].next_height() - 1, rooms[*id].head()),
            None => (room.roster_height, room.roster_hash),
        };
        Ok(RoomInvitation {
            room_id: room.room_id,
            subject: room.subject,
            roster_height,
            roster_hash,
            is_pinned: pinned.is_some(),
            ..RoomInvitation::default()
        })
    }

    /// Ends the unused invitation of a user.
    pub(crate) async fn withdraw_invitation(&self, user: &Handle) -> Result<(), Error> {
        Box::pin(self.client.withdraw_invitation(user)).await?;
        self.save_ends().await
    }

    /// Returns the fingerprint of the key under which `user` is added to a room. The key must be verified on this
    /// device or certified, or else the error is `FORBIDDEN`. A key that the device has merely met
    /// in a room does not count.
    pub(crate) async fn fingerprint_of(&self, user: &Handle) -> Result<[u8; 32], Error> {
        self.client.root().await?;
        if *user == self.client.identity().handle {
            return Ok(sha256(self.client.identity().user_key.as_bytes()));
        }
        self.client.known_log().await?;
        self.exchange_ends().await?;
        let is_unended = |key: &[u8; 32]| !self.client.end_of(KeyId::of(key)).is_some_and(End::is_permanent);
        if let Some(compared) = self.compared_key(user).await?.filter(is_unended) {
            return Ok(compared);
        }
        Box::pin(self.fetch_certified_fingerprint(user)).await
    }

    /// Fetches the invitation of a token, and verifies that the token's key has signed it. Returns it with the proof of
    /// the inviter's identity.
    pub(crate) async fn fetch_verified_invitation(
        &self,
        token: &InvitationToken,
    ) -> Result<(Invitation, ActorProof), Error> {
        let stored = self.client.fetch_invitation(&token.user).await?.invitation.unwrap_or_default();
        let inviter = stored.actor.unwrap_or_default();
        match verify_invitation(token.cluster, &stored.invitation.unwrap_or_default(), &inviter) {
            Ok((invitation, _)) if invitation.invitation_key == token.key.verifying_key().as_bytes()[..] => {
                Ok((invitation, inviter))
            }
            _ => Err(node_lie_error("the invitation that the node shows is not the one of this token")),
        }
    }

    /// Adds a room that this user has joined to the trust file `trust`, after checking that its membership history
    /// continues the one that the inviting admin knew. Returns the room's id and roster.
    pub(crate) async fn pin_invited_room(
        &self,
        invitation: &RoomInvitation,
        trust: &mut Trust,
    ) -> Result<(RoomId, Roster), Error> {
        let id = RoomId::from_bytes(&invitation.room_id)
            .map_err(|error| Error::new(ErrorCode::VersionSkew, format!("invitation: {error}")))?;
        let mut roster = Roster::new(id, self.client.cluster_id());
        self.fetch_and_apply_events(id, &mut roster, None).await?;
        if !roster.is_the_one_of(invitation) {
            let subject = &invitation.subject;
            return Err(node_lie_error(&format!(
                "{subject}: the room's roster is not the one that the invitation was made for"
            )));
        }
        trust.check_roster(id, &roster)?;
        trust.pin_room(id, &roster);
        Ok((id, roster))
    }
}

fn check_invitation_terms(terms: &InvitationTerms) -> Result<(), Error> {
    let invalid = |message: String| Err(Error::new(ErrorCode::Invalid, message));
    if terms.lifetime > INVITATION_LIFETIME_MAX {
        let days = INVITATION_LIFETIME_MAX.as_secs() / (24 * 3600);
        return invalid(format!("an invitation may be valid for at most {days} days; choose a shorter time"));
    }
    if terms.rooms.len() > INVITATION_ROOMS_MAX {
        return invalid(format!("found {} rooms, expected at most {INVITATION_ROOMS_MAX}", terms.rooms.len()));
    }
    for (at, (subject, role)) in terms.rooms.iter().enumerate() {
        if *role == RoomRole::Unspecified || terms.rooms[..at].iter().any(|(earlier, _)| earlier == subject) {
            return invalid(format!("room {subject}: expected it once, with the role reader, member or admin"));
        }
    }
    Ok(())
}
