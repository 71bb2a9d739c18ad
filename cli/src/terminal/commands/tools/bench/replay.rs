//! The command `bench replay`, which measures how fast subscribers read stored messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use unibus_client::{Client, Item, Start, SubscribeOptions};
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::NodeEndpoint;

use super::ends::Receiver;
use super::read::{create_pinned_clients, join_node_names};
use super::report::{Report, throughput_text};
use super::{BenchRooms, fetch_nodes, fill_rooms, run_outcome};
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, bytes, thousands};
use crate::base::stop::interrupted;
use crate::base::time::format_duration;
use crate::session::During;
use crate::terminal::args::{BenchReplayArgs, Global};

/// Number of messages between two updates of the progress counter.
const MESSAGES_PER_PROGRESS_UPDATE: u64 = 1_024;

/// The numbers of messages and bytes that one subscriber, or all together, have read, and the time that it took.
#[derive(Default)]
struct ReadTotals {
    messages: u64,
    bytes: u64,
    took: Duration,
}

/// Runs `bench replay`, which measures how fast subscribers read stored messages.
pub async fn run(args: &BenchReplayArgs, global: &Global, out: Output) -> Result<()> {
    let client = super::connect(global, out).await?;
    let rooms = BenchRooms::prepare(&client, &args.common, 1).await?;
    if args.common.room.is_none() {
        fill_rooms(&client, &rooms, args.size, args.count, out).await?;
    }
    let nodes = nodes_to_read_from(fetch_nodes(&client).await?, global.node.first());
    let seen = Arc::new(AtomicU64::new(0));
    let shown = seen.clone();
    let _bar = super::show_counter_spinner("read", move || ("reading", shown.load(Ordering::Relaxed)), out);
    let mut tasks = JoinSet::new();
    for (client, _) in create_pinned_clients(global, &nodes, args.subscribers)? {
        tasks.spawn(Box::pin(read_all_stored_messages(client, rooms.filter.clone(), rooms.is_encrypted, seen.clone())));
    }
    let mut total = ReadTotals::default();
    let all = async {
        while let Some(done) = tasks.join_next().await {
            let read = done.map_err(|error| Failure::local(format!("bench: {error}")))??;
            total.messages += read.messages;
            total.bytes += read.bytes;
            total.took = total.took.max(read.took);
        }
        Ok::<_, Failure>(())
    };
    tokio::select! {
        all = all => all?,
        () = interrupted() => return Err(Failure::interrupted()),
    }
    let failure = check_all_read(args.common.room.is_none().then_some(args.count), args.subscribers, total.messages);
    let report =
        build_report(args, &rooms, &join_node_names(&nodes, args.subscribers), &total).set("failed", failure.is_some());
    let printed = report.print(&args.common.earlier, out);
    run_outcome(failure, total.messages > 0, false)?;
    printed
}

/// Returns the node whose name or address is `asked_for`, or `all` nodes if that is `None`. If no node matches,
/// `asked_for` is used as an address anyway.
fn nodes_to_read_from(all: Vec<NodeEndpoint>, asked_for: Option<&String>) -> Vec<NodeEndpoint> {
    let Some(asked_for) = asked_for else { return all };
    let known = all.into_iter().find(|node| node.name == *asked_for || node.client_address == *asked_for);
    let alias = || NodeEndpoint { node_id: 0, name: asked_for.clone(), client_address: asked_for.clone() };
    vec![known.unwrap_or_else(alias)]
}

/// Returns a failure unless `read`, the total over all `subscribers`, means that each has read all `filled` messages
/// once. Checks nothing if the number of stored messages, `filled`, is unknown.
fn check_all_read(filled: Option<u64>, subscribers: u32, read: u64) -> Option<Failure> {
    let expected = filled? * u64::from(subscribers);
    let message = format!(
        "the {subscribers} subscribers read {read} messages in total, expected {expected} (each subscriber must read \
         every message once)"
    );
    (read != expected).then(|| Failure::local(message))
}

async fn read_all_stored_messages(
    client: Client,
    filter: SubjectFilter,
    is_encrypted: bool,
    seen: Arc<AtomicU64>,
) -> Result<ReadTotals> {
    // Connecting and signing in are not measured.
    client.who_am_i().await.during("bench, sign in")?;
    let options = SubscribeOptions { until_end: true, ..SubscribeOptions::default() };
    let begun = Instant::now();
    let mut subscription = Receiver::open(client, &filter, Start::Earliest, options, is_encrypted)
        .await
        .map_err(|failure| failure.during("bench, subscriber"))?;
    let mut read = ReadTotals::default();
    while let Some(first) = subscription.next().await {
        let mut next = Some(first);
        while let Some(item) = next {
            if let Item::Message(message) = item.during("bench, subscriber")? {
                read.messages += 1;
                read.bytes += message.body.len() as u64;
                if read.messages.is_multiple_of(MESSAGES_PER_PROGRESS_UPDATE) {
                    seen.fetch_add(MESSAGES_PER_PROGRESS_UPDATE, Ordering::Relaxed);
                }
            }
            next = subscription.try_next();
        }
    }
    read.took = begun.elapsed();
    Ok(read)
}

fn build_report(args: &BenchReplayArgs, rooms: &BenchRooms, places: &str, read: &ReadTotals) -> Report {
    let per_second = read.messages as f64 / read.took.as_secs_f64().max(1e-6);
    let size = (read.bytes / read.messages.max(1)) as usize;
    let headline = format!(
        "{} msg/s, {}: {} subscribers at {places} read {} messages of {} in {}",
        thousands(per_second as u64),
        throughput_text(per_second, size),
        args.subscribers,
        thousands(read.messages),
        bytes(size as u64),
        format_duration(read.took),
    );
    Report::new("bench_replay", headline)
        .set("room", rooms.filter.as_str())
        .set("rooms", rooms.subjects.len())
        .set("size_bytes", size)
        .set("subscribers", args.subscribers)
        .set("places", places)
        .set("messages", read.messages)
        .set("duration_ms", read.took.as_millis() as u64)
        .set("messages_per_second", per_second as u64)
        .set("bytes_per_second", (per_second * size as f64) as u64)
        .note(format!("{}; read it again: unibusctl bench replay --room {}", rooms.describe(), rooms.filter))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_that_was_asked_for_is_read_under_any_of_its_names() {
        let node = |id: u64| NodeEndpoint {
            node_id: id,
            name: format!("n{id}"),
            client_address: format!("127.0.0.1:740{id}"),
        };
        let all = || vec![node(1), node(2)];
        assert_eq!(nodes_to_read_from(all(), None), all());
        for asked_for in ["n2", "127.0.0.1:7402"] {
            assert_eq!(nodes_to_read_from(all(), Some(&asked_for.into())), [node(2)]);
        }
        let alias = nodes_to_read_from(all(), Some(&"localhost:7402".into()));
        assert_eq!(alias.iter().map(|node| &*node.client_address).collect::<Vec<_>>(), ["localhost:7402"]);
    }

    #[test]
    fn a_subscriber_that_missed_something_is_a_failure() {
        assert_eq!(check_all_read(Some(20), 3, 60), None);
        assert!(check_all_read(Some(20), 3, 59).unwrap().message.contains("read 59 messages in total, expected 60"));
        assert!(check_all_read(Some(20), 3, 0).is_some());
        assert_eq!(check_all_read(None, 3, 7), None, "an existing room may have any number");
    }
}
