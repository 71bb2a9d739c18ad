//! The checking stage: gives messages with ids their [verdict](super::verdict) once the nodes have answered them.
//!
//! Pipelined messages pass through a task, which compares all answered duplicates in one round trip.

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use unibus_proto::limits::{BATCH_MESSAGES_MAX, PRODUCER_WINDOW};

use super::verdict::{RepeatKey, verdict_on_new_id};
use crate::message::ack::AckFuture;
use crate::{Ack, Comparison, Error, Message, MessageId, Platform, Receipt, RoomPublisher};

/// Maximum number of messages that wait for their verdict. It is what the earlier stages hold, so that only slow
/// comparisons make a caller wait.
const UNCHECKED_MAX: usize = 2 * PRODUCER_WINDOW as usize;

/// A future that resolves to the acknowledgement of a message and its verdict.
pub type CheckedFuture = BoxFuture<'static, Result<(Ack, Option<Comparison>), Error>>;

/// A message that was sent, and has no verdict yet.
pub(super) struct Unchecked {
    id: MessageId,
    message: Message,
    answer: AckFuture,
    done: oneshot::Sender<Result<Ack, Error>>,
    /// Gets the verdict before `done` gets the answer, and is dropped if there is none.
    verdict: oneshot::Sender<Comparison>,
}

impl<P: Platform> RoomPublisher<P> {
    /// Returns the verdict on the messages of one id, which the nodes have answered with `acks`, and warns of it.
    pub(super) async fn judge(&self, id: MessageId, messages: Vec<Message>, acks: &[Ack]) -> Option<Comparison> {
        let first = *acks.first()?;
        let is_skipped = acks.iter().any(|ack| ack.duplicate);
        let compared = match is_skipped {
            true => Box::pin(self.compare(&[(id, messages, first)])).await.unwrap_or_default().pop(),
            false => None,
        };
        self.conclude("a message", first.sequence.0, is_skipped, compared)
    }

    /// Returns the verdict on a message or file with an id, and warns of it. `compared` is `None` if the comparison of
    /// a skipped one has failed.
    pub(crate) fn conclude(
        &self,
        what: &str,
        sequence: u64,
        is_skipped: bool,
        compared: Option<Comparison>,
    ) -> Option<Comparison> {
        let content = match is_skipped {
            true => Some(compared.unwrap_or(Comparison::Unknown)),
            false => verdict_on_new_id(self.publisher.ids_reach_ms()),
        };
        let describe = || format!("{what} to {} (see sequence {sequence})", self.room().subject);
        self.client.warn_of_verdict(self.publisher.room_id(), RepeatKey::Id, is_skipped, content, describe);
        content
    }

    /// Like [`submit_with_ids`](Self::submit_with_ids), and also returns the verdicts.
    pub(crate) async fn submit_checked(
        &self,
        messages: Vec<(MessageId, Message)>,
    ) -> Result<Vec<CheckedFuture>, Error> {
        let _running = self.begin_call(messages.len()).await;
        let answers = self.submit_with_own_ids(&self.publisher.series, messages.clone()).await?;

        let stage = self.checking.get_or_init(|| {
            let (stage, queue) = mpsc::channel(UNCHECKED_MAX);
            self.client.core.platform.spawn(Box::pin(check_in_order(self.without_checking_stage(), queue)));
            stage
        });
        let mut receipts = Vec::with_capacity(answers.len());
        let mut verdicts = Vec::with_capacity(answers.len());
        for ((id, message), answer) in messages.into_iter().zip(answers) {
            let (done, receipt) = Receipt::pending();
            let (verdict, judged) = oneshot::channel();
            // If the task has ended, the receipt reports an unknown outcome.
            let _ = stage.send(Unchecked { id, message, answer, done, verdict }).await;
            receipts.push(receipt.boxed());
            verdicts.push(judged);
        }

        let receipts = self.pending.track(self.publisher.producer_id(), receipts);
        Ok(receipts.into_iter().zip(verdicts).map(|(receipt, verdict)| with_verdict(receipt, verdict)).collect())
    }
}

fn with_verdict(receipt: AckFuture, mut verdict: oneshot::Receiver<Comparison>) -> CheckedFuture {
    receipt.map(move |answer| answer.map(|ack| (ack, verdict.try_recv().ok()))).boxed()
}

/// Runs until the publisher is dropped and every message has its verdict.
async fn check_in_order<P: Platform>(publisher: RoomPublisher<P>, mut queue: mpsc::Receiver<Unchecked>) {
    let mut unanswered = None;
    loop {
        if unanswered.is_none() {
            unanswered = queue.recv().await;
        }
        let Some(mut oldest) = unanswered.take() else { return };
        let answer = (&mut oldest.answer).await;
        let mut answered = vec![(oldest, answer)];
        while answered.len() < BATCH_MESSAGES_MAX
            && let Ok(mut next) = queue.try_recv()
        {
            let Some(answer) = (&mut next.answer).now_or_never() else {
                unanswered = Some(next);
                break;
            };
            answered.push((next, answer));
        }

        let duplicates = duplicates_among(&answered);
        let mut compared = match duplicates.is_empty() {
            true => Vec::new().into_iter(),
            false => Box::pin(publisher.compare(&duplicates)).await.unwrap_or_default().into_iter(),
        };
        for (Unchecked { done, verdict, .. }, answer) in answered {
            if let Ok(ack) = &answer {
                let comparison = if ack.duplicate { compared.next() } else { None };
                if let Some(content) = publisher.conclude("a message", ack.sequence.0, ack.duplicate, comparison) {
                    let _ = verdict.send(content);
                }
            }
            // The caller may have dropped its future.
            let _ = done.send(answer);
        }
    }
}

fn duplicates_among(answered: &[(Unchecked, Result<Ack, Error>)]) -> Vec<(MessageId, Vec<Message>, Ack)> {
    let duplicates = answered.iter().filter_map(|(sent, answer)| {
        let ack = answer.as_ref().ok().filter(|ack| ack.duplicate)?;
        Some((sent.id.clone(), vec![sent.message.clone()], *ack))
    });
    duplicates.collect()
}
