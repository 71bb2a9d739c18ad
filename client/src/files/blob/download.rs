//! Downloads the encrypted parts of a file, with as many calls in flight as the connection's latency requires.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use unibus_proto::v1::{Delivery, PartRun, delivery};

use super::{FILE_PART_BYTES, corrupt_blob_error};
use crate::rpc::rooms::RoomKey;
use crate::transport::flight::FlightLimit;
use crate::transport::trace;
use crate::{Client, Error};

/// Number of concurrent calls over which a file's download is spread, so that the connection stays busy between the end
/// of one call and the start of the next.
const PARALLEL_DOWNLOAD_CALLS: usize = 8;
/// Maximum number of parts in flight on a low-latency connection, where more would only cost memory.
const LOW_LATENCY_PARTS_IN_FLIGHT_MAX: usize = 8;
/// Pause before file parts are requested again from a node that has not replicated them yet.
const LAG_RETRY_PAUSE: Duration = Duration::from_millis(20);

pub(super) struct Download {
    client: Client,
    room: RoomKey,
    /// The ranges of consecutive file parts that were not requested yet.
    runs: VecDeque<PartRun>,
    calls: VecDeque<PartsFetch>,
    limit: FlightLimit,
}

/// One running fetch of consecutive parts. It has a task of its own, so it goes on while the reader is busy. Dropping
/// it ends the task.
struct PartsFetch {
    run: PartRun,
    /// Total number of parts in flight when the call began, including its own.
    parts_in_flight: usize,
    /// Receives the parts, and the time that their download took.
    answer: oneshot::Receiver<Result<(Vec<Bytes>, Duration), Error>>,
}

impl Download {
    pub fn new(client: Client, room: RoomKey, runs: Vec<PartRun>) -> Self {
        Self { client, room, runs: runs.into(), calls: VecDeque::new(), limit: FlightLimit::default() }
    }

    /// Returns the next parts, or an empty list after the last one. After an error, the next call requests the same
    /// parts again. Cancel safe.
    pub async fn next(&mut self) -> Result<Vec<Bytes>, Error> {
        self.request_more_parts();
        let Some(call) = self.calls.front_mut() else { return Ok(Vec::new()) };
        match (&mut call.answer)
            .await
            .unwrap_or_else(|_| Err(Error::outcome_unknown("blob: the runtime is shutting down")))
        {
            Ok((parts, latency)) => {
                self.limit.note_answer(call.parts_in_flight * FILE_PART_BYTES, latency);
                self.calls.pop_front();
                self.request_more_parts();
                Ok(parts)
            }
            Err(error) => {
                while let Some(call) = self.calls.pop_back() {
                    self.runs.push_front(call.run);
                }
                Err(error)
            }
        }
    }

    fn request_more_parts(&mut self) {
        let allowed = self.limit.bytes() / FILE_PART_BYTES;
        let allowed = if self.limit.is_long_path() { allowed } else { allowed.min(LOW_LATENCY_PARTS_IN_FLIGHT_MAX) };
        let mut parts_in_flight: usize = self.calls.iter().map(|call| call.run.count as usize).sum();
        while parts_in_flight < allowed
            && let Some(rest) = self.runs.pop_front()
        {
            let count = rest.count.min(allowed.div_ceil(PARALLEL_DOWNLOAD_CALLS).min(allowed - parts_in_flight) as u32);
            if count < rest.count {
                let first_sequence = rest.first_sequence.saturating_add(count.into());
                self.runs.push_front(PartRun { first_sequence, count: rest.count - count });
            }
            parts_in_flight += count as usize;
            self.spawn_parts_fetch(PartRun { count, ..rest }, parts_in_flight);
        }
    }

    fn spawn_parts_fetch(&mut self, run: PartRun, parts_in_flight: usize) {
        let (mut done, answer) = oneshot::channel();
        let fetching = trace::in_same_trace(fetch_part_run(self.client.clone(), self.room.clone(), run));
        self.client.core.platform.spawn(Box::pin(async move {
            tokio::select! {
                biased;
                () = done.closed() => {}
                fetched = fetching => drop(done.send(fetched)),
            }
        }));
        self.calls.push_back(PartsFetch { run, parts_in_flight, answer });
    }
}

/// Fetches the consecutive file parts that `run` describes, and returns them with the duration of the download.
async fn fetch_part_run(client: Client, room: RoomKey, mut run: PartRun) -> Result<(Vec<Bytes>, Duration), Error> {
    let platform = &client.core.platform;
    let begun = platform.now();
    let mut parts = Vec::new();
    while run.count > 0 {
        let range = client.fetch(room.clone(), run.first_sequence, run.count).await?;
        // A node that lags behind the one that named the blob has none of its parts yet.
        let is_behind = range.deliveries.is_empty() && range.head < run.first_sequence;
        if is_behind && platform.now() - begun <= client.core.config.patience {
            platform.sleep(LAG_RETRY_PAUSE).await;
            continue;
        }
        let received = take_parts(&mut run, range.deliveries);
        if received.is_empty() {
            return Err(corrupt_blob_error("a part is missing"));
        }
        parts.extend(received);
    }
    Ok((parts, platform.now() - begun))
}

/// Returns the bodies of the leading `deliveries` that are the next file parts in the range `run`, and removes those
/// parts from `run`. Stops at the first delivery that is anything else.
fn take_parts(run: &mut PartRun, deliveries: Vec<Delivery>) -> Vec<Bytes> {
    let mut parts = Vec::new();
    for Delivery { sequence, entry, .. } in deliveries.into_iter().take(run.count as usize) {
        let Some(delivery::Entry::Part(part)) = entry.filter(|_| sequence == run.first_sequence) else { break };
        (run.first_sequence, run.count) = (run.first_sequence.saturating_add(1), run.count - 1);
        parts.push(part.body);
    }
    parts
}

#[cfg(test)]
mod tests {
    use unibus_proto::v1::StoredMessage;

    use super::*;

    #[test]
    fn a_node_that_sends_more_or_other_parts_than_asked_for_is_not_followed() {
        let part = |sequence| {
            let content = StoredMessage { body: Bytes::from(format!("{sequence}")), ..StoredMessage::default() };
            Delivery { sequence, time_ms: 1, entry: Some(delivery::Entry::Part(content)) }
        };
        let mut run = PartRun { first_sequence: 5, count: 2 };
        assert_eq!(take_parts(&mut run, (5..9).map(part).collect()), ["5", "6"]);
        assert_eq!(run, PartRun { first_sequence: 7, count: 0 });
        let mut run = PartRun { first_sequence: u64::MAX, count: 3 };
        assert_eq!(take_parts(&mut run, vec![part(u64::MAX), part(5)]), [u64::MAX.to_string()]);
        assert!(take_parts(&mut run, vec![part(5)]).is_empty());
    }
}
