//! The root, services that have only their bundle, and strangers who take subjects.

use unibus_client::{Error, ErrorCode, Reason};
use unibus_host::files::{Identity, Root};
use unibus_proto::subject::Subject;
use unibus_proto::v1::grant_service_client::GrantServiceClient;
use unibus_proto::v1::invitation_service_client::InvitationServiceClient;
use unibus_proto::v1::user_service_client::UserServiceClient;
use unibus_proto::v1::{self, DeviceKind, Right, RoomRole, UserRole};
use unibus_sim::root;
use unibus_sim_node::cluster::client_address;

use super::rooms::settings;
use crate::coverage::api;
use crate::route::{Keeping, Place, Protection, RECOVERY, STRANGER, User};
use crate::site::now;
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::{Bus, World};

async fn say(bus: &Bus, subject: &Subject) -> Result<(), Error> {
    Box::pin(bus.publisher(subject.as_str()).await?.send("hello")).await.map(drop)
}

async fn ensure_room(bus: &Bus, subject: &Subject) -> Result<(), Error> {
    bus.ensure_room_with(subject.as_str(), settings(Protection::Encrypted, Keeping::Always)).await.map(drop)
}

impl World {
    pub fn root(&self) -> Root {
        Root::of(&self.recovery)
    }

    /// Returns the stranger's identity, and draws it at its first use. Its credentials have no root.
    fn stranger(&mut self) -> Identity {
        let draw = || {
            let handle = STRANGER.parse().expect("a handle");
            let identity = Identity::generate(handle, DeviceKind::Person, 1, |bytes| self.random.fill(bytes));
            self.site.witness.lock().meet(&identity);
            identity
        };
        self.stranger.get_or_insert_with(draw).clone()
    }

    /// Creates the root with a program of the admin, unless the cluster has it.
    pub async fn create_root(&self, admin: &Bus) -> Checked {
        self.ask(User::Ada, Wish::Promote(RECOVERY));
        self.ask(User::Ada, Wish::Promote(User::Ada.name()));
        Ok(self.site.insist(async || root::create(admin.client(), &self.recovery).await).await?)
    }

    /// Repeats what `trust init` does, which must find nothing to complete.
    pub async fn certify(&mut self) -> Checked<bool> {
        let admin = self.bus(User::Ada);
        self.create_root(&admin).await?;
        let missing = self.site.insist(async || admin.client().list_unsigned_users().await).await?;
        ensure!(Counts, missing.is_empty(), "the access log lacks {missing:?}");
        self.check_unsigned_changes_refused().await?;

        for place in self.model.places() {
            self.ask(User::Ada, Wish::AddSpareAdmin(place.name().into()));
            let added = self.site.insist(async || api!(admin.add_spare_admin(place.name())).await).await?;
            ensure!(Counts, added.is_none(), "{} has got the spare admin late", place.name());
        }
        Ok(true)
    }

    /// Checks that not even a node's local socket changes access without an entry of the log.
    async fn check_unsigned_changes_refused(&self) -> Checked {
        self.site.await_calm().await?;
        let node = self.site.cluster.ids().into_iter().rfind(|id| self.site.cluster.is_awake(*id));
        let socket = self.site.platform().local().channel(&client_address(node.expect("the site has healed")));
        let mut users = UserServiceClient::new(socket.clone());
        let mut grants = GrantServiceClient::new(socket.clone());
        let mut invitations = InvitationServiceClient::new(socket);
        let id = || self.bus(User::Ada).client().new_producer_id().0.repeat(2).into();
        let bob = || User::Bob.name().to_owned();
        let grant = || Some(v1::Grant { filter: ">".into(), rights: vec![Right::Subscribe.into()] });

        let promotion = v1::SetUserRoleRequest { request_id: id(), handle: bob(), role: UserRole::Admin.into() };
        let refusals = [
            users.set_user_role(promotion).await.err(),
            users.revoke_user(v1::RevokeUserRequest { request_id: id(), handle: bob() }).await.err(),
            users.reinstate_user(v1::ReinstateUserRequest { request_id: id(), handle: bob() }).await.err(),
            grants.add_grant(v1::AddGrantRequest { request_id: id(), principal: bob(), grant: grant() }).await.err(),
            grants
                .remove_grant(v1::RemoveGrantRequest { request_id: id(), principal: bob(), grant: grant() })
                .await
                .err(),
            invitations
                .withdraw_invitation(v1::WithdrawInvitationRequest { request_id: id(), user: bob() })
                .await
                .err(),
        ];
        ensure!(Access, refusals.iter().all(Option::is_some), "unsigned changes of access give {refusals:?}");
        Ok(())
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
        let identity = self.stranger();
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

    /// A new container of a user.
    fn fresh_program(&self, user: User) -> Bus {
        self.site.container(user.name(), self.bus(user).identity().clone())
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
        // A person's tasks would deliver the message, because the stranger is certified.
        if !is_free || !self.is_active(user) || !self.programs[&user].sender.is_service {
            return Ok(false);
        }
        let service = self.fresh_program(user);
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

    /// Checks that a running program adopts a stranger's room as soon as the admin has certified it, and the next room
    /// of that subject only once the admin has entitled its creator.
    pub async fn entitle(&mut self, user: User) -> Checked<bool> {
        if !self.is_active(user) {
            return Ok(false);
        }
        let admin = self.bus(User::Ada);
        let subject = self.new_subject();
        self.ask(user, Wish::Create(subject.to_string(), settings(Protection::Encrypted, Keeping::Always)));

        let program = self.fresh_program(user);
        let stranger = self.lure(user, &subject, Protection::Encrypted).await?;
        self.check_not_adopted(user, &program, &subject).await?;
        self.ask(User::Ada, Wish::CertifyRoom(subject.to_string()));
        let creation = self.site.insist(async || admin.client().creation_of(&subject).await).await?;
        self.site.insist(async || admin.client().certify_room(&creation).await).await?;
        self.check_adopted(&program, &subject).await?;
        self.site.insist(async || stranger.remove_room(subject.as_str()).await).await?;

        let program = self.fresh_program(user);
        let stranger = self.lure(user, &subject, Protection::Encrypted).await?;
        self.check_not_adopted(user, &program, &subject).await?;
        self.ask(User::Ada, Wish::Entitle(STRANGER, subject.to_string()));
        let creator = &stranger.identity().handle;
        self.site.insist(async || root::entitle(admin.client(), creator, subject.as_str()).await).await?;
        self.check_adopted(&program, &subject).await?;
        self.site.insist(async || stranger.remove_room(subject.as_str()).await).await?;
        Ok(true)
    }

    /// Checks the room of a certified creator who is not entitled: only a person may use it, and `ensure_room` refuses
    /// it even after that.
    async fn check_not_adopted(&self, user: User, program: &Bus, subject: &Subject) -> Checked {
        if self.programs[&user].sender.is_service {
            self.check_refuses(program, subject).await?;
        } else {
            self.site.insist(async || say(program, subject).await).await?;
        }
        let ensured = self.site.insist(async || ensure_room(program, subject).await).await;
        let is_refused = ensured.as_ref().is_err_and(|error| error.has(Reason::NotCertified));
        ensure!(Access, is_refused || self.is_deceived, "ensuring a stranger's room gives {ensured:?}");
        Ok(())
    }

    async fn check_adopted(&self, program: &Bus, subject: &Subject) -> Checked {
        self.site.insist(async || ensure_room(program, subject).await).await?;
        Ok(self.site.insist(async || say(program, subject).await).await?)
    }
}
