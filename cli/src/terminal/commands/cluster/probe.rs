//! The probes `check room`, `check consumer`, `check node` and `check cert`. Each checks one thing, and reports a
//! Nagios exit code and one line of text that ends with performance data.

use std::fmt::Write;
use std::time::Duration;

use serde_json::{Value, json};
use unibus_client::{Client, Error, Item, PageStart, Start, SubscribeOptions};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::limits::MISSED_REPORTED_FOR;
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Consumer, NodeStatus, Room};

use super::check::Verdict;
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, count};
use crate::base::parse::Thresholds;
use crate::base::time::{format_duration, rfc3339};
use crate::operations::cluster::status::{days_left, is_ready};
use crate::session::{During, Session};
use crate::terminal::args::{CheckCommand, Global};

/// Runs a monitoring check such as `check room`, prints its result, and returns its verdict.
pub async fn run(probe: &CheckCommand, global: &Global, out: Output) -> Result<Verdict> {
    let client = Session::open(global, out)?.client;
    let found = match probe {
        CheckCommand::Room { subject, silent_for } => check_room(&client, subject, *silent_for).await?,
        CheckCommand::Consumer { subject, name, user, waiting, oldest, dead, missed_within } => {
            let limits = ConsumerThresholds { waiting: *waiting, oldest: *oldest, dead: *dead };
            check_consumer(&client, subject, name, user.as_ref(), limits, missed_within.unwrap_or(MISSED_REPORTED_FOR))
                .await?
        }
        CheckCommand::Node { which } => {
            let nodes = client.status(None).await.during("check node")?.nodes;
            check_nodes(&nodes, which.as_deref())?
        }
        CheckCommand::Cert { days } => {
            check_certificates(&client.status(None).await.during("check cert")?.nodes, *days)?
        }
        CheckCommand::Posture => Box::pin(super::posture::run(&client)).await?,
    };
    let ProbeResult { verdict, message, metrics, mut value, details } = found;
    if out.json {
        value["status"] = verdict.json();
        value["message"] = message.into();
        out.object(json_schema_name(probe), value)?;
    } else {
        out.line(&format!("{}: {message}{}", verdict.word(), format_performance_data(&metrics)))?;
        details.iter().try_for_each(|line| out.line(line))?;
    }
    Ok(verdict)
}

/// Returns the name of the JSON schema that describes the output of the `check` subcommand `probe`.
pub fn json_schema_name(probe: &CheckCommand) -> &'static str {
    match probe {
        CheckCommand::Room { .. } => "check_room",
        CheckCommand::Consumer { .. } => "check_consumer",
        CheckCommand::Node { .. } => "check_node",
        CheckCommand::Cert { .. } => "check_cert",
        CheckCommand::Posture => "check_posture",
    }
}

/// The result of a monitoring check such as `check room`: its verdict, message and metrics.
pub(super) struct ProbeResult {
    pub verdict: Verdict,
    pub message: String,
    pub metrics: Vec<Metric>,
    pub value: Value,
    /// Additional lines of text output, printed below the status line.
    pub details: Vec<String>,
}

/// A measured value with its thresholds, printed as Nagios performance data: `'label'=value;warning;critical`.
pub(super) struct Metric {
    label: String,
    value: u64,
    /// The value's unit: `s`, `ms`, `us`, `B`, or empty for a count.
    unit: &'static str,
    bounds: Option<Thresholds<u64>>,
}

impl Metric {
    pub fn new(label: impl Into<String>, value: u64, unit: &'static str) -> Self {
        Self { label: label.into(), value, unit, bounds: None }
    }

    fn with_thresholds(self, bounds: Option<Thresholds<u64>>) -> Self {
        Self { bounds, ..self }
    }

    /// Rates the value against its thresholds. Higher values are worse.
    fn verdict(&self) -> Verdict {
        match self.bounds {
            Some(bounds) if self.value > bounds.critical => Verdict::Critical,
            Some(Thresholds { warning: Some(warning), .. }) if self.value > warning => Verdict::Warning,
            _ => Verdict::Ok,
        }
    }
}

fn format_performance_data(metrics: &[Metric]) -> String {
    let mut text = String::new();
    for Metric { label, value, unit, bounds } in metrics {
        let before = if text.is_empty() { " | " } else { " " };
        // Writing to a string cannot fail.
        let _ = write!(text, "{before}'{label}'={value}{unit}");
        if let Some(Thresholds { warning, critical }) = bounds {
            let _ = write!(text, ";{};{critical}", warning.map_or(String::new(), |warning| warning.to_string()));
        }
    }
    text
}

fn thresholds_in_seconds(bounds: Thresholds<Duration>) -> Thresholds<u64> {
    Thresholds { warning: bounds.warning.map(|it| it.as_secs()), critical: bounds.critical.as_secs() }
}

async fn check_room(client: &Client, subject: &Subject, silent_for: Thresholds<Duration>) -> Result<ProbeResult> {
    let step = format!("check room {subject}");
    let room = client.room(subject).await.during(&step)?;
    if !room.policy.is_some_and(|policy| policy.persist) {
        let message = format!(
            "{step}: the room is ephemeral (it stores no messages), so the cluster does not know when its last \
             message was published"
        );
        return Err(Failure::local(message).remedy("check a room that stores its messages"));
    }
    let last = last_message_ms(client, subject).await.during(&step)?;
    Ok(rate_time_since_last_message(&room, last, client.node_time_ms().await.during(&step)?, silent_for))
}

/// Returns when a room's last message was stored, in Unix milliseconds, even if it has since been erased or has
/// expired.
async fn last_message_ms(client: &Client, subject: &Subject) -> std::result::Result<Option<u64>, Error> {
    if let Some(seen) = client.look_back(subject, |_| true).await? {
        return Ok(Some(seen.time_ms));
    }

    // Newer messages may have displaced all that the room had when the search began.
    let filter = subject.as_str().parse().expect("a subject is a filter that selects itself");
    let options = SubscribeOptions { until_end: true, ..SubscribeOptions::default() };
    let mut items = client.subscribe(&filter, Start::Earliest, options).await?;
    let mut last = None;
    while let Some(item) = items.next().await {
        if let Item::Message(message) = item? {
            last = Some(message.time_ms);
        }
    }
    Ok(last)
}

/// Rates how long a room has been without a message. `last` is the time of its last message; for a room that never had
/// one, the creation time counts.
fn rate_time_since_last_message(
    room: &Room,
    last: Option<u64>,
    now_ms: u64,
    silent_for: Thresholds<Duration>,
) -> ProbeResult {
    let subject = &room.subject;
    let since = last.or((room.floor == 0).then_some(room.created_ms));
    let value = json!({
        "subject": subject,
        "last_message": last.map(rfc3339),
        "silent_s": since.map(|since| now_ms.saturating_sub(since) / 1_000),
    });
    let Some(since) = since else {
        let message = format!(
            "cannot tell when room {subject} got its last message, because retention has deleted all its messages"
        );
        return ProbeResult { verdict: Verdict::Critical, message, metrics: Vec::new(), value, details: Vec::new() };
    };
    let silent = Duration::from_millis(now_ms.saturating_sub(since));
    let verdict = Verdict::of(silent, silent_for.warning.unwrap_or(silent_for.critical), silent_for.critical);
    let message = match last {
        Some(last) => format!("{subject} got its last message {} ago, at {}", format_duration(silent), rfc3339(last)),
        None => format!("{subject} has had no message since it was created {} ago", format_duration(silent)),
    };
    let figure = Metric::new("silent", silent.as_secs(), "s").with_thresholds(Some(thresholds_in_seconds(silent_for)));
    ProbeResult { verdict, message, metrics: vec![figure], value, details: Vec::new() }
}

/// The warning and critical thresholds of `check consumer`.
#[derive(Clone, Copy)]
struct ConsumerThresholds {
    waiting: Option<Thresholds<u64>>,
    oldest: Option<Thresholds<Duration>>,
    dead: Option<Thresholds<u64>>,
}

async fn check_consumer(
    client: &Client,
    subject: &Subject,
    name: &ConsumerName,
    user: Option<&Handle>,
    limits: ConsumerThresholds,
    missed_within: Duration,
) -> Result<ProbeResult> {
    let step = format!("check consumer {name} of {subject}");
    let room = client.room(subject).await.during(&step)?;
    let all = client.list_consumers(Some(subject.clone().into()), true).await.during(&step)?.consumers;
    let own = client.identity().handle.as_str();
    let consumer =
        choose_consumer(all, name, user.map(Handle::as_str), own).map_err(|failure| failure.during(&step))?;
    let oldest = match consumer.acked_to.max(room.floor) {
        first if first > room.head => None,
        first => {
            let oldest = client.nearest_message(subject, PageStart::FromKept(Sequence(first))).await;
            oldest.during(&step)?.map(|message| message.time_ms)
        }
    };
    let now_ms = client.node_time_ms().await.during(&step)?;
    let age = oldest.map_or(Duration::ZERO, |oldest| Duration::from_millis(now_ms.saturating_sub(oldest)));
    let mut found = rate_backlog(&consumer, &room, age, limits);

    let missed_ago = Duration::from_millis(now_ms.saturating_sub(consumer.missed_ms));
    if consumer.missed_ms > 0 && missed_ago < missed_within {
        found.verdict = found.verdict.max(Verdict::Warning);
        found.message += &format!(
            "; retention deleted unfinished messages {} ago ({} missed in all), so add workers or raise the room's \
             retention limits",
            format_duration(missed_ago),
            consumer.missed
        );
    }
    Ok(found)
}

/// Picks from `all` the consumer called `name` that belongs to `user`. If `user` is `None`, it prefers the consumer of
/// the signed-in user `own`, and otherwise takes the only consumer with that name.
fn choose_consumer(all: Vec<Consumer>, name: &ConsumerName, user: Option<&str>, own: &str) -> Result<Consumer> {
    let mut named: Vec<Consumer> = all.into_iter().filter(|consumer| consumer.name == name.as_str()).collect();
    let users: Vec<String> = named.iter().map(|consumer| consumer.user.clone()).collect();
    let wanted = user.unwrap_or(own);
    match (users.iter().position(|user| user == wanted), &users[..]) {
        (Some(at), _) => Ok(named.swap_remove(at)),
        (None, [_]) if user.is_none() => Ok(named.remove(0)),
        (None, [_, _, ..]) if user.is_none() => Err(Failure::usage(format!(
            "several users ({}) have a consumer with this name; choose one with --user",
            users.join(", ")
        ))),
        _ => {
            let whose = user.map_or_else(
                || "you have no visible consumer".into(),
                |user| format!("{user} has no visible consumer"),
            );
            Err(Failure::of_code(ErrorCode::ConsumerNotFound, format!("{whose} with this name")))
        }
    }
}

/// Rates a consumer's backlog and dead letters against `limits`. `age` is the age of its oldest unfinished message.
fn rate_backlog(consumer: &Consumer, room: &Room, age: Duration, limits: ConsumerThresholds) -> ProbeResult {
    let waiting = consumer.undelivered + u64::from(consumer.waiting);
    let dead = u64::from(consumer.dead);
    let in_hand = u64::from(consumer.unacked.saturating_sub(consumer.waiting));
    let metrics = vec![
        Metric::new("waiting", waiting, "").with_thresholds(limits.waiting),
        Metric::new("oldest", age.as_secs(), "s").with_thresholds(limits.oldest.map(thresholds_in_seconds)),
        Metric::new("dead", dead, "").with_thresholds(limits.dead),
        Metric::new("with workers", in_hand, ""),
        Metric::new("missed", consumer.missed, ""),
        Metric::new("set aside", consumer.set_aside, ""),
    ];
    let mut message = format!(
        "consumer {} of {}: {} waiting, {in_hand} being processed, {dead} in the dead-letter list; the oldest \
         unacknowledged message is {} old",
        consumer.name,
        room.subject,
        count(waiting, "message"),
        format_duration(age)
    );
    if consumer.set_aside > 0 {
        message += &format!("; {} from outside the membership set aside", count(consumer.set_aside, "message"));
    }
    let value = json!({
        "subject": room.subject,
        "name": consumer.name,
        "user": consumer.user,
        "waiting": waiting,
        "with_workers": in_hand,
        "dead": dead,
        "missed": consumer.missed,
        "last_missed": (consumer.missed_ms > 0).then(|| rfc3339(consumer.missed_ms)),
        "set_aside": consumer.set_aside,
        "oldest_s": age.as_secs(),
    });
    // No worker will run these jobs until a person acts. With --dead, the caller has said how many are acceptable.
    let is_stuck = consumer.set_aside > 0 || (dead > 0 && limits.dead.is_none());
    let least = if is_stuck { Verdict::Warning } else { Verdict::Ok };
    let verdict = metrics.iter().map(Metric::verdict).fold(least, Verdict::max);
    ProbeResult { verdict, message, metrics, value, details: Vec::new() }
}

fn check_nodes(nodes: &[NodeStatus], which: Option<&str>) -> Result<ProbeResult> {
    let is_wanted = |node: &&NodeStatus| which.is_none_or(|it| node.name == it || node.node_id.to_string() == it);
    let chosen: Vec<&NodeStatus> = nodes.iter().filter(is_wanted).collect();
    if chosen.is_empty() {
        let names: Vec<_> = nodes.iter().map(|node| node.name.as_str()).collect();
        let message = format!("check node: found {:?}, expected one of {}", which.unwrap_or(""), names.join(", "));
        return Err(Failure::local(message).remedy("unibusctl node list"));
    }
    let states: Vec<(Verdict, String)> = chosen.iter().map(|node| rate_node(node)).collect();
    let verdict = states.iter().map(|(verdict, _)| *verdict).max().unwrap_or(Verdict::Unknown);
    let wrong: Vec<&str> =
        states.iter().filter(|(verdict, _)| *verdict != Verdict::Ok).map(|(_, text)| text.as_str()).collect();
    let message = match (&wrong[..], &chosen[..]) {
        ([], [node]) => format!("{} is ready", node.name),
        ([], all) => format!("all {} nodes are ready", all.len()),
        (wrong, _) => wrong.join("; "),
    };
    let reachable = || chosen.iter().filter(|node| node.reachable);
    let metrics = reachable().flat_map(|node| {
        let figure = |what: &str, value, unit| Metric::new(format!("{} {what}", node.name), value, unit);
        [figure("disk free", node.disk_free_bytes, "B"), figure("fsync", node.last_fsync_us, "us")]
    });
    let describe = |(node, (verdict, _)): (&&NodeStatus, &(Verdict, String))| {
        json!({
            "name": node.name,
            "node_id": node.node_id,
            "status": verdict.json(),
            "reachable": node.reachable,
            "not_ready": node.not_ready,
            "disk_free_bytes": node.disk_free_bytes,
            "last_fsync_us": node.last_fsync_us,
        })
    };
    let value = json!({ "nodes": chosen.iter().zip(&states).map(describe).collect::<Vec<_>>() });
    Ok(ProbeResult { verdict, message, metrics: metrics.collect(), value, details: Vec::new() })
}

/// Rates a node's health, and returns the reason unless it is OK.
fn rate_node(node: &NodeStatus) -> (Verdict, String) {
    match node {
        NodeStatus { reachable: false, .. } => (Verdict::Critical, format!("{} does not answer", node.name)),
        NodeStatus { disk_full, .. } if !disk_full.is_empty() => {
            (Verdict::Critical, format!("{}: {disk_full}", node.name))
        }
        node if is_ready(node) => (Verdict::Ok, String::new()),
        node => (Verdict::Warning, format!("{} is not ready: {}", node.name, node.not_ready.join(", "))),
    }
}

fn check_certificates(nodes: &[NodeStatus], days: Thresholds<u64>) -> Result<ProbeResult> {
    let all = nodes.iter().flat_map(|node| node.certificates.iter().map(move |it| (node, it, days_left(it))));
    let first = all.clone().min_by_key(|(_, it, _)| it.expires_ms);
    let (node, it, left) = first
        .ok_or_else(|| Failure::local("check cert: no node has reported its certificates, so the nodes may be down"))?;
    let mut verdict = match left {
        left if left < days.critical => Verdict::Critical,
        left if days.warning.is_some_and(|warning| left < warning) => Verdict::Warning,
        _ => Verdict::Ok,
    };
    let mut message = format!(
        "the next certificate to expire is the one for the {} port of node {}; it expires in {}",
        it.port,
        node.name,
        count(left, "day")
    );
    let silent: Vec<&str> =
        nodes.iter().filter(|node| node.certificates.is_empty()).map(|node| node.name.as_str()).collect();
    if !silent.is_empty() {
        verdict = verdict.max(Verdict::Warning);
        message.push_str(&format!("; not known: {}", silent.join(", ")));
    }
    let metrics = all.clone().map(|(node, it, left)| {
        // No thresholds are printed: here a low value is bad, which Nagios writes as `bound:`, and graphs need only the
        // number.
        Metric::new(format!("{} {} days", node.name, it.port), left, "")
    });
    let describe = |(node, it, left): (&NodeStatus, &unibus_proto::v1::NodeCertificate, u64)| json!({ "node": node.name, "port": it.port, "ends": rfc3339(it.expires_ms), "days_left": left });
    let value = json!({ "certificates": all.clone().map(describe).collect::<Vec<_>>(), "not_known": silent });
    Ok(ProbeResult { verdict, message, metrics: metrics.collect(), value, details: Vec::new() })
}

#[cfg(test)]
mod tests {
    use unibus_proto::v1::NodeCertificate;

    use super::*;
    use crate::base::time::now_ms;

    const HOUR_MS: u64 = 3_600_000;

    fn bounds<T>(warning: Option<T>, critical: T) -> Thresholds<T> {
        Thresholds { warning, critical }
    }

    #[test]
    fn a_room_is_silent_since_its_last_message_or_its_creation() {
        let room = |floor| Room { subject: "ops.backup".into(), floor, created_ms: 0, ..Room::default() };
        let hours = |hours: u64| Duration::from_secs(hours * 3_600);
        let of = |floor, last| {
            rate_time_since_last_message(&room(floor), last, 30 * HOUR_MS, bounds(Some(hours(10)), hours(26)))
        };
        let verdicts = [of(0, Some(29 * HOUR_MS)), of(0, Some(15 * HOUR_MS)), of(0, Some(HOUR_MS)), of(0, None)];
        assert_eq!(verdicts.each_ref().map(|found| found.verdict as u8), [0, 1, 2, 2]);
        assert_eq!(format_performance_data(&verdicts[1].metrics), " | 'silent'=54000s;36000;93600");
        let removed = of(7, None);
        assert!(removed.verdict == Verdict::Critical && removed.message.contains("retention"), "{}", removed.message);
    }

    fn of_user(user: &str) -> Consumer {
        Consumer { name: "workers".into(), user: user.into(), next_sequence: 5, ..Consumer::default() }
    }

    #[test]
    fn a_backlog_counts_what_no_worker_has() {
        let consumer = Consumer { undelivered: 10, unacked: 7, waiting: 3, dead: 1, ..of_user("bob") };
        let room = Room { subject: "ops.jobs".into(), head: 99, ..Room::default() };
        let age = Duration::from_secs(90);
        let of = |waiting, dead| {
            let limits = ConsumerThresholds { waiting, dead, oldest: Some(bounds(None, Duration::from_secs(90))) };
            rate_backlog(&consumer, &room, age, limits)
        };
        assert_eq!(of(None, None).verdict, Verdict::Warning, "a dead letter");
        let one_dead = Some(bounds(None, 1));
        let found = of(Some(bounds(None, 13)), one_dead);
        assert_eq!(found.verdict, Verdict::Ok, "up to the bound");
        assert_eq!((&found.value["waiting"], &found.value["with_workers"]), (&13.into(), &4.into()));
        assert_eq!(of(Some(bounds(Some(12), 13)), one_dead).verdict, Verdict::Warning);
        assert_eq!(of(Some(bounds(None, 12)), None).verdict, Verdict::Critical);
        assert_eq!(of(None, Some(bounds(None, 0))).verdict, Verdict::Critical);
    }

    #[test]
    fn the_callers_own_consumer_comes_first() {
        let name: ConsumerName = "workers".parse().unwrap();
        let all = || vec![of_user("alice"), of_user("bob")];
        let of = |all, user, own| choose_consumer(all, &name, user, own).map(|it| it.user).map_err(|it| it.message);
        assert_eq!(of(all(), None, "bob").as_deref(), Ok("bob"));
        assert_eq!(of(all(), Some("alice"), "bob").as_deref(), Ok("alice"));
        assert_eq!(of(vec![of_user("alice")], None, "nagios").as_deref(), Ok("alice"));
        assert!(of(all(), None, "nagios").unwrap_err().contains("several users (alice, bob) have a consumer"));
        assert!(of(all(), Some("carol"), "bob").unwrap_err().contains("carol has no visible consumer"));
    }

    #[test]
    fn the_worst_node_decides() {
        let ready = |name: &str| NodeStatus { name: name.into(), reachable: true, ..NodeStatus::default() };
        let behind = NodeStatus { not_ready: vec!["catches up".into()], ..ready("n2") };
        let down = NodeStatus { reachable: false, ..ready("n3") };
        let full = NodeStatus { disk_full: "1 MiB free".into(), ..ready("n4") };
        let of =
            |nodes: &[NodeStatus], which| check_nodes(nodes, which).map(|found| (found.verdict as u8, found.message));
        assert_eq!(of(&[ready("n1")], None), Ok((0, "n1 is ready".into())));
        let all = [ready("n1"), behind, down, full];
        assert_eq!(of(&all[..2], None), Ok((1, "n2 is not ready: catches up".into())));
        assert_eq!(of(&all, None).unwrap().0, 2);
        assert_eq!(of(&all, Some("n1")).unwrap().0, 0);
        assert_eq!(of(&all, Some("n4")).unwrap().0, 2);
        assert!(of(&all, Some("n9")).unwrap_err().message.contains("n1, n2, n3, n4"));
    }

    #[test]
    fn the_certificate_that_ends_first_decides() {
        let ends_in = |days: u64| NodeCertificate {
            port: "peer".into(),
            expires_ms: now_ms() + days * 24 * HOUR_MS + HOUR_MS,
            ..NodeCertificate::default()
        };
        let node = |days: &[u64]| NodeStatus {
            name: "n1".into(),
            certificates: days.iter().map(|&days| ends_in(days)).collect(),
            ..NodeStatus::default()
        };
        let of = |days: &[u64]| check_certificates(&[node(days)], bounds(Some(21), 7)).map(|found| found.verdict as u8);
        assert_eq!([of(&[400, 21]), of(&[400, 20]), of(&[6, 400])], [Ok(0), Ok(1), Ok(2)]);
        assert!(of(&[]).is_err());
        let found = check_certificates(&[node(&[400]), node(&[])], bounds(None, 7)).ok().unwrap();
        assert!(found.verdict == Verdict::Warning && found.message.contains("not known"), "{}", found.message);
    }
}
