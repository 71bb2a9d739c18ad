//! The `serve` call: a service whose handlers run in the host program.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use unibus_client::proto::limits::BODY_BYTES_MAX;
use unibus_client::proto::warning::WarningCode;
use unibus_client::{Error, Message, Request, Service, ServiceError, Unibus};

use super::destination::Destination;
use super::draining::{block_if_closing, wait_for_drain};
use super::reply::{Frame, MessageInfo, Replies};
use super::request::{Outcome, Settle, build_message};
use super::tasks::{Registration, TaskItem, TaskQueue, TaskSource};
use super::warnings::queue_warning;
use super::{Context, Shared, invalid_error, locked};

/// Passes the requests of a service to the host program.
struct HostService {
    shared: Arc<Shared>,
    replies: Replies,
    queue: Mutex<TaskQueue>,
    /// The requests whose results are awaited, by task number.
    open: Mutex<BTreeMap<u64, OpenRequest>>,
}

struct OpenRequest {
    result: oneshot::Sender<(Settle, Bytes)>,
    /// The parts that the handler has made so far, joined.
    parts: watch::Sender<Vec<u8>>,
}

/// Abandons a request if it is dropped before the result of that request has arrived.
struct AbandonGuard<'a>(&'a HostService, u64);

impl Drop for AbandonGuard<'_> {
    fn drop(&mut self) {
        let Self(host, task) = *self;
        if locked(&host.open).remove(&task).is_some() {
            locked(&host.queue).abandon(task);
        }
    }
}

impl HostService {
    async fn answer(self: Arc<Self>, request: Request) -> Result<Message, ServiceError> {
        let task = self.shared.task_sources.next_task_number();
        let question = &request.message;
        let message = MessageInfo::of(question, self.shared.is_encrypted(question.room_id).await, None);
        let frame = Frame::of(&TaskItem { task, message, deliveries: 1 }).with_body_of(question);

        let (result, settled) = oneshot::channel();
        let (sender, mut parts) = watch::channel(Vec::new());
        locked(&self.open).insert(task, OpenRequest { result, parts: sender });
        let _awaited = AbandonGuard(&self, task);
        self.queue_task(task, frame);

        let (settle, rest) = tokio::select! {
            biased;
            settled = settled => settled.expect("the sender is kept until it sends"),
            () = show_until_too_large(&request, &mut parts) => {
                let reason = format!("the answer cannot be sent: it exceeds the limit of {BODY_BYTES_MAX} bytes");
                queue_warning(&self.replies, WarningCode::HandlerFailed, &invalid_error(&reason));
                return Err(ServiceError::new(reason));
            }
        };
        if settle.outcome != Outcome::Done {
            return Err(ServiceError::new(settle.reason));
        }
        let parts = parts.borrow();
        let body = if parts.is_empty() { rest } else { [&parts[..], &rest[..]].concat().into() };
        Ok(build_message(settle.headers, body))
    }

    fn queue_task(&self, task: u64, frame: Frame) {
        let mut queue = locked(&self.queue);
        let is_first = queue.is_empty();
        queue.push(task, Some(frame));
        // The host learns of the other tasks when it takes the first.
        if is_first {
            queue.announce();
        }
    }
}

impl TaskSource for HostService {
    fn take(self: Arc<Self>, buffer: &mut [u8]) -> usize {
        locked(&self.queue).take(buffer, 0)
    }

    fn settle(&self, settle: Settle, body: Bytes) {
        let open = locked(&self.open).remove(&settle.task);
        if let Some(open) = open {
            drop(open.result.send((settle, body)));
        }
    }

    fn add_part(&self, task: u64, part: Bytes) {
        if let Some(open) = locked(&self.open).get(&task).filter(|open| open.parts.borrow().len() <= BODY_BYTES_MAX) {
            open.parts.send_modify(|answer| answer.extend_from_slice(&part));
        }
    }
}

/// Shows the requester an answer while it grows, and returns if it exceeds the limit of a message. The parts that are
/// added while one is being sent go out together.
async fn show_until_too_large(request: &Request, answer: &mut watch::Receiver<Vec<u8>>) {
    let mut shown = 0;
    while answer.changed().await.is_ok() {
        let part = answer.borrow_and_update()[shown..].to_vec();
        let offset = shown;
        shown += part.len();
        if shown > BODY_BYTES_MAX {
            return;
        }
        if !part.is_empty() {
            // If this part is lost, the reply still contains it.
            drop(request.show(offset, part).await);
        }
    }
    std::future::pending().await
}

/// Runs the `serve` call, which passes requests to the host program and sends its replies, until the service is told to
/// stop taking requests.
pub async fn run_service(
    bus: &Unibus,
    to: &Destination,
    parallel: usize,
    is_direct: bool,
    timeout: Option<Duration>,
    Context { shared, replies, inputs }: Context,
) -> Result<Frame, Error> {
    to.look_up_room_id(bus).await?;
    let service = bus.serve(&to.room).await?.parallel(parallel).direct(is_direct);
    let service = timeout.into_iter().fold(service, Service::handler_timeout);
    let queue = Mutex::new(TaskQueue::new(replies.clone()));
    let host =
        Arc::new(HostService { shared: shared.clone(), replies: replies.clone(), queue, open: Mutex::default() });
    let _registration = Registration::new(shared.clone(), replies.id(), host.clone());
    replies.push_ready();

    let closing = shared.is_draining.subscribe();
    let running = shared.running_services.subscribe();
    let service =
        service.on_unreadable(move |_, error| queue_warning(&replies, WarningCode::MessageUnreadable, &error));
    let answer = |request| host.clone().answer(request);
    service.run_until(wait_for_drain(inputs, closing.clone()), answer).await?;
    drop(running);
    block_if_closing(closing).await;
    Ok(Frame::empty())
}
