//! Dead letters: jobs that a consumer has given up on. Their messages stay in the room.

use std::time::Duration;

use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::DeadMessage;

use super::consumer_name;
use super::source::open_message;
use crate::bus::subject;
use crate::e2e::{Opener, Refusal};
use crate::{Client, Consumer, Error, Platform, Received, TokioPlatform, Unibus};

/// The dead letters of one consumer.
pub struct DeadLetters<P: Platform = TokioPlatform> {
    client: Client<P>,
    subject: Subject,
    name: ConsumerName,
    opener: Opener<P>,
}

/// The message of a dead letter.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The message, decrypted if its room is encrypted. The body is empty if there is a `refusal`.
    pub message: Received,
    /// The reason why this device cannot decrypt the message.
    pub refusal: Option<Refusal>,
}

impl<P: Platform> Unibus<P> {
    /// Returns a bus with the same connections and keys, whose calls about consumers name those of another user. See
    /// [`Client::with_consumers_of`] for the rights that this needs.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus, bob: unibus_proto::id::Handle) -> Result<(), unibus_client::Error> {
    /// let of_bob = bus.with_consumers_of(bob).dead_letters("ops.jobs", "w")?.list().await?;
    /// # Ok(()) }
    /// ```
    pub fn with_consumers_of(&self, user: Handle) -> Self {
        Self { client: self.client.with_consumers_of(user), ..self.clone() }
    }

    /// Returns the dead letters of the consumer `name` in a room. Nothing is sent yet.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), unibus_client::Error> {
    /// println!("{} dead letters", bus.dead_letters("ops.jobs", "w")?.list().await?.len());
    /// # Ok(()) }
    /// ```
    pub fn dead_letters(&self, room: &str, name: &str) -> Result<DeadLetters<P>, Error> {
        Ok(DeadLetters {
            client: self.client.clone(),
            subject: subject(room)?,
            name: consumer_name(name)?,
            opener: Opener::new(self.keys()),
        })
    }
}

impl<P: Platform> DeadLetters<P> {
    fn consumer(&self) -> Consumer<P> {
        self.client.consumer(&self.subject, self.name.clone())
    }

    /// Lists the dead letters by sequence, with the reasons for which they failed.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(letters: unibus_client::DeadLetters) -> Result<(), unibus_client::Error> {
    /// for dead in letters.list().await? {
    ///     println!("{}: {}", dead.sequence, dead.reason);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn list(&self) -> Result<Vec<DeadMessage>, Error> {
        self.client.dead_messages(&self.subject, &self.name).await
    }

    /// Reads and decrypts the message with a sequence from [`list`](Self::list). Returns `None` if the message has
    /// expired. Such a dead letter can only be discarded.
    ///
    /// Not cancel safe: after dropping the future, drop this value too.
    ///
    /// ```no_run
    /// # async fn tour(mut letters: unibus_client::DeadLetters) -> Result<(), unibus_client::Error> {
    /// if let Some(letter) = letters.read(42).await? {
    ///     println!("{:?}", letter.message.body);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn read(&mut self, sequence: u64) -> Result<Option<DeadLetter>, Error> {
        let Some(message) = self.client.message_at(&self.subject, Sequence(sequence)).await? else { return Ok(None) };
        let (message, refusal) = open_message(&mut self.opener, message).await?;
        self.opener.finish().await?;
        Ok(Some(DeadLetter { message, refusal }))
    }

    /// Delivers dead letters again, each with its full number of deliveries. Pass only sequences from
    /// [`list`](Self::list): a job that is not dead would count as failed.
    ///
    /// Cancel safe: each letter is either delivered again or still dead.
    ///
    /// ```no_run
    /// # async fn tour(letters: unibus_client::DeadLetters) -> Result<(), unibus_client::Error> {
    /// letters.retry(&[42]).await?;
    /// # Ok(()) }
    /// ```
    pub async fn retry(&self, sequences: &[u64]) -> Result<(), Error> {
        let sequences: Vec<_> = sequences.iter().copied().map(Sequence).collect();
        self.consumer().nak(sequences, Duration::ZERO).await
    }

    /// Gives up on dead letters by acknowledging them. Pass only sequences from [`list`](Self::list): a job that is
    /// not dead would be acknowledged too.
    ///
    /// Cancel safe: each letter is either discarded or still dead.
    ///
    /// ```no_run
    /// # async fn tour(letters: unibus_client::DeadLetters) -> Result<(), unibus_client::Error> {
    /// letters.discard(&[42]).await?;
    /// # Ok(()) }
    /// ```
    pub async fn discard(&self, sequences: &[u64]) -> Result<(), Error> {
        let sequences: Vec<_> = sequences.iter().copied().map(Sequence).collect();
        self.consumer().ack(sequences).await
    }
}
