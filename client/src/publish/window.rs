//! The sliding window of a producer's unanswered messages. It chooses what to send next and interprets the answers, and
//! does no I/O.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use unibus_proto::code::{Outcome, Retry};
use unibus_proto::limits::{BATCH_BYTES_MAX, BATCH_MESSAGES_MAX, REQUEST_BYTES_TARGET};
use unibus_proto::position::Sequence;
use unibus_proto::v1::publish_outcome::Outcome as MessageOutcome;
use unibus_proto::v1::{OutgoingMessage, PublishResponse, Reject};

use super::inbox::{FlushThreshold, QueuedMessage};
use crate::message::ack::Ack;
use crate::transport::flight::FlightLimit;
use crate::transport::trace;
use crate::{Error, ErrorCode};

/// Maximum number of requests in flight on a low-latency connection.
const REQUESTS_MAX: usize = 8;
/// Number of requests per round trip that may be sent without being full, on a high-latency connection. A message then
/// waits 3 % of the round trip on average.
const PACED_REQUESTS_PER_ROUND_TRIP: u32 = 16;
/// Maximum number of publish requests in flight on a high-latency connection. It allows the partly filled requests of
/// one round trip, plus 8 MiB of full ones.
const HIGH_LATENCY_REQUESTS_MAX: usize = 48;
/// Minimum number of messages or bytes for which a request is sent while one other request is in flight.
const SECOND_REQUEST_MIN: FlushThreshold = FlushThreshold { messages: 8, bytes: 16 << 10 };
/// If the round-trip time is at least this long, a second publish request is sent without waiting for the first one's
/// answer, because waiting would add noticeable latency.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(5);
/// The number of messages or bytes that fills a request. While two or more requests are in flight, only full ones are
/// sent.
const FULL_REQUEST: FlushThreshold = FlushThreshold { messages: BATCH_MESSAGES_MAX, bytes: REQUEST_BYTES_TARGET };
/// Approximate interval between requests while messages arrive steadily. Each request carries one interval's messages.
const STEADY_INTERVAL: Duration = Duration::from_millis(1);
/// Number of messages per `STEADY_INTERVAL` from which the flow counts as steady. In a slower flow, each message is
/// sent at once.
const STEADY_MESSAGES_MIN: u128 = 4;

/// Returns the minimum content of the next request on a low-latency connection, given the number of requests in flight.
///
/// The first request leaves at once. A second one with only a few messages would cost a nearby node more than the time
/// that it saves (Nagle, RFC 896). Further requests must be full, up to `REQUESTS_MAX`.
fn min_content_by_load(in_flight: usize, round_trip: Duration) -> FlushThreshold {
    match in_flight {
        0 => FlushThreshold::ANY,
        1 if round_trip >= SLOW_ROUND_TRIP => FlushThreshold::ANY,
        1 => SECOND_REQUEST_MIN,
        2..REQUESTS_MAX => FULL_REQUEST,
        _ => FlushThreshold::NONE,
    }
}

struct MessageSlot {
    push: QueuedMessage,
    attempts: u32,
    /// True if an attempt got no answer, so that the message may have been stored.
    maybe_stored: bool,
    result: Option<Result<Ack, Error>>,
}

/// A request in flight.
struct SentRequest {
    first: u64,
    count: u64,
    bytes: usize,
    /// Total bytes in flight when the request was sent, including its own.
    bytes_in_flight: usize,
    /// The time at which the request was sent.
    at: Duration,
    /// The time at which the previous request was sent.
    previous_sent_at: Duration,
    /// The producer sequence number of the oldest unanswered message when this request was sent. All messages with
    /// lower numbers precede this request in the Raft log.
    first_unanswered: u64,
    /// True if this request's messages are being resent in another request. A late answer to this request then counts
    /// only if it settles a message for good.
    is_superseded: bool,
}

/// Consecutive messages to send.
pub(super) struct Batch {
    pub first: u64,
    pub messages: Vec<OutgoingMessage>,
    /// The time to live of all these messages in milliseconds; 0 = no limit.
    pub ttl_ms: u64,
    /// How many of the messages were sent before.
    pub resent: usize,
    /// The `traceparent` values of the calls that published the messages.
    pub traceparents: Vec<String>,
}

/// What the publisher's task must do after an answer.
#[derive(Debug, PartialEq)]
pub(super) enum NextAction {
    /// Continue with the next messages.
    Continue,
    /// Resend all unanswered messages, beginning with the oldest.
    Resend(Error),
    /// Wait, choose a node, and send again.
    Retry(Error),
    /// Continue as a new producer: the nodes have forgotten this one, and no unanswered message can have been stored.
    Reopen,
    /// The nodes refused the producer's first message because the producer's start time is too old or in the future.
    /// The message is resent with a corrected time, unless the publisher fails.
    NotOpened(Error),
    /// Fail the publisher, because nothing more can be sent.
    Fatal(Error),
}

/// The unanswered messages of a producer, with consecutive numbers, and the requests that carry them.
pub(super) struct Window {
    /// The producer sequence number of the oldest message in the window.
    first: u64,
    /// The producer sequence number of the next message to send.
    next_to_send: u64,
    /// Number of messages that the nodes refused because the room's members had changed since their encryption. Each is
    /// encrypted again and resent under a later producer sequence number.
    resealed_count: u64,
    slots: VecDeque<MessageSlot>,
    sent: BTreeMap<u64, SentRequest>,
    /// Round-trip time of the last answered request.
    round_trip: Duration,
    /// The time at which the last request was sent.
    last_sent_at: Duration,
    linger: Option<Linger>,
    limit: FlightLimit,
}

/// A short wait for more messages to fill a request, although no request is in flight. It ends when enough messages
/// have arrived, or at a deadline.
struct Linger {
    min_content: FlushThreshold,
    until: Duration,
}

impl Window {
    /// Creates an empty window whose first message gets the number `first`.
    pub fn new(first: u64) -> Self {
        let (slots, sent) = (VecDeque::new(), BTreeMap::new());
        Self {
            first,
            next_to_send: first,
            resealed_count: 0,
            slots,
            sent,
            round_trip: SLOW_ROUND_TRIP,
            last_sent_at: Duration::ZERO,
            linger: None,
            limit: FlightLimit::default(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns the producer sequence number of the oldest message whose caller has no answer yet.
    pub fn first_number(&self) -> u64 {
        self.first
    }

    /// Returns how many of the caller's messages are answered. A message that was encrypted again and resent counts
    /// once.
    pub fn answered_count(&self) -> u64 {
        self.first - 1 - self.resealed_count
    }

    /// Returns the producer sequence number that the next pushed message will get.
    pub fn end_number(&self) -> u64 {
        self.first + self.slots.len() as u64
    }

    /// Returns the number of requests in flight, without those whose messages are being sent again.
    pub fn requests_in_flight(&self) -> usize {
        self.sent.values().filter(|sent| !sent.is_superseded).count()
    }

    fn bytes_in_flight(&self) -> usize {
        self.sent.values().filter(|sent| !sent.is_superseded).map(|sent| sent.bytes).sum()
    }

    pub fn push(&mut self, push: QueuedMessage) {
        self.slots.push_back(MessageSlot { push, attempts: 0, maybe_stored: false, result: None });
    }

    fn slot(&mut self, number: u64) -> Option<&mut MessageSlot> {
        self.slots.get_mut(usize::try_from(number.checked_sub(self.first)?).ok()?)
    }

    /// Returns the producer sequence numbers at which the next request's messages begin and end (exclusive), and their
    /// total size in bytes.
    fn next_batch_extent(&self) -> (u64, u64, usize) {
        let waiting = |number: &u64| self.slots[(number - self.first) as usize].result.is_none();
        let start = (self.next_to_send..self.end_number()).find(waiting).unwrap_or(self.end_number());
        let (mut end, mut bytes) = (start, 0);
        let mut before_record = (start, end, bytes);
        while end < self.end_number() && waiting(&end) {
            if end > start && self.ttl_changes_at(end) {
                break;
            }
            let size = self.slots[(end - self.first) as usize].push.size;
            let full = (end - start) as usize == BATCH_MESSAGES_MAX;
            let is_large = bytes >= REQUEST_BYTES_TARGET || bytes + size > BATCH_BYTES_MAX;
            if end > start && !self.continues_record(end) {
                before_record = (start, end, bytes);
                if is_large {
                    break;
                }
            }
            if full {
                // The nodes would split a record of which a request names only some messages.
                return before_record;
            }
            bytes += size;
            end += 1;
        }
        (start, end, bytes)
    }

    /// Returns whether the message `number` belongs to the same record as the one before it.
    fn continues_record(&self, number: u64) -> bool {
        let index = (number - self.first) as usize;
        let [before, message] = [index - 1, index].map(|index| &self.slots[index].push.message);
        message.run_position.is_some() && message.body.as_ptr() == before.body.as_ptr()
    }

    /// Returns whether the message `number` has another time to live than the one before it. A request has one time to
    /// live, so it ends there.
    fn ttl_changes_at(&self, number: u64) -> bool {
        let index = (number - self.first) as usize;
        self.slots.get(index).is_some_and(|slot| slot.push.ttl_ms != self.slots[index - 1].push.ttl_ms)
    }

    /// Decides, after the answer to `sent`, whether the next request waits briefly for more messages. It waits only if
    /// messages arrive steadily, and for at most one message more than `sent` carried. A caller that keeps a fixed
    /// number of messages in flight would send no more than that.
    fn decide_linger(&self, sent: &SentRequest, now: Duration) -> Option<Linger> {
        let waiting = self.end_number() - self.next_to_send;
        let came = u128::from(sent.count + waiting) * STEADY_INTERVAL.as_nanos();
        let took = now.saturating_sub(sent.previous_sent_at).as_nanos().max(1);
        let messages = (came + took / 2) / took;
        let streams = waiting > 0 && messages >= STEADY_MESSAGES_MIN && self.round_trip < SLOW_ROUND_TRIP;
        let min_content = FlushThreshold {
            messages: SECOND_REQUEST_MIN.messages.min(messages as usize).min(sent.count as usize + 1),
            ..SECOND_REQUEST_MIN
        };
        streams.then_some(Linger { min_content, until: now + STEADY_INTERVAL })
    }

    /// Time until which the next request may wait for more messages.
    pub fn lingers_until(&self) -> Option<Duration> {
        self.linger.as_ref().map(|linger| linger.until)
    }

    /// Returns the time from which the next request may leave even if it is not full; `None` on a low-latency
    /// connection.
    pub fn paced_until(&self) -> Option<Duration> {
        self.limit.is_long_path().then(|| self.last_sent_at + self.round_trip / PACED_REQUESTS_PER_ROUND_TRIP)
    }

    /// Returns how many messages or bytes must be waiting for a request to be sent at `now`.
    fn min_content(&self, now: Duration) -> FlushThreshold {
        match (self.requests_in_flight(), &self.linger, self.paced_until()) {
            (0, Some(linger), _) if now < linger.until => linger.min_content,
            (2..HIGH_LATENCY_REQUESTS_MAX, _, Some(until)) if now < until => FULL_REQUEST,
            (2..HIGH_LATENCY_REQUESTS_MAX, _, Some(_)) => FlushThreshold::ANY,
            (in_flight, ..) => min_content_by_load(in_flight, self.round_trip),
        }
    }

    /// Ends the wait for more messages, because none will arrive soon.
    pub fn stop_lingering(&mut self) {
        self.linger = None;
    }

    /// Takes the messages of the next request. If none may be sent yet, the error says how many more messages or bytes
    /// must arrive.
    pub fn take_next_batch(&mut self, now: Duration) -> Result<Batch, FlushThreshold> {
        let min_content = self.min_content(now);
        if min_content == FlushThreshold::NONE {
            return Err(min_content);
        }
        let (start, end, bytes) = self.next_batch_extent();
        let messages = (end - start) as usize;
        let is_small = messages < min_content.messages && bytes < min_content.bytes;
        // No later message can join a request that ends at another time to live, or before a record that does not fit.
        let precedes_record =
            || self.slots.get((end - self.first) as usize).is_some_and(|slot| slot.push.message.run_position.is_some());
        if messages == 0 || (is_small && !self.ttl_changes_at(end) && !precedes_record()) {
            return Err(FlushThreshold {
                messages: min_content.messages - messages,
                bytes: min_content.bytes.saturating_sub(bytes),
            });
        }
        if self.requests_in_flight() > 0 && self.bytes_in_flight() + bytes > self.limit.bytes() {
            return Err(FlushThreshold::NONE);
        }
        let range = (start - self.first) as usize..(end - self.first) as usize;
        let traceparents =
            trace::distinct_traceparents(self.slots.range(range.clone()).map(|slot| &slot.push.traceparent));
        let ttl_ms = self.slots[range.start].push.ttl_ms;
        let (mut messages, mut resent) = (Vec::with_capacity(range.len()), 0);
        for (number, index) in (start..).zip(range) {
            let has_record_before = number > start && self.continues_record(number);
            let slot = &mut self.slots[index];
            resent += usize::from(slot.attempts > 0);
            slot.attempts += 1;
            let mut message = slot.push.message.clone();
            if has_record_before {
                message.body.clear();
            }
            messages.push(message);
        }
        self.next_to_send = end;
        self.linger = None;
        Ok(Batch { first: start, messages, ttl_ms, resent, traceparents })
    }

    /// Records that a batch was sent under `tag` at the time `at`.
    pub fn note_sent(&mut self, tag: u64, batch_first: u64, count: usize, at: Duration) {
        let first_unanswered = self.first_unanswered();
        let previous_sent_at = std::mem::replace(&mut self.last_sent_at, at);
        let start = (batch_first - self.first) as usize;
        let bytes = self.slots.range(start..start + count).map(|slot| slot.push.size).sum();
        let bytes_in_flight = self.bytes_in_flight() + bytes;
        let count = count as u64;
        self.sent.insert(
            tag,
            SentRequest {
                first: batch_first,
                count,
                bytes,
                bytes_in_flight,
                at,
                previous_sent_at,
                first_unanswered,
                is_superseded: false,
            },
        );
    }

    /// Schedules all unanswered messages to be sent again, in order. Late answers to the earlier requests count only if
    /// they are final.
    pub fn rewind(&mut self) {
        self.next_to_send = self.first;
        self.sent.values_mut().for_each(|sent| sent.is_superseded = true);
    }

    /// Records the loss of the connection. Its requests will get no answer, so their messages may or may not be stored,
    /// and are sent again.
    pub fn handle_connection_loss(&mut self) {
        self.limit = FlightLimit::default();
        self.rewind();
        for sent in std::mem::take(&mut self.sent).into_values() {
            self.mark_maybe_stored(&sent);
        }
    }

    fn mark_maybe_stored(&mut self, sent: &SentRequest) {
        for number in sent.first..sent.first + sent.count {
            if let Some(slot) = self.slot(number) {
                slot.maybe_stored = true;
            }
        }
    }

    /// Applies the answer to the request `tag`, which arrived at the time `at`, and returns what to do next.
    pub fn apply_response(&mut self, tag: u64, response: &PublishResponse, at: Duration) -> NextAction {
        let Some(sent) = self.sent.remove(&tag) else { return NextAction::Continue };
        self.round_trip = at.saturating_sub(sent.at);
        if let Some(failure) = &response.failure {
            let error = Error::from_failure(failure, response.leader);
            if error.outcome == Outcome::Unknown {
                self.mark_maybe_stored(&sent);
            }
            let action = if sent.is_superseded { NextAction::Continue } else { self.handle_request_failure(error) };
            if matches!(action, NextAction::Fatal(_)) {
                self.forget_requests_after_gap(sent.first);
            }
            return action;
        }
        self.limit.note_answer(sent.bytes_in_flight, self.round_trip);
        let mut verdict = NextAction::Continue;
        for became in &response.outcomes {
            let numbers = became.first_number..became.first_number.saturating_add(u64::from(became.count));
            let numbers = numbers.start.max(sent.first)..numbers.end.min(sent.first + sent.count);
            let ack = |number: u64, first: u64, duplicate| Ack {
                sequence: Sequence(if first == 0 { 0 } else { first.saturating_add(number - became.first_number) }),
                duplicate,
                time_ms: response.time_ms,
                voters: response.voters,
                sent_to: None,
                delayed: None,
            };
            match &became.outcome {
                Some(MessageOutcome::Stored(stored)) => {
                    numbers.for_each(|number| self.set_result(number, Ok(ack(number, stored.first_sequence, false))));
                }
                Some(MessageOutcome::Duplicate(stored)) => {
                    numbers.for_each(|number| self.set_result(number, Ok(ack(number, stored.first_sequence, true))));
                }
                Some(MessageOutcome::Reject(reject)) if !sent.is_superseded && verdict == NextAction::Continue => {
                    verdict = self.handle_rejection(&sent, numbers, reject);
                }
                Some(MessageOutcome::Reject(reject)) if refusal_consumes_number(reject.error_code()) => {
                    numbers.for_each(|number| self.set_result(number, Err(reject_to_error(reject))));
                }
                // An answer that fits no stored room leaves the message without one.
                Some(MessageOutcome::Reject(_) | MessageOutcome::Accepted(_)) | None => {}
            }
        }
        self.deliver_results();
        self.linger = self.decide_linger(&sent, at);
        if verdict == NextAction::Continue && !sent.is_superseded && self.has_unanswered(&sent) {
            self.rewind();
            return NextAction::Retry(Error::outcome_unknown(
                "publish: the node's response does not cover all messages",
            ));
        }
        verdict
    }

    /// Forgets the requests after the refused message `number`, unless another attempt may have stored that message.
    /// The nodes accept no number after a gap, so the messages of those requests are not in doubt.
    fn forget_requests_after_gap(&mut self, number: u64) {
        let is_in_flight = self.sent.values().any(|sent| (sent.first..sent.first + sent.count).contains(&number));
        if !is_in_flight && self.slot(number).is_some_and(|slot| !slot.maybe_stored && slot.result.is_none()) {
            self.sent.retain(|_, sent| sent.first < number);
        }
    }

    fn has_unanswered(&mut self, sent: &SentRequest) -> bool {
        (sent.first..sent.first + sent.count).any(|number| self.slot(number).is_some_and(|slot| slot.result.is_none()))
    }

    fn handle_rejection(&mut self, sent: &SentRequest, numbers: std::ops::Range<u64>, reject: &Reject) -> NextAction {
        let error = reject_to_error(reject);
        match error.code {
            // Messages that were answered before this request was sent precede it in the log, so the room cannot lack
            // them.
            ErrorCode::OutOfOrder if reject.expected < sent.first_unanswered => {
                let message = format!(
                    "publish: the node asks for this producer's message number {}, although it has already answered \
                     number {}, so the cluster has lost messages of this producer, as in a restore from a backup; open a \
                     new publisher to continue",
                    reject.expected,
                    sent.first_unanswered - 1
                );
                NextAction::Fatal(Error { message, ..error })
            }
            // A later request overtook an earlier one on its way into the log.
            ErrorCode::OutOfOrder => {
                self.rewind();
                NextAction::Resend(error)
            }
            // The same at the start: the request that opens the producer was overtaken.
            ErrorCode::UnknownProducer if sent.first_unanswered == 1 && sent.first > 1 => {
                self.rewind();
                NextAction::Resend(error)
            }
            ErrorCode::UnknownProducer if self.first_unanswered() == 1 => {
                self.rewind();
                NextAction::NotOpened(error)
            }
            ErrorCode::UnknownProducer if self.can_reopen() => NextAction::Reopen,
            ErrorCode::UnknownProducer => NextAction::Fatal(error),
            _ => {
                numbers.for_each(|number| self.set_result(number, Err(error.clone())));
                NextAction::Continue
            }
        }
    }

    fn handle_request_failure(&mut self, error: Error) -> NextAction {
        let again = matches!(error.code, ErrorCode::Unauthenticated | ErrorCode::OutOfOrder);
        if error.is_transient() || again {
            self.rewind();
            return NextAction::Retry(error);
        }
        if error.code == ErrorCode::UnknownProducer && self.can_reopen() {
            return NextAction::Reopen;
        }
        NextAction::Fatal(error)
    }

    /// Returns the producer sequence number of the oldest message that the nodes have not answered.
    fn first_unanswered(&self) -> u64 {
        self.first + self.slots.iter().take_while(|slot| slot.result.is_some()).count() as u64
    }

    /// Returns whether any message may be stored without the publisher knowing, because an attempt to send it got no
    /// answer.
    pub fn any_maybe_stored(&self) -> bool {
        self.slots.iter().any(|slot| slot.maybe_stored)
    }

    /// Returns whether the unanswered messages can be resent under a new producer id without creating duplicates. That
    /// holds if no attempt has an unknown outcome and none carries the producer sequence number 1: the nodes refuse all
    /// other numbers from a producer that they have forgotten.
    fn can_reopen(&self) -> bool {
        self.first_unanswered() > 1 && self.slots.iter().all(|slot| !slot.maybe_stored && slot.result.is_none())
    }

    /// Renumbers the unresolved messages as the first ones of a new producer.
    pub fn renumber_for_new_producer(&mut self) {
        (self.first, self.next_to_send, self.resealed_count) = (1, 1, 0);
        self.sent.clear();
        self.slots.iter_mut().for_each(|slot| slot.attempts = 0);
    }

    /// Fails the messages of the sealing stage with `error`, and gives their numbers to the later ones. No message may
    /// have been sent under its current number.
    pub fn refuse_sealed(&mut self, error: &Error) {
        for slot in std::mem::take(&mut self.slots) {
            match slot.push.known_losses {
                Some(_) => drop(slot.push.done.send(Err(error.clone()))),
                None => self.slots.push_back(slot),
            }
        }
    }

    fn set_result(&mut self, number: u64, result: Result<Ack, Error>) {
        if let Some(slot) = self.slot(number) {
            slot.result.get_or_insert(result);
        }
    }

    /// Passes the results of the oldest messages to their callers, in order, up to the first message without an answer,
    /// and removes those messages from the window.
    fn deliver_results(&mut self) {
        while self.slots.front().is_some_and(|slot| slot.result.is_some()) {
            let Some(MessageSlot { push, result: Some(result), .. }) = self.slots.pop_front() else { return };
            self.first += 1;
            self.resealed_count += u64::from(result.as_ref().is_err_and(|error| error.code == ErrorCode::EpochStale));
            // The receipt may have been dropped.
            let _ = push.done.send(result);
            drop(push.permits);
        }
        self.next_to_send = self.next_to_send.max(self.first);
    }

    /// Fails all unanswered messages with `error`. A message whose attempt got no answer may have been stored, so its
    /// outcome is unknown. Returns whether there was such a message.
    pub fn fail_all(&mut self, error: &Error) -> bool {
        self.handle_connection_loss();
        let is_in_doubt = self.slots.iter().any(|slot| slot.maybe_stored && slot.result.is_none());
        let certain = error.clone().without_effect();
        let maybe_stored = certain.clone().unanswered();
        for slot in &mut self.slots {
            slot.result
                .get_or_insert_with(|| Err(if slot.maybe_stored { maybe_stored.clone() } else { certain.clone() }));
        }
        self.deliver_results();
        is_in_doubt
    }
}

/// Returns whether a message that is refused with this code still uses up its producer sequence number, which it does
/// if the Raft log records the refusal.
fn refusal_consumes_number(code: ErrorCode) -> bool {
    code.retry() == Retry::Never || matches!(code, ErrorCode::EpochStale | ErrorCode::OutOfRange)
}

/// Converts the nodes' refusal of a message into an error. Except in an upload, `OUT_OF_RANGE` means that the message
/// replies to one that a restore has lost.
fn reject_to_error(reject: &Reject) -> Error {
    let error = Error::from_reject(reject);
    if error.code == ErrorCode::OutOfRange && !error.has(crate::Reason::PartsLost) {
        error.into_lost_message()
    } else {
        error
    }
}

#[cfg(test)]
#[path = "window_tests.rs"]
mod tests;
