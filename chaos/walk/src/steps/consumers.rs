//! Consumers and their workers.

use std::sync::Arc;
use std::time::Duration;

use futures::future::ready;
use parking_lot::Mutex;
use unibus_client::{ConsumerUpdate, Job, JobError, JobOutcome, Start};
use unibus_proto::position::Sequence;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{ConsumerSettings, Rate, SavedConsumer};

use crate::coverage::api;
use crate::model::{Consumer, FAILS_HEADER, KEY_HEADER, Name, number_of};
use crate::route::{ALL_ROOMS, Place, Scope, Steering, Terms, User};
use crate::site::{now, sleep};
use crate::verdict::{Checked, ensure};
use crate::world::{Journal, Task, World};

/// The rate of consumers that have one. A burst of jobs exceeds it.
pub const RATE: Rate = Rate { count: 4, period_ms: 1_000 };
const ACK_WAIT_MS: u64 = 2_000;
/// An ack wait whose first renewal comes after 3 s, so that [`ACK_WAIT_MS`] is too short for the pace of the renewals.
const LONG_ACK_WAIT_MS: u64 = 9_000;
/// Duration of a job that ends between a first renewal plus [`ACK_WAIT_MS`] and the second renewal.
const LONG_JOB: Duration = Duration::from_millis(5_500);

pub fn all_rooms() -> SubjectFilter {
    ALL_ROOMS.parse().expect("a filter")
}

fn settings_of(terms: Terms) -> ConsumerSettings {
    let retry_ms = if terms.slow_retry { 3_600_000 } else { 100 };
    ConsumerSettings { ack_wait_ms: ACK_WAIT_MS, deliveries_max: 3, unacked_max: 6, retry_ms }
}

/// Works on a job, which fails as often as its header says.
pub fn handle(journal: &Arc<Mutex<Journal>>, user: User, scope: Scope, job: &Job) -> Result<(), JobError> {
    let mut journal = journal.lock();
    let id = (user, scope, number_of(&job.message).unwrap_or_default());
    journal.seen.push((user, job.message.clone()));
    if job.deliveries <= job.message.header(FAILS_HEADER).and_then(|count| count.parse().ok()).unwrap_or(0) {
        journal.failed.insert(id);
        return Err(JobError::retry("as planned"));
    }
    journal.finished.insert(id);
    journal.ever_finished.insert(id);
    Ok(())
}

impl World {
    /// The consumer of a user who may read the room.
    pub fn consumer(&self, user: User, place: Place, scope: Scope) -> Option<Consumer> {
        self.model.rooms[&place].consumers.get(&(user, scope)).copied().filter(|_| self.model.may_read(user, place))
    }

    /// The name of a user's consumer, or that of a new one.
    pub fn name_of(&self, user: User, place: Place, scope: Scope) -> Name {
        match (scope, self.model.rooms[&place].consumers.get(&(user, scope))) {
            (Scope::Filter, _) => Name::Filter(user),
            (Scope::Room, Some(known)) => known.name,
            (Scope::Room, None) => Name::Room(user, self.hand_overs),
        }
    }

    /// Creates a consumer, or puts an existing one again as a start script would, which must not move it.
    pub async fn put_consumer(&mut self, user: User, place: Place, scope: Scope, terms: Terms) -> Checked<bool> {
        let bus = self.bus(user);
        let known = match scope {
            Scope::Room => self.model.room(place).consumers.get(&(user, scope)).map(|consumer| consumer.terms),
            Scope::Filter => self.model.filters.get(&user).copied(),
        };
        let terms = known.unwrap_or(terms);
        let settings = settings_of(terms);
        let start = Some(if terms.from_latest { Start::Latest } else { Start::Earliest });
        let key = if terms.keyed { KEY_HEADER } else { "" };
        let name = self.name_of(user, place, scope).get();
        let put = async || match scope {
            Scope::Room if terms.keyed => bus
                .client()
                .change_ordered_consumer(place.subject(), &name, key, settings, start, false)
                .await
                .map(drop),
            Scope::Room => {
                api!(bus.change_consumer(place.subject(), name.as_str(), settings, start, false)).await.map(drop)
            }
            Scope::Filter => {
                let update = ConsumerUpdate::default().settings(settings).key(key).earliest(!terms.from_latest);
                let update = if terms.has_rate { update.rate(RATE) } else { update };
                bus.client().put_filter_consumer(&all_rooms(), &name, update).await
            }
        };
        let is_allowed = if scope == Scope::Room { self.model.may_read(user, place) } else { self.is_active(user) };
        if !self.attempt(place, is_allowed, put).await? || known.is_some() {
            return Ok(is_allowed);
        }

        if terms.has_rate && scope == Scope::Room {
            self.site.insist(async || bus.client().set_consumer_rate(place.subject(), &name, RATE).await).await?;
        }

        let mut places = vec![place];
        if scope == Scope::Filter {
            self.model.filters.insert(user, terms);
            places = self.model.places().into_iter().filter(|place| self.model.may_read(user, *place)).collect();
        }
        for place in places {
            let from = self.start_after_move(user, place, terms.from_latest).await?;
            let name = self.name_of(user, place, scope);
            self.model.room(place).consumers.insert((user, scope), Consumer { name, terms, from, is_paused: false });
        }
        Ok(true)
    }

    /// Restores a consumer that has done no job yet. One that exists must stay as it is.
    pub async fn restore_consumer(&mut self, user: User, place: Place, terms: Terms) -> Checked<bool> {
        if !self.model.may_read(user, place) {
            return Ok(false);
        }
        let admin = self.bus(User::Ada);
        let name = self.name_of(user, place, Scope::Room);
        let room = self.model.room(place);
        let saved = SavedConsumer {
            user: user.name().into(),
            name: name.get().to_string(),
            settings: Some(settings_of(terms)),
            key_header: if terms.keyed { KEY_HEADER.into() } else { String::new() },
            rate: terms.has_rate.then_some(RATE),
            ..SavedConsumer::default()
        };
        let is_held = self.site.insist(async || admin.client().hold_consumer(room.id, &saved, false).await).await?;
        ensure!(
            Kept,
            is_held != room.consumers.contains_key(&(user, Scope::Room)),
            "holding the consumer gives {is_held}"
        );

        self.site.insist(async || admin.client().restore_consumer(room.id, &saved).await).await?;
        // A work queue may have deleted finished jobs just before it got this consumer.
        self.audit(place).await?;
        let room = self.model.room(place);
        room.consumers.entry((user, Scope::Room)).or_insert(Consumer { name, terms, from: 0, is_paused: false });
        Ok(is_held)
    }

    /// Returns the first sequence of a consumer that was just moved. Only an admin's skip may delete jobs.
    async fn start_after_move(&mut self, user: User, place: Place, skips: bool) -> Checked<u64> {
        if skips && self.model.may_manage(user, place) {
            self.model.room(place).give_up_before(u64::MAX);
        }
        self.audit(place).await?;
        Ok(if skips { self.model.room(place).head + 1 } else { 0 })
    }

    /// Expects the jobs of a room to be delivered again.
    pub fn forget_finished(&mut self, user: User, place: Place, scope: Scope) {
        for number in self.model.room(place).messages.keys() {
            self.journal.lock().finished.remove(&(user, scope, *number));
        }
    }

    pub async fn remove_consumer(&mut self, user: User, place: Place, scope: Scope) -> Checked<bool> {
        if self.consumer(user, place, scope).is_none() {
            return Ok(false);
        }
        let bus = self.bus(user);
        let name = self.name_of(user, place, scope).get();
        let mut places = vec![place];
        if scope == Scope::Room {
            self.site.insist(async || bus.client().remove_consumer(place.subject(), &name).await).await?;
        } else {
            self.site.insist(async || bus.client().remove_filter_consumer(&all_rooms(), &name).await).await?;
            let left = self.site.insist(async || bus.client().filter_consumers().await).await?;
            ensure!(Counts, left.is_empty(), "a removed consumer is listed: {left:?}");
            self.model.filters.remove(&user);
            places = self.model.places();
        }

        for task in &mut self.program(user).tasks {
            task.may_end |= task.is_worker && task.scope == scope && task.covers(place);
        }
        for place in places {
            self.model.room(place).consumers.remove(&(user, scope));
            self.forget_finished(user, place, scope);
        }
        Ok(true)
    }

    pub fn start_worker(&mut self, user: User, place: Place, scope: Scope) -> bool {
        let Some(Consumer { name, .. }) = self.consumer(user, place, scope) else { return false };
        // A restore may give an inherited consumer back, and an admin's worker would then take another user's jobs.
        if matches!(name, Name::Room(creator, _) if creator != user) {
            return false;
        }
        let name = name.get();
        let bus = self.bus(user);
        let journal = self.journal.clone();
        let worker = api!(bus.worker(scope.rooms(place), name.as_str())).require_consumer().content_max(0);
        let worker = worker.parallel(self.random.between(1, 3) as usize);
        let work = async move { worker.run(|job| ready(handle(&journal, user, scope, &job))).await.map(drop) };
        self.program(user).spawn(Task::new(place, scope, true), work);
        true
    }

    pub async fn pull(&mut self, user: User, place: Place, abandons: bool) -> Checked<bool> {
        let Some(consumer) = self.consumer(user, place, Scope::Room) else { return Ok(false) };
        if self.random.below(3) == 0 {
            self.lower_ack_wait_during_job(user, place).await?;
        }

        let jobs = self
            .bus(user)
            .worker(place.name(), consumer.name.get().as_str())
            .require_consumer()
            .content_max(0)
            .jobs()?;
        let pull = async || {
            let fetched = jobs.fetch(3, Duration::ZERO).await?;
            let count = fetched.len();
            for job in fetched.into_iter().filter(|_| !abandons) {
                match handle(&self.journal, user, Scope::Room, &job) {
                    Ok(()) => job.ack().await?,
                    Err(_) if job.deliveries == 2 => job.retry_in(Duration::from_millis(700), "as planned").await?,
                    Err(_) => job.retry_later("as planned").await?,
                }
            }
            Ok(count)
        };
        let count = self.site.insist(pull).await?;
        ensure!(Counts, count <= if consumer.is_paused { 0 } else { 3 }, "{consumer:?} has delivered {count} jobs");
        Ok(true)
    }

    /// Holds a job while the consumer's ack wait is lowered, and checks that no other worker gets it. Then returns it.
    async fn lower_ack_wait_during_job(&self, user: User, place: Place) -> Checked {
        let bus = self.bus(user);
        let name = self.name_of(user, place, Scope::Room).get();
        let name = name.as_str();
        let set_ack_wait = async |ack_wait_ms| {
            let settings = ConsumerSettings { ack_wait_ms, ..ConsumerSettings::default() };
            self.site.insist(async || bus.change_consumer(place.subject(), name, settings, None, false).await).await
        };
        let jobs = bus.worker(place.name(), name).require_consumer().content_max(0).jobs()?;
        let began = now();

        set_ack_wait(LONG_ACK_WAIT_MS).await?;
        let held = self.site.insist(async || jobs.fetch(1, Duration::ZERO).await).await?;
        set_ack_wait(ACK_WAIT_MS).await?;
        let Some(sequence) = held.first().map(|job| job.message.sequence) else { return Ok(()) };
        sleep(LONG_JOB).await;

        let others = self.site.insist(async || jobs.fetch(6, Duration::ZERO).await).await?;
        let is_kept = others.iter().all(|job| job.message.sequence != sequence) || self.site.was_disturbed(began);
        ensure!(Kept, is_kept, "job {sequence} went to a second worker after the ack wait was lowered");

        // If this call fails, the jobs return after their ack wait.
        drop(jobs.settle(held.into_iter().chain(others).collect(), JobOutcome::Release).await);
        Ok(())
    }

    pub async fn steer(&mut self, user: User, place: Place, steering: Steering) -> Checked<bool> {
        let scope = Scope::Room;
        let Some(mut consumer) = self.consumer(user, place, scope) else { return Ok(false) };
        let bus = self.bus(user);
        let name = self.name_of(user, place, scope).get();
        match steering {
            Steering::Rewind => {
                self.forget_finished(user, place, scope);
                let rewind = async || bus.client().reset_consumer(place.subject(), &name, Start::Earliest).await;
                self.site.insist(rewind).await?;
                consumer.from = self.start_after_move(user, place, false).await?;
            }
            Steering::SkipAll => {
                let end = Sequence(self.model.room(place).head + 1);
                self.site.insist(async || bus.client().skip_consumer(place.subject(), &name, end).await).await?;
                self.model.room(place).consumers.remove(&(user, scope));
                consumer.from = self.start_after_move(user, place, true).await?;
            }
            Steering::Pause => {
                let admin = self.bus(User::Ada);
                let admin = api!(admin.with_consumers_of(user.handle()));
                self.site.insist(async || admin.client().pause_consumer(place.subject(), &name, true).await).await?;
                consumer.is_paused = true;
            }
            Steering::RetryDead | Steering::DiscardDead => {
                let letters = api!(bus.dead_letters(place.name(), name.as_str()))?;
                let dead = self.site.insist(async || letters.list().await).await?;
                let dead: Vec<_> = dead.iter().map(|letter| letter.sequence).collect();
                if steering == Steering::RetryDead {
                    self.site.insist(async || letters.retry(&dead).await).await?;
                } else {
                    self.site.insist(async || letters.discard(&dead).await).await?;
                    let stored = self.model.rooms[&place].stored();
                    let discarded =
                        dead.iter().filter_map(|sequence| Some((user, scope, stored.get(sequence)?.number)));
                    let mut journal = self.journal.lock();
                    journal.finished.extend(discarded.clone());
                    journal.ever_finished.extend(discarded);
                }
            }
        }
        self.model.room(place).consumers.insert((user, scope), consumer);
        Ok(true)
    }
}
