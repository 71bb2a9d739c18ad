//! Invitations of new users, and the admission of the roster events by which they join their rooms.

use prost::Message;
use unibus_machine::{INVITATIONS_LEVEL, verify_invitation};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, Handle, RoomId};
use unibus_proto::limits::PAGE_DEFAULT;
use unibus_proto::log::{InvitationAccept, InvitationPut, InvitationWithdraw, proposal::Command};
use unibus_proto::v1::{
    AcceptInvitationRequest, AcceptInvitationResponse, CreateInvitationRequest, CreateInvitationResponse,
    GetInvitationRequest, GetInvitationResponse, ListInvitationsRequest, ListInvitationsResponse, RoomInvitation,
    RoomInvitationProof, RosterHead, Signed, StoredInvitation, WithdrawInvitationRequest, WithdrawInvitationResponse,
};
use unibus_raft_store::env::Env;

use crate::service::permit::{Action, Wanted};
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
        check::request_id(&request_id)?;
        let signed = check::signed("invitation", &invitation)?;
        let cluster = self.inner.parts.identity.cluster;
        let (_, signer) = verify_invitation(cluster, signed, &proof.clone().unwrap_or_default())?;
        if signer != device {
            return Err(Failure::forbidden(format!("invitation: it is signed by device {signer}, expected {device}")));
        }
        self.enable_level(STEP, INVITATIONS_LEVEL).await?;
        let put = InvitationPut { request_id, invitation, proof, actor: admin.actor(), origin: self.origin(admin) };
        self.shards().propose_and_see(GroupId::META, Command::InvitationPut(put)).await?;
        Ok(CreateInvitationResponse {})
    }

    /// Lists a page of invitations.
    pub async fn list_invitations(
        &self,
        caller: &Caller,
        request: ListInvitationsRequest,
    ) -> Outcome<ListInvitationsResponse> {
        self.admin_permit(caller, "list invitations").await?;
        let after: Option<Handle> = check::page_token(&request.page_token)?;
        self.shards().barrier(GroupId::META).await?;
        let size = PAGE_DEFAULT as usize;
        let mut page = self.shards().meta().view(|machine| machine.invitations(after.as_ref(), size + 1));
        let is_more = check::cut(&mut page, size, |(_, row)| row.encoded_len());
        let next_page_token = page.last().filter(|_| is_more).map_or(String::new(), |(user, _)| user.clone());
        Ok(ListInvitationsResponse { invitations: page.into_iter().map(|(_, row)| row).collect(), next_page_token })
    }

    /// Returns an invitation, and to its user the places at which they can join its rooms.
    pub async fn get_invitation(
        &self,
        caller: &Caller,
        request: GetInvitationRequest,
    ) -> Outcome<GetInvitationResponse> {
        let is_own = caller.user().is_ok_and(|(user, _)| user.as_str() == request.user);
        if !is_own {
            self.admin_permit(caller, "read the invitation of another user").await?;
        }
        let user = check::handle(&request.user)?;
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

    /// The newest roster event of an invitation's room, unless the invitation's author or the user has lost the room.
    fn roster_head(&self, invitation: &Signed, user: &Handle) -> Option<RosterHead> {
        let invitation: RoomInvitation = invitation.decode_unverified().ok()?;
        let wanted = Wanted::Id(RoomId::from_bytes(&invitation.room_id).ok()?);
        let own = self.permit_here(user, &wanted, Action::Find).filter(|permit| permit.member().is_some());
        let is_member = own.is_some();
        let inviters = || self.permit_here(&invitation.actor_user.parse().ok()?, &wanted, Action::Oversee);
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
        check::request_id(&request_id)?;
        check::handle(&user)?;
        self.enable_level(STEP, INVITATIONS_LEVEL).await?;
        let withdraw = InvitationWithdraw { request_id, user, actor: admin.actor(), origin: self.origin(admin) };
        self.shards().propose_and_see(GroupId::META, Command::InvitationWithdraw(withdraw)).await?;
        Ok(WithdrawInvitationResponse {})
    }

    /// Adds an invited user. Anybody may call this, so only a valid first acceptance costs a log entry.
    pub async fn accept_invitation(&self, request: AcceptInvitationRequest) -> Outcome<AcceptInvitationResponse> {
        let acceptance = check::signed("acceptance", &request.acceptance)?;
        self.shards().barrier(GroupId::META).await?;
        let now_ms = self.now_ms();
        let row = self.shards().meta().view(|machine| machine.check_acceptance(acceptance, now_ms))?;
        if row.acceptance.is_none() {
            self.check_inviter(&row).await?;
            let accept = InvitationAccept { acceptance: request.acceptance, origin: self.name_of(self.node()) };
            self.shards().propose_and_see(GroupId::META, Command::InvitationAccept(accept)).await?;
        }
        Ok(AcceptInvitationResponse {})
    }

    /// Refuses an invitation whose device has ended: a thief may have signed it. Meta does not know devices.
    async fn check_inviter(&self, row: &StoredInvitation) -> Outcome<()> {
        let signed = check::signed("invitation", &row.invitation)?;
        let proof = row.actor.clone().unwrap_or_default();
        let (invitation, device) = verify_invitation(self.inner.parts.identity.cluster, signed, &proof)?;
        let inviter = check::handle(&invitation.actor_user)?;
        self.shards().barrier(self.shards().of_user(&inviter)).await?;
        self.bundle(&inviter, device).map(drop).map_err(|failure| match failure.code {
            ErrorCode::Unauthenticated => {
                Failure::forbidden(format!("the invitation is void: the device of {inviter} that made it has ended"))
            }
            _ => failure,
        })
    }

    /// Checks that a user has accepted an invitation with this room in it, and returns the room's shard.
    pub(in crate::service) async fn admit_invited(
        &self,
        user: &Handle,
        room: &Wanted,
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
        self.check_inviter(&row).await?;
        self.enable_level("join a room by invitation", INVITATIONS_LEVEL).await?;
        self.shard_for_outsider(room).ok_or_else(|| room.not_found())
    }
}
