//! The commands `bench publish` and `bench latency`, which measure the throughput and the latency of publishing.

use std::num::NonZeroU32;
use std::sync::Arc;

use super::load::{self, LoadPlan};
use super::measure::Measurement;
use super::report::{Report, throughput_text};
use super::{BenchRooms, run_outcome, run_with_progress};
use crate::base::exit::Result;
use crate::base::output::{Output, bytes, thousands};
use crate::base::time::format_duration;
use crate::terminal::args::{BenchCompareArgs, BenchLatencyArgs, BenchPublishArgs, Global};

const CLOSED_LOOP_NOTE: &str = "note: closed loop: a publisher sends only after an acknowledgement, so a stall \
    affects only the messages in flight, and latencies look better than they would at a fixed rate (coordinated \
    omission)";
const OPEN_LOOP_NOTE: &str = "note: open loop: latency is measured from each message's scheduled send time";

/// Runs `bench publish`, which measures the throughput of publishing.
pub async fn run(args: &BenchPublishArgs, global: &Global, out: Output) -> Result<()> {
    let client = super::connect(global, out).await?;
    let rooms = BenchRooms::prepare(&client, &args.load.run.common, args.load.rooms).await?;
    let publishers = rooms.publishers(&client, args.publishers).await?;
    let plan = LoadPlan::new(args.load.size, args.in_flight, args.load.run.time.warmup, args.load.run.time.duration);
    let plan = match args.count {
        Some(count) => plan.count(count),
        None => plan,
    };
    let plan = Arc::new(plan);
    let (measured, was_interrupted) = run_with_progress(load::run(publishers, args.rate, &plan), &plan, out).await?;
    let load = match args.rate {
        None => format!("{} publishers with {} in flight", args.publishers, args.in_flight),
        Some(_) => format!("{} publishers", args.publishers),
    };
    let report = build_report("bench_publish", (args.load.size, args.publishers, args.rate), &load, &rooms, &measured);
    let report = if args.rate.is_none() { report.set("in_flight", args.in_flight) } else { report };
    print_report_and_outcome(report, &args.load.run.common.earlier, measured, was_interrupted, out)
}

/// Runs `bench latency`, which measures the time to an acknowledgement while publishing at a fixed rate.
pub async fn run_latency(args: &BenchLatencyArgs, global: &Global, out: Output) -> Result<()> {
    let client = super::connect(global, out).await?;
    let rooms = BenchRooms::prepare(&client, &args.load.run.common, args.load.rooms).await?;
    let publishers = rooms.publishers(&client, args.publishers).await?;
    let plan = Arc::new(LoadPlan::new(args.load.size, 1, args.load.run.time.warmup, args.load.run.time.duration));
    let (measured, was_interrupted) =
        run_with_progress(load::run(publishers, Some(args.rate), &plan), &plan, out).await?;
    let load = format!("{} publishers at {}/s", args.publishers, args.rate);
    let report =
        build_report("bench_latency", (args.load.size, args.publishers, Some(args.rate)), &load, &rooms, &measured);
    print_report_and_outcome(report, &args.load.run.common.earlier, measured, was_interrupted, out)
}

fn print_report_and_outcome(
    report: Report,
    earlier: &BenchCompareArgs,
    measured: Measurement,
    was_interrupted: bool,
    out: Output,
) -> Result<()> {
    let printed = report.print(earlier, out);
    run_outcome(measured.failure, !measured.latency.is_empty(), was_interrupted)?;
    printed
}

fn build_report(
    schema: &'static str,
    (size, publishers, rate): (usize, u32, Option<NonZeroU32>),
    load: &str,
    rooms: &BenchRooms,
    measured: &Measurement,
) -> Report {
    let per_second = measured.per_second();
    let headline = format!(
        "{} msg/s, {}: {} messages of {} in {}, {load}, fsynced on a majority of {}",
        thousands(per_second as u64),
        throughput_text(per_second, size),
        thousands(measured.latency.len()),
        bytes(size as u64),
        format_duration(measured.elapsed()),
        measured.voters,
    );
    let note = if rate.is_some() { OPEN_LOOP_NOTE } else { CLOSED_LOOP_NOTE };
    let report = Report::new(schema, headline)
        .set("room", rooms.filter.as_str())
        .set("rooms", rooms.subjects.len())
        .set("size_bytes", size)
        .set("publishers", publishers)
        .set("messages", measured.latency.len())
        .set("warmup_messages", measured.warmup)
        .set("duration_ms", measured.elapsed().as_millis() as u64)
        .set("messages_per_second", per_second as u64)
        .set("bytes_per_second", (per_second * size as f64) as u64)
        .set("voters", measured.voters)
        .set("failed", measured.failure.is_some())
        .set("note", note.trim_start_matches("note: "))
        .latency(measured)
        .note(rooms.describe())
        .note(note);
    match rate {
        Some(rate) => report.set("rate_per_second", rate.get()),
        None => report,
    }
}
