//! Runs a node of `dev` as a child process. The node's standard input is a pipe from this process, so the node exits
//! whenever this process ends, even if it is killed.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::fs::FlockOperation;
use tokio::process::{Child as Process, Command};
use unibus_raft_store::identity::LOCK;

use super::loopback;
use crate::commands::{admin_add, probe};
use crate::env::listen::SOCKET_NAME;
use crate::setup::config::{ENV_PREFIX, NodeFile};

/// Pause before a node that has exited is restarted: long enough to observe that the other nodes keep working.
const RESTART_PAUSE: Duration = Duration::from_secs(5);
/// Time limit for a node's shutdown, during which the node first transfers the leadership of its Raft groups.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const LOG_TAIL_LINES: usize = 5;

/// A node that `dev` runs as a child process.
pub(super) struct Child {
    /// The node's folder, which holds its configuration, log and pid file.
    pub folder: PathBuf,
    /// The node's parsed `node.toml`.
    pub file: NodeFile,
    process: Process,
    restart_at: Option<tokio::time::Instant>,
    /// True if the node was stopped on request, and so is not restarted automatically.
    is_stopped_on_request: bool,
}

impl Child {
    pub fn start(folder: PathBuf, file: NodeFile) -> io::Result<Self> {
        let process = spawn_node_process(&folder, &file)?;
        Ok(Self { folder, file, process, restart_at: None, is_stopped_on_request: false })
    }

    pub fn name(&self) -> &str {
        &self.file.name
    }

    pub fn pid(&self) -> u32 {
        self.running_pid().unwrap_or_default()
    }

    /// The process id, unless the process is known to have ended.
    pub fn running_pid(&self) -> Option<u32> {
        self.process.id()
    }

    pub fn log_path(&self) -> String {
        self.folder.join("log").display().to_string()
    }

    /// Returns a description of the exit status if the process has ended, without waiting.
    pub fn try_exit_status(&mut self) -> Option<String> {
        self.process.try_wait().ok().flatten().map(describe_exit)
    }

    /// Returns the last lines of the node's log file.
    pub fn last_log_lines(&self) -> String {
        let text = fs::read_to_string(self.folder.join("log")).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    /// Returns the path of the node's local socket.
    pub fn socket(&self) -> PathBuf {
        self.folder.join(&self.file.data_dir).join(SOCKET_NAME)
    }

    /// Checks that this node is ready, and has enabled the features that all cluster members support. The node must
    /// also see as ready each member in `of_dev`, the names of the nodes that `unibus-node dev` runs. Returns the names
    /// of the cluster's members, or the reason why a check has failed.
    pub async fn check_readiness(&self, of_dev: &[String]) -> Result<Vec<String>, String> {
        probe::check_readiness(&self.file, &self.folder).await?;
        let nodes = admin_add::status(&self.socket()).await?.nodes;
        let mut expected = nodes.iter().filter(|node| of_dev.contains(&node.name));
        if let Some(node) = expected.find(|node| !node.reachable || !node.not_ready.is_empty()) {
            return Err(format!("the cluster does not yet report {} as ready", node.name));
        }
        Ok(nodes.into_iter().map(|node| node.name).collect())
    }

    /// Kills the process if it still runs, and waits for its end. The node stays down until [`Self::restart`].
    pub async fn kill(&mut self) {
        self.is_stopped_on_request = true;
        self.process.kill().await.ok();
        fs::remove_file(self.folder.join("pid")).ok();
    }

    /// Starts a new process in place of one that has ended.
    pub fn restart(&mut self) -> io::Result<()> {
        self.process = spawn_node_process(&self.folder, &self.file)?;
        self.restart_at = None;
        self.is_stopped_on_request = false;
        Ok(())
    }

    fn restart_if_exited(&mut self) -> io::Result<()> {
        match self.restart_at {
            None => {
                if let Some(ended) = self.process.try_wait()? {
                    let name = self.name();
                    eprintln!(
                        "{name} ended ({}); it starts again in {} s",
                        describe_exit(ended),
                        RESTART_PAUSE.as_secs()
                    );
                    self.restart_at = Some(tokio::time::Instant::now() + RESTART_PAUSE);
                }
            }
            Some(at) if at <= tokio::time::Instant::now() => {
                self.restart()?;
                eprintln!("{} is running again, pid {}", self.name(), self.pid());
            }
            Some(_) => {}
        }
        Ok(())
    }
}

/// Restarts nodes that end; returns only when a restart fails.
pub(super) async fn supervise_nodes(children: &mut [Child]) -> Result<(), String> {
    loop {
        for child in children.iter_mut().filter(|child| !child.is_stopped_on_request) {
            child.restart_if_exited().map_err(|error| format!("start {} again: {error}", child.name()))?;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Shuts the nodes down; kills those that take too long.
pub(super) async fn stop_nodes(mut children: Vec<&mut Child>) {
    for child in &mut children {
        drop(child.process.stdin.take());
    }
    for child in children {
        if tokio::time::timeout(STOP_TIMEOUT, child.process.wait()).await.is_err() {
            eprintln!("{} did not stop within {} s and is killed", child.name(), STOP_TIMEOUT.as_secs());
        }
        child.kill().await;
    }
}

/// Waits until a node left over from an earlier `dev` process has exited. Such a node stops by itself, but holds its
/// ports until then.
pub(super) async fn wait_for_leftover_node(folder: &Path, file: &NodeFile) -> Result<(), String> {
    let Ok(lock) = File::open(folder.join(&file.data_dir).join(LOCK)) else { return Ok(()) };
    let begun = tokio::time::Instant::now();
    while rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
        if begun.elapsed() > STOP_TIMEOUT {
            let pid = fs::read_to_string(folder.join("pid")).unwrap_or_default();
            return Err(format!(
                "{} is still running, although the `dev` command that started it has ended; stop it with: kill {}",
                file.name,
                pid.trim()
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn spawn_node_process(folder: &Path, file: &NodeFile) -> io::Result<Process> {
    let log: File = OpenOptions::new().create(true).append(true).open(folder.join("log"))?;
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("run").arg("--config").arg(folder.join("node.toml")).arg("--exit-with-stdin");
    command.arg("--data-dir").arg(&file.data_dir);
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy().into_owned();
        // A variable for one node's address would set that of all.
        if name.starts_with(ENV_PREFIX) && !name.starts_with("UNIBUS_NODE_LOG") {
            command.env_remove(name);
        }
    }
    loopback::share_machine(&mut command, file.cluster.node.len());
    // A process group of its own: Ctrl-C reaches only this process, which stops the nodes in order.
    command.process_group(0).kill_on_drop(true).stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log);
    let process = command.spawn()?;
    fs::write(folder.join("pid"), format!("{}\n", process.id().unwrap_or_default()))?;
    Ok(process)
}

fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => status.to_string(),
    }
}
