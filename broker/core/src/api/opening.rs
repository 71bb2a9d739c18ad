//! The gRPC adapter of `OpeningService`. Its calls carry no token.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::opening_service_server::OpeningService;
use unibus_proto::v1::{
    HandInRequest, HandInResponse, InspectClosedRequest, InspectClosedResponse, OpenRequest, OpenResponse,
};
use unibus_raft_store::env::Env;

use super::connection::Connection;
use super::{Api, LocalCaller, answer, to_status};

#[async_trait]
impl<E: Env> OpeningService for Api<E> {
    async fn hand_in(&self, request: Request<HandInRequest>) -> Result<Response<HandInResponse>, Status> {
        answer(self.service.hand_in(request.into_inner()).await)
    }

    async fn inspect_closed(
        &self,
        request: Request<InspectClosedRequest>,
    ) -> Result<Response<InspectClosedResponse>, Status> {
        let query = self.service.authorize_query(is_local(&request), request.get_ref()).map_err(to_status)?;
        keep_connection(&request);
        answer(self.service.inspect_closed(query).await)
    }

    async fn open(&self, request: Request<OpenRequest>) -> Result<Response<OpenResponse>, Status> {
        let step = self.service.authorize_step(is_local(&request), request.get_ref()).map_err(to_status)?;
        keep_connection(&request);
        answer(Box::pin(self.service.open(step)).await)
    }
}

fn is_local<T>(request: &Request<T>) -> bool {
    request.extensions().get::<LocalCaller>().is_some()
}

/// Lifts the deadline for a sign-in from the operator's connection, because an opening can take longer.
fn keep_connection<T>(request: &Request<T>) {
    if let Some(connection) = request.extensions().get::<Connection>() {
        connection.used_by_authority();
    }
}
