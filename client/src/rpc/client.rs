//! The type [`Client`], a cloneable handle through which a signed-in device calls the cluster.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use unibus_host::files::Identity;
use unibus_macros::compiled_once;
use unibus_proto::id::{ClusterId, ProducerId, RequestId};
use unibus_proto::signed::sha256;
use unibus_proto::v1;

use super::root::KeptTrust;
use super::signing::{Pins, RosterChain};
use crate::transport::core::Core;
use crate::transport::nodes::Target;
use crate::transport::platform::{Platform, SharedPlatform, random};
use crate::transport::unary::unary;
use crate::{ClientConfig, ClientEvent, Error};

/// A signed-in client of a cluster. Cheap to clone; all clones share connections and token.
///
/// A failed call is repeated at other nodes with the same ids, until [`ClientConfig::patience`] ends.
pub struct Client {
    pub(crate) core: Arc<Core>,
    /// The user whose consumers this handle's calls refer to. `None` means the signed-in user.
    pub(crate) consumers_of: Option<Arc<unibus_proto::id::Handle>>,
    /// If true, advancing a consumer's position through this client leaves the skipped messages in the room, even if
    /// the user has the right to delete them.
    pub(crate) without_admin_rights: bool,
    /// Checks each membership change that this client signs against what the device remembers, and records the change
    /// afterwards. `None` unless the client is bound to a key store.
    pub(crate) pins: Option<Arc<dyn Pins>>,
    /// The key store's records of an adopted root and of the access log. With `None`, both are kept only in memory.
    pub(crate) kept_trust: Option<Arc<KeptTrust>>,
    /// The state of the membership history of the room that this client changed last. It is cached, so that a series of
    /// changes reads that history only once.
    pub(crate) last_chain: Arc<Mutex<Option<Arc<RosterChain>>>>,
}

impl Clone for Client {
    fn clone(&self) -> Self {
        Self {
            core: self.core.clone(),
            consumers_of: self.consumers_of.clone(),
            without_admin_rights: self.without_admin_rights,
            pins: self.pins.clone(),
            kept_trust: self.kept_trust.clone(),
            last_chain: self.last_chain.clone(),
        }
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("identity", &self.core.identity)
            .field("cluster", &self.core.cluster_id())
            .finish_non_exhaustive()
    }
}

unary!(read who, "AuthService/WhoAmI", v1::WhoAmIRequest, v1::WhoAmIResponse);

#[compiled_once]
impl Client {
    /// Signs in at one of the nodes and learns the addresses of the others.
    pub async fn connect(platform: impl Platform, config: ClientConfig, identity: Identity) -> Result<Self, Error> {
        Self::unconnected(platform, config, identity).into_connected().await
    }

    #[compiled_once]
    async fn into_connected(self) -> Result<Self, Error> {
        self.core.refresh_topology().await?;
        Ok(self)
    }

    /// Creates a client that signs in only with its first call, so that [`Client::events`] can be watched from the
    /// start.
    #[doc(hidden)]
    pub fn unconnected(platform: impl Platform, config: ClientConfig, identity: Identity) -> Self {
        Self::on(Arc::new(platform), config, identity)
    }

    pub(crate) fn on(platform: SharedPlatform, config: ClientConfig, identity: Identity) -> Self {
        Self {
            core: Core::new(platform, config, identity),
            consumers_of: None,
            without_admin_rights: false,
            pins: None,
            kept_trust: None,
            last_chain: Arc::default(),
        }
    }

    /// Creates a client for another identity, with the same nodes and settings. It signs in with its first call. An
    /// identity without a root of trust inherits the one that this client has [found](Self::find_root) so far, and
    /// every identity what it knows of the access log.
    #[doc(hidden)]
    pub fn as_user(&self, identity: Identity) -> Self {
        let root = identity.root().or(self.known_root());
        let identity = identity.with_root(root).with_ended_keys(&self.known_ends());
        let client = Self::on(self.core.platform.clone(), self.core.config.clone(), identity);
        // The configured nodes may all have been retired.
        let members = self.core.nodes().members().to_vec();
        client.core.nodes().add(&members);
        self.pass_access_to(&client);
        *client.core.journal.lock() = self.core.journal.lock().clone();
        client
    }

    /// The identity that the client signs in with.
    #[doc(hidden)]
    pub fn identity(&self) -> &Identity {
        &self.core.identity
    }

    /// The cluster's id, known from the first sign-in on.
    #[doc(hidden)]
    pub fn cluster_id(&self) -> ClusterId {
        self.core.cluster_id()
    }

    /// Subscribes to the client's future events, such as failovers. A receiver that does not keep up misses some.
    #[doc(hidden)]
    pub fn events(&self) -> mpsc::Receiver<ClientEvent> {
        self.core.events.watch()
    }

    /// Generates a random request id. All attempts of one change send the same id, so that the change is applied once.
    pub(crate) fn request_id(&self) -> bytes::Bytes {
        RequestId(random(&self.core.platform)).to_bytes()
    }

    /// Returns the producer id that a [named](crate::PublisherBuilder::named) publisher has on this device.
    #[doc(hidden)]
    pub fn producer_named(&self, name: &str) -> ProducerId {
        let hash = sha256(&[name.as_bytes(), &self.identity().device_id().0].concat());
        ProducerId(*hash.first_chunk().expect("a hash is longer"))
    }

    /// Returns the user, device and role with which the cluster has authenticated this client.
    pub async fn who_am_i(&self) -> Result<v1::WhoAmIResponse, Error> {
        self.core.who(&self.core.target(Target::Any), v1::WhoAmIRequest {}).await
    }
}
