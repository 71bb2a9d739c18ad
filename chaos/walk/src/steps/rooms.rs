//! Rooms, their members, and deletion.

use std::collections::BTreeMap;

use unibus_client::{Error, ErrorCode, PurgeBefore, RoomSettings};
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::v1::{RoomPolicy, RoomRetention, RoomRole};

use crate::coverage::api;
use crate::model::{Consumer, Fate, Name, Room};
use crate::route::{Keeping, Place, Protection, RECOVERY, Role, Scope, User};
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::{Bus, World};

pub fn settings(protection: Protection, keeping: Keeping) -> RoomSettings {
    let retention = match keeping {
        Keeping::Always | Keeping::UntilDone => None,
        Keeping::Entries(max_messages) => Some(RoomRetention { max_messages, ..RoomRetention::default() }),
        Keeping::Seconds(seconds) => Some(RoomRetention { max_age_ms: seconds * 1_000, ..RoomRetention::default() }),
    };
    let policy = RoomPolicy {
        encrypt: protection.encrypts(),
        persist: true,
        sign: protection == Protection::Signed,
        share_history: protection == Protection::SharedHistory,
        retention,
    };
    let settings = RoomSettings::new(policy).until_acked(keeping == Keeping::UntilDone);
    match protection {
        Protection::Guests => settings.guests(true),
        Protection::ForwardSecret => settings.keyrings(false),
        _ => settings,
    }
}

pub fn room_role(role: Role) -> RoomRole {
    [RoomRole::Reader, RoomRole::Member, RoomRole::Admin][role as usize]
}

impl World {
    pub async fn room_id(&self, bus: &Bus, subject: &str) -> Result<RoomId, Error> {
        let found = self.site.insist(async || api!(bus.room(subject)).await).await?;
        RoomId::from_bytes(&found.room_id).map_err(|why| Error::new(ErrorCode::Corrupt, why.to_string()))
    }

    pub async fn create_room(&mut self, place: Place, protection: Protection, keeping: Keeping) -> Checked<bool> {
        let bus = self.bus(User::Ada);
        let is_allowed = protection.encrypts() || !self.model.forbids_plaintext;
        let create = async || match (protection, keeping) {
            (Protection::Encrypted, Keeping::Always) => api!(bus.create_room(place.name())).await,
            _ => api!(bus.client()).create_room_with(&place.subject(), settings(protection, keeping)).await,
        };
        let wish = Wish::Create(place.name().into(), settings(protection, keeping));
        if !self
            .change_room(User::Ada, place, wish, is_allowed && !self.model.rooms.contains_key(&place), create)
            .await?
        {
            return Ok(false);
        }

        let room = Room {
            id: self.room_id(&bus, place.name()).await?,
            protection,
            keeping,
            has_been_queue: keeping == Keeping::UntilDone,
            members: BTreeMap::new(),
            floor: 0,
            head: 0,
            messages: BTreeMap::new(),
            ids: BTreeMap::new(),
            consumers: BTreeMap::new(),
            values: BTreeMap::new(),
        };
        self.model.rooms.insert(place, room);
        self.note_member(place, User::Ada, Role::Admin, None).await?;
        let head = self.model.room(place).head;
        ensure!(Counts, head == 0, "the creation of a room has taken {head} sequences");
        Ok(true)
    }

    pub async fn remove_room(&mut self, user: User, place: Place) -> Checked<bool> {
        let bus = self.bus(user);
        self.ask(user, Wish::Close(place.name().into()));
        let remove = async || api!(bus.remove_room(place.name())).await;
        if !self.attempt(place, self.model.may_manage(user, place), remove).await? {
            return Ok(false);
        }
        self.model.rooms.remove(&place);
        self.programs.values_mut().for_each(|program| program.lose(place));
        Ok(true)
    }

    /// Accepts a plaintext room for a user who has only a grant, and so cannot see who has replaced an encrypted room.
    /// Members must do without this.
    pub async fn accept_plaintext(&self, user: User, place: Place) -> Checked {
        let is_hidden = |room: &Room| !room.protection.encrypts() && !room.members.contains_key(&user);
        if self.model.rooms.get(&place).is_some_and(is_hidden) && self.model.may_publish(user, place) {
            let keys = self.bus(user).keys();
            self.site.insist(async || keys.accept_plaintext(&place.subject()).await).await?;
        }
        Ok(())
    }

    pub async fn keep(&mut self, user: User, place: Place, keeping: Keeping) -> Checked<bool> {
        let bus = self.bus(user);
        let room = self.model.room(place);
        if room.keeping == keeping {
            return Ok(false);
        }
        let wanted = settings(room.protection, keeping);
        let change = |before: RoomSettings| {
            let policy = RoomPolicy { retention: wanted.policy.retention, ..before.policy };
            RoomSettings::new(policy).until_acked(keeping == Keeping::UntilDone)
        };
        let update = async || bus.client().update_room_with(place.subject(), change).await;
        let wish = Wish::Keep(place.name().into(), wanted);
        if !self.change_room(user, place, wish, self.model.may_manage(user, place), update).await? {
            return Ok(false);
        }

        // Either policy may have deleted a message by now.
        self.model.room(place).has_been_queue |= keeping == Keeping::UntilDone;
        let before = std::mem::replace(&mut self.model.room(place).keeping, keeping);
        self.audit_under(place, Some(before)).await?;
        Ok(true)
    }

    pub async fn purge(&mut self, user: User, place: Place, kept: u64) -> Checked<bool> {
        let bus = self.bus(user);
        let before = (self.model.room(place).head + 1).saturating_sub(kept).max(1);
        let purge = async || bus.client().purge_room(place.subject(), PurgeBefore::Sequence(Sequence(before))).await;
        if !self.attempt(place, self.model.may_manage(user, place), purge).await? {
            return Ok(false);
        }

        let end = self.model.room(place).purge(before);
        self.audit(place).await?;
        let floor = self.model.room(place).floor;
        ensure!(Access, floor >= end, "the floor is {floor} after a purge before {before}");
        let wipe = self.site.insist(async || bus.client().begin_wipe(place.subject()).await).await?;
        self.site.insist(async || bus.client().wipe_state(wipe).await).await?;
        Ok(true)
    }

    pub async fn erase(&mut self, user: User, place: Place, later: usize) -> Checked<bool> {
        let bus = self.bus(user);
        let stored = self.model.rooms[&place].stored();
        let Some((&sequence, sent)) = stored.iter().nth_back(later) else { return Ok(false) };
        let number = sent.number;
        let erase = async || bus.client().erase_message(place.subject(), Sequence(sequence)).await;
        let is_erased = self.attempt(place, self.model.may_manage(user, place), erase).await?;
        if is_erased {
            self.model.room(place).messages.entry(number).and_modify(|sent| sent.fate = Fate::Deleted);
        }
        Ok(is_erased)
    }

    pub async fn admit(&mut self, user: User, place: Place, member: User, role: Role) -> Checked<bool> {
        if member == User::Ada || !self.is_active(member) {
            return Ok(false);
        }
        let bus = self.bus(user);
        let before = self.model.room(place).members.get(&member).copied();
        let may_manage = self.model.may_manage(user, place);
        self.ask(user, Wish::Member(place.name().into(), member.name(), Some(room_role(role))));
        let admit = async || match before {
            Some(before) if before != role => {
                bus.client().set_member_role(place.subject(), &member.handle(), room_role(role)).await.map(drop)
            }
            _ if !may_manage => api!(bus.add_member(place.name(), member.name(), room_role(role))).await.map(drop),
            _ => api!(bus.ensure_member(place.name(), member.name(), room_role(role))).await?.history.map(drop),
        };
        if !self.attempt(place, may_manage, admit).await? {
            return Ok(false);
        }
        if before.is_some() {
            self.note_reduction(place, member, Some(role));
        }
        self.note_member(place, member, role, before.is_none().then_some(user)).await
    }

    /// Records a member, who has got the shared history as far as the `sponsor` could read it.
    pub async fn note_member(
        &mut self,
        place: Place,
        member: User,
        role: Role,
        sponsor: Option<User>,
    ) -> Checked<bool> {
        self.audit(place).await?;
        let filter = self.model.filters.get(&member).copied();
        let room = self.model.room(place);
        room.members.insert(member, role);
        if let Some(terms) = filter {
            let consumer = Consumer { name: Name::Filter(member), terms, from: room.head + 1, is_paused: false };
            room.consumers.entry((member, Scope::Filter)).or_insert(consumer);
        }

        let is_queue =
            matches!(room.protection, Protection::Encrypted | Protection::Guests) && room.keeping == Keeping::UntilDone;
        let shares = room.protection == Protection::SharedHistory || is_queue;
        for sent in room.messages.values_mut() {
            // A delayed message is part of the room's state, which every member reads.
            if shares || !room.protection.encrypts() || sent.is_delayed {
                self.entitled.entry(sent.number).or_default().insert(member);
            }
            if shares && sponsor.is_some_and(|sponsor| sent.promised.contains(&sponsor)) {
                sent.promised.insert(member);
            }
        }
        self.check_members(place).await
    }

    pub async fn dismiss(&mut self, user: User, place: Place, member: User) -> Checked<bool> {
        if member == User::Ada || !self.model.room(place).members.contains_key(&member) {
            return Ok(false);
        }
        let bus = self.bus(user);
        let is_allowed = self.model.may_manage(user, place) || user == member && self.model.may_read(user, place);
        let dismiss = async || match user == member {
            true => bus.client().leave_room(place.subject()).await.map(drop),
            false => api!(bus.remove_member(place.name(), member.name())).await.map(drop),
        };
        let wish = Wish::Member(place.name().into(), member.name(), None);
        if !self.change_room(user, place, wish, is_allowed, dismiss).await? {
            return Ok(false);
        }

        self.program(member).lose(place);
        self.model.room(place).members.remove(&member);
        self.note_reduction(place, member, None);
        self.check_members(place).await
    }

    pub async fn check_members(&mut self, place: Place) -> Checked<bool> {
        self.cancel_delayed();
        // The list would pin the room, and the next step could not be its first use.
        if self.is_deceived {
            return Ok(true);
        }
        let bus = self.bus(User::Ada);
        let found = self.site.insist(async || api!(bus.members(place.name())).await).await?;
        let found: Vec<_> = found.iter().map(|member| (member.user.as_str(), member.role())).collect();
        let members = self.model.room(place).members.iter();
        let mut expected: Vec<_> = members.map(|(user, role)| (user.name(), room_role(*role))).collect();
        expected.extend(self.model.rooms[&place].protection.has_spare_admin().then_some((RECOVERY, RoomRole::Admin)));
        ensure!(Counts, found == expected, "the members are {found:?}, expected {expected:?}");
        Ok(true)
    }
}
