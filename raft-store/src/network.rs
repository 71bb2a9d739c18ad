//! Sends openraft's messages between nodes, over the streams of [`Net`](crate::env::Net).
//!
//! Each group has, per peer, one long-lived append stream with a bounded window, control streams for votes and
//! hand-overs (so that small requests do not wait behind large ones), and a bulk stream for each snapshot. The
//! heartbeats of all groups share a stream. Failures are reported as `Unreachable`, so that openraft backs off.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::Stream;
use openraft::base::{BoxFuture, BoxStream};
use openraft::error::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use unibus_proto::id::{DirectoryId, GroupId, NodeId};
use unibus_proto::peer;
use unibus_proto::peer::raft_request::Request;
use unibus_proto::peer::raft_response::Response;
use unibus_proto::peer::stream_open::Purpose;

use crate::codec::{decode_log_id, encode_log_id, encode_vote};
use crate::env::{Env, Lane};
use crate::mutants;
use crate::replica::Replica;
use crate::snapshot::SnapshotData;
use crate::state::Snapshot;
use crate::stream::open_stream_to;
use crate::types::{Member, TypeConfig, Vote};
use crate::wal::GroupLog;

mod append;
mod control;
mod delays;
mod elections;
mod followers;
mod heartbeats;
mod lazy_followers;
mod message;
#[cfg(test)]
mod pipes;
mod position;
mod progress;
mod receive;
mod serve;
mod transfer;
mod transport;

pub(crate) use followers::Followers;
pub(crate) use serve::{serve, serve_heartbeats};
pub(crate) use transport::Transport;

use append::{AppendLink, IdleStreamSlot, SessionContext};
use control::{ControlLink, response_or_error};
use elections::Elections;
use heartbeats::LatestAnswer;
use lazy_followers::LazyFollowers;
use position::Position;
use progress::Progress;

/// Maximum number of unanswered append requests to a follower on the local network. A higher limit gains nothing there.
const REQUESTS_IN_FLIGHT_MAX: usize = 4;

type RpcResult<E, T> = Result<T, RPCError<TypeConfig<E>>>;
type PerPeer<T> = Mutex<BTreeMap<(NodeId, DirectoryId), Arc<T>>>;

/// openraft's network factory for one group: creates the group's client for each peer.
pub struct Network<E: Env> {
    peers: Arc<GroupPeers<E>>,
}

/// A group's network state, shared by its outgoing clients and its incoming streams.
pub(crate) struct GroupPeers<E: Env> {
    pub transport: Arc<Transport<E>>,
    pub elections: Elections<E>,
    pub progress: Arc<Progress<E>>,
    group: GroupId,
    /// The local replica, whose snapshots are sent to followers.
    replica: Arc<Replica<E>>,
    log: GroupLog<E>,
    lazy_followers: Arc<LazyFollowers>,
    control_links: PerPeer<ControlLink<E>>,
    /// Number of snapshot transfers so far. A transfer invalidates what this leader has cached about the follower's log
    /// ([`Position`]).
    snapshots_sent: AtomicU64,
}

/// The kind of Raft traffic that a stream carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StreamKind {
    /// Log entries. A client of this kind also sends vote requests.
    Replication,
    /// Heartbeats and other small requests, one at a time.
    Heartbeat,
    /// The transfer of one snapshot.
    Snapshot,
}

/// Sends one group's Raft requests to one peer.
pub struct Client<E: Env> {
    peers: Arc<GroupPeers<E>>,
    peer: NodeId,
    member: Member,
    kind: StreamKind,
    /// This node's Raft vote when the client was created. It identifies the leadership for which the client replicates,
    /// and replication stops when that leadership ends.
    vote: Option<Vote>,
    latest_heartbeat_answer: Arc<LatestAnswer<E>>,
    idle_stream: IdleStreamSlot<E>,
    /// Number of snapshot transfers ([`GroupPeers::snapshots_sent`]) when this client last took a stream for sending
    /// log entries. If the number has changed since, that stream is not reused.
    snapshots_sent_at_last_use: u64,
}

impl<E: Env> Network<E> {
    /// Creates the factory for the Raft clients of `group`. `replica` and `log` are the group's state and log on this
    /// node.
    pub(crate) fn new(
        transport: Arc<Transport<E>>,
        group: GroupId,
        replica: Arc<Replica<E>>,
        log: GroupLog<E>,
    ) -> Self {
        let peers = GroupPeers {
            elections: Elections::new(),
            progress: Arc::new(Progress::new(transport.meters.clone())),
            lazy_followers: Arc::new(LazyFollowers::new(transport.identity.node)),
            control_links: Mutex::default(),
            snapshots_sent: AtomicU64::new(0),
            transport,
            group,
            replica,
            log,
        };
        Self { peers: Arc::new(peers) }
    }

    /// Returns the network state that the group's clients and incoming streams share.
    pub(crate) fn peers(&self) -> Arc<GroupPeers<E>> {
        self.peers.clone()
    }

    /// Creates the handle with which a leader confirms its leadership and pauses sending to its followers.
    pub(crate) fn followers(&self) -> Arc<Followers<E>> {
        Arc::new(Followers::new(self.peers()))
    }

    fn client(&self, peer: NodeId, member: Member, kind: StreamKind) -> Client<E> {
        Client {
            peers: self.peers(),
            peer,
            member,
            kind,
            vote: self.peers.log.state().vote,
            latest_heartbeat_answer: Arc::default(),
            idle_stream: Arc::default(),
            snapshots_sent_at_last_use: 0,
        }
    }
}

impl<E: Env> RaftNetworkFactory<TypeConfig<E>> for Network<E> {
    type Network = Client<E>;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> Client<E> {
        self.client(target, *node, StreamKind::Replication)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> Client<E> {
        self.client(target, *node, StreamKind::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &Member) -> Client<E> {
        self.client(target, *node, StreamKind::Snapshot)
    }
}

impl<E: Env> GroupPeers<E> {
    fn group_stream_header(&self) -> peer::GroupStream {
        peer::GroupStream { group: self.group.0 }
    }

    /// Sends a small request and waits for its answer.
    async fn call(&self, (peer, member): (NodeId, Member), request: Request) -> Result<Response, String> {
        let link = self.control_links.lock().entry((peer, member.directory)).or_default().clone();
        let open = || self.transport.open((peer, member), Purpose::Control(self.group_stream_header()), Lane::Control);
        let request = peer::RaftRequest { request: Some(request) };
        self.transport.with_request_timeout(peer, link.call(open, &request)).await.and_then(response_or_error)
    }

    async fn send_heartbeat(
        self: Arc<Self>,
        (peer, member): (NodeId, Member),
        append: peer::AppendRequest,
    ) -> Result<Response, String> {
        heartbeats::send_batched_heartbeat(&self.transport, (peer, member), self.group, append).await
    }

    /// Records that this node is asking `peer` for a vote, or has granted one to `peer`. Also suppresses pre-votes long
    /// enough for that election to finish. A leadership transfer does not count as an election.
    fn record_vote_request(&self, peer: NodeId, term: u64, is_transfer: bool) {
        self.elections.suppress_pre_votes(self.transport.allowance(peer));
        if !is_transfer {
            self.elections.record_election(term);
        }
    }

    /// Returns whether this node's saved vote is for a newer leader than the one in `vote`.
    fn is_vote_superseded(&self, vote: &Vote) -> bool {
        self.log.state().vote.is_some_and(|own| own.leader_id > vote.leader_id)
    }
}

impl<E: Env> Client<E> {
    async fn call(&self, request: Request) -> RpcResult<E, Response> {
        self.peers.call((self.peer, self.member), request).await.map_err(unreachable_error)
    }

    /// Returns the idle append stream that the previous replication session left, or opens a new one.
    async fn reuse_or_open_append_link(&mut self) -> Result<AppendLink<E>, String> {
        let snapshots = self.peers.snapshots_sent.load(Ordering::SeqCst);
        let is_current = std::mem::replace(&mut self.snapshots_sent_at_last_use, snapshots) == snapshots;
        let parked = self.idle_stream.lock().take();
        if let Some(link) = parked.filter(|_| is_current) {
            return Ok(link);
        }

        let transport = &self.peers.transport;
        let open =
            transport.open((self.peer, self.member), Purpose::Append(self.peers.group_stream_header()), Lane::Log);
        let duplex =
            transport.with_request_timeout(self.peer, async { open.await.map_err(|error| error.to_string()) }).await?;
        // The follower spends this round trip on admitting the stream anyway.
        Ok(AppendLink::new(duplex, self.locate_matching_entry().await?))
    }

    /// Asks the follower how far its log matches this leader's. Returns `None` if openraft must find that out by
    /// probing.
    async fn locate_matching_entry(&self) -> Result<Option<Position>, String> {
        let GroupPeers { transport, log, .. } = &*self.peers;
        let run_ends = position::leadership_last_log_ids(log).iter().map(encode_log_id).collect();
        // Checked after the log was read: a later leader may have changed it.
        let leading = self
            .vote
            .filter(|vote| vote.leader_id.node_id == transport.identity.node && !self.peers.is_vote_superseded(vote));
        let Some(vote) = leading else { return Ok(None) };

        // openraft creates replication clients once a majority has granted the vote, but before it saves that fact.
        let vote = Some(encode_vote(&Vote { committed: true, ..vote }));
        let request = peer::LocateRequest { vote, run_ends, sent_ms: transport.delays.timestamp_ms() };
        Ok(match self.peers.call((self.peer, self.member), Request::Locate(request)).await? {
            Response::Located(found) => {
                Some(Position { matched: found.matched.as_ref().map(decode_log_id), missing_from: found.missing_from })
            }
            _ => None,
        })
    }

    /// Sends the append requests of one openraft replication session to the follower. A session is either a single
    /// request that probes the follower's log, or a continuous stream of all further entries.
    async fn run_replication_session<S>(
        &mut self,
        input: S,
    ) -> RpcResult<E, BoxStream<'static, append::AppendStreamItem<E>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig<E>>> + Send + Unpin + 'static,
    {
        self.peers.lazy_followers.check_may_send().map_err(unreachable_error)?;
        let link = self.reuse_or_open_append_link().await.map_err(unreachable_error)?;

        let peers = &self.peers;
        let context = SessionContext {
            env: peers.transport.env.clone(),
            follower: self.peer,
            slot: peers.lazy_followers.register_follower(self.peer),
            delays: peers.transport.delays.clone(),
            progress: peers.progress.clone(),
            idle_stream: self.idle_stream.clone(),
            silence_timeout: append::SILENCE_TIMEOUT.max(peers.transport.timing.election_max),
        };
        Ok(Box::pin(append::run_append_pipeline(link, input, context)))
    }
}

impl<E: Env> RaftNetworkV2<TypeConfig<E>> for Client<E> {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig<E>>,
        option: RPCOption,
    ) -> RpcResult<E, AppendResult<TypeConfig<E>>> {
        self.peers.lazy_followers.check_may_send().map_err(unreachable_error)?;
        let heartbeat = self.peers.clone().send_heartbeat((self.peer, self.member), message::encode_append(&rpc));
        let age_max = match mutants::is("late-heartbeats-lost") {
            true => Duration::ZERO,
            false => self.peers.transport.timing.heartbeat + self.peers.transport.allowance(self.peer),
        };
        let response = self
            .latest_heartbeat_answer
            .answer(heartbeat, option.soft_ttl(), age_max)
            .await
            .map_err(unreachable_error)?;
        message::decode_append_response::<E>(response, rpc.prev_log_id, rpc.prev_log_id).map_err(unreachable_error)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<E, BoxStream<'s, RpcResult<E, AppendResult<TypeConfig<E>>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig<E>>> + OptionalSend + Unpin + 'static,
    {
        if self.kind == StreamKind::Heartbeat {
            return openraft::network::stream_append_sequential(self, input, option);
        }
        Box::pin(async move { self.run_replication_session(input).await.map(|answers| answers as BoxStream<'s, _>) })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig<E>>,
        _option: RPCOption,
    ) -> RpcResult<E, VoteResponse<TypeConfig<E>>> {
        self.peers.elections.reject_outdated_candidate(rpc.last_log_id).map_err(unreachable_error)?;
        self.peers.record_vote_request(self.peer, rpc.vote.leader_id.term, rpc.leadership_transfer_from.is_some());
        let response = self.call(Request::Vote(message::encode_vote_request(&rpc))).await?;
        message::decode_vote_response(response).map_err(unreachable_error)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig<E>>,
        _option: RPCOption,
    ) -> RpcResult<E, VoteResponse<TypeConfig<E>>> {
        self.peers.elections.wait_until_pre_votes_allowed().await.map_err(unreachable_error)?;
        // An unreachable peer must be an error and never a grant, or an isolated node would elect itself.
        let response = self.call(Request::PreVote(message::encode_vote_request(&rpc))).await?;
        message::decode_vote_response(response).map_err(unreachable_error)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig<E>>, StreamingError<TypeConfig<E>>> {
        let cancel = std::pin::pin!(cancel);
        let send = std::pin::pin!(async {
            let Transport { env, identity, rate_limiter, .. } = &*self.peers.transport;
            let purpose = Purpose::Snapshot(self.peers.group_stream_header());
            let opened = open_stream_to(env, identity, (self.peer, self.member.directory), purpose, Lane::Bulk).await;
            let duplex = opened.map_err(|error| error.to_string())?;
            let sent =
                transfer::send_snapshot(env, &self.peers.replica, rate_limiter, duplex, &vote, &snapshot.snapshot)
                    .await;
            self.peers.snapshots_sent.fetch_add(1, Ordering::SeqCst);
            sent
        });
        match futures::future::select(cancel, send).await {
            futures::future::Either::Left((closed, _)) => Err(closed.into()),
            futures::future::Either::Right((sent, _)) => {
                sent.map(SnapshotResponse::new).map_err(|why| Unreachable::from_string(why).into())
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig<E>>,
        _option: RPCOption,
    ) -> RpcResult<E, TransferLeaderResponse<TypeConfig<E>>> {
        let response = self.call(Request::Transfer(message::encode_transfer(&req))).await?;
        message::decode_transfer_response(&req, response).map_err(unreachable_error)
    }

    fn backoff(&self) -> Option<Backoff> {
        let steps = [50, 100, 200, 400].into_iter().chain(std::iter::repeat(500));
        Some(Backoff::new(steps.map(Duration::from_millis)))
    }
}

fn unreachable_error<E: Env>(why: impl std::fmt::Display) -> RPCError<TypeConfig<E>> {
    RPCError::Unreachable(Unreachable::from_string(why))
}
