//! The watchdog: a second process of this executable, which is the parent of one program of the user. When its
//! [`Channel`] closes, it kills the program and all of the program's descendants. That also works after `kill -9`, when
//! `unibusctl` itself can do nothing.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::{CommandExt, parent_id};
use std::process::{Command, ExitCode};
use std::time::Duration;

use futures::FutureExt;
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, kill_process, kill_process_group, setsid, test_kill_process_group, wait,
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until};

use super::channel::{Channel, Streams, WatchdogCommand, WatchdogEvent};
use crate::base::os;
use crate::base::stop::Signals;

/// The process name of a watchdog. It differs from `unibusctl`, so that `killall -9 unibusctl` spares the watchdogs.
pub const NAME: &str = "unibus-watchdog";
/// The only command-line argument of a watchdog, which makes this executable run as one.
pub const ARGUMENT: &str = "--internal-watchdog";
/// Interval at which the watchdog checks whether the program's process group still has processes; no signal reports
/// that. The interval is short enough that the system will not reuse the group's id in between.
const GROUP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs this process as a watchdog, which starts a user's program for `unibusctl` and makes sure that its processes
/// end.
pub fn main() -> ExitCode {
    os::set_process_name(NAME);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.and_then(|runtime| runtime.block_on(supervise_program())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

/// Starts the program, and returns when it and its descendants have ended or were killed.
async fn supervise_program() -> io::Result<()> {
    let parent = parent_id();
    let mut stop_signals = Signals::listen();
    let mut child_signals = signal(SignalKind::child())?;
    let (mut channel, Streams { stdin, stdin_writer, stdout, stderr }) = Channel::accept()?;
    let Some(WatchdogCommand::Start { name, arguments, variables }) = channel.receive().await else { return Ok(()) };

    let mut command = Command::new(name);
    command.args(arguments).stdin(stdin).stdout(stdout).stderr(stderr);
    command.envs(variables.into_iter().map(|(name, value)| (name, OsString::from_vec(value))));
    // Declared before the process tree, so that the input stays open until the processes are killed.
    let mut stdin_writer = Some(stdin_writer);
    let mut tree = match ProcessTree::start(command) {
        Ok(tree) => tree,
        Err(error) => return channel.send(&WatchdogEvent::NotStarted { reason: error.to_string() }).await,
    };
    // From here on, a signal to the process group of `unibusctl` does not reach the watchdog. A group of its own would
    // not do: under a service manager, the program's end would then orphan the group of `unibusctl` anew, and the system
    // sends SIGHUP to such a group if one of its processes is stopped.
    setsid()?;
    channel.send(&WatchdogEvent::Started { pid: tree.program.as_raw_pid() }).await?;

    let mut deadline = None;
    let mut grace_end: Option<Instant> = None;
    loop {
        if let Some(status) = tree.reap() {
            // The program may have signalled just before its end. Yielding lets the runtime notice that.
            tokio::task::yield_now().await;
            if stop_signals.next().now_or_never().is_some() {
                ask_parent_to_stop(parent);
            }
            channel.send(&WatchdogEvent::Ended { status }).await?;
        }
        if tree.has_ended {
            return Ok(());
        }
        tokio::select! {
            order = channel.receive() => match order {
                Some(WatchdogCommand::EndInput) => drop(stdin_writer.take()),
                Some(WatchdogCommand::Signal { number }) => tree.signal(number),
                Some(WatchdogCommand::Stop { grace }) => {
                    if grace_end.is_none() {
                        tree.signal_all(Signal::TERM);
                    }
                    // Unlike an addition, this cannot overflow.
                    let end = sleep(grace).deadline();
                    grace_end = Some(grace_end.map_or(end, |earlier| earlier.min(end)));
                }
                Some(WatchdogCommand::KillAfter { time }) => deadline = Some(Instant::now() + time),
                _ => return Ok(()),
            },
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                drop(tree);
                return channel.send(&WatchdogEvent::Overdue).await;
            }
            () = sleep_until(grace_end.unwrap_or_else(Instant::now)), if grace_end.is_some() => {
                drop(tree);
                return channel.send(&WatchdogEvent::Killed).await;
            }
            _ = child_signals.recv() => {}
            () = sleep(GROUP_CHECK_INTERVAL), if tree.scope == KillScope::Group => {}
            // A program that signals its parent intends the signal for `unibusctl`.
            () = stop_signals.next() => ask_parent_to_stop(parent),
        }
    }
}

/// Sends SIGTERM to the parent, unless it has ended and another process has adopted this one.
fn ask_parent_to_stop(parent: u32) {
    if let Some(pid) = Pid::from_raw(parent.cast_signed()).filter(|_| parent_id() == parent) {
        kill_process(pid, Signal::TERM).ok();
    }
}

/// Which of a program's processes the watchdog can find and signal.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KillScope {
    /// All descendants, even daemons, because the watchdog adopts orphans. The program stays in the process group of
    /// `unibusctl`, so it can use the terminal, and gets Ctrl-C and Ctrl-Z.
    Descendants,
    /// The processes in the program's own process group.
    Group,
    /// Only the program itself. It gets no process group of its own, because it could then not read from the terminal.
    Program,
}

/// A program and the processes that it has started. Dropping this value kills them.
struct ProcessTree {
    program: Pid,
    scope: KillScope,
    /// Whether the program has been reaped. Its process id may then belong to another process.
    is_reaped: bool,
    /// Whether the program and all processes that the watchdog can find have ended.
    has_ended: bool,
}

impl ProcessTree {
    fn start(mut command: Command) -> io::Result<Self> {
        let scope = if os::adopt_orphans() {
            KillScope::Descendants
        } else if File::open("/dev/tty").is_ok() {
            KillScope::Program
        } else {
            command.process_group(0);
            KillScope::Group
        };
        let program = Pid::from_child(&command.spawn()?);
        Ok(Self { program, scope, is_reaped: false, has_ended: false })
    }

    /// Sends a signal to the program, or after its end to all other processes.
    fn signal(&self, number: i32) {
        match Signal::from_named_raw(number) {
            Some(signal) if self.is_reaped => self.signal_all(signal),
            Some(signal) => drop(kill_process(self.program, signal)),
            None => {}
        }
    }

    /// Sends a signal to all of the program's processes that the watchdog can find.
    fn signal_all(&self, signal: Signal) {
        match self.scope {
            KillScope::Descendants => {
                for descendant in os::descendants() {
                    kill_process(descendant, signal).ok();
                }
            }
            KillScope::Group => drop(kill_process_group(self.program, signal)),
            KillScope::Program if self.is_reaped => {}
            KillScope::Program => drop(kill_process(self.program, signal)),
        }
    }

    /// Reaps the children that have ended. Returns the program's raw `wait` status if the program is among them.
    fn reap(&mut self) -> Option<i32> {
        let mut program_status = None;
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.program && !self.is_reaped => {
                    self.is_reaped = true;
                    program_status = Some(status.as_raw());
                }
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) => return program_status,
                Err(_) => {
                    self.has_ended = self.scope != KillScope::Group || test_kill_process_group(self.program).is_err();
                    return program_status;
                }
            }
        }
    }

    /// Kills all descendants of the watchdog, by killing its children repeatedly: it adopts the children of each killed
    /// child. This cannot hit an unrelated process, because a child's id is not reused until the watchdog reaps it.
    fn kill_descendants(&mut self) {
        while !self.has_ended {
            for child in os::children() {
                kill_process(child, Signal::KILL).ok();
            }
            wait(WaitOptions::empty()).ok();
            self.reap();
        }
    }
}

impl Drop for ProcessTree {
    fn drop(&mut self) {
        if !self.is_reaped {
            kill_process(self.program, Signal::KILL).ok();
        }
        match self.scope {
            KillScope::Descendants => self.kill_descendants(),
            KillScope::Group if !self.has_ended => drop(kill_process_group(self.program, Signal::KILL)),
            KillScope::Group | KillScope::Program => {}
        }
    }
}
