//! The RPCs, methods of `Unibus` and pairs of features that walks have reached.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::draw::Feature;
use crate::wire::schema::SCHEMA;

/// The RPCs that no walk calls, with the reasons.
const EXEMPT: &[(&str, &str)] = &[
    ("MoveNode", "simulated nodes find each other by id, so an address changes nothing"),
    ("ListKeyEnds", "only the upgrade of a cluster with certificates reads them"),
];
const _: () = assert!(EXEMPT.len() <= 8, "draw the RPC in a walk instead of exempting it");

thread_local! {
    /// The methods that the walk on this thread has called.
    pub static METHODS: RefCell<BTreeSet<String>> = RefCell::default();
}

/// Calls a method of `Unibus`, and records its name.
macro_rules! api {
    ($bus:ident . $method:ident ( $($argument:expr),* )) => {{
        $crate::coverage::METHODS.with_borrow_mut(|methods| methods.insert(stringify!($method).into()));
        $bus.$method($($argument),*)
    }};
}
pub(crate) use api;

#[derive(Default, Serialize, Deserialize)]
pub struct Coverage {
    pub rpcs: BTreeSet<String>,
    pub methods: BTreeSet<String>,
    /// The RPCs that have had a false answer.
    pub lies: BTreeSet<String>,
    /// Features that have both taken effect in one walk.
    pub pairs: BTreeSet<(Feature, Feature)>,
    /// The number of messages that were sent in runs of several.
    pub sent_in_runs: usize,
    /// The number of times that nodes have shown a message or a record with parts of another.
    pub altered_in_runs: usize,
}

pub fn pairs_of(features: &BTreeSet<Feature>) -> BTreeSet<(Feature, Feature)> {
    features.iter().flat_map(|one| features.range(one..).skip(1).map(|other| (*one, *other))).collect()
}

impl Coverage {
    pub fn add(&mut self, other: Self) {
        self.rpcs.extend(other.rpcs);
        self.methods.extend(other.methods);
        self.lies.extend(other.lies);
        self.pairs.extend(other.pairs);
        self.sent_in_runs += other.sent_in_runs;
        self.altered_in_runs += other.altered_in_runs;
    }

    fn missed_rpcs(&self) -> Vec<String> {
        let all = SCHEMA.rpcs.values().map(|rpc| rpc.name.clone());
        all.filter(|rpc| !self.rpcs.contains(rpc) && EXEMPT.iter().all(|(exempt, _)| exempt != rpc)).collect()
    }
}

fn list(f: &mut fmt::Formatter<'_>, title: &str, names: impl IntoIterator<Item = impl ToString>) -> fmt::Result {
    let names: Vec<_> = names.into_iter().map(|name| name.to_string()).collect();
    writeln!(f, "{title} ({}): {}", names.len(), names.join(", "))
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        list(f, "RPCs reached", &self.rpcs)?;
        list(f, "RPCs exempt", EXEMPT.iter().map(|(rpc, reason)| format!("{rpc} ({reason})")))?;
        list(f, "RPCs missed", self.missed_rpcs())?;
        list(f, "RPCs without a lie", self.rpcs.difference(&self.lies))?;
        list(f, "methods of Unibus reached", &self.methods)?;
        writeln!(f, "messages in runs: {} sent, {} altered by nodes", self.sent_in_runs, self.altered_in_runs)?;

        let all = pairs_of(&Feature::value_variants().iter().copied().collect());
        writeln!(f, "pairs of features reached: {} of {}", self.pairs.len(), all.len())?;
        list(f, "pairs missed", all.difference(&self.pairs).map(|(one, other)| format!("{one:?}+{other:?}")))
    }
}
