//! The messages that a model works on. A consumer delivers them, and they stay with this program while it runs,
//! however long the model takes; when it ends, the next program gets them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use tokio::sync::OnceCell;
use unibus_client::{ErrorCode, JobOutcome, Jobs, LeasedJob, Start, Unibus};
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::ConsumerSettings;

use crate::envelope::{Envelope, INBOX, Place};
use crate::exit::{Failure, Result};
use crate::rooms::entry::describe;
use crate::session::During;

/// Messages that are fetched at a time.
const TOGETHER: u32 = 16;
/// Time after which other waiting calls search again.
const TURN: Duration = Duration::from_secs(1);

/// The inbox of an agent.
pub struct Inbox {
    bus: Unibus,
    room: std::result::Result<Subject, String>,
    jobs: OnceCell<Jobs>,
    /// Held by the call that fetches messages for all calls.
    turn: tokio::sync::Mutex<()>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Fetched, but not shown yet.
    unseen: BTreeMap<u64, Value>,
    /// Shown to the model, which has not finished them.
    held: BTreeMap<u64, Question>,
    /// The jobs of all unseen and held messages, which keep them with this program.
    leased: BTreeMap<u64, LeasedJob>,
    /// Unseen messages whose sequence was that of a held one, which a restore of the cluster has lost.
    replacing: BTreeSet<u64>,
    /// Conversations whose answer a call waits for.
    awaited: BTreeSet<String>,
}

/// The part of a question that its answer needs.
#[derive(Clone, Debug, Default)]
pub struct Question {
    /// The name of the conversation.
    pub thread: Option<String>,
    /// The room that gets the answer.
    pub reply_to: Option<Subject>,
}

impl Question {
    /// The question in a message with this body from a user. By default the answer goes to that user's inbox.
    pub fn of(body: &str, user: &str) -> Self {
        let Envelope { thread, reply_to, .. } = Envelope::read(body);
        Self { thread, reply_to: reply_to.or_else(|| Place::In.of(user).ok()) }
    }
}

/// A selection of messages.
#[derive(Clone, Copy)]
pub enum Wanted<'a> {
    /// The next messages, up to a number.
    Next(usize),
    /// One message of this conversation.
    Thread(&'a str),
}

fn thread_of(message: &Value) -> Option<String> {
    Envelope::read(message["text"].as_str()?).thread
}

impl State {
    fn add(&mut self, job: LeasedJob) {
        let place = job.message.sequence.0;
        let mut value = describe(&job.message, None);
        value["deliveries"] = job.deliveries.into();
        let is_another = self.leased.get(&place).is_some_and(|held| held.message.time_ms != job.message.time_ms);
        if is_another {
            self.replacing.insert(place);
        }
        self.unseen.insert(place, value);
        self.leased.insert(place, job);
    }

    fn take(&mut self, wanted: Wanted<'_>) -> Vec<Value> {
        let (unseen, awaited) = (&self.unseen, &self.awaited);
        let is_wanted = |message: &Value| {
            let thread = thread_of(message);
            match wanted {
                Wanted::Next(_) => !thread.is_some_and(|thread| awaited.contains(&thread)),
                Wanted::Thread(wanted) => thread.as_deref() == Some(wanted),
            }
        };
        let most = if let Wanted::Next(most) = wanted { most } else { 1 };
        let found = unseen.iter().filter(|(_, message)| is_wanted(message)).take(most);
        let places: Vec<u64> = found.map(|(place, _)| *place).collect();
        let taken: Vec<_> = places.iter().filter_map(|place| self.unseen.remove(place)).collect();
        for (place, message) in places.into_iter().zip(&taken) {
            let text = |field: &str| message[field].as_str().unwrap_or_default();
            self.replacing.remove(&place);
            self.held.insert(place, Question::of(text("text"), text("user")));
        }
        taken
    }
}

/// Reserves the answers of a conversation for a call, until it is dropped.
pub struct Awaited<'a>(&'a Inbox, String);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.0.state().awaited.remove(&self.1);
    }
}

impl Inbox {
    /// The inbox of the user of the bus. Nothing is sent yet.
    pub fn new(bus: Unibus) -> Self {
        Self {
            room: Place::In.of_user(&bus.identity().handle),
            bus,
            jobs: OnceCell::new(),
            turn: tokio::sync::Mutex::default(),
            state: Mutex::default(),
        }
    }

    /// The room.
    pub fn room(&self) -> Result<&Subject> {
        self.room.as_ref().map_err(|problem| Failure::local(format!("inbox: {problem}")))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The jobs of the inbox. The first call creates its consumer.
    async fn jobs(&self) -> Result<&Jobs> {
        let room = self.room()?;
        let open = async || {
            let made = self.bus.change_consumer(room, INBOX, ConsumerSettings::default(), Some(Start::Earliest), false);
            made.await.during(format!("open the inbox {room}")).map_err(|failure| {
                let is_missing = failure.code == ErrorCode::RoomNotFound.as_str();
                let agent = &self.bus.identity().handle;
                if is_missing {
                    failure.remedy(format!(
                        "{agent} has no inbox. Run the server as an agent that an admin has made with `unibusctl agent \
                         new NAME`, or ask an admin to create the room {room} and add {agent} as a member"
                    ))
                } else {
                    failure
                }
            })?;
            // A model may take any time.
            Ok::<_, Failure>(self.bus.worker(room.as_str(), INBOX).job_timeout(Duration::MAX).jobs()?)
        };
        self.jobs.get_or_try_init(open).await
    }

    /// Reserves the answers of a conversation for the caller until the result is dropped.
    pub fn expect(&self, thread: &str) -> Awaited<'_> {
        self.state().awaited.insert(thread.to_owned());
        Awaited(self, thread.to_owned())
    }

    /// Returns messages as soon as there is one, or none if none arrives by `until`.
    pub async fn take(&self, wanted: Wanted<'_>, until: Instant) -> Result<Vec<Value>> {
        let jobs = self.jobs().await?;
        let mut is_first = true;
        loop {
            let found = self.state().take(wanted);
            let left = until.saturating_duration_since(Instant::now());
            if !found.is_empty() || left.is_zero() && !is_first {
                return Ok(found);
            }
            let Ok(_turn) = tokio::time::timeout(left.max(TURN), self.turn.lock()).await else { continue };
            // Another call may have fetched it.
            let found = self.state().take(wanted);
            if !found.is_empty() {
                return Ok(found);
            }
            is_first = false;
            for job in jobs.fetch(TOGETHER, left.min(TURN)).await.during("read the inbox")? {
                self.state().add(job);
            }
        }
    }

    /// Returns messages to the inbox that did not fit into an answer.
    pub fn put_back(&self, messages: Vec<Value>) {
        let mut state = self.state();
        for message in messages {
            if let Some(place) = message["sequence"].as_u64() {
                state.held.remove(&place);
                state.unseen.insert(place, message);
            }
        }
    }

    /// The question in a message that the model is working on.
    pub fn question(&self, place: u64) -> Option<Question> {
        self.state().held.get(&place).cloned()
    }

    /// Reports the result of a message to the consumer.
    pub async fn settle(&self, place: u64, fate: Fate) -> Result<()> {
        let jobs = self.jobs().await?;
        let outcome = match fate {
            Fate::Done => JobOutcome::Done,
            Fate::Failed => JobOutcome::DeadLetter,
            Fate::Later => JobOutcome::Retry,
        };
        let step = format!("finish message {place} of the inbox");
        if self.state().replacing.contains(&place) {
            // The model means the lost message, and has not seen the new one.
            self.state().held.remove(&place);
            return Ok(());
        }
        let leased = self.state().leased.remove(&place);
        let settled = match leased {
            Some(job) => jobs.settle(vec![job], outcome).await,
            // The model may have got the message from an earlier program.
            None => jobs.settle_sequences(vec![Sequence(place)], outcome).await,
        };
        settled.during(step)?;
        self.state().held.remove(&place);
        Ok(())
    }

    /// Returns unfinished messages. A delivery counts only if the model has seen the message.
    pub async fn leave(&self) {
        let Some(jobs) = self.jobs.get() else { return };
        let State { held, leased, .. } = std::mem::take(&mut *self.state());
        let (shown, unseen) = leased.into_values().partition(|job| held.contains_key(&job.message.sequence.0));
        jobs.settle(unseen, JobOutcome::Release).await.ok();
        jobs.settle(shown, JobOutcome::Retry).await.ok();
    }
}

/// The outcome of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Done.
    Done,
    /// Failed for good.
    Failed,
    /// To be delivered again.
    Later,
}
