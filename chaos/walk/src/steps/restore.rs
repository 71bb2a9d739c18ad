//! Backups, restores, recoveries, and the opening of the cluster afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use unibus_client::ErrorCode;
use unibus_client::opening::Opening;
use unibus_proto::id::NodeId;
use unibus_proto::v1::UserStatus;
use unibus_sim::backups;
use unibus_sim_node::cluster::Saved;
use unibus_sim_node::sim::filesystem::Filesystem;
use unibus_sim_node::sim::grpc::authority_signature;

use super::rooms::room_role;
use crate::model::Model;
use crate::route::{Place, Role, Scope, User};
use crate::site::sleep;
use crate::verdict::{Broken, Checked, Rule, ensure};
use crate::wire::liar::Liar;
use crate::witness::Wish;
use crate::world::{Backup, Bus, World};

const RESTORES_MAX: u64 = 2;
/// The time in which running programs sign in again, and repeat the removals that they had signed.
const RETURN_DELAY: Duration = Duration::from_secs(5);

impl World {
    pub async fn back_up(&mut self) -> Checked<bool> {
        let bus = self.bus(User::Ada);
        let take = async || {
            let mut files = BTreeMap::new();
            let record = backups::fetch(bus.client(), &mut files).await?;
            Ok(Saved { began: 0, record, files })
        };
        let saved = self.site.insist(take).await?;
        self.site.insist(async || bus.client().record_backup(&saved.record).await).await?;
        // Nodes must not start from rows that a lie has changed.
        if self.is_deceived {
            return Ok(true);
        }
        self.backup = Some(Backup { saved, model: self.model.clone(), reduced: BTreeMap::new() });
        Ok(true)
    }

    pub fn can_restore(&self) -> bool {
        self.restores < RESTORES_MAX
    }

    /// Continues from the backup on new nodes, while all programs keep running.
    pub async fn restore(&mut self) -> Checked<bool> {
        if self.backup.is_none() || !self.can_restore() {
            return Ok(false);
        }
        let operator = self.site.outsider(self.recovery.clone().with_root(Some(self.root())), Liar::shared());
        let lost = self.lose_cluster(&operator).await?;
        self.open_cluster(&operator).await?;
        self.read_log_of(&operator).await?;
        self.return_to_model(&lost).await?;
        Ok(true)
    }

    /// Loses all nodes but `survivor`, which continues alone from `disk`, a copy from the time of the backup. The model
    /// does not follow, so a restore must come next.
    pub async fn recover_cluster(&mut self, operator: &Bus, survivor: NodeId, disk: Filesystem) -> Checked {
        self.prepare_loss(operator).await?;
        let backup = self.backup.as_ref().expect("the step has a backup");
        let lost_from_ms = backup.saved.record.source.as_ref().map_or(0, |source| source.time_ms);
        self.site.cluster.replace_disk(survivor, disk);
        self.site.cluster.recover(survivor, lost_from_ms);
        self.site.disturb(Duration::ZERO);
        Ok(self.site.heal().await?)
    }

    /// Checks the nodes a last time, and lets the operator's device read the whole access log.
    async fn prepare_loss(&self, operator: &Bus) -> Checked {
        self.site.heal().await?;
        self.check_sound()?;
        self.read_log_of(operator).await?;
        self.site.witness.lock().was_restored = true;
        Ok(())
    }

    /// Lets an outsider read the access log, and shows it to the witness, who has not seen what outsiders have sealed.
    pub async fn read_log_of(&self, outsider: &Bus) -> Checked {
        let log = self.site.insist(async || outsider.client().access_log().await).await?;
        self.site.witness.lock().note_records(log.records());
        Ok(())
    }

    /// Replaces all nodes with those of the backup, once the operator's device knows the whole access log. Returns the
    /// model of the lost cluster.
    pub async fn lose_cluster(&mut self, operator: &Bus) -> Checked<Model> {
        self.prepare_loss(operator).await?;
        let backup = self.backup.as_ref().expect("the step has a backup");
        let lost = self.site.cluster.clone();
        lost.ids().into_iter().for_each(|id| lost.kill(id, false));
        self.site.cluster = lost.successor(&backup.saved).await.map_err(|what| Broken { rule: Rule::Kept, what })?;
        self.site.disturb(Duration::ZERO);
        self.site.heal().await?;
        self.restores += 1;
        self.has_new_node = false;

        let lost = std::mem::replace(&mut self.model, backup.model.clone());
        // The restore undoes resets and removals of consumers too.
        let finished = self.journal.lock().ever_finished.clone();
        self.journal.lock().finished = finished;
        self.excuse_tasks(&lost);
        Ok(lost)
    }

    /// Lets the tasks end whose room, consumer or access the restored cluster lacks.
    fn excuse_tasks(&mut self, lost: &Model) {
        for (&user, program) in &mut self.programs {
            for (&place, room) in &lost.rooms {
                if !self.model.may_read(user, place) || self.model.rooms[&place].id != room.id {
                    program.lose(place);
                }
            }
            for task in &mut program.tasks {
                let room = self.model.rooms.get(&task.place);
                let has_consumer = match task.scope {
                    Scope::Room => room.is_some_and(|room| room.consumers.contains_key(&(user, task.scope))),
                    Scope::Filter => self.model.filters.contains_key(&user),
                };
                // After a hand-over, the restored consumer may have an earlier name than the worker's.
                let is_renamed = task.scope == Scope::Room && self.hand_overs > 0;
                task.may_end |= self.model.revoked.contains(&user) || task.is_worker && (!has_consumer || is_renamed);
            }
        }
    }

    /// Opens the restored cluster with the operator's journal, and with those that running programs hand in.
    pub async fn open_cluster(&self, operator: &Bus) -> Checked {
        let opening = Opening::new(operator.client(), Arc::new(|message| vec![authority_signature(message)]));
        let open = async || {
            self.site.disturb(Duration::ZERO);
            let Some(plan) = opening.plan().await? else { return Ok(Vec::new()) };
            opening.open(&plan).await?;
            Ok(plan.left)
        };
        let left = self.site.insist(open).await?;
        ensure!(Progress, left.is_empty(), "the opening has left {left:?}");
        self.site.disturb(Duration::ZERO);
        Ok(())
    }

    /// Checks that the opening has replayed the revocations of the `lost` cluster. Then gives users and grants the state of
    /// the backup, which the model has, and takes away what members had lost since.
    pub async fn return_to_model(&mut self, lost: &Model) -> Checked {
        sleep(RETURN_DELAY).await;
        let admin = self.bus(User::Ada);
        for user in Vec::from_iter(self.programs.keys().copied()) {
            let status = self.site.insist(async || admin.client().user(&user.handle()).await).await?.status();
            let is_revoked = lost.revoked.contains(&user);
            ensure!(Access, (status == UserStatus::Revoked) == is_revoked, "after the opening, {user:?} is {status:?}");

            if is_revoked != self.model.revoked.contains(&user) {
                self.set_access(user, is_revoked).await?;
            }
            if lost.granted.contains(&user) != self.model.granted.contains(&user) {
                self.set_grant(user, self.model.granted.contains(&user)).await?;
            }
        }

        let reduced = self.backup.as_ref().map(|backup| backup.reduced.clone()).unwrap_or_default();
        for place in self.model.places() {
            let id = self.model.room(place).id;
            for (&(_, member), &role) in reduced.iter().filter(|((room, _), _)| *room == id) {
                self.reduce_again(place, member, role).await?;
            }
            self.check_members(place).await?;
            self.audit(place).await?;
        }
        Ok(())
    }

    /// Lowers a member's role to `role`, or removes the member. A program that has survived may have done so already.
    async fn reduce_again(&mut self, place: Place, member: User, role: Option<Role>) -> Checked {
        let Some(&restored) = self.model.room(place).members.get(&member) else { return Ok(()) };
        if role.map(room_role) >= Some(room_role(restored)) {
            return Ok(());
        }
        let admin = self.bus(User::Ada);
        self.ask(User::Ada, Wish::Member(place.name().into(), member.name(), role.map(room_role)));
        let reduce = async || match role {
            Some(role) => {
                admin.client().set_member_role(place.subject(), &member.handle(), room_role(role)).await.map(drop)
            }
            None => match admin.remove_member(place.name(), member.name()).await {
                Err(error) if error.code == ErrorCode::UserNotFound => Ok(()),
                removed => removed.map(drop),
            },
        };
        self.site.insist(reduce).await?;

        let members = &mut self.model.room(place).members;
        match role {
            Some(role) => drop(members.insert(member, role)),
            None => {
                members.remove(&member);
                self.program(member).lose(place);
            }
        }
        Ok(())
    }

    /// Records that a member now has `role` or none, so that the lowest one since the backup holds after a restore.
    pub fn note_reduction(&mut self, place: Place, member: User, role: Option<Role>) {
        let id = self.model.room(place).id;
        if let Some(backup) = &mut self.backup {
            let lowest = backup.reduced.entry((id, member)).or_insert(role);
            *lowest = std::cmp::min_by_key(*lowest, role, |role| role.map(room_role));
        }
    }
}
