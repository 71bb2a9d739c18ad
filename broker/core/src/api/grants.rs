//! Implements the gRPC service `GrantService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::grant_service_server::GrantService;
use unibus_proto::v1::{
    AddGrantRequest, AddGrantResponse, CheckAccessRequest, CheckAccessResponse, ListGrantsRequest, ListGrantsResponse,
    RemoveGrantRequest, RemoveGrantResponse,
};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> GrantService for Api<E> {
    async fn add_grant(&self, request: Request<AddGrantRequest>) -> Result<Response<AddGrantResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.add_grant(&caller, request.into_inner()).await)
    }

    async fn remove_grant(
        &self,
        request: Request<RemoveGrantRequest>,
    ) -> Result<Response<RemoveGrantResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.remove_grant(&caller, request.into_inner()).await)
    }

    async fn list_grants(&self, request: Request<ListGrantsRequest>) -> Result<Response<ListGrantsResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.list_grants(&caller, request.into_inner()).await)
    }

    async fn check_access(
        &self,
        request: Request<CheckAccessRequest>,
    ) -> Result<Response<CheckAccessResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.check_access(&caller, request.into_inner()).await)
    }
}
