//! The queue of results that wait for the host.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use super::locked;

/// Encoded frames, oldest first. Credit and the host's own calls limit their number.
pub struct Outbox {
    queue: Mutex<Queue>,
    has_news: Condvar,
    /// A socket that holds one byte while there are frames, and its other end.
    signal: (UnixStream, UnixStream),
    /// Called when the first frame arrives in an empty queue.
    wake: Box<dyn Fn() + Send + Sync>,
}

#[derive(Default)]
struct Queue {
    frames: VecDeque<Vec<u8>>,
    is_closed: bool,
}

/// The result of [`Outbox::take`].
#[derive(Debug, PartialEq, Eq)]
pub enum Taken {
    /// Frames of this many bytes in all were passed on. There were none if it is 0.
    Bytes(usize),
    /// The next frame is larger than the limit, and has this many bytes.
    TooLarge(usize),
    /// The engine is stopped.
    Closed,
}

impl Outbox {
    /// Creates an empty queue. `wake` runs on any thread, and must not wait.
    pub fn new(wake: impl Fn() + Send + Sync + 'static) -> io::Result<Self> {
        let signal = UnixStream::pair()?;
        signal.0.set_nonblocking(true)?;
        Ok(Self { queue: Mutex::default(), has_news: Condvar::new(), signal, wake: Box::new(wake) })
    }

    /// A descriptor that is readable while there are frames.
    pub fn descriptor(&self) -> RawFd {
        self.signal.0.as_raw_fd()
    }

    pub(super) fn push(&self, frame: Vec<u8>) {
        let mut queue = locked(&self.queue);
        if queue.is_closed {
            return;
        }
        queue.frames.push_back(frame);
        if queue.frames.len() == 1 {
            // The socket is empty, so the byte fits.
            drop((&self.signal.1).write(&[0]));
            self.has_news.notify_all();
            (self.wake)();
        }
    }

    /// Waits up to `wait` for a frame, and passes on as many as have at most `bytes_max` together.
    pub fn take(&self, bytes_max: usize, wait: Duration, mut pass: impl FnMut(&[u8])) -> Taken {
        let is_idle = |queue: &mut Queue| queue.frames.is_empty() && !queue.is_closed;
        let waited = self.has_news.wait_timeout_while(locked(&self.queue), wait, is_idle);
        let (mut queue, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if queue.is_closed {
            return Taken::Closed;
        }

        let mut bytes = 0;
        while let Some(frame) = queue.frames.pop_front_if(|frame| bytes + frame.len() <= bytes_max) {
            bytes += frame.len();
            pass(&frame);
        }
        match queue.frames.front() {
            Some(frame) if bytes == 0 => return Taken::TooLarge(frame.len()),
            None if bytes > 0 => drop((&self.signal.0).read(&mut [0])),
            _ => {}
        }
        Taken::Bytes(bytes)
    }

    /// Drops all frames, and ends every wait.
    pub(super) fn close(&self) {
        *locked(&self.queue) = Queue { frames: VecDeque::new(), is_closed: true };
        self.has_news.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_readable(outbox: &Outbox) -> bool {
        let had_byte = (&outbox.signal.0).read(&mut [0]).is_ok();
        if had_byte {
            (&outbox.signal.1).write_all(&[0]).unwrap();
        }
        had_byte
    }

    #[test]
    fn frames_are_taken_whole_and_the_descriptor_is_readable_until_the_last_one() {
        let outbox = Outbox::new(|| {}).unwrap();
        let take = |bytes_max| outbox.take(bytes_max, Duration::ZERO, |_| {});
        assert_eq!((take(9), is_readable(&outbox)), (Taken::Bytes(0), false));

        outbox.push(vec![1; 4]);
        outbox.push(vec![2; 6]);

        assert_eq!((take(9), is_readable(&outbox)), (Taken::Bytes(4), true));
        assert_eq!((take(5), is_readable(&outbox)), (Taken::TooLarge(6), true));
        assert_eq!((take(6), is_readable(&outbox)), (Taken::Bytes(6), false));
    }

    #[test]
    fn closing_ends_a_wait() {
        let outbox = Outbox::new(|| {}).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| outbox.close());
            assert_eq!(outbox.take(9, Duration::from_secs(600), |_| {}), Taken::Closed);
        });
    }
}
