//! The command `bench fanout`, which measures how many messages per second the nodes deliver to many subscribers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use unibus_client::Received;

use super::load::{self, Backpressure, LoadPlan};
use super::read::{MessageObserver, Subscribers};
use super::report::{Report, throughput_text};
use super::{BenchRooms, fetch_nodes, run_outcome, run_with_progress};
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, bytes, thousands};
use crate::base::time::format_duration;
use crate::terminal::args::{BenchFanoutArgs, Global};

/// Counts the messages that arrive during the measurement.
#[derive(Clone)]
struct DeliveryCounter {
    from: Instant,
    to: Instant,
    deliveries: u64,
}

impl MessageObserver for DeliveryCounter {
    fn on_message(&mut self, _message: &Received, now: Instant) {
        self.deliveries += u64::from(now >= self.from && now < self.to);
    }
}

/// The measured results of `bench fanout`.
struct FanoutResult {
    deliveries: u64,
    took: Duration,
    node_names: String,
    failure: Option<Failure>,
}

/// Runs `bench fanout`, which measures how many messages per second the nodes deliver to many subscribers.
pub async fn run(args: &BenchFanoutArgs, global: &Global, out: Output) -> Result<()> {
    let client = super::connect(global, out).await?;
    let rooms = BenchRooms::prepare(&client, &args.run.common, args.rooms).await?;
    let readers = Subscribers::open(global, &rooms, &fetch_nodes(&client).await?, args.subscribers).await?;
    let publishers = rooms.publishers(&client, args.publishers).await?;
    let backpressure = Backpressure { ahead: args.ahead, received: readers.received.clone() };
    let plan = LoadPlan::new(args.size, args.in_flight, args.run.time.warmup, args.run.time.duration)
        .with_backpressure(backpressure);
    let plan = Arc::new(plan);
    let to = plan.measure_from + args.run.time.duration;
    let (places, received) = (readers.node_names.clone(), readers.received.clone());
    let reading = readers.start(&DeliveryCounter { from: plan.measure_from, to, deliveries: 0 });
    let shown = super::show_counter_spinner("delivered", move || ("measuring", total_received(&received)), out);
    let quiet = Output { err_tty: false, ..out };
    let (stored, was_interrupted) = run_with_progress(load::run(publishers, args.rate, &plan), &plan, quiet).await?;
    let took = to.min(Instant::now()).saturating_duration_since(plan.measure_from);
    let (counts, missing) = reading.finish(plan.acked()).await?;
    drop(shown);
    let deliveries = counts.iter().map(|count| count.deliveries).sum();
    let mut found = FanoutResult { deliveries, took, node_names: places, failure: stored.failure };
    if missing > 0 {
        let why = format!("{missing} subscribers did not receive every acknowledged message in time");
        found.failure.get_or_insert(Failure::local(why));
    }
    let printed = build_report(args, &rooms, &found).print(&args.run.common.earlier, out);
    run_outcome(found.failure, deliveries > 0, was_interrupted)?;
    printed
}

fn total_received(received: &[Arc<AtomicU64>]) -> u64 {
    received.iter().map(|received| received.load(Ordering::Relaxed)).sum()
}

fn build_report(args: &BenchFanoutArgs, rooms: &BenchRooms, found: &FanoutResult) -> Report {
    let per_second = found.deliveries as f64 / found.took.as_secs_f64().max(1e-6);
    let headline = format!(
        "{} deliveries/s, {}: {} subscribers on {} got {} deliveries of {} in {}",
        thousands(per_second as u64),
        throughput_text(per_second, args.size),
        args.subscribers,
        found.node_names,
        thousands(found.deliveries),
        bytes(args.size as u64),
        format_duration(found.took),
    );
    let report = Report::new("bench_fanout", headline)
        .set("room", rooms.filter.as_str())
        .set("rooms", rooms.subjects.len())
        .set("size_bytes", args.size)
        .set("publishers", args.publishers)
        .set("in_flight", args.in_flight)
        .set("subscribers", args.subscribers)
        .set("places", found.node_names.as_str())
        .set("ahead", args.ahead)
        .set("deliveries", found.deliveries)
        .set("deliveries_per_second", per_second as u64)
        .set("bytes_per_second", (per_second * args.size as f64) as u64)
        .set("duration_ms", found.took.as_millis() as u64)
        .set("failed", found.failure.is_some())
        .note(rooms.describe());
    match args.rate {
        Some(rate) => report.set("rate_per_second", rate.get()),
        None => report,
    }
}
