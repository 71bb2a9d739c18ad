use std::sync::Arc;

use prost::Message;
use tokio::sync::mpsc;
use unibus_proto::id::NodeId;
use unibus_proto::peer::append_response::Result as Outcome;
use unibus_proto::peer::raft_request;

use super::super::lazy_followers::LazyFollowers;
use super::super::message::encode_stream_result;
use super::super::pipes::{PipeEnv, PipeNet, PipeRx, PipeTx};
use super::*;
use crate::codec::encode_log_id;
use crate::env::{now, sleep, spawn};
use crate::types::{Entry, Payload, Proposal, Vote, log_id};

/// The leader's side of a stream. The test plays Raft on one end and the follower on the other.
struct Ends {
    raft: mpsc::UnboundedSender<Request<PipeEnv>>,
    frames: mpsc::UnboundedReceiver<Bytes>,
    answers: mpsc::UnboundedSender<Bytes>,
}

fn id(index: u64) -> LogId {
    log_id(1, NodeId(1), index)
}

/// A request with the entries (`previous`, `last`] and a commit index.
fn request(previous: u64, last: u64, committed: u64) -> Request<PipeEnv> {
    let entry = |index| Entry { log_id: id(index), payload: Payload::Normal(Proposal(vec![1].into())) };
    Request::<PipeEnv> {
        vote: Vote { leader_id: id(1).leader_id, committed: true },
        prev_log_id: Some(id(previous)),
        entries: (previous + 1..=last).map(entry).collect(),
        leader_commit: Some(id(committed)),
    }
}

fn context(slot: FollowerSlot) -> SessionContext<PipeEnv> {
    SessionContext {
        env: PipeEnv::with_net(1, PipeNet),
        follower: NodeId(3),
        slot,
        delays: Arc::new(DelayDetector::new(0, Duration::ZERO)),
        progress: Arc::new(Progress::new(Arc::default())),
        idle_stream: Arc::default(),
        silence_timeout: SILENCE_TIMEOUT,
    }
}

fn link(tx: PipeTx, rx: PipeRx, position: Option<Position>) -> AppendLink<PipeEnv> {
    AppendLink::new((tx, EagerRx::of_accepted(rx)), position)
}

fn start() -> Ends {
    start_as(Arc::new(LazyFollowers::new(NodeId(1))).register_follower(NodeId(3)))
}

fn start_as(slot: FollowerSlot) -> Ends {
    let ((raft, mut input), (tx, frames), (answers, rx)) =
        (mpsc::unbounded_channel(), mpsc::unbounded_channel(), mpsc::unbounded_channel());
    let input = Box::pin(futures::stream::poll_fn(move |context| input.poll_recv(context)));
    let stream = run_append_pipeline(link(PipeTx(tx), PipeRx(rx), None), input, context(slot));
    spawn::<PipeEnv>(stream.for_each(|answer| async move {
        answer.expect("no answer is an error").expect("accepted");
    }));
    Ends { raft, frames, answers }
}

impl Ends {
    /// The next request to the follower: its last entry, its commit index, and whether it wants no answer.
    async fn sent(&mut self) -> (Option<u64>, u64, bool) {
        let frame = self.frames.recv().await.expect("the leader goes on");
        let request = peer::RaftRequest::decode(frame).expect("a request").request;
        let Some(raft_request::Request::Append(append)) = request else { panic!("an append") };
        let last = append.entries.last().map(|entry| entry.log_id.expect("an id").index);
        (last, append.committed.expect("a commit index").index, append.silent)
    }

    /// Answers as the follower; `awaited` is `None` for an earlier version.
    fn answer(&self, upto: u64, awaited: Option<bool>) {
        let mut response = encode_stream_result::<PipeEnv>(&Ok(Some(id(upto))), awaited == Some(true));
        let Response::Append(answer) = &mut response else { panic!("an append") };
        assert_eq!((answer.result(), answer.log_id), (Outcome::Partial, Some(encode_log_id(&id(upto)))));
        answer.awaited = awaited;
        let frame = peer::RaftResponse { error: String::new(), response: Some(response) }.encode_to_vec();
        self.answers.send(frame.into()).expect("the leader goes on");
    }

    fn ask(&self, request: Request<PipeEnv>) {
        self.raft.send(request).expect("the leader goes on");
    }
}

#[tokio::test(start_paused = true)]
async fn a_commit_index_goes_with_the_entries_that_come_soon() {
    let mut ends = start();
    ends.ask(request(4, 5, 4));
    assert_eq!(ends.sent().await, (Some(5), 4, false));
    ends.answer(5, Some(false));
    sleep::<PipeEnv>(COMMIT_INDEX_DELAY_MAX).await;
    let start = now::<PipeEnv>();
    ends.ask(request(5, 5, 5));
    sleep::<PipeEnv>(COMMIT_INDEX_DELAY_MAX / 2).await;
    ends.ask(request(5, 6, 5));
    assert_eq!(ends.sent().await, (Some(6), 5, false));
    assert_eq!(start.elapsed(), COMMIT_INDEX_DELAY_MAX / 2);
    ends.answer(6, Some(false));
    sleep::<PipeEnv>(3 * COMMIT_INDEX_DELAY_MAX).await;
    assert!(ends.frames.try_recv().is_err(), "it was told");
}

#[tokio::test(start_paused = true)]
async fn a_commit_index_is_told_without_entries_in_the_end_and_nobody_answers() {
    let mut ends = start();
    ends.ask(request(4, 5, 4));
    ends.sent().await;
    ends.answer(5, Some(false));
    sleep::<PipeEnv>(COMMIT_INDEX_DELAY_MAX).await;
    let start = now::<PipeEnv>();
    for committed in [3, 4, 5] {
        ends.ask(request(5, 5, committed));
        sleep::<PipeEnv>(COMMIT_INDEX_DELAY_MAX / 4).await;
    }
    assert_eq!(ends.sent().await, (None, 5, true), "the newest");
    assert!(start.elapsed() <= COMMIT_INDEX_DELAY_MAX + Duration::from_millis(1), "after {:?}", start.elapsed());
    // It would fail after `SILENCE_TIMEOUT` if it expected an answer.
    sleep::<PipeEnv>(Duration::from_secs(600)).await;
    ends.ask(request(5, 6, 5));
    assert_eq!(ends.sent().await, (Some(6), 5, false));
}

#[tokio::test(start_paused = true)]
async fn a_commit_index_is_told_at_once_where_somebody_waits_for_it() {
    let mut ends = start();
    ends.ask(request(4, 5, 4));
    ends.sent().await;
    ends.answer(5, Some(true));
    sleep::<PipeEnv>(COMMIT_INDEX_DELAY_MAX).await;
    let start = now::<PipeEnv>();
    ends.ask(request(5, 5, 5));
    assert_eq!(ends.sent().await, (None, 5, true));
    assert_eq!(start.elapsed(), Duration::ZERO);
}

/// P14: an answer from an earlier version must not be taken for the answer to another request.
#[tokio::test(start_paused = true)]
async fn p14_a_follower_that_does_not_know_silence_is_asked_each_time() {
    let mut ends = start();
    ends.ask(request(4, 5, 4));
    ends.sent().await;
    ends.answer(5, None);
    for committed in [5, 6] {
        ends.ask(request(5, 5, committed));
        assert_eq!(ends.sent().await, (None, committed, false));
        ends.answer(5, None);
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_request_of_a_stream_is_a_question() {
    let mut ends = start();
    ends.ask(request(5, 5, 5));
    assert_eq!(ends.sent().await, (None, 5, false));
}

/// Nodes 1 to 3 vote, and 1 leads. No reader waits on node 2 or on node 3; the test has the stream to 3.
async fn spared() -> (FollowerSlot, Ends) {
    let lazy_followers = Arc::new(LazyFollowers::of(NodeId(1), (1..=3).map(NodeId).collect()));
    let needed = lazy_followers.register_follower(NodeId(2));
    needed.record_answer(false);
    let mut ends = start_as(lazy_followers.register_follower(NodeId(3)));
    ends.ask(request(4, 5, 4));
    assert_eq!(ends.sent().await, (Some(5), 4, false));
    ends.answer(5, Some(false));
    sleep::<PipeEnv>(LAZY_FOLLOWER_DELAY).await;
    (needed, ends)
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_no_majority_needs_gets_entries_now_and_then() {
    let (_needed, mut ends) = spared().await;
    let start = now::<PipeEnv>();
    for last in 6..=8 {
        ends.ask(request(last - 1, last, 5));
    }
    assert_eq!(ends.sent().await, (Some(6), 5, false), "nothing waits after a pause");
    assert_eq!(start.elapsed(), Duration::ZERO);
    ends.answer(6, Some(false));
    assert_eq!(ends.sent().await, (Some(7), 5, false));
    assert!(
        (LAZY_FOLLOWER_DELAY..LAZY_FOLLOWER_DELAY + Duration::from_millis(2)).contains(&start.elapsed()),
        "after {:?}",
        start.elapsed()
    );
    ends.answer(7, Some(true));
    assert_eq!(ends.sent().await, (Some(8), 5, false));
    ends.answer(8, Some(false));
    let start = now::<PipeEnv>();
    for last in 9..=10 {
        ends.ask(request(last - 1, last, 5));
        assert_eq!(ends.sent().await, (Some(last), 5, false));
    }
    assert_eq!(start.elapsed(), Duration::ZERO, "somebody has just waited there");
}

/// P11: a commit must not wait for a follower that hangs while another could take its place.
#[tokio::test(start_paused = true)]
async fn p11_who_was_spared_steps_in_for_one_that_is_late_or_gone() {
    for is_gone in [false, true] {
        let (needed, mut ends) = spared().await;
        ends.ask(request(5, 6, 5));
        assert_eq!(ends.sent().await, (Some(6), 5, false));
        ends.answer(6, Some(false));
        ends.ask(request(6, 7, 5));
        sleep::<PipeEnv>(LAZY_FOLLOWER_DELAY / 4).await;
        assert!(ends.frames.try_recv().is_err(), "it is spared");
        let start = now::<PipeEnv>();
        if is_gone {
            drop(needed)
        } else {
            needed.mark_answer_overdue()
        }
        assert_eq!(ends.sent().await, (Some(7), 5, false));
        assert_eq!(start.elapsed(), Duration::ZERO);
    }
}

/// P11: anything that a silent leader sends would keep the followers from electing another one.
#[tokio::test(start_paused = true)]
async fn p11_a_silent_leader_tells_a_follower_nothing_on_an_old_stream_or_a_new_one() {
    for is_open in [true, false] {
        let lazy_followers = Arc::new(LazyFollowers::new(NodeId(1)));
        let old = is_open.then(|| lazy_followers.register_follower(NodeId(3)));
        lazy_followers.set_sending_stopped(true);
        let slot = old.unwrap_or_else(|| lazy_followers.register_follower(NodeId(3)));
        let ((tx, mut frames), (_answers, rx)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let input = futures::stream::iter([request(4, 5, 4)]).chain(futures::stream::pending());
        let mut said = Box::pin(run_append_pipeline(link(PipeTx(tx), PipeRx(rx), None), input, context(slot)));
        assert!(said.next().await.expect("an answer").is_err());
        assert!(frames.try_recv().is_err(), "it was told something");
        assert_eq!(lazy_followers.check_may_send(), Err(LEADER_STOPPED_SENDING_ERROR));
        lazy_followers.set_sending_stopped(false);
        assert_eq!(lazy_followers.check_may_send(), Ok(()));
    }
}

/// Starts a session that sends `requests` to a follower at `position`.
fn session(
    position: Option<Position>,
    requests: Vec<Request<PipeEnv>>,
) -> (impl Stream<Item = AppendStreamItem<PipeEnv>>, Ends) {
    let (tx, frames) = mpsc::unbounded_channel();
    let (answers, rx) = mpsc::unbounded_channel();
    let slot = Arc::new(LazyFollowers::new(NodeId(1))).register_follower(NodeId(3));
    let session =
        run_append_pipeline(link(PipeTx(tx), PipeRx(rx), position), futures::stream::iter(requests), context(slot));
    (session, Ends { raft: mpsc::unbounded_channel().0, frames, answers })
}

#[tokio::test(start_paused = true)]
async fn a_request_may_take_any_time_while_its_bytes_arrive_and_silence_ends_the_stream() {
    let (session, ends) = session(None, vec![request(4, 5, 4), request(5, 6, 4)]);
    let follower = async {
        for _ in 0..20 {
            sleep::<PipeEnv>(SILENCE_TIMEOUT / 2).await;
            let progress = peer::RaftResponse { error: String::new(), response: Some(Response::ReceivedBytes(1)) };
            ends.answers.send(progress.encode_to_vec().into()).expect("the leader goes on");
        }
        ends.answer(5, Some(false));
        now::<PipeEnv>()
    };
    let (answers, last_heard) = futures::join!(session.collect::<Vec<_>>(), follower);
    assert!(matches!(answers[..], [Ok(Ok(Some(matched))), Err(_)] if matched == id(5)), "{answers:?}");
    assert_eq!(last_heard.elapsed(), SILENCE_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_located_follower_gets_no_probes_and_no_entry_twice() {
    let position = Some(Position { matched: Some(id(20)), missing_from: 21 });
    let (probes, mut ends) = session(position, vec![request(8, 16, 4), request(21, 29, 4)]);
    let answers: Vec<_> = probes.map(Result::unwrap).collect().await;
    assert_eq!(answers, [Ok(Some(id(16))), Err(openraft::raft::AppendError::Conflict { log_id: id(21), hint: None })]);
    assert!(ends.frames.try_recv().is_err());

    let (overlapping, mut ends) = session(position, vec![request(16, 24, 4)]);
    ends.answer(24, Some(false));
    assert_eq!(overlapping.map(Result::unwrap).collect::<Vec<_>>().await, [Ok(Some(id(24)))]);
    assert_eq!(ends.frames.try_recv().unwrap(), encode_append_frame::<PipeEnv>(&request(20, 24, 4), false, 0).concat());
}

#[test]
fn p2_a_commit_index_of_a_later_leader_is_ignored() {
    use super::super::message::{decode_append, encode_append};

    let received = |leader_commit| {
        let sent = encode_append::<PipeEnv>(&Request::<PipeEnv> { leader_commit, ..request(4, 5, 4) });
        decode_append::<PipeEnv>(sent).unwrap().leader_commit
    };
    assert_eq!(received(Some(id(5))), Some(id(5)));
    assert_eq!(received(Some(log_id(2, NodeId(2), 5))), None);
}
