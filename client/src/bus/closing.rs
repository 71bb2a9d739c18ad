//! Lets `Unibus::close` end the outboxes and locks of a client, and wait for them.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{Shared, join_all};
use parking_lot::Mutex;

/// The stages of closing a client, in their order: the next holder of a lock must find the messages of this one.
#[derive(Default)]
pub(crate) struct Closing {
    pub outboxes: Stage,
    pub locks: Stage,
}

/// The tasks that one stage of closing ends.
#[derive(Default)]
pub(crate) struct Stage {
    /// The groups that still have participants, oldest first. Only the last one may be open.
    groups: Mutex<Vec<Group>>,
    unfinished: Arc<AtomicUsize>,
}

/// The tasks that have joined between two calls of [`Stage::end`]. A client stays usable after such a call.
struct Group {
    /// Dropping it tells the participants to end. `None` once that has happened.
    open: Option<oneshot::Sender<()>>,
    participants: Weak<Signals>,
    ended: Shared<oneshot::Receiver<()>>,
}

struct Signals {
    /// Says what `closing` says, and is cheap enough to read for each message.
    is_closing: AtomicBool,
    closing: Shared<oneshot::Receiver<()>>,
    /// Is dropped with the last participant of the group.
    _ended: oneshot::Sender<()>,
}

/// A task's part in a stage. Closing waits until it and all its clones are dropped.
#[derive(Clone)]
pub(crate) struct Participant(Arc<Signals>);

/// A message that is lost if the program ends before this value is dropped.
pub(crate) struct Unfinished(Arc<AtomicUsize>);

impl Stage {
    /// Registers a task, which the next call of [`end`](Self::end) tells to end.
    pub fn join(&self) -> Participant {
        let mut groups = self.groups.lock();
        groups.retain(|group| group.participants.strong_count() > 0);
        let open_group = groups.last().filter(|group| group.open.is_some());
        if let Some(signals) = open_group.and_then(|group| group.participants.upgrade()) {
            return Participant(signals);
        }

        let (open, closing) = oneshot::channel();
        let (_ended, ended) = oneshot::channel();
        let signals = Arc::new(Signals { is_closing: AtomicBool::new(false), closing: closing.shared(), _ended });
        groups.push(Group { open: Some(open), participants: Arc::downgrade(&signals), ended: ended.shared() });
        Participant(signals)
    }

    /// Tells all participants to end, and waits until they are dropped. Cancel safe.
    pub async fn end(&self) {
        let mut ended = Vec::new();
        for group in self.groups.lock().iter_mut() {
            if let Some(signals) = group.participants.upgrade() {
                signals.is_closing.store(true, Ordering::Release);
            }
            group.open = None;
            ended.push(group.ended.clone());
        }
        join_all(ended).await;
    }

    /// Counts a message until the result is dropped. A close that times out fails only if any is left.
    pub fn begin_work(&self) -> Unfinished {
        self.unfinished.fetch_add(1, Ordering::Relaxed);
        Unfinished(self.unfinished.clone())
    }

    /// Returns the number of messages that the participants have not finished.
    pub fn unfinished(&self) -> usize {
        self.unfinished.load(Ordering::Relaxed)
    }
}

impl Participant {
    /// Returns whether the task must end.
    pub fn is_closing(&self) -> bool {
        self.0.is_closing.load(Ordering::Acquire)
    }

    /// Returns a future that resolves once the task must end. The future itself does not delay closing.
    pub fn closing(&self) -> impl Future<Output = ()> + Send + Unpin + use<> {
        self.0.closing.clone().map(drop)
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_close_waits_for_the_participants_that_it_finds() {
        let stage = Stage::default();
        let task = stage.join();
        let message = stage.begin_work();
        assert_eq!(task.closing().now_or_never(), None);

        assert_eq!(stage.end().now_or_never(), None);
        assert_eq!(stage.end().now_or_never(), None);
        assert_eq!((task.closing().now_or_never(), stage.unfinished()), (Some(()), 1));

        drop((message, task));
        assert_eq!((stage.end().now_or_never(), stage.unfinished()), (Some(()), 0));
    }

    #[test]
    fn a_task_that_joins_after_a_close_goes_on() {
        let stage = Stage::default();
        let earlier = stage.join();
        let mut close = Box::pin(stage.end());
        assert_eq!(close.as_mut().now_or_never(), None);

        let later = stage.join();
        drop(earlier);

        assert_eq!((close.now_or_never(), later.closing().now_or_never()), (Some(()), None));
    }
}
