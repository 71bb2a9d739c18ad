//! Implements the gRPC service `TrustService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::trust_service_server::TrustService;
use unibus_proto::v1::{
    GetCertificatesRequest, GetCertificatesResponse, GetRoomCreationRequest, GetRoomCreationResponse,
    ListKeyEndsRequest, ListKeyEndsResponse, ListKeyUsesRequest, ListKeyUsesResponse, ListUncertifiedRequest,
    ListUncertifiedResponse, PutCertificateRequest, PutCertificateResponse, PutKeyEndRequest, PutKeyEndResponse,
};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> TrustService for Api<E> {
    async fn put_certificate(
        &self,
        request: Request<PutCertificateRequest>,
    ) -> Result<Response<PutCertificateResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.put_certificate(&caller, request.into_inner()).await)
    }

    async fn get_certificates(
        &self,
        request: Request<GetCertificatesRequest>,
    ) -> Result<Response<GetCertificatesResponse>, Status> {
        caller(&request)?;
        answer(self.service.get_certificates(request.into_inner()).await)
    }

    async fn get_room_creation(
        &self,
        request: Request<GetRoomCreationRequest>,
    ) -> Result<Response<GetRoomCreationResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.get_room_creation(&caller, request.into_inner()).await)
    }

    async fn list_uncertified(
        &self,
        request: Request<ListUncertifiedRequest>,
    ) -> Result<Response<ListUncertifiedResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.list_uncertified(&caller, request.into_inner()).await)
    }

    async fn put_key_end(&self, request: Request<PutKeyEndRequest>) -> Result<Response<PutKeyEndResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.put_key_end(&caller, request.into_inner()).await)
    }

    async fn list_key_ends(
        &self,
        request: Request<ListKeyEndsRequest>,
    ) -> Result<Response<ListKeyEndsResponse>, Status> {
        caller(&request)?;
        answer(self.service.list_key_ends(request.into_inner()).await)
    }

    async fn list_key_uses(
        &self,
        request: Request<ListKeyUsesRequest>,
    ) -> Result<Response<ListKeyUsesResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.list_key_uses(&caller, request.into_inner()).await)
    }
}
