//! The end of the rooms with state: their deadlines pass, and their contents are read for the checkers.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft_rt::{AsyncRuntime, Instant};
use unibus_client::e2e::{KeyStore, Sealer};
use unibus_client::state::StateError;
use unibus_client::{Error, Item, Start, SubscribeOptions};
use unibus_machine::Machine;
use unibus_proto::id::NodeId;
use unibus_proto::state::{DUE_HEADER, MISSED_HEADER, SCHEDULE_HEADER};
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::{StateEntry, Timetable};
use unibus_sim_node::history::state::{Change, End, Firing, Timing, Watch, Watched};
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::sim::runtime::SimRuntime;
use unibus_sim_node::sim::timer::SimInstant;

use super::schedules::HEARTBEAT;
use super::watches::{KINDS, watched};
use super::{ENCRYPTED, PLAINTEXT, RETRY, Running, Site, Terms, stuck};
use crate::run::{Run, locked};

/// Time within which a healed cluster must handle a deadline. Most clocks may be a minute behind, or may have been a
/// minute ahead.
pub(super) const PATIENCE: Duration = Duration::from_secs(150);

fn timing_of(entry: &StateEntry) -> Option<Timing> {
    match entry.timetable().and_then(|timetable| timetable.times.as_ref()) {
        Some(Times::AfterMs(delay_ms)) => Some(Timing::After(*delay_ms)),
        Some(Times::AtMs(time_ms)) => Some(Timing::At(*time_ms)),
        Some(Times::EveryMs(period_ms)) => Some(Timing::Every(*period_ms)),
        _ => entry.terms().map(|terms| terms.ttl_ms).filter(|ttl_ms| *ttl_ms > 0).map(Timing::After),
    }
}

/// Waits until a condition holds, and returns false if it does not within [`PATIENCE`].
async fn comes_true(holds: impl Fn() -> bool) -> bool {
    let began = SimInstant::now();
    while !holds() {
        if began.elapsed() > PATIENCE {
            return false;
        }
        SimRuntime::sleep(RETRY).await;
    }
    true
}

impl Site {
    /// Looks into a node's replica of the room. Unlike a client's read, this never makes the node handle a deadline.
    fn view<T>(&self, id: NodeId, look: impl FnOnce(&Machine) -> T) -> Option<T> {
        let node = self.run.cluster.node(id)?;
        let mut groups = self.run.cluster.groups().filter_map(|group| node.store().group(group));
        Some(groups.find(|group| group.view(|machine| machine.has_state(self.room)))?.view(look))
    }

    /// The entries of the room on all running nodes.
    fn entries(&self) -> Vec<StateEntry> {
        let of_node = |id| self.view(id, |machine| machine.state_entries(self.room));
        self.run.cluster.ids().into_iter().filter_map(of_node).flatten().collect()
    }

    /// Waits until the schedule that fires each second has fired once more.
    pub(super) async fn await_heartbeat(&self) {
        let due_ms = || self.entries().iter().filter(|entry| entry.name == HEARTBEAT).map(|entry| entry.due_ms).max();
        let before = due_ms();
        if !comes_true(|| due_ms() > before).await {
            self.record().overdue.push(HEARTBEAT.into());
        }
    }

    /// Removes the repeating schedules, and waits until all other deadlines have passed.
    pub(super) async fn settle(&self) {
        let began = SimInstant::now();
        loop {
            let mut pending = self.entries();
            pending.retain(|entry| timing_of(entry).is_some());
            if pending.is_empty() || began.elapsed() > PATIENCE {
                return self.record().overdue.extend(pending.into_iter().map(|entry| entry.name));
            }
            if let Some(repeating) = pending.iter().find(|entry| entry.timetable().is_some_and(Timetable::repeats)) {
                let program = self.program(&self.owner).await;
                self.write(&program, &repeating.name, Terms { deletes: true, ..Terms::default() }).await;
            }
            SimRuntime::sleep(RETRY).await;
        }
    }

    /// The changes and the rows of a quiet room as the nodes have them. The values of the changes are still empty.
    fn stored(&self) -> End {
        let ids = self.run.cluster.ids();
        let of_kind = |(kind, _)| self.view(ids[0], |machine| machine.state_changes(self.room, kind, "", 0).changes);
        let change = |entry: StateEntry| Change {
            revision: entry.revision,
            value: entry.content.as_ref().map(|_| String::new()),
            is_expiry: entry.user.is_empty(),
            time_ms: entry.time_ms,
            timing: timing_of(&entry),
            due_ms: entry.due_ms,
            name: entry.name,
        };
        let mut changes: Vec<_> = KINDS.into_iter().filter_map(of_kind).flatten().map(change).collect();
        changes.sort_by_key(|change| change.revision);

        let rows_of = |id: NodeId| {
            let entries = self.view(id, |machine| machine.state_entries(self.room)).unwrap_or_default();
            (format!("n{id}"), entries.into_iter().map(|entry| (entry.name, entry.revision)).collect())
        };
        End { changes, rows: ids.into_iter().map(rows_of).collect(), firings: Vec::new() }
    }

    /// Lets a new program read the values of all changes and the messages, and waits for the watches to catch up.
    async fn complete(&self, mut end: End) -> Result<(), StateError> {
        let program = self.program(&self.owner).await;
        for (kind, prefix) in KINDS {
            let mut watch = program.watch_of(kind, prefix).after(0);
            let mut items = Vec::new();
            for change in end.changes.iter_mut().filter(|change| change.name.starts_with(prefix)) {
                let item = watched(Box::pin(watch.next()).await?);
                if let Watched::Change(_, _, Some(value)) = &item {
                    change.value.iter_mut().for_each(|empty| empty.clone_from(value));
                }
                items.push(item);
            }
            items.insert(0, Watched::Snapshot(0, BTreeMap::new()));
            self.record().watches.push(Watch { prefix, items, is_complete: true });
        }
        end.firings = Box::pin(self.firings()).await?;

        let is_behind = |watch: &Watch| {
            let last = end.changes.iter().rfind(|change| change.name.starts_with(watch.prefix));
            watch.is_complete && watch.position() < last.map(|change| change.revision)
        };
        // The checker names a watch that stays behind.
        comes_true(|| !self.record().watches.iter().any(is_behind)).await;
        self.record().end = Some(end);
        Ok(())
    }

    async fn firings(&self) -> Result<Vec<Firing>, Error> {
        let sealer = Sealer::with_store(self.owner.clone(), KeyStore::in_memory());
        let filter = self.setting.subject.parse().expect("a subject is a filter");
        let options = SubscribeOptions { until_end: true, ..SubscribeOptions::default() };
        let mut items = self.owner.subscribe(&filter, Start::Earliest, options).await?;
        let mut firings = Vec::new();
        while let Some(item) = items.next().await {
            let Item::Message(message) = item? else { continue };
            let opened = Box::pin(sealer.open(message)).await?;
            let message = opened.message;
            let number = |header| message.header(header).and_then(|text| text.parse().ok()).unwrap_or(0);
            let text = String::from_utf8_lossy(&message.body).into_owned();
            firings.push(Firing {
                sequence: message.sequence.0,
                name: message.header(SCHEDULE_HEADER).unwrap_or_default().into(),
                revision: u64::from_be_bytes(message.producer.0),
                body: opened.refusal.map_or(text, |refusal| refusal.as_str().into()),
                time_ms: message.time_ms,
                due_ms: number(DUE_HEADER),
                missed: number(MISSED_HEADER),
            });
        }
        Ok(firings)
    }
}

impl Running {
    /// Waits until the clients have ended and the rooms are quiet, after the load was stopped.
    pub(crate) async fn finish(&mut self) -> Result<(), Violation> {
        let step = "end the clients";
        for clients in self.clients.drain(..) {
            let ended = SimRuntime::timeout(4 * PATIENCE, clients).await.map_err(|_| stuck(step, "no answer"))?;
            ended.map_err(|_| stuck(step, "a panic"))?;
        }
        Ok(())
    }

    /// Reads both rooms of a cluster whose replicas have converged, and searches its disks for values.
    pub(crate) async fn read_all(self, run: &Run) -> Result<(), Violation> {
        let read = async {
            for site in &self.sites {
                // A write that was cancelled may have been applied after the clients had ended.
                site.settle().await;
                run.converge().await?;
                Box::pin(site.complete(site.stored())).await.map_err(|error| stuck("read", error))?;
            }
            Ok::<_, Violation>(())
        };
        SimRuntime::timeout(4 * PATIENCE, Box::pin(read)).await.map_err(|_| stuck("read", "no answer"))??;
        run.handle.kill(self.readers);

        for id in run.cluster.ids() {
            let Some(disk) = run.cluster.disk(id) else { continue };
            let exposed = disk.files_with(ENCRYPTED.marker.as_bytes());
            run.recorder.history().state.exposed.extend(exposed.iter().map(|file| format!("{file} of n{id}")));
            // The values of the plaintext room show that the search can find something.
            let controls = disk.files_with(PLAINTEXT.marker.as_bytes()).len() as u64;
            *locked(&run.fired).entry("plaintext-value-found").or_default() += controls;
        }
        Ok(())
    }
}
