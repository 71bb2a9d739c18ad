//! Supervises the commands that users give to `unibusctl`. Each command is a [`Process`] whose parent is a
//! [`watchdog`]. The watchdog stops the command with a grace period, and kills it with all its descendants when this
//! process ends.
//!
//! - [`handler`] runs a command for each message, as `consume` and `reply` do. [`environment`] describes the message to
//!   it, and [`relay`] keeps the outputs of parallel commands apart.
//! - [`foreground`] runs the command of `lock` and `kv run`, and [`preflight`] checks that it could be started again.

mod channel;
pub mod environment;
pub mod foreground;
pub mod handler;
pub mod preflight;
pub mod relay;
pub mod watchdog;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use self::channel::{Channel, Streams, WatchdogCommand, WatchdogEvent};
use crate::base::exit::Failure;

/// Environment variables by name, which a command gets in addition to those of this process.
pub type Variables = BTreeMap<String, Vec<u8>>;

/// The reason why a program was not started.
#[derive(Debug)]
pub enum StartError {
    /// The system refuses to execute the program.
    Program(String),
    /// The program's pipes or its watchdog could not be set up.
    Setup(io::Error),
}

impl From<io::Error> for StartError {
    fn from(error: io::Error) -> Self {
        Self::Setup(error)
    }
}

impl StartError {
    /// The error message for the program `name`.
    pub fn describe(&self, name: &str) -> String {
        match self {
            Self::Program(why) => format!("run {name:?}: {why}"),
            Self::Setup(why) => format!("prepare to run {name:?}: {why}"),
        }
    }
}

/// How a supervised command has ended.
#[derive(Clone, Copy, Debug)]
pub enum CommandEnd {
    /// The command has exited, or was killed by a signal.
    Status(ExitStatus),
    /// The command was stopped because its deadline had passed.
    Overdue,
    /// The command was killed because its watchdog had died.
    WatchdogDied,
}

impl CommandEnd {
    /// The exit code as a shell reports it: 128 plus the number of a fatal signal.
    pub fn exit_code(self) -> Result<u8, Failure> {
        match self {
            Self::Status(status) => Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)) as u8),
            Self::Overdue => Err(Failure::local("the command was stopped, because its time was over")),
            Self::WatchdogDied => {
                Err(Failure::local("the command was killed, because its watchdog process was killed"))
            }
        }
    }
}

/// A command with the processes that it has started. Dropping it kills them all.
struct Process {
    watchdog: Child,
    channel: Channel,
    /// The command's process id. `None` if the watchdog died before reporting it.
    pid: Option<Pid>,
    ended: Option<CommandEnd>,
    /// Whether the watchdog has killed processes because a grace period or a deadline had expired.
    was_killed: bool,
}

impl Process {
    /// Starts a watchdog, which starts `command`: a program and its arguments. Cancel safe.
    async fn start(
        mut launcher: Command,
        command: &[String],
        variables: Variables,
        streams: &Streams,
    ) -> Result<Self, StartError> {
        let (name, arguments) = command.split_first().expect("clap requires a command");
        let (mut channel, far_end) = Channel::open(streams)?;
        let mut watchdog = launcher.stdin(far_end).spawn()?;
        // The launcher holds the far end, which would keep the channel open after the watchdog's death.
        drop(launcher);

        channel.send(&WatchdogCommand::Start { name: name.clone(), arguments: arguments.into(), variables }).await?;
        // macOS may discard descriptors that only a socket holds, so `streams` stays open until the answer.
        let pid = match channel.receive().await {
            Some(WatchdogEvent::Started { pid }) => Pid::from_raw(pid),
            Some(WatchdogEvent::NotStarted { reason }) => return Err(StartError::Program(reason)),
            // The program may run already, so the caller must clean up as after any other death of a watchdog.
            None if watchdog.wait().await?.signal().is_some() => None,
            _ => return Err(io::Error::other("its watchdog process has ended early").into()),
        };
        Ok(Self { watchdog, channel, pid, ended: None, was_killed: false })
    }

    /// Sends SIGTERM to all processes of the command. The watchdog kills those that are left after `grace`. A later
    /// call can only shorten that time.
    fn stop(&mut self, grace: Duration) {
        self.channel.send_nowait(&WatchdogCommand::Stop { grace });
    }

    /// Waits for the end of the command. Processes that it has started may still run. Cancel safe.
    async fn wait_for_exit(&mut self) -> CommandEnd {
        if let Some(ended) = self.ended {
            return ended;
        }
        let report = self.channel.receive().await;
        self.was_killed = matches!(report, Some(WatchdogEvent::Killed | WatchdogEvent::Overdue));
        let ended = match report {
            Some(WatchdogEvent::Ended { status }) => CommandEnd::Status(ExitStatus::from_raw(status)),
            Some(WatchdogEvent::Killed) => CommandEnd::Status(ExitStatus::from_raw(Signal::KILL.as_raw())),
            Some(WatchdogEvent::Overdue) => CommandEnd::Overdue,
            _ => {
                if let Some(pid) = self.pid {
                    kill_process(pid, Signal::KILL).ok();
                }
                CommandEnd::WatchdogDied
            }
        };
        *self.ended.insert(ended)
    }

    /// Waits until all of the command's processes and its watchdog have exited. Cancel safe.
    async fn wait_for_all(&mut self) -> CommandEnd {
        let ended = self.wait_for_exit().await;
        while let Some(WatchdogEvent::Killed | WatchdogEvent::Overdue) = self.channel.receive().await {
            self.was_killed = true;
        }
        self.watchdog.wait().await.ok();
        ended
    }
}

/// Builds the command that runs this executable as a watchdog. The user's program inherits the watchdog's environment.
fn watchdog_command() -> io::Result<Command> {
    let mut command = Command::new(crate::base::os::own_executable()?);
    // The readers of this process's outputs must not wait for the watchdog.
    command.arg0(watchdog::NAME).arg(watchdog::ARGUMENT).stdout(Stdio::null()).stderr(Stdio::null());
    Ok(command)
}
