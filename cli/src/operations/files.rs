//! Stores a file in a room.

use tokio::io::{AsyncRead, AsyncReadExt};
use unibus_client::internal::RepeatKey;
use unibus_client::{Comparison, MessageId, RoomPublisher, Unibus, headers};
use unibus_proto::subject::Subject;

use crate::base::exit::{Failure, REUSE_REMEDY, Result};
use crate::base::output::bytes;
use crate::base::parse::{MessagePlace, is_plain_file_name};
use crate::operations::Summary;
use crate::session::During;

/// Bytes read from a file at a time.
const READ_CHUNK_BYTES: usize = 1 << 20;

/// The description of a file that is about to be uploaded to a room.
pub struct FileUpload<'a> {
    pub subject: &'a Subject,
    pub name: &'a str,
    /// An optional message id, under which the room stores the file only once.
    pub id: Option<MessageId>,
    /// The size in bytes, if it is known. A file that cannot fit is then refused before its upload.
    pub size: Option<u64>,
    /// The thread of a conversation to which the file belongs.
    pub thread: Option<&'a str>,
    /// The description of the upload with which error messages begin.
    pub step: &'a str,
}

/// The result of uploading a file to a room.
pub struct StoredFile {
    pub place: MessagePlace,
    pub name: String,
    pub size: u64,
    /// True if the room already had a file with the same id. `place` is then the address of the earlier file.
    pub is_duplicate: bool,
    /// The SDK's verdict on a file with an id.
    pub content: Option<Comparison>,
    /// True if the earlier file was to count, whatever its content.
    pub keeps_first: bool,
}

/// Refuses a name under which readers could not save the file.
pub fn check_name(name: &str) -> std::result::Result<(), String> {
    if is_plain_file_name(name) {
        return Ok(());
    }
    Err(format!("found the name {name:?}, expected one without a slash, a leading dot or control characters"))
}

/// Uploads `content` as a file, through a `publisher` to the file's room. `progress` is called with the size in bytes
/// of each chunk.
pub async fn put(
    bus: &Unibus,
    publisher: &RoomPublisher,
    file: FileUpload<'_>,
    mut content: impl AsyncRead + Unpin,
    mut progress: impl FnMut(usize),
) -> Result<StoredFile> {
    let FileUpload { subject, name, id, size, thread, step } = file;
    check_name(name).map_err(|why| Failure::usage(why).during(step).remedy("give the file another name"))?;
    let keeps_first = id.as_ref().is_some_and(MessageId::keeps_first);
    let mut writer = match id {
        Some(id) => bus.begin_file_with_id(publisher, name, id).await.during(step)?,
        None => bus.begin_file(publisher, name).await.during(step)?,
    };
    if let Some(thread) = thread {
        writer = writer.header(headers::THREAD, thread);
    }
    size.map_or(Ok(()), |size| writer.expect_size(size)).during(step)?;

    let mut buffer = vec![0; READ_CHUNK_BYTES];
    loop {
        let read = content.read(&mut buffer).await.map_err(|error| Failure::local(format!("{step}: {error}")))?;
        if read == 0 {
            break;
        }
        writer.write(&buffer[..read]).await.during(step)?;
        progress(read);
    }
    let stored =
        Box::pin(writer.finish()).await.during(step).map_err(|failure| failure.with_reuse_remedy(REUSE_REMEDY))?;
    let place = MessagePlace { subject: subject.clone(), sequence: stored.sequence.0.into() };
    Ok(StoredFile {
        place,
        name: name.into(),
        size: stored.size,
        is_duplicate: stored.duplicate.is_some(),
        content: stored.content,
        keeps_first,
    })
}

impl StoredFile {
    /// Summarises the upload for the user.
    pub fn summary(&self) -> Summary {
        let Self { place, name, size, is_duplicate, content, keeps_first } = self;
        let hint = match is_duplicate {
            true => format!("stored: nothing new, known already as {place}"),
            false => format!(
                "stored the file {name} ({}), fsynced on a majority of the nodes\nnext: unibusctl blob get {place}",
                bytes(*size)
            ),
        };
        let content = content.filter(|_| !*keeps_first);
        let warning = content.and_then(|content| RepeatKey::Id.warning("the file", content));
        warning.into_iter().fold(Summary::line(place.to_string()).hint(hint), Summary::warn)
    }
}
