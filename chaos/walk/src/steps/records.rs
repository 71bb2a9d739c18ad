//! Records with ids and headers in an encrypted room. Nodes must compare what they cannot read, whoever publishes it and
//! with whichever keys. Each message must stand alone when it is repeated, erased, finished or too old.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use futures::future::{try_join, try_join_all};
use unibus_client::{Ack, Error, Item, Message, MessageId, PurgeBefore, Received, RoomPublisher, RoomSettings, Start};
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{ConsumerSettings, RoomRole, RunItem, Wipe};
use unibus_sim::records::{Record, fetch_singles, item_of, tell_lies};

use super::jobs::DELETION_LAG;
use super::rooms::settings;
use crate::model::{CANARY, KEY_HEADER};
use crate::route::{Cut, Keeping, Protection, User};
use crate::site::sleep;
use crate::verdict::{Broken, Checked, Rule, ensure};
use crate::witness::Wish;
use crate::world::{Bus, World};

const CONSUMER: &str = "ordered";
/// The number of random events, which is enough for repeats before and after a change.
const EVENT_COUNT: usize = 6;
/// The number of jobs in a record. It is odd, so that the last leaf has no partner.
const RECORD_JOBS: u64 = 5;
/// The random events publish jobs below this number, so that most of their records have both new jobs and repeats.
const REPEATED_JOBS: u64 = 15;
/// The first job of the record that is lied about, and then loses its middle to an erasure.
const ERASED_RECORD: u64 = REPEATED_JOBS;
/// The first job of the record that is cut.
const CUT_RECORD: u64 = ERASED_RECORD + RECORD_JOBS;
/// The position at which both records lose a job.
const MIDDLE: u64 = 2;
const KEY_COUNT: u64 = 2;
const WIPE_POLL_INTERVAL: Duration = Duration::from_millis(300);

/// A room of the admin, with a second member. A job is known by its number.
struct RecordRoom {
    subject: Subject,
    member: User,
    protection: Protection,
    /// The sequence of each job that the room has.
    jobs: BTreeMap<u64, u64>,
}

fn text_of(what: &str, number: u64) -> String {
    format!("{CANARY} {what} {number}")
}

fn message_of(job: u64) -> Message {
    Message::new(text_of("body", job)).header(KEY_HEADER, text_of("key", job % KEY_COUNT))
}

/// Returns whether a job becomes a dead letter. The neighbours of the middle of the cut record do, so a queue keeps them.
fn fails(job: u64) -> bool {
    job.abs_diff(CUT_RECORD + MIDDLE) == 1
}

async fn publish(bus: &Bus, subject: &Subject, jobs: &[u64]) -> Result<Vec<Ack>, Error> {
    publish_with(&Box::pin(bus.publisher(subject.as_str())).await?, jobs).await
}

async fn publish_with(publisher: &RoomPublisher, jobs: &[u64]) -> Result<Vec<Ack>, Error> {
    let messages = jobs.iter().map(|job| (MessageId::new(text_of("id", *job)).room_wide(), message_of(*job)));
    try_join_all(Box::pin(publisher.submit_with_ids(messages.collect())).await?).await
}

impl RecordRoom {
    /// Records the answers to jobs. Each job is stored once, and a repeat gets its first sequence.
    fn note(&mut self, mut answers: Vec<(u64, Ack)>) -> Checked {
        // The answers of two publishers are in no order.
        answers.sort_by_key(|(_, ack)| ack.duplicate);
        for (job, ack) in answers {
            let first = self.jobs.insert(job, ack.sequence.0);
            let is_right = first.map_or(!ack.duplicate, |first| ack.duplicate && ack.sequence.0 == first);
            ensure!(Counts, is_right, "job {job} got {ack:?}, and was known at {first:?}");
        }
        Ok(())
    }

    /// Returns the job that a decrypted message is, and checks its id, headers and body.
    fn job_of(&self, message: &Received) -> Checked<u64> {
        let job = self.jobs.iter().find(|(_, sequence)| **sequence == message.sequence.0).map(|(job, _)| *job);
        ensure!(Access, job.is_some(), "the room has no job at the sequence of {message:?}");
        let job = job.unwrap_or_default();
        let Message { headers, body } = message_of(job);
        let is_intact = message.id == Some(text_of("id", job)) && message.headers == headers && message.body == body;
        ensure!(Kept, is_intact, "job {job} is read as {message:?}");
        Ok(job)
    }

    fn sequences_of_record(&self, first_job: u64) -> Range<u64> {
        self.jobs[&first_job]..self.jobs[&first_job] + RECORD_JOBS
    }
}

impl World {
    /// Repeats jobs between changes of members, devices and keys, lies about a record, and then deletes within records.
    pub async fn records(&mut self, member: User, protection: Protection, cut: Cut) -> Checked<bool> {
        let has_disks = [User::Ada, member].iter().all(|user| self.setting.disks.contains(user));
        let is_possible = member != User::Ada && (has_disks || protection != Protection::ForwardSecret);
        if !is_possible || !self.is_active(member) || !self.come_to_rest().await? {
            return Ok(false);
        }
        let keeping = if cut == Cut::WorkQueue { Keeping::UntilDone } else { Keeping::Always };
        let subject = self.own_room(User::Ada, settings(protection, keeping).private(true)).await?;
        let mut room = RecordRoom { subject, member, protection, jobs: BTreeMap::new() };
        Box::pin(self.admit_publisher(&room)).await?;

        Box::pin(self.publish_at_once(&mut room)).await?;
        for _ in 0..EVENT_COUNT {
            Box::pin(self.change_publisher(&room)).await?;
            let user = if self.random.below(4) == 0 { User::Ada } else { member };
            let jobs = self.draw_jobs();
            let acks = publish(&self.bus(user), &room.subject, &jobs).await?;
            room.note(jobs.into_iter().zip(acks).collect())?;
        }
        Box::pin(self.publish_whole_records(&mut room)).await?;
        Box::pin(self.check_jobs(&room)).await?;

        Box::pin(self.erase_in_record(&mut room)).await?;
        Box::pin(self.cut_record(&mut room, cut)).await?;
        self.remove_own_room(User::Ada, &room.subject).await?;
        Ok(true)
    }

    fn draw_jobs(&mut self) -> Vec<u64> {
        let drawn: BTreeSet<_> = (0..RECORD_JOBS).map(|_| self.random.below(REPEATED_JOBS)).collect();
        drawn.into_iter().collect()
    }

    async fn admit_publisher(&self, room: &RecordRoom) -> Checked {
        let name = room.member.name();
        self.ask(User::Ada, Wish::Member(room.subject.to_string(), name, Some(RoomRole::Member)));
        self.bus(User::Ada).add_member(room.subject.as_str(), name, RoomRole::Member).await?.history?;
        Ok(())
    }

    /// Lets both members publish the room's first jobs at the same time, so that both try to make its naming key.
    async fn publish_at_once(&mut self, room: &mut RecordRoom) -> Checked {
        let jobs = self.draw_jobs();
        let [admin, member] = [User::Ada, room.member].map(|user| self.bus(user));
        let (one, other) =
            try_join(publish(&admin, &room.subject, &jobs), publish(&member, &room.subject, &jobs)).await?;
        room.note(jobs.iter().copied().cycle().zip(one.into_iter().chain(other)).collect())
    }

    /// Gives the member a new program, device, membership or user key, or changes nothing.
    async fn change_publisher(&mut self, room: &RecordRoom) -> Checked {
        let member = room.member;
        let must_rejoin = match self.random.below(8) {
            0 => self.restart(member).await.map(|_| false)?,
            1 => Box::pin(self.new_device(member)).await.map(|_| false)?,
            2 => Box::pin(self.rekey(member)).await?,
            3 => true,
            _ => false,
        };
        if must_rejoin {
            self.ask(User::Ada, Wish::Member(room.subject.to_string(), member.name(), None));
            Box::pin(self.bus(User::Ada).remove_member(room.subject.as_str(), member.name())).await?;
            Box::pin(self.admit_publisher(room)).await?;
        }
        Ok(())
    }

    /// Publishes the two records that are cut later, and lets nodes and the member lie about the first.
    async fn publish_whole_records(&self, room: &mut RecordRoom) -> Checked {
        let admin = self.bus(User::Ada);
        // One publisher keeps both records in one session.
        let publisher = Box::pin(admin.publisher(room.subject.as_str())).await?;
        let mut records = Vec::new();
        for first in [ERASED_RECORD, CUT_RECORD] {
            let jobs: Vec<_> = (first..first + RECORD_JOBS).collect();
            let acks = publish_with(&publisher, &jobs).await?;
            room.note(jobs.into_iter().zip(acks).collect())?;
            records.extend(Record::of(
                &fetch_singles(admin.client(), &room.subject, room.sequences_of_record(first)).await?,
            ));
        }
        // With letters, every message is a run of its own.
        if room.protection == Protection::ForwardSecret {
            return Ok(());
        }

        ensure!(Runs, records.len() == 2, "only {} of two batches are runs", records.len());
        let reader = self.site.container(User::Ada.name(), admin.identity().clone()).keys();
        let told = Box::pin(tell_lies(&reader, &self.bus(room.member).keys(), &records[0], &records[1])).await;
        told.map(drop).map_err(|error| Broken { rule: Rule::Runs, what: error.to_string() })
    }

    /// Checks that the admin reads exactly the room's jobs.
    async fn check_jobs(&self, room: &RecordRoom) -> Checked {
        let mut items = self.bus(User::Ada).subscribe(room.subject.as_str()).from_earliest().until_end().await?;
        let mut found = BTreeSet::new();
        while let Some(item) = items.next_item().await {
            if let (Item::Message(message), refusal) = item? {
                ensure!(Access, refusal.is_none(), "{refusal:?} for {message:?}");
                found.insert(room.job_of(&message)?);
            }
        }
        ensure!(Kept, found.iter().eq(room.jobs.keys()), "the room has the jobs {found:?}, expected {:?}", room.jobs);
        Ok(())
    }

    /// Returns what nodes have of the middle of a record.
    async fn middle_item(&self, room: &RecordRoom, first_job: u64) -> Checked<RunItem> {
        let singles =
            fetch_singles(self.bus(User::Ada).client(), &room.subject, room.sequences_of_record(first_job)).await?;
        ensure!(Kept, singles.len() as u64 == RECORD_JOBS, "a record has only {singles:?}");
        Ok(item_of(&singles[MIDDLE as usize]))
    }

    async fn erase_in_record(&self, room: &mut RecordRoom) -> Checked {
        let admin = self.bus(User::Ada);
        let item = self.middle_item(room, ERASED_RECORD).await?;
        let job = ERASED_RECORD + MIDDLE;
        let sequence = room.jobs[&job];
        let wipe = admin.client().erase_message(&room.subject, Sequence(sequence)).await?;

        // The id outlives its message.
        let repeat = publish(&admin, &room.subject, &[job]).await?;
        room.note(vec![(job, repeat[0])])?;
        room.jobs.remove(&job);
        self.check_jobs(room).await?;
        self.check_wiped(wipe, &item).await?;
        self.check_jobs(room).await
    }

    /// Works on all jobs, and has the room delete the middle of the last record, but not all that follows.
    async fn cut_record(&self, room: &mut RecordRoom, cut: Cut) -> Checked {
        let admin = self.bus(User::Ada);
        let item = self.middle_item(room, CUT_RECORD).await?;
        let first_kept = room.jobs[&(CUT_RECORD + MIDDLE + 1)];
        Box::pin(self.work_in_order(room)).await?;
        self.check_no_disk_has("an id, a header or a reason", CANARY.as_bytes(), Rule::Secret)?;

        match cut {
            Cut::Purge => {
                drop(admin.client().purge_room(&room.subject, PurgeBefore::Sequence(Sequence(first_kept))).await?)
            }
            Cut::Retention => {
                // The change of the policy is an entry too.
                let kept = admin.room(room.subject.as_str()).await?.head + 2 - first_kept;
                let wanted = RoomSettings::new(settings(room.protection, Keeping::Entries(kept)).policy);
                self.ask(User::Ada, Wish::Keep(room.subject.to_string(), wanted));
                admin.client().update_room_with(&room.subject, |_| wanted).await?;
            }
            Cut::WorkQueue => {}
        }
        sleep(DELETION_LAG).await;
        room.jobs.retain(|job, sequence| if cut == Cut::WorkQueue { fails(*job) } else { *sequence >= first_kept });

        self.check_jobs(room).await?;
        self.check_wiped(admin.client().begin_wipe(&room.subject).await?, &item).await?;
        self.check_jobs(room).await
    }

    /// Checks that a consumer hands out only the first open job of each key, and that dead letters have their reasons.
    async fn work_in_order(&self, room: &RecordRoom) -> Checked {
        let admin = self.bus(User::Ada);
        let name = CONSUMER.parse().expect("a name");
        let terms = ConsumerSettings::default();
        admin
            .client()
            .change_ordered_consumer(&room.subject, &name, KEY_HEADER, terms, Some(Start::Earliest), false)
            .await?;
        let source = admin.worker(room.subject.as_str(), CONSUMER).require_consumer().jobs()?;

        let mut open: BTreeMap<u64, u64> = room.jobs.iter().map(|(job, sequence)| (*sequence, *job)).collect();
        while !open.is_empty() {
            let fetched = source.fetch(RECORD_JOBS as u32, DELETION_LAG).await?;
            ensure!(Progress, !fetched.is_empty(), "the jobs {open:?} are not delivered");
            let before = open.clone();
            for leased in fetched {
                let job = room.job_of(&leased.message)?;
                let first = before.values().find(|other| *other % KEY_COUNT == job % KEY_COUNT);
                ensure!(Owned, first == Some(&job), "job {job} is delivered while {first:?} of its key is open");
                open.remove(&leased.message.sequence.0);
                if fails(job) { leased.dead_letter(&text_of("reason", job)).await? } else { leased.ack().await? }
            }
        }

        let letters = admin.dead_letters(room.subject.as_str(), CONSUMER)?.list().await?;
        let found: Vec<_> = letters.into_iter().map(|letter| (letter.sequence, letter.reason)).collect();
        let failed = room.jobs.iter().filter(|(job, _)| fails(**job));
        let expected: Vec<_> = failed.map(|(job, sequence)| (*sequence, text_of("reason", *job))).collect();
        ensure!(Kept, found == expected, "the dead letters are {found:?}, expected {expected:?}");
        Ok(())
    }

    /// Waits for a wipe, and checks that no disk has anything that would confirm a guess of a deleted message.
    async fn check_wiped(&self, wipe: Wipe, deleted: &RunItem) -> Checked {
        let admin = self.bus(User::Ada);
        loop {
            let state = admin.client().wipe_state(wipe).await?;
            if state.busy.is_empty() && state.unreachable.is_empty() {
                break;
            }
            sleep(WIPE_POLL_INTERVAL).await;
        }
        self.check_no_disk_has("the salt of a deleted message", &deleted.salt, Rule::Runs)?;
        self.check_no_disk_has("the ciphertext of a deleted message", &deleted.ciphertext, Rule::Runs)
    }

    fn check_no_disk_has(&self, what: &str, bytes: &[u8], rule: Rule) -> Checked {
        let cluster = &self.site.cluster;
        for node in cluster.ids() {
            if let Some(file) = cluster.disk(node).and_then(|disk| disk.files_with(bytes).pop()) {
                return Err(Broken { rule, what: format!("{file} of n{node} has {what}") });
            }
        }
        Ok(())
    }
}
