//! The calls that upload and download files, in pieces.

use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;
use unibus_client::{Error, MessageId, Unibus};

use super::destination::Destination;
use super::reply::Frame;
use super::request::{Headers, Input, Trace, build_message};
use super::subscribing::FlowControl;
use super::{Context, invalid_error};

/// The arguments of the `put_file` call, which uploads a file to a room.
#[derive(Deserialize)]
pub struct PutFile {
    to: Destination,
    name: String,
    size: Option<u64>,
    id: Option<String>,
    #[serde(default)]
    keep_first: bool,
    headers: Option<Headers>,
}

/// Runs the `put_file` call, which uploads a file that the host program supplies piece by piece. The call asks for each
/// piece by sending a `ready` result.
pub async fn run_put_file(bus: &Unibus, file: PutFile, trace: &Trace, mut context: Context) -> Result<Frame, Error> {
    let PutFile { to, name, size, id, keep_first, headers } = file;
    if keep_first && id.is_none() {
        return Err(invalid_error(format!("put {name} into {}: keep_first needs an id", to.room)));
    }
    let publisher = bus.publisher(&to.room).await?;
    to.check(publisher.room())?;
    let mut writer = match id {
        Some(id) if keep_first => bus.begin_file_with_id(&publisher, &name, MessageId::new(id).keep_first()).await?,
        Some(id) => bus.begin_file_with_id(&publisher, &name, MessageId::new(id)).await?,
        None => bus.begin_file(&publisher, &name).await?,
    };
    for header in trace.attach(build_message(headers.unwrap_or_default(), Bytes::new())).headers {
        writer = writer.header(header.name, header.value);
    }
    size.map_or(Ok(()), |size| writer.expect_size(size))?;
    loop {
        context.replies.push_ready();
        match context.inputs.recv().await {
            Some((Input::Write, piece)) => writer.write(&piece).await?,
            Some((Input::Finish, _)) => break,
            _ => return Err(invalid_error(format!("put {name} into {}: expected `write` or `finish`", to.room))),
        }
    }
    let file = writer.finish().await?;

    // The file is stored even if this fails, and the nodes then forget the producer later.
    drop(publisher.release_unconfirmed().await);

    let mut result = json!({ "sequence": file.sequence.0, "size": file.size, "duplicate": file.duplicate.is_some() });
    if let Some(content) = file.content {
        result["content"] = content.as_str().into();
    }
    Ok(Frame::of(&result))
}

/// Runs the `get_file` call, which downloads a file and sends it to the host program in pieces. The pieces count as
/// verified only after the whole call has succeeded.
pub async fn run_get_file(bus: &Unibus, room: &str, sequence: u64, context: Context) -> Result<Frame, Error> {
    let mut file = bus.get_file(room, sequence).await?;
    let about = json!({ "name": file.name(), "size": file.size() });
    context.replies.push_item(Frame::of(&json!({ "ready": true, "file": about })));
    let mut flow = FlowControl::new(context);
    while let Some(piece) = file.next().await? {
        flow.send(Frame::empty().with_body(piece)).await;
    }
    Ok(Frame::of(&about))
}
