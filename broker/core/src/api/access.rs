//! Implements the gRPC service `AccessService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::access_service_server::AccessService;
use unibus_proto::v1::{
    AppendAccessRequest, AppendAccessResponse, ListCreationsRequest, ListCreationsResponse, ReadAccessRequest,
    ReadAccessResponse,
};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> AccessService for Api<E> {
    async fn read_access(&self, request: Request<ReadAccessRequest>) -> Result<Response<ReadAccessResponse>, Status> {
        caller(&request)?;
        answer(self.service.read_access(request.into_inner()).await)
    }

    async fn append_access(
        &self,
        request: Request<AppendAccessRequest>,
    ) -> Result<Response<AppendAccessResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.append_access(&caller, request.into_inner()).await)
    }

    async fn list_creations(
        &self,
        request: Request<ListCreationsRequest>,
    ) -> Result<Response<ListCreationsResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.list_creations(&caller, request.into_inner()).await)
    }
}
