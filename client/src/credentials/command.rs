//! Runs a command that prints credentials, such as `pass show unibus/billing`.

// Credentials are loaded before a client exists, so there is no `Platform` to take threads and time from.
#![allow(clippy::disallowed_methods)]

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};
use unibus_host::files::CREDENTIAL_BYTES_MAX;
use unibus_host::input::bounded::read_at_most;
use zeroize::Zeroizing;

/// Interval at which to check whether the command has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Runs a command and returns its standard output, or the reason for its failure.
///
/// The command gets no standard input, which may hold the caller's messages, and shares the caller's standard error.
/// It is killed after `timeout`.
pub(super) fn run_and_capture_output(mut command: Command, timeout: Duration) -> Result<Zeroizing<Vec<u8>>, String> {
    // In a process group of its own, a whole pipeline can be killed, but it cannot prompt on the terminal.
    let has_own_group = File::open("/dev/tty").is_err();
    if has_own_group {
        command.process_group(0);
    }
    let spawned = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
    let mut child = spawned.map_err(|error| format!("the command cannot be started: {error}"))?;

    match wait_for_output(&mut child, timeout) {
        Ok((status, printed)) if status.success() => Ok(printed),
        Ok((status, _)) => Err(format!("the command failed ({status})")),
        Err(why) => {
            if has_own_group {
                kill_process_group(Pid::from_child(&child), Signal::KILL).ok();
            }
            child.kill().ok();
            child.wait().ok();
            Err(why)
        }
    }
}

fn wait_for_output(child: &mut Child, timeout: Duration) -> Result<(ExitStatus, Zeroizing<Vec<u8>>), String> {
    let stdout = child.stdout.take().expect("it is piped");
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || sender.send(read_at_most(stdout, CREDENTIAL_BYTES_MAX).map(Zeroizing::new)).ok());

    let started = Instant::now();
    let mut printed = None;
    while started.elapsed() < timeout {
        if let Ok(read) = receiver.try_recv() {
            printed = Some(read.map_err(|error| format!("the command's output cannot be read: {error}"))?);
        }
        // The command is reaped only after its output has ended, so that its process id stays valid for the kill.
        if let Some(bytes) = &mut printed
            && let Some(status) = child.try_wait().map_err(|error| format!("cannot wait for the command: {error}"))?
        {
            return Ok((status, std::mem::take(bytes)));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(format!("the command did not finish within {timeout:?} and was killed"))
}
