//! Implements the gRPC service `SuccessionService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::succession_service_server::SuccessionService;
use unibus_proto::v1::{
    FreeRoomRequest, FreeRoomResponse, HandOverConsumerRequest, HandOverConsumerResponse, ListDependenciesRequest,
    ListDependenciesResponse,
};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> SuccessionService for Api<E> {
    async fn list_dependencies(
        &self,
        request: Request<ListDependenciesRequest>,
    ) -> Result<Response<ListDependenciesResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.list_dependencies(&caller, request.into_inner()).await)
    }

    async fn hand_over_consumer(
        &self,
        request: Request<HandOverConsumerRequest>,
    ) -> Result<Response<HandOverConsumerResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.hand_over_consumer(&caller, request.into_inner()).await)
    }

    async fn free_room(&self, request: Request<FreeRoomRequest>) -> Result<Response<FreeRoomResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.free_room(&caller, request.into_inner()).await)
    }
}
