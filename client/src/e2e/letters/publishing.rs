//! Publishing with letters: messages are sealed with the room's outbound session, which all programs of a device share.
//! A room with keyrings needs this while some of its readers run older clients; each message then carries a ticket for
//! the others.
//!
//! Another program may advance or replace that session between any two transactions. So each transaction loads it
//! anew, and uses it only if every device that may have its key is among the readers that this program has verified.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message as _;
use unibus_proto::code::Outcome;
use unibus_proto::id::RoomId;
use unibus_proto::v1::SealedBody;

use super::history;
use super::recipients::Recipient;
use super::sessions;
use crate::e2e::RoomSealer;
use crate::e2e::backup::room_keys;
use crate::e2e::keyrings::writer::Writer;
use crate::e2e::messages::attached::Body;
use crate::e2e::messages::inbound::InboundSession;
use crate::e2e::messages::outbound::{Given, OutboundSession};
use crate::e2e::sealer::{Sealer, State};
use crate::e2e::store::Records;
use crate::e2e::trust::roster::Roster;
use crate::message::outgoing::Outgoing;
use crate::transport::platform::{Platform, random};
use crate::{Ack, Error, ErrorCode, Message, Receipt};

/// Messages sealed for one write of the device's store.
const SEALED_TOGETHER: usize = 128;
/// A publisher looks for new members and devices at most this often.
const FRESH: Duration = Duration::from_secs(1);
/// Attempts to seal a message; members may change again during each.
pub(crate) const SEALS_MAX: u32 = 16;
/// Checks of the readers that an attempt repeats because another program began a session meanwhile. A busy program
/// begins several a second, so without a limit it could starve this one.
const RECHECKS_MAX: u32 = 3;

/// The next stage of a publisher, which takes sealed messages and limits how many are in flight.
pub(crate) trait SendWindow: Sync {
    /// Sends a message, and waits only while the window is full.
    fn enqueue(&self, message: Outgoing) -> BoxFuture<'_, Result<Receipt, Error>>;
    /// Like [`enqueue`](Self::enqueue), but returns `None` instead of waiting.
    fn try_enqueue(&self, message: &Outgoing) -> Result<Option<Receipt>, Error>;
    /// Returns whether the messages have a time to live.
    fn has_ttl(&self) -> bool;
}

/// This program's last look at the readers of a room.
pub(in crate::e2e) struct Checked {
    at: Duration,
    roster_height: u64,
    /// The devices that may read.
    live: BTreeSet<String>,
    /// Id of the session whose key they were sent.
    session: Vec<u8>,
    /// The keyring for these devices, if the room has keyrings.
    writer: Option<Arc<Writer>>,
}

/// One attempt to publish messages, in order.
struct Attempt<'a> {
    room: RoomId,
    window: &'a dyn SendWindow,
    /// The key store is the one that receives the device's letters, and not that of a further replica.
    is_main: bool,
    /// Start of the publish. Freshness counts from here: at a distance, a check takes longer than it stays fresh.
    handed_in: Duration,
    /// The height of the roster, if the attempt relies on a check from before the publish. The nodes refuse its messages
    /// if a member has joined since. The next attempt checks anew, so a series of joins cannot starve a publisher.
    roster_height: Option<u64>,
    unsealed: &'a [&'a Outgoing],
    /// Sealed messages that wait for space in the publisher's window.
    sealed: VecDeque<Outgoing>,
    receipts: Vec<Receipt>,
    rechecks: u32,
}

/// The readers of a room, as this program has just verified them.
struct Readers {
    /// The devices that are sent letters.
    recipients: Vec<Recipient>,
    writer: Option<Arc<Writer>>,
    /// When the check began, and the id of the room's session in the store at that time.
    at: Duration,
    session: Option<Vec<u8>>,
}

impl Attempt<'_> {
    /// Sends the sealed messages as far as that needs no waiting.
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

impl<P: Platform> RoomSealer<P> {
    /// Publishes messages in order, and fills in the answer of each that is stored. If members leave meanwhile, messages
    /// that were not stored yet are sealed again for the remaining ones.
    pub async fn publish_with_letters(
        &self,
        window: &dyn SendWindow,
        messages: &[&Outgoing],
        acks: &mut [Option<Ack>],
    ) -> Result<(), Error> {
        self.sealer.publish_with_letters(window, self.room, messages, acks).await
    }
}

impl<P: Platform> Sealer<P> {
    async fn publish_with_letters(
        &self,
        window: &dyn SendWindow,
        room: RoomId,
        messages: &[&Outgoing],
        acks: &mut [Option<Ack>],
    ) -> Result<(), Error> {
        let handed_in = self.client.core.platform.now();
        let mut state = self.state.lock().await;
        let is_main = self.prepare_letters(&mut state, room).await?;

        for _ in 0..SEALS_MAX {
            let left: Vec<usize> = (0..messages.len()).filter(|at| acks[*at].is_none()).collect();
            let unsealed: Vec<&Outgoing> = left.iter().map(|at| messages[*at]).collect();
            let earlier_check = state.checked.get(&room).filter(|checked| handed_in < checked.at + FRESH);
            let mut attempt = Attempt {
                room,
                window,
                is_main,
                handed_in,
                roster_height: earlier_check.map(|checked| checked.roster_height),
                unsealed: &unsealed,
                sealed: VecDeque::new(),
                receipts: Vec::new(),
                rechecks: 0,
            };
            let mut result = self.seal_and_send(&mut state, &mut attempt).await;
            for (at, receipt) in left.into_iter().zip(attempt.receipts) {
                match receipt.await {
                    Ok(ack) => acks[at] = Some(ack),
                    Err(error) if error.code == ErrorCode::EpochStale => {}
                    Err(error) if result.is_ok() || error.outcome == Outcome::Unknown => result = Err(error),
                    Err(_) => {}
                }
            }
            result?;

            if acks.iter().all(Option::is_some) {
                // Later readers do not see a message whose time to live is over, so no other message may refer to it.
                if let (Some((session, index)), Some(Some(ack))) = (state.sealed.remove(&room), acks.last())
                    && !window.has_ttl()
                    && !messages.last().is_some_and(|last| last.is_repeated(ack))
                {
                    state.stored.insert(room, (session, index, ack.sequence.0));
                }
                if std::mem::take(&mut state.has_new_keys) {
                    self.back_up().await?;
                }
                return Ok(());
            }
            state.checked.remove(&room);
        }
        Err(changed_too_often(room))
    }

    /// Returns whether the verified roster of a room lets writers use keyrings, so that it is not forward secret.
    pub(in crate::e2e) async fn has_keyrings(&self, room: RoomId) -> bool {
        self.state.lock().await.rosters.get(&room).is_some_and(Roster::uses_keyrings)
    }

    /// Makes sure that the stored ratchets may be used, and returns whether this store is the one that receives the
    /// device's letters. In a room with keyrings it need not be: any number of replicas can send letters.
    async fn prepare_letters(&self, state: &mut State, room: RoomId) -> Result<bool, Error> {
        let has_keyrings = state.rosters.get(&room).is_some_and(Roster::uses_keyrings);
        if has_keyrings {
            self.offer_gently(state).await?;
            if !state.is_ready {
                return Ok(false);
            }
        }
        self.get_ready(state).await?;
        self.attend(state).await;
        self.compare(state, room).await?;
        Ok(true)
    }

    /// The devices that are sent letters, and the keyring for all readers if the room has keyrings.
    async fn letter_recipients(
        &self,
        state: &mut State,
        attempt: &Attempt<'_>,
    ) -> Result<(Vec<Recipient>, Option<Arc<Writer>>), Error> {
        loop {
            if let Some(writer) = self.renew_writer(state, attempt.room).await? {
                return Ok((writer.letter_readers.clone(), Some(writer)));
            }
            let recipients = self.recipients(state, attempt.room).await?;
            if !state.rosters[&attempt.room].uses_keyrings() {
                self.store().await?.check_lasting()?;
                return Ok((recipients, None));
            }
        }
    }

    /// Seals and sends the messages of an attempt, until none is left or the room's epoch changes.
    async fn seal_and_send(&self, state: &mut State, attempt: &mut Attempt<'_>) -> Result<(), Error> {
        let room = attempt.room;
        while !attempt.unsealed.is_empty() {
            let is_fresh = state.checked.get(&room).is_some_and(|checked| attempt.handed_in < checked.at + FRESH);
            if is_fresh {
                self.change(|records| self.seal_as_checked(state, records, attempt)).await?;
            } else {
                let at = self.client.core.platform.now();
                let before = state.rosters.get(&room).map(generation);
                let session = self.read(|records| session_id(records, room)).await?;
                let (recipients, writer) = self.letter_recipients(state, attempt).await?;
                if !attempt.receipts.is_empty() && state.rosters.get(&room).map(generation) != before {
                    // Messages before these were sealed for former members. If they are refused, these must not
                    // overtake them.
                    break;
                }
                self.seal_for(state, attempt, Readers { recipients, writer, at, session }).await?;
            }
            attempt.send().await?;
        }
        Ok(())
    }

    /// Seals and sends with the session that was checked last, until the publisher's window is full. Discards the
    /// check once the session no longer matches it.
    fn seal_as_checked(
        &self,
        state: &mut State,
        records: &mut Records<'_, P>,
        attempt: &mut Attempt<'_>,
    ) -> Result<(), Error> {
        let room = attempt.room;
        // The next chunk is sealed while this one is on its way.
        while attempt.sealed.is_empty() && !attempt.unsealed.is_empty() {
            let checked = &state.checked[&room];
            let writer = checked.writer.clone();
            let sealing = self.usable_session(records, &state.rosters[&room], room, &checked.live)?;
            let Some(mut sealing) = sealing.filter(|sealing| sealing.id() == checked.session) else {
                state.checked.remove(&room);
                break;
            };
            self.seal_chunk(state, records, &mut sealing, writer.as_deref(), attempt);
            records.commit()?;
            attempt.try_send()?;
        }
        Ok(())
    }

    /// Seals the next messages for the readers, and sends the key to those that lack it. Letters and messages are
    /// sealed in one transaction, so the session need not last while letters travel. Seals nothing if the readers
    /// must be checked again.
    async fn seal_for(&self, state: &mut State, attempt: &mut Attempt<'_>, readers: Readers) -> Result<(), Error> {
        let Readers { recipients, writer, at, session: session_before } = readers;
        let room = attempt.room;
        let own = self.client.identity().device_id().to_string();
        let live: BTreeSet<String> = match &writer {
            Some(writer) => writer.readers.clone(),
            None => recipients.iter().map(|recipient| recipient.device.to_string()).collect(),
        };
        if !attempt.is_main {
            self.change(|records| self.forget_spent(state, records, room, &live)).await?;
        }
        let one_time_keys = self.claim_for_strangers(&recipients).await?;

        let seal = |records: &mut Records<'_, P>| {
            let usable = self.usable_session(records, &state.rosters[&room], room, &live)?;
            // A program that began a session meanwhile may know of a later removal. If it is of version 0.1.0, it
            // goes on with whichever session it finds in the store.
            let has_all_readers = usable.as_ref().is_some_and(|sealing| {
                live.iter().all(|device| *device == own || sealing.given.first_index(device).is_some())
            });
            if !has_all_readers && attempt.rechecks < RECHECKS_MAX && session_id(records, room)? != session_before {
                attempt.rechecks += 1;
                return Ok(None);
            }

            let mut sealing = match usable {
                Some(sealing) => sealing,
                None => self.begin(state, records, room, attempt.is_main)?,
            };
            if writer.is_some() {
                // Tickets give the key to every reader of the keyring.
                let from = sealing.next_index();
                let lacking: Vec<&String> =
                    live.iter().filter(|it| **it != own && sealing.given.first_index(it).is_none()).collect();
                if !lacking.is_empty() {
                    sealing.given.due.extend(lacking.into_iter().map(|device| (device.clone(), from)));
                    records.put(&Given::place(&sealing.id()), &sealing.given);
                }
            }
            let letters = self.seal_letters(records, &mut sealing, &recipients, &one_time_keys)?;
            self.seal_chunk(state, records, &mut sealing, writer.as_deref(), attempt);
            Ok(Some((sealing.id(), letters)))
        };
        let Some((session, letters)) = self.change(seal).await? else { return Ok(()) };

        self.send_letters(room, &session, letters).await?;
        let roster_height = state.rosters[&room].height();
        state.checked.insert(room, Checked { at, roster_height, live, session, writer });
        Ok(())
    }

    /// Forgets the room's session and all Olm sessions of a further replica, once a new session is needed. A reader keeps
    /// only a few Olm sessions with a device, and any number of its replicas may write, so each letter begins a new one.
    fn forget_spent(
        &self,
        state: &State,
        records: &mut Records<'_, P>,
        room: RoomId,
        live: &BTreeSet<String>,
    ) -> Result<(), Error> {
        let session = session_id(records, room)?;
        // A session from before this program may have advanced elsewhere.
        let is_own = session.is_some() && session.as_ref() == state.begun.get(&room);
        if is_own && self.usable_session(records, &state.rosters[&room], room, live)?.is_some() {
            return Ok(());
        }
        sessions::delete_all(records)?;
        records.remove(&OutboundSession::place(room));
        session.iter().filter(|_| is_own).for_each(|session| records.remove(&Given::place(session)));
        Ok(())
    }

    /// The room's session, unless it is too old, from before a restore, or a device that is not `live` may have its key.
    fn usable_session(
        &self,
        records: &Records<'_, P>,
        roster: &Roster,
        room: RoomId,
        live: &BTreeSet<String>,
    ) -> Result<Option<OutboundSession>, Error> {
        let now_ms = self.client.core.platform.wall_ms();
        let sealing = OutboundSession::load(records, room)?;
        let fits_keyring = |sealing: &OutboundSession| !roster.uses_keyrings() || sealing.began_under(&roster.head());
        Ok(sealing
            .filter(|sealing| sealing.history == roster.history())
            .filter(|sealing| sealing.is_young(now_ms) && sealing.holds(roster.epoch(), live) && fits_keyring(sealing)))
    }

    /// Seals the next messages of an attempt. They may be sent once the records are committed.
    fn seal_chunk(
        &self,
        state: &mut State,
        records: &mut Records<'_, P>,
        sealing: &mut OutboundSession,
        writer: Option<&Writer>,
        attempt: &mut Attempt<'_>,
    ) {
        let room = attempt.room;
        let platform = &self.client.core.platform;
        let author = self.client.identity().device_name();
        let now_ms = platform.wall_ms();
        let stored = state.stored.get(&room).filter(|(session, ..)| *session == sealing.last().0);
        sealing.stored = stored.map(|(_, index, place)| (*index, *place));

        let (chunk, rest) = attempt.unsealed.split_at(attempt.unsealed.len().min(SEALED_TOGETHER));
        attempt.unsealed = rest;
        let keyring = writer.map(|writer| &writer.keyring);
        let keyring_id = keyring.map(|keyring| Bytes::copy_from_slice(&keyring.id())).unwrap_or_default();
        let ticket = keyring.map(|it| it.ticket(&sealing.id(), &sealing.key(), random(platform))).unwrap_or_default();
        let in_memory = !attempt.is_main;
        let history = Some(sealing.history);
        let roster_height = attempt.roster_height;
        attempt.sealed.extend(chunk.iter().map(|plaintext| {
            let Message { headers, body } = plaintext.message.clone();
            let sealed = sealing.seal(&author, room, &headers, Body::of(platform, body), now_ms);
            let sealed = SealedBody {
                keyring_id: keyring_id.clone(),
                ticket: ticket.clone(),
                in_memory,
                history,
                roster_height,
                ..sealed
            };
            let mut outgoing = plaintext.with_body(sealed.encode_to_vec());
            // The room may have become forward secret since the message was queued.
            if let Some(id) = outgoing.id.as_mut().filter(|_| keyring.is_none()) {
                id.0.digest = None;
            }
            outgoing
        }));

        state.sealed.insert(room, sealing.last());
        records.put(&OutboundSession::place(room), sealing);
    }

    /// Begins a new session, and saves its key so that this device reads its own messages as others do.
    fn begin(
        &self,
        state: &mut State,
        records: &mut Records<'_, P>,
        room: RoomId,
        is_main: bool,
    ) -> Result<OutboundSession, Error> {
        let identity = self.client.identity();
        let cluster = self.client.cluster_id();
        let now_ms = self.client.core.platform.wall_ms();
        let sealing = OutboundSession::new(identity, cluster, room, &state.rosters[&room], now_ms);
        records.put(&Given::place(&sealing.id()), &sealing.given);
        if !is_main {
            state.begun.insert(room, sealing.id());
            return Ok(sealing);
        }

        let letter = self.letter(None);
        let device_key = identity.device_key.verifying_key();
        let own = InboundSession::of(&letter, &sealing.key(), cluster, device_key.as_bytes());
        let (id, opening) = own.ok_or_else(|| Error::new(ErrorCode::Internal, "a new session is not its own"))?;
        let place = InboundSession::place(&id);
        records.put(&place, &opening);
        history::keep_proof(records, &id, &letter, &sealing.key());
        room_keys::note(records, &place)?;
        state.has_new_keys = true;
        Ok(sealing)
    }
}

fn session_id<P: Platform>(records: &Records<'_, P>, room: RoomId) -> Result<Option<Vec<u8>>, Error> {
    Ok(records.get::<OutboundSession>(&OutboundSession::place(room))?.map(|sealing| sealing.id()))
}

/// The state of a room that nodes compare seals with.
fn generation(roster: &Roster) -> (u64, u64, Option<Bytes>) {
    (roster.history(), roster.epoch(), roster.uses_keyrings().then(|| roster.head()))
}

/// The error for a message that was sealed too often.
pub(crate) fn changed_too_often(room: RoomId) -> Error {
    let message = format!(
        "room {room}: the message was not sent, because the room's members changed during each of {SEALS_MAX} attempts to \
         encrypt and send it; try again"
    );
    Error::new(ErrorCode::EpochStale, message)
}
