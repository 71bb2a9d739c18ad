//! Watches the program that reads standard output through a pipe: whether it still exists, and whether it has read the
//! output.

use std::fs::File;
use std::future::pending;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};
use rustix::io::ioctl_fionread;

/// Time for which this process checks in a busy loop whether its output pipe was read, before it sleeps between checks.
/// A reader that is already waiting empties the pipe within this time.
const BUSY_POLL_DURATION: Duration = Duration::from_micros(200);
/// Longest sleep between two checks whether the pipe is empty. The sleep grows with the time already waited.
const DRAIN_POLL_PAUSE_MAX: Duration = Duration::from_millis(50);
/// Interval between checks whether a pipe's reader has exited. It is short because a user may be waiting for the
/// command to end.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Watches the reading end of a pipe to which this process writes.
pub struct Reader {
    pipe: OwnedFd,
    /// The pipe's capacity: the number of bytes that can be written to the empty pipe without blocking.
    capacity: usize,
}

impl Reader {
    /// Starts watching the reader of standard output. Returns `None` if standard output is not a pipe, already has no
    /// reader, or cannot be watched on this system.
    pub fn of_stdout() -> Option<Self> {
        Self::of(io::stdout().as_fd().try_clone_to_owned().ok()?)
    }

    fn of(pipe: OwnedFd) -> Option<Self> {
        let kind = FileType::from_raw_mode(fstat(&pipe).ok()?.st_mode);
        if kind != FileType::Fifo || has_no_reader(&pipe) {
            return None;
        }
        let capacity = crate::base::os::pipe_capacity(&pipe)?;
        Some(Self { pipe, capacity })
    }

    /// Returns whether the reader has closed the pipe.
    pub fn is_gone(&self) -> bool {
        has_no_reader(&self.pipe)
    }

    /// Completes when the reader has closed the pipe. Cancel safe.
    pub async fn wait_until_closed(&self) {
        while !self.is_gone() {
            tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
        }
    }

    /// Writes `bytes` to the pipe, and waits until the reader has read them. Returns false if the reader closes the
    /// pipe first. Not cancel safe.
    pub async fn write_and_wait(&self, output: &mut File, bytes: &[u8]) -> io::Result<bool> {
        // An empty pipe takes a piece without blocking.
        for piece in bytes.chunks(self.capacity) {
            match output.write_all(piece) {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(false),
                written => written?,
            }
            if !self.wait_until_drained().await? {
                return Ok(false);
            }
        }
        Ok(!bytes.is_empty() || !self.is_gone())
    }

    /// Waits until the pipe is empty. Returns false if the reader closes it first.
    async fn wait_until_drained(&self) -> io::Result<bool> {
        let begun = Instant::now();
        loop {
            // Check this first, so that bytes that the reader read just before it exited count as read.
            let is_gone = self.is_gone();
            if ioctl_fionread(&self.pipe)? == 0 {
                return Ok(true);
            }
            if is_gone {
                return Ok(false);
            }
            let waited = begun.elapsed();
            if waited < BUSY_POLL_DURATION {
                std::thread::yield_now();
            } else {
                tokio::time::sleep((waited / 8).min(DRAIN_POLL_PAUSE_MAX)).await;
            }
        }
    }
}

/// Completes when `reader` has closed its pipe. Never completes if `reader` is `None`.
pub async fn wait_until_closed(reader: Option<&Reader>) {
    match reader {
        Some(reader) => reader.wait_until_closed().await,
        None => pending().await,
    }
}

fn has_no_reader(pipe: &OwnedFd) -> bool {
    let mut polled = [PollFd::new(pipe, PollFlags::empty())];
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut polled, Some(&at_once)).is_ok() && polled[0].revents().intersects(PollFlags::ERR | PollFlags::HUP)
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn pipe() -> (File, File, Reader) {
        let (reader, writer) = io::pipe().unwrap();
        let output = File::from(OwnedFd::from(writer));
        let watched = Reader::of(output.as_fd().try_clone_to_owned().unwrap()).expect("a pipe");
        (File::from(OwnedFd::from(reader)), output, watched)
    }

    #[tokio::test]
    async fn only_what_was_read_is_taken() {
        let (mut input, mut output, reader) = pipe();
        let reading = std::thread::spawn(move || {
            let mut taken = [0; 5];
            input.read_exact(&mut taken).unwrap();
            // The next piece is written, but never read.
            std::thread::sleep(Duration::from_millis(50));
            taken
        });
        assert!(reader.write_and_wait(&mut output, b"first").await.unwrap());
        assert!(!reader.write_and_wait(&mut output, b"second").await.unwrap());
        assert!(!reader.write_and_wait(&mut output, b"third").await.unwrap());
        assert!(!reader.write_and_wait(&mut output, b"").await.unwrap());
        assert_eq!(&reading.join().unwrap(), b"first");
    }

    #[tokio::test]
    async fn a_message_may_be_larger_than_the_pipe() {
        let (mut input, mut output, reader) = pipe();
        let reading = std::thread::spawn(move || {
            let mut taken = Vec::new();
            input.read_to_end(&mut taken).unwrap();
            taken.len()
        });
        assert!(reader.write_and_wait(&mut output, &vec![7; 1 << 20]).await.unwrap());
        drop((output, reader));
        assert_eq!(reading.join().unwrap(), 1 << 20);
    }

    #[tokio::test]
    async fn notices_that_its_reader_is_gone_while_nothing_is_written() {
        let (input, _output, reader) = pipe();
        let pause = Duration::from_millis(50);
        assert!(tokio::time::timeout(pause, reader.wait_until_closed()).await.is_err(), "the reader still exists");
        let closing = async {
            tokio::time::sleep(pause).await;
            drop(input);
        };
        let both = async { tokio::join!(reader.wait_until_closed(), closing) };
        tokio::time::timeout(Duration::from_secs(20), both).await.expect("noticed");
    }

    #[test]
    fn files_have_no_reader() {
        assert!(Reader::of(OwnedFd::from(tempfile::tempfile().unwrap())).is_none());
    }
}
