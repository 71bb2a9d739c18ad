//! Encryption for a `Publisher` that was opened without a sealer, and whose callers pass one with each call.

use parking_lot::Mutex;
use unibus_proto::id::RoomId;
use unibus_proto::subject::Subject;

use crate::e2e::{RoomSealer, Sealer};
use crate::message::ack::AckFuture;
use crate::message::outgoing::Outgoing;
use crate::publish::publisher::await_all_stored;
use crate::publish::queue::{SealingStage, Series};
use crate::{Ack, Client, Error, Message, MessageId, Platform, Publisher, TokioPlatform};

/// Former name of [`AckFuture`].
#[deprecated(note = "renamed to `AckFuture`")]
pub type Answer = AckFuture;

/// A helper that publishes to one room, and first encrypts the messages if the room is encrypted.
#[doc(hidden)]
pub struct Seals<P: Platform = TokioPlatform>(Option<RoomSealer<P>>);

impl<P: Platform> Seals<P> {
    /// Looks up and verifies a room, in order to find out whether it is encrypted. Nothing is published yet.
    pub async fn of(sealer: Sealer<P>, subject: &Subject) -> Result<Self, Error> {
        let room = sealer.client().room(subject).await?;
        Ok(Self(RoomSealer::resolve(sealer, subject, &room).await?))
    }

    /// Creates a value that does not encrypt, for a room that is known to be plaintext.
    pub fn plaintext() -> Self {
        Self(None)
    }

    /// Returns whether the room is encrypted. Batching then pays off, because [`enqueue`](Self::enqueue) waits for the
    /// acknowledgements, and a batch takes little longer than one message.
    pub fn likes_many(&self) -> bool {
        self.0.is_some()
    }

    /// Publishes a message and waits until it is stored, or sent if the room stores nothing.
    pub async fn send(&self, publisher: &Publisher, message: Message) -> Result<Ack, Error> {
        self.enqueue(publisher, vec![message]).await?.swap_remove(0).await
    }

    /// Sends messages and returns the futures of their acknowledgements. In an encrypted room, the call waits until the
    /// messages are stored, because a change of members may require encrypting them again.
    pub async fn enqueue(&self, publisher: &Publisher, messages: Vec<Message>) -> Result<Vec<AckFuture>, Error> {
        publisher.enqueue_in_order(self.sealing_stage_for(publisher).as_ref(), messages).await
    }

    /// Like [`enqueue`](Self::enqueue), but in every kind of room it waits only while too many messages are in flight. In
    /// an encrypted room, messages that are submitted after one that has failed fail too.
    pub async fn submit(&self, publisher: &Publisher, messages: Vec<Message>) -> Result<Vec<AckFuture>, Error> {
        let messages = messages.into_iter().map(Outgoing::from).collect();
        publisher
            .submit_with_sealing_stage(self.sealing_stage_for(publisher).as_ref(), messages, &publisher.series)
            .await
    }

    /// Like [`send`](Self::send), for a message with an id.
    pub async fn send_with_id(
        &self,
        client: &Client<P>,
        publisher: &Publisher,
        id: MessageId,
        message: Message,
    ) -> Result<Ack, Error> {
        publisher.require_message_id_support(client).await?;
        let stage = self.sealing_stage_for(publisher);
        publisher
            .submit_with_sealing_stage(stage.as_ref(), vec![(id, message).into()], &Series::default())
            .await?
            .swap_remove(0)
            .await
    }

    fn sealing_stage_for(&self, publisher: &Publisher) -> Option<SealingStage> {
        self.0.as_ref().map(|sealer| get_or_start_sealing_stage(publisher, sealer))
    }
}

impl<P: Platform> Sealer<P> {
    /// Publishes messages to an encrypted room, in order; returns once all are stored. If the readers change meanwhile,
    /// messages that were not stored yet are sealed again for the new ones. Concurrent calls travel together.
    ///
    /// If the future is dropped, the messages may still be stored.
    #[doc(hidden)]
    pub async fn publish(&self, publisher: &Publisher, room: RoomId, messages: &[Message]) -> Result<Vec<Ack>, Error> {
        let stage = get_or_start_sealing_stage(publisher, &RoomSealer::new(self, room));
        let messages = messages.iter().cloned().map(Outgoing::from).collect();
        await_all_stored(publisher.submit_with_sealing_stage(Some(&stage), messages, &Series::default()).await?).await
    }
}

/// The encryption task that the last call has attached to a publisher. The task is identified by the memory address of
/// its sealer's state, and by its room.
type AttachedStage = Mutex<Option<((usize, RoomId), SealingStage)>>;

/// Returns the background task that encrypts the messages of `publisher` with `sealer`, and starts one if needed.
/// Successive calls share the task, so that their messages keep their order and their encryption session.
fn get_or_start_sealing_stage<P: Platform>(publisher: &Publisher, sealer: &RoomSealer<P>) -> SealingStage {
    // The stage keeps its sealer's state alive, so no other state can have that address.
    let owner = (sealer.state_address(), sealer.room);
    let attached = publisher.compat_state.get::<AttachedStage>();
    let mut attached = attached.lock();
    attached.take_if(|(known, _)| *known != owner);
    attached.get_or_insert_with(|| (owner, SealingStage::start(sealer.clone(), publisher))).1.clone()
}
