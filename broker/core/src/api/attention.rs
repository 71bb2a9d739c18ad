//! Implements the gRPC service `AttentionService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::attention_service_server::AttentionService;
use unibus_proto::v1::{ListAttentionRequest, ListAttentionResponse, RecordBackupRequest, RecordBackupResponse};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> AttentionService for Api<E> {
    async fn list_attention(
        &self,
        request: Request<ListAttentionRequest>,
    ) -> Result<Response<ListAttentionResponse>, Status> {
        let caller = caller(&request)?;
        Ok(Response::new(self.service.list_attention(&caller).await))
    }

    async fn record_backup(
        &self,
        request: Request<RecordBackupRequest>,
    ) -> Result<Response<RecordBackupResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.record_backup(&caller, request.into_inner()).await)
    }
}
