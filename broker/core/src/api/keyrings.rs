//! Implements the gRPC service `KeyringService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::keyring_service_server::KeyringService;
use unibus_proto::v1::{
    AddWrapsRequest, AddWrapsResponse, GetAudienceRequest, GetAudienceResponse, GetKeyringRequest, GetKeyringResponse,
    GetNamingKeyRequest, GetNamingKeyResponse, ListKeyringsRequest, ListKeyringsResponse, PutKeyringRequest,
    PutKeyringResponse,
};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> KeyringService for Api<E> {
    async fn get_audience(
        &self,
        request: Request<GetAudienceRequest>,
    ) -> Result<Response<GetAudienceResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.get_audience(&caller, request.into_inner()).await)
    }

    async fn put_keyring(&self, request: Request<PutKeyringRequest>) -> Result<Response<PutKeyringResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.put_keyring(&caller, request.into_inner()).await)
    }

    async fn get_keyring(&self, request: Request<GetKeyringRequest>) -> Result<Response<GetKeyringResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.get_keyring(&caller, request.into_inner()).await)
    }

    async fn get_naming_key(
        &self,
        request: Request<GetNamingKeyRequest>,
    ) -> Result<Response<GetNamingKeyResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.get_naming_key(&caller, request.into_inner()).await)
    }

    async fn list_keyrings(
        &self,
        request: Request<ListKeyringsRequest>,
    ) -> Result<Response<ListKeyringsResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.list_keyrings(&caller, request.into_inner()).await)
    }

    async fn add_wraps(&self, request: Request<AddWrapsRequest>) -> Result<Response<AddWrapsResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.add_wraps(&caller, request.into_inner()).await)
    }
}
