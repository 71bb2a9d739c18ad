//! The queue from a publisher to its task. Waking a task costs more than a message, so the task states the number of
//! messages that it waits for.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use unibus_proto::v1::OutgoingMessage;

use super::publisher::closed;
use crate::Error;
use crate::message::ack::Ack;

/// A command of a [`Publisher`](super::publisher::Publisher).
pub(super) enum Command {
    /// Sends a message.
    Push(Push),
    /// Reports when every earlier message has its answer.
    Flush(oneshot::Sender<Result<(), Error>>),
}

/// A message to send.
pub(super) struct Push {
    pub message: OutgoingMessage,
    pub size: usize,
    /// The caller's trace.
    pub traceparent: Option<Arc<str>>,
    pub done: oneshot::Sender<Result<Ack, Error>>,
    /// Its share of the window's count and bytes, released with its answer.
    pub permits: (OwnedSemaphorePermit, OwnedSemaphorePermit),
}

/// A threshold that is reached by that many messages, or by that many bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FlushThreshold {
    pub messages: usize,
    pub bytes: usize,
}

impl FlushThreshold {
    /// Reached by any message.
    pub const ANY: Self = Self { messages: 1, bytes: 0 };
    /// Never reached by messages.
    pub const NONE: Self = Self { messages: usize::MAX, bytes: usize::MAX };
}

/// The publisher's end of the queue; dropping it tells the task.
pub(super) struct Outbox(Arc<Mutex<Queue>>);

/// The task's end of the queue.
pub(super) struct Inbox(Arc<Mutex<Queue>>);

#[derive(Default)]
struct Queue {
    /// Bounded by the window: each message in it holds a permit.
    commands: VecDeque<Command>,
    messages: usize,
    bytes: usize,
    flushes: usize,
    /// The sleeping task, with the threshold that it waits for.
    asleep: Option<(FlushThreshold, Waker)>,
    /// One of the ends was dropped.
    closed: bool,
}

impl Queue {
    fn is_worth(&self, threshold: FlushThreshold) -> bool {
        let more = self.messages > 0 && (self.messages >= threshold.messages || self.bytes >= threshold.bytes);
        more || self.flushes > 0 || self.closed
    }
}

fn lock(queue: &Mutex<Queue>) -> MutexGuard<'_, Queue> {
    queue.lock()
}

/// Wakes the task if its threshold is reached.
fn wake(mut queue: MutexGuard<'_, Queue>) {
    if queue.asleep.as_ref().is_some_and(|(threshold, _)| queue.is_worth(*threshold)) {
        let asleep = queue.asleep.take();
        drop(queue);
        asleep.into_iter().for_each(|(_, task)| task.wake());
    }
}

/// Creates a queue and returns its two ends.
pub(super) fn inbox() -> (Outbox, Inbox) {
    let queue = Arc::<Mutex<Queue>>::default();
    (Outbox(queue.clone()), Inbox(queue))
}

impl Outbox {
    /// Queues a command, unless the task has ended.
    pub fn send(&self, command: Command) -> Result<(), Error> {
        let mut queue = lock(&self.0);
        if queue.closed {
            return Err(closed());
        }
        match &command {
            Command::Push(push) => {
                queue.messages += 1;
                queue.bytes += push.size;
            }
            Command::Flush(_) => queue.flushes += 1,
        }
        queue.commands.push_back(command);
        wake(queue);
        Ok(())
    }
}

impl fmt::Debug for Outbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Outbox")
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        let mut queue = lock(&self.0);
        queue.closed = true;
        wake(queue);
    }
}

impl Inbox {
    /// The next command, if there is one.
    pub fn try_next(&self) -> Option<Command> {
        let mut queue = lock(&self.0);
        let command = queue.commands.pop_front()?;
        match &command {
            Command::Push(push) => {
                queue.messages -= 1;
                queue.bytes -= push.size;
            }
            Command::Flush(_) => queue.flushes -= 1,
        }
        Some(command)
    }

    /// Waits until `threshold` is reached; a flush always reaches it. Returns false once the publisher is gone and the
    /// queue is empty.
    pub async fn wait(&self, threshold: FlushThreshold) -> bool {
        poll_fn(|task| {
            let mut queue = lock(&self.0);
            if queue.is_worth(threshold) {
                return Poll::Ready(!queue.commands.is_empty());
            }
            queue.asleep = Some((threshold, task.waker().clone()));
            Poll::Pending
        })
        .await
    }

    /// The next command, or `None` once the publisher is gone.
    pub async fn next(&self) -> Option<Command> {
        loop {
            match self.try_next() {
                Some(command) => return Some(command),
                None if self.wait(FlushThreshold::ANY).await => {}
                None => return None,
            }
        }
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        let left = {
            let mut queue = lock(&self.0);
            queue.closed = true;
            std::mem::take(&mut queue.commands)
        };
        // Callers that wait for an answer learn that there is none.
        drop(left);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt;
    use tokio::sync::Semaphore;

    use super::*;

    fn push(size: usize) -> Command {
        let permits = Arc::new(Semaphore::new(2));
        let permit = || Arc::clone(&permits).try_acquire_owned().expect("enough");
        let done = oneshot::channel().0;
        let permits = (permit(), permit());
        Command::Push(Push { message: OutgoingMessage::default(), size, traceparent: None, done, permits })
    }

    #[test]
    fn the_task_sleeps_until_what_waits_is_worth_it() {
        for (threshold, sizes) in [
            (FlushThreshold::ANY, vec![1]),
            (FlushThreshold { messages: 3, bytes: 100 }, vec![1, 1, 1]),
            (FlushThreshold { messages: 3, bytes: 100 }, vec![10, 90]),
        ] {
            let (outbox, inbox) = inbox();
            let mut waiting = Box::pin(inbox.wait(threshold));
            for size in &sizes {
                assert_eq!(waiting.as_mut().now_or_never(), None, "{threshold:?} {sizes:?}");
                assert!(outbox.send(push(*size)).is_ok());
            }
            assert_eq!(waiting.now_or_never(), Some(true), "{threshold:?} {sizes:?}");
            assert_eq!(std::iter::from_fn(|| inbox.try_next()).count(), sizes.len());
        }
    }

    #[test]
    fn a_flush_and_the_end_are_worth_it() {
        let (outbox, inbox) = inbox();
        assert!(outbox.send(push(1)).is_ok());
        assert_eq!(inbox.wait(FlushThreshold::NONE).now_or_never(), None);
        assert!(outbox.send(Command::Flush(oneshot::channel().0)).is_ok());
        assert_eq!(inbox.wait(FlushThreshold::NONE).now_or_never(), Some(true));
        assert!(matches!((inbox.try_next(), inbox.try_next()), (Some(Command::Push(_)), Some(Command::Flush(_)))));
        let waiting = inbox.wait(FlushThreshold::NONE);
        drop(outbox);
        assert_eq!(waiting.now_or_never(), Some(false));
        assert!(inbox.next().now_or_never().is_some_and(|command| command.is_none()));
    }

    #[test]
    fn a_task_that_ended_takes_nothing_and_says_so() {
        let (outbox, inbox) = inbox();
        let (done, answer) = oneshot::channel();
        assert!(outbox.send(Command::Flush(done)).is_ok());
        drop(inbox);
        assert!(answer.now_or_never().is_some_and(|answer| answer.is_err()));
        assert!(outbox.send(push(1)).is_err());
    }
}
