//! Files of any size: `PUT /rooms/SUBJECT/files/NAME` and `GET /rooms/SUBJECT/files/SEQUENCE`. No file is in memory
//! as a whole.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use futures::TryStreamExt;
use http_body_util::BodyExt;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use unibus_proto::code::ErrorCode;

use super::Gate;
use super::config::Verb;
use super::problem::Problem;
use super::request::subject;
use super::routes::{Answered, object};
use crate::parse::{MessagePlace, is_plain};
use crate::session::During;
use crate::stored;

/// Longest wait for the next bytes of a body.
const BODY_PATIENCE: Duration = Duration::from_secs(30);

/// Stores a file. Readers find it only once it is complete.
pub async fn put(
    State(gate): State<Arc<Gate>>,
    Path((room, name)): Path<(String, String)>,
    request: Request,
) -> Answered {
    let room = subject(&room)?;
    gate.authorize(request.headers(), Verb::Publish, &room)?;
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
    let message = writer.into_message().await.during(&step)?;
    let published = found.publish(vec![message], None).await.map_err(|failure| failure.during(&step))?;
    let sequence = published.first.sequence.0;
    Ok(object("file", json!({ "subject": room.as_str(), "sequence": sequence, "name": name, "size": size })))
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
    let found = stored::message(&room.bus, &place, &step).await?;
    let none = || {
        Problem::new(StatusCode::NOT_FOUND, ErrorCode::Invalid, format!("{step}: that message does not contain a file"))
    };
    let message = found.into_message().map_err(|_| none())?;
    let file = room.bus.file_of(&message).during(&step)?.ok_or_else(none)?;
    let name = utf8_percent_encode(file.name(), NON_ALPHANUMERIC).to_string();
    let head = [
        // Browsers save the file, whatever its kind, and do not run it.
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename*=UTF-8''{name}")),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".into()),
    ];
    // An error, even after the last part, aborts the answer, so that it does not look complete.
    let parts = file.into_stream().map_err(|error| io::Error::other(error.message));
    Ok((head, Body::from_stream(parts)).into_response())
}
