//! Implements the gRPC service `MessageService` by passing each call to the service layer.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;

use futures::future::{BoxFuture, OptionFuture};
use futures::stream::{self, FuturesUnordered, Stream};
use futures::{FutureExt, StreamExt};
use tokio::sync::oneshot::{self, error::TryRecvError};
use tonic::{Request, Response, Status, Streaming, async_trait};
use unibus_proto::id::RoomId;
use unibus_proto::limits::PRODUCER_QUESTION;
use unibus_proto::v1::message_service_server::MessageService;
use unibus_proto::v1::{
    FetchRangeRequest, FetchRangeResponse, FindReplierRequest, FindReplierResponse, PublishRequest, PublishResponse,
    SubscribeRequest, SubscribeResponse,
};
use unibus_raft_store::env::Env;

use super::connection::Connection;
use super::deferral::{Answer, DeferringStream};
use super::order::{ProducerOrder, UnansweredRequest};
use super::progress::CallActivity;
use super::status::with_api_error_details;
use super::{Api, answer, caller, to_status};
use crate::service::{Caller, Failure, Outcome, Service, StreamRights};

/// Maximum number of unanswered requests on a publish stream. At the limit, the node stops reading the stream.
const UNANSWERED_REQUESTS_MAX: usize = 256;

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[async_trait]
impl<E: Env> MessageService for Api<E> {
    type PublishStreamStream = ResponseStream<PublishResponse>;
    type SubscribeStream = ResponseStream<SubscribeResponse>;

    async fn publish(&self, request: Request<PublishRequest>) -> Result<Response<PublishResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.publish(&caller, request.into_inner()).await)
    }

    async fn publish_stream(
        &self,
        request: Request<Streaming<PublishRequest>>,
    ) -> Result<Response<Self::PublishStreamStream>, Status> {
        let caller = caller(&request)?;
        let activity = request.extensions().get::<CallActivity>().cloned().unwrap_or_default();
        let publishing = PublishStream::new(self.service.clone(), caller, activity, request.into_inner());
        let answers =
            stream::unfold(publishing, |mut publishing| async { Some((publishing.next().await?, publishing)) });
        Ok(Response::new(DeferringStream::<E>::new(answers.boxed()).boxed()))
    }

    async fn subscribe(&self, request: Request<SubscribeRequest>) -> Result<Response<Self::SubscribeStream>, Status> {
        let caller = caller(&request)?;
        let unwritten = request.extensions().get::<Connection>().and_then(Connection::unwritten);
        let mut subscription = self.service.subscribe(&caller, request.into_inner()).await.map_err(to_status)?;
        if let Some(unwritten) = unwritten {
            subscription.return_unwritten(unwritten);
        }
        let elements = stream::unfold(subscription, |mut subscription| async {
            Some((subscription.next().await?.map_err(to_status), subscription))
        });
        Ok(Response::new(elements.boxed()))
    }

    async fn fetch_range(&self, request: Request<FetchRangeRequest>) -> Result<Response<FetchRangeResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.fetch_range(&caller, request.into_inner()).await)
    }

    async fn find_replier(
        &self,
        request: Request<FindReplierRequest>,
    ) -> Result<Response<FindReplierResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.find_replier(&caller, request.into_inner()).await)
    }
}

/// A publish request that the node has checked, and then either queued or refused.
struct AdmittedRequest {
    tag: u64,
    room: Option<RoomId>,
    sent: UnansweredRequest,
    /// The stream's caller from now on, if the request carried a new sign-in token.
    renewed_caller: Option<Caller>,
    /// A future that resolves to the response, or the failure with which the request was refused.
    outcome: Outcome<BoxFuture<'static, Outcome<PublishResponse>>>,
}

/// A publish stream. Requests are admitted in order, and those of a room are answered in order.
struct PublishStream<E: Env> {
    service: Service<E>,
    caller: Caller,
    rights: Arc<StreamRights>,
    activity: CallActivity,
    requests: Streaming<PublishRequest>,
    has_ended: bool,
    /// The error that ended the stream of requests. It is sent after the answers to the earlier requests.
    request_error: Option<Status>,
    /// A future that resolves when the node stops, so that the stream ends and the client continues on another node.
    stopped: BoxFuture<'static, ()>,
    /// The request that is being admitted. Later requests wait for it, while answers to earlier ones are still sent.
    request_in_admission: Option<BoxFuture<'static, AdmittedRequest>>,
    unanswered: FuturesUnordered<BoxFuture<'static, (UnansweredRequest, PublishResponse)>>,
    order: ProducerOrder,
    /// For each room, a receiver that resolves when the room's last admitted request has been answered.
    last_answer_by_room: BTreeMap<RoomId, oneshot::Receiver<()>>,
}

impl<E: Env> PublishStream<E> {
    fn new(service: Service<E>, caller: Caller, activity: CallActivity, requests: Streaming<PublishRequest>) -> Self {
        let unanswered = FuturesUnordered::new();
        let last_answer_by_room = BTreeMap::new();
        let stops = service.clone();
        let stopped = async move { stops.stopped().await }.boxed();
        Self {
            service,
            caller,
            rights: Arc::default(),
            activity,
            requests,
            has_ended: false,
            request_error: None,
            stopped,
            request_in_admission: None,
            unanswered,
            order: ProducerOrder::default(),
            last_answer_by_room,
        }
    }

    async fn next(&mut self) -> Option<Result<Answer, Status>> {
        loop {
            if self.unanswered.is_empty() && self.request_in_admission.is_none() {
                self.last_answer_by_room.clear();
                if self.has_ended {
                    return self.request_error.take().map(Err);
                }
            }
            self.activity.set_unanswered(!self.unanswered.is_empty() || self.request_in_admission.is_some());
            tokio::select! {
                biased;
                Some((sent, mut response)) = self.unanswered.next(), if !self.unanswered.is_empty() => {
                    self.order.correct_response(&sent, &mut response);
                    return Some(Ok(Answer { response, may_defer: sent.may_defer }));
                }
                Some(admitted) = OptionFuture::from(self.request_in_admission.as_mut()),
                    if self.request_in_admission.is_some() => {
                    self.request_in_admission = None;
                    self.queue_answer(admitted);
                }
                () = &mut self.stopped, if self.may_read_request() && self.unanswered.is_empty() => {
                    let draining = self.service.check_running().map_err(to_status);
                    return draining.err().map(|status| Err(self.end_with_error(status)));
                }
                request = self.requests.next(), if self.may_read_request() => {
                    match request {
                        Some(Ok(request)) => {
                            let sent = self.order.record_request(&request);
                            let caller = self.caller.clone();
                            let rights = Arc::clone(&self.rights);
                            let admitted = admit_publish_request(self.service.clone(), caller, rights, sent, request);
                            self.request_in_admission = Some(admitted.boxed());
                        }
                        Some(Err(status)) => {
                            (self.has_ended, self.request_error) = (true, Some(with_api_error_details(status)));
                        }
                        None => self.has_ended = true,
                    }
                }
            }
        }
    }

    fn may_read_request(&self) -> bool {
        !self.has_ended && self.request_in_admission.is_none() && self.unanswered.len() < UNANSWERED_REQUESTS_MAX
    }

    fn end_with_error(&mut self, status: Status) -> Status {
        self.has_ended = true;
        self.request_in_admission = None;
        self.unanswered.clear();
        status
    }

    fn queue_answer(&mut self, admitted: AdmittedRequest) {
        let AdmittedRequest { tag, room, sent, renewed_caller, outcome } = admitted;
        if let Some(renewed_caller) = renewed_caller {
            self.caller = renewed_caller;
        }
        let token_expires_ms = self.caller.expires_ms();
        let (done, answered) = oneshot::channel();
        forget_answered_rooms(&mut self.last_answer_by_room);
        let before = room.and_then(|room| self.last_answer_by_room.insert(room, answered));
        let answer = answer_in_room_order(self.service.clone(), outcome, before, done);
        let answer = answer.map(move |answer| (sent, PublishResponse { request: tag, token_expires_ms, ..answer }));
        self.unanswered.push(answer.boxed());
    }
}

impl<E: Env> Drop for PublishStream<E> {
    /// Queues the next unread request if it releases a producer and has already arrived. A publisher that exits sends
    /// such a request and disconnects without waiting for the answer.
    fn drop(&mut self) {
        if self.may_read_request()
            && let Some(Some(Ok(request))) = self.requests.next().now_or_never()
            && request.first_number == PRODUCER_QUESTION
        {
            let sent = self.order.record_request(&request);
            let caller = self.caller.clone();
            let rights = Arc::clone(&self.rights);
            drop(admit_publish_request(self.service.clone(), caller, rights, sent, request).now_or_never());
        }
    }
}

/// Authenticates and checks a publish request, and queues it for the log. The check may wait until this node has caught
/// up with a leader.
async fn admit_publish_request<E: Env>(
    service: Service<E>,
    caller: Caller,
    rights: Arc<StreamRights>,
    sent: UnansweredRequest,
    request: PublishRequest,
) -> AdmittedRequest {
    let (tag, room) = (request.request, RoomId::from_bytes(&request.room_id).ok());
    let renewed_caller = match &request.token[..] {
        [] => service.reauthenticate_publisher(&caller, &rights, room).await.map(|()| None),
        token => service.renewed(&caller, token).await.map(Some),
    };
    let (renewed_caller, outcome) = match renewed_caller {
        Err(failure) => (None, Err(failure)),
        Ok(Some(renewed_caller)) if request.messages.is_empty() => {
            (Some(renewed_caller), Ok(std::future::ready(Ok(PublishResponse::default())).boxed()))
        }
        Ok(renewed_caller) => {
            let published = service.admit_publish(renewed_caller.as_ref().unwrap_or(&caller), &rights, request).await;
            (renewed_caller, published.map(FutureExt::boxed))
        }
    };
    AdmittedRequest { tag, room, sent, renewed_caller, outcome }
}

/// Removes the rooms whose publish requests have all been answered, once the map is large. Otherwise a client that
/// names a new room in each request would fill the memory.
fn forget_answered_rooms(last_answer_by_room: &mut BTreeMap<RoomId, oneshot::Receiver<()>>) {
    if last_answer_by_room.len() > 2 * UNANSWERED_REQUESTS_MAX {
        last_answer_by_room.retain(|_, answered| answered.try_recv() == Err(TryRecvError::Empty));
    }
}

/// Waits for the outcome of a publish request, and returns its response once the previous request to the same room was
/// answered.
async fn answer_in_room_order<E: Env>(
    service: Service<E>,
    outcome: Outcome<BoxFuture<'static, Outcome<PublishResponse>>>,
    before: Option<oneshot::Receiver<()>>,
    done: oneshot::Sender<()>,
) -> PublishResponse {
    let outcome = match outcome {
        Ok(published) => published.await,
        Err(failure) => Err(failure),
    };
    if let Err(failure) = &outcome {
        service.counters().rejected(failure.code);
    }
    if let Some(before) = before {
        // An error means that the previous request was answered and dropped.
        drop(before.await);
    }
    done.send(()).ok();
    outcome.unwrap_or_else(|failure: Failure| PublishResponse {
        failure: Some(failure.to_message()),
        ..PublishResponse::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rooms_whose_requests_were_answered_are_forgotten() {
        let mut last_answer_by_room = BTreeMap::new();
        let mut open = Vec::new();
        for n in 0..100_000_u32 {
            let (done, answered) = oneshot::channel();
            let mut room = RoomId([0; 16]);
            room.0[..4].copy_from_slice(&n.to_le_bytes());
            forget_answered_rooms(&mut last_answer_by_room);
            last_answer_by_room.insert(room, answered);
            match n {
                0..UNANSWERED => open.push(done),
                n if n % 2 == 0 => done.send(()).expect("it is remembered"),
                _ => drop(done),
            }
        }
        assert!(
            last_answer_by_room.len() <= 2 * UNANSWERED_REQUESTS_MAX + 1,
            "{} rooms are remembered",
            last_answer_by_room.len()
        );
        let open_rooms = last_answer_by_room.values_mut().filter_map(|answered| answered.try_recv().err());
        assert_eq!(open_rooms.filter(|error| *error == TryRecvError::Empty).count(), open.len(), "those still count");
    }

    const UNANSWERED: u32 = UNANSWERED_REQUESTS_MAX as u32;
}
