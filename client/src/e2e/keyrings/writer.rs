//! The keyring with which this device writes in a room: derived from the verified audience, and stored on the nodes
//! before a message uses it. Nodes refuse messages under an outdated keyring, so a writer never polls them for
//! changes. It does not rely on that, though: it gives a keyring up once this device has seen a later roster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use unibus_proto::id::RoomId;
use unibus_proto::limits::WRAPS_PER_REQUEST_MAX;
use unibus_proto::v1::{KeyringTerms, PutKeyringRequest};

use super::audience::Audience;
use super::keyring::{Giver, Keyring, Reader};
use crate::e2e::letters::recipients::Recipient;
use crate::e2e::sealer::{Sealer, State};
use crate::e2e::trust::roster::Roster;
use crate::e2e::trust::rosters;
use crate::transport::platform::Platform;
use crate::{Error, ErrorCode};

/// Rooms whose keyrings a program remembers. A forgotten one costs its next publisher one read.
const WRITERS_MAX: usize = 1_024;
/// Attempts to store a keyring; the readers may change again during each.
const PUTS_MAX: u32 = 16;

/// A stored keyring of this device.
pub(in crate::e2e) struct Writer {
    pub keyring: Keyring,
    /// The devices that can open it.
    pub readers: BTreeSet<String>,
    /// The devices among them that need letters as well.
    pub letter_readers: Vec<Recipient>,
    /// Time at which the first of its readers expires, in milliseconds since the Unix epoch.
    until_ms: u64,
    /// The anchor of the roster that it was made under.
    anchor: Option<[u8; 32]>,
    /// Its readers are no longer the room's, or the program no longer watches them.
    is_retired: AtomicBool,
}

impl Writer {
    /// Returns whether messages may be sealed with a session in memory: no reader needs letters, and none has expired.
    pub fn suffices(&self, now_ms: u64) -> bool {
        self.letter_readers.is_empty() && now_ms < self.until_ms && !self.is_retired.load(Ordering::Relaxed)
    }

    fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    fn is_made_for(&self, roster: &Roster) -> bool {
        let terms = self.keyring.terms();
        roster.uses_keyrings() && terms.roster_hash == roster.head() && terms.epoch == roster.epoch()
    }
}

impl<P: Platform> Sealer<P> {
    /// The keyring that this program stored or found last in a room.
    fn known_writer(&self, room: RoomId) -> Option<Arc<Writer>> {
        self.shared.writers.lock().get(&room).cloned()
    }

    /// Makes all publishers of this program give up a keyring.
    pub(in crate::e2e) fn retire_writer(&self, room: RoomId, writer: &Arc<Writer>) {
        writer.retire();
        let mut writers = self.shared.writers.lock();
        if writers.get(&room).is_some_and(|known| Arc::ptr_eq(known, writer)) {
            writers.remove(&room);
        }
    }

    /// Gives up a room's keyring, unless it is made for this roster.
    pub(in crate::e2e) fn retire_unless_for(&self, room: RoomId, roster: Option<&Roster>) {
        if let Some(known) = self.known_writer(room).filter(|known| !roster.is_some_and(|it| known.is_made_for(it))) {
            self.retire_writer(room, &known);
        }
    }

    /// Gives up a keyring if another program of this device has seen a removal since it was made.
    pub(in crate::e2e) async fn compare_writer(&self, room: RoomId, writer: &Arc<Writer>) -> Result<(), Error> {
        let seen = self.read(|records| rosters::anchor(records, room)).await?;
        if seen.is_some() && seen != writer.anchor {
            self.retire_writer(room, writer);
        }
        Ok(())
    }

    /// The keyring for the next messages of a room; `None` if the room has only letters.
    pub(in crate::e2e) async fn writer(&self, room: RoomId) -> Result<Option<Arc<Writer>>, Error> {
        let mut state = self.state.lock().await;
        if !state.rosters.contains_key(&room) {
            self.read_roster(&mut state, room).await?;
        }
        let now_ms = self.client.core.platform.wall_ms();
        let is_usable = |known: &Arc<Writer>| known.is_made_for(&state.rosters[&room]) && now_ms < known.until_ms;
        let known = self.known_writer(room).filter(is_usable);
        match known {
            Some(known) => {
                state.audience = None;
                Ok(Some(known))
            }
            None => self.renew_writer(&mut state, room).await,
        }
    }

    /// Reads the audience of a room, and stores this device's keyring for it unless nodes have that already.
    pub(in crate::e2e) async fn renew_writer(
        &self,
        state: &mut State,
        room: RoomId,
    ) -> Result<Option<Arc<Writer>>, Error> {
        let mut puts = 0;
        while state.rosters.get(&room).is_some_and(|roster| roster.uses_keyrings()) {
            let audience = match state
                .audience
                .take()
                .filter(|it| it.room == room && it.terms.roster_hash == state.rosters[&room].head())
            {
                Some(audience) => audience,
                None => self.read_audience(state, room).await?,
            };
            if !state.rosters[&room].uses_keyrings() {
                break;
            }
            puts += 1;
            match self.store_keyring(audience, state.rosters[&room].anchor()).await {
                Err(error) if error.code == ErrorCode::EpochStale && puts < PUTS_MAX => {}
                stored => return stored.map(Some),
            }
        }
        Ok(None)
    }

    async fn store_keyring(&self, audience: Audience, anchor: Option<[u8; 32]>) -> Result<Arc<Writer>, Error> {
        let Audience { room, terms, readers, letter_readers, stored, .. } = audience;
        let keyring = self.derive_keyring(room, terms)?;
        if stored != keyring.id()[..] {
            self.put_keyring(&keyring, &readers).await?;
        }
        self.back_up_keyring(&keyring).await;

        let expiries = readers.iter().map(|reader| reader.expires_ms).filter(|at_ms| *at_ms > 0);
        let until_ms = expiries.min().unwrap_or(u64::MAX);
        let readers = readers.iter().map(|reader| reader.device.to_string()).collect();
        Ok(self.remember(room, Writer { keyring, readers, letter_readers, until_ms, anchor, is_retired: false.into() }))
    }

    /// This device's keyring for these terms.
    pub(in crate::e2e) fn derive_keyring(&self, room: RoomId, terms: KeyringTerms) -> Result<Keyring, Error> {
        Keyring::derive(self.client.identity(), self.client.cluster_id(), terms).ok_or_else(|| {
            let message =
                format!("room {room}: this device was added in another cluster; use an identity file of this one");
            Error::new(ErrorCode::Invalid, message)
        })
    }

    /// Makes a keyring the one of its room. Publishers go on with an equal one, and give up any other.
    fn remember(&self, room: RoomId, writer: Writer) -> Arc<Writer> {
        let mut writers = self.shared.writers.lock();
        let needs_no_letters = |writer: &Writer| writer.letter_readers.is_empty();
        if let Some(known) = writers.remove(&room) {
            if known.keyring.id() == writer.keyring.id() && needs_no_letters(&known) && needs_no_letters(&writer) {
                return writers.entry(room).or_insert(known).clone();
            }
            known.retire();
        }
        if writers.len() >= WRITERS_MAX
            && let Some((_, forgotten)) = writers.pop_first()
        {
            forgotten.retire();
        }
        writers.entry(room).or_insert(Arc::new(writer)).clone()
    }

    /// Stores a keyring with a wrap for each reader but this device, which derives it.
    pub(in crate::e2e) async fn put_keyring(&self, keyring: &Keyring, readers: &[Reader]) -> Result<(), Error> {
        let own = self.client.identity().device_id();
        let giver = Giver::new(self.client.identity());
        let mut rest = readers;
        loop {
            let (part, later) = rest.split_at(rest.len().min(WRAPS_PER_REQUEST_MAX));
            rest = later;
            // A member whose device has a malformed key does not hold up the others.
            let wraps =
                part.iter().filter(|reader| reader.device != own).filter_map(|reader| giver.wrap(keyring, reader));
            let request = PutKeyringRequest {
                keyring: Some(keyring.locked.signed.clone()),
                actor: Some(keyring.locked.actor.clone()),
                wraps: wraps.collect(),
                has_more: !rest.is_empty(),
            };
            self.client.put_keyring(request).await?;
            if rest.is_empty() {
                return Ok(());
            }
        }
    }
}
