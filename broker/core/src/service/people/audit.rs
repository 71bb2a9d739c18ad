//! Reads the audit log.

use prost::Message;
use unibus_proto::id::GroupId;
use unibus_proto::v1::{ReadAuditRequest, ReadAuditResponse};
use unibus_raft_store::env::Env;

use crate::service::{Caller, Outcome, Service, check};

impl<E: Env> Service<E> {
    /// Returns a page of the audit log, which records the actions of admins.
    pub async fn read_audit(&self, caller: &Caller, request: ReadAuditRequest) -> Outcome<ReadAuditResponse> {
        self.admin_permit(caller, "read the audit log").await?;
        let size = check::resolve_page_size("page_size", request.page_size)?;
        self.shards().barrier(GroupId::META).await?;
        let (group, mut entries) =
            self.shards().meta().view(|machine| (machine.group_row(), machine.audit(request.from_sequence, size)));
        check::truncate_to_page(&mut entries, size, Message::encoded_len);
        Ok(ReadAuditResponse { entries, head_sequence: group.audit_entries, head_hash: group.audit_hash })
    }
}
