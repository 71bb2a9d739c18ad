//! The leader's side of an append stream. It pipelines requests, whose answers come back in order. The window of
//! unanswered requests grows with the round-trip time. The stream times out only if the follower is silent, since a
//! follower reports its progress on a request that takes long.
//!
//! A request with only a commit index gets no answer: the answer to a later request covers it, and heartbeats repeat
//! it. If no reader waits on the follower's node, the commit index is delayed by up to [`COMMIT_INDEX_DELAY_MAX`] so
//! that it can travel with the next entries. A message then takes two datagrams per follower instead of four. Followers
//! that the majority does not need get their entries in larger batches ([`super::lazy_followers`]).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use parking_lot::Mutex;
use unibus_proto::id::NodeId;
use unibus_proto::peer;
use unibus_proto::peer::raft_response::Response;

use super::control::response_or_error;
use super::delays::DelayDetector;
use super::lazy_followers::{FollowerSlot, LAZY_FOLLOWER_DELAY, LEADER_STOPPED_SENDING_ERROR};
use super::message::{decode_append_response, encode_append_frame};
use super::position::Position;
use super::progress::Progress;
use super::{REQUESTS_IN_FLIGHT_MAX, RpcResult, unreachable_error};
use crate::distance::{allowance, extra_depth, round_trip};
use crate::env::{AsyncRuntime, Env, FrameRx, FrameTx, Instant, InstantOf, Net, NetError, now};
use crate::stream::{EagerDuplex, EagerRx, decode};
use crate::types::{LogId, TypeConfig};

/// Maximum time for which a new commit index is delayed so that it can be sent with the next entries.
const COMMIT_INDEX_DELAY_MAX: Duration = Duration::from_millis(10);
/// Time for which the leader keeps sending commit indexes to a follower without delay, after the follower last reported
/// that a reader on its node waits for commits.
const PROMPT_COMMIT_NOTICE_PERIOD: Duration = Duration::from_secs(1);
/// An answer is late if it takes longer than `LATE_ANSWER_FACTOR` times the average latency plus `LATE_ANSWER_MARGIN`.
const LATE_ANSWER_FACTOR: u32 = 2;
const LATE_ANSWER_MARGIN: Duration = Duration::from_micros(500);
/// A stream with requests in flight is replaced if the follower is silent for this long. The timeout is generous, since
/// a new stream must resend the incomplete request, and heartbeats detect a dead follower much sooner.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum unanswered bytes on an append stream. This allows 200 Mbit/s at a round-trip time of 300 ms.
const BYTES_IN_FLIGHT_MAX: u64 = 8 << 20;

type ResponseResult = Result<peer::RaftResponse, NetError>;
type Request<E> = AppendEntriesRequest<TypeConfig<E>>;
pub(super) type AppendStreamItem<E> = RpcResult<E, AppendResult<TypeConfig<E>>>;
type Tx<E> = <<E as Env>::Net as Net>::Tx;
/// Holds an idle stream to a follower between replication sessions. The stream is reused because openraft starts a new
/// session after each request that probes the follower's log.
pub(super) type IdleStreamSlot<E> = Arc<Mutex<Option<AppendLink<E>>>>;

/// An open stream for sending log entries to a follower, with no requests in flight.
pub(super) struct AppendLink<E: Env> {
    tx: Tx<E>,
    answers: EagerRx<E>,
    position: Option<Position>,
}

impl<E: Env> AppendLink<E> {
    /// Wraps a newly opened stream. `position` is how far the follower's log matches, if that is known.
    pub fn new((tx, answers): EagerDuplex<E>, position: Option<Position>) -> Self {
        Self { tx, answers, position }
    }
}

/// The shared state and settings that one replication session to a follower uses.
pub(super) struct SessionContext<E: Env> {
    pub env: E,
    pub follower: NodeId,
    pub slot: FollowerSlot,
    pub delays: Arc<DelayDetector<E>>,
    pub progress: Arc<Progress<E>>,
    pub idle_stream: IdleStreamSlot<E>,
    /// Time without a frame from the follower after which the stream fails. Extra time is added for a follower with a
    /// long round trip.
    pub silence_timeout: Duration,
}

/// The sending half of the stream that carries log entries to a follower. It writes one frame at a time, and is busy
/// while flow control blocks that frame.
struct FrameWriter<E: Env> {
    idle_sender: Option<Tx<E>>,
    write_in_progress: Option<BoxFuture<'static, Result<Tx<E>, NetError>>>,
}

impl<E: Env> FrameWriter<E> {
    fn start_writing_frame(&mut self, frame: Vec<Bytes>) {
        let mut tx = self.idle_sender.take().expect("one frame is written at a time");
        self.write_in_progress = Some(Box::pin(async move { tx.send(frame).await.map(|()| tx) }));
    }

    /// Waits until the current frame is completely written. Never returns if no frame is being written. Cancel safe.
    async fn wait_written(&mut self) -> Result<(), NetError> {
        let Some(write_in_progress) = &mut self.write_in_progress else { return std::future::pending().await };
        let written = write_in_progress.await;
        self.write_in_progress = None;
        self.idle_sender = Some(written?);
        Ok(())
    }
}

/// An append request that was sent and has not been answered yet.
struct InFlightRequest<E: Env> {
    /// Log id of the entry that precedes the request's entries.
    previous: Option<LogId>,
    /// Log id of the request's last entry.
    last: Option<LogId>,
    bytes: u64,
    sent_at: InstantOf<E>,
}

struct Pipeline<E: Env, S> {
    context: SessionContext<E>,
    writer: FrameWriter<E>,
    answers: EagerRx<E>,
    position: Option<Position>,
    input: S,
    has_input_ended: bool,
    in_flight: VecDeque<InFlightRequest<E>>,
    in_flight_bytes: u64,
    /// Number of bytes of the unanswered requests that the follower has already reported as received.
    reported_bytes: u64,
    /// The time since which this leader has been waiting for a frame from the follower.
    silent_since: InstantOf<E>,
    /// True once the follower has refused a request, after which it ends the stream.
    is_refused: bool,
    /// The time until which new entries are held back and batched for this follower. Entries are held back only while
    /// the other followers suffice for a majority.
    batching_until: Option<InstantOf<E>>,
    /// Moving average of the time from a request to its answer.
    average_latency: Duration,
    /// True if the answer to the oldest request in flight is overdue.
    is_answer_overdue: bool,
    /// A request that only announces a new commit index, with its deadline. It is held back so that the index can
    /// travel with the next entries instead.
    delayed_commit: Option<(Request<E>, InstantOf<E>)>,
    /// Whether a subscription or read on the follower's node is waiting for commits, or did so recently. It is `None`
    /// until the follower has reported this. A follower of an older version never reports it, and answers every
    /// request.
    has_waiting_reader: Option<bool>,
    reader_waiting_until: Option<InstantOf<E>>,
}

/// An event that wakes the loop which sends log entries to one follower.
enum PipelineEvent<E: Env> {
    FrameWritten(Result<(), NetError>),
    Answer(ResponseResult),
    Request(Option<Request<E>>),
    CommitIndexDue,
    BatchingEnded,
    AnswerOverdue,
    FollowerSilent,
}

/// Sends the requests of `input` and returns their answers, in order. Ends with the input or with an error.
pub(super) fn run_append_pipeline<E: Env, S>(
    link: AppendLink<E>,
    input: S,
    context: SessionContext<E>,
) -> impl Stream<Item = AppendStreamItem<E>> + Send
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig<E>>> + Unpin + Send + 'static,
{
    let pipeline: Pipeline<E, S> = Pipeline {
        context,
        writer: FrameWriter { idle_sender: Some(link.tx), write_in_progress: None },
        answers: link.answers,
        position: link.position,
        input,
        has_input_ended: false,
        in_flight: VecDeque::with_capacity(REQUESTS_IN_FLIGHT_MAX),
        in_flight_bytes: 0,
        reported_bytes: 0,
        silent_since: now::<E>(),
        is_refused: false,
        batching_until: None,
        average_latency: Duration::ZERO,
        is_answer_overdue: false,
        delayed_commit: None,
        has_waiting_reader: None,
        reader_waiting_until: None,
    };
    futures::stream::unfold(Some(pipeline), |pipeline| async {
        let mut pipeline = pipeline?;
        match pipeline.next().await {
            Some(accepted @ Ok(Ok(_))) => Some((accepted, Some(pipeline))),
            Some(failed @ Err(_)) => Some((failed, None)),
            last => {
                pipeline.keep_stream_for_reuse();
                last.map(|refused| (refused, None))
            }
        }
    })
}

impl<E: Env, S> Pipeline<E, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig<E>>> + Unpin + Send + 'static,
{
    /// Waits for the next answer, and sends requests while the window has room.
    async fn next(&mut self) -> Option<AppendStreamItem<E>> {
        loop {
            if self.is_idle() && self.has_input_ended {
                return None;
            }
            match self.next_event().await {
                PipelineEvent::FrameWritten(Ok(())) => {}
                PipelineEvent::FrameWritten(Err(error)) => return Some(Err(unreachable_error(error))),
                PipelineEvent::Answer(answer) => {
                    if let Some(item) = self.handle_response(answer).map_err(unreachable_error).transpose() {
                        return Some(item);
                    }
                }
                PipelineEvent::FollowerSilent => {
                    return Some(Err(unreachable_error(format!(
                        "no progress for {} ms",
                        self.silent_since.elapsed().as_millis()
                    ))));
                }
                PipelineEvent::CommitIndexDue => self.send_delayed_commit(),
                PipelineEvent::BatchingEnded if self.context.slot.is_silent() => {
                    return Some(Err(unreachable_error(LEADER_STOPPED_SENDING_ERROR)));
                }
                PipelineEvent::BatchingEnded => self.batching_until = None,
                PipelineEvent::AnswerOverdue => {
                    self.is_answer_overdue = true;
                    self.context.slot.mark_answer_overdue();
                }
                PipelineEvent::Request(Some(mut request)) => {
                    let position = self.position.filter(|_| self.in_flight.is_empty());
                    if let Some(known) = position.and_then(|position| position.answer::<E>(&mut request)) {
                        return Some(Ok(known));
                    }
                    self.send_or_delay_request(request);
                }
                PipelineEvent::Request(None) => {
                    self.has_input_ended = true;
                    self.send_delayed_commit();
                }
            }
        }
    }

    async fn next_event(&mut self) -> PipelineEvent<E> {
        let round_trip = round_trip(&self.context.env, self.context.follower);
        let has_room = self.in_flight.len() < REQUESTS_IN_FLIGHT_MAX + extra_depth(round_trip)
            && self.in_flight_bytes < BYTES_IN_FLIGHT_MAX;
        let may_write = self.writer.idle_sender.is_some();
        let may_send = may_write && has_room && !self.has_input_ended && self.batching_until.is_none();
        let delayed_commit = self.delayed_commit.as_ref().map(|(_, until)| *until).filter(|_| may_write);
        let batching_until = self.batching_until;
        let late = self.in_flight.front().filter(|_| !self.is_answer_overdue);
        let late = late.map(|asked| asked.sent_at + self.average_latency * LATE_ANSWER_FACTOR + LATE_ANSWER_MARGIN);
        let silence =
            (!self.is_idle()).then(|| self.silent_since + self.context.silence_timeout + allowance(round_trip));
        tokio::select! {
            biased;
            written = self.writer.wait_written() => PipelineEvent::FrameWritten(written),
            frame = self.answers.recv(), if !self.in_flight.is_empty() => PipelineEvent::Answer(frame.and_then(decode)),
            () = self.context.slot.wait_until_woken() => PipelineEvent::BatchingEnded,
            request = self.input.next(), if may_send => PipelineEvent::Request(request),
            () = sleep_until::<E>(batching_until), if batching_until.is_some() => PipelineEvent::BatchingEnded,
            () = sleep_until::<E>(delayed_commit), if delayed_commit.is_some() => PipelineEvent::CommitIndexDue,
            () = sleep_until::<E>(late), if late.is_some() => PipelineEvent::AnswerOverdue,
            () = sleep_until::<E>(silence), if silence.is_some() => PipelineEvent::FollowerSilent,
        }
    }

    fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.writer.idle_sender.is_some()
    }

    /// Stores the stream for reuse by the next replication session, unless it has failed or has requests in flight.
    fn keep_stream_for_reuse(self) {
        if let Some(tx) = self.writer.idle_sender.filter(|_| !self.is_refused && self.in_flight.is_empty()) {
            *self.context.idle_stream.lock() = Some(AppendLink { tx, answers: self.answers, position: self.position });
        }
    }

    /// Sends a request. A request without entries may be delayed, so that its commit index travels with the next
    /// entries.
    fn send_or_delay_request(&mut self, request: Request<E>) {
        let awaited = match self.has_waiting_reader {
            Some(awaited) if request.entries.is_empty() => awaited,
            // This includes the first request of a stream, which may be a probe.
            _ => {
                self.delayed_commit = None;
                return self.send_tracked_request(&request);
            }
        };
        let until = self.delayed_commit.take().map_or_else(|| now::<E>() + COMMIT_INDEX_DELAY_MAX, |(_, until)| until);
        self.delayed_commit = Some((request, until));
        if awaited {
            self.send_delayed_commit();
        }
    }

    fn send_tracked_request(&mut self, request: &Request<E>) {
        let (previous, sent_at) = (request.prev_log_id, now::<E>());
        let last = request.entries.last().map(|entry| entry.log_id).or(previous);
        let bytes = self.start_sending_request(request, false);
        self.in_flight.push_back(InFlightRequest { previous, last, bytes, sent_at });
        self.in_flight_bytes += bytes;
        self.batching_until =
            self.context.slot.may_delay_request_after(&request.entries).then(|| sent_at + LAZY_FOLLOWER_DELAY);
    }

    /// Sends the delayed commit index, if there is one.
    fn send_delayed_commit(&mut self) {
        if let Some((request, _)) = self.delayed_commit.take() {
            self.start_sending_request(&request, true);
        }
    }

    /// Begins to write a request, and returns its size in bytes.
    fn start_sending_request(&mut self, request: &Request<E>, silent: bool) -> u64 {
        if self.is_idle() {
            self.silent_since = now::<E>();
        }
        let frame = encode_append_frame::<E>(request, silent, self.context.delays.timestamp_ms());
        let bytes = frame.iter().map(|part| part.len() as u64).sum();
        self.writer.start_writing_frame(frame);
        bytes
    }

    /// Handles a frame from the follower; `None` if it only reports progress.
    fn handle_response(&mut self, answer: ResponseResult) -> Result<Option<AppendResult<TypeConfig<E>>>, String> {
        let response = response_or_error(answer.map_err(|error| error.to_string())?)?;
        self.silent_since = now::<E>();
        if let Response::ReceivedBytes(bytes) = response {
            self.reported_bytes = self.reported_bytes.saturating_add(bytes);
            self.context.progress.note_delivered(self.context.follower, bytes.min(self.in_flight_bytes));
            return Ok(None);
        }

        let asked = self.in_flight.pop_front().expect("an answer is awaited only for a request");
        let reported = self.reported_bytes.min(asked.bytes);
        self.reported_bytes -= reported;
        self.in_flight_bytes -= asked.bytes;
        self.average_latency = (self.average_latency * 7 + asked.sent_at.elapsed()) / 8;
        self.is_answer_overdue = false;
        if let Response::Append(answer) = &response {
            self.record_reader_waiting(answer.awaited);
        }

        let result = decode_append_response::<E>(response, asked.previous, asked.last)?;
        self.is_refused = result.is_err();
        if let Ok(Some(matched)) = result {
            self.context.progress.note_delivered(self.context.follower, asked.bytes - reported);
            self.position.iter_mut().for_each(|position| position.advance(matched));
        }
        Ok(Some(result))
    }

    fn record_reader_waiting(&mut self, said: Option<bool>) {
        let now = now::<E>();
        if said == Some(true) {
            self.reader_waiting_until = Some(now + PROMPT_COMMIT_NOTICE_PERIOD);
        }
        self.has_waiting_reader = said.map(|_| self.reader_waiting_until.is_some_and(|until| now < until));
        self.context.slot.record_answer(self.has_waiting_reader.unwrap_or(true));
    }
}

async fn sleep_until<E: Env>(moment: Option<InstantOf<E>>) {
    let left = moment.map_or(Duration::ZERO, |moment| moment.saturating_duration_since(now::<E>()));
    <E::Rt as AsyncRuntime>::sleep(left).await;
}

#[cfg(test)]
#[path = "append_tests.rs"]
mod tests;
