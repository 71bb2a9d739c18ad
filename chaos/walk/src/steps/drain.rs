//! Draining a consumer: every readable job must get done, and the counts must be those of the jobs that are left.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::ready;
use unibus_client::Job;
use unibus_proto::position::Sequence;
use unibus_proto::v1;

use super::consumers::{RATE, handle};
use crate::model::{Consumer, Sent};
use crate::route::{Place, Protection, Scope, User};
use crate::site::{now, sleep};
use crate::verdict::{Broken, Checked, Rule, ensure};
use crate::world::World;

/// Pauses between the rounds of a drain, in milliseconds. Together they outlast the ack wait, and the 30 s for which
/// a job waits for its key.
const PAUSES_MS: [u64; 10] = [250, 250, 500, 500, 1_000, 1_000, 2_000, 4_000, 10_000, 20_000];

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

impl World {
    pub async fn drain(&mut self, user: User, place: Place, scope: Scope) -> Checked<bool> {
        let Some(expected) = self.consumer(user, place, scope) else { return Ok(false) };
        let bus = self.bus(user);
        self.site.heal().await?;
        if expected.is_paused {
            self.site
                .insist(async || bus.client().pause_consumer(place.subject(), &expected.name.get(), false).await)
                .await?;
            self.model.room(place).consumers.insert((user, scope), Consumer { is_paused: false, ..expected });
        }
        self.look(user, place, scope).await?;

        let mut round = 0;
        loop {
            let handled = self.journal.lock().seen.len();
            self.work_until_empty(user, place, scope, expected).await?;
            if self.journal.lock().seen.len() > handled {
                round = 0;
            }

            let drain = self.look(user, place, scope).await?;
            let Some(broken) = self.stall(&drain).await?.or_else(|| self.wrong_counts(&drain)) else { return Ok(true) };
            if round == PAUSES_MS.len() {
                return Err(broken);
            }
            sleep(Duration::from_millis(PAUSES_MS[round])).await;
            round += 1;
        }
    }

    /// Runs a worker, and checks that it keeps to the consumer's rate.
    async fn work_until_empty(&self, user: User, place: Place, scope: Scope, expected: Consumer) -> Checked {
        let bus = self.bus(user);
        let began = now();
        let deliveries = Cell::new(0);
        let handler = |job: Job| {
            deliveries.set(deliveries.get() + u64::from(*job.message.subject == *place.name()));
            ready(handle(&self.journal, user, scope, &job))
        };
        let name = expected.name.get();
        // A retry may be an hour away, and retention may have deleted the parts of a file.
        let worker = || bus.worker(scope.rooms(place), name.as_str()).require_consumer().content_max(0);
        let worker = || unibus_client::internal::until_none_is_ready(worker().parallel(4));
        self.site.insist(async || worker().run(handler).await).await?;

        let periods = (now() - began).as_millis() as u64 / RATE.period_ms + 1;
        let is_within = !expected.terms.has_rate || deliveries.get() <= periods * u64::from(RATE.count);
        ensure!(Counts, is_within, "{} deliveries in {periods} periods of {RATE}", deliveries.get());
        Ok(())
    }

    /// Asks for the state of a consumer, and checks its backlog.
    async fn look(&mut self, user: User, place: Place, scope: Scope) -> Checked<Drain> {
        let bus = self.bus(user);
        let asked = now();
        let name = self.name_of(user, place, scope).get();
        let before = self.model.room(place).clone();
        let listed = self.site.insist(async || bus.client().consumers(place.subject()).await).await?;
        let shown = listed.into_iter().find(|consumer| consumer.name == name.as_str());
        ensure!(Kept, shown.is_some(), "the consumer is not listed");
        let shown = shown.unwrap_or_default();
        ensure!(Counts, shown.acked_to <= shown.next_sequence, "{shown:?} has acknowledged undelivered jobs");
        let dead = self.site.insist(async || bus.dead_letters(place.name(), name.as_str())?.list().await).await?;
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

    /// Looks for a job that is the first open one of its key, and has no reason to wait.
    async fn stall(&self, drain: &Drain) -> Checked<Option<Broken>> {
        let &Drain { user, place, scope, expected, .. } = drain;
        let room = &self.model.rooms[&place];
        let stored = room.stored();
        let bus = self.bus(user);
        let mut held_keys = BTreeSet::new();
        for (&sequence, sent) in &stored {
            let id = (user, scope, sent.number);
            let is_open = !self.journal.lock().finished.contains(&id) && !drain.dead.contains(&sequence);
            let is_owed = is_open && sequence >= expected.from && room.promises(user, sent) && !sent.may_have_expired();
            let has_key = expected.terms.keyed && sent.file_bytes.is_none() && !sent.is_delayed;
            if !is_owed || has_key && !held_keys.insert(sent.key) || self.awaits_retry(drain, sent) {
                continue;
            }

            let name = expected.name.get();
            let explain = async || bus.client().explain_delivery(room.id, &name, Sequence(sequence)).await;
            let why = self.site.insist(explain).await?;
            let blocker = stored.get(&why.behind_sequence).filter(|blocker| !blocker.was_gone_at(drain.asked));
            if !blocker.is_some_and(|blocker| self.awaits_retry(drain, blocker) || self.awaits_key(drain, blocker)) {
                return Ok(Some(Broken {
                    rule: Rule::Progress,
                    what: format!("the job {sent:?} is not done: {why:?}"),
                }));
            }
        }
        Ok(None)
    }

    /// Returns whether the user may lack the key of a job, but could still be given it.
    fn awaits_key(&self, drain: &Drain, sent: &Sent) -> bool {
        let room = &self.model.rooms[&drain.place];
        let has_right =
            self.entitled[&sent.number].contains(&drain.user) || room.protection == Protection::SharedHistory;
        has_right && !room.promises(drain.user, sent)
    }

    fn awaits_retry(&self, drain: &Drain, sent: &Sent) -> bool {
        drain.expected.terms.slow_retry && self.journal.lock().failed.contains(&(drain.user, drain.scope, sent.number))
    }

    fn wrong_counts(&self, drain: &Drain) -> Option<Broken> {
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

        let what = format!("expected at most {open} unacknowledged jobs and the dead letters {dead:?} in {shown:?}");
        Some(Broken { rule: Rule::Counts, what })
    }
}
