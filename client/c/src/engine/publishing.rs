//! Publishes in the order of the calls. Each room has a lane with one publisher, which is replaced after an error.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use unibus_client::e2e::AckFuture;
use unibus_client::{Error, ErrorCode, Message, MessageId, RoomPublisher, Unibus};

use super::destination::Destination;
use super::reply::{Frame, Replies};
use super::request::{Publish, message};
use super::{locked, unpanicked};

/// Time without a message after which a lane ends, so that a program can write to any number of rooms.
const IDLE: Duration = Duration::from_secs(60);

/// Longest wait to tell the nodes that a publisher has ended.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(200);

/// A room, and the time to live in milliseconds, which is a setting of the publisher.
type Key = (Destination, Option<u64>);

/// The lanes of an engine.
#[derive(Clone, Default)]
pub struct Lanes(Arc<Mutex<BTreeMap<Key, Entrance>>>);

struct Entrance {
    queue: mpsc::UnboundedSender<Queued>,
    task: JoinHandle<()>,
}

struct Queued {
    id: Option<String>,
    message: Message,
    replies: Replies,
}

#[derive(Serialize)]
struct Stored {
    sequence: u64,
    time_ms: u64,
    duplicate: bool,
}

impl Lanes {
    /// Queues a message behind the earlier ones for its room.
    pub fn publish(&self, bus: &Unibus, publish: Publish, body: Bytes, replies: Replies) {
        let Publish { to, headers, id, ttl_ms } = publish;
        let mut lanes = locked(&self.0);
        let entrance = lanes.entry((to, ttl_ms)).or_insert_with_key(|key| {
            let (queue, queued) = mpsc::unbounded_channel();
            let lane = Lane { lanes: self.clone(), bus: bus.clone(), key: key.clone(), queued };
            Entrance { queue, task: tokio::spawn(lane.run()) }
        });
        // A lane removes its entrance before it ends, and only a stopped engine ends it otherwise.
        drop(entrance.queue.send(Queued { id, message: message(headers, body), replies }));
    }

    /// Waits until every queued message has its answer.
    pub async fn close(&self, timeout: Duration) -> Result<(), Error> {
        let tasks: Vec<_> = std::mem::take(&mut *locked(&self.0)).into_values().map(|entrance| entrance.task).collect();
        tokio::time::timeout(timeout, join_all(tasks)).await.map(drop).map_err(|_| {
            let message =
                format!("close: some messages have no answer after {timeout:?}, so they may or may not be stored");
            Error::new(ErrorCode::OutcomeUnknown, message)
        })
    }
}

struct Lane {
    lanes: Lanes,
    bus: Unibus,
    key: Key,
    queued: mpsc::UnboundedReceiver<Queued>,
}

impl Lane {
    async fn run(mut self) {
        let mut next = self.next().await;
        while let Some(first) = next {
            next = match unpanicked(Box::pin(self.open())).await {
                Ok(publisher) => self.send_through(publisher, first).await,
                Err(error) => {
                    // Otherwise each of the waiting messages would wait out the same outage.
                    let waiting = std::iter::from_fn(|| self.queued.try_recv().ok());
                    std::iter::once(first).chain(waiting).for_each(|queued| queued.replies.end(Err(error.clone())));
                    self.next().await
                }
            };
        }
    }

    /// Waits for the next message; `None` if the lane has ended.
    async fn next(&mut self) -> Option<Queued> {
        if let Ok(queued) = self.queued.try_recv() {
            return Some(queued);
        }
        if let Ok(queued) = tokio::time::timeout(IDLE, self.queued.recv()).await {
            return queued;
        }
        let mut lanes = locked(&self.lanes.0);
        let last = self.queued.try_recv().ok();
        if last.is_none() {
            lanes.remove(&self.key);
        }
        last
    }

    async fn open(&self) -> Result<RoomPublisher, Error> {
        let (to, ttl_ms) = &self.key;
        let opened = self.bus.publisher_with(&to.room, |builder| match ttl_ms {
            Some(ttl_ms) => builder.ttl(Duration::from_millis(*ttl_ms)),
            None => builder,
        });
        let publisher = opened.await?;
        to.check(publisher.room())?;
        Ok(publisher)
    }

    /// Sends messages until one fails or the lane ends, and waits for their answers, so that the messages of the next
    /// publisher cannot overtake them. Returns the first message for that publisher.
    async fn send_through(&mut self, publisher: RoomPublisher, first: Queued) -> Option<Queued> {
        let has_failed = AtomicBool::new(false);
        let (sender, mut pending) = mpsc::unbounded_channel();
        let send = async {
            let sender = sender;
            let mut next = Some(first);
            while let Some(Queued { id, message, replies }) = next.take_if(|_| !has_failed.load(Ordering::Relaxed)) {
                let answer = unpanicked(submit(&publisher, id, message)).await;
                has_failed.fetch_or(answer.is_err(), Ordering::Relaxed);
                drop(sender.send((answer, replies)));
                next = self.next().await;
            }
            next
        };
        let answer = async {
            while let Some((answer, replies)) = pending.recv().await {
                let stored = unpanicked(stored(answer)).await;
                has_failed.fetch_or(stored.is_err(), Ordering::Relaxed);
                Replies::end(replies, stored);
            }
        };
        let (next, ()) = join(send, answer).await;

        // If this fails, the nodes forget the producer later. It must not delay other messages or `close` in an outage.
        drop(tokio::time::timeout(RELEASE_TIMEOUT, publisher.release_unconfirmed()).await);
        next
    }
}

async fn submit(publisher: &RoomPublisher, id: Option<String>, message: Message) -> Result<AckFuture, Error> {
    let mut answers = match id {
        Some(id) => publisher.submit_with_ids(vec![(MessageId::new(id), message)]).await?,
        None => publisher.submit(vec![message]).await?,
    };
    Ok(answers.remove(0))
}

async fn stored(answer: Result<AckFuture, Error>) -> Result<Frame, Error> {
    let ack = answer?.await?;
    Ok(Frame::of(&Stored { sequence: ack.sequence.0, time_ms: ack.time_ms, duplicate: ack.duplicate }))
}
