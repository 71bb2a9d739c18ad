//! Reports the results of delivered messages to their consumer.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use unibus_macros::compiled_once;
use unibus_proto::limits::{BATCH_MESSAGES_MAX, DEAD_MAX, SEALED_REASON_CHARS_MAX};
use unibus_proto::position::Sequence;
use unibus_proto::v1::{self, Settlement, settlement::Outcome};

use super::Consumer;
use crate::Error;
use crate::transport::nodes::Target;

/// A message whose result is to be reported.
#[derive(Clone, Copy)]
pub(crate) struct HeldMessage {
    pub sequence: Sequence,
    /// The delivery to which the result belongs. With 0, the result applies to the message in any state.
    pub lease_id: u64,
}

/// A result of one or more messages.
pub(crate) struct Report {
    outcome: Outcome,
    delay: Duration,
    /// The template of each request.
    request: v1::AckRequest,
}

impl Report {
    pub fn of(outcome: Outcome) -> Self {
        Self::delayed(outcome, Duration::ZERO)
    }

    /// A result after which the messages are delivered again once `delay` has passed.
    pub fn delayed(outcome: Outcome, delay: Duration) -> Self {
        Self { outcome, delay, request: v1::AckRequest::default() }
    }

    /// The failure of one message, which becomes a dead letter if `is_last` is set.
    pub fn failure(failed: Sequence, reason: &str, is_last: bool) -> Self {
        let mut report = Self::of(if is_last { Outcome::Term } else { Outcome::Nak });
        let reason = reason.chars().take(SEALED_REASON_CHARS_MAX).collect();
        report.request.reasons = vec![v1::FailureReason { sequence: failed.0, reason }];
        report
    }

    /// A failure with a delay that a handler has asked for. Zero means at once, and the delay may exceed an hour.
    pub fn retry_in(delay: Duration) -> Self {
        let mut report = Self::delayed(Outcome::Nak, delay.max(Duration::from_millis(1)));
        report.request.long_delays = true;
        report
    }

    /// Defers messages whose decryption keys are missing. The consumer sets aside those that were published while the
    /// user was not a member.
    pub fn unreadable(delay: Duration) -> Self {
        let mut report = Self::delayed(Outcome::Release, delay);
        report.request.unreadable = true;
        report
    }

    /// Returns whether this is the result of work on the messages, as opposed to giving them back or renewing them.
    pub fn is_from_handler(&self) -> bool {
        matches!(self.outcome, Outcome::Ack | Outcome::Nak | Outcome::Term)
    }
}

#[compiled_once]
impl Consumer {
    /// Acknowledges messages; they are settled on a majority of the nodes when this returns.
    pub async fn ack(&self, done: impl IntoIterator<Item = Sequence>) -> Result<(), Error> {
        self.report_by_sequence(done, Report::of(Outcome::Ack)).await
    }

    /// Reports messages as failed. They are delivered again after `delay`, or after the consumer's retry delay if
    /// `delay` is zero.
    pub async fn nak(&self, failed: impl IntoIterator<Item = Sequence>, delay: Duration) -> Result<(), Error> {
        self.report_by_sequence(failed, Report::delayed(Outcome::Nak, delay)).await
    }

    /// Turns messages into dead letters, which are not delivered again.
    pub async fn term(&self, failed: impl IntoIterator<Item = Sequence>) -> Result<(), Error> {
        self.report_by_sequence(failed, Report::of(Outcome::Term)).await
    }

    /// Renews the leases of messages that are still being worked on, each for the consumer's full ack wait.
    pub async fn in_progress(&self, held: impl IntoIterator<Item = Sequence>) -> Result<(), Error> {
        self.report_by_sequence(held, Report::of(Outcome::InProgress)).await
    }

    /// Gives back messages that nobody has worked on. Other workers may get them at once, and this delivery does not
    /// count.
    pub async fn release(&self, held: impl IntoIterator<Item = Sequence>) -> Result<(), Error> {
        self.report_by_sequence(held, Report::of(Outcome::Release)).await
    }

    /// Gives back messages that nobody can work on yet. They are delivered again after `delay`, and this delivery does
    /// not count, unless a node has a feature level below 5.
    pub async fn defer(&self, held: impl IntoIterator<Item = Sequence>, delay: Duration) -> Result<(), Error> {
        self.report_by_sequence(held, Report::delayed(Outcome::Release, delay)).await
    }

    /// Ends the retry delay of the waiting messages in a range, so that they can be delivered at once.
    pub async fn hasten(&self, range: Range<Sequence>) -> Result<(), Error> {
        let count = u32::try_from(range.end.0.saturating_sub(range.start.0)).unwrap_or(u32::MAX);
        let due =
            Settlement { first_sequence: range.start.0, count, outcome: Outcome::Due.into(), ..Settlement::default() };
        let request = v1::AckRequest { settlements: vec![due], ..v1::AckRequest::default() };
        if count == 0 { Ok(()) } else { self.send_ack_request(request).await.map(drop) }
    }

    /// Reports a result for messages in whichever state they are.
    pub(crate) async fn report_by_sequence(
        &self,
        sequences: impl IntoIterator<Item = Sequence>,
        report: Report,
    ) -> Result<(), Error> {
        let held: Vec<_> = sequences.into_iter().map(|sequence| HeldMessage { sequence, lease_id: 0 }).collect();
        self.report(&held, &report).await.map(drop)
    }

    /// Reports the same result for several messages, and returns the combined answers.
    #[compiled_once]
    pub(crate) async fn report(&self, held: &[HeldMessage], report: &Report) -> Result<v1::AckResponse, Error> {
        let mut answers = v1::AckResponse::default();
        let mut by_history = BTreeMap::<_, Vec<_>>::new();
        for message in held {
            by_history.entry(self.history_of(message.sequence)).or_default().push(*message);
        }
        for (history, held) in by_history {
            // Each dead letter is a row, so one request for all of them would hold up the room's shard.
            for part in held.chunks(DEAD_MAX as usize) {
                for some in to_settlements(part, report).chunks(BATCH_MESSAGES_MAX) {
                    let request = v1::AckRequest { settlements: some.to_vec(), history, ..report.request.clone() };
                    let answer = self.send_ack_request(request).await?;
                    answers.set_aside.extend(answer.set_aside);
                    answers.lost.extend(answer.lost);
                }
            }
        }
        Ok(answers)
    }

    async fn send_ack_request(&self, request: v1::AckRequest) -> Result<v1::AckResponse, Error> {
        let request = v1::AckRequest {
            room: Some(self.room.wire()),
            name: self.name.to_string(),
            without_admin_rights: self.without_admin_rights,
            ..request
        };
        self.core.ack(&self.core.target(Target::Any), request).await
    }
}

/// Builds one settlement for each run of consecutive messages with the same lease.
pub(super) fn to_settlements(held: &[HeldMessage], report: &Report) -> Vec<Settlement> {
    let follows = |one: &HeldMessage, next: &HeldMessage| {
        one.sequence.0.checked_add(1) == Some(next.sequence.0) && one.lease_id == next.lease_id
    };
    let settlement = |run: &[HeldMessage]| Settlement {
        first_sequence: run[0].sequence.0,
        count: run.len() as u32,
        outcome: report.outcome.into(),
        delay_ms: u64::try_from(report.delay.as_millis()).unwrap_or(u64::MAX),
        waits: false,
        lease_id: run[0].lease_id,
    };
    held.chunk_by(follows).map(settlement).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_messages_of_one_lease_are_one_settlement() {
        let held = [(3, 7), (4, 7), (5, 7), (6, 8), (u64::MAX, 8), (1, 8)];
        let held = held.map(|(sequence, lease_id)| HeldMessage { sequence: Sequence(sequence), lease_id });
        let runs = to_settlements(&held, &Report::of(Outcome::Ack));
        let short: Vec<_> = runs.iter().map(|run| (run.first_sequence, run.count, run.lease_id)).collect();
        assert_eq!(short, [(3, 3, 7), (6, 1, 8), (u64::MAX, 1, 8), (1, 1, 8)]);
    }
}
