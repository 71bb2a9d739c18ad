//! Ids: whatever is sent under one is stored once, and other content under it is an error, unless the id keeps the
//! first.

use std::time::Duration;

use futures::channel::oneshot;
use unibus_client::{Comparison, Error, ErrorCode, MessageId, internal};
use unibus_proto::id::RoomId;
use unibus_proto::v1::Room;

use super::publish::file_content;
use crate::coverage::api;
use crate::model::{Fate, Sent, unkeyed_message};
use crate::route::{Content, Keeping, Place, Role, User};
use crate::site::now;
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::{Bus, World};

const BATCH_SIZE: usize = 3;
const FILE_BYTES: usize = 100;
/// A repeat in one of the next steps finds the message waiting, and a later one finds it published.
const DELAY: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Answer {
    /// Empty for a delayed message.
    sequences: Vec<u64>,
    is_skipped: bool,
    content: Option<Comparison>,
    /// The call has not compared the content, and the verdict is that of a later comparison.
    is_compared_later: bool,
}

fn id_of(content: Content) -> MessageId {
    MessageId::new(format!("{content:?}"))
}

async fn send(
    bus: &Bus,
    (place, room_id): (Place, RoomId),
    content: Content,
    id: MessageId,
    all: &[Sent],
) -> Result<Answer, Error> {
    let number = all[0].number;
    let name = number.to_string();
    match content {
        Content::Message | Content::Batch => {
            let publisher = bus.publisher(place.name()).await?;
            let messages: Vec<_> = all.iter().map(Sent::message).collect();
            let sent = publisher.send_checked(id.clone(), messages.clone()).await?;
            // A fault can make the comparison fail, which this call reports, so that the step is repeated.
            let mut content = sent.content;
            let is_compared_later = content == Some(Comparison::Unknown) && sent.acks[0].duplicate;
            if is_compared_later {
                content = publisher.compare(&[(id, messages, sent.acks[0])]).await?.pop();
            }
            let sequences = sent.acks.iter().map(|ack| ack.sequence.0).collect();
            Ok(Answer { sequences, is_skipped: sent.acks.iter().all(|ack| ack.duplicate), content, is_compared_later })
        }
        Content::File => {
            let bytes = file_content(number, FILE_BYTES);
            let file = Box::pin(api!(bus.put_file_with_id(place.name(), &name, id, &bytes[..]))).await?;
            Ok(Answer {
                sequences: vec![file.sequence.0],
                is_skipped: file.duplicate.is_some(),
                content: file.content,
                is_compared_later: false,
            })
        }
        Content::Delayed => {
            let (done, answer) = oneshot::channel();
            let publication = unkeyed_message(number).with_id(id).with_delay(DELAY);
            let done = move |answer| drop(done.send(answer));
            // As the handle of a room does in Python, this makes the outbox leave an earlier room of the subject.
            let for_room = move |room: &Room, message| match room.room_id == room_id.to_bytes() {
                true => Ok(message),
                false => Err(Error::new(ErrorCode::RoomClosed, "the subject names another room")),
            };
            internal::queue_message(bus, place.name(), publication, None, for_room, done);
            let (ack, content) = answer.await.expect("an outbox answers every message")?;
            Ok(Answer { sequences: Vec::new(), is_skipped: ack.duplicate, content, is_compared_later: false })
        }
    }
}

impl World {
    fn compose_content(&mut self, user: User, place: Place, content: Content) -> Vec<Sent> {
        let count = if content == Content::Batch { BATCH_SIZE } else { 1 };
        let file_bytes = (content == Content::File).then_some(FILE_BYTES);
        let is_delayed = content == Content::Delayed;
        (0..count).map(|_| Sent { file_bytes, is_delayed, ..self.compose(user, place) }).collect()
    }

    pub async fn publish_with_id(&mut self, user: User, place: Place, content: Content) -> Checked<bool> {
        let is_possible = match content {
            Content::Message | Content::Batch => true,
            Content::File => self.model.room(place).keeping == Keeping::Always,
            Content::Delayed => self.has_state(place) && self.model.role(user, place) >= Some(Role::Member),
        };
        if !is_possible {
            return Ok(false);
        }
        let bus = self.bus(user);
        let room_id = self.model.room(place).id;
        self.ask(user, Wish::Write(place.name().into()));
        let began = now();
        let room = self.model.room(place);
        let earlier: Option<Vec<_>> =
            room.ids.get(&(user, content)).map(|numbers| numbers.iter().map(|it| room.messages[it].clone()).collect());
        let all = earlier.clone().unwrap_or_else(|| self.compose_content(user, place, content));
        let answer =
            match self.site.insist(async || send(&bus, (place, room_id), content, id_of(content), &all).await).await {
                Ok(answer) => answer,
                Err(error) => return self.judge(place, self.model.may_publish(user, place), began, error).await,
            };

        // A first attempt is skipped too if its answer was lost.
        let is_right = match answer.content {
            None => !answer.is_skipped,
            Some(Comparison::Same) => true,
            Some(Comparison::Unknown) => content == Content::File || self.model.room(place).protection.encrypts(),
            Some(_) => false,
        };
        ensure!(Counts, is_right, "{all:?} got the wrong verdict in {answer:?}");

        if earlier.is_some() {
            let mut places = all.iter().zip(&answer.sequences);
            let is_same = places.all(|(sent, sequence)| sent.sequence().is_none_or(|first| first == *sequence));
            ensure!(Counts, is_same && answer.is_skipped, "the repetition of {all:?} got {answer:?}");
        } else {
            self.model.room(place).ids.insert((user, content), all.iter().map(|sent| sent.number).collect());
            for (at, sent) in all.into_iter().enumerate() {
                if let Some(sequence) = answer.sequences.get(at) {
                    self.record(place, sent, &Ok(*sequence))?;
                } else {
                    self.model
                        .room(place)
                        .messages
                        .insert(sent.number, Sent { fate: Fate::Due(began + DELAY), ..sent });
                }
            }
        }
        self.send_other_content(user, place, content, id_of(content)).await?;
        self.send_other_content(user, place, content, id_of(content).keep_first()).await
    }

    /// The other content stays out of the model, so no reader may find it.
    async fn send_other_content(&mut self, user: User, place: Place, content: Content, id: MessageId) -> Checked<bool> {
        let bus = self.bus(user);
        let room_id = self.model.room(place).id;
        let other = self.compose_content(user, place, content);
        let answer = self.site.insist(async || send(&bus, (place, room_id), content, id.clone(), &other).await).await;
        self.audit(place).await?;

        let room = &self.model.rooms[&place];
        let first: Vec<_> = room.ids[&(user, content)].iter().map(|number| &room.messages[number]).collect();
        let is_readable = self.model.may_read(user, place)
            && first.iter().all(|sent| sent.sequence().is_some() && !sent.is_delayed && room.promises(user, sent));
        let is_right = match &answer {
            Ok(answer) => {
                let mut places = first.iter().zip(&answer.sequences);
                let has_right_verdict = match answer.content {
                    Some(Comparison::Unknown) => !is_readable,
                    Some(Comparison::Different) => id.keeps_first() || answer.is_compared_later,
                    _ => false,
                };
                answer.is_skipped
                    && has_right_verdict
                    && places.all(|(sent, sequence)| sent.sequence().is_none_or(|first| first == *sequence))
            }
            Err(error) => error.code == ErrorCode::IdReused && !id.keeps_first(),
        };
        ensure!(Kept, is_right, "other content under the used {id:?} got {answer:?}");
        Ok(true)
    }
}
