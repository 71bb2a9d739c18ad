//! Quotas, and the list of all rooms with their sizes.

use unibus_proto::feature::QUOTAS_LEVEL;
use unibus_proto::limits::DECODE_BYTES_MAX;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1;
use unibus_proto::v1::space_service_client::SpaceServiceClient;

use crate::transport::core::{CallFuture, Rpc, none_if_unimplemented, unary};
use crate::transport::nodes::Target;
use crate::transport::platform::Platform;
use crate::{Client, Error, ErrorCode};

unary!(quota_set, SpaceServiceClient, set_quota, v1::SetQuotaRequest, v1::SetQuotaResponse);

impl<P: Platform> Client<P> {
    /// The cluster's quotas. A cluster with older nodes has none.
    pub async fn quotas(&self) -> Result<v1::Quotas, Error> {
        let attempt = |rpc: Rpc| -> CallFuture<Option<v1::GetQuotasResponse>> {
            let request = rpc.request(v1::GetQuotasRequest {});
            Box::pin(
                async move { none_if_unimplemented(SpaceServiceClient::new(rpc.channel).get_quotas(request).await) },
            )
        };
        let answer = self.core.read(&self.core.target(Target::Any), attempt).await?;
        Ok(answer.and_then(|answer| answer.quotas).unwrap_or_default())
    }

    /// Sets or removes one quota, which deletes nothing. Needs the cluster's admin role.
    ///
    /// A publisher to a full room waits until its time limit ends, and then fails with `DISK_FULL` and
    /// [`Reason::RoomFull`](crate::Reason::RoomFull).
    pub async fn set_quota(&self, change: v1::QuotaChange) -> Result<(), Error> {
        self.check_level("change a quota", QUOTAS_LEVEL, "keep quotas").await?;
        let request = v1::SetQuotaRequest { request_id: self.request_id(), change: Some(change) };
        self.core.quota_set(&self.core.target(Target::Any), request).await.map(drop)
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
        let attempt = |rpc: Rpc| -> CallFuture<Option<v1::ListRoomUsageResponse>> {
            let request = rpc.request(request.clone());
            let mut client = SpaceServiceClient::new(rpc.channel).max_decoding_message_size(DECODE_BYTES_MAX);
            Box::pin(async move { none_if_unimplemented(client.list_room_usage(request).await) })
        };
        let page = self.core.read(&self.core.target(Target::Any), attempt).await?.ok_or_else(|| {
            Error::new(ErrorCode::VersionSkew, "list all rooms: the node's version is too old for this; upgrade it")
        })?;
        Ok((page.rooms, page.next_page_token))
    }
}
