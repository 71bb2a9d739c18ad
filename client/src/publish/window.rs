//! The unresolved messages of a producer: chooses what to send next, and interprets answers. Does no I/O.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use unibus_proto::code::{Outcome, Retry};
use unibus_proto::limits::{BATCH_BYTES_MAX, BATCH_MESSAGES_MAX, REQUEST_BYTES_TARGET};
use unibus_proto::position::Sequence;
use unibus_proto::v1::publish_outcome::Outcome as Became;
use unibus_proto::v1::{OutgoingMessage, PublishResponse, Reject};

use super::inbox::{FlushThreshold, Push};
use crate::message::ack::Ack;
use crate::transport::flight::FlightLimit;
use crate::transport::trace;
use crate::{Error, ErrorCode};

/// Maximum number of requests in flight on a short path.
const REQUESTS_MAX: usize = 8;
/// Requests per round trip on a long path that need not be full: a message waits 3 % of the round trip on average.
const PACED_REQUESTS: u32 = 16;
/// Maximum number of requests in flight on a long path: the paced ones, and 8 MiB of full ones.
const LONG_PATH_REQUESTS_MAX: usize = 48;
/// Content from which on a second request is sent beside the first.
const SECOND: FlushThreshold = FlushThreshold { messages: 8, bytes: 16 << 10 };
/// Round trip from which on the second request is sent at once, as waiting for an answer would be felt.
const FAR: Duration = Duration::from_millis(5);
/// Content from which on a further request is sent.
const FURTHER: FlushThreshold = FlushThreshold { messages: BATCH_MESSAGES_MAX, bytes: REQUEST_BYTES_TARGET };
/// Approximate time between the requests of a steady stream; each carries the messages of that time.
const STREAM_TIME: Duration = Duration::from_millis(1);
/// Messages in that time that make a steady stream; fewer are each sent at once.
const STREAM_MESSAGES: u128 = 4;

/// The least content of another request on a short path, by the number in flight. The first one leaves at once.
/// With a few messages, a second one to a near node would cost more than the time that it saves (Nagle, RFC 896).
/// Further ones must be full, up to the limit of requests.
fn enough(in_flight: usize, round_trip: Duration) -> FlushThreshold {
    match in_flight {
        0 => FlushThreshold::ANY,
        1 if round_trip >= FAR => FlushThreshold::ANY,
        1 => SECOND,
        2..REQUESTS_MAX => FURTHER,
        _ => FlushThreshold::NONE,
    }
}

struct Slot {
    push: Push,
    attempts: u32,
    /// An attempt had no answer, so the message may have been stored.
    doubtful: bool,
    result: Option<Result<Ack, Error>>,
}

/// A request in flight.
struct Sent {
    first: u64,
    count: u64,
    bytes: usize,
    /// Bytes in flight when it was sent, its own included.
    bytes_in_flight: usize,
    /// Time at which it was sent.
    at: Duration,
    /// Time at which the one before it was sent.
    since: Duration,
    /// The first message without an answer when it was sent: all earlier ones precede it in the log.
    open: u64,
    /// Its messages are sent again, so only a final answer for them still counts.
    stale: bool,
}

/// Consecutive messages to send.
pub(super) struct Batch {
    pub first: u64,
    pub messages: Vec<OutgoingMessage>,
    /// Number of them that were sent before.
    pub resent: usize,
    /// The traces that they belong to.
    pub traceparents: Vec<String>,
}

/// The next step after an answer.
#[derive(Debug, PartialEq)]
pub(super) enum Verdict {
    /// Continue.
    Go,
    /// Send again from the current start of the window.
    Resend(Error),
    /// Wait, choose a node, and send again.
    Retry(Error),
    /// Nodes have forgotten the producer and no message is in doubt: continue as a new producer.
    Reopen,
    /// Number 1 opened no producer because of its opening time. It is sent again unless the publisher ends.
    NotOpened(Error),
    /// Nothing more can be sent.
    Fatal(Error),
}

/// The unresolved messages of a producer, numbered without a gap.
pub(super) struct Window {
    /// Number of the first slot.
    first: u64,
    /// Number of the next message to send.
    next: u64,
    /// Answered messages that were sealed for former members; each is stored under another number.
    stale: u64,
    slots: VecDeque<Slot>,
    sent: BTreeMap<u64, Sent>,
    /// Round trip of the last answer.
    round_trip: Duration,
    /// Time of the last request.
    last_at: Duration,
    linger: Option<Linger>,
    limit: FlightLimit,
}

/// The content that the next request waits for although none is in flight.
struct Linger {
    least: FlushThreshold,
    until: Duration,
}

impl Window {
    /// Numbers messages from `first` on.
    pub fn new(first: u64) -> Self {
        let (slots, sent) = (VecDeque::new(), BTreeMap::new());
        Self {
            first,
            next: first,
            stale: 0,
            slots,
            sent,
            round_trip: FAR,
            last_at: Duration::ZERO,
            linger: None,
            limit: FlightLimit::default(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Number of the first message without an answer.
    pub fn first(&self) -> u64 {
        self.first
    }

    /// Number of messages of the caller that have an answer.
    pub fn answered(&self) -> u64 {
        self.first - 1 - self.stale
    }

    /// Number of the next message that is pushed.
    pub fn end(&self) -> u64 {
        self.first + self.slots.len() as u64
    }

    /// Number of requests in flight whose messages are not sent again.
    pub fn in_flight(&self) -> usize {
        self.sent.values().filter(|sent| !sent.stale).count()
    }

    fn bytes_in_flight(&self) -> usize {
        self.sent.values().filter(|sent| !sent.stale).map(|sent| sent.bytes).sum()
    }

    pub fn push(&mut self, push: Push) {
        self.slots.push_back(Slot { push, attempts: 0, doubtful: false, result: None });
    }

    fn slot(&mut self, number: u64) -> Option<&mut Slot> {
        self.slots.get_mut(usize::try_from(number.checked_sub(self.first)?).ok()?)
    }

    /// The messages that the next request would carry, as a range of numbers, and their bytes.
    fn next_extent(&self) -> (u64, u64, usize) {
        let waiting = |number: &u64| self.slots[(number - self.first) as usize].result.is_none();
        let start = (self.next..self.end()).find(waiting).unwrap_or(self.end());
        let (mut end, mut bytes) = (start, 0);
        while end < self.end() && waiting(&end) {
            let size = self.slots[(end - self.first) as usize].push.size;
            let full = (end - start) as usize == BATCH_MESSAGES_MAX;
            if full || (end > start && (bytes >= REQUEST_BYTES_TARGET || bytes + size > BATCH_BYTES_MAX)) {
                break;
            }
            bytes += size;
            end += 1;
        }
        (start, end, bytes)
    }

    /// The content that the next request waits for after the answer to `sent`, if messages arrive steadily. At most
    /// one message more than that request carried: a caller with a fixed number of messages in flight sends that many
    /// again, and no more.
    fn linger(&self, sent: &Sent, now: Duration) -> Option<Linger> {
        let waiting = self.end() - self.next;
        let came = u128::from(sent.count + waiting) * STREAM_TIME.as_nanos();
        let took = now.saturating_sub(sent.since).as_nanos().max(1);
        let messages = (came + took / 2) / took;
        let streams = waiting > 0 && messages >= STREAM_MESSAGES && self.round_trip < FAR;
        let least =
            FlushThreshold { messages: SECOND.messages.min(messages as usize).min(sent.count as usize + 1), ..SECOND };
        streams.then_some(Linger { least, until: now + STREAM_TIME })
    }

    /// Time until which the next request may wait for more messages.
    pub fn lingers_until(&self) -> Option<Duration> {
        self.linger.as_ref().map(|linger| linger.until)
    }

    /// On a long path: the time from which on another request may leave however little it carries.
    pub fn paced_until(&self) -> Option<Duration> {
        self.limit.is_long_path().then(|| self.last_at + self.round_trip / PACED_REQUESTS)
    }

    /// The least content of a request that leaves now.
    fn least(&self, now: Duration) -> FlushThreshold {
        match (self.in_flight(), &self.linger, self.paced_until()) {
            (0, Some(linger), _) if now < linger.until => linger.least,
            (2..LONG_PATH_REQUESTS_MAX, _, Some(until)) if now < until => FURTHER,
            (2..LONG_PATH_REQUESTS_MAX, _, Some(_)) => FlushThreshold::ANY,
            (in_flight, ..) => enough(in_flight, self.round_trip),
        }
    }

    /// Stops waiting: no more messages will arrive soon.
    pub fn hurry(&mut self) {
        self.linger = None;
    }

    /// The next request, or the content that it still lacks.
    pub fn batch(&mut self, now: Duration) -> Result<Batch, FlushThreshold> {
        let least = self.least(now);
        if least == FlushThreshold::NONE {
            return Err(least);
        }
        let (start, end, bytes) = self.next_extent();
        let messages = (end - start) as usize;
        if messages == 0 || messages < least.messages && bytes < least.bytes {
            return Err(FlushThreshold {
                messages: least.messages - messages,
                bytes: least.bytes.saturating_sub(bytes),
            });
        }
        if self.in_flight() > 0 && self.bytes_in_flight() + bytes > self.limit.bytes() {
            return Err(FlushThreshold::NONE);
        }
        let range = (start - self.first) as usize..(end - self.first) as usize;
        let traceparents = trace::together(self.slots.range(range.clone()).map(|slot| &slot.push.traceparent));
        let (mut messages, mut resent) = (Vec::with_capacity(range.len()), 0);
        for slot in self.slots.range_mut(range) {
            resent += usize::from(slot.attempts > 0);
            slot.attempts += 1;
            messages.push(slot.push.message.clone());
        }
        self.next = end;
        self.linger = None;
        Ok(Batch { first: start, messages, resent, traceparents })
    }

    /// Records that a batch was sent under this tag at `at`.
    pub fn note_sent(&mut self, tag: u64, batch_first: u64, count: usize, at: Duration) {
        let open = self.first_open();
        let since = std::mem::replace(&mut self.last_at, at);
        let start = (batch_first - self.first) as usize;
        let bytes = self.slots.range(start..start + count).map(|slot| slot.push.size).sum();
        let bytes_in_flight = self.bytes_in_flight() + bytes;
        let count = count as u64;
        self.sent
            .insert(tag, Sent { first: batch_first, count, bytes, bytes_in_flight, at, since, open, stale: false });
    }

    /// Sends everything without an answer again, in order. Late answers count if they are final.
    pub fn rewind(&mut self) {
        self.next = self.first;
        self.sent.values_mut().for_each(|sent| sent.stale = true);
    }

    /// Gives up the connection: no answer to its requests will arrive.
    pub fn lose_connection(&mut self) {
        self.limit = FlightLimit::default();
        self.rewind();
        for sent in std::mem::take(&mut self.sent).into_values() {
            self.doubt(&sent);
        }
    }

    fn doubt(&mut self, sent: &Sent) {
        for number in sent.first..sent.first + sent.count {
            if let Some(slot) = self.slot(number) {
                slot.doubtful = true;
            }
        }
    }

    /// Handles an answer that arrived at `at`.
    pub fn answer(&mut self, tag: u64, response: &PublishResponse, at: Duration) -> Verdict {
        let Some(sent) = self.sent.remove(&tag) else { return Verdict::Go };
        self.round_trip = at.saturating_sub(sent.at);
        if let Some(failure) = &response.failure {
            let error = Error::from_failure(failure, response.leader);
            if error.outcome == Outcome::Unknown {
                self.doubt(&sent);
            }
            return if sent.stale { Verdict::Go } else { self.fail(error) };
        }
        self.limit.note_answer(sent.bytes_in_flight, self.round_trip);
        let mut verdict = Verdict::Go;
        for became in &response.outcomes {
            let numbers = became.first_number..became.first_number.saturating_add(u64::from(became.count));
            let numbers = numbers.start.max(sent.first)..numbers.end.min(sent.first + sent.count);
            let ack = |number: u64, first: u64, duplicate| Ack {
                sequence: Sequence(if first == 0 { 0 } else { first.saturating_add(number - became.first_number) }),
                duplicate,
                time_ms: response.time_ms,
                voters: response.voters,
                sent_to: None,
            };
            match &became.outcome {
                Some(Became::Stored(stored)) => {
                    numbers.for_each(|number| self.settle(number, Ok(ack(number, stored.first_sequence, false))));
                }
                Some(Became::Duplicate(stored)) => {
                    numbers.for_each(|number| self.settle(number, Ok(ack(number, stored.first_sequence, true))));
                }
                Some(Became::Reject(reject)) if !sent.stale && verdict == Verdict::Go => {
                    verdict = self.reject(&sent, numbers, reject);
                }
                Some(Became::Reject(reject)) if uses_number(reject.error_code()) => {
                    numbers.for_each(|number| self.settle(number, Err(error_of(reject))));
                }
                // An answer that fits no stored room leaves the message without one.
                Some(Became::Reject(_) | Became::Accepted(_)) | None => {}
            }
        }
        self.resolve();
        self.linger = self.linger(&sent, at);
        if verdict == Verdict::Go && !sent.stale && self.unanswered(&sent) {
            self.rewind();
            return Verdict::Retry(Error::lost("publish: the node's response does not cover all messages"));
        }
        verdict
    }

    fn unanswered(&mut self, sent: &Sent) -> bool {
        (sent.first..sent.first + sent.count).any(|number| self.slot(number).is_some_and(|slot| slot.result.is_none()))
    }

    fn reject(&mut self, sent: &Sent, numbers: std::ops::Range<u64>, reject: &Reject) -> Verdict {
        let error = error_of(reject);
        match error.code {
            // Messages that were answered before this request was sent precede it in the log, so the room cannot lack
            // them.
            ErrorCode::OutOfOrder if reject.expected < sent.open => {
                let message = format!(
                    "publish: the node asks for this producer's message number {}, although it has already answered \
                     number {}, so the cluster has lost messages of this producer, as in a restore from a backup; open a \
                     new publisher to continue",
                    reject.expected,
                    sent.open - 1
                );
                Verdict::Fatal(Error { message, ..error })
            }
            // A later request overtook an earlier one on its way into the log.
            ErrorCode::OutOfOrder => {
                self.rewind();
                Verdict::Resend(error)
            }
            // The same at the start: the request that opens the producer was overtaken.
            ErrorCode::UnknownProducer if sent.open == 1 && sent.first > 1 => {
                self.rewind();
                Verdict::Resend(error)
            }
            ErrorCode::UnknownProducer if self.first_open() == 1 => {
                self.rewind();
                Verdict::NotOpened(error)
            }
            ErrorCode::UnknownProducer if self.can_reopen() => Verdict::Reopen,
            ErrorCode::UnknownProducer => Verdict::Fatal(error),
            _ => {
                numbers.for_each(|number| self.settle(number, Err(error.clone())));
                Verdict::Go
            }
        }
    }

    fn fail(&mut self, error: Error) -> Verdict {
        let again = matches!(error.code, ErrorCode::Unauthenticated | ErrorCode::OutOfOrder);
        if error.is_transient() || again {
            self.rewind();
            return Verdict::Retry(error);
        }
        if error.code == ErrorCode::UnknownProducer && self.can_reopen() {
            return Verdict::Reopen;
        }
        Verdict::Fatal(error)
    }

    /// Number of the first message without a known answer.
    fn first_open(&self) -> u64 {
        self.first + self.slots.iter().take_while(|slot| slot.result.is_some()).count() as u64
    }

    /// Returns whether an attempt to send one of the messages had no answer.
    pub fn is_doubtful(&self) -> bool {
        self.slots.iter().any(|slot| slot.doubtful)
    }

    /// Returns whether no message can have been stored under its number: each attempt was or will be refused, as only
    /// number 1 opens a producer.
    fn can_reopen(&self) -> bool {
        self.first_open() > 1 && self.slots.iter().all(|slot| !slot.doubtful && slot.result.is_none())
    }

    /// Renumbers the unresolved messages as the first ones of a new producer.
    pub fn reopen(&mut self) {
        (self.first, self.next, self.stale) = (1, 1, 0);
        self.sent.clear();
        self.slots.iter_mut().for_each(|slot| slot.attempts = 0);
    }

    fn settle(&mut self, number: u64, result: Result<Ack, Error>) {
        if let Some(slot) = self.slot(number) {
            slot.result.get_or_insert(result);
        }
    }

    /// Delivers the available answers, in order.
    fn resolve(&mut self) {
        while self.slots.front().is_some_and(|slot| slot.result.is_some()) {
            let Some(Slot { push, result: Some(result), .. }) = self.slots.pop_front() else { return };
            self.first += 1;
            self.stale += u64::from(result.as_ref().is_err_and(|error| error.code == ErrorCode::EpochStale));
            // The receipt may have been dropped.
            let _ = push.done.send(result);
            drop(push.permits);
        }
        self.next = self.next.max(self.first);
    }

    /// Answers all messages with `error`; those with an attempt without an answer may have been stored. Returns whether
    /// there is such a message.
    pub fn fail_all(&mut self, error: &Error) -> bool {
        self.lose_connection();
        let is_in_doubt = self.slots.iter().any(|slot| slot.doubtful && slot.result.is_none());
        let certain = error.clone().without_effect();
        let doubtful = certain.clone().unanswered();
        for slot in &mut self.slots {
            slot.result.get_or_insert_with(|| Err(if slot.doubtful { doubtful.clone() } else { certain.clone() }));
        }
        self.resolve();
        is_in_doubt
    }
}

/// Returns whether the log remembers a refusal with this code under the message's number.
fn uses_number(code: ErrorCode) -> bool {
    code.retry() == Retry::Never || matches!(code, ErrorCode::EpochStale | ErrorCode::OutOfRange)
}

/// The error of a refused message. Only a reply can be out of range.
fn error_of(reject: &Reject) -> Error {
    let error = Error::from_reject(reject);
    if error.code == ErrorCode::OutOfRange { error.into_lost_message() } else { error }
}

#[cfg(test)]
#[path = "window_tests.rs"]
mod tests;
