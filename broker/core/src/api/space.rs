//! Implements the gRPC service `SpaceService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::space_service_server::SpaceService;
use unibus_proto::v1::{
    GetQuotasRequest, GetQuotasResponse, ListRoomUsageRequest, ListRoomUsageResponse, PreviewDeletionRequest,
    PreviewDeletionResponse, SetQuotaRequest, SetQuotaResponse,
};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> SpaceService for Api<E> {
    async fn get_quotas(&self, request: Request<GetQuotasRequest>) -> Result<Response<GetQuotasResponse>, Status> {
        caller(&request)?;
        answer(self.service.get_quotas().await)
    }

    async fn set_quota(&self, request: Request<SetQuotaRequest>) -> Result<Response<SetQuotaResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.change_quota(&caller, request.into_inner()).await)
    }

    async fn list_room_usage(
        &self,
        request: Request<ListRoomUsageRequest>,
    ) -> Result<Response<ListRoomUsageResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.list_room_usage(&caller, request.into_inner()).await)
    }

    async fn preview_deletion(
        &self,
        request: Request<PreviewDeletionRequest>,
    ) -> Result<Response<PreviewDeletionResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.preview_deletion(&caller, request.into_inner()).await)
    }
}
