//! Quotas, and the rights of the cluster's admin in the rooms of others.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{Either, join_all, select, try_join};
use unibus_client::{Error, ErrorCode, Message, PurgeBefore, Reason, RoomSettings, Start};
use unibus_proto::code::Outcome;
use unibus_proto::position::Sequence;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{ConsumerSettings, QuotaChange};

use super::rooms::settings;
use crate::route::{Keeping, Place, Protection, User};
use crate::site::{LOW_BYTES, now, report_free, sleep};
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::{Bus, World};

const QUEUE_BYTES: u64 = 4_000;
const JOB_BYTES: usize = 1_000;
/// Enough to fill the queue three times.
const JOBS: usize = 12;
/// The time in which all nodes of a healthy cluster learn of a quota, or of their free space.
const NOTICE: Duration = Duration::from_secs(3);

fn filter(text: &str) -> SubjectFilter {
    text.parse().expect("a filter")
}

impl World {
    pub async fn set_quota(&mut self, user: User, place: Place, free: Option<u64>) -> Checked<bool> {
        let admin = self.bus(User::Ada);
        let bus = self.bus(user);
        let size = self.site.insist(async || admin.room(place.name()).await).await?.size_bytes;
        let limit = free.map(|free| size.saturating_add(free).max(1));
        let change = QuotaChange::room(&filter(place.name()), limit.unwrap_or(0));
        if user != User::Ada {
            self.attempt(place, false, async || bus.client().set_quota(change.clone()).await).await?;
        }

        self.change_quota(change).await?;
        self.model.quotas.remove(&place);
        self.model.quotas.extend(limit.map(|limit| (place, limit)));
        self.check_quotas().await?;
        Ok(true)
    }

    async fn change_quota(&self, change: QuotaChange) -> Checked {
        let admin = self.bus(User::Ada);
        Ok(self.site.insist(async || admin.client().set_quota(change.clone()).await).await?)
    }

    pub async fn check_quotas(&self) -> Checked {
        let admin = self.bus(User::Ada);
        let quotas = self.site.insist(async || admin.client().quotas().await).await?;
        let found: Vec<_> = quotas.rooms.iter().map(|it| (it.filter.as_str(), it.size_bytes)).collect();
        let expected: Vec<_> = self.model.quotas.iter().map(|(place, limit)| (place.name(), *limit)).collect();
        ensure!(Kept, found == expected, "the quotas are {found:?}, expected {expected:?}");
        Ok(())
    }

    /// Checks that a room which has refused a message is above its quota, unless it has deleted entries since.
    pub async fn check_full(&mut self, place: Place, refusal: &Error) -> Checked {
        let admin = self.bus(User::Ada);
        let room = self.site.insist(async || admin.room(place.name()).await).await?;
        let known = self.model.room(place);
        // A work queue and the end of an upload also free space above the floor.
        let has_shrunk = room.floor > known.floor || known.keeping == Keeping::UntilDone;
        let is_full = self.model.quotas.get(&place).is_some_and(|limit| room.size_bytes > *limit || has_shrunk);
        ensure!(Progress, is_full, "a room of {} bytes has refused: {refusal}", room.size_bytes);
        self.audit(place).await
    }

    /// A subject that the model does not know.
    pub fn new_subject(&mut self) -> Subject {
        format!("own.{}", self.random.next_u64()).parse().expect("a subject")
    }

    /// Creates a room of one user under a new subject. The step removes it again.
    pub async fn own_room(&mut self, user: User, settings: RoomSettings) -> Checked<Subject> {
        let bus = self.bus(user);
        let subject = self.new_subject();
        self.ask(user, Wish::Create(subject.to_string(), settings));
        let create = async || bus.client().create_room_with(&subject, settings).await;
        match self.site.insist(create).await {
            Err(error) if error.code != ErrorCode::AlreadyExists => Err(error.into()),
            _ => Ok(subject),
        }
    }

    pub async fn remove_own_room(&self, user: User, subject: &Subject) -> Checked {
        let bus = self.bus(user);
        self.ask(user, Wish::Close(subject.to_string()));
        self.site.heal().await?;
        self.site.insist(async || bus.remove_room(subject.as_str()).await).await?;
        self.change_quota(QuotaChange::room(&filter(subject.as_str()), 0)).await
    }

    /// Checks that a bounded queue delivers all that it has acknowledged, in order, and nothing that it has refused.
    pub async fn bounded_queue(&mut self, user: User, protection: Protection) -> Checked<bool> {
        let lacks_disk = protection == Protection::ForwardSecret && !self.setting.disks.contains(&user);
        if !self.is_active(user) || lacks_disk || self.model.forbids_plaintext {
            return Ok(false);
        }
        let bus = self.bus(user);
        let began = now();
        let subject = self.own_room(user, settings(protection, Keeping::UntilDone).private(true)).await?;
        let name = subject.as_str();
        self.change_quota(QuotaChange::room(&filter(name), QUEUE_BYTES)).await?;
        sleep(NOTICE).await;
        let site = &self.site;
        let terms = ConsumerSettings { ack_wait_ms: 2_000, unacked_max: 1, ..ConsumerSettings::default() };
        site.insist(async || bus.change_consumer(&subject, "work", terms, Some(Start::Earliest), false).await).await?;
        let publisher = site.insist(async || bus.publisher(name).await).await?;

        let is_published = Cell::new(false);
        let publish = async {
            let jobs = (0..JOBS).map(|number| Message::new(vec![number as u8; JOB_BYTES]));
            let answers = join_all(publisher.submit(jobs.collect()).await?).await;
            is_published.set(true);
            Checked::Ok(answers)
        };
        let work = async {
            sleep(NOTICE).await;
            let waiting = site.insist(async || bus.room(name).await).await?.head;
            ensure!(Counts, waiting < JOBS as u64 || site.was_disturbed(began), "a full queue has taken all jobs");
            self.work_slowly(&bus, &subject, &is_published).await
        };
        let (answers, delivered) = try_join(Box::pin(publish), Box::pin(work)).await?;

        ensure!(Kept, delivered.is_sorted(), "the queue has the order {delivered:?}");
        for (number, answer) in (0..).zip(answers) {
            let count = delivered.iter().filter(|job| **job == number).count();
            let Err(error) = answer else {
                ensure!(Kept, count == 1, "job {number} was acknowledged, and the queue has delivered {delivered:?}");
                continue;
            };
            ensure!(Progress, site.was_disturbed(began), "a publisher has not waited: {error}");
            ensure!(Unchanged, count == 0 || error.outcome != Outcome::None, "job {number} was delivered: {error}");
        }
        self.remove_own_room(user, &subject).await?;
        Ok(true)
    }

    /// Works until all is published and the queue is empty. Returns the numbers of the jobs in the order of their sequences.
    async fn work_slowly(&self, bus: &Bus, subject: &Subject, is_published: &Cell<bool>) -> Checked<Vec<u8>> {
        let jobs = bus.worker(subject.as_str(), "work").jobs()?;
        let mut delivered = BTreeMap::new();
        loop {
            for job in self.site.insist(async || jobs.fetch(1, Duration::ZERO).await).await? {
                delivered.insert(job.message.sequence, job.message.body.first().copied().unwrap_or(u8::MAX));
                // A job whose acknowledgement fails comes again.
                drop(job.ack().await);
            }
            sleep(Duration::from_millis(200)).await;
            if is_published.get() && self.site.insist(async || bus.room(subject.as_str()).await).await?.size_bytes == 0
            {
                return Ok(delivered.into_values().collect());
            }
        }
    }

    /// Takes a user to both quotas, and has the admin free the full room.
    pub async fn reclaim(&mut self, user: User, fills_disks: bool) -> Checked<bool> {
        if user == User::Ada || !self.is_active(user) {
            return Ok(false);
        }
        let bus = self.bus(user);
        self.site.heal().await?;
        let has_disk = self.setting.disks.contains(&user);
        let protection = if has_disk { Protection::ForwardSecret } else { Protection::Encrypted };
        self.change_quota(QuotaChange::rooms_per_user(2)).await?;
        let private = settings(protection, Keeping::Always).private(true);
        let full = self.own_room(user, private).await?;
        let other = self.own_room(user, private).await?;
        self.ask(user, Wish::Create("own.third".into(), settings(Protection::Encrypted, Keeping::Always)));
        let third = self.site.insist(async || bus.create_room("own.third").await).await.map_err(|error| error.code);
        ensure!(Access, matches!(third, Err(ErrorCode::QuotaExceeded)), "a room above the quota gives {third:?}");
        self.change_quota(QuotaChange::rooms_per_user(0)).await?;

        // The event that has created the room fills it.
        self.change_quota(QuotaChange::room(&filter(full.as_str()), 1)).await?;
        sleep(NOTICE).await;
        let send = async |room: &Subject| Box::pin(bus.publisher(room.as_str()).await?.send("hello")).await;
        let beside = async {
            sleep(NOTICE).await;
            send(&other).await
        };
        let refusal = match select(Box::pin(send(&full)), Box::pin(beside)).await {
            Either::Right((stored, waiting)) => stored.map(|_| waiting)?.await.err(),
            Either::Left(_) => None,
        };
        let has_waited = refusal.as_ref().is_some_and(|error| error.has(Reason::RoomFull));
        ensure!(Progress, has_waited, "a full room must make only its own publisher wait, but gives {refusal:?}");

        let nodes = if fills_disks { self.site.cluster.ids() } else { Vec::new() };
        report_free(&self.site.cluster, &nodes, Some(LOW_BYTES));
        sleep(NOTICE).await;
        self.purge_as_operator(user, &full).await?;
        report_free(&self.site.cluster, &nodes, None);
        let sequence = Box::pin(send(&full)).await?.sequence;
        ensure!(Unchanged, sequence.0 == 1, "the first message after a refused one has sequence {sequence}");

        self.remove_own_room(user, &full).await?;
        self.remove_own_room(user, &other).await?;
        Ok(true)
    }

    async fn purge_as_operator(&self, owner: User, subject: &Subject) -> Checked {
        let bus = self.bus(owner);
        let admin = self.bus(User::Ada);
        let admin = admin.client();
        let size = bus.room(subject.as_str()).await?.size_bytes;
        let (listed, _) = admin.room_usage_page(None, 0, "").await?;
        let owned = listed.iter().filter(|it| it.admins == [owner.name()]).filter_map(|it| it.room.as_ref());
        let sizes: Vec<_> = owned.filter(|it| it.subject == subject.as_str()).map(|it| it.size_bytes).collect();
        ensure!(Counts, sizes == [size], "{subject} has {size} bytes, and the list is {listed:?}");
        ensure!(Access, bus.client().room_usage_page(None, 0, "").await.is_err(), "{owner:?} has listed all rooms");
        ensure!(Access, admin.members(subject).await.is_err(), "the admin has access to {subject}");

        let purged = admin.purge_room(subject, PurgeBefore::Sequence(Sequence(u64::MAX))).await?;
        ensure!(Counts, purged.size_bytes == 0, "a purge has left {purged:?}");
        let entry = admin.audit(0, 1_000).await?.entries.pop().unwrap_or_default();
        let is_audited = entry.verb == "room.purge" && entry.object.starts_with(subject.as_str());
        ensure!(Kept, is_audited, "after a purge, the audit log ends with {entry:?}");
        Ok(())
    }
}
