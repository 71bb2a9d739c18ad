//! Reads rosters from nodes, and compares them with what this device saw before, in any of its programs.
//!
//! Signatures alone do not suffice: anybody can sign a new roster for a known room id, and a roster that ends before
//! a member's removal is validly signed too. The store therefore has two hashes for each room: that of its creation,
//! and that of its [anchor](Roster::anchor). Events after the anchor only add members, so a node that hides them
//! gains no reader, and a restore from a backup that lacks them locks nobody out.
//!
//! A hash that the store lacks, such as one that an earlier release did not write, is trusted at first sight.
//!
//! A signed notice of a restore sets the anchor back along its [`PinTrail`]. The store also has the memberships whose
//! end this device has seen, so that a member whom the restore brings back is given no keys.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use unibus_proto::id::{Handle, RoomId};
use unibus_proto::reason::phrase::NODE_LIES;
use unibus_proto::subject::Subject;
use unibus_proto::v1::ReadRosterResponse;
use unibus_trust::{Lineage, Roster};

use super::ended::load_ended_keys;
use super::file::PinnedRoom;
use super::pins::room_pin_record_name;
use super::rooms::VerifiedRooms;
use super::trail::{PinTrail, is_in_lost_period};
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
    /// Returns the roster that the nodes show for an encrypted room, if it lacks changes that this device has seen, so
    /// that the device refuses the room or some members.
    pub(crate) async fn restored_roster(&self, subject: &Subject) -> Result<Option<RestoredRoster>, Error> {
        let known: Option<String> = self.read(|records| records.get(&room_pin_record_name(subject.as_str()))).await?;
        let Some(room) = known.and_then(|known| known.parse().ok()) else { return Ok(None) };
        let seen = self.read(|records| RosterPins::load(records, room)).await?;

        let mut roster = Roster::new(room, self.client.cluster_id());
        self.fetch_and_apply_events(room, &mut roster, None).await?;
        seen.check_creation(room, &roster)?;
        let members = roster.members().into_iter().map(|(user, _)| user).collect();
        roster.merge_ended_memberships(&seen.ended);
        self.report_lost_removals(room, &roster);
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
        self.shared.observer.roster_changed(roster.room, None);
        self.change(|records| {
            records.put(&anchor_record_name(roster.room), &roster.anchor);
            records.remove(&ended_memberships_record_name(roster.room));
            end_session(records, roster.room);
            Ok(())
        })
        .await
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
        let (mut seen, ended) =
            self.read(|records| Ok((RosterPins::load(records, room)?, load_ended_keys(records)?))).await?;
        self.exchange_loaded_ends(ended).await?;
        self.check_invitations_unended(&roster)?;
        let mut read_in = None;
        loop {
            let trail = self.compare_roster_with_pins(room, &mut roster, &seen).await?;
            let is_released = trail != seen.trail;
            let found = seen.updated_for_roster(&mut roster, trail, self.client.core.platform.wall_ms());
            // An anchor is saved once: a program that has run since before a restore must not bring a lost one back.
            if (found.anchor == compared && found.anchor != seen.anchor && !is_released) || found == seen {
                break;
            }
            let saved = self.change(|records| found.save_if_unchanged(records, room, &seen)).await?;
            self.shared.roster_save_count.fetch_add(1, Ordering::Relaxed);
            if saved == seen {
                read_in = seen.anchor.map(|_| seen.trail.history()).filter(|history| *history < roster.history());
                break;
            }
            seen = saved;
        }

        self.shared.observer.roster_changed(room, Some(&roster));
        rooms.insert_compared(room, roster);
        if let Some(history) = read_in {
            self.report_cut(room, &rooms[room], history).await;
        }
        self.report_lost_removals(room, &rooms[room]);
        Ok(())
    }

    /// Returns whether a restore of the cluster has lost a whole room. That is so if, according to a signed notice of
    /// the restore, the room was created after the backup, and this device has not seen the room since the restore.
    pub(crate) async fn is_room_lost_in_restore(&self, room: RoomId) -> Result<bool, Error> {
        let seen = self.read(|records| RosterPins::load(records, room)).await?;
        let Some(Lineage { created_ms, .. }) = seen.lineage else { return Ok(false) };
        let mut notices = self.client.fetch_verified_restore_notices().await?;
        notices.retain(|notice| is_in_lost_period(notice, created_ms));
        Ok(seen.trail.roll_back_for_restores(&notices).is_some_and(|rest| rest.pin().is_none()))
    }

    /// Fails if a room's membership history begins with a different creation event than the one that this device
    /// remembers.
    pub(crate) async fn check_creation(&self, room: RoomId, roster: &Roster) -> Result<(), Error> {
        self.read(|records| RosterPins::load(records, room)).await?.check_creation(room, roster)
    }

    /// Fails if a room's membership history contradicts what this device remembers (`seen`), or lacks a remembered
    /// event whose loss no signed notice of a restore explains. Returns the remembered event hashes that remain valid.
    async fn compare_roster_with_pins(
        &self,
        room: RoomId,
        roster: &mut Roster,
        seen: &RosterPins,
    ) -> Result<PinTrail<[u8; 32]>, Error> {
        seen.check_creation(room, roster)?;
        if seen.is_ahead_of(roster) {
            // Another program of this device may have read the roster later than this one. Reads are linearizable,
            // so even a lagging node must show the anchor this time.
            self.fetch_and_apply_events(room, roster, None).await?;
            // The roster was replaced if nodes now name another history.
            self.shared.trust.check_roster(room, roster)?;
            seen.check_creation(room, roster)?;
        }
        if !seen.is_ahead_of(roster) {
            return Ok(seen.trail.clone());
        }

        let rest = seen.trail.roll_back_for_restores(&self.client.fetch_verified_restore_notices().await?);
        rest.filter(|rest| rest.pin().is_none_or(|anchor| roster.contains(&anchor))).ok_or_else(|| {
            let subject = roster.subject();
            let message = format!(
                "{subject}: the room's membership history (roster) on the node lacks a change that this device has \
                 seen before, such as a member's removal, so nothing was sent. Either {NODE_LIES} (it is faulty or \
                 compromised), or the cluster has lost data and no signed notice says so. Ask an admin of the cluster. \
                 If they confirm a restore, they can sign its notice with `unibusctl cert sign-restore`. After a restore \
                 or a rollback of all disks, you can also run: unibusctl room accept-restore {subject}"
            );
            Error::new(ErrorCode::Corrupt, message).because(Reason::NodeLies)
        })
    }
}

/// What the key store remembers about one room's membership history, so that a node cannot replace that history or roll
/// it back.
#[derive(PartialEq, Eq)]
struct RosterPins {
    creation: Option<[u8; 32]>,
    anchor: Option<[u8; 32]>,
    lineage: Option<Lineage>,
    /// The hashes of the room's recent membership events that may have taken a right away. The nodes must show the
    /// newest one. After a confirmed restore of the cluster, an earlier one suffices.
    trail: PinTrail<[u8; 32]>,
    /// The ids of the memberships that this device has seen end.
    ended: BTreeSet<u64>,
}

impl RosterPins {
    fn load(records: &Records<'_>, room: RoomId) -> Result<Self, Error> {
        let hash = |place: String| records.get::<Option<[u8; 32]>>(&place).map(Option::flatten);
        let anchor = hash(anchor_record_name(room))?;
        Ok(Self {
            creation: hash(creation_record_name(room))?,
            anchor,
            lineage: load_lineage(records, room)?,
            trail: records.get::<PinTrail<_>>(&trail_record_name(room))?.unwrap_or_default().reconciled_with(anchor),
            ended: records.get(&ended_memberships_record_name(room))?.unwrap_or_default(),
        })
    }

    /// Returns the updated record to save after `roster` was accepted. `trail` holds the remembered event hashes that
    /// remain valid. Also adds to `roster` the memberships that this device knows to have ended.
    fn updated_for_roster(&self, roster: &mut Roster, trail: PinTrail<[u8; 32]>, now_ms: u64) -> Self {
        let trail = roster.anchor().into_iter().fold(trail, |trail, anchor| trail.push_if_changed(anchor, now_ms));
        Self {
            creation: roster.creation(),
            anchor: roster.anchor(),
            lineage: Some(roster.lineage()),
            trail: trail.confirm_in_history(roster.history()),
            ended: roster.merge_ended_memberships(&self.ended),
        }
    }

    /// Saves this record of a room's membership history if the stored record still equals `expected`, that is, if no
    /// other program has changed it. Returns the record that was stored before.
    fn save_if_unchanged(&self, records: &mut Records<'_>, room: RoomId, expected: &Self) -> Result<Self, Error> {
        let saved = Self::load(records, room)?;
        if saved == *expected {
            records.put(&creation_record_name(room), &self.creation);
            records.put(&anchor_record_name(room), &self.anchor);
            records.put(&lineage_record_name(room), &self.lineage);
            records.put(&trail_record_name(room), &self.trail);
            if self.ended != saved.ended {
                records.put(&ended_memberships_record_name(room), &self.ended);
            }
        }
        Ok(saved)
    }

    fn check_creation(&self, room: RoomId, roster: &Roster) -> Result<(), Error> {
        if self.creation.is_none() || self.creation == roster.creation() {
            return Ok(());
        }
        let message = format!(
            "roster of room {room}: in the membership history that the node returned, the room's creation event \
             differs from the one that this device saw before. This means that {NODE_LIES} (it is faulty or \
             compromised), so nothing was sent. Tell the cluster's admins, and use another node"
        );
        Err(Error::new(ErrorCode::Corrupt, message).because(Reason::NodeLies))
    }

    fn is_ahead_of(&self, roster: &Roster) -> bool {
        self.anchor.is_some_and(|anchor| !roster.contains(&anchor))
    }
}

/// Remembers the membership history of a room that this device has just created. If another program of the device has
/// recorded the room already, only checks that the creation event is the same.
pub(crate) fn pin_created_roster(
    records: &mut Records<'_>,
    room: RoomId,
    roster: &mut Roster,
    now_ms: u64,
) -> Result<(), Error> {
    let seen = RosterPins::load(records, room)?;
    if seen.creation.is_some() {
        return seen.check_creation(room, roster);
    }
    seen.updated_for_roster(roster, seen.trail.clone(), now_ms).save_if_unchanged(records, room, &seen).map(drop)
}

/// Records in the key store which memberships have ended according to a roster, in addition to those that are recorded
/// already.
pub(crate) fn save_ended_memberships(
    records: &mut Records<'_>,
    room: RoomId,
    roster: &mut Roster,
) -> Result<(), Error> {
    let ended = roster.merge_ended_memberships(&RosterPins::load(records, room)?.ended);
    records.put(&ended_memberships_record_name(room), &ended);
    Ok(())
}

/// Deletes what the key store remembers about a removed room's membership history. The record of which members were
/// removed stays, because a restore may bring the room back.
pub(crate) fn remove_roster_pins(records: &mut Records<'_>, room: RoomId) {
    records.remove(&creation_record_name(room));
    records.remove(&anchor_record_name(room));
    records.remove(&lineage_record_name(room));
    records.remove(&trail_record_name(room));
}

/// Loads a room's pinned anchor: the hash of the newest roster event that this device has seen and that may have taken
/// a right away.
pub(crate) fn load_anchor(records: &Records<'_>, room: RoomId) -> Result<Option<[u8; 32]>, Error> {
    records.get::<Option<[u8; 32]>>(&anchor_record_name(room)).map(Option::flatten)
}

/// Returns whether `roster` is outdated: the key store knows of a membership change that `roster` lacks, or of the
/// removal of a member to whom `roster` would still give keys.
pub(crate) fn is_roster_behind_pins(records: &Records<'_>, room: RoomId, roster: &Roster) -> Result<bool, Error> {
    let seen = RosterPins::load(records, room)?;
    Ok(seen.is_ahead_of(roster) || roster.has_reader_among(&seen.ended))
}

/// Loads what the key store remembers about a room, as an entry for a trust file. Returns `None` if the store lacks the
/// hash of the room's creation, or of its newest event that may have taken a right away.
pub(crate) fn load_room_pin(records: &Records<'_>, subject: &str, room: RoomId) -> Result<Option<PinnedRoom>, Error> {
    let RosterPins { creation: Some(creation), anchor: Some(anchor), lineage, .. } = RosterPins::load(records, room)?
    else {
        return Ok(None);
    };
    Ok(Some(PinnedRoom::new(subject, room, (creation, anchor), lineage.unwrap_or_default())))
}

/// Loads a room's creation time and admins, as this device last saw them.
pub(crate) fn load_lineage(records: &Records<'_>, room: RoomId) -> Result<Option<Lineage>, Error> {
    records.get::<Option<Lineage>>(&lineage_record_name(room)).map(Option::flatten)
}

fn lineage_record_name(room: RoomId) -> String {
    format!("lineage/{room}")
}

/// Returns the name of the record with the hash of a room's creation event.
fn creation_record_name(room: RoomId) -> String {
    format!("creation/{room}")
}

/// Returns the name of the record with a room's pinned anchor: the hash of the newest roster event that may have taken
/// a right away.
fn anchor_record_name(room: RoomId) -> String {
    format!("anchor/{room}")
}

/// Returns the name of the key store's record with the hashes of a room's recent membership events (a [`PinTrail`]), to
/// which the device can fall back after a restore.
fn trail_record_name(room: RoomId) -> String {
    format!("anchors/{room}")
}

/// Returns the name of the record with the ids of a room's memberships that this device has seen end.
fn ended_memberships_record_name(room: RoomId) -> String {
    format!("ended/{room}")
}
