//! The trust service of a cluster that may name a root, and has no certificates.

use tonic::{Request, Response, Status};
use unibus_client::ErrorCode;
use unibus_client::proto::v1;

use super::service::{Server, status};

#[tonic::async_trait]
impl v1::trust_service_server::TrustService for Server {
    async fn get_certificates(
        &self,
        _: Request<v1::GetCertificatesRequest>,
    ) -> Result<Response<v1::GetCertificatesResponse>, Status> {
        let mut state = self.cluster.lock();
        state.root_reads += 1;
        let root = state.root.clone().filter(|_| state.root_reads > state.root_hidden_reads);
        Ok(Response::new(v1::GetCertificatesResponse { root, ..Default::default() }))
    }

    async fn list_key_ends(
        &self,
        _: Request<v1::ListKeyEndsRequest>,
    ) -> Result<Response<v1::ListKeyEndsResponse>, Status> {
        Err(status(ErrorCode::Invalid, 0))
    }

    async fn put_certificate(
        &self,
        _: Request<v1::PutCertificateRequest>,
    ) -> Result<Response<v1::PutCertificateResponse>, Status> {
        Err(Status::unimplemented("put certificate"))
    }

    async fn get_room_creation(
        &self,
        _: Request<v1::GetRoomCreationRequest>,
    ) -> Result<Response<v1::GetRoomCreationResponse>, Status> {
        Err(Status::unimplemented("get room creation"))
    }

    async fn list_uncertified(
        &self,
        _: Request<v1::ListUncertifiedRequest>,
    ) -> Result<Response<v1::ListUncertifiedResponse>, Status> {
        Err(Status::unimplemented("list uncertified"))
    }

    async fn put_key_end(&self, _: Request<v1::PutKeyEndRequest>) -> Result<Response<v1::PutKeyEndResponse>, Status> {
        Err(Status::unimplemented("put key end"))
    }

    async fn list_key_uses(
        &self,
        _: Request<v1::ListKeyUsesRequest>,
    ) -> Result<Response<v1::ListKeyUsesResponse>, Status> {
        Err(Status::unimplemented("list key uses"))
    }
}
