//! The `bench` commands, which generate load from this one process and measure the cluster's performance.

mod compare;
mod e2e;
mod ends;
mod fanout;
mod gate;
mod load;
mod measure;
mod publish;
mod read;
mod replay;
mod report;
mod request;
mod rooms;
mod seal;
mod work;

use std::sync::Arc;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use jiff::Timestamp;
use tokio::task::JoinHandle;
use unibus_client::{Client, RoomSettings};
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::NodeEndpoint;
use unibus_proto::version::{VERSION, is_unoptimised};

use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, thousands};
use crate::base::stop::interrupted;
use crate::operations::rooms::own_rooms::{bench_policy, must_encrypt};
use crate::session::{During, Session};
use crate::terminal::args::{BenchCommand, BenchCommon, Global};
use ends::Sender;
use load::LoadPlan;
use measure::Measurement;

/// Number of publishers that fill a room with messages before a benchmark reads them.
const FILL_PUBLISHERS: u32 = 8;
const FILL_IN_FLIGHT: u32 = 256;

/// Runs the benchmark that the `bench` subcommand names, and prints its report.
pub async fn run(command: &BenchCommand, global: &Global, out: Output) -> Result<()> {
    match command {
        BenchCommand::Publish(args) => publish::run(args, global, out).await,
        BenchCommand::Latency(args) => publish::run_latency(args, global, out).await,
        BenchCommand::E2e(args) => e2e::run(args, global, out).await,
        BenchCommand::Replay(args) => replay::run(args, global, out).await,
        BenchCommand::Fanout(args) => fanout::run(args, global, out).await,
        BenchCommand::Work(args) => work::run(args, global, out).await,
        BenchCommand::Request(args) => request::run(args, global, out).await,
        BenchCommand::Gate(args) => gate::run(args, global, out).await,
        BenchCommand::Rooms(args) => rooms::run(args, global, out).await,
        BenchCommand::Seal(args) => seal::run(args, global, out).await,
    }
}

/// Connects to the cluster, and says so if this program or a node is not fully optimised.
async fn connect(global: &Global, out: Output) -> Result<Client> {
    let client = Session::open(global, out)?.client;
    let nodes = client.status(None).await.during("bench")?.nodes;
    let versions = nodes.iter().map(|node| (node.name.as_str(), node.version.as_str()));
    let slow = [("unibusctl", VERSION)].into_iter().chain(versions).filter(|(_, version)| is_unoptimised(version));
    let slow: Vec<String> = slow.map(|(name, version)| format!("{name} {version}")).collect();
    if !slow.is_empty() {
        out.notify(format!(
            "note: these programs are not fully optimised, so the results will be slower than with a release \
             build: {}; build them with `cargo build --release`",
            slow.join(", ")
        ));
    }
    Ok(client)
}

/// The rooms of a run, and a filter that selects them all.
struct BenchRooms {
    subjects: Vec<Subject>,
    filter: SubjectFilter,
    is_encrypted: bool,
}

impl BenchRooms {
    /// Uses the room that `--room` names, or else creates `count` new rooms.
    async fn prepare(client: &Client, common: &BenchCommon, count: u32) -> Result<Self> {
        let is_encrypted = common.encrypted;
        match &common.room {
            Some(room) => Ok(Self { filter: parse_filter(room.as_str())?, subjects: vec![room.clone()], is_encrypted }),
            None => Self::create(client, RoomSettings::new(bench_policy()), is_encrypted, count).await,
        }
    }

    /// Creates `count` rooms for a run. They are encrypted if `is_encrypted` is set or the cluster's policy demands it.
    async fn create(client: &Client, mut settings: RoomSettings, is_encrypted: bool, count: u32) -> Result<Self> {
        let name = unique_room_name();
        let names = match count {
            1 => vec![name.clone()],
            count => (1..=count).map(|n| format!("{name}.{n}")).collect(),
        };
        let subjects: Vec<Subject> =
            names.iter().map(|name| name.parse().expect("words and hexadecimal digits are a subject")).collect();
        let is_encrypted = is_encrypted || must_encrypt(client, &subjects).await.during("bench")?;
        settings.policy.encrypt = is_encrypted;
        for subject in &subjects {
            client
                .create_room_with(subject, settings.private(true))
                .await
                .during(format!("bench, create room {subject}"))?;
        }
        let filter = parse_filter(&if count == 1 { name } else { format!("{name}.>") })?;
        Ok(Self { subjects, filter, is_encrypted })
    }

    /// Opens `count` publishers, distributed round-robin over the rooms.
    async fn publishers(&self, client: &Client, count: u32) -> Result<Vec<Sender>> {
        if self.subjects.len() > count as usize {
            let found = self.subjects.len();
            return Err(Failure::usage(format!(
                "--rooms is {found}, but --publishers is only {count}; each room needs at least one publisher, so \
                 lower --rooms or raise --publishers"
            )));
        }
        for room in &self.subjects {
            let found = client.room(room).await.during(format!("bench, room {room}"))?;
            if found.policy.is_some_and(|policy| policy.encrypt) != self.is_encrypted {
                let why = match self.is_encrypted {
                    false => "found an encrypted room, expected a plaintext room; add --encrypted to measure it",
                    true => "found a plaintext room, expected an encrypted room; leave out --encrypted to measure it",
                };
                return Err(Failure::usage(format!("bench, room {room}: {why}")));
            }
        }
        let mut publishers = Vec::new();
        for room in self.subjects.iter().cycle().take(count as usize) {
            publishers.push(
                Sender::open(client, room, self.is_encrypted)
                    .await
                    .map_err(|failure| failure.during(format!("bench, publisher for {room}")))?,
            );
        }
        Ok(publishers)
    }

    fn describe(&self) -> String {
        let kind = if self.is_encrypted { "encrypted " } else { "" };
        match &self.subjects[..] {
            [one] => format!("{kind}room {one}"),
            more => format!("{kind}rooms {} ({})", self.filter, more.len()),
        }
    }
}

fn parse_filter(text: &str) -> Result<SubjectFilter> {
    text.parse().map_err(|error| Failure::local(format!("bench, filter {text}: {error}")))
}

/// Publishes `count` messages to the rooms, as fast as possible.
async fn fill_rooms(client: &Client, rooms: &BenchRooms, size: usize, count: u64, out: Output) -> Result<()> {
    let publishers = rooms.publishers(client, FILL_PUBLISHERS).await?;
    let plan = Arc::new(LoadPlan::new(size, FILL_IN_FLIGHT, Duration::ZERO, Duration::ZERO).count(count));
    let (measured, was_interrupted) = run_with_progress(load::run(publishers, None, &plan), &plan, out).await?;
    out.hint(format!("filled {}: {} messages", rooms.describe(), thousands(measured.latency.len())));
    run_outcome(measured.failure, false, was_interrupted)
}

/// Fetches the ids, names and addresses of the cluster's nodes. Fails if there are none.
async fn fetch_nodes(client: &Client) -> Result<Vec<NodeEndpoint>> {
    let nodes = client.topology().await.during("bench, nodes of the cluster")?.nodes;
    match nodes.is_empty() {
        true => Err(Failure::local("bench: the cluster reported no nodes")),
        false => Ok(nodes),
    }
}

/// Runs `load` with a progress display, and stops it on Ctrl-C. Returns the measurement, and whether it was
/// interrupted.
async fn run_with_progress(
    load: impl Future<Output = Result<Measurement>>,
    plan: &Arc<LoadPlan>,
    out: Output,
) -> Result<(Measurement, bool)> {
    let _bar = show_progress(plan.clone(), out);
    let stop = tokio::spawn({
        let plan = plan.clone();
        async move {
            interrupted().await;
            plan.stop();
        }
    });
    let measured = load.await;
    let was_interrupted = stop.is_finished();
    stop.abort();
    Ok((measured?, was_interrupted))
}

/// Returns a unique name for the rooms of a run. It contains the time in nanoseconds, because a script may start
/// several runs in one millisecond.
fn unique_room_name() -> String {
    format!("bench.{:x}", Timestamp::now().as_nanosecond())
}

/// Returns the result with which a benchmark command ends: its `failure`, an interruption, or success. A failure is
/// marked as partly done if `measured_something` is set.
fn run_outcome(failure: Option<Failure>, measured_something: bool, was_interrupted: bool) -> Result<()> {
    match failure {
        Some(failure) if measured_something => Err(failure.partly().during("bench")),
        Some(failure) => Err(failure.during("bench")),
        None if was_interrupted => Err(Failure::interrupted()),
        None => Ok(()),
    }
}

/// Keeps a progress line on the terminal. Dropping it removes the line.
struct ProgressLine(Option<JoinHandle<()>>);

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if let Some(task) = self.0.take() {
            task.abort();
        }
    }
}

fn show_progress(plan: Arc<LoadPlan>, out: Output) -> ProgressLine {
    let phase = move || (if Instant::now() < plan.measure_from { "warming up" } else { "measuring" }, plan.acked());
    show_counter_spinner("acknowledged", phase, out)
}

/// Shows a spinner with a benchmark's progress on a terminal. `now` returns the name of the current phase and a
/// counter, which is shown with its rate per second. `what` labels the counter, such as "acknowledged".
fn show_counter_spinner(
    what: &'static str,
    now: impl Fn() -> (&'static str, u64) + Send + 'static,
    out: Output,
) -> ProgressLine {
    if !out.err_tty || out.json {
        return ProgressLine(None);
    }
    ProgressLine(Some(tokio::spawn(async move {
        let style =
            ProgressStyle::with_template("{spinner} {msg}").unwrap_or_else(|_| ProgressStyle::default_spinner());
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr_with_hz(10)).with_style(style);
        let mut before = 0;
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let (phase, count) = now();
            bar.set_message(format!("{phase}: {}/s, {} {what}", thousands((count - before) * 2), thousands(count)));
            before = count;
        }
    })))
}
