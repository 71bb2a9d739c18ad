//! Invitations of new users, and the admission of the roster events by which they join their rooms.

use std::collections::BTreeMap;

use futures::future::join_all;
use prost::Message;
use unibus_machine::verify_invitation;
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::{INVITATIONS_LEVEL, INVITEES_LEVEL};
use unibus_proto::id::{DeviceId, GroupId, Handle, RoomId};
use unibus_proto::limits::PAGE_DEFAULT;
use unibus_proto::log::{InvitationAccept, InvitationPut, InvitationWithdraw, InviteeSet, proposal::Command};
use unibus_proto::signed::stand_in_device;
use unibus_proto::v1::{
    AcceptInvitationRequest, AcceptInvitationResponse, CreateInvitationRequest, CreateInvitationResponse,
    GetInvitationRequest, GetInvitationResponse, ListInvitationsRequest, ListInvitationsResponse, RoomInvitation,
    RoomInvitationProof, RosterHead, Signed, StoredInvitation, WithdrawInvitationRequest, WithdrawInvitationResponse,
};
use unibus_raft_store::env::Env;

use crate::service::permit::{Action, Permit, RoomLookup};
use crate::service::{Caller, Failure, Outcome, Service, check};

impl<E: Env> Service<E> {
    /// Stores an invitation that the caller has signed.
    pub async fn create_invitation(
        &self,
        caller: &Caller,
        request: CreateInvitationRequest,
    ) -> Outcome<CreateInvitationResponse> {
        const STEP: &str = "invite a user";
        let admin = self.admin_permit(caller, STEP).await?;
        let (_, device) = caller.user()?;
        let CreateInvitationRequest { request_id, invitation, actor: proof } = request;
        check::parse_request_id(&request_id)?;
        let signed = check::require_signed("invitation", &invitation)?;
        let cluster = self.inner.parts.identity.cluster;
        let (document, signer) = verify_invitation(cluster, signed, &proof.clone().unwrap_or_default())?;
        if signer != device {
            return Err(Failure::forbidden(format!("invitation: it is signed by device {signer}, expected {device}")));
        }
        self.enable_feature_level(STEP, INVITATIONS_LEVEL).await?;
        let user = check::parse_handle(&document.user)?;
        let earlier = self.invited_rooms(&user).await?;
        let put =
            InvitationPut { request_id, invitation, proof, actor: admin.actor(), origin: self.audit_origin(admin) };
        self.shards().propose_and_see(GroupId::META, Command::InvitationPut(put)).await?;
        self.record_invitation_in_rooms(&user, earlier).await?;
        Ok(CreateInvitationResponse {})
    }

    /// Lists a page of invitations.
    pub async fn list_invitations(
        &self,
        caller: &Caller,
        request: ListInvitationsRequest,
    ) -> Outcome<ListInvitationsResponse> {
        self.admin_permit(caller, "list invitations").await?;
        let after: Option<Handle> = check::parse_page_token(&request.page_token)?;
        self.shards().barrier(GroupId::META).await?;
        let size = PAGE_DEFAULT as usize;
        let mut page = self.shards().meta().view(|machine| machine.invitations(after.as_ref(), size + 1));
        let is_more = check::truncate_to_page(&mut page, size, |(_, row)| row.encoded_len());
        let next_page_token = page.last().filter(|_| is_more).map_or(String::new(), |(user, _)| user.clone());
        Ok(ListInvitationsResponse { invitations: page.into_iter().map(|(_, row)| row).collect(), next_page_token })
    }

    /// Returns a user's invitation. If the caller is the invited user, the response also identifies the newest
    /// membership event of each room in the invitation, which the user needs in order to join.
    pub async fn get_invitation(
        &self,
        caller: &Caller,
        request: GetInvitationRequest,
    ) -> Outcome<GetInvitationResponse> {
        let is_own = caller.user().is_ok_and(|(user, _)| user.as_str() == request.user);
        if !is_own {
            self.admin_permit(caller, "read the invitation of another user").await?;
        }
        let user = check::parse_handle(&request.user)?;
        self.shards().barriers(self.shards().ids()).await?;
        let Some((row, invitation)) = self.shards().meta().view(|machine| machine.invitation(&user)) else {
            return Ok(GetInvitationResponse::default());
        };
        if !is_own {
            return Ok(GetInvitationResponse { invitation: Some(row), heads: Vec::new() });
        }
        if row.acceptance.is_none() {
            // The caller became a user in another way, so the invitation was meant for somebody else.
            return Ok(GetInvitationResponse::default());
        }
        let heads = invitation.rooms.iter().filter_map(|room| self.roster_head(room, &user)).collect();
        Ok(GetInvitationResponse { invitation: Some(row), heads })
    }

    /// Returns the position and hash of the newest membership event in the room to which `user` is invited. Returns
    /// `None` if `user` is not yet a member and the inviter is no longer an admin of that room.
    fn roster_head(&self, invitation: &Signed, user: &Handle) -> Option<RosterHead> {
        let invitation: RoomInvitation = invitation.decode_unverified().ok()?;
        let wanted = RoomLookup::Id(RoomId::from_bytes(&invitation.room_id).ok()?);
        let own = self.local_permit(user, &wanted, Action::Find).filter(|permit| permit.member().is_some());
        let is_member = own.is_some();
        let inviters = || self.local_permit(&invitation.actor_user.parse().ok()?, &wanted, Action::Oversee);
        let row = own.or_else(inviters)?.row;
        Some(RosterHead { room_id: invitation.room_id, height: row.roster_height, hash: row.roster_hash, is_member })
    }

    /// Deletes an unused invitation.
    pub async fn withdraw_invitation(
        &self,
        caller: &Caller,
        request: WithdrawInvitationRequest,
    ) -> Outcome<WithdrawInvitationResponse> {
        const STEP: &str = "withdraw an invitation";
        let admin = self.admin_permit(caller, STEP).await?;
        let WithdrawInvitationRequest { request_id, user } = request;
        check::parse_request_id(&request_id)?;
        let handle = check::parse_handle(&user)?;
        self.enable_feature_level(STEP, INVITATIONS_LEVEL).await?;
        let earlier = self.invited_rooms(&handle).await?;
        let withdraw = InvitationWithdraw { request_id, user, actor: admin.actor(), origin: self.audit_origin(admin) };
        self.shards().propose_and_see(GroupId::META, Command::InvitationWithdraw(withdraw)).await?;
        // The withdrawal holds without the rooms: nodes ask meta before they list an invitation or take a wrap for it.
        self.record_invitation_in_rooms(&handle, earlier).await.ok();
        Ok(WithdrawInvitationResponse {})
    }

    /// Returns the rooms that a user's invitation includes, each with the signed proof of the invitation to that room.
    async fn invited_rooms(&self, user: &Handle) -> Outcome<BTreeMap<RoomId, RoomInvitationProof>> {
        self.shards().barrier(GroupId::META).await?;
        let (row, invitation) = self.shards().meta().view(|machine| machine.invitation(user)).unwrap_or_default();
        let actor = row.actor.unwrap_or_default();
        let with_room = |signed: Signed| {
            let room = RoomId::from_bytes(&signed.decode_unverified::<RoomInvitation>().ok()?.room_id).ok()?;
            let actor = actor.clone();
            Some((
                room,
                RoomInvitationProof { invitation: Some(signed), user_key: actor.user_key, bundle: actor.bundle },
            ))
        };
        Ok(invitation.rooms.into_iter().filter_map(with_room).collect())
    }

    /// Records a user's current invitation in each room that it includes. Removes the invitation from those rooms in
    /// `earlier` that it no longer includes.
    async fn record_invitation_in_rooms(
        &self,
        user: &Handle,
        mut earlier: BTreeMap<RoomId, RoomInvitationProof>,
    ) -> Outcome<()> {
        if self.shards().feature_level() < INVITEES_LEVEL {
            return Ok(());
        }
        let current = self.invited_rooms(user).await?;
        earlier.extend(current.clone());
        let mut proposals = Vec::new();
        for room in earlier.into_keys() {
            let Some(shard) = self.shard_for_outsider(&RoomLookup::Id(room)) else { continue };
            let invitation = current.get(&room).cloned();
            let set = InviteeSet { room_id: room.to_bytes(), user: user.to_string(), invitation };
            proposals.push(self.shards().propose_and_see(shard, Command::InviteeSet(set)));
        }

        // A room that refuses only keeps its keys. It decides on the membership when the user joins.
        let refusals = [
            ErrorCode::RoomNotFound,
            ErrorCode::Forbidden,
            ErrorCode::Invalid,
            ErrorCode::AlreadyExists,
            ErrorCode::QuotaExceeded,
        ];
        let mut failures = join_all(proposals).await.into_iter().filter_map(Result::err);
        failures.find(|failure| !refusals.contains(&failure.code)).map_or(Ok(()), Err)
    }

    /// Returns the placeholder device id for which room keys are encrypted while an invited user has no device yet;
    /// `None` if the invitation has expired or was withdrawn.
    pub(in crate::service) fn open_invitation_device_id(&self, user: &Handle) -> Option<DeviceId> {
        let (_, invitation) = self.shards().meta().view(|machine| machine.invitation(user))?;
        (self.now_ms() < invitation.expires_ms).then(|| stand_in_device(&invitation.invitation_key))
    }

    /// Returns the placeholder device id for which room keys were encrypted while the user was only invited; `None`
    /// unless the user has accepted the invitation.
    pub(in crate::service) fn accepted_invitation_device_id(&self, user: &Handle) -> Option<DeviceId> {
        let (row, invitation) = self.shards().meta().view(|machine| machine.invitation(user))?;
        row.acceptance.map(|_| stand_in_device(&invitation.invitation_key))
    }

    /// Returns the open invitations to a room, each with the placeholder device id for which the room's keys are
    /// encrypted until the invited user has a device.
    pub(in crate::service) fn open_room_invitations(
        &self,
        permit: &Permit,
    ) -> Outcome<Vec<(RoomInvitationProof, DeviceId)>> {
        let recorded = self.shards().group(permit.shard)?.view(|machine| machine.invitees(permit.room));
        let open = recorded.into_iter().filter_map(|(proof, invitation)| {
            let reader = self.open_invitation_device_id(&invitation.user.parse().ok()?)?;
            (reader == stand_in_device(&invitation.invitation_key)).then_some((proof, reader))
        });
        Ok(open.collect())
    }

    /// Adds an invited user. Anybody may call this, so only a valid first acceptance costs a log entry.
    pub async fn accept_invitation(&self, request: AcceptInvitationRequest) -> Outcome<AcceptInvitationResponse> {
        let acceptance = check::require_signed("acceptance", &request.acceptance)?;
        self.shards().barrier(GroupId::META).await?;
        let now_ms = self.now_ms();
        let row = self.shards().meta().view(|machine| machine.check_acceptance(acceptance, now_ms))?;
        if row.acceptance.is_none() {
            self.require_active_inviter_device(&row).await?;
            let accept = InvitationAccept { acceptance: request.acceptance, origin: self.name_of(self.node()) };
            self.shards().propose_and_see(GroupId::META, Command::InvitationAccept(accept)).await?;
        }
        Ok(AcceptInvitationResponse {})
    }

    /// Refuses an invitation if the device that signed it is no longer active, because a thief may have signed it. The
    /// state machine of meta cannot check this, since devices are stored in the shards.
    async fn require_active_inviter_device(&self, row: &StoredInvitation) -> Outcome<()> {
        let signed = check::require_signed("invitation", &row.invitation)?;
        let proof = row.actor.clone().unwrap_or_default();
        let (invitation, device) = verify_invitation(self.inner.parts.identity.cluster, signed, &proof)?;
        let inviter = check::parse_handle(&invitation.actor_user)?;
        self.shards().barrier(self.shards().of_user(&inviter)).await?;
        self.device_bundle(&inviter, device).map(drop).map_err(|failure| match failure.code {
            ErrorCode::Unauthenticated => {
                Failure::forbidden(format!("the invitation is void: the device of {inviter} that made it has ended"))
            }
            _ => failure,
        })
    }

    /// Checks that a user has accepted an invitation that includes this room, and returns the room's shard.
    pub(in crate::service) async fn require_accepted_invitation(
        &self,
        user: &Handle,
        room: &RoomLookup,
        proof: &RoomInvitationProof,
    ) -> Outcome<GroupId> {
        self.shards().barrier(GroupId::META).await?;
        let found = self.shards().meta().view(|machine| machine.invitation(user));
        let (row, invitation) = found.filter(|(row, _)| row.acceptance.is_some()).ok_or_else(|| room.not_found())?;
        if !proof.invitation.as_ref().is_some_and(|shown| invitation.rooms.contains(shown)) {
            return Err(room.not_found());
        }
        if self.now_ms() >= invitation.expires_ms {
            return Err(Failure::forbidden("the invitation has expired"));
        }
        self.require_active_inviter_device(&row).await?;
        self.enable_feature_level("join a room by invitation", INVITATIONS_LEVEL).await?;
        self.shard_for_outsider(room).ok_or_else(|| room.not_found())
    }
}
