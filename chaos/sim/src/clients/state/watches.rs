//! Readers that follow a room for the whole run: a watch for each kind of entry, and a subscriber.

use std::collections::BTreeMap;

use futures::future::join_all;
use openraft_rt::AsyncRuntime;
use unibus_client::state::{Change, Snapshot, StateKind};
use unibus_client::{Item, Start, SubscribeOptions};
use unibus_raft_store::env::Clock;
use unibus_sim_node::history::state::{KEYS, LOCKS, SCHEDULES, Watch, Watched};
use unibus_sim_node::sim::clock::SimClock;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::{RETRY, Site, version_of};

/// The kinds of entries, with the beginnings of their names.
pub(super) const KINDS: [(StateKind, &str); 3] =
    [(StateKind::Key, KEYS), (StateKind::Lock, LOCKS), (StateKind::Schedule, SCHEDULES)];
/// Most items that one program reads before another one takes over.
const ITEMS_MAX: u64 = 40;

fn of_snapshot(snapshot: &Snapshot) -> Watched {
    let entries = snapshot.entries.iter().map(|entry| (entry.name.clone(), version_of(entry)));
    Watched::Snapshot(snapshot.revision, entries.collect())
}

/// An item of a watch as the history has it.
pub(super) fn watched(change: Change) -> Watched {
    match change {
        Change::Snapshot(snapshot) => of_snapshot(&snapshot),
        Change::Put(entry) => Watched::Change(entry.revision, entry.name.clone(), Some(version_of(&entry).1)),
        Change::Removed { name, revision, .. } => Watched::Change(revision, name, None),
        other => unreachable!("the history has no form for {other:?}"),
    }
}

impl Site {
    /// Runs all readers for ever.
    pub(super) async fn read_along(self) {
        let watches = join_all((0..KINDS.len()).map(|at| Box::pin(self.watch(at))));
        futures::join!(watches, Box::pin(self.note_arrivals()));
    }

    pub(super) fn note_list(&self, snapshot: &Snapshot) {
        self.record().watches.push(Watch { prefix: KEYS, items: vec![of_snapshot(snapshot)], is_complete: false });
    }

    /// Watches one kind with one program after another, each through another node. Most continue where the last one has
    /// ended, and the others begin with a snapshot.
    async fn watch(&self, at: usize) {
        let (kind, prefix) = KINDS[at];
        let mut random = self.random("watch", at);
        let number = self.record().watches.len();
        self.record().watches.push(Watch { prefix, items: Vec::new(), is_complete: true });
        loop {
            let through = self.pinned.get(random.below(2 * self.pinned.len() as u64) as usize);
            let program = self.program(through.map_or(&self.owner, |pinned| &pinned.client)).await;
            let mut watch = program.watch_of(kind, prefix);
            let position = self.record().watches[number].position();
            if let Some(position) = position.filter(|_| random.chance(700_000)) {
                watch = watch.after(position);
            }
            for _ in 0..random.between(1, ITEMS_MAX) {
                let item = Box::pin(watch.next()).await;
                match item.inspect_err(|error| self.excuse(error)) {
                    Ok(change) => self.record().watches[number].items.push(watched(change)),
                    Err(_) => SimRuntime::sleep(RETRY).await,
                }
            }
        }
    }

    /// Records the true time at which each message arrives.
    async fn note_arrivals(&self) {
        let filter = self.setting.subject.parse().expect("a subject is a filter");
        let mut resume = BTreeMap::new();
        loop {
            let options = SubscribeOptions { resume: resume.clone(), ..SubscribeOptions::default() };
            if let Ok(mut items) = self.owner.subscribe(&filter, Start::Earliest, options).await {
                while let Some(Ok(item)) = items.next().await {
                    if let Item::Message(message) = item {
                        self.record().received_ms.entry(message.sequence.0).or_insert(SimClock::default().now_ms());
                    }
                }
                resume = items.positions();
            }
            SimRuntime::sleep(RETRY).await;
        }
    }
}
