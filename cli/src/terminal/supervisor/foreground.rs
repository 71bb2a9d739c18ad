//! Runs a user's command in the foreground: it shares the standard streams of `unibusctl`, receives its signals, and
//! decides its exit code. Like every supervised program, it is the child of a [`watchdog`](super::watchdog).

use std::fs::File;
use std::future::poll_fn;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt;
use rustix::process::{Pid, Signal, WaitOptions, getpgrp, kill_process, waitpid};
use tokio::signal::unix::{self, SignalKind};

use super::channel::{Streams, WatchdogCommand};
use super::{CommandEnd, Process, Variables, watchdog_command};
use crate::base::exit::{Failure, Result};
use crate::base::os;
use crate::base::output::Output;
use crate::base::time::format_duration;
use crate::base::warning::WarningCode;

/// The signals that ask a command to end, with their names. They are passed on to the command.
const STOP_SIGNALS: [(Signal, &str); 3] =
    [(Signal::TERM, "SIGTERM"), (Signal::INT, "SIGINT"), (Signal::QUIT, "SIGQUIT")];
/// The signals that tell a service to reload or to reopen its logs. They are passed on too.
const RELOAD_SIGNALS: [Signal; 3] = [Signal::HUP, Signal::USR1, Signal::USR2];

/// Listens for the signals that are forwarded to the user's command.
pub struct ForwardedSignals {
    handlers: Vec<(Signal, unix::Signal)>,
    is_stop_requested: bool,
    has_hangup: bool,
}

impl ForwardedSignals {
    /// Installs the handlers. A signal that this process was started to ignore, as by `nohup`, stays ignored.
    pub fn listen() -> Self {
        let signals = STOP_SIGNALS.into_iter().map(|(signal, _)| signal).chain(RELOAD_SIGNALS);
        Self { handlers: install_handlers(signals), is_stop_requested: false, has_hangup: false }
    }

    /// Keeps reload signals from ending this process before it listens. A command that starts later needs no reload.
    pub fn ignore_reloads() {
        // A handler stays installed after its listener is dropped.
        drop(install_handlers(RELOAD_SIGNALS));
    }

    /// Waits for the next signal that asks this process to end, and returns its name. SIGHUP does so only if the
    /// terminal has closed. Other reload signals are discarded, so call this only while no command runs. Cancel safe.
    pub async fn next_stop(&mut self) -> &'static str {
        let had_terminal = io::stderr().is_terminal();
        loop {
            let signal = self.next().await;
            if let Some(name) = stop_signal_name(signal) {
                return name;
            }
            if signal == Signal::HUP && had_terminal && !io::stderr().is_terminal() {
                return "SIGHUP";
            }
        }
    }

    /// Returns the next signal. Cancel safe.
    async fn next(&mut self) -> Signal {
        let signal = poll_fn(|context| {
            let mut handlers = self.handlers.iter_mut();
            let arrived =
                handlers.find_map(|(signal, handler)| handler.poll_recv(context).is_ready().then_some(*signal));
            arrived.map_or(Poll::Pending, Poll::Ready)
        })
        .await;
        self.is_stop_requested |= stop_signal_name(signal).is_some();
        self.has_hangup |= signal == Signal::HUP;
        signal
    }

    /// Consumes the signals that arrived while no command was running. A request to stop or a SIGHUP among them is
    /// recorded.
    pub fn drain(&mut self) {
        while self.next().now_or_never().is_some() {}
    }

    /// Returns whether a SIGHUP was received since the last call.
    pub fn take_hangup(&mut self) -> bool {
        std::mem::take(&mut self.has_hangup)
    }

    /// Returns whether SIGTERM, SIGINT or SIGQUIT has been received, which ask the command to end.
    pub fn is_stop_requested(&self) -> bool {
        self.is_stop_requested
    }
}

fn install_handlers(signals: impl IntoIterator<Item = Signal>) -> Vec<(Signal, unix::Signal)> {
    let wanted = signals.into_iter().filter(|signal| !os::ignores_signal(signal.as_raw()));
    wanted.filter_map(|it| Some((it, unix::signal(SignalKind::from_raw(it.as_raw())).ok()?))).collect()
}

fn stop_signal_name(signal: Signal) -> Option<&'static str> {
    STOP_SIGNALS.into_iter().find(|(stop, _)| *stop == signal).map(|(_, name)| name)
}

/// A running command. Dropping it kills the command and everything that the command has started.
pub struct ForegroundCommand {
    process: Process,
    /// Time between SIGTERM and SIGKILL for the processes that the command leaves behind.
    grace: Duration,
    /// The child processes that existed before the command started, and that must survive when the command's orphans
    /// are killed. `None` if this process cannot adopt orphans.
    earlier_children: Option<Vec<Pid>>,
}

impl ForegroundCommand {
    /// Starts `command`, a program and its arguments, under a watchdog process. The program gets `variables` in
    /// addition to the environment of this process.
    pub async fn start(command: &[String], variables: &Variables, grace: Duration) -> Result<Self> {
        let earlier_children = os::adopt_orphans().then(os::children);
        let started = async {
            Process::start(watchdog_command()?, command, variables.clone(), &duplicate_standard_streams()?).await
        };
        let process = started.await.map_err(|error| Failure::local(error.describe(&command[0])))?;
        Ok(Self { process, grace, earlier_children })
    }

    /// Waits for the command to exit, and then stops its remaining background processes. Signals are forwarded until no
    /// process is left. Cancel safe.
    pub async fn wait(&mut self, signals: &mut ForwardedSignals) -> CommandEnd {
        while !self.has_ended() {
            tokio::select! {
                _ = self.process.wait_for_exit() => self.process.stop(self.grace),
                signal = signals.next() => self.forward(signal),
            }
        }
        let ended = loop {
            tokio::select! {
                ended = self.process.wait_for_all() => break ended,
                signal = signals.next() => self.forward(signal),
            }
        };
        self.earlier_children.as_deref().into_iter().for_each(kill_orphans);
        ended
    }

    /// Returns whether the command itself has ended.
    pub fn has_ended(&self) -> bool {
        self.process.ended.is_some()
    }

    /// Returns whether the watchdog has killed processes because a grace period or a deadline had expired.
    pub fn was_killed(&self) -> bool {
        self.process.was_killed
    }

    /// Tells the user if the grace period was too short.
    pub fn warn_if_killed(&self, out: Output) {
        if self.was_killed() {
            out.warn(WarningCode::CommandKilled.with(format!(
                "killed processes of the command that had not ended {} after SIGTERM; --grace sets that time",
                format_duration(self.grace)
            )));
        }
    }

    /// Passes on a signal that this process has received, unless the terminal has sent it to the command as well.
    fn forward(&mut self, signal: Signal) {
        let is_typed = [Signal::INT, Signal::QUIT].contains(&signal) && is_in_terminal_foreground();
        if !is_typed {
            self.signal(signal);
        }
    }

    /// Sends a signal to the command, or after its end to the processes that it has left behind.
    pub fn signal(&mut self, signal: Signal) {
        self.process.channel.send_nowait(&WatchdogCommand::Signal { number: signal.as_raw() });
    }

    /// Tells the watchdog to kill all of the command's processes after `time`, even if this process is suspended. A
    /// later call replaces the deadline.
    pub fn kill_after(&mut self, time: Duration) {
        self.process.channel.send_nowait(&WatchdogCommand::KillAfter { time });
    }

    /// Sends SIGTERM to all processes of the command. The watchdog kills those that are left after `grace`.
    pub fn stop(&mut self, grace: Duration) {
        self.process.stop(grace);
    }
}

/// Kills all child processes except `earlier_children`, and then their descendants. This cleans up the command's
/// processes, which this process adopts if their watchdog is killed.
fn kill_orphans(earlier_children: &[Pid]) {
    while let Some(orphan) = os::children().into_iter().find(|child| !earlier_children.contains(child)) {
        if kill_process(orphan, Signal::KILL).is_err() {
            return;
        }
        waitpid(Some(orphan), WaitOptions::empty()).ok();
    }
}

fn duplicate_standard_streams() -> io::Result<Streams> {
    Ok(Streams {
        stdin: io::stdin().as_fd().try_clone_to_owned()?,
        // This process does not feed the command.
        stdin_writer: File::open("/dev/null")?.into(),
        stdout: io::stdout().as_fd().try_clone_to_owned()?,
        stderr: io::stderr().as_fd().try_clone_to_owned()?,
    })
}

/// Returns whether Ctrl-C on a terminal reaches the process group of this process.
fn is_in_terminal_foreground() -> bool {
    File::open("/dev/tty").is_ok_and(|terminal| rustix::termios::tcgetpgrp(terminal) == Ok(getpgrp()))
}
