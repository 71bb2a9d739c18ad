//! Implements the gRPC service `KeyService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::key_service_server::KeyService;
use unibus_proto::v1::{
    BeginBackupRequest, BeginBackupResponse, ClaimKeysRequest, ClaimKeysResponse, LastSealedRequest,
    LastSealedResponse, PublishKeysRequest, PublishKeysResponse, PutBackupRequest, PutBackupResponse,
    ReadBackupRequest, ReadBackupResponse, ReadMailboxRequest, ReadMailboxResponse, SendMailRequest, SendMailResponse,
    TakeMailRequest, TakeMailResponse,
};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> KeyService for Api<E> {
    async fn publish_keys(
        &self,
        request: Request<PublishKeysRequest>,
    ) -> Result<Response<PublishKeysResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.publish_keys(&caller, request.into_inner()).await)
    }

    async fn claim_keys(&self, request: Request<ClaimKeysRequest>) -> Result<Response<ClaimKeysResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.claim_keys(&caller, request.into_inner()).await)
    }

    async fn last_sealed(&self, request: Request<LastSealedRequest>) -> Result<Response<LastSealedResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.last_sealed(&caller, request.into_inner()).await)
    }

    async fn send_mail(&self, request: Request<SendMailRequest>) -> Result<Response<SendMailResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.send_mail(&caller, request.into_inner()).await)
    }

    async fn read_mailbox(
        &self,
        request: Request<ReadMailboxRequest>,
    ) -> Result<Response<ReadMailboxResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.read_mailbox(&caller, request.into_inner()).await)
    }

    async fn begin_backup(
        &self,
        request: Request<BeginBackupRequest>,
    ) -> Result<Response<BeginBackupResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.begin_backup(&caller, request.into_inner()).await)
    }

    async fn put_backup(&self, request: Request<PutBackupRequest>) -> Result<Response<PutBackupResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.put_backup(&caller, request.into_inner()).await)
    }

    async fn read_backup(&self, request: Request<ReadBackupRequest>) -> Result<Response<ReadBackupResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.read_backup(&caller, request.into_inner()).await)
    }

    async fn take_mail(&self, request: Request<TakeMailRequest>) -> Result<Response<TakeMailResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.take_mail(&caller, request.into_inner()).await)
    }
}
