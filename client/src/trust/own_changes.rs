//! The changes of rooms, and the ends of devices, that this device signs. Each is pinned once it is stored, so that a
//! node cannot hide it from its own author. A change of a room is also checked against the pins before it is signed.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{ReadRosterResponse, Room, RosterEntry, RosterEvent, RosterOp};
use unibus_trust::{Acquaintance, Roster};

use super::acquaintance::{load_acquaintance, save_acquaintance};
use super::pins::room_pin_record_name;
use super::rooms::VerifiedRooms;
use super::rosters;
use super::signed::signed_pin_record_name;
use super::verifier::{LookupPurpose, Verifier};
use crate::rpc::signing::{PinRecorder, Pins, RosterChain};
use crate::{Client, Error, ErrorCode, Reason, Situation};

impl Verifier {
    /// Returns a client that checks room changes against this device's key store and trust file, and refuses to sign a
    /// change that contradicts them. The client also records in the key store the rooms that it creates and the changes
    /// that it makes.
    pub(crate) fn pinning_client(&self) -> Client {
        let mut client = self.client.clone();
        client.pins = Some(Arc::new(VerifierPins { verifier: self.clone() }));
        client
    }

    /// Verifies a room like [`verify_room`](Self::verify_room), for a change or for what follows one. If this program has
    /// made the room's newest event, the earlier ones are not read again.
    pub(crate) async fn verify_changed_room(
        &self,
        rooms: &mut VerifiedRooms,
        subject: &Subject,
        room: &Room,
    ) -> Result<Option<RoomId>, Error> {
        let is_current =
            |(id, roster): &mut (RoomId, Roster)| room.room_id == id.0[..] && roster.head() == room.roster_hash;
        let last = self.shared.last_changed_roster.lock().take_if(is_current);
        if let Some((id, roster)) = last {
            rooms.insert_uncompared(id, roster);
            self.read_roster(rooms, id).await?;
        }
        self.verify_room(rooms, subject, room, LookupPurpose::Read).await
    }

    /// Keeps a room's roster for the next [`verify_changed_room`](Self::verify_changed_room).
    pub(crate) fn keep_changed_roster(&self, mut rooms: VerifiedRooms, room: RoomId) {
        *self.shared.last_changed_roster.lock() = rooms.drop_roster(room).map(|roster| (room, roster));
    }
}

struct VerifierPins {
    verifier: Verifier,
}

impl Pins for VerifierPins {
    fn approve<'a>(
        &'a self,
        chain: &'a RosterChain,
        event: &RosterEvent,
    ) -> BoxFuture<'a, Result<Option<PinRecorder<'a>>, Error>> {
        let op = event.op();
        let encrypts = event.policy.unwrap_or(chain.policy).encrypt;
        // A member who is about to return with another key keeps access.
        let is_removal = op == RosterOp::Remove && event.returning_key.is_empty();
        let approved = async move {
            let nothing = || box_pin_recorder(|_| ready(Ok(())));
            let mut rooms = VerifiedRooms::default();
            let refusal = match self.verify_room_of_chain(&mut rooms, chain).await {
                Ok(()) => {
                    return Ok(match rooms.drop_roster(chain.room) {
                        Some(roster) if roster.head() != chain.head => None,
                        Some(roster) => {
                            Some(box_pin_recorder(move |entry| self.record_roster_change(chain, roster, entry)))
                        }
                        None if encrypts => Some(box_pin_recorder(move |_| self.record_encryption(chain))),
                        None => Some(nothing()),
                    });
                }
                Err(error) => error,
            };

            let is_unusable = refusal.situation == Situation::KeyStore;
            let is_contradicted = refusal.code == ErrorCode::Corrupt && !is_unusable;
            let is_distrusted = is_contradicted || refusal.has(Reason::NotCertified);
            match op {
                // A user must be able to get rid of a room that the device distrusts.
                RosterOp::Close | RosterOp::Leave if is_unusable || is_distrusted => Ok(Some(nothing())),
                // A member whom a restore has brought back is removed before the restore is accepted.
                RosterOp::Remove if is_contradicted => {
                    let roster = self.fetch_outdated_roster(chain).await?.ok_or(refusal)?;
                    let is_current = roster.head() == chain.head;
                    Ok(is_current.then(|| box_pin_recorder(move |entry| self.record_removal(chain, roster, entry))))
                }
                _ => Err(refusal),
            }
        };
        if !(is_removal && (chain.policy.encrypt || chain.policy.sign)) {
            return Box::pin(approved);
        }
        Box::pin(async move {
            let approved: Option<PinRecorder<'a>> = approved.await?;
            Ok(approved.map(|record| self.requiring_lasting_store(chain, record)))
        })
    }

    fn key_of<'a>(&'a self, user: &'a Handle) -> BoxFuture<'a, Result<[u8; 32], Error>> {
        Box::pin(self.verifier.fingerprint_of(user))
    }

    fn doubts_key<'a>(&'a self, user: &'a Handle, key: [u8; 32]) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(self.verifier.doubts_key(user, key))
    }

    fn latest_creation_ms<'a>(&'a self, subject: &'a Subject) -> BoxFuture<'a, Result<Option<u64>, Error>> {
        Box::pin(self.verifier.latest_creation_ms(subject))
    }

    fn record_creation(
        &self,
        room: RoomId,
        entries: Vec<RosterEntry>,
        history: u64,
    ) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let mut roster = Roster::new(room, self.verifier.client.cluster_id());
            roster.apply_page(ReadRosterResponse { entries, history, ..Default::default() })?;
            let now_ms = self.verifier.client.core.platform.wall_ms();

            // A new encrypted room has only the readers that this device has chosen, so it may take the place of any
            // earlier room of its subject.
            let pinned = self.verifier.change(|records| {
                rosters::pin_created_roster(records, room, &mut roster, now_ms)?;
                let place = if roster.policy().encrypt { room_pin_record_name } else { signed_pin_record_name };
                records.remove(&signed_pin_record_name(roster.subject()));
                records.put(&place(roster.subject()), &room.to_string());
                Ok(())
            });
            pinned.await.map_err(change_not_recorded_error)
        })
    }

    fn record_device_end(&self, device: DeviceId) -> BoxFuture<'_, Result<(), Error>> {
        let client = &self.verifier.client;
        let user = &client.identity().handle;
        let fingerprint = sha256(client.identity().user_key.as_bytes());
        let now_ms = client.core.platform.wall_ms();
        let saved = async move {
            let changed = self.verifier.change(move |records| {
                let before = load_acquaintance(records, user)?;
                let after = Acquaintance::update_for_own_ending(before, fingerprint, device, now_ms);
                save_acquaintance(records, user, &after);
                Ok(())
            });
            changed.await?;
            self.verifier.check_changes_last().await
        };
        Box::pin(async move { saved.await.map_err(|error| unsaved_removal_error(error, "repeat the change")) })
    }
}

impl VerifierPins {
    /// Makes the recorder of a member's removal fail if the key store has kept the removal only in memory.
    fn requiring_lasting_store<'a>(&'a self, chain: &'a RosterChain, record: PinRecorder<'a>) -> PinRecorder<'a> {
        Box::new(move |entry| {
            async move {
                record(entry).await?;
                let next = format!("run `unibusctl room member list {}`", chain.subject);
                self.verifier.check_changes_last().await.map_err(|error| unsaved_removal_error(error, &next))
            }
            .boxed()
        })
    }

    /// Verifies the room whose membership is about to be changed (`chain`), with the same checks as for reading. If the
    /// room is encrypted or signed, `rooms` then holds its verified roster.
    async fn verify_room_of_chain(&self, rooms: &mut VerifiedRooms, chain: &RosterChain) -> Result<(), Error> {
        let room = Room {
            room_id: chain.room.to_bytes(),
            policy: Some(chain.policy),
            roster_hash: chain.head.clone(),
            ..Room::default()
        };
        self.verifier.verify_changed_room(rooms, &chain.subject, &room).await.map(drop)
    }

    /// Fetches the membership history of a room that has failed verification, for example because a restore has lost
    /// some of its events. Returns `None` unless this device remembers exactly this room under its subject.
    async fn fetch_outdated_roster(&self, chain: &RosterChain) -> Result<Option<Roster>, Error> {
        let place =
            if chain.policy.sign { signed_pin_record_name } else { room_pin_record_name }(chain.subject.as_str());
        let stored = self.verifier.read(|records| records.get::<String>(&place)).await?;
        let is_trusted =
            self.verifier.shared.trust.room(&chain.subject).is_some_and(|pinned| pinned.id() == chain.room);
        if stored != Some(chain.room.to_string()) && !is_trusted {
            return Ok(None);
        }
        let mut roster = Roster::new(chain.room, self.verifier.client.cluster_id());
        self.verifier.fetch_and_apply_events(chain.room, &mut roster, None).await?;
        self.verifier.check_creation(chain.room, &roster).await?;
        Ok(Some(roster))
    }

    async fn record_roster_change(
        &self,
        chain: &RosterChain,
        mut roster: Roster,
        entry: RosterEntry,
    ) -> Result<(), Error> {
        let mut rooms = VerifiedRooms::default();
        roster.extend(vec![entry])?;
        if roster.is_closed() {
            return self.verifier.unpin_room(&mut rooms, chain.subject.as_str(), chain.room).await;
        }
        self.verifier.check_roster(&mut rooms, chain.room, Some(roster)).await?;
        self.verifier.keep_changed_roster(rooms, chain.room);
        Ok(())
    }

    /// Records in the key store that a plaintext room has become encrypted, so that this device insists on encryption
    /// from now on.
    async fn record_encryption(&self, chain: &RosterChain) -> Result<(), Error> {
        self.verifier.put(&room_pin_record_name(chain.subject.as_str()), &chain.room.to_string()).await
    }

    /// Records that a member was removed from a room whose membership history on the nodes is outdated. This device
    /// then gives the member no keys, whatever the nodes show later.
    async fn record_removal(&self, chain: &RosterChain, mut roster: Roster, entry: RosterEntry) -> Result<(), Error> {
        roster.extend(vec![entry])?;
        self.verifier.change(|records| rosters::save_ended_memberships(records, chain.room, &mut roster)).await?;
        self.verifier.shared.observer.roster_changed(chain.room, None);
        self.verifier.shared.roster_save_count.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

fn box_pin_recorder<'a, F>(record: impl FnOnce(RosterEntry) -> F + Send + 'a) -> PinRecorder<'a>
where
    F: Future<Output = Result<(), Error>> + Send + 'a,
{
    Box::new(|entry| record(entry).map(|recorded| recorded.map_err(change_not_recorded_error)).boxed())
}

fn change_not_recorded_error(error: Error) -> Error {
    let message = format!("the nodes have stored the change, but this device could not pin it: {}", error.message);
    Error { message, ..error }.after_partial_effect()
}

/// Returns the error for a loss of access that the nodes enforce, but that the key store lacks. `next` is the step that
/// saves it.
pub(super) fn unsaved_removal_error(error: Error, next: &str) -> Error {
    let message = format!(
        "the nodes have stored the change, but this device could not save it, and would give keys to that reader again \
         after a restore. Repair the key store, and then {next}: {}",
        error.message
    );
    Error { message, ..error }.after_partial_effect()
}
