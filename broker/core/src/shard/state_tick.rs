//! Proposes the `StateTick` commands that expire keys and locks, and fire schedules. A schedule may fire each second,
//! so these ticks follow their deadlines more closely than the ticks for retention do.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use unibus_machine::StateDeadlines;
use unibus_proto::id::{DeviceId, GroupId, Handle};
use unibus_proto::log::{StateTick, proposal::Command};
use unibus_proto::v1::{DeviceEnd, DeviceList, EndedDevice};
use unibus_raft_store::env::{Env, now, sleep, spawn};

use super::{Shards, clock};
use crate::failure::Failure;

/// The leader starts a timer once the expiry of a key or lock, or the due time of a schedule, is at most this far away.
/// It looks for such deadlines once a second.
const DEADLINE_LOOKAHEAD: Duration = Duration::from_secs(2);
/// Maximum time to sleep while waiting for a deadline, so that a newly added, earlier deadline is noticed.
const DEADLINE_RECHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum time from one tick of the timer to the next. A tick is a commit, so deadlines that are this close share one.
const TICK_INTERVAL_MIN: Duration = Duration::from_millis(10);

impl<E: Env> Shards<E> {
    /// Starts a task that expires a group's keys and locks and fires its schedules at their exact deadlines. Does
    /// nothing if this node does not lead the group, no deadline is near, or the task is already running.
    pub(crate) fn start_state_deadline_timer(&self, group: GroupId) -> Result<(), Failure> {
        // Each write with a deadline gets here, and most find the task running.
        let has_timer = &self.slot(group)?.has_state_timer;
        if has_timer.load(Ordering::Relaxed)
            || self.time_until_state_deadline(group)?.is_none()
            || has_timer.swap(true, Ordering::Relaxed)
        {
            return Ok(());
        }
        let shards = self.clone();
        spawn::<E>(async move {
            if let Err(failure) = shards.tick_at_deadlines(group).await {
                tracing::debug!(%group, %failure, "tick of the rooms' state not proposed");
            }
            if let Ok(slot) = shards.slot(group) {
                slot.has_state_timer.store(false, Ordering::Relaxed);
            }
        });
        Ok(())
    }

    async fn tick_at_deadlines(&self, group: GroupId) -> Result<(), Failure> {
        while let Some(wait) = self.time_until_state_deadline(group)? {
            if wait.is_zero() {
                let began = now::<E>();
                self.tick_state(group).await?;
                // A postponed schedule stays due. It is tried again with the next look for deadlines.
                if !self.devices_with_postponed_schedules(group, self.log_and_agreed_ms(group)?)?.is_empty() {
                    break;
                }
                sleep::<E>(TICK_INTERVAL_MIN.saturating_sub(now::<E>() - began)).await;
            } else {
                sleep::<E>(wait.min(DEADLINE_RECHECK_INTERVAL)).await;
            }
        }
        Ok(())
    }

    /// Returns the time until the group's next key, lock or schedule is due; `None` if that is more than
    /// [`DEADLINE_LOOKAHEAD`] away, or if this node does not lead the group.
    fn time_until_state_deadline(&self, group: GroupId) -> Result<Option<Duration>, Failure> {
        let replica = self.group(group)?;
        let deadlines = replica.view(|machine| machine.state_deadlines());
        if deadlines == StateDeadlines::default() || replica.leader() != Some(self.node()) {
            return Ok(None);
        }
        let Some(agreed_ms) = self.agreed_ms(group)? else { return Ok(None) };
        if self.schedule_rewind_ms(group)?.is_some() {
            return Ok(Some(Duration::ZERO));
        }
        let log_ms = self.stamp(group)?;
        let waits = [(deadlines.log_ms, log_ms), (deadlines.agreed_ms, agreed_ms)];
        let wait_ms = waits.into_iter().filter_map(|(due_ms, now_ms)| Some(due_ms?.saturating_sub(now_ms))).min();
        Ok(wait_ms.map(Duration::from_millis).filter(|wait| *wait <= DEADLINE_LOOKAHEAD))
    }

    /// Detects that most nodes' clocks were set back while a group's schedules are still based on the later time.
    /// Returns the corrected time to which the schedules must be rewound, in Unix milliseconds; `None` if none needs
    /// that.
    fn schedule_rewind_ms(&self, group: GroupId) -> Result<Option<u64>, Failure> {
        let replica = self.group(group)?;
        let ceiling_ms = clock::ceiling(&self.voter_clocks_ms(group, |peers, node| peers.measured_clock_of(node))?);
        Ok(ceiling_ms.filter(|ceiling_ms| replica.view(|machine| machine.has_schedules_ahead(*ceiling_ms))))
    }

    /// Proposes a tick that expires the due keys and locks and fires the due schedules, and waits until this node has
    /// applied it. Any node may call this, not only the leader.
    pub async fn tick_state(&self, group: GroupId) -> Result<(), Failure> {
        let (log_ms, agreed_ms) = self.log_and_agreed_ms(group)?;
        let authors = self.group(group)?.view(|machine| machine.due_authors(log_ms, agreed_ms));
        let quotas = (!authors.is_empty()).then(|| self.meta().view(|machine| machine.quotas()));
        let quotas = quotas.filter(|quotas| !quotas.rooms.is_empty());
        let revoked_devices = self.revoked_devices(&authors).await?;
        let postponed = self.devices_with_postponed_schedules(group, (log_ms, agreed_ms))?;
        let devices = authors.into_iter().map(|(_, device)| device).filter(|device| !postponed.contains(device));
        let valid_devices = devices.filter(|device| !revoked_devices.contains(device)).collect();
        let ceiling_ms = self.schedule_rewind_ms(group)?.unwrap_or(0);
        let tick = StateTick {
            log_ms,
            agreed_ms,
            revoked_devices,
            valid_devices,
            lists_all_devices: true,
            ceiling_ms,
            quotas,
        };
        self.propose_and_see(group, Command::StateTick(tick)).await.map(drop)
    }

    /// Returns two readings of the current time, in Unix milliseconds, that decide which keys, locks and schedules are
    /// due: the clock of the group's log timestamps, and the time on which most nodes' clocks agree.
    fn log_and_agreed_ms(&self, group: GroupId) -> Result<(u64, u64), Failure> {
        Ok((self.log_time_now(group), self.agreed_ms(group)?.unwrap_or(0)))
    }

    /// Returns the devices that own a due schedule whose message could expire early, because the nodes are not certain
    /// of the time. The schedules of these devices wait until the time is certain.
    fn devices_with_postponed_schedules(
        &self,
        group: GroupId,
        (log_ms, agreed_ms): (u64, u64),
    ) -> Result<BTreeSet<Bytes>, Failure> {
        if self.is_log_time_certain(group)? {
            return Ok(BTreeSet::new());
        }
        let mut lifetimes = self.group(group)?.view(|machine| machine.due_lifetimes(log_ms, agreed_ms));
        lifetimes.retain(|(_, lifetime_ms)| self.check_clocks_allow_duration(group, *lifetime_ms).is_err());
        Ok(lifetimes.into_iter().map(|(device, _)| device).collect())
    }

    /// Returns the devices among `authors` (pairs of user and device id) that were revoked, and whose schedules
    /// therefore must not fire.
    pub(crate) async fn revoked_devices(&self, authors: &BTreeSet<(String, Bytes)>) -> Result<Vec<Bytes>, Failure> {
        let mut revoked = Vec::new();
        for (user, device) in authors {
            let Ok(user) = user.parse() else { continue };
            let Ok(id) = DeviceId::from_bytes(device) else { continue };
            // The local replica may not have a new device yet.
            if !self.may_fire_schedules(&user, id)? {
                self.barrier(self.of_user(&user)).await?;
                revoked.extend((!self.may_fire_schedules(&user, id)?).then(|| device.clone()));
            }
        }
        Ok(revoked)
    }

    /// Returns true if the schedules of a device may fire: according to the local replica, the device is active or
    /// retired. They may not fire once the device was revoked, or its user's key was replaced.
    pub(crate) fn may_fire_schedules(&self, user: &Handle, device: DeviceId) -> Result<bool, Failure> {
        if self.meta().view(|machine| machine.has_device_ended(user, device)) {
            return Ok(false);
        }
        let is_retired = |ended: &EndedDevice| ended.device_id == device.0[..] && ended.reason() == DeviceEnd::Retired;
        Ok(self.group(self.of_user(user))?.view(|machine| {
            let list = || machine.devices(user)?.device_list?.decode_unverified::<DeviceList>().ok();
            machine.device(user, device).is_some() || list().is_some_and(|list| list.ended.iter().any(is_retired))
        }))
    }
}
