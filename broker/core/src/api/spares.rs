//! Implements the gRPC service `SpareService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::spare_service_server::SpareService;
use unibus_proto::v1::{SetSparesRequest, SetSparesResponse};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> SpareService for Api<E> {
    async fn set_spares(&self, request: Request<SetSparesRequest>) -> Result<Response<SetSparesResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.set_spares(&caller, request.into_inner()).await)
    }
}
