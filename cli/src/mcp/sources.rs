//! The rooms from which an agent takes tasks: its inbox, and the stored rooms of which it is a member.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use unibus_client::{Error, ErrorCode, JobOutcome, Jobs, LeasedJob, Start, Unibus};
use unibus_proto::id::ConsumerName;
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{ConsumerSettings, DeviceKind, Room, RoomRole};

use crate::base::exit::{Failure, Result};
use crate::base::warning::{Warning, WarningCode};
use crate::operations::agents::join_queues;
use crate::operations::envelope::{AgentRoom, INBOX_CONSUMER, is_shared_with};
use crate::session::During;

/// Time for which the list of the agent's rooms is cached. The first task from a new room is delayed by at most this.
pub const ROOM_LIST_LIFETIME: Duration = Duration::from_secs(5);

/// The consumers from which an agent takes tasks, one for each room.
pub struct TaskSources {
    bus: Unibus,
    inbox: std::result::Result<Subject, String>,
    /// True if the agent also takes tasks from the rooms of which it is a member, and not only from its inbox.
    follows_rooms: bool,
    consumers: tokio::sync::Mutex<ConsumerCache>,
}

#[derive(Default)]
struct ConsumerCache {
    jobs: BTreeMap<Subject, Jobs>,
    rooms_listed_at: Option<Instant>,
    /// For each room id, the version of the room's member list in which the agent's membership was last checked.
    checked_roster_heights: BTreeMap<Bytes, u64>,
    /// The ids of the rooms that the agent can access without being a member, through a grant. It takes no tasks from
    /// them.
    grant_only_rooms: BTreeSet<Bytes>,
    /// The error for each room from which the agent should take tasks but cannot.
    problems: BTreeMap<Subject, Warning>,
    /// A warning for the model. It is shown once, the next time that the problems with the agent's rooms are reported.
    warning: Option<Warning>,
}

/// Jobs that were fetched from one room. Dropping the batch releases the remaining jobs, and their deliveries do not
/// count as attempts.
pub struct Batch {
    /// The room from which the jobs were fetched.
    pub room: Subject,
    /// The consumer that delivered the jobs.
    pub jobs: Jobs,
    /// The fetched jobs that have not been handled yet.
    pub leased: Vec<LeasedJob>,
}

impl Batch {
    /// Releases the remaining jobs to the consumer, and waits until they can be fetched again.
    pub async fn release(mut self) {
        // After a failure they are delivered again when their leases end.
        drop(self.jobs.settle(std::mem::take(&mut self.leased), JobOutcome::Release).await);
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        if !self.leased.is_empty() {
            let jobs = self.jobs.clone();
            let leased = std::mem::take(&mut self.leased);
            tokio::spawn(async move { drop(jobs.settle(leased, JobOutcome::Release).await) });
        }
    }
}

impl TaskSources {
    /// Creates the task sources of the signed-in user, without contacting the cluster.
    pub fn new(bus: Unibus, inbox_only: bool) -> Self {
        let identity = bus.identity();
        // The rooms of a person who runs the server are not meant for the model.
        let follows_rooms = !inbox_only && identity.kind == DeviceKind::Agent;
        Self {
            inbox: AgentRoom::In.of_user(&identity.handle),
            follows_rooms,
            bus,
            consumers: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the subject of the agent's inbox. Fails if the user's name is not a valid agent name.
    pub fn inbox(&self) -> Result<&Subject> {
        self.inbox.as_ref().map_err(|problem| Failure::local(format!("inbox: {problem}")))
    }

    /// Returns the agent's consumer in each room from which it takes tasks, and creates any that are missing.
    pub async fn current(&self) -> Result<BTreeMap<Subject, Jobs>> {
        let inbox = self.inbox()?;
        let mut known = self.consumers.lock().await;
        if !known.jobs.contains_key(inbox) {
            let jobs = self.open_inbox(inbox).await?;
            known.jobs.insert(inbox.clone(), jobs);
            if self.bus.identity().kind == DeviceKind::Agent {
                let joined = Box::pin(join_queues(self.bus.client(), inbox, self.follows_rooms)).await;
                known.warning = joined
                    .err()
                    .map(|error| WarningCode::StepFailed.with(format!("register with work queues: {}", error.message)));
            }
        }
        if self.follows_rooms && known.rooms_listed_at.is_none_or(|listed| listed.elapsed() >= ROOM_LIST_LIFETIME) {
            self.sync_consumers_with_rooms(&mut known, inbox).await?;
            known.rooms_listed_at = Some(Instant::now());
        }
        Ok(known.jobs.clone())
    }

    /// Describes each room from which the agent cannot take tasks, and each task that was unreadable or deleted since
    /// the last call.
    pub async fn problems(&self) -> Vec<Warning> {
        let mut known = self.consumers.lock().await;
        let warning = known.warning.take();
        let notices = known.jobs.values().flat_map(Jobs::take_notices).map(|notice| notice.warning());
        let deferred = known.jobs.values().flat_map(Jobs::take_deferred).map(|(task, refusal)| {
            let id = format!("{}/{}", task.subject, task.sequence);
            WarningCode::MessageUnreadable.with(format!(
                "task {id} from {} cannot be decrypted ({}), and is tried again later",
                task.user,
                refusal.as_str()
            ))
        });
        known
            .problems
            .values()
            .cloned()
            .chain(warning)
            .chain(notices.chain(deferred).collect::<BTreeSet<_>>())
            .collect()
    }

    /// Returns whether a task of `room` with this many `deliveries` would become a dead letter instead of being
    /// retried.
    pub async fn is_last_delivery(&self, room: &Subject, deliveries: u32) -> Result<bool> {
        let consumers = self.bus.client().consumers(room).await.during(format!("look at the consumer of {room}"))?;
        let settings =
            consumers.iter().find(|consumer| consumer.name == INBOX_CONSUMER).and_then(|consumer| consumer.settings);
        Ok(settings.is_some_and(|settings| deliveries >= settings.deliveries_max))
    }

    async fn open_inbox(&self, room: &Subject) -> Result<Jobs> {
        let opened = self.open_consumer(room, Start::Earliest).await.during(format!("open the inbox {room}"));
        opened.map_err(|failure| {
            if failure.code != ErrorCode::RoomNotFound.as_str() {
                return failure;
            }
            let agent = &self.bus.identity().handle;
            failure.remedy(format!(
                "{agent} has no inbox. Run the server as an agent that an admin has made with `unibusctl agent new \
                 NAME`, or ask an admin to create the room {room} and add {agent} as a member"
            ))
        })
    }

    async fn open_consumer(&self, room: &Subject, start: Start) -> std::result::Result<Jobs, Error> {
        self.bus.change_consumer(room, INBOX_CONSUMER, ConsumerSettings::default(), Some(start), false).await?;
        // A model may take any time.
        self.bus
            .worker(room.as_str(), INBOX_CONSUMER)
            .require_consumer()
            .content_max(0)
            .job_timeout(Duration::MAX)
            .jobs()
    }

    /// Opens consumers in the rooms to which the agent was added, and forgets the rooms in which it can no longer
    /// answer.
    async fn sync_consumers_with_rooms(&self, known: &mut ConsumerCache, inbox: &Subject) -> Result<()> {
        let listed = self.bus.client().list_rooms(None).await.during("list the agent's rooms")?;
        let has_tasks = |room: &Room| {
            room.own_role() >= RoomRole::Member
                && room.policy.is_some_and(|policy| policy.persist)
                && is_shared_with(self.bus.identity().handle.as_str(), &room.subject)
        };
        let rooms: BTreeMap<Subject, Room> =
            listed.into_iter().filter(has_tasks).filter_map(|room| Some((room.subject.parse().ok()?, room))).collect();
        known.jobs.retain(|subject, _| subject == inbox || rooms.contains_key(subject));
        known.problems.retain(|subject, _| rooms.contains_key(subject));

        for (subject, room) in rooms {
            let is_examined = known.checked_roster_heights.get(&room.room_id) == Some(&room.roster_height);
            if is_examined && (known.jobs.contains_key(&subject) || known.grant_only_rooms.contains(&room.room_id)) {
                continue;
            }
            known.problems.remove(&subject);
            match self.open_as_member(&subject, &room).await {
                Ok(Some(jobs)) => {
                    known.grant_only_rooms.remove(&room.room_id);
                    known.jobs.insert(subject, jobs);
                }
                Ok(None) => drop(known.grant_only_rooms.insert(room.room_id.clone())),
                Err(error) => {
                    known.problems.insert(subject.clone(), describe_problem(&subject, &error));
                    continue;
                }
            }
            known.checked_roster_heights.insert(room.room_id, room.roster_height);
        }
        Ok(())
    }

    /// Opens the agent's consumer in a room, starting where its membership began, or at the waiting jobs of a work queue.
    /// Returns `None` if the agent is not a member.
    async fn open_as_member(&self, subject: &Subject, room: &Room) -> std::result::Result<Option<Jobs>, Error> {
        let agent = self.bus.identity().handle.as_str();
        let members = self.bus.client().members(subject).await?;
        let Some(member) = members.iter().find(|member| member.user == agent) else { return Ok(None) };
        let gets_waiting_jobs =
            room.until_acked && (room.keyrings || !room.policy.is_some_and(|policy| policy.encrypt));
        let since = if gets_waiting_jobs { 0 } else { member.since_sequence };
        let start = if since > room.floor { Start::Sequence(Sequence(since)) } else { Start::Earliest };
        let jobs = self.open_consumer(subject, start).await?;
        // The consumer of an earlier membership would deliver the messages from the time between.
        if let Start::Sequence(since) = start {
            self.bus.client().skip_consumer(subject, &inbox_consumer_name(), since).await?;
        }
        Ok(Some(jobs))
    }

    /// Fetches up to `count` jobs from each room. If `wait` is zero, it returns the jobs of all rooms. Otherwise it
    /// returns as soon as one room has jobs.
    pub async fn fetch(&self, count: u32, wait: Duration) -> Result<Vec<Batch>> {
        // A fetch that is dropped may lose jobs in transit until their leases end, so each runs to its end in a task.
        let begin = |(room, jobs): (Subject, Jobs)| {
            tokio::spawn(async move {
                match jobs.fetch(count, wait).await {
                    Ok(leased) => Ok(Batch { room, jobs, leased }),
                    Err(error) => Err((room, error)),
                }
            })
        };
        let mut fetches: FuturesUnordered<_> = self.current().await?.into_iter().map(begin).collect();

        let mut batches = Vec::new();
        while let Some(fetched) = fetches.next().await {
            match fetched.map_err(|error| Failure::local(format!("read the inbox: {error}")))? {
                Ok(batch) if batch.leased.is_empty() => {}
                Ok(batch) if self.has_new_roster(&batch.room).await => batch.release().await,
                Ok(batch) => batches.push(batch),
                Err((room, error)) => self.handle_fetch_failure(room, error).await?,
            }
            if !wait.is_zero() && !batches.is_empty() {
                break;
            }
        }
        Ok(batches)
    }

    /// Returns whether the member list of a room other than the inbox has changed since it was last checked. If so, the
    /// agent's rooms will be listed again, because the agent may have been removed and added again in the meantime.
    async fn has_new_roster(&self, subject: &Subject) -> bool {
        if self.inbox().is_ok_and(|inbox| inbox == subject) {
            return false;
        }
        let Ok(room) = self.bus.room(subject.as_str()).await else { return false };
        let mut known = self.consumers.lock().await;
        let is_new = known.checked_roster_heights.get(&room.room_id) != Some(&room.roster_height);
        if is_new {
            known.rooms_listed_at = None;
        }
        is_new
    }

    /// Handles an error from fetching the tasks of `room`. A transient error is returned to the caller. Any other error
    /// drops the room's cached consumer, so that it is opened again later. Such an error is returned only if the room
    /// is the inbox, and neither it nor its consumer is gone.
    async fn handle_fetch_failure(&self, room: Subject, error: Error) -> Result<()> {
        if error.is_transient() {
            return Err(error).during(format!("read {room}"));
        }
        let mut known = self.consumers.lock().await;
        known.jobs.remove(&room);
        let is_gone =
            matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed | ErrorCode::ConsumerNotFound);
        if is_gone {
            return Ok(());
        }
        if room == *self.inbox()? {
            return Err(error).during("read the inbox");
        }
        known.problems.insert(room.clone(), describe_problem(&room, &error));
        Ok(())
    }
}

fn inbox_consumer_name() -> ConsumerName {
    INBOX_CONSUMER.parse().expect("a name")
}

fn describe_problem(room: &Subject, error: &Error) -> Warning {
    WarningCode::StepFailed.with(format!("take tasks from {room}: {}", error.message))
}
