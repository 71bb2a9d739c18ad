//! Files of any size: `PUT /rooms/SUBJECT/files/NAME` and `GET /rooms/SUBJECT/files/SEQUENCE`. No file is in memory
//! as a whole.

use std::sync::Arc;
use std::time::Duration;

use axum::body::HttpBody;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use http_body_util::BodyExt;
use serde_json::json;
use unibus_client::Entry;
use unibus_proto::code::ErrorCode;

use super::Gate;
use super::config::Verb;
use super::problem::Problem;
use super::publish;
use super::request::{Options, subject};
use super::routes::{Answered, object};
use crate::attachment;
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
    body.size_hint().exact().map_or(Ok(()), |size| writer.expect_size(size)).during(&step)?;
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
    Ok(attachment::of_file(file).await.during(&step)?)
}
