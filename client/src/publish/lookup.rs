//! Looks up the room of a new publisher. While that lookup waits for its quorum, the publish stream to the room's
//! leader is already being opened.

use std::pin::pin;
use std::sync::Arc;

use unibus_proto::id::NodeId;
use unibus_proto::v1;
use unibus_proto::v1::room_service_client::RoomServiceClient;

use crate::rpc::rooms::RoomKey;
use crate::transport::core::{CallFuture, Core, Rpc};
use crate::transport::nodes::Target;
use crate::transport::signin::Authorization;
use crate::{Client, Error};

impl Client {
    /// Looks up a room like [`room`](Self::room). If the client has no publish stream yet, it opens one meanwhile.
    pub(crate) async fn look_up_room_for_publishing(&self, room: RoomKey) -> Result<v1::Room, Error> {
        let mut lookup = pin!(self.room(room.clone()));
        // The lookup is polled first, so it has begun the sign-in that the other branch waits for.
        tokio::select! {
            biased;
            found = &mut lookup => return found,
            Some(token) = self.core.held_token(), if self.core.publish_streams().is_empty() => {
                let opening = open_stream_early(self.core.clone(), room, token);
                self.core.platform.spawn(Box::pin(async { opening.await.unwrap_or_default() }));
            }
        }
        lookup.await
    }
}

/// Opens the publish stream to the likely leader of a room. Failures are ignored, because the publisher repeats any
/// step that fails here.
async fn open_stream_early(core: Arc<Core>, room: RoomKey, token: Authorization) -> Option<()> {
    let node = core.node(&core.target(Target::Any)).await.ok()?;
    let watch = node.link.watch();
    let rpc = Rpc::new(&watch, token);
    let request = rpc.request(v1::GetRoomRequest { room: Some(room.wire()), leader_only: true });
    let hint: CallFuture<_> = Box::pin(async move { RoomServiceClient::new(rpc.channel).get_room(request).await });
    let hint = watch.until_silent(&core.platform, core.config.answer_timeout, hint).await?.ok()?;

    let leader = NodeId(hint.into_inner().room?.leader);
    let node = core.node(&core.target(Target::Prefer(leader))).await.ok()?;
    core.publish_stream(&node).await.inspect_err(|(_, error)| core.note_failure(&node.address, error)).ok().map(drop)
}
