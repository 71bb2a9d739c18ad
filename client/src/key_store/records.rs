//! A transaction on the key store. It seals and opens records, and finds each in the file of keys, in the folder of
//! pins, or in memory.

use std::any::Any;
use std::cell::OnceCell;
use std::fs::File;
use std::path::Path;

use chacha20poly1305::XNonce;
use chacha20poly1305::aead::{Aead, Payload};
use parking_lot::MutexGuard;
use serde::Serialize;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use super::error::store_error;
use super::keys_file::KeysFile;
use super::pin_pages::{self, PinPages, is_pin};
use super::{Changes, SealedChange, Store};
use crate::transport::platform::{SharedPlatform, random};
use crate::{Error, ErrorCode};

const NONCE_BYTES: usize = 24;
/// The name prefix of the records that refuse an older value of a key. A backup is older by nature, so its reader does
/// not see them.
const BASIS_RECORD_PREFIX: &str = "basis/";

/// The files of a key store, locked for one transaction.
pub(super) struct LockedFiles<'a> {
    store: &'a Store,
    is_writing: bool,
    /// The file of keys, which is opened when it is first needed. Most transactions use only pins.
    keys: OnceCell<KeysFile<'a>>,
    pins: PinPages<'a>,
    /// This field comes last, so that the lock is released after the file of keys has been closed.
    _lock: Option<File>,
}

impl<'a> LockedFiles<'a> {
    /// Fails with `OVERLOADED` if another transaction holds the lock.
    pub fn try_lock(store: &'a Store, is_writing: bool) -> Result<Self, Error> {
        let lock = pin_pages::try_lock(&store.pins_dir, is_writing)?;
        Ok(Self { store, is_writing, keys: OnceCell::new(), pins: PinPages::new(&store.pins_dir), _lock: lock })
    }

    pub fn is_writing(&self) -> bool {
        self.is_writing
    }

    pub fn keys(&self) -> Result<&KeysFile<'a>, Error> {
        if let Some(keys) = self.keys.get() {
            return Ok(keys);
        }
        let open = if self.is_writing { KeysFile::open_to_write } else { KeysFile::open_to_read };
        let keys = open(&self.store.keys_path)?;
        Ok(self.keys.get_or_init(|| keys))
    }
}

/// A pin's value, with the name and the stored bytes from which it was decoded.
pub(super) struct DecodedPin {
    name: String,
    stored: Vec<u8>,
    value: Box<dyn Any + Send>,
}

/// A transaction on the key store, through which named records are read and changed.
pub(crate) struct Records<'a> {
    pub(super) store: &'a Store,
    platform: SharedPlatform,
    /// `None` if the store has nothing on disk.
    pub(super) files: Option<LockedFiles<'a>>,
    in_memory_changes: MutexGuard<'a, Changes>,
    /// The records that this transaction has written or removed, and not committed yet.
    changes: Changes,
}

impl<'a> Records<'a> {
    pub(super) fn new(store: &'a Store, platform: &SharedPlatform, files: Option<LockedFiles<'a>>) -> Self {
        let in_memory_changes = store.in_memory_changes.lock();
        Self { store, platform: platform.clone(), files, in_memory_changes, changes: Changes::new() }
    }

    /// Returns whether the store is [a view for reading a backup](super::KeyStore::for_backup).
    pub fn is_for_backup(&self) -> bool {
        self.store.is_for_backup
    }

    /// Returns whether the record `name` on disk counts as absent.
    fn hides(&self, name: &str) -> bool {
        self.is_for_backup() && name.starts_with(BASIS_RECORD_PREFIX)
    }

    /// Reads a record, uncommitted changes included.
    pub fn get<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let path = if is_pin(name) { &self.store.pins_dir } else { &self.store.keys_path };
        if let Some(changed) = self.changes.get(name).or_else(|| self.in_memory_changes.get(name)) {
            return changed.as_ref().map(|json| decode(path, name, json)).transpose();
        }
        match &self.files {
            Some(files) if is_pin(name) => self.unseal(path, name, files.pins.get(name)?),
            Some(_) if !self.hides(name) => self.get_from_keys_file(name),
            _ => Ok(None),
        }
    }

    /// Like [`get`](Self::get), for a pin that may be large and is read many times in a row. The pin is decrypted and
    /// decoded again only if its stored bytes have changed, or if another pin was read this way meanwhile.
    pub fn get_cached_pin<T: DeserializeOwned + Clone + Send + 'static>(&self, name: &str) -> Result<Option<T>, Error> {
        let changed = self.changes.get(name).or_else(|| self.in_memory_changes.get(name));
        let stored = match (changed, &self.files) {
            (Some(json), _) => json.as_ref().map(|json| json.to_vec()),
            (None, Some(files)) => files.pins.get(name)?,
            (None, None) => None,
        };
        let Some(stored) = stored else { return Ok(None) };

        let mut last = self.store.last_decoded_pin.lock();
        let unchanged = last.as_ref().filter(|last| last.name == name && last.stored == stored);
        if let Some(value) = unchanged.and_then(|last| last.value.downcast_ref::<T>()) {
            return Ok(Some(value.clone()));
        }
        let value: Option<T> = self.get(name)?;
        *last = value.clone().map(|value| DecodedPin { name: name.into(), stored, value: Box::new(value) });
        Ok(value)
    }

    /// Reads a committed record from the file of keys, whatever its kind.
    pub(super) fn get_from_keys_file<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let Some(files) = &self.files else { return Ok(None) };
        self.unseal(&self.store.keys_path, name, files.keys()?.get(name)?)
    }

    fn unseal<T: DeserializeOwned>(
        &self,
        path: &Path,
        name: &str,
        sealed: Option<Vec<u8>>,
    ) -> Result<Option<T>, Error> {
        let Some(sealed) = sealed else { return Ok(None) };
        let json = sealed.split_first_chunk::<NONCE_BYTES>().and_then(|(nonce, msg)| {
            self.store.cipher.decrypt(&XNonce::from(*nonce), Payload { msg, aad: name.as_bytes() }).ok()
        });
        let Some(json) = json.map(Zeroizing::new) else {
            let why = format!("record {name} was damaged, or is another device's record");
            return Err(store_error(ErrorCode::Corrupt, path, why));
        };
        decode(path, name, &json).map(Some)
    }

    pub(super) fn seal(&self, name: &str, json: &[u8]) -> Vec<u8> {
        let nonce: [u8; NONCE_BYTES] = random(&self.platform);
        let payload = Payload { msg: json, aad: name.as_bytes() };
        let sealed = self.store.cipher.encrypt(&XNonce::from(nonce), payload).expect("a record is short");
        [&nonce[..], &sealed].concat()
    }

    /// Returns the names of the committed records that begin with `prefix`, which must reach to the first slash.
    pub fn names(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let mut names = match &self.files {
            Some(files) if is_pin(prefix) => files.pins.names(prefix)?,
            Some(files) => files.keys()?.names(prefix)?,
            None => Vec::new(),
        };
        names.retain(|name| !self.in_memory_changes.contains_key(name) && !self.hides(name));
        let in_memory =
            self.in_memory_changes.range(prefix.to_owned()..).take_while(|(name, _)| name.starts_with(prefix));
        names.extend(in_memory.filter(|(_, value)| value.is_some()).map(|(name, _)| name.clone()));
        names.sort_unstable();
        Ok(names)
    }

    /// Changes a record; takes effect with [`commit`](Self::commit).
    pub fn put(&mut self, name: &str, value: &impl Serialize) {
        let value = serde_json::to_vec(value).expect("maps have text for keys");
        self.changes.insert(name.into(), Some(Zeroizing::new(value)));
    }

    /// Removes a record; takes effect with [`commit`](Self::commit).
    pub fn remove(&mut self, name: &str) {
        self.changes.insert(name.into(), None);
    }

    /// Writes and syncs the changes so far. The changes of keys come first, all or none. The pins of each room, subject
    /// and user are then changed all or none, so commit between two of them if their order matters after a crash.
    pub fn commit(&mut self) -> Result<(), Error> {
        let mut changes = std::mem::take(&mut self.changes);
        let Some(files) = self.files.as_ref().filter(|files| files.is_writing) else {
            // A removal is remembered only to hide a record on disk.
            if self.files.is_none() {
                for (name, _) in changes.extract_if(.., |_, json| json.is_none()) {
                    self.in_memory_changes.remove(&name);
                }
            }
            self.in_memory_changes.extend(changes);
            return Ok(());
        };

        let sealed = changes.into_iter().map(|(name, json)| {
            let sealed = json.map(|json| self.seal(&name, &json));
            (name, sealed)
        });
        let (pins, keys): (Vec<SealedChange>, Vec<SealedChange>) = sealed.partition(|(name, _)| is_pin(name));
        if !keys.is_empty() {
            files.keys()?.write(&keys)?;
        }
        if !pins.is_empty() {
            files.pins.write(pins)?;
        }
        Ok(())
    }
}

fn decode<T: DeserializeOwned>(path: &Path, name: &str, json: &[u8]) -> Result<T, Error> {
    // The seal was intact, so the record is not damaged.
    serde_json::from_slice(json).map_err(|_| {
        store_error(ErrorCode::VersionSkew, path, format!("record {name} was written in a different format version"))
    })
}
