//! A cluster's first admin and its root, and the programs of its users.

use unibus_broker_core::node::Node;
use unibus_broker_core::service::Caller;
use unibus_client::e2e::KeyStore;
use unibus_client::{Client, ClientConfig, Unibus};
use unibus_host::files::{Identity, Root};
use unibus_proto::v1::UserRole;
use unibus_sim::platform::SimPlatform;
use unibus_sim::root;
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::random::Random;

use crate::cluster::{self, identity};

/// The address at which programs reach the cluster.
pub const ADDRESS: &str = "client1:1";

/// The identity of the root.
pub fn recovery() -> Identity {
    root::recovery(&mut Random::stream(0, root::RECOVERY, 0))
}

/// The identity of a service that has the root in its credentials.
pub fn rooted(name: &str) -> Identity {
    identity(name).with_root(Some(Root::of(&recovery())))
}

/// A new program, which remembers nothing.
pub fn program(platform: &SimPlatform, identity: Identity) -> Unibus {
    let client = Client::unconnected(platform.clone(), ClientConfig::new([ADDRESS]), identity);
    Unibus::with_store(client, KeyStore::in_memory())
}

/// Adds the admin alice through a node's local socket, and has her create the root. Returns her program.
pub async fn found(node: &Node<SimEnv>, platform: &SimPlatform) -> Unibus {
    let alice = rooted("alice");
    node.service().add_user(&Caller::Local, cluster::add_user(&alice, UserRole::Admin)).await.unwrap();
    let admin = program(platform, alice);
    root::create(admin.client(), &recovery()).await.unwrap();
    admin
}

/// Adds and certifies a user, and returns the user's identity.
pub async fn add_user(admin: &Unibus, name: &str, role: UserRole) -> Identity {
    let identity = rooted(name);
    admin.client().add_user(&identity.public_card(), role).await.unwrap();
    identity
}
