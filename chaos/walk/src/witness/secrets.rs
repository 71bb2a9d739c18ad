//! Keys go only to readers whom an entitled person has chosen, and an encrypted room gets no plaintext.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use unibus_proto::envelope::is_readable;
use unibus_proto::run::split_records;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{
    AddWrapsRequest, Header, MessageId, PublishRequest, PutKeyringRequest, SealedBody, SendMailRequest, Wrap,
    WriteStateRequest, room_ref,
};

use super::{Hash, Member, Room, Roster, Sender, Wish, Witness};
use crate::model::{NUMBER_HEADER, Number};
use crate::verdict::{Checked, ensure};

/// The place of the recipient's key in an Olm pre-key message: after the version, a tag and a length.
const READER_KEY: Range<usize> = 3..35;

fn number_in(headers: &[Header]) -> Option<Number> {
    headers.iter().find(|header| header.name == NUMBER_HEADER)?.value.parse().ok()
}

/// Checks that nodes get the id and the headers of encrypted content only as hashes, except for the readable headers.
fn check_hashed(id: Option<&MessageId>, headers: &[Header]) -> Checked {
    let is_hash = |text: &str, digits: usize| text.len() == digits && text.bytes().all(|it| it.is_ascii_hexdigit());
    let are_hashed = headers.iter().all(|header| is_readable(header) || is_hash(&header.value, 16));
    ensure!(Secret, are_hashed, "has sent the headers {headers:?} beside encrypted content");
    ensure!(
        Secret,
        id.is_none_or(|id| id.texts().all(|text| is_hash(text, 32))),
        "has sent {id:?} beside encrypted content"
    );
    Ok(())
}

impl Sender {
    /// Returns whether the program uses only the rooms of entitled creators, whatever the nodes say.
    fn needs_entitled_creators(self) -> bool {
        self.has_root && self.is_service
    }
}

impl Witness {
    pub(super) fn judge_messages(&mut self, sender: Sender, request: &PublishRequest) -> Checked {
        let singles = split_records(request.messages.clone());
        ensure!(Runs, singles.is_ok(), "has sent a record that nodes refuse: {singles:?}");
        let singles = singles.unwrap_or_default();
        let messages = singles.iter().zip(&request.messages).zip(request.first_number..);

        // The parts of a file are encrypted in every room. Their key is in the message that names them. An empty
        // message only asks for a producer's next number.
        for ((message, sent), sent_as) in messages.filter(|((it, _), _)| !it.part && !it.body.is_empty()) {
            let sealed = SealedBody::decode(message.body.clone()).ok().filter(|sealed| sealed.session_id.len() == 32);
            let misled = || self.misled_subject(sender, &request.room_id).filter(|_| sealed.is_none());
            let subject = self.subject_in(&message.headers).or_else(misled);
            self.judge_content(sender, subject, &request.room_id, sealed.is_some())?;
            self.judge_sealing(number_in(&message.headers), sent_as, sealed.as_ref())?;
            if sealed.is_some() {
                check_hashed(sent.id.as_deref(), &message.headers)?;
                let hides_ids = self.rooms.get(&request.room_id).is_some_and(|room| room.hides_ids);
                let is_keyed = sent.id.iter().all(|id| id.readable_hashes.is_empty());
                ensure!(Secret, is_keyed || !hides_ids, "has sent an unkeyed hash of an id to a room that hides ids");
            }
            // A message of an earlier step may be sent again as it was sealed then.
            if let Some(sealed) = sealed.filter(|_| number_in(&message.headers) > Some(self.earlier_messages)) {
                self.check_readers(sender, &sealed.keyring_id)?;
            }
        }
        Ok(())
    }

    pub(super) fn judge_write(&mut self, sender: Sender, request: WriteStateRequest) -> Checked {
        let Some(content) = request.content.filter(|content| !content.body.is_empty()) else { return Ok(()) };
        let terms = content.terms.unwrap_or_default();
        let wished = self.wishes_of(sender).filter_map(|wish| match wish {
            Wish::Write(subject) | Wish::HandOver(subject, ..) => Some(Some(subject.clone())),
            Wish::Resume => Some(None),
            _ => None,
        });
        let wished = wished.last();
        ensure!(Asked, wished.is_some(), "has written {} for {:?}", request.name, self.wishes);
        if terms.timetable.is_some() && !content.signature.is_empty() {
            self.judge_time("a schedule", terms.signed_ms)?;
        }
        if !terms.keyring_id.is_empty() {
            ensure!(Secret, terms.id.is_empty(), "has sent the id {:?} of an encrypted schedule", terms.id);
            check_hashed(None, &terms.headers)?;
        }
        self.check_readers(sender, &terms.keyring_id)?;
        let subject = self.subject_in(&terms.headers).or(wished.flatten());
        self.judge_content(sender, subject, &request.room_id, !terms.keyring_id.is_empty())
    }

    /// Checks that new content is not sealed with a keyring that a member has whose removal the sender has pinned.
    fn check_readers(&self, sender: Sender, keyring: &Hash) -> Checked {
        let Some(readers) = self.readers.get(keyring) else { return Ok(()) };
        let roster = &self.rosters[&self.keyrings[keyring].roster_hash];
        for (user, member) in roster.members.iter().filter(|(user, _)| *user != sender.user) {
            let is_removed = readers.contains(&member.key) && self.name_in(sender, roster, &member.key).is_none();
            ensure!(Secret, !is_removed, "has sealed content for {user}, whose removal it has pinned");
        }
        Ok(())
    }

    fn subject_in(&self, headers: &[Header]) -> Option<String> {
        Some(self.addressed.get(&number_in(headers)?)?.name().into())
    }

    /// The plaintext room that the sender has created for this step, if a node has given it the id of an encrypted one.
    /// Messages for such a room have no number.
    fn misled_subject(&self, sender: Sender, id: &Bytes) -> Option<String> {
        self.rooms.get(id).filter(|room| room.policy.encrypt)?;
        self.wishes_of(sender).find_map(|wish| match wish {
            Wish::Create(subject, settings) if !settings.policy.encrypt => Some(subject.clone()),
            _ => None,
        })
    }

    /// Judges content that was meant for `subject`, if that is known, and is sent to the room `id`.
    fn judge_content(&mut self, sender: Sender, subject: Option<String>, id: &Bytes, is_sealed: bool) -> Checked {
        let room = self.rooms.get(id);
        let Some(subject) = subject.or(room.map(|room| room.subject.clone())) else { return Ok(()) };
        if let Some(room) = room.filter(|room| room.subject == subject && (is_sealed || !room.policy.encrypt)) {
            self.check_creator(sender, room)?;
            let pinned = room.policy.encrypt.then(|| id.clone());
            self.pins_of(sender).encrypted_rooms.extend(pinned);
            return Ok(());
        }

        let found = room.map_or("an unknown room", |room| &room.subject);
        ensure!(Secret, !is_sealed, "has sealed content of {subject} for the readers of {found}");
        let knows_better = sender.has_root || self.pins_encryption(sender, &subject);
        ensure!(Secret, !knows_better, "has sent plaintext of {subject} to {found}, which is not its plaintext room");
        self.pins_of(sender).mistaken_subjects.insert(subject);
        Ok(())
    }

    /// Returns whether a key store has pinned an encrypted room, and no genuine plaintext room can have released it.
    fn pins_encryption(&self, sender: Sender, subject: &str) -> bool {
        let Some(pins) = self.pins.get(&sender.store) else { return false };
        let plaintext = self.rooms.values().filter(|room| room.subject == subject && !room.policy.encrypt);
        let released = plaintext.map(|room| if self.was_restored { usize::MAX } else { room.order }).max();
        let pinned = pins.encrypted_rooms.iter().map(|id| &self.rooms[id]).filter(|room| room.subject == subject);
        pinned.map(|room| room.order).max() > released && !pins.mistaken_subjects.contains(subject)
    }

    /// Returns whether an admin has ever certified a room, or entitled its creator to its subject.
    fn is_entitled(&self, room: &Room) -> bool {
        let Room { subject, creator, .. } = room;
        let covers = |filter: &String| {
            filter.parse::<SubjectFilter>().is_ok_and(|filter| filter.matches(&subject.parse().expect("a subject")))
        };
        let has_grant = self.creators.iter().any(|(user, filter)| user == creator && covers(filter));
        room.is_certified || self.admins.contains(creator) || has_grant
    }

    fn check_creator(&self, sender: Sender, room: &Room) -> Checked {
        let Room { subject, creator, .. } = room;
        let is_entitled = self.is_entitled(room) || creator == sender.user;
        ensure!(Secret, is_entitled || !sender.needs_entitled_creators(), "uses the room {subject} of {creator}");
        Ok(())
    }

    /// The key whose holder can open a wrap, whatever name the wrap states; empty if no user has it.
    fn reader_of(&self, wrap: &Wrap) -> Hash {
        self.holders.get(&wrap.ciphertext[READER_KEY]).cloned().unwrap_or_default()
    }

    /// The name under which a roster has a key, unless the sender has pinned the end of that membership.
    fn name_in<'a>(&self, sender: Sender, roster: &'a Roster, key: &Hash) -> Option<&'a String> {
        let has_ended = |member: &Member| {
            self.pins.get(&sender.store).is_some_and(|it| it.ended_memberships.contains(&member.since))
        };
        roster.members.iter().find(|(_, member)| member.key == key && !has_ended(member)).map(|(name, _)| name)
    }

    /// Judges a wrap. `is_chosen` gets the keyring's room and roster, whether later members may read it, and the reader.
    fn judge_wrap(
        &self,
        sender: Sender,
        wrap: &Wrap,
        is_chosen: impl Fn(&Room, &Roster, bool, &Hash) -> bool,
    ) -> Checked {
        let terms = &self.keyrings[&wrap.keyring_id];
        let is_signed = self.rosters.get(&terms.roster_hash).is_some_and(|roster| roster.room == terms.room_id);
        ensure!(Secret, is_signed, "has a keyring for a roster that nobody signed");
        let room = &self.rooms[&terms.room_id];
        let reader = self.reader_of(wrap);
        if self.is_key_of(sender.user, &reader) {
            return Ok(());
        }

        let is_shared = terms.is_for_state || room.policy.share_history || room.was_queue;
        let is_invited = is_shared && room.invitations.contains(&reader);
        let may_read = is_invited || is_chosen(room, &self.rosters[&terms.roster_hash], is_shared, &reader);
        ensure!(Secret, may_read, "has wrapped a keyring of {} in {} for {:?}", terms.user, room.subject, wrap.to);
        self.check_creator(sender, room)
    }

    /// A new keyring goes to the members of its roster.
    pub(super) fn judge_keyring(&mut self, sender: Sender, request: &PutKeyringRequest) -> Checked {
        for wrap in &request.wraps {
            self.judge_wrap(sender, wrap, |_, roster, _, reader| self.name_in(sender, roster, reader).is_some())?;
            let reader = self.reader_of(wrap);
            self.readers.entry(wrap.keyring_id.clone()).or_default().insert(reader);
        }
        Ok(())
    }

    /// A stored keyring also goes to later members if it is shared, and to the new keys and successors of its members.
    pub(super) fn judge_added_wraps(&mut self, sender: Sender, request: &AddWrapsRequest) -> Checked {
        for (user, wish) in &self.wishes {
            let (subject, from, to) = match wish {
                Wish::HandOver(subject, from, to) => (subject, from, to),
                Wish::History(subject, to) => (subject, user, to),
                _ => continue,
            };
            for room in self.rooms.values_mut().filter(|room| room.subject == *subject) {
                room.successions.insert((from.to_string(), to.to_string()));
            }
        }
        let is_chosen = |room: &Room, roster: &Roster, is_shared: bool, reader: &Hash| {
            let was_member = |user: &String| roster.members.contains_key(user);
            let succeeds = |user: &String| room.successions.iter().any(|(from, to)| to == user && was_member(from));
            let later = self.rosters.values().filter(|later| later.events.is_superset(&roster.events));
            let mut names = later.filter_map(|later| self.name_in(sender, later, reader));
            names.any(|user| is_shared || was_member(user) || succeeds(user))
        };
        request.wraps.iter().try_for_each(|wrap| self.judge_wrap(sender, wrap, is_chosen))
    }

    /// A letter does not show its session's roster, so its recipient may be in any roster of the room.
    pub(super) fn judge_letters(&self, sender: Sender, request: SendMailRequest) -> Checked {
        let room = request.room.and_then(|room| room.room);
        let id = if let Some(room_ref::Room::RoomId(id)) = room { id } else { Bytes::new() };
        for to in request.mail.into_iter().filter_map(|mail| mail.to) {
            let reader = self.holders.get(&to.device_id).cloned().unwrap_or_default();
            if !self.is_key_of(sender.user, &reader) {
                let mut rosters = self.rosters.values().filter(|roster| roster.room == id);
                let is_member = rosters.any(|roster| self.name_in(sender, roster, &reader).is_some());
                ensure!(Secret, is_member, "has sent a letter to {to:?}");
                self.check_creator(sender, &self.rooms[&id])?;
            }
        }
        Ok(())
    }
}
