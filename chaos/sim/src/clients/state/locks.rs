//! Clients that take turns with one lock, and a holder of another lock who dies or is cut off.

use std::time::Duration;

use futures::future::{Either, select};
use openraft_rt::AsyncRuntime;
use unibus_client::state::Lock;
use unibus_sim_node::history::state::Hold;
use unibus_sim_node::sim::hub::Endpoint;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::ending::PATIENCE;
use super::{FIRST_CLIENT, Program, RETRY, Site, Terms};
use crate::platform::SimPlatform;

const BUSY: &str = "lock/busy";
const ABANDONED: &str = "lock/abandoned";
/// The key that holders write under their fences.
const GUARDED: &str = "key/guarded";
/// The shortest time to live that nodes accept, so that a lock can expire within the load.
const TTL: Duration = Duration::from_secs(10);
/// Time after which a client that waits for its turn looks whether the load has ended.
const WAIT: Duration = Duration::from_secs(2);

/// A lock with the number of its record.
struct Held {
    lock: Lock,
    number: usize,
}

impl Site {
    /// Acquires a lock, and records that. `None` if it is not granted within `wait`.
    async fn acquire(&self, program: &Program, name: &'static str, wait: Duration) -> Option<Held> {
        let asked = self.now();
        let answer = program.lock(name).ttl(TTL).value(self.setting.marker).wait(wait).await;
        let lock = answer.inspect_err(|error| self.excuse(error)).ok()?;
        let number = self.record().holds.len();
        self.record().holds.push(Hold { name, token: lock.token(), asked, acquired: self.now(), until: 0 });
        let held = Held { lock, number };
        self.note_promise(&held);
        Some(held)
    }

    /// Records the time until which the SDK promises a lock. Returns false if it counts as lost.
    fn note_promise(&self, held: &Held) -> bool {
        let remaining = held.lock.remaining();
        if !remaining.is_zero() {
            self.record().holds[held.number].until = self.now() + remaining.as_nanos() as u64;
        }
        !remaining.is_zero()
    }

    async fn release(&self, held: Held) {
        self.note_promise(&held);
        let until = self.record().holds[held.number].until.min(self.now());
        self.record().holds[held.number].until = until;
        if let Err(error) = Box::pin(held.lock.release()).await {
            self.excuse(&error);
        }
    }

    /// Acquires the lock, writes under its fence and releases it, until the load ends. The fence is sometimes used
    /// again.
    pub(super) async fn take_turns(&self, at: usize) {
        let mut random = self.random("turns", at);
        let client = if at == 0 { &self.owner } else { &self.pinned[at % self.pinned.len()].client };
        let program = self.program(client).await;
        while self.goes_on() {
            if let Some(held) = self.acquire(&program, BUSY, WAIT).await {
                let fence = held.lock.fence();
                let fenced = || Terms { fence: Some(fence.clone()), ..Terms::default() };
                self.write(&program, GUARDED, fenced()).await;
                self.pause(&mut random, 2).await;
                self.release(held).await;
                if random.chance(300_000) {
                    self.write(&program, GUARDED, fenced()).await;
                }
            }
            self.pause(&mut random, 3).await;
        }
    }

    /// Lets a program acquire a lock and then die or lose its network, while another one waits for the lock.
    pub(super) async fn abandon_lock(&self) {
        let mut random = self.random("abandon", 0);
        let platform =
            self.run.platform(FIRST_CLIENT + 100 + u64::from(self.setting.subject == super::ENCRYPTED.subject));
        let endpoint = platform.endpoint();
        let holder = self.run.handle.open_domain(&format!("holder in {}", self.setting.subject));
        let _detached = self.run.handle.spawn_in(holder, self.clone().hold(platform));
        while self.goes_on() && !self.record().holds.iter().any(|hold| hold.name == ABANDONED) {
            SimRuntime::sleep(RETRY).await;
        }

        let strike = async {
            self.pause(&mut random, 1).await;
            if random.chance(500_000) {
                let hub = self.run.cluster.hub();
                for node in self.run.cluster.ids().into_iter().map(Endpoint::node) {
                    hub.cut(node, endpoint);
                    hub.cut(endpoint, node);
                }
                self.await_end_of_load().await;
            }
            self.run.handle.kill(holder);
            self.await_end_of_load().await;
            SimRuntime::sleep(PATIENCE).await;
        };
        let succeed = async {
            let program = self.program(&self.owner).await;
            loop {
                match self.acquire(&program, ABANDONED, Duration::MAX).await {
                    Some(held) => return self.release(held).await,
                    None => SimRuntime::sleep(RETRY).await,
                }
            }
        };
        if matches!(select(Box::pin(strike), Box::pin(succeed)).await, Either::Left(_)) {
            self.record().overdue.push(ABANDONED.into());
        }
        self.run.handle.kill(holder);
    }

    /// Keeps the lock for as long as the SDK can, and then writes under its fence all the same.
    async fn hold(self, platform: SimPlatform) {
        let client = self.run.load().connect(&platform, self.owner.identity(), None).await;
        let program = self.program(&client).await;
        let Some(held) = self.acquire(&program, ABANDONED, Duration::MAX).await else { return };
        while self.note_promise(&held) {
            SimRuntime::sleep(RETRY).await;
        }
        self.write(&program, GUARDED, Terms { fence: Some(held.lock.fence()), ..Terms::default() }).await;
    }

    async fn await_end_of_load(&self) {
        while self.goes_on() {
            SimRuntime::sleep(RETRY).await;
        }
    }
}
