//! Sends heartbeats. The heartbeats of all groups travel to a peer in one frame, which keeps an idle cluster cheap.
//!
//! openraft sends a follower's next heartbeat only after the previous one is answered, but a round trip may be longer
//! than the heartbeat interval. If an answer is still on its way, openraft therefore gets the latest answer to an
//! earlier heartbeat. This extends openraft's leader lease, which only decides whether writes are attempted. Commits
//! need acknowledged entries, and reads get their own confirmation ([`super::followers`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use unibus_proto::id::{DirectoryId, GroupId, NodeId};
use unibus_proto::peer;
use unibus_proto::peer::append_response::Result as Outcome;
use unibus_proto::peer::raft_response::Response;
use unibus_proto::peer::stream_open::Purpose;

use super::Transport;
use super::control::{ControlLink, response_or_error};
use crate::env::{Env, Instant, InstantOf, Lane, now, sleep, spawn, timeout};
use crate::types::Member;

/// Time for which the heartbeats of all groups, which are triggered together, are collected into one frame.
const HEARTBEAT_BATCH_DELAY: Duration = Duration::from_millis(2);

type HeartbeatResult = Result<Response, String>;

/// The heartbeats that are waiting to be sent, by the peer's node id and data directory id.
pub(super) type Outboxes<E> = Mutex<BTreeMap<(NodeId, DirectoryId), Arc<HeartbeatOutbox<E>>>>;

/// The heartbeats that are waiting to be sent to one peer in the next frame.
pub(super) struct HeartbeatOutbox<E: Env> {
    waiting: Mutex<BTreeMap<GroupId, (peer::AppendRequest, oneshot::Sender<HeartbeatResult>)>>,
    link: ControlLink<E>,
}

/// Sends a group's heartbeat together with those of the other groups, and waits for its answer.
pub(super) async fn send_batched_heartbeat<E: Env>(
    transport: &Arc<Transport<E>>,
    (peer, member): (NodeId, Member),
    group: GroupId,
    append: peer::AppendRequest,
) -> HeartbeatResult {
    let empty = || Arc::new(HeartbeatOutbox { waiting: Mutex::default(), link: ControlLink::default() });
    let outbox = transport.heartbeats.lock().entry((peer, member.directory)).or_insert_with(empty).clone();
    let (answer, answered) = oneshot::channel();
    {
        let mut waiting = outbox.waiting.lock();
        if waiting.is_empty() {
            spawn::<E>(outbox.clone().flush(transport.clone(), (peer, member)));
        }
        waiting.insert(group, (append, answer));
    }
    answered.await.map_err(|_| "the heartbeat was not answered")?
}

impl<E: Env> HeartbeatOutbox<E> {
    async fn flush(self: Arc<Self>, transport: Arc<Transport<E>>, (peer, member): (NodeId, Member)) {
        sleep::<E>(HEARTBEAT_BATCH_DELAY).await;
        let waiting = std::mem::take(&mut *self.waiting.lock());
        let mut request = peer::Heartbeats { heartbeats: Vec::new(), sent_ms: transport.delays.timestamp_ms() };
        let mut callers = Vec::new();
        for (group, (append, caller)) in waiting {
            request.heartbeats.push(peer::GroupHeartbeat { group: group.0, append: Some(append) });
            callers.push(caller);
        }

        let open = || transport.open((peer, member), Purpose::Heartbeats(peer::HeartbeatStream {}), Lane::Control);
        let answers = match transport.with_request_timeout(peer, self.link.call(open, &request)).await {
            Ok(peer::HeartbeatAnswers { answers }) => answers.into_iter().map(response_or_error).collect(),
            Err(why) => vec![Err(why); callers.len()],
        };
        for (caller, answer) in callers.into_iter().zip(answers) {
            drop(caller.send(answer));
        }
    }
}

/// A follower's latest answer to a heartbeat of the current leader, and the time at which it arrived.
pub(super) struct LatestAnswer<E: Env>(Mutex<Option<(Response, InstantOf<E>)>>);

impl<E: Env> Default for LatestAnswer<E> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<E: Env> LatestAnswer<E> {
    /// Returns the answer to `heartbeat` if it arrives within `wait`. Otherwise returns the answer to an earlier
    /// heartbeat, if that is at most `age_max` old. `heartbeat` runs to completion in either case.
    pub async fn answer(
        self: &Arc<Self>,
        heartbeat: impl Future<Output = HeartbeatResult> + Send + 'static,
        wait: Duration,
        age_max: Duration,
    ) -> HeartbeatResult {
        let (caller, answered) = oneshot::channel();
        let latest = self.clone();
        spawn::<E>(async move {
            let answer = heartbeat.await;
            // A conflict concerns one position in the log, so it does not answer another heartbeat.
            if let Ok(response @ Response::Append(append)) = &answer
                && append.result() != Outcome::Conflict
            {
                *latest.0.lock() = Some((*response, now::<E>()));
            }
            drop(caller.send(answer));
        });

        if let Some(Ok(answer)) = timeout::<E, _>(wait, answered).await {
            return answer;
        }
        let recent = self.0.lock().filter(|(_, arrived)| arrived.elapsed() <= age_max);
        recent.map(|(response, _)| response).ok_or_else(|| format!("no answer for {} ms", age_max.as_millis()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestEnv;

    /// Sends six heartbeats 250 ms apart. The first three get `outcome` after 300 ms, the others nothing.
    async fn answered(outcome: Outcome) -> Vec<bool> {
        let millis = Duration::from_millis;
        let latest = Arc::new(LatestAnswer::<TestEnv>::default());
        let mut answered = Vec::new();
        for number in 0..6 {
            let heartbeat = async move {
                sleep::<TestEnv>(millis(if number < 3 { 300 } else { 60_000 })).await;
                Ok(Response::Append(peer::AppendResponse { result: outcome.into(), ..Default::default() }))
            };
            answered.push(latest.answer(heartbeat, millis(250), millis(500)).await.is_ok());
        }
        answered
    }

    #[tokio::test(start_paused = true)]
    async fn late_answers_count_until_the_follower_falls_silent() {
        assert_eq!(answered(Outcome::Success).await, [false, true, true, true, true, false]);
        assert_eq!(answered(Outcome::Conflict).await, [false; 6]);
    }
}
