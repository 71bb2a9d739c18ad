//! A user who loses access to the stored rooms and gets it back, again and again: by revocation, or by removal of a
//! grant. They listen through every node all the while.

use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_client::{Client, Error, Item, Start, SubscribeOptions};
use unibus_host::files::Identity;
use unibus_proto::id::Handle as User;
use unibus_proto::principal::Principal;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{DeviceKind, Right, UserRole};
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::{Handle, SimRuntime};

use super::workload::Load;
use crate::platform::SimPlatform;
use crate::run::{Run, liveness};

/// Selects the stored rooms.
const ROOMS: &str = "sim.>";
/// Pause before a client that failed tries again.
const RETRY: Duration = Duration::from_millis(100);
/// Longest time between two changes.
const PAUSE_MS_MAX: u64 = 1_500;

fn rooms() -> SubjectFilter {
    ROOMS.parse().expect("a valid filter")
}

impl Run {
    /// Adds the user, starts their listeners, and starts the task that takes their access away.
    pub(crate) async fn start_fences(&self, plan: &Plan) -> Result<(), Violation> {
        let mut random = Random::stream(plan.seed, "fences", 0);
        let eve = "eve".parse().expect("a valid handle");
        let eve = Identity::generate(eve, DeviceKind::Service, 1, |buffer| random.fill(buffer));
        let client = self.client().await;
        let failed = |error: Error| liveness(format!("the user who loses access cannot be added: {error}"));
        client.add_user(&eve.public_card(), UserRole::Member).await.map_err(failed)?;
        let access = Access { user: eve.handle.clone(), rooms: rooms() };
        access.give(&client, true).await.map_err(failed)?;
        for (number, node) in (700..).zip(self.cluster.ids()) {
            let (load, platform, eve) = (self.load().clone(), self.platform(number), eve.clone());
            let domain = self.handle.open_domain(&format!("eve@n{node}"));
            let _detached = self.handle.spawn_in(domain, listen(load, platform, eve, format!("n{node}")));
        }
        let load = self.load().clone();
        let _detached = self.handle.spawn_in(Domain::HARNESS, async move {
            while !load.stopped() {
                SimRuntime::sleep(Duration::from_millis(random.below(PAUSE_MS_MAX))).await;
                let by_grant = random.chance(500_000);
                lose(&load, &client, &access, by_grant).await;
                SimRuntime::sleep(Duration::from_millis(random.below(PAUSE_MS_MAX))).await;
                load.recorder.regains();
                regain(&load, &client, &access, by_grant).await;
            }
        });
        Ok(())
    }
}

/// A user's access to the stored rooms. It is taken away by removing one grant or by revoking the user.
pub struct Access {
    /// The user.
    pub user: User,
    /// The rooms that they may read.
    pub rooms: SubjectFilter,
}

impl Access {
    /// Takes the access away. False if a shard was not told, so that the access may remain there. A node that was cut
    /// off does not count: it applies this change before anything newer.
    pub async fn take(&self, client: &Client, by_grant: bool) -> Result<bool, Error> {
        let missing = match by_grant {
            true => client.remove_grant(&self.principal(), &self.rooms, &[Right::Subscribe]).await?.missing,
            false => client.revoke_user(&self.user).await?.missing,
        };
        Ok(!missing.iter().any(|what| what.starts_with("shard")))
    }

    /// Gives the access back.
    pub async fn give(&self, client: &Client, by_grant: bool) -> Result<(), Error> {
        match by_grant {
            true => client.add_grant(&self.principal(), &self.rooms, &[Right::Subscribe]).await.map(drop),
            false => client.reinstate_user(&self.user).await.map(drop),
        }
    }

    fn principal(&self) -> Principal {
        Principal::User(self.user.clone())
    }
}

/// Takes the access away, retrying until every shard was told, and records when it was gone.
async fn lose(load: &Load, client: &Client, access: &Access, by_grant: bool) {
    loop {
        match access.take(client, by_grant).await {
            Ok(true) => return load.recorder.loses(),
            Ok(false) => Handle::current().note("eve's access is not lost everywhere"),
            Err(error) => Handle::current().note(&format!("eve's access cannot be taken: {error}")),
        }
        SimRuntime::sleep(RETRY).await;
        if regain(load, client, access, by_grant).await {
            return;
        }
    }
}

/// Gives the access back, retrying until it succeeds. True if the load has ended meanwhile.
async fn regain(load: &Load, client: &Client, access: &Access, by_grant: bool) -> bool {
    while let Err(error) = access.give(client, by_grant).await {
        Handle::current().note(&format!("eve's access cannot be given back: {error}"));
        SimRuntime::sleep(RETRY).await;
    }
    load.stopped()
}

/// Listens through one node for ever, as far as the user's access allows.
async fn listen(load: Load, platform: SimPlatform, identity: Identity, node: String) {
    loop {
        let client = load.connect(&platform, &identity, Some(node.clone())).await;
        let options = SubscribeOptions { pin: Some(node.clone()), ..SubscribeOptions::default() };
        if let Ok(mut subscription) = client.subscribe(&rooms(), Start::Latest, options).await {
            while let Some(Ok(item)) = subscription.next().await {
                if let Item::Message(message) = &item {
                    load.recorder.overheard(&node, &message.body);
                }
            }
        }
        SimRuntime::sleep(RETRY).await;
    }
}
