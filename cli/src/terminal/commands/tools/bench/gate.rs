//! The command `bench gate`, which measures publishing through the HTTP gate over persistent connections.

use std::sync::Arc;
use std::time::Instant;

use axum::http::header::{AUTHORIZATION, HOST};
use axum::http::{Request, Uri};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use unibus_host::input::text;
use zeroize::Zeroizing;

use super::load::LoadPlan;
use super::measure::Measurement;
use super::report::{Report, throughput_text};
use super::{BenchRooms, run_outcome, run_with_progress};
use crate::base::exit::{Failure, Result};
use crate::base::input::{CONFIG_BYTES_MAX, read_file};
use crate::base::output::{Output, bytes, count, thousands};
use crate::base::time::format_duration;
use crate::terminal::args::{BenchGateArgs, Global};

/// Runs `bench gate`, which measures the throughput and latency of publishing through the HTTP gateway.
pub async fn run(args: &BenchGateArgs, global: &Global, out: Output) -> Result<()> {
    let target = GateEndpoint::of(args)?;
    let client = super::connect(global, out).await?;
    let rooms = BenchRooms::prepare(&client, &args.run.common, 1).await?;
    let target = Arc::new(GateEndpoint { path: format!("/rooms/{}", rooms.subjects[0]), ..target });
    let plan = Arc::new(LoadPlan::new(args.size, 1, args.run.time.warmup, args.run.time.duration));
    let (measured, was_interrupted) =
        run_with_progress(post_on_all_connections(&target, args.connections, &plan), &plan, out).await?;
    let per_second = measured.per_second();
    let headline = format!(
        "{} msg/s, {}: {} messages of {} in {}, through a gate with {}",
        thousands(per_second as u64),
        throughput_text(per_second, args.size),
        thousands(measured.latency.len()),
        bytes(args.size as u64),
        format_duration(measured.elapsed()),
        count(args.connections.into(), "connection"),
    );
    let report = Report::new("bench_gate", headline)
        .set("room", rooms.filter.as_str())
        .set("size_bytes", args.size)
        .set("connections", args.connections)
        .set("messages", measured.latency.len())
        .set("duration_ms", measured.elapsed().as_millis() as u64)
        .set("messages_per_second", per_second as u64)
        .set("failed", measured.failure.is_some())
        .latency(&measured);
    let printed = report.print(&args.run.common.earlier, out);
    run_outcome(measured.failure, !measured.latency.is_empty(), was_interrupted)?;
    printed
}

/// The gate's address, the room's path and the token with which messages are posted.
struct GateEndpoint {
    authority: String,
    path: String,
    authorization: Zeroizing<String>,
}

impl GateEndpoint {
    fn of(args: &BenchGateArgs) -> Result<Self> {
        let url: Option<Uri> = args.url.parse().ok();
        let url = url.filter(|url| url.scheme_str() == Some("http") && url.port().is_some());
        let authority = url.as_ref().and_then(Uri::authority).ok_or_else(|| {
            Failure::usage(format!(
                "--url: found {:?}, expected http://HOST:PORT, the URL that `unibusctl gate` prints when it starts",
                args.url
            ))
        })?;
        let path = args.token_file.display();
        let token =
            read_file(&args.token_file, CONFIG_BYTES_MAX).and_then(|bytes| Ok(text::decode(&Zeroizing::new(bytes))?));
        let token = token.map_err(|error| Failure::local(format!("--token-file {path}: {error}")))?;
        let authorization = Zeroizing::new(format!("Bearer {}", token.trim()));
        Ok(Self { authority: authority.to_string(), path: String::new(), authorization })
    }

    fn build_post_request(&self, body: Bytes) -> Result<Request<Full<Bytes>>> {
        let request = Request::post(&self.path).header(HOST, &self.authority);
        let request = request.header(AUTHORIZATION, self.authorization.as_str()).body(Full::new(body));
        request.map_err(|error| Failure::usage(format!("--token-file: {error}")))
    }
}

async fn post_on_all_connections(
    target: &Arc<GateEndpoint>,
    connections: u32,
    plan: &Arc<LoadPlan>,
) -> Result<Measurement> {
    let mut tasks = JoinSet::new();
    for _ in 0..connections {
        let (target, plan) = (target.clone(), plan.clone());
        tasks.spawn(async move {
            let mut measured = Measurement::new()?;
            if let Err(failure) = post_until_run_ends(&target, &plan, &mut measured).await {
                measured.fail(failure);
                plan.stop();
            }
            Ok::<_, Failure>(measured)
        });
    }
    let mut total = Measurement::new()?;
    while let Some(done) = tasks.join_next().await {
        total.add(done.map_err(|error| Failure::local(format!("bench: {error}")))??);
    }
    Ok(total)
}

/// Posts messages one after another over one connection, until the run ends.
async fn post_until_run_ends(target: &GateEndpoint, plan: &LoadPlan, measured: &mut Measurement) -> Result<()> {
    let lost = |error: &dyn std::fmt::Display| Failure::local(format!("gate {}: {error}", target.authority));
    let stream = TcpStream::connect(&target.authority).await.map_err(|error| lost(&error))?;
    stream.set_nodelay(true)?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(|error| lost(&error))?;
    // Ends when the sender is dropped.
    tokio::spawn(connection);
    loop {
        sender.ready().await.map_err(|error| lost(&error))?;
        let sent = Instant::now();
        if !plan.claim_message(sent) {
            return Ok(());
        }
        let answer =
            sender.send_request(target.build_post_request(plan.body(sent))?).await.map_err(|error| lost(&error))?;
        let status = answer.status();
        let body = answer.into_body().collect().await.map_err(|error| lost(&error))?.to_bytes();
        if !status.is_success() {
            return Err(lost(&format!("{status}: {}", String::from_utf8_lossy(&body).trim())));
        }
        plan.record(sent, measured);
    }
}
