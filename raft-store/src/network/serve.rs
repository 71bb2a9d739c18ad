//! Passes incoming requests from peers to the group's local Raft instance. If the disk has no space for entries, they
//! are refused before Raft sees them, since a failed write to the log would stop the group.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::log::{Proposal, proposal::Command};
use unibus_proto::peer;
use unibus_proto::peer::raft_request::Request;
use unibus_proto::peer::raft_response::Response;

use super::elections::PRE_VOTE_SUPPRESSED_ERROR;
use super::message::{
    decode_append, decode_transfer, decode_vote_request, encode_append_response, encode_stream_result,
    encode_transfer_response, encode_vote_response,
};
use super::position::Position;
use super::{GroupPeers, StreamKind, receive};
use crate::codec::{decode_log_id, decode_vote, encode_log_id, required};
use crate::env::{Duplex, Env, FrameRx, FrameTx, Instant, Net, NetError, Received, now, timeout};
use crate::group::{Group, GroupInner};
use crate::space::{Space, stores_content};
use crate::stream::{decode, malformed};
use crate::types::{Entry, Payload, TypeConfig};

/// Interval at which a follower reports to the leader how much of an incomplete request it has received.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Serves a peer's Raft stream of the given kind, until the stream ends.
pub(crate) async fn serve<E: Env>(
    group: &GroupInner<E>,
    kind: StreamKind,
    peer: NodeId,
    duplex: Duplex<E::Net>,
) -> Result<(), NetError> {
    match kind {
        StreamKind::Replication => serve_append_stream(group, AppendAdmission::of(group, peer), duplex).await,
        StreamKind::Heartbeat => serve_control_stream(group, &AppendAdmission::of(group, peer), duplex).await,
        StreamKind::Snapshot => Box::pin(receive::serve(group, duplex)).await,
    }
}

/// Shared slot for the reason why the reader of an append stream refused a request and stopped.
type RefusalSlot = Arc<Mutex<Option<String>>>;
/// A queue with one flag for each append request that Raft is still processing, oldest first. A flag is true if the
/// leader asked for no answer to that request.
type SkipAnswerFlags = Arc<Mutex<VecDeque<bool>>>;

async fn serve_append_stream<E: Env>(
    group: &GroupInner<E>,
    admission: AppendAdmission<E>,
    (mut tx, rx): Duplex<E::Net>,
) -> Result<(), NetError> {
    let raft = &group.raft;
    let (refusal, silent) = (RefusalSlot::default(), SkipAnswerFlags::default());
    let (progress_sender, mut reports) = mpsc::channel(1);
    let reader = AppendReader::<E> { rx, progress_sender, admission, refusal: refusal.clone(), silent: silent.clone() };
    // A task of openraft reads the requests one by one, as it has room for them, until `answers` is dropped.
    let requests = futures::stream::unfold(reader, |mut reader| async move { Some((reader.next().await?, reader)) });
    let mut answers = Box::pin(raft.stream_append(requests));
    let mut waited = 0;
    loop {
        let answer = tokio::select! {
            biased;
            answer = answers.next() => answer,
            Some(bytes) = reports.recv() => {
                tx.send(vec![success_response(Response::ReceivedBytes(bytes)).encode_to_vec().into()]).await?;
                continue;
            }
        };
        let Some(answer) = answer else { break };
        let is_silent = silent.lock().pop_front().unwrap_or(false);
        let response = match &answer {
            Ok(Ok(_)) if is_silent => continue,
            // The leader expects no answer to this request, and would take one for the answer to another.
            Ok(Err(why)) if is_silent => error_response(format!("a commit index is refused: {why:?}")),
            Ok(result) => success_response(encode_stream_result::<E>(result, group.waits.any_since(&mut waited))),
            Err(fatal) => error_response(fatal),
        };
        tx.send(vec![response.encode_to_vec().into()]).await?;
    }
    let refusal = refusal.lock().take();
    if let Some(why) = refusal {
        tx.send(vec![error_response(why).encode_to_vec().into()]).await?;
    }
    tx.finish().await
}

/// Decides whether a peer's append requests are passed to Raft, or refused because they are late or the disk is full.
struct AppendAdmission<E: Env> {
    peer: NodeId,
    peers: Arc<GroupPeers<E>>,
    space: Arc<Space<E>>,
}

impl<E: Env> AppendAdmission<E> {
    fn of(group: &GroupInner<E>, peer: NodeId) -> Self {
        Self { peer, peers: group.peers.clone(), space: group.space.clone() }
    }

    /// Fails with a reason if an append request has arrived too late, or if the disk has no space for its entries. A
    /// request that is admitted counts as a sign that its leader is alive.
    fn admit_append(
        &self,
        kind: StreamKind,
        sent_ms: Option<u64>,
        bytes: usize,
        append: &AppendRequestOf<E>,
    ) -> Result<(), String> {
        let transport = &self.peers.transport;
        let allowance = transport.allowance(self.peer);
        let was_queued =
            || kind == StreamKind::Replication && transport.delays.peer_was_recently_on_time(self.peer, allowance);
        let late = transport.delays.refusal_if_late(self.peer, sent_ms, bytes, allowance).filter(|_| !was_queued());
        if let Some(why) = late.or_else(|| self.refusal_if_no_space(append)) {
            return Err(why);
        }

        if !self.peers.is_vote_superseded(&append.vote) {
            self.peers.elections.suppress_pre_votes(transport.timing.election_max + allowance);
            self.peers.elections.record_announced_commit(append.leader_commit);
        }
        if !append.entries.is_empty() {
            self.peers.progress.note_received();
        }
        Ok(())
    }

    /// Returns a reason to refuse `append` if the disk has no space for its entries.
    fn refusal_if_no_space(&self, append: &AppendRequestOf<E>) -> Option<String> {
        let why = self.space.refuses_entries()?;
        let takes = append.entries.is_empty() || (!self.space.has_failed() && self.may_use_reserve(&append.entries));
        (!takes).then(|| format!("no space for entries: {why}"))
    }

    /// Decides whether `entries` are stored although free space is below the reserve.
    fn may_use_reserve(&self, entries: &[Entry]) -> bool {
        let last = self.peers.log.state().last.map(|id| id.index);
        let mut content_bytes = 0;
        // A leader's probe resends entries that this node already has.
        for entry in entries.iter().filter(|entry| Some(entry.log_id.index) > last) {
            let Payload::Normal(proposal) = &entry.payload else { continue };
            match Proposal::decode(proposal.0.clone()).ok().and_then(|proposal| proposal.command) {
                // No snapshot could be built, and so no file be freed, until the rewritten file is complete.
                Some(Command::SegmentRewrite(rewrite)) if rewrite.length > self.space.free_bytes() => return false,
                Some(command) if stores_content(&command) => content_bytes += proposal.0.len() as u64,
                _ => {}
            }
        }
        content_bytes == 0 || self.space.admit_late_content(content_bytes)
    }
}

type AppendRequestOf<E> = openraft::raft::AppendEntriesRequest<TypeConfig<E>>;

/// Reads the next frame. While a frame arrives slowly, periodically sends the number of newly received bytes to
/// `progress_sender`.
async fn read_frame<E: Env>(
    rx: &mut <E::Net as Net>::Rx,
    progress_sender: &mpsc::Sender<u64>,
    peers: &GroupPeers<E>,
) -> Result<Option<Bytes>, NetError> {
    let mut reported_at = None;
    let mut unreported = 0;
    loop {
        match rx.recv_or_progress().await? {
            Received::Frame(frame) => return Ok(frame),
            Received::Progress(bytes) => unreported += bytes as u64,
        }
        let is_due = reported_at.get_or_insert_with(now::<E>).elapsed() >= PROGRESS_INTERVAL;
        if is_due && progress_sender.try_send(unreported).is_ok() {
            peers.progress.note_received();
            reported_at = Some(now::<E>());
            unreported = 0;
        }
    }
}

/// The receiving half of an append stream.
struct AppendReader<E: Env> {
    rx: <E::Net as Net>::Rx,
    progress_sender: mpsc::Sender<u64>,
    admission: AppendAdmission<E>,
    refusal: RefusalSlot,
    silent: SkipAnswerFlags,
}

impl<E: Env> AppendReader<E> {
    /// Reads the next request; `None` if the stream has ended or the request is refused.
    async fn next(&mut self) -> Option<AppendRequestOf<E>> {
        let frame = read_frame::<E>(&mut self.rx, &self.progress_sender, &self.admission.peers).await;
        let bytes = frame.iter().flatten().map(Bytes::len).sum();
        let request = frame.and_then(decode::<peer::RaftRequest>).and_then(|request| match request.request {
            Some(Request::Append(append)) => {
                Ok((append.silent, append.sent_ms, decode_append::<E>(append).map_err(malformed)?))
            }
            _ => Err(malformed("an append stream carried a request that is not an append")),
        });
        let (is_silent, sent_ms, request) =
            request.inspect_err(|error| tracing::debug!(%error, "append stream ends")).ok()?;

        if let Err(why) = self.admission.admit_append(StreamKind::Replication, sent_ms, bytes, &request) {
            *self.refusal.lock() = Some(why);
            return None;
        }
        self.silent.lock().push_back(is_silent);
        Some(request)
    }
}

async fn serve_control_stream<E: Env>(
    group: &GroupInner<E>,
    admission: &AppendAdmission<E>,
    (mut tx, mut rx): Duplex<E::Net>,
) -> Result<(), NetError> {
    while let Some(frame) = rx.recv().await? {
        let bytes = frame.len();
        let request = decode::<peer::RaftRequest>(Some(frame))?.request;
        let request = request.ok_or_else(|| malformed("an empty request"))?;
        let response = handle_control_request(group, admission, request, bytes).await?;
        tx.send(vec![response.encode_to_vec().into()]).await?;
    }
    tx.finish().await
}

/// Serves a stream that carries the heartbeats of several groups, until it ends. `admitted` looks up a group by its id,
/// and fails if this node may not follow `peer` in that group.
pub(crate) async fn serve_heartbeats<E: Env, F: Future<Output = Result<Group<E>, String>>>(
    peer: NodeId,
    (mut tx, mut rx): Duplex<E::Net>,
    admitted: impl Fn(GroupId) -> F,
) -> Result<(), NetError> {
    while let Some(frame) = rx.recv().await? {
        let peer::Heartbeats { heartbeats, sent_ms } = decode(Some(frame))?;
        let answers = heartbeats.into_iter().map(|heartbeat| {
            let group = admitted(GroupId(heartbeat.group));
            let append = peer::AppendRequest { sent_ms: Some(sent_ms), ..heartbeat.append.unwrap_or_default() };
            async move {
                match group.await {
                    Ok(group) => answer_heartbeat(&group.0, peer, append).await,
                    Err(why) => error_response(why),
                }
            }
        });
        let answers = futures::future::join_all(answers).await;
        tx.send_repetitive(peer::HeartbeatAnswers { answers }.encode_to_vec().into()).await?;
    }
    tx.finish().await
}

async fn answer_heartbeat<E: Env>(
    group: &GroupInner<E>,
    peer: NodeId,
    append: peer::AppendRequest,
) -> peer::RaftResponse {
    let admission = AppendAdmission::of(group, peer);
    // openraft answers a new leader only after its vote is synced, and the other groups must not wait long.
    let wait = group.peers.transport.timing.heartbeat;
    match timeout::<E, _>(wait, handle_control_request(group, &admission, Request::Append(append), 0)).await {
        Some(answer) => answer.unwrap_or_else(error_response),
        None => error_response("the group is waiting for its disk"),
    }
}

/// Finds the last entry that this node's log shares with the leader's. Acknowledges that entry to the leader, as the
/// answer to an append request without entries would.
async fn locate_matching_entry<E: Env>(
    group: &GroupInner<E>,
    admission: &AppendAdmission<E>,
    request: peer::LocateRequest,
) -> Result<Response, String> {
    let vote = decode_vote(required(request.vote.as_ref(), "vote of a leader").map_err(|error| error.to_string())?);
    let run_ends: Vec<_> = request.run_ends.iter().map(decode_log_id).collect();
    let position = group.raft.with_raft_state(move |state| {
        let ids = &state.log_ids;
        let first = ids.purged().map_or(0, |id| id.index);
        let end = ids.last().map_or(0, |id| id.index + 1);
        Position::find(&run_ends, first..end, |index| ids.get(index))
    });
    let Position { matched, missing_from } = position.await.map_err(|fatal| fatal.to_string())?;

    let append = AppendRequestOf::<E> { vote, prev_log_id: matched, entries: Vec::new(), leader_commit: None };
    admission.admit_append(StreamKind::Heartbeat, Some(request.sent_ms), 0, &append)?;
    let answer = group.raft.append_entries(append).await.map_err(|error| error.to_string())?;
    Ok(match answer.is_ok() {
        true => Response::Located(peer::LocateResponse { matched: matched.as_ref().map(encode_log_id), missing_from }),
        false => encode_append_response::<E>(&answer),
    })
}

async fn handle_control_request<E: Env>(
    group: &GroupInner<E>,
    admission: &AppendAdmission<E>,
    request: Request,
    bytes: usize,
) -> Result<peer::RaftResponse, NetError> {
    let raft = &group.raft;
    Ok(match request {
        Request::Append(append) => {
            let sent_ms = append.sent_ms;
            let append = decode_append::<E>(append).map_err(malformed)?;
            if let Err(why) = admission.admit_append(StreamKind::Heartbeat, sent_ms, bytes, &append) {
                return Ok(error_response(why));
            }
            let answer = raft.append_entries(append).await;
            answer.map_or_else(error_response, |answer| success_response(encode_append_response::<E>(&answer)))
        }
        Request::Locate(request) => {
            locate_matching_entry(group, admission, request).await.map_or_else(error_response, success_response)
        }
        Request::Vote(vote) => {
            let own = raft.with_raft_state(|state| *state.vote_ref()).await.ok();
            let request = decode_vote_request::<E>(&vote, own).map_err(malformed)?;
            if let Err(why) = group.peers.elections.reject_outdated_candidate(request.last_log_id) {
                return Ok(error_response(why));
            }
            let answer = raft.vote(request.clone()).await;
            if answer.as_ref().is_ok_and(|answer| answer.vote_granted) {
                // The decoded request has lost the mark of a transfer if this node has already learnt of the new term.
                group.peers.record_vote_request(admission.peer, request.vote.leader_id.term, vote.leadership_transfer);
            }
            answer.map_or_else(error_response, |answer| {
                success_response(Response::Vote(encode_vote_response::<E>(&answer)))
            })
        }
        Request::PreVote(_) if !group.peers.elections.pre_vote_suppression_left().is_zero() => {
            error_response(PRE_VOTE_SUPPRESSED_ERROR)
        }
        Request::PreVote(vote) => {
            let request = decode_vote_request::<E>(&vote, None).map_err(malformed)?;
            let last = request.last_log_id;
            let answer = raft.pre_vote(request).await;
            // A candidate that lacks entries of this node cannot win. So this node stands for election at
            // once instead of waiting for its own timeout; openraft ignores this while it hears from a
            // leader.
            if answer.as_ref().is_ok_and(|answer| !answer.vote_granted && answer.last_log_id > last) {
                raft.trigger().elect(true).await.ok();
            }
            answer.map_or_else(error_response, |answer| {
                success_response(Response::Vote(encode_vote_response::<E>(&answer)))
            })
        }
        Request::Transfer(transfer) => {
            let answer = raft.handle_transfer_leader(decode_transfer::<E>(&transfer).map_err(malformed)?).await;
            answer.map_or_else(error_response, |answer| {
                success_response(Response::Transfer(encode_transfer_response::<E>(&answer)))
            })
        }
    })
}

pub(super) fn success_response(response: Response) -> peer::RaftResponse {
    peer::RaftResponse { error: String::new(), response: Some(response) }
}

pub(super) fn error_response(why: impl std::fmt::Display) -> peer::RaftResponse {
    peer::RaftResponse { error: why.to_string(), response: None }
}
