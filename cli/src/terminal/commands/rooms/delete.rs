//! Prints the results of `room remove`, `room purge` and `room erase`, and implements their option `--wait`.

use std::pin::pin;
use std::time::Duration;

use serde_json::json;
use unibus_client::{Client, Error};
use unibus_proto::v1::Wipe;

use super::room::room_json;
use crate::base::exit::{Exit, Failure, Happened, Result};
use crate::base::output::Output;
use crate::operations::rooms::delete::{Deleted, DeletedPart};

/// Interval at which `--wait` prints the nodes that it is still waiting for.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// Prints what was deleted. With `wait`, it then waits until the nodes have wiped the bytes from their files.
pub async fn report_deletion(client: &Client, deleted: Deleted, wait: bool, out: Output) -> Result<()> {
    let Deleted { subject, room_id, part } = &deleted;
    let (thing, value, done) = match part {
        DeletedPart::Room => (
            "room_removed",
            json!({ "id": room_id.to_string(), "subject": subject.as_str() }),
            format!("room {subject} is removed and cannot be read"),
        ),
        DeletedPart::Entries { room, .. } => {
            ("room", room_json(room), format!("the purged part of room {subject} cannot be read"))
        }
        DeletedPart::Message { sequence, .. } => (
            "message_erased",
            json!({ "subject": subject.as_str(), "sequence": sequence }),
            format!("message {sequence} of room {subject} is erased and cannot be read"),
        ),
    };
    out.json_or_text(thing, || value, || deleted.line())?;

    if wait {
        let wipe = match part {
            DeletedPart::Message { wipe, .. } => Ok(*wipe),
            _ => client.begin_wipe(*room_id).await,
        };
        require_wipe_on_all_nodes(client, wipe, &done, out).await?;
    }
    out.hint(deleted.hint(wait));
    Ok(())
}

/// Waits until all nodes have wiped the deleted bytes, and fails as partly done if that is not confirmed. `done`
/// describes the deletion for the error message.
async fn require_wipe_on_all_nodes(
    client: &Client,
    wipe: std::result::Result<Wipe, Error>,
    done: &str,
    out: Output,
) -> Result<()> {
    let unreachable = match wipe {
        Ok(wipe) => wait_for_wipe_with_progress(client, wipe, out).await,
        Err(error) => Err(error),
    };
    let (code, problem) = match unreachable {
        Ok(nodes) if nodes.is_empty() => return Ok(()),
        Ok(nodes) => ("NODE_DOWN", format!("its bytes may remain on nodes that do not answer: {}", nodes.join(", "))),
        Err(error) => (error.code.as_str(), format!("it is not known whether its bytes are gone: {}", error.message)),
    };
    let failure = Failure::local(format!("{done}, but {problem}"));
    let failure = Failure { exit: Exit::Partly, code: code.into(), happened: Happened::Partly, ..failure };
    Err(failure.remedy("bring back the nodes that `unibusctl status` shows as down; each removes the bytes by itself"))
}

async fn wait_for_wipe_with_progress(
    client: &Client,
    wipe: Wipe,
    out: Output,
) -> std::result::Result<Vec<String>, Error> {
    let mut wiped = pin!(client.wait_for_wipe(wipe));
    loop {
        if let Ok(ended) = tokio::time::timeout(PROGRESS_INTERVAL, &mut wiped).await {
            return ended;
        }
        if let Some(state) = client.wipe_state(wipe).await.ok().filter(|state| !state.busy.is_empty()) {
            out.hint(format!(
                "still waiting for {}; large files, a running backup or a full disk take longer, and Ctrl-C does not \
                 stop the nodes' work",
                state.busy.join(", ")
            ));
        }
    }
}
