//! Users, their devices and their programs.

use std::time::Duration;

use unibus_chaos::run::cluster::client_address;
use unibus_client::e2e::InvitationTerms;
use unibus_client::{Error, Platform};
use unibus_proto::files::{Identity, InvitationToken};
use unibus_proto::id::{NodeId, RequestId};
use unibus_proto::principal::Principal;
use unibus_proto::v1::user_service_client::UserServiceClient;
use unibus_proto::v1::{AddUserRequest, DeviceKind, Right, RoomRole, UserRole};

use super::consumers::all_rooms;
use crate::coverage::api;
use crate::route::{Place, Protection, Role, User};
use crate::site::sleep;
use crate::verdict::{Checked, ensure};
use crate::world::{Bus, World};

/// The time in which a new cluster turns its features on.
const FEATURES_DELAY: Duration = Duration::from_secs(1);

impl World {
    pub fn is_active(&self, user: User) -> bool {
        self.programs.contains_key(&user) && !self.model.revoked.contains(&user)
    }

    fn new_identity(&mut self, user: User) -> Identity {
        let identity = Identity::generate(user.handle(), DeviceKind::Service, 1, |bytes| self.random.fill(bytes));
        self.identities.insert(user, identity.clone());
        identity
    }

    /// Starts the first program of a device, which announces the device's keys.
    async fn sign_in(&mut self, user: User, device: Identity) -> Checked<Bus> {
        let bus = self.start_program(user, device);
        self.site.insist(async || bus.client().who_am_i().await).await?;
        self.site.insist(async || api!(bus.keys()).be_ready().await).await?;
        Ok(bus)
    }

    /// Forms the cluster, and adds its first users through a node's local socket.
    pub async fn found(&mut self) -> Checked {
        self.site.heal().await?;
        sleep(FEATURES_DELAY).await;
        let mut socket = UserServiceClient::new(self.site.platform().local().channel(&client_address(NodeId(1))));
        for (user, role) in [(User::Ada, UserRole::Admin), (User::Bob, UserRole::Member), (User::Cy, UserRole::Member)]
        {
            let identity = self.new_identity(user);
            let request = AddUserRequest {
                request_id: RequestId([user as u8 + 1; 16]).to_bytes(),
                handle: user.name().into(),
                user_key: identity.user_key.to_bytes().to_vec().into(),
                role: role.into(),
                ..AddUserRequest::default()
            };
            socket.add_user(request).await.map_err(Error::from)?;
            self.sign_in(user, identity).await?;
        }
        Ok(())
    }

    pub async fn restart(&mut self, user: User) -> Checked<bool> {
        let bus = self.bus(user);
        self.start_program(user, api!(bus.identity()).clone());
        Ok(true)
    }

    pub async fn toggle_access(&mut self, user: User) -> Checked<bool> {
        if user == User::Ada {
            return Ok(false);
        }
        let admin = self.bus(User::Ada);
        let missing = if self.model.revoked.remove(&user) {
            self.let_in.insert(user);
            self.site.insist(async || admin.client().reinstate_user(&user.handle()).await).await?.missing
        } else {
            self.model.revoked.insert(user);
            self.program(user).tasks.iter_mut().for_each(|task| task.may_end = true);
            self.site.insist(async || admin.client().revoke_user(&user.handle()).await).await?.missing
        };
        self.await_missing(&missing).await
    }

    /// Waits for the places at which a change of access does not hold yet.
    async fn await_missing(&self, missing: &[String]) -> Checked<bool> {
        if !missing.is_empty() {
            self.site.heal().await?;
            sleep(Duration::from_secs(3)).await;
        }
        Ok(true)
    }

    pub async fn toggle_grant(&mut self, user: User) -> Checked<bool> {
        if user == User::Ada || !self.is_active(user) {
            return Ok(false);
        }
        let admin = self.bus(User::Ada);
        let client = admin.client();
        let principal = Principal::User(user.handle());
        let rights = [Right::Publish];
        let missing = if self.model.granted.remove(&user) {
            self.site.insist(async || client.remove_grant(&principal, &all_rooms(), &rights).await).await?.missing
        } else {
            self.model.granted.insert(user);
            self.site.insist(async || client.add_grant(&principal, &all_rooms(), &rights).await).await?.missing
        };
        self.await_missing(&missing).await?;

        for place in self.model.places() {
            let check = async || client.check_access(Some(&user.handle()), Right::Publish, &place.subject()).await;
            let answer = self.site.insist(check).await?;
            ensure!(
                Access,
                answer.allowed == self.model.may_publish(user, place),
                "the check of access says {answer:?}"
            );
        }
        Ok(true)
    }

    /// Replaces a user's key as the manual says: the others verify the new device, and each room takes the user again.
    pub async fn rekey(&mut self, user: User) -> Checked<bool> {
        // A revoked user could not verify the new key.
        if user == User::Ada || !self.model.revoked.is_empty() {
            return Ok(false);
        }
        self.site.heal().await?;
        self.backup = None;
        self.rekeyings += 1;
        let admin = self.bus(User::Ada);
        let stolen = self.bus(user);
        let identity = self.new_identity(user);
        let device = identity.device_id();
        let answer = self.site.insist(async || admin.client().rekey_user(&identity.public_card()).await).await?;
        self.await_missing(&answer.missing).await?;
        self.sign_in(user, identity).await?;
        ensure!(Access, stolen.client().list_rooms(None).await.is_err(), "the replaced key still works");

        for (_, other) in self.programs.iter().filter(|(other, _)| **other != user) {
            self.site.insist(async || other.bus.keys().verify(device, Some(&user.handle())).await).await?;
        }
        for place in self.model.places() {
            let room = self.model.room(place);
            room.break_promises(user);
            let Some(&role) = room.members.get(&user) else { continue };
            self.dismiss(User::Ada, place, user).await?;
            self.admit(User::Ada, place, user, role).await?;
        }
        Ok(true)
    }

    /// Moves a user's program to a new device, which gets the keyrings and the key backup of the old one.
    pub async fn new_device(&mut self, user: User) -> Checked<bool> {
        if !self.is_active(user) {
            return Ok(false);
        }
        self.site.heal().await?;
        self.backup = None;
        let old = self.bus(user);
        let first = self.identities[&user].clone();
        let cluster = self.site.cluster.cluster_id();
        let device =
            first.add_device(cluster, 1, |bytes| self.random.fill(bytes), |_| {}).expect("it has the user's key");
        let owner = old.client().as_user(first);
        self.site.insist(async || owner.add_device(&device).await).await?;
        self.site.insist(async || old.keys().share_keyrings(device.device_id()).await).await?;
        let new = self.sign_in(user, device).await?;
        if self.setting.disks.contains(&user) && old.identity().user_signer().is_some() {
            let key = self.site.insist(async || old.keys().begin_backup().await).await?;
            let restored = self.site.insist(async || new.keys().restore_backup(&key).await).await?;
            ensure!(Access, restored.refused == 0, "the key backup gives {restored:?}");
        }

        for room in self.model.rooms.values_mut() {
            if room.protection == Protection::ForwardSecret || !room.members.contains_key(&user) {
                room.break_promises(user);
            }
        }
        Ok(true)
    }

    pub async fn invite(&mut self, place: Place, withdraws: bool) -> Checked<bool> {
        let user = User::Eve;
        if self.programs.contains_key(&user) {
            return Ok(false);
        }
        self.site.heal().await?;
        let admin = self.bus(User::Ada);
        let cluster = self.site.cluster.cluster_id();
        let token =
            InvitationToken::generate(user.handle(), cluster, String::new(), Vec::new(), |key| self.random.fill(key));
        let mut terms = InvitationTerms::new(vec![(place.subject(), RoomRole::Member)], Duration::from_secs(3_600));
        terms.new_clients_only = true;
        self.site.insist(async || admin.keys().invite(&token, &terms).await).await?;
        let listed = self.site.insist(async || admin.client().list_invitations().await).await?;
        ensure!(Counts, listed.len() == 1, "{} invitations are listed", listed.len());
        if withdraws {
            self.site.insist(async || admin.keys().withdraw_invitation(&user.handle()).await).await?;
        }

        let identity = self.new_identity(user);
        let guest = admin.client().as_user(identity.clone());
        if !self.attempt(place, !withdraws, async || guest.accept_invitation(&token).await).await? {
            return Ok(false);
        }
        self.backup = None;
        self.let_in.insert(user);
        let bus = self.sign_in(user, identity).await?;
        self.site.insist(async || bus.keys().join_rooms(&token).await).await?;
        self.site.insist(async || api!(admin.share_history(place.name(), user.name())).await).await?;
        self.note_member(place, user, Role::Member, Some(User::Ada)).await
    }
}
