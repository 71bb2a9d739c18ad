//! The calls for the list "Needs attention": conditions in the cluster that a person should look at.

use unibus_proto::v1;
use unibus_proto::v1::attention_service_client::AttentionServiceClient;

use crate::transport::core::{CallFuture, Rpc, none_if_unimplemented};
use crate::transport::nodes::Target;
use crate::transport::platform::Platform;
use crate::{Client, Error};

impl<P: Platform> Client<P> {
    /// Returns the conditions in the cluster that need a person's attention, as far as the caller may see them. Returns
    /// `None` if the node is too old for this call. The call needs no quorum, and the list is one node's unsigned
    /// advice.
    pub async fn attention(&self) -> Result<Option<v1::ListAttentionResponse>, Error> {
        let attempt = |rpc: Rpc| -> CallFuture<Option<v1::ListAttentionResponse>> {
            let request = rpc.request(v1::ListAttentionRequest {});
            Box::pin(async move {
                none_if_unimplemented(AttentionServiceClient::new(rpc.channel).list_attention(request).await)
            })
        };
        self.core.read(&self.core.target(Target::Any), attempt).await
    }

    /// Tells the cluster that all files of a backup are stored, so that it can report the age of its last backup. Safe
    /// to repeat. A cluster with older nodes records nothing.
    #[doc(hidden)]
    pub async fn record_backup(&self, record: &v1::BackupRecord) -> Result<(), Error> {
        let time_ms = record.source.as_ref().map_or(0, |source| source.time_ms);
        let attempt = |rpc: Rpc| -> CallFuture<Option<v1::RecordBackupResponse>> {
            let request = rpc.request(v1::RecordBackupRequest { time_ms });
            Box::pin(async move {
                none_if_unimplemented(AttentionServiceClient::new(rpc.channel).record_backup(request).await)
            })
        };
        self.core.call(&self.core.target(Target::Any), attempt).await.map(drop)
    }
}
