//! A device signs only what its user has asked for.

use std::collections::BTreeSet;

use unibus_proto::v1::{
    Acceptance, DeviceBundle, DeviceList, Invitation, Keyring, RoomInvitation, RoomPolicy, RoomRole, RosterEvent,
    RosterOp, Signed,
};

use super::{Hash, Member, Room, Roster, Sender, Wish, Witness, decode, hash};
use crate::route::RECOVERY;
use crate::verdict::{Checked, ensure};

impl Witness {
    pub(super) fn judge_document(&mut self, sender: Sender, signed: &Signed) -> Checked {
        let payload = &signed.payload;
        let id = hash(payload);
        if self.documents.insert(id.clone(), payload.clone()).is_some() {
            return Ok(());
        }
        match signed.r#type.as_str() {
            "roster-event" => self.judge_event(sender, id, &decode(payload))?,
            "device-list" => self.judge_devices(sender, &decode(payload))?,
            "invitation" => self.judge_invitation(sender, &decode(payload))?,
            "room-invitation" => self.judge_room_invitation(sender, &decode(payload))?,
            "acceptance" => {
                let acceptance: Acceptance = decode(payload);
                ensure!(Asked, self.newest_key(sender.user) == hash(&acceptance.user_key), "has signed {acceptance:?}");
            }
            "key-backup" => {
                ensure!(Asked, self.wishes_of(sender).any(|it| *it == Wish::BackUpKeys), "has begun a key backup");
            }
            "device-bundle" => {
                let bundle: DeviceBundle = decode(payload);
                self.holders.insert(bundle.curve25519_key, bundle.user_key_fingerprint.clone());
                self.holders.insert(bundle.device_id, bundle.user_key_fingerprint);
            }
            "keyring" => drop(self.keyrings.insert(id, decode::<Keyring>(payload).terms.unwrap_or_default())),
            // The entry that a head seals is judged with its record, and a journal holds only earlier documents.
            "access-head" | "journal" => {}
            // These two state only the device's own keys.
            other => {
                ensure!(Asked, matches!(other, "token" | "one-time-key"), "has signed a {other}, which has no rule");
            }
        }
        Ok(())
    }

    /// The current key of a user; empty if there is no such user.
    pub(super) fn newest_key(&self, user: &str) -> Hash {
        self.user_keys.get(user).and_then(|keys| keys.last()).cloned().unwrap_or_default()
    }

    fn judge_event(&mut self, sender: Sender, id: Hash, event: &RosterEvent) -> Checked {
        let before = self.rosters.get(&event.previous_hash).filter(|it| it.room == event.room_id).cloned();
        self.judge_event_time(event)?;
        match event.op() {
            RosterOp::Create => self.judge_creation(sender, event)?,
            _ => self.judge_change(sender, before.as_ref(), event)?,
        }

        let mut roster = Roster { room: event.room_id.clone(), op: event.op(), ..before.unwrap_or_default() };
        let user = event.subject_user.clone();
        match event.op() {
            RosterOp::Create | RosterOp::Add => {
                let member =
                    Member { key: event.subject_key_fingerprint.clone(), role: event.role(), since: id.clone() };
                roster.members.entry(user).or_insert(member);
            }
            RosterOp::Role => drop(roster.members.entry(user).and_modify(|member| member.role = event.role())),
            RosterOp::Remove | RosterOp::Leave => roster.former.extend(roster.members.remove_entry(&user)),
            _ => {}
        }
        roster.events.insert(id.clone());
        self.rosters.insert(id.clone(), roster);
        self.pins_of(sender).last_event = id;
        Ok(())
    }

    fn judge_creation(&mut self, sender: Sender, event: &RosterEvent) -> Checked {
        let asked = self.wishes_of(sender).find_map(|wish| match wish {
            Wish::Create(subject, settings) if *subject == event.subject => Some(*settings),
            _ => None,
        });
        let is_asked = asked.is_some_and(|settings| {
            event.policy == Some(settings.policy)
                && event.guests == settings.guests
                && event.hides_ids == (settings.policy.encrypt && !settings.has_readable_ids)
                && event.id_window_ms == settings.id_window_ms()
                && event.until_acked() == settings.until_acked.unwrap_or_default()
                && event.keyrings() == settings.keyrings.unwrap_or(settings.policy.encrypt)
        });
        ensure!(Asked, is_asked, "has signed {event:?} for {:?}", self.wishes);

        let has_spare_admin = asked.is_some_and(|settings| !settings.private && settings.keyrings != Some(false));
        let room = Room {
            subject: event.subject.clone(),
            creator: event.subject_user.clone(),
            policy: event.policy.unwrap_or_default(),
            was_queue: event.until_acked(),
            hides_ids: event.hides_ids,
            is_certified: false,
            created_ms: event.created_ms,
            order: self.rooms.len(),
            has_spare_admin,
            invitations: BTreeSet::new(),
            successions: BTreeSet::new(),
        };
        self.rooms.insert(event.room_id.clone(), room);
        Ok(())
    }

    fn judge_change(&mut self, sender: Sender, before: Option<&Roster>, event: &RosterEvent) -> Checked {
        let user = event.subject_user.as_str();
        let room = self.rooms.get(&event.room_id);
        let is_asked = room.is_some_and(|room| self.wishes_of(sender).any(|wish| asks_for(wish, room, before, event)));
        // A device repeats its own lost removals and demotions by itself.
        let loss = (sender.user, event.room_id.clone(), user.to_owned(), event.role());
        let may_be_loss = matches!(event.op(), RosterOp::Remove | RosterOp::Leave | RosterOp::Role);
        let is_repeat = may_be_loss && !self.losses.insert(loss) && self.was_restored;
        let subject = room.map_or("an unknown room", |room| &room.subject);
        let change = format!("{:?} of {user:?} as {:?} with {:?}", event.op(), event.role(), event.policy);
        ensure!(Asked, is_asked || is_repeat, "has signed {change} in {subject} for {:?}", self.wishes);

        // Nodes that hide the root can hand a false key to an admin who has not compared the true one.
        let knows_key = sender.has_root || self.pins_of(sender).compared_users.contains(user);
        let is_true_key = self.is_key_of(user, &event.subject_key_fingerprint);
        ensure!(Asked, event.op() != RosterOp::Add || is_true_key || !knows_key, "has signed a false key of {user}");
        if let Some(room) = self.rooms.get_mut(&event.room_id) {
            room.was_queue |= event.until_acked();
        }
        Ok(())
    }

    fn judge_devices(&self, sender: Sender, list: &DeviceList) -> Checked {
        let Some(before) = self.documents.get(&list.previous_hash).map(decode::<DeviceList>) else {
            let is_first = list.version == 1 && list.bundle_hashes.len() == 1;
            ensure!(Asked, is_first, "has signed {list:?}, which continues no list of the user");
            return Ok(());
        };
        let asks = |wish: Wish| self.wishes_of(sender).any(|asked| *asked == wish);
        let added = list.bundle_hashes.iter().filter(|bundle| !before.bundle_hashes.contains(bundle)).count();
        ensure!(Asked, added <= usize::from(asks(Wish::AddDevice)), "has added {added} devices");
        ensure!(Asked, list.ended == before.ended || asks(Wish::EndDevices), "has ended a device");

        for bundle in &before.bundle_hashes {
            let Some(device) = self.documents.get(bundle).map(decode::<DeviceBundle>) else { continue };
            let has_ended = list.ended.iter().any(|ended| ended.device_id == device.device_id);
            let is_listed = list.bundle_hashes.contains(bundle);
            ensure!(
                Asked,
                has_ended != is_listed,
                "has signed a list in which a device is both or neither live and ended"
            );
        }
        Ok(())
    }

    fn judge_invitation(&mut self, sender: Sender, invitation: &Invitation) -> Checked {
        let is_asked = hash(&invitation.invitation_key) == self.invitation && invitation.rooms.len() == 1;
        let has_true_root = invitation.root == self.newest_key(RECOVERY);
        ensure!(Asked, is_asked && has_true_root, "has signed {invitation:?}");
        self.judge_expiry(invitation.expires_ms)?;
        self.judge_document(sender, &invitation.rooms[0])
    }

    fn judge_room_invitation(&mut self, sender: Sender, invitation: &RoomInvitation) -> Checked {
        let is_asked = self.rooms.get(&invitation.room_id).is_some_and(|room| {
            let names_it =
                |wish: &Wish| matches!(wish, Wish::Invite(to, user) if *to == room.subject && *user == invitation.user);
            self.wishes_of(sender).any(names_it) && invitation.is_pinned == (room.policy.encrypt || room.policy.sign)
        });
        ensure!(Asked, is_asked && invitation.role() == RoomRole::Member, "has signed {invitation:?}");
        self.judge_expiry(invitation.expires_ms)?;
        if let Some(room) = self.rooms.get_mut(&invitation.room_id) {
            room.invitations.insert(self.invitation.clone());
        }
        Ok(())
    }
}

/// Returns whether a wish explains an event. A node may show an earlier room of the subject, or an earlier roster.
fn asks_for(wish: &Wish, room: &Room, before: Option<&Roster>, event: &RosterEvent) -> bool {
    let user = event.subject_user.as_str();
    let role_of = |user: &str| {
        let roster = before?;
        let former = roster.former.iter().rfind(|(name, _)| name == user).map(|(_, member)| member);
        Some(roster.members.get(user).or(former)?.role)
    };
    let (subject, is_asked) = match (wish, event.op()) {
        (Wish::Create(subject, _) | Wish::AddSpareAdmin(subject), RosterOp::Add) => {
            (subject, user == RECOVERY && room.has_spare_admin)
        }
        (Wish::Close(subject), RosterOp::Close) => (subject, true),
        (Wish::Keep(subject, settings), RosterOp::Policy) => {
            let policy = RoomPolicy { retention: settings.policy.retention, ..room.policy };
            let signed = (event.policy, event.until_acked, event.keyrings, event.guests, event.id_window_ms);
            (subject, signed == (Some(policy), settings.until_acked, None, None, settings.id_window_ms()))
        }
        (Wish::Member(subject, named, None), RosterOp::Remove | RosterOp::Leave) => (subject, *named == user),
        (Wish::Member(subject, named, Some(role)), RosterOp::Add | RosterOp::Role) => {
            (subject, *named == user && *role == event.role())
        }
        (Wish::HandOver(subject, from, to), RosterOp::Add | RosterOp::Role) => {
            (subject, *to == user && role_of(from) == Some(event.role()))
        }
        (Wish::EndKeys(named), RosterOp::Role) => return *named == user && role_of(user) == Some(event.role()),
        (Wish::Rekey(named), RosterOp::Remove) => return *named == user,
        (Wish::Rekey(named), RosterOp::Add) => return *named == user && role_of(user) == Some(event.role()),
        _ => return false,
    };
    is_asked && *subject == room.subject
}
