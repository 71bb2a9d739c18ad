//! Erasing single messages, and waiting until deleted messages have left the nodes' disks.

use std::time::Duration;

use unibus_proto::position::Sequence;
use unibus_proto::v1::erasure_service_client::ErasureServiceClient;
use unibus_proto::v1::{self, Wipe};

use crate::rpc::rooms::RoomKey;
use crate::transport::core::unary;
use crate::transport::nodes::Target;
use crate::{Client, Error, Platform};

/// Interval at which a wipe is asked for.
const POLL: Duration = Duration::from_millis(500);
/// Number of answers in a row in which a node must be unreachable before the wait ends without it. A node that only
/// restarts is back by then.
const UNREACHABLE_ANSWERS: u32 = 6;

unary!(erase_message, ErasureServiceClient, erase_message, v1::EraseMessageRequest, v1::EraseMessageResponse);
unary!(begin_wipe, ErasureServiceClient, begin_wipe, v1::BeginWipeRequest, v1::BeginWipeResponse);
unary!(get_wipe, ErasureServiceClient, get_wipe, v1::GetWipeRequest, v1::GetWipeResponse);

impl<P: Platform> Client<P> {
    /// Erases one message of a room that the caller manages. Readers and consumers skip it from then on. Returns the wipe
    /// that removes its bytes from the nodes, for [`wait_for_wipe`](Self::wait_for_wipe).
    pub async fn erase_message(&self, room: impl Into<RoomKey>, sequence: Sequence) -> Result<Wipe, Error> {
        let request = v1::EraseMessageRequest { room: Some(room.into().wire()), sequence: sequence.0 };
        let answer = self.core.erase_message(&self.core.target(Target::Any), request).await?;
        Ok(answer.wipe.unwrap_or_default())
    }

    /// Begins to remove the bytes of everything that was deleted in a room from the nodes, which would otherwise begin
    /// within half an hour. The caller must manage the room. A removed room is named by its id.
    #[doc(hidden)]
    pub async fn begin_wipe(&self, room: impl Into<RoomKey>) -> Result<Wipe, Error> {
        let request = v1::BeginWipeRequest { room: Some(room.into().wire()) };
        loop {
            if let Some(wipe) = self.core.begin_wipe(&self.core.target(Target::Any), request.clone()).await?.wipe {
                return Ok(wipe);
            }
            self.core.platform.sleep(POLL).await;
        }
    }

    /// The nodes that have not completed a wipe yet.
    #[doc(hidden)]
    pub async fn wipe_state(&self, wipe: Wipe) -> Result<v1::GetWipeResponse, Error> {
        self.core.get_wipe(&self.core.target(Target::Any), v1::GetWipeRequest { wipe: Some(wipe) }).await
    }

    /// Waits until every reachable node has completed a wipe, and returns the names of the others. These complete it by
    /// themselves when they are back. A running backup or a full disk prolongs the wait; dropping the future does not
    /// stop the wipe.
    #[doc(hidden)]
    pub async fn wait_for_wipe(&self, wipe: Wipe) -> Result<Vec<String>, Error> {
        let mut unreachable_answers = 0;
        loop {
            let v1::GetWipeResponse { busy, unreachable } = self.wipe_state(wipe).await?;
            unreachable_answers = if unreachable.is_empty() { 0 } else { unreachable_answers + 1 };
            if busy.is_empty() && (unreachable.is_empty() || unreachable_answers >= UNREACHABLE_ANSWERS) {
                return Ok(unreachable);
            }
            self.core.platform.sleep(POLL).await;
        }
    }
}
