//! The front door: one handle that publishes to any room and reads it, encrypted or not.

use std::collections::VecDeque;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use futures::FutureExt;
use futures::future::BoxFuture;
use unibus_proto::files::{Identity, Profile, config_dir, data_dir, profile_path};
use unibus_proto::position::Sequence;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::RoomPolicy;

use crate::e2e::{KeyStore, Opener, Refusal, Sealer, Seals, Trust};
use crate::{
    Client, ClientConfig, CreatedRoom, Error, ErrorCode, Item, ProfileNodes, PublisherBuilder, Received, RoomPublisher,
    Start, SubscribeOptions, Subscription, TokioPlatform,
};

/// A signed-in device of a user. Clones share the connections.
///
/// ```no_run
/// # async fn tour() -> Result<(), unibus_client::Error> {
/// use unibus_client::Unibus;
///
/// let bus = Unibus::connect("dev").await?;
/// bus.create_room("team.secrets").await?;
/// bus.publisher("team.secrets").await?.send("hello").await?;
///
/// let mut messages = bus.subscribe("team.>").from_earliest().await?;
/// while let Some(message) = messages.next().await {
///     let message = message?;
///     println!("{}: {}", message.user, String::from_utf8_lossy(&message.body));
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Unibus {
    client: Client,
    /// The sealer of which each reader and publisher gets a fork.
    keys: std::sync::Arc<Sealer<TokioPlatform>>,
}

fn invalid(step: &str, why: impl Display) -> Error {
    Error::new(ErrorCode::Invalid, format!("{step}: {why}"))
}

fn subject(text: &str) -> Result<Subject, Error> {
    text.parse().map_err(|why| invalid(&format!("room {text:?}"), why))
}

impl Unibus {
    /// Signs in with a profile that `unibusctl profile add` or `unibus-node dev` created.
    pub async fn connect(profile: &str) -> Result<Self, Error> {
        let step = format!("profile {profile:?}");
        let dir = config_dir().ok_or_else(|| invalid(&step, "neither XDG_CONFIG_HOME nor HOME is set"))?;
        let path = profile_path(&dir, profile);
        let found = Profile::load(&path).map_err(|why| invalid(&step, why))?;
        let identity = Identity::load(&found.identity).map_err(|why| invalid(&step, why))?;
        let nodes = ProfileNodes::of(&path, &found.nodes);
        let client = Client::unconnected(TokioPlatform::from_ca_file(&found.ca)?, nodes.config(), identity);
        nodes.complete(&client);
        client.topology().await?;
        Ok(Self::from_client(client))
    }

    /// Signs in with an identity at one of the nodes (host:port), which must be certified by the authority in `ca`.
    pub async fn from_identity(
        identity: Identity,
        ca: &Path,
        nodes: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Self, Error> {
        let client = Client::connect(TokioPlatform::from_ca_file(ca)?, ClientConfig::new(nodes), identity).await?;
        Ok(Self::from_client(client))
    }

    /// Uses a client with a configuration of its own. Nothing is sent yet.
    pub fn from_client(client: Client) -> Self {
        let store = data_dir().map_or_else(KeyStore::in_memory, |dir| KeyStore::in_dir(dir.join("keys")));
        Self { keys: Sealer::with_store(client.clone(), store).into(), client }
    }

    /// Sets the directory of the key store, in place of the user's data directory. Rooms with letters need it to outlive
    /// the program: a device without it cannot read their older messages.
    pub fn keys_in(self, dir: impl Into<PathBuf>) -> Self {
        Self { keys: self.keys().keeping(KeyStore::in_dir(dir)).into(), ..self }
    }

    /// Keeps the key store in memory, so that nothing is written to disk. That suffices for rooms with keyrings.
    pub fn keys_in_memory(self) -> Self {
        Self { keys: self.keys().keeping(KeyStore::in_memory()).into(), ..self }
    }

    /// Refuses rooms and users that contradict a trust file.
    pub fn trusting(self, trust: Trust) -> Self {
        Self { keys: self.keys().trusting(trust).into(), ..self }
    }

    /// Returns the administration of this device's keys: backups, sharing with other devices, and trusted users.
    pub fn keys(&self) -> Sealer<TokioPlatform> {
        self.keys.fork()
    }

    /// Returns the client underneath, which has users, members, grants, consumers and files.
    pub fn client(&self) -> &Client {
        &self.client
    }

    fn sealer(&self) -> Result<Sealer<TokioPlatform>, Error> {
        Ok(self.keys())
    }

    /// Creates an encrypted room that stores its messages, with the caller as its first admin. The error is
    /// `ALREADY_EXISTS` if the subject is taken.
    pub async fn create_room(&self, room: &str) -> Result<CreatedRoom, Error> {
        let policy = RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() };
        self.client.create_room(&subject(room)?, policy).await
    }

    /// Opens a publisher. It seals its messages if the room is encrypted, and keeps their order.
    pub async fn publisher(&self, room: &str) -> Result<RoomPublisher, Error> {
        self.publisher_with(room, |publisher| publisher).await
    }

    /// Opens a publisher with settings: a name, an earlier run to continue, a time limit. If earlier runs have
    /// published, the caller leaves out the first [`RoomPublisher::published_before`] messages.
    pub async fn publisher_with(
        &self,
        room: &str,
        set: impl FnOnce(PublisherBuilder<TokioPlatform>) -> PublisherBuilder<TokioPlatform>,
    ) -> Result<RoomPublisher, Error> {
        let subject = subject(room)?;
        let sealer = self.sealer()?;
        let room = self.client.room_to_publish((&subject).into()).await?;
        let seals = Seals::of_room(sealer, &subject, &room).await?;
        RoomPublisher::open(self.client.clone(), seals, set(self.client.publisher(&subject).in_room(room))).await
    }

    /// Subscribes to the rooms that a filter selects, including those created later. Await the result to begin.
    /// Without a `from_...` call the subscription begins with the next message that is published.
    pub fn subscribe(&self, filter: &str) -> Subscribe {
        Subscribe {
            bus: self.clone(),
            filter: filter.into(),
            start: Start::Latest,
            options: SubscribeOptions::default(),
        }
    }
}

/// A subscription that has not begun yet.
#[must_use = "it begins when it is awaited"]
pub struct Subscribe {
    bus: Unibus,
    filter: String,
    start: Start,
    options: SubscribeOptions,
}

impl Subscribe {
    /// Begins with the oldest message that each room still has.
    pub fn from_earliest(self) -> Self {
        Self { start: Start::Earliest, ..self }
    }

    /// Begins with this sequence in each room.
    pub fn from_sequence(self, sequence: u64) -> Self {
        Self { start: Start::Sequence(Sequence(sequence)), ..self }
    }

    /// Begins at this position in each room.
    pub fn start(self, start: Start) -> Self {
        Self { start, ..self }
    }

    /// Replaces all options: a node, positions to resume from, a limit on waiting.
    pub fn options(self, options: SubscribeOptions) -> Self {
        Self { options, ..self }
    }

    /// Ends when the newest message that each room had at the moment of subscribing has been delivered.
    pub fn until_end(mut self) -> Self {
        self.options.until_end = true;
        self
    }

    async fn open(self) -> Result<Messages, Error> {
        let filter: SubjectFilter =
            self.filter.parse().map_err(|why| invalid(&format!("filter {:?}", self.filter), why))?;
        let opener = Opener::new(self.bus.sealer()?);
        opener.expect(&filter).await?;
        let subscription = self.bus.client.subscribe(&filter, self.start, self.options).await?;
        Ok(Messages::new(subscription, opener))
    }
}

impl IntoFuture for Subscribe {
    type Output = Result<Messages, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.open().boxed()
    }
}

/// Most items that are opened at a time, and bytes of their bodies.
const TOGETHER_MAX: usize = 512;
const TOGETHER_BYTES_MAX: usize = 4 << 20;

/// Result of a step.
struct Left {
    opener: Opener,
    opened: Vec<(Item, Option<Refusal>)>,
    /// Items that an error kept from being opened, to be tried again.
    rest: Vec<Item>,
    failed: Option<Error>,
}

/// A running subscription. When its node dies it continues at another one, without a gap or a duplicate.
pub struct Messages {
    subscription: Subscription<TokioPlatform>,
    /// `None` while a step uses it.
    opener: Option<Opener>,
    /// The current step, which opens items or saves which messages were seen. It must run to its end, so it stays
    /// here when a caller drops its future.
    step: Option<BoxFuture<'static, Left>>,
    /// Items as they were received, and opened ones.
    received: Vec<Item>,
    opened: VecDeque<(Item, Option<Refusal>)>,
    /// An error that follows the opened items.
    failed: Option<Error>,
    has_ended: bool,
}

impl Messages {
    fn new(subscription: Subscription<TokioPlatform>, opener: Opener) -> Self {
        Self {
            subscription,
            opener: Some(opener),
            step: None,
            received: Vec::new(),
            opened: VecDeque::new(),
            failed: None,
            has_ended: false,
        }
    }

    /// Returns the next message, or `None` at the end of a subscription with [`until_end`](Subscribe::until_end). A
    /// message that cannot be opened is an error with its reason, and the next call continues after it.
    ///
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<Result<Received, Error>> {
        loop {
            return Some(match self.next_item().await? {
                Ok((Item::Message(message), None)) => Ok(message),
                Ok((Item::Message(message), Some(refusal))) => {
                    let (subject, sequence) = (&message.subject, message.sequence);
                    let text = format!(
                        "the message with sequence number {sequence} in room {subject} cannot be decrypted \
                         or verified: {refusal} [{}]",
                        refusal.as_str()
                    );
                    Err(Error::new(ErrorCode::Corrupt, text))
                }
                Ok(_) => continue,
                Err(error) => Err(error),
            });
        }
    }

    /// Returns the next item, which may also be a change of members or the end of stored messages. If a message
    /// cannot be opened, the reason comes with it, and its body is as the node delivered it.
    ///
    /// Cancel safe.
    pub async fn next_item(&mut self) -> Option<Result<(Item, Option<Refusal>), Error>> {
        loop {
            self.end_step().await;
            if let Some(opened) = self.opened.pop_front() {
                return Some(Ok(opened));
            }
            if let Some(error) = self.failed.take() {
                return Some(Err(error));
            }
            self.receive_ready();
            if !self.received.is_empty() {
                self.open_received();
            } else if self.failed.is_none() {
                // Messages that arrived together are saved as seen with one write.
                if self.opener.as_ref().is_some_and(Opener::has_opened) {
                    self.save();
                } else if self.has_ended {
                    return None;
                } else {
                    let received = self.subscription.next().await;
                    self.note(received);
                }
            }
        }
    }

    /// Returns whether an item has already arrived. A program that buffers its output writes it out before it waits
    /// for more.
    pub fn has_more(&mut self) -> bool {
        self.receive_ready();
        !(self.opened.is_empty() && self.received.is_empty())
    }

    /// Saves which messages were seen. Call it before the program ends, if it does not read until the end: a device
    /// takes a message of a room that stores nothing only once.
    pub async fn finish(mut self) -> Result<(), Error> {
        self.end_step().await;
        match self.opener {
            Some(mut opener) => opener.finish().await,
            None => Ok(()),
        }
    }

    async fn end_step(&mut self) {
        if let Some(step) = &mut self.step {
            let Left { opener, opened, rest, failed } = step.await;
            self.step = None;
            self.opener = Some(opener);
            self.opened.extend(opened);
            self.received.splice(..0, rest);
            self.failed = self.failed.take().or(failed);
        }
    }

    /// Takes the items that have already arrived, up to a limit.
    fn receive_ready(&mut self) {
        let size = |item: &Item| if let Item::Message(message) = item { message.body.len() } else { 0 };
        let mut bytes: usize = self.received.iter().map(size).sum();
        while self.received.len() < TOGETHER_MAX
            && bytes < TOGETHER_BYTES_MAX
            && self.failed.is_none()
            && !self.has_ended
        {
            let Some(received) = self.subscription.next().now_or_never() else { return };
            self.note(received);
            bytes += self.received.last().map_or(0, size);
        }
    }

    fn note(&mut self, received: Option<Result<Item, Error>>) {
        match received {
            Some(Ok(item)) => self.received.push(item),
            Some(Err(error)) => self.failed = Some(error),
            None => self.has_ended = true,
        }
    }

    fn open_received(&mut self) {
        let Some(mut opener) = self.opener.take() else { return };
        let items = std::mem::take(&mut self.received);
        let step = async move {
            opener.open_ahead(&items).await;
            let (mut opened, mut items) = (Vec::with_capacity(items.len()), items.into_iter());
            while let Some(item) = items.next() {
                match opener.open(item.clone()).await {
                    Ok(item) => opened.push(item),
                    Err(error) => {
                        let rest = std::iter::once(item).chain(items).collect();
                        return Left { opener, opened, rest, failed: Some(error) };
                    }
                }
            }
            Left { opener, opened, rest: Vec::new(), failed: None }
        };
        self.step = Some(step.boxed());
    }

    fn save(&mut self) {
        let Some(mut opener) = self.opener.take() else { return };
        let step = async move {
            let failed = opener.finish().await.err();
            Left { opener, opened: Vec::new(), rest: Vec::new(), failed }
        };
        self.step = Some(step.boxed());
    }
}
