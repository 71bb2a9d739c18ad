//! The plan of a run: all faults and settings as pure data, drawn from named sub-streams of the seed.

mod backups;
mod clocks;
pub mod file;
mod geography;
pub mod healing;
mod old_copies;
mod resumed;
pub mod rooms;
pub mod script;

use serde::{Deserialize, Serialize};
use unibus_proto::id::NodeId;
use unibus_raft_store::space::SpaceMarks;

use crate::sim::geography::Route;
use crate::sim::hub::LinkTiming;
use crate::sim::random::Random;

/// Target of a fault, resolved when the fault begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Target {
    /// The current leader of this group.
    Leader(u32),
    /// This node.
    Node(#[serde(with = "file::NodeIdOf")] NodeId),
}

/// A kind of fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// The process dies; the page cache stays.
    Kill {
        /// Its target.
        target: Target,
        /// Time until its restart, in milliseconds.
        down_ms: u64,
    },
    /// The process is paused and does not notice, as after SIGSTOP.
    Pause {
        /// Its target.
        target: Target,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// One node loses power.
    PowerCut {
        /// Its target.
        target: Target,
        /// Time until its restart, in milliseconds.
        down_ms: u64,
    },
    /// All nodes lose power at once.
    PowerCutAll {
        /// Time until each restart in milliseconds, by node id.
        down_ms: Vec<u64>,
    },
    /// A node is cut off from the other nodes, and perhaps from the clients.
    Isolate {
        /// Its target.
        target: Target,
        /// True if it is cut off from the clients too.
        clients: bool,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// A node receives nothing from the others, which still receive from it.
    Deaf {
        /// Its target.
        target: Target,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// One direction between two nodes is cut.
    OneWay {
        /// The sender.
        #[serde(with = "file::NodeIdOf")]
        from: NodeId,
        /// The receiver.
        #[serde(with = "file::NodeIdOf")]
        to: NodeId,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// Every stream between two nodes breaks once.
    Break {
        /// One side.
        #[serde(with = "file::NodeIdOf")]
        a: NodeId,
        /// The other.
        #[serde(with = "file::NodeIdOf")]
        b: NodeId,
    },
    /// A node's syncs take 50 to 200 ms.
    SlowDisk {
        /// Its target.
        target: Target,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// Disks fill up.
    DiskFull {
        /// The nodes.
        targets: Vec<Target>,
        /// Bytes that can still be written.
        leave_bytes: u64,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// The next sync of a file fails, and the node must end.
    BadSync {
        /// Its target.
        target: Target,
        /// True for a file of a segment, false for one of the log.
        segment: bool,
        /// Time until the node's restart, in milliseconds.
        down_ms: u64,
    },
    /// The process dies, and bits rot while it is down.
    Rot {
        /// Its target.
        target: Target,
        /// Number of files, with one wrong bit in each.
        files: u64,
        /// Time until its restart, in milliseconds.
        down_ms: u64,
    },
    /// A node's wall clock becomes wrong.
    Clock {
        /// Its target.
        target: Target,
        /// Error of the clock in milliseconds.
        error_ms: i64,
    },
    /// Nodes stop, and start with earlier copies of their directories.
    SetBack {
        /// The nodes, in turn.
        targets: Vec<Target>,
        /// Age of the copies in milliseconds.
        age_ms: u64,
    },
    /// The cluster is backed up. At the end of the run new nodes continue from the backup.
    Backup {
        /// The node that sends it.
        through: Target,
    },
    /// The nodes are far apart from now on, also after healing. At time 0, they already form the cluster that way.
    Distance {
        /// The routes between them.
        routes: Vec<Route>,
    },
    /// A node restarts with a blank disk, and must heal. With this fault, the nodes run from a bundle, the other faults
    /// begin later by the silence that precedes healing, and the load goes on during the healing.
    LostDisk {
        /// Its target.
        target: Target,
        /// The mishaps during the healing, in turn.
        interruptions: Vec<healing::Interruption>,
    },
}

/// A fault and its time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timed {
    /// Milliseconds since the start of the faults.
    pub at_ms: u64,
    /// The fault.
    pub fault: Fault,
}

/// Everything that a run does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// The seed of the run.
    pub seed: u64,
    /// Number of nodes.
    pub nodes: u64,
    /// Number of shard groups.
    pub shards: u32,
    /// Number of rooms.
    pub rooms: u64,
    /// Number of producers.
    pub producers: u64,
    /// Longest pause of a producer between two messages, in milliseconds.
    pub pause_ms_max: u64,
    /// Duration of faults and load, in milliseconds.
    pub load_ms: u64,
    /// Delays and losses of all links.
    pub link: LinkTiming,
    /// Shortest and longest sync of a healthy disk, in nanoseconds.
    pub sync_nanos: (u64, u64),
    /// A group's log bytes between snapshots.
    pub snapshot_log_bytes: u64,
    /// A group's log bytes between checkpoints of its tables.
    pub checkpoint_log_bytes: u64,
    /// Bytes of changed rows that trigger a checkpoint. At twice as many the group waits for it.
    pub overlay_bytes: usize,
    /// Size of a segment in bytes.
    pub segment_bytes: u64,
    /// Size of a log file in bytes.
    pub wal_file_bytes: u64,
    /// Free bytes below which nodes refuse messages or entries.
    #[serde(with = "file::SpaceMarksOf")]
    pub space: SpaceMarks,
    /// Clients without a disk use an encrypted room.
    #[serde(default)]
    pub keyrings: bool,
    /// A client erases and purges messages, and has them wiped. Wipes purge the logs, so that nodes which are behind
    /// need snapshots; the other runs let them catch up from long logs.
    #[serde(default)]
    pub erasures: bool,
    /// Clients compete for keys, locks and schedules. They wait until an abandoned lock has expired, so only a quarter
    /// of the runs with a short load have them.
    #[serde(default)]
    pub state: bool,
    /// Faults, in order of time.
    pub faults: Vec<Timed>,
}

/// Default duration of load and faults, in milliseconds.
pub const LOAD_MS: u64 = 12_000;
/// Duration in milliseconds below which a load is a quick check.
const SHORT_LOAD_MS: u64 = 2_000;
const KINDS: u64 = 8;
const POWER_CUT_ALL: u64 = 2;

impl Plan {
    /// The plan of a seed.
    pub fn of_seed(seed: u64) -> Self {
        Self::with_load(seed, LOAD_MS)
    }

    /// The plan of a seed with this duration of load and faults.
    pub fn with_load(seed: u64, load_ms: u64) -> Self {
        let mut random = Random::stream(seed, "plan", 0);
        // A stream of its own leaves the other settings of every seed as they were.
        let mut tables = Random::stream(seed, "plan.tables", 0);
        let nodes = 3;
        let shards = random.between(2, 3) as u32;
        let mut plan = Self {
            seed,
            nodes,
            shards,
            rooms: random.between(2, 5),
            producers: random.between(2, 4),
            pause_ms_max: [20, 60, 200][random.below(3) as usize],
            load_ms,
            keyrings: !seed.is_multiple_of(4),
            erasures: seed % 5 < 2,
            state: load_ms >= SHORT_LOAD_MS || seed.is_multiple_of(4),
            link: link(&mut Random::stream(seed, "plan.net", 0)),
            sync_nanos: sync(&mut Random::stream(seed, "plan.disk", 0)),
            snapshot_log_bytes: [16 << 10, 64 << 10, 1 << 30][random.below(3) as usize],
            segment_bytes: [16 << 10, 64 << 10, 1 << 20][random.below(3) as usize],
            checkpoint_log_bytes: [2 << 10, 16 << 10, 1 << 30][tables.below(3) as usize],
            overlay_bytes: [4 << 10, 64 << 10, 8 << 20][tables.below(3) as usize],
            wal_file_bytes: [256 << 10, 1 << 20][random.below(2) as usize],
            space: SpaceMarks::default(),
            faults: Vec::new(),
        };
        if plan.sync_nanos.0 >= SLOW_SYNC_NANOS {
            // A checkpoint for each 4 KiB would hold every replica back to the pace of the load: one that is behind could
            // never catch up. Real nodes have 16 MiB.
            plan.overlay_bytes = plan.overlay_bytes.max(64 << 10);
        }
        plan.faults = faults(&mut Random::stream(seed, "plan.faults", 0), &plan);
        // A stream of its own, as above.
        let mut space = Random::stream(seed, "plan.space", 0);
        // With small marks, or none, the log, segments and tables reach the end of the disk themselves.
        plan.space = [SpaceMarks::default(), marks(256 << 10, 64 << 10), marks(0, 0)][space.below(3) as usize];
        plan.faults.extend(disk_faults(&mut space, &plan));
        plan.faults.extend(rot(&mut Random::stream(seed, "plan.rot", 0), &plan));
        plan.faults.extend(pauses(&mut Random::stream(seed, "plan.pause", 0), &plan));
        plan.faults.extend(resumed::faults(&mut Random::stream(seed, "plan.resumed", 0), &plan));
        plan.faults.extend(clocks::faults(&mut Random::stream(seed, "plan.clocks", 0), &plan));
        plan.faults.extend(old_copies::faults(&mut Random::stream(seed, "plan.old-copies", 0), &plan));
        plan.faults.extend(backups::faults(&mut Random::stream(seed, "plan.backups", 0), &plan));
        plan.faults.extend(healing::faults(&mut Random::stream(seed, "plan.healing", 0), &plan));
        plan.faults.extend(geography::faults(&mut Random::stream(seed, "plan.geography", 0), &plan));
        plan.faults.sort_by_key(|timed| timed.at_ms);
        plan
    }
}

fn link(random: &mut Random) -> LinkTiming {
    let slowest = [300_000, 2_000_000, 20_000_000][random.below(3) as usize];
    let lossy = random.chance(300_000);
    LinkTiming {
        delay_nanos: (30_000, slowest),
        stream_loss_per_million: if lossy { 500 } else { 0 },
        connection_loss_per_million: if lossy { 100 } else { 0 },
    }
}

/// The shortest sync of slow disks.
const SLOW_SYNC_NANOS: u64 = 10_000_000;

/// Shortest and longest sync in nanoseconds. Fast disks reveal races; slow ones leave much to lose when the power goes.
fn sync(random: &mut Random) -> (u64, u64) {
    [(100_000, 2_000_000), (1_000_000, 10_000_000), (SLOW_SYNC_NANOS, 60_000_000)][random.below(3) as usize]
}

/// Faults of a seed. Each seed turns on a random half of the kinds, so that faults also occur alone; a fifth has none.
fn faults(random: &mut Random, plan: &Plan) -> Vec<Timed> {
    let kinds: Vec<u64> = (0..KINDS).filter(|_| random.chance(500_000)).collect();
    if random.chance(200_000) || kinds.is_empty() {
        return Vec::new();
    }
    let count = random.between(2, 8);
    let mut faults: Vec<_> = (0..count)
        .filter_map(|_| {
            let kind = *random.pick(&kinds)?;
            Some(Timed { at_ms: random.below(plan.load_ms), fault: fault(random, kind, plan) })
        })
        .collect();
    if random.chance(500_000) {
        // Power loss of all nodes under load is the moment that a broker must survive before all others.
        let fault = fault(random, POWER_CUT_ALL, plan);
        faults.push(Timed { at_ms: random.below(plan.load_ms), fault });
    }
    faults.sort_by_key(|timed| timed.at_ms);
    faults
}

fn marks(low_bytes: u64, reserve_bytes: u64) -> SpaceMarks {
    SpaceMarks { low_bytes, reserve_bytes }
}

/// In some seeds, disks that fill up and syncs that fail.
fn disk_faults(random: &mut Random, plan: &Plan) -> Vec<Timed> {
    if !random.chance(400_000) {
        return Vec::new();
    }
    let count = random.between(1, 3);
    let draw = |random: &mut Random| {
        if random.chance(300_000) {
            let (segment, down_ms) = (random.chance(300_000), random.between(0, 2_000));
            return Fault::BadSync { target: target(random, plan), segment, down_ms };
        }
        let nodes = random.between(1, plan.nodes);
        let targets = match nodes {
            1 => vec![target(random, plan)],
            _ => (1..=nodes).map(|node| Target::Node(NodeId(node))).collect(),
        };
        // Nothing, a part of a log file, some, and more than the default reserve.
        let leave_bytes = [0, 100 << 10, 2 << 20, 200 << 20][random.below(4) as usize];
        Fault::DiskFull { targets, leave_bytes, for_ms: random.between(500, 6_000) }
    };
    (0..count).map(|_| Timed { fault: draw(random), at_ms: random.below(plan.load_ms) }).collect()
}

/// In some seeds, wrong bits in files.
fn rot(random: &mut Random, plan: &Plan) -> Vec<Timed> {
    let count = if random.chance(300_000) { random.between(1, 2) } else { 0 };
    let draw = |random: &mut Random| {
        let (files, down_ms) = ([1, 5, 100][random.below(3) as usize], random.between(0, 2_000));
        Fault::Rot { target: target(random, plan), files, down_ms }
    };
    (0..count).map(|_| Timed { fault: draw(random), at_ms: random.below(plan.load_ms) }).collect()
}

/// In some seeds, processes that are paused, for a moment or for longer than leases and elections take, and some that
/// receive nothing.
fn pauses(random: &mut Random, plan: &Plan) -> Vec<Timed> {
    let count = if random.chance(300_000) { random.between(1, 4) } else { 0 };
    let draw = |random: &mut Random| {
        let longest = [200, 2_000, 8_000][random.below(3) as usize];
        let (target, for_ms) = (target(random, plan), random.between(20, longest));
        if random.chance(200_000) { Fault::Deaf { target, for_ms } } else { Fault::Pause { target, for_ms } }
    };
    (0..count).map(|_| Timed { fault: draw(random), at_ms: random.below(plan.load_ms) }).collect()
}

/// A leader half of the time, else a node.
fn target(random: &mut Random, plan: &Plan) -> Target {
    if random.chance(500_000) {
        Target::Leader(random.below(u64::from(plan.shards) + 1) as u32)
    } else {
        Target::Node(NodeId(random.between(1, plan.nodes)))
    }
}

fn fault(random: &mut Random, kind: u64, plan: &Plan) -> Fault {
    let node = |random: &mut Random| NodeId(random.between(1, plan.nodes));
    let target = target(random, plan);
    let (down_ms, for_ms) = (random.between(0, 3_000), random.between(100, 6_000));
    let (a, step) = (node(random), random.between(1, plan.nodes - 1));
    let b = NodeId((a.0 - 1 + step) % plan.nodes + 1);
    match kind {
        0 => Fault::Kill { target, down_ms },
        1 => Fault::PowerCut { target, down_ms },
        POWER_CUT_ALL => Fault::PowerCutAll { down_ms: (0..plan.nodes).map(|_| random.between(0, 2_000)).collect() },
        3 => Fault::Isolate { target, clients: random.chance(500_000), for_ms },
        4 => Fault::OneWay { from: a, to: b, for_ms },
        5 => Fault::Break { a, b },
        6 => Fault::SlowDisk { target, for_ms },
        _ => Fault::Clock { target, error_ms: random.between(0, 120_000) as i64 - 60_000 },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_has_one_plan_and_seeds_differ() {
        let faults = |seed| Plan::of_seed(seed).faults;
        assert_eq!(faults(5), faults(5));
        assert!((0..20).any(|seed| faults(seed) != faults(seed + 1)));
    }

    #[test]
    fn a_hundred_seeds_hold_every_kind_and_some_peace() {
        let plans: Vec<_> = (0..100).map(Plan::of_seed).collect();
        let has = |wanted: fn(&Fault) -> bool| {
            plans.iter().filter(|plan| plan.faults.iter().any(|timed| wanted(&timed.fault))).count()
        };
        assert!(has(|fault| matches!(fault, Fault::Kill { target: Target::Leader(_), .. })) >= 5);
        assert!(has(|fault| matches!(fault, Fault::PowerCutAll { .. })) >= 5);
        assert!(has(|fault| matches!(fault, Fault::Isolate { .. })) >= 5);
        assert!(has(|fault| matches!(fault, Fault::OneWay { .. })) >= 5);
        assert!(has(|fault| matches!(fault, Fault::DiskFull { .. })) >= 10);
        assert!(has(|fault| matches!(fault, Fault::DiskFull { targets, .. } if targets.len() > 1)) >= 5);
        assert!(has(|fault| matches!(fault, Fault::BadSync { .. })) >= 5);
        assert!(has(|fault| matches!(fault, Fault::Rot { .. })) >= 10);
        assert!(has(|fault| matches!(fault, Fault::Pause { .. })) >= 10);
        assert!(has(|fault| matches!(fault, Fault::Deaf { .. })) >= 2);
        assert!(has(|fault| matches!(fault, Fault::Backup { .. })) >= 10);
        assert!(has(|fault| matches!(fault, Fault::Distance { .. })) >= 20);
        let is_distance = |timed: &Timed| matches!(timed.fault, Fault::Distance { .. });
        assert!(plans.iter().filter(|plan| plan.faults.iter().all(is_distance)).count() >= 5);
    }
}
