//! Load that depends on log time, for runs in which clocks step: a room that keeps messages for a minute, and a
//! consumer with a message that nobody acknowledges.

use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_client::{Client, Error, Start};
use unibus_proto::id::{GroupId, RoomId};
use unibus_proto::v1::{ConsumerSettings, RoomPolicy, RoomRetention};
use unibus_raft_store::env::Clock;
use unibus_sim_node::history::log_time::Ahead;
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::{Fault, Plan};
use unibus_sim_node::sim::clock::SimClock;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::workload::Load;
use crate::run::{Run, SAMPLE, liveness};

/// Retention time in milliseconds. It is longer than most runs: what is dropped was dropped too early.
const KEPT_MS: u64 = 60_000;
/// Pause between two messages, and after a failure.
const PAUSE: Duration = Duration::from_millis(250);
/// One message at a time, which is handed out again after the shortest possible wait.
const SETTINGS: ConsumerSettings =
    ConsumerSettings { ack_wait_ms: 1_000, deliveries_max: 1_000, unacked_max: 1, retry_ms: 1 };

impl Run {
    /// Starts the load if the plan has clocks that step.
    pub(crate) async fn start_log_time(&self, plan: &Plan, _rooms: &[RoomId]) -> Result<(), Violation> {
        let is_clock = |timed: &unibus_sim_node::plan::Timed| matches!(timed.fault, Fault::Clock { .. });
        if !plan.faults.iter().any(is_clock) {
            return Ok(());
        }
        let client = self.client().await;
        let failed = |error: Error| liveness(format!("a room that keeps messages for a minute: {error}"));
        let retention = Some(RoomRetention { max_age_ms: KEPT_MS, ..RoomRetention::default() });
        let policy = RoomPolicy { persist: true, retention, ..RoomPolicy::default() };
        let subject = "minute".parse().expect("a valid subject");
        let created = client.create_room(&subject, policy).await.map_err(failed)?;
        let room = RoomId::from_bytes(&created.room.room_id).map_err(|error| liveness(error.to_string()))?;
        self.recorder.history().log_time.kept_ms = KEPT_MS;
        let _detached = self.handle.spawn_in(Domain::HARNESS, self.clone().watch_log_time(room));
        let _detached = self.handle.spawn_in(Domain::HARNESS, publish(self.load().clone(), client, room));
        if plan.faults.iter().all(is_clock) {
            let client = self.client().await;
            let name = "forgetful".parse().expect("a valid name");
            client.put_consumer(room, &name, SETTINGS, Start::Earliest).await.map_err(failed)?;
            let _detached = self.handle.spawn_in(Domain::HARNESS, forget(self.load().clone(), client, room));
        }
        Ok(())
    }

    /// Records for ever the clocks' errors, the lead of log time over true time, and the first sequence of the room.
    async fn watch_log_time(self, room: RoomId) {
        let mut most: Vec<i64> = self.cluster.groups().map(|_| 0).collect();
        loop {
            let at = self.recorder.now_nanos();
            let mut floor = 0;
            for node in self.cluster.ids() {
                let Some(running) = self.cluster.node(node) else { continue };
                for (GroupId(group), most) in self.cluster.groups().zip(&mut most) {
                    let Some(replica) = running.store().group(GroupId(group)) else { continue };
                    let (log_ms, kept) = replica.view(|machine| (machine.log_time(), machine.room(room)));
                    floor = floor.max(kept.map_or(0, |row| row.floor));
                    let by_ms = log_ms as i64 - SimClock::default().now_ms() as i64;
                    if by_ms > *most {
                        *most = by_ms;
                        let replica = format!("n{node} in group {group}");
                        self.recorder.history().log_time.ahead.push(Ahead { at, replica, by_ms });
                    }
                }
            }
            {
                let log_time = &mut self.recorder.history().log_time;
                let errors = self.cluster.clock_errors();
                if log_time.clocks.last().is_none_or(|(_, last)| *last != errors) {
                    log_time.clocks.push((at, errors));
                }
                if log_time.floors.last().is_none_or(|(_, last)| *last < floor) {
                    log_time.floors.push((at, floor));
                }
            }
            SimRuntime::sleep(SAMPLE).await;
        }
    }
}

/// Publishes until the load ends.
async fn publish(load: Load, client: Client, room: RoomId) {
    let mut publisher = None;
    while !load.stopped() {
        SimRuntime::sleep(PAUSE).await;
        let Some(open) = &publisher else {
            publisher = client.publisher(room).open().await.ok();
            continue;
        };
        let began = load.recorder.now_nanos();
        match open.send("kept for a minute").await {
            Ok(ack) => load.recorder.history().log_time.sent.push((ack.sequence.0, began)),
            Err(_) => publisher = None,
        }
    }
}

/// Fetches a message again and again without acknowledging it, until the load ends.
async fn forget(load: Load, client: Client, room: RoomId) {
    let consumer = client.consumer(room, "forgetful".parse().expect("a valid name"));
    while !load.stopped() {
        match consumer.fetch(1, Duration::from_millis(500)).await {
            Ok(fetched) if !fetched.is_empty() => {
                let now = load.recorder.now_nanos();
                load.recorder.history().log_time.handed_out.push(now);
            }
            Ok(_) => {}
            Err(_) => SimRuntime::sleep(PAUSE).await,
        }
    }
    let now = load.recorder.now_nanos();
    load.recorder.history().log_time.handed_out.push(now);
}
