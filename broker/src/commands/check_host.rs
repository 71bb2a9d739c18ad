//! `unibus-node check-host`: whether a machine is good enough for a node, before one is installed.
#![allow(clippy::disallowed_methods)] // Production only: clocks, files, sockets.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};
use serde::Serialize;
use unibus_proto::input::address;

use super::args::CheckHost;
use crate::os;

mod link;

/// Bytes of a measured write: a small batch of messages.
const WRITE_BYTES: usize = 4 << 10;
/// Writes that are measured, unless [`WRITE_TIME`] ends first.
const WRITES: usize = 500;
const WRITE_TIME: Duration = Duration::from_secs(4);
/// 99 of 100 writes should reach the disk within this time, as each publish waits for one.
const FSYNC_GOOD: Duration = Duration::from_millis(10);
/// Slower writes delay heartbeats so much that leaders change.
const FSYNC_BAD: Duration = Duration::from_millis(100);

const GIB: u64 = 1 << 30;
/// Free space of the disk below which a node can start, but not for long; it needs some hundred MiB for itself.
const DISK_GOOD: u64 = 10 * GIB;
const DISK_BAD: u64 = GIB;
const MEMORY_GOOD: u64 = GIB;
const MEMORY_BAD: u64 = GIB / 4;
/// Files that a node may need at a time: connections and segments. The unit that `plan` writes sets this limit.
const FILES: u64 = 65_536;

/// File systems that lose their files, or do not fsync as a disk does, by the number that statfs(2) has for them.
const UNFIT: [(u64, &str); 4] = [
    (0x0102_1994, "tmpfs, which is kept in memory: a reboot loses all data"),
    (0x6969, "NFS: whether fsync reaches a disk depends on the server"),
    (0xff53_4d42, "CIFS: whether fsync reaches a disk depends on the server"),
    (0x794c_7630, "an overlay file system: recreating the container loses all data"),
];

/// The verdict on one property.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Verdict {
    Good,
    /// It works, with a risk; or the property could not be found out.
    Warning,
    Bad,
}

/// A property of the machine.
#[derive(Debug, Serialize)]
struct Found {
    name: &'static str,
    verdict: Verdict,
    found: String,
    expected: String,
}

impl Found {
    fn new(name: &'static str, verdict: Verdict, found: impl Into<String>, expected: impl Into<String>) -> Self {
        Self { name, verdict, found: found.into(), expected: expected.into() }
    }
}

/// Checks this machine, or answers the datagrams of another one that does.
pub fn run(args: &CheckHost) -> Result<(), String> {
    if let Some(address) = args.listen {
        return link::answer(address);
    }
    let peers = args.peer.iter().map(|peer| resolve(peer)).collect::<Result<Vec<_>, _>>()?;
    let dir = existing(&args.data_dir);
    let mut all = vec![fsync(dir), disk(dir), memory(), files(), clock()];
    for (name, address) in peers {
        all.extend(link::check(&name, address));
    }
    let bad = all.iter().filter(|found| found.verdict == Verdict::Bad).count();
    if args.json {
        let value = serde_json::json!({ "schema": "unibus.node.v1.check_host", "good": bad == 0, "checks": all });
        println!("{value}");
    } else {
        for Found { name, verdict, found, expected } in &all {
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

/// The directory, or the nearest one above it that exists: a node's own is made when it is installed.
fn existing(dir: &Path) -> &Path {
    dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."))
}

fn resolve(peer: &str) -> Result<(String, SocketAddr), String> {
    let name = address::host_port(peer).map_err(|why| format!("--peer: {why}"))?;
    let found = name.to_socket_addrs().map_err(|error| format!("--peer {name}: {error}; check DNS or /etc/hosts"))?;
    let first =
        found.into_iter().next().ok_or_else(|| format!("--peer {name}: the name does not resolve to an address"))?;
    Ok((name, first))
}

/// A file that is removed with the value.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        fs::remove_file(&self.0).ok();
    }
}

fn fsync(dir: &Path) -> Found {
    let expected = format!("99 of 100 writes fsynced within {} ms", FSYNC_GOOD.as_millis());
    let mut times = match measure_fsync(dir) {
        Ok(times) => times,
        Err(error) => {
            return Found::new("fsync", Verdict::Bad, format!("{}: {error}", dir.display()), "a writable directory");
        }
    };
    times.sort();
    let p99 = times[(times.len() * 99 / 100).min(times.len() - 1)];
    let verdict = of_time(p99, FSYNC_GOOD, FSYNC_BAD);
    let found = format!("{} ms at the 99th percentile in {}, over {} writes", ms(p99), dir.display(), times.len());
    Found::new("fsync", verdict, found, expected)
}

/// The durations of writes with fsync, at least one.
fn measure_fsync(dir: &Path) -> io::Result<Vec<Duration>> {
    let scratch = Scratch(dir.join(format!(".unibus-check-host.{}", std::process::id())));
    let mut file = OpenOptions::new().write(true).create_new(true).open(&scratch.0)?;
    let (block, begun) = ([0x5a; WRITE_BYTES], Instant::now());
    let mut times = Vec::with_capacity(WRITES);
    while times.is_empty() || times.len() < WRITES && begun.elapsed() < WRITE_TIME {
        let started = Instant::now();
        file.write_all(&block)?;
        file.sync_data()?;
        times.push(started.elapsed());
    }
    Ok(times)
}

fn disk(dir: &Path) -> Found {
    let expected = format!("{} free on a disk of this host", gib(DISK_GOOD));
    let (space, kind) = match (rustix::fs::statvfs(dir), rustix::fs::statfs(dir)) {
        (Ok(space), Ok(kind)) => (space, kind),
        (Err(error), _) | (_, Err(error)) => {
            return Found::new("disk", Verdict::Bad, format!("{}: {error}", dir.display()), expected);
        }
    };
    let free = space.f_bavail * space.f_frsize;
    #[allow(clippy::cast_sign_loss, clippy::unnecessary_cast, reason = "a number of 32 bits, whose type differs")]
    let unfit = UNFIT.iter().find(|(magic, _)| *magic == kind.f_type as u64 & 0xffff_ffff);
    let verdict =
        of_amount(free, DISK_GOOD, DISK_BAD).max(if unfit.is_some() { Verdict::Warning } else { Verdict::Good });
    let on = unfit.map_or(String::new(), |(_, name)| format!(", on {name}"));
    Found::new("disk", verdict, format!("{} free at {}{on}", gib(free), dir.display()), expected)
}

fn memory() -> Found {
    let expected = format!("{} available", gib(MEMORY_GOOD));
    match os::available_memory() {
        Some(free) => {
            Found::new("memory", of_amount(free, MEMORY_GOOD, MEMORY_BAD), format!("{} available", gib(free)), expected)
        }
        None => Found::new("memory", Verdict::Warning, "not known: the kernel does not report it", expected),
    }
}

fn files() -> Found {
    let expected = format!("{FILES} open files");
    let hard = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    let kernel = os::open_files_max().unwrap_or(hard);
    let (verdict, found) = match (hard >= FILES, kernel >= FILES) {
        (true, _) => (Verdict::Good, "allowed here".to_owned()),
        (false, true) => (
            Verdict::Warning,
            format!(
                "this shell allows only {hard} open files; the systemd unit written by `unibus-node plan` raises \
                     the limit"
            ),
        ),
        (false, false) => (Verdict::Bad, format!("{kernel} allowed by the kernel (sysctl fs.nr_open)")),
    };
    Found::new("files", verdict, found, expected)
}

/// Asks systemd, which reads the kernel's own state: that is right whichever program keeps the time.
fn clock() -> Found {
    let expected = "a clock synchronized by a time service such as chrony or systemd-timesyncd";
    let asked = Command::new("timedatectl").args(["show", "--property=NTPSynchronized", "--value"]).output();
    let answer =
        asked.ok().filter(|it| it.status.success()).map(|it| String::from_utf8_lossy(&it.stdout).trim().to_owned());
    let (verdict, found) = match answer.as_deref() {
        Some("yes") => (Verdict::Good, "synchronised"),
        Some("no") => (Verdict::Bad, "not synchronised"),
        _ => (Verdict::Warning, "not known: timedatectl does not answer here"),
    };
    Found::new("clock", verdict, found, expected)
}

/// The verdict on a duration that should be short.
fn of_time(found: Duration, good: Duration, bad: Duration) -> Verdict {
    match found {
        found if found > bad => Verdict::Bad,
        found if found > good => Verdict::Warning,
        _ => Verdict::Good,
    }
}

/// The verdict on an amount that should be large.
fn of_amount(found: u64, good: u64, bad: u64) -> Verdict {
    match found {
        found if found < bad => Verdict::Bad,
        found if found < good => Verdict::Warning,
        _ => Verdict::Good,
    }
}

fn ms(time: Duration) -> String {
    format!("{:.1}", time.as_secs_f64() * 1e3)
}

#[allow(clippy::cast_precision_loss, reason = "one decimal is shown")]
fn gib(bytes: u64) -> String {
    format!("{:.1} GiB", bytes as f64 / GIB as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_belong_to_the_better_verdict() {
        let time = |ms| of_time(Duration::from_millis(ms), FSYNC_GOOD, FSYNC_BAD);
        assert_eq!([time(10), time(11), time(100), time(101)].map(|it| it as u8), [0, 1, 1, 2]);
        let amount = |found| of_amount(found, DISK_GOOD, DISK_BAD);
        assert_eq!([amount(DISK_GOOD), amount(DISK_BAD), amount(DISK_BAD - 1)].map(|it| it as u8), [0, 1, 2]);
    }

    #[test]
    fn the_disk_of_a_directory_that_will_be_made_is_measured_and_left_clean() {
        let dir = tempfile::tempdir().expect("a directory");
        let later = dir.path().join("a/b");
        assert_eq!(existing(&later), dir.path());
        let found = fsync(existing(&later));
        assert!(found.found.contains("writes"), "{found:?}");
        assert_eq!(fs::read_dir(dir.path()).expect("there").count(), 0);
        let missing = fsync(&later);
        assert_eq!(missing.verdict, Verdict::Bad, "{missing:?}");
    }
}
