//! Seals and opens the messages of encrypted rooms for a device, with the state of the nodes, the device's own store
//! and the signatures that were checked.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::MutexGuard;
use tokio::sync::Mutex;
use unibus_proto::code::Outcome;
use unibus_proto::id::{ClusterId, Handle, RoomId};
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::subject::{Subject, SubjectFilter};

use super::Refusal;
use super::attached::Body;
use super::inbound::InboundSession;
use super::outbound::{Given, OutboundSession};
use super::roster::Roster;
use super::store::{Records, Store};
use super::trust::Acquaintance;
use crate::platform::Platform;
use crate::{Ack, Client, Error, ErrorCode, Message, Publisher, RosterChange, Situation};

mod ahead;
mod backup;
mod history;
mod people;
mod questions;
mod reading;
mod recipients;
mod rosters;
mod upkeep;

use questions::Questions;
use reading::Absent;

pub use backup::{BackupStatus, Restored};
pub use history::GivenHistory;
pub use reading::Opened;
pub use rosters::RestoredRoster;

/// Messages sealed for one write of the device's store.
const SEALED_TOGETHER: usize = 128;
/// A publisher looks for new members and devices at most this often.
const FRESH: Duration = Duration::from_secs(1);
/// Attempts to seal a message; members may change again during each.
const SEALS_MAX: u32 = 16;

/// Seals and opens messages for one device. Several sealers of a device take turns, also across programs.
pub struct Sealer<P: Platform> {
    client: Client<P>,
    dir: PathBuf,
    store: OnceLock<Store>,
    /// Time, by a node's clock, at which all letters were known to be read.
    letters_read_ms: AtomicU64,
    /// Requests for keys that were not answered yet.
    questions: parking_lot::Mutex<Questions>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_ready: bool,
    /// Subjects of encrypted rooms, with the room that each stood for when it was first seen.
    rooms: BTreeMap<String, RoomId>,
    people: BTreeMap<Handle, Acquaintance>,
    /// Rosters that agree with what this device saw before.
    rosters: BTreeMap<RoomId, Roster>,
    /// The anchor of each roster when this program last compared it with the store.
    anchors: BTreeMap<RoomId, [u8; 32]>,
    checked: BTreeMap<RoomId, Duration>,
    openings: BTreeMap<Vec<u8>, InboundSession>,
    /// The range of places that was read of each room without a gap: the first and the last.
    passed: BTreeMap<RoomId, (u64, u64)>,
    /// The last message that this program sealed for each room: its session and its index.
    sealed: BTreeMap<RoomId, (String, u32)>,
    /// The last stored message of this program in each room: its session, index and place.
    stored: BTreeMap<RoomId, (String, u32, u64)>,
    /// Sessions whose key was absent at the last attempt to find it.
    absent: BTreeMap<Vec<u8>, Absent>,
    /// Rooms whose outbound session was compared with the state of the nodes.
    compared: BTreeSet<RoomId>,
    /// Time of the last look for requests for keys.
    attended: Option<Duration>,
    /// Sessions with seen messages that are not saved yet.
    seen: BTreeSet<Vec<u8>>,
    /// A session was begun, and its key is not in the backup yet.
    has_new_keys: bool,
}

impl<P: Platform> Sealer<P> {
    /// Creates a sealer that keeps its sessions in `dir`. Nothing is sent or written yet.
    pub fn new(client: Client<P>, dir: &Path) -> Self {
        Self {
            client,
            dir: dir.to_owned(),
            store: OnceLock::new(),
            letters_read_ms: AtomicU64::default(),
            questions: parking_lot::Mutex::default(),
            state: Mutex::default(),
        }
    }

    /// This device's store for the cluster, whose id is known once a user has signed in.
    async fn store(&self) -> Result<&Store, Error> {
        if self.client.cluster_id() == ClusterId::default() {
            self.client.who_am_i().await?;
        }
        let dir = || self.dir.join(self.client.cluster_id().to_string());
        Ok(self.store.get_or_init(|| Store::new(self.client.identity(), &dir())))
    }

    fn questions(&self) -> MutexGuard<'_, Questions> {
        self.questions.lock()
    }

    async fn records(&self) -> Result<Records<'_, P>, Error> {
        self.store().await?.open(&self.client.core.platform).await
    }

    /// The room of a subject, if it is encrypted. A subject that stood for an encrypted room before must stand for
    /// the same one: otherwise a node could redirect secrets to another room.
    pub async fn resolve(&self, subject: &Subject) -> Result<Option<RoomId>, Error> {
        self.resolve_as(subject, &self.client.room(subject).await?).await
    }

    /// Like [`resolve`](Self::resolve), for the room that a node has just named for the subject.
    pub(crate) async fn resolve_as(
        &self,
        subject: &Subject,
        room: &unibus_proto::v1::Room,
    ) -> Result<Option<RoomId>, Error> {
        let id =
            RoomId::from_bytes(&room.room_id).map_err(|error| Error::new(ErrorCode::VersionSkew, error.to_string()))?;
        let is_encrypted = room.policy.is_some_and(|policy| policy.encrypt);
        let mut state = self.state.lock().await;
        if !is_encrypted && !self.store().await?.exists() {
            return Ok(None);
        }
        if is_encrypted && !state.rosters.contains_key(&id) {
            self.read_roster(&mut state, id).await?;
        }
        self.pin(&mut state, subject, id, is_encrypted).await?;
        if !is_encrypted {
            return Ok(None);
        }
        self.get_ready(&mut state).await?;
        Ok(Some(id))
    }

    /// Checks that a subject that once stood for an encrypted room still stands for the same one, unless an admin has
    /// signed that this room is removed.
    async fn pin(&self, state: &mut State, subject: &Subject, id: RoomId, is_encrypted: bool) -> Result<(), Error> {
        let place = room_place(subject.as_str());
        let mut known: Option<String> = match state.rooms.get(subject.as_str()) {
            Some(known) => Some(known.to_string()),
            None => self.records().await?.get(&place)?,
        };
        if let Some(other) = known.as_ref().and_then(|known| known.parse().ok()).filter(|known| *known != id)
            && self.let_go(state, subject.as_str(), other).await?
        {
            known = None;
        }
        match known {
            Some(known) if known != id.to_string() || !is_encrypted => {
                let message = format!(
                    "{subject}: when this device last used this subject, it was the encrypted room {known}, but a \
                     node now reports it as {} room {id}. The node shows no signature of an admin who removed the \
                     original room, so it may be trying to redirect your messages; nothing was sent. Tell the \
                     cluster's admins",
                    if is_encrypted { "the encrypted" } else { "the plaintext" }
                );
                return Err(Error::new(ErrorCode::Corrupt, message));
            }
            _ if is_encrypted && state.rosters[&id].subject() != subject.as_str() => {
                let signed = state.rosters[&id].subject();
                let message = format!(
                    "{subject}: a node reports that this subject belongs to room {id}, but that room was created as \
                     {signed:?}. The node may be trying to redirect your messages, so nothing was sent; tell the \
                     cluster's admins"
                );
                return Err(Error::new(ErrorCode::Corrupt, message));
            }
            None if is_encrypted => {
                let mut records = self.records().await?;
                records.put(&place, &id.to_string());
                records.commit()?;
            }
            _ => {}
        }
        if is_encrypted {
            state.rooms.insert(subject.to_string(), id);
        }
        Ok(())
    }

    /// Forgets that a subject stands for an encrypted room if an admin has signed that the room is removed, and
    /// returns whether that is so. A node cannot claim it: the event must continue the roster that began with the
    /// creation that this device saw.
    async fn let_go(&self, state: &mut State, subject: &str, room: RoomId) -> Result<bool, Error> {
        match self.read_roster(state, room).await {
            Err(error) if error.is_transient() || error.situation == Situation::KeyStore => return Err(error),
            // Not found, or not a valid roster: no proof.
            Err(_) => return Ok(false),
            Ok(()) => {}
        }
        if !state.rosters.get(&room).is_some_and(Roster::is_closed) {
            return Ok(false);
        }
        let mut records = self.records().await?;
        records.remove(&room_place(subject));
        rosters::forget(&mut records, room);
        records.commit()?;
        state.rooms.remove(subject);
        Ok(true)
    }

    /// Returns whether a subject stands for an encrypted room other than `id`, which was not removed.
    async fn is_misbound(&self, state: &mut State, subject: &str, id: RoomId) -> Result<bool, Error> {
        match state.rooms.get(subject).copied().filter(|known| *known != id) {
            Some(other) => Ok(!self.let_go(state, subject, other).await?),
            None => Ok(false),
        }
    }

    /// Prepares to receive the keys of the rooms that a filter selects, if some are encrypted.
    pub async fn expect(&self, filter: &SubjectFilter) -> Result<(), Error> {
        let (rooms, _) = self.client.list_rooms_page(Some(filter), PAGE_MAX, "").await?;
        let is_encrypted = rooms.iter().any(|room| room.policy.is_some_and(|policy| policy.encrypt));
        if is_encrypted { self.get_ready(&mut *self.state.lock().await).await } else { Ok(()) }
    }

    /// Publishes messages to an encrypted room, in order; returns once all are stored. If members leave meanwhile,
    /// messages that were not stored yet are sealed again for the remaining ones.
    pub async fn publish(&self, publisher: &Publisher, room: RoomId, messages: &[Message]) -> Result<Vec<Ack>, Error> {
        let handed_in = self.client.core.platform.now();
        let (mut state, mut acks) = (self.state.lock().await, vec![None; messages.len()]);
        self.attend(&mut state).await;
        self.compare(&mut state, room).await?;
        for _ in 0..SEALS_MAX {
            let left: Vec<usize> = (0..messages.len()).filter(|at| acks[*at].is_none()).collect();
            let mut receipts = Vec::with_capacity(left.len());
            let mut records = self.records().await?;
            // The next chunk is sealed while this one is on its way.
            for some in left.chunks(SEALED_TOGETHER) {
                let some = some.iter().map(|at| &messages[*at]).collect();
                let epoch = state.rosters.get(&room).map(Roster::epoch);
                let sealed = self.seal(&mut state, &mut records, room, some, handed_in).await;
                let has_sent = !receipts.is_empty() || left.len() < messages.len();
                let sealed = if has_sent { sealed.map_err(after_sending)? } else { sealed? };
                if !receipts.is_empty() && state.rosters.get(&room).map(Roster::epoch) != epoch {
                    // Messages before these were sealed for former members. If they are refused, these must not
                    // overtake them.
                    break;
                }
                for sealed in sealed {
                    receipts.push(publisher.enqueue(sealed).await?);
                }
            }
            drop(records);
            for (at, receipt) in left.into_iter().zip(receipts) {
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

    async fn seal(
        &self,
        state: &mut State,
        records: &mut Records<'_, P>,
        room: RoomId,
        messages: Vec<&Message>,
        handed_in: Duration,
    ) -> Result<Vec<Message>, Error> {
        let (identity, cluster) = (self.client.identity(), self.client.cluster_id());
        let platform = &self.client.core.platform;
        let (now, now_ms) = (platform.now(), platform.wall_ms());
        let place = OutboundSession::place(room);
        let mut sealing = OutboundSession::load(records, room)?.filter(|sealing| sealing.is_young(now_ms));
        // Measured at the start of the publish: at a distance, the check itself takes longer than it stays fresh.
        let is_fresh = sealing.is_some() && state.checked.get(&room).is_some_and(|at| handed_in < *at + FRESH);
        let recipients = if is_fresh { None } else { Some(self.recipients(state, records, room).await?) };
        let roster = &state.rosters[&room];
        if let Some(recipients) = &recipients {
            let live = recipients.iter().map(|recipient| recipient.device.to_string()).collect();
            sealing = sealing.filter(|sealing| sealing.holds(roster.epoch(), &live));
        }
        let mut sealing = match sealing {
            Some(sealing) => sealing,
            None => {
                let new = OutboundSession::new(identity, cluster, room, roster, now_ms);
                self.begin(state, records, new)?
            }
        };
        if let Some(recipients) = recipients {
            self.share(records, &mut sealing, &place, recipients).await?;
            state.checked.insert(room, now);
        }
        let stored = state.stored.get(&room).filter(|(session, ..)| *session == sealing.last().0);
        sealing.stored = stored.map(|(_, index, place)| (*index, *place));
        let author = identity.device_name();
        let sealed = messages.into_iter().map(|message| {
            let body = Body::of(platform, message.body.clone());
            let body = sealing.seal(&author, room, &message.headers, body, now_ms);
            Message { headers: message.headers.clone(), body }
        });
        let sealed = sealed.collect();
        state.sealed.insert(room, sealing.last());
        records.put(&place, &sealing);
        records.commit()?;
        Ok(sealed)
    }

    /// Begins to use a new session, and saves its key so that this device reads its own messages as others do.
    fn begin(
        &self,
        state: &mut State,
        records: &mut Records<'_, P>,
        sealing: OutboundSession,
    ) -> Result<OutboundSession, Error> {
        let letter = self.letter(None);
        let device_key = self.client.identity().device_key.verifying_key();
        let own = InboundSession::of(&letter, &sealing.key(), self.client.cluster_id(), device_key.as_bytes());
        let (id, opening) = own.ok_or_else(|| Error::new(ErrorCode::Internal, "a new session is not its own"))?;
        let place = InboundSession::place(&id);
        records.put(&place, &opening);
        records.put(&Given::place(&id), &sealing.given);
        history::keep_proof(records, &id, &letter, &sealing.key());
        backup::note(records, &place)?;
        state.has_new_keys = true;
        Ok(sealing)
    }

    /// Applies a change of members that arrived with the messages, and returns the reason if it is not accepted.
    /// Nodes are trusted for rooms that are not encrypted.
    pub async fn note(&self, change: &RosterChange) -> Result<Option<Refusal>, Error> {
        let mut state = self.state.lock().await;
        state.pass(change.room_id, change.sequence.0);
        if self.is_misbound(&mut state, &change.subject, change.room_id).await? {
            return Ok(Some(Refusal::Misbound));
        }
        if !state.rooms.contains_key(&*change.subject) {
            return Ok(None);
        }
        let stands = |state: &State| state.rosters.get(&change.room_id).is_some_and(|roster| roster.stands(change));
        if let Some(roster) = state.rosters.get_mut(&change.room_id)
            && change.event.as_ref().is_some_and(|event| event.height == roster.next_height())
        {
            roster.extend(vec![change.entry.clone()]).ok();
        }
        if !stands(&state) {
            self.read_roster(&mut state, change.room_id).await?;
        } else if state.has_new_anchor(change.room_id) {
            self.check_roster(&mut state, &mut self.records().await?, change.room_id, None).await?;
        }
        if !stands(&state) {
            return Ok(Some(Refusal::Forged));
        }
        if state.rosters.get(&change.room_id).is_some_and(Roster::is_closed) {
            self.let_go(&mut state, &change.subject, change.room_id).await?;
        }
        Ok(None)
    }
}

/// Corrects the error of a step that changed nothing itself, but came after messages were sent.
fn after_sending(error: Error) -> Error {
    Error { outcome: Outcome::Unknown, ..error }
}

/// The record of the room that a subject stands for.
fn room_place(subject: &str) -> String {
    format!("room/{subject}")
}
