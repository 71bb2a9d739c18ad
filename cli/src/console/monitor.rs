//! Polls the cluster in the background. The load on the nodes therefore does not grow with the number of open tabs, and
//! pages can show the last known state when the cluster does not answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use unibus_client::Client;
use unibus_proto::code::ErrorCode;
use unibus_proto::v1::{GetStatusResponse, NodeInfo, NodeState, NodeStatus};

use super::history::Series;
use super::ui::Tone;
use crate::base::exit::{Exit, Failure};
use crate::base::time::now_ms;
use crate::operations::cluster::attention::Attention;
use crate::operations::cluster::status::{has_quorum, is_healthy};
use crate::operations::cluster::top::{Frame, Sample, TopOrder, rate, waiting_messages};
use crate::session::During;

/// Pause between two polls of the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Limits the load from polling rooms and consumers: the pause after a poll is the poll's duration times this factor.
/// The pause is at least `POLL_INTERVAL`, and at most `POLL_INTERVAL` times this factor.
const ACTIVITY_POLL_PAUSE_FACTOR: u32 = 10;
/// Timeout of a status request, including the search for a node that answers. After it, the cluster counts as
/// unreachable.
const STATUS_TIMEOUT: Duration = Duration::from_secs(8);

/// A value with the time of its observation.
pub struct Observed<T> {
    /// Time of the observation, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The observed value.
    pub value: T,
}

/// The cluster's health, as the monitor last saw it.
#[derive(Clone, Default)]
pub struct Health {
    /// The most recent status that a node has returned.
    pub status: Option<Arc<Observed<GetStatusResponse>>>,
    /// The error of the most recent status request, or `None` if that request succeeded.
    pub failure: Option<Failure>,
    /// The problems that an operator should look at (the list "Needs attention"), fetched after the last status.
    pub attention: Arc<Attention>,
}

impl Health {
    /// Returns whether the cluster is unreachable or has no quorum, according to the last status request.
    pub fn is_down(&self) -> bool {
        match (&self.failure, &self.status) {
            (Some(failure), _) => failure.exit != Exit::Denied,
            (None, status) => status.as_ref().is_some_and(|status| !has_quorum(&status.value)),
        }
    }

    /// Returns the colour and the text of the health badge, such as "Healthy".
    pub fn verdict(&self) -> (Tone, String) {
        let status = match (&self.failure, &self.status) {
            (Some(failure), _) if failure.exit == Exit::Denied => return (Tone::Bad, "Access refused".into()),
            (Some(_), _) => return (Tone::Bad, "No node answers".into()),
            (None, None) => return (Tone::Neutral, "Connecting".into()),
            (None, Some(status)) => &status.value,
        };
        let up = status.nodes.iter().filter(|node| node.reachable).count();
        let all = status.nodes.len();
        match () {
            () if !has_quorum(status) => (Tone::Bad, format!("No quorum: {up} of {all} nodes up")),
            () if up < all => (Tone::Warning, format!("Degraded: {up} of {all} nodes up")),
            () if !is_healthy(status) || !self.attention.items().is_empty() => {
                (Tone::Warning, "Needs attention".into())
            }
            () if self.attention.is_incomplete() => (Tone::Neutral, "Checking".into()),
            () => (Tone::Good, "Healthy".into()),
        }
    }
}

/// The time series behind the charts of the overview.
#[derive(Clone, Default)]
pub struct ChartSeries {
    /// Messages stored per second.
    pub published: Series,
    /// Messages and other log entries that the nodes deliver to clients per second.
    pub delivered: Series,
    /// Messages that wait for a worker, over all consumers.
    pub backlog: Series,
    /// The slowest node's last fsync, in milliseconds.
    pub fsync: Series,
}

/// Polls the cluster, and holds the latest results for the pages.
#[derive(Default)]
pub struct Monitor {
    health: Mutex<Health>,
    activity: Mutex<Option<Arc<Observed<Frame>>>>,
    charts: Mutex<ChartSeries>,
    /// The time at which each node was last reachable, by its id.
    last_seen_ms: Mutex<BTreeMap<u64, u64>>,
    /// The registered nodes, as they were last listed.
    members: Mutex<Vec<NodeInfo>>,
    /// True if the cluster's last answer has refused that list, which is only for admins.
    lacks_admin_role: AtomicBool,
}

impl Monitor {
    /// Returns the cluster's health as of the last poll.
    pub fn health(&self) -> Health {
        self.health.lock().clone()
    }

    /// Returns the latest listing of rooms, consumers and connected users, as `unibusctl top` shows them; `None` until
    /// a listing has succeeded.
    pub fn activity(&self) -> Option<Arc<Observed<Frame>>> {
        self.activity.lock().clone()
    }

    /// Returns the time series that were collected since the console started.
    pub fn charts(&self) -> ChartSeries {
        self.charts.lock().clone()
    }

    /// Returns when `node` was last reachable, in Unix milliseconds, or `None` if it has not been since the console
    /// started.
    pub fn last_seen_ms(&self, node: &NodeStatus) -> Option<u64> {
        self.last_seen_ms.lock().get(&node.node_id).copied()
    }

    /// Returns whether an admin has drained `node`, that is, told it to hand its Raft leaderships to other nodes.
    pub fn is_drained(&self, node: &NodeStatus) -> bool {
        self.members.lock().iter().any(|it| it.node_id == node.node_id && it.state() == NodeState::Draining)
    }

    /// Returns whether the user was no admin of the cluster when it last answered.
    pub fn lacks_admin_role(&self) -> bool {
        self.lacks_admin_role.load(Ordering::Relaxed)
    }

    /// Polls the cluster's status, nodes and activity for ever. Each is polled in its own loop, so that the status
    /// stays current while the other requests wait for a quorum.
    pub async fn poll_cluster(&self, client: &Client) {
        tokio::join!(self.observe_status(client), self.observe_members(client), self.observe_activity(client));
    }

    async fn observe_members(&self, client: &Client) {
        loop {
            match client.list_nodes().await {
                Ok(list) => {
                    *self.members.lock() = list.nodes;
                    self.lacks_admin_role.store(false, Ordering::Relaxed);
                }
                Err(error) if error.code == ErrorCode::Forbidden => {
                    self.lacks_admin_role.store(true, Ordering::Relaxed)
                }
                Err(_) => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn observe_status(&self, client: &Client) {
        let mut measured = Instant::now();
        loop {
            let answer = match tokio::time::timeout(STATUS_TIMEOUT, client.status(None)).await {
                Ok(answer) => answer.during("status"),
                Err(_) => Err(Failure::of_code(ErrorCode::Unreachable, "no node of the cluster answers")),
            };
            let elapsed = std::mem::replace(&mut measured, Instant::now()).elapsed();
            let at_ms = now_ms();
            let before = self.health();
            let earlier = before.status.as_ref().filter(|_| before.failure.is_none());
            self.record_status(at_ms, answer.as_ref().ok(), earlier.map(|earlier| &earlier.value), elapsed);
            let health = match answer {
                Ok(value) => {
                    let attention = Arc::new(Attention::fetch(client).await);
                    Health { status: Some(Arc::new(Observed { at_ms, value })), failure: None, attention }
                }
                Err(failure) => Health { failure: Some(failure), ..before },
            };
            *self.health.lock() = health;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn record_status(
        &self,
        at_ms: u64,
        now: Option<&GetStatusResponse>,
        before: Option<&GetStatusResponse>,
        time: Duration,
    ) {
        let reachable = || now.iter().flat_map(|status| &status.nodes).filter(|node| node.reachable);
        let total_rate = |counter: fn(&NodeStatus) -> Option<u64>| {
            let rates = reachable().filter_map(|node| {
                let earlier = before?.nodes.iter().find(|earlier| earlier.node_id == node.node_id)?;
                rate(counter(node), counter(earlier), time)
            });
            rates.reduce(|sum, rate| sum + rate)
        };
        // Every node counts the schedule firings of the whole cluster, so take the maximum instead of the sum.
        let firings = |status: Option<&GetStatusResponse>| status?.nodes.iter().map(|node| node.firings).max();
        let fired = rate(firings(now), firings(before), time).unwrap_or(0.0);
        self.last_seen_ms.lock().extend(reachable().map(|node| (node.node_id, at_ms)));

        let mut charts = self.charts.lock();
        charts.published.push(at_ms, total_rate(|node| node.published).map(|published| published + fired));
        charts.delivered.push(at_ms, total_rate(|node| node.delivered));
        charts.fsync.push(at_ms, reachable().map(|node| node.last_fsync_us).max().map(|micros| micros as f64 / 1e3));
    }

    async fn observe_activity(&self, client: &Client) {
        let mut before = None;
        loop {
            let began = Instant::now();
            let sample = Sample::take(client, None).await.ok();
            let at_ms = now_ms();
            let frame = sample.as_ref().map(|sample| Frame::of(sample, before.as_ref(), TopOrder::Rate));
            let consumers = frame.as_ref().and_then(|frame| frame.consumers.as_ref());
            let backlog = consumers.map(|consumers| consumers.iter().map(waiting_messages).sum::<u64>() as f64);
            self.charts.lock().backlog.push(at_ms, backlog);

            let mut pause = POLL_INTERVAL;
            if let Some(value) = frame {
                *self.activity.lock() = Some(Arc::new(Observed { at_ms, value }));
                pause = (began.elapsed() * ACTIVITY_POLL_PAUSE_FACTOR)
                    .clamp(POLL_INTERVAL, POLL_INTERVAL * ACTIVITY_POLL_PAUSE_FACTOR);
            }
            before = sample;
            tokio::time::sleep(pause).await;
        }
    }
}
