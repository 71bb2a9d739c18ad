//! Implements the gRPC service `PolicyService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::policy_service_server::PolicyService;
use unibus_proto::v1::{
    GetPolicyRequest, GetPolicyResponse, ListPlaintextRoomsRequest, ListPlaintextRoomsResponse, SetPolicyRequest,
    SetPolicyResponse,
};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> PolicyService for Api<E> {
    async fn get_policy(&self, request: Request<GetPolicyRequest>) -> Result<Response<GetPolicyResponse>, Status> {
        caller(&request)?;
        answer(self.service.get_policy().await)
    }

    async fn set_policy(&self, request: Request<SetPolicyRequest>) -> Result<Response<SetPolicyResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.set_policy(&caller, request.into_inner()).await)
    }

    async fn list_plaintext_rooms(
        &self,
        request: Request<ListPlaintextRoomsRequest>,
    ) -> Result<Response<ListPlaintextRoomsResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.list_plaintext_rooms(&caller, request.into_inner()).await)
    }
}
