//! Command lines of the subcommands that run real processes. The comments of the arguments are the help texts.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use unibus_host::input::units;

use super::fault::Chances;
use super::floor::FloorConfig;
use super::load::{LoadConfig, MIXED};
use super::power::PowerConfig;
use super::soak::SoakConfig;

/// Parses a seed, decimal or 0x...
pub fn parse_seed(text: &str) -> Result<u64, String> {
    let parsed = match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16),
        None => text.parse(),
    };
    parsed.map_err(|error| format!("{text:?} is not a seed: {error}"))
}

pub(super) fn parse_fraction(text: &str) -> Result<f64, String> {
    let fraction = text.parse().ok().filter(|fraction| (0.0..=1.0).contains(fraction));
    fraction.ok_or_else(|| format!("found {text:?}, expected a number from 0 to 1"))
}

/// Settings of the nodes and their disks.
#[derive(Args, Clone, Debug)]
pub struct Nodes {
    /// The `unibus-node` to run. Default: the one beside this program.
    #[arg(long, value_name = "FILE")]
    pub node_binary: Option<PathBuf>,
    /// The `unibus-node` of a newer version, to run beside the first one (faults of the kind `other-version`). Once all
    /// nodes run the newer version, an older one can no longer take part.
    #[arg(long, value_name = "FILE")]
    pub other_binary: Option<PathBuf>,
    /// Directory for the images of the nodes' disks. Default: the directory for temporary files.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Size of each disk in MiB; the images are sparse.
    #[arg(long, default_value_t = 2048)]
    pub disk_mib: u64,
    /// Number of shard groups.
    #[arg(long, default_value_t = 3)]
    pub shards: u32,
    /// KiB of a group's log between checkpoints of its tables.
    #[arg(long, default_value_t = 128)]
    pub checkpoint_log_kib: u64,
    /// KiB of a group's log between snapshots.
    #[arg(long, default_value_t = 512)]
    pub snapshot_log_kib: u64,
    /// Size in KiB at which a segment is sealed.
    #[arg(long, default_value_t = 256)]
    pub segment_kib: u64,
    /// Size in KiB of a file of the write-ahead log.
    #[arg(long, default_value_t = 1024)]
    pub wal_file_kib: u64,
}

impl Nodes {
    /// The configuration of three nodes with these settings.
    pub fn floor(&self) -> FloorConfig {
        let beside = || std::env::current_exe().unwrap_or_default().with_file_name("unibus-node");
        FloorConfig {
            binary: self.node_binary.clone().unwrap_or_else(beside),
            other_binary: self.other_binary.clone(),
            dir: self.dir.clone().unwrap_or_else(std::env::temp_dir),
            nodes: 3,
            has_switch: false,
            has_clocks: false,
            has_memory_groups: false,
            shards: self.shards,
            disk_bytes: self.disk_mib << 20,
            settings: format!(
                "\n[store]\nwal_file_bytes = {}\ncheckpoint_log_bytes = {}\nsnapshot_log_bytes = {}\nsegment_bytes = {}\n",
                self.wal_file_kib << 10,
                self.checkpoint_log_kib << 10,
                self.snapshot_log_kib << 10,
                self.segment_kib << 10
            ),
        }
    }
}

/// Arguments of `power`.
#[derive(Args, Clone, Debug)]
pub struct Power {
    /// Number of power cuts.
    #[arg(long, default_value_t = 10)]
    pub rounds: u64,
    /// Share of the power cuts that hit all nodes at once; the others hit one.
    #[arg(long, default_value = "0.3", value_parser = parse_fraction)]
    pub all_fraction: f64,
    /// Share of the power cuts of one node that come with a kill or a pause of another.
    #[arg(long, default_value = "0.4", value_parser = parse_fraction)]
    pub beside_fraction: f64,
    /// Seed of faults and load (decimal or 0x...).
    #[arg(long, value_parser = parse_seed, default_value = "1")]
    pub seed: u64,
    /// Duration of the load in each round.
    #[arg(long, value_parser = units::duration, default_value = "3s")]
    pub for_each: Duration,
    /// Longest permitted start, from exec to /readyz, or from the moment when a majority runs.
    #[arg(long, value_parser = units::duration, default_value = "5s")]
    pub start_max: Duration,
    /// Number of publishers; half of them wait for each answer.
    #[arg(long, default_value_t = 8)]
    pub writers: u64,
    /// Most messages per second of all publishers together.
    #[arg(long, default_value_t = 1_500)]
    pub rate: u64,
    /// Size of the largest body in bytes; most are small.
    #[arg(long, default_value_t = 16_384)]
    pub body_max: u64,
    /// Prints the result as JSON.
    #[arg(long)]
    pub json: bool,
    /// Appends a line about the run to this file.
    #[arg(long, value_name = "FILE")]
    pub ledger: Option<PathBuf>,
    /// Settings of the nodes.
    #[command(flatten)]
    pub nodes: Nodes,
}

impl Power {
    /// The configuration of the run.
    pub fn config(&self) -> PowerConfig {
        let per_million = |fraction: f64| (fraction * 1e6) as u32;
        let floor = self.nodes.floor();
        PowerConfig {
            seed: self.seed,
            rounds: self.rounds,
            chances: Chances {
                nodes: floor.nodes as usize,
                all_per_million: per_million(self.all_fraction),
                beside_per_million: per_million(self.beside_fraction),
                load_ms: self.for_each.as_millis() as u64,
            },
            start_max: self.start_max,
            load: LoadConfig { writers: self.writers, rate: self.rate, body_bytes_max: self.body_max, depths: MIXED },
            floor,
        }
    }
}

/// Arguments of `soak`.
#[derive(Args, Clone, Debug)]
pub struct Soak {
    /// Duration of the load.
    #[arg(long = "for", value_parser = units::duration, default_value = "60m")]
    pub hold_for: Duration,
    /// Duration of a round, after which everything is compared.
    #[arg(long, value_parser = units::duration, default_value = "60s")]
    pub round: Duration,
    /// Number of rounds between two faults.
    #[arg(long, value_name = "ROUNDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    pub fault_every: u64,
    /// Duration of each fault.
    #[arg(long, value_parser = units::duration, default_value = "20s")]
    pub fault_for: Duration,
    /// Most messages per second.
    #[arg(long, default_value_t = 5_000)]
    pub rate_max: u64,
    /// Seed of load and faults (decimal or 0x...).
    #[arg(long, value_parser = parse_seed, default_value = "1")]
    pub seed: u64,
    /// Prints the result as JSON.
    #[arg(long)]
    pub json: bool,
    /// Appends a line about the run to this file.
    #[arg(long, value_name = "FILE")]
    pub ledger: Option<PathBuf>,
    /// Settings of the nodes.
    #[command(flatten)]
    pub nodes: Nodes,
}

impl Soak {
    /// The configuration of the run.
    pub fn config(&self) -> SoakConfig {
        SoakConfig {
            seed: self.seed,
            hold_for: self.hold_for,
            round_for: self.round,
            fault_every: self.fault_every,
            fault_for: self.fault_for,
            rate_max: self.rate_max,
            floor: self.nodes.floor(),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{FromArgMatches, Parser};

    use super::*;

    impl Power {
        pub(crate) fn for_tests() -> Self {
            let command = Self::augment_args(clap::Command::new("power"));
            Self::from_arg_matches(&command.get_matches_from(["power"])).unwrap()
        }
    }

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        power: Power,
    }

    #[test]
    fn values_are_read_and_nonsense_is_refused() {
        let read = |arguments: &[&str]| Line::try_parse_from([&["power"], arguments].concat()).map(|line| line.power);
        let power = read(&["--for-each", "500ms", "--all-fraction", "0.25", "--seed", "0x1f"]).unwrap();
        assert_eq!((power.for_each, power.all_fraction, power.seed), (Duration::from_millis(500), 0.25, 31));
        assert!(read(&["--for-each", "3"]).is_err());
        assert!(read(&["--all-fraction", "30"]).is_err());
        assert!(power.config().floor.settings.contains("segment_bytes = 262144\n"));
    }
}
