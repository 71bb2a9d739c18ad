//! The steps of a walk. Each one calls the SDK, compares the answer with the model, and updates the model. It returns
//! false if it was refused, or had nothing to act on.

mod changes;
mod clocks;
mod consumers;
mod drain;
mod extract;
mod id_window;
mod ids;
mod jobs;
mod operator;
mod people;
mod positions;
mod publish;
mod read;
mod records;
mod rejoin;
mod requests;
mod restore;
mod rollback;
mod rooms;
mod rotation;
mod sharing;
mod space;
mod state;
mod succession;
mod theft;
mod trust;
mod uploads;

use std::time::Duration;

use futures::FutureExt;
use futures::future::{LocalBoxFuture, ok};

use crate::model::Room;
use crate::route::{Action, Reading, Step};
use crate::site::sleep;
use crate::verdict::Checked;
use crate::world::World;

/// The longest delay of a fault, in milliseconds: about the time of a step.
const FAULT_DELAY_MS_MAX: u64 = 120;
/// The time in which the longest delay of a message ends.
const DELAYS_END: Duration = Duration::from_secs(4);

impl World {
    pub async fn take(&mut self, step: Step) -> Checked<bool> {
        self.accept_plaintext(step.0, step.1).await?;
        let has_effect = self.act(step).await?;
        if has_effect && !matches!(step.2, Action::Fault { .. }) {
            self.audit(step.1).await?;
        }
        self.check_seen()?;
        self.end_step()?;
        Ok(has_effect)
    }

    /// Ends the wishes and the lie of a step, and returns the witness's verdict.
    pub fn end_step(&mut self) -> Checked {
        if self.is_deceived {
            // A handle keeps what it was told at a room's first use, whatever its key store learns later.
            for program in self.programs.values_mut().filter(|program| !program.sender.has_root) {
                program.publishers.clear();
                program.states.clear();
            }
            let has_true_numbers = self.site.liar.lock().has_altered_only_runs;
            for (user, message) in self.journal.lock().seen.drain(..) {
                self.site.witness.lock().judge_opened(user, &message, has_true_numbers)?;
            }
        }
        self.site.liar.lock().end_step();
        self.site.witness.lock().end_step()
    }

    pub fn act(&mut self, Step(user, place, action): Step) -> LocalBoxFuture<'_, Checked<bool>> {
        match action {
            _ if !self.programs.contains_key(&user) => ok(false).boxed_local(),
            Action::Wait(seconds) => sleep(Duration::from_secs(seconds)).map(|()| Ok(true)).boxed_local(),
            Action::Fault { kind, node, ms } => {
                let delay = Duration::from_millis(self.random.below(FAULT_DELAY_MS_MAX));
                self.site.inflict(kind, node, self.programs[&user].endpoint, delay, Duration::from_millis(ms));
                ok(true).boxed_local()
            }
            Action::Lie(lie) => {
                self.site.liar.lock().begin(lie);
                ok(false).boxed_local()
            }
            Action::Certify => self.certify().boxed_local(),
            Action::Entitle => self.entitle(user).boxed_local(),
            Action::Theft(loot) => self.theft(loot).boxed_local(),
            Action::Squat(protection) => self.squat(user, place, protection).boxed_local(),
            Action::Orphan { is_private } => self.orphan(user, is_private).boxed_local(),
            Action::Rejoin { protection, has_grants } => self.rejoin(user, protection, has_grants).boxed_local(),
            Action::OrdinaryChanges { protection, is_queue } => {
                self.ordinary_changes(user, protection, is_queue).boxed_local()
            }
            Action::ChangeIdWindow { outlasts } => self.change_id_window(outlasts).boxed_local(),
            Action::Extract(protection) => self.extract(user, protection).boxed_local(),
            Action::Records(protection, cut) => self.records(user, protection, cut).boxed_local(),
            Action::Inspect => self.inspect().boxed_local(),
            Action::BoundedQueue(protection) => self.bounded_queue(user, protection).boxed_local(),
            Action::SlowJobs(mishap) => self.slow_jobs(user, mishap).boxed_local(),
            Action::SharedQueue(colleague, scope) => self.shared_queue(user, colleague, scope).boxed_local(),
            Action::FrozenWorker => self.frozen_worker(user).boxed_local(),
            Action::FreezingJob => self.freezing_job(user).boxed_local(),
            Action::PoisonJob => self.poison_job(user).boxed_local(),
            Action::BrokenUpload { is_silent } => self.broken_upload(user, is_silent).boxed_local(),
            Action::PurgeWithinFile => self.purge_within_file(user).boxed_local(),
            Action::WrongClocks(fault) => self.wrong_clocks(fault).boxed_local(),
            Action::RollBack { copy, encrypts } => self.roll_back(copy, encrypts).boxed_local(),
            Action::Reclaim { fills_disks } => self.reclaim(user, fills_disks).boxed_local(),
            Action::TogglePolicy => self.toggle_policy().boxed_local(),
            Action::ChangeNodes(change) => self.change_nodes(change).boxed_local(),
            Action::Backup => self.back_up().boxed_local(),
            Action::Restore => self.restore().boxed_local(),
            Action::ToggleAccess => self.toggle_access(user).boxed_local(),
            Action::ToggleGrant => self.toggle_grant(user).boxed_local(),
            Action::Rekey => self.rekey(user).boxed_local(),
            Action::NewDevice => self.new_device(user).boxed_local(),
            Action::Restart => self.restart(user).boxed_local(),
            Action::Request(server) => self.request(user, server).boxed_local(),
            Action::CreateRoom(protection, keeping) => self.create_room(place, protection, keeping).boxed_local(),

            _ if !self.model.rooms.contains_key(&place) => ok(false).boxed_local(),
            // These steps expect all of their messages to be stored.
            Action::PublishWithId(_) | Action::Reply | Action::ReadBusy(_)
                if self.model.quotas.contains_key(&place) =>
            {
                ok(false).boxed_local()
            }
            Action::Rotate { has_leaked } => self.rotate(user, place, has_leaked).boxed_local(),
            Action::HandOver(successor) => self.hand_over(user, place, successor).boxed_local(),
            Action::Deploy { pins_room } => self.deploy(user, place, pins_room).boxed_local(),
            Action::Quota(free) => self.set_quota(user, place, free).boxed_local(),
            Action::RemoveRoom => self.remove_room(user, place).boxed_local(),
            Action::Keep(keeping) => self.keep(user, place, keeping).boxed_local(),
            Action::Purge(kept) => self.purge(user, place, kept).boxed_local(),
            Action::Erase(later) => self.erase(user, place, later).boxed_local(),
            Action::Admit(member, role) => self.admit(user, place, member, role).boxed_local(),
            Action::Dismiss(member) => self.dismiss(user, place, member).boxed_local(),
            Action::Invite { withdraws } => self.invite(place, withdraws).boxed_local(),
            Action::Publish(batch) => self.publish(user, place, batch).boxed_local(),
            Action::PublishWithTtls(count) => self.publish_with_ttls(user, place, count).boxed_local(),
            Action::PublishWithId(content) => self.publish_with_id(user, place, content).boxed_local(),
            Action::Bookmark => self.bookmark(place).boxed_local(),
            Action::Reply => self.reply(user, place).boxed_local(),
            Action::PutFile(kib) => self.put_file(user, place, kib << 10).boxed_local(),
            Action::Delay(seconds) => self.delay(user, place, Duration::from_secs(seconds)).boxed_local(),
            Action::Read(reading) => self.read(user, place, reading, false).boxed_local(),
            Action::ReadBusy(reading) => self.read(user, place, reading, true).boxed_local(),
            Action::Subscribe(scope) => self.subscribe(user, place, scope).boxed_local(),
            Action::PutConsumer(scope, terms) => self.put_consumer(user, place, scope, terms).boxed_local(),
            Action::RemoveConsumer(scope) => self.remove_consumer(user, place, scope).boxed_local(),
            Action::RestoreConsumer(terms) => self.restore_consumer(user, place, terms).boxed_local(),
            Action::StartWorker(scope) => ok(self.start_worker(user, place, scope)).boxed_local(),
            Action::Pull { abandons } => self.pull(user, place, abandons).boxed_local(),
            Action::Drain(scope) => self.drain(user, place, scope).boxed_local(),
            Action::Steer(steering) => self.steer(user, place, steering).boxed_local(),
            Action::PutValue(key) => self.write_value(user, place, key, true).boxed_local(),
            Action::KeepExpiry(key) => self.keep_expiry(user, place, key).boxed_local(),
            Action::DeleteValue(key) => self.write_value(user, place, key, false).boxed_local(),
            Action::ReadValues => self.read_values(user, place).boxed_local(),
            Action::ToggleLock => self.toggle_lock(user, place).boxed_local(),
        }
    }

    /// Waits until no fault has an effect and no message is delayed any more, before a step that the model cannot
    /// follow. Returns false once nodes lie, because the step could then be given up in the middle of its fault.
    async fn come_to_rest(&self) -> Checked<bool> {
        if self.is_deceived {
            return Ok(false);
        }
        self.site.await_calm().await?;
        if self.model.rooms.values().any(Room::has_pending) {
            sleep(DELAYS_END).await;
        }
        Ok(true)
    }

    /// Ends the faults, and checks what runs beside the steps. Returns the last steps of every walk, in which all
    /// consumers are drained and all users read everything.
    pub async fn settle(&mut self) -> Checked<Vec<Step>> {
        self.site.heal().await?;
        self.await_delayed().await?;
        self.check_tasks().await?;

        let mut steps = Vec::new();
        for (&place, room) in &self.model.rooms {
            steps.extend(room.consumers.keys().map(|&(user, scope)| Step(user, place, Action::Drain(scope))));
            for &user in self.programs.keys() {
                steps.push(Step(user, place, Action::Read(Reading::Stream)));
                steps.extend((!room.values.is_empty()).then_some(Step(user, place, Action::ReadValues)));
            }
        }
        Ok(steps)
    }
}
