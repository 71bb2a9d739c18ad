//! Holds back the acceptances of ephemeral messages for which nobody waits, so that many of them share one packet.
//!
//! The answers of a stream keep their order: any answer that cannot wait takes the deferred ones with it.

use std::collections::VecDeque;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use futures::stream::{BoxStream, Stream};
use futures::{FutureExt, StreamExt};
use tonic::Status;
use unibus_proto::request::DEFERRAL_MAX;
use unibus_proto::v1::PublishResponse;
use unibus_proto::v1::publish_outcome::Outcome;
use unibus_raft_store::env::{Env, sleep};

/// Number of accepted messages at which their answers are sent without further delay. It is far below a publisher's
/// limit on unanswered messages, which therefore never holds the publisher up.
const DEFERRED_MESSAGES_MAX: u32 = 64;

/// The response to a request of a publish stream.
pub(super) struct Answer {
    pub response: PublishResponse,
    /// True if the request has set `defer_acceptance`.
    pub may_defer: bool,
}

impl Answer {
    /// Returns the number of accepted messages if the answer may wait, and otherwise `None`.
    fn deferrable_messages(&self) -> Option<u32> {
        let PublishResponse { failure, outcomes, .. } = &self.response;
        let is_accepted = failure.is_none()
            && !outcomes.is_empty()
            && outcomes.iter().all(|outcome| matches!(outcome.outcome, Some(Outcome::Accepted(_))));
        (self.may_defer && is_accepted).then(|| outcomes.iter().map(|outcome| outcome.count).sum())
    }
}

/// The responses of a publish stream, with the acceptances deferred where their requests allow it.
pub(super) struct DeferringStream<E: Env> {
    answers: BoxStream<'static, Result<Answer, Status>>,
    has_ended: bool,
    queue: VecDeque<Result<PublishResponse, Status>>,
    /// True while the whole queue is to be sent.
    is_due: bool,
    deferred_messages: u32,
    /// Completes when the oldest deferred answer has waited for [`DEFERRAL_MAX`].
    timer: Option<BoxFuture<'static, ()>>,
    env: PhantomData<fn() -> E>,
}

impl<E: Env> DeferringStream<E> {
    pub fn new(answers: BoxStream<'static, Result<Answer, Status>>) -> Self {
        Self {
            answers,
            has_ended: false,
            queue: VecDeque::new(),
            is_due: false,
            deferred_messages: 0,
            timer: None,
            env: PhantomData,
        }
    }

    fn push(&mut self, answer: Result<Answer, Status>) {
        let deferrable = answer.as_ref().ok().and_then(Answer::deferrable_messages);
        self.queue.push_back(answer.map(|answer| answer.response));
        match deferrable {
            Some(count) if self.deferred_messages + count < DEFERRED_MESSAGES_MAX => {
                self.deferred_messages += count;
                self.timer.get_or_insert_with(|| sleep::<E>(DEFERRAL_MAX).boxed());
            }
            _ => self.release(),
        }
    }

    fn release(&mut self) {
        self.is_due = true;
        self.deferred_messages = 0;
        self.timer = None;
    }
}

impl<E: Env> Stream for DeferringStream<E> {
    type Item = Result<PublishResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if this.is_due
                && let Some(response) = this.queue.pop_front()
            {
                return Poll::Ready(Some(response));
            }
            this.is_due = false;
            if this.has_ended {
                return Poll::Ready(None);
            }

            match this.answers.poll_next_unpin(cx) {
                Poll::Ready(Some(answer)) => this.push(answer),
                Poll::Ready(None) => {
                    this.has_ended = true;
                    this.release();
                }
                Poll::Pending => {
                    let Some(timer) = &mut this.timer else { return Poll::Pending };
                    ready!(timer.poll_unpin(cx));
                    this.release();
                }
            }
        }
    }
}
