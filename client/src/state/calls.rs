//! The gRPC calls of `StateService`. Each write carries a writer id and a number, which make it safe to retry.

use std::time::Duration;

use parking_lot::Mutex;
use unibus_macros::compiled_once;
use unibus_proto::limits::STATE_WRITER_LIFETIME;
use unibus_proto::v1;
use unibus_proto::v1::state_service_client::StateServiceClient;

use crate::transport::core::{CallFuture, Core, Rpc};
use crate::transport::nodes::Target;
use crate::transport::platform::random;
use crate::transport::unary::unary;
use crate::{Client, Error};

/// Maximum time for which a write is retried. It is well within the time for which nodes remember the write's answer.
const WRITE_RETRY_TIMEOUT: Duration = Duration::from_secs(STATE_WRITER_LIFETIME.as_secs() / 2);

unary!(read get_state, "StateService/GetState", v1::GetStateRequest, v1::GetStateResponse);
unary!(read list_state, "StateService/ListState", v1::ListStateRequest, v1::ListStateResponse);
unary!(wait watch_state, "StateService/WatchState", v1::WatchStateRequest, v1::WatchStateResponse);
unary!(renew_lock, "StateService/RenewLock", v1::RenewLockRequest, v1::RenewLockResponse);
unary!(
    read find_missing_wraps,
    "StateService/FindMissingWraps",
    v1::FindMissingWrapsRequest,
    v1::FindMissingWrapsResponse
);

/// A client's pool of writer ids that have no write in flight, each with the serial number of its last write. The nodes
/// recognize a retried write of a key, lock or schedule by that id and number.
#[derive(Default)]
struct IdleWriters(Mutex<Vec<([u8; 8], u64)>>);

#[compiled_once]
impl Client {
    /// Returns whether a room has any entries of `kind`. The node's answer is not verified. Unlike opening the room's
    /// state, this needs no key store and enables no feature of the cluster.
    #[doc(hidden)]
    pub async fn has_state(&self, room: &v1::Room, kind: v1::StateKind) -> Result<bool, Error> {
        Ok(self.count_state(room, kind).await?.0 > 0)
    }

    /// Like [`has_state`](Self::has_state), but returns the number of entries on the first page, which has up to 2 MiB,
    /// and whether more may follow.
    #[doc(hidden)]
    pub async fn count_state(&self, room: &v1::Room, kind: v1::StateKind) -> Result<(usize, bool), Error> {
        if !room.policy.is_some_and(|policy| policy.persist) {
            return Ok((0, false));
        }
        let request = v1::ListStateRequest { room_id: room.room_id.clone(), kind: kind.into(), ..Default::default() };
        let page = self.core.list_state(&self.core.target(Target::Any), request).await?;
        Ok((page.entries.len(), page.has_more))
    }
}

impl Core {
    /// Sends a write of a key, lock or schedule. The write carries a writer id that no other write is using, by which
    /// the nodes apply it at most once despite retries. The id of a cancelled write is not used again.
    pub(crate) async fn write_state(
        &self,
        target: &Target,
        request: v1::WriteStateRequest,
    ) -> Result<v1::WriteStateResponse, Error> {
        let idle = self.shared::<IdleWriters>().0.lock().pop();
        let (writer, last) = idle.unwrap_or_else(|| (random(&self.platform), 0));
        let request = v1::WriteStateRequest { writer_id: writer.to_vec().into(), number: last + 1, ..request };
        let attempt = |rpc: Rpc| -> CallFuture<_> {
            let request = rpc.request(request.clone());
            Box::pin(async move { StateServiceClient::new(rpc.channel).write_state(request).await })
        };
        let answer = self.call_within(WRITE_RETRY_TIMEOUT, target, attempt).await;
        self.shared::<IdleWriters>().0.lock().push((writer, request.number));
        answer
    }
}
