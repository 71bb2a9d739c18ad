//! Implements the gRPC service `WorkService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::work_service_server::WorkService;
use unibus_proto::v1::{
    ChangeFilterRequest, ChangeFilterResponse, ExplainDeliveryRequest, ExplainDeliveryResponse, FindWorkRequest,
    FindWorkResponse, ListFiltersRequest, ListFiltersResponse,
};
use unibus_raft_store::env::Env;

use super::connection::Connection;
use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> WorkService for Api<E> {
    async fn change_filter(
        &self,
        request: Request<ChangeFilterRequest>,
    ) -> Result<Response<ChangeFilterResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.change_filter(&caller, request.into_inner()).await)
    }

    async fn list_filters(
        &self,
        request: Request<ListFiltersRequest>,
    ) -> Result<Response<ListFiltersResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.list_filters(&caller).await)
    }

    async fn find_work(&self, request: Request<FindWorkRequest>) -> Result<Response<FindWorkResponse>, Status> {
        let caller = caller(&request)?;
        if let Some(connection) = request.extensions().get::<Connection>() {
            let FindWorkRequest { filter, name, .. } = request.get_ref();
            self.service.note_filter_worker(connection.presence(), &caller, filter, name);
        }
        answer(self.service.find_work(&caller, request.into_inner()).await)
    }

    async fn explain_delivery(
        &self,
        request: Request<ExplainDeliveryRequest>,
    ) -> Result<Response<ExplainDeliveryResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.explain_delivery(&caller, request.into_inner()).await)
    }
}
