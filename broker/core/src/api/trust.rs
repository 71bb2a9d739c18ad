//! Implements the gRPC service `TrustService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::trust_service_server::TrustService;
use unibus_proto::v1::{
    GetCertificatesRequest, GetCertificatesResponse, GetRoomCreationRequest, GetRoomCreationResponse,
    ListKeyEndsRequest, ListKeyEndsResponse,
};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> TrustService for Api<E> {
    async fn get_certificates(
        &self,
        request: Request<GetCertificatesRequest>,
    ) -> Result<Response<GetCertificatesResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.get_certificates(&caller, request.into_inner()).await)
    }

    async fn get_room_creation(
        &self,
        request: Request<GetRoomCreationRequest>,
    ) -> Result<Response<GetRoomCreationResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.get_room_creation(&caller, request.into_inner()).await)
    }

    async fn list_key_ends(
        &self,
        request: Request<ListKeyEndsRequest>,
    ) -> Result<Response<ListKeyEndsResponse>, Status> {
        caller(&request)?;
        answer(self.service.list_key_ends(request.into_inner()).await)
    }
}
