//! Implements the gRPC service `BackupService` by passing each call to the service layer.

use std::future::ready;
use std::pin::Pin;

use futures::{Stream, StreamExt, stream};
use tonic::{Request, Response, Status, Streaming, async_trait};
use unibus_proto::v1::backup_service_server::BackupService;
use unibus_proto::v1::{CreateBackupRequest, CreateBackupResponse};
use unibus_raft_store::env::Env;

use super::{Api, caller, to_status};

#[async_trait]
impl<E: Env> BackupService for Api<E> {
    type CreateBackupStream = Pin<Box<dyn Stream<Item = Result<CreateBackupResponse, Status>> + Send>>;

    async fn create_backup(
        &self,
        request: Request<Streaming<CreateBackupRequest>>,
    ) -> Result<Response<Self::CreateBackupStream>, Status> {
        let caller = caller(&request)?;
        // A broken stream has no further requests, and nobody who takes the answers.
        let wanted = request.into_inner().take_while(|request| ready(request.is_ok()));
        let wanted = wanted.filter_map(|request| ready(request.ok()));
        let parts = self.service.create_backup(&caller, wanted).await.map_err(to_status)?;
        let parts = stream::unfold(parts, |mut parts| async { Some((parts.recv().await?.map_err(to_status), parts)) });
        Ok(Response::new(parts.boxed()))
    }
}
