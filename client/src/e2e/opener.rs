//! Decrypts the items of a subscription or a fetch, for a reader that does not know which rooms are encrypted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use prost::Message as _;
use unibus_proto::id::RoomId;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1;

use super::messages::ahead::Ahead;
use super::{Opened, Refusal, Sealer};
use crate::{Error, ErrorCode, Item, Platform, Reason, Received, Situation, TokioPlatform};

/// Opens the messages of encrypted rooms and passes all others through.
#[doc(hidden)]
pub struct Opener<P: Platform = TokioPlatform> {
    sealer: Sealer<P>,
    /// Rooms that are not encrypted, with their subjects, remembered so that their messages need no lookup.
    plain: BTreeMap<RoomId, Arc<str>>,
    has_opened: bool,
    /// The error about a whole room that the last item's refusal stands for.
    confined: Option<Error>,
    /// The reasons why rooms of a wildcard filter are refused for lack of a certificate.
    uncertified: BTreeMap<RoomId, String>,
    /// The messages come from the rooms of a wildcard filter.
    has_many_rooms: AtomicBool,
    /// The next items that other cores are opening, with their number.
    begun: Option<(usize, Ahead)>,
}

impl<P: Platform> Opener<P> {
    /// Creates an opener. Nothing is sent yet.
    pub fn new(sealer: Sealer<P>) -> Self {
        Self {
            sealer,
            plain: BTreeMap::new(),
            has_opened: false,
            confined: None,
            uncertified: BTreeMap::new(),
            has_many_rooms: AtomicBool::new(false),
            begun: None,
        }
    }

    /// Prepares to receive the keys of an encrypted room before its messages arrive. The keys of a wildcard filter's
    /// rooms arrive with their messages.
    pub async fn expect(&self, filter: &SubjectFilter) -> Result<(), Error> {
        self.has_many_rooms.store(filter.as_subject().is_none(), Ordering::Relaxed);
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

    /// Fails if the keys of a message's room travel in letters, and this program has no key store for them.
    pub(crate) async fn require_store(&self, message: &Received) -> Result<(), Error> {
        let Ok(subject) = message.subject.parse() else { return Ok(()) };
        match self.sealer.resolve(&subject).await {
            Err(error) if error.situation == Situation::KeyStore && !error.is_transient() => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns whether a message is known to need no opening. A room can become encrypted, and workers are not shown that
    /// change, so a body that looks sealed is never passed on without a lookup.
    fn is_plain(&self, message: &Received) -> bool {
        self.plain.get(&message.room_id) == Some(&message.subject) && !looks_sealed(message)
    }

    /// Does the slow part for many items at once, on all cores. Each item must still be [opened](Self::open).
    pub async fn open_ahead(&self, items: &[Item]) {
        self.sealer.open_ahead(self.sealed(items)).await;
    }

    /// Like [`open_ahead`](Self::open_ahead), but only for the first items, whose number it returns. Other cores go on
    /// with the rest while the caller uses these, and the next call is to begin with that rest.
    pub(crate) async fn open_first(&mut self, items: &[Item], count_max: usize) -> usize {
        let (count, ahead) = match self.begun.take() {
            Some((count, ahead)) => (count.min(items.len()), ahead),
            None => {
                let count = count_max.min(items.len());
                (count, self.sealer.begin_ahead(self.sealed(&items[..count])).await)
            }
        };
        let rest = &items[count..items.len().min(count + count_max)];
        if !rest.is_empty() {
            self.begun = Some((rest.len(), self.sealer.begin_ahead(self.sealed(rest)).await));
        }
        self.sealer.take_ahead(ahead).await;
        count
    }

    fn sealed<'a>(&self, items: &'a [Item]) -> Vec<&'a Received> {
        let sealed = items.iter().filter_map(|item| match item {
            Item::Message(message) if !self.is_plain(message) => Some(message),
            _ => None,
        });
        sealed.collect()
    }

    /// Opens an item. Also returns the reason why its message cannot be read, or why a change of members is not
    /// accepted.
    ///
    /// Not cancel safe: the future must be driven to its end.
    pub async fn open(&mut self, item: Item) -> Result<(Item, Option<Refusal>), Error> {
        self.confined = None;
        match item {
            Item::Message(message) if self.is_plain(&message) => Ok((Item::Message(message), None)),
            Item::Message(message) => {
                let opened = self.open_message(message).await?;
                if opened.is_plain {
                    self.plain.insert(opened.message.room_id, opened.message.subject.clone());
                } else {
                    self.plain.remove(&opened.message.room_id);
                }
                self.has_opened |= !opened.is_plain;
                Ok((Item::Message(opened.message), opened.refusal))
            }
            Item::Roster(change) => {
                // It may have become encrypted.
                self.plain.remove(&change.room_id);
                let refusal = match self.sealer.note(&change).await {
                    Ok(refusal) => refusal,
                    Err(error) => Some(self.confine(error).await?),
                };
                Ok((Item::Roster(change), refusal))
            }
            Item::CaughtUp => Ok((Item::CaughtUp, None)),
        }
    }

    async fn open_message(&mut self, message: Received) -> Result<Opened, Error> {
        if !self.has_many_rooms.load(Ordering::Relaxed) {
            return self.sealer.open(message).await;
        }
        let opened = self.sealer.open(message.clone()).await;
        match &opened {
            Err(error) if error.has(Reason::NotCertified) => {
                self.uncertified.insert(message.room_id, error.message.clone())
            }
            _ => self.uncertified.remove(&message.room_id),
        };
        match opened {
            Err(error) => Ok(Opened { message, refusal: Some(self.confine(error).await?), is_plain: false }),
            opened => opened,
        }
    }

    /// The reason why the last message of a room was refused, if its creator lacks a certificate.
    pub(crate) fn uncertified(&self, room: RoomId) -> Option<&str> {
        self.uncertified.get(&room).map(String::as_str)
    }

    /// Turns an error about one of many rooms into a refusal, so that the reading of the other rooms goes on.
    async fn confine(&mut self, error: Error) -> Result<Refusal, Error> {
        let refusal = match error.code {
            _ if !self.has_many_rooms.load(Ordering::Relaxed) => return Err(error),
            // The room needs a key store, which this program lacks.
            _ if error.situation == Situation::KeyStore && !self.sealer.is_lasting().await? => Refusal::KeyPending,
            // The user has lost the room while the item was on its way.
            ErrorCode::RoomNotFound | ErrorCode::RoomClosed => Refusal::KeyPending,
            // The room contradicts a pin or the trust file.
            ErrorCode::Corrupt if error.key_store_file().is_none() => Refusal::Misbound,
            ErrorCode::Forbidden if error.has(Reason::NotCertified) => Refusal::Misbound,
            _ => return Err(error),
        };
        tracing::warn!(%error, "the messages of a room cannot be decrypted");
        self.confined = Some(error);
        Ok(refusal)
    }

    /// The reason why this device refuses the whole room of the message that it has just refused; `None` if the
    /// refusal is about that message alone.
    pub(crate) async fn room_refusal(&mut self, message: &Received) -> Option<Error> {
        if self.confined.is_none() && self.sealer.knows_other_room(message).await {
            return Some(Error::unreadable(message, Refusal::Misbound));
        }
        self.confined.take()
    }

    /// Returns whether a message of an encrypted room was opened since the last [`finish`](Self::finish).
    pub fn has_opened(&self) -> bool {
        self.has_opened
    }

    /// Saves which messages were seen.
    pub async fn finish(&mut self) -> Result<(), Error> {
        if std::mem::take(&mut self.has_opened) { self.sealer.flush().await } else { Ok(()) }
    }
}

fn looks_sealed(message: &Received) -> bool {
    /// The tag and the length of `SealedBody::session_id`.
    const BEGINNING: [u8; 2] = [0x0a, 32];
    message.body.starts_with(&BEGINNING)
        && v1::SealedBody::decode(message.body.clone()).is_ok_and(|sealed| !sealed.ciphertext.is_empty())
}
