//! Credentials: everything that a program needs to sign in, from its environment or from a profile.
//!
//! `environment.rs` finds them, `command.rs` runs a command that prints them, and `parts.rs` checks their public parts.
//! `profiles.rs` chooses a profile, `profile_nodes.rs` remembers its nodes, and `keeper.rs` rotates a service's secret.

mod command;
mod environment;
mod error;
pub(crate) mod keeper;
mod parts;
pub(crate) mod profile_nodes;
mod profiles;

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use unibus_host::files::{CredentialBundle, Identity};
use unibus_macros::compiled_once;

pub use environment::Environment;
pub use error::CredentialsError;
pub use profiles::{ProfileChoice, Profiles};

use crate::e2e::{KeyStore, Trust};
use crate::transport::known_ends::KnownEnds;
use crate::transport::saved::SavedCluster;
use crate::{Client, ClientConfig, Error, ErrorCode, ProfileNodes, RoomCreation, Situation, TokioPlatform, Unibus};

/// The address under which a client knows a backup. Nothing resolves it or connects to it.
const BACKUP_ADDRESS: &str = "backup:0";
/// The time limit of a call that a backup answers. A disk may be slow, and there is no other node to try.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(3_600);

/// An identity with the certificate authority and the nodes of its cluster, its trust file, and the place of its key
/// store. `Debug` shows no secret.
///
/// [`from_env`](Self::from_env) uses the first of these sources that is present:
///
/// 1. The profile that `UNIBUS_PROFILE` names.
/// 2. The environment. A bundle from `unibusctl service new` comes from `UNIBUS_CREDENTIALS`, or else from the systemd
///    credential `unibus`. `UNIBUS_IDENTITY`, `UNIBUS_CA`, `UNIBUS_NODES`, `UNIBUS_TRUST` and `UNIBUS_TRUST_ROOT` replace
///    parts of the bundle, or stand in for it. With the suffix `_FILE`, each variable names a file, and with
///    `_COMMAND` a shell command that prints the value.
/// 3. The default profile of `unibusctl`.
///
/// The key store is in the user's data directory for a profile, and otherwise in memory. `UNIBUS_KEY_STORE` overrides
/// that with a directory or the word `memory`.
#[derive(Clone)]
pub struct Credentials {
    source: String,
    identity: Identity,
    ca: String,
    nodes: Vec<String>,
    trust: Trust,
    /// Directory of the key store; `None` stands for memory.
    key_store: Option<PathBuf>,
    /// Path of the profile's file; `None` without a profile. Node addresses learnt from the cluster are saved beside
    /// it.
    profile: Option<PathBuf>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("source", &self.source)
            .field("identity", &self.identity)
            .field("nodes", &self.nodes)
            .field("key_store", &self.key_store)
            .finish_non_exhaustive()
    }
}

#[compiled_once]
impl Credentials {
    /// Loads the credentials of this process. It blocks while it reads files or runs a command, and never prompts: a
    /// sealed identity needs `UNIBUS_PASSPHRASE_FILE` or the systemd credential `unibus-passphrase`.
    pub fn from_env() -> Result<Self, CredentialsError> {
        Environment::of_process().load()
    }

    /// Loads the credentials of a profile, with the trust file beside its identity file.
    pub fn from_profile(name: &str) -> Result<Self, CredentialsError> {
        Environment::of_process().load_profile(name)
    }

    /// Parses a bundle that the program has fetched itself. The key store is in memory.
    pub fn from_bundle(text: &str) -> Result<Self, CredentialsError> {
        let source = "credential bundle";
        let remedy = environment::BUNDLE_REMEDY;
        // A program that reads a file as UTF-8 keeps its byte-order mark.
        let text = unibus_host::input::text::decode(text.as_bytes());
        let text = text.map_err(|error| CredentialsError::new(format!("{source}: {error}"), remedy))?;
        let bundle = CredentialBundle::parse(Path::new(source), &text);
        let bundle = bundle.map_err(|error| CredentialsError::from_identity_error(&error, remedy))?;
        Ok(Self {
            source: source.into(),
            ca: parts::parse_ca(source, &bundle.ca)?,
            nodes: parts::parse_nodes(source, bundle.nodes.iter().map(String::as_str), remedy)?,
            trust: bundle.trust.map(|text| parts::parse_trust(source, &text)).transpose()?.unwrap_or_default(),
            identity: bundle.identity,
            key_store: None,
            profile: None,
        })
    }

    /// Reads the trust file beside an identity file, for a program that loads the identity itself. The result is empty
    /// if there is no such file.
    #[doc(hidden)]
    pub fn trust_beside(identity: &Path) -> Result<Trust, CredentialsError> {
        parts::trust_beside(identity)
    }

    /// The origin of the identity, such as `UNIBUS_CREDENTIALS` or `profile "dev"`.
    #[doc(hidden)]
    pub fn source(&self) -> &str {
        &self.source
    }

    /// The identity to sign in with.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The certificate authority against which the nodes' certificates are checked, in PEM format.
    #[doc(hidden)]
    pub fn ca(&self) -> &str {
        &self.ca
    }

    /// The configured addresses of nodes (host:port).
    #[doc(hidden)]
    pub fn nodes(&self) -> &[String] {
        &self.nodes
    }

    /// The content of the trust file, which is empty if there is none.
    #[doc(hidden)]
    pub fn trust(&self) -> &Trust {
        &self.trust
    }

    /// The directory of the key store; `None` if the key store is in memory.
    #[doc(hidden)]
    pub fn key_store(&self) -> Option<&Path> {
        self.key_store.as_deref()
    }

    /// Returns the node addresses in the profile together with those learnt from the cluster; `None` if the credentials
    /// are not from a profile.
    #[doc(hidden)]
    pub fn profile_nodes(&self) -> Option<ProfileNodes> {
        self.profile.as_deref().map(|profile| ProfileNodes::of(profile, &self.nodes))
    }

    /// Creates a client that signs in with its first call. `configure` may change its default settings.
    #[doc(hidden)]
    pub fn client(&self, configure: impl FnOnce(ClientConfig) -> ClientConfig) -> Client {
        let known = self.profile_nodes();
        let config = known.as_ref().map_or_else(|| ClientConfig::new(&self.nodes), ProfileNodes::config);
        let client = Client::unconnected(TokioPlatform::new(&self.ca), configure(config), self.identity.clone());
        if let Some(known) = known {
            known.complete(&client);
        }
        client.core.journal.lock().follow_key_store(self.key_store.as_ref());
        client.keeping_trust_in(self.key_store.clone().map_or_else(KeyStore::in_memory, KeyStore::in_dir))
    }

    /// Creates a client whose calls a backup answers. Its [bus](Self::bus) never changes the key store.
    #[doc(hidden)]
    pub fn backup_client(&self, saved: SavedCluster) -> Client {
        let config = ClientConfig {
            nodes: vec![BACKUP_ADDRESS.into()],
            cluster_id: Some(saved.id),
            pin: Some(BACKUP_ADDRESS.into()),
            patience: BACKUP_TIMEOUT,
            attempt_timeout: BACKUP_TIMEOUT,
            answer_timeout: BACKUP_TIMEOUT,
            silence_timeout: BACKUP_TIMEOUT,
        };
        let client =
            Client::unconnected(TokioPlatform::new(&self.ca).answered_by(saved), config, self.identity.clone());
        *client.core.ends.lock() = KnownEnds::disabled();
        client.keeping_trust_in(KeyStore::for_backup(self.key_store.clone()))
    }

    /// Creates the bus with which one room of a backup is read, in order to copy it into the cluster of `live`. The
    /// subject stands for the room of `creation`, which the caller vouches for, because the trust file may list a later
    /// room by now. The bus knows the same ended keys as `live`.
    #[doc(hidden)]
    pub fn bus_for_copy(&self, saved: SavedCluster, creation: &RoomCreation, live: &Client) -> Unibus {
        let client = self.backup_client(saved);
        *client.core.ends.lock() = KnownEnds::new(live.known_ends());
        self.bus(client).trusting(self.trust.clone().without_anchors().with_room(creation))
    }

    /// Creates a bus from a client, with the key store and the trust file of these credentials. Nothing is sent yet.
    #[doc(hidden)]
    pub fn bus(&self, client: Client) -> Unibus {
        if client.core.platform.saved_cluster().is_some() {
            let store = KeyStore::for_backup(self.key_store.clone());
            return Unibus::with_store(client, store).trusting(self.trust.clone().without_anchors());
        }
        let bus = Unibus::from_client(client).trusting(self.trust.clone());
        match &self.key_store {
            Some(dir) => bus.keys_in(dir),
            None => bus.keys_in_memory(),
        }
    }

    /// Like [`bus`](Self::bus), but signs in as a background task.
    #[doc(hidden)]
    pub fn sign_in_lazily(&self, client: Client) -> Unibus {
        let bus = self.bus(client);
        bus.start_monitor();
        bus.keys.verifier().watch_for_restores();
        bus
    }

    /// Like [`bus`](Self::bus), but signs in first, so that wrong credentials fail here with their remedy.
    ///
    /// Cancel safe.
    #[doc(hidden)]
    pub async fn sign_in(&self, client: Client) -> Result<Unibus, Error> {
        if let Err(mut error) = client.topology().await {
            if let Some(remedy) = self.remedy(&error) {
                error.message = format!("{}; {remedy}", error.message);
            }
            return Err(error);
        }
        let bus = self.bus(client);
        bus.start_monitor();
        bus.keys.verifier().watch_for_restores();
        Ok(bus)
    }

    /// The remedy for an error with which a cluster refuses these credentials; `None` for any other error.
    #[doc(hidden)]
    pub fn remedy(&self, error: &Error) -> Option<String> {
        let user = &self.identity.handle;
        if error.has(crate::Reason::UnknownAuthority) {
            return Some(format!(
                "the credentials from {} lack the authority of these nodes; if it was replaced, update a bundle with \
                 `unibusctl service refresh FILE` or name the new client-ca.crt in UNIBUS_CA_FILE, and update a profile \
                 with `unibusctl profile add`; otherwise use credentials that were made for the cluster at {}",
                self.source,
                self.nodes.join(", ")
            ));
        }
        if error.situation == Situation::OtherServer {
            return Some(format!(
                "the credentials from {} name the nodes {}; correct the addresses, or use credentials that were made \
                 for the cluster at these addresses",
                self.source,
                self.nodes.join(", ")
            ));
        }
        if error.refuses_ended_device() {
            return Some(format!(
                "the credentials from {} will never work again; a service or an agent needs the secret that `unibusctl \
                 service rotate {user}` wrote last, and a person needs another device (`unibusctl device add`)",
                self.source
            ));
        }
        error.refuses_credentials_of(user.as_str()).then(|| {
            format!(
                "the credentials from {} are those of user {user}; an admin can check that user with `unibusctl user \
                 info {user}`, and undo a revocation with `unibusctl user reinstate {user}`, but never that of a \
                 replaced root, whose place the new root's credentials take; a revoked device or a \
                 user of another cluster needs new credentials, and after a restore from before a rotation a service \
                 needs `unibusctl service rotate {user}` again, with --leaked if the first one had it",
                self.source
            )
        })
    }
}

#[compiled_once]
impl Unibus {
    /// Signs in with a profile that `unibusctl profile add` or `unibus-node dev` created.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour() -> Result<(), Box<dyn std::error::Error>> {
    /// let bus = unibus_client::Unibus::connect("dev").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect(profile: &str) -> Result<Self, Error> {
        Self::from_credentials(&Credentials::from_profile(profile)?).await
    }

    /// Signs in with the credentials in the environment, or else with the default profile. [`Credentials`] lists the
    /// variables and their order.
    ///
    /// Cancel safe. A credential command that has started runs until it ends or its time limit has passed.
    ///
    /// ```no_run
    /// # async fn run() -> Result<(), unibus_client::Error> {
    /// let bus = unibus_client::Unibus::from_env().await?;
    /// bus.publisher("jobs.in").await?.send("resize 17").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn from_env() -> Result<Self, Error> {
        #[allow(clippy::disallowed_methods, reason = "there is no client yet, and so no `Platform`")]
        let loaded = tokio::task::spawn_blocking(Credentials::from_env).await;
        let loaded = loaded.map_err(|error| Error::new(ErrorCode::Internal, format!("load credentials: {error}")))?;
        Self::from_credentials(&loaded?).await
    }

    /// Returns a bus at once, and signs in as a background task, so that a program can start while the cluster is down.
    /// Until the sign-in succeeds, calls behave as in any outage. It must be called within a Tokio runtime.
    ///
    /// ```no_run
    /// # async fn run() -> Result<(), unibus_client::Error> {
    /// let bus = unibus_client::Unibus::lazy(&unibus_client::Credentials::from_env()?);
    /// bus.wait_connected().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lazy(credentials: &Credentials) -> Self {
        credentials.sign_in_lazily(credentials.client(|config| config))
    }

    /// Signs in with credentials, and uses their key store and trust.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn run(secret: &str) -> Result<(), unibus_client::Error> {
    /// use unibus_client::{Credentials, Unibus};
    ///
    /// let bus = Unibus::from_credentials(&Credentials::from_bundle(secret)?).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn from_credentials(credentials: &Credentials) -> Result<Self, Error> {
        credentials.sign_in(credentials.client(|config| config)).await
    }
}
