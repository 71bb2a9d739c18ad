//! The queue from a publisher to its background task. Waking a task costs more than handling a message, so the task
//! states how many messages it waits for.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use unibus_proto::v1::OutgoingMessage;

use super::publisher::publisher_ended_error;
use crate::Error;
use crate::message::ack::Ack;

/// A command from a [`Publisher`](super::publisher::Publisher) to its background task.
#[expect(clippy::large_enum_variant, reason = "nearly every command is a message")]
pub(super) enum Command {
    /// Sends a message.
    Push(QueuedMessage),
    /// Reports when every earlier message has its answer.
    Flush(oneshot::Sender<Result<(), Error>>),
}

/// A message that waits to be sent or answered, with the channel for its answer.
pub(super) struct QueuedMessage {
    pub message: OutgoingMessage,
    pub size: usize,
    /// The time to live in milliseconds; 0 = no limit.
    pub ttl_ms: u64,
    /// The W3C `traceparent` of the call that published the message.
    pub traceparent: Option<Arc<str>>,
    /// For a message from the sealing stage, the number of lost producers of which that stage knew.
    pub known_losses: Option<u64>,
    /// True if a node may defer the acknowledgement.
    pub defers_ack: bool,
    pub done: oneshot::Sender<Result<Ack, Error>>,
    /// The semaphore permits that count this message against the limits on unanswered messages and bytes. They are
    /// released when it is answered. The last message of a run has those of the whole run.
    pub permits: Option<(OwnedSemaphorePermit, OwnedSemaphorePermit)>,
}

/// A number of queued messages and a number of queued bytes at which a publisher's task acts. Reaching either one is
/// enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FlushThreshold {
    pub messages: usize,
    pub bytes: usize,
}

impl FlushThreshold {
    /// The threshold that a single message reaches.
    pub const ANY: Self = Self { messages: 1, bytes: 0 };
    /// The threshold that no amount of messages reaches.
    pub const NONE: Self = Self { messages: usize::MAX, bytes: usize::MAX };
}

/// The publisher's end of the command queue. Dropping it tells the task that no more commands will come.
pub(super) struct CommandSender(Arc<Mutex<CommandQueue>>);

/// The background task's end of the command queue.
pub(super) struct Inbox(Arc<Mutex<CommandQueue>>);

#[derive(Default)]
struct CommandQueue {
    /// The queued commands. Their number is bounded by the publisher's limit on unanswered messages.
    commands: VecDeque<Command>,
    messages: usize,
    bytes: usize,
    flushes: usize,
    /// The waker of the sleeping task, with the threshold that the task waits for.
    sleeping_task: Option<(FlushThreshold, Waker)>,
    /// True once the `CommandSender` or the `Inbox` was dropped.
    closed: bool,
}

impl CommandQueue {
    fn should_wake(&self, threshold: FlushThreshold) -> bool {
        let more = self.messages > 0 && (self.messages >= threshold.messages || self.bytes >= threshold.bytes);
        more || self.flushes > 0 || self.closed
    }
}

fn lock(queue: &Mutex<CommandQueue>) -> MutexGuard<'_, CommandQueue> {
    queue.lock()
}

/// Wakes the task if its threshold is reached.
fn wake_if_threshold_reached(mut queue: MutexGuard<'_, CommandQueue>) {
    if queue.sleeping_task.as_ref().is_some_and(|(threshold, _)| queue.should_wake(*threshold)) {
        let sleeping_task = queue.sleeping_task.take();
        drop(queue);
        sleeping_task.into_iter().for_each(|(_, task)| task.wake());
    }
}

/// Creates a queue and returns its two ends.
pub(super) fn inbox() -> (CommandSender, Inbox) {
    let queue = Arc::<Mutex<CommandQueue>>::default();
    (CommandSender(queue.clone()), Inbox(queue))
}

impl CommandSender {
    /// Queues a command, unless the task has ended.
    pub fn send(&self, command: Command) -> Result<(), Error> {
        self.send_all([command])
    }

    /// Queues commands so that the task finds all of them at once.
    pub fn send_all(&self, commands: impl IntoIterator<Item = Command>) -> Result<(), Error> {
        let mut queue = lock(&self.0);
        if queue.closed {
            return Err(publisher_ended_error());
        }
        for command in commands {
            match &command {
                Command::Push(push) => {
                    queue.messages += 1;
                    queue.bytes += push.size;
                }
                Command::Flush(_) => queue.flushes += 1,
            }
            queue.commands.push_back(command);
        }
        wake_if_threshold_reached(queue);
        Ok(())
    }
}

impl fmt::Debug for CommandSender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CommandSender")
    }
}

impl Drop for CommandSender {
    fn drop(&mut self) {
        let mut queue = lock(&self.0);
        queue.closed = true;
        wake_if_threshold_reached(queue);
    }
}

impl Inbox {
    /// Takes the next command without waiting.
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

    /// Waits until the queued messages reach `threshold`, or a flush command is queued. Returns false once the
    /// publisher is dropped and the queue is empty.
    pub async fn wait(&self, threshold: FlushThreshold) -> bool {
        poll_fn(|task| {
            let mut queue = lock(&self.0);
            if queue.should_wake(threshold) {
                return Poll::Ready(!queue.commands.is_empty());
            }
            queue.sleeping_task = Some((threshold, task.waker().clone()));
            Poll::Pending
        })
        .await
    }

    /// Waits for the next command. Returns `None` once the publisher is dropped and the queue is empty.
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
        // Dropping the commands closes their answer channels, which wakes the callers that wait.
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
        let permits = Some((permit(), permit()));
        Command::Push(QueuedMessage {
            message: OutgoingMessage::default(),
            size,
            ttl_ms: 0,
            traceparent: None,
            known_losses: None,
            defers_ack: false,
            done,
            permits,
        })
    }

    #[test]
    fn the_task_sleeps_until_what_waits_is_worth_it() {
        for (threshold, sizes) in [
            (FlushThreshold::ANY, vec![1]),
            (FlushThreshold { messages: 3, bytes: 100 }, vec![1, 1, 1]),
            (FlushThreshold { messages: 3, bytes: 100 }, vec![10, 90]),
        ] {
            let (sender, inbox) = inbox();
            let mut waiting = Box::pin(inbox.wait(threshold));
            for size in &sizes {
                assert_eq!(waiting.as_mut().now_or_never(), None, "{threshold:?} {sizes:?}");
                assert!(sender.send(push(*size)).is_ok());
            }
            assert_eq!(waiting.now_or_never(), Some(true), "{threshold:?} {sizes:?}");
            assert_eq!(std::iter::from_fn(|| inbox.try_next()).count(), sizes.len());
        }
    }

    #[test]
    fn a_flush_and_the_end_are_worth_it() {
        let (sender, inbox) = inbox();
        assert!(sender.send(push(1)).is_ok());
        assert_eq!(inbox.wait(FlushThreshold::NONE).now_or_never(), None);
        assert!(sender.send(Command::Flush(oneshot::channel().0)).is_ok());
        assert_eq!(inbox.wait(FlushThreshold::NONE).now_or_never(), Some(true));
        assert!(matches!((inbox.try_next(), inbox.try_next()), (Some(Command::Push(_)), Some(Command::Flush(_)))));
        let waiting = inbox.wait(FlushThreshold::NONE);
        drop(sender);
        assert_eq!(waiting.now_or_never(), Some(false));
        assert!(inbox.next().now_or_never().is_some_and(|command| command.is_none()));
    }

    #[test]
    fn a_task_that_ended_takes_nothing_and_says_so() {
        let (sender, inbox) = inbox();
        let (done, answer) = oneshot::channel();
        assert!(sender.send(Command::Flush(done)).is_ok());
        drop(inbox);
        assert!(answer.now_or_never().is_some_and(|answer| answer.is_err()));
        assert!(sender.send(push(1)).is_err());
    }
}
