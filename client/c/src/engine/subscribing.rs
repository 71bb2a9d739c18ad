//! The `subscribe` call, and the flow control that keeps results from piling up in memory if the host is slow.

use serde::Serialize;
use serde_json::json;
use unibus_client::proto::id::RoomId;
use unibus_client::{Error, Item, Subscribe};

use super::reply::{Frame, MessageInfo};
use super::request::Input;
use super::{Context, Shared};

/// Maximum bytes of one call's results that may wait for the host program. At this limit, the call pauses until the
/// program has consumed some of them.
const WINDOW_BYTES: usize = 1 << 20;

/// Flow control for one call: queues its results only as fast as the host program consumes them.
pub struct FlowControl {
    context: Context,
    unconsumed_bytes: usize,
}

impl FlowControl {
    /// Creates the flow control for a call, with the whole window available.
    pub fn new(context: Context) -> Self {
        Self { context, unconsumed_bytes: 0 }
    }

    /// Queues a result, and then waits until the host has consumed enough to reopen the window.
    pub async fn send(&mut self, item: Frame) {
        self.unconsumed_bytes += item.size();
        self.context.replies.push_item(item);
        while self.unconsumed_bytes >= WINDOW_BYTES {
            match self.context.inputs.recv().await {
                Some((Input::Credit { bytes }, _)) => {
                    self.unconsumed_bytes = self.unconsumed_bytes.saturating_sub(bytes)
                }
                Some(_) => {}
                // The call was cancelled, and its task is about to end.
                None => std::future::pending().await,
            }
        }
    }
}

#[derive(Serialize)]
struct MessageItem<'a> {
    message: MessageInfo<'a>,
}

/// Returns the subject of a room that an error about lost messages names. `room` is either that subject already or a
/// room id, which is looked up. If the lookup fails, returns the id.
async fn look_up_room_subject(shared: &Shared, room: &str) -> String {
    let (Ok(bus), Ok(id)) = (shared.bus(), room.parse::<RoomId>()) else { return room.into() };
    bus.room_by_id(id).await.map_or_else(|_| room.into(), |found| found.subject)
}

/// Runs the `subscribe` call: sends the subscription's messages to the host until the subscription ends.
pub async fn run_subscription(subscribe: Subscribe, context: Context) -> Result<Frame, Error> {
    let mut messages = subscribe.await?;
    context.replies.push_ready();
    let shared = context.shared.clone();
    let mut flow = FlowControl::new(context);
    while let Some(item) = messages.next_item().await {
        let frame = match item {
            Ok((Item::Message(message), refusal)) => {
                let encrypted = shared.is_encrypted(message.room_id).await;
                let unreadable = refusal.map(|refusal| messages.unreadable(&message, refusal));
                let described = MessageInfo::of(&message, encrypted, unreadable).at(messages.last_position());
                Frame::of(&MessageItem { message: described }).with_body_of(&message)
            }
            Ok(_) => continue,
            Err(error) => {
                let Some(cut) = error.cut() else { return Err(error) };
                let subject = look_up_room_subject(&shared, error.cut_room().unwrap_or_default()).await;
                let cut = json!({ "subject": subject, "sequence": cut.0, "message": error.message });
                Frame::of(&json!({ "cut": cut }))
            }
        };
        flow.send(frame).await;
    }
    messages.finish().await?;
    Ok(Frame::empty())
}
