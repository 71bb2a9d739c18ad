//! Dead letters: jobs that a consumer has given up on. Their messages stay in the room.

use std::collections::BTreeSet;
use std::time::Duration;

use unibus_macros::compiled_once;
use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::DeadMessage;

use super::source::open_message;
use super::{consumers, parse_consumer_name};
use crate::bus::{invalid_error, parse_subject};
use crate::e2e::{Opener, Refusal};
use crate::{Consumer, Error, Received, Unibus};

/// A handle for listing, reading, retrying and discarding the dead letters of one consumer in one room.
pub struct DeadLetters {
    bus: Unibus,
    subject: Subject,
    name: ConsumerName,
    opener: Opener,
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

#[compiled_once]
impl Unibus {
    /// Returns a bus with the same connections and keys, whose consumer calls refer to the consumers of `user`.
    ///
    /// Admins of a room may do everything with those consumers except create them. Users with whom a consumer is
    /// [shared](crate::Client::share_consumer) may work with it and with its dead letters.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus, bob: unibus_proto::id::Handle) -> Result<(), unibus_client::Error> {
    /// let of_bob = bus.with_consumers_of(bob).dead_letters_of("ops.jobs", "w").await?;
    /// # Ok(()) }
    /// ```
    pub fn with_consumers_of(&self, user: Handle) -> Self {
        Self { client: self.client.with_consumers_of(user), ..self.clone() }
    }

    /// Returns a bus for a program that acts for callers with fewer rights. Even if the user is an admin of the room, it
    /// works only on the consumers that the user has created or shares, and a work queue keeps the jobs that it skips.
    #[doc(hidden)]
    pub fn without_admin_rights(&self) -> Self {
        Self { client: self.client.without_admin_rights(), ..self.clone() }
    }

    /// Returns the dead letters of the consumer `name` in a room. Nothing is sent yet.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), unibus_client::Error> {
    /// println!("{} dead letters", bus.dead_letters("ops.jobs", "w")?.list().await?.len());
    /// # Ok(()) }
    /// ```
    #[doc(hidden)]
    pub fn dead_letters(&self, room: &str, name: &str) -> Result<DeadLetters, Error> {
        Ok(DeadLetters {
            bus: self.clone(),
            subject: parse_subject(room)?,
            name: parse_consumer_name(name)?,
            opener: Opener::new(self.keys()),
        })
    }

    /// Returns the dead letters of the consumer `name` for each room of a filter that has some.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), unibus_client::Error> {
    /// for letters in bus.dead_letters_of("ops.>", "w").await? {
    ///     println!("{}: {}", letters.subject(), letters.list().await?.len());
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn dead_letters_of(&self, rooms: &str, name: &str) -> Result<Vec<DeadLetters>, Error> {
        let consumers = self.list_consumers_named(rooms, name).await?;
        let affected = consumers.iter().filter(|consumer| consumer.dead > 0);
        affected.map(|consumer| self.dead_letters(&consumer.subject, name)).collect()
    }

    /// Delivers dead letters again, and returns how many. Without `sequences`, it retries all dead letters of a room or
    /// a filter. With them, `rooms` must be a single room, and sequences that are not dead letters are skipped.
    ///
    /// Cancel safe: each letter is either delivered again or still dead.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), unibus_client::Error> {
    /// bus.retry_dead("ops.>", "w", None).await?;
    /// # Ok(()) }
    /// ```
    pub async fn retry_dead(&self, rooms: &str, name: &str, sequences: Option<&[u64]>) -> Result<usize, Error> {
        let mut count = 0;
        for (letters, dead) in self.select_dead_letters(rooms, name, sequences).await? {
            letters.retry(&dead).await?;
            count += dead.len();
        }
        Ok(count)
    }

    /// Like [`retry_dead`](Self::retry_dead), but discards the dead letters instead of delivering them again.
    ///
    /// Cancel safe: each letter is either dropped or still dead.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), unibus_client::Error> {
    /// bus.drop_dead("ops.jobs", "w", Some(&[42])).await?;
    /// # Ok(()) }
    /// ```
    pub async fn drop_dead(&self, rooms: &str, name: &str, sequences: Option<&[u64]>) -> Result<usize, Error> {
        let mut count = 0;
        for (letters, dead) in self.select_dead_letters(rooms, name, sequences).await? {
            letters.discard(&dead).await?;
            count += dead.len();
        }
        Ok(count)
    }

    async fn select_dead_letters(
        &self,
        rooms: &str,
        name: &str,
        sequences: Option<&[u64]>,
    ) -> Result<Vec<(DeadLetters, Vec<u64>)>, Error> {
        if sequences.is_some() && consumers::parse_filter(rooms)?.as_subject().is_none() {
            let step = format!("select dead letters of {rooms} by sequence");
            return Err(invalid_error(&step, "each room has its own sequences; name one room"));
        }
        let wanted: Option<BTreeSet<u64>> = sequences.map(|sequences| sequences.iter().copied().collect());
        let mut selected = Vec::new();
        for letters in self.dead_letters_of(rooms, name).await? {
            let mut dead: Vec<u64> = letters.list_stored().await?.iter().map(|dead| dead.sequence).collect();
            dead.retain(|sequence| wanted.as_ref().is_none_or(|wanted| wanted.contains(sequence)));
            selected.push((letters, dead));
        }
        Ok(selected)
    }
}

#[compiled_once]
impl DeadLetters {
    /// The subject of the room.
    ///
    /// See the example of [`Unibus::dead_letters_of`].
    pub fn subject(&self) -> &Subject {
        &self.subject
    }

    fn consumer(&self) -> Consumer {
        self.bus.client.consumer(&self.subject, self.name.clone())
    }

    /// Like [`list`](Self::list), without decrypting the reasons.
    #[doc(hidden)]
    pub async fn list_stored(&self) -> Result<Vec<DeadMessage>, Error> {
        self.bus.client.dead_messages(&self.subject, &self.name).await
    }

    /// Lists the dead letters by sequence, with the reasons for which they failed. In an encrypted room, a reason can be
    /// read only as long as its message can.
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
        let mut letters = self.list_stored().await?;
        let reasons = letters.iter_mut().map(|letter| (letter.sequence, &mut letter.reason)).collect();
        self.bus.open_reasons(&self.subject, reasons).await?;
        Ok(letters)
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
        let found = self.bus.client.message_at(&self.subject, Sequence(sequence)).await?;
        let Some(message) = found else { return Ok(None) };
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
