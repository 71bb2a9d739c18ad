//! Draining a consumer: every readable job must get done, and the counts must be those of the jobs that are left.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::ready;
use unibus_proto::position::Sequence;
use unibus_proto::v1;
use unibus_proto::v1::explain_delivery_response::State;

use super::consumers::{handle, name_of};
use crate::model::{Consumer, Sent};
use crate::route::{Place, Scope, User};
use crate::site::{now, sleep};
use crate::verdict::{Broken, Checked, KnownFault, Rule, ensure};
use crate::world::World;

/// Pauses between the rounds of a drain, in milliseconds. Together they outlast the ack wait, and the 30 s for which
/// a job waits for its key.
const PAUSES_MS: [u64; 10] = [250, 250, 500, 500, 1_000, 1_000, 2_000, 4_000, 10_000, 20_000];
/// The round from which on a known fault counts as the cause of a stall. The ack wait is over by then.
const KNOWN_FAULT_ROUND: usize = 5;

/// A consumer as the model and the cluster have it.
struct Drain {
    user: User,
    place: Place,
    scope: Scope,
    expected: Consumer,
    shown: v1::Consumer,
    dead: BTreeSet<u64>,
    /// The time just before the cluster was asked.
    asked: Duration,
}

/// A broken expectation, with the known fault that explains it.
type Finding = (Broken, Option<KnownFault>);

impl World {
    pub async fn drain(&mut self, user: User, place: Place, scope: Scope) -> Checked<bool> {
        let Some(expected) = self.consumer(user, place, scope) else { return Ok(false) };
        let bus = self.bus(user);
        self.site.heal().await?;
        if expected.is_paused {
            self.site
                .insist(async || bus.client().pause_consumer(place.subject(), &name_of(scope), false).await)
                .await?;
            self.model.room(place).consumers.insert((user, scope), Consumer { is_paused: false, ..expected });
        }
        self.look(user, place, scope).await?;

        let mut round = 0;
        loop {
            let handled = self.journal.lock().seen.len();
            let worker = || bus.worker(scope.rooms(place), scope.consumer()).parallel(4).until_empty();
            self.site
                .insist(async || worker().run(|job| ready(handle(&self.journal, user, scope, &job))).await)
                .await?;
            if self.journal.lock().seen.len() > handled {
                round = 0;
            }

            let drain = self.look(user, place, scope).await?;
            let mut findings = self.stalls(&drain).await?;
            findings.extend(self.wrong_counts(&drain));
            let unexplained = findings.iter().find(|(_, known)| known.is_none());
            if findings.is_empty() || unexplained.is_none() && round >= KNOWN_FAULT_ROUND {
                self.known_faults.extend(findings.iter().filter_map(|(_, known)| *known));
                return Ok(true);
            }
            if let Some((broken, _)) = unexplained.filter(|_| round == PAUSES_MS.len()) {
                return Err(broken.clone());
            }
            sleep(Duration::from_millis(PAUSES_MS[round])).await;
            round += 1;
        }
    }

    /// Asks for the state of a consumer, and checks its backlog.
    async fn look(&mut self, user: User, place: Place, scope: Scope) -> Checked<Drain> {
        let bus = self.bus(user);
        let asked = now();
        let before = self.model.room(place).clone();
        let listed = self.site.insist(async || bus.client().consumers(place.subject()).await).await?;
        let shown = listed.into_iter().find(|consumer| consumer.name == scope.consumer());
        ensure!(Kept, shown.is_some(), "the consumer is not listed");
        let shown = shown.unwrap_or_default();
        let dead = self.site.insist(async || bus.dead_letters(place.name(), scope.consumer())?.list().await).await?;
        let dead: BTreeSet<_> = dead.iter().map(|letter| letter.sequence).collect();
        self.audit(place).await?;

        let room = self.model.room(place);
        if !before.has_pending() {
            let ahead = |stored: BTreeMap<u64, &Sent>, counts: &dyn Fn(&Sent) -> bool| {
                stored.range(shown.next_sequence..).filter(|(at, sent)| !dead.contains(at) && counts(sent)).count()
                    as u64
            };
            let least = ahead(room.stored(), &|sent| !sent.may_have_expired());
            // Nothing expires in the backlog until the nodes have agreed on the time again.
            let most = ahead(before.stored(), &|sent| !sent.was_gone_at(asked) || self.site.was_disturbed(asked));
            let is_right = (least..=most).contains(&shown.undelivered) || shown.dead as usize != dead.len();
            ensure!(Counts, is_right, "expected a backlog of {least} to {most} in {shown:?}");
        }
        Ok(Drain { user, place, scope, expected: room.consumers[&(user, scope)], shown, dead, asked })
    }

    /// The first job of each key that is neither finished nor dead, and has no reason to wait.
    async fn stalls(&self, drain: &Drain) -> Checked<Vec<Finding>> {
        let &Drain { user, place, scope, expected, .. } = drain;
        let room = &self.model.rooms[&place];
        let stored = room.stored();
        let bus = self.bus(user);
        let mut held_keys = BTreeSet::new();
        let mut findings = Vec::new();
        for (&sequence, sent) in &stored {
            let id = (user, scope, sent.number);
            let is_open = !self.journal.lock().finished.contains(&id) && !drain.dead.contains(&sequence);
            let is_owed = is_open && sequence >= expected.from && room.promises(user, sent) && !sent.may_have_expired();
            let has_key = expected.terms.keyed && sent.file_bytes.is_none() && !sent.is_delayed;
            if !is_owed || has_key && !held_keys.insert(sent.key) || self.awaits_retry(drain, sent) {
                continue;
            }

            let explain = async || bus.client().explain_delivery(room.id, &name_of(scope), Sequence(sequence)).await;
            let why = self.site.insist(explain).await?;
            let blocker = stored.get(&why.behind_sequence).filter(|blocker| !blocker.was_gone_at(drain.asked));
            let known = match (why.state(), blocker) {
                (State::New | State::Waiting, _) if drain.shown.waiting >= self.site.limits.waiting => {
                    Some(KnownFault::WaitingJobsHoldAll)
                }
                (State::BehindKey, None) => Some(KnownFault::DeletedJobHoldsKey),
                (State::BehindKey, Some(blocker)) if self.awaits_retry(drain, blocker) => continue,
                (State::BehindKey, Some(it)) if !room.promises(user, it) => Some(KnownFault::UnreadableJobHoldsKey),
                _ => None,
            };
            let what = format!("the job {sent:?} is not done: {why:?}");
            findings.push((Broken { rule: Rule::Progress, what }, known));
            if why.state() == State::New {
                break;
            }
        }
        Ok(findings)
    }

    fn awaits_retry(&self, drain: &Drain, sent: &Sent) -> bool {
        drain.expected.terms.slow_retry && self.journal.lock().failed.contains(&(drain.user, drain.scope, sent.number))
    }

    fn wrong_counts(&self, drain: &Drain) -> Option<Finding> {
        let Drain { shown, dead, .. } = drain;
        let room = &self.model.rooms[&drain.place];
        let mut live = room.stored();
        live.retain(|_, sent| !sent.was_gone_at(drain.asked));
        let is_open = |sent: &Sent| {
            // A restore makes jobs open again, and so does a reset while a worker has them.
            let is_finished = self.journal.lock().finished.contains(&(drain.user, drain.scope, sent.number));
            !is_finished
                || drain.expected.terms.slow_retry
                || drain.expected.terms.keyed
                || !room.promises(drain.user, sent)
        };
        let open =
            live.range(shown.acked_to..shown.next_sequence).filter(|(at, sent)| !dead.contains(at) && is_open(sent));
        let open = open.count();
        let has_gone_dead = dead.iter().any(|sequence| !live.contains_key(sequence));
        if shown.unacked as usize <= open && shown.dead as usize == dead.len() && !has_gone_dead {
            return None;
        }

        let gone = room.messages.values().filter(|sent| sent.was_gone_at(drain.asked) || sent.is_pending()).count();
        let is_known = gone > 0 && shown.unacked as usize <= open + gone && shown.dead as usize == dead.len();
        let what = format!("expected at most {open} unacknowledged jobs and the dead letters {dead:?} in {shown:?}");
        Some((Broken { rule: Rule::Counts, what }, is_known.then_some(KnownFault::DeletedJobCounted)))
    }
}
