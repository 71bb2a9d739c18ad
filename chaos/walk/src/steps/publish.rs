//! Messages, ids, files and delayed messages.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use unibus_client::{Error, ErrorCode, Reason, RoomPublisher};
use unibus_proto::code::Outcome;

use crate::coverage::api;
use crate::model::{Fate, Number, Sent, TTL, unkeyed_message};
use crate::route::{Batch, Health, Keeping, Place, Role, User};
use crate::site::{now, sleep};
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::World;

/// The time by which a delayed message may be late in a healthy cluster.
const FIRING_LAG: Duration = Duration::from_secs(4);
/// A time to live that outlasts a walk.
const LONG_TTL: Duration = Duration::from_secs(86_400);

pub fn file_content(number: Number, bytes: usize) -> Vec<u8> {
    vec![number as u8; bytes]
}

impl World {
    /// Prepares a healthy message for the room's current members.
    pub fn compose(&mut self, sender: User, place: Place) -> Sent {
        let number = self.entitled.len() as Number + 1;
        self.site.witness.lock().addressed.insert(number, place);
        self.entitled.insert(number, self.model.room(place).members.keys().copied().chain([sender]).collect());
        Sent {
            number,
            sender,
            fate: Fate::Unknown,
            key: 0,
            health: Health::Healthy,
            file_bytes: None,
            is_delayed: false,
            began: now(),
            expiry: None,
            is_given_up: false,
            promised: self.model.readers(place),
            heirs: BTreeSet::new(),
        }
    }

    /// Records the answer to a message. One that certainly failed stays out of the model, so no reader may find it.
    pub fn record(&mut self, place: Place, mut sent: Sent, answer: &Result<u64, Error>) -> Checked {
        match answer {
            Ok(sequence) => {
                ensure!(Access, self.model.may_publish(sent.sender, place), "{:?} has published", sent.sender);
                sent.fate = Fate::Stored(*sequence);
            }
            Err(error) if error.outcome == Outcome::None => return Ok(()),
            Err(_) => {}
        }
        for user in &sent.promised {
            for task in self.program(*user).tasks.iter_mut().filter(|task| !task.is_worker && task.covers(place)) {
                task.owed.insert((place, sent.number));
            }
        }
        let room = self.model.room(place);
        let strangers = self.programs.iter_mut().filter(|(user, _)| answer.is_ok() && !room.members.contains_key(user));
        for task in strangers.flat_map(|(_, program)| &mut program.tasks) {
            task.barred.extend(task.older_rooms.contains(&room.id).then_some(sent.number));
        }
        room.messages.insert(sent.number, sent);
        Ok(())
    }

    /// Judges a failed publish. After a fault it waits until the messages that were on their way have arrived.
    pub async fn judge(&mut self, place: Place, is_allowed: bool, began: Duration, error: Error) -> Checked<bool> {
        if self.site.explains(&error, began) {
            self.site.heal().await?;
            self.audit(place).await?;
        } else if is_allowed && error.has(Reason::RoomFull) {
            self.check_full(place, &error).await?;
        } else {
            ensure!(Progress, !is_allowed, "a publish failed: {error}");
            self.check_unchanged(place, &error).await?;
        }
        Ok(false)
    }

    pub async fn publish(&mut self, user: User, place: Place, batch: Batch) -> Checked<bool> {
        // A publisher may fail once its room or its rights have changed. Programs then open another one.
        if !batch.expires
            && let Some(publisher) = self.program(user).publishers.get(&place).cloned()
        {
            if self.send(&publisher, user, place, batch).await?.is_none() {
                return Ok(true);
            }
            self.program(user).publishers.remove(&place);
            self.site.heal().await?;
            self.audit(place).await?;
        }

        let bus = self.bus(user);
        let began = now();
        let open = async || match batch.expires {
            true => api!(bus.publisher_with(place.name(), |builder| builder.ttl(TTL))).await,
            false => api!(bus.publisher(place.name())).await,
        };
        let opened = self.site.insist(open).await;
        let failure = match &opened {
            Ok(publisher) => self.send(publisher, user, place, batch).await?,
            Err(error) => Some(error.clone()),
        };
        if let Some(error) = failure {
            return self.judge(place, self.model.may_publish(user, place), began, error).await;
        }
        if !batch.expires {
            self.program(user).publishers.insert(place, Arc::new(opened?));
        }
        Ok(true)
    }

    /// Sends and records a batch, and returns its first error.
    async fn send(
        &mut self,
        publisher: &RoomPublisher,
        user: User,
        place: Place,
        batch: Batch,
    ) -> Checked<Option<Error>> {
        let healths = [batch.first, Health::Healthy];
        let compose = |at: u64| Sent { key: at % 2, health: healths[at as usize % 2], ..self.compose(user, place) };
        let all: Vec<_> = (0..batch.count).map(compose).collect();
        let answers = match &all[..] {
            [only] => vec![Box::pin(publisher.send(only.message())).await],
            _ => match Box::pin(publisher.submit(all.iter().map(Sent::message).collect())).await {
                Ok(answers) => join_all(answers).await,
                Err(error) => vec![Err(error); all.len()],
            },
        };

        let failure = answers.iter().find_map(|answer| answer.clone().err());
        if failure.is_some() {
            self.site.heal().await?;
        }
        for (sent, answer) in all.into_iter().zip(answers) {
            self.record(place, sent.with_ttl(batch.expires.then_some(TTL)), &answer.map(|ack| ack.sequence.0))?;
        }
        Ok(failure)
    }

    /// Queues messages with different times to live, which must be stored in the order of the calls.
    pub async fn publish_with_ttls(&mut self, user: User, place: Place, count: u64) -> Checked<bool> {
        let bus = self.bus(user);
        let outbox = api!(bus.outbox(place.name()))?;
        let began = now();
        let mut all = Vec::new();
        let mut answers = Vec::new();
        for _ in 0..count {
            let sent = self.compose(user, place);
            let base = [None, Some(TTL), Some(LONG_TTL)][self.random.below(3) as usize];
            let ttl = base.map(|base| base + Duration::from_millis(self.random.below(1_000)));
            answers.push(match ttl {
                Some(ttl) => outbox.enqueue(sent.message().with_ttl(ttl)).await,
                None => outbox.enqueue(sent.message()).await,
            });
            all.push((sent, ttl));
        }
        let answers: Vec<_> = join_all(answers).await.into_iter().map(|it| it.map(|ack| ack.sequence.0)).collect();
        ensure!(Counts, answers.iter().flatten().is_sorted(), "the outbox has changed the order: {answers:?}");

        let failure = answers.iter().find_map(|answer| answer.clone().err());
        if failure.is_some() {
            self.site.heal().await?;
        }
        for ((sent, ttl), answer) in all.into_iter().zip(&answers) {
            self.record(place, sent.with_ttl(ttl), answer)?;
        }
        let Some(error) = failure else { return Ok(true) };
        self.judge(place, self.model.may_publish(user, place), began, error).await
    }

    pub async fn put_file(&mut self, user: User, place: Place, bytes: usize) -> Checked<bool> {
        let bus = self.bus(user);
        let sent = Sent { file_bytes: Some(bytes), ..self.compose(user, place) };
        let began = sent.began;
        let room = self.model.room(place);
        // Messages between the parts could push them out.
        if matches!(room.keeping, Keeping::Entries(_)) && room.has_pending() {
            return Ok(false);
        }
        let content = file_content(sent.number, bytes);
        let name = sent.number.to_string();
        let answer = Box::pin(api!(bus.put_file(place.name(), &name, &content[..]))).await.map(|file| file.sequence.0);

        if answer.as_ref().err().is_none_or(|error| self.site.explains(error, began)) {
            self.record(place, sent, &answer)?;
        }
        let Err(error) = answer else { return Ok(true) };
        let is_over_quota = error.has(Reason::RoomFull) || error.code == ErrorCode::QuotaExceeded;
        let fits = !(is_over_quota && self.model.quotas.contains_key(&place));
        self.judge(place, fits && self.model.may_publish(user, place), began, error).await
    }

    pub async fn delay(&mut self, user: User, place: Place, delay: Duration) -> Checked<bool> {
        if !self.has_state(place) || self.model.role(user, place) < Some(Role::Member) {
            return Ok(false);
        }
        self.ask(user, Wish::Write(place.name().into()));
        let mut sent = Sent { is_delayed: true, ..self.compose(user, place) };
        let began = sent.began;
        let written = self.bus(user).outbox(place.name())?.send(unkeyed_message(sent.number).with_delay(delay)).await;

        if written.is_ok() {
            sent.fate = Fate::Due(began + delay);
        }
        self.model.room(place).messages.insert(sent.number, sent);
        let Err(error) = written else { return Ok(true) };
        self.judge(place, true, began, error).await
    }

    /// Stops expecting the delayed messages of users who are no longer members that may publish.
    pub fn cancel_delayed(&mut self) {
        for room in self.model.rooms.values_mut() {
            for sent in room.messages.values_mut().filter(|sent| sent.is_pending()) {
                sent.promised.retain(|user| room.members.contains_key(user));
                if room.members.get(&sent.sender) < Some(&Role::Member) {
                    sent.fate = Fate::Unknown;
                }
            }
        }
    }

    /// Waits for the delayed messages, and checks that all were published.
    pub async fn await_delayed(&mut self) -> Checked {
        for place in self.model.places() {
            let due = |sent: &Sent| if let Fate::Due(time) = sent.fate { Some(time) } else { None };
            let Some(last) = self.model.room(place).messages.values().filter_map(due).max() else { continue };
            sleep(last.saturating_sub(now()) + FIRING_LAG).await;
            self.audit(place).await?;

            // A room that deletes may have done so before anybody looked.
            let room = &self.model.rooms[&place];
            for sent in
                room.messages.values().filter(|sent| due(sent).is_some() && room.floor == 0 && !room.has_been_queue)
            {
                ensure!(Kept, self.model.revoked.contains(&sent.sender), "{sent:?} was never published");
            }
        }
        Ok(())
    }
}
