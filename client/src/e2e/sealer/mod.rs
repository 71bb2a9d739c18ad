//! Seals and opens the messages of encrypted rooms for a device, with the state of the nodes, the device's own store
//! and the signatures that were checked.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use serde::Serialize;
use tokio::sync::Mutex;
use unibus_proto::id::{ClusterId, RoomId};
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::subject::{Subject, SubjectFilter};

use super::Refusal;
use super::inbound::InboundSession;
use super::roster::Roster;
use super::store::{Records, Store};
use crate::platform::Platform;
use crate::{Client, Error, ErrorCode, RosterChange, Situation};

mod ahead;
mod backup;
mod history;
mod people;
mod publishing;
mod questions;
mod reading;
mod recipients;
mod rosters;
mod sharing;
mod upkeep;

use publishing::Checked;
use reading::Absent;

pub use backup::{BackupStatus, Restored};
pub use history::GivenHistory;
pub use reading::Opened;
pub use rosters::RestoredRoster;

/// Seals and opens messages for one device. Several sealers of a device take turns, also across programs.
pub struct Sealer<P: Platform> {
    client: Client<P>,
    dir: PathBuf,
    store: OnceLock<Store>,
    /// Time, by a node's clock, at which all letters were known to be read.
    letters_read_ms: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_ready: bool,
    /// Subjects of encrypted rooms, with the room that each stood for when it was first seen.
    rooms: BTreeMap<String, RoomId>,
    /// Rosters that agree with what this device saw before.
    rosters: BTreeMap<RoomId, Roster>,
    /// The anchor of each roster when this program last compared it with the store.
    anchors: BTreeMap<RoomId, [u8; 32]>,
    checked: BTreeMap<RoomId, Checked>,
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
    /// The store had unanswered requests for keys at the last look.
    has_questions: bool,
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

    /// See [`Store::read`].
    async fn read<T>(&self, read: impl FnOnce(&Records<'_, P>) -> Result<T, Error>) -> Result<T, Error> {
        self.store().await?.read(&self.client.core.platform, read).await
    }

    /// See [`Store::change`].
    async fn change<T>(&self, change: impl FnOnce(&mut Records<'_, P>) -> Result<T, Error>) -> Result<T, Error> {
        self.store().await?.change(&self.client.core.platform, change).await
    }

    /// Saves one record.
    async fn put(&self, place: &str, value: &impl Serialize) -> Result<(), Error> {
        self.change(|records| {
            records.put(place, value);
            Ok(())
        })
        .await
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
            None => self.read(|records| records.get(&place)).await?,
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
            None if is_encrypted => self.put(&place, &id.to_string()).await?,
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
        self.change(|records| {
            records.remove(&room_place(subject));
            rosters::forget(records, room);
            Ok(())
        })
        .await?;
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
            self.check_roster(&mut state, change.room_id, None).await?;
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

/// The record of the room that a subject stands for.
fn room_place(subject: &str) -> String {
    format!("room/{subject}")
}
