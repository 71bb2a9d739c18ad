//! Tracks the publishes that are still in flight, so that a program can wait for them before it ends.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{Shared, join_all};
use parking_lot::Mutex;
use tokio::sync::{RwLock, RwLockReadGuard};
use unibus_proto::id::ProducerId;

use crate::message::ack::AckFuture;
use crate::{Ack, Error};

/// Number of tracked acknowledgement futures below which the completed ones are not yet removed.
const PRUNE_THRESHOLD_MIN: usize = 64;

/// Tracks the publishes of a client that may be unanswered, so that `Unibus::close` can wait for them.
#[derive(Default)]
pub(crate) struct PendingPublishes {
    /// Each running publish call holds a read lock, so taking the write lock waits for all of them.
    calls: RwLock<()>,
    /// Serializes the calls of `close`, so that none misses a failure that another one is about to record.
    closing: tokio::sync::Mutex<()>,
    answers: Mutex<LastAnswers>,
}

/// The future of each publisher's last answer. Answers resolve in order, so waiting for the last one waits for all.
#[derive(Default)]
struct LastAnswers {
    by_producer: BTreeMap<ProducerId, Shared<AckFuture>>,
    /// Number of tracked acknowledgement futures at which the completed ones are next removed.
    prune_at: usize,
    /// The first publish error that no caller had awaited. It is kept so that `Unibus::close` can report it.
    unseen_failure: Option<Error>,
    /// The errors of an outbox's messages whose futures the program still holds, oldest first.
    unread_failures: BTreeMap<u64, Error>,
    failure_count: u64,
}

/// The error of a message, which `Unibus::close` reports unless the program [reads](Self::read) it.
pub(super) struct UnreadFailure {
    pending: Arc<PendingPublishes>,
    number: u64,
}

impl UnreadFailure {
    pub fn read(self) -> Error {
        let error = self.pending.answers.lock().unread_failures.remove(&self.number);
        error.expect("only this value removes its error")
    }
}

impl Drop for UnreadFailure {
    fn drop(&mut self) {
        let mut known = self.pending.answers.lock();
        if let Some(error) = known.unread_failures.remove(&self.number) {
            known.unseen_failure.get_or_insert(error);
        }
    }
}

impl PendingPublishes {
    /// Counts a call as running until the guard is dropped. Calls must not be nested.
    pub async fn begin_call(&self) -> RwLockReadGuard<'_, ()> {
        self.calls.read().await
    }

    /// Keeps a handle to the last future in `answers`, so that `Unibus::close` can await it even if the caller drops
    /// it. Returns all the futures for the caller to use.
    pub fn track(&self, producer: ProducerId, mut answers: Vec<AckFuture>) -> Vec<AckFuture> {
        let Some(last) = answers.pop().map(FutureExt::shared) else { return answers };
        let mut known = self.answers.lock();
        if known.by_producer.len() >= known.prune_at.max(PRUNE_THRESHOLD_MIN) {
            known.prune_resolved();
        }
        known.by_producer.insert(producer, last.clone());
        answers.push(last.boxed());
        answers
    }

    /// Records the error of a message whose caller has not seen it yet.
    pub(super) fn note_failure(self: Arc<Self>, error: Error) -> UnreadFailure {
        let mut known = self.answers.lock();
        known.failure_count += 1;
        let number = known.failure_count;
        known.unread_failures.insert(number, error);
        drop(known);
        UnreadFailure { pending: self, number }
    }

    /// Waits for the running calls and then for all answers. Fails with the first error that no caller has seen.
    pub async fn settle(&self) -> Result<(), Error> {
        let _turn = self.closing.lock().await;
        drop(self.calls.write().await);
        let unseen: Vec<_> = {
            let known = self.answers.lock();
            known.by_producer.values().filter(|answer| answer.peek().is_none()).cloned().collect()
        };
        let record = |answer: Result<Ack, Error>| {
            if let Err(error) = answer {
                self.answers.lock().unseen_failure.get_or_insert(error);
            }
        };
        join_all(unseen.into_iter().map(|answer| answer.map(record))).await;
        let known = self.answers.lock();
        known.unseen_failure.as_ref().or(known.unread_failures.values().next()).cloned().map_or(Ok(()), Err)
    }
}

impl LastAnswers {
    fn prune_resolved(&mut self) {
        self.by_producer.retain(|_, answer| {
            if answer.peek().is_some() {
                return false;
            }
            let Some(resolved) = answer.clone().now_or_never() else { return true };
            self.unseen_failure = self.unseen_failure.take().or(resolved.err());
            false
        });
        self.prune_at = 2 * self.by_producer.len();
    }
}

#[cfg(test)]
mod tests {
    use futures::future::{pending, ready};

    use super::*;

    fn producer(number: usize) -> ProducerId {
        ProducerId((number as u64).to_be_bytes())
    }

    #[test]
    fn a_dropped_answer_is_waited_for() {
        let publishes = PendingPublishes::default();
        drop(publishes.track(producer(1), vec![pending().boxed()]));
        assert_eq!(publishes.settle().now_or_never(), None);
    }

    #[test]
    fn every_close_reports_a_failure_that_an_earlier_one_has_seen() {
        let publishes = PendingPublishes::default();
        let (answer, answered) = futures::channel::oneshot::channel();
        drop(publishes.track(producer(1), vec![ready(Err(Error::outcome_unknown(1))).boxed()]));
        drop(publishes.track(producer(2), vec![answered.map(|_| Err(Error::outcome_unknown(2))).boxed()]));
        assert_eq!(publishes.settle().now_or_never(), None);

        answer.send(()).expect("the answer is remembered");
        assert_eq!(publishes.settle().now_or_never(), Some(Err(Error::outcome_unknown(1))));
        assert_eq!(publishes.settle().now_or_never(), Some(Err(Error::outcome_unknown(1))));
    }

    #[test]
    fn close_reports_the_failure_of_a_queued_message_until_the_program_reads_it() {
        let publishes = Arc::new(PendingPublishes::default());
        let failure = publishes.clone().note_failure(Error::outcome_unknown(1));
        assert_eq!(publishes.settle().now_or_never(), Some(Err(Error::outcome_unknown(1))));

        assert_eq!(failure.read(), Error::outcome_unknown(1));
        assert_eq!(publishes.settle().now_or_never(), Some(Ok(())));

        drop(publishes.clone().note_failure(Error::outcome_unknown(2)));
        assert_eq!(publishes.settle().now_or_never(), Some(Err(Error::outcome_unknown(2))));
    }

    #[test]
    fn short_lived_publishers_are_forgotten_but_an_unseen_failure_is_not() {
        let publishes = PendingPublishes::default();
        for number in 0..1_000 {
            drop(publishes.track(producer(number), vec![ready(Err(Error::outcome_unknown(number))).boxed()]));
        }
        assert!(publishes.answers.lock().by_producer.len() <= PRUNE_THRESHOLD_MIN);
        assert_eq!(publishes.settle().now_or_never(), Some(Err(Error::outcome_unknown(0))));
    }
}
