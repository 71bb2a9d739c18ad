//! The command `bench e2e`, which measures the latency from publishing a message to its arrival at subscribers.

use std::sync::Arc;
use std::time::Instant;

use unibus_client::{Client, Received};
use unibus_proto::subject::Subject;
use unibus_proto::v1::NodeEndpoint;

use super::load::{self, LoadPlan};
use super::measure::Measurement;
use super::read::{MessageObserver, Subscribers};
use super::report::{Report, throughput_text};
use super::{BenchRooms, fetch_nodes, run_outcome, run_with_progress};
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, bytes, thousands};
use crate::base::time::format_duration;
use crate::session::During;
use crate::terminal::args::{BenchE2eArgs, Global};

/// Measures latency from the time stamps in the messages.
struct LatencyRecorder {
    plan: Arc<LoadPlan>,
    measured: Measurement,
}

impl Clone for LatencyRecorder {
    fn clone(&self) -> Self {
        Self { plan: self.plan.clone(), measured: Measurement::new().expect("its bounds were good before") }
    }
}

impl MessageObserver for LatencyRecorder {
    fn on_message(&mut self, message: &Received, now: Instant) {
        if let Some(due) = self.plan.read_send_time(&message.body) {
            self.measured.record(due, now, self.plan.measure_from);
        }
    }
}

/// Runs `bench e2e`, which measures the latency from publishing a message to its arrival at subscribers.
pub async fn run(args: &BenchE2eArgs, global: &Global, out: Output) -> Result<()> {
    let client = super::connect(global, out).await?;
    let rooms = BenchRooms::prepare(&client, &args.run.common, 1).await?;
    let (leader, others) = leader_and_followers(&client, &rooms.subjects[0]).await?;
    let readers = Subscribers::open(global, &rooms, &others, args.subscribers).await?;
    let publishers = rooms.publishers(&client, args.publishers).await?;
    let plan = LoadPlan::new(args.size, 1, args.run.time.warmup, args.run.time.duration).with_timestamps();
    let plan = Arc::new(plan);
    let places = format!("published through {}, read at {}", leader.name, readers.node_names);
    let reading = readers.start(&LatencyRecorder { plan: plan.clone(), measured: Measurement::new()? });
    let (stored, was_interrupted) =
        run_with_progress(load::run(publishers, Some(args.rate), &plan), &plan, out).await?;
    let (clocks, missing) = reading.finish(plan.acked()).await?;
    let mut total = Measurement::new()?;
    clocks.into_iter().for_each(|clock| total.add(clock.measured));
    total.failure = stored.failure;
    if missing > 0 {
        total.fail(Failure::local(format!("{missing} subscribers did not receive every acknowledged message in time")));
    }
    let printed = build_report(args, &rooms, &places, &total).print(&args.run.common.earlier, out);
    run_outcome(total.failure, !total.latency.is_empty(), was_interrupted)?;
    printed
}

/// The node that leads the room's shard, and the other nodes.
async fn leader_and_followers(client: &Client, room: &Subject) -> Result<(NodeEndpoint, Vec<NodeEndpoint>)> {
    let found = client.room(room).await.during(format!("bench, room {room}"))?;
    let (leader, others): (Vec<_>, Vec<_>) =
        fetch_nodes(client).await?.into_iter().partition(|node| node.node_id == found.leader);
    match (leader.into_iter().next(), others.is_empty()) {
        (Some(leader), false) => Ok((leader, others)),
        (Some(leader), true) => Ok((leader.clone(), vec![leader])),
        (None, _) => Err(Failure::local(format!("bench: the leader of room {room} is unknown; run it again"))),
    }
}

fn build_report(args: &BenchE2eArgs, rooms: &BenchRooms, places: &str, measured: &Measurement) -> Report {
    let per_second = measured.per_second();
    let headline = format!(
        "{} deliveries/s, {}: {} messages of {} in {}, {places}",
        thousands(per_second as u64),
        throughput_text(per_second, args.size),
        thousands(measured.latency.len()),
        bytes(args.size as u64),
        format_duration(measured.elapsed()),
    );
    Report::new("bench_e2e", headline)
        .set("room", rooms.filter.as_str())
        .set("rooms", rooms.subjects.len())
        .set("size_bytes", args.size)
        .set("publishers", args.publishers)
        .set("subscribers", args.subscribers)
        .set("rate_per_second", args.rate.get())
        .set("places", places)
        .set("deliveries", measured.latency.len())
        .set("deliveries_per_second", per_second as u64)
        .set("duration_ms", measured.elapsed().as_millis() as u64)
        .set("failed", measured.failure.is_some())
        .latency(measured)
        .note(rooms.describe())
        .note("note: latency is measured from each message's scheduled send time")
}
