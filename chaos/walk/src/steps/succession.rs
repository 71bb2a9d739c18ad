//! Users who leave: a successor goes on with their work, or the admin frees their subjects.

use std::collections::BTreeSet;

use unibus_client::{ErrorCode, Start};
use unibus_proto::id::RoomId;
use unibus_proto::subject::Subject;

use super::rooms::{room_role, settings};
use crate::coverage::api;
use crate::route::{Keeping, Place, Protection, RECOVERY, Scope, User};
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::{JobId, World};

const SECRET: &str = "the door code";

impl World {
    /// Has the admin give a member's role, keys, consumer and schedules in a room to a successor.
    pub async fn hand_over(&mut self, user: User, place: Place, successor: User) -> Checked<bool> {
        let room = &self.model.rooms[&place];
        let Some(&role) = room.members.get(&user) else { return Ok(false) };
        if user == User::Ada || user == successor || !self.is_active(successor) {
            return Ok(false);
        }
        let role_before = room.members.get(&successor).copied();
        let has_consumer = |user, scope| room.consumers.contains_key(&(user, scope));
        let moves = has_consumer(user, Scope::Room);
        // The model has no consumer that belongs to a filter in one room only, and no user with two in a room.
        if has_consumer(user, Scope::Filter) || moves && has_consumer(successor, Scope::Room) {
            return Ok(false);
        }
        self.site.heal().await?;
        self.restart(user).await?;

        let admin = self.bus(User::Ada);
        let listed = self.site.insist(async || admin.client().dependencies(&user.handle()).await).await?;
        let rooms = [place.subject()];
        self.ask(User::Ada, Wish::HandOver(place.name().into(), user.name(), successor.name()));
        let from = user.handle();
        let to = successor.handle();
        let hand_over = async || api!(admin.hand_over(&from, &to, &rooms)).await;
        let done = self.site.insist(hand_over).await?;
        let is_listed = listed.iter().any(|it| it.subject == place.name() && it.role() == room_role(role));
        ensure!(Counts, is_listed, "the dependencies are {listed:?}");
        ensure!(Progress, done.left.is_empty(), "{done:?}");

        if moves {
            self.hand_overs += 1;
            self.move_consumer(place, Scope::Room, user, successor);
        }
        let room = self.model.room(place);
        for sent in room.messages.values_mut().filter(|_| room.protection != Protection::ForwardSecret) {
            let entitled = self.entitled.entry(sent.number).or_default();
            if entitled.contains(&user) || room.keeping == Keeping::UntilDone {
                entitled.insert(successor);
            }
            let is_passed =
                sent.promised.contains(&user) && sent.promised.contains(&User::Ada) && !sent.heirs.contains(&user);
            if is_passed && sent.promised.insert(successor) && room.protection != Protection::SharedHistory {
                sent.heirs.insert(successor);
            }
            if sent.sender == user && sent.is_delayed && sent.is_pending() {
                sent.sender = User::Ada;
            }
        }
        self.note_member(place, successor, role_before.map_or(role, |before| before.max(role)), None).await
    }

    fn move_consumer(&mut self, place: Place, scope: Scope, from: User, to: User) {
        let room = self.model.room(place);
        let consumer = room.consumers.remove(&(from, scope));
        room.consumers.extend(consumer.map(|consumer| ((to, scope), consumer)));

        let copy = |jobs: &mut BTreeSet<JobId>| {
            for &number in room.messages.keys() {
                if jobs.contains(&(from, scope, number)) {
                    jobs.insert((to, scope, number));
                }
            }
        };
        let mut journal = self.journal.lock();
        copy(&mut journal.finished);
        copy(&mut journal.ever_finished);
        copy(&mut journal.failed);
        drop(journal);
        self.forget_finished(from, place, scope);
    }

    /// Revokes the creator of a room for a while. The spare admin appoints a successor, or else the subject is freed.
    pub async fn orphan(&mut self, user: User, is_private: bool) -> Checked<bool> {
        if user == User::Ada || !self.is_active(user) {
            return Ok(false);
        }
        self.site.heal().await?;
        let bus = self.bus(user);
        let admin = self.bus(User::Ada);
        let subject = self.own_room(user, settings(Protection::Encrypted, Keeping::Always).private(is_private)).await?;
        let name = subject.as_str();
        self.site.insist(async || bus.publisher(name).await?.send_with_id("secret", SECRET).await).await?;
        let id = self.room_id(&bus, name).await?;
        self.check_not_freed(id).await?;

        self.toggle_access(user).await?;
        if !is_private {
            self.check_not_freed(id).await?;
            self.rescue(user, &subject).await?;
        } else {
            self.site.insist(async || admin.client().free_room(id).await).await?;
            self.ask(User::Ada, Wish::Create(name.into(), settings(Protection::Encrypted, Keeping::Always)));
            self.site.insist(async || admin.create_room(name).await).await?;
            let read = self.site.insist(async || admin.read(name, Start::Earliest, 1).await).await?;
            ensure!(Access, read.messages.is_empty(), "freeing a subject has shown {:?}", read.messages);
        }
        self.remove_own_room(User::Ada, &subject).await?;
        self.toggle_access(user).await
    }

    async fn check_not_freed(&self, id: RoomId) -> Checked {
        let admin = self.bus(User::Ada);
        let freed = self.site.insist(async || admin.client().free_room(id).await).await.map(drop);
        let is_refused = freed.as_ref().is_err_and(|error| error.code == ErrorCode::Forbidden);
        ensure!(Access, is_refused, "freeing a room that has an admin gives {freed:?}");
        Ok(())
    }

    async fn rescue(&self, creator: User, subject: &Subject) -> Checked {
        let recovery = self.site.container(RECOVERY, self.recovery.clone().with_root(Some(self.root())));
        let rooms = [subject.clone()];
        self.site.ask(RECOVERY, Wish::HandOver(subject.to_string(), creator.name(), User::Ada.name()));
        let done =
            self.site.insist(async || recovery.hand_over(&creator.handle(), &User::Ada.handle(), &rooms).await).await?;
        ensure!(Progress, done.left.is_empty(), "{done:?}");

        // A service would refuse the room, because its creator is not entitled.
        if !self.programs[&User::Ada].sender.is_service {
            let admin = self.bus(User::Ada);
            let read =
                self.site.insist(async || admin.read(subject.as_str(), Start::Earliest, 1).await).await?.messages;
            ensure!(Access, read.iter().any(|opened| opened.message.body == SECRET), "the successor reads {read:?}");
        }
        Ok(())
    }
}
