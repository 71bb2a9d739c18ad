//! Erasing single messages, and waiting until deleted messages have left the nodes' disks.

use std::time::Duration;

use unibus_macros::compiled_once;
use unibus_proto::position::Sequence;
use unibus_proto::v1::{self, Wipe};

use crate::rpc::rooms::RoomKey;
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error};

/// The interval at which the client asks the nodes whether a wipe (the removal of deleted messages from their files)
/// has started or finished.
const WIPE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of polls in a row that may report unreachable nodes before the client stops waiting for those nodes to
/// wipe deleted messages from their files. A node that only restarts is back by then.
const UNREACHABLE_POLLS_MAX: u32 = 6;

unary!(erase_message, "ErasureService/EraseMessage", v1::EraseMessageRequest, v1::EraseMessageResponse);
unary!(begin_wipe, "ErasureService/BeginWipe", v1::BeginWipeRequest, v1::BeginWipeResponse);
unary!(get_wipe, "ErasureService/GetWipe", v1::GetWipeRequest, v1::GetWipeResponse);

#[compiled_once]
impl Client {
    /// Erases one message of a room that the caller manages. Readers and consumers skip the message from then on.
    /// Returns the wipe, in which the nodes remove the message's bytes from their files. The call does not wait for the
    /// wipe to finish.
    pub async fn erase_message(&self, room: impl Into<RoomKey>, sequence: Sequence) -> Result<Wipe, Error> {
        let request = v1::EraseMessageRequest { room: Some(room.into().wire()), sequence: sequence.0 };
        let answer = self.core.erase_message(&self.core.target(Target::Any), request).await?;
        Ok(answer.wipe.unwrap_or_default())
    }

    /// Starts a wipe, in which the nodes remove the bytes of a room's deleted entries from their files. Without this
    /// call, a wipe begins within half an hour. The caller must manage the room. Name a removed room by its id.
    #[doc(hidden)]
    pub async fn begin_wipe(&self, room: impl Into<RoomKey>) -> Result<Wipe, Error> {
        let request = v1::BeginWipeRequest { room: Some(room.into().wire()) };
        loop {
            if let Some(wipe) = self.core.begin_wipe(&self.core.target(Target::Any), request.clone()).await?.wipe {
                return Ok(wipe);
            }
            self.core.platform.sleep(WIPE_POLL_INTERVAL).await;
        }
    }

    /// Returns which nodes have not finished a wipe, that is, the removal of deleted messages from their files.
    #[doc(hidden)]
    pub async fn wipe_state(&self, wipe: Wipe) -> Result<v1::GetWipeResponse, Error> {
        self.core.get_wipe(&self.core.target(Target::Any), v1::GetWipeRequest { wipe: Some(wipe) }).await
    }

    /// Waits until every reachable node has completed a wipe, and returns the names of the unreachable nodes. Those
    /// complete the wipe by themselves when they are back. A running backup or a full disk prolongs the wait. Dropping
    /// the future does not stop the wipe.
    pub async fn wait_for_wipe(&self, wipe: Wipe) -> Result<Vec<String>, Error> {
        let mut unreachable_answers = 0;
        loop {
            let v1::GetWipeResponse { busy, unreachable } = self.wipe_state(wipe).await?;
            unreachable_answers = if unreachable.is_empty() { 0 } else { unreachable_answers + 1 };
            if busy.is_empty() && (unreachable.is_empty() || unreachable_answers >= UNREACHABLE_POLLS_MAX) {
                return Ok(unreachable);
            }
            self.core.platform.sleep(WIPE_POLL_INTERVAL).await;
        }
    }
}
