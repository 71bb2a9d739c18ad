//! The queue in which the results of calls wait until the host program takes them.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use super::locked;

/// The queue of encoded call results (frames) that the host program has not read yet, oldest first. Its length is
/// bounded only by each call's flow control and by the number of calls.
pub struct Outbox {
    queue: Mutex<Queue>,
    frames_ready: Condvar,
    /// A socket pair, as (reader, writer), with which the host can poll for frames. It holds one byte while the queue
    /// is not empty.
    signal_sockets: (UnixStream, UnixStream),
    /// Called when the first frame arrives in an empty queue.
    wake: Box<dyn Fn() + Send + Sync>,
}

#[derive(Default)]
struct Queue {
    frames: VecDeque<Vec<u8>>,
    is_closed: bool,
    /// Number of threads that wait on the condition variable. It is counted because a notification is a system call
    /// even if no thread waits.
    waiters: usize,
    /// True once the host has asked for the socket's descriptor. Until then, nothing is written to the socket.
    is_signal_socket_used: bool,
}

/// The result of taking frames from the queue with [`Outbox::take`].
#[derive(Debug, PartialEq, Eq)]
pub enum TakeResult {
    /// The total size in bytes of the frames that were taken; 0 if no frame arrived in time.
    Bytes(usize),
    /// Nothing was taken, because the next frame exceeds the limit. The value is that frame's size in bytes.
    TooLarge(usize),
    /// The engine is stopped.
    Closed,
}

impl Outbox {
    /// Creates an empty queue. `wake` is called on any thread when the queue stops being empty, and must not block.
    pub fn new(wake: impl Fn() + Send + Sync + 'static) -> io::Result<Self> {
        let signal_sockets = UnixStream::pair()?;
        signal_sockets.0.set_nonblocking(true)?;
        Ok(Self { queue: Mutex::default(), frames_ready: Condvar::new(), signal_sockets, wake: Box::new(wake) })
    }

    /// Returns a file descriptor that is readable while the queue has frames.
    pub fn descriptor(&self) -> RawFd {
        let mut queue = locked(&self.queue);
        if !std::mem::replace(&mut queue.is_signal_socket_used, true) && !queue.frames.is_empty() {
            self.write_signal_byte();
        }
        self.signal_sockets.0.as_raw_fd()
    }

    fn write_signal_byte(&self) {
        // The socket is empty, so the byte fits.
        drop((&self.signal_sockets.1).write(&[0]));
    }

    pub(super) fn push(&self, frame: Vec<u8>) {
        let mut queue = locked(&self.queue);
        if queue.is_closed {
            return;
        }
        queue.frames.push_back(frame);
        if queue.frames.len() > 1 {
            return;
        }

        if queue.is_signal_socket_used {
            self.write_signal_byte();
        }
        (self.wake)();
        if queue.waiters > 0 {
            // A woken thread needs the lock at once.
            drop(queue);
            self.frames_ready.notify_all();
        }
    }

    /// Waits up to `wait` for a frame. Then removes as many frames as fit in `bytes_max`, and calls `pass` with each.
    pub fn take(&self, bytes_max: usize, wait: Duration, mut pass: impl FnMut(&[u8])) -> TakeResult {
        let is_idle = |queue: &mut Queue| queue.frames.is_empty() && !queue.is_closed;
        let mut queue = locked(&self.queue);
        queue.waiters += 1;
        let waited = self.frames_ready.wait_timeout_while(queue, wait, is_idle);
        let (mut queue, _) = waited.unwrap_or_else(PoisonError::into_inner);
        queue.waiters -= 1;
        if queue.is_closed {
            return TakeResult::Closed;
        }

        let mut bytes = 0;
        while let Some(frame) = queue.frames.pop_front_if(|frame| bytes + frame.len() <= bytes_max) {
            bytes += frame.len();
            pass(&frame);
        }
        match queue.frames.front() {
            Some(frame) if bytes == 0 => return TakeResult::TooLarge(frame.len()),
            None if bytes > 0 && queue.is_signal_socket_used => drop((&self.signal_sockets.0).read(&mut [0])),
            _ => {}
        }
        TakeResult::Bytes(bytes)
    }

    /// Discards all frames, and wakes every thread that waits in [`take`](Self::take).
    pub(super) fn close(&self) {
        let mut queue = locked(&self.queue);
        queue.frames = VecDeque::new();
        queue.is_closed = true;
        self.frames_ready.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_readable(outbox: &Outbox) -> bool {
        let had_byte = (&outbox.signal_sockets.0).read(&mut [0]).is_ok();
        if had_byte {
            (&outbox.signal_sockets.1).write_all(&[0]).unwrap();
        }
        had_byte
    }

    #[test]
    fn frames_are_taken_whole_and_the_descriptor_is_readable_until_the_last_one() {
        let outbox = Outbox::new(|| {}).unwrap();
        outbox.descriptor();
        let take = |bytes_max| outbox.take(bytes_max, Duration::ZERO, |_| {});
        assert_eq!((take(9), is_readable(&outbox)), (TakeResult::Bytes(0), false));

        outbox.push(vec![1; 4]);
        outbox.push(vec![2; 6]);

        assert_eq!((take(9), is_readable(&outbox)), (TakeResult::Bytes(4), true));
        assert_eq!((take(5), is_readable(&outbox)), (TakeResult::TooLarge(6), true));
        assert_eq!((take(6), is_readable(&outbox)), (TakeResult::Bytes(6), false));
    }

    #[test]
    fn the_socket_is_unused_until_the_host_asks_for_it() {
        let outbox = Outbox::new(|| {}).unwrap();
        outbox.push(vec![1; 4]);
        assert!(!is_readable(&outbox));

        assert_eq!(outbox.descriptor(), outbox.descriptor());

        assert!(is_readable(&outbox));
        assert_eq!((outbox.take(9, Duration::ZERO, |_| {}), is_readable(&outbox)), (TakeResult::Bytes(4), false));
    }

    #[test]
    fn closing_ends_a_wait() {
        let outbox = Outbox::new(|| {}).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| outbox.close());
            assert_eq!(outbox.take(9, Duration::from_secs(600), |_| {}), TakeResult::Closed);
        });
    }
}
