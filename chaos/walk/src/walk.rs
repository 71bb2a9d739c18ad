//! One walk along a route, and the search for the shortest route that fails in the same way.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Either, LocalBoxFuture, select};
use openraft_rt::AsyncRuntime;
use serde::{Deserialize, Serialize};
use unibus_sim_node::sim::entropy::SeededEntropy;
use unibus_sim_node::sim::runtime::SimRuntime;

use crate::coverage::{Coverage, METHODS, pairs_of};
use crate::draw::Feature;
use crate::route::{Action, Route, Step};
use crate::site::{now, sleep};
use crate::verdict::{Broken, Checked, Rule};
use crate::world::World;

/// The virtual time after which a step hangs: far more than all faults and retries of a walk take.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);
/// The virtual time after which a user gives up a step, once nodes have lied. It allows for one call that times out.
const DECEIVED_TIMEOUT: Duration = Duration::from_secs(15);
/// The real time after which a walk is in a loop that takes no virtual time.
const WALK_TIMEOUT: Duration = Duration::from_secs(600);
/// Unoptimised futures of the SDK need a large stack.
const STACK_BYTES: usize = 64 << 20;

#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    pub broken: Option<Broken>,
    pub coverage: Coverage,
    /// The steps that were begun, with their times.
    pub log: Vec<String>,
    /// A hash over all events, which is the same in every run of a route.
    pub digest: u64,
}

impl Report {
    pub fn of_crash(what: String) -> Self {
        Self { broken: Some(Broken { rule: Rule::Sound, what }), ..Self::default() }
    }
}

/// Walks a route on a new thread, so that no walk sees the thread-local state of another.
pub fn run(route: &Route) -> Report {
    let route = route.clone();
    let (sender, report) = std::sync::mpsc::channel();
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
    thread.spawn(move || drop(sender.send(simulate(&route)))).expect("a thread for the walk");
    report.recv_timeout(WALK_TIMEOUT).unwrap_or_else(|why| Report::of_crash(format!("the walk has no result: {why}")))
}

fn simulate(route: &Route) -> Report {
    let _entropy = SeededEntropy::new(route.setting.seed);
    let mut runtime = SimRuntime::with_seed(route.setting.seed);
    let mut report = Report::default();
    runtime.block_on(Box::pin(async {
        let first_lie = route.steps.iter().position(|step| matches!(step.2, Action::Lie(_)));
        let (honest, deceived) = route.steps.split_at(first_lie.unwrap_or(route.steps.len()));
        let mut world = World::new(route.setting.clone(), first_lie.is_some());
        let mut walked = walk(&mut world, honest, &mut report).await;
        if walked.is_ok() {
            walked = walk_deceived(&mut world, deceived, &mut report).await;
        }
        report.broken = world.check_sound().and(walked).err();
        report.coverage.rpcs = world.site.cluster.listeners().called();
        report.coverage.sent_in_runs = world.site.witness.lock().in_runs.len();
        report.coverage.altered_in_runs = world.site.liar.lock().altered_in_runs;
    }));

    if let Some(panic) = runtime.handle().panics().first() {
        report.broken = Some(Broken { rule: Rule::Sound, what: format!("{}: {}", panic.domain, panic.message) });
    }
    report.coverage.methods = METHODS.take();
    report.digest = runtime.handle().digest().0;
    report
}

async fn walk(world: &mut World, steps: &[Step], report: &mut Report) -> Checked {
    let log = &mut report.log;
    let mut features = BTreeSet::new();
    timed(log, "the start".into(), world.found().boxed_local()).await?;
    for &step in steps {
        if timed(log, format!("{step:?}"), world.take(step).boxed_local()).await? {
            features.extend(Feature::of(step.2));
        }
    }
    report.coverage.pairs = pairs_of(&features);

    for step in timed(log, "the end".into(), world.settle().boxed_local()).await? {
        timed(log, format!("{step:?}"), world.take(step).boxed_local()).await?;
    }
    Ok(())
}

/// Takes the steps from the first lie on. A lie can make any step fail and the model wrong, so only the witness judges.
async fn walk_deceived(world: &mut World, steps: &[Step], report: &mut Report) -> Checked {
    world.is_deceived = true;
    for &step in steps {
        report.log.push(format!("{:8.3} {step:?}", now().as_secs_f64()));
        let outcome = match select(world.act(step), sleep(DECEIVED_TIMEOUT).boxed_local()).await {
            Either::Left((Ok(true), _)) => "done".into(),
            Either::Left((Ok(false), _)) => "no effect".into(),
            Either::Left((Err(broken), _)) => broken.what,
            Either::Right(_) => "given up".into(),
        };
        if matches!(step.2, Action::Lie(_)) {
            continue;
        }

        for lie in std::mem::take(&mut world.site.liar.lock().told) {
            report.coverage.lies.extend(lie.split(' ').next().map(String::from));
            report.log.push(format!("{:12}false: {lie}", ""));
        }
        report.log.push(format!("{:12}{outcome}", ""));
        world.end_step().map_err(|broken| Broken { what: format!("{step:?}: {}", broken.what), ..broken })?;
    }
    Ok(())
}

/// Runs a step within its time limit, and names it in a failure.
async fn timed<T>(log: &mut Vec<String>, name: String, step: LocalBoxFuture<'_, Checked<T>>) -> Checked<T> {
    log.push(format!("{:8.3} {name}", now().as_secs_f64()));
    let result = match select(step, sleep(STEP_TIMEOUT).boxed_local()).await {
        Either::Left((result, _)) => result,
        Either::Right(_) => Err(Broken { rule: Rule::Progress, what: "it hangs".into() }),
    };
    result.map_err(|broken| Broken { what: format!("{name}: {}", broken.what), ..broken })
}

/// Leaves out steps, first many at a time and then single ones, for as long as the walk still `fails`.
pub fn shrink(mut route: Route, fails: impl Fn(&Report) -> bool) -> Route {
    let mut span = route.steps.len().div_ceil(2);
    while span > 0 {
        let mut end = route.steps.len();
        while end > 0 {
            let start = end.saturating_sub(span);
            let mut shorter = route.clone();
            shorter.steps.drain(start..end);
            if fails(&run(&shorter)) {
                route = shorter;
            }
            end = start;
        }
        span /= 2;
    }
    route
}
