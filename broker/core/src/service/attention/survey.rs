//! Scans all rooms and users in the local replicas, a page at a time, for problems to list under "Needs attention".

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::yield_now;
use unibus_proto::id::{DeviceId, GroupId, Handle, RoomId};
use unibus_proto::limits::MISSED_REPORTED_FOR;
use unibus_proto::row::RoomRow;
use unibus_proto::v1::{Consumer, Quotas, RoomRole, StateEntry, UserStatus};
use unibus_raft_store::env::{Env, timeout};

use super::{Finding, FindingKind, LISTED_PER_KIND_MAX, Visibility, format_count, format_rough_duration};
use crate::service::rooms::consumers::ConsumerBacklog;
use crate::service::rooms::workers::{WorkerIndex, consumer_owner_and_sharers};
use crate::service::{Outcome, Service};

/// Number of rooms or users that a survey examines before it yields to other tasks.
const SCAN_BATCH_SIZE: usize = 32;
/// Maximum number of problems of one kind that a scan of the rooms and users keeps. Further problems are only counted.
const FINDINGS_PER_KIND_MAX: u64 = 1_000;
/// The result of a scan for problems is cached for one second per this many scanned objects, so that scans take only a
/// few percent of one core.
const SCANNED_OBJECTS_PER_CACHE_SECOND: u64 = 1_000;
/// A consumer without a worker is reported once its oldest job has waited this long, which allows for a worker's
/// restart.
const NO_WORKER_WARNING_MS: u64 = 60_000;
/// A room appears under "Needs attention" once it uses this percentage of its quota.
const QUOTA_WARNING_PERCENT: u64 = 90;
/// Timeout for reading a job's timestamp from a segment file. The read can block while that file is being repaired.
const READ_TIMEOUT: Duration = Duration::from_millis(200);

/// The result of one scan of all rooms and users for problems that need attention.
#[derive(Default)]
pub(super) struct Survey {
    /// The time since boot at which this scan of the rooms and users began.
    pub began_at: Duration,
    /// The problems found. Findings of the same kind are ordered by their room or user.
    pub findings: Vec<Finding>,
    counts_by_kind: BTreeMap<FindingKind, u64>,
    examined_objects: u64,
}

impl Survey {
    /// Returns the time since boot until which requests reuse this survey instead of starting a new one.
    pub fn cached_until(&self) -> Duration {
        self.began_at + Duration::from_secs(self.examined_objects / SCANNED_OBJECTS_PER_CACHE_SECOND)
    }

    /// Returns the number of findings of `kind` that were counted but not kept, because there were too many.
    pub fn omitted_count(&self, kind: FindingKind) -> u64 {
        self.counts_by_kind.get(&kind).map_or(0, |total| total.saturating_sub(FINDINGS_PER_KIND_MAX))
    }

    fn add(&mut self, findings: impl IntoIterator<Item = Finding>) {
        for finding in findings {
            let total = self.counts_by_kind.entry(finding.kind).or_default();
            *total += 1;
            self.findings.extend((*total <= FINDINGS_PER_KIND_MAX).then_some(finding));
        }
    }
}

/// A room that a survey is examining.
struct SurveyedRoom {
    id: RoomId,
    shard: GroupId,
    row: RoomRow,
}

impl SurveyedRoom {
    fn finding(&self, kind: FindingKind, problem: String, remedy: String) -> Finding {
        Finding { kind, audience: Visibility::Readers(self.id), object: self.row.subject.clone(), problem, remedy }
    }

    fn consumer_finding(&self, consumer: &Consumer, kind: FindingKind, predicate: &str, remedy: String) -> Finding {
        let problem = format!("consumer {} of {} in {} {predicate}", consumer.name, consumer.user, self.row.subject);
        Finding {
            audience: Visibility::Consumer(self.id, consumer_owner_and_sharers(consumer)),
            ..self.finding(kind, problem, remedy)
        }
    }

    fn near_quota_finding(&self, quotas: &Quotas) -> Option<Finding> {
        let subject = &self.row.subject;
        let percent = self.row.size_bytes.saturating_mul(100) / quotas.limit(subject, self.row.policy)?.max(1);
        (percent >= QUOTA_WARNING_PERCENT).then(|| {
            let problem = format!("room {subject} uses {percent}% of its quota, above which it takes no messages");
            let free = match self.row.until_acked {
                true => "finish its jobs and dead letters",
                false => "purge the room or lower its retention",
            };
            let raise = format!("`unibusctl policy quota {subject} --room-bytes SIZE`");
            self.finding(FindingKind::Quota, problem, format!("{free}, or have an admin of the cluster run {raise}"))
        })
    }

    fn full_queue_finding(&self, jobs: u64) -> Finding {
        let subject = &self.row.subject;
        let problem = format!("work queue {subject} has reached its limit with {jobs} jobs, so its publishers wait");
        let remedy =
            format!("finish its jobs and dead letters, or raise the limit with `unibusctl room update {subject}`");
        self.finding(FindingKind::Quota, problem, remedy)
    }

    fn no_admin_finding(&self) -> Finding {
        let subject = &self.row.subject;
        let problem = format!("room {subject} has no working admin: each one is revoked or has another key");
        let remedy = format!(
            "an admin of the cluster can bring a revoked one back with `unibusctl user reinstate USER` (but never a \
             replaced root that may have leaked), or delete the room with `unibusctl room remove {subject} --force`"
        );
        self.finding(FindingKind::NoAdmin, problem, remedy)
    }

    fn dead_letters_finding(&self, consumer: &Consumer) -> Option<Finding> {
        (consumer.dead > 0).then(|| {
            let predicate = format!("has {}", format_count(consumer.dead.into(), "dead letter"));
            let remedy = format!(
                "`unibusctl consumer dead list {} {}` shows the reasons; then use `consumer dead retry` or `consumer dead \
                 drop`",
                self.row.subject, consumer.name
            );
            self.consumer_finding(consumer, FindingKind::Dead, &predicate, remedy)
        })
    }

    /// Reports the jobs that a consumer has set aside. `since` is the sequence at which its user joined the room.
    fn set_aside_finding(&self, consumer: &Consumer, since: Option<u64>) -> Finding {
        let Consumer { user, name, .. } = consumer;
        let subject = &self.row.subject;
        let jobs = format_count(consumer.set_aside, "job");
        let predicate = format!("has set aside {jobs} from outside the membership, which its workers cannot decrypt");
        let before = since.map_or("SEQUENCE".into(), |since| since.to_string());
        let skip = format!("`unibusctl consumer skip {subject} {name} --before {before}`");
        let remedy = match self.row.keyrings {
            true => format!(
                "an admin of the room runs `unibusctl room member share {subject} {user} --all-history`, and they are \
                 delivered; if nobody needs them, {skip}"
            ),
            false => format!("the room is forward-secret, so have the jobs published again, and then run {skip}"),
        };
        self.consumer_finding(consumer, FindingKind::SetAside, &predicate, remedy)
    }

    /// Reports that a shared consumer's jobs wait for a user who was a member earlier than the users of its workers.
    fn declined_jobs_finding(&self, consumer: &Consumer) -> Finding {
        let predicate = "has jobs from before the membership of its workers, which they cannot decrypt";
        let remedy = format!(
            "start a worker as an earlier member, or an admin of the room runs `unibusctl room member share {} USER \
             --all-history` for the user of the workers",
            self.row.subject
        );
        self.consumer_finding(consumer, FindingKind::SetAside, predicate, remedy)
    }

    fn missed_jobs_finding(&self, consumer: &Consumer, now_ms: u64) -> Option<Finding> {
        let age_ms = now_ms.saturating_sub(consumer.missed_ms);
        (consumer.missed_ms > 0 && Duration::from_millis(age_ms) < MISSED_REPORTED_FOR).then(|| {
            let jobs = format_count(consumer.missed, "job");
            let predicate =
                format!("has missed {jobs}; retention deleted the last one {} ago", format_rough_duration(age_ms));
            let remedy = format!(
                "send the jobs again, and add workers or raise the retention that `unibusctl room info {}` shows; this \
                 item stays for a day",
                self.row.subject
            );
            self.consumer_finding(consumer, FindingKind::Missed, &predicate, remedy)
        })
    }
}

impl<E: Env> Service<E> {
    /// Scans all rooms and users for problems that need attention. Fails if the node stops meanwhile.
    pub(super) async fn run_survey(&self) -> Outcome<Survey> {
        let mut survey = Survey { began_at: self.shards().since_boot(), ..Survey::default() };
        self.survey_rooms(&mut survey).await?;
        self.survey_users(&mut survey).await;
        Ok(survey)
    }

    async fn survey_rooms(&self, survey: &mut Survey) -> Outcome<()> {
        let meta = self.shards().meta();
        let quotas = meta.view(|machine| machine.quotas());
        let census = self.collect_workers(None).await;
        let mut after = None;
        loop {
            self.check_running()?;
            let page = meta.view(|machine| machine.directory_page(after.as_ref(), SCAN_BATCH_SIZE));
            if page.is_empty() {
                return Ok(());
            }
            for (subject, id) in page {
                after = Some(subject);
                let Some(entry) = meta.view(|machine| machine.directory(id)) else { continue };
                let shard = GroupId(entry.shard);
                let row = self.shards().group(shard)?.view(|machine| machine.room(id));
                if let Some(row) = row.filter(|row| row.closed_ms == 0) {
                    self.survey_room(&SurveyedRoom { id, shard, row }, &quotas, census.as_ref(), survey).await?;
                }
            }
            yield_now().await;
        }
    }

    async fn survey_room(
        &self,
        room: &SurveyedRoom,
        quotas: &Quotas,
        census: Option<&WorkerIndex>,
        survey: &mut Survey,
    ) -> Outcome<()> {
        let replica = self.shards().group(room.shard)?;
        let admins = replica.view(|machine| machine.working_admins(room.id));
        let schedules = replica.view(|machine| machine.schedules(room.id));
        let consumers = replica.view(|machine| machine.consumers_of_all(room.id));
        survey.examined_objects += u64::from(room.row.members) + (schedules.len() + consumers.len()) as u64;

        let fill = replica.view(|machine| machine.queue_fill(room.id)).filter(|fill| fill.is_full());
        survey.add(room.near_quota_finding(quotas).or_else(|| Some(room.full_queue_finding(fill?.jobs))));
        // The members of a room for an agent's answers never change: after a new key, the answers move to another room.
        let is_for_answers = room.row.subject.strip_prefix("agent.").is_some_and(|rest| rest.contains(".to."));
        survey.add((admins.is_empty() && !is_for_answers).then(|| room.no_admin_finding()));
        if !admins.is_empty() && admins.len() < room.row.admins as usize && !is_for_answers {
            survey.add(self.ended_admin_finding(room, &admins)?);
        }
        survey.add(self.stopped_schedule_findings(room, &schedules, quotas)?);
        if room.row.until_acked && consumers.is_empty() {
            survey.add(self.no_consumer_finding(room).await);
        }
        for consumer in consumers {
            survey.add(room.dead_letters_finding(&consumer));
            survey.add(self.closed_jobs_finding(room, &consumer)?);
            survey.add(room.missed_jobs_finding(&consumer, self.shards().log_time_now(room.shard)));
            survey.add(self.no_worker_finding(room, consumer, census).await);
        }
        Ok(())
    }

    /// Reports a work queue without consumers whose oldest job has waited too long.
    async fn no_consumer_finding(&self, room: &SurveyedRoom) -> Option<Finding> {
        // Any stored entry may be a job.
        let undelivered = room.row.next_sequence.saturating_sub(room.row.floor);
        let mut all =
            ConsumerBacklog::of(room.shard, room.id, &room.row, Consumer { undelivered, ..Consumer::default() });
        let oldest_ms = timeout::<E, _>(READ_TIMEOUT, self.oldest_unfinished_job_ms(&mut all)).await?.ok()??;
        let waited_ms = self.shards().log_time_now(room.shard).saturating_sub(oldest_ms);
        (waited_ms >= NO_WORKER_WARNING_MS).then(|| {
            let subject = &room.row.subject;
            let waited = format_rough_duration(waited_ms);
            let problem = format!("work queue {subject} has jobs and no consumer; the oldest has waited {waited}");
            let purge = format!("`unibusctl room purge {subject} --before latest`");
            let remedy = format!("start a worker; if nobody needs the jobs, an admin of the room runs {purge}");
            room.finding(FindingKind::NoWorker, problem, remedy)
        })
    }

    /// Reports the jobs of a consumer that its workers cannot decrypt, because they are from outside the membership.
    fn closed_jobs_finding(&self, room: &SurveyedRoom, consumer: &Consumer) -> Outcome<Option<Finding>> {
        let replica = self.shards().group(room.shard)?;
        let Ok(user) = consumer.user.parse::<Handle>() else { return Ok(None) };
        let Ok(name) = consumer.name.parse() else { return Ok(None) };
        if consumer.set_aside > 0 {
            let member = replica.view(|machine| machine.member(room.id, &user));
            return Ok(Some(room.set_aside_finding(consumer, member.map(|member| member.since_sequence))));
        }
        let has_declined = consumer.waiting > 0
            && !consumer.shared_with.is_empty()
            && replica.view(|machine| machine.has_declined(room.id, (&user, &name), consumer.acked_to));
        Ok(has_declined.then(|| room.declined_jobs_finding(consumer)))
    }

    /// Reports an admin of an encrypted or signed room who is revoked or has a new key. Members' devices accept that
    /// key's changes for as long as the roster names it.
    fn ended_admin_finding(&self, room: &SurveyedRoom, working: &[Handle]) -> Outcome<Option<Finding>> {
        let members = self.shards().group(room.shard)?.view(|machine| machine.members(room.id, None, usize::MAX));
        let is_protected = room.row.policy.is_some_and(|policy| policy.encrypt || policy.sign);
        let is_admin = |member| unibus_machine::effective_role(member) == Some(RoomRole::Admin);
        let ended = members.iter().find(|(user, member)| is_admin(member) && !working.contains(user));
        let Some((user, _)) = ended.filter(|_| is_protected) else { return Ok(None) };

        let subject = &room.row.subject;
        let about = self.shards().meta().view(|machine| machine.user(user));
        let (condition, command) = match about.is_some_and(|about| about.status() == UserStatus::Revoked) {
            true => ("who is revoked", format!("room member remove {subject} {user}")),
            false => ("under a replaced key", format!("user readmit {user} --key {user}.pub")),
        };
        let problem = format!("room {subject} still has the admin {user}, {condition}");
        let remedy = format!("{} runs `unibusctl {command}`", working[0]);
        Ok(Some(room.finding(FindingKind::NoAdmin, problem, remedy)))
    }

    /// Reports a room's schedules that are suspended, or will be suspended when they are due. Returns one finding per
    /// reason for suspension.
    fn stopped_schedule_findings(
        &self,
        room: &SurveyedRoom,
        schedules: &[StateEntry],
        quotas: &Quotas,
    ) -> Outcome<Vec<Finding>> {
        let authors: BTreeSet<_> = schedules.iter().map(|entry| (&entry.user, &entry.device_id)).collect();
        let mut revoked: Vec<Bytes> = Vec::new();
        for (user, device) in authors {
            let Ok(user) = user.parse() else { continue };
            let Ok(id) = DeviceId::from_bytes(device) else { continue };
            revoked.extend((!self.shards().may_fire_schedules(&user, id)?).then(|| device.clone()));
        }

        let replica = self.shards().group(room.shard)?;
        let mut by_reason = BTreeMap::<String, Vec<&str>>::new();
        for entry in schedules {
            if let Some(reason) = replica.view(|machine| machine.suspension(room.id, entry, quotas, &revoked)) {
                by_reason.entry(reason).or_default().push(&entry.name);
            }
        }

        let subject = &room.row.subject;
        let first = if room.near_quota_finding(quotas).is_some() { "once the room has space, " } else { "" };
        let describe = |(reason, names): (String, Vec<&str>)| {
            let name = names[0];
            let problem = match names.len() - 1 {
                0 => format!("schedule {name:?} in {subject} is suspended: {reason}"),
                others => format!("schedule {name:?} and {others} more in {subject} are suspended: {reason}"),
            };
            let remedy = format!(
                "{first}a member of the room checks `unibusctl schedule list {subject} --bodies`, and runs \
                 `unibusctl schedule resume {subject} {}`",
                shell_arguments(&names)
            );
            room.finding(FindingKind::Schedule, problem, remedy)
        };
        Ok(by_reason.into_iter().map(describe).collect())
    }

    async fn no_worker_finding(
        &self,
        room: &SurveyedRoom,
        consumer: Consumer,
        census: Option<&WorkerIndex>,
    ) -> Option<Finding> {
        let jobs = consumer.undelivered + u64::from(consumer.unacked);
        if jobs == 0 || consumer.paused {
            return None;
        }
        let mut todo = ConsumerBacklog::of(room.shard, room.id, &room.row, consumer);
        self.count_workers(&mut todo, census);
        if todo.consumer.workers != Some(0) {
            return None;
        }
        let oldest_ms = timeout::<E, _>(READ_TIMEOUT, self.oldest_unfinished_job_ms(&mut todo)).await?.ok()??;
        let waited_ms = self.shards().log_time_now(room.shard).saturating_sub(oldest_ms);

        let Consumer { subject, user, name, owner_lacks_access, .. } = &todo.consumer;
        let (cause, action) = match owner_lacks_access {
            true => (
                format!("{user} may no longer read the room"),
                format!(
                    "give {user} access again, or pass the work on with `unibusctl user hand-over {user} --to USER`"
                ),
            ),
            false if waited_ms < NO_WORKER_WARNING_MS => return None,
            false => (
                format!("the oldest has waited {}", format_rough_duration(waited_ms)),
                format!("start a worker as {user}"),
            ),
        };
        let predicate = format!("has {} and no worker; {cause}", format_count(jobs, "job"));
        let remove = format!("`unibusctl consumer remove {subject} {name} --owner {user}`");
        let remedy = format!("{action}; if nobody needs the jobs, an admin of the room runs {remove}");
        Some(room.consumer_finding(&todo.consumer, FindingKind::NoWorker, &predicate, remedy))
    }

    /// Reports the active users whom the access log lacks, such as an admin whom the local socket has added.
    async fn survey_users(&self, survey: &mut Survey) {
        let meta = self.shards().meta();
        let mut after: Option<Handle> = None;
        while meta.view(|machine| machine.access_head()).is_some() {
            let users = meta.view(|machine| machine.users(after.as_ref(), SCAN_BATCH_SIZE));
            after = users.last().and_then(|user| user.handle.parse().ok());
            if after.is_none() {
                return;
            }
            survey.examined_objects += users.len() as u64;
            for user in users.into_iter().filter(|user| user.status() == UserStatus::Active) {
                let is_logged = meta.view(|machine| machine.is_in_access_log(&user));
                survey.add((!is_logged).then(|| Finding {
                    kind: FindingKind::NoRoot,
                    audience: Visibility::AdminsOnly,
                    problem: format!("user {} is not in the access log, so clients refuse that key", user.handle),
                    remedy: "an admin who is in the log, or the root, runs `unibusctl trust init`".into(),
                    object: user.handle,
                }));
            }
            yield_now().await;
        }
    }
}

/// Formats the first few `names` as arguments of a shell command. A name that a shell would interpret becomes `NAME`,
/// because any member of the room may have chosen it.
fn shell_arguments(names: &[&str]) -> String {
    let is_plain = |name: &str| {
        !name.starts_with('-') && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/:".contains(&byte))
    };
    let words: Vec<_> =
        names.iter().take(LISTED_PER_KIND_MAX).map(|name| if is_plain(name) { *name } else { "NAME" }).collect();
    words.join(" ")
}
