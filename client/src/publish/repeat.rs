//! Gives the messages that an earlier run of a named producer has published their [verdict](crate::rpc::verdict), by reading
//! the stored ones.

use std::slice;

use unibus_macros::compiled_once;
use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::limits::PRODUCER_WINDOW;

use super::compare::StoredMessages;
use crate::rpc::verdict::RepeatKey;
use crate::{Client, Comparison, Error, ErrorCode, Message, RoomPublisher};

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
pub struct EarlierMessages {
    client: Client,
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
    stored: StoredMessages,
    /// True if the run has the resume point of the earlier one, which says that it has the same input.
    is_resumed: bool,
    has_difference: bool,
}

/// Messages with consecutive places in the input, and consecutive sequences.
struct StoredRun {
    place: u64,
    sequence: u64,
    count: u64,
}

#[compiled_once]
impl RoomPublisher {
    /// Returns the messages of this producer's earlier runs. Call it before you send any. They are those that
    /// [`published_before`](Self::published_before) counts or, if the publisher sends them again, those that the nodes
    /// will skip.
    ///
    /// Cancel safe.
    ///
    /// See the example of [`EarlierMessages`].
    pub async fn earlier_messages(&self) -> Result<EarlierMessages, Error> {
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
            is_resumed: self.publisher.is_resumed,
            has_difference: false,
        })
    }
}

#[compiled_once]
impl EarlierMessages {
    /// Returns the number of the messages.
    ///
    /// See the example of [`EarlierMessages`].
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Compares `message` with the one at `place`, from 1 to [`count`](Self::count), and fails with `ID_REUSED` if
    /// they differ. Ascending places are fastest.
    ///
    /// It also fails if the stored message is deleted or unreadable, because the name may have been used for other
    /// input. Only a publisher that [resumes](crate::PublisherBuilder::resume) a run gets the verdict `Unknown` then.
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

        let what = format!("message {place} of a repeated run to {}", self.subject);
        let why = match content {
            Comparison::Same => return Ok(content),
            Comparison::Unknown if self.is_resumed => {
                self.client.warn_of_unknown_verdict(self.room, RepeatKey::Producer, || what);
                return Ok(content);
            }
            Comparison::Unknown => {
                "cannot be compared with that of the producer's earlier run, which is deleted or unreadable; nothing \
                 was stored; resume that run if this is the same input, and otherwise use a new producer name"
            }
            Comparison::Different => {
                self.has_difference = true;
                "differs from that of the producer's earlier run; nothing was stored; use a new producer name for \
                 different input"
            }
        };
        Err(Error::new(ErrorCode::IdReused, format!("{what} {why}")))
    }

    /// Returns whether [`compare`](Self::compare) has found a message that differs.
    ///
    /// See the example of [`EarlierMessages`].
    #[doc(hidden)]
    pub fn has_difference(&self) -> bool {
        self.has_difference
    }

    async fn read_and_compare(&mut self, place: u64, message: &Message) -> Result<Comparison, Error> {
        if self.runs.is_none() {
            self.runs = Some(self.search().await?);
        }
        let Some(sequence) = sequence_at(self.runs.as_deref().unwrap_or_default(), place) else {
            return Ok(Comparison::Unknown);
        };
        self.stored.compare(vec![sequence], slice::from_ref(message)).await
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
