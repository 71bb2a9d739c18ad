//! Implements the gRPC service `ErasureService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::erasure_service_server::ErasureService;
use unibus_proto::v1::{
    BeginWipeRequest, BeginWipeResponse, EraseMessageRequest, EraseMessageResponse, GetWipeRequest, GetWipeResponse,
};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> ErasureService for Api<E> {
    async fn erase_message(
        &self,
        request: Request<EraseMessageRequest>,
    ) -> Result<Response<EraseMessageResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.erase_message(&caller, request.into_inner()).await)
    }

    async fn begin_wipe(&self, request: Request<BeginWipeRequest>) -> Result<Response<BeginWipeResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.begin_wipe(&caller, request.into_inner()).await)
    }

    async fn get_wipe(&self, request: Request<GetWipeRequest>) -> Result<Response<GetWipeResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.get_wipe(&caller, request.into_inner()).await)
    }
}
