//! Implements the gRPC service `ConsumerService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::consumer_service_server::ConsumerService;
use unibus_proto::v1::settlement::Outcome;
use unibus_proto::v1::{
    AckRequest, AckResponse, FetchRequest, FetchResponse, ListConsumersRequest, ListConsumersResponse, ListDeadRequest,
    ListDeadResponse, PutConsumerRequest, PutConsumerResponse, RemoveConsumerRequest, RemoveConsumerResponse,
};
use unibus_raft_store::env::Env;

use super::connection::Connection;
use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> ConsumerService for Api<E> {
    async fn put_consumer(
        &self,
        request: Request<PutConsumerRequest>,
    ) -> Result<Response<PutConsumerResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.put_consumer(&caller, request.into_inner()).await)
    }

    async fn list_consumers(
        &self,
        request: Request<ListConsumersRequest>,
    ) -> Result<Response<ListConsumersResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.list_consumers(&caller, request.into_inner()).await)
    }

    async fn list_dead(&self, request: Request<ListDeadRequest>) -> Result<Response<ListDeadResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.list_dead(&caller, request.into_inner()).await)
    }

    async fn remove_consumer(
        &self,
        request: Request<RemoveConsumerRequest>,
    ) -> Result<Response<RemoveConsumerResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.remove_consumer(&caller, request.into_inner()).await)
    }

    async fn fetch(&self, request: Request<FetchRequest>) -> Result<Response<FetchResponse>, Status> {
        let caller = caller(&request)?;
        if let Some(connection) = request.extensions().get::<Connection>() {
            let FetchRequest { room, name, .. } = request.get_ref();
            self.service.note_worker(connection.presence(), &caller, room.as_ref(), name);
        }
        answer(self.service.fetch(&caller, request.into_inner()).await)
    }

    async fn ack(&self, request: Request<AckRequest>) -> Result<Response<AckResponse>, Status> {
        let caller = caller(&request)?;
        let AckRequest { room, name, settlements, .. } = request.get_ref();
        // Other outcomes may come from an operator who retries or drops dead letters.
        if settlements.iter().any(|settlement| settlement.outcome() == Outcome::InProgress)
            && let Some(connection) = request.extensions().get::<Connection>()
        {
            self.service.note_worker(connection.presence(), &caller, room.as_ref(), name);
        }
        answer(self.service.ack(&caller, request.into_inner()).await)
    }
}
