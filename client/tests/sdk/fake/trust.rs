//! The trust and access services of a cluster that may name a root, and has no certificates and no access log.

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
        Ok(Response::new(v1::ListKeyEndsResponse::default()))
    }

    async fn get_room_creation(
        &self,
        _: Request<v1::GetRoomCreationRequest>,
    ) -> Result<Response<v1::GetRoomCreationResponse>, Status> {
        Err(Status::unimplemented("get room creation"))
    }
}

#[tonic::async_trait]
impl v1::access_service_server::AccessService for Server {
    async fn read_access(&self, _: Request<v1::ReadAccessRequest>) -> Result<Response<v1::ReadAccessResponse>, Status> {
        match self.cluster.lock().refuses_access_reads {
            true => Err(status(ErrorCode::Invalid, 0)),
            false => Ok(Response::new(v1::ReadAccessResponse::default())),
        }
    }

    async fn append_access(
        &self,
        _: Request<v1::AppendAccessRequest>,
    ) -> Result<Response<v1::AppendAccessResponse>, Status> {
        Err(Status::unimplemented("append access"))
    }

    async fn list_creations(
        &self,
        _: Request<v1::ListCreationsRequest>,
    ) -> Result<Response<v1::ListCreationsResponse>, Status> {
        Err(Status::unimplemented("list creations"))
    }
}
