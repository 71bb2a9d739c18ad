//! Writing and reading the rows of a snapshot page by page, since there may be more than fit into memory.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use bytes::{Buf, Bytes, BytesMut};
use futures::future::BoxFuture;
use unibus_proto::stored::rows::{self as block, BlockBuilder, FILE_BYTES, HEADER_BYTES, RowPage};

use super::manifest::RowsFile;
use super::unchanged::{UnchangedFiles, WrittenFile};
use crate::env::{Disk, DiskFile, Env, OpenMode};
use crate::error::{Damage, StoreError, io_at};
use crate::file_hash::{self, FileHasher, open_whole};
use crate::segment::FileOwner;
use crate::tables::RowSum;

/// Number of rows per page: large enough to need few pages, small enough to fit in memory.
pub const PAGE_ROWS: usize = 1024;
/// Bytes per read of a row file.
const READ_CHUNK_BYTES: u64 = 1 << 20;

/// The source of a snapshot's rows, which must not change while the snapshot is written.
pub trait RowSource: Send + Sync {
    /// Reads the first `limit` rows whose keys are greater than `after`. Empty after the last row.
    fn scan<'a>(&'a self, after: Option<&'a [u8]>, limit: usize) -> BoxFuture<'a, Result<RowPage, StoreError>>;

    /// Returns the target size in bytes of a row file, as the average distance between the rows after which a file may
    /// end. Never 0.
    fn end_distance(&self) -> u64 {
        block::END_DISTANCE_BYTES
    }

    /// Checks the hash, count and size of all rows that were written to the snapshot. An error makes the snapshot fail.
    fn check(&self, _sum: RowSum) -> Result<(), StoreError> {
        Ok(())
    }
}

/// Writes `rows` into files that are named after their hashes, and that are durable once `dir` is synced. Reuses the
/// `unchanged` files that are still intact. Afterwards `unchanged` lists the files of this snapshot.
pub(super) async fn write<E: Env>(
    env: &E,
    dir: &Path,
    owner: FileOwner,
    rows: &dyn RowSource,
    unchanged: &mut UnchangedFiles,
) -> Result<Vec<RowsFile>, StoreError> {
    let end_distance = rows.end_distance();
    let mut writer = RowsWriter {
        env,
        dir,
        owner,
        end_distance,
        finished_files: vec![],
        open: None,
        block: BlockBuilder::default(),
    };
    loop {
        // Between two files, the next row tells whether an unchanged file follows.
        let limit = if writer.open.is_some() { PAGE_ROWS } else { 1 };
        let page = rows.scan(writer.last_key(), limit).await?;
        if page.is_empty() {
            break;
        }
        for (key, value) in &page {
            if writer.open.is_none()
                && let Some(written) = unchanged.file_starting_at(key, end_distance)
                && is_row_file_intact(env, dir, &written.file).await
            {
                writer.finished_files.push(written.clone());
                break;
            }
            writer.push(key, value).await?;
        }
    }
    // A file that ends only because the rows do is left out, since it would take later rows.
    let ended = UnchangedFiles::of(&writer.finished_files, end_distance);
    writer.end_file().await?;
    rows.check(writer.finished_files.iter().fold(RowSum::default(), |sum, written| sum.plus(written.sum)))?;
    *unchanged = ended;
    Ok(writer.finished_files.into_iter().map(|written| written.file).collect())
}

/// Returns whether a row file is readable and has the expected hash. If not, it must be written again.
async fn is_row_file_intact<E: Env>(env: &E, dir: &Path, expected: &RowsFile) -> bool {
    let length = expected.sum.length;
    let Ok(file) = open_whole(env, &dir.join(expected.name()), length).await else { return false };
    let mut hasher = FileHasher::default();
    file_hash::read(&mut hasher, &file, length).await.is_ok() && hasher.sum() == expected.sum
}

struct RowsWriter<'a, E: Env> {
    env: &'a E,
    dir: &'a Path,
    owner: FileOwner,
    end_distance: u64,
    finished_files: Vec<WrittenFile>,
    open: Option<OpenRowFile<<E::Disk as Disk>::File>>,
    block: BlockBuilder,
}

/// The row file that is being written.
struct OpenRowFile<F> {
    file: F,
    path: PathBuf,
    first_key: Bytes,
    last_key: Bytes,
    sum: RowSum,
    hasher: FileHasher,
}

impl<F: DiskFile> OpenRowFile<F> {
    async fn put(&mut self, bytes: Bytes) -> Result<(), StoreError> {
        let at = self.hasher.length();
        self.hasher.update(&bytes);
        let length = bytes.len() as u64;
        self.file.write_at(at, vec![bytes]).await.map_err(io_at("write", &self.path))?;
        // Only a hint, so that the later sync finds less to do.
        self.file.writeback(at, length).await.ok();
        Ok(())
    }

    async fn put_block(&mut self, block: &mut BlockBuilder, owner: FileOwner) -> Result<(), StoreError> {
        self.put(block.take(owner, self.hasher.length())).await
    }
}

impl<E: Env> RowsWriter<'_, E> {
    fn last_key(&self) -> Option<&[u8]> {
        let open = self.open.as_ref().map(|open| &open.last_key[..]);
        open.or_else(|| self.finished_files.last().map(|written| &written.last_key[..]))
    }

    async fn push(&mut self, key: &Bytes, value: &Bytes) -> Result<(), StoreError> {
        let open = match self.open.take() {
            Some(open) => open,
            None => self.begin_file(key).await?,
        };
        let open = self.open.insert(open);
        self.block.push(key, value);
        open.sum.add(key, value);
        open.last_key = key.clone();
        let is_last = block::ends_file(open.sum.bytes, self.end_distance, key, value);
        if self.block.is_full() {
            open.put_block(&mut self.block, self.owner).await?;
        }
        if is_last || open.hasher.length() >= FILE_BYTES { self.end_file().await } else { Ok(()) }
    }

    async fn begin_file(&self, key: &Bytes) -> Result<OpenRowFile<<E::Disk as Disk>::File>, StoreError> {
        let path = self.dir.join(format!("rows-{}.tmp", self.finished_files.len()));
        let file = self.env.disk().open(&path, OpenMode::Truncate).await.map_err(io_at("create", &path))?;
        let first_key = key.clone();
        let last_key = key.clone();
        let mut open =
            OpenRowFile { file, path, first_key, last_key, sum: RowSum::default(), hasher: FileHasher::default() };
        open.put(block::header(self.owner)).await?;
        Ok(open)
    }

    async fn end_file(&mut self) -> Result<(), StoreError> {
        let Some(mut open) = self.open.take() else { return Ok(()) };
        if self.block.rows() > 0 {
            open.put_block(&mut self.block, self.owner).await?;
        }
        let OpenRowFile { file, path, first_key, last_key, sum, hasher } = open;
        // A failed sync loses only this file, which is written again and never synced again.
        file.sync_data().await.map_err(io_at("sync", &path))?;
        let file = RowsFile { first_key, rows: sum.rows, sum: hasher.sum() };
        let to = self.dir.join(file.name());
        self.env.disk().rename(&path, &to).await.map_err(io_at("rename", &to))?;
        self.finished_files.push(WrittenFile { file, last_key, sum });
        Ok(())
    }
}

/// Reads the rows of a snapshot page by page. Each page is verified, and each file's hash is verified after its last
/// page. Do not rely on any row until all pages have been read.
pub struct RowPages<E: Env> {
    env: E,
    owner: FileOwner,
    files: VecDeque<(RowsFile, PathBuf)>,
    current_file: Option<RowFileReader<<E::Disk as Disk>::File>>,
    #[cfg(test)]
    memory: Option<RowPage>,
}

/// The row file that is being read.
struct RowFileReader<F> {
    file: F,
    path: PathBuf,
    expected: RowsFile,
    hasher: FileHasher,
    rows: u64,
    /// Bytes that were read but not returned yet; they begin at `undecoded_offset` in the file.
    undecoded_bytes: Bytes,
    undecoded_offset: u64,
}

impl<E: Env> RowPages<E> {
    pub(crate) fn new(env: E, owner: FileOwner, files: impl IntoIterator<Item = (RowsFile, PathBuf)>) -> Self {
        Self {
            env,
            owner,
            files: files.into_iter().collect(),
            current_file: None,
            #[cfg(test)]
            memory: None,
        }
    }

    /// Creates a reader that returns `rows` from memory as a single page, for tests.
    #[cfg(test)]
    pub(crate) fn of(env: E, owner: FileOwner, rows: RowPage) -> Self {
        Self { memory: Some(rows), ..Self::new(env, owner, []) }
    }

    /// Reads the next rows; `None` after the last ones.
    pub async fn next(&mut self) -> Result<Option<RowPage>, StoreError> {
        #[cfg(test)]
        if let Some(rows) = self.memory.take() {
            return Ok(Some(rows));
        }
        loop {
            let Some(current_file) = &mut self.current_file else {
                let Some((expected, path)) = self.files.pop_front() else { return Ok(None) };
                self.current_file = Some(RowFileReader::open(&self.env, self.owner, expected, path).await?);
                continue;
            };
            match current_file.read_next_page(self.owner).await? {
                Some(page) => return Ok(Some(page)),
                None => self.current_file = None,
            }
        }
    }
}

impl<F: DiskFile> RowFileReader<F> {
    async fn open<E: Env>(env: &E, owner: FileOwner, expected: RowsFile, path: PathBuf) -> Result<Self, StoreError>
    where
        E::Disk: Disk<File = F>,
    {
        let file = open_whole(env, &path, expected.sum.length).await?;
        let (undecoded_bytes, hasher) = (Bytes::new(), FileHasher::default());
        let mut current_file = Self { file, path, expected, hasher, rows: 0, undecoded_bytes, undecoded_offset: 0 };
        current_file.read_next_chunk().await?;
        let header = current_file.undecoded_bytes.split_to(HEADER_BYTES.min(current_file.undecoded_bytes.len()));
        block::check_header(owner, &header)
            .map_err(|found| current_file.damage_error(found, "a file of rows of this group"))?;
        current_file.undecoded_offset = HEADER_BYTES as u64;
        Ok(current_file)
    }

    async fn read_next_page(&mut self, owner: FileOwner) -> Result<Option<RowPage>, StoreError> {
        loop {
            let decoded = block::decode(owner, self.undecoded_offset, &self.undecoded_bytes);
            if let Some((page, size)) = decoded.map_err(|found| self.damage_error(found, "a block of rows"))? {
                self.undecoded_bytes.advance(size);
                self.undecoded_offset += size as u64;
                self.rows += page.len() as u64;
                return Ok(Some(page));
            }
            if self.hasher.length() == self.expected.sum.length {
                let whole = self.undecoded_bytes.is_empty() && self.rows == self.expected.rows;
                return match whole && self.hasher.sum() == self.expected.sum {
                    true => Ok(None),
                    false => Err(self
                        .damage_error("rows with a different hash".into(), "the rows listed in the manifest")
                        .into()),
                };
            }
            self.read_next_chunk().await?;
        }
    }

    async fn read_next_chunk(&mut self) -> Result<(), StoreError> {
        let from = self.hasher.length();
        let piece = READ_CHUNK_BYTES.min(self.expected.sum.length - from) as usize;
        let piece = self.file.read_at(from, piece).await.map_err(io_at("read", &self.path))?;
        self.hasher.update(&piece);
        if self.undecoded_bytes.is_empty() {
            self.undecoded_bytes = piece;
            return Ok(());
        }
        let mut joined = BytesMut::with_capacity(self.undecoded_bytes.len() + piece.len());
        joined.extend_from_slice(&self.undecoded_bytes);
        joined.extend_from_slice(&piece);
        self.undecoded_bytes = joined.freeze();
        Ok(())
    }

    fn damage_error(&self, found: String, expected: &str) -> Damage {
        Damage::new(&self.path, self.undecoded_offset, found, expected)
    }
}
