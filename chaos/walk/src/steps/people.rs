//! Users, their devices and their programs.

use std::time::Duration;

use unibus_client::EndReport;
use unibus_client::e2e::InvitationTerms;
use unibus_client::internal::Aftermath;
use unibus_client::{Ending, Error};
use unibus_host::files::{Identity, InvitationToken};
use unibus_proto::id::{Handle, NodeId, RequestId};
use unibus_proto::principal::Principal;
use unibus_proto::v1::user_service_client::UserServiceClient;
use unibus_proto::v1::{AddUserRequest, DeviceKind, GetDeviceListResponse, Right, RoomRole, UserRole};
use unibus_sim_node::cluster::client_address;

use super::consumers::all_rooms;
use crate::coverage::api;
use crate::route::{INVITATION_LIFETIME, Keeping, Place, Protection, RECOVERY, Role, User};
use crate::site::sleep;
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::{Bus, World};

/// The time in which a new cluster turns its features on.
const FEATURES_DELAY: Duration = Duration::from_secs(1);

impl World {
    pub fn is_active(&self, user: User) -> bool {
        self.programs.contains_key(&user) && !self.model.revoked.contains(&user)
    }

    fn new_identity(&mut self, user: User) -> Identity {
        let kind = if self.setting.people.contains(&user) { DeviceKind::Person } else { DeviceKind::Service };
        let identity = Identity::generate(user.handle(), kind, 1, |bytes| self.random.fill(bytes));
        self.kept.remove(&user);
        self.assign_identity(user, identity)
    }

    /// Makes an identity that of a user, and gives it the root unless the user's programs adopt it.
    pub fn assign_identity(&mut self, user: User, identity: Identity) -> Identity {
        let identity = identity.with_root((!self.setting.adopting.contains(&user)).then(|| self.root()));
        self.site.witness.lock().meet(&identity);
        self.identities.insert(user, identity.clone());
        identity
    }

    /// Gives the liar a key and a device of its own under a user's name.
    fn add_impostor(&mut self, user: Handle) {
        let identity = Identity::generate(user.clone(), DeviceKind::Service, 1, |bytes| self.random.fill(bytes));
        let (list, bundles) = identity.device_list(self.site.cluster.cluster_id()).expect("it has the user key");
        let user_key = identity.user_key.as_bytes().to_vec().into();
        let answer = GetDeviceListResponse { user_key, device_list: Some(list), bundles };
        self.site.witness.lock().note_holder(&identity);
        self.site.liar.lock().impostors.insert(user.to_string().into(), answer);
    }

    /// Starts the first program of a device, which announces the device's keys.
    pub async fn sign_in(&mut self, user: User, device: Identity) -> Checked<Bus> {
        let bus = self.start_program(user, device);
        self.site.insist(async || bus.client().who_am_i().await).await?;
        self.site.insist(async || api!(bus.keys()).be_ready().await).await?;
        if !self.is_deceived {
            let root = self.site.insist(async || bus.client().root().await).await?;
            ensure!(Access, root == self.root(), "the program has the root {root}");
            self.site.witness.lock().note_root(self.programs[&user].sender);
        }
        Ok(bus)
    }

    /// Forms the cluster, and adds the admin through a node's local socket. She creates the root, and adds the others.
    pub async fn found(&mut self) -> Checked {
        self.site.heal().await?;
        sleep(FEATURES_DELAY).await;
        for name in [User::Bob.name(), User::Eve.name(), RECOVERY] {
            self.add_impostor(name.parse().expect("a handle"));
        }

        let identity = self.new_identity(User::Ada);
        let request = AddUserRequest {
            request_id: RequestId([1; 16]).to_bytes(),
            handle: User::Ada.name().into(),
            user_key: identity.user_key.to_bytes().to_vec().into(),
            role: UserRole::Admin.into(),
            ..AddUserRequest::default()
        };
        let mut socket = UserServiceClient::new(self.site.platform().local().channel(&client_address(NodeId(1))));
        socket.add_user(request).await.map_err(Error::from)?;
        self.create_root(&self.site.container(User::Ada.name(), identity.clone())).await?;
        let admin = self.sign_in(User::Ada, identity).await?;

        for user in [User::Bob, User::Cy] {
            let identity =
                if self.setting.kept.contains(&user) { self.new_keeper(user) } else { self.new_identity(user) };
            self.ask(User::Ada, Wish::Certify(user.name()));
            admin.client().add_user(&identity.public_card(), UserRole::Member).await?;
            let device = self.first_device(user).await?;
            self.sign_in(user, device).await?;
        }
        self.end_step()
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
        let is_given = self.model.revoked.remove(&user);
        if !is_given {
            self.model.revoked.insert(user);
        }
        self.set_access(user, is_given).await.map(|()| true)
    }

    /// Has the admin reinstate or revoke a user.
    pub async fn set_access(&mut self, user: User, is_given: bool) -> Checked {
        let admin = self.bus(User::Ada);
        self.ask(User::Ada, Wish::EndKeys(user.name()));
        let missing = if is_given {
            self.site.insist(async || admin.client().reinstate_user(&user.handle()).await).await?.missing
        } else {
            self.program(user).tasks.iter_mut().for_each(|task| task.may_end = true);
            self.site.insist(async || admin.client().revoke_user(&user.handle()).await).await?.missing
        };
        self.await_missing(&missing).await?;

        if is_given {
            let share = async || {
                let mut keys = admin.keys().share_with_returned(&user.handle()).await?;
                // A rekeyed user is not taken back into the earlier rooms for requests.
                keys.left.retain(|(subject, _)| !subject.starts_with("calls."));
                keys.left.pop().map_or(Ok(()), |(_, error)| Err(error))
            };
            self.site.insist(share).await?;
        } else {
            self.end_keys(user, Ending::Access).await?;
        }
        Ok(())
    }

    /// Has the admin run the steps that follow the end of a key, as every command that ends one does.
    pub async fn end_keys(&self, user: User, ending: Ending) -> Checked {
        let admin = self.bus(User::Ada);
        self.ask(User::Ada, Wish::EndKeys(user.name()));
        let handle = user.handle();
        let aftermath = Aftermath { caller: &admin, others: &[], user: &handle, ending: &ending };
        let end = async || {
            let mut report = EndReport::default();
            aftermath.run(&mut report).await.map(|()| report)
        };
        let report = self.site.insist(end).await?;
        ensure!(Progress, report.left.is_empty(), "{report:?}");
        Ok(())
    }

    /// Waits for the places at which a change of access does not hold yet.
    pub async fn await_missing(&self, missing: &[String]) -> Checked<bool> {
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
        let is_given = !self.model.granted.remove(&user);
        if is_given {
            self.model.granted.insert(user);
        }
        self.set_grant(user, is_given).await?;

        let admin = self.bus(User::Ada);
        let client = admin.client();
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

    /// Has the admin give a user the grant to publish, or take it away.
    pub async fn set_grant(&self, user: User, is_given: bool) -> Checked {
        let admin = self.bus(User::Ada);
        let client = admin.client();
        let principal = Principal::User(user.handle());
        let rights = [Right::Publish];
        self.ask(User::Ada, Wish::Grant(user.name(), Right::Publish));
        let missing = if is_given {
            self.site.insist(async || client.add_grant(&principal, &all_rooms(), &rights).await).await?.missing
        } else {
            self.site.insist(async || client.remove_grant(&principal, &all_rooms(), &rights).await).await?.missing
        };
        self.await_missing(&missing).await.map(drop)
    }

    /// Replaces a user's key as the manual says: the others verify the new device, and each room takes the user again.
    pub async fn rekey(&mut self, user: User) -> Checked<bool> {
        // A revoked user could not verify the new key.
        if user == User::Ada || !self.model.revoked.is_empty() {
            return Ok(false);
        }
        self.site.heal().await?;
        self.backup = None;
        let identity = self.new_identity(user);
        self.replace_key(user, &identity).await?;
        for place in self.model.places() {
            let room = self.model.room(place);
            room.break_promises(user);
            let Some(&role) = room.members.get(&user) else { continue };
            self.dismiss(User::Ada, place, user).await?;
            self.admit(User::Ada, place, user, role).await?;
        }
        Ok(true)
    }

    /// Replaces a user's key in the cluster, and has the other users verify the new device.
    pub async fn replace_key(&mut self, user: User, identity: &Identity) -> Checked {
        self.rekeyings += 1;
        let admin = self.bus(User::Ada);
        let stolen = self.bus(user);
        self.ask(User::Ada, Wish::Rekey(user.name()));
        let answer = self.site.insist(async || admin.client().rekey_user(&identity.public_card()).await).await?;
        self.await_missing(&answer.missing).await?;
        let device = self.first_device(user).await?;
        let device = self.sign_in(user, device).await?.identity().device_id();
        ensure!(Access, stolen.client().list_rooms(None).await.is_err(), "the replaced key still works");
        self.end_keys(user, Ending::Reported).await?;

        for (_, other) in self.programs.iter().filter(|(other, _)| **other != user) {
            self.site.insist(async || other.bus.keys().verify(device, Some(&user.handle())).await).await?;
            self.site.witness.lock().note_compared(other.sender, user.name());
        }

        // The user joins each room again, and a work queue gives a new member its waiting jobs.
        for room in self.model.rooms.values().filter(|room| room.members.contains_key(&user)) {
            if room.keeping == Keeping::UntilDone && room.protection != Protection::ForwardSecret {
                for sent in room.messages.values() {
                    self.entitled.entry(sent.number).or_default().insert(user);
                }
            }
        }
        Ok(())
    }

    /// Moves a user's program to a new device, which gets the keyrings and the key backup of the old one.
    pub async fn new_device(&mut self, user: User) -> Checked<bool> {
        if !self.is_active(user) || self.kept.contains(&user) {
            return Ok(false);
        }
        self.site.heal().await?;
        self.backup = None;
        let old = self.bus(user);
        let first = self.identities[&user].clone();
        let cluster = self.site.cluster.cluster_id();
        let device =
            first.add_device(cluster, 1, |bytes| self.random.fill(bytes), |_| {}).expect("it has the user's key");
        self.ask(user, Wish::AddDevice);
        let owner = old.client().as_user(first);
        self.site.insist(async || owner.add_device(&device).await).await?;
        self.site.insist(async || old.keys().share_keyrings(device.device_id()).await).await?;
        let new = self.sign_in(user, device).await?;
        if self.setting.disks.contains(&user) && old.identity().user_signer().is_some() {
            self.ask(user, Wish::BackUpKeys);
            let key = self.site.insist(async || old.keys().begin_backup().await).await?;
            let restored = self.site.insist(async || new.keys().restore_backup(&key).await).await?;
            ensure!(Access, restored.refused == 0, "the key backup gives {restored:?}");
        }

        self.note_new_device(user);
        Ok(true)
    }

    /// Records that a user's new device has only the keyrings of the user's current rooms.
    pub fn note_new_device(&mut self, user: User) {
        for room in self.model.rooms.values_mut() {
            if room.protection == Protection::ForwardSecret || !room.members.contains_key(&user) {
                room.break_promises(user);
            }
        }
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
        let terms = InvitationTerms::new(vec![(place.subject(), RoomRole::Member)], INVITATION_LIFETIME);
        self.site.witness.lock().note_invitation(&token);
        self.ask(User::Ada, Wish::Invite(place.name().into(), user.name()));
        self.ask(user, Wish::Member(place.name().into(), user.name(), Some(RoomRole::Member)));
        self.site.insist(async || admin.keys().invite(&token, &terms).await).await?;
        let listed = self.site.insist(async || admin.client().list_invitations().await).await?;
        ensure!(Counts, listed.len() == 1, "{} invitations are listed", listed.len());
        if withdraws {
            self.site.insist(async || admin.keys().withdraw_invitation(&user.handle()).await).await?;
        }

        let identity = self.new_identity(user);
        let guest = self.site.container(user.name(), identity.clone());
        if !self.attempt(place, !withdraws, async || guest.client().accept_invitation(&token).await).await? {
            return Ok(false);
        }
        self.backup = None;
        let bus = self.sign_in(user, identity).await?;
        let joined = self.site.insist(async || bus.keys().join_rooms(&token).await).await?;
        ensure!(Access, joined.root == Some(self.root()), "the invitation has the root {:?}", joined.root);
        self.note_member(place, user, Role::Member, Some(User::Ada)).await
    }
}
