//! Files of any size. A file is stored in encrypted parts, followed by a message that names the parts and holds their
//! key. No file is in memory as a whole.
//!
//! `blob/` writes and reads the parts, and `duplicates.rs` compares files that have the same id.

pub(crate) mod blob;
mod duplicates;
mod load;

use bytes::Bytes;
use futures::future::try_join;
use futures::{Stream, stream};
use ring::digest;
use tokio::io::{AsyncRead, AsyncReadExt};
use unibus_macros::compiled_once;
use unibus_proto::position::Sequence;
use unibus_proto::v1::{Blob, Header, Room};

use crate::bus::{Unibus, invalid_error, parse_room_id};
use crate::e2e::digest::ContentHash;
use crate::publish::checking::unless_interrupted;
use crate::read::reader::Entry;
use crate::{
    BlobReader, BlobWriter, Client, Comparison, Error, ErrorCode, Message, MessageId, Reason, Received, RoomPublisher,
};
use blob::TrackedUpload;
use duplicates::hash_of_file;

/// Number of bytes that are read from a source at a time: one part of a file.
const SOURCE_READ_BYTES: usize = 256 << 10;

/// A file that is stored in a room.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredFile {
    /// The sequence of the message that names the file. Together with the room it identifies the file.
    pub sequence: Sequence,
    /// The size in bytes of the content that the caller supplied, even if that content was dropped as a duplicate.
    pub size: u64,
    /// Set if the room already knew the file's [id](Unibus::begin_file_with_id). It says how the two files compare, and
    /// `sequence` is then that of the first file.
    pub duplicate: Option<Comparison>,
    /// The verdict on a file with an id, which equals `duplicate`.
    pub content: Option<Comparison>,
}

/// Uploads a file piece by piece. Readers find the file only after [`finish`](Self::finish). An upload during which the
/// cluster is restored fails with `OUT_OF_ORDER`.
pub struct FileWriter<'a> {
    upload: UploadRestoreCheck,
    publisher: &'a RoomPublisher,
    parts: BlobWriter,
    headers: Vec<Header>,
    /// True once the headers of the file's message were validated, which the first write or the end of the upload does.
    headers_checked: bool,
    id: Option<UploadIdState>,
}

/// The id of an upload, and what is needed to compare the file with an earlier one.
struct UploadIdState {
    id: MessageId,
    /// The sequence of the earlier file, if the room knew the id when the upload began.
    first: Option<Sequence>,
    content: digest::Context,
    size: u64,
}

/// Detects a restore of the cluster during an upload, which may lose parts that were already acknowledged.
#[derive(Clone)]
struct UploadRestoreCheck {
    client: Client,
    name: String,
    last_restore_ms: Option<u64>,
}

impl UploadRestoreCheck {
    /// Fails if the cluster was restored since the upload began.
    async fn require_no_restore(&self) -> Result<(), Error> {
        if self.client.last_restore_ms().await? == self.last_restore_ms {
            return Ok(());
        }
        let message = format!(
            "store the file {:?}: the cluster was restored during the upload, which loses the parts that its backup \
             lacks; store the file again from its beginning",
            self.name
        );
        Err(Error::new(ErrorCode::OutOfOrder, message))
    }

    /// Returns `result`, but replaces its error with one that names the restore if a restore made the nodes refuse a
    /// part.
    async fn attribute_error_to_restore<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        let code = result.as_ref().err().map(Error::last_code);
        if matches!(code, Some(ErrorCode::OutOfOrder | ErrorCode::UnknownProducer | ErrorCode::OutOfRange)) {
            self.require_no_restore().await?;
        }
        result
    }
}

/// Downloads a file piece by piece.
///
/// ```no_run
/// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
/// let file = bus.get_file("team.chat", 42).await?;
/// println!("{} has {} bytes", file.name(), file.size());
/// # Ok(())
/// # }
/// ```
pub struct FileReader {
    name: String,
    size: u64,
    parts: Box<BlobReader>,
}

#[compiled_once]
impl Unibus {
    /// Stores all bytes of `content` as a file in a room. If `content` cannot be read, the error is `INVALID`.
    ///
    /// The call cannot rewind `content`. If it fails after it has read bytes, the error says so, and its
    /// [`retry`](Error::retry) is `Never`. Repeat the call only with a source that is at its start again.
    ///
    /// Not cancel safe: after a cancelled call the file is either complete or invisible to readers. The nodes delete the
    /// parts of an incomplete file.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let content = tokio::fs::File::open("report.pdf").await?;
    /// let file = bus.put_file("team.chat", "report.pdf", content).await?;
    /// println!("stored as team.chat/{}", file.sequence);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put_file(&self, room: &str, name: &str, content: impl AsyncRead + Unpin) -> Result<StoredFile, Error> {
        self.upload(room, name, None, content).await
    }

    /// Like [`put_file`](Self::put_file), for a file with an [id](Self::begin_file_with_id).
    ///
    /// Cancel safe: a cancelled call may have stored the file, and repeating it stores no second one.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let content = tokio::fs::File::open("report.pdf").await?;
    /// bus.put_file_with_id("team.chat", "report.pdf", "report-may", content).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put_file_with_id(
        &self,
        room: &str,
        name: &str,
        id: impl Into<MessageId>,
        content: impl AsyncRead + Unpin,
    ) -> Result<StoredFile, Error> {
        self.upload(room, name, Some(id.into()), content).await
    }

    async fn upload(
        &self,
        room: &str,
        name: &str,
        id: Option<MessageId>,
        mut content: impl AsyncRead + Unpin,
    ) -> Result<StoredFile, Error> {
        let publisher = self.publisher(room).await?;
        let mut writer = match id {
            Some(id) => self.begin_file_with_id(&publisher, name, id).await?,
            None => self.begin_file(&publisher, name).await?,
        };
        let unread = |why| invalid_error(&format!("put {name} into {room}: read the content"), why);
        let mut buffer = vec![0; SOURCE_READ_BYTES];
        let mut is_consumed = false;
        let upload = async {
            loop {
                let read = content.read(&mut buffer).await.map_err(unread)?;
                if read == 0 {
                    return writer.finish().await;
                }
                is_consumed = true;
                writer.write(&buffer[..read]).await?;
            }
        };
        let stored = upload.await;
        let file = stored.map_err(|error| if is_consumed { error.after_consuming_source() } else { error })?;

        // The file is stored even if this fails, and the nodes then forget the producer later.
        drop(publisher.release().await);
        Ok(file)
    }

    /// Begins a file in the room of `publisher`, for a program that produces the content piece by piece.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let publisher = bus.publisher("team.chat").await?;
    /// let mut writer = bus.begin_file(&publisher, "totals.csv").await?;
    /// writer.write(b"month,total\n").await?;
    /// let file = writer.finish().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn begin_file<'a>(&self, publisher: &'a RoomPublisher, name: &str) -> Result<FileWriter<'a>, Error> {
        let parts = Box::pin(self.client.begin_blob(parse_room_id(publisher.room())?.into(), name, true));
        let (parts, last_restore_ms) = try_join(parts, Box::pin(self.client.last_restore_ms())).await?;
        let upload = UploadRestoreCheck { client: self.client.clone(), name: name.into(), last_restore_ms };
        Ok(FileWriter { upload, publisher, parts, headers: Vec::new(), headers_checked: false, id: None })
    }

    /// Like [`begin_file`](Self::begin_file), but if the room remembers the id, the writer sends nothing. It only hashes
    /// the content, and [`finish`](FileWriter::finish) returns the first file as a [duplicate](StoredFile::duplicate).
    /// Another name, other headers or other content fail with `ID_REUSED`, unless the id
    /// [keeps the first](MessageId::keep_first).
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let publisher = bus.publisher("team.chat").await?;
    /// let mut writer = bus.begin_file_with_id(&publisher, "totals.csv", "totals-may").await?.header("month", "May");
    /// println!("stored before: {}", writer.is_duplicate());
    /// writer.write(b"month,total\n").await?;
    /// let file = writer.finish().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn begin_file_with_id<'a>(
        &self,
        publisher: &'a RoomPublisher,
        name: &str,
        id: impl Into<MessageId>,
    ) -> Result<FileWriter<'a>, Error> {
        let id = id.into();
        id.check()?;
        let (writer, first) =
            try_join(self.begin_file(publisher, name), Box::pin(publisher.find_sequence_by_id(&id))).await?;
        let id = UploadIdState { id, first, content: digest::Context::new(&digest::SHA256), size: 0 };
        Ok(FileWriter { id: Some(id), ..writer })
    }

    /// Begins to download the file that the message at `sequence` names. The error is `INVALID` if there is no file
    /// at that sequence, and has a [refusal](Error::refusal) if the message cannot be decrypted.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut file = bus.get_file("team.chat", 42).await?;
    /// while let Some(piece) = file.next().await? {
    ///     println!("{} bytes of {}", piece.len(), file.name());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get_file(&self, room: &str, sequence: u64) -> Result<FileReader, Error> {
        let file = match self.read_one(room, sequence).await? {
            Entry::Message(opened) => self.file_of(&opened.into_message()?)?,
            Entry::Roster(_) | Entry::Absent => None,
        };
        let why = "found no file at this sequence, expected the sequence that storing the file returned";
        file.ok_or_else(|| invalid_error(&format!("get the file {room}/{sequence}"), why))
    }

    /// Returns the content of a message: its body or, if it names a file as a large webhook does, the whole file. The
    /// error is `QUOTA_EXCEEDED` for a file of more than `bytes_max` bytes.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus, job: unibus_client::Job) -> Result<(), unibus_client::Error> {
    /// let payload = bus.content(&job.message, 25 << 20).await?;
    /// # Ok(()) }
    /// ```
    pub async fn content(&self, message: &Received, bytes_max: u64) -> Result<Bytes, Error> {
        if message.loaded_file.is_some() && message.body.len() as u64 <= bytes_max {
            return Ok(message.body.clone());
        }
        let Some(mut file) = self.file_of(message)? else { return Ok(message.body.clone()) };
        let mut content = Vec::new();
        // Only the sender vouches for the stated size.
        while file.size().max(content.len() as u64) <= bytes_max {
            let Some(piece) = file.next().await? else { return Ok(content.into()) };
            content.extend_from_slice(&piece);
        }
        let Received { subject, sequence, .. } = message;
        let why = format!(
            "load the file {subject}/{sequence}: it exceeds the limit of {bytes_max} bytes; download it in pieces"
        );
        Err(Error::new(ErrorCode::QuotaExceeded, why))
    }

    /// Returns a reader for the file that a received message names, or `None` for an ordinary message. The call sends
    /// nothing and does not wait, so there is nothing to cancel.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut messages = bus.subscribe("team.chat").await?;
    /// while let Some(message) = messages.next().await {
    ///     if let Some(file) = bus.file_of(&message?)? {
    ///         println!("{} has {} bytes", file.name(), file.size());
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn file_of(&self, message: &Received) -> Result<Option<FileReader>, Error> {
        let Some(blob) = message.blob() else { return Ok(None) };
        let name = blob.name.clone();
        let size = blob.size;
        let parts = Box::new(self.client.read_blob(message.room_id, blob)?);
        Ok(Some(FileReader { name, size, parts }))
    }
}

#[compiled_once]
impl FileWriter<'_> {
    /// Adds a header to the message that names the file. Add it before the first write, which checks the headers
    /// before any part is stored.
    ///
    /// See the example of [`Unibus::begin_file_with_id`].
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push(Header { name: name.into(), value: value.into() });
        self
    }

    /// Returns whether the room knew the file's id when the upload began, so that nothing is sent.
    ///
    /// See the example of [`Unibus::begin_file_with_id`].
    pub fn is_duplicate(&self) -> bool {
        self.id.as_ref().is_some_and(|id| id.first.is_some())
    }

    /// Announces the file's size in bytes before the first write. The error is `QUOTA_EXCEEDED` if the room's retention
    /// cannot keep the file.
    ///
    /// ```no_run
    /// # async fn tour(mut writer: unibus_client::FileWriter<'_>) -> Result<(), Box<dyn std::error::Error>> {
    /// writer.expect_size(std::fs::metadata("report.pdf")?.len())?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn expect_size(&mut self, size: u64) -> Result<(), Error> {
        if self.is_duplicate() { Ok(()) } else { self.parts.expect_size(size) }
    }

    /// Appends bytes to the file, and waits while too many are in flight.
    ///
    /// Not cancel safe: drop the writer after a cancelled call.
    ///
    /// ```no_run
    /// # async fn tour(mut writer: unibus_client::FileWriter<'_>) -> Result<(), Box<dyn std::error::Error>> {
    /// writer.write(b"month,total\n").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.check_headers_once().await?;
        if let Some(id) = &mut self.id {
            id.content.update(bytes);
            id.size += bytes.len() as u64;
        }
        if self.is_duplicate() {
            return Ok(());
        }
        let written = self.parts.write(bytes).await;
        self.end_upload_on_error(written).await
    }

    /// Returns `result`. If it is an error, abandons the upload, and makes the error name a restore or the room's retention
    /// if that is its cause.
    async fn end_upload_on_error<T>(&mut self, result: Result<T, Error>) -> Result<T, Error> {
        let Err(error) = &result else { return result };
        // In an outage, the nodes would not answer this either.
        if !error.is_transient() || error.code == ErrorCode::DiskFull {
            self.parts.abandon().await;
        }
        let has_retention = self.publisher.room().policy.is_some_and(|policy| policy.retention.is_some());
        self.upload.attribute_error_to_restore(result).await.map_err(|error| {
            match has_retention && error.has(Reason::PartsLost) {
                true => Error::new(ErrorCode::QuotaExceeded, error.message).because(Reason::PartsLost),
                false => error,
            }
        })
    }

    /// Validates the headers once, before the first part is sent.
    async fn check_headers_once(&mut self) -> Result<(), Error> {
        if !self.headers_checked {
            let message = file_message(&Blob::default(), self.headers.clone());
            message.check()?;
            Box::pin(self.upload.client.check_reply(self.publisher.publisher.room_id(), &message)).await?;
            self.headers_checked = true;
        }
        Ok(())
    }

    /// Waits until all parts are stored, and publishes the message that names the file. The error is `QUOTA_EXCEEDED`
    /// if the room's retention cannot keep all parts together with that message.
    ///
    /// Not cancel safe: the file of a cancelled call may or may not be published.
    ///
    /// ```no_run
    /// # async fn tour(writer: unibus_client::FileWriter<'_>) -> Result<(), Box<dyn std::error::Error>> {
    /// println!("stored at sequence {}", writer.finish().await?.sequence);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn finish(mut self) -> Result<StoredFile, Error> {
        let Some(UploadIdState { id, first, content, size }) = self.id.take() else {
            return self.publish_file_message(None).await;
        };
        let publisher = self.publisher;
        let upload = self.upload.clone();
        let is_tracked = self.parts.upload.is_some();
        let hash = hash_of_file(&upload.name, &self.headers, content);
        let sequence = match first {
            Some(first) => upload.require_no_restore().await.map(|()| first)?,
            None => match self.publish_file_message(Some((id.clone(), &hash))).await {
                Ok(StoredFile { sequence, duplicate: Some(_), .. }) => sequence,
                // Without digests, a plaintext room treats even a copy of the same file as different content.
                Err(error) if error.code == ErrorCode::IdReused => {
                    let first = publisher.find_sequence_by_id(&id).await;
                    first.map_err(Error::after_partial_effect)?.unwrap_or(Sequence(0))
                }
                stored => return stored,
            },
        };

        let compared = unless_interrupted(Box::pin(publisher.compare_file(id.clone(), &hash, sequence)).await)?;
        let content = publisher.judge_duplicate(&id, "a file", sequence.0, compared).map_err(|error| {
            // Untracked parts that were sent may have pushed out older messages.
            if first.is_some() || is_tracked { error } else { error.after_partial_effect() }
        })?;
        Ok(StoredFile { sequence, size, duplicate: content, content })
    }

    /// Waits until all parts are stored, and publishes the message that names the file. If `id` was used before,
    /// comparing the two files is left to the caller.
    async fn publish_file_message(mut self, id: Option<(MessageId, &ContentHash)>) -> Result<StoredFile, Error> {
        let has_id = id.is_some();
        let (message, blob) = self.finish_parts().await?;
        let upload = self.parts.upload.as_ref().map(TrackedUpload::position);
        let room = if upload.is_none() { self.check_untracked_parts(&blob).await? } else { Room::default() };
        let sent = Box::pin(self.publisher.send_file(id, message, upload)).await;
        let ack = self.end_upload_on_error(sent).await.map_err(|error| {
            if upload.is_some() {
                return error;
            }
            let effect = "the file's parts were stored, and may have pushed out older messages";
            Error { message: format!("{}; {effect}", error.message), ..error }.after_partial_effect()
        })?;
        self.parts.upload.iter_mut().for_each(TrackedUpload::complete);

        // A restore may have happened while the message was being retried.
        self.upload.require_no_restore().await.map_err(Error::after_partial_effect)?;

        // Only the nodes know how many bytes untracked parts take, and others may have published meanwhile.
        if room.policy.is_some_and(|policy| policy.retention.is_some()) {
            let floor = self.upload.client.room(parse_room_id(&room)?).await.map_or(0, |room| room.floor);
            require_parts_retained(&blob, floor)?;
        }
        let duplicate = (has_id && ack.duplicate).then_some(Comparison::Unknown);
        Ok(StoredFile { sequence: ack.sequence, size: blob.size, duplicate, content: duplicate })
    }

    /// Waits until all parts are stored, and returns the message that names the file instead of publishing it. The
    /// caller may add headers, and must publish the message in the same room. Its body holds the file's key.
    ///
    /// The nodes then keep the parts as ordinary entries, which a work queue refuses as `INVALID`. To store a file there, use
    /// [`header`](Self::header) and [`finish`](Self::finish).
    ///
    /// Cancel safe: the file of a cancelled call stays invisible to readers.
    ///
    /// ```no_run
    /// # async fn tour(publisher: unibus_client::RoomPublisher, writer: unibus_client::FileWriter<'_>)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// publisher.send(writer.into_message().await?.header("month", "May")).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn into_message(mut self) -> Result<Message, Error> {
        if self.id.is_some() {
            let why = "the file has an id, which its message cannot carry; call `finish` instead of `into_message`";
            return Err(invalid_error(&format!("store the file {:?}", self.upload.name), why));
        }
        let (message, blob) = self.finish_parts().await?;
        let kept = match &mut self.parts.upload {
            Some(upload) => upload.detach().await,
            None => self.check_untracked_parts(&blob).await.map(drop),
        };
        self.end_upload_on_error(kept).await.map(|()| message)
    }

    /// Waits until all parts are stored, and returns the file's message and its blob. Fails after a restore.
    async fn finish_parts(&mut self) -> Result<(Message, Blob), Error> {
        self.check_headers_once().await?;
        let finished = self.parts.store_last_part().await;
        let blob = self.end_upload_on_error(finished).await?;
        Box::pin(self.upload.require_no_restore()).await?;
        Ok((file_message(&blob, std::mem::take(&mut self.headers)), blob))
    }

    /// Fails if the room's retention has deleted the first part, or is certain to delete it when the file's message is
    /// stored. Returns the room. For a tracked upload, the nodes check this themselves.
    async fn check_untracked_parts(&self, blob: &Blob) -> Result<Room, Error> {
        // A user who may only publish cannot look the room up.
        let room = Box::pin(self.upload.client.room(parse_room_id(self.publisher.room())?)).await.unwrap_or_default();
        require_parts_retained(blob, floor_after_message(&room, blob))?;
        Ok(room)
    }
}

/// Builds the message that names a file, with the headers that its sender has added.
fn file_message(blob: &Blob, headers: Vec<Header>) -> Message {
    let mut message = Message::of_blob(blob);
    message.headers.extend(Message { headers, ..Message::default() }.without_protocol_headers().headers);
    message
}

/// Returns a lower bound on the oldest sequence that the room's retention will keep once the message that names the
/// file is stored.
fn floor_after_message(room: &Room, blob: &Blob) -> u64 {
    let limits = room.policy.and_then(|policy| policy.retention).unwrap_or_default();
    let sequence = room.head.saturating_add(1);
    if limits.max_bytes > 0 && blob.size >= limits.max_bytes {
        return sequence;
    }
    match limits.max_messages {
        0 => room.floor,
        count => room.floor.max(sequence.saturating_add(1).saturating_sub(count)),
    }
}

/// Fails if a part of the file has a sequence below `floor`, the oldest sequence that the room's retention keeps.
fn require_parts_retained(blob: &Blob, floor: u64) -> Result<(), Error> {
    if blob.parts.first().is_none_or(|first| first.first_sequence >= floor) {
        return Ok(());
    }
    let message = format!(
        "store the file {:?}: the room's retention cannot keep all its parts and its message, so nobody can fetch it; \
         raise the limit with `unibusctl room update`",
        blob.name
    );
    // The parts are stored, and may have pushed out older messages.
    Err(Error::new(ErrorCode::QuotaExceeded, message).after_partial_effect())
}

#[compiled_once]
impl FileReader {
    /// The name that the sender gave the file. It may contain `/` or `..`, so check it before using it as a path.
    ///
    /// See the example of [`FileReader`].
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The size of the file in bytes.
    ///
    /// See the example of [`FileReader`].
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the next piece, or `None` after the last one. The file's hash is verified at the end, so discard all
    /// pieces after an error.
    ///
    /// Not cancel safe. Use [`into_stream`](Self::into_stream) in a `select!` loop.
    ///
    /// ```no_run
    /// # async fn tour(mut file: unibus_client::FileReader) -> Result<(), Box<dyn std::error::Error>> {
    /// while let Some(piece) = file.next().await? {
    ///     println!("{} bytes", piece.len());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        self.parts.next().await
    }

    /// Returns the pieces as a stream, which ends after its first error.
    ///
    /// Waiting for the next piece of the stream is cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(file: unibus_client::FileReader) -> Result<(), Box<dyn std::error::Error>> {
    /// use futures::TryStreamExt;
    ///
    /// let pieces: Vec<_> = file.into_stream().try_collect().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn into_stream(self) -> impl Stream<Item = Result<Bytes, Error>> + Send + Unpin + 'static {
        Box::pin(stream::try_unfold(self, |mut file| async move { Ok(file.next().await?.map(|piece| (piece, file))) }))
    }
}
