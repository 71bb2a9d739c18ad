//! Publishing: messages are sealed with the room's outbound session, which all programs of a device share.
//!
//! Another program may advance or replace that session between any two transactions. So each transaction loads it
//! anew, and uses it only if every device that may have its key is among the readers that this program has verified.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use unibus_proto::code::Outcome;
use unibus_proto::id::RoomId;

use super::recipients::Recipient;
use super::{Sealer, State, backup, history};
use crate::e2e::attached::Body;
use crate::e2e::inbound::InboundSession;
use crate::e2e::outbound::{Given, OutboundSession};
use crate::e2e::roster::Roster;
use crate::e2e::store::Records;
use crate::platform::Platform;
use crate::{Ack, Error, ErrorCode, Message, Publisher, Receipt};

/// Messages sealed for one write of the device's store.
const SEALED_TOGETHER: usize = 128;
/// A publisher looks for new members and devices at most this often.
const FRESH: Duration = Duration::from_secs(1);
/// Attempts to seal a message; members may change again during each.
const SEALS_MAX: u32 = 16;
/// Checks of the readers that an attempt repeats because another program began a session meanwhile. A busy program
/// begins several a second, so without a limit it could starve this one.
const RECHECKS_MAX: u32 = 3;

/// This program's last look at the readers of a room.
pub(super) struct Checked {
    at: Duration,
    /// The devices that may read.
    live: BTreeSet<String>,
    /// Id of the session whose key they were sent.
    session: Vec<u8>,
}

/// One attempt to publish messages, in order.
struct Attempt<'a> {
    room: RoomId,
    publisher: &'a Publisher,
    /// Start of the publish. Freshness counts from here: at a distance, a check takes longer than it stays fresh.
    handed_in: Duration,
    unsealed: &'a [&'a Message],
    /// Sealed messages that wait for space in the publisher's window.
    sealed: VecDeque<Message>,
    receipts: Vec<Receipt>,
    rechecks: u32,
}

/// The readers of a room, as this program has just verified them.
struct Readers {
    recipients: Vec<Recipient>,
    /// When the check began, and the id of the room's session in the store at that time.
    at: Duration,
    session: Option<Vec<u8>>,
}

impl Attempt<'_> {
    /// Sends the sealed messages as far as that needs no waiting.
    fn try_send(&mut self) -> Result<(), Error> {
        while let Some(message) = self.sealed.front() {
            let Some(receipt) = self.publisher.try_enqueue(message)? else { break };
            self.receipts.push(receipt);
            self.sealed.pop_front();
        }
        Ok(())
    }

    async fn send(&mut self) -> Result<(), Error> {
        while let Some(message) = self.sealed.pop_front() {
            self.receipts.push(self.publisher.enqueue(message).await?);
        }
        Ok(())
    }
}

impl<P: Platform> Sealer<P> {
    /// Publishes messages to an encrypted room, in order; returns once all are stored. If members leave meanwhile,
    /// messages that were not stored yet are sealed again for the remaining ones.
    pub async fn publish(&self, publisher: &Publisher, room: RoomId, messages: &[Message]) -> Result<Vec<Ack>, Error> {
        let handed_in = self.client.core.platform.now();
        let mut state = self.state.lock().await;
        let mut acks = vec![None; messages.len()];
        self.attend(&mut state).await;
        self.compare(&mut state, room).await?;

        for _ in 0..SEALS_MAX {
            let left: Vec<usize> = (0..messages.len()).filter(|at| acks[*at].is_none()).collect();
            let unsealed: Vec<&Message> = left.iter().map(|at| &messages[*at]).collect();
            let mut attempt = Attempt {
                room,
                publisher,
                handed_in,
                unsealed: &unsealed,
                sealed: VecDeque::new(),
                receipts: Vec::new(),
                rechecks: 0,
            };
            if let Err(error) = self.seal_and_send(&mut state, &mut attempt).await {
                let has_sent = !attempt.receipts.is_empty() || left.len() < messages.len();
                return Err(if has_sent { after_sending(error) } else { error });
            }

            for (at, receipt) in left.into_iter().zip(attempt.receipts) {
                match receipt.await {
                    Ok(ack) => acks[at] = Some(ack),
                    Err(error) if error.code == ErrorCode::EpochStale => {}
                    Err(error) => return Err(error),
                }
            }
            if let Some(acks) = acks.iter().copied().collect::<Option<Vec<Ack>>>() {
                // Later readers do not see a message whose time to live is over, so no other message may refer to it.
                if let (Some((session, index)), Some(ack)) = (state.sealed.remove(&room), acks.last())
                    && publisher.ttl().is_none()
                {
                    state.stored.insert(room, (session, index, ack.sequence.0));
                }
                if std::mem::take(&mut state.has_new_keys) {
                    self.back_up().await.map_err(after_sending)?;
                }
                return Ok(acks);
            }
            state.checked.remove(&room);
        }
        Err(Error::new(
            ErrorCode::EpochStale,
            format!(
                "room {room}: the message was not sent, because the room's members changed during each of \
                 {SEALS_MAX} attempts to encrypt and send it; try again"
            ),
        ))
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
                let epoch = state.rosters.get(&room).map(Roster::epoch);
                let session = self.read(|records| session_id(records, room)).await?;
                let recipients = self.recipients(state, room).await?;
                if !attempt.receipts.is_empty() && state.rosters.get(&room).map(Roster::epoch) != epoch {
                    // Messages before these were sealed for former members. If they are refused, these must not
                    // overtake them.
                    break;
                }
                self.seal_for(state, attempt, Readers { recipients, at, session }).await?;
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
            let sealing = self.usable_session(records, &state.rosters[&room], room, &checked.live)?;
            let Some(mut sealing) = sealing.filter(|sealing| sealing.id() == checked.session) else {
                state.checked.remove(&room);
                break;
            };
            self.seal_chunk(state, records, &mut sealing, attempt);
            records.commit()?;
            attempt.try_send()?;
        }
        Ok(())
    }

    /// Seals the next messages for the readers, and sends the key to those that lack it. Letters and messages are
    /// sealed in one transaction, so the session need not last while letters travel. Seals nothing if the readers
    /// must be checked again.
    async fn seal_for(&self, state: &mut State, attempt: &mut Attempt<'_>, readers: Readers) -> Result<(), Error> {
        let Readers { recipients, at, session: session_before } = readers;
        let room = attempt.room;
        let own = self.client.identity().device_id().to_string();
        let live: BTreeSet<String> = recipients.iter().map(|recipient| recipient.device.to_string()).collect();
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
                None => self.begin(state, records, room)?,
            };
            let letters = self.seal_letters(records, &mut sealing, &recipients, &one_time_keys)?;
            self.seal_chunk(state, records, &mut sealing, attempt);
            Ok(Some((sealing.id(), letters)))
        };
        let Some((session, letters)) = self.change(seal).await? else { return Ok(()) };

        self.send_letters(room, &session, letters).await?;
        state.checked.insert(room, Checked { at, live, session });
        Ok(())
    }

    /// The room's session, unless it is too old or a device that is not `live` may have its key.
    fn usable_session(
        &self,
        records: &Records<'_, P>,
        roster: &Roster,
        room: RoomId,
        live: &BTreeSet<String>,
    ) -> Result<Option<OutboundSession>, Error> {
        let now_ms = self.client.core.platform.wall_ms();
        let sealing = OutboundSession::load(records, room)?;
        Ok(sealing.filter(|sealing| sealing.is_young(now_ms) && sealing.holds(roster.epoch(), live)))
    }

    /// Seals the next messages of an attempt. They may be sent once the records are committed.
    fn seal_chunk(
        &self,
        state: &mut State,
        records: &mut Records<'_, P>,
        sealing: &mut OutboundSession,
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
        attempt.sealed.extend(chunk.iter().map(|message| {
            let body = Body::of(platform, message.body.clone());
            let body = sealing.seal(&author, room, &message.headers, body, now_ms);
            Message { headers: message.headers.clone(), body }
        }));

        state.sealed.insert(room, sealing.last());
        records.put(&OutboundSession::place(room), sealing);
    }

    /// Begins a new session, and saves its key so that this device reads its own messages as others do.
    fn begin(&self, state: &mut State, records: &mut Records<'_, P>, room: RoomId) -> Result<OutboundSession, Error> {
        let identity = self.client.identity();
        let cluster = self.client.cluster_id();
        let now_ms = self.client.core.platform.wall_ms();
        let sealing = OutboundSession::new(identity, cluster, room, &state.rosters[&room], now_ms);

        let letter = self.letter(None);
        let device_key = identity.device_key.verifying_key();
        let own = InboundSession::of(&letter, &sealing.key(), cluster, device_key.as_bytes());
        let (id, opening) = own.ok_or_else(|| Error::new(ErrorCode::Internal, "a new session is not its own"))?;
        let place = InboundSession::place(&id);
        records.put(&place, &opening);
        records.put(&Given::place(&id), &sealing.given);
        history::keep_proof(records, &id, &letter, &sealing.key());
        backup::note(records, &place)?;
        state.has_new_keys = true;
        Ok(sealing)
    }
}

fn session_id<P: Platform>(records: &Records<'_, P>, room: RoomId) -> Result<Option<Vec<u8>>, Error> {
    Ok(records.get::<OutboundSession>(&OutboundSession::place(room))?.map(|sealing| sealing.id()))
}

/// Corrects the error of a step that changed nothing itself, but came after messages were sent.
fn after_sending(error: Error) -> Error {
    Error { outcome: Outcome::Unknown, ..error }
}
