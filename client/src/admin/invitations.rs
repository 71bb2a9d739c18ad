//! The calls about invitations. [`Sealer`](crate::e2e::Sealer) makes invitations and joins their rooms, because that
//! needs verified rosters.

use unibus_host::files::InvitationToken;
use unibus_macros::compiled_once;
use unibus_proto::id::Handle;
use unibus_proto::signed::sha256;
use unibus_proto::v1::invitation_service_client::InvitationServiceClient;
use unibus_proto::v1::{self, Acceptance, RoomInvitation, RoomInvitationProof, RosterEvent, RosterOp, Signed};

use crate::rpc::paging::list_all;
use crate::rpc::rooms::ROSTER_CONFLICTS_MAX;
use crate::transport::core::{CallFuture, Rpc};
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode};

unary!(
    invitation_create,
    "InvitationService/CreateInvitation",
    v1::CreateInvitationRequest,
    v1::CreateInvitationResponse
);
unary!(
    read invitations_page,
    "InvitationService/ListInvitations",
    v1::ListInvitationsRequest,
    v1::ListInvitationsResponse
);
unary!(read invitation_get, "InvitationService/GetInvitation", v1::GetInvitationRequest, v1::GetInvitationResponse);
unary!(
    invitation_withdraw,
    "InvitationService/WithdrawInvitation",
    v1::WithdrawInvitationRequest,
    v1::WithdrawInvitationResponse
);

#[compiled_once]
impl Client {
    /// Returns all invitations as the nodes report them, ordered by the invited user's handle. Needs the cluster's
    /// admin role.
    pub async fn list_invitations(&self) -> Result<Vec<v1::StoredInvitation>, Error> {
        list_all(|page_token| async move {
            let request = v1::ListInvitationsRequest { page_token };
            let page = self.core.invitations_page(&self.core.target(Target::Any), request).await?;
            Ok((page.invitations, page.next_page_token))
        })
        .await
    }

    /// Accepts an invitation, which registers this client's identity as the invited user. It must be the identity's
    /// first call. It can be repeated only with the same identity, so save the identity first. Afterwards, call
    /// [`Sealer::join_rooms`](crate::e2e::Sealer::join_rooms).
    pub async fn accept_invitation(&self, token: &InvitationToken) -> Result<(), Error> {
        let identity = self.identity();
        let user_signer = identity.user_signer().filter(|_| identity.handle == token.user).ok_or_else(|| {
            let message = format!("accept an invitation: expected an identity of {} with its user key", token.user);
            Error::new(ErrorCode::Invalid, message)
        })?;
        let acceptance =
            Acceptance { user: token.user.to_string(), user_key: identity.user_key.as_bytes().to_vec().into() };
        let acceptance = Signed::sign(token.cluster, &acceptance, &[&token.key, user_signer]);
        let attempt = |rpc: Rpc| -> CallFuture<_> {
            let request = v1::AcceptInvitationRequest { acceptance: Some(acceptance.clone()) };
            Box::pin(async move { InvitationServiceClient::new(rpc.channel).accept_invitation(request).await })
        };
        self.core.call_anonymously(&self.core.target(Target::Any), attempt).await.map(drop)
    }

    pub(crate) async fn create_invitation(&self, invitation: Signed) -> Result<(), Error> {
        let actor = Some(self.identity().actor_proof(self.cluster_id()));
        let request =
            v1::CreateInvitationRequest { request_id: self.request_id(), invitation: Some(invitation), actor };
        self.core.invitation_create(&self.core.target(Target::Any), request).await.map(drop)
    }

    pub(crate) async fn fetch_invitation(&self, user: &Handle) -> Result<v1::GetInvitationResponse, Error> {
        let request = v1::GetInvitationRequest { user: user.to_string() };
        self.core.invitation_get(&self.core.target(Target::Any), request).await
    }

    pub(crate) async fn withdraw_invitation(&self, user: &Handle) -> Result<(), Error> {
        let request = v1::WithdrawInvitationRequest { request_id: self.request_id(), user: user.to_string() };
        self.core.invitation_withdraw(&self.core.target(Target::Any), request).await.map(drop)
    }

    /// Adds this user to the room of an invitation, unless the user is a member already.
    pub(crate) async fn join_invited_room(
        &self,
        token: &InvitationToken,
        invitation: &RoomInvitation,
        proof: RoomInvitationProof,
    ) -> Result<(), Error> {
        let identity = self.identity();
        let mut resigns = 0;
        loop {
            let heads = self.fetch_invitation(&identity.handle).await?.heads;
            let head = heads.into_iter().find(|head| head.room_id == invitation.room_id).ok_or_else(|| {
                let message = format!("the room was removed, or {} is no longer its admin", invitation.actor_user);
                Error::new(ErrorCode::RoomNotFound, message)
            })?;
            if head.is_member {
                return Ok(());
            }
            let event = RosterEvent {
                room_id: head.room_id,
                height: head.height.saturating_add(1),
                previous_hash: head.hash,
                op: RosterOp::Add.into(),
                subject_user: identity.handle.to_string(),
                subject_key_fingerprint: sha256(identity.user_key.as_bytes()).to_vec().into(),
                role: invitation.role,
                invitation: Some(Box::new(proof.clone())),
                ..RosterEvent::default()
            };
            let (mut event, actor) = self.sign_event(event).await?;
            event.add_signature::<RosterEvent>(token.cluster, &token.key);
            let request = v1::AppendRosterRequest { event: Some(event), actor: Some(actor) };
            match self.core.append_roster(&self.core.target(Target::Any), request).await {
                Err(error) if error.code == ErrorCode::SequenceMismatch && resigns < ROSTER_CONFLICTS_MAX => {
                    resigns += 1
                }
                answer => return answer.map(drop),
            }
        }
    }
}
