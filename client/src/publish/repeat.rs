//! Gives the messages that an earlier run of a named producer has published their [verdict](super::verdict), by reading
//! the stored ones.

use std::slice;

use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::limits::PRODUCER_WINDOW;

use super::compare::StoredMessages;
use super::verdict::RepeatKey;
use crate::{Client, Comparison, Error, ErrorCode, Message, Platform, RoomPublisher, TokioPlatform};

/// The messages that earlier runs of a producer have published, with which a repeated run compares its input.
///
/// ```no_run
/// # async fn tour(publisher: unibus_client::RoomPublisher, lines: Vec<String>) -> Result<(), unibus_client::Error> {
/// let mut earlier = publisher.earlier_messages().await?;
/// for (place, line) in (1..=earlier.count()).zip(lines) {
///     println!("line {place}: {:?}", earlier.compare(place, &line.into()).await?);
/// }
/// # Ok(())
/// # }
/// ```
pub struct EarlierMessages<P: Platform = TokioPlatform> {
    client: Client<P>,
    room: RoomId,
    subject: String,
    is_encrypted: bool,
    producer: ProducerId,
    count: u64,
    /// The last number that the earlier runs have used under `producer`.
    last_number: u64,
    /// The last place that the nodes do not compare themselves.
    last_to_read: u64,
    /// The stored messages in descending order; `None` until they are searched.
    runs: Option<Vec<StoredRun>>,
    stored: StoredMessages<P>,
    /// The place and the sequence of the message that was compared last, if it differs.
    last_difference: Option<(u64, u64)>,
}

/// Messages with consecutive places in the input, and consecutive sequences.
struct StoredRun {
    place: u64,
    sequence: u64,
    count: u64,
}

impl<P: Platform> RoomPublisher<P> {
    /// Returns the messages of this producer's earlier runs. Call it before you send any. They are those that
    /// [`published_before`](Self::published_before) counts or, if the publisher sends them again, those that the nodes
    /// will skip.
    ///
    /// Cancel safe.
    ///
    /// See the example of [`EarlierMessages`].
    pub async fn earlier_messages(&self) -> Result<EarlierMessages<P>, Error> {
        let (count, last_number, last_to_read) = match self.publisher.last_earlier_number {
            Some(last_number) => (self.published_before(), last_number, self.published_before()),
            None => {
                let answered = self.answered().await?;
                (answered, answered, answered.saturating_sub(PRODUCER_WINDOW))
            }
        };
        Ok(EarlierMessages {
            client: self.client.clone(),
            room: self.publisher.room_id(),
            subject: self.room().subject.clone(),
            is_encrypted: self.is_encrypted(),
            producer: self.publisher.producer_id(),
            count,
            last_number,
            last_to_read,
            runs: None,
            stored: StoredMessages::new(self, last_to_read as usize),
            last_difference: None,
        })
    }

    /// Checks that `message` equals the one at the place `count` of the earlier run in an encrypted room, and fails
    /// with `ID_REUSED` if it differs. Returns false if there is nothing to compare with. Prefer
    /// [`earlier_messages`](Self::earlier_messages), which compares any number of messages in any room.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher) -> Result<(), unibus_client::Error> {
    /// publisher.check_earlier(1, &"the first line".into()).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn check_earlier(&self, count: u64, message: &Message) -> Result<bool, Error> {
        if !self.is_encrypted() {
            return Ok(false);
        }
        let mut earlier = self.earlier_messages().await?;
        let content = Box::pin(earlier.read_and_compare(count, message)).await?;
        earlier.check_last().map(|()| content == Comparison::Same)
    }
}

impl<P: Platform> EarlierMessages<P> {
    /// Returns the number of the messages.
    ///
    /// See the example of [`EarlierMessages`].
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Compares `message` with the one at `place`, from 1 to [`count`](Self::count), and warns unless they are the
    /// same. The verdict is `Unknown` if the stored message is deleted or unreadable. Ascending places are fastest.
    ///
    /// If the publisher sends the messages again, the last 1,024 are not read and count as the same, because the nodes
    /// refuse a different one with `ID_REUSED`.
    ///
    /// Cancel safe.
    ///
    /// See the example of [`EarlierMessages`].
    pub async fn compare(&mut self, place: u64, message: &Message) -> Result<Comparison, Error> {
        if place > self.last_to_read && place <= self.count {
            return Ok(Comparison::Same);
        }
        let content = match Box::pin(self.read_and_compare(place, message)).await {
            // A user who may only publish cannot read any of the messages.
            Err(error) if !error.is_transient() => {
                self.runs = Some(Vec::new());
                Comparison::Unknown
            }
            compared => compared?,
        };
        let describe = || format!("message {place} of a repeated run to {}", self.subject);
        self.client.warn_of_verdict(self.room, RepeatKey::Producer, true, Some(content), describe);
        Ok(content)
    }

    /// Fails with `ID_REUSED` if the room is encrypted and the message that was compared last differs. The input is
    /// then another one, and the run must not continue it.
    pub(crate) fn check_last(&self) -> Result<(), Error> {
        let Some((place, sequence)) = self.last_difference.filter(|_| self.is_encrypted) else { return Ok(()) };
        let why = format!(
            "message {place} differs from the one that an earlier run of this producer stored at sequence {sequence}; \
             nothing was stored; use a new producer name for different input"
        );
        Err(Error::new(ErrorCode::IdReused, why))
    }

    async fn read_and_compare(&mut self, place: u64, message: &Message) -> Result<Comparison, Error> {
        self.last_difference = None;
        if self.runs.is_none() {
            self.runs = Some(self.search().await?);
        }
        let Some(sequence) = sequence_at(self.runs.as_deref().unwrap_or_default(), place) else {
            return Ok(Comparison::Unknown);
        };
        let content = self.stored.compare(vec![sequence], slice::from_ref(message)).await?;
        self.last_difference = (content == Comparison::Different).then_some((place, sequence));
        Ok(content)
    }

    /// Searches the room backwards for the messages that it still has.
    async fn search(&self) -> Result<Vec<StoredRun>, Error> {
        let mut runs = Vec::new();
        let mut place = self.count + 1;
        let mut number = self.last_number + 1;
        let search = self.client.look_back_with_parts(self.room, |seen, _| {
            if seen.producer == self.producer && seen.number < number {
                // In an encrypted room, a refused message takes several numbers. In a plaintext room, it has a place.
                place = place.saturating_sub(if self.is_encrypted { 1 } else { number - seen.number });
                number = seen.number;
                prepend(&mut runs, place, seen.sequence.0);
            }
            place <= 1 || number <= 1
        });
        search.await?;
        Ok(runs)
    }
}

/// Adds a message that precedes all those of the descending `runs`.
fn prepend(runs: &mut Vec<StoredRun>, place: u64, sequence: u64) {
    match runs.last_mut() {
        Some(run) if run.place == place + 1 && run.sequence == sequence + 1 => {
            *run = StoredRun { place, sequence, count: run.count + 1 };
        }
        _ => runs.push(StoredRun { place, sequence, count: 1 }),
    }
}

fn sequence_at(runs: &[StoredRun], place: u64) -> Option<u64> {
    let run = runs.get(runs.partition_point(|run| run.place > place))?;
    let offset = place - run.place;
    (offset < run.count).then_some(run.sequence + offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_place_has_its_own_sequence_or_none() {
        let mut runs = Vec::new();
        for (place, sequence) in [(6, 21), (5, 20), (3, 12), (2, 10)] {
            prepend(&mut runs, place, sequence);
        }
        let sequences: Vec<_> = (1..=7).map(|place| sequence_at(&runs, place)).collect();
        assert_eq!(sequences, [None, Some(10), Some(12), None, Some(20), Some(21), None]);
        assert_eq!(runs.len(), 3);
    }
}
