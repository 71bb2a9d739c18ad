//! A client that puts, replaces and removes schedules, beside one schedule that fires each second of the run.

use openraft_rt::AsyncRuntime;
use unibus_raft_store::env::Clock;
use unibus_sim_node::history::state::{Answer, Timing};
use unibus_sim_node::sim::clock::SimClock;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::{RETRY, Site, Terms};

/// The schedule that is only ever put again as it is.
pub(super) const HEARTBEAT: &str = "schedule/heartbeat";
const OTHERS: [&str; 3] = ["schedule/a", "schedule/b", "schedule/c"];
/// Longest time until a single occurrence, in milliseconds. It exceeds the lead that the checker grants to clocks.
const DELAY_MS_MAX: u64 = 4_000;

fn timed(timing: Timing) -> Terms {
    Terms { timing: Some(timing), ..Terms::default() }
}

fn heartbeat() -> Terms {
    timed(Timing::Every(1_000))
}

impl Site {
    /// Puts the schedule that fires each second. Attempts are bounded, and a missing schedule is reported at the end.
    pub(super) async fn start_heartbeat(&self) {
        for _ in 0..100 {
            // A new cluster needs a moment until it supports state.
            if let Ok(program) = super::open(&self.owner, &self.setting.subject()).await
                && matches!(self.write(&program, HEARTBEAT, heartbeat()).await, Answer::Done(_))
            {
                return;
            }
            SimRuntime::sleep(RETRY).await;
        }
    }

    /// Changes schedules until the load ends.
    pub(super) async fn schedule(&self) {
        let mut random = self.random("schedules", 0);
        let program = self.program(&self.owner).await;
        while self.goes_on() {
            let other = OTHERS[random.below(OTHERS.len() as u64) as usize];
            let delay_ms = random.below(DELAY_MS_MAX);
            let (name, terms) = match random.below(6) {
                0 => (HEARTBEAT, heartbeat()),
                1 => (other, Terms { deletes: true, ..Terms::default() }),
                2 => (other, timed(Timing::Every(random.between(2, 3) * 500))),
                3 => (other, timed(Timing::At(SimClock::default().now_ms() + delay_ms))),
                _ => (other, timed(Timing::After(delay_ms))),
            };
            self.write(&program, name, terms).await;
            self.pause(&mut random, 3).await;
        }
    }
}
