//! Sends one fetch. Its retries share an id, by which the nodes repeat a lost answer. While a slow answer downloads,
//! renewals keep the leases of its messages from expiring.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tonic::{Response, Status};
use unibus_proto::limits::{ACK_WAIT_MS_MIN, DECODE_BYTES_MAX};
use unibus_proto::v1;
use unibus_proto::v1::consumer_service_client::ConsumerServiceClient;

use super::Consumer;
use crate::transport::core::{CallFuture, Rpc};
use crate::transport::link::{LONG_ROUND_TRIP, Link};
use crate::transport::nodes::Target;
use crate::transport::platform::SharedPlatform;
use crate::{Error, ErrorCode};

/// Target time for downloading the response to one fetch. It is long compared with a round trip, and short compared
/// with the default time that a worker has to acknowledge a job.
const FETCH_DOWNLOAD_TIME_TARGET: Duration = Duration::from_secs(2);
/// Size in bytes of a fetch response on a high-latency connection whose rate is unknown: what 1 Mbit/s carries in
/// `FETCH_DOWNLOAD_TIME_TARGET`. It is also the smallest size that is requested.
const INITIAL_ANSWER_BYTES: u32 = 256 << 10;
/// Number of times that a job's lease is renewed within the lease's duration (the ack wait). With three, one renewal
/// may be late without harm.
const RENEWALS_PER_ACK_WAIT: u64 = 3;

impl Consumer {
    /// Returns the interval at which leases on jobs are renewed, based on the lease duration (ack wait) that the last
    /// fetch reported.
    pub(crate) fn renewal_interval(&self) -> Duration {
        Duration::from_millis(self.ack_wait_ms.load(Ordering::Relaxed) / RENEWALS_PER_ACK_WAIT)
    }

    /// Sends one fetch, and retries it until a node responds. After a slow download it sets `confirm` in the response,
    /// so that the caller confirms receipt of the messages, which restarts their leases.
    pub(super) async fn fetch_once(&self, request: v1::FetchRequest) -> Result<v1::FetchResponse, Error> {
        let renewal = v1::AckRequest {
            room: request.room.clone(),
            name: request.name.clone(),
            fetch_id: request.fetch_id,
            ..v1::AckRequest::default()
        };
        let interval = self.renewal_interval();
        let was_slow = Arc::new(AtomicBool::new(false));
        let wait_ends =
            (request.wait_ms > 0).then(|| self.core.platform.now() + Duration::from_millis(request.wait_ms));
        let attempt = |rpc: Rpc| -> CallFuture<_> {
            // A retry waits only for the rest of the time, but stays a waiting fetch.
            let left =
                |ends: Duration| ends.saturating_sub(self.core.platform.now()).as_micros().div_ceil(1_000).max(1);
            let wait_ms = wait_ends.map_or(0, left) as u64;
            let bytes_max = answer_bytes_max(rpc.watch.link());
            let request = rpc.request(v1::FetchRequest { bytes_max, wait_ms, takes_runs: true, ..request.clone() });
            let mut client =
                ConsumerServiceClient::new(rpc.channel.clone()).max_decoding_message_size(DECODE_BYTES_MAX);
            let renewals = renew_leases_while_downloading(
                self.core.platform.clone(),
                rpc,
                renewal.clone(),
                interval,
                was_slow.clone(),
            );
            let platform = self.core.platform.clone();
            // During an outage every node sends a waiting fetch away. The wait then ends without messages.
            let or_empty = move |status: Status| {
                let is_over = wait_ends.is_some_and(|ends| platform.now() >= ends);
                let is_sent_away = Error::from_status(&status).code == ErrorCode::Draining;
                if is_over && is_sent_away { Ok(Response::new(v1::FetchResponse::default())) } else { Err(status) }
            };
            Box::pin(async move {
                tokio::select! {
                    biased;
                    answer = client.fetch(request) => answer.or_else(or_empty),
                    never = renewals => match never {},
                }
            })
        };
        let mut answer = self.core.wait(&self.core.target(Target::Any), attempt).await?;

        if answer.ack_wait_ms > 0 {
            self.ack_wait_ms.store(answer.ack_wait_ms.max(ACK_WAIT_MS_MIN), Ordering::Relaxed);
        }
        answer.confirm |= was_slow.load(Ordering::Relaxed);
        Ok(answer)
    }
}

/// Returns the maximum answer size in bytes to request over this connection; 0 leaves the choice to the node.
fn answer_bytes_max(link: &Link) -> u32 {
    match link.download_rate() {
        Some(rate) => INITIAL_ANSWER_BYTES.max((rate * FETCH_DOWNLOAD_TIME_TARGET.as_secs_f64()) as u32),
        None if link.round_trip() >= LONG_ROUND_TRIP => INITIAL_ANSWER_BYTES,
        None => 0,
    }
}

/// Sends `renewal` at each interval while the answer of `fetch` is downloading.
async fn renew_leases_while_downloading(
    platform: SharedPlatform,
    fetch: Rpc,
    renewal: v1::AckRequest,
    interval: Duration,
    was_slow: Arc<AtomicBool>,
) -> std::convert::Infallible {
    // Their answers queue behind the download, so no renewal waits for the one before.
    let mut unanswered = FuturesUnordered::<CallFuture<v1::AckResponse>>::new();
    let mut due = platform.sleep(interval);
    loop {
        tokio::select! {
            biased;
            Some(_) = unanswered.next() => continue,
            () = &mut due => due = platform.sleep(interval),
        }
        if fetch.watch.is_downloading() && fetch.watch.link().reports_progress() {
            was_slow.store(true, Ordering::Relaxed);
            let request = fetch.request(renewal.clone());
            let mut client = ConsumerServiceClient::new(fetch.watch.link().watch().channel());
            unanswered.push(Box::pin(async move { client.ack(request).await }));
        }
    }
}
