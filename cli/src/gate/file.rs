//! Uploads and downloads files of any size: `PUT /rooms/SUBJECT/files/NAME` and `GET /rooms/SUBJECT/files/SEQUENCE`.
//! Files are streamed, and never held in memory as a whole.

use std::sync::Arc;
use std::time::Duration;

use axum::body::HttpBody;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use http_body_util::BodyExt;
use serde_json::json;
use unibus_client::{Comparison, Entry};
use unibus_proto::code::ErrorCode;

use super::Gate;
use super::config::Action;
use super::handle::without_lease;
use super::problem::Problem;
use super::publish;
use super::request::{QueryOptions, parse_subject};
use super::routes::{HandlerResult, json_response_with_schema};
use crate::base::parse::MessagePlace;
use crate::http::attachment;
use crate::operations::files;
use crate::session::{During, publisher_on};

/// Timeout for the next bytes of an upload to arrive.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Handles the upload of a file. Readers see the file only once it is complete.
pub async fn upload_file(
    State(gate): State<Arc<Gate>>,
    Path((room, name)): Path<(String, String)>,
    request: Request,
) -> HandlerResult {
    let room = parse_subject(&room)?;
    let token = gate.authorize(request.headers(), Action::Publish, &room)?;
    let mut options = QueryOptions::of(request.uri())?;
    let key = publish::parse_key(&token.name, request.headers(), &mut options)?;
    options.finish("keep_first")?;
    let headers = publish::build_message_headers(request.headers(), &token.name)?;
    files::check_name(&name).map_err(Problem::invalid)?;
    let found = gate.rooms.get_fresh(&room).await?;
    let step = format!("put {name} into {room}");
    let publisher = publisher_on(&found.bus, &room, |publisher| publisher).await?;
    let writer = found.begin_file(&publisher, &name, key.as_ref(), &headers).await;
    let mut writer = writer.map_err(|failure| failure.during(&step))?;
    let mut body = request.into_body();
    body.size_hint().exact().map_or(Ok(()), |size| writer.expect_size(size)).during(&step)?;
    let mut size = 0;
    loop {
        let late = |_| {
            let message = format!("{step}: no more data arrived within {} s", BODY_IDLE_TIMEOUT.as_secs());
            Problem::new(StatusCode::REQUEST_TIMEOUT, ErrorCode::Invalid, message)
        };
        let Some(frame) = tokio::time::timeout(BODY_IDLE_TIMEOUT, body.frame()).await.map_err(late)? else { break };
        let frame = frame.map_err(|error| Problem::invalid(format!("{step}: the body cannot be read: {error}")))?;
        if let Ok(data) = frame.into_data() {
            size += data.len() as u64;
            writer.write(&data).await.during(&step)?;
        }
    }

    let stored = found.finish_file(writer, key.as_ref()).await.map_err(|failure| failure.during(&step))?;
    let is_this_file = stored.content != Some(Comparison::Different);
    let value = json!({
        "subject": room.as_str(),
        "sequence": Some(stored.first.sequence.0).filter(|sequence| *sequence > 0),
        "name": is_this_file.then_some(name),
        "size": is_this_file.then_some(size),
        "duplicate": stored.first.duplicate,
    });
    Ok(json_response_with_schema("file", stored.with_content(value)))
}

/// Handles the download of a file.
pub async fn download_file(
    State(gate): State<Arc<Gate>>,
    Path((room, place)): Path<(String, String)>,
    request: Request,
) -> HandlerResult {
    let subject = parse_subject(&room)?;
    gate.authorize(request.headers(), Action::Subscribe, &subject)?;
    let sequence = without_lease(&place)
        .parse()
        .map_err(|_| Problem::invalid(format!("found {place:?}, expected a sequence or a position")))?;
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
    let found = match room.bus.reader().read_at(place.subject.as_str(), sequence).await {
        Ok(Entry::Message(found)) => found,
        Ok(_) => return Err(none()),
        Err(error) if error.code == ErrorCode::OutOfRange && error.cut().is_none() => return Err(none()),
        Err(error) => return Err(error).during(&step).map_err(Problem::from),
    };
    let message = found.into_message().during(&step)?;
    let file = room.bus.file_of(&message).during(&step)?.ok_or_else(none)?;
    Ok(attachment::of_file(file).await.during(&step)?)
}
