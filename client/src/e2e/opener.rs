//! Decrypts the items of a subscription or a fetch, for a reader that does not know which rooms are encrypted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use unibus_host::warning::WarningCode;
use unibus_macros::compiled_once;
use unibus_proto::id::RoomId;
use unibus_proto::subject::SubjectFilter;

use super::messages::Opened;
use super::messages::ahead::ParallelDecryption;
use super::sealer::Sealer;
use crate::error::refusal::Refusal;
use crate::message::seal::SealState;
use crate::transport::warnings;
use crate::{Error, ErrorCode, Item, Reason, Received, Situation};

/// Decrypts the messages of encrypted rooms, verifies those of signed rooms, and passes all others through.
#[doc(hidden)]
pub struct Opener {
    sealer: Sealer,
    /// The rooms known to be neither encrypted nor signed, with their subjects. Their messages need no further lookup.
    plain_rooms: BTreeMap<RoomId, Arc<str>>,
    has_opened: bool,
    /// True if entries were lost since the last items were opened.
    has_cut: bool,
    /// The error for which this device refuses a whole room, if that is why the last message was not delivered as
    /// readable.
    room_error: Option<Error>,
    /// The error messages for the rooms under a wildcard filter that this device refuses because their creators have no
    /// certificate, by room id.
    uncertified_room_errors: BTreeMap<RoomId, String>,
    /// True if the messages come from a wildcard filter, so that an error in one room must not end the reading.
    is_wildcard: AtomicBool,
    /// The decryption that is running in the background, with the number of upcoming items that it covers.
    decrypting_ahead: Option<(usize, ParallelDecryption)>,
}

#[compiled_once]
impl Opener {
    /// Creates an opener. Nothing is sent yet.
    pub fn new(sealer: Sealer) -> Self {
        Self {
            sealer,
            plain_rooms: BTreeMap::new(),
            has_opened: false,
            has_cut: false,
            room_error: None,
            uncertified_room_errors: BTreeMap::new(),
            is_wildcard: AtomicBool::new(false),
            decrypting_ahead: None,
        }
    }

    /// Prepares to receive the keys of an encrypted room before its messages arrive. The keys of a wildcard filter's
    /// rooms arrive with their messages.
    pub async fn expect(&self, filter: &SubjectFilter) -> Result<(), Error> {
        self.is_wildcard.store(filter.as_subject().is_none(), Ordering::Relaxed);
        let ready = match filter.as_str().parse() {
            Ok(subject) => self.sealer.resolve(&subject).await.map(drop),
            Err(_) => self.sealer.expect(filter).await,
        };
        match ready {
            // Another room under the same subject is no accident.
            Err(error) if error.code == ErrorCode::Corrupt && error.situation != Situation::KeyStore => Err(error),
            Err(error) if error.has(Reason::NotCertified) => Err(error),
            // Other errors are reported or retried by the subscription.
            _ => Ok(()),
        }
    }

    /// Fails if a message's room sends its keys only from device to device, and this program has no key store on disk
    /// in which to keep them.
    pub(crate) async fn require_store(&self, message: &Received) -> Result<(), Error> {
        let Ok(subject) = message.subject.parse() else { return Ok(()) };
        match self.sealer.resolve(&subject).await {
            Err(error) if error.situation == Situation::KeyStore && !error.is_transient() => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns whether a message is known to need no decryption. Returns false for any body that looks encrypted,
    /// because a plaintext room can become encrypted, and workers are not notified of that change.
    fn is_plain(&self, message: &Received) -> bool {
        self.plain_rooms.get(&message.room_id) == Some(&message.subject) && !looks_sealed(message)
    }

    /// Decrypts many items in advance, on several cores. Each item must still be passed to [`open`](Self::open), which
    /// is then fast.
    pub async fn open_ahead(&self, items: &[Item]) {
        self.sealer.open_ahead(self.messages_to_decrypt(items)).await;
    }

    /// Records that a restore or a rollback has lost entries, which may have changed members or policies. The next call
    /// of [`open_first`](Self::open_first) forgets the rosters that are in memory. The key store's pins stay.
    pub(crate) fn note_cut(&mut self) {
        self.has_cut = true;
    }

    /// Decrypts the first items in advance, at most `count_max` of them, and returns how many are ready. Unlike
    /// [`open_ahead`](Self::open_ahead), it leaves the following items to background threads, so the next call must
    /// begin with those items.
    pub(crate) async fn open_first(&mut self, items: &[Item], count_max: usize) -> usize {
        if std::mem::take(&mut self.has_cut) {
            self.sealer.forget_rosters().await;
        }
        let (count, ahead) = match self.decrypting_ahead.take() {
            Some((count, ahead)) => (count.min(items.len()), ahead),
            None => {
                let count = count_max.min(items.len());
                (count, self.sealer.begin_parallel_decryption(self.messages_to_decrypt(&items[..count])).await)
            }
        };
        let rest = &items[count..items.len().min(count + count_max)];
        if !rest.is_empty() {
            self.decrypting_ahead =
                Some((rest.len(), self.sealer.begin_parallel_decryption(self.messages_to_decrypt(rest)).await));
        }
        self.sealer.finish_parallel_decryption(ahead).await;
        count
    }

    fn messages_to_decrypt<'a>(&self, items: &'a [Item]) -> Vec<&'a Received> {
        let sealed = items.iter().filter_map(|item| match item {
            Item::Message(message) if !self.is_plain(message) => Some(message),
            _ => None,
        });
        sealed.collect()
    }

    /// Decrypts or verifies an item. Returns the item, and the refusal if its message is unreadable or its roster
    /// change is not accepted.
    ///
    /// Not cancel safe: the future must be driven to its end.
    pub async fn open(&mut self, item: Item) -> Result<(Item, Option<Refusal>), Error> {
        self.open_unboxed(item).await
    }

    /// Like [`open`](Self::open), without an allocation for the future of each item.
    pub(crate) async fn open_unboxed(&mut self, item: Item) -> Result<(Item, Option<Refusal>), Error> {
        self.room_error = None;
        match item {
            Item::Message(mut message) if self.is_plain(&message) => {
                message.restore_sender();
                Ok((Item::Message(message), None))
            }
            Item::Message(message) => {
                let opened = self.open_message(message).await?;
                if opened.is_plain {
                    self.plain_rooms.insert(opened.message.room_id, opened.message.subject.clone());
                } else {
                    self.plain_rooms.remove(&opened.message.room_id);
                }
                self.has_opened |= !opened.is_plain;
                Ok((Item::Message(opened.message), opened.refusal))
            }
            Item::Roster(change) => {
                // It may have become encrypted.
                self.plain_rooms.remove(&change.room_id);
                let refusal = match self.sealer.note(&change).await {
                    Ok(refusal) => refusal,
                    Err(error) => Some(self.confine_error_to_room(error).await?),
                };
                Ok((Item::Roster(change), refusal))
            }
            Item::CaughtUp => Ok((Item::CaughtUp, None)),
        }
    }

    async fn open_message(&mut self, message: Received) -> Result<Opened, Error> {
        if !self.is_wildcard.load(Ordering::Relaxed) {
            return self.sealer.open_unboxed(message).await;
        }
        let opened = self.sealer.open_unboxed(message.clone()).await;
        match &opened {
            Err(error) if error.has(Reason::NotCertified) => {
                self.uncertified_room_errors.insert(message.room_id, error.message.clone())
            }
            _ => self.uncertified_room_errors.remove(&message.room_id),
        };
        match opened {
            Err(error) => {
                Ok(Opened { message, refusal: Some(self.confine_error_to_room(error).await?), is_plain: false })
            }
            opened => opened,
        }
    }

    /// Returns the error text if the last message of `room` was refused because the room's creator lacks a certificate.
    pub(crate) fn uncertified(&self, room: RoomId) -> Option<&str> {
        self.uncertified_room_errors.get(&room).map(String::as_str)
    }

    /// Under a wildcard filter, turns an error about one room into a refusal, so that reading the other rooms
    /// continues. Returns any other error unchanged.
    async fn confine_error_to_room(&mut self, error: Error) -> Result<Refusal, Error> {
        let refusal = match error.code {
            _ if !self.is_wildcard.load(Ordering::Relaxed) => return Err(error),
            // The room needs a key store, which this program lacks.
            _ if error.situation == Situation::KeyStore && !self.sealer.is_lasting().await? => Refusal::KeyPending,
            // The user has lost the room while the item was on its way.
            ErrorCode::RoomNotFound | ErrorCode::RoomClosed => Refusal::KeyPending,
            // The room contradicts a pin or the trust file.
            ErrorCode::Corrupt if error.key_store_file().is_none() => Refusal::Misbound,
            ErrorCode::Forbidden if error.has(Reason::NotCertified) => Refusal::Misbound,
            _ => return Err(error),
        };
        warnings::log(&WarningCode::RoomRefused.with(format!("the messages of a room cannot be decrypted: {error}")));
        self.room_error = Some(error);
        Ok(refusal)
    }

    /// Call it after `message` was refused. Returns the error if this device refuses the message's whole room, and
    /// `None` if the refusal concerns only that message.
    pub(crate) async fn room_refusal(&mut self, message: &Received) -> Option<Error> {
        if self.room_error.is_none() && self.sealer.knows_other_room(message).await {
            return Some(Error::unreadable(message, Refusal::Misbound));
        }
        self.room_error.take()
    }

    /// Returns whether a message of an encrypted room was decrypted since the last call of [`finish`](Self::finish).
    pub fn has_opened(&self) -> bool {
        self.has_opened
    }

    /// Saves the record of seen messages in the key store, so that a later run detects their replay.
    pub async fn finish(&mut self) -> Result<(), Error> {
        if std::mem::take(&mut self.has_opened) { self.sealer.flush().await } else { Ok(()) }
    }
}

fn looks_sealed(message: &Received) -> bool {
    /// The first two bytes of an encoded `SealedBody`: the protobuf tag and the length of its `session_id`.
    const SEALED_BODY_PREFIX: [u8; 2] = [0x0a, 32];
    let may_be_sealed =
        matches!(message.seal.0, SealState::InRecord(..)) || message.body.starts_with(&SEALED_BODY_PREFIX);
    may_be_sealed && message.sealed_body().is_some_and(|sealed| !sealed.ciphertext.is_empty())
}
