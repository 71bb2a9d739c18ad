//! Implements the gRPC service `RestoreService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::restore_service_server::RestoreService;
use unibus_proto::v1::{
    FindCutRequest, FindCutResponse, ListRestoresRequest, ListRestoresResponse, RestoreConsumerRequest,
    RestoreConsumerResponse, RestoreRoomRequest, RestoreRoomResponse,
};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> RestoreService for Api<E> {
    async fn find_cut(&self, request: Request<FindCutRequest>) -> Result<Response<FindCutResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.find_cut(&caller, request.into_inner()).await)
    }

    async fn list_restores(
        &self,
        request: Request<ListRestoresRequest>,
    ) -> Result<Response<ListRestoresResponse>, Status> {
        caller(&request)?;
        answer(self.service.list_restores().await)
    }

    async fn restore_consumer(
        &self,
        request: Request<RestoreConsumerRequest>,
    ) -> Result<Response<RestoreConsumerResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.restore_consumer(&caller, request.into_inner()).await)
    }

    async fn restore_room(
        &self,
        request: Request<RestoreRoomRequest>,
    ) -> Result<Response<RestoreRoomResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.restore_room(&caller, request.into_inner()).await)
    }
}
