//! Publishing in a forward-secret room: messages are sealed with the room's outbound session, which all programs of a
//! device share, and its key travels in letters.
//!
//! Another program may advance or replace that session between any two transactions. So each transaction loads it
//! anew, and uses it only if every device that may have its key is among the readers that this program has verified.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use futures::future::BoxFuture;
use unibus_proto::code::Outcome;
use unibus_proto::id::RoomId;
use unibus_trust::Roster;

use super::{Letters, history};
use crate::e2e::backup::room_keys;
use crate::e2e::messages::inbound::InboundSession;
use crate::e2e::messages::naming_key::NamingKey;
use crate::e2e::messages::outbound::{
    KeyRecipients, OutboundSession, SEAL_ATTEMPTS_MAX, STATED_PLACE_AGE_MAX, members_changed_error,
};
use crate::e2e::messages::seen::SessionPlace;
use crate::key_store::Records;
use crate::message::outgoing::Outgoing;
use crate::trust::recipients::Recipient;
use crate::trust::rooms::VerifiedRooms;
use crate::{Ack, Error, ErrorCode, Receipt};

/// The maximum number of messages that are encrypted per commit of the key store.
const MESSAGES_PER_COMMIT_MAX: usize = 128;
/// The time for which a check of a room's members and devices stays valid. A publisher checks at most this often.
const READERS_CHECK_LIFETIME: Duration = Duration::from_secs(1);
/// The maximum number of times that one publish attempt verifies the room's readers again, because another program of
/// this device has replaced the encryption session meanwhile. A busy program does so several times a second, so without
/// a limit it could starve this one.
const READER_RECHECKS_MAX: u32 = 3;

/// The stage of a publisher that follows encryption. It sends the encrypted messages, and limits how many are in
/// flight.
pub(crate) trait SendWindow: Sync {
    /// Sends a message, and waits only while the window is full.
    fn enqueue(&self, message: Outgoing) -> BoxFuture<'_, Result<Receipt, Error>>;
    /// Like [`enqueue`](Self::enqueue), but returns `None` instead of waiting.
    fn try_enqueue(&self, message: &Outgoing) -> Result<Option<Receipt>, Error>;
    /// Records that no later message states the sequence of one that is stored so far. No message may be in flight.
    fn note_places_forgotten(&self);
}

/// The cached result of this program's last verification of a room's readers. It is used when session keys are sent to
/// each reading device directly (in letters).
pub(super) struct ReadersCheck {
    checked_at: Duration,
    /// The roster's [`check_number`](VerifiedRooms::check_number). The result is void once that changes.
    roster_check: Option<u64>,
    roster_height: u64,
    /// The ids of the devices that may read the room.
    reader_devices: BTreeSet<String>,
    /// The id of the outbound session whose key was sent to the readers.
    session: Vec<u8>,
}

impl ReadersCheck {
    /// Returns whether a publish that began at the monotonic time `started_at` may rely on this check.
    fn is_valid(&self, rooms: &VerifiedRooms, room: RoomId, started_at: Duration) -> bool {
        self.roster_check == rooms.check_number(room) && started_at < self.checked_at + READERS_CHECK_LIFETIME
    }
}

/// The state of one attempt to encrypt and publish a list of messages in order, with their key sent in letters.
struct PublishAttempt<'a> {
    room: RoomId,
    names: Option<&'a NamingKey>,
    window: &'a dyn SendWindow,
    /// The monotonic time at which the publish began. The age of the cached list of readers is measured at this time
    /// instead of now, because with a distant cluster the list would expire before its verification has finished.
    publish_started_at: Duration,
    /// The number of the newest event in the room's membership history, if this attempt uses a list of readers that was
    /// verified before the publish began. The nodes refuse the messages if a member has joined since that event. The
    /// next attempt then verifies the readers anew, so a series of joins cannot starve a publisher.
    roster_height: Option<u64>,
    unsealed: &'a [&'a Outgoing],
    /// Sealed messages that wait for space in the publisher's window.
    sealed: VecDeque<Outgoing>,
    receipts: Vec<Receipt>,
    reader_recheck_count: u32,
}

/// The readers of a room that this program has just verified, for one publish attempt that sends the session key to
/// each device directly.
struct VerifiedReaders {
    /// The devices that get the session's key in an Olm message of their own (a letter).
    recipients: Vec<Recipient>,
    /// The monotonic time at which the verification of the readers began. The field `session` holds the id that the
    /// room's outbound session had in the key store at that time.
    checked_at: Duration,
    session: Option<Vec<u8>>,
}

impl PublishAttempt<'_> {
    /// Sends encrypted messages until the publisher's window is full, without waiting.
    fn try_send(&mut self) -> Result<(), Error> {
        while let Some(message) = self.sealed.front() {
            let Some(receipt) = self.window.try_enqueue(message)? else { break };
            self.receipts.push(receipt);
            self.sealed.pop_front();
        }
        Ok(())
    }

    async fn send(&mut self) -> Result<(), Error> {
        while let Some(message) = self.sealed.pop_front() {
            self.receipts.push(self.window.enqueue(message).await?);
        }
        Ok(())
    }
}

impl Letters {
    /// Encrypts and publishes messages in order, and sends their session key to the reading devices in device-to-device
    /// messages (letters). Sets `acks[i]` once `messages[i]` is stored. If members leave meanwhile, the messages that
    /// were not stored yet are encrypted again for the remaining members. If the room switches to keyrings, or
    /// if `names` may be outdated, the call succeeds and leaves them without an acknowledgement.
    ///
    /// `publish_started_at` is the monotonic time at which the caller began, before it waited for any lock.
    pub(crate) async fn publish(
        &mut self,
        rooms: &mut VerifiedRooms,
        window: &dyn SendWindow,
        (room, names): (RoomId, Option<&NamingKey>),
        messages: &[&Outgoing],
        acks: &mut [Option<Ack>],
        publish_started_at: Duration,
    ) -> Result<(), Error> {
        self.ensure_keys_published().await?;
        self.serve_key_requests(rooms).await;
        self.check_session_rollback(room).await?;

        for _ in 0..SEAL_ATTEMPTS_MAX {
            let left: Vec<usize> = (0..messages.len()).filter(|at| acks[*at].is_none()).collect();
            let unsealed: Vec<&Outgoing> = left.iter().map(|at| messages[*at]).collect();
            let earlier_check =
                self.reader_checks.get(&room).filter(|checked| checked.is_valid(rooms, room, publish_started_at));
            let mut attempt = PublishAttempt {
                room,
                names,
                window,
                publish_started_at,
                roster_height: earlier_check.map(|checked| checked.roster_height),
                unsealed: &unsealed,
                sealed: VecDeque::new(),
                receipts: Vec::new(),
                reader_recheck_count: 0,
            };
            let mut result = self.seal_and_send(rooms, &mut attempt).await;
            for (at, receipt) in left.into_iter().zip(attempt.receipts) {
                match receipt.await {
                    Ok(ack) => acks[at] = Some(ack),
                    Err(error) if error.code == ErrorCode::EpochStale => {}
                    Err(error) if result.is_ok() || error.outcome == Outcome::Unknown => result = Err(error),
                    Err(_) => {}
                }
            }
            let is_all_stored = acks.iter().all(Option::is_some);
            if !is_all_stored {
                // The cause may be a rollback of all disks, which has lost that message.
                self.last_stored.remove(&room);
                window.note_places_forgotten();
            }
            result?;

            if is_all_stored {
                if let (Some((session, index)), Some(Some(ack))) = (self.last_sealed.remove(&room), acks.last())
                    && messages.last().is_some_and(|last| last.is_findable_at(ack))
                {
                    self.last_stored.insert(room, (session, index, ack.sequence.0, publish_started_at));
                }
                if std::mem::take(&mut self.has_new_keys) {
                    self.backup.back_up_sessions().await?;
                }
                return Ok(());
            }
            self.reader_checks.remove(&room);
            if names.is_some() || rooms.roster(room).is_some_and(Roster::uses_keyrings) {
                return Ok(());
            }
        }
        Err(members_changed_error(room))
    }

    /// Encrypts and sends the messages of a publish attempt, until none is left or the room needs a new generation of
    /// keys (epoch).
    async fn seal_and_send(
        &mut self,
        rooms: &mut VerifiedRooms,
        attempt: &mut PublishAttempt<'_>,
    ) -> Result<(), Error> {
        let room = attempt.room;
        let verifier = self.verifier.clone();
        while !attempt.unsealed.is_empty() {
            let is_fresh = self
                .reader_checks
                .get(&room)
                .is_some_and(|checked| checked.is_valid(rooms, room, attempt.publish_started_at));
            if is_fresh {
                verifier.change(|records| self.seal_with_checked_session(rooms, records, attempt)).await?;
            } else {
                let checked_at = self.client.core.platform.now();
                let before = rooms.roster(room).map(key_generation);
                let session = self.verifier.read(|records| load_outbound_session_id(records, room)).await?;
                let recipients = self.verifier.fetch_recipients(rooms, room).await?;
                if rooms[room].uses_keyrings() {
                    break;
                }
                self.verifier.store().await?.check_lasting()?;
                if !attempt.receipts.is_empty() && rooms.roster(room).map(key_generation) != before {
                    // Messages before these were sealed for former members. If they are refused, these must not
                    // overtake them.
                    break;
                }
                self.seal_for_readers(rooms, attempt, VerifiedReaders { recipients, checked_at, session }).await?;
            }
            attempt.send().await?;
        }
        Ok(())
    }

    /// Encrypts and sends messages until the limit of messages in flight is reached, reusing the session for which the
    /// readers were last verified. If the key store no longer holds that session in a usable state, discards the cached
    /// verification instead.
    fn seal_with_checked_session(
        &mut self,
        rooms: &VerifiedRooms,
        records: &mut Records<'_>,
        attempt: &mut PublishAttempt<'_>,
    ) -> Result<(), Error> {
        let room = attempt.room;
        // The next chunk is sealed while this one is on its way.
        while attempt.sealed.is_empty() && !attempt.unsealed.is_empty() {
            let checked = &self.reader_checks[&room];
            let sealing = self.load_usable_session(records, &rooms[room], room, &checked.reader_devices)?;
            let Some(mut sealing) = sealing.filter(|sealing| sealing.id() == checked.session) else {
                self.reader_checks.remove(&room);
                break;
            };
            self.seal_next_batch(records, &mut sealing, attempt);
            records.commit()?;
            attempt.try_send()?;
        }
        Ok(())
    }

    /// Encrypts the next messages, and sends the session key to those of `readers` that lack it. The key and the
    /// messages are encrypted in one transaction of the key store, so it does no harm if another program replaces the
    /// session while the key is being sent. Encrypts nothing if the readers must be verified again.
    async fn seal_for_readers(
        &mut self,
        rooms: &VerifiedRooms,
        attempt: &mut PublishAttempt<'_>,
        readers: VerifiedReaders,
    ) -> Result<(), Error> {
        let VerifiedReaders { recipients, checked_at, session: session_before } = readers;
        let room = attempt.room;
        let own = self.client.identity().device_id().to_string();
        let reader_devices: BTreeSet<String> = recipients.iter().map(|it| it.device.to_string()).collect();
        let one_time_keys = self.claim_keys_for_new_sessions(&recipients).await?;

        let verifier = self.verifier.clone();
        let seal = |records: &mut Records<'_>| {
            let usable = self.load_usable_session(records, &rooms[room], room, &reader_devices)?;
            // A program that began a session meanwhile may know of a later removal.
            let has_all_readers = usable.as_ref().is_some_and(|sealing| {
                reader_devices.iter().all(|device| *device == own || sealing.given.first_index(device).is_some())
            });
            if !has_all_readers
                && attempt.reader_recheck_count < READER_RECHECKS_MAX
                && load_outbound_session_id(records, room)? != session_before
            {
                attempt.reader_recheck_count += 1;
                return Ok(None);
            }

            let mut sealing = match usable {
                Some(sealing) => sealing,
                None => self.begin_stored_session(rooms, records, room)?,
            };
            let letters = self.seal_letters(records, &mut sealing, &recipients, &one_time_keys)?;
            self.seal_next_batch(records, &mut sealing, attempt);
            Ok(Some((sealing.id(), letters)))
        };
        let Some((session, letters)) = verifier.change(seal).await? else { return Ok(()) };

        self.send_letters(room, &session, letters).await?;
        let roster_height = rooms[room].height();
        let roster_check = rooms.check_number(room);
        self.reader_checks
            .insert(room, ReadersCheck { checked_at, roster_check, roster_height, reader_devices, session });
        Ok(())
    }

    /// Loads the session with which this device encrypts a room's messages. Returns `None` if the session is too old or
    /// used up, predates a restore or a change of the room's keys, or if a device outside `reader_devices` may have its
    /// key.
    fn load_usable_session(
        &self,
        records: &Records<'_>,
        roster: &Roster,
        room: RoomId,
        reader_devices: &BTreeSet<String>,
    ) -> Result<Option<OutboundSession>, Error> {
        let now_ms = self.client.core.platform.wall_ms();
        let sealing = OutboundSession::load(records, room)?;
        Ok(sealing
            .filter(|sealing| sealing.history == roster.history())
            .filter(|sealing| sealing.is_within_limits(now_ms) && sealing.is_valid_for(roster.epoch(), reader_devices)))
    }

    /// Encrypts the next batch of an attempt's messages. They may be sent only after `records` is committed.
    fn seal_next_batch(
        &mut self,
        records: &mut Records<'_>,
        sealing: &mut OutboundSession,
        attempt: &mut PublishAttempt<'_>,
    ) {
        let room = attempt.room;
        let platform = &self.client.core.platform;
        let author = self.client.identity().device_name();
        let now_ms = platform.wall_ms();
        let stored = self.last_stored.get(&room).filter(|(session, ..)| *session == sealing.last_sealed().0);
        let recent = stored.filter(|(.., begun_at)| platform.now() < *begun_at + STATED_PLACE_AGE_MAX);
        sealing.stored = recent.map(|(_, index, sequence, _)| (SessionPlace { index: *index, position: 0 }, *sequence));

        let (chunk, rest) = attempt.unsealed.split_at(attempt.unsealed.len().min(MESSAGES_PER_COMMIT_MAX));
        attempt.unsealed = rest;
        attempt.sealed.extend(chunk.chunks(1).map(|alone| {
            let mut run = sealing.seal(platform, (&author, room), attempt.names, alone, now_ms);
            run.head.history = Some(sealing.history);
            run.head.roster_height = attempt.roster_height;
            let mut outgoing = run.into_outgoing(attempt.names, alone, false).swap_remove(0);
            // The room may have become forward secret since the message was queued.
            if let Some(id) = outgoing.id.as_mut() {
                id.0.digest = None;
            }
            outgoing
        }));

        self.last_sealed.insert(room, sealing.last_sealed());
        records.put(&OutboundSession::record_name(room), sealing);
    }

    /// Begins a new outbound session, and saves its key, so that this device can read its own messages.
    fn begin_stored_session(
        &mut self,
        rooms: &VerifiedRooms,
        records: &mut Records<'_>,
        room: RoomId,
    ) -> Result<OutboundSession, Error> {
        let identity = self.client.identity();
        let cluster = self.client.cluster_id();
        let now_ms = self.client.core.platform.wall_ms();
        let sealing = OutboundSession::new(identity, cluster, room, &rooms[room], now_ms);
        records.put(&KeyRecipients::record_name(&sealing.id()), &sealing.given);

        let letter = self.empty_letter(None);
        let device_key = identity.device_key.verifying_key();
        let own = InboundSession::from_letter(&letter, &sealing.key(), cluster, device_key.as_bytes());
        let (id, opening) = own.ok_or_else(|| Error::new(ErrorCode::Internal, "a new session is not its own"))?;
        let place = InboundSession::record_name(&id);
        records.put(&place, &opening);
        history::save_ownership_proof(records, &id, &letter, &sealing.key());
        room_keys::queue_for_backup(records, &place)?;
        self.has_new_keys = true;
        Ok(sealing)
    }
}

fn load_outbound_session_id(records: &Records<'_>, room: RoomId) -> Result<Option<Vec<u8>>, Error> {
    Ok(records.get::<OutboundSession>(&OutboundSession::record_name(room))?.map(|sealing| sealing.id()))
}

/// Returns the cluster's history number, which each restore changes, and the room's key epoch. The nodes refuse an
/// encrypted message once one of them has changed.
fn key_generation(roster: &Roster) -> (u64, u64) {
    (roster.history(), roster.epoch())
}
