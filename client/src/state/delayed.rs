//! Delayed messages, which wait as schedules that fire once.
//!
//! The name of such a schedule comes from the message's id. A delay can outlast the room's memory of that id, and a
//! repeat then still finds the waiting message under its name.

use bytes::Bytes;
use unibus_proto::signed::sha256;
use unibus_proto::v1::StateKind;

use super::{RoomState, StateError, When, Write, Written};
use crate::e2e::digest::hash_messages;
use crate::transport::platform::random;
use crate::{Comparison, Delayed, Message, MessageId};

impl RoomState {
    /// Prepares the put of a delayed message, and returns it with the message's name. The due time is still 0.
    /// Programs publish with a [delay](crate::Publication::with_delay) instead.
    #[doc(hidden)]
    pub fn prepare_delayed(&self, when: When, body: Bytes, id: Option<MessageId>) -> (Delayed, Write) {
        let tag = id.as_ref().map_or_else(|| random(&self.core().platform), |id| self.tag_of(id));
        let delayed = Delayed { due_ms: 0, tag };
        let put = self.schedule(&delayed.name(), when, body);
        (delayed, id.into_iter().fold(put, Write::named_by_id))
    }

    /// Returns the part of a delayed message's name that stands for `id`, and for its user unless it is room-wide.
    fn tag_of(&self, id: &MessageId) -> [u8; 8] {
        let scope = if id.0.room_wide { "" } else { self.inner.client.identity().handle.as_str() };
        *sha256(format!("{scope}\0{}", id.0.text).as_bytes()).first_chunk().expect("a hash has 32 bytes")
    }

    /// Answers the repeat of a delayed message whose id the room has forgotten, by comparing it with the message that
    /// waits under `name` at `revision`. Times are not compared, because signing a message again changes their form.
    pub(super) async fn judge_repeat_of_waiting(
        &self,
        name: &str,
        revision: u64,
        id: &MessageId,
        repeat: Message,
    ) -> Result<Written, StateError> {
        let waiting = self.get_of(StateKind::Schedule, name).await?;
        let first = waiting
            .as_ref()
            .and_then(|entry| Some(Message { headers: entry.headers().to_vec(), body: entry.value().ok()?.clone() }));
        let duplicate = Some(match first.map(|first| hash_messages(&[first]) == hash_messages(&[repeat])) {
            Some(true) => Comparison::Same,
            Some(false) => Comparison::Different,
            None => Comparison::Unknown,
        });

        let describe = || format!("a message to {} (the first is still waiting as {name})", self.subject());
        let content = self.inner.client.accept_verdict(self.room_id(), id, duplicate, describe)?;
        let due_ms = waiting.and_then(|entry| entry.due_ms);
        Ok(Written { revision, due_ms, duplicate, content, has_removed_expiry: false })
    }
}
