//! A deployed application that meets ordinary changes: its worker joins late, and an operator changes the room and the
//! consumer. Every acknowledged job has either run once, or is counted in the backlog.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::ready;
use parking_lot::Mutex;
use unibus_client::{Backlog, ConsumerSetup, Job, JobError, RoomSettings, internal};
use unibus_proto::subject::Subject;
use unibus_proto::v1::preview_deletion_request::Change;
use unibus_proto::v1::{ConsumerSettings, RoomPolicy, RoomRetention, RoomRole};

use super::jobs::DELETION_LAG;
use super::rooms::settings;
use crate::route::{Keeping, Protection, User};
use crate::site::sleep;
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::World;

const CONSUMER: &str = "late";
/// The number of random events, which is enough for jobs before and after each change.
const EVENT_COUNT: usize = 14;
/// Every job whose number is a multiple of this becomes a dead letter.
const DEAD_EVERY: u8 = 4;
/// A limit that a few jobs reach.
const LOW_LIMIT: u64 = 2;

/// A room of the admin, whose worker belongs to `user`. A job is known by its number.
struct Application {
    user: User,
    subject: Subject,
    is_queue: bool,
    is_member: bool,
    is_limited: bool,
    /// The number of acknowledged jobs.
    published: u8,
    /// The jobs that the room hides from the worker, until the admin shares the history.
    closed: BTreeSet<u8>,
    /// The jobs whose handlers have run, once for each run.
    ran: Mutex<Vec<u8>>,
}

impl Application {
    /// Checks that each acknowledged job is either finished or in the backlog.
    fn check_accounted(&self, backlog: &Backlog) -> Checked {
        let ran = self.ran.lock();
        let distinct: BTreeSet<_> = ran.iter().copied().collect();
        ensure!(Owned, distinct.len() == ran.len(), "jobs have run twice: {ran:?}");
        ensure!(Access, distinct.is_disjoint(&self.closed), "{ran:?} has some of the closed {:?}", self.closed);

        let dead = ran.iter().filter(|job| job.is_multiple_of(DEAD_EVERY)).count() as u64;
        let open = backlog.undelivered + backlog.running + backlog.waiting + backlog.set_aside;
        let is_accounted = backlog.dead == dead && open + ran.len() as u64 == u64::from(self.published);
        ensure!(Counts, is_accounted, "of {} jobs, {ran:?} have run, and the rest is {backlog:?}", self.published);
        Ok(())
    }
}

impl World {
    /// Publishes jobs, admits their worker, and changes settings, in a random order. In the end, all jobs have run.
    pub async fn ordinary_changes(&mut self, user: User, protection: Protection, is_queue: bool) -> Checked<bool> {
        if user == User::Ada || !self.is_active(user) || !self.come_to_rest().await? {
            return Ok(false);
        }
        let admin = self.bus(User::Ada);
        let keeping = if is_queue { Keeping::UntilDone } else { Keeping::Always };
        let subject = self.own_room(User::Ada, settings(protection, keeping).private(true)).await?;
        Box::pin(admin.ensure_consumer(subject.as_str(), CONSUMER, ConsumerSetup::default())).await?;
        let mut application = Application {
            user,
            subject,
            is_queue,
            is_member: false,
            is_limited: false,
            published: 0,
            closed: BTreeSet::new(),
            ran: Mutex::default(),
        };

        for _ in 0..EVENT_COUNT {
            match self.random.below(8) {
                0..3 => Box::pin(self.publish_job(&mut application, protection)).await?,
                3 => Box::pin(self.toggle_limit(&mut application)).await?,
                4 => Box::pin(self.change_worker_settings(&application)).await?,
                5 if application.is_member => Box::pin(self.open_history(&mut application)).await?,
                _ => Box::pin(self.deploy_worker(&mut application)).await?,
            }
            application.check_accounted(&Box::pin(admin.backlog(application.subject.as_str(), CONSUMER)).await?)?;
        }

        Box::pin(self.preview_purge(&application)).await?;
        Box::pin(self.deploy_worker(&mut application)).await?;
        Box::pin(self.open_history(&mut application)).await?;
        Box::pin(self.deploy_worker(&mut application)).await?;
        application.check_accounted(&Box::pin(admin.backlog(application.subject.as_str(), CONSUMER)).await?)?;
        let ran = application.ran.lock().clone();
        ensure!(Progress, ran.len() == usize::from(application.published), "only the jobs {ran:?} have run");
        self.remove_own_room(User::Ada, &application.subject).await?;
        Ok(true)
    }

    async fn publish_job(&self, application: &mut Application, protection: Protection) -> Checked {
        // The publisher of a full queue would wait for a worker.
        if application.is_limited && application.is_queue {
            return Ok(());
        }
        let job = application.published + 1;
        self.bus(User::Ada).publisher(application.subject.as_str()).await?.send(vec![job]).await?;
        application.published = job;
        if protection == Protection::Encrypted && !application.is_queue && !application.is_member {
            application.closed.insert(job);
        }
        Ok(())
    }

    /// Sets or removes a limit that deletes nothing: a low one for a work queue, and otherwise a long age.
    async fn toggle_limit(&self, application: &mut Application) -> Checked {
        let limit = match application.is_queue {
            true => RoomRetention { max_messages: LOW_LIMIT, ..RoomRetention::default() },
            false => RoomRetention { max_age_ms: 86_400_000, ..RoomRetention::default() },
        };
        application.is_limited = !application.is_limited;
        let retention = application.is_limited.then_some(limit);
        let change = |policy| RoomSettings::new(RoomPolicy { retention, ..policy }).until_acked(application.is_queue);
        self.ask(User::Ada, Wish::Keep(application.subject.to_string(), change(RoomPolicy::default())));

        let admin = self.bus(User::Ada);
        admin.client().update_room_with(&application.subject, |before| change(before.policy)).await?;
        sleep(DELETION_LAG).await;
        Ok(())
    }

    /// Checks that the question before a purge would count every job that has not run.
    async fn preview_purge(&self, application: &Application) -> Checked {
        let admin = self.bus(User::Ada);
        let room = self.room_id(&admin, application.subject.as_str()).await?;
        let preview = admin.client().preview_deletion(room, Change::BeforeSequence(u64::MAX)).await?;

        let published = u64::from(application.published);
        let unrun = published - application.ran.lock().len() as u64;
        let fewest = if application.is_queue { unrun } else { published };
        ensure!(Counts, (fewest..=published).contains(&preview.messages), "{preview:?} for {published} jobs");
        Ok(())
    }

    async fn change_worker_settings(&mut self, application: &Application) -> Checked {
        let terms = ConsumerSettings { unacked_max: self.random.between(1, 8) as u32, ..ConsumerSettings::default() };
        self.bus(User::Ada).change_consumer(&application.subject, CONSUMER, terms, None, false).await?;
        Ok(())
    }

    async fn open_history(&self, application: &mut Application) -> Checked {
        let user = application.user;
        self.ask(User::Ada, Wish::History(application.subject.to_string(), user.name()));
        self.bus(User::Ada).keys().share_all_history(&application.subject, &user.handle()).await?;
        application.closed.clear();
        Ok(())
    }

    /// Admits the worker's user if necessary, and runs a program that opens its room and consumer without any setting.
    async fn deploy_worker(&self, application: &mut Application) -> Checked {
        let user = application.user;
        let room = application.subject.as_str();
        if !application.is_member {
            let admin = self.bus(User::Ada);
            self.ask(User::Ada, Wish::Member(room.into(), user.name(), Some(RoomRole::Member)));
            admin.add_member(room, user.name(), RoomRole::Member).await?.history?;
            let name = CONSUMER.parse().expect("a name");
            admin.client().share_consumer(&application.subject, &name, &[user.handle()]).await?;
            application.is_member = true;
        }

        let bus = self.bus(user);
        bus.ensure_room(room, settings(Protection::Encrypted, Keeping::Always).policy).await?;
        let handler = |job: Job| {
            let number = job.message.body.first().copied().unwrap_or_default();
            application.ran.lock().push(number);
            ready(if number.is_multiple_of(DEAD_EVERY) { Err(JobError::dead_letter("as planned")) } else { Ok(()) })
        };
        internal::until_none_is_ready(bus.worker(room, CONSUMER)).run(handler).await?;
        sleep(Duration::from_millis(500)).await;
        Ok(())
    }
}
