//! The calls for the list "Needs attention": conditions in the cluster that a person should look at.

use unibus_macros::compiled_once;
use unibus_proto::v1;

use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error};

unary!(read attention_list, "AttentionService/ListAttention", v1::ListAttentionRequest, v1::ListAttentionResponse);
unary!(backup_record, "AttentionService/RecordBackup", v1::RecordBackupRequest, v1::RecordBackupResponse);

#[compiled_once]
impl Client {
    /// Returns the conditions in the cluster that need a person's attention, as far as the caller may see them. The
    /// call needs no quorum, and the list is one node's unsigned advice.
    pub async fn attention(&self) -> Result<v1::ListAttentionResponse, Error> {
        self.core.attention_list(&self.core.target(Target::Any), v1::ListAttentionRequest {}).await
    }

    /// Tells the cluster that all files of a backup are stored, so that it can report the age of its last backup. Safe
    /// to repeat.
    #[doc(hidden)]
    pub async fn record_backup(&self, record: &v1::BackupRecord) -> Result<(), Error> {
        let time_ms = record.source.as_ref().map_or(0, |source| source.time_ms);
        self.core.backup_record(&self.core.target(Target::Any), v1::RecordBackupRequest { time_ms }).await.map(drop)
    }
}
