//! Observes a healed cluster for invariant I20: idle, then with small requests, then with a large message beside them.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use openraft_rt::{AsyncRuntime, Instant};
use unibus_client::{Client, Publisher};
use unibus_proto::id::{GroupId, NodeId, RoomId};
use unibus_sim_node::history::Outcome;
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::invariants::steady::{self, Period, Request};
use unibus_sim_node::sim::runtime::SimRuntime;
use unibus_sim_node::sim::timer::SimInstant;

use super::{Run, liveness};
use crate::clients::workload;

/// Idle time of a period: longer than a lease and an election timeout at any distance.
const IDLE: Duration = Duration::from_secs(3);
/// Time after the last fault in which an election may still be its consequence: that of a failover.
const AFTERMATH: Duration = Duration::from_secs(3);
/// Periods in which leaderships may still be handed to nodes that have recovered.
const HAND_OVER_PERIODS: usize = 5;
/// Size of the large message: more than 3 s at 1 Mbit/s, which is longer than a proposal may be silent.
const LARGE_BYTES: usize = 400_000;

impl Run {
    /// Checks I20 on a cluster that was ready again at `healed`.
    pub(crate) async fn check_steady(&self, room: RoomId, healed: SimInstant) -> Result<(), Violation> {
        let client = self.client().await;
        let is_aftermath = healed.elapsed() < AFTERMATH;
        let mut period = self.observe(&client, room).await?;
        if is_aftermath && period.elections > 0 {
            period = self.observe(&client, room).await?;
        }
        for _ in 0..HAND_OVER_PERIODS {
            if period.new_terms == 0 || period.elections > 0 {
                break;
            }
            period = self.observe(&client, room).await?;
        }
        steady::check(&period)
    }

    async fn observe(&self, client: &Client, room: RoomId) -> Result<Period, Violation> {
        let terms = || self.cluster.statuses().into_iter().map(|status| status.term);
        let routes = self.cluster.hub().geography().routes();
        let open = async || {
            client.publisher(room).open().await.map_err(|error| liveness(format!("open a publisher: {error}")))
        };
        let small = open().await?;
        let began = SimInstant::now();
        let terms_before = terms();

        SimRuntime::sleep(IDLE).await;
        let replicas =
            self.cluster.ids().into_iter().flat_map(|node| self.cluster.groups().map(move |group| (node, group)));
        let mut requests = join_all(replicas.map(|(node, group)| self.timed_read(node, group))).await;
        requests.push(self.timed_publish((&small, room), 100, Duration::ZERO).await);
        if let Some(rate) = routes.iter().map(|route| route.bytes_per_second).min() {
            // The message may be forwarded to the leader first.
            let transfer = Duration::from_millis(2 * LARGE_BYTES as u64 * 1_000 / rate.max(1));
            let large = open().await?;
            let both = join(
                self.timed_publish((&large, room), LARGE_BYTES, transfer),
                self.timed_publish((&small, room), 100, transfer),
            );
            requests.extend(<[Request; 2]>::from(both.await));
        }

        let nodes = self.cluster.ids().into_iter().filter_map(|id| self.cluster.node(id));
        let elections =
            nodes.filter_map(|node| node.store().groups().map(|group| group.elections_within(began.elapsed())).max());
        Ok(Period {
            round_trip: Duration::from_millis(routes.iter().map(|route| route.round_trip_ms).max().unwrap_or(0)),
            elections: elections.max().unwrap_or(0),
            new_terms: terms().zip(terms_before).filter(|(now, before)| now != before).count(),
            requests,
        })
    }

    async fn timed_read(&self, id: NodeId, group: GroupId) -> Request {
        let began = SimInstant::now();
        let is_read = match self.cluster.node(id) {
            Some(node) => node.service().shards().barrier(group).await.is_ok(),
            None => false,
        };
        Request {
            name: format!("a read of {group} at n{id}"),
            took: is_read.then(|| began.elapsed()),
            transfer: Duration::ZERO,
        }
    }

    async fn timed_publish(
        &self,
        (publisher, room): (&Publisher, RoomId),
        bytes: usize,
        transfer: Duration,
    ) -> Request {
        let began = SimInstant::now();
        let mut body = format!("steady {bytes} {}", self.handle.now_nanos()).into_bytes();
        body.resize(bytes, b' ');
        let outcome = workload::send(&self.load, publisher, room, Bytes::from(body)).await;
        let took = matches!(outcome, Outcome::Acked { .. }).then(|| began.elapsed());
        Request { name: format!("a publish of {bytes} bytes"), took, transfer }
    }
}
