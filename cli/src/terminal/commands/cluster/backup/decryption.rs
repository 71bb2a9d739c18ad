//! Verifies an encrypted or signed room of a backup for `backup extract` and decrypts it, with the client that `--backup` uses. The
//! running cluster adds the keys that this device was given after the backup.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use unibus_client::e2e::{Opened, Refusal};
use unibus_client::state::{Entry, StateKind};
use unibus_client::{Client, Error, ErrorCode, Reader, Received, Unibus};
use unibus_proto::id::RoomId;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{ListKeyringsRequest, RoomMember, RoomRef, RosterEvent, SealedBody, room_ref};

use super::offline::{BackupContents, serve};
use crate::base::exit::Result;
use crate::session::{During, Session, bus};

const STEP: &str = "verify the room";
/// Maximum number of messages that are decrypted from the backup and encrypted for the new room as one batch.
/// Encryption keys are saved and synced to disk once per batch.
const BATCH_MESSAGES_MAX: usize = 256;
/// A batch is full once its bodies have this many bytes.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// An encrypted or signed room of a backup whose roster is verified.
pub struct VerifiedRoom {
    subject: Subject,
    /// The bus whose calls the backup answers. It reads the device's key store, but never changes it.
    saved: Unibus,
    live: Unibus,
    /// True if the running cluster still has the room.
    is_live: bool,
    /// The members at the time of the backup.
    pub members: Vec<RoomMember>,
    /// True if the room admitted guests at the time of the backup.
    pub takes_guests: bool,
}

impl VerifiedRoom {
    /// Verifies the roster of the room `id` in `contents`. It must begin with the same creation as in the running
    /// cluster if the room still exists, and as in this device's pins if they have the room.
    pub async fn open(session: &Session, subject: &Subject, id: RoomId, mut contents: BackupContents) -> Result<Self> {
        let Session { client, credentials, .. } = session;
        let live = bus(client.clone())?;
        let is_live = match client.room(id).await {
            Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => false,
            found => found.map(|_| true).during(STEP)?,
        };
        if is_live && contents.rooms.values().any(|room| room.description.policy.is_some_and(|policy| policy.encrypt)) {
            contents.later_wraps = fetch_wraps(client, id).await.during("fetch the room's keys")?;
        }
        let roster: Vec<_> = contents.shards.values().flat_map(|shard| shard.roster(id, 0, usize::MAX)).collect();
        let events = roster.iter().filter_map(|entry| entry.event.as_ref()?.decode_unverified::<RosterEvent>().ok());
        let takes_guests = events.fold(false, |before, event| event.guests.unwrap_or(before));

        let backup = serve(contents);
        let creation = if is_live {
            let creation = client.room_creation(subject, id).await.during(STEP)?;
            Box::pin(live.keys().members_after(&creation)).await.during(STEP)?;
            creation
        } else {
            credentials.backup_client(backup.clone()).room_creation(subject, id).await.during(STEP)?
        };
        let saved = credentials.bus_for_copy(backup, &creation, client);
        // The device may pin a later room under the subject, such as the copy of an earlier run. That pin is replaced
        // only in the memory of this bus.
        if let Some(earlier) = saved.keys().replacement(subject).await.during(STEP)? {
            saved.keys().accept_replacement(earlier).await.during(STEP)?;
        }
        // This also verifies the events from which `takes_guests` comes.
        let members = Box::pin(saved.keys().members_after(&creation)).await.during(STEP)?;
        Ok(Self { subject: subject.clone(), saved, live, is_live, members, takes_guests })
    }

    /// Returns the room's keys, locks and schedules, including those whose values this device cannot decrypt.
    pub async fn state(&self) -> Result<Vec<Entry>> {
        let state = Box::pin(self.saved.state(self.subject.as_str())).await.during(STEP)?;
        let mut entries = Vec::new();
        for kind in [StateKind::Key, StateKind::Lock, StateKind::Schedule] {
            entries.extend(state.list_of(kind, "").await.map_err(Error::from).during(STEP)?.entries);
        }
        Ok(entries)
    }

    /// Gives the room `copy` the naming key of this room, which has the id `original`. Returns false if this device cannot
    /// open that key, or if the copy has another one.
    pub async fn copy_naming_key(&self, original: RoomId, copy: RoomId) -> Result<bool> {
        let source = self.saved.keys();
        Box::pin(self.live.keys().copy_naming_key(&source, original, copy)).await.during("copy the naming key")
    }

    /// Returns a reader for one pass over the room's messages.
    pub fn reader(&self) -> SavedReader {
        SavedReader {
            saved: self.saved.reader(),
            live: self.live.clone(),
            live_reader: self.is_live.then(|| self.live.reader()),
        }
    }
}

/// Decrypts the messages of a [`VerifiedRoom`].
pub struct SavedReader {
    saved: Reader,
    live: Unibus,
    /// A reader of the room in the running cluster, if the room still exists.
    live_reader: Option<Reader>,
}

impl SavedReader {
    /// Decrypts messages, and returns them in the same order. An unreadable message has a refusal.
    async fn open(&self, messages: Vec<Received>) -> std::result::Result<Vec<Opened>, Error> {
        let mut opened = self.saved.open(messages.clone()).await?;
        let lacks_letter = |at: &usize| {
            matches!(opened[*at].refusal, Some(Refusal::KeyPending | Refusal::NotShared))
                && SealedBody::decode(messages[*at].body.clone()).is_ok_and(|sealed| sealed.keyring_id.is_empty())
        };
        let pending: Vec<usize> = (0..opened.len()).filter(lacks_letter).collect();
        if pending.is_empty() {
            return Ok(opened);
        }

        // The keys of these messages come in letters, and only the running cluster has this device's mailbox.
        let again = pending.iter().map(|at| messages[*at].clone()).collect();
        let again = match &self.live_reader {
            // This reader also asks the senders for keys that have not arrived.
            Some(reader) => reader.open(again).await?,
            None => {
                Box::pin(self.live.keys().collect_letters()).await?;
                self.saved.open(again).await?
            }
        };
        for (at, message) in pending.into_iter().zip(again) {
            opened[at] = message;
        }
        Ok(opened)
    }
}

/// Messages of a saved room that are decrypted together.
#[derive(Default)]
pub struct Batch {
    messages: Vec<Received>,
    bytes: usize,
}

impl Batch {
    pub fn push(&mut self, message: Received) {
        self.bytes += message.body.len();
        self.messages.push(message);
    }

    pub fn is_full(&self) -> bool {
        self.messages.len() >= BATCH_MESSAGES_MAX || self.bytes >= BATCH_BYTES_MAX
    }

    /// Empties the batch, and returns its messages as a reader of the room gets them. `reader` is `None` for a room that is
    /// neither encrypted nor signed.
    pub async fn open(&mut self, reader: Option<&SavedReader>) -> Result<Vec<(Received, Option<Refusal>)>> {
        let mut messages = std::mem::take(self).messages;
        let Some(reader) = reader.filter(|_| !messages.is_empty()) else {
            messages.iter_mut().for_each(Received::restore_sender);
            return Ok(messages.into_iter().map(|message| (message, None)).collect());
        };
        let opened = reader.open(messages).await.during("decrypt a message")?;
        Ok(opened.into_iter().map(|opened| (opened.message, opened.refusal)).collect())
    }
}

/// Fetches the wraps for this device of all keyrings that the running cluster has for a room.
async fn fetch_wraps(client: &Client, room: RoomId) -> std::result::Result<BTreeMap<[u8; 32], Vec<Bytes>>, Error> {
    let room = Some(RoomRef { room: Some(room_ref::Room::RoomId(room.to_bytes())) });
    let mut wraps = BTreeMap::<[u8; 32], _>::new();
    loop {
        let after = wraps.last_key_value().map(|(id, _)| Bytes::copy_from_slice(id)).unwrap_or_default();
        let page = client.keyrings(ListKeyringsRequest { room: room.clone(), after, ..Default::default() }).await?;
        let known = wraps.len();
        wraps.extend(page.into_iter().filter_map(|stored| Some((stored.keyring?.payload_hash(), stored.wraps))));
        if wraps.len() == known {
            return Ok(wraps);
        }
    }
}
