//! The nodes' knowledge of each other's logs. A node that was reset to an older copy of its directory has
//! forgotten what it confirmed and whom it voted for; the others have not (promise P1).
//!
//! - Each second, a node tells the others how many frames of its write-ahead log are on disk, and they
//!   remember it. After a start, it asks them before it takes part again, and stays out if one of them knows
//!   of more ([`Witness::begin`]).
//! - If none of them answers, it takes part, and with it a majority may commit other entries at indexes that
//!   are taken on the nodes that are down. So before a node takes entries or a snapshot from a leader, it
//!   compares who wrote the two logs ([`Witness::admit`]). It never overwrites what it has committed, but
//!   stays out and names the conflict.
//!
//! If all directories are reset together to the same moment, nothing is left to compare with, and nobody
//! notices.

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
use crate::group::{Group, Inner};
use crate::identity::Identity;
use crate::mutants;
use crate::network::StreamKind;
use crate::obstacle::{Cause, Refusal};
use crate::stream::{accept_stream, decode, open_eagerly};
use crate::types::{LogId, Vote};
use crate::wal::{Lineage, Wal};
use crate::watched::{WatchReceiverOf, Watched};

use memory::Memory;

/// Interval at which a node tells the others about its log, and writes down what they told it. What a node
/// does in the last such interval before it stops is known only to the leaders of its groups.
const PERIOD: Duration = Duration::from_secs(1);
/// Longest wait for peers that do not answer at the start; nodes that start together need a moment.
const START_PATIENCE: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(50);
/// Longest wait for one answer. A peer that does not answer is asked again when there is a reason.
const ASK_PATIENCE: Duration = Duration::from_millis(500);
/// Upper bound on the random increase of terms when no peer can tell which ones this node has led.
const TERMS_SKIPPED_MAX: u64 = 1 << 16;

/// This node's knowledge of the logs of others, and theirs of its own.
pub(crate) struct Witness<E: Env> {
    env: E,
    identity: Identity,
    dir: PathBuf,
    wal: Wal<E>,
    groups: u32,
    /// Frames in the log when this process started.
    began: u64,
    /// True if the log was empty then.
    was_blank: bool,
    memory: Mutex<Memory>,
    barred: Watched<E, Option<Barred>>,
}

/// A leader's knowledge of a follower's log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Followed {
    /// True if this node leads the group.
    pub leads: bool,
    /// The last committed entry that the follower has confirmed.
    pub confirmed: u64,
}

impl<E: Env> Witness<E> {
    /// Loads the knowledge of a node whose log was just opened.
    pub async fn open(env: E, identity: Identity, dir: PathBuf, wal: Wal<E>, groups: u32) -> Self {
        let memory = Mutex::new(Memory::load(&env, &dir).await);
        let is_blank = |id| {
            let state = wal.group(GroupId(id)).state();
            state.last.is_none() && state.vote.is_none()
        };
        let (began, was_blank) = (wal.frames(), (0..groups).all(is_blank));
        Self { env, identity, dir, wal, groups, began, was_blank, memory, barred: Watched::new(None) }
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock()
    }

    /// Follows the reason why this node must not take part.
    pub fn barred(&self) -> WatchReceiverOf<E, Option<Barred>> {
        self.barred.subscribe()
    }

    fn bar(&self, why: Barred) {
        self.barred.update(|barred| {
            if barred.is_none() {
                tracing::error!(%why, "this node stays out of the cluster");
                *barred = Some(why);
            }
        });
    }

    /// Asks the others what they know of this node's log, before it votes or confirms anything. Pass the
    /// answers to [`compare`](Self::compare).
    pub async fn begin(self: &Arc<Self>, nodes: &[NodeId]) -> Vec<(NodeId, LogsResponse)> {
        let others: Vec<NodeId> = nodes.iter().copied().filter(|node| *node != self.identity.node).collect();
        if self.was_blank || others.is_empty() || mutants::is("old-copy-votes") {
            return Vec::new();
        }
        let asked = others.iter().map(|&peer| async move {
            let answer = peer_timeout(&self.env, peer, START_PATIENCE, self.insist(peer)).await;
            answer.map(|answer| (peer, answer))
        });
        let answers = tokio::select! {
            biased;
            answers = futures::future::join_all(asked) => answers,
            never = self.clone().serve_early() => match never {},
        };
        let answers: Vec<_> = answers.into_iter().flatten().collect();
        for (peer, answer) in &answers {
            self.meet(*peer, answer, true);
        }
        if 2 * answers.len() <= others.len() {
            self.skip_terms(&answers).await;
        }
        answers
    }

    /// Checks, once the groups are open, whether leaders have confirmations from this node for entries that
    /// are missing here.
    pub fn compare(&self, answers: &[(NodeId, LogsResponse)], groups: &BTreeMap<GroupId, Group<E>>) {
        let logs = answers.iter().flat_map(|(peer, answer)| answer.logs.iter().map(move |log| (*peer, log)));
        for (peer, log) in logs {
            if let Some(group) = groups.get(&GroupId(log.group)) {
                self.has_forgotten(peer, &group.0, log);
            }
        }
    }

    async fn insist(&self, peer: NodeId) -> LogsResponse {
        loop {
            match self.ask(peer, 0, (0..self.groups).collect()).await {
                Ok(answer) => return answer,
                Err(why) => {
                    tracing::debug!(%peer, why, "the peer has not yet reported what it knows about this node's log")
                }
            }
            sleep::<E>(RETRY).await;
        }
    }

    /// Raises the term of each group by a random number. An older copy would otherwise lead again in terms
    /// that it has already led, and write other entries under the log ids that it has forgotten. With so few
    /// answers there is no leader to be disturbed by a higher term, unless one says that it leads.
    async fn skip_terms(&self, answers: &[(NodeId, LogsResponse)]) {
        let is_led =
            |group: u32| answers.iter().flat_map(|(_, answer)| &answer.logs).any(|log| log.group == group && log.leads);
        let logs = (0..self.groups).filter(|group| !is_led(*group)).map(|group| self.wal.group(GroupId(group)));
        let skipped = 1 + self.env.rng().next_u64() % TERMS_SKIPPED_MAX;
        let saved = logs.filter_map(|log| {
            let term = log.state().vote?.leader_id.term + skipped;
            Some(async move { log.save_vote(Vote::new(term, self.identity.node)).await })
        });
        for error in futures::future::join_all(saved).await.into_iter().filter_map(Result::err) {
            tracing::warn!(%error, "a vote could not be saved");
        }
    }

    /// Answers other nodes before this one serves, since nodes that start together ask each other.
    async fn serve_early(self: Arc<Self>) -> Infallible {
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
                    this.serve(peer, accepted.duplex, |_| Followed::default()).await.ok();
                }
            });
        }
    }

    /// Notes what a peer knows of this node's log. `is_early` says that this node has not taken part since it
    /// started.
    fn meet(&self, peer: NodeId, answer: &LogsResponse, is_early: bool) {
        let is_new = self.memory().met.insert(peer);
        if !is_new || answer.frames <= self.began || mutants::is("old-copy-votes") {
            return;
        }
        let why = Barred::OlderCopy { by: peer, known: answer.frames, found: self.began };
        if is_early || self.was_blank {
            self.bar(why);
        } else {
            // Other nodes rely on this one by now: if it stopped, the rest might have no majority.
            tracing::warn!(%why, "this problem was detected only after this node had rejoined the cluster; compare \
                                  the nodes with `unibusctl verify`");
        }
    }

    /// Checks, by comparing their logs, that this node may follow `peer` or vote for it.
    pub async fn admit(&self, peer: NodeId, group: &Inner<E>, kind: StreamKind) -> Result<(), String> {
        let has_met = self.memory().met.contains(&peer);
        if kind == StreamKind::Heartbeat && has_met {
            return Ok(());
        }
        let Some(committed) = committed(group).filter(|_| !mutants::is("old-copy-votes")) else { return Ok(()) };
        let answer = self.ask(peer, 0, vec![group.id.0]).await?;
        self.meet(peer, &answer, false);
        let Some(theirs) = answer.logs.first().filter(|log| log.group == group.id.0) else { return Ok(()) };
        if !has_met && self.has_forgotten(peer, group, theirs) {
            return Err("this node was started from an older copy of its directory".into());
        }
        // Raft refuses entries under any vote but the newest.
        if kind == StreamKind::Heartbeat || !self.is_followed(peer, group.id, theirs) {
            return Ok(());
        }
        if !theirs.leads {
            return Err("it does not claim to lead the group".into());
        }
        if let Some(from) = self.parts_from(peer, group.id, committed, theirs) {
            let last = group.log.state().last.map_or(from, |last| last.index);
            self.bar(self.conflict(peer, (group.id, (from, last))).await);
            return Err("its log contradicts the entries committed on this node".into());
        }
        if kind == StreamKind::Snapshot {
            // The entries between the two logs will never reach this node.
            self.memory().adopt(group.id, lineage_of(theirs).up_to(theirs.committed));
        }
        Ok(())
    }

    /// True if the leader `peer` has a confirmation from this node for entries that are missing here; bars
    /// the node then.
    fn has_forgotten(&self, peer: NodeId, group: &Inner<E>, theirs: &GroupLog) -> bool {
        let log = group.log.state().last.map_or(0, |last| last.index);
        let last = log.max(group.replica.coverage().last_log_id.map_or(0, |last| last.index));
        let has_forgotten = theirs.leads && theirs.confirmed > last && self.is_followed(peer, group.id, theirs);
        if has_forgotten {
            self.bar(Barred::Forgotten { by: peer, group: group.id, known: theirs.confirmed, found: last });
        }
        has_forgotten
    }

    /// True if `peer` was elected in a term that is still current, as far as this node knows. A leader that
    /// has restarted since no longer leads, and may lack entries that others confirmed to it.
    fn is_followed(&self, peer: NodeId, group: GroupId, theirs: &GroupLog) -> bool {
        let vote = theirs.vote.as_ref().map(decode_vote);
        vote.is_some_and(|vote| {
            vote.committed && vote.leader_id.node_id == peer && Some(vote) >= self.wal.group(group).state().vote
        })
    }

    /// The first entry that is committed here and differs on `peer`, or is missing there if `peer` leads.
    fn parts_from(&self, peer: NodeId, group: GroupId, committed: LogId, theirs: &GroupLog) -> Option<u64> {
        let is_led = theirs.leads && self.is_followed(peer, group, theirs);
        let until = if is_led { committed.index } else { committed.index.min(theirs.committed) };
        let parts = self.lineage(group).up_to(until).parts_from(&lineage_of(theirs));
        parts.or_else(|| (is_led && theirs.last < committed.index).then_some(theirs.last + 1))
    }

    /// Finds the conflict with `peer` in every group, after one was found in `found`.
    async fn conflict(&self, peer: NodeId, found: (GroupId, (u64, u64))) -> Barred {
        let answer = self.ask(peer, 0, (0..self.groups).collect()).await.unwrap_or_default();
        let parts = |theirs: &GroupLog| {
            let group = GroupId(theirs.group);
            let state = self.wal.group(group).state();
            Some((group, (self.parts_from(peer, group, state.committed?, theirs)?, state.last?.index)))
        };
        let mut groups: BTreeMap<_, _> = answer.logs.iter().filter_map(parts).collect();
        groups.entry(found.0).or_insert(found.1);
        Barred::Conflict { with: peer, groups }
    }

    /// The leaders who wrote the log of a group, as far back as known.
    fn lineage(&self, group: GroupId) -> Lineage {
        let mut lineage = self.memory().lineage(group);
        lineage.extend(self.wal.group(group).lineage());
        lineage
    }

    /// Asks a peer what it knows of this node's log and of `groups`, and tells it the number of `frames`
    /// unless that is 0. A peer of an earlier version knows nothing.
    async fn ask(&self, peer: NodeId, frames: u64, groups: Vec<u32>) -> Result<LogsResponse, String> {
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
        let silent = || format!("node {peer} did not answer a query about the logs within {ASK_PATIENCE:?}");
        peer_timeout(&self.env, peer, ASK_PATIENCE, asking).await.ok_or_else(silent)?
    }

    /// Answers a peer until it finishes the stream. `followed` returns this node's knowledge of the peer's
    /// log as the leader of a group.
    pub async fn serve(
        &self,
        peer: NodeId,
        (mut tx, mut rx): Duplex<E::Net>,
        followed: impl Fn(GroupId) -> Followed + Send,
    ) -> Result<(), NetError> {
        while let Some(frame) = rx.recv().await? {
            let request: LogsRequest = decode(Some(frame))?;
            let Ok(directory) = DirectoryId::from_bytes(&request.directory_id) else { break };
            let frames = self.memory().hear(peer, directory, request.frames);
            let groups = request.groups.into_iter().filter(|group| *group < self.groups).map(GroupId);
            let logs = groups.map(|group| self.log_of(group, followed(group))).collect();
            tx.send(vec![LogsResponse { frames, logs }.encode_to_vec().into()]).await?;
        }
        tx.finish().await
    }

    fn log_of(&self, group: GroupId, Followed { leads, confirmed }: Followed) -> GroupLog {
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

    /// Tells the others the length of this node's log, and stores what they tell, until the store stops.
    pub async fn watch(self: Arc<Self>, meta: Group<E>, mut stop: WatchReceiverOf<E, bool>) {
        let mut told = BTreeMap::new();
        loop {
            tokio::select! {
                biased;
                _ = stop.changed() => return,
                () = pause::<E>(PERIOD) => {}
            }
            for group in (0..self.groups).map(GroupId) {
                let log = self.wal.group(group);
                if let Some(committed) = log.state().committed {
                    self.memory().extend(group, log.lineage().up_to(committed.index));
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
            let tell = |peer| async move { this.tell(peer, frames).await.then_some(peer) };
            let heard = tokio::select! {
                biased;
                _ = stop.changed() => return,
                heard = futures::future::join_all(others.map(tell)) => heard,
            };
            told.extend(heard.into_iter().flatten().map(|peer| (peer, frames)));
            let file = self.memory().next_file();
            if let Some(file) = file
                && let Err(error) = memory::write(&self.env, &self.dir, file).await
            {
                self.memory().keep_news();
                tracing::warn!(%error, "cannot write the known lengths of the other nodes' logs; it will be tried again");
            }
        }
    }

    /// Tells a peer the number of frames. The peer is asked first, since the new number replaces the one that
    /// it remembers.
    async fn tell(&self, peer: NodeId, frames: u64) -> bool {
        let has_met = self.memory().met.contains(&peer);
        if !has_met {
            match self.ask(peer, 0, vec![]).await {
                Ok(answer) => self.meet(peer, &answer, false),
                Err(_) => return false,
            }
        }
        self.ask(peer, frames, vec![]).await.is_ok()
    }
}

/// The last entry that this node knows to be committed.
fn committed<E: Env>(group: &Inner<E>) -> Option<LogId> {
    let applied = group.replica.coverage().last_log_id;
    [group.log.state().committed, applied].into_iter().flatten().max_by_key(|id| id.index)
}

fn lineage_of(log: &GroupLog) -> Lineage {
    Lineage::new(log.leaders.iter().map(decode_log_id).collect(), log.last)
}
