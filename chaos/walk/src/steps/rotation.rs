//! New secrets for services. The model does not change: consumers, jobs, ids, values and schedules must all go on.

use unibus_client::{Ending, Keeper, keeper_identity};
use unibus_host::files::Identity;
use unibus_proto::signed::sha256;
use unibus_proto::v1::DeviceKind;

use crate::coverage::api;
use crate::route::{Batch, Health, Place, User};
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::World;

impl World {
    pub fn new_keeper(&mut self, user: User) -> Identity {
        let identity = keeper_identity(user.handle(), DeviceKind::Service, 1, |bytes| self.random.fill(bytes));
        self.kept.insert(user);
        self.assign_identity(user, identity)
    }

    fn keeper(&self, user: User) -> Checked<Keeper> {
        self.ask(user, Wish::AddDevice);
        Ok(Keeper::new(self.site.container(user.name(), self.identities[&user].clone()))?)
    }

    /// The device that a user's program runs on after the user has got a key.
    pub async fn first_device(&self, user: User) -> Checked<Identity> {
        if !self.kept.contains(&user) {
            return Ok(self.identities[&user].clone());
        }
        let keeper = self.keeper(user)?;
        Ok(self.site.insist(async || keeper.current().await).await?)
    }

    pub async fn rotate(&mut self, user: User, place: Place, has_leaked: bool) -> Checked<bool> {
        // A revoked user could not verify a new key.
        let is_possible = if self.kept.contains(&user) { self.is_active(user) } else { self.model.revoked.is_empty() };
        if user == User::Ada || !is_possible {
            return Ok(false);
        }
        self.site.heal().await?;
        self.backup = None;
        let old = self.bus(user);
        let before = self.positions(user).await?;
        let is_kept = self.kept.contains(&user);
        match is_kept {
            true => self.replace_device(user, place, has_leaked).await?,
            false => self.make_keeper(user).await?,
        }
        self.note_new_device(user);

        if has_leaked || !is_kept {
            let bus = self.bus(user);
            self.ask(user, Wish::Resume);
            let resumed = self.site.insist(async || api!(bus.resume_schedules()).await).await?;
            let may_write = |place: &Place| self.model.may_publish(user, *place);
            for place in self.model.places().into_iter().filter(may_write) {
                ensure!(Progress, resumed.left.iter().all(|(left, _)| *left != place.subject()), "{resumed:?}");
            }
        }
        ensure!(Access, old.client().list_rooms(None).await.is_err(), "the replaced secret still works");
        let after = self.positions(user).await?;
        let has_gone_on = before.len() == after.len() && before.iter().zip(&after).all(|(old, new)| old <= new);
        ensure!(Kept, has_gone_on, "the consumers were at {before:?}, and are at {after:?}");
        Ok(true)
    }

    /// The next sequence of each consumer of a user.
    async fn positions(&self, user: User) -> Checked<Vec<u64>> {
        let bus = self.bus(user);
        let mut positions = Vec::new();
        for place in self.model.places().into_iter().filter(|place| self.model.may_read(user, *place)) {
            let consumers = self.site.insist(async || bus.client().consumers(place.subject()).await).await?;
            positions.extend(consumers.iter().map(|consumer| consumer.next_sequence));
        }
        Ok(positions)
    }

    async fn replace_device(&mut self, user: User, place: Place, has_leaked: bool) -> Checked {
        let keeper = self.keeper(user)?;
        if has_leaked {
            self.ask(user, Wish::EndDevices);
            let ended = self.site.insist(async || keeper.revoke().await).await?;
            self.await_missing(&ended.missing).await?;
            self.end_keys(user, Ending::Devices(ended.devices)).await?;
            for place in self.model.places() {
                self.audit(place).await?;
            }
        }
        let device = self.site.insist(async || keeper.rotate().await).await?;
        let is_new = device.device_id() != self.bus(user).identity().device_id();
        ensure!(Access, is_new && device.user_signer().is_none(), "the new bundle has the old device or the user key");
        if has_leaked {
            return self.sign_in(user, device).await.map(drop);
        }

        let again = self.site.insist(async || keeper.rotate().await).await?;
        ensure!(Unchanged, again.device_id() == device.device_id(), "repeating a rotation has added another device");
        self.publish(user, place, Batch { count: 1, first: Health::Healthy, expires: false }).await?;
        self.sign_in(user, device).await?;
        self.ask(user, Wish::EndDevices);
        let ended = self.site.insist(async || keeper.finish().await).await?;
        self.await_missing(&ended.missing).await.map(drop)
    }

    /// Gives a service without a keeper a new user key, which the admin takes back into all rooms.
    async fn make_keeper(&mut self, user: User) -> Checked {
        let identity = self.new_keeper(user);
        self.replace_key(user, &identity).await?;
        let admin = self.bus(User::Ada);
        let key = sha256(identity.user_key.as_bytes());
        let handle = user.handle();
        let readmitted = self.site.insist(async || api!(admin.readmit(&handle, key)).await).await?;
        ensure!(Progress, readmitted.left.is_empty(), "{readmitted:?}");

        for place in self.model.places() {
            for sent in self.model.room(place).messages.values_mut().filter(|sent| sent.heirs.contains(&user)) {
                sent.promised.remove(&user);
            }
            self.audit(place).await?;
            self.check_members(place).await?;
        }
        Ok(())
    }
}
