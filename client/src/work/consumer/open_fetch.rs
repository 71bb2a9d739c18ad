//! Recovers the messages of a fetch that was cancelled before its answer arrived. The node may already have handed them
//! out, and nobody else would get them until their ack wait is over.

use std::time::Duration;

use parking_lot::Mutex;

use super::{Consumer, FetchAnswer, FetchSize};
use crate::Error;

/// Remembers the consumer and the id of a running fetch, so that the fetch's messages can be recovered if it is
/// cancelled.
pub(crate) struct OpenFetch(Mutex<Option<(Consumer, u64)>>);

impl Default for OpenFetch {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl OpenFetch {
    /// Like [`Consumer::fetch`]. If the future is dropped, [`recover`](Self::recover) finds its messages.
    pub(crate) async fn fetch(
        &self,
        consumer: &Consumer,
        size: FetchSize,
        wait: Duration,
    ) -> Result<FetchAnswer, Error> {
        let fetch_id = consumer.new_fetch_id();
        *self.0.lock() = Some((consumer.clone(), fetch_id));
        let fetched = consumer.fetch_with_id(fetch_id, size, wait).await;
        *self.0.lock() = None;
        fetched
    }

    /// Repeats the last fetch if it was cancelled, and returns the messages that the node had handed out for it. If
    /// there were none, the repetition may take one new message.
    pub(crate) async fn recover(&self) -> Result<FetchAnswer, Error> {
        let Some((consumer, fetch_id)) = self.0.lock().take() else { return Ok(FetchAnswer::default()) };
        consumer.fetch_with_id(fetch_id, 1.into(), Duration::ZERO).await
    }
}
