//! Implements the gRPC service `StateService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::state_service_server::StateService;
use unibus_proto::v1::{
    FindMissingWrapsRequest, FindMissingWrapsResponse, GetStateRequest, GetStateResponse, ListStateRequest,
    ListStateResponse, RenewLockRequest, RenewLockResponse, WatchStateRequest, WatchStateResponse, WriteStateRequest,
    WriteStateResponse,
};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> StateService for Api<E> {
    async fn write_state(&self, request: Request<WriteStateRequest>) -> Result<Response<WriteStateResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.write_state(&caller, request.into_inner()).await)
    }

    async fn get_state(&self, request: Request<GetStateRequest>) -> Result<Response<GetStateResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.get_state(&caller, request.into_inner()).await)
    }

    async fn list_state(&self, request: Request<ListStateRequest>) -> Result<Response<ListStateResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.list_state(&caller, request.into_inner()).await)
    }

    async fn watch_state(&self, request: Request<WatchStateRequest>) -> Result<Response<WatchStateResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.watch_state(&caller, request.into_inner()).await)
    }

    async fn renew_lock(&self, request: Request<RenewLockRequest>) -> Result<Response<RenewLockResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.renew_lock(&caller, request.into_inner()).await)
    }

    async fn find_missing_wraps(
        &self,
        request: Request<FindMissingWrapsRequest>,
    ) -> Result<Response<FindMissingWrapsResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.find_missing_wraps(&caller, request.into_inner()).await)
    }
}
