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

use super::control::response;
use super::delays::DelayDetector;
use super::lazy_followers::{FollowerSlot, LAZY_FOLLOWER_DELAY, LEADER_STOPPED_SENDING};
use super::message::{append_frame, decode_append_response};
use super::position::Position;
use super::progress::Progress;
use super::{REQUESTS_IN_FLIGHT_MAX, RpcResult, unreachable};
use crate::distance::{allowance, extra_depth, round_trip};
use crate::env::{AsyncRuntime, Env, FrameRx, FrameTx, Instant, InstantOf, Net, NetError, now};
use crate::stream::{EagerDuplex, EagerRx, decode};
use crate::types::{LogId, TypeConfig};

/// Maximum time for which a new commit index is delayed so that it can be sent with the next entries.
const COMMIT_INDEX_DELAY_MAX: Duration = Duration::from_millis(10);
/// After a follower has reported a waiting reader, commit indexes are sent to it without delay for this long.
const READER_WAIT_GRACE: Duration = Duration::from_secs(1);
/// An answer is late if it takes longer than `LATE_ANSWER_FACTOR` times the average latency plus `LATE_ANSWER_MARGIN`.
const LATE_ANSWER_FACTOR: u32 = 2;
const LATE_ANSWER_MARGIN: Duration = Duration::from_micros(500);
/// A stream with requests in flight is replaced if the follower is silent for this long. The timeout is generous, since
/// a new stream must resend the incomplete request, and heartbeats detect a dead follower much sooner.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum unanswered bytes on an append stream. This allows 200 Mbit/s at a round-trip time of 300 ms.
const BYTES_IN_FLIGHT_MAX: u64 = 8 << 20;

type ReceivedResponse = Result<peer::RaftResponse, NetError>;
type Request<E> = AppendEntriesRequest<TypeConfig<E>>;
pub(super) type Item<E> = RpcResult<E, AppendResult<TypeConfig<E>>>;
type Tx<E> = <<E as Env>::Net as Net>::Tx;
/// Holds an idle append stream for reuse, because openraft ends its replication session after each probe.
pub(super) type IdleStreamSlot<E> = Arc<Mutex<Option<AppendLink<E>>>>;

/// An open append stream that has no requests in flight.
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
    /// Time without a frame from the follower after which the stream fails. An allowance for distance is added to it.
    pub silence_timeout: Duration,
}

/// The sending half of an append stream. It writes one frame at a time, and is busy while flow control blocks that
/// frame.
struct FrameWriter<E: Env> {
    idle: Option<Tx<E>>,
    busy: Option<BoxFuture<'static, Result<Tx<E>, NetError>>>,
}

impl<E: Env> FrameWriter<E> {
    fn begin(&mut self, frame: Vec<Bytes>) {
        let mut tx = self.idle.take().expect("one frame is written at a time");
        self.busy = Some(Box::pin(async move { tx.send(frame).await.map(|()| tx) }));
    }

    /// Waits until the current frame is completely written. Never returns if no frame is being written. Cancel safe.
    async fn wait_written(&mut self) -> Result<(), NetError> {
        let Some(busy) = &mut self.busy else { return std::future::pending().await };
        let written = busy.await;
        self.busy = None;
        self.idle = Some(written?);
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
    at: InstantOf<E>,
}

struct Pipeline<E: Env, S> {
    context: SessionContext<E>,
    writer: FrameWriter<E>,
    answers: EagerRx<E>,
    position: Option<Position>,
    input: S,
    input_ended: bool,
    in_flight: VecDeque<InFlightRequest<E>>,
    in_flight_bytes: u64,
    /// The part of the bytes in flight that the follower has reported as received.
    reported_bytes: u64,
    /// The time since which this leader has been waiting for a frame from the follower.
    silent_since: InstantOf<E>,
    /// True once the follower has refused a request, after which it ends the stream.
    is_refused: bool,
    /// The time until which new entries are collected instead of sent, because the majority does not need this
    /// follower.
    lingers_until: Option<InstantOf<E>>,
    /// Moving average of the time from a request to its answer.
    average_latency: Duration,
    /// True if the answer to the oldest request in flight is overdue.
    late: bool,
    /// A request with only a commit index that is delayed to travel with the next entries, and the deadline for sending
    /// it.
    delayed_commit: Option<(Request<E>, InstantOf<E>)>,
    /// True if a reader on the follower's node is waiting for commits, or did so recently. `None` until the follower
    /// has reported this. It stays `None` for a follower of an older version, which answers every request.
    awaited: Option<bool>,
    awaited_until: Option<InstantOf<E>>,
}

/// An event that the loop of an append pipeline handles.
enum PipelineEvent<E: Env> {
    Written(Result<(), NetError>),
    Answer(ReceivedResponse),
    Request(Option<Request<E>>),
    CommitIndexDue,
    LingerEnded,
    Late,
    Silence,
}

/// Sends the requests of `input` and returns their answers, in order. Ends with the input or with an error.
pub(super) fn stream<E: Env, S>(
    link: AppendLink<E>,
    input: S,
    context: SessionContext<E>,
) -> impl Stream<Item = Item<E>> + Send
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig<E>>> + Unpin + Send + 'static,
{
    let pipeline: Pipeline<E, S> = Pipeline {
        context,
        writer: FrameWriter { idle: Some(link.tx), busy: None },
        answers: link.answers,
        position: link.position,
        input,
        input_ended: false,
        in_flight: VecDeque::with_capacity(REQUESTS_IN_FLIGHT_MAX),
        in_flight_bytes: 0,
        reported_bytes: 0,
        silent_since: now::<E>(),
        is_refused: false,
        lingers_until: None,
        average_latency: Duration::ZERO,
        late: false,
        delayed_commit: None,
        awaited: None,
        awaited_until: None,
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
    async fn next(&mut self) -> Option<Item<E>> {
        loop {
            if self.is_idle() && self.input_ended {
                return None;
            }
            match self.next_event().await {
                PipelineEvent::Written(Ok(())) => {}
                PipelineEvent::Written(Err(error)) => return Some(Err(unreachable(error))),
                PipelineEvent::Answer(answer) => {
                    if let Some(item) = self.handle_response(answer).map_err(unreachable).transpose() {
                        return Some(item);
                    }
                }
                PipelineEvent::Silence => {
                    return Some(Err(unreachable(format!(
                        "no progress for {} ms",
                        self.silent_since.elapsed().as_millis()
                    ))));
                }
                PipelineEvent::CommitIndexDue => self.send_delayed_commit(),
                PipelineEvent::LingerEnded if self.context.slot.is_silent() => {
                    return Some(Err(unreachable(LEADER_STOPPED_SENDING)));
                }
                PipelineEvent::LingerEnded => self.lingers_until = None,
                PipelineEvent::Late => {
                    self.late = true;
                    self.context.slot.note_late();
                }
                PipelineEvent::Request(Some(mut request)) => {
                    let position = self.position.filter(|_| self.in_flight.is_empty());
                    if let Some(known) = position.and_then(|position| position.answer::<E>(&mut request)) {
                        return Some(Ok(known));
                    }
                    self.send_or_delay(request);
                }
                PipelineEvent::Request(None) => {
                    self.input_ended = true;
                    self.send_delayed_commit();
                }
            }
        }
    }

    async fn next_event(&mut self) -> PipelineEvent<E> {
        let round_trip = round_trip(&self.context.env, self.context.follower);
        let has_room = self.in_flight.len() < REQUESTS_IN_FLIGHT_MAX + extra_depth(round_trip)
            && self.in_flight_bytes < BYTES_IN_FLIGHT_MAX;
        let may_write = self.writer.idle.is_some();
        let may_send = may_write && has_room && !self.input_ended && self.lingers_until.is_none();
        let delayed_commit = self.delayed_commit.as_ref().map(|(_, until)| *until).filter(|_| may_write);
        let lingers_until = self.lingers_until;
        let late = self.in_flight.front().filter(|_| !self.late);
        let late = late.map(|asked| asked.at + self.average_latency * LATE_ANSWER_FACTOR + LATE_ANSWER_MARGIN);
        let silence =
            (!self.is_idle()).then(|| self.silent_since + self.context.silence_timeout + allowance(round_trip));
        tokio::select! {
            biased;
            written = self.writer.wait_written() => PipelineEvent::Written(written),
            frame = self.answers.recv(), if !self.in_flight.is_empty() => PipelineEvent::Answer(frame.and_then(decode)),
            () = self.context.slot.woken() => PipelineEvent::LingerEnded,
            request = self.input.next(), if may_send => PipelineEvent::Request(request),
            () = sleep_until::<E>(lingers_until), if lingers_until.is_some() => PipelineEvent::LingerEnded,
            () = sleep_until::<E>(delayed_commit), if delayed_commit.is_some() => PipelineEvent::CommitIndexDue,
            () = sleep_until::<E>(late), if late.is_some() => PipelineEvent::Late,
            () = sleep_until::<E>(silence), if silence.is_some() => PipelineEvent::Silence,
        }
    }

    fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.writer.idle.is_some()
    }

    /// Stores the stream for reuse by the next replication session, unless it has failed or has requests in flight.
    fn keep_stream_for_reuse(self) {
        if let Some(tx) = self.writer.idle.filter(|_| !self.is_refused && self.in_flight.is_empty()) {
            *self.context.idle_stream.lock() = Some(AppendLink { tx, answers: self.answers, position: self.position });
        }
    }

    /// Sends a request. A request without entries may be delayed, so that its commit index travels with the next
    /// entries.
    fn send_or_delay(&mut self, request: Request<E>) {
        let awaited = match self.awaited {
            Some(awaited) if request.entries.is_empty() => awaited,
            // This includes the first request of a stream, which may be a probe.
            _ => {
                self.delayed_commit = None;
                return self.send_and_track(&request);
            }
        };
        let until = self.delayed_commit.take().map_or_else(|| now::<E>() + COMMIT_INDEX_DELAY_MAX, |(_, until)| until);
        self.delayed_commit = Some((request, until));
        if awaited {
            self.send_delayed_commit();
        }
    }

    fn send_and_track(&mut self, request: &Request<E>) {
        let (previous, at) = (request.prev_log_id, now::<E>());
        let last = request.entries.last().map(|entry| entry.log_id).or(previous);
        let bytes = self.send(request, false);
        self.in_flight.push_back(InFlightRequest { previous, last, bytes, at });
        self.in_flight_bytes += bytes;
        self.lingers_until = self.context.slot.may_delay_after(&request.entries).then(|| at + LAZY_FOLLOWER_DELAY);
    }

    /// Sends the delayed commit index, if there is one.
    fn send_delayed_commit(&mut self) {
        if let Some((request, _)) = self.delayed_commit.take() {
            self.send(&request, true);
        }
    }

    /// Begins to write a request, and returns its size in bytes.
    fn send(&mut self, request: &Request<E>, silent: bool) -> u64 {
        if self.is_idle() {
            self.silent_since = now::<E>();
        }
        let frame = append_frame::<E>(request, silent, self.context.delays.timestamp_ms());
        let bytes = frame.iter().map(|part| part.len() as u64).sum();
        self.writer.begin(frame);
        bytes
    }

    /// Handles a frame from the follower; `None` if it only reports progress.
    fn handle_response(&mut self, answer: ReceivedResponse) -> Result<Option<AppendResult<TypeConfig<E>>>, String> {
        let response = response(answer.map_err(|error| error.to_string())?)?;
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
        self.average_latency = (self.average_latency * 7 + asked.at.elapsed()) / 8;
        self.late = false;
        if let Response::Append(answer) = &response {
            self.note_awaited(answer.awaited);
        }

        let result = decode_append_response::<E>(response, asked.previous, asked.last)?;
        self.is_refused = result.is_err();
        if let Ok(Some(matched)) = result {
            self.context.progress.note_delivered(self.context.follower, asked.bytes - reported);
            self.position.iter_mut().for_each(|position| position.advance(matched));
        }
        Ok(Some(result))
    }

    fn note_awaited(&mut self, said: Option<bool>) {
        let now = now::<E>();
        if said == Some(true) {
            self.awaited_until = Some(now + READER_WAIT_GRACE);
        }
        self.awaited = said.map(|_| self.awaited_until.is_some_and(|until| now < until));
        self.context.slot.answered(self.awaited.unwrap_or(true));
    }
}

async fn sleep_until<E: Env>(moment: Option<InstantOf<E>>) {
    let left = moment.map_or(Duration::ZERO, |moment| moment.saturating_duration_since(now::<E>()));
    <E::Rt as AsyncRuntime>::sleep(left).await;
}

#[cfg(test)]
#[path = "append_tests.rs"]
mod tests;
