//! Publishes delayed messages. Each is one write to the room's state, and takes no number of the publisher.

use std::sync::Arc;

use futures::FutureExt;
use tokio::sync::{OnceCell, Semaphore, oneshot};
use unibus_proto::position::Sequence;
use unibus_proto::state::{DUE_HEADER, MISSED_HEADER, SCHEDULE_HEADER};
use unibus_proto::v1::Header;
use unibus_proto::v1::timetable::Times;

use super::checking::CheckedFuture;
use super::outbox::Answer;
use crate::bus::{invalid_error, parse_subject};
use crate::e2e::Sealer;
use crate::state::{RoomState, When};
use crate::{Ack, Delayed, Error, Publication, RoomPublisher};

/// Maximum number of a publisher's delayed messages that are unanswered at once. Concurrent writes share fsyncs, and
/// these have at most 16 MiB.
const IN_FLIGHT_MAX: usize = 256;

/// The part of a publisher that its delayed messages need. All its handles share it.
pub(super) struct DelayedWrites {
    keys: Arc<Sealer>,
    /// The state of the publisher's room, which the first delayed message opens.
    state: OnceCell<RoomState>,
    in_flight: Arc<Semaphore>,
}

impl DelayedWrites {
    pub fn new(keys: Arc<Sealer>) -> Self {
        Self { keys, state: OnceCell::new(), in_flight: Arc::new(Semaphore::new(IN_FLIGHT_MAX)) }
    }
}

impl RoomPublisher {
    /// Sends a message that is to be published at `due`, and returns the future of its answer. Waits only while too many
    /// delayed messages are unanswered.
    pub(super) async fn submit_delayed(&self, publication: Publication, due: Times) -> Result<CheckedFuture, Error> {
        let state = self.state_for_delayed(&publication).await?.clone();
        let slot = self.delayed.in_flight.clone().acquire_owned().await;
        let (done, answer) = oneshot::channel();
        let publisher = self.without_checking_stage();
        self.client.core.platform.spawn(Box::pin(async move {
            drop(done.send(publisher.put_delayed(&state, publication, due).await));
            drop(slot);
        }));
        let ended = |_| Err(Error::outcome_unknown("publish: the task of the delayed message has ended early"));
        Ok(answer.map(move |answer| answer.unwrap_or_else(ended)).boxed())
    }

    /// Sends a message that is to be published at `due`, and waits until the cluster holds it.
    pub(super) async fn send_delayed(&self, publication: Publication, due: Times) -> Answer {
        let state = self.state_for_delayed(&publication).await?;
        self.put_delayed(state, publication, due).await
    }

    /// Returns the state of the publisher's room. Fails if `publication` cannot be delayed there.
    async fn state_for_delayed(&self, publication: &Publication) -> Result<&RoomState, Error> {
        let room = self.room();
        let refusal = |why| Err(invalid_error(&format!("publish to {} with a delay", room.subject), why));
        if publication.ttl.or(self.publisher.ttl).is_some() {
            return refusal("found a time to live, which a delayed message cannot have; leave one of the two out");
        }
        if room.policy.is_some_and(|policy| !policy.persist) {
            return refusal("the room is ephemeral, and cannot hold a message; use a stored room");
        }

        let subject = parse_subject(&room.subject)?;
        let open = || RoomState::open_found(self.delayed.keys.fork(), &subject, room);
        self.delayed.state.get_or_try_init(open).await.map_err(Error::without_effect)
    }

    async fn put_delayed(&self, state: &RoomState, publication: Publication, due: Times) -> Answer {
        let _running = self.begin_call(1).await;
        let Publication { message, id, .. } = publication;
        let (delayed, put) = state.prepare_delayed(When::of(due), message.body, id).await?;
        // A worker that delays a received message again passes on the headers of that message's schedule.
        let is_own = |header: &Header| ![SCHEDULE_HEADER, DUE_HEADER, MISSED_HEADER].contains(&&*header.name);
        let headers = message.headers.into_iter().filter(is_own);
        let written = headers.fold(put, |put, header| put.header(header.name, header.value)).await?;

        let ack = Ack {
            sequence: Sequence(0),
            duplicate: written.duplicate.is_some(),
            time_ms: self.client.core.cluster_ms(),
            voters: 0,
            sent_to: None,
            delayed: Some(Delayed { due_ms: written.due_ms.unwrap_or_default(), ..delayed }),
        };
        Ok((ack, written.content))
    }
}
