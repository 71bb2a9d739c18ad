//! Runs a command that prints credentials, such as `pass show unibus/billing`.

// Credentials are loaded before a client exists, so there is no `Platform` to take threads and time from.
#![allow(clippy::disallowed_methods)]

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};
use zeroize::Zeroizing;

/// Maximum size in bytes of a credential bundle or of one of its parts. The limit stops a source that never ends.
const CREDENTIAL_BYTES_MAX: u64 = 16 << 20;
/// Initial capacity of the buffer for a secret. A usual bundle fits, so the buffer is not reallocated and leaves no
/// copy behind.
const SECRET_BUFFER_BYTES: usize = 64 << 10;
/// Interval at which to check whether the command has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Reads a file or a pipe to its end.
pub(super) fn read_all(from: impl Read) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(SECRET_BUFFER_BYTES));
    if from.take(CREDENTIAL_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > CREDENTIAL_BYTES_MAX {
        return Err(io::Error::other(format!("the content exceeds the {} MiB limit", CREDENTIAL_BYTES_MAX >> 20)));
    }
    Ok(bytes)
}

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
    std::thread::spawn(move || sender.send(read_all(stdout)).ok());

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
