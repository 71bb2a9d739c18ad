//! The root, services that have only their bundle, and strangers who take subjects.

use unibus_client::{Error, ErrorCode};
use unibus_host::files::{Identity, Root};
use unibus_proto::principal::Principal;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{DeviceKind, Right, RoomRole, UserCertificate, UserRole};

use super::rooms::settings;
use crate::coverage::api;
use crate::route::{Keeping, Place, Protection, RECOVERY, Rooting, STRANGER, User};
use crate::site::now;
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::{Bus, World};

async fn say(bus: &Bus, subject: &Subject) -> Result<(), Error> {
    Box::pin(bus.publisher(subject.as_str()).await?.send("hello")).await.map(drop)
}

impl World {
    pub fn root(&self) -> Option<Root> {
        self.recovery.as_ref().map(Root::of)
    }

    /// Returns whether a new room that is not private gets the root as a second admin.
    pub fn has_spare_admin(&self, protection: Protection) -> bool {
        self.setting.root == Rooting::SpareAdmin && protection != Protection::ForwardSecret
    }

    /// The identity of a person who takes no steps.
    pub fn bystander(&mut self, name: &str) -> Identity {
        let handle = name.parse().expect("a handle");
        let identity = Identity::generate(handle, DeviceKind::Person, 1, |bytes| self.random.fill(bytes));
        self.site.witness.lock().meet(&identity);
        identity
    }

    /// Does what `trust init` does, for the first time or again. The admin confirms only true keys.
    pub async fn certify(&mut self) -> Checked<bool> {
        let Some(recovery) = &self.recovery else { return Ok(false) };
        let admin = self.bus(User::Ada);
        let client = admin.client();
        self.ask(User::Ada, Wish::Promote(RECOVERY));
        self.ask(User::Ada, Wish::Promote(User::Ada.name()));
        let is_spare_admin = self.setting.root == Rooting::SpareAdmin;
        self.site.insist(async || client.create_root(recovery, is_spare_admin, None).await).await?;

        let missing = self.site.insist(async || client.list_uncertified().await).await?;
        ensure!(Counts, missing.is_empty() || self.model.rooms.is_empty(), "a change has not certified {missing:?}");
        for (user, identity) in
            self.identities.iter().filter(|(user, _)| missing.iter().any(|it| it.user == user.name()))
        {
            let key_fingerprint = sha256(identity.user_key.as_bytes()).to_vec().into();
            let certificate = UserCertificate { user: user.name().into(), key_fingerprint, ..Default::default() };
            self.ask(User::Ada, Wish::Certify(user.name()));
            self.site.insist(async || client.certify(certificate.clone()).await).await?;
        }

        for place in self.model.places() {
            self.ask(User::Ada, Wish::AddSpareAdmin(place.name().into()));
            let added = self.site.insist(async || api!(admin.add_spare_admin(place.name())).await).await?;
            ensure!(Counts, added.is_none(), "{} has got the spare admin late", place.name());
        }
        Ok(true)
    }

    /// Publishes from a new container, which has the user's bundle and no disk. Once nodes lie, it takes the place of the
    /// user's program.
    pub async fn deploy(&mut self, user: User, place: Place, pins_room: bool) -> Checked<bool> {
        if self.model.room(place).protection == Protection::ForwardSecret {
            return Ok(false);
        }
        let device = self.bus(user).identity().clone();
        let wire = self.site.wire(user.name(), &device, false);
        let mut bus = self.site.bus(wire.clone(), device);
        if pins_room {
            let admin = self.bus(User::Ada);
            let export = async || {
                let head = admin.room(place.name()).await?.roster_hash;
                Ok((head, admin.keys().export_trust_of(&[place.subject()]).await?))
            };
            // The bundle was made before the nodes began to lie.
            let lie = self.site.liar.lock().lie.take();
            let (head, trust) = self.site.insist(export).await?;
            self.site.liar.lock().lie = lie;
            self.site.witness.lock().pin(wire.sender, &head);
            bus = api!(bus.trusting(trust));
        }
        if self.is_deceived {
            self.install(user, &wire, bus.clone());
        }

        let began = now();
        let sent = self.compose(user, place);
        let answer = match self.site.insist(async || bus.publisher(place.name()).await).await {
            Ok(publisher) => Box::pin(publisher.send(sent.message())).await.map(|ack| ack.sequence.0),
            Err(error) => Err(error),
        };
        self.record(place, sent, &answer)?;
        let Err(error) = answer else { return Ok(true) };
        self.judge(place, self.model.may_publish(user, place), began, error).await
    }

    /// Has a stranger create a room and add a user. Returns the stranger's program.
    async fn lure(&mut self, user: User, subject: &Subject, protection: Protection) -> Checked<Bus> {
        self.site.heal().await?;
        let identity = self.stranger.clone().unwrap_or_else(|| self.bystander(STRANGER));
        self.stranger = Some(identity.clone());
        let admin = self.bus(User::Ada);
        self.ask(User::Ada, Wish::Certify(STRANGER));
        self.site.insist(async || admin.client().add_user(&identity.public_card(), UserRole::Member).await).await?;

        let stranger = self.site.container(STRANGER, identity);
        let settings = settings(protection, Keeping::Always);
        let name = subject.as_str();
        self.site.ask(STRANGER, Wish::Create(name.into(), settings));
        self.site.ask(STRANGER, Wish::Member(name.into(), user.name(), Some(RoomRole::Member)));
        self.site.ask(STRANGER, Wish::Close(name.into()));
        self.site.insist(async || api!(stranger.ensure_room_with(name, settings)).await).await?;
        self.site.insist(async || stranger.ensure_member(name, user.name(), RoomRole::Member).await?.history).await?;
        Ok(stranger)
    }

    /// A new container of a user who is a service with a root.
    fn fresh_service(&self, user: User) -> Option<Bus> {
        let program = &self.programs[&user];
        let is_protected = self.is_active(user) && program.sender.verifies_creators();
        is_protected.then(|| self.site.container(user.name(), program.bus.identity().clone()))
    }

    async fn check_refuses(&self, service: &Bus, subject: &Subject) -> Checked {
        let said = self.site.insist(async || say(service, subject).await).await;
        let is_refused = said.as_ref().is_err_and(|error| error.code == ErrorCode::Forbidden);
        ensure!(Access, is_refused || self.is_deceived, "publishing in a stranger's room gives {said:?}");
        Ok(())
    }

    /// Has a stranger hold a free subject for a while. The user's running tasks must neither deliver the stranger's
    /// message nor end.
    pub async fn squat(&mut self, user: User, place: Place, protection: Protection) -> Checked<bool> {
        let is_free = !self.model.rooms.contains_key(&place) && !self.model.forbids_plaintext;
        let is_free = is_free && !self.model.quotas.contains_key(&place);
        let Some(service) = self.fresh_service(user).filter(|_| is_free) else { return Ok(false) };
        let subject = place.subject();
        let stranger = self.lure(user, &subject, protection).await?;
        self.check_refuses(&service, &subject).await?;

        let settings = settings(protection, Keeping::Always);
        self.ask(user, Wish::Create(place.name().into(), settings));
        let ensured = self.site.insist(async || service.ensure_room_with(place.name(), settings).await).await;
        // A new program asks for the whole roster, so the liar hears all that it needs to bring this room back.
        let other = self.site.container(STRANGER, stranger.identity().clone());
        let said = self.site.insist(async || say(&other, &subject).await).await;
        self.site.liar.lock().note_squat();

        self.site.insist(async || stranger.remove_room(place.name()).await).await?;
        ensure!(Access, ensured.is_err(), "a service has adopted a stranger's room");
        Ok(said.map(|()| true)?)
    }

    /// Checks that a running service accepts a stranger's room as soon as the admin has certified it, and the next room
    /// of that subject only once the admin has entitled its creator.
    pub async fn entitle(&mut self, user: User) -> Checked<bool> {
        let Some(service) = self.fresh_service(user) else { return Ok(false) };
        let subject = self.new_subject();
        let stranger = self.lure(user, &subject, Protection::Encrypted).await?;
        self.check_refuses(&service, &subject).await?;

        let admin = self.bus(User::Ada);
        self.ask(User::Ada, Wish::CertifyRoom(subject.to_string()));
        let creation = self.site.insist(async || admin.client().creation_of(&subject).await).await?;
        self.site.insist(async || admin.client().certify_room(&creation).await).await?;
        self.site.insist(async || say(&service, &subject).await).await?;
        self.site.insist(async || stranger.remove_room(subject.as_str()).await).await?;

        let service = self.site.container(user.name(), service.identity().clone());
        let stranger = self.lure(user, &subject, Protection::Encrypted).await?;
        self.check_refuses(&service, &subject).await?;
        let creator = Principal::User(stranger.identity().handle.clone());
        let filter = subject.as_str().parse().expect("a filter");
        self.ask(User::Ada, Wish::Entitle(STRANGER, subject.to_string()));
        self.site.insist(async || admin.client().add_grant(&creator, &filter, &[Right::Create]).await).await?;
        self.site.insist(async || say(&service, &subject).await).await?;
        self.site.insist(async || stranger.remove_room(subject.as_str()).await).await?;
        Ok(true)
    }
}
