//! A fault of a scenario file that is in progress on real nodes.

use std::ops::Range;
use std::time::{Duration, Instant};

use unibus_sim_node::history::{History, Hit};
use unibus_sim_node::plan::script::{CLOCK_WRONG_BY, Kind};

use crate::real::fault::Deed;
use crate::real::stage::Stage;
use crate::real::turns::{Halt, Turns};

/// Time for which a slow disk or process stands still, and time for which it then runs.
const SLOW_DISK: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(20)];
const SLOW_NODE: [Duration; 2] = [Duration::from_millis(80), Duration::from_millis(20)];
/// Memory that a node may have when memory is tight, in percent of what it uses.
const TIGHT_MEMORY: u64 = 130;
/// Longer than any run.
const FOR_EVER: Duration = Duration::from_secs(86_400);
/// Longest permitted time until a node whose disk fails ends.
const EXIT_MAX: Duration = Duration::from_secs(1);
/// Longest permitted time until a node whose disk hung ends, or is ready again.
const RECOVERS: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(10);

/// A fault in progress.
pub struct Ongoing {
    /// Its kind.
    pub kind: Kind,
    /// Numbers of the nodes that it hits.
    pub nodes: Vec<usize>,
    /// Its description.
    pub what: String,
    /// Time at which it began, and time at which all nodes were hit.
    from: u64,
    struck: u64,
    /// Disks or processes that stand still in turns.
    turns: Vec<Turns>,
}

impl Ongoing {
    /// Starts the fault on all of `nodes` at the same moment.
    pub async fn begin(kind: Kind, nodes: Vec<usize>, stage: &mut Stage) -> Result<Self, String> {
        let names: Vec<String> = nodes.iter().map(|node| stage.floor.nodes[*node].name.clone()).collect();
        let (what, from) = (format!("{} {}", kind.name(), names.join(" ")), stage.recorder.now_nanos());
        change_links(stage, &nodes, Some(kind));
        let deeds: &[Deed] = match kind {
            Kind::Kill => &[Deed::Kill],
            Kind::Pause => &[Deed::Pause],
            Kind::PowerCut => &[Deed::CutPower, Deed::Kill],
            Kind::BrokenDisk => &[Deed::CutPower],
            Kind::FullDisk => &[Deed::FillDisk],
            Kind::Restart | Kind::OtherVersion => &[Deed::Stop],
            _ => &[],
        };
        for deed in deeds {
            for node in &nodes {
                stage.act(*node, *deed).await?;
            }
        }
        let mut turns = Vec::new();
        for at in &nodes {
            let node = &stage.floor.nodes[*at];
            match kind {
                Kind::SlowDisk => turns.push(in_turns(node.disk.writes()?, SLOW_DISK)),
                Kind::StuckDisk => turns.push(in_turns(node.disk.writes()?, [FOR_EVER, Duration::ZERO])),
                Kind::SlowNode => turns.extend(node.process.breath().map(|breath| in_turns(breath, SLOW_NODE))),
                Kind::Clock => node.process.set_clock(CLOCK_WRONG_BY.as_secs() as i64)?,
                Kind::TightMemory => node.process.limit_memory(Some(TIGHT_MEMORY))?,
                Kind::OtherVersion => start_version(stage, *at, true).await?,
                _ => {}
            }
        }
        let ongoing = Self { kind, nodes, what, from, struck: stage.recorder.now_nanos(), turns };
        if kind == Kind::BrokenDisk {
            ongoing.must_end(stage).await;
        }
        Ok(ongoing)
    }

    /// Ends the fault, and starts the nodes that are down.
    pub async fn end(mut self, stage: &mut Stage) -> Result<(), String> {
        let without = sent_and_acked(&stage.recorder.history(), self.struck..stage.recorder.now_nanos());
        let stops_majority = 2 * self.nodes.len() > stage.floor.nodes.len() && self.kind.stops_a_node();
        if stops_majority && without > 0 {
            let what = format!("{}: {without} messages were sent and acknowledged meanwhile", self.what);
            stage.doing.broken("P5 nothing is acknowledged without a majority", what);
        }
        // Clearing joins the threads that thaw file systems.
        tokio::task::block_in_place(|| self.turns.clear());
        change_links(stage, &self.nodes, None);
        for node in &self.nodes {
            match self.kind {
                Kind::Kill | Kind::PowerCut | Kind::Restart => stage.act(*node, Deed::Start).await?,
                Kind::BrokenDisk => {
                    stage.act(*node, Deed::Kill).await?;
                    stage.act(*node, Deed::Start).await?;
                }
                Kind::Pause => stage.act(*node, Deed::Resume).await?,
                Kind::FullDisk => stage.act(*node, Deed::FreeDisk).await?,
                Kind::Clock => stage.floor.nodes[*node].process.set_clock(0)?,
                Kind::TightMemory => stage.floor.nodes[*node].process.limit_memory(None)?,
                Kind::OtherVersion => {
                    stage.act(*node, Deed::Stop).await?;
                    start_version(stage, *node, false).await?;
                }
                Kind::StuckDisk => recover(stage, *node).await?,
                _ => {}
            }
        }
        let hit = Hit { what: self.what, from: self.from, to: stage.recorder.now_nanos() };
        stage.recorder.history().faults.push(hit);
        Ok(())
    }

    /// Checks that the nodes end: one whose disk fails could acknowledge what it does not have.
    async fn must_end(&self, stage: &mut Stage) {
        let began = Instant::now();
        for at in &self.nodes {
            while stage.floor.nodes[*at].process.ended_by_itself().is_none() {
                if began.elapsed() > EXIT_MAX {
                    let name = &stage.floor.nodes[*at].name;
                    let what = format!("{name} goes on {EXIT_MAX:?} after its disk failed");
                    return stage.doing.broken("a node whose disk fails ends", what);
                }
                tokio::time::sleep(POLL).await;
            }
        }
    }
}

fn in_turns(what: impl Halt, [stands, goes]: [Duration; 2]) -> Turns {
    Turns::begin(what, stands, goes)
}

/// Waits until a node whose disk hung is ready. If it has ended over that, starts it again.
async fn recover(stage: &mut Stage, at: usize) -> Result<(), String> {
    let began = Instant::now();
    loop {
        let node = &mut stage.floor.nodes[at];
        if node.process.ended_by_itself().is_some() {
            stage.doing.explained(at, node);
            return stage.act(at, Deed::Start).await;
        }
        if node.process.not_ready().await.is_none() || began.elapsed() > RECOVERS {
            return Ok(());
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn start_version(stage: &mut Stage, at: usize, other: bool) -> Result<(), String> {
    stage.floor.change_version(at, other);
    stage.act(at, Deed::Start).await
}

/// Applies a network fault to the links of `nodes`, or restores them if there is none.
fn change_links(stage: &Stage, nodes: &[usize], kind: Option<Kind>) {
    let Some(switch) = &stage.floor.switch else { return };
    let link = |is_from| kind.and_then(|kind| super::link(kind, is_from)).unwrap_or_default();
    for node in nodes {
        for other in (0..stage.floor.nodes.len()).filter(|other| other != node) {
            switch.set((*node, other), link(true));
            switch.set((other, *node), link(false));
        }
    }
}

/// Number of messages that were both sent and acknowledged within a period.
fn sent_and_acked(history: &History, within: Range<u64>) -> usize {
    history.acked().filter(|(publish, at, _)| within.contains(&publish.began) && within.contains(at)).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use unibus_sim_node::history::testing::publish;
    use unibus_sim_node::history::{Outcome, Publish};

    #[test]
    fn only_what_was_sent_without_a_majority_counts_against_it() {
        let acked = |began, at| Publish { began, outcome: Outcome::Acked { at, sequence: 1 }, ..publish(1) };
        let publishes = vec![acked(5, 12), acked(15, 25), acked(11, 19)];
        let history = History { publishes, ..History::default() };
        assert_eq!(sent_and_acked(&history, 10..20), 1, "the others were sent before or acknowledged after");
    }
}
