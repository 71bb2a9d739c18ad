//! Pins each subject to its encrypted room. A subject that once belonged to an encrypted room must keep belonging to
//! that room, until an admin of the room signs its removal or its successor, or a signed notice says that a restore has
//! lost the room. Otherwise a node could redirect secrets to another room.

use std::collections::BTreeMap;

use unibus_host::files::Root;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Room, RoomMember, RoomPolicy};
use unibus_trust::{Lineage, Roster, VerifiedDevices};

use super::file::{PinnedRoom, Trust};
use super::plaintext::former_room_record_name;
use super::rooms::VerifiedRooms;
use super::rosters;
use super::signed::{self, signed_pin_record_name};
use super::verifier::{LookupPurpose, Verifier};
use crate::key_store::{Records, subject_record_name};
use crate::{Error, ErrorCode, Reason, Situation};

/// The name prefix of the key store's records that remember which encrypted room each subject belongs to.
const RECORD_PREFIX: &str = "room/";

/// Returns the name of the key store's record that remembers which encrypted room `subject` belongs to.
pub(crate) fn room_pin_record_name(subject: &str) -> String {
    subject_record_name(RECORD_PREFIX, subject)
}

/// Loads all rooms that the key store remembers as trusted, in the form of a trust file's entries.
fn load_room_pins(records: &Records<'_>) -> Result<Vec<PinnedRoom>, Error> {
    let mut pins = Vec::new();
    for prefix in [RECORD_PREFIX, signed::RECORD_PREFIX] {
        for place in records.names(prefix)? {
            let Some(room) = records.get::<String>(&place)?.and_then(|id| id.parse().ok()) else { continue };
            let pin = PinnedRoom::of_pins(room, rosters::load_pins(records, room)?);
            pins.extend(pin.map(|pin| pin.signed(prefix == signed::RECORD_PREFIX)));
        }
    }
    Ok(pins)
}

impl Verifier {
    /// Checks the room that the nodes report for a subject against the trust file and the key store. Remembers an
    /// encrypted room as trusted; the caller must have loaded its verified roster into `rooms`.
    pub(crate) async fn check_and_pin_room(
        &self,
        rooms: &mut VerifiedRooms,
        subject: &Subject,
        id: RoomId,
        is_encrypted: bool,
    ) -> Result<(), Error> {
        let store = self.store().await?;
        self.check_trust_file(rooms, subject, id, is_encrypted).await?;
        self.sync_pin_with_store(rooms, subject.as_str(), id).await?;
        let place = room_pin_record_name(subject.as_str());
        let mut known: Option<RoomId> = match rooms.encrypted_room(subject.as_str()) {
            Some(known) => Some(known),
            None if store.exists() => {
                self.read(|records| records.get::<String>(&place)).await?.and_then(|id| id.parse().ok())
            }
            None => None,
        };
        if let Some(other) = known.filter(|known| *known != id)
            && self.unpin_if_replaced(rooms, subject.as_str(), other, id).await?
        {
            known = None;
        }

        let is_signed_encrypted = rooms.roster(id).is_some_and(|roster| roster.policy().encrypt);
        if let Some(known) = known.or(is_signed_encrypted.then_some(id)).filter(|known| *known != id || !is_encrypted) {
            let message = format!(
                "{subject}: when this device last used this subject, it was the encrypted room {known}, but a node now \
                 reports it as {} room {id}. The node shows no signature of an admin who removed the original room, so \
                 it may be trying to redirect your messages; nothing was sent. Tell the cluster's admins. If they have \
                 removed the room with --force, run: unibusctl room accept-new {subject}",
                if is_encrypted { "the encrypted" } else { "the plaintext" }
            );
            return Err(Error::new(ErrorCode::Corrupt, message));
        }
        if !is_encrypted {
            return Ok(());
        }

        let signed = rooms.roster(id).map_or("", Roster::subject);
        if signed != subject.as_str() {
            let message = format!(
                "{subject}: a node reports that this subject belongs to room {id}, but that room was created as \
                 {signed:?}. The node may be trying to redirect your messages, so nothing was sent; tell the cluster's \
                 admins"
            );
            return Err(Error::new(ErrorCode::Corrupt, message));
        }
        if known.is_none() {
            let creation = rooms.roster(id).and_then(Roster::creation);
            Box::pin(self.check_encrypted_successor(subject, id, creation)).await?;
            self.put(&place, &id.to_string()).await?;
        }
        rooms.insert_encrypted(subject.as_str(), id);
        Ok(())
    }

    /// Returns whether the key store or the trust file pins a room under this subject.
    pub(crate) async fn has_pin(&self, subject: &Subject) -> Result<bool, Error> {
        Ok(self.load_pinned_room_id(subject.as_str()).await?.is_some() || self.shared.trust.room(subject).is_some())
    }

    /// The id of the room that the key store pins under this subject.
    pub(crate) async fn load_pinned_room_id(&self, subject: &str) -> Result<Option<String>, Error> {
        self.read(|records| {
            let encrypted = records.get::<String>(&room_pin_record_name(subject))?;
            Ok(encrypted.or(records.get(&signed_pin_record_name(subject))?))
        })
        .await
    }

    /// Returns the creation time of the newest room that this device knows under `subject`, in milliseconds since the
    /// Unix epoch. It considers the trust file, the key store, and the removed room that last had the subject, and uses
    /// the times that the creators have signed.
    pub(crate) async fn latest_creation_ms(&self, subject: &Subject) -> Result<Option<u64>, Error> {
        let mut known = Vec::from_iter(self.shared.trust.room(subject).map(PinnedRoom::lineage));
        known.extend(self.former_lineage(subject).await?);
        if let Some(room) = self.load_pinned_room_id(subject.as_str()).await?.and_then(|id| id.parse().ok()) {
            known.extend(self.read(|records| rosters::load_lineage(records, room)).await?);
        }
        Ok(known.iter().map(|lineage| lineage.created_ms).max())
    }

    /// Looks up a room and its members, ordered by handle. The policy and the members of an encrypted or signed room
    /// come from its verified roster, which is pinned. Nodes are trusted for other rooms.
    pub(crate) async fn room_with_members(&self, subject: &Subject) -> Result<(Room, Vec<RoomMember>), Error> {
        let room = self.client.room(subject).await?;
        let mut rooms = VerifiedRooms::default();
        let encrypted = Box::pin(self.verify_room(&mut rooms, subject, &room, LookupPurpose::Read)).await?;

        let Some(id) = encrypted.or(rooms.signed_room(subject.as_str())) else {
            return Ok((room, self.client.members(subject).await?));
        };
        let roster = &rooms[id];
        Ok((Room { policy: Some(roster.policy()), ..room }, roster.member_list()))
    }

    /// Fails with `FORBIDDEN` if the trust file would refuse a room that this user creates with this policy. Such a
    /// room would block its subject, because nobody else could remove it.
    pub(crate) fn check_new_room(&self, subject: &Subject, policy: RoomPolicy) -> Result<(), Error> {
        self.shared.trust.check_new_room(subject, policy, sha256(self.client.identity().user_key.as_bytes()))
    }

    async fn check_trust_file(
        &self,
        rooms: &mut VerifiedRooms,
        subject: &Subject,
        id: RoomId,
        is_encrypted: bool,
    ) -> Result<(), Error> {
        let trust = &self.shared.trust;
        trust.check_rules(subject, id, rooms.roster(id).filter(|_| is_encrypted))?;
        let Some(pinned) = trust.room(subject) else { return Ok(()) };
        // A removal proves nothing here: the file does not change, so a node could show it at every start, and then any
        // room.
        let is_signed = rooms.roster(id).is_some_and(|roster| roster.policy().sign);
        let agrees = (is_encrypted || (pinned.is_signed() && is_signed))
            && (pinned.id() == id || self.is_successor(rooms, subject.as_str(), id, &pinned.lineage()).await?);
        if agrees { Ok(()) } else { Err(Trust::redirected_error(pinned, id, is_encrypted)) }
    }

    /// Returns whether this device remembers an encrypted room other than `id` under `subject`, and no admin has
    /// replaced that room.
    pub(crate) async fn is_pinned_to_other_room(
        &self,
        rooms: &mut VerifiedRooms,
        subject: &str,
        id: RoomId,
    ) -> Result<bool, Error> {
        self.sync_pin_with_store(rooms, subject, id).await?;
        match rooms.encrypted_room(subject).filter(|known| *known != id) {
            Some(other) => Ok(!self.unpin_if_replaced(rooms, subject, other, id).await?),
            None => Ok(false),
        }
    }

    /// Forgets the room that this program has cached for `subject`, if that room is not `id` and another program of
    /// this device has already replaced it in the key store. This program cannot verify the replacement itself, because
    /// the other program has removed the records needed for that.
    async fn sync_pin_with_store(&self, rooms: &mut VerifiedRooms, subject: &str, id: RoomId) -> Result<(), Error> {
        let Some(known) = rooms.encrypted_room(subject).filter(|known| *known != id) else { return Ok(()) };
        let place = room_pin_record_name(subject);
        let is_replaced = self.store().await?.exists()
            && self.read(|records| records.get::<String>(&place)).await? != Some(known.to_string());
        if is_replaced {
            self.unpin_room(rooms, subject, known).await?;
        }
        Ok(())
    }

    /// Forgets that `subject` belongs to the room `old` if that room was legitimately replaced, and returns whether it
    /// was. A replacement is legitimate in three cases: an admin of `old` has signed its removal, such an admin has
    /// later created the room `new`, or a restore has lost `old`. Former members need the second case, because they are
    /// not shown the removal.
    pub(crate) async fn unpin_if_replaced(
        &self,
        rooms: &mut VerifiedRooms,
        subject: &str,
        old: RoomId,
        new: RoomId,
    ) -> Result<bool, Error> {
        let was_stored = self.load_pinned_room_id(subject).await? == Some(old.to_string());
        let mut is_replaced = self.is_removed(rooms, old).await?;
        if !is_replaced && let Some(lineage) = self.read(|records| rosters::load_lineage(records, old)).await? {
            is_replaced = self.is_successor(rooms, subject, new, &lineage).await?;
        }
        is_replaced = is_replaced || self.is_room_lost_in_restore(old).await?;
        // While the nodes were asked, another task may have verified the replacement, and removed the records for that.
        if !is_replaced && was_stored {
            is_replaced = self.load_pinned_room_id(subject).await?.is_none_or(|stored| stored == new.to_string());
        }
        if is_replaced {
            self.unpin_room(rooms, subject, old).await?;
        }
        Ok(is_replaced)
    }

    /// Forgets that `subject` belongs to `room`. The device still remembers that the subject's room was encrypted.
    pub(crate) async fn unpin_room(&self, rooms: &mut VerifiedRooms, subject: &str, room: RoomId) -> Result<(), Error> {
        self.change(|records| {
            if records.get::<String>(&room_pin_record_name(subject))? == Some(room.to_string()) {
                let lineage = rosters::load_lineage(records, room)?.unwrap_or_default();
                records.put(&former_room_record_name(subject), &lineage);
            }
            // Another program of this device may have pinned the successor already.
            for place in [room_pin_record_name(subject), signed_pin_record_name(subject)] {
                if records.get::<String>(&place)? == Some(room.to_string()) {
                    records.remove(&place);
                }
            }
            // The room's pins must outlast a crash for as long as the subject is pinned to the room.
            records.commit()?;
            rosters::remove_roster_pins(records, room)
        })
        .await?;
        rooms.forget_subject(subject);
        self.shared.observer.roster_changed(room, None);
        Ok(())
    }

    /// Returns whether an admin has signed the removal of a room. A node cannot fake that, because the event must
    /// continue the roster whose creation this device has seen.
    async fn is_removed(&self, rooms: &mut VerifiedRooms, room: RoomId) -> Result<bool, Error> {
        Ok(self.read_verified_roster(rooms, room).await?.is_some_and(Roster::is_closed))
    }

    /// Returns whether `room` was created later than a pinned room, by one of that room's admins. For a service, an
    /// agent or the root, a certificate of the room itself can stand in for that admin.
    async fn is_successor(
        &self,
        rooms: &mut VerifiedRooms,
        subject: &str,
        room: RoomId,
        of: &Lineage,
    ) -> Result<bool, Error> {
        if rooms.roster(room).is_none() {
            self.read_verified_roster(rooms, room).await?;
        }
        let Some(roster) = rooms.roster(room).filter(|roster| roster.subject() == subject) else {
            return Ok(false);
        };
        if roster.is_successor_of(of) {
            return Ok(true);
        }

        // Pins know only the admins of their day, and a program cannot ask a person about a later one. The root is of the
        // kind "person", but runs from a bundle as a program does.
        let is_later = roster.lineage().created_ms > of.created_ms;
        let trusts_certificates =
            !self.is_person() || self.client.known_root() == Some(Root::of(self.client.identity()));
        let subject = subject.parse().ok().filter(|_| is_later && trusts_certificates);
        let Some(subject) = subject else { return Ok(false) };
        self.exchange_ends().await?;
        let creation = Box::pin(self.client.room_creation(&subject, room)).await?;
        Ok(creation.standing.is_listed && creation.is_entitled && roster.creation() == Some(creation.hash))
    }

    /// Reads and verifies the current roster of a room. Returns `None` if the nodes show no roster, or an invalid one.
    async fn read_verified_roster<'a>(
        &self,
        rooms: &'a mut VerifiedRooms,
        room: RoomId,
    ) -> Result<Option<&'a Roster>, Error> {
        match self.read_roster(rooms, room).await {
            Err(error) if error.is_transient() || error.situation == Situation::KeyStore => Err(error),
            Err(_) => Ok(None),
            Ok(()) => Ok(rooms.roster(room)),
        }
    }

    /// Makes a trust file that pins all encrypted and signed rooms of this device's user, and their members, as this
    /// device sees them now.
    pub(crate) async fn export_trust(&self) -> Result<Trust, Error> {
        let rooms = self.client.list_rooms(None).await?;
        self.build_trust_file(&rooms, |_| true).await
    }

    /// Like [`export_trust`](Self::export_trust), with only the rooms of these subjects, for a user who must not learn
    /// of the others.
    pub(crate) async fn export_trust_of(&self, subjects: &[Subject]) -> Result<Trust, Error> {
        let mut rooms = Vec::new();
        for subject in subjects {
            match self.client.room(subject).await {
                Err(error) if error.code == ErrorCode::RoomNotFound => {}
                room => rooms.push(Room { subject: subject.to_string(), ..room? }),
            }
        }
        self.build_trust_file(&rooms, |pinned| subjects.iter().any(|subject| subject.as_str() == pinned)).await
    }

    /// Builds a trust file that lists the encrypted and signed rooms among `listed`, and their members. It also includes
    /// the rooms that this device already trusts under subjects for which `is_wanted` returns true.
    async fn build_trust_file(&self, listed: &[Room], is_wanted: impl Fn(&str) -> bool) -> Result<Trust, Error> {
        let mut trust = self.shared.trust.with_rules_only_for(self.client.cluster_id());
        let mut pinned_keys = BTreeMap::<Handle, Vec<[u8; 32]>>::new();
        for room in listed {
            self.check_root_for_listed(room).await?;
            let pinned = match self.verify_listed_protected(room).await {
                // The new file refuses such a room by the same rule, and the other rooms can still be pinned.
                Err(error) if error.code == ErrorCode::Corrupt && self.breaks_trust_file_rule(room).await? => None,
                Err(error) if error.has(Reason::NotCertified) => None,
                pinned => pinned?,
            };
            let Some((id, rooms)) = pinned else { continue };
            trust.pin_room(id, &rooms[id]);
            for (user, fingerprint) in rooms[id].members() {
                pinned_keys.entry(user).or_default().push(fingerprint);
            }
        }

        // A node must not get rid of a pin by leaving its room out of the listing.
        let stored = self.read(load_room_pins).await?;
        for pin in stored.into_iter().chain(self.shared.trust.rooms().cloned()) {
            let is_missing = is_wanted(pin.subject()) && !trust.has_subject_of(&pin);
            if is_missing && !self.is_removed(&mut VerifiedRooms::default(), pin.id()).await? {
                trust.insert(pin);
            }
        }

        let known = self.load_user_pins(pinned_keys.keys()).await?;
        for (user, fingerprints) in &pinned_keys {
            let answer = self.client.device_list(user).await?;
            let list = VerifiedDevices::read_list(self.client.cluster_id(), user.clone(), &answer)?;
            // A key that no room has signed gets no room keys, so it needs no pin.
            let Some(mut devices) = list.filter(|it| fingerprints.contains(&it.fingerprint)) else { continue };
            self.check_and_pin_users(
                &known,
                std::slice::from_mut(&mut devices),
                self.replaced_key(user).await?.as_ref(),
            )
            .await?;
            match self.compared_key(user).await?.filter(|compared| *compared != devices.fingerprint) {
                Some(compared) => trust.pin_user(&VerifiedDevices::none(user.clone(), compared)),
                None => trust.pin_user(&devices),
            }
        }
        Ok(trust)
    }

    /// Returns whether a listed room breaks a rule of the trust file, by being plaintext or by having a forbidden
    /// creator.
    async fn breaks_trust_file_rule(&self, room: &Room) -> Result<bool, Error> {
        let (Ok(subject), Ok(id)) = (room.subject.parse(), RoomId::from_bytes(&room.room_id)) else { return Ok(false) };
        let trust = &self.shared.trust;
        if room.policy.is_none_or(|policy| !policy.encrypt) {
            return Ok(trust.requires_encryption(&subject));
        }
        let mut rooms = VerifiedRooms::default();
        let roster = self.read_verified_roster(&mut rooms, id).await?;
        Ok(roster.is_some() && trust.check_rules(&subject, id, roster).is_err())
    }

    /// Verifies a room from a listing, and returns its id with a new `VerifiedRooms` that holds its verified roster.
    /// Returns `None` if the room is not encrypted, its creator has no certified right to create it, or this user has
    /// lost access since the listing.
    pub(crate) async fn verify_listed_encrypted(&self, room: &Room) -> Result<Option<(RoomId, VerifiedRooms)>, Error> {
        self.check_root_for_listed(room).await?;
        match self.verify_listed_protected(room).await {
            Err(error) if error.has(Reason::NotCertified) => Ok(None),
            pinned => Ok(pinned?.filter(|(_, rooms)| rooms.signed_room(&room.subject).is_none())),
        }
    }

    /// Fails if a listed room needs a root, and the cluster has none. A caller that skips uncertified rooms would otherwise
    /// skip them all, and report a success.
    async fn check_root_for_listed(&self, room: &Room) -> Result<(), Error> {
        let is_protected = room.policy.is_some_and(|policy| policy.encrypt || policy.sign);
        if is_protected && !self.client.reads_backup_without_root().await? {
            self.client.root().await?;
        }
        Ok(())
    }

    /// Verifies an encrypted or signed room from a listing, and returns its id with the `VerifiedRooms` that hold its roster.
    /// Returns `None` for other rooms, and if this user has lost access since the listing.
    pub(crate) async fn verify_listed_protected(&self, room: &Room) -> Result<Option<(RoomId, VerifiedRooms)>, Error> {
        let subject = room.subject.parse().map_err(|error| Error::new(ErrorCode::VersionSkew, format!("{error}")))?;
        let mut rooms = VerifiedRooms::default();
        match self.verify_room(&mut rooms, &subject, room, LookupPurpose::Read).await {
            Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => Ok(None),
            verified => {
                let id = verified?.or(rooms.signed_room(room.subject.as_str()));
                Ok(id.map(|id| (id, rooms)))
            }
        }
    }
}
