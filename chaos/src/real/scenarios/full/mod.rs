//! Disks fill up under load, and get space again: that of one node, that of another, and two of three at once. Writes
//! are refused in time, reads go on, nothing acknowledged is lost, and no node is restarted.

mod report;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use unibus_client::{Client, ClientEvent, Error, ErrorCode, Publisher};
use unibus_proto::id::{GroupId, RoomId};
use unibus_proto::subject::SubjectFilter;
use unibus_sim_node::invariants::Violation;

use crate::real::floor::FloorConfig;
use crate::real::gap;
use crate::real::load::{Load, LoadConfig, create_rooms};
use crate::real::reading::NodeReader;
use crate::real::stage::Stage;
pub use report::{Act, FullReport};

const ROOMS: u64 = 8;
/// Number of rooms for probes, which no reader of the load sees.
const PROBE_ROOMS: u64 = 6;
const PROBES: &str = "probe";
const POLL: Duration = Duration::from_millis(20);
const PROBE_PATIENCE: Duration = Duration::from_secs(6);
/// Longest wait for anything else: it happens within this time, or never.
const PATIENCE: Duration = Duration::from_secs(60);
const SHARD: GroupId = GroupId(1);

/// Settings of the scenario.
#[derive(Clone, Debug)]
pub struct FullConfig {
    /// Seed of the load.
    pub seed: u64,
    /// Duration of the load before a disk fills up, and while it is full.
    pub load_for: Duration,
    /// The load.
    pub load: LoadConfig,
    /// Longest permitted time until a node reports that its disk is full.
    pub say_max: Duration,
    /// Longest permitted time until it leads no group.
    pub step_down_max: Duration,
    /// Longest permitted time until a client gets an answer, whatever it says.
    pub answer_max: Duration,
    /// Longest permitted time until everything is as before, once there is space again.
    pub recover_max: Duration,
    /// Settings of the nodes.
    pub floor: FloorConfig,
}

/// Runs the scenario.
pub async fn run(config: &FullConfig) -> Result<FullReport, String> {
    let mut stage = Stage::set(&config.floor, ROOMS).await?;
    let mut report = FullReport::default();
    let ran = play(config, &mut stage, &mut report).await;
    report.kept = stage.strike(ran, !report.violations.is_empty())?;
    Ok(report)
}

async fn play(config: &FullConfig, stage: &mut Stage, report: &mut FullReport) -> Result<(), String> {
    let mut scene = Scene::set(config, stage).await?;
    // Numbers are counted from the leader on.
    let acts: [(&'static str, &[usize]); 3] =
        [("a follower of a shard", &[1]), ("the leader of a shard", &[0]), ("two of three", &[0, 1])];
    for (name, who) in acts {
        let leader = scene.leader(stage).await?;
        let full: Vec<usize> = who.iter().map(|at| (leader + at) % 3).collect();
        let (act, broken) = scene.act(name, &full, stage).await?;
        eprintln!(
            "{name} ({}): said after {:.2} s, stepped down after {:?}, {} writes answered within {:.2} s, {} refused, \
             recovered after {:.2} s, longest gap {:.2} s, {} acknowledged{}",
            act.nodes.join(", "),
            act.said_after.as_secs_f64(),
            act.stepped_down_after,
            act.answers.0,
            act.answers.1.as_secs_f64(),
            act.refused,
            act.recovered_after.as_secs_f64(),
            act.gap.as_secs_f64(),
            act.acked,
            if broken.is_empty() { "" } else { " BROKEN" },
        );
        report.acts.push(act);
        report.violations.extend(broken.into_iter().map(|violation| (name, violation)));
        if !report.violations.is_empty() {
            break;
        }
    }
    Ok(())
}

/// Clients and rooms of the scenario.
struct Scene<'a> {
    config: &'a FullConfig,
    load: Load,
    /// One client for each node, pinned to it.
    clients: Vec<Client>,
    rooms: Vec<RoomId>,
    /// Publishers of each client, opened while all disks had space: opening one asks for the newest state of the room,
    /// which a node that takes no entries does not have.
    publishers: Vec<VecDeque<Publisher>>,
    /// Reads from the start, as clients do.
    reader: NodeReader,
    probes: usize,
}

/// Result of a write through one node.
struct Probed {
    took: Duration,
    result: Result<(), Error>,
}

impl<'a> Scene<'a> {
    async fn set(config: &'a FullConfig, stage: &Stage) -> Result<Self, String> {
        let mut clients = Vec::new();
        let filter: SubjectFilter = format!("{PROBES}.>").parse().map_err(|error| format!("filter: {error}"))?;
        for node in &stage.floor.nodes {
            clients.push(stage.floor.client(Some(node)).await?);
        }
        let reader = NodeReader::of_any(stage.floor.client(None).await?, &filter);
        let rooms = create_rooms(&clients[0], PROBES, PROBE_ROOMS).await?;
        Ok(Self {
            config,
            load: stage.load(&config.load, config.seed),
            clients,
            rooms,
            publishers: Vec::new(),
            reader,
            probes: 0,
        })
    }

    /// Number of the node that leads [`SHARD`].
    async fn leader(&self, stage: &Stage) -> Result<usize, String> {
        let began = Instant::now();
        loop {
            for (at, watcher) in stage.watchers.iter().enumerate() {
                let statuses = watcher.statuses(&stage.recorder).await;
                if statuses.iter().any(|status| status.group == SHARD && status.leads) {
                    return Ok(at);
                }
            }
            if began.elapsed() > PATIENCE {
                return Err(format!("no node leads {SHARD} after {PATIENCE:?}"));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn act(
        &mut self,
        name: &'static str,
        full: &[usize],
        stage: &mut Stage,
    ) -> Result<(Act, Vec<Violation>), String> {
        let nodes = full.iter().map(|at| stage.floor.nodes[*at].name.clone()).collect();
        let mut act = Act { name, nodes, ..Act::default() };
        let mut broken = Vec::new();
        self.open_publishers().await?;
        let from = stage.recorder.now_nanos();
        self.load.start();
        tokio::time::sleep(self.config.load_for).await;
        let began = Instant::now();
        for at in full {
            tokio::task::block_in_place(|| stage.floor.nodes[*at].disk.fill(0))?;
        }
        self.meanwhile(full, began, stage, &mut act, &mut broken).await;
        for at in full {
            tokio::task::block_in_place(|| stage.floor.nodes[*at].disk.free())?;
        }
        self.recover(stage, &mut act, &mut broken).await;
        let to = stage.recorder.now_nanos();
        stage.settle(&mut self.load).await;
        act.gap = gap::longest(&stage.recorder.history(), from, to);
        act.acked = stage.recorder.history().acked().count();
        broken.extend(stage.take_broken());
        if broken.is_empty() {
            match stage.compare().await {
                Ok(compared) => act.compared = compared,
                Err(violations) => broken = violations,
            }
        }
        drop(std::mem::take(&mut *stage.recorder.history()));
        Ok((act, broken))
    }

    /// Checks the nodes and their clients while the disks are full.
    async fn meanwhile(
        &mut self,
        full: &[usize],
        began: Instant,
        stage: &Stage,
        act: &mut Act,
        broken: &mut Vec<Violation>,
    ) {
        for at in full {
            if let Some(what) = said(stage, *at, began).await {
                broken.push(Violation { invariant: "a full disk is reported", what });
            }
        }
        act.said_after = began.elapsed();
        late("a full disk is reported", act.said_after, self.config.say_max, broken);
        if 2 * full.len() < stage.floor.nodes.len() {
            let after = led_nothing(stage, full[0], began).await;
            late("a full leader steps down", after, self.config.step_down_max, broken);
            act.stepped_down_after = Some(after);
        }
        let until = Instant::now() + self.config.load_for;
        while Instant::now() < until {
            for at in full {
                if self.publishers[*at].is_empty() {
                    return self.read_on(act, broken).await;
                }
                let answer = self.probe(*at).await;
                act.answers = (act.answers.0 + 1, act.answers.1.max(answer.took));
                late("a write is answered in time", answer.took, self.config.answer_max, broken);
                match answer.result {
                    Err(error) if tells(&error) => {
                        act.refused += 1;
                        act.says = error.to_string();
                    }
                    Ok(()) => broken.push(Violation {
                        invariant: "a full disk stops new messages",
                        what: "a write was acknowledged while a voter had no space".into(),
                    }),
                    Err(error) => broken.push(Violation {
                        invariant: "a write through a full node is refused with the reason",
                        what: error.to_string(),
                    }),
                }
            }
        }
        self.read_on(act, broken).await;
    }

    async fn read_on(&self, act: &mut Act, broken: &mut Vec<Violation>) {
        match self.reader.read_all().await {
            Ok(rooms) => act.read = rooms.values().map(Vec::len).sum(),
            Err(what) => broken.push(Violation { invariant: "reading goes on", what }),
        }
    }

    /// Waits, once there is space again, until all nodes are ready and take writes.
    async fn recover(&mut self, stage: &Stage, act: &mut Act, broken: &mut Vec<Violation>) {
        let began = Instant::now();
        for node in &stage.floor.nodes {
            while let Some(why) = node.process.not_ready().await {
                if began.elapsed() > PATIENCE {
                    let what = format!("{} is not ready {PATIENCE:?} after it had space again: {why}", node.name);
                    return broken.push(Violation { invariant: "nodes recover by themselves", what });
                }
                tokio::time::sleep(POLL).await;
            }
        }
        for at in 0..self.clients.len() {
            while let Err(error) = self.probe(at).await.result {
                if began.elapsed() > PATIENCE {
                    let what = format!("no write {PATIENCE:?} after there was space again: {error}");
                    return broken.push(Violation { invariant: "nodes recover by themselves", what });
                }
            }
        }
        act.recovered_after = began.elapsed();
        late("nodes recover by themselves", act.recovered_after, self.config.recover_max, broken);
    }

    async fn open_publishers(&mut self) -> Result<(), String> {
        self.publishers.clear();
        for client in &self.clients {
            let open = self.rooms.iter().map(|room| client.publisher(*room).patience(PROBE_PATIENCE).open());
            let opened = futures::future::try_join_all(open).await.map_err(|error| format!("open: {error}"))?;
            self.publishers.push(opened.into());
        }
        Ok(())
    }

    /// Publishes through one node only.
    async fn probe(&mut self, at: usize) -> Probed {
        self.probes += 1;
        let client = &self.clients[at];
        let room = self.rooms[self.probes % self.rooms.len()];
        let opened = self.publishers[at].pop_front();
        let (began, mut events) = (Instant::now(), client.events());
        let publish = async {
            let publisher = match opened {
                Some(publisher) => publisher,
                None => client.publisher(room).patience(PROBE_PATIENCE).open().await?,
            };
            let sent = publisher.send(format!("probe {}", self.probes)).await;
            sent.map(|_| publisher)
        };
        // The SDK retries: the first reason that it reports counts as the answer.
        let told = async {
            while let Some(event) = events.recv().await {
                match event {
                    ClientEvent::Retrying { why, .. } if tells(&why) => return why,
                    _ => {}
                }
            }
            std::future::pending().await
        };
        let result = tokio::select! {
            biased;
            published = publish => published,
            why = told => Err(why),
        };
        // A publisher whose message was refused goes on retrying, so it is dropped.
        let result = result.map(|publisher| self.publishers[at].push_back(publisher));
        Probed { took: began.elapsed(), result }
    }
}

/// True if an error names a full disk: refused because of it, or unknown because of it.
fn tells(error: &Error) -> bool {
    error.code == ErrorCode::DiskFull || error.message.contains("disks are full")
}

fn late(invariant: &'static str, took: Duration, max: Duration, broken: &mut Vec<Violation>) {
    if took > max {
        let what = format!("it took {:.2} s, expected at most {max:?}", took.as_secs_f64());
        broken.push(Violation { invariant, what });
    }
}

/// Waits until a node reports on `/readyz` that its disk is full. Returns what it reports instead, if it never does.
async fn said(stage: &Stage, at: usize, began: Instant) -> Option<String> {
    let node = &stage.floor.nodes[at];
    loop {
        let said = node.process.not_ready().await.unwrap_or_else(|| "ready".into());
        if said.contains("takes no new messages") && said.contains("free space there") {
            return None;
        }
        if began.elapsed() > PATIENCE {
            return Some(format!("{} says {said:?} on a full disk", node.name));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Time from `began` until a node led nothing.
async fn led_nothing(stage: &Stage, at: usize, began: Instant) -> Duration {
    loop {
        let statuses = stage.watchers[at].statuses(&stage.recorder).await;
        if (!statuses.is_empty() && statuses.iter().all(|status| !status.leads)) || began.elapsed() > PATIENCE {
            return began.elapsed();
        }
        tokio::time::sleep(POLL).await;
    }
}
