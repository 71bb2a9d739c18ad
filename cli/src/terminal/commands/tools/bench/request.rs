//! The command `bench request`, which measures the rate and latency of requests and their replies.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::TryStreamExt;
use futures::stream::FuturesUnordered;
use unibus_client::{Request, RoomSettings, Unibus};
use unibus_proto::v1::{NodeEndpoint, RoomPolicy};

use super::load::LoadPlan;
use super::measure::Measurement;
use super::read::{distribute_over_nodes, join_node_names};
use super::report::Report;
use super::{BenchRooms, fetch_nodes, run_outcome, run_with_progress};
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, bytes, thousands};
use crate::base::time::format_duration;
use crate::session::{During, Session, bus};
use crate::terminal::args::{BenchRequestArgs, Global};

/// Runs `bench request`, which measures the rate and latency of requests and their replies.
pub async fn run(args: &BenchRequestArgs, global: &Global, out: Output) -> Result<()> {
    let client = super::connect(global, out).await?;
    let nodes = fetch_nodes(&client).await?;
    let replier_node = match &args.replier_node {
        Some(name) => vec![find_node_address(&nodes, name)?],
        None => global.node.clone(),
    };
    let ephemeral = RoomSettings::new(RoomPolicy::default());
    let rooms = BenchRooms::create(&client, ephemeral, args.common.encrypted, 1).await?;
    let room = rooms.subjects[0].as_str();

    let step = format!("bench, service in {room}");
    let echo = |request: Request| async move { Ok::<_, Infallible>(request.message.body) };
    let concurrency = (args.callers * args.in_flight) as usize;
    let mut services = Vec::new();
    for replier in create_sdk_handles(global, &replier_node, &nodes, args.repliers)? {
        let service = replier.serve(room).await.during(&step)?;
        services.push(tokio::spawn(service.parallel(concurrency).run(echo)));
    }
    let callers = match args.callers {
        1 => vec![bus(client)?],
        count => create_sdk_handles(global, &global.node, &nodes, count)?,
    };
    // A caller's first request connects and subscribes, which may take longer than the warm-up.
    for caller in &callers {
        Box::pin(caller.request(room, Bytes::new(), global.timeout)).await.during("bench, first request")?;
    }

    let plan = Arc::new(LoadPlan::new(args.common.size, 1, args.time.warmup, args.time.duration));
    let mut asking = FuturesUnordered::new();
    for caller in callers.iter().cycle().take(concurrency) {
        asking.push(send_requests(caller, room, &plan, global.timeout));
    }
    let load = async {
        let mut total = Measurement::new()?;
        while let Some(measured) = asking.try_next().await? {
            total.add(measured);
        }
        Ok(total)
    };
    let driven = run_with_progress(load, &plan, out).await;
    for service in services {
        service.abort();
        if let Ok(Err(error)) = service.await {
            return Err(Failure::from(error).during(step));
        }
    }

    let (measured, was_interrupted) = driven?;
    let printed = build_report(args, &rooms, &measured).print(&args.common.earlier, out);
    run_outcome(measured.failure, !measured.latency.is_empty(), was_interrupted)?;
    printed
}

/// Returns the address of the node that `--replier-node` names.
fn find_node_address(nodes: &[NodeEndpoint], name: &str) -> Result<String> {
    let found = nodes.iter().find(|node| node.name == name);
    found.map(|node| node.client_address.clone()).ok_or_else(|| {
        let known = join_node_names(nodes, u32::MAX);
        Failure::usage(format!("--replier-node: found {name:?}, expected one of {known}"))
    })
}

/// Creates `count` SDK clients that connect to the node addresses in `chosen`. If `chosen` is empty and `count` exceeds
/// 1, the clients are distributed round-robin over `nodes`.
fn create_sdk_handles(global: &Global, chosen: &[String], nodes: &[NodeEndpoint], count: u32) -> Result<Vec<Unibus>> {
    let pins: Vec<Vec<String>> = match chosen.is_empty() && count > 1 {
        true => nodes.iter().map(|node| vec![node.client_address.clone()]).collect(),
        false => vec![chosen.to_vec()],
    };
    let dealt = distribute_over_nodes(&pins, count, |pin| {
        bus(Session::prepare(&Global { node: pin.clone(), ..global.clone() })?.client)
    })?;
    Ok(dealt.into_iter().map(|(bus, _)| bus).collect())
}

/// Sends one request after another until the plan ends.
async fn send_requests(bus: &Unibus, room: &str, plan: &LoadPlan, patience: Duration) -> Result<Measurement> {
    let mut measured = Measurement::new()?;
    loop {
        let sent = Instant::now();
        if measured.failure.is_some() || !plan.claim_message(sent) {
            return Ok(measured);
        }
        let question = plan.body(sent);
        match Box::pin(bus.request(room, question.clone(), patience)).await {
            Ok(reply) if reply.message.body == question => plan.record(sent, &mut measured),
            Ok(_) => measured.fail(Failure::local("a reply differs from its request")),
            Err(error) => measured.fail(error.into()),
        }
    }
}

fn build_report(args: &BenchRequestArgs, rooms: &BenchRooms, measured: &Measurement) -> Report {
    let per_second = measured.per_second() as u64;
    let headline = format!(
        "{} requests/s: {} requests of {} answered in {}, {} in flight",
        thousands(per_second),
        thousands(measured.latency.len()),
        bytes(args.common.size as u64),
        format_duration(measured.elapsed()),
        args.callers * args.in_flight,
    );
    Report::new("bench_request", headline)
        .set("room", rooms.filter.as_str())
        .set("size_bytes", args.common.size)
        .set("in_flight", args.in_flight)
        // The defaults are null, so that `--compare` accepts the reports of releases without these options.
        .set("callers", (args.callers > 1).then_some(args.callers))
        .set("repliers", (args.repliers > 1).then_some(args.repliers))
        .set("replier_node", args.replier_node.clone())
        .set("messages", measured.latency.len())
        .set("messages_per_second", per_second)
        .set("duration_ms", measured.elapsed().as_millis() as u64)
        .set("failed", measured.failure.is_some())
        .latency(measured)
        .note(rooms.describe())
}
