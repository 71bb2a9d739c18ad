//! One file of the journal, with its content in memory.
//!
//! The file is a header and a series of *frames*. Each frame is an encoded [`v1::Journal`] that changes the content,
//! behind its length and checksum. Writers append under a lock, and replace the file by a rename once most of it is
//! outdated. Readers take no lock: they stop before a frame that is incomplete, and the next writer cuts that off.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message as _;
use unibus_proto::signed::sha256;
use unibus_proto::v1;

use crate::error::reason::Detail;
use crate::{Error, ErrorCode, Situation};

/// The start of the header. The rest of it is the file's generation, which each replacement of the file increases.
const MAGIC: [u8; 8] = *b"unibusj1";
const HEADER_BYTES: usize = 16;
/// Size of a frame's prefix: the length in 4 bytes, and the first 8 bytes of the SHA-256 of the rest.
const PREFIX_BYTES: usize = 12;
/// A writer checks whether the file is mostly outdated each time that it has grown by this many bytes.
const COMPACTION_STEP_BYTES: u64 = 256 * 1024;

/// The place and the time of one use of the journal.
pub(crate) struct Place {
    /// The folder to write, and then those from which it begins as a copy. Empty for a journal in memory.
    pub folders: Vec<PathBuf>,
    /// The time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
}

impl Place {
    pub(super) fn has_mark(&self, name: &str) -> bool {
        self.folders.first().is_some_and(|folder| folder.join(name).exists())
    }

    pub(super) fn set_mark(&self, name: &str) -> io::Result<()> {
        self.folders.first().map_or(Ok(()), |folder| create_in(folder, name).map(drop))
    }
}

/// The content of a file.
pub(super) trait Content: Default {
    /// The name of the file.
    const NAME: &'static str;

    fn apply(&mut self, frame: v1::Journal);

    /// Returns the frames that give this content, without what has expired at `now_ms`.
    fn frames(&self, now_ms: u64) -> Vec<v1::Journal>;

    /// Drops what exceeds the limits, which are lower for content that exists only in memory.
    fn trim(&mut self, _is_on_disk: bool) {}
}

#[derive(Default)]
pub(super) struct JournalFile<T> {
    content: T,
    /// The header of the file that was read, and the end of its last complete frame. `None` while there is no file.
    read_to: Option<([u8; HEADER_BYTES], u64)>,
    is_seeded: bool,
    is_unwritable: bool,
}

impl<T: Content> JournalFile<T> {
    /// Returns the content, with what other programs have added.
    pub fn read(&mut self, place: &Place) -> Result<&T, Error> {
        let Some((own, earlier)) = place.folders.split_first() else { return Ok(&self.content) };
        self.read_on(own).map_err(|error| io_error(own, &error))?;
        if self.read_to.is_none() && !self.is_seeded {
            if let Some(folder) = earlier.iter().find(|folder| folder.join(T::NAME).exists()) {
                self.read_on(folder).map_err(|error| io_error(folder, &error))?;
                self.read_to = None;
            }
            self.is_seeded = true;
        }
        Ok(&self.content)
    }

    /// Applies and saves the frames that `decide` returns for the current content. A folder that can never be written is
    /// no error: the change then stays in memory.
    pub fn change(&mut self, place: &Place, decide: impl Fn(&T) -> Vec<v1::Journal>) -> Result<(), Error> {
        let frames = decide(self.read(place)?);
        if frames.is_empty() {
            return Ok(());
        }
        if let Some(folder) = place.folders.first().filter(|_| !self.is_unwritable) {
            match self.write(folder, place.now_ms, &decide) {
                Err(error) if is_lasting_fault(&error) => self.is_unwritable = true,
                written => return written.map_err(|error| io_error(folder, &error)),
            }
        }
        frames.into_iter().for_each(|frame| self.content.apply(frame));
        self.content.trim(false);
        Ok(())
    }

    fn write(&mut self, folder: &Path, now_ms: u64, decide: impl Fn(&T) -> Vec<v1::Journal>) -> io::Result<()> {
        let lock = create_in(folder, "lock")?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => ErrorKind::WouldBlock.into(),
            TryLockError::Error(error) => error,
        })?;
        self.read_on(folder)?;
        let frames = decide(&self.content);
        let bytes = encode_frames(&frames);
        let Some((header, end)) = self.read_to else {
            return self.replace(folder, &[encode_frames(&self.content.frames(now_ms)), bytes].concat(), now_ms);
        };

        let file = OpenOptions::new().write(true).open(folder.join(T::NAME))?;
        file.set_len(end)?;
        file.write_all_at(&bytes, end)?;
        // The time of the last check is not worth a sync.
        let is_only_time = |frame: &v1::Journal| {
            *frame == v1::Journal { access_checked_ms: frame.access_checked_ms, ..<_>::default() }
        };
        if !frames.iter().all(is_only_time) {
            file.sync_data()?;
        }
        let new_end = end + bytes.len() as u64;
        self.read_to = Some((header, new_end));
        frames.into_iter().for_each(|frame| self.content.apply(frame));
        self.content.trim(true);

        if new_end / COMPACTION_STEP_BYTES > end / COMPACTION_STEP_BYTES {
            let current = encode_frames(&self.content.frames(now_ms));
            if new_end > 2 * current.len() as u64 {
                self.replace(folder, &current, now_ms)?;
            }
        }
        Ok(())
    }

    /// Replaces the file with one of these encoded frames, and reads it. The caller holds the lock.
    fn replace(&mut self, folder: &Path, frames: &[u8], now_ms: u64) -> io::Result<()> {
        let before = self.read_to.and_then(|(header, _)| header.last_chunk().copied()).map_or(0, u64::from_be_bytes);
        // The time keeps a file that somebody has deleted apart from its successor.
        let generation = now_ms.max(before.wrapping_add(1));
        let mut draft = create_in(folder, "draft")?;
        draft.set_len(0)?;
        draft.write_all(&[&MAGIC, &generation.to_be_bytes(), frames].concat())?;
        draft.sync_all()?;
        fs::rename(folder.join("draft"), folder.join(T::NAME))?;
        File::open(folder)?.sync_all()?;
        self.read_on(folder)
    }

    /// Applies the frames that were added since the last call. A missing file, or one without a header, changes nothing.
    fn read_on(&mut self, folder: &Path) -> io::Result<()> {
        let mut header = [0; HEADER_BYTES];
        let opened = File::open(folder.join(T::NAME));
        let file = match opened.and_then(|file| file.read_exact_at(&mut header, 0).map(|()| file)) {
            Ok(file) if header.starts_with(&MAGIC) => file,
            Err(error) if !is_lasting_fault(&error) && error.kind() != ErrorKind::UnexpectedEof => return Err(error),
            _ => {
                self.read_to = None;
                return Ok(());
            }
        };

        let length = file.metadata()?.len();
        let known = self.read_to.filter(|(known, end)| *known == header && *end <= length);
        let start = known.map_or(HEADER_BYTES as u64, |(_, end)| end);
        let mut bytes = vec![0; length.saturating_sub(start) as usize];
        match file.read_exact_at(&mut bytes, start) {
            // A writer has just cut off an incomplete frame.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return self.read_on(folder),
            read => read?,
        }
        if known.is_none() {
            self.content = T::default();
        }
        let (frames, used) = decode_frames(bytes.into());
        frames.into_iter().for_each(|frame| self.content.apply(frame));
        self.read_to = Some((header, start + used as u64));
        Ok(())
    }
}

fn encode_frames(frames: &[v1::Journal]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for payload in frames.iter().map(v1::Journal::encode_to_vec) {
        bytes.extend((payload.len() as u32).to_be_bytes());
        bytes.extend(&sha256(&payload)[..PREFIX_BYTES - 4]);
        bytes.extend(payload);
    }
    bytes
}

/// Returns the intact frames, and the end of the last one. A damaged frame costs only its own content, unless the damage
/// is in its length.
fn decode_frames(bytes: Bytes) -> (Vec<v1::Journal>, usize) {
    let mut frames = Vec::new();
    let mut used = 0;
    let mut at = 0;
    while let Some((length, checksum)) = bytes.get(at..at + PREFIX_BYTES).and_then(<[u8]>::split_first_chunk) {
        let start = at + PREFIX_BYTES;
        at = start + u32::from_be_bytes(*length) as usize;
        if at > bytes.len() {
            break;
        }
        let payload = bytes.slice(start..at);
        if sha256(&payload).starts_with(checksum) {
            frames.extend(v1::Journal::decode(payload).ok());
            used = at;
        }
    }
    (frames, used)
}

fn create_in(folder: &Path, name: &str) -> io::Result<File> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    OpenOptions::new().append(true).create(true).mode(0o600).open(folder.join(name))
}

/// Returns whether an error says that the folder is not there for this program, unlike a full or broken disk.
fn is_lasting_fault(error: &io::Error) -> bool {
    use ErrorKind::{NotADirectory, NotFound, PermissionDenied, ReadOnlyFilesystem};

    matches!(error.kind(), NotADirectory | NotFound | PermissionDenied | ReadOnlyFilesystem)
}

fn io_error(folder: &Path, error: &io::Error) -> Error {
    let (code, why) = match error.kind() {
        ErrorKind::WouldBlock => (ErrorCode::Overloaded, "another program of this machine keeps it locked".into()),
        _ => (ErrorCode::Corrupt, error.to_string()),
    };
    let found = Error::new(code, format!("journal of this machine in {}: {why}", folder.display()));
    Error { situation: Situation::KeyStore, ..found }.with_detail(Detail::KeyStore(folder.into(), Some(error.kind())))
}
