//! Functions that the C library, `unibusctl` and the tests of this repository need beyond the public API. Any release
//! may change or remove them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use unibus_host::warning::Warning;
use unibus_proto::id::RoomId;
use unibus_proto::subject::Subject;
use unibus_proto::v1::Room;

use crate::Publisher;
pub use crate::close::time_after_handlers;
pub use crate::e2e::run::{RunPlaintext, encrypt_run, open_run_message};
use crate::e2e::{RoomSealer, Sealer};
pub use crate::error::doubt::allows_unknown_outcome;
pub use crate::publish::checking::CheckedFuture;
pub use crate::publish::outbox::Answer;
use crate::publish::outbox::{Draft, Target};
pub use crate::rooms::NamedSwitches;
pub use crate::rooms::aftermath::Aftermath;
pub use crate::rpc::paging::list_up_to;
pub use crate::rpc::verdict::RepeatKey;
use crate::rpc::verdict::VerdictWarnings;
pub use crate::transport::saved::{SavedAnswers, SavedCluster};
use crate::transport::warnings::Warnings;
use crate::transport::{retries, trace};
pub use crate::work::queue::{HostEvent, HostedJobs};
pub use crate::work::run::run_in_host;
use crate::{
    Client, Error, ErrorCode, Message, MessageId, Outbox, Publication, PublisherBuilder, PurgeBefore, Reply,
    RoomPublisher, Unibus, Worker,
};

/// Decodes the messages of a batch as a subscription does, without decrypting them.
pub fn decode_messages(batch: unibus_proto::delivery::DeliveryBatch) -> Result<Vec<crate::Received>, Error> {
    crate::read::subscription::messages(batch)
}

/// Returns the key of a decrypted message's run, for a test in which a member misuses it.
pub fn run_key(message: &crate::Received) -> Option<[u8; 32]> {
    let crate::message::seal::SealState::Opened(seed) = &message.seal.0 else { return None };
    seed.0.first_chunk().copied()
}

/// Marks `error` as the failure of a call whose first steps may have taken effect.
pub fn after_partial_effect(error: Error) -> Error {
    error.after_partial_effect()
}

/// Returns the error code of a call's last failed attempt, even if the call as a whole reports `OUTCOME_UNKNOWN`.
pub fn last_code(error: &Error) -> ErrorCode {
    error.last_code()
}

/// Returns the [remedy](Error::remedy) of `error` in the words for a user of `unibusctl`.
pub fn command_remedy(error: &Error) -> Option<&'static str> {
    error.command_remedy()
}

/// Calls `listener` for each later warning of `client` that no result or event carries. It must not call the client.
pub fn on_warning(client: &Client, listener: impl Fn(Warning) + Send + 'static) {
    client.core.shared::<Warnings>().listen(listener);
}

/// Makes `client` keep its journal in the directory of key stores `dir`, whatever key store it has. Call it before the
/// client's first call.
pub fn keep_journal_in(client: &Client, dir: std::path::PathBuf) {
    client.core.journal.lock().fix(dir);
}

/// Makes `to` use the journal of `from`, as two programs of one machine do, even if that journal is in memory.
pub fn share_journal(from: &Client, to: &Client) {
    let choice = from.core.journal.lock().clone();
    *to.core.journal.lock() = choice;
}

/// Lets `client` sign in to a cluster whose upgrade from the last release is not finished. The caller must only watch
/// and operate the nodes, because those of the last release would ignore the newer fields of other calls.
pub fn accept_unfinished_upgrade(client: &Client) {
    client.core.tokens.is_for_operator.store(true, Ordering::Relaxed);
}

/// Stops the warnings of `client` about skipped and repeated messages, because the caller reports their verdicts.
pub fn mute_verdict_warnings(client: &Client) {
    client.core.shared::<VerdictWarnings>().is_muted.store(true, Ordering::Relaxed);
}

/// Like [`RoomPublisher::submit_with_ids`], and also returns the verdict on each message.
pub async fn submit_checked(
    publisher: &RoomPublisher,
    messages: Vec<(MessageId, Message)>,
) -> Result<Vec<CheckedFuture>, Error> {
    publisher.submit_checked(messages).await
}

/// Queues a message in the outbox of `room` without waiting for space, and calls `done`, which must not block, with its
/// answer. `prepare` gets the room that the message is about to go to, and can change the message or refuse the room.
pub fn queue_message(
    bus: &Unibus,
    room: &str,
    publication: Publication,
    traceparent: Option<&str>,
    prepare: impl Fn(&Room, Message) -> Result<Message, Error> + Send + Sync + 'static,
    done: impl FnOnce(Answer) + Send + 'static,
) {
    let traceparent = traceparent.filter(|text| trace::is_well_formed(text)).map(Arc::from);
    bus.queue_message(room, Draft { publication, traceparent, target: Target::Room(Box::new(prepare)) }, None, done);
}

/// Runs `call` with the publisher of an outbox, whose messages get the time to live `ttl`. If it fails without effect,
/// and a new publisher may do better, it runs once more.
pub async fn with_publisher<T, F: Future<Output = Result<T, Error>>>(
    outbox: &Outbox,
    ttl: Option<Duration>,
    call: impl Fn(RoomPublisher) -> F,
) -> Result<T, Error> {
    outbox.with_publisher(ttl, call).await
}

/// Waits up to `deadline` for the messages in the outboxes of `bus`, and releases their producers.
pub async fn close_outboxes(bus: &Unibus, deadline: Duration) -> Result<(), Error> {
    bus.close_outboxes(deadline).await
}

/// Makes a publisher send the protocol's headers, for a caller that sets them on purpose.
pub fn keep_protocol_headers(mut builder: PublisherBuilder) -> PublisherBuilder {
    builder.keeps_protocol_headers = true;
    builder
}

/// Like [`Unibus::request_in_parts`], but sends nothing to a room for which `check` returns an error.
///
/// The check costs no lookup: `check` gets the room as it was when the first request opened it. It may be called
/// several times, and its last call is for the room that the reply comes from.
pub fn request_if<'a>(
    bus: &'a Unibus,
    room: &'a str,
    check: &'a (dyn Fn(&Room) -> Result<(), Error> + Sync),
    question: Message,
    options: crate::RequestOptions,
    show: impl FnMut(&[u8]) + Send + 'a,
) -> BoxFuture<'a, Result<Reply, Error>> {
    Box::pin(bus.request_if(room, check, question, options, show))
}

/// Runs the future `calls` with a deadline for the retries of all RPCs in it. The deadline is the one that a fetch or a
/// lock request gets when it may block for `wait`.
pub fn within_wait<F: Future>(client: &Client, wait: Duration, calls: F) -> impl Future<Output = F::Output> {
    retries::with_deadline(retries::deadline_for_wait(&client.core.platform, wait), calls)
}

/// Like [`Worker::until_empty`], but also ends if a pause or other workers hold jobs back. The caller reports those.
pub fn until_none_is_ready(mut worker: Worker) -> Worker {
    worker.leaves_undelivered = true;
    worker.until_empty()
}

/// Like [`Client::purge_room`], and also returns the number of deleted entries, unless the node is too old to tell.
pub async fn purge_and_count(client: &Client, room: RoomId, before: PurgeBefore) -> Result<(Room, Option<u64>), Error> {
    let answer = client.purge_and_count(room.into(), before).await?;
    Ok((answer.room.unwrap_or_default(), answer.deleted_entries))
}

/// Opens a publisher whose messages `sealer` encrypts, if its room is encrypted.
pub async fn open_sealed(sealer: &Sealer, subject: &Subject) -> Result<Publisher, Error> {
    let client = sealer.client();
    let room = client.room(subject).await?;
    let encrypted = Box::pin(sealer.resolve(subject)).await?;
    client.publisher(subject).in_room(room).open_with_sealer(encrypted.map(|id| RoomSealer::new(sealer, id))).await
}
