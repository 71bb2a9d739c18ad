//! The process of a node: started, watched, paused, killed.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use unibus_broker::commands::dev::loopback;

use super::clock::FakeClock;
use super::memory::MemoryGroup;
use super::turns::Halt;

const POLL_EVERY: Duration = Duration::from_millis(10);
const STOP_PATIENCE: Duration = Duration::from_secs(10);

/// Settings for the start of a node.
#[derive(Clone, Debug)]
pub struct Program {
    /// Path of `unibus-node`.
    pub binary: PathBuf,
    /// Folder that `plan` made for the node.
    pub folder: PathBuf,
    /// host:port of its admin listener.
    pub admin: String,
    /// Clock from which it reads the time, unless it is the real one.
    pub clock: Option<FakeClock>,
    /// Control group that limits its memory, if there is one.
    pub memory: Option<Arc<MemoryGroup>>,
    /// Number of nodes that share this machine.
    pub nodes: u64,
}

/// A node's process, running or not.
pub struct NodeProcess {
    program: Program,
    child: Option<Child>,
    began: Instant,
    life: u64,
    /// Offset up to which the log was read.
    log_seen: u64,
}

impl NodeProcess {
    /// A node that does not run yet.
    pub fn new(program: Program) -> Self {
        Self { program, child: None, began: Instant::now(), life: 0, log_seen: 0 }
    }

    /// Number of the node's life, from 1.
    pub fn life(&self) -> u64 {
        self.life
    }

    /// Path of its log.
    pub fn log_path(&self) -> PathBuf {
        self.program.folder.join("log")
    }

    /// Starts the process.
    pub fn start(&mut self) -> Result<(), String> {
        let failed = |error: io::Error| format!("start {}: {error}", self.program.folder.display());
        let log: File = OpenOptions::new().create(true).append(true).open(self.log_path()).map_err(failed)?;
        let mut command = Command::new(&self.program.binary);
        command.arg("run").arg("--config").arg(self.program.folder.join("node.toml")).arg("--exit-with-stdin");
        // A process group of its own: Ctrl-C reaches the harness only, which ends the nodes.
        command.process_group(0).kill_on_drop(true).stdin(Stdio::piped()).env_remove("RUST_LOG");
        command.stdout(log.try_clone().map_err(failed)?).stderr(log);
        loopback::share_machine(&mut command, self.program.nodes as usize);
        self.program.clock.iter().for_each(|clock| clock.give_to(&mut command));
        self.began = Instant::now();
        let child = self.child.insert(command.spawn().map_err(failed)?);
        if let (Some(memory), Some(id)) = (&self.program.memory, child.id()) {
            memory.take(id)?;
        }
        self.life += 1;
        Ok(())
    }

    /// Waits until the node reports that it is ready, and returns the time of that. The node may be killed meanwhile.
    pub fn wait_ready(&self, patience: Duration) -> impl Future<Output = Result<Instant, String>> + use<> {
        let (admin, began) = (self.program.admin.clone(), self.began);
        async move {
            loop {
                let Err(why) = loopback::ready(&admin).await else { return Ok(Instant::now()) };
                if began.elapsed() > patience {
                    let waited = began.elapsed().as_secs_f64();
                    return Err(format!("not ready {waited:.1} s after its start: {}", why.trim()));
                }
                tokio::time::sleep(POLL_EVERY).await;
            }
        }
    }

    /// Reasons on `/readyz`, while the node is not ready.
    pub async fn not_ready(&self) -> Option<String> {
        loopback::ready(&self.program.admin).await.err()
    }

    /// Exit status, if the process ended without a request.
    pub fn ended_by_itself(&mut self) -> Option<String> {
        let status = self.child.as_mut()?.try_wait().ok().flatten()?;
        Some(match (status.code(), status.signal()) {
            (Some(code), _) => format!("exit code {code}"),
            (None, signal) => format!("signal {}", signal.unwrap_or_default()),
        })
    }

    /// Kills the process (`kill -9`), and waits until it is gone.
    pub async fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().await.ok();
        }
    }

    /// Pauses the process (SIGSTOP).
    pub fn pause(&self) {
        self.breath().iter().for_each(Halt::halt);
    }

    /// Resumes the process (SIGCONT).
    pub fn resume(&self) {
        self.breath().iter().for_each(Halt::go_on);
    }

    /// Lets the node shut down in order. If it takes too long, it is killed, which is an error.
    pub async fn stop(&mut self) -> Result<(), String> {
        let Some(mut child) = self.child.take() else { return Ok(()) };
        drop(child.stdin.take());
        if tokio::time::timeout(STOP_PATIENCE, child.wait()).await.is_ok() {
            return Ok(());
        }
        child.kill().await.ok();
        Err(format!("{}: it did not stop within {STOP_PATIENCE:?} and was killed", self.program.folder.display()))
    }

    /// A handle that pauses and resumes the process, while it runs.
    pub fn breath(&self) -> Option<Breath> {
        self.id().and_then(|id| Pid::from_raw(id.cast_signed())).map(Breath)
    }

    /// Sets the error of the node's wall clock, in seconds.
    pub fn set_clock(&self, wrong_by: i64) -> Result<(), String> {
        self.program.clock.as_ref().map_or(Ok(()), |clock| clock.set(wrong_by))
    }

    /// Limits the node to `percent` of the memory that it uses now. `None` removes the limit.
    pub fn limit_memory(&self, percent: Option<u64>) -> Result<(), String> {
        let bytes = percent.map(|percent| self.resident_bytes() * percent / 100);
        self.program.memory.as_ref().map_or(Ok(()), |memory| memory.limit(bytes))
    }

    /// Sets the binary for its next start.
    pub fn set_binary(&mut self, binary: PathBuf) {
        self.program.binary = binary;
    }

    /// The id of the process, while it runs.
    pub fn id(&self) -> Option<u32> {
        self.child.as_ref().and_then(Child::id)
    }

    /// Resident memory in bytes, 0 while the process does not run.
    pub fn resident_bytes(&self) -> u64 {
        let id = self.id().unwrap_or_default();
        let status = fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok()).unwrap_or_default() << 10
    }

    /// Lines of its log since the last call.
    pub fn new_log_lines(&mut self) -> Vec<String> {
        let bytes = fs::read(self.log_path()).unwrap_or_default();
        let from = (self.log_seen as usize).min(bytes.len());
        // A line that is still being written is left for the next call.
        let end = bytes[from..].iter().rposition(|byte| *byte == b'\n').map_or(from, |at| from + at + 1);
        self.log_seen = end as u64;
        String::from_utf8_lossy(&bytes[from..end]).lines().map(String::from).collect()
    }
}

/// A process that can be paused and resumed.
pub struct Breath(Pid);

impl Halt for Breath {
    fn halt(&self) {
        // The process may have ended by itself, which `ended_by_itself` reports.
        kill_process(self.0, Signal::STOP).ok();
    }

    fn go_on(&self) {
        kill_process(self.0, Signal::CONT).ok();
    }
}

/// The last `count` lines of a text file.
pub fn last_lines(path: &Path, count: usize) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}
