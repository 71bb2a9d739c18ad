//! The checking stage: gives messages with ids their [verdict](crate::rpc::verdict) once the nodes have answered them.
//!
//! The pipelined messages of a publisher pass through a task, which compares all answered duplicates in one round trip.
//! An outbox has such a task already, and calls [`RoomPublisher::judge_each`] from it.

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use unibus_macros::compiled_once;
use unibus_proto::code::Outcome;
use unibus_proto::limits::{BATCH_MESSAGES_MAX, PRODUCER_WINDOW};

use super::outbox::Answer;
use super::publisher::into_batch_error;
use crate::message::ack::AckFuture;
use crate::rpc::verdict::{CheckedAcks, reused_id_error};
use crate::{Ack, Comparison, Error, ErrorCode, Message, MessageId, Receipt, RoomPublisher};

/// Maximum number of messages that wait for their verdict. It is what the earlier stages hold, so that only slow
/// comparisons make a caller wait.
const UNCHECKED_MAX: usize = 2 * PRODUCER_WINDOW as usize;

/// A future that resolves to the acknowledgement of a message and its verdict.
pub type CheckedFuture = BoxFuture<'static, Result<(Ack, Option<Comparison>), Error>>;

/// A message with an id that the nodes have answered.
pub(super) struct Answered {
    pub id: MessageId,
    pub message: Message,
    pub answer: Result<Ack, Error>,
}

/// A message that was sent, and has no verdict yet.
pub(super) struct Unchecked {
    id: MessageId,
    message: Message,
    answer: AckFuture,
    done: oneshot::Sender<Result<Ack, Error>>,
    /// Gets the verdict before `done` gets the answer, and is dropped if there is none.
    verdict: oneshot::Sender<Comparison>,
}

impl RoomPublisher {
    /// Gives the nodes' `answer` to the messages of one id its verdict. Fails if the room has dropped other content.
    pub(super) async fn judge(
        &self,
        id: MessageId,
        messages: Vec<Message>,
        answer: Result<Vec<Ack>, Error>,
    ) -> Result<CheckedAcks, Error> {
        let count = messages.len();
        let acks = match answer {
            Ok(acks) => acks,
            Err(error) => {
                let acks = Box::pin(self.judge_refusal(&id, count, error)).await?;
                return Ok(CheckedAcks { acks, content: Some(Comparison::Different) });
            }
        };
        if !acks.iter().any(|ack| ack.duplicate) {
            return Ok(CheckedAcks { acks, content: None });
        }

        let first = acks[0];
        let compared = unless_interrupted(Box::pin(self.compare(&[(id.clone(), messages, first)])).await)?
            .and_then(|mut all| all.pop());
        if compared == Some(Comparison::Different) {
            // Another program has begun its batch at the same time, and this call has completed it.
            if acks.iter().any(|ack| !ack.duplicate) {
                return Err(into_batch_error(reused_id_error(&self.describe("a message"))));
            }
            let acks = Box::pin(self.keep_first(&id, count)).await?;
            return Ok(CheckedAcks { acks, content: compared });
        }
        let content = self.judge_duplicate(&id, "a message", first.sequence.0, compared)?;
        Ok(CheckedAcks { acks, content })
    }

    /// Gives messages that each have an id their verdicts, and compares all duplicates among them together.
    pub(super) async fn judge_each(&self, answered: Vec<Answered>) -> Vec<Answer> {
        let duplicates = duplicates_among(&answered);
        let mut compared = match duplicates.is_empty() {
            true => Ok(None),
            false => unless_interrupted(Box::pin(self.compare(&duplicates)).await),
        }
        .map(|comparisons| comparisons.into_iter().flatten());

        let mut judged = Vec::with_capacity(answered.len());
        for Answered { id, answer, .. } in answered {
            judged.push(match (answer, &mut compared) {
                (Ok(ack), _) if !ack.duplicate => Ok((ack, None)),
                (Ok(ack), Ok(comparisons)) => self
                    .judge_duplicate(&id, "a message", ack.sequence.0, comparisons.next())
                    .map(|content| (ack, content)),
                (Ok(_), Err(error)) => Err(error.clone()),
                (Err(error), _) => {
                    let kept = Box::pin(self.judge_refusal(&id, 1, error)).await;
                    kept.map(|acks| (acks[0], Some(Comparison::Different)))
                }
            });
        }
        judged
    }

    /// Acts on the refusal of `count` messages under `id`. The nodes refuse other content themselves if it is
    /// plaintext, and know nothing of [`MessageId::keep_first`].
    async fn judge_refusal(&self, id: &MessageId, count: usize, error: Error) -> Result<Vec<Ack>, Error> {
        let is_reused = error.code == ErrorCode::IdReused && error.outcome == Outcome::None;
        if is_reused { self.keep_first(id, count).await } else { Err(error) }
    }

    /// Returns the acknowledgements for `count` messages that differ from the first ones under `id`. Fails unless the
    /// id keeps the first.
    async fn keep_first(&self, id: &MessageId, count: usize) -> Result<Vec<Ack>, Error> {
        if !id.keeps_first() {
            return Err(reused_id_error(&self.describe("a message")));
        }
        self.acknowledge_as_first(id, count).await.map_err(Error::without_effect)
    }

    /// Returns the verdict on a message or file that the room has skipped, and [acts](crate::Client::accept_verdict) on
    /// it. `compared` is `None` if this device cannot compare it.
    pub(crate) fn judge_duplicate(
        &self,
        id: &MessageId,
        what: &str,
        sequence: u64,
        compared: Option<Comparison>,
    ) -> Result<Option<Comparison>, Error> {
        let content = compared.or(Some(Comparison::Unknown));
        let describe = || format!("{} (see sequence {sequence})", self.describe(what));
        self.client.accept_verdict(self.publisher.room_id(), id, content, describe)
    }

    fn describe(&self, what: &str) -> String {
        format!("{what} to {}", self.room().subject)
    }

    /// Like [`submit_with_ids`](Self::submit_with_ids), and also returns the verdicts.
    #[compiled_once]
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

/// Returns the result of a comparison, or `None` if this device can never make it. After an outage it fails, because a
/// repeated call may find that the room has dropped other content.
pub(crate) fn unless_interrupted<T>(compared: Result<T, Error>) -> Result<Option<T>, Error> {
    match compared {
        Err(error) if error.is_transient() => Err(Error::outcome_unknown(format_args!(
            "the room knows the message's id, but comparing its content has failed: {}",
            error.message
        ))),
        compared => Ok(compared.ok()),
    }
}

fn with_verdict(receipt: AckFuture, mut verdict: oneshot::Receiver<Comparison>) -> CheckedFuture {
    receipt.map(move |answer| answer.map(|ack| (ack, verdict.try_recv().ok()))).boxed()
}

/// Runs until the publisher is dropped and every message has its verdict.
async fn check_in_order(publisher: RoomPublisher, mut queue: mpsc::Receiver<Unchecked>) {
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

        let split = |(Unchecked { id, message, done, verdict, .. }, answer)| {
            (Answered { id, message, answer }, (done, verdict))
        };
        let (answered, callers): (Vec<_>, Vec<_>) = answered.into_iter().map(split).unzip();
        for (judged, (done, verdict)) in publisher.judge_each(answered).await.into_iter().zip(callers) {
            // The caller may have dropped its future.
            if let Ok((_, Some(content))) = judged {
                let _ = verdict.send(content);
            }
            let _ = done.send(judged.map(|(ack, _)| ack));
        }
    }
}

fn duplicates_among(answered: &[Answered]) -> Vec<(MessageId, Vec<Message>, Ack)> {
    let duplicates = answered.iter().filter_map(|Answered { id, message, answer }| {
        let ack = answer.as_ref().ok().filter(|ack| ack.duplicate)?;
        Some((id.clone(), vec![message.clone()], *ack))
    });
    duplicates.collect()
}
