//! Blobs: the stored content of files. A blob is encrypted part by part with a key of its own, which only the readers
//! of the message that names the blob get.
//!
//! `upload.rs` tells the nodes which parts make a blob, `capacity.rs` refuses a blob that cannot fit into its room, and
//! `download.rs` fetches parts. `spool.rs` holds the parts of shared history back until the blob is known to fit.

mod capacity;
mod download;
mod spool;
mod upload;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use chacha20poly1305::aead::{Aead, KeyInit};
use chacha20poly1305::{Key, XChaCha20Poly1305, XNonce};
use futures::future::try_join;
use prost::Message as _;
use ring::digest;
use unibus_host::warning::WarningCode;
use unibus_macros::compiled_once;
use unibus_proto::limits::FILE_PART_BYTES;
use unibus_proto::v1::{Blob, Header, PartRun, RoomPolicy};

use crate::message::ack::Receipt;
use crate::message::forwarding::BLOB_TYPE_HEADER;
use crate::rpc::rooms::RoomKey;
use crate::transport::platform::random;
use crate::transport::warnings::Warnings;
use crate::{Client, Error, ErrorCode, Message, Publisher, Received};
use download::Download;
use spool::Spool;
pub(super) use upload::TrackedUpload;

/// Maximum number of uploaded file parts that may be unacknowledged, which amounts to 8 MiB. The publisher may hold
/// some of them back before it sends them.
const UNACKED_PARTS_MAX: usize = 32;

/// Encrypts or decrypts the parts of a blob in order, and hashes the ciphertext. The nonce of a part includes its
/// number, and whether it is the last part.
struct PartCipher {
    cipher: XChaCha20Poly1305,
    prefix: [u8; 19],
    next: u32,
    ciphertext_hash: digest::Context,
}

impl PartCipher {
    fn new(key: [u8; 32], prefix: [u8; 19]) -> Self {
        let cipher = XChaCha20Poly1305::new(&Key::from(key));
        Self { cipher, prefix, next: 0, ciphertext_hash: digest::Context::new(&digest::SHA256) }
    }

    fn next_nonce(&mut self, is_last: bool) -> Result<XNonce, Error> {
        let mut nonce = [0; 24];
        nonce[..19].copy_from_slice(&self.prefix);
        nonce[19..23].copy_from_slice(&self.next.to_be_bytes());
        nonce[23] = is_last.into();
        let next = self.next.checked_add(1);
        self.next = next.ok_or_else(|| Error::new(ErrorCode::Invalid, "blob: the file exceeds the 1 PiB limit"))?;
        Ok(XNonce::from(nonce))
    }

    fn seal(&mut self, part: &[u8], is_last: bool) -> Result<Bytes, Error> {
        let nonce = self.next_nonce(is_last)?;
        let sealed: Bytes = self.cipher.encrypt(&nonce, part).expect("a part is short").into();
        self.ciphertext_hash.update(&sealed);
        Ok(sealed)
    }

    fn open(&mut self, sealed: &[u8], is_last: bool) -> Result<Bytes, Error> {
        let (number, nonce) = (self.next, self.next_nonce(is_last)?);
        self.ciphertext_hash.update(sealed);
        let opened = self.cipher.decrypt(&nonce, sealed);
        opened.map(Bytes::from).map_err(|_| corrupt_blob_error(&format!("part {number} was altered or replaced")))
    }
}

fn corrupt_blob_error(what: &str) -> Error {
    Error::new(ErrorCode::Corrupt, format!("blob: {what}; discard the data that was already read"))
}

/// Writes a blob into a room. It fails with `QUOTA_EXCEEDED` if the room's retention or quota cannot keep the
/// blob, and with `DISK_FULL` if too little of the quota is left.
#[doc(hidden)]
pub struct BlobWriter {
    publisher: Publisher,
    cipher: PartCipher,
    blob: Blob,
    /// Bytes that are not sent yet. After the first write, at least one byte stays here, because the last part is
    /// encrypted with a different nonce.
    unsent: BytesMut,
    receipts: VecDeque<Receipt>,
    policy: RoomPolicy,
    /// The room's quota in bytes.
    quota_bytes: Option<u64>,
    /// Holds the encrypted parts back while the blob may still turn out too large for the room.
    spool: Option<Spool>,
    warnings: Arc<Warnings>,
    /// `None` if the nodes take the parts for ordinary entries.
    pub(super) upload: Option<TrackedUpload>,
}

#[compiled_once]
impl Client {
    /// Begins to write a blob into a room. `name` is the name of the file.
    #[doc(hidden)]
    pub async fn write_blob(&self, room: impl Into<RoomKey>, name: &str) -> Result<BlobWriter, Error> {
        self.begin_blob(room.into(), name, false).await
    }

    /// Begins to write a blob. If `is_tracked` is set and the nodes support it, they track its upload, which the caller must
    /// then complete.
    pub(super) async fn begin_blob(&self, room: RoomKey, name: &str, is_tracked: bool) -> Result<BlobWriter, Error> {
        let (key, prefix) = (random::<32>(&self.core.platform), random::<19>(&self.core.platform));
        let blob = Blob {
            name: name.into(),
            key: Bytes::copy_from_slice(&key),
            nonce_prefix: Bytes::copy_from_slice(&prefix),
            ..Blob::default()
        };
        let (publisher, quotas) = try_join(self.publisher(room).open(), self.quotas()).await?;
        let unsent = BytesMut::with_capacity(2 * FILE_PART_BYTES);
        let receipts = VecDeque::new();
        let policy = publisher.room().policy.unwrap_or_default();
        let quota_bytes = quotas.limit(&publisher.room().subject, Some(policy));
        let is_ample = capacity::fits_retention(policy, name, spool::BYTES_MAX)
            && capacity::check_quota(publisher.room(), quota_bytes, name, spool::BYTES_MAX).is_ok();
        let upload = is_tracked.then(|| TrackedUpload::begin(self, publisher.room()));
        let spool = (!is_ample && !is_tracked).then(Spool::default);
        Ok(BlobWriter {
            publisher,
            cipher: PartCipher::new(key, prefix),
            blob,
            unsent,
            receipts,
            policy,
            quota_bytes,
            spool,
            warnings: self.core.shared(),
            upload,
        })
    }

    /// Begins to read the blob that a message of `room` describes.
    #[doc(hidden)]
    pub fn read_blob(&self, room: impl Into<RoomKey>, blob: Blob) -> Result<BlobReader, Error> {
        let fields = (<[u8; 32]>::try_from(&blob.key[..]), <[u8; 19]>::try_from(&blob.nonce_prefix[..]));
        let (Ok(key), Ok(prefix)) = fields else { return Err(corrupt_blob_error("its key is malformed")) };
        let parts: u64 = blob.parts.iter().map(|run| u64::from(run.count)).sum();
        if blob.parts.iter().any(|run| run.count == 0) || parts != blob.size.div_ceil(FILE_PART_BYTES as u64).max(1) {
            return Err(corrupt_blob_error("its size does not match its number of parts"));
        }
        let download = Download::new(self.clone(), room.into(), blob.parts);
        Ok(BlobReader {
            download,
            cipher: PartCipher::new(key, prefix),
            parts_left: parts,
            fetched: VecDeque::new(),
            hash: blob.hash,
        })
    }
}

#[compiled_once]
impl BlobWriter {
    /// Announces the blob's size, and fails if it does not fit. See
    /// [`FileWriter::expect_size`](crate::FileWriter::expect_size).
    pub(crate) fn expect_size(&mut self, size: u64) -> Result<(), Error> {
        self.require_size_fits_room(size)?;
        if self.blob.size == 0 {
            self.spool = None;
        }
        Ok(())
    }

    fn require_size_fits_room(&self, size: u64) -> Result<(), Error> {
        let may_fit = match self.upload {
            Some(_) => capacity::may_fit_retention(self.policy, size),
            None => capacity::fits_retention(self.policy, &self.blob.name, size),
        };
        if may_fit {
            return capacity::check_quota(self.publisher.room(), self.quota_bytes, &self.blob.name, size);
        }
        let is_harmless = self.receipts.is_empty() || self.upload.is_some();
        let effect =
            if is_harmless { "nothing was stored" } else { "its first parts may have pushed out older messages" };
        let message = format!(
            "store the file {:?}: found at least {size} bytes, but the room's retention cannot keep all its parts and its \
             message within {}; {effect}; raise the limit with `unibusctl room update`",
            self.blob.name,
            capacity::describe_retention_limits(self.policy)
        );
        let error = Error::new(ErrorCode::QuotaExceeded, message);
        Err(if is_harmless { error } else { error.after_partial_effect() })
    }

    /// Appends bytes to the blob. Waits while too many parts are unacknowledged.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.blob.size += bytes.len() as u64;
        self.require_size_fits_room(self.blob.size)?;
        self.unsent.extend_from_slice(bytes);
        while self.unsent.len() > FILE_PART_BYTES {
            let part = self.unsent.split_to(FILE_PART_BYTES);
            self.encrypt_and_store_part(&part, false).await?;
        }
        Ok(())
    }

    async fn encrypt_and_store_part(&mut self, part: &[u8], is_last: bool) -> Result<(), Error> {
        let sealed = self.cipher.seal(part, is_last)?;
        if let Some(spool) = self.spool.as_mut().filter(|_| !is_last) {
            match spool.push(&sealed) {
                Ok(()) => return Ok(()),
                Err(error) => self.warnings.raise(&WarningCode::NotSaved.with(format!(
                    "cannot write a temporary file, so a file is sent before its size is known: {error}; set TMPDIR to \
                     a writable folder with free space"
                ))),
            }
        }

        if let Some(mut spool) = self.spool.take() {
            let unread = |why| Error::new(ErrorCode::Internal, format!("blob: read its temporary file: {why}"));
            while let Some(earlier) = spool.pop().map_err(unread)? {
                self.send_encrypted_part(earlier).await?;
            }
        }
        self.send_encrypted_part(sealed).await
    }

    async fn send_encrypted_part(&mut self, sealed: Bytes) -> Result<(), Error> {
        let position = self.upload.as_ref().map(TrackedUpload::position);
        self.receipts.push_back(self.publisher.enqueue_part_of(position, sealed).await?);
        self.upload.iter().for_each(TrackedUpload::count_part);
        while self.receipts.len() > UNACKED_PARTS_MAX {
            self.await_oldest_part().await?;
        }
        Ok(())
    }

    /// Waits until the oldest part is stored.
    async fn await_oldest_part(&mut self) -> Result<(), Error> {
        let Some(receipt) = self.receipts.pop_front() else { return Ok(()) };
        let first_sequence = receipt.await?.sequence.0;
        match self.blob.parts.last_mut() {
            Some(run) if run.first_sequence.saturating_add(u64::from(run.count)) == first_sequence => run.count += 1,
            _ => self.blob.parts.push(PartRun { first_sequence, count: 1 }),
        }
        Ok(())
    }

    /// Makes the nodes delete the parts of a tracked upload.
    pub(super) async fn abandon(&mut self) {
        let Some(upload) = &mut self.upload else { return };
        // The first part would begin the upload anew if it arrived later.
        if let Some(first) = self.receipts.pop_front().filter(|_| self.blob.parts.is_empty()) {
            drop(first.await);
        }
        upload.abandon().await;
    }

    /// Returns once the whole blob is stored. Readers find it only through a [message](Message::of_blob) that names
    /// it. Unlike a [`FileWriter`](crate::FileWriter), this writer does not notice that a restore has lost parts.
    pub async fn finish(mut self) -> Result<Blob, Error> {
        self.store_last_part().await
    }

    /// Like [`finish`](Self::finish), but leaves the upload to the caller. Nothing may be written afterwards.
    pub(super) async fn store_last_part(&mut self) -> Result<Blob, Error> {
        self.require_size_fits_room(self.blob.size)?;
        let last = self.unsent.split();
        self.encrypt_and_store_part(&last, true).await?;
        while !self.receipts.is_empty() {
            self.await_oldest_part().await?;
        }
        self.publisher.flush().await?;
        Ok(Blob {
            hash: Bytes::copy_from_slice(self.cipher.ciphertext_hash.clone().finish().as_ref()),
            ..self.blob.clone()
        })
    }
}

impl Message {
    /// Creates the message that names a blob. Its body holds the blob's key.
    #[doc(hidden)]
    pub fn of_blob(blob: &Blob) -> Self {
        Self::new(blob.encode_to_vec()).header(BLOB_TYPE_HEADER.0, BLOB_TYPE_HEADER.1)
    }
}

impl Received {
    /// Returns the blob that this message names, or `None` for an ordinary message.
    #[doc(hidden)]
    pub fn blob(&self) -> Option<Blob> {
        if let Some(file) = &self.loaded_file {
            return Some(Blob::clone(file));
        }
        let is_named = |header: &Header| (&*header.name, &*header.value) == BLOB_TYPE_HEADER;
        // A message that cannot be decrypted is shown without its body, which would decode as a file without parts.
        let has_body = !self.body.is_empty();
        (has_body && self.headers.iter().any(is_named)).then(|| Blob::decode(self.body.clone()).ok())?
    }
}

/// Downloads and decrypts a blob part by part.
#[doc(hidden)]
pub struct BlobReader {
    download: Download,
    cipher: PartCipher,
    /// Number of parts that were not returned yet.
    parts_left: u64,
    fetched: VecDeque<Bytes>,
    hash: Bytes,
}

#[compiled_once]
impl BlobReader {
    /// Returns the next part, or `None` after the last one. Do not use the bytes before `None` is returned, because the
    /// hash is verified only then.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        if self.parts_left == 0 {
            let ciphertext_hash = self.cipher.ciphertext_hash.clone().finish();
            return if ciphertext_hash.as_ref() == &self.hash[..] {
                Ok(None)
            } else {
                Err(corrupt_blob_error("its content does not match its hash, so a member has replaced it"))
            };
        }
        if self.fetched.is_empty() {
            self.fetched = self.download.next().await?.into();
        }
        let sealed = self.fetched.pop_front().ok_or_else(|| corrupt_blob_error("a part is missing"))?;
        if sealed.is_empty() {
            let message = "blob: the file was deleted from its room; discard the data that was already read";
            return Err(Error::new(ErrorCode::OutOfRange, message));
        }
        self.parts_left -= 1;
        self.cipher.open(&sealed, self.parts_left == 0).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_open_in_their_order_only_and_the_last_is_the_last() {
        let parts_of = || PartCipher::new([1; 32], [2; 19]);
        let mut writer = parts_of();
        let parts = [writer.seal(b"one", false), writer.seal(b"two", true)].map(|part| part.expect("sealed"));
        let mut reader = parts_of();
        assert_eq!(reader.open(&parts[0], false).expect("the first"), "one");
        assert_eq!(reader.open(&parts[1], true).expect("the last"), "two");
        assert_eq!(reader.ciphertext_hash.finish().as_ref(), writer.ciphertext_hash.finish().as_ref());
        assert!(parts_of().open(&parts[1], true).is_err(), "another place");
        assert!(parts_of().open(&parts[0], true).is_err(), "cut off after the first");
        let mut altered = parts[0].to_vec();
        altered[1] ^= 1;
        assert!(parts_of().open(&altered, false).is_err());
    }
}
