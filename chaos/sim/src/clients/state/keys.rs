//! Clients that read and write the same few keys, each through its own node, and a visitor who loses the right to.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_client::state::StateKind;
use unibus_proto::v1::RoomRole;
use unibus_sim_node::history::state::{Answer, KEYS, Timing};
use unibus_sim_node::sim::hub::Endpoint;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::{Program, Site, Terms, open, version_of};

/// The keys that never expire.
pub(super) const LASTING: [&str; 2] = ["key/a", "key/b"];
/// The key that is always written with a time to live.
const BRIEF: &str = "key/brief";
/// Longest time to live in milliseconds. About half of the values expire before they are replaced.
const TTL_MS_MAX: u64 = 1_500;
/// Time after which a read is given up, so that the reads which wait in a paused node are recent ones.
const READ_PATIENCE: Duration = Duration::from_secs(1);
/// Longest time after which a write is disturbed, in microseconds. Nearby nodes commit in less.
const DISTURB_MICROS_MAX: u64 = 40_000;

impl Site {
    /// Reads and writes through one node until the load ends.
    pub(super) async fn use_keys(&self, at: usize) {
        let client = &self.pinned[at].client;
        let mut random = self.random("keys", at);
        let mut program = self.program(client).await;
        // The revisions that this client has seen last, which its conditions name.
        let mut known = BTreeMap::new();
        while self.goes_on() {
            let name = [LASTING[0], LASTING[0], LASTING[1], BRIEF][random.below(4) as usize];
            let revision = known.entry(name).or_insert(0);
            match random.below(40) {
                0 => program = self.program(client).await,
                1..=3 => self.list(&program).await,
                4..=19 => *revision = self.get(&program, name).await.unwrap_or(*revision),
                _ => *revision = self.change(&program, at, (name, *revision), &mut random).await.unwrap_or(*revision),
            }
            self.pause(&mut random, 1).await;
        }
    }

    /// Reads a key, and returns its revision.
    async fn get(&self, program: &Program, name: &str) -> Option<u64> {
        let began = self.now();
        let answer = SimRuntime::timeout(READ_PATIENCE, Box::pin(program.get(name))).await.ok()?;
        let entry = answer.inspect_err(|error| self.excuse(error)).ok()?;
        self.note_read(name, began, entry.as_ref().map(version_of));
        Some(entry.map_or(0, |entry| entry.revision))
    }

    /// Lists the keys, which is both a snapshot and a read of each.
    async fn list(&self, program: &Program) {
        let began = self.now();
        let Ok(answer) = SimRuntime::timeout(READ_PATIENCE, Box::pin(program.list(KEYS))).await else { return };
        let Ok(snapshot) = answer.inspect_err(|error| self.excuse(error)) else { return };
        for name in LASTING.into_iter().chain([BRIEF]) {
            self.note_read(name, began, snapshot.entries.iter().find(|entry| entry.name == name).map(version_of));
        }
        self.note_list(&snapshot);
    }

    /// Writes a key whose revision was `known`, and returns its revision. Some writes are cancelled on their way, and
    /// some lose their connection, so that the SDK repeats them.
    async fn change(&self, program: &Program, at: usize, key: (&str, u64), random: &mut Random) -> Option<u64> {
        let (name, known) = key;
        let deletes = random.below(6) == 0;
        let if_revision = random.chance(500_000).then_some(known);
        let timing = (name == BRIEF).then(|| Timing::After(random.between(1, TTL_MS_MAX)));
        let write = Box::pin(self.write(program, name, Terms { deletes, if_revision, timing, fence: None }));

        let delay = Duration::from_micros(random.below(DISTURB_MICROS_MAX));
        let answer = match random.below(8) {
            0 => SimRuntime::timeout(delay, write).await.ok()?,
            1 | 2 => futures::join!(write, self.disconnect(at, delay)).0,
            _ => write.await,
        };
        match answer {
            Answer::Done(_) if deletes => Some(0),
            Answer::Done(revision) | Answer::ConditionFailed(revision) => Some(revision),
            _ => None,
        }
    }

    /// Breaks the calls of a pinned client after a delay.
    async fn disconnect(&self, at: usize, delay: Duration) {
        SimRuntime::sleep(delay).await;
        let node = Endpoint::node(self.run.cluster.ids()[at]);
        self.run.cluster.hub().break_pair(node, self.pinned[at].endpoint, "connection lost");
    }

    /// Adds and removes the visitor, who then tries to read. In the encrypted room each change needs new keyrings.
    pub(super) async fn come_and_go(&self) {
        let mut random = self.random("visitor", 0);
        let visitor = &self.visitor.identity().handle;
        loop {
            SimRuntime::sleep(Duration::from_secs(random.between(1, 6))).await;
            if !self.goes_on() {
                return;
            }
            let program = match Box::pin(self.owner.add_member(self.room, visitor, RoomRole::Reader)).await {
                Ok(_) => open(&self.visitor, &self.setting.subject()).await.ok(),
                Err(_) => None,
            };
            self.pause(&mut random, 1).await;

            let is_removed = Box::pin(self.owner.remove_member(self.room, visitor)).await.is_ok();
            if let Some(program) = program.filter(|_| is_removed) {
                let is_answered = Box::pin(program.get_of(StateKind::Key, LASTING[0])).await.is_ok();
                self.record().reads_after_removal += u64::from(is_answered);
            }
        }
    }
}
