//! Renders `/metrics` from a [`Sample`] of the node, which is collected anew for each scrape, and from the process's
//! counts of refusals at its ports. There are few series, and their labels are fixed.

use std::fmt;
use std::sync::atomic::{AtomicI64, AtomicU64};

use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use unibus_proto::id::GroupId;
use unibus_proto::row::ShardState;
use unibus_proto::v1::{Consumer, ListAttentionResponse, NodeStatus};
use unibus_raft_store::durations::Durations;

use crate::env::limits::refusal_totals;
use crate::service::Counted;
use crate::service::figures::{ConsumerFigures, Figures, RoomFigures};

/// The measurements of a node at one moment.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// The status that the node reports to its clients.
    pub status: NodeStatus,
    /// Number of writes to the write-ahead log since the node started. Each write has one fsync.
    pub wal_rounds_total: u64,
    /// Bytes written to the write-ahead log since the node started.
    pub wal_bytes_total: u64,
    /// Number of client connections that are open on the TLS port.
    pub connections: u64,
    /// Counters of client activity.
    pub counted: Counted,
    /// The name of each certificate and the seconds until it expires, which are negative if it has expired.
    pub certificates: Vec<(String, i64)>,
    /// Histogram of the durations of writes to the write-ahead log, including their fsyncs.
    pub fsyncs: Durations,
    /// Estimated days until the disk is full, from the last 24 hours; `None` while there is no estimate.
    pub disk_days_left: Option<f64>,
    /// The status of each other node, as last seen by this node.
    pub peers: Vec<NodeStatus>,
    /// The highest feature level that all nodes of the cluster support.
    pub cluster_feature_level: u32,
    /// True if the cluster was restored or recovered, and has not been opened since.
    pub is_closed: bool,
    /// Number of problems that `unibusctl status` lists.
    pub problems: u64,
    /// The backlogs of consumers, and the time since the last message of each room in `metrics.rooms`.
    pub figures: Figures,
    /// The number and size of the keys, locks and schedules in each shard.
    pub state: Vec<(GroupId, ShardState)>,
    /// Number of open calls that watch keys, locks or schedules for changes.
    pub watchers: u64,
}

/// A follower counts as silent once its leader has not heard from it for this many milliseconds. Heartbeats are sent
/// several times a second.
const FOLLOWER_SILENCE_MS: u64 = 5_000;

type Labels = [(&'static str, String); 1];
type FloatGauge = Gauge<f64, AtomicU64>;
type IntegerGauge = Gauge<i64, AtomicI64>;

/// Renders a sample as OpenMetrics text, with the number of problems of each kind in the list "Needs attention".
pub fn render(sample: &Sample, list: &ListAttentionResponse) -> Result<String, fmt::Error> {
    let mut registry = Registry::with_prefix("unibus");
    let status = &sample.status;
    let build = Family::<Labels, IntegerGauge>::default();
    build.get_or_create(&[("version", status.version.clone())]).set(1);
    registry.register("build_info", "Version of the program", build);
    let ready = "1 when the node is ready: its groups are up to date and its disk takes messages; /readyz says why not";
    register_gauge(&mut registry, "ready", ready, i64::from(status.not_ready.is_empty()));
    let help = "1 when the cluster serves nobody because it was restored or recovered; unibusctl trust open opens it";
    register_gauge(&mut registry, "cluster_closed", help, i64::from(sample.is_closed));
    register_gauge(&mut registry, "connections", "Clients connected over TLS", clamp_i64(sample.connections));
    register_gauge(&mut registry, "subscriptions", "Open subscriptions", clamp_i64(status.subscriptions));
    register_gauge(&mut registry, "disk_used_bytes", "Bytes of the data directory", clamp_i64(status.disk_used_bytes));
    register_gauge(
        &mut registry,
        "disk_free_bytes",
        "Bytes that can still be written",
        clamp_i64(status.disk_free_bytes),
    );
    let full = i64::from(!status.disk_full.is_empty());
    register_gauge(&mut registry, "disk_full", "1 when the node takes no new messages because its disk is full", full);
    register_seconds_gauge(
        &mut registry,
        "fsync_seconds",
        "Duration of the last fsync of the log",
        status.last_fsync_us,
        1e6,
    );
    register_seconds_gauge(&mut registry, "uptime_seconds", "Time since the process started", status.uptime_ms, 1e3);
    register_counter(&mut registry, "wal_rounds", "Writes of the log, each with one fsync", sample.wal_rounds_total);
    register_counter(&mut registry, "wal_bytes", "Bytes written to the log", sample.wal_bytes_total);
    register_client_counters(&mut registry, &sample.counted);
    register_refusals(&mut registry);
    let certificates = Family::<Labels, IntegerGauge>::default();
    for (name, seconds) in &sample.certificates {
        certificates.get_or_create(&[("certificate", name.clone())]).set(*seconds);
    }
    registry.register("certificate_expiry_seconds", "Seconds until a certificate expires", certificates);
    if let Some(days) = sample.disk_days_left {
        let gauge = FloatGauge::default();
        gauge.set(days);
        let help = "Estimated days until the disk is full, from the last 24 hours";
        registry.register("disk_days_left", help, gauge);
    }
    let level = i64::from(status.feature_level);
    register_gauge(&mut registry, "feature_level", "Feature level of the program", level);
    let level = i64::from(sample.cluster_feature_level);
    let help = "Feature level in use: lower than the program's while some node runs an older one";
    register_gauge(&mut registry, "cluster_feature_level", help, level);
    register_gauge(&mut registry, "problems", "Problems that unibusctl status lists", clamp_i64(sample.problems));
    register_attention_metrics(&mut registry, list);
    register_duration_histograms(&mut registry, sample);
    register_peers(&mut registry, &sample.peers);
    register_consumers(&mut registry, &sample.figures);
    register_rooms(&mut registry, &sample.figures);
    register_state_metrics(&mut registry, sample);
    register_groups(&mut registry, status);
    let mut text = String::new();
    encode(&mut text, &registry)?;
    Ok(text)
}

fn register_attention_metrics(registry: &mut Registry, list: &ListAttentionResponse) {
    let items = Family::<Labels, IntegerGauge>::default();
    for total in &list.totals {
        items.get_or_create(&[("kind", total.kind.clone())]).set(clamp_i64(total.count));
    }
    registry.register(
        "attention_items",
        "Items that need attention in the whole cluster, as unibusctl status lists them",
        items,
    );
    let help = "Unix time at which the last complete backup began, or 0";
    register_gauge(registry, "backup_timestamp_seconds", help, clamp_i64(list.backup_ms / 1_000));
}

fn register_client_counters(registry: &mut Registry, counted: &Counted) {
    register_counter(registry, "published", "Messages stored for clients of this node", counted.published);
    register_counter(registry, "deliveries", "Timeline entries handed to clients of this node", counted.delivered);
    register_counter(registry, "forwarded", "Log entries sent to the leader on another node", counted.forwarded);
    register_counter(
        registry,
        "ephemeral_sent",
        "Ephemeral messages sent by clients of this node",
        counted.ephemeral_sent,
    );
    let delivered = counted.ephemeral_delivered;
    register_counter(registry, "ephemeral_deliveries", "Ephemeral messages handed to clients of this node", delivered);
    let dropped = counted.ephemeral_dropped;
    register_counter(
        registry,
        "ephemeral_dropped",
        "Ephemeral messages dropped by a full queue or a broken stream",
        dropped,
    );
    let sign_ins = Family::<Labels, Counter>::default();
    for (result, count) in [("ok", counted.sign_ins), ("failed", counted.sign_ins_failed)] {
        sign_ins.get_or_create(&[("result", result.into())]).inc_by(count);
    }
    registry.register("sign_ins", "Sign-ins", sign_ins);
    let rejected = Family::<Labels, Counter>::default();
    for (code, count) in &counted.rejected {
        rejected.get_or_create(&[("code", code.as_str().into())]).inc_by(*count);
    }
    registry.register("rejected", "Requests and messages that were refused", rejected);
}

/// Registers a series for every limit, even at zero, so that Prometheus sees the first refusal as an increase.
fn register_refusals(registry: &mut Registry) {
    let refusals = Family::<Labels, Counter>::default();
    for (limit, total) in refusal_totals() {
        refusals.get_or_create(&[("limit", limit.into())]).inc_by(total);
    }
    registry.register("port_refusals", "Connections and datagrams that a port refused or dropped at a limit", refusals);
}

fn register_groups(registry: &mut Registry, status: &NodeStatus) {
    let [leader, term, last, committed, applied, snapshot, rooms, silent] =
        std::array::from_fn(|_| Family::<Labels, IntegerGauge>::default());
    let [stale, ahead] = std::array::from_fn(|_| Family::<Labels, FloatGauge>::default());
    for replica in &status.replicas {
        let labels = [("group", GroupId(replica.group).to_string())];
        let set = |family: &Family<Labels, IntegerGauge>, value| {
            family.get_or_create(&labels).set(clamp_i64(value));
        };
        set(&leader, replica.leader);
        set(&term, replica.term);
        set(&last, replica.last_index);
        set(&committed, replica.committed_index);
        set(&applied, replica.applied_index);
        set(&snapshot, replica.snapshot_index);
        set(&rooms, replica.rooms);
        set(
            &silent,
            replica.followers.iter().filter(|follower| follower.silent_ms > FOLLOWER_SILENCE_MS).count() as u64,
        );
        stale.get_or_create(&labels).set(to_seconds(replica.stale_ms, 1e3));
        ahead.get_or_create(&labels).set(to_seconds(replica.log_time_ahead_ms, 1e3));
    }
    registry.register("group_leader", "Node id of the group's leader, or 0 if this node knows of none", leader);
    registry.register("group_term", "Raft term", term);
    registry.register("group_last_index", "Last entry of the log", last);
    registry.register("group_committed_index", "Last committed entry", committed);
    registry.register("group_applied_index", "Last applied entry", applied);
    registry.register("group_snapshot_index", "Entry of the last snapshot", snapshot);
    registry.register("group_rooms", "Rooms of the group", rooms);
    let help = "Followers that do not answer, reported by the group's leader";
    registry.register("group_silent_members", help, silent);
    let help = "Time since this replica was last up to date, or 0 if it is up to date";
    registry.register("group_stale_seconds", help, stale);
    let help = "Time by which the group's log time is ahead of most clocks; nothing expires by age meanwhile";
    registry.register("group_log_time_ahead_seconds", help, ahead);
}

fn register_duration_histograms(registry: &mut Registry, sample: &Sample) {
    let Counted { commits, deliveries, .. } = &sample.counted;
    let help = "Time until an entry that this node proposed as a leader was committed";
    registry.register("commit_duration_seconds", help, commits.histogram());
    let help = "Time from the commit of entries until a subscriber of this node got them";
    registry.register("delivery_duration_seconds", help, deliveries.histogram());
    let help = "Duration of a write of the log with its fsync";
    registry.register("fsync_duration_seconds", help, sample.fsyncs.histogram());
}

fn register_peers(registry: &mut Registry, peers: &[NodeStatus]) {
    let (reachable, offset) = (Family::<Labels, IntegerGauge>::default(), Family::<Labels, FloatGauge>::default());
    for peer in peers {
        let labels = [("peer", peer.name.clone())];
        reachable.get_or_create(&labels).set(i64::from(peer.reachable));
        if peer.reachable {
            let sign = if peer.clock_offset_ms < 0 { -1.0 } else { 1.0 };
            offset.get_or_create(&labels).set(sign * to_seconds(peer.clock_offset_ms.unsigned_abs(), 1e3));
        }
    }
    registry.register("peer_reachable", "1 when the peer is reachable from this node", reachable);
    registry.register("peer_clock_offset_seconds", "Clock of the other node minus that of this one", offset);
}

fn register_consumers(registry: &mut Registry, figures: &Figures) {
    type Labels = [(&'static str, String); 3];
    let [waiting, unacked, dead, set_aside, missed, missed_at] =
        std::array::from_fn(|_| Family::<Labels, IntegerGauge>::default());
    let oldest = Family::<Labels, FloatGauge>::default();
    for ConsumerFigures { consumer, oldest_ms } in &figures.consumers {
        let Consumer { subject, user, name, .. } = consumer.clone();
        let labels = [("room", subject), ("user", user), ("consumer", name)];
        waiting.get_or_create(&labels).set(clamp_i64(consumer.undelivered));
        unacked.get_or_create(&labels).set(consumer.unacked.into());
        dead.get_or_create(&labels).set(consumer.dead.into());
        set_aside.get_or_create(&labels).set(clamp_i64(consumer.set_aside));
        missed.get_or_create(&labels).set(clamp_i64(consumer.missed));
        missed_at.get_or_create(&labels).set(clamp_i64(consumer.missed_ms / 1_000));
        if let Some(oldest_ms) = oldest_ms {
            oldest.get_or_create(&labels).set(to_seconds(*oldest_ms, 1e3));
        }
    }
    registry.register("consumer_waiting", "Messages that the consumer has yet to deliver for the first time", waiting);
    registry.register("consumer_unacknowledged", "Entries that were delivered and are not acknowledged", unacked);
    registry.register("consumer_dead", "Dead letters of the consumer", dead);
    registry.register("consumer_set_aside", "Messages from outside the membership that were set aside", set_aside);
    registry.register("consumer_missed", "Unfinished messages that retention or a purge has deleted", missed);
    let help = "Unix time at which retention last deleted unfinished messages, or 0; a purge does not set it";
    registry.register("consumer_missed_timestamp_seconds", help, missed_at);
    registry.register("consumer_oldest_seconds", "Age of the oldest unacknowledged entry", oldest);
}

fn register_rooms(registry: &mut Registry, figures: &Figures) {
    let (silent, selected) = (Family::<Labels, FloatGauge>::default(), Family::<Labels, IntegerGauge>::default());
    for RoomFigures { subject, silent_ms } in &figures.rooms {
        silent.get_or_create(&[("room", subject.clone())]).set(to_seconds(*silent_ms, 1e3));
    }
    for (filter, rooms) in &figures.filters {
        selected.get_or_create(&[("filter", filter.to_string())]).set(clamp_i64(*rooms));
    }
    registry.register("room_silent_seconds", "Time since the last message of a watched room", silent);
    registry.register("watched_rooms", "Rooms that a filter of metrics.rooms selects", selected);
}

fn register_state_metrics(registry: &mut Registry, sample: &Sample) {
    let [keys, locks, schedules, suspended, bytes, history] =
        std::array::from_fn(|_| Family::<Labels, IntegerGauge>::default());
    let firings = Family::<Labels, Counter>::default();
    for (shard, state) in &sample.state {
        let labels = [("group", shard.to_string())];
        let size = state.size.unwrap_or_default();
        let set = |family: &Family<Labels, IntegerGauge>, value| {
            family.get_or_create(&labels).set(clamp_i64(value));
        };
        set(&keys, size.keys);
        set(&locks, size.locks);
        set(&schedules, size.schedules);
        set(&suspended, size.suspended);
        set(&bytes, size.bytes);
        set(&history, size.history_bytes);
        firings.get_or_create(&labels).inc_by(state.firings);
    }
    registry.register("state_keys", "Keys in the rooms of the shard", keys);
    registry.register("state_locks", "Locks that are held in the rooms of the shard", locks);
    registry.register("state_schedules", "Schedules in the rooms of the shard, with delayed messages", schedules);
    registry.register("state_suspended_schedules", "Schedules that have stopped firing", suspended);
    registry.register("state_bytes", "Size of the shard's keys, locks and schedules", bytes);
    registry.register("state_history_bytes", "Size of the changes that the shard keeps for watchers", history);
    registry.register("state_firings", "Messages that the shard's schedules have published", firings);
    register_gauge(
        registry,
        "state_watchers",
        "Calls that wait for changes of keys, locks or schedules",
        clamp_i64(sample.watchers),
    );
}

fn register_gauge(registry: &mut Registry, name: &str, help: &str, value: i64) {
    let gauge = IntegerGauge::default();
    gauge.set(value);
    registry.register(name, help, gauge);
}

fn register_seconds_gauge(registry: &mut Registry, name: &str, help: &str, value: u64, per_second: f64) {
    let gauge = FloatGauge::default();
    gauge.set(to_seconds(value, per_second));
    registry.register(name, help, gauge);
}

#[allow(clippy::cast_precision_loss)] // Microseconds of centuries are exact enough.
fn to_seconds(value: u64, per_second: f64) -> f64 {
    value as f64 / per_second
}

fn register_counter(registry: &mut Registry, name: &str, help: &str, value: u64) {
    let counter = Counter::<u64>::default();
    counter.inc_by(value);
    registry.register(name, help, counter);
}

fn clamp_i64(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use unibus_proto::code::ErrorCode;
    use unibus_proto::v1::{FollowerStatus, ReplicaStatus};

    use super::*;

    #[test]
    fn a_consumer_and_a_room_have_their_names_as_text_whatever_is_in_them() {
        let subject = "a\"} 1\nunibus_ready 0\\".to_string();
        let consumer = Consumer {
            subject: subject.clone(),
            user: "alice".into(),
            name: "work".into(),
            undelivered: 7,
            unacked: 2,
            missed: 90,
            missed_ms: 12_000,
            ..Consumer::default()
        };
        let consumers = vec![ConsumerFigures { consumer, oldest_ms: Some(1_500) }];
        let rooms = vec![RoomFigures { subject, silent_ms: 90_000 }];
        let peers =
            vec![NodeStatus { name: "n2".into(), reachable: true, clock_offset_ms: -250, ..NodeStatus::default() }];
        let figures = Figures { consumers, rooms, filters: vec![("ops.*".parse().expect("a filter"), 3)] };
        let sample = Sample { figures, peers, disk_days_left: Some(12.5), ..Sample::default() };
        sample.fsyncs.observe(std::time::Duration::from_millis(3));
        let text = render(&sample, &ListAttentionResponse::default()).expect("rendered");
        let room = r#"room="a\"} 1\nunibus_ready 0\\""#;
        for line in [
            &*format!("unibus_consumer_waiting{{{room},user=\"alice\",consumer=\"work\"}} 7"),
            &format!("unibus_consumer_oldest_seconds{{{room},user=\"alice\",consumer=\"work\"}} 1.5"),
            &format!("unibus_consumer_missed{{{room},user=\"alice\",consumer=\"work\"}} 90"),
            &format!("unibus_consumer_missed_timestamp_seconds{{{room},user=\"alice\",consumer=\"work\"}} 12"),
            &format!("unibus_room_silent_seconds{{{room}}} 90.0"),
            "unibus_watched_rooms{filter=\"ops.*\"} 3",
            "unibus_peer_clock_offset_seconds{peer=\"n2\"} -0.25",
            "unibus_disk_days_left 12.5",
            "unibus_fsync_duration_seconds_bucket{le=\"0.002\"} 0",
            "unibus_fsync_duration_seconds_bucket{le=\"0.005\"} 1",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is missing in\n{text}");
        }
    }

    #[test]
    fn each_group_has_its_series() {
        let silent = |silent_ms| FollowerStatus { silent_ms, ..FollowerStatus::default() };
        let replica = |group, applied_index| ReplicaStatus {
            group,
            applied_index,
            leader: 2,
            stale_ms: 2_500,
            log_time_ahead_ms: 7_000,
            followers: vec![silent(200), silent(12_000)],
            ..Default::default()
        };
        let status = NodeStatus {
            version: "1.2.3".into(),
            last_fsync_us: 1_500,
            replicas: vec![replica(0, 7), replica(1, 9)],
            ..NodeStatus::default()
        };
        let counted = Counted {
            published: 5,
            delivered: 15,
            sign_ins: 2,
            forwarded: 4,
            ephemeral_dropped: 6,
            rejected: [(ErrorCode::Invalid, 3)].into(),
            ..Counted::default()
        };
        let certificates = vec![("peer".into(), 86_400), ("client".into(), -1)];
        let sample = Sample { status, wal_bytes_total: 4711, counted, certificates, ..Sample::default() };
        let text = render(&sample, &ListAttentionResponse::default()).expect("rendered");
        for line in [
            "unibus_build_info{version=\"1.2.3\"} 1",
            "unibus_group_applied_index{group=\"meta\"} 7",
            "unibus_group_applied_index{group=\"s1\"} 9",
            "unibus_group_leader{group=\"s1\"} 2",
            "unibus_group_stale_seconds{group=\"s1\"} 2.5",
            "unibus_group_log_time_ahead_seconds{group=\"s1\"} 7.0",
            "unibus_group_silent_members{group=\"meta\"} 1",
            "unibus_fsync_seconds 0.0015",
            "unibus_wal_bytes_total 4711",
            "unibus_ready 1",
            "unibus_published_total 5",
            "unibus_deliveries_total 15",
            "unibus_forwarded_total 4",
            "unibus_ephemeral_dropped_total 6",
            "unibus_sign_ins_total{result=\"ok\"} 2",
            "unibus_sign_ins_total{result=\"failed\"} 0",
            "unibus_rejected_total{code=\"INVALID\"} 3",
            "unibus_port_refusals_total{limit=\"user-connections\"} 0",
            "unibus_certificate_expiry_seconds{certificate=\"peer\"} 86400",
            "unibus_certificate_expiry_seconds{certificate=\"client\"} -1",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is missing in\n{text}");
        }
    }
}
