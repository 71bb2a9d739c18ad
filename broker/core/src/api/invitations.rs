//! Implements the gRPC service `InvitationService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::invitation_service_server::InvitationService;
use unibus_proto::v1::{
    AcceptInvitationRequest, AcceptInvitationResponse, CreateInvitationRequest, CreateInvitationResponse,
    GetInvitationRequest, GetInvitationResponse, ListInvitationsRequest, ListInvitationsResponse,
    WithdrawInvitationRequest, WithdrawInvitationResponse,
};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> InvitationService for Api<E> {
    async fn create_invitation(
        &self,
        request: Request<CreateInvitationRequest>,
    ) -> Result<Response<CreateInvitationResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.create_invitation(&caller, request.into_inner()).await)
    }

    async fn list_invitations(
        &self,
        request: Request<ListInvitationsRequest>,
    ) -> Result<Response<ListInvitationsResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.list_invitations(&caller, request.into_inner()).await)
    }

    async fn get_invitation(
        &self,
        request: Request<GetInvitationRequest>,
    ) -> Result<Response<GetInvitationResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.get_invitation(&caller, request.into_inner()).await)
    }

    async fn withdraw_invitation(
        &self,
        request: Request<WithdrawInvitationRequest>,
    ) -> Result<Response<WithdrawInvitationResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.withdraw_invitation(&caller, request.into_inner()).await)
    }

    async fn accept_invitation(
        &self,
        request: Request<AcceptInvitationRequest>,
    ) -> Result<Response<AcceptInvitationResponse>, Status> {
        answer(self.service.accept_invitation(request.into_inner()).await)
    }
}
