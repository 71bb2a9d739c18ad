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

/// Rows per page: enough for few pages, few enough to hold in memory.
pub const PAGE_ROWS: usize = 1024;
/// Bytes per read.
const PIECE_BYTES: u64 = 1 << 20;

/// The source of a snapshot's rows, which must not change while the snapshot is written.
pub trait RowSource: Send + Sync {
    /// Reads the first `limit` rows whose keys are greater than `after`. Empty after the last row.
    fn scan<'a>(&'a self, after: Option<&'a [u8]>, limit: usize) -> BoxFuture<'a, Result<RowPage, StoreError>>;

    /// The average distance between rows that end a file, in bytes. Never 0.
    fn end_distance(&self) -> u64 {
        block::END_DISTANCE_BYTES
    }

    /// Judges the sum of all rows that the snapshot's files hold. After an error, the snapshot is not finished.
    fn check(&self, _sum: RowSum) -> Result<(), StoreError> {
        Ok(())
    }
}

/// Writes rows into files named after their hashes. They are durable once the directory is synced. Takes over the
/// `unchanged` files that are still intact, and replaces those with the files of this snapshot.
pub(super) async fn write<E: Env>(
    env: &E,
    dir: &Path,
    owner: FileOwner,
    rows: &dyn RowSource,
    unchanged: &mut UnchangedFiles,
) -> Result<Vec<RowsFile>, StoreError> {
    let end_distance = rows.end_distance();
    let mut writer =
        RowsWriter { env, dir, owner, end_distance, done: vec![], open: None, block: BlockBuilder::default() };
    loop {
        // Between two files, the next row tells whether an unchanged file follows.
        let limit = if writer.open.is_some() { PAGE_ROWS } else { 1 };
        let page = rows.scan(writer.last_key(), limit).await?;
        if page.is_empty() {
            break;
        }
        for (key, value) in &page {
            if writer.open.is_none()
                && let Some(written) = unchanged.starting_at(key, end_distance)
                && is_intact(env, dir, &written.file).await
            {
                writer.done.push(written.clone());
                break;
            }
            writer.push(key, value).await?;
        }
    }
    // A file that ends only because the rows do is left out, since it would take later rows.
    let ended = UnchangedFiles::of(&writer.done, end_distance);
    writer.end_file().await?;
    rows.check(writer.done.iter().fold(RowSum::default(), |sum, written| sum.plus(written.sum)))?;
    *unchanged = ended;
    Ok(writer.done.into_iter().map(|written| written.file).collect())
}

/// True if the file can be read and has its hash. Any other file is written again.
async fn is_intact<E: Env>(env: &E, dir: &Path, expected: &RowsFile) -> bool {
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
    done: Vec<WrittenFile>,
    open: Option<OpenRows<<E::Disk as Disk>::File>>,
    block: BlockBuilder,
}

/// The file that is being written.
struct OpenRows<F> {
    file: F,
    path: PathBuf,
    first_key: Bytes,
    last_key: Bytes,
    sum: RowSum,
    hasher: FileHasher,
}

impl<F: DiskFile> OpenRows<F> {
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
        open.or_else(|| self.done.last().map(|written| &written.last_key[..]))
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

    async fn begin_file(&self, key: &Bytes) -> Result<OpenRows<<E::Disk as Disk>::File>, StoreError> {
        let path = self.dir.join(format!("rows-{}.tmp", self.done.len()));
        let file = self.env.disk().open(&path, OpenMode::Truncate).await.map_err(io_at("create", &path))?;
        let first_key = key.clone();
        let last_key = key.clone();
        let mut open =
            OpenRows { file, path, first_key, last_key, sum: RowSum::default(), hasher: FileHasher::default() };
        open.put(block::header(self.owner)).await?;
        Ok(open)
    }

    async fn end_file(&mut self) -> Result<(), StoreError> {
        let Some(mut open) = self.open.take() else { return Ok(()) };
        if self.block.rows() > 0 {
            open.put_block(&mut self.block, self.owner).await?;
        }
        let OpenRows { file, path, first_key, last_key, sum, hasher } = open;
        // A failed sync loses only this file, which is written again and never synced again.
        file.sync_data().await.map_err(io_at("sync", &path))?;
        let file = RowsFile { first_key, rows: sum.rows, sum: hasher.sum() };
        let to = self.dir.join(file.name());
        self.env.disk().rename(&path, &to).await.map_err(io_at("rename", &to))?;
        self.done.push(WrittenFile { file, last_key, sum });
        Ok(())
    }
}

/// The rows of a snapshot, page by page. Each page is verified, and each file as a whole once its last page
/// was read. Do not rely on any row before the last page of all was read.
pub struct RowPages<E: Env> {
    env: E,
    owner: FileOwner,
    files: VecDeque<(RowsFile, PathBuf)>,
    reading: Option<Reading<<E::Disk as Disk>::File>>,
    #[cfg(test)]
    memory: Option<RowPage>,
}

/// The file that is being read.
struct Reading<F> {
    file: F,
    path: PathBuf,
    expected: RowsFile,
    hasher: FileHasher,
    rows: u64,
    /// Bytes that were read but not returned yet; they begin at offset `at`.
    rest: Bytes,
    at: u64,
}

impl<E: Env> RowPages<E> {
    pub(crate) fn new(env: E, owner: FileOwner, files: impl IntoIterator<Item = (RowsFile, PathBuf)>) -> Self {
        Self {
            env,
            owner,
            files: files.into_iter().collect(),
            reading: None,
            #[cfg(test)]
            memory: None,
        }
    }

    /// Creates pages from rows in memory.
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
            let Some(reading) = &mut self.reading else {
                let Some((expected, path)) = self.files.pop_front() else { return Ok(None) };
                self.reading = Some(Reading::open(&self.env, self.owner, expected, path).await?);
                continue;
            };
            match reading.page(self.owner).await? {
                Some(page) => return Ok(Some(page)),
                None => self.reading = None,
            }
        }
    }
}

impl<F: DiskFile> Reading<F> {
    async fn open<E: Env>(env: &E, owner: FileOwner, expected: RowsFile, path: PathBuf) -> Result<Self, StoreError>
    where
        E::Disk: Disk<File = F>,
    {
        let file = open_whole(env, &path, expected.sum.length).await?;
        let (rest, hasher) = (Bytes::new(), FileHasher::default());
        let mut reading = Self { file, path, expected, hasher, rows: 0, rest, at: 0 };
        reading.more().await?;
        let header = reading.rest.split_to(HEADER_BYTES.min(reading.rest.len()));
        block::check_header(owner, &header).map_err(|found| reading.damaged(found, "a file of rows of this group"))?;
        reading.at = HEADER_BYTES as u64;
        Ok(reading)
    }

    async fn page(&mut self, owner: FileOwner) -> Result<Option<RowPage>, StoreError> {
        loop {
            let decoded = block::decode(owner, self.at, &self.rest);
            if let Some((page, size)) = decoded.map_err(|found| self.damaged(found, "a block of rows"))? {
                self.rest.advance(size);
                self.at += size as u64;
                self.rows += page.len() as u64;
                return Ok(Some(page));
            }
            if self.hasher.length() == self.expected.sum.length {
                let whole = self.rest.is_empty() && self.rows == self.expected.rows;
                return match whole && self.hasher.sum() == self.expected.sum {
                    true => Ok(None),
                    false => {
                        Err(self.damaged("rows with a different hash".into(), "the rows listed in the manifest").into())
                    }
                };
            }
            self.more().await?;
        }
    }

    async fn more(&mut self) -> Result<(), StoreError> {
        let from = self.hasher.length();
        let piece = PIECE_BYTES.min(self.expected.sum.length - from) as usize;
        let piece = self.file.read_at(from, piece).await.map_err(io_at("read", &self.path))?;
        self.hasher.update(&piece);
        if self.rest.is_empty() {
            self.rest = piece;
            return Ok(());
        }
        let mut joined = BytesMut::with_capacity(self.rest.len() + piece.len());
        joined.extend_from_slice(&self.rest);
        joined.extend_from_slice(&piece);
        self.rest = joined.freeze();
        Ok(())
    }

    fn damaged(&self, found: String, expected: &str) -> Damage {
        Damage::new(&self.path, self.at, found, expected)
    }
}
