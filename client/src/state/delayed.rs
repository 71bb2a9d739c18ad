//! Delayed messages, which wait as schedules that fire once.
//!
//! The name of such a schedule comes from the message's id. A delay can outlast the room's memory of that id, and a
//! repeat then still finds the waiting message under its name.

use bytes::Bytes;
use unibus_macros::compiled_once;
use unibus_proto::envelope::IdKind;
use unibus_proto::v1::StateKind;

use super::{RoomState, StateError, When, Write, Written};
use crate::e2e::digest::hash_messages;
use crate::transport::platform::random;
use crate::{Comparison, Delayed, Error, Message, MessageId};

#[compiled_once]
impl RoomState {
    /// Prepares the put of a delayed message, and returns it with the message's name. The due time is still 0.
    /// Programs publish with a [delay](crate::Publication::with_delay) instead.
    #[doc(hidden)]
    pub async fn prepare_delayed(
        &self,
        when: When,
        body: Bytes,
        id: Option<MessageId>,
    ) -> Result<(Delayed, Write), Error> {
        let tag = match (&id, self.inner.seals.as_ref().filter(|seals| seals.is_encrypted())) {
            (None, _) => random(&self.core().platform),
            (Some(id), None) => self.unkeyed_tag_of(id),
            (Some(id), Some(seals)) => {
                let names = seals.naming_key().await.map_err(Error::without_effect)?;
                let earlier = Delayed { due_ms: 0, tag: self.unkeyed_tag_of(id) };
                // A message from before the room's first envelope still waits under its unkeyed name.
                let is_waiting = names.key.has_readable_ids
                    && self.get_of(StateKind::Schedule, &earlier.name()).await.map_err(Error::from)?.is_some();
                if is_waiting { earlier.tag } else { names.key.delayed_tag(id) }
            }
        };
        let delayed = Delayed { due_ms: 0, tag };
        let put = self.schedule(&delayed.name(), when, body);
        Ok((delayed, id.into_iter().fold(put, Write::named_by_id)))
    }

    /// Returns the part of a delayed message's name that stands for `id` in a plaintext room.
    pub(super) fn unkeyed_tag_of(&self, id: &MessageId) -> [u8; 8] {
        let hash = id.0.stored_hash(self.inner.client.identity().handle.as_str(), IdKind::Message, &id.0.text);
        *hash.first_chunk().expect("a hash is longer")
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
