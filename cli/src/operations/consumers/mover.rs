//! Moves dead letters by publishing them to another room and then acknowledging them in their original room.

use unibus_client::{Client, DeadLetter, ErrorCode, FileReader, MessageId, RoomPublisher, Unibus};
use unibus_proto::id::ConsumerName;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{DeadMessage, Header, RoomPolicy};

use super::dead::{consumer_arguments, letters, missing_content_error, reason, select_dead_letters};
use crate::base::exit::{Failure, Result};
use crate::operations::origin::OriginHeaders;
use crate::session::{During, bus, publisher_on};

/// The names of the headers that record the original room, author and time of a moved dead letter.
const ORIGIN_HEADERS: OriginHeaders =
    OriginHeaders { from: "unibus-moved-from", user: "unibus-moved-user", time: "unibus-moved-time" };
const REASON_HEADER: &str = "unibus-moved-reason";

/// Moves dead letters to one destination room.
pub(super) struct DeadLetterMover<'a> {
    bus: Unibus,
    to: &'a Subject,
    publisher: RoomPublisher,
}

impl<'a> DeadLetterMover<'a> {
    /// Checks that the room `to` can take the dead letters of the `chosen` rooms, and opens a publisher to it. Nothing
    /// is published yet.
    pub async fn open(client: &Client, (rooms, chosen): (&SubjectFilter, &[Subject]), to: &'a Subject) -> Result<Self> {
        let step = format!("move the dead letters of {rooms} to {to}");
        let refused = |why: String| Failure::local(format!("{step}: {why}; nothing was changed"));
        if chosen.iter().all(|subject| subject == to) {
            let retry = "`unibusctl consumer dead retry` delivers them again";
            return Err(refused("the dead letters are already in that room".into()).remedy(retry));
        }
        let policy = async |room: &Subject| -> Result<RoomPolicy> {
            Ok(client.room(room).await.during(&step)?.policy.unwrap_or_default())
        };
        let target = policy(to).await?;
        if !target.persist {
            return Err(
                refused(format!("{to} is ephemeral and stores nothing")).remedy("name a room that stores messages")
            );
        }
        for subject in chosen {
            if !target.encrypt && policy(subject).await?.encrypt {
                let why = format!("{subject} is encrypted but {to} is not, so the nodes could read the moved messages");
                return Err(refused(why).remedy("name an encrypted room"));
            }
        }
        let bus = bus(client.clone())?;
        let publisher = publisher_on(&bus, to, |publisher| publisher).await?;
        Ok(Self { bus, to, publisher })
    }

    /// Moves the dead letters with these sequence numbers, or all if `sequences` is empty. Returns how many were moved.
    pub async fn take(&mut self, subject: &Subject, name: &ConsumerName, sequences: &[u64]) -> Result<u64> {
        let step = format!("move the dead letters of {name} in {subject} to {}", self.to);
        let mut letters = letters(self.bus.client(), subject, name)?;
        let named = consumer_arguments(self.bus.client(), subject, name);
        let mut moved = 0;
        let mut empty = Vec::new();
        let partly = |failure: Failure, moved| if moved > 0 { failure.partly() } else { failure };
        for dead in &select_dead_letters(&letters, &named, sequences, &step).await? {
            let one = async {
                let Some(found) = letters.read(dead.sequence).await.during("read it")? else { return Ok(false) };
                match self.publish_dead_letter(found, subject, name, dead).await {
                    // The message names a file whose first parts have expired.
                    Err(failure) if failure.code == ErrorCode::OutOfRange.as_str() => return Ok(false),
                    copied => copied?,
                }
                letters.discard(&[dead.sequence]).await?;
                Ok::<_, Failure>(true)
            };
            match one.await {
                Ok(true) => moved += 1,
                Ok(false) => empty.push(dead.sequence),
                Err(failure) => {
                    return Err(partly(failure.during(format!("{step}: sequence {}", dead.sequence)), moved));
                }
            }
        }
        if empty.is_empty() {
            return Ok(moved);
        }
        Err(partly(missing_content_error(&named, &empty).during(format!("{step}: moved {moved}")), moved))
    }

    /// Publishes a dead letter to the destination room.
    ///
    /// The idempotency key includes the time at which the message failed. Repeating the command within the id window
    /// therefore stores no duplicate, but a message that fails again can be moved again. If that time is unknown, no key is
    /// used, because a duplicate is better than a loss.
    async fn publish_dead_letter(
        &mut self,
        found: DeadLetter,
        subject: &Subject,
        name: &ConsumerName,
        dead: &DeadMessage,
    ) -> Result<()> {
        if let Some(refusal) = found.refusal {
            let why = format!("it cannot be decrypted on this device: {refusal}");
            return Err(Failure::of_code(ErrorCode::Corrupt, why)
                .remedy(format!("unibusctl explain {subject} {}", dead.sequence)));
        }
        let file = self.bus.file_of(&found.message)?;
        let key = format!("dead/{}/{name}/{}/{}", found.message.room_id, dead.sequence, dead.failed_ms);
        let key = (dead.failed_ms > 0).then_some(key.as_str());
        let reason = Header { name: REASON_HEADER.into(), value: found.message.open_reason(&reason(dead)) };
        let (message, _) = ORIGIN_HEADERS.add(found.message, subject.as_str(), Some(reason));
        match (file, key) {
            (Some(file), _) => self.copy_file(file, message.headers, key).await,
            // The reason in the headers may be worded differently by the version that repeats the command.
            (None, Some(key)) => {
                Ok(self.publisher.send_with_id(MessageId::of_key(key).keep_first(), message).await.map(drop)?)
            }
            (None, None) => Ok(self.publisher.send(message).await.map(drop)?),
        }
    }

    /// Copies a file to the destination room, unless that room has already stored one under the idempotency `key`.
    async fn copy_file(&self, mut reader: FileReader, headers: Vec<Header>, key: Option<&str>) -> Result<()> {
        let Self { bus, publisher, .. } = self;
        let writer = match key {
            Some(key) => bus.begin_file_with_id(publisher, reader.name(), MessageId::of_key(key).keep_first()).await?,
            None => bus.begin_file(publisher, reader.name()).await?,
        };
        if writer.is_duplicate() {
            return Ok(());
        }

        let mut writer = headers.into_iter().fold(writer, |writer, header| writer.header(header.name, header.value));
        writer.expect_size(reader.size())?;
        while let Some(part) = reader.next().await? {
            writer.write(&part).await?;
        }
        Box::pin(writer.finish()).await?;
        Ok(())
    }
}
