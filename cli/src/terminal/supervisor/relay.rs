//! Keeps the outputs of parallel programs from mixing. A program's standard output is buffered, and printed in one
//! piece when the program ends. Its standard error is passed on at once, in whole lines.

use std::io::{self, Seek, Write};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use tempfile::SpooledTempFile;
use tokio::net::unix::pipe;
use tokio::sync::{OwnedRwLockReadGuard, RwLock, oneshot};
use tokio::task::block_in_place;

use super::handler::{Outputs, output_pipe, read_output};

/// Maximum number of bytes of a program's standard output that are buffered in memory, which equals the largest
/// message. More goes to an unnamed temporary file.
const MEMORY_BYTES_MAX: usize = 1 << 20;
/// A line of standard error that grows beyond this many bytes is passed on in parts, which bounds the memory for output
/// without line ends.
const LINE_BYTES_MAX: usize = 1 << 20;

/// Captures the output of programs that run in parallel, so that it is printed without interleaving. It creates one
/// [`Relay`] per program, and tracks whether any output is still unprinted.
#[derive(Default)]
pub struct Relays {
    /// A lock by which `flush` waits for pending output: each relayed stream holds a read guard until its program's
    /// output is printed.
    unprinted: Arc<RwLock<()>>,
}

/// Collects and prints the standard output and standard error of one program. Dropping the relay prints them in the
/// background, so that the output of a killed program is not lost.
pub struct Relay([RelayedStream; 2]);

struct RelayedStream {
    /// Dropping this sender tells the relay's task that the program has ended.
    running: oneshot::Sender<()>,
    printed: oneshot::Receiver<io::Result<()>>,
}

impl Relays {
    /// Creates a relay that captures one program's output. Returns it with the pipes to use as the program's standard
    /// output and standard error.
    pub async fn open(&self) -> io::Result<(Relay, Outputs)> {
        let (out, stdout) = self.open_stream(OutputBuffer::Stdout(SpooledTempFile::new(MEMORY_BYTES_MAX))).await?;
        let (err, stderr) = self.open_stream(OutputBuffer::StderrLine(Vec::new())).await?;
        Ok((Relay([out, err]), Outputs { stdout: Some(stdout), stderr: Some(stderr) }))
    }

    async fn open_stream(&self, held: OutputBuffer) -> io::Result<(RelayedStream, OwnedFd)> {
        let (pipe, far_end) = output_pipe()?;
        let (running, ended) = oneshot::channel();
        let (report, printed) = oneshot::channel();
        tokio::spawn(relay_stream(pipe, held, ended, report, self.unprinted.clone().read_owned().await));
        Ok((RelayedStream { running, printed }, far_end))
    }

    /// Waits until the outputs of all finished and dropped relays are printed.
    pub async fn flush(&self) {
        drop(self.unprinted.write().await);
    }
}

impl Relay {
    /// Prints what the program has written. Call it when the program has ended.
    pub async fn finish(self) -> io::Result<()> {
        for RelayedStream { running, printed } in self.0 {
            drop(running);
            printed.await.map_err(io::Error::other)??;
        }
        Ok(())
    }
}

/// Captures and prints one output stream of a program until `ended` fires, and sends the result to `report`. It then
/// continues with the output of the program's remaining background processes.
async fn relay_stream(
    mut pipe: pipe::Receiver,
    mut held: OutputBuffer,
    ended: oneshot::Receiver<()>,
    report: oneshot::Sender<io::Result<()>>,
    unprinted: OwnedRwLockReadGuard<()>,
) {
    let printed = copy_output_until(&mut pipe, &mut held, ended).await;
    let has_failed = printed.is_err();
    drop(report.send(printed));
    drop(unprinted);
    if !has_failed {
        drop(copy_output_until(&mut pipe, &mut held, std::future::pending::<()>()).await);
    }
}

/// Copies a program's output from `pipe` into the buffer `held`, and finally prints the buffer. Stops when the pipe is
/// closed or, after reading what the pipe still holds, when `ended` completes.
async fn copy_output_until(pipe: &mut pipe::Receiver, held: &mut OutputBuffer, ended: impl Future) -> io::Result<()> {
    let mut ended = std::pin::pin!(ended);
    let mut piece = Vec::new();
    let mut has_more = true;
    while has_more {
        piece.clear();
        has_more = read_output(pipe, &mut piece, &mut ended).await?;
        block_in_place(|| held.push(&piece))?;
    }
    block_in_place(|| held.print())
}

/// A program's output that is buffered and not yet printed.
enum OutputBuffer {
    /// Everything that the program has written to standard output.
    Stdout(SpooledTempFile),
    /// The incomplete last line of standard error.
    StderrLine(Vec<u8>),
}

impl OutputBuffer {
    fn push(&mut self, piece: &[u8]) -> io::Result<()> {
        match self {
            Self::Stdout(spool) => spool.write_all(piece).map_err(|error| {
                io::Error::other(format!(
                    "hold the command's output in a temporary file: {error}; set TMPDIR to a writable folder with \
                     free space"
                ))
            }),
            Self::StderrLine(line) => {
                line.extend_from_slice(piece);
                let complete = line.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
                let length = if line.len() - complete > LINE_BYTES_MAX { line.len() } else { complete };
                print_to_stderr(line.drain(..length).as_slice());
                Ok(())
            }
        }
    }

    fn print(&mut self) -> io::Result<()> {
        match self {
            Self::Stdout(spool) => {
                if spool.stream_position()? == 0 {
                    return Ok(());
                }
                let mut spool = std::mem::replace(spool, SpooledTempFile::new(MEMORY_BYTES_MAX));
                spool.rewind()?;
                // Both streams may lead to the same file or terminal.
                let mut stdout = io::stdout().lock();
                let _stderr = io::stderr().lock();
                io::copy(&mut spool, &mut stdout)?;
                stdout.flush()
            }
            Self::StderrLine(line) => {
                if !line.is_empty() {
                    line.push(b'\n');
                    print_to_stderr(&std::mem::take(line));
                }
                Ok(())
            }
        }
    }
}

/// Prints lines in one piece. A closed standard error is no failure.
fn print_to_stderr(lines: &[u8]) {
    drop(io::stderr().lock().write_all(lines));
}
