//! The command `bench work`, which measures how many jobs per second a worker processes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use unibus_client::{Job, RoomSettings, Start};
use unibus_proto::v1::ConsumerSettings;

use super::report::{Report, throughput_text};
use super::{BenchRooms, fill_rooms, run_outcome};
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, bytes, thousands};
use crate::base::stop::interrupted;
use crate::base::time::format_duration;
use crate::operations::rooms::own_rooms::bench_policy;
use crate::session::{During, bus};
use crate::terminal::args::{BenchWorkArgs, Global};

const CONSUMER_NAME: &str = "bench";

/// Runs `bench work`, which measures how many jobs per second a worker processes.
pub async fn run(args: &BenchWorkArgs, global: &Global, out: Output) -> Result<()> {
    let client = super::connect(global, out).await?;
    let queue = RoomSettings::new(bench_policy()).until_acked(true);
    let rooms = BenchRooms::create(&client, queue, args.common.encrypted, 1).await?;
    let room = &rooms.subjects[0];
    let step = format!("bench, consumer of {room}");
    let bus = bus(client.clone())?;
    let settings = ConsumerSettings::default();
    bus.change_consumer(room, CONSUMER_NAME, settings, Some(Start::Earliest), false).await.during(&step)?;
    fill_rooms(&client, &rooms, args.common.size, args.count, out).await?;

    let handled = Arc::new(AtomicU64::new(0));
    let shown = handled.clone();
    let bar = super::show_counter_spinner("handled", move || ("working", shown.load(Ordering::Relaxed)), out);
    let handle = |_: Job| {
        handled.fetch_add(1, Ordering::Relaxed);
        async { Ok(()) }
    };
    let worker = bus.worker(room.as_str(), CONSUMER_NAME).prefetch(args.prefetch as usize).count(args.count);
    let begun = Instant::now();
    tokio::select! {
        end = worker.until_empty().fail_on_outage().run(handle) => drop(end.during(&step)?),
        () = interrupted() => return Err(Failure::interrupted()),
    }
    let took = begun.elapsed();
    drop(bar);

    let jobs = handled.load(Ordering::Relaxed);
    let failure =
        (jobs != args.count).then(|| Failure::local(format!("the worker got {jobs} jobs, expected {}", args.count)));
    let printed =
        build_report(args, &rooms, jobs, took).set("failed", failure.is_some()).print(&args.common.earlier, out);
    run_outcome(failure, jobs > 0, false)?;
    printed
}

fn build_report(args: &BenchWorkArgs, rooms: &BenchRooms, jobs: u64, took: Duration) -> Report {
    let size = args.common.size;
    let per_second = jobs as f64 / took.as_secs_f64().max(1e-6);
    let headline = format!(
        "{} jobs/s, {}: {} jobs of {} acknowledged in {}",
        thousands(per_second as u64),
        throughput_text(per_second, size),
        thousands(jobs),
        bytes(size as u64),
        format_duration(took),
    );
    Report::new("bench_work", headline)
        .set("room", rooms.filter.as_str())
        .set("size_bytes", size)
        .set("prefetch", args.prefetch)
        .set("messages", jobs)
        .set("messages_per_second", per_second as u64)
        .set("duration_ms", took.as_millis() as u64)
        .note(rooms.describe())
}
