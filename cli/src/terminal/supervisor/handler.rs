//! Runs a user's command once for each message, which the command gets on standard input.
#![allow(clippy::disallowed_types, reason = "the CLI is not simulated")]

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use bytes::Bytes;
use rustix::io::ioctl_fionread;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use unibus_client::{Error, FileReader};

use super::channel::{Streams, WatchdogCommand};
use super::environment::Environment;
use super::{CommandEnd, Process, StartError, Variables, watchdog_command};

/// Number of bytes read from a pipe at a time, which is a pipe's usual capacity.
const READ_CHUNK_BYTES: usize = 64 << 10;

/// The data that a handler program receives on standard input.
pub enum Input {
    /// The body of a message.
    Body(Bytes),
    /// The content of the file that a message refers to.
    File(FileReader),
}

impl Input {
    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        match self {
            Self::Body(body) => Ok(Some(std::mem::take(body)).filter(|body| !body.is_empty())),
            Self::File(file) => file.next().await,
        }
    }
}

/// Where a program's standard output and standard error go. With `None`, it shares the stream of this process.
#[derive(Default)]
pub struct Outputs {
    /// The descriptor for the program's standard output, or `None` to inherit that of this process.
    pub stdout: Option<OwnedFd>,
    /// The descriptor for the program's standard error, or `None` to inherit that of this process.
    pub stderr: Option<OwnedFd>,
}

/// Creates a pipe for a program's output. Returns the read end for this process, and the write end for the program.
pub fn output_pipe() -> io::Result<(pipe::Receiver, OwnedFd)> {
    let (reader, writer) = io::pipe()?;
    Ok((pipe::Receiver::from_owned_fd(reader.into())?, writer.into()))
}

/// Appends the next piece of a program's output to `output`, and returns whether more can follow. Once `ended` says
/// that the program has ended, the last piece is what the pipe still holds. The pipe's end is not waited for, because a
/// background process may keep it open. Cancel safe.
pub async fn read_output(pipe: &mut pipe::Receiver, output: &mut Vec<u8>, ended: impl Future) -> io::Result<bool> {
    output.reserve(READ_CHUNK_BYTES);
    tokio::select! {
        biased;
        _ = ended => {}
        read = pipe.read_buf(output) => return Ok(read? > 0),
    }

    let mut rest = vec![0_u8; ioctl_fionread(&*pipe)? as usize];
    let mut filled: usize = 0;
    // These bytes are in the pipe, so no read waits.
    while filled < rest.len() {
        filled += rustix::io::read(&*pipe, &mut rest[filled..])?;
    }
    output.extend_from_slice(&rest);
    Ok(false)
}

/// The external command that `consume` or `reply` runs for each message.
pub struct Handler {
    command: Vec<String>,
    /// Time between SIGTERM and SIGKILL. If it is zero, no SIGTERM is sent.
    grace: Duration,
    /// Announces that the worker is ending. Each finished command that still has background processes listens for this,
    /// and then stops those processes.
    is_ending: watch::Sender<bool>,
}

impl Handler {
    /// The handler for a program and its arguments; `None` if `command` is empty.
    pub fn new(command: &[String], grace: Duration) -> Option<Self> {
        (!command.is_empty()).then(|| Self { command: command.into(), grace, is_ending: watch::Sender::new(false) })
    }

    /// The name of the program.
    pub fn name(&self) -> &str {
        &self.command[0]
    }

    /// Starts the command for one message. Cancel safe.
    pub async fn start(&self, environment: &Environment, outputs: Outputs) -> Result<HandlerRun<'_>, StartError> {
        let (stdin_reader, stdin_writer) = io::pipe()?;
        let streams = Streams {
            stdin: stdin_reader.into(),
            stdin_writer: stdin_writer.try_clone()?.into(),
            stdout: outputs.stdout.map_or_else(|| io::stdout().as_fd().try_clone_to_owned(), Ok)?,
            stderr: outputs.stderr.map_or_else(|| io::stderr().as_fd().try_clone_to_owned(), Ok)?,
        };
        let stdin = pipe::Sender::from_owned_fd(stdin_writer.into())?;

        let mut launcher = watchdog_command()?;
        environment.apply(launcher.as_std_mut());
        let process = Process::start(launcher, &self.command, Variables::new(), &streams).await?;
        Ok(HandlerRun { handler: self, process, stdin })
    }

    /// Stops the processes that finished runs have left in the background.
    pub async fn stop_background(&self) {
        self.is_ending.send_replace(true);
        self.is_ending.closed().await;
    }
}

/// A running handler command for one message. Dropping it kills the command and every process that it has started.
pub struct HandlerRun<'a> {
    handler: &'a Handler,
    process: Process,
    stdin: pipe::Sender,
}

impl HandlerRun<'_> {
    /// Writes `input` to the command's standard input, and returns its exit status. A command that exceeds `time_limit`
    /// is stopped. If `input` cannot be read to its end, the command is killed, so that it does not process truncated
    /// input. The error says why there is no exit status.
    ///
    /// Processes that the command leaves in the background keep running until the handler ends.
    pub async fn finish(self, input: Input, time_limit: Duration) -> Result<ExitStatus, String> {
        let Self { handler, mut process, stdin } = self;
        let grace = handler.grace;
        let ended = tokio::select! {
            ended = write_input_until_exit(&mut process, stdin, input) => ended?,
            () = sleep(time_limit) => {
                stop_gracefully(process, grace).await;
                return Err("the handler timed out".into());
            }
        };
        let CommandEnd::Status(status) = ended else { return Err("its watchdog process was killed".into()) };

        let mut is_ending = handler.is_ending.subscribe();
        tokio::spawn(async move {
            tokio::select! {
                _ = process.wait_for_all() => {}
                _ = is_ending.changed() => stop_gracefully(process, grace).await,
            }
        });
        Ok(status)
    }
}

async fn write_input_until_exit(
    process: &mut Process,
    mut stdin: pipe::Sender,
    mut input: Input,
) -> Result<CommandEnd, String> {
    let feed = async move {
        while let Some(piece) = input.next().await? {
            // A program that does not need its input closes it.
            if stdin.write_all(&piece).await.is_err() {
                break;
            }
        }
        Ok::<_, Error>(())
    };
    tokio::select! {
        ended = process.wait_for_exit() => Ok(ended),
        fed = feed => {
            fed.map_err(|error| format!("its input broke off: {}", error.message))?;
            process.channel.send_nowait(&WatchdogCommand::EndInput);
            Ok(process.wait_for_exit().await)
        }
    }
}

/// Sends SIGTERM to the processes, waits at most `grace`, and then kills them. It does not wait for the kill, because a
/// process of another user cannot be killed.
async fn stop_gracefully(mut process: Process, grace: Duration) {
    if !grace.is_zero() {
        process.stop(grace);
        timeout(grace, process.wait_for_all()).await.ok();
    }
}

/// An exit status in words: `exit 3`, `signal 9`.
pub fn exit_status_text(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => status.to_string(),
    }
}
