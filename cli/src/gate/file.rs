//! Files of any size: `PUT /rooms/SUBJECT/files/NAME` and `GET /rooms/SUBJECT/files/SEQUENCE`. No file is in memory
//! as a whole.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use http_body_util::BodyExt;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use unibus_client::{Entry, Error};
use unibus_proto::code::ErrorCode;

use super::Gate;
use super::config::Verb;
use super::problem::Problem;
use super::publish;
use super::request::{Options, subject};
use super::routes::{Answered, object};
use crate::parse::{MessagePlace, is_plain};
use crate::session::During;

/// Longest wait for the next bytes of a body.
const BODY_PATIENCE: Duration = Duration::from_secs(30);

/// Stores a file. Readers find it only once it is complete.
pub async fn put(
    State(gate): State<Arc<Gate>>,
    Path((room, name)): Path<(String, String)>,
    request: Request,
) -> Answered {
    let room = subject(&room)?;
    let token = gate.authorize(request.headers(), Verb::Publish, &room)?;
    Options::of(request.uri())?.finish("none")?;
    let key = publish::key(request.headers())?.map(|key| publish::producer_name(&token.name, key));
    let headers = publish::headers(request.headers(), &token.name)?;
    if !is_plain(&name) {
        return Err(Problem::invalid(format!("found the name {name:?}, expected one without directories")));
    }
    let found = gate.rooms.get(&room).await?;
    let step = format!("put {name} into {room}");
    let (publisher, _) = found.writer(None).await?;
    let mut writer = found.bus.begin_file(&publisher, &name).await.during(&step)?;
    let mut body = request.into_body();
    let mut size = 0;
    loop {
        let late = |_| {
            let message = format!("{step}: no more data arrived within {} s", BODY_PATIENCE.as_secs());
            Problem::new(StatusCode::REQUEST_TIMEOUT, ErrorCode::Invalid, message)
        };
        let Some(frame) = tokio::time::timeout(BODY_PATIENCE, body.frame()).await.map_err(late)? else { break };
        let frame = frame.map_err(|error| Problem::invalid(format!("{step}: the body was interrupted: {error}")))?;
        if let Ok(data) = frame.into_data() {
            size += data.len() as u64;
            writer.write(&data).await.during(&step)?;
        }
    }

    // The shared publisher may have failed during a long upload, and `publish` then replaces it.
    let mut message = writer.into_message().await.during(&step)?;
    message.headers.extend(headers);
    let published = match &key {
        Some(key) => gate.rooms.publish_once(&room, key, vec![message], None).await,
        None => found.publish(vec![message], None).await,
    };
    let stored = match published {
        // Each copy of a file has a key of its own, so a plaintext room sees another message under the same id.
        Err(failure) if key.is_some() && failure.code == ErrorCode::IdReused.as_str() => None,
        published => Some(published.map_err(|failure| failure.during(&step))?.first),
    };
    let value = json!({
        "subject": room.as_str(),
        "sequence": stored.map(|ack| ack.sequence.0),
        "name": name,
        "size": size,
        "duplicate": stored.is_none_or(|ack| ack.duplicate),
    });
    Ok(object("file", value))
}

/// Reads a file.
pub async fn get(
    State(gate): State<Arc<Gate>>,
    Path((room, place)): Path<(String, String)>,
    request: Request,
) -> Answered {
    let subject = subject(&room)?;
    gate.authorize(request.headers(), Verb::Subscribe, &subject)?;
    let sequence = place.parse().map_err(|_| Problem::invalid(format!("found {place:?}, expected a sequence")))?;
    let room = gate.rooms.get(&subject).await?;
    let place = MessagePlace { subject, sequence };
    let step = format!("get the file {place}");
    let none = || {
        Problem::new(
            StatusCode::NOT_FOUND,
            ErrorCode::Invalid,
            format!("{step}: the room has no file at that sequence"),
        )
    };
    let found = match room.bus.read_one(place.subject.as_str(), sequence).await {
        Ok(Entry::Message(found)) => found,
        Ok(_) => return Err(none()),
        Err(error) if error.code == ErrorCode::OutOfRange => return Err(none()),
        Err(error) => return Err(error).during(&step).map_err(Problem::from),
    };
    let message = found.into_message().during(&step)?;
    let file = room.bus.file_of(&message).during(&step)?.ok_or_else(none)?;
    let name = utf8_percent_encode(file.name(), NON_ALPHANUMERIC).to_string();
    let head = [
        // Browsers save the file, whatever its kind, and do not run it.
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename*=UTF-8''{name}")),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".into()),
        // A proxy that speaks HTTP/1.0 to the gate can tell a cut answer from a whole one only by its length.
        (header::CONTENT_LENGTH, file.size().to_string()),
    ];

    let size = file.size();
    let mut parts = Box::pin(verified(file.into_stream(), size));
    // An error before the first byte gets a status. A later one aborts the answer.
    let first = parts.try_next().await.during(&step)?;
    let parts = stream::iter(first.map(Ok)).chain(parts).map_err(|error| io::Error::other(error.message));
    Ok((head, Body::from_stream(parts)).into_response())
}

/// The parts of a file of `size` bytes. The one that completes the size is held back until `parts` has ended, because
/// the file's hash is verified only then.
fn verified(
    parts: impl Stream<Item = Result<Bytes, Error>> + Unpin,
    size: u64,
) -> impl Stream<Item = Result<Bytes, Error>> {
    stream::try_unfold(Some((parts, size)), |state| async move {
        let Some((mut parts, left)) = state else { return Ok(None) };
        let part = parts.try_next().await?;
        let length = part.as_ref().map_or(0, Bytes::len) as u64;
        if length < left && part.is_some() {
            return Ok(part.map(|part| (part, Some((parts, left - length)))));
        }

        let mut total = length;
        while part.is_some() && total == left {
            let Some(more) = parts.try_next().await? else { break };
            total += more.len() as u64;
        }
        if total != left {
            return Err(Error::new(ErrorCode::Corrupt, "the file does not have the size that its message states"));
        }
        Ok(part.map(|part| (part, None)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes that a caller gets, and whether the answer ends without an error.
    async fn download(parts: &[Option<&'static str>], size: u64) -> (usize, bool) {
        let altered = || Error::new(ErrorCode::Corrupt, "altered");
        let parts = parts.iter().map(|part| part.map(Bytes::from).ok_or_else(altered));
        let sent: Vec<_> = verified(stream::iter(parts), size).collect().await;
        (sent.iter().flatten().map(Bytes::len).sum(), sent.iter().all(Result::is_ok))
    }

    #[tokio::test]
    async fn only_a_verified_file_reaches_its_length() {
        assert_eq!(download(&[Some("ab"), Some("cd")], 4).await, (4, true));
        assert_eq!(download(&[Some("ab"), Some("cd"), Some("")], 4).await, (4, true));
        assert_eq!(download(&[Some("")], 0).await, (0, true));
        assert_eq!(download(&[Some("ab"), Some("cd"), None], 4).await, (2, false));
        assert_eq!(download(&[Some("ab"), Some("cd")], 2).await, (0, false));
        assert_eq!(download(&[Some("ab")], 4).await, (2, false));
    }
}
