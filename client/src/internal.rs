//! Functions that the C library, `unibusctl` and the tests of this repository need beyond the public API. Any release
//! may change or remove them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use unibus_proto::id::RoomId;
use unibus_proto::v1::{Room, Upload};
use unibus_proto::warning::Warning;

use crate::e2e::AckFuture;
pub use crate::e2e::run::{open_run_message, seal_run_messages};
pub use crate::error::doubt::allows_unknown_outcome;
pub use crate::publish::checking::CheckedFuture;
pub use crate::publish::verdict::RepeatKey;
use crate::publish::verdict::VerdictWarnings;
use crate::transport::retries;
pub use crate::transport::saved::{SavedAnswers, SavedCluster};
use crate::transport::warnings::Warnings;
pub use crate::work::claims::Claim;
use crate::{
    Client, Error, ErrorCode, Importer, Job, JobError, Message, MessageId, Platform, PurgeBefore, Reply, RoomPublisher,
    Unibus, Worker, WorkerEnd,
};

/// Marks `error` as the failure of a call whose first steps may have taken effect.
pub fn after_partial_effect(error: Error) -> Error {
    error.after_partial_effect()
}

/// Returns the error code of a call's last failed attempt, even if the call as a whole reports `OUTCOME_UNKNOWN`.
pub fn last_code(error: &Error) -> ErrorCode {
    error.last_code()
}

/// Calls `listener` for each later warning of `client` that no result or event carries. It must not call the client.
pub fn on_warning<P: Platform>(client: &Client<P>, listener: impl Fn(Warning) + Send + 'static) {
    client.core.shared::<Warnings>().listen(listener);
}

/// Stops the warnings of `client` about skipped and repeated messages, because the caller reports their verdicts.
pub fn mute_verdict_warnings<P: Platform>(client: &Client<P>) {
    client.core.shared::<VerdictWarnings>().is_muted.store(true, Ordering::Relaxed);
}

/// Like [`RoomPublisher::submit_with_ids`], and also returns the verdict on each message.
pub async fn submit_checked<P: Platform>(
    publisher: &RoomPublisher<P>,
    messages: Vec<(MessageId, Message)>,
) -> Result<Vec<CheckedFuture>, Error> {
    publisher.submit_checked(messages).await
}

/// Like [`Unibus::request`], but sends nothing to a room for which `check` returns an error.
///
/// The check costs no lookup: `check` gets the room as it was when the first request opened it. It may be called
/// several times, and its last call is for the room that the reply comes from.
pub async fn request_if<P: Platform>(
    bus: &Unibus<P>,
    room: &str,
    check: impl Fn(&Room) -> Result<(), Error>,
    question: Message,
    patience: Duration,
) -> Result<Reply, Error> {
    bus.request_if(room, check, question, patience, |_| {}).await
}

/// Runs the future `calls` with a deadline for the retries of all RPCs in it. The deadline is the one that a fetch or a
/// lock request gets when it may block for `wait`.
pub fn within_wait<P: Platform, F: Future>(
    client: &Client<P>,
    wait: Duration,
    calls: F,
) -> impl Future<Output = F::Output> {
    retries::with_deadline(retries::deadline_for_wait(&client.core.platform, wait), calls)
}

/// Like [`Worker::run`], for handlers that go on after their future is dropped. They keep their claim until they end.
pub async fn run_with_claims<P: Platform, F>(
    worker: Worker<P>,
    handler: impl FnMut(Job, &Arc<Claim>) -> F,
) -> Result<WorkerEnd, Error>
where
    F: Future<Output = Result<(), JobError>> + Send + 'static,
{
    crate::work::run::run(worker, handler).await
}

/// Like [`Worker::until_empty`], but also ends if a pause or other workers hold jobs back. The caller reports those.
pub fn until_none_is_ready<P: Platform>(mut worker: Worker<P>) -> Worker<P> {
    worker.leaves_undelivered = true;
    worker.until_empty()
}

/// Like [`Client::purge_room`], and also returns the number of deleted entries, unless the node is too old to tell.
pub async fn purge_and_count<P: Platform>(
    client: &Client<P>,
    room: RoomId,
    before: PurgeBefore,
) -> Result<(Room, Option<u64>), Error> {
    let answer = client.purge_and_count(room.into(), before).await?;
    Ok((answer.room.unwrap_or_default(), answer.deleted_entries))
}

/// Like [`Importer::enqueue`], where a message can complete an upload.
pub async fn import_messages<P: Platform>(
    importer: &Importer<P>,
    messages: Vec<(Message, Option<Upload>)>,
) -> Result<Vec<AckFuture>, Error> {
    importer.enqueue_with_uploads(messages).await
}

/// Like [`Importer::enqueue_part`], where the part can belong to an upload.
pub async fn import_part<P: Platform>(
    importer: &Importer<P>,
    upload: Option<Upload>,
    part: Bytes,
) -> Result<AckFuture, Error> {
    importer.enqueue_part_of(upload, part).await
}
