//! The messages that a model works on. A consumer delivers them, and they stay with this program while it runs,
//! however long the model takes; when it ends, the next program gets them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use tokio::sync::OnceCell;
use unibus_client::e2e::Opener;
use unibus_client::{Client, Consumer, Fetched, Item, Start};
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::ConsumerSettings;

use crate::envelope::{Envelope, INBOX, Place};
use crate::exit::{Failure, Result};
use crate::gate::entry::describe;
use crate::session::{During, sealer};

/// Messages that are fetched at a time.
const TOGETHER: u32 = 16;
/// Time after which other waiting calls search again.
const TURN: Duration = Duration::from_secs(1);
/// Pause before a message that cannot be opened is delivered again.
const UNOPENED_PAUSE: Duration = Duration::from_secs(30);

/// The inbox of an agent.
pub struct Inbox {
    client: Client,
    room: std::result::Result<Subject, String>,
    consumer: OnceCell<(Consumer, Duration)>,
    opener: tokio::sync::Mutex<Opener>,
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
    /// The inbox of the client's user. Nothing is sent yet.
    pub fn new(client: Client) -> Result<Self> {
        Ok(Self {
            room: Place::In.of_user(&client.identity().handle),
            opener: tokio::sync::Mutex::new(Opener::new(sealer(client.clone())?)),
            client,
            consumer: OnceCell::new(),
            turn: tokio::sync::Mutex::default(),
            state: Mutex::default(),
        })
    }

    /// The room.
    pub fn room(&self) -> Result<&Subject> {
        self.room.as_ref().map_err(|problem| Failure::local(format!("inbox: {problem}")))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The consumer, and the time for which a message belongs to its receiver.
    async fn consumer(&self) -> Result<&(Consumer, Duration)> {
        let room = self.room()?;
        let open = async || {
            let name = INBOX.parse().expect("a name");
            let made =
                self.client.change_consumer(room, &name, ConsumerSettings::default(), Some(Start::Earliest), false);
            let (consumer, _) = made.await.during(format!("open the inbox {room}")).map_err(|failure| {
                let is_missing = failure.code == unibus_client::ErrorCode::RoomNotFound.as_str();
                let agent = &self.client.identity().handle;
                if is_missing {
                    failure.remedy(format!("ask an admin to run: unibusctl agent new {agent}"))
                } else {
                    failure
                }
            })?;
            let wait = Duration::from_millis(consumer.settings.unwrap_or_default().ack_wait_ms.max(1_000));
            Ok::<_, Failure>((self.client.consumer(room, name), wait))
        };
        self.consumer.get_or_try_init(open).await
    }

    /// Reserves the answers of a conversation for the caller until the result is dropped.
    pub fn expect(&self, thread: &str) -> Awaited<'_> {
        self.state().awaited.insert(thread.to_owned());
        Awaited(self, thread.to_owned())
    }

    /// Returns messages as soon as there is one, or none if none arrives by `until`.
    pub async fn take(&self, wanted: Wanted<'_>, until: Instant) -> Result<Vec<Value>> {
        let (consumer, _) = self.consumer().await?;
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
            let fetched = consumer.fetch(TOGETHER, left.min(TURN)).await.during("read the inbox")?;
            for Fetched { message, deliveries } in fetched {
                let place = message.sequence;
                let (item, refusal) =
                    self.opener.lock().await.open(Item::Message(message)).await.during("read the inbox")?;
                let Item::Message(message) = item else { continue };
                if refusal.is_some() {
                    consumer.defer([place], UNOPENED_PAUSE).await.during("read the inbox")?;
                    continue;
                }
                let mut value = describe(&message, None);
                value["deliveries"] = deliveries.into();
                self.state().unseen.insert(place.0, value);
            }
            self.opener.lock().await.finish().await.during("read the inbox")?;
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
        let (consumer, _) = self.consumer().await?;
        let sequence = [Sequence(place)];
        let settled = match fate {
            Fate::Done => consumer.ack(sequence).await,
            Fate::Failed => consumer.term(sequence).await,
            Fate::Later => consumer.nak(sequence, Duration::ZERO).await,
        };
        settled.during(format!("finish message {place} of the inbox"))?;
        self.state().held.remove(&place);
        Ok(())
    }

    /// Keeps messages with this program while it runs.
    pub async fn beat(&self) {
        loop {
            let wait = self.consumer.get().map_or(TURN, |(_, wait)| *wait / 3);
            tokio::time::sleep(wait).await;
            let Some((consumer, _)) = self.consumer.get() else { continue };
            let all: Vec<_> = {
                let state = self.state();
                state.held.keys().chain(state.unseen.keys()).map(|place| Sequence(*place)).collect()
            };
            if !all.is_empty() {
                // If this report is lost, the messages may be delivered again; they are not lost.
                consumer.in_progress(all).await.ok();
            }
        }
    }

    /// Returns unfinished messages.
    pub async fn leave(&self) {
        let Some((consumer, _)) = self.consumer.get() else { return };
        let State { unseen, held, .. } = std::mem::take(&mut *self.state());
        if !unseen.is_empty() {
            consumer.release(unseen.into_keys().map(Sequence)).await.ok();
        }
        if !held.is_empty() {
            consumer.nak(held.into_keys().map(Sequence), Duration::ZERO).await.ok();
        }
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
