//! Bits flip on disks while the nodes are down (P9): first one bit in each file of one kind on one node, then bits on
//! all nodes at once, in another third of log entries and segment blocks on each. Every node must be ready again in
//! time, without help, and hold everything that was acknowledged.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use unibus_raft_store::file_hash::BLOCK_BYTES;
use unibus_raft_store::wal::frame::{Record, decode_head, payload_offset};
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::sim::random::Random;

use crate::real::fault::Deed;
use crate::real::floor::FloorConfig;
use crate::real::load::{Load, LoadConfig};
use crate::real::stage::{Compared, Stage};

const ROOMS: u64 = 8;
/// The node whose files of one kind are damaged.
const VICTIM: usize = 1;

/// Files that are damaged together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Files {
    Log,
    Segments,
    Snapshots,
    Tables,
    /// Files of the node itself: the identity of its directory, and its promises.
    Own,
    /// Log and segments of all nodes.
    Everywhere,
}

impl Files {
    fn name(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Segments => "segments",
            Self::Snapshots => "snapshots",
            Self::Tables => "tables",
            Self::Own => "own",
            Self::Everywhere => "log and segments of all nodes",
        }
    }

    /// True if a file of the data directory belongs to these.
    fn has(self, path: &Path) -> bool {
        let holds = |name: &str| path.components().any(|part| part.as_os_str().to_string_lossy().starts_with(name));
        let of_groups = holds("groups");
        match self {
            Self::Log => path.extension().is_some_and(|ending| ending == "wal"),
            Self::Segments => of_groups && holds("segments"),
            Self::Snapshots => of_groups && holds("snapshots"),
            Self::Tables => of_groups && !holds("segments") && !holds("snapshots"),
            Self::Own => ["identity", "promise", "agreed"].iter().any(|name| path.ends_with(name)),
            Self::Everywhere => Self::Log.has(path) || Self::Segments.has(path),
        }
    }
}

/// Settings of the scenario.
#[derive(Clone, Debug)]
pub struct RotConfig {
    /// Seed of load and damage.
    pub seed: u64,
    /// Duration of the load before each damage.
    pub load_for: Duration,
    /// Longest permitted time until damaged nodes are ready again.
    pub mend_max: Duration,
    /// The load.
    pub load: LoadConfig,
    /// Settings of the nodes.
    pub floor: FloorConfig,
}

/// Results of the scenario.
#[derive(Debug, Default)]
pub struct RotReport {
    /// Each damage, with the number of bits that it flipped and the time until all nodes were ready.
    pub damages: Vec<(&'static str, usize, Duration)>,
    /// Amount of data that was compared after the damages.
    pub compared: Compared,
    /// Broken promises, each with the damage before it.
    pub violations: Vec<(&'static str, Violation)>,
    /// Directory with images and logs, if a promise was broken.
    pub kept: Option<PathBuf>,
}

impl RotReport {
    /// 0 pass, 1 a promise is broken, 2 nothing was damaged or compared.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self { violations, .. } if !violations.is_empty() => 1,
            Self { damages, compared, .. } if damages.iter().any(|(_, hit, _)| *hit == 0) || compared.is_nothing() => 2,
            _ => 0,
        }
    }

    /// The report as JSON.
    pub fn to_json(&self) -> Value {
        let damages = self
            .damages
            .iter()
            .map(|(damage, bits, ready)| json!({ "damage": damage, "bits": bits, "ready_s": ready.as_secs_f64() }));
        let violations = self.violations.iter().map(
            |(damage, violation)| json!({ "damage": damage, "invariant": violation.invariant, "what": violation.what }),
        );
        json!({
            "schema": "unibus.chaos.v1.rot",
            "exit_code": self.exit_code(),
            "damages": damages.collect::<Vec<_>>(),
            "read": self.compared.read,
            "state_hashes_compared": self.compared.hashes,
            "violations": violations.collect::<Vec<_>>(),
            "kept": self.kept,
        })
    }
}

/// Runs the scenario.
pub async fn run(config: &RotConfig) -> Result<RotReport, String> {
    let mut stage = Stage::set(&config.floor, ROOMS).await?;
    let mut load = stage.load(&config.load, config.seed);
    let mut report = RotReport::default();
    let mut ran = Ok(());
    for files in [Files::Own, Files::Log, Files::Segments, Files::Snapshots, Files::Tables, Files::Everywhere] {
        ran = one(files, config, &mut stage, &mut load, &mut report).await;
        if ran.is_err() || !report.violations.is_empty() {
            break;
        }
    }
    report.kept = stage.strike(ran, !report.violations.is_empty())?;
    Ok(report)
}

async fn one(
    files: Files,
    config: &RotConfig,
    stage: &mut Stage,
    load: &mut Load,
    report: &mut RotReport,
) -> Result<(), String> {
    publish(stage, load, config.load_for).await;
    let hit: Vec<usize> =
        if files == Files::Everywhere { (0..stage.floor.nodes.len()).collect() } else { vec![VICTIM] };
    for at in &hit {
        stage.act(*at, Deed::Kill).await?;
    }
    let mut random = Random::stream(config.seed, files.name(), 0);
    let mut bits = 0;
    for at in &hit {
        let dir = stage.floor.nodes[*at].data_dir();
        let third = (files == Files::Everywhere).then_some(*at as u64);
        bits += damage(&dir, files, third, &mut random).map_err(|e| format!("damage {}: {e}", dir.display()))?;
    }
    let began = Instant::now();
    for at in &hit {
        stage.act(*at, Deed::Start).await?;
    }
    stage.all_ready().await;
    let ready = began.elapsed();
    publish(stage, load, config.load_for / 2).await;
    let read = stage.read_everything().await;
    stage.damage_explains(&hit);
    let mut broken = stage.take_broken();
    broken.extend(read.err().map(|what| Violation { invariant: "readers see no damage", what }));
    eprintln!("{}: {bits} bits, all ready after {ready:.1?}", files.name());
    report.damages.push((files.name(), bits, ready));
    if ready > config.mend_max {
        let what = format!("not ready for {ready:?}, expected {:?} at most", config.mend_max);
        broken.push(Violation { invariant: "damage is mended in time", what });
    }
    if broken.is_empty() {
        match stage.compare().await {
            Ok(compared) => report.compared += compared,
            Err(violations) => broken = violations,
        }
    }
    report.violations.extend(broken.into_iter().map(|violation| (files.name(), violation)));
    Ok(())
}

async fn publish(stage: &mut Stage, load: &mut Load, for_so_long: Duration) {
    load.start();
    tokio::time::sleep(for_so_long).await;
    stage.all_ready().await;
    stage.settle(load).await;
}

/// Flips one bit in each of the files in `dir`, or many bits in one third of their contents. Returns the number of
/// bits.
fn damage(dir: &Path, files: Files, third: Option<u64>, random: &mut Random) -> io::Result<usize> {
    let mut flipped = 0;
    for path in all_files(dir)?.into_iter().filter(|path| files.has(path.strip_prefix(dir).unwrap_or(path))) {
        let length = fs::metadata(&path)?.len();
        let places = match third {
            None if length == 0 => vec![],
            None => vec![random.below(length)],
            Some(third) if Files::Log.has(&path) => payloads(&fs::read(&path)?, third),
            Some(third) => {
                (third..length.div_ceil(BLOCK_BYTES)).step_by(3).map(|block| block * BLOCK_BYTES + 99).collect()
            }
        };
        let file = OpenOptions::new().read(true).write(true).open(&path)?;
        for at in places.into_iter().filter(|at| *at < length) {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at)?;
            file.write_all_at(&[byte[0] ^ (1 << random.below(8))], at)?;
            flipped += 1;
        }
    }
    Ok(flipped)
}

/// Offsets of the payload of every third entry in a log file. Entries are counted by their own numbers, which are the
/// same on all nodes.
fn payloads(bytes: &[u8], third: u64) -> Vec<u64> {
    let (mut offset, mut found) = (0, vec![]);
    let Ok(first) = decode_head(bytes) else { return found };
    while let Some(head) = bytes.get(offset as usize..).and_then(|rest| decode_head(rest).ok()) {
        if head.header.tag != first.header.tag {
            break;
        }
        let mut payload = offset + payload_offset(head.rows.len());
        for row in &head.rows {
            match row.record {
                Record::Entry(id, _) if id.index % 3 == third && row.length > 0 => found.push(payload),
                _ => {}
            }
            payload += u64::from(row.length);
        }
        offset += head.frame_bytes();
    }
    found
}

fn all_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let (path, kind) = entry.and_then(|entry| Ok((entry.path(), entry.file_type()?)))?;
        if kind.is_dir() {
            found.extend(all_files(&path)?);
        } else if kind.is_file() {
            found.push(path);
        }
    }
    found.sort_unstable();
    Ok(found)
}
