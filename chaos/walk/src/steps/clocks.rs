//! Wrong clocks on the nodes. Each step runs durations in a room of its own, and ends when log time is right again, so
//! that the model can go on measuring in true time.

use std::time::Duration;

use futures::future::join;
use unibus_client::state::{RoomState, StateError, When, Written};
use unibus_client::{Error, ErrorCode, Platform, Start};
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::limits::CLOCK_SKEW_MAX;
use unibus_proto::subject::Subject;

use super::rooms::settings;
use crate::route::{ClockFault, Fault, Keeping, Protection, User};
use crate::site::{now, sleep};
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::{Bus, World};

/// The error of a single wrong clock.
const HOURS: Duration = Duration::from_secs(2 * 3_600);
/// The error of most clocks, or of one of the only two. It is well above the two seconds that the nodes tolerate, but
/// small, because log time needs eight times as long to lose a lead.
const SECONDS: Duration = Duration::from_secs(5);
/// The time in which all nodes learn that a clock was set.
const NOTICE: Duration = Duration::from_secs(2);
/// The time by which a duration may end early. A leader's timestamps follow its own clock within the tolerated skew,
/// and the other clocks are read over the network.
const EARLY_MAX: Duration = CLOCK_SKEW_MAX.saturating_add(Duration::from_millis(250));
/// The time by which a duration may outlast eight sevenths of its length.
const LATE_MAX: Duration = Duration::from_secs(2);
/// The additional time that a change or a restart of the leader may cost.
const ELECTION: Duration = Duration::from_secs(6);
const POLL: Duration = Duration::from_millis(500);
/// Clocks that differ by [`SECONDS`] differ by more than a hundredth of the first duration, but not of the second.
const REFUSED_DURATION: Duration = Duration::from_secs(60);
const ACCEPTED_DURATION: Duration = Duration::from_secs(3_600);

#[derive(Clone, Copy, Debug)]
enum Kind {
    Key,
    Delay,
    Message,
}

impl Kind {
    /// A message lasts longest, so that no entry for the other two advances log time to its end.
    fn duration(self) -> Duration {
        Duration::from_secs(if matches!(self, Self::Message) { 4 } else { 3 })
    }
}

/// A running time to live or delay. Its name is that of its key, or the body of its message.
#[derive(Debug)]
struct Timer {
    kind: Kind,
    name: String,
    began: Duration,
    acknowledged: Duration,
}

/// The room in which a step runs its durations.
struct TimerRoom {
    bus: Bus,
    subject: Subject,
    shard: GroupId,
    state: RoomState,
}

impl TimerRoom {
    /// Publishes a message that never expires, and returns its timestamp.
    async fn mark(&self) -> Checked<u64> {
        let publisher = Box::pin(self.bus.publisher(self.subject.as_str())).await?;
        Ok(Box::pin(publisher.send("stays")).await?.time_ms)
    }

    /// Starts one timer of each kind.
    async fn start_timers(&self, label: &str) -> Checked<Vec<Timer>> {
        let mut timers = Vec::new();
        for kind in [Kind::Key, Kind::Delay, Kind::Message] {
            let name = format!("{label}-{kind:?}").to_lowercase();
            let began = now();
            let duration = kind.duration();
            match kind {
                Kind::Key => _ = self.state.put(&name, "value").ttl(duration).await?,
                Kind::Delay => _ = self.state.schedule(&name, When::after(duration), name.clone()).await?,
                Kind::Message => {
                    let open = self.bus.publisher_with(self.subject.as_str(), |builder| builder.ttl(duration));
                    let publisher = Box::pin(open).await?;
                    Box::pin(publisher.send(name.clone())).await?;
                }
            }
            timers.push(Timer { kind, name, began, acknowledged: now() });
        }
        Ok(timers)
    }

    async fn has_ended(&self, timer: &Timer) -> Result<bool, Error> {
        match timer.kind {
            Kind::Key => Ok(Box::pin(self.state.get(&timer.name)).await?.is_none()),
            Kind::Delay => self.has_message(&timer.name).await,
            Kind::Message => Ok(!self.has_message(&timer.name).await?),
        }
    }

    async fn has_message(&self, body: &str) -> Result<bool, Error> {
        let page = Box::pin(self.bus.read(self.subject.as_str(), Start::Earliest, 100)).await?;
        Ok(page.messages.iter().any(|opened| opened.message.body == body.as_bytes()))
    }
}

fn error_ms(error: Duration, is_ahead: bool) -> i64 {
    error.as_millis() as i64 * if is_ahead { 1 } else { -1 }
}

/// Repeats a call until the cluster answers it. Unlike `Site::insist`, it starts no node.
async fn retry<T>(call: impl AsyncFn() -> Result<T, StateError>) -> Checked<T> {
    loop {
        match Box::pin(call()).await {
            Err(StateError::Failed(error)) if error.is_transient() => sleep(POLL).await,
            result => return Ok(result?),
        }
    }
}

/// Puts a key that expires after `duration`, and a message that is delayed by as much.
async fn put_key_and_delay(state: &RoomState, duration: Duration) -> [Result<Written, StateError>; 2] {
    let key = state.put("key", "value").ttl(duration);
    let delay = state.schedule("delay", When::after(duration), "delayed");
    let (key, delay) = join(key.into_future(), delay.into_future()).await;
    [key, delay]
}

impl World {
    pub async fn wrong_clocks(&mut self, fault: ClockFault) -> Checked<bool> {
        if !self.come_to_rest().await? {
            return Ok(false);
        }
        let bus = self.bus(User::Ada);
        let subject = self.own_room(User::Ada, settings(Protection::Encrypted, Keeping::Always).private(true)).await?;
        self.ask(User::Ada, Wish::Write(subject.to_string()));
        let shard = GroupId(Box::pin(bus.room(subject.as_str())).await?.shard);
        let state = Box::pin(bus.state(subject.as_str())).await?;
        let room = TimerRoom { bus, subject, shard, state };
        // Retention cannot delete the messages behind this one, so only their time to live hides them.
        room.mark().await?;

        match fault {
            ClockFault::One { is_ahead, is_leader } => {
                Box::pin(self.one_wrong_clock(&room, is_ahead, is_leader)).await?
            }
            ClockFault::MostAhead => Box::pin(self.most_clocks_ahead(&room)).await?,
            ClockFault::Undecided { is_ahead } => Box::pin(self.undecided_clocks(&room, is_ahead)).await?,
        }
        self.site.await_calm().await?;
        self.remove_own_room(User::Ada, &room.subject).await?;
        Ok(true)
    }

    /// Returns the index of a shard's leader among the nodes.
    fn leader_index(&self, shard: GroupId) -> usize {
        let leader = self.site.cluster.leader(shard);
        self.site.cluster.ids().into_iter().position(|id| Some(id) == leader).unwrap_or(0)
    }

    /// Corrects all clocks, and stops the node whose clock was the latest, which would otherwise decline to lead for
    /// half a minute. The next wait for calm starts it.
    fn correct_clocks(&self, latest: NodeId) {
        let cluster = &self.site.cluster;
        cluster.ids().into_iter().for_each(|id| cluster.set_clock(id, 0));
        cluster.kill(latest, false);
        self.site.disturb(Duration::ZERO);
    }

    /// Watches timers until all have ended. None may end early, or more than `late` after 8/7 of its duration.
    async fn check_timers(&self, room: &TimerRoom, mut timers: Vec<Timer>, late: Duration) -> Checked {
        while !timers.is_empty() {
            sleep(POLL).await;
            for timer in std::mem::take(&mut timers) {
                let duration = timer.kind.duration();
                let asked = now();
                if self.site.insist(async || room.has_ended(&timer).await).await? {
                    let lasted = now() - timer.began;
                    ensure!(Kept, lasted + EARLY_MAX >= duration, "{timer:?} of {duration:?} has lasted {lasted:?}");
                } else {
                    let lasts = asked - timer.acknowledged;
                    ensure!(Progress, lasts <= duration * 8 / 7 + late, "{timer:?} of {duration:?} lasts {lasts:?}");
                    timers.push(timer);
                }
            }
        }
        Ok(())
    }

    async fn one_wrong_clock(&self, room: &TimerRoom, is_ahead: bool, is_leader: bool) -> Checked {
        let ids = self.site.cluster.ids();
        let wrong = ids[(self.leader_index(room.shard) + usize::from(!is_leader)) % ids.len()];
        let mut timers = room.start_timers("before").await?;

        // A node whose clock is ahead hands over its groups.
        self.site.disturb(Duration::ZERO);
        self.site.cluster.set_clock(wrong, error_ms(HOURS, is_ahead));
        timers.extend(room.start_timers("during").await?);
        self.check_timers(room, timers, LATE_MAX + ELECTION).await?;

        self.correct_clocks(wrong);
        Ok(())
    }

    async fn most_clocks_ahead(&mut self, room: &TimerRoom) -> Checked {
        let cluster = self.site.cluster.clone();
        let device = self.site.platform();
        let mut wrong = cluster.ids();
        wrong.remove(self.random.below(wrong.len() as u64) as usize);

        self.site.disturb(Duration::ZERO);
        wrong.iter().for_each(|id| cluster.set_clock(*id, error_ms(SECONDS, true)));
        sleep(NOTICE).await;
        room.mark().await?;
        wrong.iter().for_each(|id| cluster.set_clock(*id, 0));
        let caught_up = now() + 8 * SECONDS;
        sleep(NOTICE).await;

        let lead = Duration::from_millis(room.mark().await?.saturating_sub(device.wall_ms()));
        ensure!(Sound, lead > SECONDS / 2, "after the correction, log time is only {lead:?} ahead");
        self.check_timers(room, room.start_timers("ahead").await?, LATE_MAX).await?;

        let timers = room.start_timers("restart").await?;
        let endpoint = self.programs[&User::Ada].endpoint;
        self.site.inflict(Fault::Kill, self.leader_index(room.shard), endpoint, 2 * POLL, POLL);
        self.check_timers(room, timers, LATE_MAX + ELECTION).await?;

        sleep(caught_up.saturating_sub(now())).await;
        let lead = Duration::from_millis(room.mark().await?.saturating_sub(device.wall_ms()));
        ensure!(Progress, lead <= POLL, "log time should have caught up, but is {lead:?} ahead");
        Ok(())
    }

    /// Restarts all nodes but one, with a wrong clock on one of the two. No accepted duration ends within a walk, so
    /// the step checks the times at which they are due.
    async fn undecided_clocks(&mut self, room: &TimerRoom, is_ahead: bool) -> Checked {
        let cluster = self.site.cluster.clone();
        let device = self.site.platform();
        let mut ids = cluster.ids();
        self.random.shuffle(&mut ids);
        let wrong = ids[0];
        let right = ids[1];

        ids.iter().for_each(|id| cluster.kill(*id, false));
        cluster.set_clock(wrong, error_ms(SECONDS, is_ahead));
        // The last entry would otherwise tell the nodes that the slower clock is wrong.
        sleep(SECONDS).await;
        cluster.start(wrong);
        cluster.start(right);

        // A program that fails over might end with the error of the missing node.
        let asked = ids[self.random.below(2) as usize];
        let bus = self.site.pinned_container(User::Ada.name(), room.bus.identity().clone(), asked);
        let state = retry(async || Ok(bus.state(room.subject.as_str()).await?)).await?;
        retry(async || state.put("lasting", "value").await).await?;

        for answer in put_key_and_delay(&state, REFUSED_DURATION).await {
            let is_refused = matches!(&answer, Err(StateError::Failed(error)) if error.code == ErrorCode::NoLeader);
            ensure!(Kept, is_refused, "while the clocks disagree, a short duration gives {answer:?}");
        }

        let lead = if is_ahead { SECONDS } else { Duration::ZERO };
        let due_by_later_clock = || Duration::from_millis(device.wall_ms()) + lead + ACCEPTED_DURATION;
        let earliest = due_by_later_clock() - EARLY_MAX;
        let accept = async || {
            let [key, delay] = put_key_and_delay(&state, ACCEPTED_DURATION).await;
            Ok([key?, delay?])
        };
        let accepted = retry(accept).await?;
        let expected = earliest..=due_by_later_clock() + SECONDS;
        for written in accepted {
            let due = Duration::from_millis(written.due_ms.unwrap_or(0));
            ensure!(Kept, expected.contains(&due), "a duration ends at {due:?}, expected {expected:?}");
        }

        self.correct_clocks(if is_ahead { wrong } else { right });
        Ok(())
    }
}
