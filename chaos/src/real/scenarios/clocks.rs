//! Wall clocks that are two hours ahead: that of each node in turn, then all. Rooms keep their messages for an hour,
//! and workers die with unacknowledged messages. One wrong clock must change nothing. Once all clocks were wrong and
//! are right again, log time is ahead, the nodes report it, and work goes on.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use unibus_client::{Client, Consumer, Start};
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::v1::{ConsumerSettings, RoomRetention};
use unibus_sim_node::invariants::Violation;

use crate::real::floor::FloorConfig;
use crate::real::gap;
use crate::real::load::{LoadConfig, create_rooms, create_rooms_with};
use crate::real::stage::{Compared, PREFIX, Stage};

/// Retention time of the messages, which is shorter than the error of the clocks.
const KEPT: Duration = Duration::from_secs(3_600);
const WRONG_BY: Duration = Duration::from_secs(2 * 3_600);
/// Number of rooms under load. Shards that have none of them are idle.
const ROOMS: u64 = 2;
/// Number of rooms with a worker each.
const WORKED: u64 = 6;
/// Time after which an unacknowledged message is handed out again.
const ACK_WAIT: Duration = Duration::from_secs(2);
const SETTINGS: ConsumerSettings = ConsumerSettings {
    ack_wait_ms: ACK_WAIT.as_millis() as u64,
    deliveries_max: 1_000,
    unacked_max: 64,
    retry_ms: 100,
};
/// Time after which nodes have judged the clocks anew. They exchange their times each second, and use several answers.
const SETTLED: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(100);

/// Settings of the scenario.
#[derive(Clone, Debug)]
pub struct ClocksConfig {
    /// Seed of the load.
    pub seed: u64,
    /// Time for which each clock is wrong.
    pub for_each: Duration,
    /// Longest permitted delay, beyond its time, until a dead worker's message comes again.
    pub late_max: Duration,
    /// The load.
    pub load: LoadConfig,
    /// Settings of the nodes.
    pub floor: FloorConfig,
}

/// Results of the scenario.
#[derive(Debug, Default)]
pub struct ClocksReport {
    /// Nodes whose clocks were wrong, and the longest time until a dead worker's message came again.
    pub acts: Vec<(String, Duration)>,
    /// Number of messages that were acknowledged meanwhile.
    pub acked: usize,
    /// The longest time without an acknowledgement.
    pub gap: Duration,
    /// Amount of data that was compared while only single clocks had been wrong.
    pub compared: Compared,
    /// Broken promises.
    pub violations: Vec<Violation>,
    /// Directory with images and logs, if a promise was broken.
    pub kept: Option<PathBuf>,
}

impl ClocksReport {
    /// 0 pass, 1 a promise is broken, 2 nothing was compared.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self { violations, .. } if !violations.is_empty() => 1,
            Self { compared, .. } if compared.is_nothing() => 2,
            _ => 0,
        }
    }

    /// The report as JSON.
    pub fn to_json(&self) -> Value {
        let acts =
            self.acts.iter().map(|(who, again)| json!({ "ahead": who, "came_again_ms": again.as_millis() as u64 }));
        json!({
            "schema": "unibus.chaos.v1.clocks",
            "exit_code": self.exit_code(),
            "acts": acts.collect::<Vec<_>>(),
            "acknowledged": self.acked,
            "longest_without_acknowledgement_ms": self.gap.as_millis() as u64,
            "read": self.compared.read,
            "state_hashes_compared": self.compared.hashes,
            "violations": self.violations.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "kept": self.kept,
        })
    }

    fn broken(&mut self, invariant: &'static str, what: String) {
        self.violations.push(Violation { invariant, what });
    }
}

/// Runs the scenario.
pub async fn run(config: &ClocksConfig) -> Result<ClocksReport, String> {
    let floor = FloorConfig { has_clocks: true, ..config.floor.clone() };
    let mut stage = Stage::set(&floor, ROOMS).await?;
    let mut report = ClocksReport::default();
    let ran = play(config, &mut stage, &mut report).await;
    report.kept = stage.strike(ran, !report.violations.is_empty())?;
    Ok(report)
}

async fn play(config: &ClocksConfig, stage: &mut Stage, report: &mut ClocksReport) -> Result<(), String> {
    let client = stage.client().clone();
    let kept = RoomRetention { max_age_ms: KEPT.as_millis() as u64, ..RoomRetention::default() };
    stage.rooms = create_rooms_with(&client, &format!("{PREFIX}.hour"), ROOMS, Some(kept)).await?;
    let workers = Workers::hire(&client).await?;
    let mut load = stage.load(&config.load, config.seed);
    load.start();

    let from = stage.recorder.now_nanos();
    for at in 0..stage.floor.nodes.len() {
        act(config, stage, &workers, &[at], report).await?;
        tokio::time::sleep(SETTLED).await;
        let ahead = ahead_ms(&client).await?;
        if ahead > 0 {
            let name = &stage.floor.nodes[at].name;
            report.broken("log time follows most clocks", format!("it is {ahead} ms ahead after the clock of {name}"));
        }
    }
    let to = stage.recorder.now_nanos();
    stage.settle(&mut load).await;
    report.gap = gap::longest(&stage.recorder.history(), from, to);
    report.violations.extend(gap::judge(report.gap).err());
    report.acked = stage.recorder.history().acked().count();
    report.violations.extend(stage.take_broken());
    if !report.violations.is_empty() {
        return Ok(());
    }
    match stage.compare().await {
        Ok(compared) => report.compared = compared,
        Err(violations) => report.violations = violations,
    }

    // From here on messages may expire: most clocks have said that they are old enough.
    let all: Vec<usize> = (0..stage.floor.nodes.len()).collect();
    act(config, stage, &workers, &all, report).await?;
    tokio::time::sleep(SETTLED).await;
    if ahead_ms(&client).await? == 0 {
        report.broken("log time that is ahead is reported", "no replica reports it after all clocks were ahead".into());
    }
    let again = workers.die_and_come_again(config.late_max, async || Ok(())).await?;
    note(report, "none any more", again, config.late_max);
    report.violations.extend(stage.take_broken());
    Ok(())
}

/// Sets the clocks of some nodes ahead for a while, and back, each time just after workers have died.
async fn act(
    config: &ClocksConfig,
    stage: &Stage,
    workers: &Workers,
    nodes: &[usize],
    report: &mut ClocksReport,
) -> Result<(), String> {
    let names: Vec<&str> = nodes.iter().map(|at| stage.floor.nodes[*at].name.as_str()).collect();
    let set = async |wrong_by: Duration| {
        nodes.iter().try_for_each(|at| stage.floor.nodes[*at].process.set_clock(wrong_by.as_secs() as i64))
    };
    let began = Instant::now();
    let ahead = workers.die_and_come_again(config.late_max, async || set(WRONG_BY).await).await?;
    note(report, &format!("{} ahead", names.join(" ")), ahead, config.late_max);
    tokio::time::sleep(config.for_each.saturating_sub(began.elapsed())).await;
    let back = workers.die_and_come_again(config.late_max, async || set(Duration::ZERO).await).await?;
    note(report, &format!("{} back", names.join(" ")), back, config.late_max);
    Ok(())
}

fn note(report: &mut ClocksReport, who: &str, again: Option<Duration>, late_max: Duration) {
    match again {
        Some(took) => {
            eprintln!("clocks: {who}: unacknowledged messages came again within {:.1} s", took.as_secs_f64());
            report.acts.push((who.into(), took));
        }
        None => {
            let what = format!(
                "clocks: {who}: a message of a dead worker did not come again within {:?}",
                ACK_WAIT + late_max
            );
            report.broken("unacknowledged messages come again", what);
        }
    }
}

/// Largest lead of a group's log time in milliseconds, as the nodes report it.
async fn ahead_ms(client: &Client) -> Result<u64, String> {
    let status = client.status(None).await.map_err(|error| format!("status: {error}"))?;
    let replicas = status.nodes.iter().flat_map(|node| &node.replicas);
    Ok(replicas.map(|replica| replica.log_time_ahead_ms).max().unwrap_or(0))
}

/// Workers for several rooms without other load, one for each.
struct Workers {
    client: Client,
    rooms: Vec<(RoomId, Consumer)>,
}

impl Workers {
    async fn hire(client: &Client) -> Result<Self, String> {
        let failed = |error| format!("make a consumer: {error}");
        let mut rooms = Vec::new();
        for room in create_rooms(client, "worked", WORKED).await? {
            let name = "worker".parse().expect("a valid name");
            client.put_consumer(room, &name, SETTINGS, Start::Earliest).await.map_err(failed)?;
            rooms.push((room, client.consumer(room, name)));
        }
        Ok(Self { client: client.clone(), rooms })
    }

    /// Each worker takes a message and dies, then `happens` runs. Returns the longest time until another worker got the
    /// message, or `None` if that took too long.
    async fn die_and_come_again(
        &self,
        late_max: Duration,
        happens: impl AsyncFn() -> Result<(), String>,
    ) -> Result<Option<Duration>, String> {
        for (room, consumer) in &self.rooms {
            let publisher = self.client.publisher(*room).open().await.map_err(|error| format!("open: {error}"))?;
            publisher.send("work").await.map_err(|error| format!("publish work: {error}"))?;
            self.take(consumer).await?;
        }
        let died = Instant::now();
        happens().await?;
        for (_, consumer) in &self.rooms {
            let left = (ACK_WAIT + late_max).saturating_sub(died.elapsed());
            let Ok(taken) = tokio::time::timeout(left, self.take(consumer)).await else { return Ok(None) };
            let done = taken?;
            consumer.ack(done).await.map_err(|error| format!("acknowledge work: {error}"))?;
        }
        Ok(Some(died.elapsed()))
    }

    /// Fetches until a message comes.
    async fn take(&self, consumer: &Consumer) -> Result<Vec<Sequence>, String> {
        loop {
            match consumer.fetch(1, POLL).await {
                Ok(fetched) if fetched.is_empty() => {}
                Ok(fetched) => return Ok(fetched.iter().map(|fetched| fetched.message.sequence).collect()),
                Err(error) if error.is_transient() => tokio::time::sleep(POLL).await,
                Err(error) => return Err(format!("take work: {error}")),
            }
        }
    }
}
