//! Reads rosters from nodes, and compares them with what this device saw before, in any of its programs.
//!
//! [`Pins::judge`] decides. This file fetches what it needs, and saves the pins that it returns.

use std::sync::atomic::Ordering;

use unibus_proto::id::{Handle, RoomId};
use unibus_proto::reason::phrase::NODE_LIES;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{ReadRosterResponse, RosterEntry};
use unibus_trust::pins::{Judgement, Pins};
use unibus_trust::{Lineage, Roster};

use super::ended::load_ended_keys;
use super::rooms::VerifiedRooms;
use super::verifier::Verifier;
use crate::key_store::Records;
use crate::{Error, ErrorCode, Reason};

/// A room's roster that lacks changes that this device has seen, as after a restore from a backup.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RestoredRoster {
    /// The members that the restored roster lists. Users who were removed after the backup are among them.
    pub members: Vec<Handle>,
    room: RoomId,
    anchor: Option<[u8; 32]>,
}

impl Verifier {
    /// Returns the roster that the nodes show for a pinned room, if it lacks changes that this device has seen, so that
    /// the device refuses the room or some members.
    pub(crate) async fn restored_roster(&self, subject: &Subject) -> Result<Option<RestoredRoster>, Error> {
        let known = self.load_pinned_room_id(subject.as_str()).await?;
        let Some(room) = known.and_then(|known| known.parse().ok()) else { return Ok(None) };
        let seen = self.read(|records| load_pins(records, room)).await?;

        let mut roster = Roster::new(room, self.client.cluster_id());
        self.fetch_and_apply_events(room, &mut roster, None).await?;
        check_pinned_creation(&seen, room, &roster)?;
        let members = roster.members().into_iter().map(|(user, _)| user).collect();
        roster.merge_ended_memberships(&seen.ended);
        let lacks_changes = seen.is_ahead_of(&roster) || !roster.excluded().is_empty();
        Ok(lacks_changes.then(|| RestoredRoster { members, room, anchor: roster.anchor() }))
    }

    /// Trusts a [restored roster](Self::restored_roster): its members can read what this device publishes from now on.
    /// `end_session` discards the room's stored session in the same transaction.
    pub(crate) async fn accept_restored(
        &self,
        rooms: &mut VerifiedRooms,
        roster: &RestoredRoster,
        end_session: impl FnOnce(&mut Records<'_>, RoomId),
    ) -> Result<(), Error> {
        rooms.drop_roster(roster.room);
        self.shared.last_changed_roster.lock().take();
        self.shared.observer.roster_changed(roster.room, None);
        self.change(|records| {
            let pins = load_pins(records, roster.room)?.set_back_to(roster.anchor);
            save_pins(records, roster.room, &pins);
            end_session(records, roster.room);
            Ok(())
        })
        .await
    }

    /// Returns the members after the roster events `entries` whose removal this device has seen, even if the room was
    /// removed since. Events count only up to the first invalid one.
    pub(crate) async fn removed_members(&self, room: RoomId, entries: Vec<RosterEntry>) -> Result<Vec<Handle>, Error> {
        let pins = self.read(|records| load_pins(records, room)).await?;
        let mut roster = Roster::new(room, self.client.cluster_id());
        // After a restore, the nodes' later events may belong to another history.
        roster.extend(entries).ok();
        roster.merge_ended_memberships(&pins.ended);
        Ok(roster.excluded())
    }

    /// Reads a room's roster, unless `rooms` has it already.
    pub(crate) async fn load_roster(&self, rooms: &mut VerifiedRooms, room: RoomId) -> Result<(), Error> {
        if rooms.roster(room).is_some() { Ok(()) } else { self.read_roster(rooms, room).await }
    }

    /// Brings a room's roster in `rooms` up to date.
    pub(crate) async fn read_roster(&self, rooms: &mut VerifiedRooms, room: RoomId) -> Result<(), Error> {
        self.read_roster_from_page(rooms, room, None).await
    }

    /// Updates a room's membership history in `rooms`, like [`read_roster`](Self::read_roster), but can start with a
    /// page of events that a node has sent already.
    ///
    /// A new roster is put into `rooms` only after it is checked. Otherwise a node could plant an unchecked first page
    /// there by failing the request for the second page.
    pub(crate) async fn read_roster_from_page(
        &self,
        rooms: &mut VerifiedRooms,
        room: RoomId,
        page: Option<ReadRosterResponse>,
    ) -> Result<(), Error> {
        if let Some(roster) = rooms.roster_mut(room) {
            self.fetch_and_apply_events(room, roster, page).await?;
            return self.check_roster(rooms, room, None).await;
        }
        let mut roster = Roster::new(room, self.client.cluster_id());
        self.fetch_and_apply_events(room, &mut roster, page).await?;
        self.check_roster(rooms, room, Some(roster)).await
    }

    /// Fetches the events that follow `roster`, and applies them. If the cluster was restored meanwhile, reads the
    /// whole roster again, and replaces `roster` only once that has succeeded.
    pub(crate) async fn fetch_and_apply_events(
        &self,
        room: RoomId,
        roster: &mut Roster,
        page: Option<ReadRosterResponse>,
    ) -> Result<(), Error> {
        if !self.fetch_roster_pages(room, roster, page).await? {
            let mut restored = Roster::new(room, self.client.cluster_id());
            if !self.fetch_roster_pages(room, &mut restored, None).await? {
                let message = format!("roster of room {room}: the cluster was restored while it was read; try again");
                return Err(Error::new(ErrorCode::Overloaded, message));
            }
            *roster = restored;
        }
        self.shared.history.fetch_max(roster.history(), Ordering::Relaxed);
        let empty = || {
            format!(
                "roster of room {room}: found no event in the membership history that the node returned, although \
                 every room's history begins with its creation. This means that {NODE_LIES} about this room (it is \
                 faulty or compromised); use another node, and tell the cluster's admins"
            )
        };
        roster.creation().map(drop).ok_or_else(|| Error::new(ErrorCode::Corrupt, empty()).because(Reason::NodeLies))
    }

    /// Fetches and applies all remaining pages of a room's membership history, starting with the page `sent` if given.
    /// Returns false if a page shows that the cluster was restored since the earlier events were read.
    async fn fetch_roster_pages(
        &self,
        room: RoomId,
        roster: &mut Roster,
        mut sent: Option<ReadRosterResponse>,
    ) -> Result<bool, Error> {
        loop {
            let page = match sent.take() {
                Some(page) => page,
                None => self.client.read_roster(room.into(), roster.next_height(), roster.next_bump_epoch()).await?,
            };
            if !roster.is_continued_by(&page) {
                return Ok(false);
            }
            if roster.apply_page(page)? {
                return Ok(true);
            }
        }
    }

    /// Checks a room's membership history (roster) against what the trust file and the key store remember, updates the
    /// key store, and puts the roster into `rooms`. It checks `new` if given, and otherwise the roster that `rooms` has
    /// already. After an error, `rooms` has no roster of the room.
    pub(crate) async fn check_roster(
        &self,
        rooms: &mut VerifiedRooms,
        room: RoomId,
        new: Option<Roster>,
    ) -> Result<(), Error> {
        let compared = rooms.compared_anchor(room);
        let Some(mut roster) = new.or(rooms.drop_roster(room)) else { return Ok(()) };
        self.shared.trust.check_roster(room, &roster)?;
        self.check_accepted_creation(room, &roster)?;
        let (mut seen, ended) = self.read(|records| Ok((load_pins(records, room)?, load_ended_keys(records)?))).await?;
        self.exchange_loaded_ends(ended).await?;
        Box::pin(self.check_invitations_unended(&roster)).await?;
        let mut losses = roster.take_losses();
        let mut read_in = None;
        loop {
            let found = self.judge_roster(room, &mut roster, &seen).await?;
            roster.merge_ended_memberships(&found.ended);
            // An anchor is saved once: a program that has run since before a restore must not bring a lost one back.
            let is_set_back =
                found.anchor() == compared && found.anchor() != seen.anchor() && !seen.is_ahead_of(&roster);
            if is_set_back || found == seen {
                break;
            }
            // The journal comes first, because nothing is recorded once the pins know it.
            self.journal_seen_losses(&roster, std::mem::take(&mut losses)).await;
            let saved = self.change(|records| save_pins_if_unchanged(records, room, &seen, &found)).await?;
            self.shared.roster_save_count.fetch_add(1, Ordering::Relaxed);
            if saved == seen {
                read_in = seen.anchor().map(|_| seen.anchors.history()).filter(|history| *history < roster.history());
                break;
            }
            // Another program of this device was faster.
            seen = saved;
        }

        self.shared.observer.roster_changed(room, Some(&roster));
        rooms.insert_compared(room, roster);
        if let Some(history) = read_in {
            self.report_cut(room, &rooms[room], history).await;
        }
        self.spawn_repeat_of_own_losses();
        Ok(())
    }

    /// Returns whether a restore of the cluster has lost a whole room. That is so if, according to a signed notice of
    /// the restore, the room was created after the backup, and this device has not seen the room since the restore.
    pub(crate) async fn is_room_lost_in_restore(&self, room: RoomId) -> Result<bool, Error> {
        let seen = self.read(|records| load_pins(records, room)).await?;
        // Without a time of creation, no notice can cover the room.
        if seen.lineage.is_none() {
            return Ok(false);
        }
        Ok(seen.is_lost_in_restore(&self.client.fetch_verified_restore_notices().await?))
    }

    /// Fails if a room's membership history begins with a different creation event than the one that this device
    /// remembers.
    pub(crate) async fn check_creation(&self, room: RoomId, roster: &Roster) -> Result<(), Error> {
        check_pinned_creation(&self.read(|records| load_pins(records, room)).await?, room, roster)
    }

    /// Judges a roster against what this device remembers (`seen`), and returns the pins to save.
    async fn judge_roster(&self, room: RoomId, roster: &mut Roster, seen: &Pins) -> Result<Pins, Error> {
        let now_ms = || self.client.core.platform.wall_ms();
        let mut judgement = seen.judge(roster, &[], now_ms());
        if judgement == Judgement::Behind {
            // Another program of this device may have read the roster later than this one. Reads are linearizable,
            // so even a lagging node must show the anchor this time.
            self.fetch_and_apply_events(room, roster, None).await?;
            // The roster was replaced if nodes now name another history.
            self.shared.trust.check_roster(room, roster)?;
            judgement = seen.judge(roster, &[], now_ms());
        }
        if judgement == Judgement::Behind {
            let notices = self.client.fetch_verified_restore_notices().await?;
            judgement = seen.judge(roster, &notices, now_ms());
        }

        match judgement {
            Judgement::Accept(pins) => Ok(pins),
            Judgement::Behind => Err(lost_change_error(roster.subject())),
            Judgement::OtherCreation => Err(other_creation_error(room)),
        }
    }
}

fn check_pinned_creation(pins: &Pins, room: RoomId, roster: &Roster) -> Result<(), Error> {
    if pins.has_creation_of(roster) { Ok(()) } else { Err(other_creation_error(room)) }
}

fn other_creation_error(room: RoomId) -> Error {
    let message = format!(
        "roster of room {room}: in the membership history that the node returned, the room's creation event differs \
         from the one that this device saw before. This means that {NODE_LIES} (it is faulty or compromised), so \
         nothing was sent. Tell the cluster's admins, and use another node"
    );
    Error::new(ErrorCode::Corrupt, message).because(Reason::NodeLies)
}

fn lost_change_error(subject: &str) -> Error {
    let message = format!(
        "{subject}: the room's membership history (roster) on the node lacks a change that this device has seen \
         before, such as a member's removal, so nothing was sent. Either {NODE_LIES} (it is faulty or compromised), or \
         the cluster has lost data and no signed notice says so. Ask an admin of the cluster. If they confirm a \
         restore or a rollback of all disks, run: unibusctl room accept-restore {subject}"
    );
    Error::new(ErrorCode::Corrupt, message).because(Reason::NodeLies)
}

fn pins_record_name(room: RoomId) -> String {
    format!("roster/{room}")
}

/// Loads what the key store remembers about a room.
pub(crate) fn load_pins(records: &Records<'_>, room: RoomId) -> Result<Pins, Error> {
    // The record grows with each removal of a member, and one change of the room reads it several times.
    let pins: Pins = records.get_cached_pin(&pins_record_name(room))?.unwrap_or_default();
    Ok(if records.is_for_backup() { pins.without_rollback_protection() } else { pins })
}

fn save_pins(records: &mut Records<'_>, room: RoomId, pins: &Pins) {
    match *pins == Pins::default() {
        true => records.remove(&pins_record_name(room)),
        false => records.put(&pins_record_name(room), pins),
    }
}

/// Saves the `new` pins of a room, unless another program has changed the `expected` ones. Returns the pins that were
/// stored before.
fn save_pins_if_unchanged(records: &mut Records<'_>, room: RoomId, expected: &Pins, new: &Pins) -> Result<Pins, Error> {
    let saved = load_pins(records, room)?;
    if saved == *expected {
        save_pins(records, room, new);
    }
    Ok(saved)
}

/// Pins the roster of a room that this device has just created or accepted, and commits that, so that the caller can
/// pin the subject next. If another program of the device has pinned the room already, only checks that the creation
/// event is the same.
pub(crate) fn pin_created_roster(
    records: &mut Records<'_>,
    room: RoomId,
    roster: &mut Roster,
    now_ms: u64,
) -> Result<(), Error> {
    let seen = load_pins(records, room)?;
    if seen.creation.is_some() {
        return check_pinned_creation(&seen, room, roster);
    }
    let Judgement::Accept(pins) = seen.judge(roster, &[], now_ms) else {
        return Err(lost_change_error(roster.subject()));
    };
    roster.merge_ended_memberships(&pins.ended);
    save_pins(records, room, &pins);
    records.commit()
}

/// Records in the key store which memberships have ended according to a roster, in addition to those that are recorded
/// already.
pub(crate) fn save_ended_memberships(
    records: &mut Records<'_>,
    room: RoomId,
    roster: &mut Roster,
) -> Result<(), Error> {
    let mut pins = load_pins(records, room)?;
    roster.merge_ended_memberships(&pins.ended);
    pins.ended.clone_from(roster.ended_memberships());
    save_pins(records, room, &pins);
    Ok(())
}

/// Deletes the pins of a removed room, except [those that stay](Pins::after_removal).
pub(crate) fn remove_roster_pins(records: &mut Records<'_>, room: RoomId) -> Result<(), Error> {
    let pins = load_pins(records, room)?.after_removal();
    save_pins(records, room, &pins);
    Ok(())
}

/// Loads a room's pinned anchor: the hash of the newest roster event that this device has seen and that may have taken
/// a right away.
pub(crate) fn load_anchor(records: &Records<'_>, room: RoomId) -> Result<Option<[u8; 32]>, Error> {
    Ok(load_pins(records, room)?.anchor())
}

/// Returns whether `roster` is outdated: the key store knows of a membership change that `roster` lacks, or of the
/// removal of a member to whom `roster` would still give keys.
pub(crate) fn is_roster_behind_pins(records: &Records<'_>, room: RoomId, roster: &Roster) -> Result<bool, Error> {
    let seen = load_pins(records, room)?;
    Ok(seen.is_ahead_of(roster) || roster.has_reader_among(&seen.ended))
}

/// Loads a room's creation time and admins, as this device last saw them.
pub(crate) fn load_lineage(records: &Records<'_>, room: RoomId) -> Result<Option<Lineage>, Error> {
    Ok(load_pins(records, room)?.lineage)
}
