//! Detects a node that was started from an old copy of its data directory. Such a node has forgotten its votes and the
//! entries that it acknowledged, but its peers remember how long its log was (promise P1).
//!
//! - Each second, a node tells its peers how many frames its write-ahead log has on disk, and they store that number.
//!   At startup, a node asks its peers before it takes part in Raft, and stays out of the cluster if one of them
//!   remembers more frames ([`Witness::query_peers_at_startup`]).
//!
//! - If no peer answers, the node takes part. A majority that includes it may then commit entries at indexes where the
//!   absent nodes have committed other entries. Before a node accepts entries or a snapshot from a leader, it therefore
//!   compares which leaders wrote the two logs ([`Witness::check_may_follow_peer`]). It never overwrites committed
//!   entries, but stays out of the cluster and reports the conflict.
//!
//! If all directories are reset to the same moment together, nothing is left to compare with, and the nodes do not
//! notice. Clients do, because their positions name the times of lost entries (`room/rollback.rs` in the machine).

mod memory;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use unibus_proto::id::{DirectoryId, GroupId, NodeId};
use unibus_proto::peer::stream_open::Purpose;
use unibus_proto::peer::{GroupLog, LogsRequest, LogsResponse, LogsStream};

use crate::codec::{decode_log_id, decode_vote, encode_log_id, encode_vote};
use crate::distance::peer_timeout;
use crate::env::{Duplex, Env, FrameRx, FrameTx, Lane, Net, NetError, Rng, WatchReceiver, pause, sleep, spawn};
use crate::error::Barred;
use crate::group::{Group, GroupInner};
use crate::identity::Identity;
use crate::mutants;
use crate::network::StreamKind;
use crate::obstacle::{Cause, Refusal};
use crate::stream::{accept_stream, decode, open_eagerly};
use crate::types::{LogId, Vote};
use crate::wal::{Lineage, Wal};
use crate::watched::{WatchReceiverOf, Watched};

use memory::KnownLogStore;

/// Interval at which a node reports its log's length to its peers, and saves the lengths that they reported. The
/// reports reveal a node that restarts from an old copy of its data. If the copy lacks only the last interval's writes,
/// only the groups' leaders can notice.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time that a starting node waits for peers that do not answer. Nodes that start together need a moment.
const STARTUP_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
const QUERY_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout for one query to a peer. A peer that does not answer is asked again when its answer is next needed.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// Upper limit of the random number that is added to each group's Raft term at startup. Terms are raised only if too
/// few peers answer to rule out that the node was started from an old copy of its data.
const RANDOM_TERM_INCREASE_MAX: u64 = 1 << 16;

/// Exchanges log lengths and histories with peers, to detect a node that was started from an old copy of its directory.
pub(crate) struct Witness<E: Env> {
    env: E,
    identity: Identity,
    dir: PathBuf,
    wal: Wal<E>,
    groups: u32,
    /// Number of frames that the write-ahead log had when this process started.
    frames_at_startup: u64,
    /// True if no group had an entry or a vote when this process started.
    was_blank: bool,
    known_logs: Mutex<KnownLogStore>,
    barred: Watched<E, Option<Barred>>,
}

/// What this node, if it leads a group, knows about one follower's log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FollowerProgress {
    /// True if this node leads the group.
    pub leads: bool,
    /// Index of the last committed entry that the follower has acknowledged.
    pub confirmed: u64,
}

impl<E: Env> Witness<E> {
    /// Loads what this node remembers about its peers' logs. Call it right after the write-ahead log is opened.
    pub async fn open(env: E, identity: Identity, dir: PathBuf, wal: Wal<E>, groups: u32) -> Self {
        let known_logs = Mutex::new(KnownLogStore::load(&env, &dir).await);
        let is_blank = |id| {
            let state = wal.group(GroupId(id)).state();
            state.last.is_none() && state.vote.is_none()
        };
        let (frames_at_startup, was_blank) = (wal.frames(), (0..groups).all(is_blank));
        Self { env, identity, dir, wal, groups, frames_at_startup, was_blank, known_logs, barred: Watched::new(None) }
    }

    fn known_logs(&self) -> MutexGuard<'_, KnownLogStore> {
        self.known_logs.lock()
    }

    /// Returns a watcher for the reason, if any, why this node must stay out of the cluster.
    pub fn barred(&self) -> WatchReceiverOf<E, Option<Barred>> {
        self.barred.subscribe()
    }

    fn bar_from_cluster(&self, why: Barred) {
        self.barred.update(|barred| {
            if barred.is_none() {
                tracing::error!(%why, "this node stays out of the cluster");
                *barred = Some(why);
            }
        });
    }

    /// Asks the peers what they remember about this node's log. Call it before the node votes or acknowledges anything,
    /// and pass the answers to [`check_acknowledged_entries`](Self::check_acknowledged_entries).
    pub async fn query_peers_at_startup(self: &Arc<Self>, nodes: &[NodeId]) -> Vec<(NodeId, LogsResponse)> {
        let others: Vec<NodeId> = nodes.iter().copied().filter(|node| *node != self.identity.node).collect();
        if self.was_blank || others.is_empty() || mutants::is("old-copy-votes") {
            return Vec::new();
        }
        let asked = others.iter().map(|&peer| async move {
            let answer = peer_timeout(&self.env, peer, STARTUP_QUERY_TIMEOUT, self.query_until_answered(peer)).await;
            answer.map(|answer| (peer, answer))
        });
        let answers = tokio::select! {
            biased;
            answers = futures::future::join_all(asked) => answers,
            never = self.clone().serve_during_startup() => match never {},
        };
        let answers: Vec<_> = answers.into_iter().flatten().collect();
        for (peer, answer) in &answers {
            self.check_for_old_copy(*peer, answer, true);
        }
        if 2 * answers.len() <= others.len() {
            self.raise_terms_randomly(&answers).await;
        }
        answers
    }

    /// Bars this node from the cluster if a leader's answer shows that the node has acknowledged entries which it no
    /// longer has. Call it once the groups are open.
    pub fn check_acknowledged_entries(&self, answers: &[(NodeId, LogsResponse)], groups: &BTreeMap<GroupId, Group<E>>) {
        let logs = answers.iter().flat_map(|(peer, answer)| answer.logs.iter().map(move |log| (*peer, log)));
        for (peer, log) in logs {
            if let Some(group) = groups.get(&GroupId(log.group)) {
                self.bar_if_entries_forgotten(peer, &group.0, log);
            }
        }
    }

    async fn query_until_answered(&self, peer: NodeId) -> LogsResponse {
        loop {
            match self.query_peer(peer, 0, (0..self.groups).collect()).await {
                Ok(answer) => return answer,
                Err(why) => {
                    tracing::debug!(%peer, why, "the peer has not yet reported what it knows about this node's log")
                }
            }
            sleep::<E>(QUERY_RETRY_DELAY).await;
        }
    }

    /// Raises each group's Raft term by a random number, except in groups that a peer claims to lead.
    ///
    /// A node that was started from an old copy of its data could otherwise lead the same term twice, and write
    /// different entries under the same log ids. Call it only if few peers answered, so that the higher term disturbs
    /// no leader.
    async fn raise_terms_randomly(&self, answers: &[(NodeId, LogsResponse)]) {
        let is_led =
            |group: u32| answers.iter().flat_map(|(_, answer)| &answer.logs).any(|log| log.group == group && log.leads);
        let logs = (0..self.groups).filter(|group| !is_led(*group)).map(|group| self.wal.group(GroupId(group)));
        let skipped = 1 + self.env.rng().next_u64() % RANDOM_TERM_INCREASE_MAX;
        let saved = logs.filter_map(|log| {
            let term = log.state().vote?.leader_id.term + skipped;
            Some(async move { log.save_vote(Vote::new(term, self.identity.node)).await })
        });
        for error in futures::future::join_all(saved).await.into_iter().filter_map(Result::err) {
            tracing::warn!(%error, "a vote could not be saved");
        }
    }

    /// Answers peers' queries about logs during startup, since nodes that start together wait for each other's answers.
    async fn serve_during_startup(self: Arc<Self>) -> Infallible {
        loop {
            let Ok((peer, duplex)) = self.env.net().accept().await else { return std::future::pending().await };
            let this = self.clone();
            spawn::<E>(async move {
                let check = |_: DirectoryId, purpose: &Purpose| match purpose {
                    Purpose::Logs(_) => Ok(()),
                    _ => Err("starting: this node is asking the other nodes whether its data directory is an old copy"
                        .to_owned()),
                };
                if let Ok(accepted) = accept_stream::<E>(&this.identity, peer, duplex, check).await {
                    this.serve(peer, accepted.duplex, |_| FollowerProgress::default()).await.ok();
                }
            });
        }
    }

    /// Uses a peer's first answer to detect that this node was started from an old copy of its data, which is the case
    /// if the peer remembers a longer log. The node then stays out of the cluster if it started empty or has not taken
    /// part in Raft yet (`is_early`). Otherwise it only warns, because the cluster may already rely on it.
    fn check_for_old_copy(&self, peer: NodeId, answer: &LogsResponse, is_early: bool) {
        let is_new = self.known_logs().answered_peers.insert(peer);
        if !is_new || answer.frames <= self.frames_at_startup || mutants::is("old-copy-votes") {
            return;
        }
        let why = Barred::OlderCopy { by: peer, known: answer.frames, found: self.frames_at_startup };
        if is_early || self.was_blank {
            self.bar_from_cluster(why);
        } else {
            // Other nodes rely on this one by now: if it stopped, the rest might have no majority.
            tracing::warn!(%why, "this problem was detected only after this node had rejoined the cluster; compare \
                                  the nodes with `unibusctl verify`");
        }
    }

    /// Checks that this node may follow `peer` or vote for it, by comparing the two nodes' logs.
    pub async fn check_may_follow_peer(
        &self,
        peer: NodeId,
        group: &GroupInner<E>,
        kind: StreamKind,
    ) -> Result<(), String> {
        let has_met = self.known_logs().answered_peers.contains(&peer);
        if kind == StreamKind::Heartbeat && has_met {
            return Ok(());
        }
        let Some(committed) = last_committed(group).filter(|_| !mutants::is("old-copy-votes")) else { return Ok(()) };
        let answer = self.query_peer(peer, 0, vec![group.id.0]).await?;
        self.check_for_old_copy(peer, &answer, false);
        let Some(theirs) = answer.logs.first().filter(|log| log.group == group.id.0) else { return Ok(()) };
        if !has_met && self.bar_if_entries_forgotten(peer, group, theirs) {
            return Err("this node was started from an older copy of its directory".into());
        }
        // Raft refuses entries under any vote but the newest.
        if kind == StreamKind::Heartbeat || !self.is_elected_in_current_term(peer, group.id, theirs) {
            return Ok(());
        }
        if !theirs.leads {
            return Err("it does not claim to lead the group".into());
        }
        if let Some(from) = self.first_conflicting_index(peer, group.id, committed, theirs) {
            let last = group.log.state().last.map_or(from, |last| last.index);
            self.bar_from_cluster(self.build_conflict_error(peer, (group.id, (from, last))).await);
            return Err("its log contradicts the entries committed on this node".into());
        }
        if kind == StreamKind::Snapshot {
            // The entries between the two logs will never reach this node.
            self.known_logs().adopt_lineage(group.id, lineage_from_report(theirs).up_to(theirs.committed));
        }
        Ok(())
    }

    /// Returns whether this node has acknowledged entries to the leader `peer` that it no longer has. If so, also bars
    /// this node from the cluster.
    fn bar_if_entries_forgotten(&self, peer: NodeId, group: &GroupInner<E>, theirs: &GroupLog) -> bool {
        let log = group.log.state().last.map_or(0, |last| last.index);
        let last = log.max(group.replica.applied_meta().last_log_id.map_or(0, |last| last.index));
        let has_forgotten =
            theirs.leads && theirs.confirmed > last && self.is_elected_in_current_term(peer, group.id, theirs);
        if has_forgotten {
            self.bar_from_cluster(Barred::Forgotten {
                by: peer,
                group: group.id,
                known: theirs.confirmed,
                found: last,
            });
        }
        has_forgotten
    }

    /// Returns whether `peer` won the election of the newest term that this node knows. This does not prove that `peer`
    /// still leads: after a restart it no longer does, and may lack entries that its followers acknowledged.
    fn is_elected_in_current_term(&self, peer: NodeId, group: GroupId, theirs: &GroupLog) -> bool {
        let vote = theirs.vote.as_ref().map(decode_vote);
        vote.is_some_and(|vote| {
            vote.committed && vote.leader_id.node_id == peer && Some(vote) >= self.wal.group(group).state().vote
        })
    }

    /// Returns the index of the first locally committed entry that differs in `peer`'s log. If `peer` is the leader, a
    /// missing entry counts as different.
    fn first_conflicting_index(
        &self,
        peer: NodeId,
        group: GroupId,
        committed: LogId,
        theirs: &GroupLog,
    ) -> Option<u64> {
        let is_led = theirs.leads && self.is_elected_in_current_term(peer, group, theirs);
        let until = if is_led { committed.index } else { committed.index.min(theirs.committed) };
        let parts = self.lineage(group).up_to(until).parts_from(&lineage_from_report(theirs));
        parts.or_else(|| (is_led && theirs.last < committed.index).then_some(theirs.last + 1))
    }

    /// Builds the error that says that `peer` has committed different entries than this node. `found` is the group and
    /// range of log indexes where that was first noticed. The error also lists conflicts in all other groups.
    async fn build_conflict_error(&self, peer: NodeId, found: (GroupId, (u64, u64))) -> Barred {
        let answer = self.query_peer(peer, 0, (0..self.groups).collect()).await.unwrap_or_default();
        let parts = |theirs: &GroupLog| {
            let group = GroupId(theirs.group);
            let state = self.wal.group(group).state();
            Some((group, (self.first_conflicting_index(peer, group, state.committed?, theirs)?, state.last?.index)))
        };
        let mut groups: BTreeMap<_, _> = answer.logs.iter().filter_map(parts).collect();
        groups.entry(found.0).or_insert(found.1);
        Barred::Conflict { with: peer, groups }
    }

    /// Returns which leaders wrote which parts of a group's log, as far back as this node knows.
    fn lineage(&self, group: GroupId) -> Lineage {
        let mut lineage = self.known_logs().lineage(group);
        lineage.extend(self.wal.group(group).lineage());
        lineage
    }

    /// Asks `peer` for the length that it remembers of this node's write-ahead log, and for the state of the peer's own
    /// logs in `groups`. Unless `frames` is 0, also reports it as the current length of this node's log. A peer of an
    /// older version yields an empty answer.
    async fn query_peer(&self, peer: NodeId, frames: u64, groups: Vec<u32>) -> Result<LogsResponse, String> {
        let asking = async {
            let opened =
                open_eagerly(&self.env, &self.identity, (peer, None), Purpose::Logs(LogsStream {}), Lane::Control)
                    .await;
            let (mut tx, mut rx) = match opened {
                Err(error) if Cause::of_stream(&error) == Cause::Refused(Refusal::UnknownPurpose) => {
                    return Ok(LogsResponse::default());
                }
                opened => opened.map_err(|error| error.to_string())?,
            };
            let request = LogsRequest { directory_id: self.identity.directory.to_bytes(), frames, groups };
            let asked = async {
                tx.send(vec![request.encode_to_vec().into()]).await?;
                let answer = decode(rx.recv().await?)?;
                tx.finish().await?;
                Ok::<_, NetError>(answer)
            };
            asked.await.map_err(|error| error.to_string())
        };
        let silent = || format!("node {peer} did not answer a query about the logs within {QUERY_TIMEOUT:?}");
        peer_timeout(&self.env, peer, QUERY_TIMEOUT, asking).await.ok_or_else(silent)?
    }

    /// Answers a peer's queries about the lengths and histories of logs, until the peer ends the stream. For a given
    /// group, `followed` returns whether this node leads it and how much of its log the peer has acknowledged.
    pub async fn serve(
        &self,
        peer: NodeId,
        (mut tx, mut rx): Duplex<E::Net>,
        followed: impl Fn(GroupId) -> FollowerProgress + Send,
    ) -> Result<(), NetError> {
        while let Some(frame) = rx.recv().await? {
            let request: LogsRequest = decode(Some(frame))?;
            let Ok(directory) = DirectoryId::from_bytes(&request.directory_id) else { break };
            let frames = self.known_logs().record_frame_count(peer, directory, request.frames);
            let groups = request.groups.into_iter().filter(|group| *group < self.groups).map(GroupId);
            let logs = groups.map(|group| self.describe_log(group, followed(group))).collect();
            tx.send(vec![LogsResponse { frames, logs }.encode_to_vec().into()]).await?;
        }
        tx.finish().await
    }

    fn describe_log(&self, group: GroupId, FollowerProgress { leads, confirmed }: FollowerProgress) -> GroupLog {
        let (state, index) = (self.wal.group(group).state(), |id: Option<LogId>| id.map_or(0, |id| id.index));
        let last = index(state.last);
        GroupLog {
            group: group.0,
            vote: state.vote.as_ref().map(encode_vote),
            last,
            committed: index(state.committed),
            leads,
            confirmed,
            leaders: self.lineage(group).up_to(last).leaders().iter().map(encode_log_id).collect(),
        }
    }

    /// Periodically reports the length of this node's log to its peers and saves their reports, until the store stops.
    pub async fn run_length_reports(self: Arc<Self>, meta: Group<E>, mut stop: WatchReceiverOf<E, bool>) {
        let mut told = BTreeMap::new();
        loop {
            tokio::select! {
                biased;
                _ = stop.changed() => return,
                () = pause::<E>(REPORT_INTERVAL) => {}
            }
            for group in (0..self.groups).map(GroupId) {
                let log = self.wal.group(group);
                if let Some(committed) = log.state().committed {
                    self.known_logs().extend(group, log.lineage().up_to(committed.index));
                }
            }
            if self.barred().borrow_watched().is_some() {
                // The others must remember the log's full length, so this shorter one is not told any more.
                return;
            }
            let (frames, own) = (self.wal.frames(), self.identity.node);
            let others =
                meta.members().map(|(node, _)| node).filter(|node| *node != own && told.get(node) != Some(&frames));
            let this = &self;
            let tell = |peer| async move { this.report_frame_count(peer, frames).await.then_some(peer) };
            let heard = tokio::select! {
                biased;
                _ = stop.changed() => return,
                heard = futures::future::join_all(others.map(tell)) => heard,
            };
            told.extend(heard.into_iter().flatten().map(|peer| (peer, frames)));
            let file = self.known_logs().take_unsaved_file();
            if let Some(file) = file
                && let Err(error) = memory::write_known_logs_file(&self.env, &self.dir, file).await
            {
                self.known_logs().mark_unsaved();
                tracing::warn!(%error, "cannot write the known lengths of the other nodes' logs; it will be tried again");
            }
        }
    }

    /// Reports the length of this node's write-ahead log, in `frames`, to `peer`. Returns whether that succeeded.
    /// Before the first report, asks for the length that the peer remembers, since the report overwrites it.
    async fn report_frame_count(&self, peer: NodeId, frames: u64) -> bool {
        let has_met = self.known_logs().answered_peers.contains(&peer);
        if !has_met {
            match self.query_peer(peer, 0, vec![]).await {
                Ok(answer) => self.check_for_old_copy(peer, &answer, false),
                Err(_) => return false,
            }
        }
        self.query_peer(peer, frames, vec![]).await.is_ok()
    }
}

/// The last entry that this node knows to be committed.
fn last_committed<E: Env>(group: &GroupInner<E>) -> Option<LogId> {
    let applied = group.replica.applied_meta().last_log_id;
    [group.log.state().committed, applied].into_iter().flatten().max_by_key(|id| id.index)
}

fn lineage_from_report(log: &GroupLog) -> Lineage {
    Lineage::new(log.leaders.iter().map(decode_log_id).collect(), log.last)
}
