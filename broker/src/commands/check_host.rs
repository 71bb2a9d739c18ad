//! `unibus-node check-host`: checks whether a machine is good enough for a node, before the node is installed.
#![allow(clippy::disallowed_methods)] // Production only: clocks, files, sockets.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};
use serde::Serialize;
use unibus_host::input::address;

use super::args::CheckHost;
use crate::os;

mod link;

/// Size of each write in the fsync test, which resembles a small batch of messages.
const FSYNC_TEST_WRITE_BYTES: usize = 4 << 10;
/// Number of writes in the fsync test, unless [`FSYNC_TEST_DURATION`] ends it earlier.
const FSYNC_TEST_WRITES: usize = 500;
const FSYNC_TEST_DURATION: Duration = Duration::from_secs(4);
/// A 99th-percentile fsync latency above this causes a warning, because each publish waits for an fsync.
const FSYNC_WARN_ABOVE: Duration = Duration::from_millis(10);
/// A 99th-percentile fsync latency above this fails the check. Such writes delay heartbeats so much that leaders
/// change.
const FSYNC_FAIL_ABOVE: Duration = Duration::from_millis(100);

const GIB: u64 = 1 << 30;
/// Free disk space, in bytes, below which the check warns: a node can start, but will not last long. A node needs a few
/// hundred MiB for itself.
const FREE_DISK_WARN_BELOW: u64 = 10 * GIB;
const FREE_DISK_FAIL_BELOW: u64 = GIB;
const MEMORY_WARN_BELOW: u64 = GIB;
const MEMORY_FAIL_BELOW: u64 = GIB / 4;
/// Number of open files that a node may need, for connections and segments. The systemd unit that `plan` writes sets
/// this limit.
const OPEN_FILES_NEEDED: u64 = 65_536;

/// File systems that are unfit for a node's data, because they do not keep files or do not fsync like a local disk.
/// Each entry has the magic number from statfs(2), and the warning to print.
const UNSUITABLE_FILE_SYSTEMS: [(u64, &str); 4] = [
    (0x0102_1994, "tmpfs, which is kept in memory: a reboot loses all data"),
    (0x6969, "NFS: whether fsync reaches a disk depends on the server"),
    (0xff53_4d42, "CIFS: whether fsync reaches a disk depends on the server"),
    (0x794c_7630, "an overlay file system: recreating the container loses all data"),
];

/// The outcome of one check of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Verdict {
    Good,
    /// A node would work, but with a risk, or the check could not determine the value.
    Warning,
    Bad,
}

/// The result of one check of the machine: its verdict, the value found and the value expected.
#[derive(Debug, Serialize)]
struct CheckResult {
    name: &'static str,
    verdict: Verdict,
    found: String,
    expected: String,
}

impl CheckResult {
    fn new(name: &'static str, verdict: Verdict, found: impl Into<String>, expected: impl Into<String>) -> Self {
        Self { name, verdict, found: found.into(), expected: expected.into() }
    }
}

/// Runs `check-host`: checks this machine or, with `--listen`, answers the test datagrams of another machine.
pub fn run(args: &CheckHost) -> Result<(), String> {
    if let Some(address) = args.listen {
        return link::answer_pings(address);
    }
    let peers = args.peer.iter().map(|peer| resolve_peer_address(peer)).collect::<Result<Vec<_>, _>>()?;
    let dir = nearest_existing_dir(&args.data_dir);
    let mut all = vec![check_fsync(dir), check_disk(dir), check_memory(), check_open_files(), check_clock()];
    for (name, address) in peers {
        all.extend(link::check_link(&name, address));
    }
    let bad = all.iter().filter(|found| found.verdict == Verdict::Bad).count();
    if args.json {
        let value = serde_json::json!({ "schema": "unibus.node.v1.check_host", "good": bad == 0, "checks": all });
        println!("{value}");
    } else {
        for CheckResult { name, verdict, found, expected } in &all {
            let word = match verdict {
                Verdict::Good => "good",
                Verdict::Warning => "WARNING",
                Verdict::Bad => "BAD",
            };
            println!("{word:<8}{name:<8}{found}; expected: {expected}");
        }
        if args.peer.is_empty() {
            println!(
                "not checked: UDP between the hosts; run `unibus-node check-host --listen` on another host, then \
                 repeat this check with --peer HOST:PORT"
            );
        }
    }
    if bad == 0 {
        Ok(())
    } else {
        Err(format!("{bad} of {} checks failed: this machine or its network is not good enough for a node", all.len()))
    }
}

/// Returns `dir` or its nearest ancestor that exists. The data directory itself is created only when the node is
/// installed.
fn nearest_existing_dir(dir: &Path) -> &Path {
    dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."))
}

fn resolve_peer_address(peer: &str) -> Result<(String, SocketAddr), String> {
    let name = address::host_port(peer).map_err(|why| format!("--peer: {why}"))?;
    let found = name.to_socket_addrs().map_err(|error| format!("--peer {name}: {error}; check DNS or /etc/hosts"))?;
    let first =
        found.into_iter().next().ok_or_else(|| format!("--peer {name}: the name does not resolve to an address"))?;
    Ok((name, first))
}

/// The path of a temporary file, which is deleted on drop.
struct TempFile(PathBuf);

impl Drop for TempFile {
    fn drop(&mut self) {
        fs::remove_file(&self.0).ok();
    }
}

fn check_fsync(dir: &Path) -> CheckResult {
    let expected = format!("99 of 100 writes fsynced within {} ms", FSYNC_WARN_ABOVE.as_millis());
    let mut times = match measure_fsync(dir) {
        Ok(times) => times,
        Err(error) => {
            return CheckResult::new(
                "fsync",
                Verdict::Bad,
                format!("{}: {error}", dir.display()),
                "a writable directory",
            );
        }
    };
    times.sort();
    let p99 = times[(times.len() * 99 / 100).min(times.len() - 1)];
    let verdict = verdict_for_duration(p99, FSYNC_WARN_ABOVE, FSYNC_FAIL_ABOVE);
    let found =
        format!("{} ms at the 99th percentile in {}, over {} writes", format_ms(p99), dir.display(), times.len());
    CheckResult::new("fsync", verdict, found, expected)
}

/// Measures how long writes with fsync take in `dir`, and returns at least one duration.
fn measure_fsync(dir: &Path) -> io::Result<Vec<Duration>> {
    let scratch = TempFile(dir.join(format!(".unibus-check-host.{}", std::process::id())));
    let mut file = OpenOptions::new().write(true).create_new(true).open(&scratch.0)?;
    let (block, begun) = ([0x5a; FSYNC_TEST_WRITE_BYTES], Instant::now());
    let mut times = Vec::with_capacity(FSYNC_TEST_WRITES);
    while times.is_empty() || times.len() < FSYNC_TEST_WRITES && begun.elapsed() < FSYNC_TEST_DURATION {
        let started = Instant::now();
        file.write_all(&block)?;
        file.sync_data()?;
        times.push(started.elapsed());
    }
    Ok(times)
}

fn check_disk(dir: &Path) -> CheckResult {
    let expected = format!("{} free on a disk of this host", format_gib(FREE_DISK_WARN_BELOW));
    let (space, kind) = match (rustix::fs::statvfs(dir), rustix::fs::statfs(dir)) {
        (Ok(space), Ok(kind)) => (space, kind),
        (Err(error), _) | (_, Err(error)) => {
            return CheckResult::new("disk", Verdict::Bad, format!("{}: {error}", dir.display()), expected);
        }
    };
    let free = space.f_bavail * space.f_frsize;
    #[allow(clippy::cast_sign_loss, clippy::unnecessary_cast, reason = "a number of 32 bits, whose type differs")]
    let unfit = UNSUITABLE_FILE_SYSTEMS.iter().find(|(magic, _)| *magic == kind.f_type as u64 & 0xffff_ffff);
    let verdict = verdict_for_amount(free, FREE_DISK_WARN_BELOW, FREE_DISK_FAIL_BELOW).max(if unfit.is_some() {
        Verdict::Warning
    } else {
        Verdict::Good
    });
    let on = unfit.map_or(String::new(), |(_, name)| format!(", on {name}"));
    CheckResult::new("disk", verdict, format!("{} free at {}{on}", format_gib(free), dir.display()), expected)
}

fn check_memory() -> CheckResult {
    let expected = format!("{} available", format_gib(MEMORY_WARN_BELOW));
    match os::available_memory() {
        Some(free) => CheckResult::new(
            "memory",
            verdict_for_amount(free, MEMORY_WARN_BELOW, MEMORY_FAIL_BELOW),
            format!("{} available", format_gib(free)),
            expected,
        ),
        None => CheckResult::new("memory", Verdict::Warning, "not known: the kernel does not report it", expected),
    }
}

fn check_open_files() -> CheckResult {
    let expected = format!("{OPEN_FILES_NEEDED} open files");
    let hard = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    let kernel = os::kernel_open_files_max().unwrap_or(hard);
    let (verdict, found) = match (hard >= OPEN_FILES_NEEDED, kernel >= OPEN_FILES_NEEDED) {
        (true, _) => (Verdict::Good, "allowed here".to_owned()),
        (false, true) => (
            Verdict::Warning,
            format!(
                "this shell allows only {hard} open files; the package's systemd unit raises \
                     the limit"
            ),
        ),
        (false, false) => (Verdict::Bad, format!("{kernel} allowed by the kernel (sysctl fs.nr_open)")),
    };
    CheckResult::new("files", verdict, found, expected)
}

/// Checks that the clock is synchronized. `timedatectl` reads the kernel's state, so the answer is right for any time
/// service.
fn check_clock() -> CheckResult {
    let expected = "a clock synchronized by a time service such as chrony or systemd-timesyncd";
    let asked = Command::new("timedatectl").args(["show", "--property=NTPSynchronized", "--value"]).output();
    let answer =
        asked.ok().filter(|it| it.status.success()).map(|it| String::from_utf8_lossy(&it.stdout).trim().to_owned());
    let (verdict, found) = match answer.as_deref() {
        Some("yes") => (Verdict::Good, "synchronised"),
        Some("no") => (Verdict::Bad, "not synchronised"),
        _ => (Verdict::Warning, "not known: timedatectl does not answer here"),
    };
    CheckResult::new("clock", verdict, found, expected)
}

/// Judges a duration that should be short. Returns a warning above `good`, and a failure above `bad`.
fn verdict_for_duration(found: Duration, good: Duration, bad: Duration) -> Verdict {
    match found {
        found if found > bad => Verdict::Bad,
        found if found > good => Verdict::Warning,
        _ => Verdict::Good,
    }
}

/// Judges an amount that should be large. Returns a warning below `good`, and a failure below `bad`.
fn verdict_for_amount(found: u64, good: u64, bad: u64) -> Verdict {
    match found {
        found if found < bad => Verdict::Bad,
        found if found < good => Verdict::Warning,
        _ => Verdict::Good,
    }
}

fn format_ms(time: Duration) -> String {
    format!("{:.1}", time.as_secs_f64() * 1e3)
}

#[allow(clippy::cast_precision_loss, reason = "one decimal is shown")]
fn format_gib(bytes: u64) -> String {
    format!("{:.1} GiB", bytes as f64 / GIB as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_belong_to_the_better_verdict() {
        let time = |ms| verdict_for_duration(Duration::from_millis(ms), FSYNC_WARN_ABOVE, FSYNC_FAIL_ABOVE);
        assert_eq!([time(10), time(11), time(100), time(101)].map(|it| it as u8), [0, 1, 1, 2]);
        let amount = |found| verdict_for_amount(found, FREE_DISK_WARN_BELOW, FREE_DISK_FAIL_BELOW);
        assert_eq!(
            [amount(FREE_DISK_WARN_BELOW), amount(FREE_DISK_FAIL_BELOW), amount(FREE_DISK_FAIL_BELOW - 1)]
                .map(|it| it as u8),
            [0, 1, 2]
        );
    }

    #[test]
    fn the_disk_of_a_directory_that_will_be_made_is_measured_and_left_clean() {
        let dir = tempfile::tempdir().expect("a directory");
        let later = dir.path().join("a/b");
        assert_eq!(nearest_existing_dir(&later), dir.path());
        let found = check_fsync(nearest_existing_dir(&later));
        assert!(found.found.contains("writes"), "{found:?}");
        assert_eq!(fs::read_dir(dir.path()).expect("there").count(), 0);
        let missing = check_fsync(&later);
        assert_eq!(missing.verdict, Verdict::Bad, "{missing:?}");
    }
}
