//! Consumers on which several users work.

use std::sync::Arc;
use std::time::Duration;

use futures::future::ready;
use parking_lot::Mutex;
use unibus_client::{ConsumerSetup, ConsumerUpdate, ErrorCode, Job, JobError, Message};
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{ConsumerSettings, RoomRole};
use unibus_sim_node::sim::runtime::Handle;

use super::rooms::settings;
use crate::route::{Fault, Keeping, Protection, Scope, User};
use crate::site::{now, sleep};
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::World;

const CONSUMER: &str = "shared";
const JOBS: u8 = 8;
const SETTINGS: ConsumerSettings =
    ConsumerSettings { ack_wait_ms: 4_000, unacked_max: 4, deliveries_max: 0, retry_ms: 0 };
const PAUSE: Duration = Duration::from_millis(500);

impl World {
    /// Has `creator` create a consumer and hang with a batch, while `colleague` works under the same name. Each job must
    /// run, and only once unless a fault intervenes, also if the creator leaves the room.
    pub async fn shared_queue(&mut self, creator: User, colleague: User, scope: Scope) -> Checked<bool> {
        if !self.is_active(creator) || !self.is_active(colleague) {
            return Ok(false);
        }
        self.site.await_calm().await?;
        let admin = self.bus(User::Ada);
        let subject = self.queue_with_members([creator, colleague]).await?;
        let room = subject.as_str();
        let rooms = match (scope, room.split_once('.')) {
            (Scope::Filter, Some((_, rest))) => format!("*.{rest}"),
            _ => room.into(),
        };
        let filter: SubjectFilter = rooms.parse().expect("a filter");
        Box::pin(self.share_name(&filter, creator, colleague)).await?;

        let hung = self.bus(creator).worker(&rooms, CONSUMER).jobs()?;
        let held = Box::pin(hung.fetch(JOBS.into(), Duration::from_secs(5))).await?;
        ensure!(Owned, (1..=2).contains(&held.len()), "one batch has {} of 4 jobs that may be out", held.len());
        let began = now();
        let ran = Arc::new(Mutex::new(Vec::new()));
        let workers = Handle::current().open_domain("sharing workers");
        let start_worker = |world: &Self, user| {
            let worker = world.bus(user).worker(&rooms, CONSUMER).parallel(3);
            let ran = ran.clone();
            let handler = move |job: Job| {
                ran.lock().extend(job.message.body.first().copied());
                ready(Ok::<_, JobError>(()))
            };
            drop(Handle::current().spawn_in(workers, async move { drop(Box::pin(worker.run(handler)).await) }));
        };
        start_worker(self, colleague);
        while ran.lock().len() + held.len() < JOBS.into() {
            sleep(PAUSE).await;
        }

        drop((held, hung));
        if creator != User::Ada && self.random.below(2) == 0 {
            self.ask(User::Ada, Wish::Member(room.into(), creator.name(), None));
            Box::pin(admin.remove_member(room, creator.name())).await?;
        } else {
            start_worker(self, creator);
        }
        if self.random.below(2) == 0 {
            let endpoint = self.programs[&colleague].endpoint;
            self.site.inflict(Fault::Kill, self.random.below(3) as usize, endpoint, Duration::ZERO, 10 * PAUSE);
            self.site.heal().await?;
        }
        while self.site.insist(async || admin.room(room).await).await?.size_bytes > 0 {
            sleep(PAUSE).await;
        }
        Handle::current().kill(workers);

        let list = async || admin.client().list_consumers(Some((&subject).into()), true).await;
        let listed = self.site.insist(list).await?.consumers;
        ensure!(Counts, listed.len() == 1, "one name has these queues: {listed:?}");
        let name = CONSUMER.parse().expect("a name");
        self.site.insist(async || admin.client().remove_filter_consumer(&filter, &name).await).await?;
        self.remove_own_room(User::Ada, &subject).await?;

        let mut ran = ran.lock().clone();
        ran.sort_unstable();
        if self.site.was_disturbed(began) {
            ran.dedup();
        }
        ensure!(Kept, ran == Vec::from_iter(0..JOBS), "the queue is empty after the jobs {ran:?}");
        Ok(true)
    }

    /// Has the admin create a work queue with these members, and fill it.
    async fn queue_with_members(&mut self, members: [User; 2]) -> Checked<Subject> {
        let admin = self.bus(User::Ada);
        let subject =
            self.own_room(User::Ada, settings(Protection::Encrypted, Keeping::UntilDone).private(true)).await?;
        let room = subject.as_str();
        for member in members.into_iter().filter(|member| *member != User::Ada) {
            self.ask(User::Ada, Wish::Member(room.into(), member.name(), Some(RoomRole::Member)));
            Box::pin(admin.ensure_member(room, member.name(), RoomRole::Member)).await?.history?;
        }
        let publisher = Box::pin(admin.publisher(room)).await?;
        for job in 0..JOBS {
            Box::pin(publisher.send(Message::new(vec![job]))).await?;
        }
        Ok(subject)
    }

    /// Has both users ensure the consumer. Unless the second is the admin, that is refused until the admin shares it.
    async fn share_name(&self, rooms: &SubjectFilter, creator: User, colleague: User) -> Checked {
        let ensure = async |user| {
            let setup = ConsumerSetup::default().settings(SETTINGS);
            Box::pin(self.bus(user).ensure_consumer(rooms.as_str(), CONSUMER, setup)).await
        };
        ensure(creator).await?;
        if colleague != User::Ada {
            let refused = ensure(colleague).await.map_err(|error| error.code);
            ensure!(Access, refused == Err(ErrorCode::Forbidden), "another user's name gives {refused:?}");

            let admin = self.bus(User::Ada);
            let name = CONSUMER.parse().expect("a name");
            let users = [colleague.handle()];
            match rooms.as_subject() {
                Some(room) => drop(Box::pin(admin.client().share_consumer(&room, &name, &users)).await?),
                None => {
                    let update = ConsumerUpdate::default().share_with(&users);
                    Box::pin(admin.client().update_filter_consumer(rooms, &name, update)).await?;
                }
            }
        }
        Ok(ensure(colleague).await?)
    }
}
