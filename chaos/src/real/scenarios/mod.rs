//! Command lines of the scripted scenarios. The comments of commands and arguments are the help texts.

pub mod abuse;
pub mod away;
pub mod canary;
pub mod clocks;
pub mod fence;
pub mod full;
pub mod older;
pub mod reads;
pub mod rot;
pub mod short_lived;

use std::time::Duration;

use clap::{Args, Subcommand};
use unibus_host::input::units;

use super::args::{Nodes, parse_fraction, parse_seed};
use super::load::{LoadConfig, MIXED};
use super::tree::TreeConfig;
use abuse::AbuseConfig;
use away::AwayConfig;
use canary::CanaryConfig;
use clocks::ClocksConfig;
use fence::FenceConfig;
use full::FullConfig;
use older::OlderConfig;
use reads::ReadsConfig;
use rot::RotConfig;
use short_lived::ShortLivedConfig;

/// Scripted scenarios with real nodes.
#[derive(Subcommand, Clone, Debug)]
pub enum Real {
    /// Strangers abuse the nodes' ports in nine ways while others publish.
    Abuse(Abuse),
    /// A follower is down while others purge the log that it lacks, and is killed while it catches up by snapshot.
    Away(Away),
    /// Members talk in encrypted rooms; then the nodes' disks, logs, memory and a backup are searched for messages and keys.
    Canary(Canary),
    /// A node's tables are deleted, cut, altered and replaced by an older copy while it is down.
    Tree(Tree),
    /// Bits flip in every file of one node, and then in files of all nodes, in another third of each.
    Rot(Rot),
    /// A user who listens through each node loses access and gets it back, while nodes stop and are cut off.
    Fence(Fence),
    /// Disks fill up under load and get space again: of one node, of another, of two of three.
    DiskFull(DiskFull),
    /// The wall clock of each node in turn is two hours ahead, then all are, in rooms that keep messages for an hour.
    Clocks(Clocks),
    /// A node starts with an older copy of its directory, while others know what it had confirmed, and while they do
    /// not.
    Older(Older),
    /// The leader of meta is paused until another one has answered a write, and is read from as soon as it is resumed.
    Reads(Reads),
    /// Many publishers without a disk send one encrypted message each; keys and memory must not grow with them.
    ShortLived(ShortLived),
}

/// Arguments of `away`.
#[derive(Args, Clone, Debug)]
pub struct Away {
    /// MiB that are published while it is down.
    #[arg(long, default_value_t = 512)]
    pub log_mib: u64,
    /// Loses its disk for good: a new node with an empty one takes its place.
    #[arg(long)]
    pub replace: bool,
    /// Number of kills while it catches up.
    #[arg(long, default_value_t = 3)]
    pub kills: u32,
    /// Duration of the measurement before.
    #[arg(long, value_parser = units::duration, default_value = "10s")]
    pub base_for: Duration,
    /// Messages per second that are measured.
    #[arg(long, default_value_t = 400)]
    pub rate: u64,
    /// Largest permitted p99 while it catches up, as a multiple of that before.
    #[arg(long, default_value_t = 2.0)]
    pub p99_factor: f64,
    /// Seed of the load (decimal or 0x...).
    #[arg(long, value_parser = parse_seed, default_value = "1")]
    pub seed: u64,
    /// Settings of the nodes.
    #[command(flatten)]
    pub nodes: Nodes,
}

impl Away {
    /// The configuration of the scenario.
    pub fn config(&self) -> AwayConfig {
        AwayConfig {
            seed: self.seed,
            log_bytes: self.log_mib << 20,
            replace: self.replace,
            kills: self.kills,
            base_for: self.base_for,
            rate: self.rate,
            p99_factor_max: self.p99_factor,
            floor: self.nodes.floor(),
        }
    }
}

/// Arguments of `canary`.
#[derive(Args, Clone, Debug)]
pub struct Canary {
    /// Messages to each encrypted room and to a plaintext one, for each node that is killed meanwhile.
    #[arg(long, default_value_t = 1_000)]
    pub messages: u64,
    /// Seed of the messages (decimal or 0x...).
    #[arg(long, value_parser = parse_seed, default_value = "1")]
    pub seed: u64,
    /// Settings of the nodes.
    #[command(flatten)]
    pub nodes: Nodes,
}

impl Canary {
    /// The configuration of the scenario.
    pub fn config(&self) -> CanaryConfig {
        CanaryConfig { seed: self.seed, messages: self.messages, floor: self.nodes.floor() }
    }
}

/// Arguments of `short-lived`.
#[derive(Args, Clone, Debug)]
pub struct ShortLived {
    /// Number of publishers.
    #[arg(long, default_value_t = 100_000)]
    pub publishers: u64,
    /// Settings of the nodes.
    #[command(flatten)]
    pub nodes: Nodes,
}

impl ShortLived {
    /// The configuration of the scenario.
    pub fn config(&self) -> ShortLivedConfig {
        ShortLivedConfig { publishers: self.publishers, floor: self.nodes.floor() }
    }
}

/// Arguments of `tree`.
#[derive(Args, Clone, Debug)]
pub struct Tree {
    /// Prefix of the directories of tables, within a group's directory.
    #[arg(long, default_value = "tree-")]
    pub tree: String,
    /// Text that the node's log must contain.
    #[arg(long, default_value = "tables are discarded")]
    pub said: String,
    /// Duration of the load before each damage.
    #[arg(long, value_parser = units::duration, default_value = "4s")]
    pub for_each: Duration,
    /// Seed of load and damage (decimal or 0x...).
    #[arg(long, value_parser = parse_seed, default_value = "1")]
    pub seed: u64,
    /// Settings of the nodes.
    #[command(flatten)]
    pub nodes: Nodes,
}

impl Tree {
    /// The configuration of the scenario.
    pub fn config(&self) -> TreeConfig {
        TreeConfig {
            seed: self.seed,
            prefix: self.tree.clone(),
            said: self.said.clone(),
            load_for: self.for_each,
            load: LoadConfig { writers: 8, rate: 1_500, body_bytes_max: 16_384, depths: MIXED },
            floor: self.nodes.floor(),
        }
    }
}

/// Arguments of `abuse`.
#[derive(Args, Clone, Debug)]
pub struct Abuse {
    /// Duration of each attack.
    #[arg(long, value_parser = units::duration, default_value = "5s")]
    pub for_each: Duration,
    /// Number of concurrent attackers.
    #[arg(long, default_value_t = 24)]
    pub attackers: usize,
    /// Least share of their rate that the publishers must keep.
    #[arg(long, default_value = "0.5", value_parser = parse_fraction)]
    pub rate_share_min: f64,
    /// Largest permitted growth of a node's memory, in MiB.
    #[arg(long, default_value_t = 100)]
    pub growth_mib_max: u64,
    /// Most messages per second of all publishers together.
    #[arg(long, default_value_t = 500)]
    pub rate: u64,
    /// Seed of the load (decimal or 0x...).
    #[arg(long, value_parser = parse_seed, default_value = "1")]
    pub seed: u64,
    /// Settings of the nodes.
    #[command(flatten)]
    pub nodes: Nodes,
}

impl Abuse {
    /// The configuration of the scenario.
    pub fn config(&self) -> AbuseConfig {
        AbuseConfig {
            seed: self.seed,
            for_each: self.for_each,
            attackers: self.attackers,
            load: LoadConfig { writers: 8, rate: self.rate, body_bytes_max: 1_024, depths: MIXED },
            rate_share_min: self.rate_share_min,
            growth_mib_max: self.growth_mib_max,
            floor: self.nodes.floor(),
        }
    }
}

/// Arguments of `rot`.
#[derive(Args, Clone, Debug)]
pub struct Rot {
    /// Duration of the load before each damage.
    #[arg(long, value_parser = units::duration, default_value = "4s")]
    pub for_each: Duration,
    /// Longest permitted time until a damaged node is ready again.
    #[arg(long, value_parser = units::duration, default_value = "60s")]
    pub mend_max: Duration,
    /// Seed of load and damage (decimal or 0x...).
    #[arg(long, value_parser = parse_seed, default_value = "1")]
    pub seed: u64,
    /// Settings of the nodes.
    #[command(flatten)]
    pub nodes: Nodes,
}

impl Rot {
    /// The configuration of the scenario.
    pub fn config(&self) -> RotConfig {
        RotConfig {
            seed: self.seed,
            load_for: self.for_each,
            mend_max: self.mend_max,
            load: LoadConfig { writers: 8, rate: 1_500, body_bytes_max: 16_384, depths: MIXED },
            floor: self.nodes.floor(),
        }
    }
}

/// Arguments of `fence`.
#[derive(Args, Clone, Debug)]
pub struct Fence {
    /// Number of times that the user loses access.
    #[arg(long, default_value_t = 50)]
    pub rounds: u64,
    /// Longest permitted call that takes access away, with all nodes up.
    #[arg(long, value_parser = units::duration, default_value = "500ms")]
    pub answer_max: Duration,
    /// Longest permitted call while one node is cut off: a lease and a second.
    #[arg(long, value_parser = units::duration, default_value = "3s")]
    pub cut_off_max: Duration,
    /// Most messages per second of all publishers together.
    #[arg(long, default_value_t = 500)]
    pub rate: u64,
    /// Seed of faults and load (decimal or 0x...).
    #[arg(long, value_parser = parse_seed, default_value = "1")]
    pub seed: u64,
    /// Settings of the nodes.
    #[command(flatten)]
    pub nodes: Nodes,
}

impl Fence {
    /// The configuration of the scenario.
    pub fn config(&self) -> FenceConfig {
        FenceConfig {
            seed: self.seed,
            rounds: self.rounds,
            load: LoadConfig { writers: 8, rate: self.rate, body_bytes_max: 1_024, depths: MIXED },
            answer_max: self.answer_max,
            cut_off_max: self.cut_off_max,
            floor: self.nodes.floor(),
        }
    }
}

/// Arguments of `reads`.
#[derive(Args, Clone, Debug)]
pub struct Reads {
    /// Number of times that the leader is paused.
    #[arg(long, default_value_t = 50)]
    pub pauses: u64,
    /// Seed of the load (decimal or 0x...).
    #[arg(long, value_parser = parse_seed, default_value = "1")]
    pub seed: u64,
    /// Settings of the nodes.
    #[command(flatten)]
    pub nodes: Nodes,
}

impl Reads {
    /// The configuration of the scenario.
    pub fn config(&self) -> ReadsConfig {
        ReadsConfig { seed: self.seed, pauses: self.pauses, floor: self.nodes.floor() }
    }
}

/// Arguments of `clocks`.
#[derive(Args, Clone, Debug)]
pub struct Clocks {
    /// Time for which each clock is wrong.
    #[arg(long, value_parser = units::duration, default_value = "10s")]
    pub for_each: Duration,
    /// Longest permitted delay, beyond its time, until a dead worker's message comes again.
    #[arg(long, value_parser = units::duration, default_value = "5s")]
    pub late_max: Duration,
    /// Most messages per second of all publishers together.
    #[arg(long, default_value_t = 300)]
    pub rate: u64,
    /// Seed of the load (decimal or 0x...).
    #[arg(long, value_parser = parse_seed, default_value = "1")]
    pub seed: u64,
    /// Settings of the nodes.
    #[command(flatten)]
    pub nodes: Nodes,
}

impl Clocks {
    /// The configuration of the scenario.
    pub fn config(&self) -> ClocksConfig {
        ClocksConfig {
            seed: self.seed,
            for_each: self.for_each,
            late_max: self.late_max,
            load: LoadConfig { writers: 4, rate: self.rate, body_bytes_max: 1_024, depths: MIXED },
            floor: self.nodes.floor(),
        }
    }
}

/// Arguments of `older`.
#[derive(Args, Clone, Debug)]
pub struct Older {
    /// Duration of the load after each copy.
    #[arg(long, value_parser = units::duration, default_value = "3s")]
    pub for_each: Duration,
    /// Most messages per second of all publishers together.
    #[arg(long, default_value_t = 500)]
    pub rate: u64,
    /// Seed of the load (decimal or 0x...).
    #[arg(long, value_parser = parse_seed, default_value = "1")]
    pub seed: u64,
    /// Settings of the nodes.
    #[command(flatten)]
    pub nodes: Nodes,
}

impl Older {
    /// The configuration of the scenario.
    pub fn config(&self) -> OlderConfig {
        OlderConfig {
            seed: self.seed,
            load_for: self.for_each,
            load: LoadConfig { writers: 4, rate: self.rate, body_bytes_max: 1_024, depths: MIXED },
            floor: self.nodes.floor(),
        }
    }
}

/// Arguments of `disk-full`.
#[derive(Args, Clone, Debug)]
pub struct DiskFull {
    /// Duration of the load before a disk fills up, and while it is full.
    #[arg(long, value_parser = units::duration, default_value = "4s")]
    pub for_each: Duration,
    /// Longest permitted time until a node reports on `/readyz` that its disk is full.
    #[arg(long, value_parser = units::duration, default_value = "1s")]
    pub say_max: Duration,
    /// Longest permitted time until it leads no group.
    #[arg(long, value_parser = units::duration, default_value = "5s")]
    pub step_down_max: Duration,
    /// Longest permitted time until a client is answered: stored, or why not.
    #[arg(long, value_parser = units::duration, default_value = "2s")]
    pub answer_max: Duration,
    /// Longest permitted time until everything is as before, once there is space again.
    #[arg(long, value_parser = units::duration, default_value = "10s")]
    pub recover_max: Duration,
    /// MiB of free space below which nodes take no new messages.
    #[arg(long, default_value_t = 96)]
    pub disk_low_mib: u64,
    /// MiB of free space below which nodes stop catching up on messages.
    #[arg(long, default_value_t = 32)]
    pub disk_reserve_mib: u64,
    /// Most messages per second of all publishers together.
    #[arg(long, default_value_t = 500)]
    pub rate: u64,
    /// Seed of the load (decimal or 0x...).
    #[arg(long, value_parser = parse_seed, default_value = "1")]
    pub seed: u64,
    /// Settings of the nodes.
    #[command(flatten)]
    pub nodes: Nodes,
}

impl DiskFull {
    /// The configuration of the scenario.
    pub fn config(&self) -> FullConfig {
        let mut floor = self.nodes.floor();
        let (low, reserve) = (self.disk_low_mib << 20, self.disk_reserve_mib << 20);
        floor.settings += &format!("disk_low_bytes = {low}\ndisk_reserve_bytes = {reserve}\n");
        FullConfig {
            seed: self.seed,
            load_for: self.for_each,
            load: LoadConfig { writers: 8, rate: self.rate, body_bytes_max: 16_384, depths: MIXED },
            say_max: self.say_max,
            step_down_max: self.step_down_max,
            answer_max: self.answer_max,
            recover_max: self.recover_max,
            floor,
        }
    }
}
