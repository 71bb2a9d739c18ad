//! Quotas, the list of all rooms with their sizes, and the messages that a change would delete.

use unibus_macros::compiled_once;
use unibus_proto::id::RoomId;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1;

use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error};

unary!(read quotas_get, "SpaceService/GetQuotas", v1::GetQuotasRequest, v1::GetQuotasResponse);
unary!(read usage_page, "SpaceService/ListRoomUsage", v1::ListRoomUsageRequest, v1::ListRoomUsageResponse);
unary!(read deletion_preview, "SpaceService/PreviewDeletion", v1::PreviewDeletionRequest, v1::PreviewDeletionResponse);
unary!(quota_set, "SpaceService/SetQuota", v1::SetQuotaRequest, v1::SetQuotaResponse);

#[compiled_once]
impl Client {
    /// Returns the cluster's quotas.
    pub async fn quotas(&self) -> Result<v1::Quotas, Error> {
        let answer = self.core.quotas_get(&self.core.target(Target::Any), v1::GetQuotasRequest {}).await?;
        Ok(answer.quotas.unwrap_or_default())
    }

    /// Sets or removes one quota, which deletes nothing. Needs the cluster's admin role.
    ///
    /// A publisher to a full room waits until its time limit ends, and then fails with `DISK_FULL` and
    /// [`Reason::RoomFull`](crate::Reason::RoomFull).
    pub async fn set_quota(&self, change: v1::QuotaChange) -> Result<(), Error> {
        let request = v1::SetQuotaRequest { request_id: self.request_id(), change: Some(change) };
        self.core.quota_set(&self.core.target(Target::Any), request).await.map(drop)
    }

    /// Counts the stored messages that a purge or a change of settings would delete, and changes nothing. Needs the right
    /// to purge the room.
    pub async fn preview_deletion(
        &self,
        room: RoomId,
        change: v1::preview_deletion_request::Change,
    ) -> Result<v1::PreviewDeletionResponse, Error> {
        let room = v1::RoomRef { room: Some(v1::room_ref::Room::RoomId(room.to_bytes())) };
        let request = v1::PreviewDeletionRequest { room: Some(room), change: Some(change) };
        self.core.deletion_preview(&self.core.target(Target::Any), request).await
    }

    /// Returns the sizes of one page of rooms, ordered by subject, and the token of the next page. Rooms that the
    /// caller may not read are included. The token is empty for the first page and after the last one. Needs the
    /// cluster's admin role.
    #[doc(hidden)]
    pub async fn room_usage_page(
        &self,
        filter: Option<&SubjectFilter>,
        page_size: u32,
        page_token: &str,
    ) -> Result<(Vec<v1::RoomUsage>, String), Error> {
        let filter = filter.map(ToString::to_string).unwrap_or_default();
        let request = v1::ListRoomUsageRequest { filter, page_size, page_token: page_token.into() };
        let page = self.core.usage_page(&self.core.target(Target::Any), request).await?;
        Ok((page.rooms, page.next_page_token))
    }
}
