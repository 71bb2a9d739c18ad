//! Tracks the tasks that a model is working on. The MCP server holds a task's lease from the moment it shows the task
//! until the model finishes it, however long that takes. If the server exits, the task is delivered to the next server.
//! Tasks that were not shown are released at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::StreamExt;
use parking_lot::Mutex;
use rmcp::model::RequestId;
use serde_json::Value;
use unibus_client::{ErrorCode, Job, JobOutcome, Jobs, LeasedJob, Position, Received, Unibus};
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;

use super::letter::{count_fitting_messages, render_message};
use super::sources::{Batch, ROOM_LIST_LIFETIME, TaskSources};
use super::task_id::TaskId;
use crate::base::exit::{Failure, Result};
use crate::base::parse::MessagePlace;
use crate::operations::envelope::{Envelope, answered_task};
use crate::operations::stored;
use crate::session::During;

/// Number of inbox messages that are fetched in order to find and acknowledge an answer that the `ask` tool has
/// returned. It is the most that one fetch allows.
const ANSWER_SEARCH_BATCH_SIZE: u32 = 256;
/// Maximum number of answers that are remembered after the `ask` tool has returned them, so that they are not shown
/// again as tasks when the inbox delivers them.
const REMEMBERED_ANSWERS_MAX: usize = 1_024;
/// Delay before a message is delivered again if an `ask` call is waiting for an answer in the same thread.
const AWAITED_ANSWER_REDELIVERY_DELAY: Duration = Duration::from_secs(1);

/// A room's subject and a sequence number in that room.
type RoomSequence = (Subject, u64);

/// Fetches an agent's tasks, and holds their leases until the model has finished them.
pub struct Inbox {
    bus: Unibus,
    sources: TaskSources,
    state: Mutex<InboxState>,
}

#[derive(Default)]
struct InboxState {
    /// The tasks that were shown to the model, which has not finished them.
    held: BTreeMap<TaskId, HeldTask>,
    /// The rooms and sequence numbers that have named more than one of the tasks shown to the model. A restore or a
    /// recreated room reuses sequence numbers.
    reused_sequences: BTreeSet<RoomSequence>,
    /// True if the cluster has been restored, which reuses sequence numbers. An earlier MCP server process may then
    /// have shown the model another task under the same id.
    is_restored: bool,
    /// The threads in which an `ask` call is waiting for an answer.
    awaited_threads: BTreeSet<String>,
    /// The answers that the `ask` tool has already returned, and that must not be shown again as tasks. The value is
    /// the time at which the answer was stored, in milliseconds since the Unix epoch.
    returned_answers: BTreeMap<RoomSequence, u64>,
}

impl InboxState {
    /// Returns the id under which to show a task. It differs from the id of every other task that the model is working
    /// on.
    fn assign_task_id(&mut self, room: &Subject, message: &Received) -> TaskId {
        let plain = TaskId { room: room.clone(), sequence: message.sequence.0, time_ms: None };
        let is_same = |held: &Received| held.room_id == message.room_id && held.time_ms == message.time_ms;
        match self.held.get(&plain).map(|held| is_same(&held.job.message)) {
            Some(true) => return plain,
            Some(false) => drop(self.reused_sequences.insert((room.clone(), message.sequence.0))),
            None => {}
        }
        TaskId { time_ms: self.is_ambiguous(&plain).then_some(message.time_ms), ..plain }
    }

    /// Returns whether the model may have seen more than one task with the subject and sequence number of `id`.
    fn is_ambiguous(&self, id: &TaskId) -> bool {
        self.is_restored || self.reused_sequences.contains(&(id.room.clone(), id.sequence))
    }
}

struct HeldTask {
    job: LeasedJob,
    jobs: Jobs,
    /// The id of the tool call that showed the task to the model.
    call: RequestId,
}

/// The tasks that one call of [`Inbox::take`] hands to the model.
#[derive(Default)]
pub struct TakenTasks {
    /// The new tasks, in the JSON form that the model sees.
    pub shown: Vec<Value>,
    /// True if further tasks may be waiting.
    pub has_more: bool,
}

/// A guard that reserves the messages of a thread for a waiting `ask` call. Dropping it ends the reservation.
pub struct ThreadReservation<'a>(&'a Inbox, String);

impl Drop for ThreadReservation<'_> {
    fn drop(&mut self) {
        self.0.state.lock().awaited_threads.remove(&self.1);
    }
}

impl Inbox {
    /// Creates the inbox of the signed-in user, without contacting the cluster.
    pub fn new(bus: Unibus, inbox_only: bool) -> Self {
        Self { sources: TaskSources::new(bus.clone(), inbox_only), bus, state: Mutex::default() }
    }

    /// The rooms from which the tasks come.
    pub fn sources(&self) -> &TaskSources {
        &self.sources
    }

    /// Waits for tasks, returns up to `limit` of them, and records that the tool call `call` took them. The result is
    /// empty if no task arrives by the deadline `until`.
    pub async fn take(&self, limit: u32, until: Instant, call: &RequestId) -> Result<TakenTasks> {
        let mut wait = Duration::ZERO;
        loop {
            // One more than is wanted shows whether more are waiting.
            let mut batches = self.sources.fetch(limit + 1, wait).await?;
            let is_full = batches.iter().any(|batch| batch.leased.len() > limit as usize);
            let mut has_passed = false;
            for batch in &mut batches {
                has_passed |= self.remove_non_tasks(batch).await?;
            }

            if let Some(batch) = batches.first() {
                self.detect_restore(&batch.room).await?;
            }
            let mut taken = self.hold_oldest_jobs(&mut batches, limit as usize, call);
            taken.has_more |= is_full;
            futures::future::join_all(batches.into_iter().map(Batch::release)).await;
            let left = until.saturating_duration_since(Instant::now());
            if !taken.shown.is_empty() || (left.is_zero() && !has_passed) {
                return Ok(taken);
            }
            wait = left.min(ROOM_LIST_LIFETIME);
        }
    }

    async fn detect_restore(&self, room: &Subject) -> Result<()> {
        let history = self.bus.room(room.as_str()).await.during(format!("look at {room}"))?.history;
        self.state.lock().is_restored |= history != 0;
        Ok(())
    }

    /// Removes from `batch` the messages that are not tasks for the model, and acknowledges them. A message that may be
    /// the answer to a waiting `ask` call is postponed instead. Returns whether any message was acknowledged.
    async fn remove_non_tasks(&self, batch: &mut Batch) -> Result<bool> {
        let mut finished = Vec::new();
        let mut awaited_threads = Vec::new();
        for job in std::mem::take(&mut batch.leased) {
            let message = &job.message;
            let mut state = self.state.lock();
            let answered = state.returned_answers.remove(&(batch.room.clone(), message.sequence.0));
            if answered == Some(message.time_ms) || !self.is_for_agent(message) {
                finished.push(job);
            } else if Envelope::of(message).thread.is_some_and(|thread| state.awaited_threads.contains(&thread)) {
                awaited_threads.push(job);
            } else {
                batch.leased.push(job);
            }
        }

        let has_finished = !finished.is_empty();
        let step = format!("read {}", batch.room);
        batch.jobs.settle(finished, JobOutcome::Done).await.during(&step)?;
        batch.jobs.settle(awaited_threads, JobOutcome::Defer(AWAITED_ANSWER_REDELIVERY_DELAY)).await.during(&step)?;
        Ok(has_finished)
    }

    /// Returns whether a message is a task for this agent. Everything in its inbox is. In a shared room, the agent's
    /// own messages, reactions and messages addressed to another user are not. Because answers are addressed, two
    /// agents do not answer each other endlessly.
    fn is_for_agent(&self, message: &Received) -> bool {
        let agent = self.bus.identity().handle.as_str();
        let is_in_inbox = self.sources.inbox().is_ok_and(|inbox| inbox.as_str() == &*message.subject);
        let is_for_other = message.addressee().is_some_and(|user| user != agent);
        is_in_inbox || !(&*message.user == agent || message.reaction_to().is_some() || is_for_other)
    }

    /// Takes the oldest jobs out of `batches`, up to `limit` and as many as fit into one tool result. They are recorded
    /// as unfinished tasks of the tool call `call`.
    fn hold_oldest_jobs(&self, batches: &mut [Batch], limit: usize, call: &RequestId) -> TakenTasks {
        let mut state = self.state.lock();
        let mut shown = Vec::new();
        while shown.len() < limit {
            let waiting = batches.iter_mut().filter(|batch| !batch.leased.is_empty());
            let Some(batch) = waiting.min_by_key(|batch| batch.leased[0].message.time_ms) else { break };
            let mut task = render_message(&batch.leased[0].message, None, 0);
            let id = state.assign_task_id(&batch.room, &batch.leased[0].message);
            task["id"] = id.to_string().into();
            task["position"] = batch.leased[0].position.to_string().into();
            if batch.leased[0].deliveries > 1 {
                task["deliveries"] = batch.leased[0].deliveries.into();
            }
            shown.push(task);
            if count_fitting_messages(&shown) < shown.len() {
                shown.pop();
                break;
            }
            let job = batch.leased.remove(0);
            state.held.insert(id, HeldTask { job, jobs: batch.jobs.clone(), call: call.clone() });
        }
        TakenTasks { shown, has_more: batches.iter().any(|batch| !batch.leased.is_empty()) }
    }

    /// Returns the ids of the tasks that were shown and not finished, except those from rooms that the agent has left.
    pub async fn unfinished(&self) -> Vec<String> {
        let rooms = self.sources.current().await.ok();
        let state = self.state.lock();
        let open = state.held.keys().filter(|id| rooms.as_ref().is_none_or(|rooms| rooms.contains_key(&id.room)));
        open.map(TaskId::to_string).collect()
    }

    /// Returns the id under which this process knows the task at `position`. `id` is the id that the model gave. The
    /// two can differ if the model got its id from an earlier MCP server process.
    pub async fn id_at_position(&self, id: TaskId, position: Position) -> Result<TaskId> {
        if position.sequence.0 != id.sequence {
            let message = format!("position: found that of sequence {}, expected that of {id}", position.sequence);
            return Err(Failure::usage(message).remedy("give the id and the position of the same message"));
        }
        if let Some(held) = self.find_held(&id, |job| job.position == position) {
            return Ok(held);
        }

        let step = format!("find task {id}");
        match self.bus.client().resolve(&id.room, position.into()).await {
            Err(error) if error.code == ErrorCode::RoomClosed || error.cut().is_some() => {
                return Err(replaced_task_error(&id));
            }
            resolved => resolved.during(&step)?,
        };
        // A work queue may have deleted the task, so it is read only if its time is needed.
        self.detect_restore(&id.room).await?;
        if self.held(&id).is_none() && !self.state.lock().is_ambiguous(&id) {
            return Ok(id);
        }
        let place = MessagePlace { sequence: position.into(), ..id.place() };
        let Received { room_id, time_ms, .. } = stored::message(&self.bus, &place, &step).await?.message;
        let held = self.find_held(&id, |job| job.message.room_id == room_id && job.message.time_ms == time_ms);
        Ok(held.unwrap_or(TaskId { time_ms: Some(time_ms), ..id }))
    }

    /// Searches the model's unfinished tasks for one that has the room and sequence number of `id` and satisfies
    /// `is_wanted`. Returns that task's id.
    fn find_held(&self, id: &TaskId, is_wanted: impl Fn(&Job) -> bool) -> Option<TaskId> {
        let state = self.state.lock();
        let mut at_place = state.held.iter().filter(|(other, _)| other.place() == id.place());
        at_place.find(|(_, held)| is_wanted(&held.job)).map(|(id, _)| id.clone())
    }

    /// Returns the job with this id, if the model is working on it.
    pub fn held(&self, id: &TaskId) -> Option<Job> {
        self.state.lock().held.get(id).map(|held| Job::clone(&held.job))
    }

    /// Returns the message of a task. If this process does not hold the task, the message is read from its room.
    pub async fn message(&self, id: &TaskId) -> Result<Received> {
        if let Some(job) = self.held(id) {
            return Ok(job.message);
        }
        let step = format!("find task {id}");
        let message = stored::message(&self.bus, &id.place(), &step).await?.into_message().during(&step)?;
        if id.time_ms.is_some_and(|time_ms| time_ms != message.time_ms) {
            return Err(replaced_task_error(id));
        }
        self.check_unambiguous(id).await?;
        Ok(message)
    }

    /// Fails if `id` could name more than one task: it has no timestamp, and a restore or a recreated room may have
    /// reused its sequence number.
    async fn check_unambiguous(&self, id: &TaskId) -> Result<()> {
        if id.time_ms.is_some() {
            return Ok(());
        }
        self.detect_restore(&id.room).await?;
        if self.state.lock().is_ambiguous(id) { Err(replaced_task_error(id)) } else { Ok(()) }
    }

    /// Returns the cached message of the unfinished task `id`, but only if its sequence number may have been reused. In
    /// that case, reading the room at that number could give a different message.
    pub fn message_if_ambiguous(&self, id: &TaskId) -> Option<Received> {
        let is_ambiguous = self.state.lock().is_ambiguous(id);
        self.held(id).filter(|_| is_ambiguous).map(|job| job.message)
    }

    /// Returns the consumer that delivers the task `id`. Fails if the agent takes no tasks from that room.
    pub async fn consumer_of(&self, id: &TaskId) -> Result<Jobs> {
        self.sources.current().await?.remove(&id.room).ok_or_else(|| {
            Failure::usage(format!("id: {id} is not a message in your inbox")).remedy("inbox shows their ids")
        })
    }

    /// Reports the result of a task to its consumer.
    pub async fn settle(&self, jobs: &Jobs, id: &TaskId, outcome: JobOutcome) -> Result<()> {
        let held = self.state.lock().held.remove(id);
        let settled = match held {
            Some(held) => held.jobs.settle(vec![held.job], outcome).await,
            // The model may have got the task from an earlier program.
            None => {
                match id.time_ms {
                    Some(_) => drop(self.message(id).await?),
                    None => self.check_unambiguous(id).await?,
                }
                jobs.settle_sequences(vec![Sequence(id.sequence)], outcome).await
            }
        };
        settled.during(format!("finish {id}"))
    }

    /// Reserves the messages of `thread` for the caller, until the returned guard is dropped.
    pub fn reserve_thread(&self, thread: &str) -> ThreadReservation<'_> {
        self.state.lock().awaited_threads.insert(thread.to_owned());
        ThreadReservation(self, thread.to_owned())
    }

    /// Waits for the answer to the message with the id `question`. The answer is the first message for this agent in
    /// `thread` that is not marked as answering something else.
    ///
    /// `starts` gives the rooms to read, each with the sequence number to start at. They are read by subscription, so
    /// that the wait takes no tasks from the agent's consumers.
    pub async fn answer(&self, thread: &str, question: &str, starts: &BTreeMap<Subject, u64>) -> Result<Received> {
        const STEP: &str = "wait for the answer";
        let mut rooms = Vec::new();
        for (room, start) in starts {
            rooms.push(Box::pin(
                self.bus.subscribe(room.as_str()).content_max(0).from_sequence(*start).await.during(STEP)?,
            ));
        }
        let mut messages = futures::stream::select_all(rooms);
        while let Some(message) = messages.next().await {
            let message = match message {
                Err(error) if error.refusal().is_some() => continue,
                message => message.during(STEP)?,
            };
            let is_in_thread = Envelope::of(&message).thread.as_deref() == Some(thread);
            let answers_other = answered_task(&message).is_some_and(|task| task != question);
            if self.is_for_agent(&message) && is_in_thread && !answers_other {
                return Ok(message);
            }
        }
        Err(Failure::local(format!("{STEP}: the subscription has ended")).remedy("the answer will arrive in inbox"))
    }

    /// Acknowledges a message that [`answer`](Self::answer) has returned, so that it is not delivered again as a task.
    pub async fn finish_answer(&self, answer: &Received) -> Result<()> {
        const STEP: &str = "finish the answer";
        let found = self.sources.current().await?.into_iter().find(|(room, _)| room.as_str() == &*answer.subject);
        let Some((room, jobs)) = found else { return Ok(()) };
        {
            let mut state = self.state.lock();
            if state.returned_answers.len() >= REMEMBERED_ANSWERS_MAX {
                state.returned_answers.pop_first();
            }
            state.returned_answers.insert((room.clone(), answer.sequence.0), answer.time_ms);
        }

        // A consumer accepts the result of a message only after it has delivered that message.
        let leased = jobs.fetch(ANSWER_SEARCH_BATCH_SIZE, Duration::ZERO).await.during(STEP)?;
        let is_delivered = leased.iter().any(|job| job.message.sequence == answer.sequence);
        let mut batch = Batch { room, jobs: jobs.clone(), leased };
        self.remove_non_tasks(&mut batch).await?;
        batch.release().await;
        if is_delivered {
            return Ok(());
        }
        // Another call may have deferred the answer, in which case the fetch did not return it.
        jobs.settle_sequences(vec![answer.sequence], JobOutcome::Done).await.during(STEP)
    }

    /// Releases the tasks of a tool call whose result the model has not seen. These deliveries do not count as
    /// attempts.
    pub async fn release_tasks_of(&self, call: &RequestId) {
        let unseen: Vec<HeldTask> = {
            let mut state = self.state.lock();
            state.held.extract_if(.., |_, held| held.call == *call).map(|(_, held)| held).collect()
        };
        settle_held_tasks(unseen, JobOutcome::Release).await;
    }

    /// Hands all unfinished tasks back to their consumers for a retry. Call it before the server exits.
    pub async fn return_unfinished(&self) {
        let held = std::mem::take(&mut self.state.lock().held);
        settle_held_tasks(held.into_values().collect(), JobOutcome::Retry).await;
    }
}

fn replaced_task_error(id: &TaskId) -> Failure {
    let why = format!("task {id}: a restore or a new room may have put another message in its place; nothing was done");
    Failure::local(why).remedy("drop the task; if it still exists, inbox shows it again with another id")
}

/// Settles held tasks with `outcome`. Errors are ignored, because the tasks are delivered again when their leases end.
async fn settle_held_tasks(held: Vec<HeldTask>, outcome: JobOutcome) {
    let Some(jobs) = held.first().map(|held| held.jobs.clone()) else { return };
    drop(jobs.settle(held.into_iter().map(|held| held.job).collect(), outcome).await);
}
