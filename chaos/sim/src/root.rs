//! The root of trust. Every harness creates it right after its first admin, as `unibus-node install` does.

use unibus_client::{Client, Error};
use unibus_host::files::Identity;
use unibus_proto::id::Handle;
use unibus_proto::principal::Principal;
use unibus_proto::v1::{DeviceKind, Right};
use unibus_sim_node::sim::random::Random;

/// The user whose key is the root.
pub const RECOVERY: &str = "recovery";

/// Draws the identity of the root.
pub fn recovery(random: &mut Random) -> Identity {
    Identity::generate(RECOVERY.parse().expect("a handle"), DeviceKind::Person, 1, |buffer| random.fill(buffer))
}

/// Makes `recovery` the cluster's root and the spare admin of new rooms, and certifies `admin`. Safe to repeat.
pub async fn create(admin: &Client, recovery: &Identity) -> Result<(), Error> {
    admin.create_root(recovery, true, None).await.map(drop)
}

/// Makes services accept the rooms that `user` creates under `filter`.
pub async fn entitle(admin: &Client, user: &Handle, filter: &str) -> Result<(), Error> {
    let filter = filter.parse().expect("a filter");
    admin.add_grant(&Principal::User(user.clone()), &filter, &[Right::Create]).await.map(drop)
}
