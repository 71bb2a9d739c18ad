//! The type `Unibus`, the entry point of the SDK: a client with the keys of its device. Each feature adds its own
//! methods to this type, in its own folder. `health.rs` has the health check, the counters and the outage monitor.

pub(crate) mod closing;
pub(crate) mod health;

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use unibus_host::files::{Identity, data_dir};
use unibus_proto::id::RoomId;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::Room;

use crate::e2e::{KeyStore, Sealer, Trust};
use crate::transport::singletons::Singletons;
use crate::{Client, ClientConfig, Error, ErrorCode, TokioPlatform};

/// The SDK's main handle: a client of the cluster that acts as one device of a user. Clones share the connections.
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
    pub(crate) client: Client,
    /// Encrypts and decrypts messages with this device's keys. Each reader and publisher gets its own fork of it.
    pub(crate) keys: Arc<Sealer>,
    /// State that parts of the SDK cache between calls, such as the subscriptions on which requests get their replies.
    /// This state may refer to the key store and the trust file of `keys`, so the two fields are always replaced
    /// together.
    pub(crate) feature_state: Arc<Singletons>,
}

pub(crate) fn invalid_error(step: &str, why: impl Display) -> Error {
    Error::new(ErrorCode::Invalid, format!("{step}: {why}"))
}

pub(crate) fn parse_subject(text: &str) -> Result<Subject, Error> {
    text.parse().map_err(|why| invalid_error(&format!("room {text:?}"), why))
}

/// Returns the filter that selects only this room.
pub(crate) fn single_room_filter(subject: &Subject) -> SubjectFilter {
    subject.as_str().parse().expect("a subject is a filter that selects itself")
}

pub(crate) fn parse_room_id(room: &Room) -> Result<RoomId, Error> {
    RoomId::from_bytes(&room.room_id).map_err(|why| Error::new(ErrorCode::VersionSkew, format!("get room: {why}")))
}

/// Calls a handler and returns its future, which yields `None` if either the call or the future panics.
pub(crate) fn catch_panics<F>(call: impl FnOnce() -> F) -> BoxFuture<'static, Option<F::Output>>
where
    F: Future<Output: Send> + Send + 'static,
{
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(work) => AssertUnwindSafe(work).catch_unwind().map(Result::ok).boxed(),
        Err(_) => ready(None).boxed(),
    }
}

impl Unibus {
    /// Signs in with an identity at one of the nodes (host:port), which must be certified by the authority in `ca`.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(identity: unibus_client::proto::files::Identity) -> Result<(), Box<dyn std::error::Error>> {
    /// let ca = std::path::Path::new("ca.crt");
    /// let bus = unibus_client::Unibus::from_identity(identity, ca, ["n1.example.com:7400"]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn from_identity(
        identity: Identity,
        ca: &Path,
        nodes: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Self, Error> {
        let client = Client::connect(TokioPlatform::from_ca_file(ca)?, ClientConfig::new(nodes), identity).await?;
        let bus = Self::from_client(client);
        bus.start_monitor();
        Ok(bus)
    }

    /// Creates a bus from a client that the program has configured itself. Nothing is sent yet.
    ///
    /// ```no_run
    /// # async fn tour(client: unibus_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let bus = unibus_client::Unibus::from_client(client);
    /// # Ok(())
    /// # }
    /// ```
    pub fn from_client(client: Client) -> Self {
        let store = data_dir().map_or_else(KeyStore::in_memory, |dir| KeyStore::in_dir(dir.join("keys")));
        Self::with_store(client, store)
    }
}

impl Unibus {
    /// Creates a bus from a client on any platform and a key store. Nothing is sent yet.
    ///
    /// ```no_run
    /// # async fn tour(client: unibus_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let bus = unibus_client::Unibus::with_store(client, unibus_client::e2e::KeyStore::in_memory());
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub fn with_store(client: Client, store: KeyStore) -> Self {
        let sealer = Sealer::with_store(client, store);
        Self { client: sealer.pinning_client(), keys: sealer.into(), feature_state: Arc::default() }
    }

    /// Replaces the sealer, which encrypts and decrypts, and drops the cached state that was built with the previous
    /// one.
    pub(crate) fn with_sealer(mut self, sealer: Sealer) -> Self {
        let bound = sealer.pinning_client();
        self.client.pins = bound.pins;
        self.client.kept_trust = bound.kept_trust;
        Self { client: self.client, keys: sealer.into(), feature_state: Arc::default() }
    }

    /// Sets the directory of the key store, in place of the user's data directory. For rooms whose keys travel in
    /// letters, such as forward-secret rooms, the directory must outlive the program: without it, the device cannot
    /// read their older messages.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let bus = bus.keys_in("/var/lib/indexer/keys");
    /// # Ok(())
    /// # }
    /// ```
    pub fn keys_in(self, dir: impl Into<PathBuf>) -> Self {
        let sealer = self.keys().with_key_store(KeyStore::in_dir(dir));
        self.with_sealer(sealer)
    }

    /// Keeps the key store in memory, so that nothing is written to disk. That suffices for rooms whose encryption keys
    /// the nodes keep in encrypted form (in keyrings), but not for forward-secret rooms.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let bus = bus.keys_in_memory();
    /// # Ok(())
    /// # }
    /// ```
    pub fn keys_in_memory(self) -> Self {
        self.client.core.journal.lock().follow_key_store(None);
        let sealer = self.keys().with_key_store(KeyStore::in_memory());
        self.with_sealer(sealer)
    }

    /// Makes the bus refuse rooms and users that contradict a trust file, which lists the user keys and room
    /// memberships to expect.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let trust = unibus_client::e2e::Trust::parse(&std::fs::read_to_string("indexer.trust")?)?;
    /// let bus = bus.trusting(trust);
    /// # Ok(())
    /// # }
    /// ```
    pub fn trusting(self, trust: Trust) -> Self {
        let sealer = self.keys().trusting(trust);
        self.with_sealer(sealer)
    }

    /// Returns the object that manages this device's keys: backups, sharing with other devices, and trusted users.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let known = bus.keys().known(&"bob".parse()?).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn keys(&self) -> Sealer {
        self.keys.fork()
    }

    /// Returns the underlying client, which manages users, grants, consumers and the cluster. Its reads do not decrypt.
    /// The call does not wait, so there is nothing to cancel.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let rooms = bus.client().list_rooms(None).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the identity with which the bus signs in.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// println!("signed in as {}", bus.identity().handle);
    /// # Ok(())
    /// # }
    /// ```
    pub fn identity(&self) -> &Identity {
        self.client.identity()
    }
}
